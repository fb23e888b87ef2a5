"""A participant's own streams: it reports their progress, and appends only while it is a member.

The others take over an excluded member's streams, possibly before it learns of that. So it appends
only within one session timeout of sending a message that the group has delivered. A stream ends
with its membership. Its writer is then one of the holders, which check the log before they append.
"""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from orderwire.messaging.total.durable.held import HeldStream, HeldStreams
from orderwire.messaging.total.durable.reports import (
    DurableReport,
    LoggedUpTo,
    ReportChannel,
    StreamInfo,
)
from orderwire.messaging.total.payload import WriteEntry
from orderwire.records.records import Cause
from orderwire.records.samples import NO_RANK, Kept
from orderwire.spool.failures import Superseded
from orderwire.spool.stream import Stream
from orderwire.spool.upload.appender import Appender

UNCONFIRMED_S = 3.0
"""A member that has neither proof nor an exclusion after this long appends anyway."""
REPORT_S = 1.0
REPORT_BYTES = 1 << 20
"""Progress is reported at this interval, or sooner if it frees this much memory at each holder."""
_STALL_S = 1.0


@dataclass
class _Ended:
    stream: Stream
    held: HeldStream | None
    reason: Superseded


class OwnStreams:
    """Connects the participant's appender with the group."""

    def __init__(
        self, held: HeldStreams, channel: ReportChannel, now: Callable[[], int], lease_ns: float
    ) -> None:
        self.current: dict[int, Stream] = {}
        """The streams of this membership, by id."""
        self.confirmed_ns = 0
        """The timestamp of this member's last message that was delivered."""
        self._held = held
        self._channel = channel
        self._now = now
        self._lease_ns = lease_ns
        self._appender: Appender
        self._reported: dict[int, int] = {}
        """The last progress of each stream that has been described."""
        self._unreported: dict[Stream, None] = {}
        """The streams with delivered samples that have not been reported as logged."""
        self._ended: dict[int, _Ended] = {}
        """By id, the streams of earlier memberships that the log has not completed."""
        self._in_doubt: list[Stream] = []
        """The streams that had unordered samples at an exclusion, until `doubts_reported`."""
        self._report_at = 0.0
        self._freed_bytes = 0
        """What the next report lets each holder free."""
        self._refused_at = -math.inf
        """The monotonic time, in seconds, at which an append last found the lease expired."""
        self._refused_since = -math.inf
        """When that began. A pause of `_STALL_S` between two attempts restarts it."""

    @property
    def is_busy(self) -> bool:
        """Whether `step` has work."""
        return bool(self._unreported or self._ended)

    def add(self, stream: Stream, appender: Appender) -> None:
        """Register a writer's stream."""
        if stream.id not in self.current:
            self.current[stream.id] = stream
            self._appender = appender
            appender.guard(stream, partial(self._may_append, stream))

    def introduction(self, stream_id: int) -> DurableReport | None:
        """Return the report that must precede a sample, if it is its stream's first."""
        if stream_id in self._reported or stream_id not in self.current:
            return None
        self._reported[stream_id] = 0
        return DurableReport(streams=(self._info(self.current[stream_id]),))

    def introductions(self) -> DurableReport:
        """Return the report for a new member."""
        streams = [self.current[each] for each in self._reported]
        return DurableReport(tuple(map(self._info, streams)), tuple(map(self._progress, streams)))

    def _info(self, stream: Stream) -> StreamInfo:
        return StreamInfo.of(stream, is_spooled=stream.buffer is not self._appender.buffer)

    def _progress(self, stream: Stream) -> LoggedUpTo:
        return LoggedUpTo(stream.id, *self._appender.logged(stream), bool(stream.failure))

    def deliver(
        self, stream: Stream, first: int, entry: WriteEntry, number: int, causes: tuple[Cause, ...]
    ) -> None:
        """Queue a delivered message for the log."""
        self.confirmed_ns = entry.stamp
        self._unreported[stream] = None
        if not stream.failure:
            for place, envelope in enumerate(entry.envelopes):
                kept = Kept(first + place, envelope, number, entry.stamp, place, NO_RANK)
                stream.add(kept, () if place else causes)

    def _may_append(self, stream: Stream) -> bool:
        if any(each.stream.topic == stream.topic for each in self._ended.values()):
            return False  # also a successor, so that the log keeps this writer's order
        if abs(self._now() - self.confirmed_ns) < self._lease_ns:
            return True
        now = time.monotonic()
        if now > self._refused_at + _STALL_S:
            self._refused_since = now
        self._refused_at = now
        if self._channel.is_idle:
            self._channel.send(DurableReport())
        return now > self._refused_since + UNCONFIRMED_S

    def step(self, *, is_last: bool = False) -> None:
        """Report new acknowledgements, and complete the ended streams that the log has."""
        held_bytes = self._held.size
        for stream in self._unreported:
            if not stream.failure:
                self._held.advance(self._progress(stream))
        self._freed_bytes += held_bytes - self._held.size
        if is_last or self._freed_bytes >= REPORT_BYTES or time.monotonic() >= self._report_at:
            self._report()
        self._ended = {key: each for key, each in self._ended.items() if not self._complete(each)}

    def _report(self) -> None:
        updates = []
        for stream in list(self._unreported):
            progress = self._progress(stream)
            if stream.failure or progress.logged > self._reported[stream.id]:
                self._reported[stream.id] = progress.logged
                updates.append(progress)
            if stream.failure or progress.logged >= stream.ordered:
                del self._unreported[stream]
            if stream.failure:
                self._forget(stream)
        if updates:
            self._channel.send(DurableReport(progress=tuple(updates)))
            self._report_at = time.monotonic() + REPORT_S
            self._freed_bytes = 0

    def _forget(self, stream: Stream) -> None:
        """Leave a failed stream to the other holders."""
        self.current.pop(stream.id, None)
        self._reported.pop(stream.id, None)
        self._appender.unguard(stream)
        if (held := self._held.streams.pop(stream.id, None)) is not None:
            self._held.release(held, math.inf)

    def end(self, why: str) -> bool:
        """End all streams; return whether the fate of any sample is unknown."""
        in_doubt = []
        for stream in list(self.current.values()):
            if stream.failure:
                self._forget(stream)
                continue
            del self.current[stream.id]
            if stream.ordered < stream.written:
                in_doubt.append(stream)
            ended = _Ended(stream, self._held.streams.get(stream.id), Superseded(why))
            self._ended[stream.id] = ended
            stream.end_after(stream.ordered, ended.reason)
            self._appender.withdraw(stream)
        self._reported.clear()
        self._unreported.clear()
        self.step()
        self._in_doubt = in_doubt or self._in_doubt
        return bool(in_doubt)

    def doubts_reported(self) -> None:
        """Keep later flushes from raising again for the last exclusion."""
        for stream in self._in_doubt:
            stream.failure_raised |= not stream.failure or isinstance(stream.failure, Superseded)
        self._in_doubt = []

    def _complete(self, ended: _Ended) -> bool:
        stream = ended.stream
        held = ended.held
        appender = self._appender
        logged, offsets = appender.logged(stream)
        if held is not None:
            self._held.advance(LoggedUpTo(stream.id, logged, offsets))
            if held.messages and not held.refusal:
                return False
            logged = held.logged
            self._held.release(held, math.inf)  # after a refusal, its own append reports the error
        return appender.supersede(stream, logged, ended.reason)
