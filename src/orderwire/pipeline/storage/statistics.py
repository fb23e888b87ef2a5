"""The per-file statistics in a Delta log, by which readers skip files.

deltalake 1.6 takes a missing bound for null, and then skips a file that has matching rows. It also
rounds the bounds of decimals, and no bound covers NaN. A table therefore lists, in a standard
property, the columns with exact bounds, and each file has bounds for all of them or for none.
It has none only if a bound has no spelling that all readers accept: a year outside 1 to 9999, or
text that is not UTF-8.

As Delta's protocol specifies, the bounds of times have milliseconds, and those of long texts are
cut. Both are rounded outwards here. Other writers truncate an upper bound, so readers widen it.
"""

import json
import logging
import re
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from typing import Any, NamedTuple, Protocol

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from deltalake import DeltaTable, Metadata
from deltalake.transaction import AddAction, RemoveAction

from orderwire.base.tabular.locations import INT96_UNIT, Location
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.storage.delta_log import log_json
from orderwire.pipeline.storage.objects import open_at_footer
from orderwire.pipeline.storage.parts import PartitionValues

_LOG = logging.getLogger(__name__)
PROPERTY = "delta.dataSkippingStatsColumns"
CHECKED = {"orderwire.statisticsVersion": "2"}
"""The property of a table in which no file has the statistics of release 0.6.0 or earlier."""
COLUMNS_MAX = 32
"""Delta's default. Columns that start with an underscore have the same allowance again."""
TEXT_MAX = 64
TRUNCATED_TIME = timedelta(microseconds=999)
"""A time can exceed its file's upper bound by this much."""
_TRUNCATED_LENGTH_MIN = 16
_READ_ROWS = 1_024
_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_LAST_CHARACTER = "\U0010ffff"


class _Table(Protocol):
    def metadata(self) -> Metadata: ...


class _Summary(NamedTuple):
    """The null count and the extremes of some rows of one column."""

    nulls: int
    extremes: tuple[Any, ...]
    """The least and the greatest value, unless all are null."""


def listed_columns(table: _Table) -> list[str] | None:
    """Return the columns that have statistics; None if the table does not specify them."""
    listed = table.metadata().configuration.get(PROPERTY)
    return None if listed is None else list(filter(None, listed.split(",")))


def logged_files(table: DeltaTable) -> pa.Table:
    """Return each file's entry in the log, without bounds in years that Python lacks."""
    files = pa.table(table.get_add_actions(flatten=True))
    for at, field in enumerate(files.schema):
        if pa.types.is_temporal(field.type) and field.name.startswith(("min.", "max.")):
            times = files[at].cast(pa.timestamp("us"), safe=False)
            known = pc.and_(
                pc.greater_equal(times, datetime.min), pc.less_equal(times, datetime.max)
            )
            files = files.set_column(at, field, pc.if_else(known, files[at], None))
    return files


def logged_file(add: Mapping[str, Any], schema: pa.Schema, listed: Sequence[str]) -> dict[str, Any]:
    """Return an `add` action of this writer as a row of `logged_files`."""

    def typed(column: str, value: Any) -> Any:
        if not isinstance(value, str):
            return value
        kind = schema.field(column).type
        if pa.types.is_timestamp(kind):
            return datetime.fromisoformat(value).replace(tzinfo=UTC if kind.tz else None)
        return value if kind == pa.string() else pa.scalar(value).cast(kind).as_py()

    found = json.loads(add["stats"])
    entry = {
        "path": add["path"],
        "size_bytes": add["size"],
        "modification_time": add["modificationTime"],
        "num_records": found["numRecords"],
    }
    for prefix, key in (("null_count", "nullCount"), ("min", "minValues"), ("max", "maxValues")):
        for column in listed:
            entry[f"{prefix}.{column}"] = typed(column, found.get(key, {}).get(column))
    for column, value in add["partitionValues"].items():
        entry[f"partition.{column}"] = typed(column, value)
    return entry


def exact_columns(schema: pa.Schema) -> list[str]:
    """Return the columns for which both this writer and deltalake write exact bounds."""
    # deltalake applies a listed name to nested fields too.
    inexact = set(_fractional_fields(schema))
    return [
        field.name
        for field in schema
        if _has_exact_bounds(field.type) and _NAME.fullmatch(field.name)
        if field.name not in inexact
    ]


def default_columns(schema: pa.Schema) -> list[str]:
    """Choose the columns of a new table."""
    names = exact_columns(schema)
    own, metadata = ([n for n in names if n.startswith("_") == each] for each in (False, True))
    return own[:COLUMNS_MAX] + metadata[:COLUMNS_MAX]


def is_within(value: Any, low: Any, high: Any) -> bool:
    """Return whether a file with these bounds, from any writer, may hold an integer or a text."""
    if isinstance(high, str) and len(high) >= _TRUNCATED_LENGTH_MIN:
        prefix = high.removesuffix("\ufffd")  # some writers take this for the greatest character
        return bool(low <= value and value[: len(prefix)] <= prefix)
    return bool(low <= value <= high)


