"""Decodes JSON in batches: with Arrow's parser where it is exact, and otherwise with `values`."""

import re
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.json

from orderwire.base.timestamps import EPOCH_MICROSECONDS
from orderwire.pipeline.decoding import column_limit, kinds, unexpected
from orderwire.pipeline.decoding.advice import oversized
from orderwire.pipeline.decoding.evolution import SchemaType, with_writer
from orderwire.pipeline.decoding.inference import bare_payloads, screening
from orderwire.pipeline.decoding.inference.layouts import count_new_fields
from orderwire.pipeline.decoding.inference.places import Places
from orderwire.pipeline.decoding.inference.rules import Inference, is_placeholder
from orderwire.pipeline.decoding.kinds import (
    DECIMAL_DIGITS,
    SCALARS,
    VALUE_TEXT,
    Kind,
    arrow_fields,
    field_count,
    of_value,
    struct_of,
    widen,
)
from orderwire.pipeline.decoding.local_times import to_utc
from orderwire.pipeline.decoding.notes import NoteKind, Notes, Remark
from orderwire.pipeline.decoding.numbers import joined_lines, rounded_records
from orderwire.pipeline.decoding.text_values import parse_text
from orderwire.pipeline.decoding.time_zones import zone_of_key
from orderwire.pipeline.decoding.values import (
    ARRAY_CELLS_MAX,
    Converter,
    NewFields,
    UndecodableError,
    parse,
    parse_leniently,
)
from orderwire.records.names import split_key

PIECES = 8
_BULK_ROWS_MIN = 64
_NARROW_FIELDS = 16
"""Arrays of objects with up to this many fields take a small multiple of their text's memory."""
_ELEMENT = r"[\[,]\s*(\{|null)"
"""Finds each object or null in an array."""
_UNTYPED = kinds.UNKNOWN, kinds.ONLY_STRAYS
_PLAIN_NAME = re.compile(r"\w+", re.ASCII)
_PARSED_AS = {
    **{name: SCALARS[name] for name in ("boolean", "byte", "short", "int", "long", "double")},
    **dict.fromkeys(("string", "date", "timestamp", "timestamp_ntz"), pa.string()),
    "float": pa.float64(),
}


class TooManyCellsError(Exception):
    """The arrays of several records exceed `ARRAY_CELLS_MAX`. Decode fewer of them at once."""


class _Batch(NamedTuple):
    """Some of the values of a call to `RecordDecoder.decode`, with its arguments."""

    values: pa.Array
    places: Places
    indexes: np.ndarray
    """Their positions in `all_values`, which are also the keys of the next two."""
    reasons: dict[int, str]
    problems: dict[int, str]
    """All parts add to these two."""
    text: bool
    words: bool
    all_values: pa.Array

    def part(self, rows: np.ndarray | slice) -> "_Batch":
        values = self.values[rows] if isinstance(rows, slice) else self.values.take(rows)
        return self._replace(
            values=values, places=self.places.take(rows), indexes=self.indexes[rows]
        )


