"""Converts change events, on an executor, to the rows that they leave in the source table."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from decimal import Decimal
from functools import cached_property
from typing import Any, Literal

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base.parsing import UNREADABLE
from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.advice import NO_KEY
from orderwire.pipeline.decoding.encodings.columns import PayloadReader
from orderwire.pipeline.decoding.encodings.framing import Framing
from orderwire.pipeline.decoding.encodings.payloads import PayloadDecoder, SchemaGroup
from orderwire.pipeline.decoding.formats.base import DecodedRows, PayloadFormat
from orderwire.pipeline.decoding.formats.debezium import values
from orderwire.pipeline.decoding.formats.debezium.marks import (
    CHANGE,
    INEXACT,
    MOVED,
    OR_NULL,
    UNAVAILABLE,
    WHOLE_ROW,
    is_placeholder,
    lacks_placeholder,
)
from orderwire.pipeline.decoding.formats.debezium.values import (
    INVALID,
    ConnectField,
    Convert,
    InexactValueError,
)
from orderwire.pipeline.decoding.json_text import to_json, to_sorted_json
from orderwire.pipeline.decoding.kinds import Kind
from orderwire.pipeline.decoding.name_columns import header_arrays
from orderwire.pipeline.decoding.notes import NoteKind, Remark
from orderwire.pipeline.decoding.records import header_values, with_values
from orderwire.pipeline.decoding.source_columns import Sourced
from orderwire.pipeline.decoding.values import UndecodableError
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.log.arrow import UNREADABLE_HEADERS
from orderwire.records.schemas import Schema

_SHOWN_MAX = 80
_KEY_CHANGE = ("__debezium.newkey", "__debezium.oldkey")
"""The headers of its delete and its insert."""
_NULL = msgspec.Raw(b"null")
_RESERVED = (INEXACT.name, CHANGE.name)


class _Event(msgspec.Struct):
    """Debezium's envelope, or the `payload` and `schema` around one."""

    op: str | None = None
    before: msgspec.Raw = _NULL
    after: dict[str, Any] | None = None
    source: msgspec.Raw = msgspec.Raw()
    schema: msgspec.Raw = msgspec.Raw()
    payload: "_Event | msgspec.UnsetType | None" = msgspec.UNSET


class _Origin(msgspec.Struct, gc=False):
    """A part of an event's `source`."""

    connector: Any = None
    transaction: Any = msgspec.field(default=None, name="txId")
    lsn: Any = None
    ts_us: Any = None
    ts_ms: Any = None

    def time_us(self) -> int | None:
        """Return when the database made the change."""
        for value, unit in ((self.ts_us, 1), (self.ts_ms, 1_000)):
            if type(value) is int and 0 < value * unit < 2**63:
                return value * unit
        return None


class _Key(msgspec.Struct, forbid_unknown_fields=True):
    schema: msgspec.Raw
    payload: dict[str, Any]


_event_of = msgspec.json.Decoder(_Event, float_hook=Decimal).decode
_origin_of = msgspec.json.Decoder(_Origin).decode
_described_key = msgspec.json.Decoder(_Key, float_hook=Decimal).decode
_bare_key = msgspec.json.Decoder(dict[str, Any], float_hook=Decimal).decode


