"""An active-active replica: the paper's protocol, with its gaps closed. [S004:4.2]

The leader assigns offsets and spreads the batches over the ISR. A round then copies every batch to
every member and commits it. This module fences epochs and dispatches to `member` (every replica),
`leader` and `rounds` (the leader), and `rejoin` and `republish` (a replica that returns).
"""

from typing import Any, cast

from orderwire.base import NS_PER_MS, Instant
from orderwire.base.errors import RemoteProtocolError
from orderwire.base.time import earliest
from orderwire.broker.log import LogConfig, PartitionLog, Storage, StorageError
from orderwire.broker.replication.active.files import FilesSync, ReplicaFiles
from orderwire.broker.replication.active.leader import ActiveLeader
from orderwire.broker.replication.active.member import ActiveMember
from orderwire.broker.replication.active.messages import (
    ActiveFenced,
    CaughtUp,
    Closed,
    Collect,
    Commit,
    CommittedLog,
    Copied,
    CopyFailed,
    Done,
    InSync,
    Message,
    OrphanKnown,
    OrphanLater,
    OrphanOffer,
    OrphanPlace,
    Pulled,
    RejoinFetch,
    RelayAppend,
    RelayRefused,
    RelayStored,
    RoundWanted,
    SyncClose,
    SyncCopy,
    SyncPull,
)
from orderwire.broker.replication.active.rejoin import IsrRejoining
from orderwire.broker.replication.active.republish import Republisher
from orderwire.broker.replication.active.rounds import Rounds
from orderwire.broker.replication.effects import Answer, Deposed, Effects, Elected, Lock
from orderwire.broker.replication.links import ReplicaHello, ReplicaLinks
from orderwire.broker.replication.outbox import Outbox
from orderwire.broker.replication.replica import NOT_LEADER, BrokerReplica, SyncWork
from orderwire.broker.replication.settings import Coordination, ReplicationSettings
from orderwire.broker.replication.view import BrokerId, PartitionView
from orderwire.kafka.parts import Buffer

_WANTED_GAP_NS = 10 * NS_PER_MS
"""Least interval at which a member forwards its consumers' requests for a round."""
_FENCED_MESSAGES = (
    RelayAppend,
    SyncClose,
    Collect,
    SyncCopy,
    SyncPull,
    Commit,
    CommittedLog,
    Copied,
)
"""Messages whose sender gets `ActiveFenced` back if their epoch is stale. Others are dropped."""
_WITHIN_A_ROUND = frozenset((RelayAppend, Copied, SyncClose, Closed, Done))
"""The most frequent messages. Unless they end a round, they make no further step possible."""


