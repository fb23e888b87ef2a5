"""Sparkplug B's Protobuf messages, and the values that its data types put into them."""

import re
import zlib
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import cache
from typing import Any

import numpy as np
from google.protobuf import descriptor_pb2
from google.protobuf.message import DecodeError, Message

from orderwire.pipeline.decoding.values import UndecodableError
from orderwire.records.schemas.protobuf import message_class

INFLATED_BYTES_MAX = 64 << 20
_COMPRESSED = "SPBV1.0_COMPRESSED"
"""The `uuid` of a payload whose `body` is the real one, in zlib's or gzip's format."""
_INTEGERS = [f"{sign}Int{bits}" for sign in ("", "U") for bits in (8, 16, 32, 64)]
DATATYPES = dict(
    enumerate(
        [
            *(*_INTEGERS, "Float", "Double", "Boolean", "String", "DateTime", "Text", "UUID"),
            *("DataSet", "Bytes", "File", "Template", "PropertySet", "PropertySetList"),
            *(f"{item}Array" for item in (*_INTEGERS, "Float", "Double", "Boolean", "String")),
            "DateTimeArray",
        ],
        start=1,
    )
)
_BITS = {name: int(name.lstrip("UInt")) for name in _INTEGERS}
_FIELDS = {
    **dict.fromkeys(_INTEGERS, ("int", "long")),  # libraries disagree on the field of a UInt32
    **dict.fromkeys(("Float", "Double"), ("float", "double")),
    **dict.fromkeys(("String", "Text", "UUID"), ("string",)),
    **{name: (name.lower(),) for name in ("Boolean", "DataSet", "Template")},
    **{name: (name.lower(),) for name in ("PropertySet", "PropertySetList")},
    "DateTime": ("long",),
}
"""The value fields that may hold each type. The other types are in `bytes`."""
_EVIDENT = {
    "float": "Float",
    "double": "Double",
    "boolean": "Boolean",
    "string": "String",
    "dataset": "DataSet",
    "template": "Template",
    "propertyset": "PropertySet",
    "propertysetlist": "PropertySetList",
}
"""The fields whose values need no declared type."""
_SCALARS = "|int:uint64 |long:uint64 |float:float |double:double |boolean:bool |string:string"
_MESSAGES = {
    "Payload": "?timestamp:uint64 *metrics:Metric ?seq:uint64 uuid:string body:bytes",
    "Metric": "name:string ?alias:uint64 ?timestamp:uint64 datatype:uint32 is_historical:bool "
    f"is_transient:bool is_null:bool metadata:MetaData properties:PropertySet {_SCALARS} "
    "|bytes:bytes |dataset:DataSet |template:Template",
    "MetaData": "?is_multi_part:bool content_type:string ?size:uint64 ?seq:uint64 file_name:string "
    "file_type:string md5:string description:string",
    "PropertySet": "*keys:string *values:Property",
    "PropertySetList": "*sets:PropertySet",
    "Property": f"datatype:uint32 is_null:bool {_SCALARS} |propertyset:PropertySet "
    "|propertysetlist:PropertySetList",
    "DataSet": "width:uint64 *columns:string *datatypes:uint32 *rows:Row",
    "Row": "*cells:Cell",
    "Cell": _SCALARS,
    "Template": "version:string *metrics:Metric *parameters:Parameter template_ref:string "
    "is_definition:bool",
    "Parameter": f"name:string datatype:uint32 {_SCALARS}",
}
"""Fields in the order of their numbers. `?` is optional, `*` repeated and `|` a choice of value."""
_HEXADECIMAL_STRINGS = re.compile(rb"(?:(?:[0-9a-f]{2})*+\0)+")
_EVIDENT_CHARACTERS_MIN = 5
"""Fewer hexadecimal bytes may be printable by chance."""
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class ForeignPayloadError(UndecodableError):
    """A record is no valid Sparkplug message, whatever its birth."""