@dataclass(eq=False)
class _Layout:
    """One schema of keys or of events. JSON may have none."""

    schema: ConnectField | None
    declared: Kind
    parse: Callable[[bytes], Any] | None = None
    _key: dict[str, Convert] = field(default_factory=dict)

    def key(self, name: str, value: Any) -> Any:
        """Convert a field of a key."""
        if name not in self._key:
            described = (f for f in (self.schema.fields if self.schema else ()) if f.field == name)
            declared = values.declared_field(self.declared, name)
            self._key[name] = values.as_key(next(described, ConnectField("string")), declared)
        return None if value is None else self._key[name](value)

    @cached_property
    def fields(self) -> list[ConnectField]:
        assert self.schema
        (after,) = (each for each in self.schema.fields if each.field == "after")
        return after.fields

    @cached_property
    def columns(self) -> dict[str, values.ChangeColumn]:
        return {
            each.field: values.column_of(each, values.declared_field(self.declared, each.field))
            for each in self.fields
        }

    @cached_property
    def nullable(self) -> list[str]:
        """The fields that are null both if they are null and if they are left out."""
        if not self.schema:
            return [
                n for n, (_, each) in self.declared.fields.items() if lacks_placeholder(each, "")
            ]
        arrays = ((f.field, f.items.name) for f in self.fields if f.items)
        return [name for name, item in arrays if lacks_placeholder(self.columns[name].kind, item)]

    @cached_property
    def converts(self) -> dict[str, Convert | None]:
        """The converter of each field. Without a schema, `row` adds the fields as they appear."""
        return {name: each.convert for name, each in self.columns.items()} if self.schema else {}

    def row(self, after: dict[str, Any], *, complete: bool) -> dict[str, str]:
        """Convert a row in place, and return why values are missing from it."""
        marks = {}
        converts = self.converts
        if not self.schema and not after.keys() <= converts.keys():
            for name in after:
                converts[name] = values.as_plain_json(values.declared_field(self.declared, name))
        for name, value in after.items():
            if value is None:
                continue
            try:
                if not complete and is_placeholder(value):
                    after[name] = None
                    marks[name] = UNAVAILABLE
                elif convert := converts[name]:
                    after[name] = convert(value)
            except InexactValueError as error:
                after[name] = error.nearest
                marks[name] = error.reason
            except INVALID:
                raise UndecodableError(
                    f"$.{name}: {str(value)[:_SHOWN_MAX]} does not match the field's type"
                ) from None
        return marks

    def reader(self, rows: list[Any]) -> PayloadReader:
        """Return a reader whose payloads are indexes of converted rows, as text."""
        kind = kinds.struct_of((name, each.kind) for name, each in self.columns.items())

        def read(indexes: pa.Array, _: object) -> pa.Array:
            chosen = indexes.cast(pa.string()).cast(pa.int64()).to_pylist()
            return pa.array([rows[at] for at in chosen], kinds.arrow_type(kind))

        return PayloadReader(kind, read)


_Source = _Layout | str | None
"""How to read a key or a value: with an Avro schema, not at all for this reason, or as JSON."""


@dataclass
class _Batch:
    """The events of some records, by the index of the record."""

    rows: list[Any]
    payloads: list[bytes | None]
    """What the decoder receives: JSON, the index of a converted row, or null for a delete."""
    changes: list[tuple[Any, ...] | None]
    """The values of `CHANGE`."""
    times_us: list[int | None]
    key_columns: set[tuple[str, ...]] = field(default_factory=set)
    layouts: dict[_Layout | None, list[int]] = field(default_factory=lambda: defaultdict(list))
    marks: dict[int, dict[str, str]] = field(default_factory=dict)


