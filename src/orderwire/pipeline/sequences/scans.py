"""Reads the numbers of the records that data files hold."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.decoding.formats.tags.columns import METADATA as TAG_METADATA
from orderwire.pipeline.decoding.formats.tags.columns import is_tag_table
from orderwire.pipeline.log.trimmed_headers import header_columns, restored
from orderwire.pipeline.sequences import tag_rows
from orderwire.pipeline.sequences.arrivals import Arrivals, Parcel, gathered
from orderwire.pipeline.sequences.numbering import COLUMNS, Collector
from orderwire.pipeline.storage.parts import PartitionValues, file_batches, file_columns
from orderwire.pipeline.storage.staged_files import Extent, read_extents
from orderwire.pipeline.storage.tables import TABLES

REASONS_MAX = 32
"""Reasons of dead letters that are kept apart. Each may quote a value."""
OTHER_REASON = "undecodable"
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


def scan_dead_letters(files: Sequence[str], run: RunTasks = map) -> dict[str, Arrivals]:
    """Return the records in files of dead letters, by reason."""
    found: dict[str, list[Parcel]] = defaultdict(list)
    for report in run(_scan_letters, files):
        for reason, parcels in report.items():
            fits = reason in found or len(found) < REASONS_MAX
            found[reason if fits else OTHER_REASON] += parcels
    return {reason: gathered(parcels) for reason, parcels in found.items()}


def _scan_letters(file: str) -> dict[str, list[Parcel]]:
    collectors: dict[str, Collector] = defaultdict(Collector)
    for rows in file_batches(file, _RECORD.append(pa.field("reason", pa.string()))):
        reasons, records = rows["reason"].fill_null(OTHER_REASON), rows.select(COLUMNS)
        if len(reasons.unique()) > REASONS_MAX:
            collectors[OTHER_REASON].add(as_records(records))
            continue
        for reason in reasons.unique():
            collectors[reason.as_py()].add(as_records(records.filter(pc.equal(reasons, reason))))
    return {reason: collector.parcels() for reason, collector in collectors.items()}


def scan_staged(extents: Iterable[Extent]) -> Arrivals:
    """Return the records that a fleet has staged for its tables."""
    collector = Collector()
    for records in read_extents(extents):
        collector.add(records)
    return gathered(collector.parcels())
