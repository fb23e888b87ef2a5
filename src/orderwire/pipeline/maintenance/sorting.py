"""Merges the files of a tag table into files of one day, sorted by topic, tag and time.

A query for one tag then reads about one row group per file. The times of a message's readings
repeat within one page, where they compress well.

A row's day is that of its record in UTC, or that of `_time` if it was imported. Devices with wrong
clocks therefore add no files. A sorted file has its day in its name, because the statistics cannot
show that it is sorted. Readers do not depend on the name: any other file is just sorted again.

A task sorts in memory. Beyond `MEMORY_BYTES`, it writes what it has and starts again.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import date, timedelta

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base.tabular.locations import Location
from orderwire.pipeline.decoding.formats.tags.columns import SORT_ORDER, STORED, is_tag_table
from orderwire.pipeline.log.arrays import used_entries
from orderwire.pipeline.maintenance.tasks import (
    DAY_MS,
    StoredFile,
    Written,
    batches_of,
    milliseconds,
)
from orderwire.pipeline.sequences.spans import EARLIEST_MS
from orderwire.pipeline.storage.parts import FILE_PREFIX, READ_ROWS, PartWriter

FILE_ROWS = 4_000_000
"""One core sorts this many rows in a few seconds."""
MEMORY_BYTES = 320 << 20
DAYS_APART = 40
SPARSE_ROWS = 16_384
"""After `DAYS_APART` files, days with fewer rows share one, as do decades of monthly readings."""
_FULL = "-full"
"""In the name of a file whose rows take too much memory to be merged with others."""
_PREFIX = re.compile(rf"day-(?P<day>\d{{4}}-\d\d-\d\d)(?:{_FULL})?")
_EPOCH = date(1970, 1, 1)
_RECORD_TIME = "_timestamp_ms"
_NAMES = "topic", "tag", "_topic", "_key", "_source", "_stream_topic"
"""Columns with few distinct values, which are held as dictionaries."""


def is_sortable(columns: pa.Schema) -> bool:
    """Return whether this is a tag table in which no transform has changed a type."""
    if not is_tag_table(columns.names):
        return False
    known = (column for column in columns if column.name in STORED.names)
    return all(column.type == STORED.field(column.name).type for column in known)


def name_prefix(path: str) -> str:
    """Return the prefix for a file that has some of this file's rows, in the same order."""
    found = _parsed_name(path)
    return found[0] if found else FILE_PREFIX


def is_sorted(path: str) -> bool:
    """Return whether `sort_files` has written a file."""
    return _parsed_name(path) is not None


def is_full(path: str) -> bool:
    """Return whether merging a file with others would not reduce their number."""
    return name_prefix(path).endswith(_FULL)


def day_of(path: str, ingested_ms: int) -> int:
    """Return the last day of a sorted file, or else the day of its ingest, counted from 1970."""
    if found := _parsed_name(path):
        with suppress(ValueError):  # another program's file
            return (date.fromisoformat(found["day"]) - _EPOCH).days
    return ingested_ms // DAY_MS


def _parsed_name(path: str) -> re.Match[str] | None:
    return _PREFIX.match(path.rpartition("/")[2])


def sort_files(
    root: Location, columns: pa.Schema, files: Sequence[StoredFile], *, compact: bool = True
) -> Written:
    """Like `merge_files`, but write a sorted file per day."""
    columns = pa.schema(map(_as_held, columns))
    written: Written = {}
    buffer = _Buffer(columns)
    for file, batch in batches_of(files, columns):
        if len(batch):
            buffer.add(batch, day_of(file.path, file.ingested_ms))
        if buffer.size > MEMORY_BYTES:
            written |= buffer.write(root, compact=compact)
            buffer = _Buffer(columns)
    written |= buffer.write(root, compact=compact)
    del buffer
    pa.default_memory_pool().release_unused()  # the worker process stays
    return written


def _as_held(column: pa.Field) -> pa.Field:
    if column.name in _NAMES:
        return column.with_type(pa.dictionary(pa.int32(), column.type))
    return column


