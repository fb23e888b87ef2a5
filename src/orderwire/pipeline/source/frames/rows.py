"""What an executor runs: the decoder's tables to batches with a DataFrame's fixed columns.

The decoder adds a column for each new field and for each stray value, as it does in an ingest. A
DataFrame cannot gain columns, so a row with such a value keeps its record in `_raw` instead.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.formats.base import Refused, Rows
from orderwire.pipeline.decoding.plan import Decoding
from orderwire.pipeline.decoding.records import RECORD
from orderwire.pipeline.decoding.rows import RowMaker
from orderwire.pipeline.errors import PipelineError
from orderwire.pipeline.log.arrow import sliced
from orderwire.pipeline.source.frames.columns import ERROR
from orderwire.pipeline.source.frames.lookups import Lookups

_NOTHING, _OTHER_FIELD = 0, 1
"""What a row has lost. Higher numbers are values that do not fit."""


class _TypeChangeError(PipelineError):
    """A writer's schema has changed the meaning of a column, such as its unit of time."""


class _FixedRowMaker(RowMaker):
    """Makes rows with only the fields of `Decoding.kind`, whatever the decoder has added."""

    def rows(self, decoded: Rows) -> pa.Table:
        """Like `RowMaker.rows`, followed by `ERROR`. Raises _TypeChangeError."""
        fixed = self.decoding.kind
        if problem := kinds.conflict(fixed, self.decoder.kind, columns=True):
            raise _TypeChangeError(f"in the writer's schema, {problem}")
        rows = super().rows(decoded)
        if self.decoder.kind is fixed or self.decoding.format.columns is not None:
            return rows.append_column(ERROR, pa.nulls(len(rows), ERROR.type))
        fields = decoded.fields
        metadata = rows.select(range(fields.num_columns - 1, rows.num_columns))
        narrowing, losses = _Narrowing(), np.full(len(rows), _NOTHING)
        own = narrowing.record(fields.drop_columns("_raw"), kinds.arrow_fields(fixed), losses)
        raw = pc.if_else(losses != _NOTHING, decoded.records["value"], metadata["_raw"])
        metadata = metadata.set_column(metadata.schema.get_field_index("_raw"), "_raw", raw)
        reasons = pa.array(narrowing.reasons, ERROR.type).take(losses)
        schema = self.decoding.schema(fixed).append(ERROR)
        return pa.table([*own, *metadata.columns, reasons], schema)

    def misfits(self, refused: Refused) -> pa.Table:
        """Return rows without fields, with their records in `_raw`."""
        records, count = refused.records.select(range(len(RECORD))), len(refused.reasons)
        for column in self.decoding.extra:
            if column not in kinds.NAME_COLUMNS:
                records = records.append_column(column, pa.nulls(count, column.type))
        own = {f.name: pa.nulls(count, f.type) for f in kinds.arrow_fields(self.decoder.kind)}
        texts = [pa.nulls(count, pa.string())] * 2
        empty = Rows(
            fields=pa.table(own | {"_raw": records["value"]}),
            records=records,
            types=texts,
            keys=texts if self.decoding.decodes_keys else [],
            has_schema=False,
        )
        rows = self.rows(empty)
        return rows.set_column(rows.num_columns - 1, ERROR, pa.array(refused.reasons, ERROR.type))


