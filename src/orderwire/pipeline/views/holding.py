"""How long a value holds: until the next row of its series, but not into a gap.

A gap may hide a reading, so it ends the value, and a reading within it holds for no time at all. A
`late` gap hides no reading, only when its readings happened. No value holds during it, but the last
one holds from its end.
"""

from collections.abc import Iterable, Sequence
from itertools import chain
from typing import NamedTuple

import numpy as np

from orderwire.base.intervals import union
from orderwire.base.names import topic_name
from orderwire.pipeline.account.filters import select
from orderwire.pipeline.account.report import GapReport
from orderwire.pipeline.views.calendar import Integers
from orderwire.pipeline.views.series import related_topics
from orderwire.records.status.gaps import Gap

NEVER_US = 2**62
GAP_END_TOLERANCE_US = 2_000_000
"""Gaps have record times, so the reading that ends one often has a slightly earlier time itself."""
_HARMLESS = ("duplicate", "startup")
"""The gaps that hide no change of a value."""


class HeldPieces(NamedTuple):
    """Intervals in which a value held, in the order of their rows."""

    rows: Integers
    """The index of each interval's row."""
    starts: Integers
    ends: Integers


class Holding:
    """The rule for the series that some gaps concern. Nothing is known from `known_us` on."""

    def __init__(self, gaps: Iterable[Gap], known_us: int) -> None:
        hiding = [(known_us, NEVER_US)]
        late = []
        for gap in gaps:
            start = -NEVER_US if gap.start_ns is None else gap.start_ns // 1_000
            end = NEVER_US if gap.end_ns is None else gap.end_ns // 1_000
            if gap.state == "late":
                late.append((start, end))
            elif gap.state not in _HARMLESS:
                hiding.append((start, end))
        self._gap_starts, ends = np.array(union(hiding), np.int64).T
        self._gap_ends = ends - np.minimum(GAP_END_TOLERANCE_US, ends // 2 - self._gap_starts // 2)
        self._late = np.array(union(late), np.int64).ravel()
        """The start and the end of each late gap."""

    def carried_since(self, time: int) -> int:
        """Return the earliest time of a reading that can still hold at this time."""
        return int(self._gap_ends[self._gap_starts <= time].max(initial=-NEVER_US))

    def pieces(self, times: Integers, next_times: Integers, edges: Integers) -> HeldPieces:
        """Return when rows held between the first and the last edge, cut at all edges.

        `next_times` has the time of each row's successor, or `NEVER_US`.
        """
        next_gaps = self._gap_starts[np.searchsorted(self._gap_ends[:-1], times, "right")]
        starts = np.maximum(times, edges[0])
        ends = np.minimum(np.minimum(next_times, next_gaps), edges[-1])
        rows = np.flatnonzero(starts < ends)
        if len(rows) < len(times):
            starts, ends = starts[rows], ends[rows]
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


def account_topics(topics: Sequence[str]) -> list[str]:
    """Return the account's names of the topics whose gaps concern the tags of these topics."""
    return [topic_name(each) for topic in topics for each in chain(*related_topics(topic))]


def holding_of(report: GapReport, topic: str, known_us: int) -> Holding:
    """Return the rule for the tags of a topic."""
    gaps = select(report, topics=account_topics([topic])).gaps if report.gaps else ()
    return Holding(gaps, known_us)
