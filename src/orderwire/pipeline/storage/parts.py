"""Parquet files that tasks write and read through Arrow, so that Spark needs no extra jars."""

import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from orderwire.base.files import make_directories
from orderwire.base.tabular.locations import (
    INT96_UNIT,
    Location,
    locate,
    open_input,
    open_output,
    parquet_dataset,
)
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.log.arrays import used_entries
from orderwire.pipeline.log.arrow import sliced
from orderwire.pipeline.spark.sizes import BATCH_BYTES, groups_of
from orderwire.pipeline.storage import encodings

ROW_GROUP_ROWS = 131_072
ROW_GROUP_BYTES = BATCH_BYTES
"""Before compression: Spark decodes up to 4,096 rows of a group at once, whatever their size."""
PARTITIONED_BYTES = 64 << 20
"""Rows that a task collects before it writes a file per partition."""
READ_ROWS = 16_384
SEARCH_ROWS = 500_000
FOOTER_BYTES = 4 << 10
"""The first request for a file's footer. Arrow's own, of 64 KiB, is the whole of a small file."""
FILE_PREFIX = "part"
PARTITIONS_MAX = 10_000
"""Most partitions among the rows that a task writes at once."""
UPSERT_FILE_ROWS = 16_384
"""Most rows in a file of an upserted table or of its key index: an update rewrites that file."""

PartitionValues = Mapping[str, Any]


class PartWriter:
    """Writes rows to uniquely named files, starting a new one when the schema changes.

    Only the files that a successful task reports are committed, so attempts cannot collide.
    """

    def __init__(
        self,
        folder: Location,
        file_rows: int | None = None,
        prefix: str = FILE_PREFIX,
        *,
        compact: bool = False,
    ) -> None:
        """`file_rows` limits the rows of a file, and `prefix` begins its name.

        `compact` spends time on finding the smallest encodings, for files that are kept.
        """
        self._prefix = prefix
        self._folder = folder
        self._file_rows = file_rows
        self._compact = compact
        self._schema: pa.Schema = None
        self._rows_in_file = 0
        """The rows of the current file, including those that wait."""
        self._files: dict[str, int] = {}
        """The written rows per file name."""
        self._name = ""
        self._output: pa.NativeFile = None
        self._writer: pq.ParquetWriter | None = None
        """None until the current file's first row group is written, which also opens `_output`."""
        self._waiting: list[pa.Table] = []
        """The next row group. The next two are its size."""
        self._rows = 0
        self._bytes = 0

    def write(self, rows: pa.Table) -> None:
        """Append rows."""
        while rows.num_rows:
            if self._rows_in_file and self._schema != rows.schema:
                self.close()
            count = len(rows)
            if self._file_rows is not None:
                count = min(count, self._file_rows - self._rows_in_file)
            self._append(rows.slice(0, count))
            rows = rows.slice(count)
            if self._rows_in_file == self._file_rows:
                self.close()

    def _append(self, rows: pa.Table) -> None:
        self._rows_in_file += len(rows)
        self._schema = rows.schema
        for part in sliced(rows, ROW_GROUP_BYTES):
            size = part.nbytes
            if self._rows + len(part) > ROW_GROUP_ROWS or self._bytes + size > ROW_GROUP_BYTES:
                self._flush()
            self._waiting.append(part)
            self._rows += len(part)
            self._bytes += size

    def close(self) -> dict[str, int]:
        """Finish the current file, and return the rows per file name."""
        self._flush()
        if self._writer is not None:
            self._writer.close()
            self._output.close()
            self._writer = None
            self._rows_in_file = 0
        return self._files

    def _flush(self) -> None:
        if not self._waiting:
            return
        rows = _with_own_dictionaries(pa.concat_tables(self._waiting))
        if self._writer is None:
            self._writer = self._open(rows)
        self._writer.write_table(rows, row_group_size=ROW_GROUP_ROWS)
        self._files[self._name] = self._files.get(self._name, 0) + self._rows
        self._waiting = []
        self._rows = 0
        self._bytes = 0

    def _open(self, rows: pa.Table) -> pq.ParquetWriter:
        """Start a file, given its first row group."""
        if isinstance(self._folder, Path):
            make_directories(self._folder)
        self._name = f"{self._prefix}-{uuid.uuid4().hex}.parquet"
        self._output = open_output(self._folder / self._name, lazily=True)
        chosen = encodings.smallest(rows) if self._compact else encodings.by_type(rows)
        return encodings.parquet_writer(self._output, rows.schema, chosen)