class _Narrowing:
    """Removes columns and nested fields. `losses` has an index of `reasons` for each row."""

    def __init__(self) -> None:
        self.reasons: list[str | None] = [None, None]
        """A field that the schema leaves out is no error."""

    def record(
        self, fields: pa.Table, wanted: list[pa.Field], losses: np.ndarray
    ) -> list[pa.Array]:
        """Return the wanted columns of whole records."""
        columns = [each.combine_chunks() for each in fields.columns]
        chosen = self._chosen(fields.schema, columns, wanted, losses, "$")
        has_fields = np.zeros(len(losses), bool)
        for field, values in zip(fields.schema, columns, strict=True):
            if field in wanted or kinds.field_name(field) not in (kinds.VALUE, kinds.VALUE_TEXT):
                has_fields |= _is_valid(values)
        bare = self._index("the record is a single value, and the schema has no column for it")
        losses[(losses == _OTHER_FIELD) & ~has_fields] = bare
        return chosen

    def _index(self, reason: str) -> int:
        self.reasons.append(reason)
        return len(self.reasons) - 1

    def _chosen(
        self,
        fields: Iterable[pa.Field],
        columns: list[pa.Array],
        wanted: list[pa.Field],
        losses: np.ndarray,
        path: str,
    ) -> list[pa.Array]:
        kept, names = (
            dict.fromkeys(field.name for field in wanted),
            {*map(kinds.field_name, wanted)},
        )
        for field, values in zip(fields, columns, strict=True):
            if field.name in kept:
                kept[field.name] = values
                continue
            loss = _OTHER_FIELD
            if (name := kinds.field_name(field)) in names:
                loss = self._index(f"{path}.{name}: the value has another type than its column")
            np.maximum(losses, loss * _is_valid(values), out=losses)
        return [self._narrowed(kept[f.name], f.type, losses, f"{path}.{f.name}") for f in wanted]

    def _narrowed(
        self, values: pa.Array, wanted: pa.DataType, losses: np.ndarray, path: str
    ) -> pa.Array:
        if values.type == wanted:
            return values
        if pa.types.is_struct(wanted):
            children = self._chosen(values.type, values.flatten(), list(wanted), losses, path)
            return pa.StructArray.from_arrays(children, fields=list(wanted), mask=values.is_null())
        values = pa.concat_arrays([values])  # a slice's offsets cannot be combined with a mask
        offsets, mask, inside = (
            values.offsets,
            values.is_null(),
            np.full(len(values.values), _NOTHING),
        )
        if pa.types.is_map(wanted):
            items = self._narrowed(values.items, wanted.item_type, inside, f"{path}[]")
            narrowed = pa.MapArray.from_arrays(offsets, values.keys, items, wanted, mask=mask)
        else:
            items = self._narrowed(values.values, wanted.value_type, inside, f"{path}[]")
            narrowed = pa.ListArray.from_arrays(offsets, items, wanted, mask=mask)
        lossy = np.flatnonzero(inside)
        np.maximum.at(losses, np.searchsorted(offsets, lossy, "right") - 1, inside[lossy])
        return narrowed


def _is_valid(values: pa.Array) -> np.ndarray:
    valid: np.ndarray = values.is_valid().to_numpy(zero_copy_only=False)
    return valid


class FixedRows:
    """Decodes one topic's records. Each has at least one row, and the rows are in offset order."""

    def __init__(self, decoding: Decoding, lookups: Lookups) -> None:
        self._maker, self._lookups = _FixedRowMaker(decoding), lookups

    def tables(self, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.Table]:
        """Yield tables with the columns of `Decoding.schema` and `ERROR`."""
        for records in self._maker.sliced(batches):
            tables = [each for each in self._decode(records) if len(each)]
            if len(tables) > 1:
                yield pa.concat_tables(tables).sort_by("_offset")
            else:
                yield from tables

    def _decode(self, records: pa.RecordBatch) -> list[pa.Table]:
        try:
            pieces = self._lookups.decode(self._maker, records)
        except _TypeChangeError as error:
            self._maker = _FixedRowMaker(self._maker.decoding)
            if (half := len(records) // 2) > 0:
                return self._decode(records.slice(0, half)) + self._decode(records.slice(half))
            pieces = [Refused(records, [str(error)])]
        return [self._maker.misfits(each) if isinstance(each, Refused) else each for each in pieces]


@dataclass(frozen=True)
class Projection:
    """The columns that Spark expects."""

    schema: pa.Schema
    origins: tuple[str, ...]
    """For each, its name in the tables of `FixedRows`."""

    def batches(self, rows: pa.Table) -> Iterator[pa.RecordBatch]:
        """Select the columns."""
        pairs = zip(self.origins, self.schema, strict=True)
        table = pa.table([rows[name].cast(field.type) for name, field in pairs], self.schema)
        for piece in sliced(table):
            yield from piece.combine_chunks().to_batches()
