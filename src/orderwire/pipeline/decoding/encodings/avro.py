"""Avro payloads to columns, decoded by `avro_bulk` where it can, and otherwise by fastavro."""

import io
import json
import math
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import count
from operator import itemgetter, methodcaller
from typing import Any
from uuid import UUID

import fastavro
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from fastavro import _read_py
from fastavro.read import LOGICAL_READERS
from fastavro.schema import SchemaParseException, UnknownType
from msgspec.structs import replace

from orderwire.pipeline.decoding.conversion import plain
from orderwire.pipeline.decoding.encodings import avro_bulk, columns, cursors
from orderwire.pipeline.decoding.encodings.columns import Column, Nesting, PayloadReader, ValueRows
from orderwire.pipeline.decoding.kinds import VALUE, Kind
from orderwire.records.schemas import SchemaError

_RECORDS = ("record", "error")
_TIMES = {
    ("int", "date"): ("date", "d"),
    **{
        ("long", f"{prefix}timestamp-{word}"): (name, unit)
        for prefix, name in (("", "timestamp"), ("local-", "timestamp_ntz"))
        for word, unit in (("millis", "ms"), ("micros", "us"), ("nanos", "ns"))
    },
}
_TIMES_OF_DAY = {("int", "time-millis"): "ms", ("long", "time-micros"): "us"}
_NAMED = (*_RECORDS, "enum", "fixed")
_DEFAULT = " default"
_EMPTY = " empty"
_INVALID = (SchemaParseException, ValueError, LookupError, TypeError, AttributeError)
_END = os.urandom(8)
_END_FIELD = " end"
_RECURSIVE_BYTES_MAX = 2_000
"""fastavro's compiled reader has no depth limit, so a longer payload could overflow its stack."""
EMPTY_VALUES_MAX = 100_000
"""Values without bytes, such as the items of an array of nulls, beyond one per payload byte."""


def reader(definition: bytes, *, framed: bool = False) -> PayloadReader:
    """Return the reader for an Avro definition.

    The definition is a JSON array of schemas, each after those that it refers to; the last one is
    read.

    If `framed`, the type `bytes` has no length, as Confluent's serializers write it.
    """
    named: dict[str, Any] = {}
    try:
        *_, root = (
            fastavro.parse_schema(each, named)
            for each in json.loads(definition, object_hook=_readable)
        )
        _restore_empty(named)
        types = _Types(named)
        root = bare = types.resolved(root)
        if not isinstance(root, dict) or root["type"] not in _RECORDS or not root["fields"]:
            root = {"type": "record", "name": "", "fields": [{"name": VALUE, "type": root}]}
        column = columns.deepest(partial(types.column, root, ()))
        end = {"name": _END_FIELD, "type": {"type": "fixed", "name": "End", "size": len(_END)}}
        delimited = {"type": "record", "name": "Root", "fields": [*types.wire_fields(root), end]}
        records = {"name": "records", "type": {"type": "array", "items": delimited}}
        # fastavro parses a schema again for each call, unless it is a record.
        parsed: dict[str, Any] = {}
        batch = fastavro.parse_schema(
            {"type": "record", "name": "Batch", "fields": [records]}, parsed
        )
        _restore_empty(parsed)
        for each in parsed.values():
            _refuse_negative_indexes(each)
        in_bulk = None
        with suppress(cursors.DeclinedError):
            in_bulk = types.in_bulk(root, column.kind)
    except UnknownType as error:
        raise SchemaError(
            f"the Avro schema has the undefined type {str(error.name)[:200]}"
        ) from None
    except _INVALID as error:
        raise SchemaError(f"invalid Avro schema: {error!r}") from None
    except RecursionError:
        raise SchemaError("the Avro schema is nested too deeply") from None

    def read(payloads: pa.Array, rows: ValueRows) -> pa.Array:
        if framed and isinstance(bare, dict) and bare["type"] == "bytes":
            return column.build([{VALUE: each} for each in payloads.to_pylist()], rows)
        if in_bulk and (records := avro_bulk.read_all(in_bulk, payloads, rows)) is not None:
            return records
        return column.build(_parse(payloads, batch, types.recursive, types.empty), rows)

    def defaults() -> dict[str, Any]:
        return dict(types.defaults(root, column.kind, path=""))

    union = enumerate(map(types.resolved, bare)) if isinstance(bare, list) else ()
    names = tuple((_long(at), each["name"]) for at, each in union if each["type"] in _NAMED)
    name = bare["name"] if isinstance(bare, dict) and bare["type"] in _NAMED else ""
    kind = replace(column.kind, branch="")  # a table is never a union
    return PayloadReader(kind, read, name=name, branch_names=names, defaults=defaults)


