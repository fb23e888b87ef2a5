"""Finds the readings that two collectors both have, although their times differ.

Two readings can be a pair if their tag and value are equal. The nearest ones are paired first, and
each only once. With parts at 9.0 and 10.0 s in the table, and at 9.3, 10.3 and 11.3 s in a file,
only the last one is new.
"""

from typing import NamedTuple, Self

import numpy as np

SKEW_MAX_US = 60_000_000
"""How far the collectors' clocks may be apart."""
JITTER_US = 750_000
"""How far a pair may always be apart. For a slow tag, it is half the time to its next reading."""
EVIDENCE_MIN = 3
"""The pairs of different times that show a skew, or a second collector."""


class Collected(NamedTuple):
    """One collector's readings of one topic. Tags and values are numbered."""

    times_us: np.ndarray
    tags: np.ndarray
    values: np.ndarray
    """Equal only within a tag."""

    def take(self, rows: np.ndarray) -> Self:
        """Return the readings with these indexes, or with this mask."""
        return type(self)(self.times_us[rows], self.tags[rows], self.values[rows])

    def shifted(self, by_us: int | None) -> Self:
        """Return the readings with later times."""
        return self._replace(times_us=self.times_us + (by_us or 0))


def skew_us(own: Collected, other: Collected) -> int | None:
    """Return how much later the other collector's times are, if distinctive values agree on that.

    A value is distinctive if each side has it once, and nothing equal is near.
    """
    times_us, values, is_other, _ = _merged(own, other)
    is_linked = np.pad((np.diff(values) == 0) & (np.diff(times_us) <= SKEW_MAX_US), 1)
    is_alone = is_linked[1:-1] & ~is_linked[:-2] & ~is_linked[2:]
    first = np.flatnonzero(is_alone & (is_other[1:] != is_other[:-1]))
    if len(first) < EVIDENCE_MIN:
        return None
    skews_us = (times_us[first + 1] - times_us[first]) * np.where(is_other[first], -1, 1)
    usual_us = int(np.median(skews_us))
    agreeing = first[abs(skews_us - usual_us) <= JITTER_US]
    is_evident = 2 * len(agreeing) > len(first) and len(set(times_us[agreeing])) >= EVIDENCE_MIN
    return usual_us if is_evident else None


def pairs(own: Collected, other: Collected) -> tuple[np.ndarray, np.ndarray]:
    """Return the indexes of the paired readings on each side."""
    times_us, values, is_other, rows = _merged(own, other)
    reach_us = np.concatenate([_reach_us(own), _reach_us(other)])[rows]
    found = [np.empty((2, 0), int)]
    left = np.arange(len(rows))
    while len(left) > 1:
        earlier, later = left[:-1], left[1:]
        apart_us = times_us[later] - times_us[earlier]
        fits = (values[earlier] == values[later]) & (is_other[earlier] != is_other[later])
        fits &= apart_us <= np.minimum(reach_us[earlier], reach_us[later])
        # Among equally near neighbours, every second pair wins, so that one round takes them all.
        costs = np.where(fits, 2 * apart_us + np.arange(len(fits)) % 2, np.inf)
        around = np.pad(costs, 1, constant_values=np.inf)
        at = np.flatnonzero((costs < around[:-2]) & (costs < around[2:]))
        found.append(np.sort([rows[earlier[at]], rows[later[at]]], axis=0))
        may_continue = np.isin(values[left], values[earlier[at]])
        may_continue[at] = may_continue[at + 1] = False
        left = left[may_continue]
    own_rows, other_rows = np.concatenate(found, axis=1)
    return own_rows, other_rows - len(own.values)


def pairs_in_order(own: Collected, other: Collected) -> tuple[np.ndarray, np.ndarray]:
    """Like `pairs`, at any distance: a value's first occurrences are paired with each other."""

    def keys(side: Collected) -> np.ndarray:
        order = np.lexsort((side.times_us, side.values))
        values = side.values[order]
        ranks = np.arange(len(values)) - np.searchsorted(values, values)
        found: np.ndarray = ((values << 32) + ranks)[np.argsort(order)]
        return found

    _, own_rows, other_rows = np.intersect1d(keys(own), keys(other), return_indices=True)
    return own_rows, other_rows


def pairs_with_last(
    own: Collected, other: Collected, reach_us: float = np.inf
) -> tuple[np.ndarray, np.ndarray]:
    """Like `pairs`, but the other side's reading takes the last equal one up to its time."""
    times_us, values, is_other, rows = _merged(own, other)
    fits = (np.diff(values) == 0) & (np.diff(times_us) <= reach_us)
    at = np.flatnonzero(fits & ~is_other[:-1] & is_other[1:])
    return rows[at], rows[at + 1] - len(own.values)


def _merged(own: Collected, other: Collected) -> tuple[np.ndarray, ...]:
    """Sort both sides by value and time. Also return each row's side, and its former index."""
    times_us, _, values = map(np.concatenate, zip(own, other, strict=True))
    rows = np.lexsort((times_us, values))
    return times_us[rows], values[rows], rows >= len(own.values), rows


def _reach_us(side: Collected) -> np.ndarray:
    """Return how far from each reading its partner may be."""
    order = np.lexsort((side.times_us, side.tags))
    steps_us = np.full(len(order) + 1, 2 * SKEW_MAX_US)
    is_same_tag = np.diff(side.tags[order]) == 0
    steps_us[1:-1][is_same_tag] = np.diff(side.times_us[order])[is_same_tag]
    halves_us = np.minimum(steps_us[:-1], steps_us[1:]) // 2
    reach_us: np.ndarray = halves_us.clip(JITTER_US, SKEW_MAX_US)[np.argsort(order)]
    return reach_us
