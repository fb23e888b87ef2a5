"""A time window, and the records that show where a stream enters and leaves it."""

from typing import NamedTuple

import msgspec

from orderwire.records.records import RecordHeader, SpreadHeader
from orderwire.records.status.records import StreamStatus


class TimeSpan(NamedTuple):
    """The record times from `start_ns` up to, but not including, `end_ns`."""

    start_ns: int
    end_ns: int

    def has(self, time_ns: int) -> bool:
        """Return whether a time lies in the span."""
        return self.start_ns <= time_ns < self.end_ns

    def widened(self, by_ns: int) -> "TimeSpan":
        """Return the span with a margin on both sides."""
        return TimeSpan(self.start_ns - by_ns, self.end_ns + by_ns)


class SpanEdges(msgspec.Struct):
    """The sequence numbers of one stream that a scan has found around a span.

    Only a record on each side of the span, or an end of the stream, shows that no other record
    belongs in it.
    """

    span: TimeSpan
    status: StreamStatus | None = None
    before: int = 0
    """The highest number before the span, or 0."""
    after: int | None = None
    """The lowest number after the span."""
    inside: int = 0
    """How many records are in the span."""
    highest: int = 0
    has_first: bool = False
    is_spread: bool = False

    def add(self, header: RecordHeader) -> None:
        """Account for a record."""
        sequence = header.sequence
        if header.stamp < self.span.start_ns:
            self.before = max(self.before, sequence)
        elif header.stamp < self.span.end_ns:
            self.inside += 1
        elif self.after is None or sequence < self.after:
            self.after = sequence
        self.highest = max(self.highest, sequence)
        self.has_first |= sequence == 1
        self.is_spread |= isinstance(header, SpreadHeader)

    @property
    def needs_earlier(self) -> bool:
        """Whether earlier offsets may have a record that matters."""
        if self._is_outside:
            return False
        return not (self.before or self.has_first) or self._has_spread_hole

    @property
    def needs_later(self) -> bool:
        """Whether later offsets may have a record that matters."""
        if self.status is None:
            return True
        if self._is_outside:
            return False
        return (self.after is None and self.highest < self.status.last) or self._has_spread_hole

    @property
    def is_expected_later(self) -> bool:
        """Whether it is a late upload from a ring, which the scan has yet to reach."""
        return self.status is not None and self.status.is_window and not self.highest

    @property
    def _is_outside(self) -> bool:
        if (status := self.status) is None or self.inside:
            return False
        start_ns, end_ns = self.span
        return not status.last or status.last_ns < start_ns or status.first_ns >= end_ns

    @property
    def _has_spread_hole(self) -> bool:
        """In a single partition, a hole between two records is final."""
        last = self.highest if self.after is None else self.after - 1
        return self.is_spread and self.inside < last - self.before