@cache
def _payload_class(text_as_bytes: bool = False) -> Any:
    types = descriptor_pb2.FieldDescriptorProto
    file = descriptor_pb2.FileDescriptorProto(name="sparkplug.proto", syntax="proto3")
    for message_name, fields in _MESSAGES.items():
        message = file.message_type.add(name=message_name)
        choices = []
        for number, described in enumerate(fields.split(), start=1):
            name, kind = described.lstrip("?*|").split(":")
            label = types.LABEL_REPEATED if described[0] == "*" else types.LABEL_OPTIONAL
            field = message.field.add(name=name, number=number, label=label)
            if kind in _MESSAGES:
                field.type = types.TYPE_MESSAGE
                field.type_name = f".{kind}"
            elif kind == "string" and text_as_bytes:
                field.type = types.TYPE_BYTES
            else:
                field.type = getattr(types, f"TYPE_{kind.upper()}")
            if choice := {"?": f"has_{name}", "|": "value"}.get(described[0]):
                if choice not in choices:
                    choices.append(message.oneof_decl.add(name=choice).name)
                field.oneof_index = choices.index(choice)
    return message_class(
        "Payload", descriptor_pb2.FileDescriptorSet(file=[file]).SerializeToString()
    )


def parse(data: bytes) -> tuple[Any, bool]:
    """Return a payload, and whether its metrics are all that it holds. Raises UndecodableError."""
    try:
        payload, is_utf8 = _parse_leniently(data)
        if payload.uuid == _COMPRESSED:
            inflater = zlib.decompressobj(32 + zlib.MAX_WBITS)
            data = inflater.decompress(payload.body, INFLATED_BYTES_MAX)
            if not inflater.eof:
                raise zlib.error(f"the body is cut off, or exceeds {INFLATED_BYTES_MAX} bytes")
            payload, is_utf8 = _parse_leniently(data)
    except (DecodeError, zlib.error) as error:
        raise ForeignPayloadError(f"not a Sparkplug B payload: {error}") from None
    size = payload.ByteSize()
    payload.DiscardUnknownFields()
    if size and not payload.ByteSize():
        raise ForeignPayloadError("not a Sparkplug B payload: it has none of its fields")
    has_more = size != payload.ByteSize() or payload.uuid or payload.body
    return payload, is_utf8 and not has_more


def _parse_leniently(data: bytes) -> tuple[Any, bool]:
    """Return a payload, and whether all its text was UTF-8, as Protobuf requires."""
    try:
        return _payload_class().FromString(data), True
    except (DecodeError, UnicodeDecodeError):  # the latter from the library's Python backend
        payload = _payload_class(text_as_bytes=True).FromString(data)
        _transcode(payload, _payload_class().DESCRIPTOR)
        return _payload_class().FromString(payload.SerializeToString()), False


def _transcode(message: Any, descriptor: Any) -> None:
    """Convert to UTF-8 the fields that `descriptor` declares as text."""
    for field, value in message.ListFields():
        declared = descriptor.fields_by_name[field.name]
        if declared.type == declared.TYPE_MESSAGE:
            for each in [value] if isinstance(value, Message) else value:
                _transcode(each, declared.message_type)
        elif declared.type == declared.TYPE_STRING and isinstance(value, bytes):
            setattr(message, field.name, _text(value).encode())
        elif declared.type == declared.TYPE_STRING:
            value[:] = [_text(each).encode() for each in value]


def _text(data: bytes) -> str:
    """Decode text as UTF-8, or else as Windows-1252 or Latin-1, which older devices send."""
    for encoding in ("utf-8", "cp1252"):
        with suppress(UnicodeDecodeError):
            return data.decode(encoding)
    return data.decode("latin-1")


def typed_value(holder: Any, number: int) -> tuple[str | None, Any]:
    """Return the data type and value of a metric, property, cell or parameter.

    `number` is its data type, or 0 if unknown. Raises UndecodableError.
    """
    field = None if getattr(holder, "is_null", False) else holder.WhichOneof("value")
    datatype = DATATYPES.get(number) if number else _EVIDENT.get(field or "")
    if field is None:
        return datatype, None
    if datatype is None:
        raise UndecodableError(f"unknown data type {number}" if number else "no data type")
    if field not in _FIELDS.get(datatype, ("bytes",)):
        raise UndecodableError(f"a value of type {datatype} is in the field for {field}")
    try:
        return datatype, _converted(datatype, field, getattr(holder, field))
    except (ValueError, OverflowError) as error:
        raise UndecodableError(f"invalid {datatype}: {error}") from None


