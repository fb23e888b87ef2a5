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
    received_us = _received_us(readings)
    has_both_times = as_mask(readings[RECORD_TIME].is_valid())
    of_files = _rows_by_topic(readings)
    is_live_series = np.zeros(len(readings), bool)
    is_open = np.ones(len(readings), bool)
    for topic, rows in of_files.items():
        starts_us, times = recording[topic]
        if starts_us:
            tags = pc.index_in(readings["tag"].take(rows), pa.array([*starts_us]))
            own_starts_us = pa.array([*starts_us.values()]).take(tags).fill_null(NEVER_US)
            is_live_series[rows] = received_us[rows] >= own_starts_us.to_numpy() - _LEAD_US
            is_certain = within(received_us[rows], times.covered, -SKEW_MAX_US)
            is_open[rows] = ~(is_live_series[rows] & is_certain)

    ends = [each for topic in of_files for each in outage_ends(recording[topic].times)]
    nearby = _NearbyRows(readings.filter(is_open), list(set(ends)))
    others = pa.concat_tables([readings.slice(0, 0), *map(nearby.select, stored)])
    both = pa.concat_tables([readings, others])
    values = _numbered(both, ["tag", "number", "text", "bytes"])
    stamped = Collected(_times_us(both), _numbered(both, ["tag"]), values)
    of_others = stamped.take(np.arange(len(readings), len(both)))
    arrivals_us = _received_us(others)
    is_live = as_mask(others[RECORD_TIME].is_valid())
    is_queued, is_replayed = (as_mask(pc.equal(others["quality"], it)) for it in (QUEUED, REPLAYED))

    topics = {}
    of_table = _rows_by_topic(others)
    for topic, rows in of_files.items():
        own = of_table.get(topic, rows[:0])
        imported, live = own[~is_live[own]], own[is_live[own]]
        of_lines = (each[rows] for each in (received_us, has_both_times, origins, is_live_series))
        of_live = (each[live] for each in (arrivals_us, is_queued, is_replayed))
        topics[topic] = (
            FileRows(stamped.take(rows), *of_lines),
            TableRows(of_others.take(imported), of_others.take(live), *of_live),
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
        self._keys = np.unique(self._keys_of(readings))
        self._outage_ends = outage_ends

    def select(self, rows: pa.Table) -> pa.Table:
        """A superseded value without a time and a possible repeat are no readings of their own."""
        has_time = pc.or_(rows[TIME.name].is_valid(), pc.equal(rows["quality"], REPLAYED))
        is_reading = pc.and_(has_time, pc.not_equal(rows["quality"], MAYBE_REPEATED))
        rows = rows.filter(pc.and_(is_reading, pc.is_in(_series(rows), self._series)))
        is_near = np.isin(self._keys_of(rows)[:, :, None] + [-1, 0, 1], self._keys).any(axis=(0, 2))
        return rows.filter(is_near | within(_received_us(rows), self._outage_ends, NEARBY_US))

    def _keys_of(self, rows: pa.Table) -> np.ndarray:
        """Number each series' steps of `NEARBY_US`, by the rows' times and by their arrivals."""
        numbers = pc.index_in(_series(rows), self._series).cast(pa.int64()).to_numpy()
        times_us = np.stack([_times_us(rows), _received_us(rows)])
        keys: np.ndarray = (numbers << 32) + times_us // NEARBY_US
        return keys


def _series(rows: pa.Table) -> pa.ChunkedArray:
    return pc.binary_join_element_wise(rows["topic"], rows["tag"], "\0")


def _times_us(rows: pa.Table) -> np.ndarray:
    """Return each row's time, or else its arrival."""
    times_us: np.ndarray = pc.coalesce(*_both_times_us(rows)).to_numpy()
    return times_us


def _received_us(rows: pa.Table) -> np.ndarray:
    """Return each row's arrival, or else its time."""
    times_us: np.ndarray = pc.coalesce(*reversed(_both_times_us(rows))).to_numpy()
    return times_us


def _both_times_us(rows: pa.Table) -> list[pa.ChunkedArray]:
    return [rows[TIME.name].cast(pa.int64()), pc.multiply(rows[RECORD_TIME], _US_PER_MS)]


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