class RecordDecoder:
    """Decodes record values, and extends `kind` with the fields of those that it accepts."""

    def __init__(self, kind: Kind, *, declared_only: bool = False) -> None:
        self._declared_only = declared_only
        self.writers: list[SchemaType] = []
        """The writers' types that were declared, in order."""
        self.notes = Notes()
        """What the driver should warn about; see `advice`."""
        self.problems: dict[int, str] = {}
        """The rows of the last result that lack a value, and why. No reason means no room."""
        self.inference = Inference(starts_double=kind.frozen, ignores_new=declared_only)
        self._counted = 0
        """The values that have been given a default place so far."""
        self._use(kind)

    def declare(self, kind: Kind, *, text: bool = True, is_ros: bool = False) -> None:
        """Add the fields of a writer's schema, whose values are JSON if `text`."""
        if kind.fields:
            if (writer := SchemaType(kind, text, is_ros)) not in self.writers:
                self.writers.append(writer)
            evolved = with_writer(self.kind, writer, declared_only=self._declared_only)
            if evolved != self.kind:
                self._use(evolved)

    def decode(
        self,
        values: pa.Array,
        *,
        text: bool = False,
        words: bool = True,
        places: Places | None = None,
    ) -> tuple[pa.Table, dict[int, str]]:
        """Return the fields and `_raw` of the accepted values, and a reason per rejected index.

        Args:
            values: The payloads.
            text: Each value is plain text for the field `VALUE`, instead of JSON.
            words: Plain text such as `Online` is accepted among the JSON.
            places: By default, the values follow those of the last call.

        Raises:
            TooManyCellsError: The rows could take too much memory.
        """
        earlier_notes = self.notes
        places = places or self._next_places(len(values))
        self._check_cells(values)
        while True:
            before = self.kind
            self.notes = earlier_notes.copy()
            batch = _Batch(values, places, np.arange(len(values)), {}, {}, text, words, values)
            rows = self._singly(batch) if text else self._screened(batch)
            if self.kind is before:
                self.problems = by_row(batch.problems, np.delete(batch.indexes, [*batch.reasons]))
                return rows, batch.reasons

    def _next_places(self, count: int) -> Places:
        self._counted += count
        return Places.counted(self._counted - count, count)

    def _use(self, kind: Kind) -> None:
        self._convert_as(kind)
        self._schema = pa.schema([*arrow_fields(kind), ("_raw", pa.binary())])
        self._configure_parser()
        parts = list(_parts(kind))
        self._array_width = max((field_count(each) for each in parts if each.element), default=0)
        """The most fields that an element of any array or map has."""
        # Each piece of a batch takes time for every column, however few rows it has.
        self._piece_rows_min = max(_BULK_ROWS_MIN, field_count(kind))
        self._has_comma = any(each.comma for each in parts)
        self._is_provisional = any(each.since for each in parts)
        self._has_strays = any(kinds.strays_of(each) for each in parts if each.fields)
        has_times = any(each.name == "timestamp" and each.declared for each in parts)
        self._topic_zones = kind.notation.topic_zones if kind.notation and has_times else ()
        declared = [each for _, each in kind.fields.values() if each.declared]
        only = of_value(kind)
        self._takes_text = declared == [only] and not only.fields and not only.element

    def _convert_as(self, kind: Kind) -> None:
        self.kind = kind
        self._shares = column_limit.FieldShares(kind)
        new_fields: NewFields = "ignore" if self._declared_only else "refuse"
        self._converter = Converter(kind, new_fields, self.inference)
        """For a record whose new fields the table can take. The next one is for the others."""
        self._without_room = Converter(kind, "raw", self.inference)
        self._without_room.respelled = self._converter.respelled

    def _converter_for(self, record: dict[str, Any]) -> Converter:
        """Choose the converter for a record, by whether the table can take its new fields.

        Otherwise it would be a waste to infer their types.
        """
        share = self.inference.share
        is_large = len(record) > column_limit.LARGE_FIELDS
        has_room = share.total < (share.large_fields_max if is_large else share.fields_max)
        return self._converter if has_room or self._declared_only else self._without_room

    def _configure_parser(self) -> None:
        is_stored = kinds.is_stored(self.kind)
        parsed = _parsed_type(self.kind, "$", self._converter.respelled) if is_stored else None
        self._has_doubles = "double" in str(parsed)
        decimals = set(_leaf_names(parsed, pa.types.is_decimal)) if parsed else set()
        exact = decimals - {"", *_leaf_names(parsed, pa.types.is_floating)} if parsed else ()
        self._exact_fields = "|".join(filter(_PLAIN_NAME.fullmatch, exact))
        """A regular expression for the names of the fields that are only decimals."""
        # Arrow does not notice if scaling a number overflows a decimal's 128 bits.
        scales = [int(scale) for scale in re.findall(r"decimal128\(\d+, (\d+)\)", str(parsed))]
        self._overflows = _overflowing(max(scales), decimals) if scales else ()
        self._options = parsed and pyarrow.json.ParseOptions(
            explicit_schema=pa.schema(list(parsed)),
            unexpected_field_behavior="ignore" if self._declared_only else "error",
        )
        """The settings of Arrow's parser; None if it cannot read this type."""
        names = "|".join(map(re.escape, _names(parsed))) if parsed and self._declared_only else ""
        self._names = names and rf'"(?:{names})"\s*:'
        """With `declared_only`, a regular expression for the declared keys; otherwise empty."""

    def _screened(self, batch: _Batch) -> pa.Table:
        """Decode a batch, in bulk where possible.

        The records that are known to need `_singly` are taken out, so that they slow no others.
        """
        if len(batch.values) < _BULK_ROWS_MIN or (not self._options and self.kind.fields):
            return self._singly(batch)
        if self._topic_zones and any(map(self._zone_of, set(batch.places.topics()))):
            return self._singly(batch)  # the bulk parser has one zone for each column
        if (rows := self._in_bulk(batch)) is not None:
            return rows
        before = self.kind
        suspect = screening.suspects(batch.values, self.kind)
        if suspect.any():
            odd = batch.part(np.flatnonzero(suspect))
            regular = batch.part(np.flatnonzero(~suspect))
            pieces = [*self._pieces(regular), self._singly(odd)]
        else:
            pieces = list(self._divided(batch))
        if self.kind is not before:
            return pa.table({})  # `decode` starts again
        rows = pa.concat_tables(pieces)
        if not suspect.any():
            return rows
        order = np.concatenate([regular.indexes, odd.indexes])
        return rows.take(order[~np.isin(order, list(batch.reasons))].argsort())

    def _zone_of(self, topic: bytes) -> str:
        return zone_of_key(self._topic_zones, topic) if self._topic_zones else ""

    def _pieces(self, batch: _Batch) -> Iterator[pa.Table]:
        """Yield a batch's rows in pieces, isolating the records that the bulk parser refuses."""
        if len(batch.values) < self._piece_rows_min or (not self._options and self.kind.fields):
            yield self._singly(batch)
        elif (rows := self._in_bulk(batch)) is not None:
            yield rows
        else:
            yield from self._divided(batch)

    def _divided(self, batch: _Batch) -> Iterator[pa.Table]:
        before = self.kind
        step = -(-len(batch.values) // PIECES)
        for at in range(0, len(batch.values), step):
            yield from self._pieces(batch.part(slice(at, at + step)))
            if screening.has_more_strays(self.kind, before):
                return  # `decode` starts again, and takes them out

    def _in_bulk(self, batch: _Batch) -> "pa.Table | None":
        values = batch.values
        if not self._options or values.null_count:
            return None
        whole = values
        lossy = np.zeros(len(values), bool)
        try:
            if pc.all(pc.starts_with(values, "\0\0")).as_py():
                values = pc.binary_replace_slice(values, 0, 5, b"")  # schema registry framing
            text = pc.ascii_trim(values.cast(pa.string()), " \t\r\n")
            # "}\n{" cannot occur inside a JSON value, so no object spans two records.
            if not pc.all(pc.and_(pc.starts_with(text, "{"), pc.ends_with(text, "}"))).as_py():
                return None
            joined = joined_lines(text)
            if self._has_doubles:
                lossy[rounded_records(text, joined, self._exact_fields)] = True
                if self._declared_only and lossy.any():  # perhaps in an ignored field
                    return None
            if self._overflows and all(
                pc.match_substring_regex(joined, each)[0].as_py() for each in self._overflows
            ):
                return None
            if self._names:  # the parser would ignore a name in another case
                count = partial(pc.count_substring_regex, joined, self._names)
                if count() != count(ignore_case=True):
                    return None
            content = joined[0].as_buffer()
            reading = pyarrow.json.ReadOptions(use_threads=False, block_size=content.size + 1)
            parsed = pyarrow.json.read_json(pa.BufferReader(content), reading, self._options)
            if parsed.num_rows != len(values):
                return None
            parsed.validate(full=True)
            columns = _stored_fields([c.combine_chunks() for c in parsed.columns], self.kind, lossy)
        except (pa.ArrowException, ValueError, OverflowError):
            return None
        if self._is_provisional and screening.has_earlier(columns, self.kind, batch.places):
            return None
        if self._has_strays:
            self.notes.update(
                {Remark(NoteKind.STRAY, c): n for c, n in screening.counted(columns, self.kind)}
            )
        return pa.table([*columns, pc.if_else(lossy, whole, None)], self._schema)

    def _check_cells(self, values: pa.Array) -> None:
        """Raise TooManyCellsError if the arrays of several records may exceed `ARRAY_CELLS_MAX`.

        `Converter` applies the limit to a single record.
        """
        if self._array_width > _NARROW_FIELDS and len(values) > 1:
            elements = pc.sum(pc.count_substring_regex(values, _ELEMENT), min_count=0).as_py()
            if elements * self._array_width > ARRAY_CELLS_MAX:
                raise TooManyCellsError

    def _singly(self, batch: _Batch) -> pa.Table:
        before = self.kind
        rows = []
        records = batch.indexes.tolist(), batch.values.to_pylist(), batch.places.each()
        for index, value, place, topic in zip(*records, batch.places.topics(), strict=True):
            self.inference.place = place
            self.inference.zone = self._zone_of(topic)
            try:
                rows.append({} if value is None else self._row(index, value, topic, batch))
            except UndecodableError as error:
                batch.reasons[index] = str(error)
            except Exception as error:  # this spares `RowMaker` the search for the record
                if not topic or unexpected.fails_the_task(error):
                    raise
                batch.reasons[index] = unexpected.reason_for(error, split_key(topic)[0])
        if self.kind is not before:
            width = self._array_width
            self._use(self.kind)
            if self._array_width > width:
                self._check_cells(batch.all_values)
            return pa.table({})  # `decode` starts again
        if self._converter.respelled:
            self._configure_parser()
        return _table_of(rows, self._schema)

    def _parse(self, value: bytes, notes: list[Remark], *, words: bool) -> tuple[Any, bool]:
        """Return a record, and whether it is exact. A declared `VALUE` also takes plain text."""
        try:
            record = parse(value)
        except UndecodableError as error:
            if self._takes_text and not value.lstrip().startswith((b"{", b"\0")):
                return parse_text(value, of_value(self.kind))
            try:
                return parse_leniently(value, comma=self._has_comma, notes=notes), False
            except ValueError:
                if words and bare_payloads.is_word(value, self.kind):
                    return parse_text(value, Kind("string"))
                advice = bare_payloads.advice_for(value) if words else ""
                raise UndecodableError(f"{error}{advice}") from None
        if self._takes_text and type(record) in (int, Decimal):
            with suppress(UndecodableError):  # UTF-16
                if (kind := of_value(self.kind)).name == "string" or kind.comma:
                    return parse_text(value.strip(), kind)  # 1e3 and 1.234 as they are spelled
        return record, True

    def _row(self, index: int, value: bytes, topic: bytes, batch: _Batch) -> dict[str, Any]:
        notes: list[Remark] = []
        if batch.text:
            record, exact = parse_text(value, of_value(self.kind))
            record = {kinds.VALUE: record} if of_value(self.kind).declared else record
        else:
            record, exact = self._parse(value, notes, words=batch.words)
        if not isinstance(record, dict):
            exact &= record is not None
            record = bare_payloads.as_record(record, value, self.kind, self.inference)
            if VALUE_TEXT in record and not kinds.is_stored(
                kinds.field_kind(self.kind, VALUE_TEXT)
            ):
                text = struct_of([(VALUE_TEXT, Kind("string", widens=True))])
                self._convert_as(widen(self.kind, text, sys.maxsize))
        owner = column_limit.owner_id(topic)
        self.inference.share = self._shares.of(owner)
        converter = self._converter_for(record)
        try:
            row, complete = converter.convert(record)
        except UndecodableError as error:
            if self._declared_only:
                raise
            row, complete, converter = self._widen_for(record, owner, error)
        if notes or converter.problems or converter.lacked_room:
            repaired = [f"{each.subject}: invalid JSON value" for each in notes]
            batch.problems[index] = "; ".join([*repaired[:1], *converter.problems])
        notes += converter.notes
        if converter.lacked_room:
            notes.append(oversized(topic))
        if notes:
            self.notes.update(notes)
        return row if complete and exact else row | {"_raw": value}

    def _widen_for(
        self, record: dict[str, Any], owner: int, refusal: UndecodableError
    ) -> tuple[dict[str, Any], bool, Converter]:
        """Convert a record that the type has refused. The type changes only if that succeeds."""
        kind = self.kind
        inference = self.inference
        share = self.inference.share
        room = max(column_limit.LARGE_FIELDS, share.large_fields_max - share.total)
        inference.is_oversized = count_new_fields([record], kind) > room
        while True:
            inferred = inference.infer(record, kind)
            if inference.is_oversized or column_limit.is_oversized(kind, inferred, share):
                wider = column_limit.with_oversized(kind, inferred, share)
                has_room = False
                if not inference.is_oversized:
                    # Room that stayed open would make each later record infer its fields in vain.
                    wider = widen(wider, inferred, share.large_fields_max)
            elif (wider := widen(kind, inferred, share.fields_max)) == kind:
                raise refusal
            else:
                has_room = field_count(wider) < share.fields_max
            converter = Converter(wider, "refuse" if has_room else "raw", inference)
            try:
                row, complete = converter.convert(record)
                break
            except UndecodableError as error:
                if wider == kind:
                    raise
                kind = wider
                refusal = error
        if wider != self.kind:
            self._convert_as(column_limit.charged(wider, self.kind, owner))
        return row, complete, converter


def by_row(by_index: Mapping[int, str], accepted: np.ndarray) -> dict[int, str]:
    """Replace the indexes of records by their rows, given the ascending indexes with a row."""
    rows = np.searchsorted(accepted, list(by_index)).tolist()
    return dict(zip(rows, by_index.values(), strict=True))


def _table_of(rows: list[dict[str, Any]], schema: pa.Schema) -> pa.Table:
    """Convert rows to an Arrow table.

    It visits the rows only for the columns that any of them has, which are few in a wide table.
    """
    present = set().union(*rows)
    columns = [
        pa.array([row.get(column.name) for row in rows], column.type)
        if column.name in present
        else pa.nulls(len(rows), column.type)
        for column in schema
    ]
    return pa.table(columns, schema)


def _parts(kind: Kind) -> Iterator[Kind]:
    yield kind
    for each in [kind.element] if kind.element else (field for _, field in kind.fields.values()):
        yield from _parts(each)


def _overflowing(scale: int, names: set[str]) -> list[str]:
    """Return patterns that all match if a decimal may have an exponent or too many digits."""
    whole = DECIMAL_DIGITS + 1 - scale
    total = DECIMAL_DIGITS + 1
    number = rf"[\d.]+[eE][-+]?\d+|\d{{{whole},}}[\d.]*|[\d.]{{{total},}}"
    value = rf"""\s*"?[-+]?({number})"?\s*[,}}\]]"""
    if not all(map(_PLAIN_NAME.fullmatch, names)):
        return [rf"[:,\[]{value}"]
    return [rf"[:,\[]{value}", rf"""\\u00[3-7]|"({"|".join(names)})"\s*:{value}"""]


def _leaf_names(parsed: pa.DataType, wanted: Callable[[pa.DataType], bool]) -> Iterator[str]:
    """Yield the name of each field of a wanted type, and an empty one for an array of them."""
    for field in map(parsed.field, range(parsed.num_fields)):
        if wanted(field.type):
            yield field.name if pa.types.is_struct(parsed) else ""
        yield from _leaf_names(field.type, wanted)


def _names(parsed: pa.DataType) -> Iterator[str]:
    for field in map(parsed.field, range(parsed.num_fields)):
        if pa.types.is_struct(parsed):
            yield field.name
        yield from _names(field.type)


def _parsed_type(kind: Kind, path: str, respelled: Mapping[str, str]) -> "pa.DataType | None":
    """Return the type that the bulk parser reads; None if it cannot read this one exactly."""
    if not kinds.is_stored(kind):  # only null is exact
        return pa.null()
    if kind.name == "array" and kind.element:
        element = _parsed_type(kind.element, f"{path}[]", respelled)
        return None if element is None else pa.list_(element)
    if arrow_fields(kind):
        fields = [
            (respelled.get(f"{path}.{name}", name), _parsed_type(each, f"{path}.{name}", respelled))
            for name, each in _parsed_fields(kind).items()
        ]
        return None if any(parsed is None for _, parsed in fields) else pa.struct(fields)
    if kind.name == "decimal":
        return None if kind.encoding or kind.comma else pa.decimal128(*kind.digits)
    return pa.int64() if kind.encoding in EPOCH_MICROSECONDS else _PARSED_AS.get(kind.name)


def _parsed_fields(struct: Kind) -> dict[str, Kind]:
    """Return the fields of a struct that the bulk parser reads.

    Stray columns are left out, but a field that has had only placeholders is read as text.
    """
    fields = {key: kind for key, (_, kind) in struct.fields.items() if not kinds.split_key(key)[1]}
    for name, keys in kinds.strays_of(struct).items():
        if fields.get(name) in _UNTYPED and kinds.stray_key(name, "text") in keys:
            fields[name] = Kind("string")
    return fields


def _stored_fields(columns: list[pa.Array], struct: Kind, lossy: np.ndarray) -> list[pa.Array]:
    parsed = dict(zip(_parsed_fields(struct), columns, strict=True))
    stored = []
    for key, (_, kind) in struct.fields.items():
        name, suffix = kinds.split_key(key)
        if not kinds.is_stored(kind):
            continue
        if not suffix:
            stored.append(stored_column(parsed[name], kind, lossy))
        elif suffix == "text" and name in parsed and struct.fields[name][1] in _UNTYPED:
            if struct.fields[name][1] == kinds.UNKNOWN:
                texts = parsed[name].unique().drop_null()
                if not all(is_placeholder(each.as_py()) for each in texts):
                    raise ValueError("text decides the type of a field")
            stored.append(parsed[name])
        else:
            stored.append(pa.nulls(len(lossy), kinds.arrow_type(kind)))
    return stored


def stored_column(parsed: pa.Array, kind: Kind, lossy: np.ndarray) -> pa.Array:
    """Convert a parsed column, and mark its rounded values. Raises ValueError if undecided."""
    if kind.element:
        inside = np.zeros(len(parsed.values), bool)
        items = stored_column(parsed.values, kind.element, inside)
        lossy[np.searchsorted(parsed.offsets, np.flatnonzero(inside), "right") - 1] = True
        stored = pa.list_(pa.field("element", items.type))
        return pa.ListArray.from_arrays(parsed.offsets, items, stored, mask=parsed.is_null())
    if kind.fields:
        children = _stored_fields(parsed.flatten(), kind, lossy)
        return pa.StructArray.from_arrays(
            children, fields=arrow_fields(kind), mask=parsed.is_null()
        )
    if kind.name == "double" and pc.all(pc.less(pc.abs(parsed), 2.0**53)).as_py() is False:
        raise ValueError("an integer may have been rounded")
    if kind.name == "decimal":
        return parsed
    if kind.name == "float":
        single = parsed.cast(pa.float32())
        printed = single.cast(pa.string()).cast(pa.float64())
        vanished = pc.and_(pc.equal(single, 0), pc.not_equal(parsed, 0))
        if pc.any(pc.or_(vanished, pc.invert(pc.less_equal(pc.abs(parsed), 2.0**24)))).as_py():
            raise ValueError("an integer may have been rounded, or a number is out of range")
        lossy |= pc.not_equal(printed, parsed).fill_null(False).to_numpy(zero_copy_only=False)
        return single
    if kind.encoding:
        numerator, denominator = EPOCH_MICROSECONDS[kind.encoding].as_integer_ratio()
        scaled = pc.multiply_checked(parsed, numerator)
        micros = pc.divide(scaled, denominator)
        moments = micros.cast(SCALARS["timestamp" if kind.name == "timestamp" else "timestamp_ntz"])
        pc.min_max(moments).as_py()  # raises OverflowError outside the years 1 to 9999
        stored = moments.cast(SCALARS[kind.name])
        if not pc.multiply(stored.cast(moments.type).cast(pa.int64()), denominator).equals(scaled):
            raise ValueError("a time has been rounded")
        return stored
    if pa.types.is_temporal(SCALARS[kind.name]):
        years = pc.min_max(parsed)
        if years["min"].is_valid and (
            years["min"].as_py() < "0002" or years["max"].as_py() > "9999"
        ):
            raise ValueError("a year may be out of range")
    if kind.name == "timestamp":
        return _instants(parsed, kind.zone)
    return parsed.cast(SCALARS[kind.name])


def _instants(texts: pa.Array, zone: str) -> pa.Array:
    """Convert times that all have an offset, or that all lack one. Raises ValueError."""
    try:
        local = texts.cast(SCALARS["timestamp_ntz"])
    except pa.ArrowInvalid:
        return texts.cast(SCALARS["timestamp"])
    if zone:
        first, second = to_utc(local.cast(pa.int64()).fill_null(0).to_numpy(), zone)
        if (first != second).any():
            raise ValueError("the clocks have repeated or skipped a time")
        local = pa.array(first, mask=local.is_null().to_numpy(zero_copy_only=False))
    return local.cast(SCALARS["timestamp"])
