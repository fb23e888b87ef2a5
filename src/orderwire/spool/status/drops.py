"""A run's drops, in bounded space. Merging widens old intervals, and keeps all counts exact."""

from collections import Counter
from itertools import pairwise
from typing import NamedTuple

from msgspec.structs import replace

from orderwire.base import NS_PER_S
from orderwire.records.status.records import Drop
from orderwire.spool.status.pages import Slots

ENTRIES_MAX = 1_024
SERIES_MAX = 256
"""Pairs of topic and reason, and as many again for holes in streams."""
STARTUP_SERIES_MAX = 4_096
"""A robot's boot can add a series for each of its topics."""
STARTUP_REPEATS_MAX = 256
"""Entries of start-ups beyond the first of each series."""
JOIN_NS = 2 * NS_PER_S
"""Drops that are closer together form one entry."""
_MERGES = ENTRIES_MAX // 8
_STARTUP_MERGES = STARTUP_REPEATS_MAX // 8


class _Series(NamedTuple):
    """The key of a series of drops. Only the entries of one series can be merged."""

    topic: str
    reason: str
    stream: int
    is_counted: bool


class DropLog:
    """A run's drops, which are merged to stay within size limits.

    Start-ups have limits of their own, so that they never cost a loss its topic or time.
    """

    def __init__(self) -> None:
        self.slots: Slots[Drop] = Slots()
        self._losses = _Entries(self.slots, SERIES_MAX)
        self._startups = _Entries(self.slots, STARTUP_SERIES_MAX)

    def add(self, drop: Drop) -> None:
        """Include a drop. An ongoing one lasts until it is added again with its end."""
        if drop.is_startup:
            self._startups.add(drop)
            if self._startups.repeats > STARTUP_REPEATS_MAX:
                self._startups.merge(_STARTUP_MERGES, drop.end_ns)
        else:
            self._losses.add(drop)
            if self._losses.size > ENTRIES_MAX:
                self._losses.merge(_MERGES, drop.end_ns)


class _Entries:
    """The drops of each series, in the order in which they were added.

    An ongoing entry absorbs the further drops of its series, so it is always the last one.
    """

    def __init__(self, slots: Slots[Drop], series_max: int) -> None:
        self.slots = slots
        self.size = 0
        self._series_max = series_max
        self._series: dict[_Series, list[int]] = {}
        """The slots of each series, oldest first."""
        self._series_counts: Counter[bool] = Counter()
        """The number of series, by whether they are holes in a stream."""
        self._ongoing_since_ns: dict[_Series, int] = {}
        """The start of each ongoing drop. Its entry may begin earlier."""

    @property
    def repeats(self) -> int:
        return self.size - len(self._series)

    def add(self, drop: Drop) -> None:
        series = _Series(drop.topic, drop.reason, drop.stream, drop.count is not None)
        if series not in self._series:
            is_hole = bool(drop.stream)
            if self._series_counts[is_hole] < self._series_max:
                self._series_counts[is_hole] += 1
            elif is_hole:
                return  # the stream's numbers still show it
            else:
                series = series._replace(topic="")
                drop = replace(drop, topic="")
        if drop.ongoing:
            self._ongoing_since_ns[series] = drop.start_ns
        elif self._ongoing_since_ns.get(series) == drop.start_ns:
            del self._ongoing_since_ns[series]
        elif series in self._ongoing_since_ns:
            drop = replace(drop, ongoing=True)
        slots = self._series.setdefault(series, [])
        if slots:
            last = self.slots[slots[-1]]
            if _reaches(last, drop) and _reaches(drop, last):
                self.slots[slots[-1]] = _joined(last, drop)
                return
            drop = replace(drop, before=last.before + (last.count or 0))
        slots.append(self.slots.add(drop))
        self.size += 1

    def merge(self, pairs: int, now_ns: int) -> None:
        """Merge up to `pairs` pairs of adjacent entries: those closest together for their age."""
        candidates = []
        for series, slots in self._series.items():
            for earlier, later in pairwise(slots):
                end_ns = self.slots[later].end_ns
                width_ns = abs(end_ns - self.slots[earlier].start_ns)
                candidates.append((width_ns / max(1, now_ns - end_ns), later, series))
        has_grown: set[int] = set()
        for _, later, series in sorted(candidates):
            slots = self._series[series]
            earlier = slots[slots.index(later) - 1]
            if has_grown.isdisjoint((earlier, later)):
                self.slots[earlier] = _joined(self.slots[earlier], self.slots.pop(later))
                slots.remove(later)
                has_grown.add(earlier)
            if len(has_grown) == pairs:
                break
        self.size -= len(has_grown)


def _reaches(drop: Drop, other: Drop) -> bool:
    """Return whether a drop lasts until about the start of another, or longer."""
    return drop.ongoing or other.start_ns <= drop.end_ns + JOIN_NS


def _joined(earlier: Drop, later: Drop) -> Drop:
    return replace(
        earlier,
        start_ns=min(earlier.start_ns, later.start_ns),
        end_ns=max(earlier.end_ns, later.end_ns),
        count=None if earlier.count is None else earlier.count + (later.count or 0),
        last=max(earlier.last, later.last),
        ongoing=later.ongoing,
        is_lower_bound=earlier.is_lower_bound or later.is_lower_bound,
    )
