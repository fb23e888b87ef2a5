"""Protobuf payloads, described by a `FileDescriptorSet`."""

import importlib
import re
from collections.abc import Callable
from datetime import UTC
from graphlib import TopologicalSorter
from operator import methodcaller
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message_factory

from orderwire.records.schemas.fields import JSON, Codec, FieldType, SchemaError
from orderwire.records.schemas.values import jsonable

_Convert = Callable[[Any], Any]
_FIELD = descriptor_pb2.FieldDescriptorProto
SCALARS = {
    getattr(_FIELD, f"TYPE_{name}"): FieldType(kind)
    for kind, names in {
        "bool": "BOOL",
        "bytes": "BYTES",
        "float32": "FLOAT",
        "float64": "DOUBLE",
        "int32": "INT32 SINT32 SFIXED32",
        "int64": "INT64 SINT64 SFIXED64",
        "string": "STRING ENUM",
        "uint32": "UINT32 FIXED32",
        "uint64": "UINT64 FIXED64",
    }.items()
    for name in names.split()
}
_WELL_KNOWN: dict[str, tuple[FieldType, _Convert]] = {
    "google.protobuf.Timestamp": (FieldType("timestamp"), methodcaller("ToDatetime", UTC)),
    "google.protobuf.Duration": (FieldType("duration"), methodcaller("ToTimedelta")),
    "google.protobuf.Struct": (JSON, json_format.MessageToDict),
    "google.protobuf.ListValue": (JSON, json_format.MessageToDict),
    "google.protobuf.Value": (JSON, json_format.MessageToDict),
}
_BUNDLED = re.compile(
    r"google/protobuf/(any|api|descriptor|duration|empty|field_mask|source_context|struct"
    r"|timestamp|type|wrappers)\.proto"
)


def descriptor_set(file: Any) -> bytes:
    """Serialize a file descriptor after everything that it imports."""
    files: dict[str, Any] = {}

    def add(each: Any) -> None:
        if each.name not in files:
            for dependency in each.dependencies:
                add(dependency)
            files[each.name] = descriptor_pb2.FileDescriptorProto.FromString(each.serialized_pb)

    add(file)
    result: bytes = descriptor_pb2.FileDescriptorSet(file=files.values()).SerializeToString()
    return result


def message_class(name: str, definition: bytes) -> Any:
    """Build a message class in a pool of its own, so that versions of a type do not collide."""
    files = {
        each.name: each for each in descriptor_pb2.FileDescriptorSet.FromString(definition).file
    }
    pool = descriptor_pool.DescriptorPool()
    imports = {path: each.dependency for path, each in files.items()}
    for path in TopologicalSorter(imports).static_order():
        if path in files:
            pool.Add(files[path])
        elif bundled := _BUNDLED.fullmatch(path):
            module = importlib.import_module(f"google.protobuf.{bundled[1]}_pb2")
            needed = descriptor_pb2.FileDescriptorSet.FromString(descriptor_set(module.DESCRIPTOR))
            for each in needed.file:
                pool.Add(each)
        else:
            raise SchemaError(f"it lacks the import {path!r}; run protoc with --include_imports")
    try:
        return message_factory.GetMessageClass(pool.FindMessageTypeByName(name.lstrip(".")))
    except KeyError:
        known = [
            f"{file.package}.{each.name}".lstrip(".")
            for file in files.values()
            for each in file.message_type
            if file.package != "google.protobuf"
        ]
        raise SchemaError(f"no such message; it defines {', '.join(known) or 'none'}") from None


def codec(name: str, schema_encoding: str, definition: bytes) -> Codec:
    """Parse a descriptor set."""
    kind = message_class(name, definition)
    parse, convert = kind.FromString, _converter(kind.DESCRIPTOR, {})

    def encode(value: Any) -> bytes:
        pool = kind.DESCRIPTOR.file.pool
        message = json_format.ParseDict(jsonable(value), kind(), descriptor_pool=pool)
        payload: bytes = message.SerializeToString()
        return payload

    return Codec(
        lambda payload: convert(parse(payload)), encode, lambda: _type_of(kind.DESCRIPTOR, {})
    )


def is_repeated(field: Any) -> bool:
    """Return whether a field descriptor is that of a list or a map."""
    if hasattr(field, "is_repeated"):  # replaces `label` since protobuf 6
        return bool(field.is_repeated)
    return bool(field.label == _FIELD.LABEL_REPEATED)


def is_map(field: Any) -> bool:
    """Return whether a field descriptor is that of a map."""
    return field.message_type is not None and field.message_type.GetOptions().map_entry


def _converter(descriptor: Any, known: dict[str, _Convert]) -> _Convert:
    """Return a function from a message to a dictionary that has every field."""
    if descriptor.full_name in _WELL_KNOWN:
        return _WELL_KNOWN[descriptor.full_name][1]
    if descriptor.full_name in known:
        return known[descriptor.full_name]
    fields: list[tuple[str, bool, _Convert | None]] = []

    def convert(message: Any) -> dict[str, Any]:
        values: dict[str, Any] = {}
        for name, optional, change in fields:
            if optional and not message.HasField(name):
                values[name] = None
            elif change is None:
                values[name] = getattr(message, name)
            else:
                values[name] = change(getattr(message, name))
        return values

    known[descriptor.full_name] = convert
    fields += [
        (each.name, each.has_presence, _field_converter(each, known)) for each in descriptor.fields
    ]
    return convert


def _field_converter(field: Any, known: dict[str, _Convert]) -> _Convert | None:
    if is_map(field):
        value = _field_converter(field.message_type.fields_by_name["value"], known)
        return dict if value is None else lambda pairs: {key: value(pairs[key]) for key in pairs}
    one: _Convert | None = None
    if field.message_type is not None:
        one = _converter(field.message_type, known)
    elif field.enum_type is not None:
        one = _EnumNames((v.number, v.name) for v in reversed(field.enum_type.values)).__getitem__
    if is_repeated(field):
        return list if one is None else lambda items: list(map(one, items))
    return one


class _EnumNames(dict[int, str]):
    def __missing__(self, number: int) -> str:
        return str(number)


def _type_of(descriptor: Any, known: dict[str, FieldType]) -> FieldType:
    """A message is `json` where it occurs inside itself."""
    name = descriptor.full_name
    if name in _WELL_KNOWN:
        return _WELL_KNOWN[name][0]
    if name not in known:
        known[name] = JSON
        fields = tuple((each.name, _field_type(each, known)) for each in descriptor.fields)
        known[name] = FieldType("struct", fields)
    return known[name]


def _field_type(field: Any, known: dict[str, FieldType]) -> FieldType:
    if is_map(field):
        key, item = (_field_type(each, known) for each in field.message_type.fields)
        return FieldType("map", item=item, key=key)
    one = SCALARS.get(field.type) or _type_of(field.message_type, known)
    return FieldType("list", item=one) if is_repeated(field) else one
