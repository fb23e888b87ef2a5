"""Payloads with their writers' schemas to the columns of a table, whose types may differ."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import product
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base.timestamps import EPOCH_MICROSECONDS
from orderwire.pipeline.decoding import advice, evolution, kinds, unexpected, versions
from orderwire.pipeline.decoding.conversion import ColumnPath, InexactError, converted, plain
from orderwire.pipeline.decoding.decoder import PIECES, RecordDecoder, by_row, stored_column
from orderwire.pipeline.decoding.encodings.columns import PayloadReader, ValueRows
from orderwire.pipeline.decoding.encodings.readers import reader_of
from orderwire.pipeline.decoding.inference import screening
from orderwire.pipeline.decoding.inference.places import Places
from orderwire.pipeline.decoding.json_text import to_json
from orderwire.pipeline.decoding.kinds import Kind, Notation
from orderwire.pipeline.decoding.notes import NoteKind, Remark
from orderwire.pipeline.decoding.text_values import normalized
from orderwire.pipeline.decoding.values import UndecodableError
from orderwire.pipeline.errors import OptionError
from orderwire.records.schemas import Schema, SchemaError
from orderwire.records.schemas.fields import Fit

_REASON_MAX = 200
TYPES_ADVICE = "supply the publisher's .msg or .idl files with --types"
TEXT = PayloadReader(kinds.EMPTY, note=" (read as text)")
"""Reads each payload as plain text."""


class SchemaGroup(NamedTuple):
    """The records of a batch that share a schema."""

    reader: PayloadReader | str
    """Or the reason why they cannot be decoded."""
    rows: np.ndarray
    """Their indexes, ascending."""
    skip: int = 0
    """The length of the framing before each payload."""


class PayloadDecoder(RecordDecoder):
    """Also reads binary encodings, and evolves `kind` with writers' schemas."""

    def __init__(self, kind: Kind, *, declared_only: bool = False) -> None:
        super().__init__(kind, declared_only=declared_only)
        self.inexact: set[tuple[ColumnPath, str]] = set()
        """The columns that were loosened for a writer's value, with the types that they had."""
        self._places = Places.counted(first=0, count=0)
        self._problems: dict[int, str] = {}
        """Like `problems`, by the indexes of the values that `decode_groups` is decoding."""

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """If the block raises, forget the types and the notes of the records that it decoded."""
        kind = self.kind
        before = self.notes.copy(), self.writers.copy(), self.inexact.copy()
        try:
            yield
        except Exception:
            self.notes, self.writers, self.inexact = before
            if self.kind is not kind:
                self._use(kind)
            raise

    def decode_groups(
        self, values: pa.Array, groups: Sequence[SchemaGroup], places: Places | None = None
    ) -> tuple[pa.Table, dict[int, str]]:
        """Like `decode`, for values that the groups divide among them."""
        for reader, _, _ in groups:
            if isinstance(reader, PayloadReader):
                self.declare(reader.kind, text=reader.read is None, is_ros=reader.is_ros)
        earlier_notes = self.notes
        self._places = places or self._next_places(len(values))
        while True:
            before = self.kind
            self.notes = earlier_notes.copy()
            pieces: list[tuple[pa.Table, np.ndarray]] = []
            reasons: dict[int, str] = {}
            self._problems = {}
            for group in groups:
                pieces += self._group(values, group, reasons)
            if self.kind is before or _is_only_text(groups):
                break
        table = pa.concat_tables([self._schema.empty_table(), *(piece for piece, _ in pieces)])
        accepted = np.concatenate([np.arange(0), *(rows for _, rows in pieces)])
        if len(pieces) > 1:
            order = accepted.argsort()
            table = table.take(order)
            accepted = accepted[order]
        self.problems = by_row(self._problems, accepted)
        advice.note_text_columns(table, self.kind, self.notes)
        return table, reasons

    def conform(self, records: pa.Array, kind: Kind, raw: pa.Array) -> pa.Table:
        """Like `decode`, for structs of a fixed type. Raises OptionError unless all of them fit."""
        self.declare(kind, text=False)
        try:
            fields = _fields(records, kinds.respelled(kind, self.kind), self.kind)
        except (pa.ArrowException, ValueError, OverflowError):
            problem = kinds.conflict(kind, self.kind, columns=False)
            raise OptionError(f"in this table, {problem}; ingest into a new table") from None
        return pa.table([*fields, raw], self._schema)

    def _group(
        self, values: pa.Array, group: SchemaGroup, reasons: dict[int, str]
    ) -> Iterator[tuple[pa.Table, np.ndarray]]:
        reader, rows, skip = group
        if isinstance(reader, str):
            reasons.update(dict.fromkeys(rows.tolist(), reader))
            return
        whole = values if len(rows) == len(values) else values.take(rows)
        payloads = pc.binary_replace_slice(whole, 0, skip, b"") if skip else whole
        if reader.read is None:
            notation = self.kind.notation
            kept = rows
            if notation and (notation.charset or notation.csv_fields) and not reader.schema_id:
                payloads, readable = _normalized(payloads, notation, rows, reasons)
                whole = whole.filter(readable)
                kept = rows[readable]
            words = not (reader.schema_id or reader.kind.fields or reader.note)
            yield self._from_json(payloads, whole, kept, reasons, text=reader is TEXT, words=words)
            if reader.note:
                reasons.update(
                    {row: reasons[row] + reader.note for row in reasons.keys() & rows.tolist()}
                )
            return
        found = ValueRows(np.arange(len(rows)), np.zeros(len(rows), bool))
        own = reader.kind
        written = evolution.SchemaType(own, text=False, is_ros=reader.is_ros).keyed_for(self.kind)
        try:
            records = reader.read(payloads, found)
            if (aligned := evolution.aligned(written, self.kind)) != written:
                records = converted(records, written, aligned, ())
                own = written = aligned
        except ImportError:
            raise
        except Exception as error:  # the libraries raise many kinds for corrupt input
            if isinstance(error, InexactError) and self._loosen(*error.args):
                return  # `decode_groups` starts again
            if definitions := reader.definitions:
                for schema, chosen in _by_definition(payloads, rows, definitions, reasons).items():
                    other = reader_of(schema)
                    self.declare(other.kind, text=False, is_ros=True)
                    yield from self._group(
                        values, SchemaGroup(other, np.array(chosen), skip), reasons
                    )
                return
            if len(rows) == 1:
                if isinstance(error, MemoryError):  # a corrupt length causes one too
                    unexpected.check_spare_memory()
                reasons[int(rows[0])] = _reason(error)
                return
            for part in np.array_split(rows, min(PIECES, len(rows))):
                yield from self._group(values, SchemaGroup(reader, part, skip), reasons)
            return
        if not self._declared_only and kinds.exceeds(written, self.kind):
            found.lossy[:] = True
            self._problems |= dict.fromkeys(rows.tolist(), "")
            self.notes.update(map(advice.oversized, self._places.take(rows).topics()))
        try:
            fields = _fields(records, written, self.kind)
        except (pa.ArrowException, ValueError, OverflowError):
            # The rules for JSON decide whether a value fits, widens its column or is rejected.
            shared = versions.with_strays_hidden(own)  # JSON cannot name a stray column
            found.lossy[:] |= shared != own
            texts = [to_json(plain(each, shared)) for each in records.to_pylist()]
            yield self._from_json(pa.array(texts, pa.binary()), whole, rows, reasons, found.lossy)
        else:
            if self._has_strays:
                for column, count in screening.counted(fields, self.kind):
                    self.notes[Remark(NoteKind.STRAY, column)] += count
            yield pa.table([*fields, pc.if_else(found.lossy, whole, None)], self._schema), rows

    def _loosen(self, column: ColumnPath, name: str) -> bool:
        kind = evolution.loosened(self.kind, column, name)
        changed = kind != self.kind
        if changed:
            self.inexact.add((column, name))
            self._use(kind)
        return changed

    def _from_json(
        self,
        texts: pa.Array,
        whole: pa.Array,
        rows: np.ndarray,
        reasons: dict[int, str],
        lossy: np.ndarray | None = None,
        *,
        text: bool = False,
        words: bool = False,
    ) -> tuple[pa.Table, np.ndarray]:
        table, rejected = self.decode(texts, text=text, words=words, places=self._places.take(rows))
        reasons.update({int(rows[at]): reason for at, reason in rejected.items()})
        kept = np.delete(np.arange(len(rows)), list(rejected))
        self._problems |= {int(rows[kept[at]]): why for at, why in self.problems.items()}
        if texts is not whole:
            keep = table["_raw"].is_valid()
            keep = keep if lossy is None else pc.or_(keep, lossy[kept])
            raw = pc.if_else(keep, whole.take(kept), None)
            table = table.set_column(table.num_columns - 1, "_raw", raw)
        return table, rows[kept]


