"""What the sequence numbers of DDS writers add to the gaps of one source.

A jump in them is no loss by itself: a running bridge reports what it misses, and DDS also numbers
messages that are not samples. But a jump counts what a stopped bridge has missed, and names the
topic of a hole in a shared stream.
"""

from collections.abc import Iterator, Mapping, Sequence
from math import inf

from msgspec.structs import replace

from orderwire.base.names import overlap
from orderwire.pipeline.account.evidence import AccountHole
from orderwire.pipeline.account.topics import DELETED
from orderwire.pipeline.sequences.spans import Span, joined, without
from orderwire.records.status.gaps import Gap

_DOWNTIMES = ("killed", "stopped", "shutdown")


def refined(
    source: str, gaps: Sequence[Gap], publishers: Mapping[tuple[str, str], Sequence[Span]]
) -> list[Gap]:
    """Return a source's gaps, given the numbers that arrived per topic and DDS writer."""
    jumps = []
    for (topic, _), spans in publishers.items():
        known = joined(spans)
        for span in without([Span(known[0].first, known[-1].last)], known):
            jumps.append(AccountHole(source, topic, span, "lost", span.size).gap())
    result: list[Gap] = []
    for own_gaps, own_jumps in _concurrent(gaps, jumps):
        result += _named(own_gaps, own_jumps)
        result += _missed(own_gaps, own_jumps)
    return result


def _concurrent(gaps: Sequence[Gap], jumps: Sequence[Gap]) -> Iterator[tuple[list[Gap], list[Gap]]]:
    """Group gaps and jumps, so that no two groups overlap in time."""
    marked = [(gap, False) for gap in gaps] + [(jump, True) for jump in jumps]
    own_gaps: list[Gap] = []
    own_jumps: list[Gap] = []
    end = -inf
    for each, is_jump in sorted(marked, key=lambda pair: pair[0].bounds):
        if each.bounds[0] > end:
            yield own_gaps, own_jumps
            own_gaps, own_jumps = [], []
        (own_jumps if is_jump else own_gaps).append(each)
        end = max(end, each.bounds[1])
    yield own_gaps, own_jumps


def _named(gaps: list[Gap], jumps: list[Gap]) -> list[Gap]:
    """Replace the holes of a pattern by jumps, if nothing else can explain these."""
    holes, others = [], []
    for gap in gaps:
        if gap.state == "lost" and "*" in gap.topic and gap.reason != DELETED:
            holes.append(gap)
        else:
            others.append(gap)
    if len({hole.reason for hole in holes}) != 1:
        return gaps
    drops = {gap.topic for gap in others if gap.state == "lost" and gap.reason != DELETED}
    jumps = [j for j in jumps if j.topic not in drops and any(_coincide(j, h) for h in holes)]
    if _total(holes) != _total(jumps):
        return gaps
    if len(holes) == 1:
        return others + [replace(holes[0], topic=jump.topic, count=jump.count) for jump in jumps]
    return others + [replace(jump, reason=holes[0].reason) for jump in jumps]


def _missed(gaps: list[Gap], jumps: list[Gap]) -> Iterator[Gap]:
    """Yield the part of each jump across a downtime that no other gap can have counted."""
    downtimes = [gap for gap in gaps if gap.reason in _DOWNTIMES and gap.end_ns is not None]
    for jump in jumps:
        if not any(_coincide(jump, downtime) for downtime in downtimes):
            continue
        others = [gap for gap in gaps if _coincide(jump, gap)]
        if any(gap.state == "pending" or gap.end_ns is None for gap in others):
            continue
        counted = [gap for gap in others if gap.state == "lost" and gap.reason != DELETED]
        if not all(_belongs_to(gap, jump, jumps) for gap in counted):
            continue  # the rest has no exact count, and stays unknown
        count = _total([jump]) - _total(counted)
        if count > 0:
            yield replace(jump, count=count, reason="restart")


def _belongs_to(gap: Gap, jump: Gap, jumps: Sequence[Gap]) -> bool:
    """Return whether all of a gap's samples lie in this jump, and none in another."""
    is_inside = jump.bounds[0] <= gap.bounds[0] and gap.bounds[1] <= jump.bounds[1]
    return is_inside and not any(_coincide(gap, other) for other in jumps if other is not jump)


def _coincide(first: Gap, second: Gap) -> bool:
    return first.overlaps(second.start_ns, second.end_ns) and overlap(first.topic, second.topic)


def _total(gaps: Sequence[Gap]) -> int:
    return sum(gap.count or 0 for gap in gaps)
