"""Decides which readings another collector has supplied, with other times. Executors run it.

Where the account vouches for the live recording, a live series needs nothing from a file. In a gap
and at its edges, the table may have some of the readings, which `pairing` finds. It also finds
those that another file has supplied.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import IntEnum
from functools import partial
from typing import NamedTuple, Self

import numpy as np

from orderwire.base.intervals import Interval, union
from orderwire.pipeline.ingestion.history.pairing import (
    EVIDENCE_MIN,
    SKEW_MAX_US,
    Collected,
    pairs,
    pairs_in_order,
    pairs_with_last,
    skew_us,
)

NEVER_US = 2**62
EDGE_US = 500_000
"""This near to the end of a covered time, a reading is imported unless it has a partner."""
BACKLOG_US = 3_000_000
"""A row without the mark `queued` may have waited if it arrived this near to an outage's end."""
NEARBY_US = 2 * SKEW_MAX_US
"""The readings within this time of another one decide about its partner."""
_ROUNDING_US = 2_000
"""A row whose time is this near to its record's has no time of its own."""


class LiveTimes(NamedTuple):
    """The account of a topic, in microseconds of record time."""

    covered: Sequence[Interval] = ()
    """No reading is missing."""
    expected: Sequence[Interval] = ()
    """The ingest may still add readings."""
    outages: Sequence[Interval] = ()
    """Readings of such an interval may have arrived at its end."""
    is_running: bool = False
    """Whether a source may also bring new series."""

    def near(self, first_us: int, last_us: int) -> Self:
        """Keep the intervals that concern the readings of this time."""
        first_us, last_us = first_us - NEARBY_US, last_us + NEARBY_US
        covered, expected, outages = (
            [(start, end) for start, end in each if start <= last_us and first_us <= end]
            for each in (self.covered, self.expected, self.outages)
        )
        return self._replace(covered=covered, expected=expected, outages=outages)


class LiveTopic(NamedTuple):
    """A topic's live recording."""

    starts_us: Mapping[str, int]
    """The time of each tag's first live reading."""
    times: LiveTimes


class ImportVerdict(IntEnum):
    """What becomes of a reading for which the table has no row with the same time and value."""

    NEW = 0
    NEW_SERIES = 1
    """It is added, although the recording covers its time."""
    DUPLICATE = 2
    RECORDED = 3
    EXPECTED = 4


class FileRows(NamedTuple):
    """The files' readings of a topic."""

    readings: Collected
    received_us: np.ndarray
    """The collector's time if a line has both times, and otherwise the reading's only one."""
    has_both_times: np.ndarray
    origins: np.ndarray
    """The number of each one's file."""
    is_live_series: np.ndarray

    def received(self) -> Collected:
        """Return the readings with the times that are compared with the account."""
        return self.readings._replace(times_us=self.received_us)


class TableRows(NamedTuple):
    """The stored readings of a topic that may have a partner."""

    imported: Collected
    live: Collected
    """A replay without a time has that of its arrival."""
    arrivals_us: np.ndarray
    """This and the following have an item for each live reading."""
    is_queued: np.ndarray
    is_replayed: np.ndarray

    def arrived(self) -> Collected:
        """Return the live readings with the times of their arrival."""
        return self.live._replace(times_us=self.arrivals_us)


def verdicts(
    topics: Mapping[str, tuple[FileRows, TableRows]], recording: Mapping[str, LiveTopic]
) -> Iterator[np.ndarray]:
    """Yield for each topic the `ImportVerdict` of each of its files' readings."""
    skews_us = {
        topic: _arrival_skew_us(files.received(), stored, recording[topic].times)
        for topic, (files, stored) in topics.items()
    }
    usual_us = int(np.median([each for each in skews_us.values() if each is not None] or [0]))
    for topic, (files, stored) in topics.items():
        own_us = skews_us[topic]
        yield _verdicts(
            files, stored, recording[topic].times, usual_us if own_us is None else own_us
        )


def within(times_us: np.ndarray, intervals: Sequence[Interval], margin_us: int = 0) -> np.ndarray:
    """Return which times are in an interval that is longer by the margin at both ends."""
    widened = union((start - margin_us, end + margin_us) for start, end in intervals)
    bounds = [bound for start, end in widened for bound in (start, end + 1)]
    return np.searchsorted(np.array(bounds, np.int64), times_us, "right") % 2 == 1


def outage_ends(times: LiveTimes) -> list[Interval]:
    """Return the instants at which queued readings may have arrived."""
    return [(end, end) for _, end in times.outages]


def _verdicts(files: FileRows, stored: TableRows, times: LiveTimes, skew: int) -> np.ndarray:
    readings = files.readings
    found = np.full(len(readings.values), ImportVerdict.NEW, np.int8)
    arrivals_us = files.received_us + skew
    is_covered = within(arrivals_us, times.covered, -EDGE_US)
    found[is_covered] = ImportVerdict.NEW_SERIES
    found[is_covered & files.is_live_series] = ImportVerdict.RECORDED
    may_arrive = files.is_live_series | times.is_running
    found[may_arrive & within(arrivals_us, times.expected, EDGE_US)] = ImportVerdict.EXPECTED

    left = np.empty(0, int)  # one copy of each reading
    for origin in np.unique(files.origins):
        own = np.flatnonzero(files.origins == origin)
        same, copies = _copies(readings.take(own), readings.take(left))
        found[own[copies]] = ImportVerdict.DUPLICATE
        left = np.concatenate([left, np.delete(own, np.concatenate([same, copies]))])
    is_recorded = _recorded(files, left, stored, times, skew)
    found[left[is_recorded]] = ImportVerdict.RECORDED
    left = left[~is_recorded]
    found[left[_copies(readings.take(left), stored.imported)[1]]] = ImportVerdict.DUPLICATE
    return found