def _with_own_dictionaries(rows: pa.Table) -> pa.Table:
    """Reduce each column's dictionary to the entries that these rows use.

    Arrow writes the first dictionary of a row group in full, and no further one.
    """
    for at, field in enumerate(rows.schema):
        if pa.types.is_dictionary(field.type):
            rows = rows.set_column(at, field, used_entries(rows[at].combine_chunks()))
    return rows


class PartitionWriter:
    """Like `PartWriter`, but a file has rows of one partition, with their partition columns."""

    def __init__(
        self,
        folder: Location,
        columns: Sequence[str],
        file_rows: int | None = None,
        prefix: str = FILE_PREFIX,
    ) -> None:
        self._writer = PartWriter(folder, file_rows, prefix)
        self._columns = list(columns)
        self._waiting: list[pa.Table] = []
        self._bytes = 0

    def write(self, rows: pa.Table) -> None:
        """Append rows. Raises LakeError if they have too many partitions."""
        if not self._columns:
            self._writer.write(rows)
        elif rows.num_rows:
            if self._bytes > PARTITIONED_BYTES or (
                self._waiting and self._waiting[0].schema != rows.schema
            ):
                self._flush()
            self._waiting.append(rows)
            self._bytes += rows.nbytes

    def close(self) -> dict[str, int]:
        """Finish the files, and return the rows per file name."""
        if self._waiting:
            self._flush()
        return self._writer.close()

    def _flush(self) -> None:
        rows = pa.concat_tables(self._waiting)
        self._waiting = []
        self._bytes = 0
        keys = [str(number) for number in range(len(self._columns))]
        indexed = pa.table(
            [*rows.select(self._columns).columns, np.arange(len(rows))], [*keys, "row"]
        )
        groups = indexed.group_by(keys, use_threads=False).aggregate([("row", "list")])["row_list"]
        if len(groups) > PARTITIONS_MAX:
            raise LakeError(
                f"one task has rows of {len(groups)} partitions, more than {PARTITIONS_MAX}; "
                f"partition a new table by fewer distinct values than {', '.join(self._columns)}"
            )
        ordered = rows.take(pc.list_flatten(groups))
        at = 0
        for count in pc.list_value_length(groups).to_pylist():
            self._writer.write(ordered.slice(at, count))
            self._writer.close()
            at += count


def dataset(
    files: Sequence[str], schema: pa.Schema, partitions: Mapping[str, PartitionValues] | None = None
) -> Any:
    """Open files as a dataset. Other writers leave the values of partition columns to the log."""
    rows = parquet_dataset(files, schema)
    if not partitions or not any(partitions.values()):
        return rows
    known = [pc.scalar(True)] * len(files)
    for at, file in enumerate(files):
        for name, value in partitions.get(file, {}).items():
            column = pc.field(name)
            scalar = pa.scalar(value, schema.field(name).type)
            known[at] &= column.is_null() if value is None else column == scalar
    return type(rows).from_paths(rows.files, schema, rows.format, rows.filesystem, known)


def searched(
    tables: Iterable[pa.Table], search: Callable[[pa.Table], Any]
) -> Iterator[tuple[pa.Table, Any]]:
    """Yield each table with its part of the array that `search` returns, one value per row.

    Arrow hashes the wanted values again for each search, so small tables are searched together.
    """
    for group in groups_of(tables, len, SEARCH_ROWS):
        found = search(pa.concat_tables(group))
        for table in group:
            yield table, found.slice(0, len(table))
            found = found.slice(len(table))


