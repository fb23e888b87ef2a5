"""An active-standby replica: the leader appends, and pushes its log to the followers. [S004:4.8]

The high watermark is the lowest acknowledged log end in the ISR. After an election, each follower
truncates its log where it diverges from the leader's [KIP-101]. A replica acknowledges records once
they are in the page cache with `flush=none`, and otherwise after fsync.
"""

from typing import Any, cast

from orderwire.base import NS_PER_MS, Instant
from orderwire.base.errors import RemoteProtocolError
from orderwire.base.time import earliest
from orderwire.broker.flush import Flush
from orderwire.broker.log import (
    LogConfig,
    PartitionLog,
    Refused,
    Storage,
    StorageError,
    SyncJob,
)
from orderwire.broker.replication.durable_state import DurableState
from orderwire.broker.replication.effects import (
    Answer,
    ChangeIsr,
    Deposed,
    Effects,
    Elect,
    Elected,
    Fsync,
    MemberJoined,
    MemberRemoved,
    Recovered,
    ReportEvent,
    Tell,
)
from orderwire.broker.replication.gaps import retriable
from orderwire.broker.replication.replica import (
    MARKER_CONNECTION,
    NOT_LEADER,
    TRANSFERRING,
    BrokerReplica,
    SyncWork,
)
from orderwire.broker.replication.settings import ReplicationSettings
from orderwire.broker.replication.standby.following import FollowerSession, LocalLog
from orderwire.broker.replication.standby.messages import (
    Contend,
    Follow,
    Here,
    Lead,
    LogPosition,
    Records,
    StandbyFenced,
    Stored,
    ToFollower,
)
from orderwire.broker.replication.standby.recovery import TermRecovery
from orderwire.broker.replication.standby.term import Term
from orderwire.broker.replication.standby.waiting import PendingProduces
from orderwire.broker.replication.view import BrokerId, PartitionView
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.parts import Buffer