def _copies(own: Collected, other: Collected) -> tuple[np.ndarray, np.ndarray]:
    """Return the readings that another import has with the same time, and with another time.

    Successive files of one collector have equal values too. So the latter count only if most of
    the readings in the time that both sides have are paired.
    """
    none = np.empty(0, int)
    if not _share_time(own, other):
        return none, none
    own_rows, other_rows = pairs(own, other)
    is_same = own.times_us[own_rows] == other.times_us[other_rows]
    same = own_rows[is_same]
    left = np.delete(np.arange(len(own.values)), same)
    own = own.take(left)
    other = other.take(np.delete(np.arange(len(other.values)), other_rows[is_same]))
    if not _share_time(own, other):
        return same, none
    own = own.shifted(skew_us(own, other))
    copies, _ = pairs(own, other)
    shared = min(_count_during(own, other), _count_during(other, own))
    is_evident = 0 < shared < 2 * len(copies) and len(set(own.times_us[copies])) >= EVIDENCE_MIN
    return same, left[copies] if is_evident else none


def _share_time(own: Collected, other: Collected) -> bool:
    return bool(_count_during(own, other) or _count_during(other, own))


def _count_during(own: Collected, other: Collected) -> int:
    """Count the readings from the first to the last of the other side."""
    first_us, last_us = other.times_us.min(initial=NEVER_US), other.times_us.max(initial=0)
    return int(np.count_nonzero((first_us <= own.times_us) & (own.times_us <= last_us)))


def _arrival_skew_us(readings: Collected, stored: TableRows, times: LiveTimes) -> int | None:
    if not len(stored.arrivals_us):
        return None
    may_be_late = stored.is_queued | stored.is_replayed
    may_be_late |= within(stored.arrivals_us, outage_ends(times), BACKLOG_US)
    return skew_us(readings, stored.arrived().take(~may_be_late))


def _recorded(
    files: FileRows, rows: np.ndarray, stored: TableRows, times: LiveTimes, skew: int
) -> np.ndarray:
    """Return which of the readings with these indexes have a live partner.

    A line's only time may be the device's or that of its receipt, so both of a row's are tried.
    If a line and a row both have their own times, these must be equal.
    """
    is_paired = np.zeros(len(rows), bool)
    is_free = np.ones(len(stored.arrivals_us), bool)
    if not len(is_free):
        return is_paired

    def pair(
        own: Collected,
        wanted: np.ndarray,
        other: Collected,
        offered: np.ndarray,
        how: Callable[[Collected, Collected], tuple[np.ndarray, np.ndarray]] = pairs,
    ) -> None:
        wanted, offered = np.flatnonzero(wanted & ~is_paired), np.flatnonzero(offered & is_free)
        if len(wanted) and len(offered):
            own_rows, other_rows = how(own.take(wanted), other.take(offered))
            is_paired[wanted[own_rows]] = True
            is_free[offered[other_rows]] = False

    readings, has_both = files.readings.take(rows), files.has_both_times[rows]
    live, everything = stored.live, np.ones(len(rows), bool)
    has_own_time = abs(live.times_us - stored.arrivals_us) > _ROUNDING_US
    pair(readings, everything, live, is_free, partial(pairs_with_last, reach_us=0))
    device_skew = skew_us(readings.take(~has_both), live.take(has_own_time))
    pair(
        readings.shifted(skew if device_skew is None else device_skew),
        ~has_both,
        live,
        has_own_time,
    )

    received, arrived = files.received().take(rows).shifted(skew), stored.arrived()
    is_on_time = ~(stored.is_queued | stored.is_replayed)
    kinds = (has_both, ~has_own_time), (~has_both, is_free.copy())
    for wanted, offered in kinds:
        pair(received, wanted, arrived, offered & is_on_time)
    for start_us, end_us in reversed(times.outages):
        during = within(received.times_us, [(start_us, end_us)], EDGE_US)
        after_us = stored.arrivals_us - end_us
        may_follow = (start_us <= stored.arrivals_us) & (after_us <= NEARBY_US)
        is_replay = may_follow & stored.is_replayed
        # A row with its own time has no mark, wherever in the backlog it arrived.
        is_late = may_follow & (stored.is_queued | has_own_time & (after_us <= 0))
        is_late |= ~stored.is_replayed & (abs(after_us) <= BACKLOG_US)
        for wanted, offered in kinds:
            pair(
                received.shifted(-EDGE_US),
                wanted & during,
                arrived,
                offered & is_replay,
                pairs_with_last,
            )
            pair(received, wanted & during, arrived, offered & is_late, pairs_in_order)
    return is_paired
