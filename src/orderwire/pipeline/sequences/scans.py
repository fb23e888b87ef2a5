"""Reads the numbers of the records that data files hold."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import pyarrow as pa

from orderwire.pipeline.decoding.formats.tags.columns import METADATA as TAG_METADATA
from orderwire.pipeline.decoding.formats.tags.columns import is_tag_table
from orderwire.pipeline.log.trimmed_headers import header_columns, restored
from orderwire.pipeline.sequences import tag_rows
from orderwire.pipeline.sequences.arrivals import Arrivals, Parcel, gathered
from orderwire.pipeline.sequences.numbering import COLUMNS, Collector
from orderwire.pipeline.storage.parts import PartitionValues, file_batches, file_columns
from orderwire.pipeline.storage.staged_files import Extent, read_extents
from orderwire.pipeline.storage.tables import TABLES

_RECORD = pa.schema(map(TABLES["raw_messages"].schema.field, COLUMNS))

RunTasks = Callable[[Callable[[Any], Any], Sequence[Any]], Iterable[Any]]
"""`map`, or the same as a Spark job."""


class DataFile(NamedTuple):
    """A file of a table."""

    path: str
    is_typed: bool
    partition: PartitionValues | None = None


def record_columns(*, is_typed: bool) -> pa.Schema:
    """Return the columns of a table that hold a record's attributes."""
    return pa.schema(each.with_name(f"_{each.name}") for each in _RECORD) if is_typed else _RECORD


def needed_columns(stored: pa.Schema, *, is_typed: bool) -> pa.Schema:
    """Return the columns for `as_records`: the record's, then those that hold trimmed headers."""
    if is_tag_table(stored.names):
        return TAG_METADATA
    record = record_columns(is_typed=is_typed)
    others = [each for each in header_columns(stored) if each.name not in record.names]
    return pa.schema([*record, *others])


def as_records(rows: pa.RecordBatch) -> pa.RecordBatch:
    """Return the rows that came from a log, with the columns that a `Collector` takes."""
    if rows.schema.names == TAG_METADATA.names:
        records = tag_rows.records_of(rows)
    else:
        records = rows.select(range(len(COLUMNS))).rename_columns(COLUMNS)
    if "_headers" in rows.schema.names:
        records = records.set_column(COLUMNS.index("headers"), "headers", restored(rows))
    for name in ("topic", "partition", "offset"):
        if records[name].null_count:
            records = records.filter(records[name].is_valid())
    return records


def scan(files: Sequence[DataFile], run: RunTasks = map) -> Arrivals:
    """Return the records that these files hold."""
    return gathered(parcel for parcels in run(_scan_file, files) for parcel in parcels)


def _scan_file(file: DataFile) -> list[Parcel]:
    collector = Collector()
    stored = file_columns(file.path, file.partition) if file.is_typed else _RECORD
    columns = needed_columns(stored, is_typed=file.is_typed)
    for rows in file_batches(file.path, columns, file.partition):
        collector.add(as_records(rows))
    return collector.parcels()


def scan_staged(extents: Iterable[Extent]) -> Arrivals:
    """Return the records that a fleet has staged for its tables."""
    collector = Collector()
    for records in read_extents(extents):
        collector.add(records)
    return gathered(collector.parcels())
