"""An active-active replica with lanes: every member accepts writes, and rounds order them.

A member appends batches, without offsets, to its own *lane* and streams it to the others. In each
round the leader proposes a *cut*: an end position for each lane. The new batches get offsets by
broker id, then by position. Members append them to their logs, sync and send Done; Done from the
whole ISR commits the cut. A batch that misses one cut enters a later one, so there are no holes,
seals or orphans. [S004:4.3]

acks=1 is answered once the lane's owner has the cut that covers the batch. That offset is
provisional: it changes if the leader and every replica with the cut fail before the commit. An
idempotent producer is answered only at the commit, whatever its acks, so its uncommitted batches
can safely be ordered again from a retry. No successful response has the offset −1.
"""

from collections.abc import Callable
from typing import Any

from orderwire.base import NS_PER_MS, Instant
from orderwire.base.errors import RemoteProtocolError
from orderwire.base.time import earliest
from orderwire.broker.flush import Flush
from orderwire.broker.log import PartitionLog, Storage, StorageError
from orderwire.broker.replication.durable_state import batch_boundary
from orderwire.broker.replication.effects import (
    Advance,
    Deposed,
    Effects,
    Elect,
    ReportEvent,
    Tell,
)
from orderwire.broker.replication.lanes.intake import LaneIntake
from orderwire.broker.replication.lanes.leader import LaneLeader
from orderwire.broker.replication.lanes.member import LaneMember
from orderwire.broker.replication.lanes.messages import (
    LaneBind,
    LaneBound,
    LaneCollect,
    LaneCommit,
    LaneCut,
    LaneData,
    LaneDiverged,
    LaneDone,
    LaneFenced,
    LaneFetch,
    LaneForward,
    LaneForwarded,
    LaneLog,
    LaneRelay,
    LaneResend,
    LaneSlice,
    LaneState,
    Stamp,
)
from orderwire.broker.replication.lanes.order import PlacedSlice
from orderwire.broker.replication.lanes.producers import LaneProducers
from orderwire.broker.replication.lanes.sender import LaneSender
from orderwire.broker.replication.lanes.store import LaneStore, LaneSync
from orderwire.broker.replication.lanes.waiting import WaitingRequests
from orderwire.broker.replication.replica import BrokerReplica, SyncWork
from orderwire.broker.replication.settings import ReplicationSettings
from orderwire.broker.replication.view import BrokerId, PartitionView
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.parts import Buffer


