"""Arithmetic on the Chord-style id ring: distances, ranges, finger tables and broadcast trees.

Ids are 0 … size-1 and wrap around. A range is traversed in a direction, +1 or -1. The argument
`ring` is the ascending list of known ids, excluding `me`.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Sequence
from enum import Enum
from itertools import zip_longest
from typing import NamedTuple

UP = 1
DOWN = -1


class RangePolicy(Enum):
    """How a node divides its broadcast range among the members that it knows."""

    RANK = "rank"
    """Targets are the 1st, 2nd, 4th … member, so depth is ⌈log₂ n⌉ with sparse ids too.
    [FDP/1 R3]"""
    SUCC = "succ"
    """Targets are the fingers, successor(me + 2^j), each serving up to the next. [S002:sec.4.1]"""
    SLOT = "slot"
    """As SUCC, but each finger serves only its power-of-two interval. [S002:sec.4.1]"""


class Hop(NamedTuple):
    """A broadcast target, which is responsible for the ids from `to` to `hi` inclusive."""

    to: int
    hi: int
    direction: int = UP


def distance(start: int, end: int, size: int, direction: int = UP) -> int:
    """Return the number of steps from `start` to `end` in this direction, 0 … size-1."""
    return (end - start) * direction % size


def within(identity: int, lo: int, hi: int, size: int, direction: int = UP) -> bool:
    """Whether an id lies in the circular range from `lo` to `hi` inclusive."""
    return distance(lo, identity, size, direction) <= distance(lo, hi, size, direction)


def between(ring: Sequence[int], me: int, hi: int, size: int, direction: int = UP) -> list[int]:
    """Return the known ids in (me, hi], nearest first."""
    count = count_between(ring, me, hi, direction)
    if not count:
        return []
    if direction == UP:
        start = bisect_right(ring, me)
        found = list(ring[start : start + count])
        found += ring[: count - len(found)]
        return found
    start = bisect_left(ring, me)
    last = ring[max(0, start - count) : start]
    found = [*ring[len(ring) - count + len(last) :], *last]
    found.reverse()
    return found


def nearest(ring: Sequence[int], me: int, hi: int, direction: int = UP) -> int | None:
    """Return the first known id in (me, hi], or None."""
    if not count_between(ring, me, hi, direction):
        return None
    return _at_rank(ring, me, 1, direction)


def count_between(ring: Sequence[int], me: int, hi: int, direction: int = UP) -> int:
    """Count the known ids in (me, hi]. The range is empty if `hi` equals `me`."""
    if hi == me:
        return 0
    if direction == UP:
        behind, up_to = bisect_right(ring, me), bisect_right(ring, hi)
        return up_to - behind if me < hi else len(ring) - behind + up_to
    before, down_to = bisect_left(ring, me), bisect_left(ring, hi)
    return before - down_to if hi < me else before + len(ring) - down_to


def _at_rank(ring: Sequence[int], me: int, rank: int, direction: int) -> int:
    if direction == UP:
        return ring[(bisect_right(ring, me) + rank - 1) % len(ring)]
    return ring[(bisect_left(ring, me) - rank) % len(ring)]


def targets(
    ring: Sequence[int],
    me: int,
    hi: int,
    size: int,
    direction: int = UP,
    policy: RangePolicy = RangePolicy.RANK,
    linked: Collection[int] = (),
) -> list[Hop]:
    """Divide (me, hi] into disjoint ranges, each starting at its target. [S002:sec.4.1, FDP/1 R3]

    The farthest target is first, because its subtree is usually the deepest. RANK prefers the
    `linked` members, as `fingers` describes.
    """
    if policy is RangePolicy.RANK:
        chosen = fingers(ring, me, hi, direction, linked)
    else:
        chosen = _by_power(ring, me, hi, size, direction)
    hops = []
    for index, to in enumerate(chosen):
        if policy is RangePolicy.SLOT:
            power = distance(me, to, size, direction).bit_length()
            reach = min((1 << power) - 1, distance(me, hi, size, direction))
            last = (me + direction * reach) % size
        elif index + 1 < len(chosen):
            last = (chosen[index + 1] - direction) % size
        else:
            last = hi
        hops.append(Hop(to, last, direction))
    hops.reverse()
    return hops


def fingers(
    ring: Sequence[int], me: int, hi: int, direction: int = UP, linked: Collection[int] = ()
) -> list[int]:
    """Return those of the 1st, 2nd, 4th … member that lie in (me, hi]. [FDP/1 R3]

    `linked` is a subset of `ring`. Its first member among the 4th to 7th replaces the 4th, and so
    on. Otherwise most joins would shift the fingers, and each new finger costs a connection.
    """
    count = count_between(ring, me, hi, direction)
    if not count:
        return []
    start = bisect_right(ring, me) - 1 if direction == UP else bisect_left(ring, me)
    size = len(ring)
    known = [(bisect_left(ring, each) - start) * direction % size or size for each in linked]
    first = {rank.bit_length() - 1: rank for rank in sorted(known, reverse=True)}
    ranks = [first.get(power, 1 << power) for power in range(count.bit_length())]
    return [ring[(start + direction * rank) % size] for rank in ranks if rank <= count]


def _by_power(ring: Sequence[int], me: int, hi: int, size: int, direction: int) -> list[int]:
    """Return the distinct fingers, successor(me + 2^j), that lie in (me, hi]."""
    reach = distance(me, hi, size, direction)
    chosen: list[int] = []
    offset = 1
    while offset <= reach and ring:
        before = (me + direction * (offset - 1)) % size
        to = _at_rank(ring, before, 1, direction)
        at = distance(me, to, size, direction)
        if not offset <= at <= reach:
            break  # No member remains in the range.
        if not chosen or chosen[-1] != to:
            chosen.append(to)
        offset *= 2
    return chosen


def own_targets(
    ring: Sequence[int],
    me: int,
    size: int,
    *,
    both_ways: bool,
    policy: RangePolicy = RangePolicy.RANK,
    linked: Collection[int] = (),
) -> list[Hop]:
    """Return an originator's first hops: around the whole ring, or half of it in each direction.

    The opposite id belongs to the ascending half [S002:fig.17]. The halves are interleaved so that
    the widest ranges of both are sent first.
    """
    if not both_ways:
        return targets(ring, me, (me - 1) % size, size, UP, policy, linked)
    half = size // 2
    sides = [targets(ring, me, (me + half) % size, size, UP, policy, linked)]
    if size > half + 1:
        sides.append(targets(ring, me, (me + half + 1) % size, size, DOWN, policy, linked))
    return [hop for turn in zip_longest(*sides) for hop in turn if hop is not None]


def successor_rows(members: Sequence[int], me: int, size: int) -> list[int]:
    """Return the finger table: row j is the first other member at or after me + 2^j.

    The paper calls it the successor list. [S002:sec.3.1, S002:fig.3]
    """
    ring = [each for each in members if each != me]
    rows = []
    for row in range((size - 1).bit_length()):
        found = _at_rank(ring, (me + (1 << row) - 1) % size, 1, UP) if ring else me
        rows.append(found)
    return rows


class TreeEdge(NamedTuple):
    """One message of a broadcast, with the range that its receiver serves."""

    frm: int
    to: int
    hop: int
    lo: int
    hi: int
    dir: int


def broadcast_tree(
    members: Sequence[int],
    source: int,
    size: int,
    *,
    both_ways: bool = False,
    policy: RangePolicy = RangePolicy.RANK,
) -> list[TreeEdge]:
    """Return all messages of a broadcast, assuming complete membership views. [S002:fig.4]"""
    ring = sorted(members)
    first = own_targets(
        [each for each in ring if each != source], source, size, both_ways=both_ways, policy=policy
    )
    edges: list[TreeEdge] = []
    todo = [(source, 1, hop) for hop in first]
    while todo:
        frm, depth, (to, hi, direction) = todo.pop(0)
        edges.append(TreeEdge(frm, to, depth, to, hi, direction))
        known = [each for each in ring if each != to]
        todo += [(to, depth + 1, hop) for hop in targets(known, to, hi, size, direction, policy)]
    return edges
