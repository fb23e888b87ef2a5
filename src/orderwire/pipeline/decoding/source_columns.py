"""The time and the number that a row has at its source: `SOURCE_COLUMNS`. Needs no Spark.

`row_times` defines the precedence of times for all typed tables, after the user's `time_fields`.
Times are arrays of microseconds since 1970, in which a missing time is negative.
"""

from collections.abc import Sequence
from functools import reduce
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.decoding.kinds import DATE, TIME, Kind
from orderwire.pipeline.decoding.name_columns import header_arrays, topic_keys
from orderwire.pipeline.decoding.notes import Notes
from orderwire.pipeline.decoding.time_fields import (
    MISSING,
    SECOND,
    YEAR_2001,
    YEAR_2020,
    YEAR_2262,
    has_time_fields,
    stated_times,
)
from orderwire.pipeline.decoding.time_zones import zones_of_keys
from orderwire.pipeline.log.arrays import by_row, repeated
from orderwire.records.bridged import (
    NUMBER_PATTERN,
    PUBLISHER_DIGITS,
    REPLAYED,
    SUPERSEDED,
    TIME_PATTERN,
    number_headers,
    replay_headers,
    time_headers,
)

_MILLISECOND = 1_000
_DAY_MS = 86_400_000
_YEAR_10000_MS = 253_402_300_800_000
_AHEAD_MAX = 3_600 * SECOND


class Sourced(NamedTuple):
    """What the payloads of a format state about each row."""

    times: Sequence[pa.Array]
    """Columns of timestamps or microseconds, the preferred one first."""
    numbers: tuple[pa.Array, pa.Array] | None = None
    """The publishers and their sequence numbers."""
    is_replayed: np.ndarray | bool = False
    """Which rows are older than their record, even if that has no mark."""