def _long(number: int) -> bytes:
    content = io.BytesIO()
    fastavro.schemaless_writer(content, "long", number)
    return content.getvalue()


def with_dependencies(root: Any, others: Iterable[Any]) -> bytes:
    """Return a definition for `reader`, with those other schemas whose types the root needs."""
    known = {_full_name(each): each for each in others if isinstance(each, dict)}
    chosen: list[Any] = []
    named: dict[str, Any] = {}
    waiting = [root]
    while waiting:
        try:
            bare = json.loads(json.dumps(waiting[-1]), object_hook=_readable)
            extended = dict(named)
            fastavro.parse_schema(bare, extended)
        except UnknownType as error:
            if str(error.name) not in known:
                break  # `reader` reports it
            waiting.append(known.pop(error.name))
        except _INVALID:
            break
        else:
            named = extended
            chosen.append(waiting.pop())
    return json.dumps([*chosen, *reversed(waiting)]).encode()


def _full_name(schema: dict[str, Any]) -> str:
    name = str(schema.get("name"))
    namespace = schema.get("namespace")
    return f"{namespace}.{name}" if namespace and "." not in name else name


def _readable(part: dict[str, Any]) -> dict[str, Any]:
    """Hide what fastavro refuses but Java accepts: some defaults, a bad decimal and the size 0."""
    if part.get("logicalType") == "decimal" and not _is_decimal(part):
        del part["logicalType"]
    _hide_empty(part)
    return {_DEFAULT if key == "default" else key: value for key, value in part.items()}


def _hide_empty(part: dict[str, Any]) -> None:
    """Give a `fixed` without bytes a size that fastavro parses, until `_restore_empty`."""
    if part.get("type") == "fixed" and part.get("size") == 0:
        part |= {"size": 1, _EMPTY: _END}


def _restore_empty(named: dict[str, Any]) -> None:
    for each in named.values():
        if each.get(_EMPTY) == _END:
            each["size"] = 0


def _is_decimal(part: dict[str, Any]) -> bool:
    match part.get("precision"), part.get("scale", 0), part.get("type"), part.get("size"):
        case int(precision), int(scale), "bytes", _:
            return 0 <= scale <= precision > 0
        case int(precision), int(scale), "fixed", int(size):
            return 0 <= scale <= precision > 0 and precision <= (8 * size - 1) * math.log10(2)
    return False


class _ByIndex(dict[int, Any]):
    def __missing__(self, index: int) -> Any:
        raise ValueError(f"invalid enum or union index {index}")


def _choices(items: Iterable[Any]) -> Any:
    """Return an enum's symbols or a union's types as a list without negative indexes.

    Compiled code adds the length to a negative index first, so the list reports 0. Both methods are
    built in, because they run for every value.
    """
    by_index = _ByIndex(enumerate(items))
    methods = {"__getitem__": by_index.__getitem__, "__len__": int}
    return type("Choices", (list,), methods)(by_index.values())


