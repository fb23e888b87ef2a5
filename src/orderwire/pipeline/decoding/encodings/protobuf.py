"""Protobuf payloads to columns, decoded by the `protobuf` library."""

from collections.abc import Iterator, Sequence
from functools import partial
from operator import attrgetter, methodcaller
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from google.protobuf import descriptor_pb2, json_format

from orderwire.pipeline.decoding.encodings import columns
from orderwire.pipeline.decoding.encodings.columns import Column, Nesting, PayloadReader, ValueRows
from orderwire.pipeline.decoding.kinds import ANY_DECIMAL, VALUE, Kind
from orderwire.pipeline.decoding.values import rounded
from orderwire.records.schemas import SchemaError
from orderwire.records.schemas.protobuf import SCALARS, is_map, is_repeated, message_class

_DYNAMIC = {f"google.protobuf.{name}" for name in ("Struct", "Value", "ListValue")}


def message_name(definition: bytes, indexes: Sequence[int]) -> str:
    """Follow Confluent's message indexes in the last file of a descriptor set."""
    file = descriptor_pb2.FileDescriptorSet.FromString(definition).file[-1]
    names, messages = [file.package], file.message_type
    for index in indexes:
        if not 0 <= index < len(messages):
            raise SchemaError(f"{file.name} has no message with the indexes {list(indexes)}")
        names.append(messages[index].name)
        messages = messages[index].nested_type
    return ".".join(filter(None, names))


def reader(name: str, definition: bytes) -> PayloadReader:
    """Take the full name of a message and a descriptor set."""
    kind = message_class(name, definition)
    column = columns.deepest(partial(_message, kind.DESCRIPTOR, ()))
    if not column.kind.fields:
        column = columns.struct({VALUE: column})

    def read(payloads: pa.Array, rows: ValueRows) -> pa.Array:
        messages = list(map(kind.FromString, payloads.to_pylist()))
        built = column.build(messages, rows)
        # Fields that the schema lacks show in the size.
        for message in messages:
            message.DiscardUnknownFields()
        known = np.fromiter(map(len, map(kind.SerializePartialToString, messages)), np.int64)
        for at in np.flatnonzero(known != pc.binary_length(payloads).to_numpy()):
            if kind.FromString(payloads[at].as_py()) != messages[at]:
                rows.lose(at)
        return built

    def defaults() -> dict[str, Any]:
        return dict(_defaults(kind.DESCRIPTOR, column.kind, ""))

    return PayloadReader(column.kind, read, name=kind.DESCRIPTOR.full_name, defaults=defaults)


def _defaults(descriptor: Any, struct: Kind, path: str) -> Iterator[tuple[str, Any]]:
    """Yield the values that a message cannot distinguish from an absent field."""
    for field in (each for each in descriptor.fields if each.name in struct.fields):
        inner, kind = f"{path}.{field.name}", struct.fields[field.name][1]
        if is_repeated(field):
            yield inner, {} if is_map(field) else []
        elif field.enum_type is not None and not field.has_presence:
            yield inner, field.enum_type.values[0].name
        elif not field.has_presence:
            yield inner, field.default_value
        if field.message_type is not None and not is_map(field):
            yield from _defaults(field.message_type, kind.element or kind, inner)


def _message(descriptor: Any, above: tuple[str, ...], nesting: Nesting) -> Column:
    name, pool = descriptor.full_name, descriptor.file.pool
    if name == "google.protobuf.Timestamp":
        return Column(Kind("timestamp"), _timestamps)
    if name == "confluent.type.Decimal":
        return Column(ANY_DECIMAL, _decimals)
    if descriptor.file.name == "google/protobuf/wrappers.proto":
        return _field(descriptor.fields[0], above, nesting)
    fields = [
        *descriptor.fields,
        *sorted(pool.FindAllExtensions(descriptor), key=attrgetter("number")),
    ]
    if name in _DYNAMIC or not nesting.expands(name, above, len(fields)):
        return columns.as_json(partial(_plain, pool))
    return columns.struct(
        {
            each.full_name if each.is_extension else each.name: _field(
                each, (*above, name), nesting
            )
            for each in fields
        }
    )


def _field(field: Any, above: tuple[str, ...], nesting: Nesting) -> Column:
    """Return the column of a field, which takes the messages that have it."""
    if is_map(field):
        key, item = (_value(each, (*above, " "), nesting) for each in field.message_type.fields)
        column = columns.mapping(key, item)
    elif is_repeated(field):
        column = columns.array(_value(field, (*above, " "), nesting))
    else:
        column = _value(field, above, nesting)
    if field.is_extension:
        column = columns.mapped(lambda message: message.Extensions[field], column)
        has = methodcaller("HasExtension", field)
    else:
        column = columns.mapped(attrgetter(field.name), column)
        has = methodcaller("HasField", field.name)
    return columns.where(partial(map, has), column) if field.has_presence else column


def _value(field: Any, above: tuple[str, ...], nesting: Nesting) -> Column:
    if field.message_type is not None:
        return _message(field.message_type, above, nesting)
    if field.enum_type is None:
        return columns.scalar(SCALARS[field.type].kind)
    known = pa.array([each.number for each in field.enum_type.values], pa.int32())
    names = pa.array([each.name for each in field.enum_type.values])

    def build(values: list[Any], _: ValueRows) -> pa.Array:
        numbers = pa.array(values, pa.int32())
        named = names.take(pc.index_in(numbers, known))
        return pc.coalesce(named, numbers.cast(pa.string())) if named.null_count else named

    return Column(Kind("string"), build)


def _timestamps(messages: list[Any], rows: ValueRows) -> pa.Array:
    seconds, nanos = (
        np.fromiter(map(attrgetter(name), messages), np.int64) for name in ("seconds", "nanos")
    )
    return columns.moments("timestamp", seconds, 1_000_000, nanos, rows)


def _decimals(messages: list[Any], rows: ValueRows) -> pa.Array:
    exact = [columns.decimal_of(each.value, each.scale) for each in messages]
    stored = list(map(rounded, exact))
    rows.lose(np.array([a != b for a, b in zip(exact, stored, strict=True)], bool))
    return pa.array(stored, pa.decimal128(*ANY_DECIMAL.digits))


def _plain(pool: Any, message: Any) -> Any:
    try:
        return json_format.MessageToDict(
            message, preserving_proto_field_name=True, descriptor_pool=pool
        )
    except (json_format.Error, TypeError) as error:  # an `Any` of an unknown type
        raise ValueError(error) from None
