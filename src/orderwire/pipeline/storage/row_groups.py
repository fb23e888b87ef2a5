"""The row groups of a tag table's files, as the tasks in `lookups` and `extremes` read them."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from orderwire.pipeline.decoding.kinds import TIME
from orderwire.pipeline.log.arrow import sliced
from orderwire.tabular.locations import INT96_UNIT, locate, open_input

NAME_COLUMNS = "topic", "tag"
FOOTERS_MAX = 100
"""A worker keeps this many parsed footers. A data file never changes."""
EARLIEST_US = -(2**63) + 1
LATEST_US = 2**63 - 1


class Selection(NamedTuple):
    """The rows to read. Spark does not check these conditions again."""

    names: Mapping[str, Sequence[str]]
    """For `topic`, `tag`, both or neither, the values of which a row must have one."""
    times_us: Sequence[int] | None
    """The least and the greatest `_time`."""


class RowGroup(NamedTuple):
    """What a file's footer shows of a row group."""

    number: int
    rows: int
    name_bounds: dict[str, tuple[bytes, bytes]]
    first_us: int
    last_us: int
    may_lack_times: bool


class _Footer(NamedTuple):
    metadata: pq.FileMetaData
    leaves: list[str]
    """The table's column of each of the file's."""
    groups: list[RowGroup]


def task_files(indexes: Iterable[pa.RecordBatch], files: Sequence[str]) -> list[str]:
    """Return the files whose indexes a task receives."""
    return [files[at] for batch in indexes for at in batch.column(0).to_pylist()]


def candidates(file: str, selection: Selection) -> list[RowGroup]:
    """Return the row groups whose statistics admit a match."""
    footer = _footer(file)
    groups = footer.groups
    for column, values in selection.names.items():
        if column not in footer.leaves:
            return []
        encoded = [value.encode() for value in values]
        groups = [each for each in groups if _may_have(each.name_bounds.get(column), encoded)]
    if selection.times_us is not None:
        low, high = selection.times_us
        groups = [each for each in groups if each.first_us <= high and low <= each.last_us]
    return groups


def _may_have(bounds: tuple[bytes, bytes] | None, values: Sequence[bytes]) -> bool:
    return bounds is None or any(bounds[0] <= value <= bounds[1] for value in values)


@lru_cache(FOOTERS_MAX)
def _footer(file: str) -> _Footer:
    with open_input(locate(file)) as opened:
        stored = pq.ParquetFile(opened)
        about = stored.metadata
        leaves = [path[0] for path in stored.reader.column_paths]
        described = [name for name in NAME_COLUMNS if name in leaves]
        if TIME.name in leaves and stored.schema_arrow.field(TIME.name).type == TIME.type:
            described.append(TIME.name)  # in another writer's unit, its bounds would mislead
    groups = []
    for number in range(about.num_row_groups):
        group = about.row_group(number)
        statistics = {name: group.column(leaves.index(name)).statistics for name in described}
        groups.append(_row_group(number, group.num_rows, statistics))
    return _Footer(about, leaves, [each for each in groups if each.rows])


def _row_group(number: int, rows: int, statistics: Mapping[str, pq.Statistics | None]) -> RowGroup:
    bounds: dict[str, Any] = {
        name: (each.min_raw, each.max_raw)
        for name, each in statistics.items()
        if each is not None and each.has_min_max
    }
    first_us, last_us = bounds.pop(TIME.name, (EARLIEST_US, LATEST_US))
    of_times = statistics.get(TIME.name)
    may_lack_times = of_times is None or of_times.null_count != 0
    return RowGroup(number, rows, bounds, first_us, last_us, may_lack_times)


class TagFile:
    """An open file. Names are read as dictionaries, and a column that the file lacks as nulls."""

    def __init__(self, opened: pa.NativeFile, footer: _Footer) -> None:
        self._leaves = footer.leaves
        self._reader = pq.ParquetFile(
            opened,
            metadata=footer.metadata,
            read_dictionary=[name for name in NAME_COLUMNS if name in footer.leaves],
            pre_buffer=False,
            coerce_int96_timestamp_unit=INT96_UNIT,
        ).reader

    def names(self, group: RowGroup, column: str) -> pa.DictionaryArray:
        """Return the topic or the tag of each row."""
        return self._whole(group, column, pa.dictionary(pa.int32(), pa.string()))

    def times(self, group: RowGroup) -> pa.Array:
        """Return the time of each row."""
        return _as_type(self._whole(group, TIME.name, TIME.type), TIME.type)

    def _whole(self, group: RowGroup, column: str, default: pa.DataType) -> pa.Array:
        if column not in self._leaves:
            return pa.nulls(group.rows, default)
        leaves = [self._leaves.index(column)]
        values = self._reader.read_row_group(group.number, leaves, use_threads=False).column(0)
        return values.chunk(0) if values.num_chunks == 1 else values.combine_chunks()

    def take(
        self, group: RowGroup, columns: Collection[str], positions: np.ndarray
    ) -> Iterator[pa.RecordBatch]:
        """Yield the rows at these ascending positions, and decode none after the last."""
        if not len(positions):
            return
        # A batch without a column would have no length.
        leaves = [at for at, name in enumerate(self._leaves) if name in columns] or [0]
        start = 0
        end = int(positions[-1]) + 1
        for batch in self._reader.iter_batches(end, [group.number], leaves, use_threads=False):
            low, high = np.searchsorted(positions, [start, start + len(batch)])
            yield batch.take(positions[low:high] - start)
            if (start := start + len(batch)) >= end:
                return


@contextmanager
def open_file(file: str) -> Iterator[TagFile]:
    """Open a data file."""
    with open_input(locate(file)) as opened:
        yield TagFile(opened, _footer(file))


def has_name(names: pa.DictionaryArray, values: Sequence[str]) -> pa.Array:
    """Return whether each name is one of these. Each entry of the dictionary is compared once."""
    entries = pc.is_in(names.dictionary, pa.array(values, pa.string()))
    if entries.true_count != 1:
        return entries.take(names.indices)
    index = pc.indices_nonzero(entries)[0].as_py()  # comparing is several times faster than taking
    return pc.equal(names.indices, pa.scalar(index, names.indices.type))


def is_within(times: pa.Array, times_us: Sequence[int]) -> pa.Array:
    """Return whether each time lies in this closed range."""
    low, high = (pa.scalar(each, TIME.type) for each in times_us)
    return pc.and_(pc.greater_equal(times, low), pc.less_equal(times, high))


def column_of(rows: pa.RecordBatch, field: pa.Field) -> pa.Array:
    """Return a column in this type. A file may be older than some of the columns."""
    if field.name not in rows.column_names:
        return pa.nulls(len(rows), field.type)
    return _as_type(rows[field.name], field.type)


def _as_type(values: pa.Array, wanted: pa.DataType) -> pa.Array:
    return values if values.type == wanted else values.cast(wanted)


def for_spark(rows: pa.RecordBatch, schema: pa.Schema) -> Iterator[pa.RecordBatch]:
    """Yield the rows with these columns, in batches that Spark can hold."""
    if len(rows):
        columns = [column_of(rows, field) for field in schema]
        yield from sliced(pa.record_batch(columns, schema=schema))