def _refuse_negative_indexes(named: dict[str, Any]) -> None:
    def checked(schema: Any) -> Any:
        if isinstance(schema, list):
            return _choices(map(checked, schema))
        if isinstance(schema, dict):
            schema |= {key: checked(schema[key]) for key in ("items", "values") if key in schema}
        return schema

    if "symbols" in named:
        named["symbols"] = _choices(named["symbols"])
    for field in named.get("fields", ()):
        field["type"] = checked(field["type"])


class _CountingInput(io.BytesIO):
    """Limits the values that take no bytes, of which a short payload can claim any number."""

    empty_reads = 0

    def read(self, size: int | None = -1) -> bytes:
        if size == 0:
            self.empty_reads += 1
            if self.empty_reads > EMPTY_VALUES_MAX + self.tell():
                raise ValueError(f"more than {EMPTY_VALUES_MAX} values without bytes")
        return super().read(size)


def _parse(payloads: pa.Array, batch: Any, recursive: bool, empty: bool) -> list[Any]:
    """Read all payloads in one call, as an array. A marker after each proves that it ends there."""
    content = _CountingInput() if empty else io.BytesIO()
    content.write(_long(len(payloads)))
    content.write(
        pc.binary_join(pa.ListArray.from_arrays([0, len(payloads)], payloads), _END)[0].as_buffer()
    )
    content.write(_END + b"\0")
    content.seek(0)
    deep = recursive and pc.max(pc.binary_length(payloads)).as_py() > _RECURSIVE_BYTES_MAX
    try:
        read: Any = (_read_py if deep else fastavro).schemaless_reader(content, batch, None)
        records = read["records"]
    except EOFError:
        records = []
    if list(map(itemgetter(_END_FIELD), records)) != [_END] * len(payloads):
        raise ValueError("the payload's length does not match the schema")
    return list(records)


