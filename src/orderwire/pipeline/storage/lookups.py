"""The task that reads a few topics or tags from the files of a tag table.

A tag has about a hundredth of a row group's rows. Spark's reader would build and compare the names
of every row. This compares each name of the dictionary once, and passes only the matches to Spark.
It also applies the range of times: Spark would compile new code for each range.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from orderwire.pipeline.decoding.kinds import TIME
from orderwire.pipeline.log.arrow import sliced
from orderwire.trace.locations import INT96_UNIT, locate, open_input

_NAME_COLUMNS = "topic", "tag"
_FOOTERS_MAX = 100
"""A worker keeps this many parsed footers. A data file never changes."""
_Bounds = tuple[bytes, bytes] | None


class Selection(NamedTuple):
    """The rows to read. Spark does not check these conditions again."""

    names: Mapping[str, Sequence[str]]
    """For `topic`, `tag` or both, the values of which a row must have one."""
    times_us: Sequence[int] | None
    """The least and the greatest `_time`."""


class _Footer(NamedTuple):
    metadata: pq.FileMetaData
    leaves: list[str]
    """The table's column of each of the file's."""
    bounds: dict[str, list[_Bounds]]
    """Those of the names in each row group."""


def read_matches(
    indexes: Iterable[pa.RecordBatch], files: Sequence[str], schema: pa.Schema, selection: Selection
) -> Iterator[pa.RecordBatch]:
    """Yield the selected rows of the files whose indexes a task receives."""
    for batch in indexes:
        for at in batch.column(0).to_pylist():
            for rows in _file_matches(files[at], set(schema.names), selection):
                if len(rows):
                    columns = [_column(rows, field) for field in schema]
                    yield from sliced(pa.record_batch(columns, schema=schema))


@lru_cache(_FOOTERS_MAX)
def _footer(file: str) -> _Footer:
    with open_input(locate(file)) as opened:
        stored = pq.ParquetFile(opened)
        about, leaves = stored.metadata, [path[0] for path in stored.reader.column_paths]
    groups = [about.row_group(number) for number in range(about.num_row_groups)]
    bounds = {
        name: [_bounds(group.column(at).statistics) for group in groups]
        for at, name in enumerate(leaves)
        if name in _NAME_COLUMNS
    }
    return _Footer(about, leaves, bounds)


def _bounds(statistics: pq.Statistics | None) -> _Bounds:
    if statistics is None or not statistics.has_min_max:
        return None
    return statistics.min_raw, statistics.max_raw


def _groups(footer: _Footer, selection: Selection) -> Sequence[int]:
    """Return the row groups whose statistics admit a match."""
    groups: Sequence[int] = range(footer.metadata.num_row_groups)
    for column, values in selection.names.items():
        if column not in footer.bounds:
            return []
        encoded = [value.encode() for value in values]
        groups = [each for each in groups if _may_have(footer.bounds[column][each], encoded)]
    return groups


def _may_have(bounds: _Bounds, values: Sequence[bytes]) -> bool:
    return bounds is None or any(bounds[0] <= value <= bounds[1] for value in values)


def _file_matches(file: str, columns: set[str], selection: Selection) -> Iterator[pa.RecordBatch]:
    footer = _footer(file)
    if not (groups := _groups(footer, selection)):
        return
    first, *further = (name for name in _NAME_COLUMNS if name in selection.names)
    needed = columns | {*further, TIME.name}
    first_leaf = footer.leaves.index(first)
    leaves = [at for at, name in enumerate(footer.leaves) if name in needed] or [first_leaf]
    with open_input(locate(file)) as opened:
        reader = pq.ParquetFile(
            opened,
            metadata=footer.metadata,
            read_dictionary=list(footer.bounds),
            pre_buffer=False,
            coerce_int96_timestamp_unit=INT96_UNIT,
        ).reader
        for group in groups:
            names = reader.read_row_group(group, [first_leaf], False).column(0)
            masks = [_is_in(chunk, selection.names[first]) for chunk in names.chunks]
            found = pc.indices_nonzero(pa.chunked_array(masks, pa.bool_())).to_numpy()
            for rows in _taken(reader, group, leaves, found):
                for name in further:
                    rows = rows.filter(_is_in(rows[name], selection.names[name]))
                yield _within(rows, selection.times_us)


def _taken(
    reader: pq.ParquetReader, group: int, leaves: list[int], positions: np.ndarray
) -> Iterator[pa.RecordBatch]:
    """Yield a row group's rows at these ascending positions, and decode none after the last."""
    if not len(positions):
        return
    start, end = 0, int(positions[-1]) + 1
    for batch in reader.iter_batches(end, [group], leaves, False):
        low, high = np.searchsorted(positions, [start, start + len(batch)])
        yield batch.take(positions[low:high] - start)
        if (start := start + len(batch)) >= end:
            return


def _is_in(column: pa.DictionaryArray, values: Sequence[str]) -> pa.Array:
    entries = pc.is_in(column.dictionary, pa.array(values, pa.string()))
    if entries.true_count != 1:
        return entries.take(column.indices)
    index = pc.indices_nonzero(entries)[0].as_py()  # comparing is several times faster than taking
    return pc.equal(column.indices, pa.scalar(index, column.indices.type))


def _within(rows: pa.RecordBatch, times_us: Sequence[int] | None) -> pa.RecordBatch:
    if times_us is None:
        return rows
    times, (low, high) = _column(rows, TIME), (pa.scalar(each, TIME.type) for each in times_us)
    return rows.filter(pc.and_(pc.greater_equal(times, low), pc.less_equal(times, high)))


def _column(rows: pa.RecordBatch, field: pa.Field) -> pa.Array:
    """A file may be older than some of the columns."""
    if field.name not in rows.column_names:
        return pa.nulls(len(rows), field.type)
    column = rows[field.name]
    return column if column.type == field.type else column.cast(field.type)