class ActiveActiveReplica(BrokerReplica):
    """The active-active implementation of `BrokerReplica`."""

    def __init__(
        self,
        me: BrokerId,
        storage: Storage,
        log_config: LogConfig,
        settings: ReplicationSettings,
        now: Instant,
    ) -> None:
        """Open or create the files. Raises LogDamaged, StorageError."""
        self.log = PartitionLog.open(storage, log_config, now // NS_PER_MS, cuts_damage=False)
        self.files = ReplicaFiles(storage, self.log, settings)
        self.links = ReplicaLinks()
        super().__init__(me, settings, self.files.state, self.links.is_connected)
        self.out = Outbox(me)
        self.member = self.make_member()
        self.rejoining = IsrRejoining(self.member)
        self.republisher = Republisher(self.member)
        self.leader: ActiveLeader | None = None
        """The leader's state. It and `rounds` are set exactly while this replica leads."""
        self.rounds: Rounds | None = None
        self._now = now
        self._wanted_at: Instant | None = None
        self._locked_at: Instant = now

    def make_member(self) -> ActiveMember:
        """Create the part that every replica runs."""
        return ActiveMember(self.files, self.leadership, self.links, self.settings, self.out)

    def make_original(self, epoch: int) -> ActiveLeader:
        """Create the leader's state for an epoch."""
        return ActiveLeader(epoch, self.member)

    def make_rounds(self, original: ActiveLeader, now: Instant) -> Rounds:
        """Create the leader's round coordinator, which starts the recovery round."""
        return Rounds(original, now)

    def is_over(self, epoch: int) -> bool:
        """Return whether an epoch is fenced by a later one. [S004:R2]"""
        return epoch < self.files.known_epoch

    @property
    def high_watermark(self) -> int:
        """The offset after the last committed record. [S004:R6]"""
        return self.files.committed

    @property
    def takes_produce(self) -> bool:
        """Whether this replica is a recovered leader."""
        return self.leader is not None and self.leader.active

    @property
    def assigned_end(self) -> int:
        """The offset after the last one known to be assigned."""
        known = max(self.files.end, self.member.assigned_end)
        return known if self.leader is None else max(known, self.leader.next_offset)

    def viewed(self, view: PartitionView, now: Instant) -> Effects:
        """Apply a view: its epoch, recorded losses, leader and ISR."""
        before = self.leadership.isr
        epoch_before = self.leadership.epoch
        effects = self.leadership.viewed(view, now)
        if effects is None:
            return []
        self.out.extend(effects)
        if view.epoch > self.files.known_epoch:
            self._begin_epoch(view.epoch)
        floor = self.leadership.apply_losses(self.files.committed, self.log)
        if floor is not None:
            self.member.report_orphans(self.files.go_back(floor, now))
            self.rejoining.stop()
        if self.leader is not None and self.leadership.epoch != self.leader.epoch:
            self._depose(f"epoch {view.epoch} has leader {view.leader}")
        if self.leadership.epoch is not None and self.leader is None:
            if self.is_over(self.leadership.epoch):
                self.out.extend(self.leadership.resign())
            elif epoch_before != self.leadership.epoch:
                self._become_leader(self.leadership.epoch, now)
        elif self.rounds is not None:
            self.rounds.viewed(before, now)
        if self.leadership.in_sync:
            self.rejoining.stop()
        self.republisher.view_changed()
        return self._run_to_idle(now)

    def configure(self, settings: ReplicationSettings, now: Instant) -> Effects:
        """Apply new settings. Deadlines that are already running do not change."""
        settings = self.settings.changed_to(settings)
        self.settings = self.member.settings = settings
        self.rejoining.settings = self.republisher.settings = settings
        self.leadership.retry_ns = settings.round_timeout_ns
        if self.leader is not None and self.rounds is not None:
            self.leader.settings = self.rounds.settings = settings
            if len(self.leadership.isr) < settings.min_insync_replicas:
                self.leader.too_few()
        return self._run_to_idle(now)

    def session_lost(self, now: Instant) -> Effects:
        """Step down at once. [S004:4.6]"""
        self.leadership.step_down()
        if self.leader is not None:
            self._depose("the ZooKeeper session is lost")
        return self._run_to_idle(now)

    def _become_leader(self, epoch: int, now: Instant) -> None:
        """Start leading, with a recovery round. [S004:R7]"""
        self.out.note(Elected(epoch))
        self.leader = self.make_original(epoch)
        self.rounds = self.make_rounds(self.leader, now)

    def _depose(self, reason: str) -> None:
        leader, self.leader, self.rounds = self.leader, None, None
        assert leader is not None
        leader.end()
        self.out.note(Deposed(leader.epoch, reason))

    def _begin_epoch(self, epoch: int) -> None:
        """Adopt a higher epoch: fence the lower ones, and drop promises made in them. [S004:R2]"""
        self.files.state.raise_epoch(epoch)
        self.member.begin_epoch()
        self.rejoining.stop()
        self.republisher.begin_epoch()
        if self.leader is not None and self.leader.epoch < epoch:
            self.out.extend(self.leadership.resign())
            self._depose(f"another replica has seen epoch {epoch}")

    def connected(self, broker: BrokerId, now: Instant) -> Effects:
        """Start the handshake. The peer's replica may not be open yet."""
        self.links.connected(broker)
        self.out.tell(broker, ReplicaHello(self.files.known_epoch, answer=True))
        return self._run_to_idle(now)

    def disconnected(self, broker: BrokerId, now: Instant) -> Effects:
        """Abandon every exchange with this peer, because messages in flight are lost."""
        self.links.disconnected(broker, now)
        self.member.disconnected(broker)
        self.republisher.disconnected(broker)
        if self.rounds is not None:
            self.rounds.disconnected(broker)
        if broker == self.leadership.leader:
            self.rejoining.stop()
        return self._run_to_idle(now)

    def ended(self, broker: BrokerId, now: Instant) -> Effects:
        """As leader, stop waiting for a broker whose process has exited."""
        self.links.ended(broker)
        return self._run_to_idle(now, woken=True)

    def produce(
        self, token: int, connection: int, records: Buffer, acks: int, now: Instant
    ) -> Effects:
        """Accept a request's batches, if this replica leads. [S004:R1]"""
        if self.leader is None:
            self.out.add(Answer(token, NOT_LEADER))
        else:
            self.leader.produce(token, connection, records, acks, now)
        return self._run_to_idle(now)

    def forget(self, token: int) -> None:
        """Drop the response to a request whose client no longer waits."""
        if self.leader is not None:
            self.leader.assigned.forget(token)

    def wanted(self, now: Instant) -> Effects:
        """Request a round for a fetch that waits at the high watermark. [S004:R9]"""
        leader = self.leadership.leader
        if self.leader is not None:
            self.leader.wanted()
        elif (
            leader is not None
            and self.settings.sync_on_fetch
            and self.links.up(leader)
            and (self._wanted_at is None or now >= self._wanted_at + _WANTED_GAP_NS)
        ):
            self._wanted_at = now
            self.out.tell(leader, RoundWanted(self.files.known_epoch))
        return self._run_to_idle(now)

    def start_moved(self, now: Instant) -> Effects:
        """Send the new log start offset to the members."""
        if self.rounds is not None and self.takes_produce:
            self.rounds.tell_all_committed()
        return self._run_to_idle(now)

    def hand_over(self, to: BrokerId, now: Instant) -> Effects:
        """Start a leadership transfer, which completes once every write is committed."""
        if self.takes_produce:
            self.leadership.begin_transfer(to, now)
        return self._run_to_idle(now)

    def _finish_transfer(self, now: Instant) -> None:
        leader, rounds = self.leader, self.rounds
        if (
            leader is not None
            and rounds is not None
            and self.leadership.transfer_pending(now)
            and not self.leadership.changing
            and rounds.round is None
            and not leader.assigned.waiting
            and leader.next_offset == self.files.committed
        ):
            self.out.extend(self.leadership.hand_over())
            self._depose("leadership was transferred")

    def _confirms(self, member: BrokerId) -> bool:
        """As recovered leader, return whether a member is reachable."""
        return self.takes_produce and (member == self.me or self.links.up(member))

    def locked(self, now: Instant) -> Effects:
        """Treat a new child of the `lock` znode as a request for a round. [S004:G2, G11]"""
        if self.leader is not None:
            self.leader.round_wanted = True
        return self._run_to_idle(now)

    def sync_end_seen(self, end: int, epoch: int, round_number: int, now: Instant) -> Effects:
        """Treat a write to `syncEnd` as a `SyncClose`, as the paper does. [S004:R3, 4.6]"""
        leader = self.leadership.leader
        if (
            self.settings.coordination is Coordination.ZOOKEEPER
            and leader not in (None, self.me)
            and self.leadership.in_sync
            and not self.is_over(epoch)
        ):
            assert leader is not None
            start = self.files.committed
            self._receive(leader, SyncClose(epoch, round_number, 0, start, end), now)
        return self._run_to_idle(now)

    def receive(self, source: BrokerId, message: Any, now: Instant) -> Effects:
        """Handle a message from another replica. Raises RemoteProtocolError."""
        new = not self.links.up(source)  # Even a stale message brings a peer up.
        known = self.files.known_epoch
        stale = message.epoch < known
        self._receive(source, message, now)
        if (
            type(message) in _WITHIN_A_ROUND
            and not (new or self.out.mine)
            and message.epoch == known
            and (self.rounds is None or self.rounds.round is not None)
            and not len(self.files.orphans)
        ):
            self._now = max(self._now, now)
            return self.out.take()
        return self._run_to_idle(now, steps=new or not stale)

    def _receive(self, source: BrokerId, message: Message, now: Instant) -> None:
        epoch = message.epoch
        if epoch > self.files.known_epoch:
            self._begin_epoch(epoch)
        if source != self.me and self.links.heard(source) and self.rounds is not None:
            self.rounds.heard(source, now)
        if isinstance(message, ReplicaHello):
            if message.answer:
                self.out.tell(source, ReplicaHello(self.files.known_epoch, answer=False))
            return
        if isinstance(message, RejoinFetch):  # A returning replica has an old epoch.
            if self.rounds is not None:
                self.rounds.rejoin(source, message, now)
            return
        if self.is_over(epoch):
            if isinstance(message, _FENCED_MESSAGES):
                self.out.tell(source, ActiveFenced(self.files.known_epoch))
            return
        if not self._handle_as_member(source, message, now):
            self._handle_as_leader(source, message, now)

    def _handle_as_member(self, source: BrokerId, message: Message, now: Instant) -> bool:
        match message:
            case RelayAppend():
                self.member.relay(source, message, now)
            case Copied():
                self.member.copied(message, now)
            case Collect():
                self.member.collect(source, message)
            case SyncClose():
                self.member.close(source, message, now)
            case SyncCopy():
                self.member.copy(source, message, now)
            case SyncPull():
                self.member.pull(source, message)
            case Pulled():
                if self.rounds is None or not self.rounds.fetched(source, message, now):
                    self.member.pulled(source, message, now)
            case Commit():
                self.member.commit(message, now)
            case CommittedLog():
                self.rejoining.take(source, message, now)
            case InSync():
                self.rejoining.in_sync()
            case OrphanPlace():
                self.republisher.place(source, message, now)
            case OrphanKnown():
                self.republisher.known(message)
            case OrphanLater():
                self.republisher.later(message, now)
            case ActiveFenced():
                pass  # Its epoch was adopted above.
            case _:
                return False
        return True

    def _handle_as_leader(self, source: BrokerId, message: Message, now: Instant) -> None:
        leader, rounds = self.leader, self.rounds
        if leader is None or rounds is None or message.epoch != leader.epoch:
            return
        match message:
            case RelayStored(_, base):
                leader.stored(source, base)
            case RelayRefused(_, base, stream, _):
                leader.refused(source, base, stream)
            case Closed():
                rounds.closed(source, message, now)
            case CopyFailed():
                rounds.copy_failed(source, message, now)
            case Done():
                rounds.done(source, message, now)
            case RoundWanted():
                rounds.readers[source] = now
                leader.wanted()
            case CaughtUp():
                rounds.caught_up(source, message, now)
            case OrphanOffer():
                leader.orphan(source, message, now)
            case _:
                raise RemoteProtocolError(
                    f"unexpected replication message {type(message).__name__}"
                )

    def begin_sync(self, now: Instant) -> FilesSync | None:
        """Return the writes that are not durable yet."""
        return self.files.begin_sync()

    def end_sync(self, work: SyncWork, now: Instant, error: StorageError | None = None) -> Effects:
        """Complete an fsync, which may allow `Done` or `CaughtUp` to be sent."""
        self.files.end_sync(cast(FilesSync, work), error)
        if error is None:
            self.member.synced(now)
            self.rejoining.synced(now)
        return self._run_to_idle(now)

    def wake(self, now: Instant) -> Effects:
        """Act on every deadline at or before `now`."""
        return self._run_to_idle(now, woken=True)

    def next_deadline(self) -> Instant | None:
        """Return when `wake` is next due."""
        return earliest(
            self.leadership.next_deadline(),
            self.rejoining.next_deadline(),
            self.republisher.next_deadline(),
            self._lock_at(),
            None if self.rounds is None else self.rounds.next_deadline(self._now),
        )

    def _lock_at(self) -> Instant | None:
        """Return when this follower next requests a round through ZooKeeper. [S004:3b]"""
        if (
            self.settings.coordination is Coordination.ZOOKEEPER
            and self.leader is None
            and self.leadership.in_sync
            and self.leadership.leader is not None
            and self.files.end > self.files.committed
        ):
            return Instant(self._locked_at + self.settings.sync_interval_ns)
        return None

    def _run_to_idle(self, now: Instant, *, steps: bool = True, woken: bool = False) -> Effects:
        """Handle messages to this replica and run each part, until none has more to do. With
        `steps` False the parts are not run, because a stale message enables nothing."""
        self._now = max(self._now, now)
        lock_at = self._lock_at()
        if lock_at is not None and now >= lock_at:
            self._locked_at = now
            self.out.add(Lock())
        self.out.extend(self.leadership.wake(now))
        if self.leadership.transfer is not None and self.leader is not None:
            self.leader.round_wanted = True
        while True:
            while self.out.mine:
                self._receive(self.me, self.out.mine.popleft(), now)  # type: ignore[arg-type]
            if not steps:
                return self.out.take()
            if self.rounds is not None:
                self.rounds.step(now, woken=woken)
            self.rejoining.step(now)
            self.republisher.step(now)
            if not self.out.mine:
                self._finish_transfer(now)
                return self.out.take()

    def status(self) -> dict[str, Any]:
        """Return the fields of `orderwire cluster status`."""
        status: dict[str, Any] = {
            "role": "original" if self.leader is not None else "member",
            "in_sync": self.leadership.in_sync,
            "epoch": self.files.known_epoch,
            "isr": list(self.leadership.isr),
            "sync_start": self.files.committed - 1,
            "sync_end": self.files.committed - 1,
            "log_start": self.log.start_offset,
            "log_end": self.log.end_offset,
            "orphans": len(self.files.orphans),
            "pending_bytes": self.files.pending.kept_bytes,
            "is_blank": self.files.state.is_blank,
            "doubtful": self.files.doubtful,
        }
        if self.leader is not None and self.rounds is not None:
            status |= {
                "recovered": self.leader.active,
                "sync_end": self.rounds.sync_end - 1,
                "assigned_end": self.leader.next_offset,
                "rounds": self.rounds.count,
                "sealed": self.rounds.sealed,
                "waiting": self.leader.assigned.waiting,
                "lag": self.rounds.lag(),
            }
        return status

    def close(self) -> None:
        """Checkpoint the high watermark and close the log."""
        self.files.close(self._now)
