"""The follower's side of active-standby, and the local log state of either role. [S004:4.8]"""

from orderwire.broker.flush import Flush
from orderwire.broker.log import PartitionLog, Refused
from orderwire.broker.replication.durable_state import Kept, behind_batch
from orderwire.broker.replication.effects import Advance, Effects, Note, Sync, Tell, Truncated
from orderwire.broker.replication.standby.messages import (
    Follow,
    Lead,
    Position,
    Records,
    Stored,
    ToFollower,
)
from orderwire.broker.replication.view import BrokerId
from orderwire.kernel import NS_PER_MS, NS_PER_S, Instant
from orderwire.kernel.errors import RemoteProtocolError

_NOTE_NS = 5 * NS_PER_S
"""Least interval between checkpoints of the high watermark, from which a restart serves reads."""


class Own:
    """How far the local log is durable, and how far it is committed."""

    def __init__(self, log: PartitionLog, kept: Kept, flush: Flush, now: Instant) -> None:
        self.log = log
        self.kept = kept
        self.flush = flush
        self.waits_for_disk = flush is not Flush.NONE
        noted = min(kept.high_watermark, log.end_offset)
        self.high_watermark = behind_batch(log, max(noted, log.start_offset))
        """The offset after the last committed record; on a batch boundary."""
        self.doubtful = flush is Flush.NONE and not log.recovery.clean
        """Whether the log may have lost acknowledged records: it is not synced and was not closed
        cleanly. A doubtful replica delays its candidacy, and runs `Recovery` if it is elected."""
        self._noted_at = now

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
        self.kept.moved()
        if now - self._noted_at >= _NOTE_NS:
            self._noted_at = now
            self.kept.note_high_watermark(high_watermark)
        return [Advance(high_watermark)]


class Following:
    """A follower's session with its leader: report the position, truncate, then append."""

    def __init__(self, own: Own) -> None:
        self._own = own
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
        """Handle a message from the leader. The caller has checked its epoch.

        Raises RemoteProtocolError, StorageError.
        """
        if isinstance(message, Lead):
            self.leader, self._follows = source, False
            self.attempt = message.attempt
            own = self._own
            position = Position(
                message.epoch,
                message.attempt,
                own.log.start_offset,
                own.log.end_offset,
                own.high_watermark,
                own.log.epochs.entries,
                max(own.high_watermark, own.kept.high_watermark),
                own.doubtful,
            )
            return [Tell(source, position)]
        if source != self.leader or message.attempt != self.attempt:
            return []  # From an earlier attempt.
        if isinstance(message, Follow):
            return self.begin(source, message, now)
        return self._take(source, message, now) if self._follows else []

    def begin(self, source: BrokerId, message: Follow, now: Instant) -> Effects:
        """Truncate the log where it diverges from the leader's, and acknowledge. [KIP-101]"""
        own, log = self._own, self._own.log
        effects: Effects = []
        before = log.end_offset
        emptied = message.anew and before > log.start_offset
        if message.anew:
            log.reset(message.offset, now // NS_PER_MS)
        elif message.offset < before:
            log.truncate(message.offset, now // NS_PER_MS)
        if log.end_offset < before or emptied:
            effects.append(Note(Truncated(before, log.end_offset)))
        self._follows = True
        own.high_watermark = min(own.high_watermark, log.end_offset)  # Any loss is on record.
        effects += own.advance(max(log.start_offset, own.high_watermark), now)
        effects.append(Tell(source, self._stored()))
        if own.waits_for_disk and log.synced_offset < log.end_offset:
            effects.append(Sync())
        return effects

    def _take(self, source: BrokerId, message: Records, now: Instant) -> Effects:
        own, log = self._own, self._own.log
        if message.records:
            log.accept_copy(log.end_offset, message.compacted, message.purged)
            done = log.append_placed(message.records, now // NS_PER_MS)
            if isinstance(done, Refused):
                raise RemoteProtocolError(f"rejected records from broker {source}: {done.message}")
        self.assigned_end = message.end
        if message.end <= log.end_offset:
            own.doubtful = False  # The log now has every committed record.
            own.kept.settle()
        effects = own.advance(min(message.high_watermark, log.end_offset), now)
        if message.log_start > log.start_offset:
            log.follow_start(min(message.log_start, own.high_watermark), now // NS_PER_MS)
        if not message.records:
            return effects
        if own.flush is Flush.MESSAGE:
            log.sync()
        elif own.waits_for_disk:
            return [*effects, Sync()]
        return [*effects, Tell(source, self._stored())]

    def synced(self) -> Effects:
        """Acknowledge the records that an fsync has made durable."""
        if self.leader is None or not self._follows:
            return []
        return [Tell(self.leader, self._stored())]

    def _stored(self) -> Stored:
        own = self._own
        return Stored(own.kept.known_epoch, self.attempt, own.log.end_offset, own.durable_end)
