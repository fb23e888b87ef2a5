"""The `RIHS01_` type hash, which ROS 2 advertises since Iron. rosbags cannot hash a `wstring`."""

import hashlib
import json
from collections.abc import Mapping
from typing import Any

from rosbags.interfaces import Nodetype

from orderwire.records.schemas.definitions import EMPTY, Fields, element
from orderwire.records.schemas.fields import SchemaError

# The numbers are those of type_description_interfaces/msg/FieldType.
_NESTED = 1
_BASE_TYPES = (
    *("int8", "uint8", "int16", "uint16", "int32", "uint32", "int64", "uint64"),
    *("float32", "float64", "float128", "char", "wchar", "bool", "byte", "string", "wstring"),
)
_BASE_IDS = {name: number for number, name in enumerate(_BASE_TYPES, start=2)}
_BOUNDED_IDS = {"string": 21, "wstring": 22}
_BASE_NAMES = {number: name for name, number in (*_BASE_IDS.items(), *_BOUNDED_IDS.items())}
_ARRAY = 48
_BOUNDED_SEQUENCE = 96
_UNBOUNDED_SEQUENCE = 144


def hash_of(types: Mapping[str, Fields]) -> str:
    """Hash the first type, which uses all the others. Raises SchemaError."""
    root, *used = types
    described = {
        "type_description": _message(root, types[root]),
        "referenced_type_descriptions": [_message(name, types[name]) for name in sorted(used)],
    }
    return f"RIHS01_{hashlib.sha256(json.dumps(described).encode()).hexdigest()}"


def _message(name: str, fields: Fields) -> dict[str, Any]:
    try:
        described = [{"name": field, "type": _field_type(each)} for field, each in fields or EMPTY]
    except KeyError as error:
        raise SchemaError(f"cannot hash {name}: unsupported type {error}") from None
    return {"type_name": name, "fields": described}


def _field_type(description: Any) -> dict[str, Any]:
    node, argument = element(description)
    capacity = string_capacity = 0
    if node == Nodetype.NAME:
        type_id = _NESTED
    else:
        base, string_capacity = argument
        type_id = _BOUNDED_IDS[base] if string_capacity else _BASE_IDS[base]
    if description[0] == Nodetype.ARRAY:
        capacity = description[1][1]
        type_id += _ARRAY
    elif description[0] == Nodetype.SEQUENCE:
        capacity = description[1][1]
        type_id += _BOUNDED_SEQUENCE if capacity else _UNBOUNDED_SEQUENCE
    return {
        "type_id": type_id,
        "capacity": capacity,
        "string_capacity": string_capacity,
        "nested_type_name": argument if node == Nodetype.NAME else "",
    }


def described_fields(message: Any) -> Fields:
    """Convert a decoded `IndividualTypeDescription`. Raises SchemaError."""
    fields: Fields = []
    for field in message["fields"]:
        described = field["type"]
        item_id = described["type_id"] % _ARRAY
        container = described["type_id"] - item_id
        description: Any
        if item_id == _NESTED:
            description = Nodetype.NAME, described["nested_type_name"]
        elif item_id in _BASE_NAMES:
            description = Nodetype.BASE, (_BASE_NAMES[item_id], described["string_capacity"])
        else:
            raise SchemaError(
                f"the field {field['name']!r} of {message['type_name']!r} has the unsupported "
                f"type id {described['type_id']}"
            )
        if container:
            node = Nodetype.ARRAY if container == _ARRAY else Nodetype.SEQUENCE
            description = node, (description, described["capacity"])
        fields.append((field["name"], description))
    return fields
