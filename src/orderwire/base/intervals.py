"""Sets of integers, as lists of intervals that include both ends."""

from bisect import bisect_left
from collections.abc import Iterable
from operator import itemgetter
from typing import TypeAlias

Interval: TypeAlias = tuple[int, int]


def union(intervals: Iterable[Interval]) -> list[Interval]:
    """Return the fewest intervals with the same members, in ascending order."""
    result: list[Interval] = []
    for start, end in sorted(intervals):
        if result and start <= result[-1][1] + 1:
            result[-1] = result[-1][0], max(result[-1][1], end)
        elif start <= end:
            result.append((start, end))
    return result


def difference(intervals: Iterable[Interval], removed: Iterable[Interval]) -> list[Interval]:
    """Return the `union` of `intervals` without the members of `removed`."""
    cuts, result = union(removed), []
    for start, end in union(intervals):
        position, index = start, bisect_left(cuts, start, key=itemgetter(1))
        while index < len(cuts) and cuts[index][0] <= end:
            if position < cuts[index][0]:
                result.append((position, cuts[index][0] - 1))
            position = cuts[index][1] + 1
            index += 1
        if position <= end:
            result.append((position, end))
    return result
