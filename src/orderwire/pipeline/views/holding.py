"""How long a value holds: until the next row of its series, but not into a gap.

A gap may hide a reading, so it ends the value, and a reading within it holds for no time at all. A
`late` gap hides no reading, only when its readings happened. No value holds during it, but the last
one holds from its end.

A reading that the server has kept for the bridge holds again after the last gap before its arrival,
as it would without a time of its own. That is a retained value, or a reading that has both its time
and its arrival in one *outage*: adjoining gaps, including the `late` one in which the queue drains.

Nobody has recorded the time between an imported history and the account, so the last imported
reading before the account holds for no time.
"""

from collections.abc import Sequence
from itertools import chain
from typing import NamedTuple

import numpy as np

from orderwire.base.intervals import union
from orderwire.base.names import topic_name
from orderwire.pipeline.account.filters import select
from orderwire.pipeline.account.report import GapReport
from orderwire.pipeline.views.calendar import Integers
from orderwire.pipeline.views.series import related_topics

NEVER_US = 2**62
GAP_END_TOLERANCE_US = 2_000_000
"""Gaps have record times, so the reading that ends one often has a slightly earlier time itself."""
_HARMLESS = ("duplicate", "startup")
"""The gaps that hide no change of a value."""


class HeldRows(NamedTuple):
    """The rows of a series. The last two fields are described at `series.delivery`."""

    times: Integers
    next_times: Integers
    """The time of each row's successor, or `NEVER_US`."""
    arrivals: Integers
    is_retained: np.ndarray


class HeldPieces(NamedTuple):
    """Intervals in which a value held, in the order of their rows."""

    rows: Integers
    """The index of each interval's row."""
    starts: Integers
    ends: Integers


class HoldingRule:
    """The rule for the series that a report concerns. Nothing is known from `known_us` on."""

    def __init__(self, report: GapReport, known_us: int) -> None:
        starts_ns = [each.start_ns for each in report.coverage if each.start_ns is not None]
        self.since_us = min(starts_ns) // 1_000 if starts_ns else -NEVER_US
        """When the account begins. The rows before it need their successors up to this time."""
        hiding = [(known_us, NEVER_US)]
        late = []
        for gap in report.gaps:
            start = -NEVER_US if gap.start_ns is None else gap.start_ns // 1_000
            end = NEVER_US if gap.end_ns is None else gap.end_ns // 1_000
            if gap.state == "late":
                late.append((start, end))
            elif gap.state not in _HARMLESS:
                hiding.append((start, end))
        self._gap_starts, self._gap_ends = starts, ends = np.array(union(hiding), np.int64).T
        self._passed = (ends - np.minimum(GAP_END_TOLERANCE_US, ends // 2 - starts // 2))[:-1]
        """From when a time counts as after each gap, except the endless one."""
        self._outage_starts, self._outage_ends = np.array(union(hiding + late), np.int64).T
        self._late = np.array(union(late), np.int64).ravel()
        """The start and the end of each late gap."""

    def pieces(self, series: HeldRows, edges: Integers) -> HeldPieces:
        """Return when rows held between the first and the last edge, cut at all edges."""
        rows, starts, ends = self._uncut(series)
        starts, ends = np.maximum(starts, edges[0]), np.minimum(ends, edges[-1])
        if not (has_held := starts < ends).all():
            rows, starts, ends = rows[has_held], starts[has_held], ends[has_held]
        cuts = np.union1d(edges, self._late) if len(self._late) else edges
        after = np.searchsorted(cuts, starts, "right")
        if len(long := np.flatnonzero(cuts[after] < ends)):
            counts = np.searchsorted(cuts, ends[long]) - after[long]
            split = long.repeat(counts)
            nth = np.arange(len(split)) - (counts.cumsum() - counts).repeat(counts)
            crossed = cuts[after[split] + nth]
            rows = np.insert(rows, split, rows[split])
            starts = np.insert(starts, split + 1, crossed)
            ends = np.insert(ends, split, crossed)
        if not len(self._late):
            return HeldPieces(rows, starts, ends)
        is_known = np.searchsorted(self._late, starts, "right") % 2 == 0
        return HeldPieces(rows[is_known], starts[is_known], ends[is_known])

    def _uncut(self, series: HeldRows) -> HeldPieces:
        """Return each row's interval, and a second one if it holds again. They may be empty."""
        times, next_times, arrivals, is_retained = series
        next_gaps = self._gap_starts[np.searchsorted(self._passed, times, "right")]
        ends_history = (arrivals == 0) & (times < self.since_us) & (next_times >= self.since_us)
        ends = np.where(ends_history, times, np.minimum(next_times, next_gaps))
        own = HeldPieces(np.arange(len(times)), times, ends)
        if not len(rows := np.flatnonzero(next_gaps <= np.minimum(arrivals, next_times))):
            return own
        outages = np.searchsorted(self._outage_ends, times[rows])
        was_queued = (self._outage_starts[outages] - GAP_END_TOLERANCE_US <= times[rows]) & (
            arrivals[rows] <= self._outage_ends[outages] + GAP_END_TOLERANCE_US
        )
        gaps = np.searchsorted(self._passed, arrivals[rows], "right")
        holds_again = (was_queued | is_retained[rows]) & (self._gap_starts[gaps] > next_gaps[rows])
        rows, gaps = rows[holds_again], gaps[holds_again]
        starts = np.minimum(arrivals[rows], self._gap_ends[gaps - 1])
        again = rows, starts, np.minimum(next_times[rows], self._gap_starts[gaps])
        return HeldPieces(
            *(np.insert(it, rows + 1, more) for it, more in zip(own, again, strict=True))
        )


def account_topics(topics: Sequence[str]) -> list[str]:
    """Return the account's names of the topics whose gaps concern the tags of these topics."""
    return [topic_name(each) for topic in topics for each in chain(*related_topics(topic))]


def holding_of(report: GapReport, topic: str, known_us: int) -> HoldingRule:
    """Return the rule for the tags of a topic."""
    return HoldingRule(select(report, topics=account_topics([topic])), known_us)
