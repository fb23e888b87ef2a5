"""The leader's state for one epoch: each follower's progress, and flow control. [S004:4.8]

The leader pushes batches, as in Raft, which saves a fetch request per batch. At most `FLIGHTS_MAX`
messages per follower are unacknowledged. Batches appended meanwhile share the next message.

A message costs both brokers more than its bytes do. As in Nagle's algorithm, small batches
therefore wait for the previous message's acknowledgement, unless the follower responds slowly.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable

from orderwire.base import NS_PER_MS, Instant
from orderwire.broker.log import PartitionLog, Refused
from orderwire.broker.log.epochs import EpochHistory
from orderwire.broker.replication.effects import Effects, Tell
from orderwire.broker.replication.settings import ReplicationSettings
from orderwire.broker.replication.standby.messages import (
    Follow,
    Lead,
    LogPosition,
    Records,
    Stored,
)
from orderwire.broker.replication.view import BrokerId, Loss
from orderwire.broker.wire.batch import end_offset

FLIGHTS_MAX = 4
COPY_BYTES = 1 << 20
"""Most record bytes in one message to a lagging follower, unless a single batch is larger."""
COALESCE_BYTES = 256 << 10
"""Most bytes that wait in memory for a follower's acknowledgement."""
PROMPT_NS = 5 * NS_PER_MS
"""The longest response time for which coalescing is worth its delay."""


class Follower:
    """The leader's record of one follower's progress, like Raft's `Progress`."""

    __slots__ = (
        "acked",
        "attempt",
        "broker",
        "connected",
        "flights",
        "follows",
        "in_step_at",
        "is_prompt",
        "lacks",
        "mark",
        "mark_at",
        "sent",
        "since",
        "timed_offset",
        "timed_since",
        "told",
        "told_start",
        "unsent",
        "unsent_bytes",
        "unsent_end",
    )

    def __init__(self, broker: BrokerId, now: Instant) -> None:
        self.broker = broker
        self.connected = False
        self.since = now
        """When `connected` last changed, or the term began."""
        self.in_step_at = now
        """The latest time at which the leader's log had nothing that the follower now lacks. Lag is
        measured from here, like Kafka's `lastCaughtUpTimeMs`."""
        self.lacks = False
        """Whether its log was found to end below the high watermark, so it must leave the ISR."""
        self.mark = 0
        self.mark_at = now
        """The leader's log ended at `mark` at this time. Acknowledging `mark` advances `in_step_at`
        to it, so a follower under constant load stays in sync without ever reaching the end."""
        self.begin(0)

    def begin(self, attempt: int) -> None:
        """Start a new attempt. The follower's position is unknown until it responds."""
        self.attempt = attempt
        self.follows = False
        self.acked = -1
        """The follower has acknowledged all offsets below this; −1 if unknown. It never decreases
        within an attempt. `sent` is the next offset to send, and is valid once `follows` is set."""
        self.sent = -1
        self.flights: deque[int] = deque()
        """The end offsets of the unacknowledged messages, ascending; at most `FLIGHTS_MAX`."""
        self.told = -1
        """The high watermark last sent."""
        self.told_start = -1
        """The log start offset last sent."""
        self.unsent: list[bytes] = []
        """The batches from `sent` to `unsent_end`, so that they need not be read from the log."""
        self.unsent_bytes = 0
        self.unsent_end = -1
        self.timed_offset = -1
        self.timed_since: Instant | None = None
        """When the message that begins at `timed_offset` was sent. One is timed at a time."""
        self.is_prompt = False
        """Whether the last timed message was acknowledged within `PROMPT_NS`."""

    def keep(self, records: bytes, base: int, end: int) -> bool:
        """Keep new batches for the next message, if they fit and follow what is sent or kept."""
        expected = self.unsent_end if self.unsent else self.sent
        if base != expected or self.unsent_bytes + len(records) > COALESCE_BYTES:
            return False
        self.unsent.append(records)
        self.unsent_bytes += len(records)
        self.unsent_end = end
        return True

    def coalesces(self, end: int) -> bool:
        """Whether the unsent batches, up to the log's `end`, wait for an acknowledgement."""
        return self.is_prompt and bool(self.flights) and self.unsent_end == end

    def time_next_message(self, now: Instant) -> None:
        """Measure the response time of the message that is about to be sent."""
        if self.timed_since is None:
            self.timed_offset = self.sent
            self.timed_since = now

    def heard(self, counts: int, end: int, now: Instant) -> None:
        """Record that the follower has acknowledged all offsets below the offset `counts`.

        `end` is the leader's log end offset, against which the follower's lag is measured.
        """
        self.acked = max(self.acked, counts)
        while self.flights and self.flights[0] <= self.acked:
            self.flights.popleft()
        if self.timed_since is not None and self.acked > self.timed_offset:
            self.is_prompt = now - self.timed_since <= PROMPT_NS
            self.timed_since = None
        if self.sent < end and not self.coalesces(end):
            self.time_next_message(now)
        if self.acked >= end:
            self.in_step_at = now
        elif self.acked >= self.mark:
            self.in_step_at = max(self.in_step_at, self.mark_at)
        else:
            return
        self.mark, self.mark_at = end, now