def source_columns(
    records: pa.RecordBatch,
    fields: pa.Table,
    stamps_ns: pa.Array,
    timestamps_ms: pa.Array,
    sourced: Sourced | None,
    kind: Kind,
    notes: Notes,
    record_of_row: np.ndarray | None = None,
    *,
    shared: bool = False,
) -> list[pa.Array]:
    """Return `SOURCE_COLUMNS`, given each row's record, fields, `_stamp_ns` and `_timestamp_ms`.

    `kind` is the type of the fields. Rows whose time fields are of no use are counted in `notes`.
    With `record_of_row`, the records and their two times are given once for all of their rows.
    In a `shared` Kafka topic, the keys name the topics.
    """
    payload = [*map(_integers, sourced.times)] if sourced else _times_in_fields(fields)
    record = [_integers(stamps_ns) // 1_000]
    if "_log_time_ns" in records.schema.names:
        record.append(_integers(records["_log_time_ns"]) // 1_000)
    record.append(_scaled(timestamps_ms, _MILLISECOND))
    numbers = (sourced and sourced.numbers) or [
        repeated(each, record_of_row) for each in _publisher_numbers(records)
    ]
    rows = slice(None) if record_of_row is None else record_of_row
    # A replayed value was published at an unknown time before its record.
    is_replayed = has_replay_mark(records, [REPLAYED, SUPERSEDED])[rows]
    if sourced:
        is_replayed |= sourced.is_replayed
    received = [np.where(is_replayed, MISSING, each[rows]) for each in record]
    times = row_times(payload, _publisher_times(records)[rows], received)
    if has_time_fields(kind) and not sourced:
        payloads = repeated(records["value"], record_of_row)
        zones = None
        if kind.notation and (patterns := kind.notation.topic_zones):
            zones = zones_of_keys(patterns, topic_keys(records, shared=shared))[rows]
        stated = stated_times(payloads, fields, kind, _first_usable(record)[rows], notes, zones)
        times = pc.coalesce(pa.array(stated, TIME.type, mask=stated < 0), times)
    return [times, *numbers]


def recorded_times(stamps_ns: pa.Array, timestamps_ms: pa.Array) -> np.ndarray:
    """Return the times of records, given their `_stamp_ns` and `_timestamp_ms`."""
    return _first_usable([_integers(stamps_ns) // 1_000, _scaled(timestamps_ms, _MILLISECOND)])


def has_replay_mark(records: pa.RecordBatch, marks: Sequence[bytes]) -> np.ndarray:
    """Return for each record whether it is a replayed value with one of these marks."""
    return has_mark(records, replay_headers(), marks)


def has_mark(records: pa.RecordBatch, names: Sequence[str], marks: Sequence[bytes]) -> np.ndarray:
    """Return for each record whether one of these headers has one of these values."""
    is_marked = np.zeros(len(records), bool)
    if records["headers"].null_count == len(records):
        return is_marked
    for name in names:
        rows, values = header_arrays(records, name)
        is_marked[rows.filter(pc.is_in(values, pa.array(marks))).to_numpy()] = True
    return is_marked


def row_days(times: pa.Array, timestamps_ms: pa.Array, kind: Kind) -> pa.Array:
    """Return `DATE`: the day of `_time` if the user has named time fields, or else the record's."""
    if has_time_fields(kind):
        timestamps_ms = pc.coalesce(pc.divide(times.cast(pa.int64()), _MILLISECOND), timestamps_ms)
    known = pc.and_(pc.greater_equal(timestamps_ms, 0), pc.less(timestamps_ms, _YEAR_10000_MS))
    days = pc.divide(pc.if_else(known, timestamps_ms, None), _DAY_MS)
    return days.cast(pa.int32()).cast(DATE.type)


def row_times(
    payload: Sequence[np.ndarray], published: np.ndarray, record: Sequence[np.ndarray]
) -> pa.Array:
    """Choose the first usable time of: the payload's, the time of publication, the record's.

    Only the record's time follows a correction of the clock. It therefore replaces the others if
    the time of publication shows that the publisher's clock was wrong. A timestamp that is merely
    old shows nothing: a transient-local sample can be days old when a bridge receives it.
    """
    recorded = _first_usable(record)
    if not payload and not (published >= 0).any():
        return pa.array(recorded, TIME.type, mask=recorded < 0)
    is_unset = (published > 0) & (published < YEAR_2020)
    is_wrong = (recorded >= YEAR_2020) & (is_unset | (published > recorded + _AHEAD_MAX))
    times = np.where(is_wrong, recorded, _first_usable([*payload, published, recorded]))
    return pa.array(times, TIME.type, mask=times < 0)


def _first_usable(candidates: Sequence[np.ndarray]) -> np.ndarray:
    """Prefer a calendar time to simulation time, and that to 0, which usually means unset."""
    chosen = np.full(len(candidates[0]), MISSING, np.int64)
    for earliest in (YEAR_2001, 1, 0):
        for times in candidates:
            np.copyto(chosen, times, where=(chosen < 0) & (times >= earliest) & (times < YEAR_2262))
        if (chosen >= 0).all():
            break
    return chosen


def _integers(values: pa.Array) -> np.ndarray:
    if values.null_count == len(values):  # filling nulls takes much longer
        return np.full(len(values), MISSING, np.int64)
    integers: np.ndarray = values.cast(pa.int64()).fill_null(MISSING).to_numpy()
    return integers


def _scaled(values: pa.Array, unit: int) -> np.ndarray:
    """Convert to microseconds. A value out of range stays so, instead of overflowing."""
    microseconds: np.ndarray = _integers(values).clip(MISSING, YEAR_2262 // unit) * unit
    return microseconds


def _times_in_fields(fields: pa.Table) -> list[np.ndarray]:
    """Recognise ROS messages and Debezium's envelopes by their fields, in any encoding."""
    found = []
    for stamp in (("header", "stamp"), ("stamp",)):
        seconds = _stamp_field(fields, *stamp, "sec")
        nanoseconds = _stamp_field(fields, *stamp, "nanosec")
        if seconds is not None and nanoseconds is not None:
            fraction = _integers(nanoseconds) // 1_000
            is_valid = (fraction >= 0) & (fraction < SECOND)
            found.append(np.where(is_valid, _scaled(seconds, SECOND) + fraction, MISSING))
    for envelope in ((), ("payload",)):
        for name, unit in (("ts_us", 1), ("ts_ms", _MILLISECOND)):
            changed = _stamp_field(fields, *envelope, "source", name)
            if changed is not None:
                found.append(_scaled(changed, unit))
    return found


def _stamp_field(fields: pa.Table, *path: str) -> "pa.ChunkedArray | None":
    """Return a field's whole numbers. Another version of the type may have widened its column."""
    values = _field(fields, *path)
    if values is None or pa.types.is_integer(values.type):
        return values
    if not (pa.types.is_floating(values.type) or pa.types.is_decimal(values.type)):
        return None
    numbers = values.cast(pa.float64())
    is_whole = pc.and_(pc.equal(pc.floor(numbers), numbers), pc.less(pc.abs(numbers), 2.0**53))
    return pc.if_else(is_whole, numbers, None).cast(pa.int64())


def _field(fields: pa.Table, column: str, *path: str) -> "pa.ChunkedArray | None":
    if fields.schema.get_field_index(column) < 0:
        return None
    values = fields[column]
    for name in path:
        if not pa.types.is_struct(values.type) or values.type.get_field_index(name) < 0:
            return None
        values = pc.struct_field(values, name)
    return values


def header_texts(records: pa.RecordBatch, name: str, pattern: str) -> pa.Array:
    """Return each record's header of this name; null unless it matches the pattern."""
    if records["headers"].null_count == len(records):
        return pa.nulls(len(records), pa.string())
    rows, values = header_arrays(records, name)
    if not len(rows):
        return pa.nulls(len(records), pa.string())
    is_valid = pc.match_substring_regex(values, pattern)
    return by_row(len(records), rows.filter(is_valid), values.filter(is_valid)).cast(pa.string())


def _first_header(records: pa.RecordBatch, names: Sequence[str], pattern: str) -> pa.Array:
    return reduce(pc.coalesce, (header_texts(records, name, pattern) for name in names))


def _publisher_times(records: pa.RecordBatch) -> np.ndarray:
    texts = _first_header(records, time_headers(), TIME_PATTERN)
    microseconds: np.ndarray = _integers(texts) // 1_000
    return microseconds


def _publisher_numbers(records: pa.RecordBatch) -> tuple[pa.Array, pa.Array]:
    texts = _first_header(records, number_headers(), NUMBER_PATTERN)
    if texts.null_count == len(texts):
        return texts, pa.nulls(len(texts), pa.int64())
    writers = pc.utf8_slice_codeunits(texts, 0, PUBLISHER_DIGITS)
    return writers, pc.utf8_slice_codeunits(texts, PUBLISHER_DIGITS + 1).cast(pa.int64())