@dataclass(kw_only=True)
class Debezium(PayloadFormat):
    """The row that each event leaves in the source table. A delete becomes a tombstone."""

    extra_columns = (INEXACT, CHANGE)
    is_change_feed = True

    _layouts: dict[bytes, _Layout] = field(default_factory=dict)
    """By the text of their schemas."""

    def __post_init__(self) -> None:
        if not self.key_framing and self.value_framing == "confluent":
            self.key_framing = "confluent"
        self.declared = kinds.declared_part(kinds.as_frozen(self.decoder.kind, frozen=False))

    def decode(self, records: pa.RecordBatch) -> DecodedRows | None:
        """See `PayloadFormat.decode`. Raises LakeError if an upsert is a truncation."""
        read_values, ids = self._sources(records, "value", self.value_framing)
        read_keys, _ = self._sources(records, "key", self.key_framing)
        if self.grouper.missing:
            return None
        count = len(records)
        moves = {at for name in _KEY_CHANGE for at in header_arrays(records, name)[0].to_pylist()}
        batch = _Batch([None] * count, [None] * count, [None] * count, [None] * count)
        keys: list[bytes | None] = [None] * count
        names: list[Any] = [None] * count
        unreadable = header_arrays(records, UNREADABLE_HEADERS)[0].to_pylist()
        reasons = dict.fromkeys(unreadable, "a header's name is not UTF-8")
        for at, (value, key) in enumerate(zip(read_values, read_keys, strict=True)):
            try:
                event, layout = self._event(*value)
                if event.op == "t" and not self.upsert:
                    raise UndecodableError("not a change of a row: the table was truncated")
                if event.op == "t":
                    raise _truncation(records.slice(at, 1).to_pylist()[0])
                keys[at] = self._key(*key, batch)
                names[at] = layout and layout.schema and layout.schema.name
                if at in reasons:
                    continue
                if layout:
                    origin = _origin(event)
                    batch.changes[at] = _change(event, origin, batch, moved=at in moves)
                    batch.times_us[at] = origin.time_us()
                if layout is None or event.op == "d":
                    batch.layouts[None].append(at)
                    if at in moves and (mark := _move(event.source)):
                        batch.marks[at] = {WHOLE_ROW: mark}
                else:
                    _add_row(batch, at, layout, event, moved=at in moves)
            except UndecodableError as error:
                reasons[at] = str(error)
        texts = (pa.array(each, pa.string()) for each in (keys, names, ids))
        return _changed(records, self.decoder, batch, reasons, *texts)

    def _sources(
        self, records: pa.RecordBatch, place: Literal["key", "value"], framing: Framing
    ) -> tuple[Iterator[tuple[_Source, bytes | None]], list[str | None]]:
        """Return the keys or values without framing and how to read each, and their schema ids."""
        grouper = self.grouper
        payloads: list[bytes | None] = records[place].to_pylist()
        sources: list[_Source] = [None] * len(records)
        # A grouper passes text through, and its own readers lack Connect's names of types.
        schemas = {
            repr(r): (s, r.text) for r, s in grouper.schemas.items() if isinstance(s, Schema)
        }
        ids = {r: repr(r) if isinstance(s, Schema) else s for r, s in grouper.schemas.items()}
        labels: list[str | None] = [None] * len(records)
        by_id = replace(grouper, schemas=ids)  # which shares `missing`
        in_headers = dict(header_values(records, f"__{place}_schema_id"))
        for group in by_id.groups(records[place], place, framing, {}, in_headers):
            if isinstance(name := group.reader, str):
                schema, label = schemas.get(name, (None, ""))
                source = self._avro(schema) if schema else name
                for at in group.rows.tolist():
                    sources[at] = source
                    payloads[at] = (payloads[at] or b"")[group.skip :]
                    labels[at] = label or None
        return zip(sources, payloads, strict=True), labels

    def _avro(self, schema: Schema) -> _Layout | str:
        if schema.encoding != "avro":
            return f"format debezium reads JSON and Avro, but the schema is {schema.encoding}"
        from orderwire.pipeline.decoding.formats.debezium.avro import connect_schema

        if schema.definition not in self._layouts:
            try:
                described, parse = connect_schema(schema.definition)
            except UndecodableError as error:
                return str(error)
            self._layouts[schema.definition] = _Layout(described, self.declared, parse)
        return self._layouts[schema.definition]

    def _json(self, schema: msgspec.Raw) -> _Layout:
        text = bytes(schema)
        if (layout := self._layouts.get(text)) is None:
            described = msgspec.json.decode(text or b"null", type=ConnectField | None)
            layout = self._layouts[text] = _Layout(described, self.declared)
        return layout

    def _event(self, source: _Source, payload: bytes | None) -> tuple[_Event, _Layout | None]:
        """Parse a value. A tombstone has no layout."""
        if payload is None:
            return _Event("d"), None
        if isinstance(source, str):
            raise UndecodableError(source)
        if source and source.parse:
            record = source.parse(payload)
            fields = record if isinstance(record, dict) else {}
            before = fields.get("before") or _NULL
            event = _Event(
                fields.get("op"), before, fields.get("after"), fields.get("source", _NULL)
            )
        else:
            try:
                event = _event_of(payload)
                source = self._json(event.schema)
            except UNREADABLE as error:
                framed = payload.startswith(b"\0") and not self.value_framing
                hint = "; for Avro, pass --schema-registry or --schema-file" if framed else ""
                raise UndecodableError(f"not a change event: {error}{hint}") from None
            if event.payload is None and event.schema:  # how older converters write a tombstone
                return _Event("d"), None
            event = event.payload or event
        op = event.op
        if op in ("d", "t") or (op in ("c", "r", "u") and isinstance(event.after, dict)):
            return event, source
        if op is None:
            raise UndecodableError(
                "not a change event: it has no field op, like heartbeats, schema changes, "
                "transaction markers and flattened rows"
            )
        raise UndecodableError(
            f"not a change of a row: op is {str(op)[:_SHOWN_MAX]!r}, without after"
        )

    def _json_key(self, payload: bytes) -> tuple[_Layout, dict[str, Any] | None]:
        if b'"payload"' in payload:
            try:
                described = _described_key(payload)
                return self._json(described.schema), described.payload
            except UNREADABLE:
                pass  # a column has this name
        try:
            return self._json(_NULL), _bare_key(payload)
        except UNREADABLE:
            return self._json(_NULL), None

    def _key(self, source: _Source, payload: bytes | None, batch: _Batch) -> bytes | None:
        """Return the key as JSON; None if only its bytes identify it."""
        if payload is None:
            raise UndecodableError(NO_KEY)
        if isinstance(source, str):
            raise UndecodableError(f"the key: {source}; see --key-schema-file")
        if source and source.parse:
            key = source.parse(payload)
        else:
            source, key = self._json_key(payload)
        if not isinstance(key, dict):
            return None
        batch.key_columns.add(tuple(key))
        if any(map(is_placeholder, key.values())):
            raise UndecodableError("the key has a placeholder instead of a value")
        try:
            return to_sorted_json({name: source.key(name, value) for name, value in key.items()})
        except INVALID:
            raise UndecodableError("the key does not match its schema or declared type") from None


