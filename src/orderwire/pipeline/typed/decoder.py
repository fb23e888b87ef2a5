"""Many records at a time: Arrow's JSON parser where it is exact, and `values` for the rest."""

from collections.abc import Iterator, Mapping
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.json

from orderwire.pipeline.typed.kinds import (
    FIELDS_MAX,
    JSON,
    SCALARS,
    Kind,
    arrow_fields,
    field_count,
    merge,
)
from orderwire.pipeline.typed.numbers import may_round
from orderwire.pipeline.typed.values import Converter, UndecodableError, infer, parse

_PIECES = 8
_BULK_ROWS_MIN = 64
_PARSED_AS = {
    **{name: SCALARS[name] for name in ("boolean", "byte", "short", "int", "long", "double")},
    **dict.fromkeys(("string", "date", "timestamp", "timestamp_ntz"), pa.string()),
    "unknown": pa.null(),
}


class Decoder:
    """Decodes record values, and extends `kind` with the fields of those that it accepts."""

    def __init__(self, kind: Kind) -> None:
        self._use(kind)

    def declare(self, kind: Kind) -> None:
        """Add the fields of a writer's schema."""
        if field_count(merged := merge(self.kind, kind)) <= FIELDS_MAX:
            self._use(merged)

    def decode(self, values: pa.Array) -> tuple[pa.Table, dict[int, str]]:
        """Return the fields and `_raw` of the accepted values, and a reason per rejected index."""
        while True:
            before = self.kind
            reasons: dict[int, str] = {}
            pieces = list(self._pieces(values, 0, reasons))
            if self.kind is before:
                return pa.concat_tables(pieces), reasons

    def _use(self, kind: Kind) -> None:
        self.kind, self._converter = kind, Converter(kind)
        self._schema = pa.schema([*arrow_fields(kind), ("_raw", pa.binary())])
        self._configure_parser()

    def _configure_parser(self) -> None:
        parsed = _parsed_type(self.kind, "$", self._converter.respelled)
        self._has_doubles = "double" in str(parsed)
        self._options = parsed and pyarrow.json.ParseOptions(
            explicit_schema=pa.schema(list(parsed)), unexpected_field_behavior="error"
        )

    def _pieces(self, values: pa.Array, first: int, reasons: dict[int, str]) -> Iterator[pa.Table]:
        """Narrow down the records that the bulk parser refuses."""
        if len(values) < _BULK_ROWS_MIN or (not self._options and self.kind.fields):
            yield self._singly(values, first, reasons)
        elif (rows := self._in_bulk(values)) is not None:
            yield rows
        else:
            step = -(-len(values) // _PIECES)
            for at in range(0, len(values), step):
                yield from self._pieces(values.slice(at, step), first + at, reasons)

    def _in_bulk(self, values: pa.Array) -> "pa.Table | None":
        if not self._options or values.null_count:
            return None
        try:
            text = pc.ascii_trim(values.cast(pa.string()), " \t\r\n")
            # "}\n{" cannot occur inside a JSON value, so no object spans two records.
            if not pc.all(pc.and_(pc.starts_with(text, "{"), pc.ends_with(text, "}"))).as_py():
                return None
            joined = pc.binary_join(pa.ListArray.from_arrays([0, len(text)], text), "\n")
            if self._has_doubles and may_round(joined):
                return None
            content = joined[0].as_buffer()
            reading = pyarrow.json.ReadOptions(use_threads=False, block_size=content.size + 1)
            parsed = pyarrow.json.read_json(pa.BufferReader(content), reading, self._options)
            if parsed.num_rows != len(values):
                return None
            parsed.validate(full=True)
            columns = _stored_fields([c.combine_chunks() for c in parsed.columns], self.kind)
        except (pa.ArrowException, ValueError):
            return None
        return pa.table([*columns, pa.nulls(len(values), pa.binary())], self._schema)

    def _singly(self, values: pa.Array, first: int, reasons: dict[int, str]) -> pa.Table:
        before, rows = self.kind, []
        for index, value in enumerate(values.to_pylist(), first):
            try:
                rows.append({} if value is None else self._row(value))
            except UndecodableError as error:
                reasons[index] = str(error)
        if self.kind is not before:
            self._use(self.kind)
            return pa.table({})  # `decode` starts again
        if self._converter.respelled:
            self._configure_parser()
        return pa.Table.from_pylist(rows, self._schema)

    def _row(self, value: bytes) -> dict[str, Any]:
        record = parse(value)
        if isinstance(record, list) and self.kind.fields == {"value": ("value", JSON)}:
            record = {"value": record}
        if not isinstance(record, dict):
            raise UndecodableError("the value is not a JSON object")
        try:
            row, complete = self._converter.convert(record)
        except UndecodableError:
            grown = merge(self.kind, infer(record, self.kind))
            if grown == self.kind:
                raise
            if field_count(grown) > max(FIELDS_MAX, field_count(self.kind)):
                raise UndecodableError(
                    f"the table would have more than {FIELDS_MAX} fields; declare objects with "
                    "arbitrary keys as map<string, ...> in a new table"
                ) from None
            converter = Converter(grown)
            row, complete = converter.convert(record)
            self.kind, self._converter = grown, converter
        return row if complete else row | {"_raw": value}


def _parsed_type(kind: Kind, path: str, respelled: Mapping[str, str]) -> "pa.DataType | None":
    """Return the type that the bulk parser reads; None if it cannot read this one exactly."""
    if kind.name == "array" and kind.element and kind.element.name != "unknown":
        element = _parsed_type(kind.element, f"{path}[]", respelled)
        return None if element is None else pa.list_(element)
    if arrow_fields(kind):
        fields = [
            (respelled.get(f"{path}.{name}", name), _parsed_type(each, f"{path}.{name}", respelled))
            for name, (_, each) in kind.fields.items()
        ]
        return None if any(parsed is None for _, parsed in fields) else pa.struct(fields)
    return _PARSED_AS.get(kind.name)


def _stored_fields(columns: list[pa.Array], struct: Kind) -> list[pa.Array]:
    pairs = zip(columns, struct.fields.values(), strict=True)
    return [_stored(column, kind) for column, (_, kind) in pairs if kind.name != "unknown"]


def _stored(parsed: pa.Array, kind: Kind) -> pa.Array:
    """Convert a parsed column. Raises ValueError if `values` has to decide."""
    if kind.element:
        items = _stored(parsed.values, kind.element)
        stored = pa.list_(pa.field("element", items.type))
        return pa.ListArray.from_arrays(parsed.offsets, items, stored, mask=parsed.is_null())
    if kind.fields:
        children = _stored_fields(parsed.flatten(), kind)
        return pa.StructArray.from_arrays(
            children, fields=arrow_fields(kind), mask=parsed.is_null()
        )
    if kind.name == "double" and pc.all(pc.less(pc.abs(parsed), 2.0**53)).as_py() is False:
        raise ValueError("an integer may have been rounded")
    if pa.types.is_temporal(SCALARS[kind.name]):
        years = pc.min_max(parsed)
        if years["min"].is_valid and (
            years["min"].as_py() < "0002" or years["max"].as_py() > "9999"
        ):
            raise ValueError("a year may be out of range")
    return parsed.cast(SCALARS[kind.name])