def _is_only_text(groups: Sequence[SchemaGroup]) -> bool:
    """Return whether the groups have a single reader, and its payloads are JSON.

    If so, `RecordDecoder.decode` has already given all rows the final type.
    """
    readers = [group.reader for group in groups if isinstance(group.reader, PayloadReader)]
    return len(readers) == 1 and readers[0].read is None


def _by_definition(
    payloads: pa.Array, rows: np.ndarray, definitions: Sequence[Schema], reasons: dict[int, str]
) -> dict[Schema, list[int]]:
    """Give each row to the first definition that fits it best, or add its reason."""
    chosen: dict[Schema, list[int]] = {}
    for row, payload in zip(rows.tolist(), payloads.to_pylist(), strict=True):
        errors = []
        for fit, schema in product((Fit.EXACT, Fit.ESTIMATED), definitions):
            try:
                schema.reader()(payload, fit)
            except SchemaError as error:
                errors.append(error)
            else:
                chosen.setdefault(schema, []).append(row)
                break
        else:
            reasons[row] = f"{_reason(errors[0])}; {TYPES_ADVICE}"
    return chosen


def _normalized(
    payloads: pa.Array, notation: Notation, rows: np.ndarray, reasons: dict[int, str]
) -> tuple[pa.Array, np.ndarray]:
    """Return the readable payloads as UTF-8, and a mask of them. Add the others' reasons."""
    texts = []
    readable = np.ones(len(rows), bool)
    for at, payload in enumerate(payloads.to_pylist()):
        try:
            texts.append(None if payload is None else normalized(payload, notation))
        except UndecodableError as error:
            reasons[int(rows[at])] = str(error)
            readable[at] = False
    return pa.array(texts, pa.binary()), readable


