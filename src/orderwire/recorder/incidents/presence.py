"""Decides which latched DDS writers would have served a subscriber that joins at a window's start.

A bridge's status lists when each writer was present. A writer that no status lists, as in a log of
release 0.7.0, counts as present and as holding one sample.
"""

from collections.abc import Iterable
from typing import NamedTuple

from orderwire.records.bridged import LATCHED_DEPTH_MAX, RETAINED
from orderwire.records.status.records import FORGOTTEN_WRITERS, WriterPresence


class LatchHolder(NamedTuple):
    """Who holds a latched sample. Its later samples on the topic displace that one."""

    writer: str
    depth: int = 1


UNCERTAIN = LatchHolder("?")
"""Stands for all writers of a topic that may have been present, and whose periods are forgotten."""


class LatchedPresence:
    """The latched writers of one source at one time."""

    def __init__(self, periods: Iterable[WriterPresence], time_ns: int) -> None:
        self._time_ns = time_ns
        self._forgotten: list[WriterPresence] = []
        self._periods: dict[str, WriterPresence] = {}
        """By writer, its last period that began before the time, or else its first."""
        for period in sorted(periods, key=lambda each: each.since_ns):
            if period.writer == FORGOTTEN_WRITERS:
                self._forgotten.append(period)
            elif period.since_ns <= time_ns or period.writer not in self._periods:
                self._periods[period.writer] = period

    def holder(self, writer: str, stamp: int) -> LatchHolder | None:
        """Return who holds a writer's sample with this record time, or `None` if it has left."""
        if writer == RETAINED:
            return LatchHolder(writer)
        if (period := self._periods.get(writer)) is not None:
            depth = min(max(1, period.depth), LATCHED_DEPTH_MAX)
            return None if self._has_ended(period) else LatchHolder(writer, depth)
        for period in self._forgotten:
            if period.since_ns <= stamp <= (period.until_ns or stamp):
                return None if self._has_ended(period) else UNCERTAIN
        return LatchHolder(writer)

    def _has_ended(self, period: WriterPresence) -> bool:
        return period.until_ns is not None and period.until_ns <= self._time_ns
