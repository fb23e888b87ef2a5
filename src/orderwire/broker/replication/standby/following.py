"""The follower's side of active-standby, and the local log state of either role. [S004:4.8]"""

from orderwire.base import NS_PER_MS, NS_PER_S, Instant
from orderwire.base.errors import RemoteProtocolError
from orderwire.broker.flush import Flush
from orderwire.broker.log import PartitionLog, Refused
from orderwire.broker.replication.durable_state import DurableState, batch_boundary
from orderwire.broker.replication.effects import (
    Advance,
    Effects,
    Fsync,
    ReportEvent,
    Tell,
    Truncated,
)
from orderwire.broker.replication.standby.messages import (
    Follow,
    Lead,
    LogPosition,
    Records,
    Stored,
    ToFollower,
)
from orderwire.broker.replication.view import BrokerId

_CHECKPOINT_NS = 5 * NS_PER_S
"""Least interval between checkpoints of the high watermark, from which a restart serves reads."""


class LocalLog:
    """How far the local log is durable, and how far it is committed."""

    def __init__(self, log: PartitionLog, kept: DurableState, flush: Flush, now: Instant) -> None:
        self.log = log
        self.state = kept
        self.flush = flush
        self.waits_for_disk = flush is not Flush.NONE
        checkpointed = min(kept.high_watermark, log.end_offset)
        self.high_watermark = batch_boundary(log, max(checkpointed, log.start_offset))
        """The offset after the last committed record; on a batch boundary."""
        self.doubtful = flush is Flush.NONE and not log.recovery.clean
        """Whether the log may have lost acknowledged records: it is not synced and was not closed
        cleanly. A doubtful replica delays its candidacy, and runs `TermRecovery` if elected."""
        self._checkpoint_at = now

    @property
    def durable_end(self) -> int:
        """The offset below which this replica may acknowledge records, given `flush`."""
        return self.log.synced_offset if self.waits_for_disk else self.log.end_offset

    def go_back(self, high_watermark: int, now: Instant) -> None:
        """Lower the high watermark after a recorded loss. [S004:4.8]"""
        self.high_watermark = high_watermark
        if high_watermark < self.log.start_offset:  # The whole log is lost.
            self.log.reset(high_watermark, now // NS_PER_MS)

    def advance(self, high_watermark: int, now: Instant) -> Effects:
        """Raise the high watermark; a lower value is ignored. [S004:R6]"""
        if high_watermark <= self.high_watermark:
            return []
        self.high_watermark = high_watermark
        self.state.moved()
        if now - self._checkpoint_at >= _CHECKPOINT_NS:
            self._checkpoint_at = now
            self.state.note_high_watermark(high_watermark)
        return [Advance(high_watermark)]


class FollowerSession:
    """A follower's session with its leader: report the position, truncate, then append."""

    def __init__(self, own: LocalLog) -> None:
        self._local = own
        self.leader: BrokerId | None = None
        """The leader of the known epoch, from its `Lead` until the connection or epoch ends."""
        self.assigned_end = own.log.end_offset
        """The leader's log end in its latest `Records`."""
        self.attempt = 0
        self._follows = False

    def end(self) -> None:
        """End the session. Records are ignored until the next `Lead` and `Follow`."""
        self.leader, self._follows = None, False

    def led(self, source: BrokerId, message: ToFollower, now: Instant) -> Effects:
        """Handle a message from the leader. The caller has checked its epoch. Raises
        RemoteProtocolError, StorageError."""
        if isinstance(message, Lead):
            self.leader, self._follows = source, False
            self.attempt = message.attempt
            local = self._local
            position = LogPosition(
                message.epoch,
                message.attempt,
                local.log.start_offset,
                local.log.end_offset,
                local.high_watermark,
                local.log.epochs.entries,
                max(local.high_watermark, local.state.high_watermark),
                local.doubtful,
            )
            return [Tell(source, position)]
        if source != self.leader or message.attempt != self.attempt:
            return []  # From an earlier attempt.
        if isinstance(message, Follow):
            return self.begin(source, message, now)
        return self._append(source, message, now) if self._follows else []

    def begin(self, source: BrokerId, message: Follow, now: Instant) -> Effects:
        """Truncate the log where it diverges from the leader's, and acknowledge. [KIP-101]"""
        local, log = self._local, self._local.log
        effects: Effects = []
        before = log.end_offset
        emptied = message.anew and before > log.start_offset
        if message.anew:
            log.reset(message.offset, now // NS_PER_MS)
        elif message.offset < before:
            log.truncate(message.offset, now // NS_PER_MS)
        if log.end_offset < before or emptied:
            effects.append(ReportEvent(Truncated(before, log.end_offset)))
        self._follows = True
        local.high_watermark = min(local.high_watermark, log.end_offset)  # Any loss is on record.
        effects += local.advance(max(log.start_offset, local.high_watermark), now)
        effects.append(Tell(source, self._stored()))
        if local.waits_for_disk and log.synced_offset < log.end_offset:
            effects.append(Fsync())
        return effects

    def _append(self, source: BrokerId, message: Records, now: Instant) -> Effects:
        local, log = self._local, self._local.log
        if message.records:
            log.accept_copy(log.end_offset, message.compacted, message.purged)
            done = log.append_placed(message.records, now // NS_PER_MS)
            if isinstance(done, Refused):
                raise RemoteProtocolError(f"rejected records from broker {source}: {done.message}")
        self.assigned_end = message.end
        if message.end <= log.end_offset:
            local.doubtful = False  # The log now has every committed record.
            local.state.clear_blank()
        effects = local.advance(min(message.high_watermark, log.end_offset), now)
        if message.log_start > log.start_offset:
            log.follow_start(min(message.log_start, local.high_watermark), now // NS_PER_MS)
        if not message.records:
            return effects
        if local.flush is Flush.MESSAGE:
            log.sync()
        elif local.waits_for_disk:
            return [*effects, Fsync()]
        return [*effects, Tell(source, self._stored())]

    def synced(self) -> Effects:
        """Acknowledge the records that an fsync has made durable."""
        if self.leader is None or not self._follows:
            return []
        return [Tell(self.leader, self._stored())]

    def _stored(self) -> Stored:
        local = self._local
        return Stored(
            local.state.known_epoch, self.attempt, local.log.end_offset, local.durable_end
        )