def _reason(error: Exception) -> str:
    if isinstance(error, InexactError):
        column = ".".join(error.args[0])
        return f"$.{column}: the time does not fit the column's unit; declare it long"
    if isinstance(error, MemoryError):
        return "decoding the payload needs more memory than the task has"
    why = f"{type(error).__name__}: {error}"[:_REASON_MAX]
    return f"the payload does not match its schema ({why})"


def _fields(records: pa.Array, written: Kind, wanted: Kind) -> list[pa.Array]:
    children = dict(zip(written.fields, records.flatten(), strict=True))
    return [
        _conformed(children[name], written.fields[name][1], kind)
        if name in children
        else pa.nulls(len(records), stored)
        for name, (_, kind) in wanted.fields.items()
        if (stored := kinds.arrow_type(kind)) is not None
    ]


def _conformed(values: pa.Array, written: Kind, wanted: Kind) -> pa.Array:
    """Convert a writer's values to a column's type. Raises ValueError unless that is exact."""
    stored = kinds.arrow_type(wanted)
    mask = values.is_null() if values.null_count else None
    if wanted.name == "json" and written.name != "json":
        return converted(values, written, wanted, ())
    if written.name != wanted.name:
        if wanted.encoding in EPOCH_MICROSECONDS and pa.types.is_integer(values.type):
            return stored_column(values.cast(pa.int64()), wanted, np.zeros(len(values), bool))
        if not kinds.casts(written, wanted):
            raise ValueError
        if wanted.name == "decimal":
            values = values.cast(pa.decimal128(kinds.DECIMAL_DIGITS, 0))
    if written.fields:
        children = _fields(values, written, wanted)
        return pa.StructArray.from_arrays(children, fields=kinds.arrow_fields(wanted), mask=mask)
    if not written.element or not wanted.element:
        return values.cast(stored)
    if written.name == "map":
        items = _conformed(values.items, written.element, wanted.element)
        return pa.MapArray.from_arrays(values.offsets, values.keys, items, stored, mask=mask)
    items = _conformed(values.values, written.element, wanted.element)
    return pa.ListArray.from_arrays(values.offsets, items, stored, mask=mask)