def file_batches(
    file: str | pa.Buffer, schema: pa.Schema, partition: PartitionValues | None = None
) -> Iterator[pa.RecordBatch]:
    """Yield the rows of a file, or of its content, as `dataset` would, but in limited batches.

    A dataset's scanner counts only rows, so it reads a whole file of images ahead.
    """
    known = partition or {}

    def column(batch: pa.RecordBatch, field: pa.Field) -> pa.Array:
        if field.name in batch.schema.names:
            return batch[field.name].cast(field.type)
        if known.get(field.name) is None:
            return pa.nulls(len(batch), field.type)
        return pa.repeat(pa.scalar(known[field.name], field.type), len(batch))

    with open_input(locate(file)) if isinstance(file, str) else pa.BufferReader(file) as opened:
        about = _footer(opened)
        encoded = {field.name for field in schema if pa.types.is_dictionary(field.type)}
        stored = pq.ParquetFile(
            opened,
            metadata=about,
            read_dictionary=_present(encoded, about),
            coerce_int96_timestamp_unit=INT96_UNIT,
        )
        wanted = set(schema.names) - set(known)
        leaves = [at for at, path in enumerate(stored.reader.column_paths) if path[0] in wanted]
        for number in range(stored.num_row_groups):
            group = stored.metadata.row_group(number)
            rows = min(READ_ROWS, group.num_rows * BATCH_BYTES // max(1, group.total_byte_size))
            # By index, because ParquetFile takes the dots in a name for nesting.
            batches = stored.reader.iter_batches(max(1, rows), [number], leaves, use_threads=False)
            for batch in batches:
                yield from sliced(
                    pa.record_batch([column(batch, f) for f in schema], schema=schema)
                )


def _present(names: set[str], about: pq.FileMetaData | None) -> list[str]:
    if not names or about is None:
        return []
    return [column.path for column in about.schema if column.path in names]


def file_columns(file: str, partition: PartitionValues | None = None) -> pa.Schema:
    """Return the columns of a file, and the partition columns that its writer left to the log."""
    with open_input(locate(file)) as opened:
        columns = pq.ParquetFile(opened, metadata=_footer(opened)).schema_arrow
    for name, value in (partition or {}).items():
        if name not in columns.names:
            columns = columns.append(pa.field(name, pa.scalar(value).type))
    return columns


def _footer(opened: pa.NativeFile) -> pq.FileMetaData | None:
    """Read a file's metadata; None leaves it to Arrow to report a corrupt file."""
    size = opened.size()
    tail = opened.read_at(min(size, FOOTER_BYTES), max(0, size - FOOTER_BYTES))
    length = int.from_bytes(tail[-8:-4], "little") + 8
    if not tail.endswith(b"PAR1") or length > size:
        return None
    if length > len(tail):
        tail = opened.read_at(length - len(tail), size - length) + tail
    return pq.read_metadata(pa.BufferReader(tail))


def parquet_bytes(rows: pa.Table, **options: Any) -> bytes:
    """Return the content of a small file. The options are those of `pq.write_table`."""
    content = pa.BufferOutputStream()
    pq.write_table(rows, content, **options)
    return bytes(content.getvalue())


def write_batches(
    batches: Iterable[pa.RecordBatch],
    folder: Location,
    schema: pa.Schema,
    partition_by: Sequence[str] = (),
    file_rows: int | None = None,
) -> Iterator[pa.RecordBatch]:
    """Write a task's rows, and yield `name` and `rows` of each file."""
    writer = PartitionWriter(folder, partition_by, file_rows)
    for batch in batches:
        writer.write(pa.table(batch).rename_columns(schema.names).cast(schema))
    for name, rows in writer.close().items():
        yield pa.RecordBatch.from_pylist([{"name": name, "rows": rows}])


def read_batches(
    indexes: Iterable[pa.RecordBatch],
    files: Sequence[str],
    schema: pa.Schema,
    partitions: Mapping[str, PartitionValues] | None = None,
) -> Iterator[pa.RecordBatch]:
    """Yield the rows of the files whose indexes a task receives."""
    for batch in indexes:
        for at in batch.column(0).to_pylist():
            yield from file_batches(files[at], schema, (partitions or {}).get(files[at]))