class ActiveActiveLanes(BrokerReplica):
    """The implementation of `BrokerReplica` with lanes."""

    high_watermark: int = 0

    def __init__(
        self,
        me: BrokerId,
        storage: Storage,
        log: PartitionLog,
        settings: ReplicationSettings,
        now: Instant,
    ) -> None:
        """Open the lane, the cuts and the checkpoint. Raises LogDamaged, StorageError."""
        self.log = log
        self.store = LaneStore(
            me,
            storage,
            log,
            now // NS_PER_MS,
            waits_for_disk=settings.flush is not Flush.NONE,
        )
        last = self.store.last
        checkpointed = min(self.store.noted_committed, last.end_offset)
        self.high_watermark = batch_boundary(log, max(checkpointed, log.start_offset))
        self.links: set[BrokerId] = set()
        super().__init__(me, settings, self.store.state, self.links.__contains__)
        self.lost_at: dict[int, Instant] = {}
        """When each disconnected peer lost its connection."""
        self.gone: set[BrokerId] = set()
        """Brokers whose process is known to have exited."""
        self.producers = LaneProducers(log.config.producers_max)
        self.waiting = WaitingRequests()
        self.leader: LaneLeader | None = None
        """The leader's state; set exactly while this replica leads."""
        self.member: LaneMember = LaneMember(self)
        self.intake = LaneIntake(self)
        self.is_open = False
        """Whether the local lane accepts batches. That requires ISR membership, and a cut that
        shows how far the lane is ordered."""
        self.sender = LaneSender(self)
        self._committed_end = last.end_of(me) if last.end_offset <= self.high_watermark else 0
        """A position below which the local lane is known to be committed."""
        self._handlers: dict[type, Callable[[BrokerId, Any, Instant], Effects]] = {
            LaneData: self._data,
            LaneRelay: self._relay,
            LaneCut: self.member.cut,
            LaneDone: self._done,
            LaneCommit: self.member.commit,
            LaneResend: self._resend,
            LaneCollect: self.member.collect,
            LaneState: self._member_state,
            LaneFetch: self.member.serve,
            LaneLog: self.member.log_part,
            LaneDiverged: self.member.diverged,
            LaneBind: self.intake.bind,
            LaneBound: self.intake.bound,
            LaneForward: self.intake.forward,
            LaneForwarded: self.intake.forwarded,
            LaneFenced: self._fenced,
        }

    @property
    def isr(self) -> tuple[BrokerId, ...]:
        """The ISR of the newest view."""
        return self.leadership.isr

    @property
    def in_sync(self) -> bool:
        """Whether the newest view has this replica in the ISR."""
        return self.leadership.in_sync

    @property
    def known_epoch(self) -> int:
        """The highest epoch that this replica has acted in. [S004:R2]"""
        return self.store.state.known_epoch

    @property
    def takes_produce(self) -> bool:
        """Whether the local lane accepts batches. [S004:4.3]"""
        return self.is_open

    @property
    def is_blank(self) -> bool:
        """Whether the log may lack committed records, or is a partial copy without a cut."""
        return self.store.state.is_blank or not self.store.last.whole

    @property
    def assigned_end(self) -> int:
        """The offset after the last one that a cut has assigned."""
        return self.log.end_offset

    def viewed(self, view: PartitionView, now: Instant) -> Effects:
        """Apply a view: its epoch, recorded losses, leader and ISR."""
        leadership = self.leadership
        before = leadership.view
        requested = leadership.viewed(view, now)
        if requested is None:
            return []
        if view.unclean and view.leader is None and self.in_sync:
            self.member.stop_fetching(now)
            self.store.take_as_whole(each for each in view.replicas if each != self.me)
        effects = self._without_election_if_partial(requested)
        if before is not None and (before.leader, before.epoch) != (view.leader, view.epoch):
            effects += self.intake.refuse_asked()  # The old leader may never respond.
        floor = leadership.apply_losses(self.high_watermark, self.log)
        if floor is not None:
            self._apply_loss(floor, now)
        fresh = view.epoch > self.known_epoch
        self.raise_epoch(view.epoch)
        if self.leader is not None and leadership.epoch != self.leader.epoch:
            effects += self._depose("ZooKeeper names another leader or none")
        if not self.in_sync:
            effects += self._close_lane()
        if self.leader is not None:
            effects += self.leader.viewed(now)
        elif leadership.epoch is not None:
            if fresh:
                effects += self._elected(view.epoch, now)
            else:  # An earlier incarnation of this replica has acted in this epoch.
                effects += leadership.resign()
        elif view.leader is not None and view.leader != self.me:
            effects += self.member.viewed(now)
        last = self.store.last
        if last.whole and last.epoch == self.known_epoch:
            self.open_lane()
        return effects + self.push(now)

    def _apply_loss(self, high_watermark: int, now: Instant) -> None:
        """Lower the high watermark after a recorded loss. [S004:4.8]"""
        self.high_watermark = high_watermark
        if high_watermark < self.log.start_offset:  # The whole log is lost.
            self.store.reset(high_watermark, now // NS_PER_MS)
        last = self.store.last
        self._committed_end = last.end_of(self.me) if last.end_offset <= high_watermark else 0

    @property
    def known_committed(self) -> int:
        """The highest high watermark on record here; above the log if that lost its tail."""
        return max(self.high_watermark, self.store.noted_committed)

    def _without_election_if_partial(self, effects: Effects) -> Effects:
        """Drop `Elect` while the log is a partial copy, whose lane positions are unknown."""
        if self.store.last.whole:
            return effects
        return [each for each in effects if not isinstance(each, Elect)]

    def configure(self, settings: ReplicationSettings, now: Instant) -> Effects:
        """Apply new settings."""
        self.settings = self.settings.changed_to(settings)
        self.leadership.retry_ns = self.settings.round_timeout_ns
        return [] if self.leader is None else self.leader.go_on(now)

    def session_lost(self, now: Instant) -> Effects:
        """Step down at once. [S004:4.6]"""
        self.leadership.step_down()
        return [] if self.leader is None else self._depose("the session is lost")

    def _elected(self, epoch: int, now: Instant) -> Effects:
        self.member.stop()
        self.leader = LaneLeader(self, epoch, now)
        return self.leader.begin(now)

    def _depose(self, reason: str) -> Effects:
        assert self.leader is not None
        epoch = self.leader.epoch
        self.leader = None
        return [ReportEvent(Deposed(epoch, reason)), *self.intake.refuse_asked()]

    def _close_lane(self) -> Effects:
        """Close the lane on leaving the ISR. Its batches stay, and are ordered after a rejoin."""
        if not self.is_open:
            return []
        self.is_open = False
        return self.intake.refuse_asked() + self.waiting.refuse_all(
            ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND, "this replica has left the ISR"
        )

    def open_lane(self) -> None:
        """Start accepting batches, if in sync. The caller ensures that the log matches the
        leader's, so the last cut shows how far the lane is ordered."""
        if not self.is_open and self.in_sync:
            self.store.lane.begin(self.store.last.end_of(self.me))
            self.sender.restart()
            self.is_open = True

    def raise_epoch(self, epoch: int) -> None:
        """Checkpoint the epoch if it is higher, which fences the lower ones. [S004:R2]"""
        if epoch > self.known_epoch:
            self.store.state.raise_epoch(epoch)

    def superseded(self, epoch: int) -> Effects:
        """Adopt an epoch that a peer reports, and step down if this replica leads an older one."""
        self.raise_epoch(epoch)
        if self.leader is None or self.leader.epoch >= epoch:
            return []
        self.leadership.step_down()
        return self._depose(f"epoch {epoch} has started")

    def connected(self, broker: BrokerId, now: Instant) -> Effects:
        """Resynchronise with a peer over a new connection."""
        self.links.add(broker)
        self.lost_at.pop(broker, None)
        self.gone.discard(broker)
        self.sender.connected(broker)
        copy = self.store.copies.get(broker)
        if copy is not None:
            copy.asked_at = -1
        effects: Effects = []
        if self.leader is not None:
            effects += self.leader.connected(broker, now)
        else:
            effects += self.member.connected(broker, now)
        return effects + self.push(now)

    def disconnected(self, broker: BrokerId, now: Instant) -> Effects:
        """Abandon every exchange with this peer, because messages in flight are lost."""
        if broker in self.links:
            self.links.discard(broker)
            self.lost_at[broker] = now
        self.sender.disconnected(self._committed_end)
        effects = self.intake.disconnected(broker) + self.push(now)
        if self.leader is not None:
            return effects + self.leader.disconnected(broker, now)
        if self.leadership.leader == broker:
            effects += self.intake.refuse_asked()
        self.member.disconnected(broker)
        return effects

    def ended(self, broker: BrokerId, now: Instant) -> Effects:
        """As leader, stop waiting for a broker whose process has exited."""
        if broker not in self.links:
            self.gone.add(broker)
        return self.wake(now)

    def produce(
        self, token: int, connection: int, records: Buffer, acks: int, now: Instant
    ) -> Effects:
        """Append to the local lane, or forward to the lane that the producer is bound to."""
        return self.intake.produce(token, records, acks, now)

    def forget(self, token: int) -> None:
        """Drop the response to a request whose client no longer waits. The batch stays."""
        self.waiting.forget(token)
        self.producers.forget(token)

    @property
    def pending_bytes(self) -> int:
        """The bytes of the local lane that are not known to be committed."""
        return self.store.lane.uncommitted_bytes

    def orderable(self, broker: int) -> int:
        """Return the position up to which a lane can be ordered now; always a request boundary."""
        if broker != self.me:
            return self.store.copy(broker).end
        return self.sender.orderable()

    def push(self, now: Instant, *, everything: bool = False) -> Effects:
        """Send the local lane to the other members. Unless `everything` is set, a few new bytes
        wait until the earlier ones are ordered. [S004:R10]"""
        return self.sender.push(now, everything=everything) if self.is_open else []

    def taken(self, size: int, now: Instant) -> Effects:
        """Handle `size` bytes appended to the local lane: send them, and order them if leader."""
        effects = [] if self.leader is None else self.leader.taken(now)
        return effects + self.sender.taken(size, now) if self.is_open else effects

    def _relay(self, source: BrokerId, message: LaneRelay, now: Instant) -> Effects:
        """Forward a relayed part, then store it, so that it precedes any cut that orders it."""
        effects: Effects = []
        onward = [BrokerId(each) for each in message.onward if each in self.links]
        if onward:
            passed_on = LaneRelay(message.owner, tuple(onward[1:]), message.part)
            effects.append(Tell(onward[0], passed_on))
        return effects + self._data(BrokerId(message.owner), message.part, now, relayed=True)

    def _data(
        self, owner: BrokerId, message: LaneData, now: Instant, *, relayed: bool = False
    ) -> Effects:
        copy = self.store.copy(owner)
        copy.fresh = max(copy.fresh, message.fresh)
        if copy.add(message.after, message.start, message.data):
            if self.leader is not None:
                return self.leader.go_on(now)
            return self.member.received(owner, now)
        if self.leader is None and (relayed or copy.end < message.relayed):
            # The parts before it may still be in flight on the other path.
            copy.hold(message.after, message.start, message.data, self.settings.message_bytes_max)
            return []
        if copy.asked_at == copy.end:
            return []
        copy.asked_at = copy.end
        return [Tell(owner, LaneResend(copy.end))]

    def _resend(self, source: BrokerId, message: LaneResend, now: Instant) -> Effects:
        """Resend the local lane from the position that a peer reports."""
        if self.is_open:
            self.sender.resend(source, max(message.position, self._committed_end), now)
        effects = [] if self.leader is None else self.leader.repeat_commit(source)
        return effects + self.push(now)

    def count_traffic(self, slices: tuple[LaneSlice, ...], now: Instant) -> None:
        """Account for a written cut in the window and the route of the local lane."""
        self.sender.ordered(slices, now)

    def ordered(self, slices: tuple[LaneSlice, ...], placed: dict[int, PlacedSlice]) -> Effects:
        """Handle a written cut: answer local requests, and bind each producer to its lane."""
        effects: Effects = []
        for piece in slices:
            found = placed[piece.broker]
            if piece.broker == self.me:
                effects += self.waiting.ordered(piece, found.places)
            for producer_id in found.producers:
                if producer_id >= 0:
                    self.producers.bind(producer_id, piece.broker)
        return effects

    def committed(self, stamp: Stamp, high_watermark: int) -> Effects:
        """Commit everything up to the cut `stamp`, and reclaim that part of the local lane."""
        effects = self.advance(high_watermark)
        for record in reversed(self.store.cuts.records):
            if record.stamp <= stamp and record.whole:
                self._committed_end = max(self._committed_end, record.end_of(self.me))
                self.store.lane.reclaim(self._committed_end)
                break
        return effects

    def advance(self, high_watermark: int) -> Effects:
        """Raise the high watermark, and answer the requests that wait for the commit."""
        if high_watermark <= self.high_watermark:
            return self.waiting.committed(self.high_watermark)
        self.high_watermark = high_watermark
        self.store.state.moved()
        return [Advance(high_watermark), *self.waiting.committed(high_watermark)]

    def _done(self, source: BrokerId, message: LaneDone, now: Instant) -> Effects:
        if self.leader is None or message.epoch != self.leader.epoch:
            return []
        return self.leader.record_done(source, message, now) + self.push(now)

    def _member_state(self, source: BrokerId, message: LaneState, now: Instant) -> Effects:
        if self.leader is None or message.epoch != self.leader.epoch:
            return []
        return self.leader.state(source, message, now)

    def _fenced(self, source: BrokerId, message: LaneFenced, now: Instant) -> Effects:
        return self.superseded(message.epoch)

    def start_moved(self, now: Instant) -> Effects:
        """Send the new log start offset to the members."""
        return [] if self.leader is None else self.leader.start_moved()

    def hand_over(self, to: BrokerId, now: Instant) -> Effects:
        """Transfer leadership between two rounds. The next leader orders what the lanes hold."""
        leader = self.leader
        if leader is None or not leader.recovered or not self.leadership.begin_transfer(to, now):
            return []
        return leader.go_on(now)

    def leave(self) -> Effects:
        """Complete a leadership transfer, now that every proposed cut is committed."""
        return self.leadership.hand_over() + self._depose("leadership was transferred")

    def _confirms(self, member: BrokerId) -> bool:
        """As recovered leader, return whether a member is known to have the committed records."""
        leader = self.leader
        if leader is None or not leader.recovered:
            return False
        running = member == self.me or member in self.links
        return running and leader.done.get(member, 0) >= max(leader.committed_round, 1)

    def receive(self, source: BrokerId, message: Any, now: Instant) -> Effects:
        """Handle a message from another replica. Raises RemoteProtocolError."""
        handler = self._handlers.get(type(message))
        if handler is None:
            raise RemoteProtocolError(
                f"unexpected message {type(message).__name__} for active-active-lanes"
            )
        return handler(source, message, now)

    def begin_sync(self, now: Instant) -> SyncWork | None:
        """Return the writes that are not durable yet."""
        return self.store.begin_sync()

    def end_sync(self, work: SyncWork, now: Instant, error: StorageError | None = None) -> Effects:
        """Complete an fsync, and send Done for the newest durable cut. [S004:R5]"""
        assert isinstance(work, LaneSync)
        self.store.end_sync(work, error)
        return [] if error is not None else self.member.synced(now)

    def wake(self, now: Instant) -> Effects:
        """Act on every deadline at or before `now`."""
        effects = self._without_election_if_partial(self.leadership.wake(now))
        if self.leader is not None:
            effects += self.leader.wake(now)
        return effects + self.member.wake(now)

    def next_deadline(self) -> Instant | None:
        """Return when `wake` is next due."""
        return earliest(
            self.member.next_deadline(),
            self.leadership.next_deadline(),
            None if self.leader is None else self.leader.next_deadline(),
        )

    def status(self) -> dict[str, Any]:
        """Return the fields of `orderwire cluster status`."""
        last = self.store.last
        leader = self.leader
        return {
            "role": "original" if leader is not None else "secondary" if self.in_sync else "out",
            "epoch": self.known_epoch,
            "isr": list(self.isr),
            "sync_start": self.high_watermark - 1,
            "sync_end": last.end_offset - 1,
            "rounds": last.round,
            "sealed": 0,
            "orphans": 0,
            "pending_bytes": self.pending_bytes,
            "is_blank": self.store.state.is_blank,
            "doubtful": self.store.doubtful,
            "lag": {}
            if leader is None
            else {each: leader.round - leader.done.get(each, 0) for each in self.isr},
        }

    def close(self) -> None:
        """Checkpoint the high watermark and close the files."""
        self.store.close(self.high_watermark)
