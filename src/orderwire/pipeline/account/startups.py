"""Shortens a list of gaps, in which every start of a ROS 2 node or tool can have an entry."""

from collections import defaultdict
from collections.abc import Sequence

from msgspec.structs import replace

from orderwire.records.status.gaps import Gap


def with_summed_startups(gaps: Sequence[Gap], listed_max: int) -> list[Gap]:
    """Put the start-ups last. If there are more than `listed_max`, each topic gets one sum."""
    others = [gap for gap in gaps if gap.state != "startup"]
    startups = [gap for gap in gaps if gap.state == "startup"]
    if len(startups) <= listed_max:
        return others + startups
    by_topic = defaultdict(list)
    for gap in startups:
        by_topic[gap.source, gap.topic, gap.table].append(gap)
    return others + [summed(own) for own in by_topic.values()]


def summed(startups: Sequence[Gap]) -> Gap:
    """Return the first start-up with the interval and the count of all."""
    count = sum(gap.count or 0 for gap in startups)
    is_inexact = any(gap.count is None or gap.is_lower_bound for gap in startups)
    return replace(
        startups[0],
        start_ns=min(gap.start_ns or 0 for gap in startups),
        end_ns=max(gap.end_ns or 0 for gap in startups),
        count=count or None,
        is_lower_bound=count > 0 and is_inexact,
    )
