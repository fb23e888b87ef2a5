"""Converts the decoder's tables, on an executor, to batches with a DataFrame's fixed columns.

A DataFrame can neither gain columns nor have dead letters. A row that lacks a value of its record
therefore keeps that record in `_raw`, and has the reason in `_error`.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.formats.base import DecodedRows, RefusedRecords
from orderwire.pipeline.decoding.metadata import with_metadata
from orderwire.pipeline.decoding.mixed_topics import for_decoder, with_names
from orderwire.pipeline.decoding.plan import Decoding
from orderwire.pipeline.decoding.records import RECORD
from orderwire.pipeline.decoding.rows import RowMaker, in_groups
from orderwire.pipeline.decoding.values import UndecodableError
from orderwire.pipeline.log.arrow import sliced
from orderwire.pipeline.source.frames.columns import ERROR, ROW_NUMBERS
from orderwire.pipeline.source.frames.lookups import SchemaLookups
from orderwire.pipeline.source.frames.narrowing import BatchNarrowing
from orderwire.pipeline.source.reading import Work

_RECORD_ID = pa.schema(map(kinds.METADATA.field, ("_topic", "_partition", "_offset")))


class TaskRows(RowMaker):
    """Decodes the records of one task, and looks up their schemas itself."""

    def __init__(self, decoding: Decoding, lookups: SchemaLookups, work: Work) -> None:
        self._lookups = lookups
        self._work = work
        super().__init__(
            replace(
                decoding,
                schemas=lookups.found.schemas,
                key_defaults=lookups.found.key_defaults,
                shared=work.shared >= work.topics,
                contexts=work.contexts,
            )
        )

    def prepared(self, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Turn the task's records into arguments for `pieces`."""
        needs_names = len(self._work.topics) > 1 and not self.decoding.shared
        shared = self._work.shared if needs_names else None
        return self.sliced(for_decoder(batches, shared, apart=self.decoding.depends_on_topic))

    def _attempt(self, records: pa.RecordBatch) -> list[pa.Table | RefusedRecords]:
        while True:
            pieces = super()._attempt(records)
            if not (missing := self.grouper.missing):
                return pieces
            self._lookups.look_up(missing, self._work.outage_s)
            missing.clear()


class FixedRows(TaskRows):
    """Makes rows with only the fields of `Decoding.kind`, whatever the decoder has added."""

    def tables(self, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.Table]:
        """Yield tables with the columns of `Decoding.schema` and `ERROR`.

        Each record has at least one row, and its rows follow each other in one table.
        """
        for records in self.prepared(batches):
            for group in in_groups(self.pieces(records)):
                tables = [
                    self._misfits(it) if isinstance(it, RefusedRecords) else it for it in group
                ]
                if len(tables := list(filter(len, tables))) > 1:
                    yield _in_log_order(pa.concat_tables(tables))
                else:
                    yield from tables

    def rows(self, decoded: DecodedRows) -> pa.Table:
        """Like `RowMaker.rows`, followed by `ERROR`."""
        fixed = self.decoding.kind
        problems = self.decoder.problems
        if conflict := kinds.conflict(fixed, self.decoder.kind, columns=True):
            raise UndecodableError(f"in the writer's schema, {conflict}")
        rows = super().rows(decoded)
        if (self.decoder.kind is fixed and not problems) or self.decoding.format.columns:
            return rows.append_column(ERROR, pa.nulls(len(rows), ERROR.type))
        narrowing = BatchNarrowing(fixed, decoded, self.decoder.writers)
        own = narrowing.columns(oversized=[row for row, why in problems.items() if not why])
        reasons = narrowing.errors()
        if problems:
            nulled = [problems.get(row) or None for row in range(len(rows))]
            reasons = pc.coalesce(pa.array(nulled, ERROR.type), reasons)
        metadata = rows.select(range(decoded.fields.num_columns - 1, rows.num_columns))
        raw = pc.if_else(narrowing.is_lossy, decoded.records["value"], metadata["_raw"])
        metadata = metadata.set_column(metadata.schema.get_field_index("_raw"), "_raw", raw)
        schema = self.decoding.schema(fixed).append(ERROR)
        return pa.table([*own, *metadata.columns, reasons], schema)

    def _refusal(self, record: pa.RecordBatch, error: Exception) -> RefusedRecords:
        if isinstance(error, UndecodableError):
            return RefusedRecords(record, [str(error)])
        return super()._refusal(record, error)

    def _misfits(self, refused: RefusedRecords) -> pa.Table:
        """Return rows without fields, with their records in `_raw`."""
        count = len(refused.reasons)
        fixed = self.decoding.kind
        records = with_names(refused.records.select(range(len(RECORD))), self._work.shared)
        for column in self.decoding.extra:
            if column not in kinds.NAME_COLUMNS:
                records = records.append_column(column, pa.nulls(count, column.type))
        own = {field.name: pa.nulls(count, field.type) for field in kinds.arrow_fields(fixed)}
        texts = [pa.nulls(count, pa.string())] * 2
        empty = DecodedRows(
            fields=pa.table(own | {"_raw": records["value"]}),
            records=records,
            types=texts,
            keys=texts if self.decoding.decodes_keys else [],
        )
        rows = with_metadata(self.decoding, fixed, empty, self.decoder.notes)
        return rows.append_column(ERROR, pa.array(refused.reasons, ERROR.type))


def _record_ids(rows: pa.Table) -> pa.Table:
    return rows.select(_RECORD_ID.names).cast(_RECORD_ID)


def _in_log_order(rows: pa.Table) -> pa.Table:
    keys = [(name, "ascending") for name in _RECORD_ID.names]
    return rows.take(pc.sort_indices(_record_ids(rows), keys))


def _with_row_numbers(rows: pa.Table) -> pa.Table:
    """Add `ROW_NUMBERS` to a table of `FixedRows`."""
    is_first = np.arange(len(rows)) == 0
    for column in _record_ids(rows).columns:
        is_first[1:] |= pc.not_equal(column[1:], column[:-1]).to_numpy()
    starts = np.flatnonzero(is_first)
    counts = np.diff(starts, append=len(rows))
    numbers = np.arange(len(rows)) - starts.repeat(counts), counts.repeat(counts)
    for field, values in zip(ROW_NUMBERS, numbers, strict=True):
        rows = rows.append_column(field, pa.array(values, field.type))
    return rows


@dataclass(frozen=True)
class Projection:
    """The columns that Spark expects."""

    schema: pa.Schema
    origins: tuple[str, ...]
    """For each, its name in the tables of `FixedRows`, or in `ROW_NUMBERS`."""

    def batches(self, rows: pa.Table) -> Iterator[pa.RecordBatch]:
        """Select the columns."""
        if not set(rows.column_names).issuperset(self.origins):
            rows = _with_row_numbers(rows)
        pairs = zip(self.origins, self.schema, strict=True)
        table = pa.table([rows[name].cast(field.type) for name, field in pairs], self.schema)
        for piece in sliced(table):
            yield from piece.combine_chunks().to_batches()