class _Column:
    """Collects values. Most metadata is the same in all rows, and is then held only once."""

    def __init__(self) -> None:
        self._chunks: list[pa.Array] = []
        self._first: pa.Array = None
        self._repeats = 0
        """How many rows before `_chunks` have the value of `_first`."""
        self._values: pa.Array = None
        """The joined `_chunks`, after `finish`."""
        self.size = 0

    def add(self, values: pa.Array) -> None:
        if self._first is None:
            self._first = values.take([0])
        if not self._chunks and self._repeats_first(values):
            self._repeats += len(values)
            return
        if not self._chunks and self._repeats:
            self._append(self._first.take(np.zeros(self._repeats, np.int8)))
        self._append(values)

    def _repeats_first(self, values: pa.Array) -> bool:
        if values.null_count == len(values):
            return bool(self._first.null_count)
        if pa.types.is_dictionary(values.type):
            is_single = len(values.dictionary) == 1 and not values.null_count
            return is_single and values[:1].equals(self._first)
        if pa.types.is_integer(values.type):
            return bool(values[:1].equals(self._first) and values[1:].equals(values[:-1]))
        return False

    def _append(self, values: pa.Array) -> None:
        self._chunks.append(values)
        self.size += values.nbytes

    def finish(self) -> None:
        """Prepare the values for `take`. Call this after the last `add`."""
        if self._chunks:
            self._values = pa.concat_arrays(self._chunks)
            self._chunks = []
        else:
            self._first = self._first.take(np.zeros(min(self._repeats, READ_ROWS), np.int8))

    def sort_keys(self) -> list[np.ndarray]:
        """Return integers that are ordered like the values, or nothing if these are all equal."""
        values = self._values
        if values is None:
            return []
        if not pa.types.is_dictionary(values.type):
            return [values.cast(pa.int64()).fill_null(np.iinfo(np.int64).min).to_numpy()]
        ranks = np.append(pc.rank(values.dictionary).to_numpy(), np.uint64(0))  # the last for null
        narrow = ranks.astype(np.min_scalar_type(len(ranks)))  # NumPy then sorts in linear time
        return [narrow[values.indices.fill_null(-1).to_numpy()]]

    def take(self, rows: np.ndarray) -> pa.Array:
        """Return the values of up to `READ_ROWS` rows."""
        if self._values is None:
            return self._first[: len(rows)]
        values = self._values.take(rows)
        return used_entries(values) if pa.types.is_dictionary(values.type) else values


class _Buffer:
    """The rows that are sorted together."""

    def __init__(self, schema: pa.Schema) -> None:
        self._schema = schema
        self._columns = {name: _Column() for name in schema.names}
        self._days: list[np.ndarray] = []

    @property
    def size(self) -> int:
        """The bytes that the rows take."""
        return sum(column.size for column in self._columns.values())

    def add(self, rows: pa.RecordBatch, last_day: int) -> None:
        """Add rows. Those without a plausible time belong to their file's day."""
        for name, column in self._columns.items():
            column.add(rows[name])
        times = milliseconds(rows["_time"])
        if _RECORD_TIME in self._columns:
            recorded = milliseconds(rows[_RECORD_TIME])
            times = np.where(recorded > EARLIEST_MS, recorded, times)
        days = np.where(times > EARLIEST_MS, np.minimum(times // DAY_MS, last_day), last_day)
        self._days.append(days.astype(np.int32))

    def write(self, root: Location, *, compact: bool) -> Written:
        """Write the rows, and return the new files."""
        if not self._days:
            return {}
        for column in self._columns.values():
            column.finish()
        days = np.concatenate(self._days)
        keys = [key for name in SORT_ORDER for key in self._columns[name].sort_keys()]
        order = np.lexsort([*reversed(keys), days])
        written: Written = {}
        for day, rows in _by_file(order, days[order]):
            prefix = f"day-{_EPOCH + timedelta(days=day)}"
            if self.size * len(rows) / len(order) > MEMORY_BYTES / 2:
                prefix += _FULL
            writer = PartWriter(root, prefix=prefix, compact=compact)
            for at in range(0, len(rows), READ_ROWS):
                values = [each.take(rows[at : at + READ_ROWS]) for each in self._columns.values()]
                writer.write(pa.table(values, self._schema))
            written |= writer.close()
        return written


def _by_file(rows: np.ndarray, days: np.ndarray) -> Iterator[tuple[int, np.ndarray]]:
    """Yield the last day and the rows of each file, newest first. The days are ascending."""
    starts = [0, *(np.flatnonzero(np.diff(days)) + 1).tolist()]
    end = len(rows)
    for count, start in enumerate(reversed(starts)):
        if count < DAYS_APART or end - start >= SPARSE_ROWS or start == 0:
            yield int(days[end - 1]), rows[start:end]
            end = start
