"""Set operations on offset ranges."""

from collections.abc import Iterable

Span = tuple[int, int]
"""(first offset, end offset); the end is exclusive."""


def union(spans: Iterable[Span]) -> list[Span]:
    """Return the spans sorted, with overlapping and adjacent ones merged."""
    joined: list[Span] = []
    for start, end in sorted(spans):
        if start >= end:
            continue
        if joined and start <= joined[-1][1]:
            if end > joined[-1][1]:
                joined[-1] = (joined[-1][0], end)
        else:
            joined.append((start, end))
    return joined


def missing(start: int, end: int, have: Iterable[Span]) -> list[Span]:
    """Return the parts of [start, end) outside `have`, which must be sorted and disjoint."""
    gaps: list[Span] = []
    at = start
    for first, stop in have:
        if stop <= at:
            continue
        if first >= end:
            break
        if first > at:
            gaps.append((at, first))
        at = stop
    if at < end:
        gaps.append((at, end))
    return gaps


def common(one: Iterable[Span], other: Iterable[Span]) -> list[Span]:
    """Return the intersection of two sorted, disjoint lists of spans."""
    found: list[Span] = []
    left, right = list(one), list(other)
    i = j = 0
    while i < len(left) and j < len(right):
        start = max(left[i][0], right[j][0])
        end = min(left[i][1], right[j][1])
        if start < end:
            found.append((start, end))
        if left[i][1] < right[j][1]:
            i += 1
        else:
            j += 1
    return found


def without(spans: Iterable[Span], taken: Iterable[Span]) -> list[Span]:
    """Return `spans` minus `taken`. Each must be sorted and disjoint."""
    left: list[Span] = []
    others = list(taken)
    at = 0
    for first, end in spans:
        while at < len(others) and others[at][1] <= first:
            at += 1
        stop = at
        while stop < len(others) and others[stop][0] < end:
            if others[stop][0] > first:
                left.append((first, others[stop][0]))
            first = others[stop][1]
            stop += 1
        if first < end:
            left.append((first, end))
    return left
