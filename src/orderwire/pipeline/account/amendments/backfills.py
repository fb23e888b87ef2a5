"""Closes the gaps that a robot's bags cover.

An interval without a count is closed where bags have all of its topics. A count shrinks by the rows
that bags have added, and by no more, because a bag can lack the same samples.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import pairwise
from math import isinf

from msgspec.structs import replace

from orderwire.base import NS_PER_MS
from orderwire.base.names import overlap
from orderwire.pipeline.account.evidence import Backfill, BridgedBackfill, Evidence
from orderwire.pipeline.account.topics import IngestedSamples
from orderwire.records.status.gaps import Gap


def with_backfills(
    gaps: Sequence[Gap], ingested: Sequence[IngestedSamples], evidence: Evidence
) -> tuple[list[Gap], list[IngestedSamples]]:
    """Return the gaps that remain, and the ingested samples including those that were supplied."""
    robots = {each.source: _Robot(evidence) for each in evidence.backfills}
    for backfill in evidence.backfills:
        robots[backfill.source].unused[backfill] = backfill.rows
    for series in evidence.arrived:
        if series.kind == "publisher" and series.source in robots:
            robots[series.source].topics.add(series.topic)
    for each in ingested:
        if each.source in robots:
            robots[each.source].add(each)
    remaining = []
    by_source = defaultdict(list)
    for gap in gaps:
        by_source[gap.source].append(gap)
        remaining += robots[gap.source].rest_of(gap) if gap.source in robots else [gap]
    for source, robot in robots.items():
        remaining += robot.duplicates(by_source[source])
    return remaining, [*ingested, *(each for robot in robots.values() for each in robot.supplied)]


class _Robot:
    """One source with the backfills of its bags, which are matched against its gaps."""

    def __init__(self, evidence: Evidence) -> None:
        self.unused: dict[Backfill, int] = {}
        """For each backfill, the rows that have not yet been subtracted from a gap's count."""
        self.topics: set[str] = set()
        """The topics that the source's bridge has recorded, as far as the account names them."""
        self.supplied: list[IngestedSamples] = []
        self._live: list[IngestedSamples] = []
        self._topic_tables = set(evidence.topic_tables)

    def add(self, live: IngestedSamples) -> None:
        if "*" not in live.topic:
            self.topics.add(live.topic)
        if live.rows and live.times_ms:
            self._live.append(live)

    def rest_of(self, gap: Gap) -> list[Gap]:
        bags = [
            each
            for each in self.unused
            if gap.overlaps(each.start_ns, each.end_ns) and overlap(gap.topic, each.topic)
            if not isinstance(each, BridgedBackfill)
        ]
        if not bags or gap.state not in ("lost", "unknown", "stopped"):
            return [gap]
        if gap.count is None:
            return list(self._uncovered(gap, bags))
        bags = [each for each in bags if self._is_recorded(each, gap)]
        left = gap.count - self._claim(gap, bags)
        start, end = gap.bounds
        # The rows of a longer bag may belong to another time.
        is_exact = all(start <= each.start_ns and each.end_ns <= end for each in bags)
        if left == gap.count:
            return [gap]
        if left:
            return [replace(gap, count=left, is_lower_bound=gap.is_lower_bound or not is_exact)]
        if is_exact and not gap.is_lower_bound:
            return []
        unknown = replace(gap, state="unknown", count=None, is_lower_bound=False)
        return list(self._uncovered(unknown, bags))

    def _is_recorded(self, bag: Backfill, gap: Gap) -> bool:
        if self.topics or bag.topic == gap.topic:
            return bag.topic in (gap.topic, *self.topics)
        return not self._topic_tables or bag.table in self._topic_tables

    def _claim(self, gap: Gap, bags: Sequence[Backfill]) -> int:
        claimed = 0
        for bag in bags:
            rows = min(self.unused[bag], (gap.count or 0) - claimed)
            self.unused[bag] -= rows
            claimed += rows
        self.supplied.append(
            IngestedSamples(gap.source, gap.topic, claimed, times_ms=(), has_status=True)
        )
        return claimed

    def _uncovered(self, gap: Gap, bags: Sequence[Backfill]) -> Iterator[Gap]:
        start, end = gap.bounds
        cuts = {at for each in bags for at in (each.start_ns, each.end_ns) if start < at < end}
        for first, last in pairwise([start, *sorted(cuts), end]):
            covering = [each for each in bags if each.start_ns <= first and last <= each.end_ns]
            if not self._has_all(gap.topic, covering):
                yield replace(
                    gap,
                    start_ns=None if isinf(first) else int(first) + (first in cuts),
                    end_ns=None if isinf(last) else int(last) - (last in cuts),
                    backfilled=tuple(sorted({each.topic for each in covering})),
                )

    def _has_all(self, pattern: str, bags: Sequence[Backfill]) -> bool:
        if "*" not in pattern:
            return bool(bags)
        if wanted := {topic for topic in self.topics if overlap(pattern, topic)}:
            return wanted <= {each.topic for each in bags}
        return bool(self._topic_tables) and self._topic_tables <= {each.table for each in bags}

    def duplicates(self, gaps: Sequence[Gap]) -> Iterator[Gap]:
        """Yield the times for which live rows have arrived after a bag."""
        for bag in self.unused:
            since_ns = max(bag.start_ns, bag.compared_ns + 1)
            if not bag.rows or since_ns > bag.end_ns:
                continue
            for live in self._live:
                start_ns = max(since_ns, min(live.times_ms) * NS_PER_MS)
                end_ns = min(bag.end_ns, max(live.times_ms) * NS_PER_MS)
                if start_ns > end_ns or not overlap(live.topic, bag.topic):
                    continue
                if not any(g.bounds[0] <= start_ns and end_ns <= g.bounds[1] for g in gaps):
                    yield Gap(
                        source=bag.source,
                        topic=bag.topic,
                        start_ns=start_ns,
                        end_ns=end_ns,
                        state="duplicate",
                        count=None,
                        reason="bag",
                    )