def file_statistics(
    about: pq.FileMetaData, columns: Iterable[str], opened: pa.NativeFile
) -> dict[str, Any]:
    """Return a file's number of rows, and the bounds and null counts of these columns.

    A footer has no bounds for long texts or for Spark's INT96 times. They are read from `opened`.
    """
    least = {}
    greatest = {}
    nulls = {}
    at = {about.schema.column(i).path: i for i in range(len(about.schema))}
    rows_only = {"numRecords": about.num_rows}
    for column in columns:
        if column not in at:  # the file is older than the column
            nulls[column] = about.num_rows
            continue
        try:
            summaries = _summaries(about, at[column], opened)
            nulls[column] = sum(each.nulls for each in summaries)
            if extremes := [value for each in summaries for value in each.extremes]:
                least[column] = _bound(min(extremes), upper=False)
                greatest[column] = _bound(max(extremes), upper=True)
        except (OverflowError, ValueError):  # a year that Python lacks, or not UTF-8
            return rows_only
    return rows_only | {"minValues": least, "maxValues": greatest, "nullCount": nulls}


def _summaries(about: pq.FileMetaData, column: int, opened: pa.NativeFile) -> list[_Summary]:
    """Describe all rows of a column."""
    summaries = []
    for number in range(about.num_row_groups):
        group = about.row_group(number)
        if not group.num_rows:
            continue
        chunk = group.column(column).statistics
        is_counted = chunk is not None and chunk.has_null_count
        if is_counted and not chunk.num_values:
            summaries.append(_Summary(chunk.null_count, ()))
        elif is_counted and chunk.has_min_max:
            summaries.append(_Summary(chunk.null_count, (chunk.min, chunk.max)))
        else:
            summaries += _read_summaries(about, number, column, opened)
    return summaries


def _read_summaries(
    about: pq.FileMetaData, group: int, column: int, opened: pa.NativeFile
) -> Iterator[_Summary]:
    stored = pq.ParquetFile(opened, metadata=about, coerce_int96_timestamp_unit=INT96_UNIT)
    for batch in stored.reader.iter_batches(_READ_ROWS, [group], [column], use_threads=False):
        values = batch.column(0)
        if pa.types.is_dictionary(values.type) or values.type == pa.string_view():
            values = values.cast(pa.large_string())
        elif about.schema.column(column).physical_type == "INT96":
            values = values.cast(pa.timestamp(INT96_UNIT, "UTC"))
        low, high = pc.min_max(values).as_py().values()
        if isinstance(low, str):  # whole texts would add up in memory
            low = _text_bound(low, upper=False)
            high = _text_bound(high, upper=True)
        yield _Summary(values.null_count, () if low is None else (low, high))


def add_action(
    root: Location,
    file: Location,
    columns: Sequence[str],
    partition_by: Sequence[str] = (),
    *,
    data_change: bool = True,
) -> AddAction:
    """Describe a Parquet file below a table's folder. It must hold its partition columns."""
    with open_at_footer(file) as opened:
        statistics = file_statistics(pq.read_metadata(opened), columns, opened)
        size = opened.size()
        partition = {name: _partition_value(opened, file, name) for name in partition_by}
    path = str(file).removeprefix(f"{root}/")
    now = time.time_ns() // 1_000_000
    return AddAction(path, size, partition, now, data_change, log_json(statistics))


def removal_action(
    root: Location, file: str, size: int, partition: PartitionValues, *, data_change: bool = True
) -> RemoveAction:
    """Describe the removal of a file below a table's folder."""
    values = partition_strings(partition)
    now = time.time_ns() // 1_000_000
    return RemoveAction(file.removeprefix(f"{root}/"), data_change, now, size, values)


def partition_strings(partition: PartitionValues) -> dict[str, Any]:
    """Spell the values of partition columns as the log does."""
    return {name: _partition_string(pa.scalar(each)) for name, each in partition.items()}


def _partition_string(value: pa.Scalar) -> str | None:
    text: str | None = value.cast(pa.string()).as_py()
    zoned = pa.types.is_timestamp(value.type) and value.type.tz
    return text.replace(" ", "T") if text and zoned else text


def _partition_value(opened: pa.NativeFile, file: Location, column: str) -> str | None:
    rows = pq.ParquetFile(opened).read([column], use_threads=False)
    values = [*map(_partition_string, rows[column].unique())] if rows.num_columns else [None]
    if len(values) != 1:
        raise LakeError(f"{file} has {len(values)} values of partition column {column}, not one")
    if values == [""]:
        _LOG.warning(
            "%d rows have an empty string in partition column %s, which Delta stores as null",
            len(rows),
            column,
        )
    return values[0] or None


def _bound(value: Any, *, upper: bool) -> Any:
    if isinstance(value, datetime):
        return _time_bound(value, upper=upper)
    if isinstance(value, date):
        return value.isoformat()
    if isinstance(value, bytes):
        value = value.decode()
    return _text_bound(value, upper=upper) if isinstance(value, str) else value


def _time_bound(value: datetime, *, upper: bool) -> str:
    """Format a time bound with exactly three decimals, rounding an upper bound up.

    Spark's legacy parser takes any number of decimals for a count of milliseconds.
    """
    if upper:
        with suppress(OverflowError):  # the end of the year 9999 is truncated, as Delta allows
            value += TRUNCATED_TIME
    return value.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _text_bound(value: str, *, upper: bool) -> str:
    if not upper:
        return value[:TEXT_MAX]
    excess = value[TEXT_MAX:].lstrip(_LAST_CHARACTER)
    return value[: -len(excess)] + _LAST_CHARACTER if excess else value


def _has_exact_bounds(kind: pa.DataType) -> bool:
    return bool(pa.types.is_integer(kind) or pa.types.is_temporal(kind) or kind == pa.string())


def _fractional_fields(fields: Iterable[pa.Field]) -> Iterator[str]:
    for field in fields:
        if pa.types.is_struct(field.type):
            yield from _fractional_fields(field.type)
        elif pa.types.is_decimal(field.type) or pa.types.is_floating(field.type):
            yield field.name