def _add_row(batch: _Batch, at: int, layout: _Layout, event: _Event, *, moved: bool) -> None:
    op = event.op
    after = event.after or {}
    for name in _RESERVED:
        if name in after:
            raise UndecodableError(f"the column name {name} is reserved; exclude or rename it")
    try:
        marks = layout.row(after, complete=op == "r")
        if layout.nullable and (moved or (op == "u" and event.before == _NULL)):
            nulls = (name for name in layout.nullable if after.get(name, 0) is None)
            marks = dict.fromkeys(nulls, UNAVAILABLE + OR_NULL) | marks
    except INVALID as error:
        raise UndecodableError(f"the schema has no valid field after: {error!r}") from None
    if marks:
        # An insert has placeholders only if it is the second half of a key change.
        mark = (op == "c" and _move(event.source)) or UNAVAILABLE
        batch.marks[at] = {name: why.replace(UNAVAILABLE, mark) for name, why in marks.items()}
    batch.payloads[at] = b"%d" % at if layout.schema else to_json(after)
    batch.rows[at] = after
    batch.layouts[layout].append(at)


def _origin(event: _Event) -> _Origin:
    source: Any = event.source  # already decoded if it is Avro
    try:
        if isinstance(source, msgspec.Raw):
            return _origin_of(source)
        return msgspec.convert(source, _Origin)
    except UNREADABLE:
        return _Origin()


def _change(event: _Event, origin: _Origin, batch: _Batch, *, moved: bool) -> tuple[Any, ...]:
    """Return the value of `CHANGE`."""
    position = origin.lsn if type(origin.lsn) is int and 0 <= origin.lsn < 2**63 else None
    if origin.transaction is not None:
        return event.op, str(origin.transaction), position, False
    # Without a `source`, any events may share a transaction. But PostgreSQL cannot identify a row
    # by a deferrable key, so a delete that has only the key rules one out.
    is_possible = not origin.connector and (event.op != "d" or moved or _has_old_row(event, batch))
    return event.op, "" if is_possible else None, position, False