class _Types:
    """Translates the types of one parsed schema."""

    def __init__(self, named: dict[str, Any]) -> None:
        self._named = named
        self._wire_names: dict[str, str] = {}
        """The generated name of each named type."""
        self._open: set[str] = set()
        """The named types that are being translated. A reference to one sets `recursive`."""
        self._numbers = count()
        self.recursive = False
        self.empty = False
        """Whether a value can have no bytes."""

    def resolved(self, schema: Any) -> Any:
        if isinstance(schema, str):
            return self._named.get(schema) or {"type": schema}
        return schema

    def _branches(self, union: list[Any]) -> dict[str, Any]:
        """Name the types of a union other than null, without their namespaces if those suffice."""
        types = [each for each in map(self.resolved, union) if each["type"] != "null"]
        names = [each["name"] if each["type"] in _NAMED else each["type"] for each in types]
        short = [name.rpartition(".")[2] for name in names]
        return dict(zip(short if len(set(short)) == len(short) else names, types, strict=True))

    def wire_fields(self, record: Any) -> list[Any]:
        return [{"name": f["name"], "type": self._wire(f["type"])} for f in record["fields"]]

    def _wire(self, schema: Any) -> Any:
        """Return a schema with the same encoding that is cheaper to turn into columns.

        It has no logical types, and a record around each branch of a union names that branch.
        Every value without bytes makes a read, which `_CountingInput` counts.
        """
        schema = self.resolved(schema)
        if isinstance(schema, list):
            branches = self._branches(schema)
            names = iter(branches)
            return [
                "null"
                if self.resolved(each)["type"] == "null"
                else self._wire(each)
                if len(branches) < 2
                else self._wire_record([{"name": next(names), "type": self._wire(each)}])
                for each in schema
            ]
        match schema["type"]:
            case "array":
                return {"type": "array", "items": self._wire(schema["items"])}
            case "map":
                return {"type": "map", "values": self._wire(schema["values"])}
            case "record" | "error" | "enum" | "fixed":
                return self._wire_named(schema)
            case "null":
                return self._wire_named({"type": "fixed", "name": " null", "size": 0})
        return schema["type"]

    def _wire_record(self, fields: list[Any]) -> Any:
        return {"type": "record", "name": f"T{next(self._numbers)}", "fields": fields}

    def _wire_named(self, schema: Any) -> Any:
        if (name := schema["name"]) in self._wire_names:
            self.recursive |= name in self._open
            return self._wire_names[name]
        wire = {key: schema[key] for key in ("type", "symbols", "size") if key in schema}
        wire["name"] = self._wire_names[name] = f"T{next(self._numbers)}"
        self.empty |= schema.get("size") == 0
        _hide_empty(wire)
        if schema["type"] in _RECORDS:
            self._open.add(name)
            wire["fields"] = self.wire_fields(schema) or [{"name": "", "type": self._wire("null")}]
            self._open.remove(name)
        return wire

    def column(self, schema: Any, above: tuple[str, ...], nesting: Nesting) -> Column:
        schema = self.resolved(schema)
        column = self._column(schema, above, nesting)
        branches = self._branches(schema if isinstance(schema, list) else [schema])
        if len(branches) > 1:
            return column._replace(kind=replace(column.kind, union=bool(column.kind.fields)))
        return column._replace(kind=replace(column.kind, branch=next(iter(branches), "null")))

    def _column(self, schema: Any, above: tuple[str, ...], nesting: Nesting) -> Column:
        text = columns.as_json(partial(self._plain, schema))

        def inner(part: Any, name: str = " ") -> Column:
            return self.column(part, (*above, name), nesting)

        if isinstance(schema, list):
            branches = self._branches(schema)
            if len(branches) == 1:
                return columns.optional(self.column(next(iter(branches.values())), above, nesting))
            if not nesting.expands(columns.UNNAMED, above, len(branches)):
                return columns.optional(text)
            fields = {
                name: columns.mapped(methodcaller("get", name), columns.optional(inner(each)))
                for name, each in branches.items()
            }
            return columns.optional(columns.struct(fields))
        name = schema["type"]
        logical = schema.get("logicalType")
        match name, logical:
            case "record" | "error", _:
                if not nesting.expands(schema["name"], above, len(schema["fields"])):
                    return text
                return columns.record(
                    {f["name"]: inner(f["type"], schema["name"]) for f in schema["fields"]}
                )
            case "array" | "map", _ if not nesting.expands(columns.UNNAMED, above, fields=1):
                return text
            case "array", _:
                return columns.array(inner(schema["items"]))
            case "map", _:
                return columns.mapping(columns.scalar("string"), inner(schema["values"]))
            case "bytes" | "fixed", "decimal":
                return columns.unscaled(schema["precision"], schema.get("scale", 0))
            case "fixed", "uuid" if schema["size"] == 16:
                return columns.each(Kind("string"), _uuid)
            case "null", _:
                return columns.mapped(lambda _: None, columns.optional(text))
            case _, str() if (name, logical) in _TIMES:
                return columns.since_epoch(*_TIMES[name, logical])
            case _, str() if (name, logical) in _TIMES_OF_DAY:
                unit = _TIMES_OF_DAY[name, logical]
                return columns.scalar(name)._replace(kind=Kind(name, unit=unit))
        return columns.scalar({"enum": "string", "fixed": "bytes"}.get(name, name))

    def in_bulk(self, schema: Any, kind: Kind) -> cursors.Read:
        """Return a reader for the values of `column`. Raises DeclinedError for JSON text."""
        if kind.name == "json":
            raise cursors.DeclinedError
        if isinstance(schema := self.resolved(schema), list):
            branches = self._branches(schema)
            indexes = [n for n, each in enumerate(schema) if self.resolved(each)["type"] != "null"]
            if len(indexes) != len(branches):  # a type is repeated
                raise cursors.DeclinedError
            readers = {
                name: (index, self.in_bulk(each, kind.fields[name][1] if kind.union else kind))
                for index, (name, each) in zip(indexes, branches.items(), strict=True)
            }
            return avro_bulk.union(len(schema), readers)
        match schema["type"]:
            case "record" | "error" if len(kind.fields) == len(schema["fields"]):
                fields = zip(schema["fields"], kind.fields.values(), strict=True)
                return cursors.record(
                    {f["name"]: self.in_bulk(f["type"], each) for f, (_, each) in fields}
                )
            case "array" if kind.element:
                return avro_bulk.array(self.in_bulk(schema["items"], kind.element))
            case "map" if kind.element:
                return avro_bulk.mapping(self.in_bulk(schema["values"], kind.element))
            case "enum":
                return avro_bulk.enum(schema["symbols"])
            case "fixed" if type(schema["size"]) is int and 0 < schema["size"] < 2**31:
                name = "bytes"
                read = avro_bulk.fixed(schema["size"])
            case name if name in avro_bulk.PRIMITIVES:
                read = avro_bulk.PRIMITIVES[name]
            case _:
                raise cursors.DeclinedError
        if kind.name == columns.scalar(name).kind.name:
            return read
        return avro_bulk.logical(read, self._column(schema, (), Nesting(1)).build)

    def defaults(self, schema: Any, kind: Kind, path: str) -> Iterator[tuple[str, Any]]:
        """Yield the default of each field below a type, or None if it has no valid one."""
        if isinstance(schema := self.resolved(schema), list):
            for name, each in self._branches(schema).items():
                if kind.union:
                    yield from self.defaults(each, kind.fields[name][1], f"{path}.{name}")
                else:
                    yield from self.defaults(each, kind, path)
        elif kind.name == "array" and kind.element:
            yield from self.defaults(schema["items"], kind.element, path)
        elif kind.fields:
            for field in schema["fields"]:
                inner = f"{path}.{field['name']}"
                default = None
                with suppress(*_INVALID, ArithmeticError, RecursionError, pa.ArrowException):
                    column = columns.deepest(partial(self.column, field["type"], ()))
                    rows = ValueRows(np.zeros(1, int), np.zeros(1, bool))
                    built = column.build([self._as_read(field["type"], field[_DEFAULT])], rows)
                    default = plain(built[0].as_py(), column.kind)
                yield inner, default
                yield from self.defaults(field["type"], kind.fields[field["name"]][1], inner)

    def _as_read(self, schema: Any, default: Any) -> Any:
        """Turn a default into the value that `_parse` returns for it."""
        if default is None:
            return None
        if isinstance(schema := self.resolved(schema), list):
            (name, first), *others = self._branches(schema).items()
            value = self._as_read(first, default)
            return {name: value} if others else value
        match schema["type"]:
            case "bytes" | "fixed":
                return default.encode("latin-1")
            case "array":
                return [self._as_read(schema["items"], each) for each in default]
            case "map":
                return {key: self._as_read(schema["values"], each) for key, each in default.items()}
            case "record" | "error":
                return {
                    f["name"]: self._as_read(f["type"], default.get(f["name"], f.get(_DEFAULT)))
                    for f in schema["fields"]
                }
        return default

    def _plain(self, schema: Any, value: Any) -> Any:
        """Apply the logical types inside a value that is stored as JSON text."""
        schema = self.resolved(schema)
        if value is None:
            return None
        if isinstance(schema, list):
            branches = self._branches(schema)
            if len(branches) == 1:
                return self._plain(next(iter(branches.values())), value)
            return {name: self._plain(branches[name], each) for name, each in value.items()}
        match schema["type"]:
            case "null":
                return None
            case "record" | "error":
                return {
                    f["name"]: self._plain(f["type"], value[f["name"]]) for f in schema["fields"]
                }
            case "array":
                return [self._plain(schema["items"], each) for each in value]
            case "map":
                return {key: self._plain(schema["values"], each) for key, each in value.items()}
        logical: Callable[..., Any] | None = LOGICAL_READERS.get(
            f"{schema['type']}-{schema.get('logicalType')}"
        )
        return logical(value, schema, None) if logical else value


def _uuid(value: bytes) -> str:
    return str(UUID(bytes=value))
