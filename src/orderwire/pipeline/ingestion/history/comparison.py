"""Loads what `overlap` compares with a period's readings. Executors run it."""

from collections.abc import Iterable, Mapping, Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.decoding.formats.tags.readings import MAYBE_REPEATED, QUEUED, REPLAYED
from orderwire.pipeline.decoding.kinds import TIME
from orderwire.pipeline.ingestion.history import overlap
from orderwire.pipeline.ingestion.history.overlap import (
    NEARBY_US,
    NEVER_US,
    FileRows,
    LiveTopic,
    TableRows,
    outage_ends,
    within,
)
from orderwire.pipeline.ingestion.history.pairing import SKEW_MAX_US, Collected
from orderwire.pipeline.ingestion.history.series import RECORD_TIME
from orderwire.pipeline.log.arrays import as_mask, numbered

_US_PER_MS = 1_000
_LEAD_US = 86_400_000_000
"""A series counts as live from this long before its first row, which allows for a wrong zone."""
_IMPORTED = -1
"""The arrival of a row that has none."""


def verdicts(
    readings: pa.Table,
    origins: np.ndarray,
    stored: Iterable[pa.Table],
    recording: Mapping[str, LiveTopic],
) -> np.ndarray:
    """Return the `ImportVerdict` of each reading.

    Args:
        readings: The columns by which readings are compared, their quality and `RECORD_TIME`.
        origins: The number of each one's file.
        stored: The table's rows around them, with the same columns.
        recording: That of each topic.
    """
    times_us = _times_us(readings)
    of_files = _rows_by_topic(readings)
    is_live_series = np.zeros(len(readings), bool)
    is_open = np.ones(len(readings), bool)
    for topic, rows in of_files.items():
        starts_us, times = recording[topic]
        if starts_us:
            tags = pc.index_in(readings["tag"].take(rows), pa.array([*starts_us]))
            own_starts_us = pa.array([*starts_us.values()]).take(tags).fill_null(NEVER_US)
            is_live_series[rows] = times_us[rows] >= own_starts_us.to_numpy() - _LEAD_US
            is_certain = within(times_us[rows], times.covered, -SKEW_MAX_US)
            is_open[rows] = ~(is_live_series[rows] & is_certain)

    ends = [each for topic in of_files for each in outage_ends(recording[topic].times)]
    nearby = _NearbyRows(readings.filter(is_open), list(set(ends)))
    others = pa.concat_tables([readings.slice(0, 0), *map(nearby.select, stored)])
    both = pa.concat_tables([readings, others])
    values = _numbered(both, ["tag", "number", "text", "bytes"])
    stamped = Collected(_times_us(both), _numbered(both, ["tag"]), values)
    of_others = stamped.take(np.arange(len(readings), len(both)))
    arrivals_us = _arrivals_us(others)
    is_queued = as_mask(pc.is_in(others["quality"], pa.array([QUEUED, REPLAYED])))

    topics = {}
    of_table = _rows_by_topic(others)
    for topic, rows in of_files.items():
        own = of_table.get(topic, rows[:0])
        imported, live = own[arrivals_us[own] == _IMPORTED], own[arrivals_us[own] != _IMPORTED]
        topics[topic] = (
            FileRows(stamped.take(rows), origins[rows], is_live_series[rows]),
            TableRows(
                of_others.take(imported), of_others.take(live), arrivals_us[live], is_queued[live]
            ),
        )
    found = np.empty(len(readings), np.int8)
    for rows, own in zip(of_files.values(), overlap.verdicts(topics, recording), strict=True):
        found[rows] = own
    return found


def distinct(rows: pa.Table, keys: Sequence[str]) -> pa.Table:
    """Return each row of the keys once, with the ascending indexes of its rows in `row_list`."""
    groups = numbered(rows).group_by(keys, use_threads=False)
    return groups.aggregate([("row", "list")]).combine_chunks()


class _NearbyRows:
    """Selects the stored rows that may be partners of some readings, so that few stay in memory."""

    def __init__(self, readings: pa.Table, outage_ends: list[tuple[int, int]]) -> None:
        self._series = _series(readings).unique()
        self._keys = np.unique(self._keys_of(readings, _times_us(readings)))
        self._outage_ends = outage_ends

    def select(self, rows: pa.Table) -> pa.Table:
        """A replay without a time and a possible repeat are no readings of their own."""
        is_reading = pc.and_(
            rows[TIME.name].is_valid(), pc.not_equal(rows["quality"], MAYBE_REPEATED)
        )
        rows = rows.filter(pc.and_(is_reading, pc.is_in(_series(rows), self._series)))
        arrivals_us = _arrivals_us(rows)
        is_near = within(arrivals_us, self._outage_ends, NEARBY_US)
        for times_us in (_times_us(rows), arrivals_us.clip(0)):
            keys = self._keys_of(rows, times_us)
            is_near |= np.isin(keys[:, None] + [-1, 0, 1], self._keys).any(axis=1)
        return rows.filter(is_near)

    def _keys_of(self, rows: pa.Table, times_us: np.ndarray) -> np.ndarray:
        """Number each series' steps of `NEARBY_US`."""
        numbers = pc.index_in(_series(rows), self._series).cast(pa.int64()).to_numpy()
        keys: np.ndarray = (numbers << 32) + times_us // NEARBY_US
        return keys


def _series(rows: pa.Table) -> pa.ChunkedArray:
    return pc.binary_join_element_wise(rows["topic"], rows["tag"], "\0")


def _times_us(rows: pa.Table) -> np.ndarray:
    times_us: np.ndarray = rows[TIME.name].cast(pa.int64()).to_numpy()
    return times_us


def _arrivals_us(rows: pa.Table) -> np.ndarray:
    found: np.ndarray = pc.multiply(rows[RECORD_TIME], _US_PER_MS).fill_null(_IMPORTED).to_numpy()
    return found


def _rows_by_topic(rows: pa.Table) -> dict[str, np.ndarray]:
    groups = distinct(rows.select(["topic"]), ["topic"])
    own = (each.values.to_numpy() for each in groups["row_list"])
    return dict(zip(groups["topic"].to_pylist(), own, strict=True))


def _numbered(rows: pa.Table, columns: list[str]) -> np.ndarray:
    """Give the rows that are equal in these columns the same number."""
    lists = distinct(rows, columns)["row_list"].combine_chunks()
    numbers = np.empty(len(rows), np.int64)
    numbers[lists.flatten().to_numpy()] = lists.value_parent_indices().to_numpy()
    return numbers