def _has_old_row(event: _Event, batch: _Batch) -> bool:
    with suppress(*UNREADABLE, *INVALID):
        before = _bare_key(event.before) if isinstance(event.before, msgspec.Raw) else event.before
        return any(before[name] for name in set(before).difference(*batch.key_columns))
    return False


def _move(source: Any) -> str | None:
    """Return the mark that both events of a key change share, if they come from PostgreSQL."""
    with suppress(*UNREADABLE, *INVALID):
        about = msgspec.json.decode(source) if isinstance(source, msgspec.Raw) else source
        return f"{MOVED}{about.get('name')}/{int(about['lsn'])}"
    return None


def _truncation(record: dict[str, Any]) -> LakeError:
    after = to_json({record["topic"]: {"0": record["offset"] + 1}}).decode()
    return LakeError(
        f"the source table was truncated ({record['topic']}/{record['partition']} at offset "
        f"{record['offset']}), which a mirror cannot apply, so this table is outdated. Take a new "
        "snapshot into a new topic and table; or, if the topic has one partition, ingest into a "
        f"new table with --starting-offsets '{after}'"
    )


def _changed(
    records: pa.RecordBatch,
    decoder: PayloadDecoder,
    batch: _Batch,
    reasons: dict[int, str],
    keys: pa.Array,
    *types: pa.Array,
) -> DecodedRows:
    """Fit the rows into the table's columns, which they may widen."""
    groups = [
        SchemaGroup(
            each.reader(batch.rows) if each and each.schema else PayloadReader(kinds.EMPTY),
            np.array(at),
        )
        for each, at in batch.layouts.items()
    ]
    decoder.inference.has_placeholders = False
    fields, rejected = decoder.decode_groups(pa.array(batch.payloads, pa.binary()), groups)
    reasons |= rejected
    columns = {name.lower(): column for name, (column, _) in decoder.kind.fields.items()}
    columns |= {name: column for name, (column, _) in decoder.kind.fields.items()}
    notes = Counter(
        Remark(NoteKind.KEYED_BY, to_json(sorted(each)).decode()) for each in batch.key_columns
    )
    notes[Remark(NoteKind.KEYLESS)] = sum(reason == NO_KEY for reason in reasons.values())
    for layout, listed in ((each, at) for each, at in batch.layouts.items() if each):
        notes[Remark(NoteKind.SCHEMALESS)] += 0 if layout.schema else len(listed)
        present = {columns.get(name, columns.get(name.lower())) for name in layout.converts}
        notes.update(Remark(NoteKind.ABSENT, each) for each in {*columns.values()} - present)
    columns[WHOLE_ROW] = WHOLE_ROW
    marks: list[Any] = [None] * len(records)
    altered = np.zeros(len(records), bool)
    for at, found in batch.marks.items():
        named = ((columns.get(name, columns.get(name.lower())), why) for name, why in found.items())
        if at not in reasons and (known := [each for each in named if each[0] is not None]):
            marks[at] = known
            unavailable = sum(why.startswith(UNAVAILABLE) for _, why in known)
            notes[Remark(NoteKind.INCOMPLETE)] += unavailable > 0
            altered[at] = unavailable < len(known)
    notes[Remark(NoteKind.ALTERED)] = int(altered.sum())
    kept = np.delete(np.arange(len(records)), list(reasons))
    lossy = fields["_raw"].is_valid().to_numpy() | altered[kept]
    raw = records["value"].take(pa.array(kept, mask=~lossy))
    deleted = np.zeros(len(records), bool)
    deleted[batch.layouts.get(None, [])] = True
    events = pc.if_else(deleted, None, records["value"])
    records = with_values(records, events).append_column(INEXACT, pa.array(marks, INEXACT.type))
    rows = DecodedRows(
        fields=fields.set_column(fields.num_columns - 1, "_raw", raw),
        records=records.append_column(CHANGE, pa.array(batch.changes, CHANGE.type)),
        types=[*types],
        keys=[keys, pa.nulls(len(records))],
        sourced=Sourced([pa.array(batch.times_us, pa.int64()).take(kept)]),
        notes=+notes,
    )
    return rows.refusing(reasons)