class Term:
    """The leader's replication state for one epoch."""

    def __init__(
        self,
        epoch: int,
        log: PartitionLog,
        settings: ReplicationSettings,
        others: Iterable[BrokerId],
        now: Instant,
        ended: Collection[BrokerId],
        postponed: Callable[[Instant], Instant] = Instant,
    ) -> None:
        """`ended` is the caller's live set of brokers whose process is known to have exited."""
        self.epoch = epoch
        self._ended = ended
        self._postponed = postponed
        self.floor = log.end_offset
        """The log end at the election. Everything that earlier leaders committed is below it."""
        self.followers = {other: Follower(other, now) for other in others}
        self._log = log
        self.settings = settings
        self._attempts = 0

    def widen(self, others: Iterable[BrokerId], now: Instant) -> list[Follower]:
        """Add followers for newly assigned replicas, and return them."""
        new = [Follower(other, now) for other in others if other not in self.followers]
        self.followers.update((each.broker, each) for each in new)
        return new

    def narrow(self, isr: Collection[BrokerId]) -> None:
        """Forget the followers outside the ISR, which may be about to delete their logs."""
        self.followers = {broker: each for broker, each in self.followers.items() if broker in isr}

    def ask(self, follower: Follower, now: Instant) -> Effects:
        """Start a new attempt with a connected follower by requesting its position."""
        if not follower.connected:
            follower.connected = True
            follower.since = now
        self._attempts += 1
        follower.begin(self._attempts)
        return [Tell(follower.broker, Lead(self.epoch, self._attempts))]

    def disconnected(self, follower: Follower, now: Instant) -> None:
        """Record that a follower's connection has closed, and forget its progress."""
        if follower.connected:
            follower.connected = False
            follower.since = now
        follower.begin(0)

    def lacks_committed(self, position: LogPosition, losses: Iterable[Loss]) -> bool:
        """Whether a follower has committed records that our log lacks, with no loss on record."""
        theirs = EpochHistory(position.history)
        last = theirs.at(position.high_watermark - 1)
        end = min([position.high_watermark, *(each.start for each in losses if each.epoch > last)])
        if end <= max(position.start, self._log.start_offset):
            return False
        return end > self._log.end_offset or self._log.epochs.at(end - 1) != theirs.at(end - 1)

    def place(self, follower: Follower, message: LogPosition, high_watermark: int) -> Effects:
        """Send a follower the offset at which to truncate its log and resume."""
        start, end = self._log.start_offset, self._log.end_offset
        offset = common_end(
            self._log.epochs, end, message.history, message.end, empty=message.start >= message.end
        )
        anew = offset is None or not max(start, message.start) <= offset <= end
        if offset is None or anew:
            offset = self._log.first_base
        elif offset < end:
            inside = next(self._log.batches(offset, offset + 1)).base_offset
            anew = inside < offset and message.start >= message.end  # Its log starts mid-batch.
            offset = inside
        follower.lacks = offset < high_watermark
        return [Tell(follower.broker, Follow(self.epoch, message.attempt, offset, anew))]

    def stored(self, follower: Follower, message: Stored, now: Instant) -> None:
        """Record an acknowledgement. The first of an attempt starts replication."""
        if not follower.follows:
            follower.follows = True
            follower.sent = message.end
            follower.mark, follower.mark_at = self._log.end_offset, now
        follower.heard(message.counts, self._log.end_offset, now)

    def appended(
        self, records: bytes, base: int, end: int, high_watermark: int, now: Instant
    ) -> Effects:
        """Push newly appended batches to each follower whose window has space."""
        effects: Effects = []
        message: Records | None = None
        for follower in self.followers.values():
            if follower.acked >= base or base == 0:
                follower.in_step_at = now
                follower.mark, follower.mark_at = end, now
            if not follower.follows:
                continue
            if len(follower.flights) >= FLIGHTS_MAX:
                follower.keep(records, base, end)
                continue
            if follower.flights and follower.is_prompt and follower.keep(records, base, end):
                continue
            follower.time_next_message(now)
            if follower.sent != base:
                effects += self.push(follower, high_watermark)
                continue
            if message is None or message.attempt != follower.attempt:
                message = Records(
                    self.epoch,
                    follower.attempt,
                    base,
                    high_watermark,
                    self._log.start_offset,
                    end,
                    records,
                )
            self._record_sent(follower, end, high_watermark)
            effects.append(Tell(follower.broker, message))
        return effects

    def push(self, follower: Follower, high_watermark: int) -> Effects:
        """Send a follower its missing batches, or else new watermarks. Raises LogDamaged."""
        effects: Effects = []
        log = self._log
        if not follower.follows or follower.coalesces(log.end_offset):
            return effects
        while follower.sent < log.end_offset and len(follower.flights) < FLIGHTS_MAX:
            if follower.sent < log.start_offset and follower.sent < log.first_base:
                # Retention has deleted its next batch, so it must restart its log.
                self._attempts += 1
                follower.begin(self._attempts)
                return [*effects, Tell(follower.broker, Lead(self.epoch, self._attempts))]
            records, end = self._next_batches(follower)
            effects.append(self._message(follower, follower.sent, high_watermark, records))
            self._record_sent(follower, end, high_watermark)
        moved = follower.told < high_watermark or follower.told_start < log.start_offset
        if moved and not follower.flights:
            effects.append(self._message(follower, follower.sent, high_watermark, b""))
            self._record_watermarks(follower, high_watermark)
        return effects

    def _next_batches(self, follower: Follower) -> tuple[bytes, int]:
        """Return the batches of a follower's next message, and the offset after them."""
        log = self._log
        size = min(COPY_BYTES, self.settings.copy_bytes)
        if follower.unsent_end == log.end_offset and follower.unsent_bytes <= size:
            return b"".join(follower.unsent), follower.unsent_end
        records = log.copy(max(follower.sent, log.start_offset), size)
        assert not isinstance(records, Refused), records
        return records, end_offset(records)

    def _record_sent(self, follower: Follower, end: int, high_watermark: int) -> None:
        follower.sent = end
        follower.unsent.clear()
        follower.unsent_bytes = 0
        follower.unsent_end = -1
        follower.flights.append(end)
        self._record_watermarks(follower, high_watermark)

    def _record_watermarks(self, follower: Follower, high_watermark: int) -> None:
        follower.told = high_watermark
        follower.told_start = self._log.start_offset

    def _message(
        self, follower: Follower, offset: int, high_watermark: int, records: bytes
    ) -> Tell:
        log = self._log
        return Tell(
            follower.broker,
            Records(
                self.epoch,
                follower.attempt,
                offset,
                high_watermark,
                log.start_offset,
                log.end_offset,
                records,
                *log.compaction.marks,
            ),
        )

    def lowest_ack(self, members: Iterable[BrokerId], mine: int) -> int:
        """Return the lowest offset acknowledged by `members`; `mine` is the leader's own."""
        least = mine
        for member in members:
            follower = self.followers.get(member)
            if follower is not None and follower.acked < least:
                least = follower.acked
        return least

    def reachable(self, members: Iterable[BrokerId]) -> int:
        """Return how many of `members` are connected, counting the leader."""
        count = 0
        for member in members:
            follower = self.followers.get(member)
            count += follower is None or follower.connected
        return count

    def remaining(self, isr: tuple[BrokerId, ...], now: Instant | None) -> tuple[BrokerId, ...]:
        """Return the ISR without failed members. With `now` None, lag is ignored. [S004:R5]

        Lag never shrinks the ISR below `min_insync_replicas`: nothing could commit then anyway, and
        the lagging member has all committed records and remains electable. A member that lacks
        committed records is always removed.
        """
        left = list(isr)
        for member in isr:
            follower = self.followers.get(member)
            if follower is None:
                continue
            due = self._removable_at(follower)
            late = due is not None and now is not None and due <= now
            if follower.lacks or (late and self._may_shrink(len(left))):
                left.remove(member)
        return tuple(left)

    def next_late(self, isr: tuple[BrokerId, ...]) -> Instant | None:
        """Return when the next member becomes removable for lag or a lost connection."""
        if not self._may_shrink(len(isr)):
            return None
        dues = [
            due
            for member in isr
            if member in self.followers
            and (due := self._removable_at(self.followers[member])) is not None
        ]
        return min(dues, default=None)

    def joining(
        self, isr: tuple[BrokerId, ...], high_watermark: int, now: Instant
    ) -> tuple[BrokerId, ...]:
        """Return the ISR plus the followers that have caught up. They must also reach `floor`,
        because a new leader's high watermark may be stale. [S004:R8]"""
        least = max(high_watermark, self.floor)
        oldest = now - self.settings.round_timeout_ns
        new = [
            follower.broker
            for follower in self.followers.values()
            if follower.broker not in isr
            and follower.follows
            and follower.acked >= least
            and (self._is_caught_up(follower) or follower.in_step_at >= oldest)
        ]
        for broker in new:
            self.followers[broker].lacks = False
        return tuple(sorted({*isr, *new}))

    def _may_shrink(self, count: int) -> bool:
        return count > max(self.settings.min_insync_replicas, 1)

    def _removable_at(self, follower: Follower) -> Instant | None:
        if not follower.connected:
            grace = 0 if follower.broker in self._ended else self.settings.link_grace_ns
            return Instant(follower.since + grace)
        if (
            self._is_caught_up(follower) or not self._log.end_offset
        ):  # It may still be creating its log.
            return None
        return self._postponed(Instant(follower.in_step_at + self.settings.round_timeout_ns))

    def _is_caught_up(self, follower: Follower) -> bool:
        return follower.follows and follower.acked >= self._log.end_offset


def common_end(
    mine: EpochHistory, my_end: int, theirs: list[tuple[int, int]], their_end: int, *, empty: bool
) -> int | None:
    """Return where two logs diverge: the end of their newest common epoch. [KIP-101, KIP-279]
    Return None if they have no epoch in common. An `empty` follower log agrees with any."""
    if empty:
        return their_end
    for number in range(len(theirs) - 1, -1, -1):
        epoch = theirs[number][0]
        ends = theirs[number + 1][1] if number + 1 < len(theirs) else their_end
        found, end = mine.end_of(epoch, my_end)
        if found == epoch:
            return min(end, ends)
    return None