def _converted(datatype: str, field: str, value: Any) -> Any:
    if datatype in _BITS:
        return _integer(datatype, field, value)
    if field == "float":
        return _shortest(np.float32(value))
    if datatype.endswith("Array"):
        return _array(datatype.removesuffix("Array"), value)
    match datatype:
        case "DateTime":
            return moment(value)
        case "PropertySet":
            return properties(value)
        case "PropertySetList":
            return list(map(properties, value.sets))
        case "DataSet":
            rows = [zip(row.cells, value.datatypes, strict=True) for row in value.rows]
            return {
                "columns": list(value.columns),
                "types": [DATATYPES.get(each) for each in value.datatypes],
                "rows": [[typed_value(*cell)[1] for cell in row] for row in rows],
            }
    return value


def _integer(datatype: str, field: str, value: int) -> int:
    """Read two's complement. Libraries extend the sign to the type's width, or to the field's."""
    bits = _BITS[datatype]
    if datatype.startswith("U"):
        if value >> bits:
            raise ValueError(f"{value} is out of range")
        return value
    if (bits, field) == (64, "int") and value >> 31 == 1:
        raise ValueError(f"the sign of {value} in a 32-bit field is unknown")
    width = next(each for each in (bits, 32, 64) if each >= bits and not value >> each)
    signed = value - (value >> width - 1 << width)
    if not -(1 << bits - 1) <= signed < 1 << bits - 1:
        raise ValueError(f"{value} is out of range")
    return signed


def _shortest(single: np.float32) -> float:
    """Return 12.1 instead of 12.100000381469727; both give the same float."""
    return float(str(single))


def _array(item: str, data: bytes) -> list[Any]:
    if item == "String":
        return _strings(data)
    if item == "Boolean":
        count = int.from_bytes(data[:4], "little")
        if len(data) < 4 + (count + 7) // 8:
            raise ValueError(f"{len(data)} bytes cannot hold {count} items")
        packed = np.frombuffer(data[4:], np.uint8)
        is_tahus = may_be_tahus("BooleanArray", data) and np.unpackbits(packed)[count:].any()
        bits = np.unpackbits(packed, count=count, bitorder="little" if is_tahus else "big")
        return list(map(bool, bits))
    name = {"Float": "float32", "Double": "float64", "DateTime": "uint64"}.get(item, item.lower())
    items = np.frombuffer(data, np.dtype(name).newbyteorder("<"))
    if item == "Float":
        return list(map(_shortest, items))
    return list(map(moment, items.tolist()) if item == "DateTime" else items.tolist())


def may_be_tahus(datatype: str, data: bytes) -> bool:
    """Return whether an array fits the packing of Eclipse Tahu's Python helper until 2024.

    Unlike the specification, it starts with the lowest bit, and spells strings in hexadecimal.
    """
    if datatype == "StringArray":
        return _HEXADECIMAL_STRINGS.fullmatch(data) is not None
    count = int.from_bytes(data[:4], "little")
    return datatype == "BooleanArray" and not int.from_bytes(data[4:], "little") >> count


def _strings(data: bytes) -> list[str]:
    """Read an array of strings. Hexadecimal ones are Tahu's if they evidently spell text."""
    items = list(map(_text, data.removesuffix(b"\0").split(b"\0"))) if data else []
    if may_be_tahus("StringArray", data) and not "".join(items).isdigit():
        with suppress(UnicodeDecodeError):
            spelt = [bytes.fromhex(each).decode() for each in items]
            if len(text := "".join(spelt)) >= _EVIDENT_CHARACTERS_MIN and text.isprintable():
                return spelt
    return items


def moment(milliseconds: int) -> datetime:
    """Convert a time since 1970, in two's complement. Raises OverflowError."""
    return _EPOCH + timedelta(milliseconds=milliseconds - (milliseconds >> 63 << 64))


def properties(listed: Any, known: dict[str, int] | None = None) -> dict[str, Any]:
    """Convert a property set; `known` are the data types of its birth. Raises ValueError."""
    return {
        key: typed_value(each, each.datatype or (known or {}).get(key, 0))[1]
        for key, each in zip(listed.keys, listed.values, strict=True)
    }