class ActiveStandby(BrokerReplica):
    """The active-standby implementation of `BrokerReplica`."""

    def __init__(
        self,
        me: BrokerId,
        storage: Storage,
        log: LogConfig,
        settings: ReplicationSettings,
        now: Instant,
    ) -> None:
        """Open or create the files. Raises StorageError."""
        self.log = PartitionLog.open(storage, log, now // NS_PER_MS, cuts_damage=False)
        self._connected: set[BrokerId] = set()
        self._ended: set[BrokerId] = set()
        """Brokers whose process is known to have exited. Shared with `Term`."""
        super().__init__(me, settings, DurableState(storage), self._connected.__contains__)
        self._local = LocalLog(self.log, self._state, settings.flush, now)
        self._waiting = PendingProduces()
        # Leader state. `_term` is set exactly while this replica leads.
        self._term: Term | None = None
        self._recovery: TermRecovery | None = None
        """Set while a new leader checks for missing committed records. It refuses writes then."""
        self._unannounced: tuple[BrokerId, ...] = ()
        """The followers to query on their first connection. If this replica opens as the leader,
        its broker may have dropped their `Here` while it was closed."""
        self._is_successor = False
        """Whether a leader resigned in favour of this newer log, so no election delay applies."""
        self._yield_until = now
        """After resigning for a newer log, a doubtful replica delays its candidacy until then."""
        self._requested_isr: tuple[BrokerId, ...] = ()
        """The ISR last requested. ZooKeeper may have applied it before a view shows it."""
        self._following = FollowerSession(self._local)
        self._campaign_at: Instant | None = None

    @property
    def high_watermark(self) -> int:
        """The offset after the last committed record. [S004:R6]"""
        return self._local.high_watermark

    @property
    def takes_produce(self) -> bool:
        """Whether this replica is a recovered leader."""
        return self._term is not None and self._recovery is None

    @property
    def assigned_end(self) -> int:
        """The offset after the last one known to be assigned."""
        return max(self._following.assigned_end, self.log.end_offset)

    def status(self) -> dict[str, Any]:
        """Return the fields of `orderwire cluster status`."""
        term = self._term
        end = self.log.end_offset
        lag: dict[int, int | None] = {}
        if term is not None:
            lag = {
                follower.broker: end - follower.acked if follower.acked >= 0 else None
                for follower in term.followers.values()
            }
        return {
            "role": "original" if term is not None else "standby",
            "epoch": self._state.known_epoch,
            "isr": list(self.leadership.isr),
            "sync_start": self._local.high_watermark - 1,
            "sync_end": end - 1,
            "rounds": 0,
            "sealed": 0,
            "orphans": 0,
            "pending_bytes": 0,
            "is_blank": self._state.is_blank,
            "doubtful": self._local.doubtful,
            "waiting": len(self._waiting),
            "lag": lag,
        }

    def viewed(self, view: PartitionView, now: Instant) -> Effects:
        """Apply a view: begin or end a term, and follow changes of the replicas. [S004:R5, R7]"""
        before, old = self.leadership.isr, self.leadership.view
        answer = self.leadership.viewed(view, now)
        if answer is None:
            return []
        effects: Effects = []
        floor = self.leadership.apply_losses(self._local.high_watermark, self.log)
        if floor is not None:
            self._local.go_back(floor, now)
        if self._term is not None and self.leadership.epoch != self._term.epoch:
            effects += self._end_term("a new leader epoch has begun")
        effects += self._delay_if_doubtful(answer, now)
        if view.leader is not None or self.me not in view.isr:
            self._campaign_at = None
        if self.leadership.epoch is not None and self._term is None:
            return effects + self._begin_term(self.leadership.epoch, view, now)
        if self._term is not None:
            if old is not None and old.switched != view.switched:
                self._term.narrow(view.isr)
            others = [each for each in view.replicas if each != self.me]
            for follower in self._term.widen(others, now):
                if follower.broker in self._connected:
                    effects += self._term.ask(follower, now)
            effects += [
                ReportEvent(MemberRemoved(self._term.epoch, member, "too late"))
                for member in sorted({*before} - {*view.isr})
            ]
            effects += [
                ReportEvent(MemberJoined(self._term.epoch, member))
                for member in sorted({*view.isr} - {*before})
            ]
            effects += self._recover(now) + self._advance_commit(now) + self._update_isr(now)
        return effects

    def _delay_if_doubtful(self, effects: Effects, now: Instant) -> Effects:
        """Delay `Elect` if the log may have lost its tail, so that an intact replica wins."""
        left: Effects = []
        for effect in effects:
            if isinstance(effect, Elect) and effect.epoch < 0:
                self._local.doubtful = False  # Nothing was ever committed.
            unclean = self.leadership.view is not None and self.leadership.view.unclean
            may_be_short = self._local.doubtful or self._state.is_unconfirmed
            waits = may_be_short and not self._is_successor and not unclean
            if isinstance(effect, Elect) and waits:
                due = Instant(now + self.settings.round_timeout_ns)
                self._campaign_at = self._campaign_at or max(due, self._yield_until)
            else:
                left.append(effect)
        return left

    def configure(self, settings: ReplicationSettings, now: Instant) -> Effects:
        """Apply new settings, which may advance the high watermark or change the ISR at once."""
        self.settings = self.settings.changed_to(settings)
        self.leadership.retry_ns = self.settings.round_timeout_ns
        if self._term is not None:
            self._term.settings = self.settings
        return self._advance_commit(now) + self._update_isr(now)

    def session_lost(self, now: Instant) -> Effects:
        """Step down at once. [S004:4.6]"""
        self.leadership.step_down()
        self._campaign_at = None
        return self._end_term("the ZooKeeper session has ended, or may have")

    def _begin_term(self, epoch: int, view: PartitionView, now: Instant) -> Effects:
        """Start leading: query the followers, and recover if this log may be short. [S004:R7]"""
        if epoch <= self._state.known_epoch:  # A later leader has already been elected.
            return self.leadership.resign()
        self._state.raise_epoch(epoch)  # [S004:R2]
        self._is_successor = False
        self._following.end()
        others = [each for each in view.replicas if each != self.me]
        self._unannounced = () if self._connected else tuple(others)
        term = self._term = Term(
            epoch, self.log, self.settings, others, now, self._ended, self.leadership.postponed
        )
        if self.leadership.unclean or TermRecovery.is_needed(self._local, view):
            timeout = self.settings.round_timeout_ns
            self._recovery = TermRecovery(epoch, self._local, self.leadership, timeout, now)
        effects: Effects = [ReportEvent(Elected(epoch))]
        if self._recovery is None:
            effects += self._recovered(view)
        for follower in term.followers.values():
            if follower.broker in self._connected:
                effects += term.ask(follower, now)
        if self._local.waits_for_disk and self.log.synced_offset < self.log.end_offset:
            effects.append(Fsync())
        return effects + self._recover(now) + self._advance_commit(now)

    def _recovered(self, view: PartitionView) -> Effects:
        """Make this log the reference for the followers."""
        self._local.doubtful = False
        self._state.clear_blank()
        if view.losses:
            self.log.producers.may_lack()
        assert self._term is not None
        return [ReportEvent(Recovered(self._term.epoch, self.log.end_offset))]

    def _recover(self, now: Instant) -> Effects:
        """Advance recovery with the positions received so far. [S004:4.8]"""
        recovery, term, view = self._recovery, self._term, self.leadership.view
        if recovery is None or term is None or view is None:
            return []
        over, effects = recovery.go_on(now)
        if not over:
            return effects
        if self.leadership.epoch is None:  # Recovery has resigned.
            self._yield_until = Instant(now + 4 * self.settings.round_timeout_ns)
            return effects + self._end_term("another replica has a longer log")
        self._recovery = None
        effects += self._recovered(view)
        for source, position in recovery.positions.items():
            effects += term.place(term.followers[source], position, self._local.high_watermark)
        return effects

    def _end_term(self, reason: str) -> Effects:
        term, self._term = self._term, None
        self._recovery = None
        if term is None:
            return []
        # NOT_LEADER_OR_FOLLOWER would imply "not stored", and clients would duplicate the batch.
        answers = self._waiting.fail(
            ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
            f"this broker is no longer the leader: {reason}",
        )
        return [*answers, ReportEvent(Deposed(term.epoch, reason))]

    def connected(self, broker: BrokerId, now: Instant) -> Effects:
        """Announce this replica. A leader responds by querying its log position."""
        self._connected.add(broker)
        self._ended.discard(broker)
        effects: Effects = [Tell(broker, Here(self._state.known_epoch))]
        if self._term is not None and broker in self._unannounced:
            self._unannounced = tuple(each for each in self._unannounced if each != broker)
            if (follower := self._term.followers.get(broker)) is not None:
                effects += self._term.ask(follower, now)
        return effects

    def disconnected(self, broker: BrokerId, now: Instant) -> Effects:
        """Forget the peer's position, because messages in flight are lost."""
        self._connected.discard(broker)
        if broker == self._following.leader:
            self._following.end()
        follower = None if self._term is None else self._term.followers.get(broker)
        if self._recovery is not None:
            self._recovery.positions.pop(broker, None)
        if self._term is not None and follower is not None:
            self._term.disconnected(follower, now)
        return []

    def ended(self, broker: BrokerId, now: Instant) -> Effects:
        """As leader, stop waiting for a broker whose process has exited."""
        if broker not in self._connected:
            self._ended.add(broker)
        return self.wake(now)

    def produce(
        self, token: int, connection: int, records: Buffer, acks: int, now: Instant
    ) -> Effects:
        """Append, push to the followers, and respond once `acks` is satisfied. [S004:4.4]"""
        term, view = self._term, self.leadership.view
        if term is None or view is None:
            return [Answer(token, NOT_LEADER)]
        if self._recovery is not None:
            reason = "committed records are being recovered"
            return [Answer(token, Refused(ErrorCode.NOT_LEADER_OR_FOLLOWER, reason))]
        if self.leadership.transfer is not None:
            return [Answer(token, TRANSFERRING)]
        least = self.settings.min_insync_replicas
        if acks != 1 and (count := term.reachable(view.isr)) < least:
            reason = f"{count} in-sync replicas are reachable; acks=all requires {least}"
            return [Answer(token, Refused(ErrorCode.NOT_ENOUGH_REPLICAS, reason))]
        if len(self._waiting) >= self.settings.waiting_requests_max:
            reason = f"too many pending requests ({len(self._waiting)})"
            return [Answer(token, Refused(ErrorCode.NOT_ENOUGH_REPLICAS, reason))]
        lent = memoryview(records)
        owned = bytearray(lent) if lent.readonly else lent
        internal = connection == MARKER_CONNECTION
        result = self.log.append(owned, term.epoch, now // NS_PER_MS, internal=internal)
        if isinstance(result, Refused):
            return [Answer(token, retriable(result))]
        effects: Effects = []
        if not result.duplicate:
            end = result.last_offset + 1
            if self.settings.flush is Flush.MESSAGE:
                self.log.sync()
            elif self._local.waits_for_disk:
                effects.append(Fsync())
            effects += term.appended(
                bytes(owned), result.base_offset, end, self._local.high_watermark, now
            )
        if acks == 1 and not self._local.waits_for_disk:
            effects.append(Answer(token, result))
        else:
            self._waiting.add(token, acks, result)
            if acks != 1 and len(view.isr) > 1 and not result.duplicate:
                return effects  # Nothing can commit before a follower acknowledges.
        return effects + self._advance_commit(now)

    def forget(self, token: int) -> None:
        """Drop the response to a request whose client no longer waits."""
        self._waiting.forget(token)

    def start_moved(self, now: Instant) -> Effects:
        """Send the new log start offset to the followers."""
        return [] if self._term is None else self._push_all(self._term)

    def hand_over(self, to: BrokerId, now: Instant) -> Effects:
        """Start a leadership transfer, which completes once every write is committed."""
        return self._finish_transfer(now) if self.leadership.begin_transfer(to, now) else []

    def _finish_transfer(self, now: Instant) -> Effects:
        if (
            self._term is None
            or not self.leadership.transfer_pending(now)
            or self.leadership.changing
            or len(self._waiting)
            or self._local.high_watermark < self.log.end_offset
        ):
            return []
        return self.leadership.hand_over() + self._end_term("leadership was transferred")

    def _confirms(self, member: BrokerId) -> bool:
        """As recovered leader, return whether a member is known to have the committed records."""
        if self._term is None or self._recovery is not None:
            return False
        follower = self._term.followers.get(member)
        if follower is None:
            return member == self.me
        return follower.follows and not follower.lacks and follower.acked >= self.high_watermark

    def receive(self, source: BrokerId, message: Any, now: Instant) -> Effects:
        """Handle a message from another replica. Raises RemoteProtocolError, StorageError."""
        match message:
            case Stored() | LogPosition():
                return self._on_follower_message(source, message, now)
            case Records() | Lead() | Follow():
                return self._on_leader_message(source, message, now)
            case Here(epoch):
                term = self._term
                if term is None:
                    return []
                if epoch > term.epoch:
                    return self._depose(epoch)
                follower = term.followers.get(source)
                # A newly assigned replica may announce itself before a view lists it.
                return [] if follower is None else term.ask(follower, now)
            case Contend(epoch):
                self._is_successor = epoch >= self._state.known_epoch
                return []
            case StandbyFenced(epoch):
                return self._depose(epoch)
        raise RemoteProtocolError(f"broker {source} sent {type(message).__name__}")

    def _depose(self, epoch: int) -> Effects:
        """Step down if a peer reports a later epoch."""
        if self._term is None or epoch <= self._term.epoch:
            return []
        self.leadership.step_down()
        return self._end_term(f"epoch {epoch} has begun")

    # Leader.

    def _on_follower_message(
        self, source: BrokerId, message: LogPosition | Stored, now: Instant
    ) -> Effects:
        term = self._term
        if term is None or message.epoch != term.epoch:
            return []
        follower = term.followers.get(source)
        if follower is None or message.attempt != follower.attempt:
            return []  # From a removed replica or an earlier attempt.
        if isinstance(message, LogPosition) and self._recovery is not None:
            self._recovery.positions[source] = message
            return self._recover(now) + self._advance_commit(now) + self._update_isr(now)
        if isinstance(message, LogPosition):
            if self.view is not None and term.lacks_committed(message, self.view.losses):
                return self._on_follower_ahead(term, source)
            return term.place(follower, message, self._local.high_watermark) + self._update_isr(now)
        term.stored(follower, message, now)
        effects = self._advance_commit(now)
        effects += term.push(follower, self._local.high_watermark)
        if source not in self.leadership.isr:
            effects += self._update_isr(now)
        return effects

    def _on_follower_ahead(self, term: Term, follower: BrokerId) -> Effects:
        """Handle a follower with committed records that this leader lacks, without truncating them.
        Stale metadata or a disk restored from a backup can elect such a leader. It steps down if
        the follower can take over and this term has committed no new record."""
        reason = f"broker {follower} has committed records that the leader lacks"
        if follower in self.leadership.isr and self._local.high_watermark <= term.floor:
            self._state.become_blank()
            return self.leadership.resign() + self._end_term(reason)
        advice = "stop all brokers and run `orderwire cluster recover --dry-run`"
        return [ReportEvent(MemberRemoved(term.epoch, follower, f"{reason}; {advice}"))]

    def _advance_commit(self, now: Instant) -> Effects:
        """Commit, unless the ISR is too small, and send the responses that are due. [S004:R6]"""
        term, view = self._term, self.leadership.view
        if term is None or view is None or self._recovery is not None:
            return []
        effects: Effects = []
        durable_end = self._local.durable_end
        if len(view.isr) >= self.settings.min_insync_replicas:
            # While an ISR change is in flight, either set may be the real one, so both must have a
            # record before it commits.
            members = (*view.isr, *self._requested_isr) if self.leadership.changing else view.isr
            effects += self._local.advance(term.lowest_ack(members, durable_end), now)
            if effects:
                effects += self._push_all(term)
        effects += self._waiting.due(self._local.high_watermark, durable_end)
        return effects if self.leadership.transfer is None else effects + self._finish_transfer(now)

    def _update_isr(self, now: Instant, *, woken: bool = False) -> Effects:
        """Shrink or expand the ISR. Lagging members are removed only on a timer (`woken`): while
        messages are being handled, the next one may be the missing acknowledgement. [S004:R5, R8]
        """
        term, view = self._term, self.leadership.view
        if term is None or view is None or self.leadership.changing or self._recovery is not None:
            return []
        isr = term.remaining(view.isr, now if woken else None)
        if isr == view.isr:
            isr = term.joining(isr, self._local.high_watermark, now)
        effects = self.leadership.change(isr, now)
        for effect in effects:
            if isinstance(effect, ChangeIsr):
                self._requested_isr = effect.isr
        return effects

    # Follower.

    def _on_leader_message(self, source: BrokerId, message: ToFollower, now: Instant) -> Effects:
        known = self._state.known_epoch
        if message.epoch < known:  # [S004:R2]
            return [Tell(source, StandbyFenced(known))]
        effects: Effects = []
        if message.epoch > known:
            effects += self._depose(message.epoch)
            self._state.raise_epoch(message.epoch)
            self._following.end()
        elif self._term is not None:
            raise RemoteProtocolError(
                f"broker {source} claims leadership in this leader's epoch {known}"
            )
        return effects + self._following.led(source, message, now)

    # Disk and timers.

    def begin_sync(self, now: Instant) -> SyncJob | None:
        """Return the writes that are not durable yet."""
        return self.log.begin_sync()

    def end_sync(self, work: SyncWork, now: Instant, error: StorageError | None = None) -> Effects:
        """Complete an fsync: commit as leader, or acknowledge as follower."""
        self.log.end_sync(cast(SyncJob, work), error)
        if error is not None:
            return []
        if self._term is not None:
            return self._advance_commit(now)
        return self._following.synced()

    def wake(self, now: Instant) -> Effects:
        """Act on every deadline at or before `now`."""
        effects = self._delay_if_doubtful(self.leadership.wake(now), now) + self._finish_transfer(
            now
        )
        view = self.leadership.view
        if self._campaign_at is not None and self._campaign_at <= now and view is not None:
            self._campaign_at = None
            effects.append(Elect(view.epoch))
        effects += self._recover(now)
        if self._term is not None:
            effects += self._push_all(self._term)
        return effects + self._advance_commit(now) + self._update_isr(now, woken=True)

    def _push_all(self, term: Term) -> Effects:
        effects: Effects = []
        for follower in term.followers.values():
            effects += term.push(follower, self._local.high_watermark)
        return effects

    def next_deadline(self) -> Instant | None:
        """Return when `wake` is next due."""
        due = None
        if self._recovery is not None:
            due = self._recovery.next_deadline()
        elif self._term is not None and not self.leadership.changing:
            due = self._term.next_late(self.leadership.isr)
        return earliest(self.leadership.next_deadline(), self._campaign_at, due)

    def close(self) -> None:
        """Checkpoint the high watermark and close the log."""
        self._state.note_high_watermark(self._local.high_watermark)
        self.log.close()
