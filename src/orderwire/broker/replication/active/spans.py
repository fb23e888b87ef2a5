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
    return without([(start, end)], have)


def common(one: list[Span], other: list[Span]) -> list[Span]:
    """Return the parts of `one` that lie in `other`. Each must be sorted and disjoint."""
    return without(one, without(one, other))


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
