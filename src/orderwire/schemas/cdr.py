"""CDR payloads, described by ROS 2 definitions, and ROS 1 payloads.

rosbags generates and executes Python code for each type. It therefore never sees a definition's own
text here: types and fields get generated names, and all else is a number or a known base type.
"""

from base64 import b64decode
from collections.abc import Callable, Mapping
from functools import cache, partial
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
from rosbags.interfaces import Nodetype
from rosbags.serde import SerdeError
from rosbags.typesys import Stores, get_typestore

from orderwire.schemas import wide_strings
from orderwire.schemas.definitions import Fields, element, full_name, parse_idl, parse_msg, sections
from orderwire.schemas.fields import Codec, FieldType, SchemaError, bounded
from orderwire.schemas.ros2_standard import implied_fields

UNROLLED_MAX = 2_500
"""rosbags generates code for each field, and each item of a fixed array of strings or messages."""
_PLACEHOLDER = "structure_needs_at_least_one_member"
_KINDS = {
    **{f"{sign}int{bits}": f"{sign}int{bits}" for sign in ("", "u") for bits in (8, 16, 32, 64)},
    **{name: name for name in ("bool", "float32", "float64", "string")},
    "byte": "uint8",
    "char": "uint8",
}
_WSTRING = "generated/msg/WString"
_UINT8 = Nodetype.BASE, ("uint8", 0)
_ROS1_TIMES: dict[str, Fields] = {
    f"builtin_interfaces/msg/{name}": [(n, (Nodetype.BASE, (kind, 0))) for n in ("sec", "nanosec")]
    for name, kind in (("Time", "uint32"), ("Duration", "int32"))
}
"""rosbags reads `time` and `duration` as the types of ROS 2, whose signs differ."""


class _Type(NamedTuple):
    description: Any
    """For rosbags."""
    field_type: FieldType
    prepare: Callable[[Any], Any]
    """Converts a plain value, or None for the default, to what rosbags serializes."""


def codec(name: str, schema_encoding: str, definition: bytes) -> Codec:
    """Parse concatenated `.msg` or `.idl` files."""
    ros1 = schema_encoding == "ros1msg"
    types = dict(_ROS1_TIMES) if ros1 else {}
    for section, text in sections(name, definition.decode(errors="replace")):
        types |= parse_idl(text) if schema_encoding == "ros2idl" else parse_msg(section, text)
    root = name if name in types else full_name(name)
    builder = _Builder(types, ros1, wide_strings.ROS)
    built = builder.codec(root)
    if _WSTRING not in builder.store.types:
        return built

    @cache
    def codec_for(layout: wide_strings.Layout) -> Codec:
        return built if layout is wide_strings.ROS else _Builder(types, ros1, layout).codec(root)

    return built._replace(decode=partial(_decode_wide, codec_for))


def _decode_wide(codec_for: Callable[[wide_strings.Layout], Codec], payload: bytes) -> Any:
    """Only a payload's length shows how its writer encodes a `wstring`."""
    padding = int.from_bytes(payload[3:4]) & 3  # which the header may declare
    reasons = []
    for layout in wide_strings.layouts(little_endian=payload[1:2] == b"\1"):
        try:
            return codec_for(layout).decode(payload[: len(payload) - padding])
        except SerdeError as error:
            reasons.append(str(error))
    raise SchemaError(reasons[0])


class _Builder:
    """Fills a type store whose messages are decoded to dictionaries."""

    def __init__(self, types: Mapping[str, Fields], ros1: bool, wide: wide_strings.Layout) -> None:
        self._ros1, self._wide = ros1, wide
        self.store: Any = get_typestore(Stores.EMPTY)
        self._types = {name: each[1] for name, each in self.store.fielddefs.items()} | dict(types)
        self._built: dict[str, _Type | None] = {}
        self._unrolled = 0

    def codec(self, name: str) -> Codec:
        root = self.message(name)
        bounded(root.field_type)
        store, generated = self.store, root.description[1]
        store.get_msgdef(generated)
        deserialize = store.deserialize_ros1 if self._ros1 else store.deserialize_cdr
        serialize = store.serialize_ros1 if self._ros1 else store.serialize_cdr
        return Codec(
            lambda payload: deserialize(memoryview(payload), generated),
            lambda value: bytes(serialize(root.prepare(value), generated)),
            lambda: root.field_type,
        )

    def message(self, name: str) -> _Type:
        if name in self._built:
            if (built := self._built[name]) is None:
                raise SchemaError(f"{name} contains itself")
            return built
        if name not in self._types:
            if (implied := implied_fields(name)) is None:
                raise SchemaError(f"it lacks the definition of {name}")
            self._types[name] = implied
        self._built[name] = None
        generated = f"generated/msg/T{len(self._built)}"
        declared = [each for each in self._types[name] if each[0] != _PLACEHOLDER]
        fields = {field: self._field(description) for field, description in declared}
        if len(fields) < len(declared):
            raise SchemaError(f"{name} has two fields with the same name")
        described = [(f"f{n}", each.description) for n, each in enumerate(fields.values())]
        empty = _PLACEHOLDER if self._ros1 else "f0"  # which takes no byte in ROS 1
        self.store.fielddefs[generated] = [], described or [(empty, _UINT8)]
        self.store.types[generated] = _constructor(fields)

        def prepare(value: Any) -> Any:
            if not isinstance(value := {} if value is None else value, dict):
                raise SchemaError(f"{name} must be an object, got {value!r}")
            if unknown := value.keys() - fields.keys():
                raise SchemaError(f"{name} has no field {min(unknown)!r}, only {', '.join(fields)}")
            values = [each.prepare(value.get(field)) for field, each in fields.items()] or [0]
            return SimpleNamespace(**{f"f{n}": each for n, each in enumerate(values)})

        field_type = FieldType("struct", tuple((n, each.field_type) for n, each in fields.items()))
        built = self._built[name] = _Type((Nodetype.NAME, generated), field_type, prepare)
        return built

    def _wide_string(self) -> _Type:
        """rosbags has no `wstring`, so it gets a message that holds the sequence of units."""
        units = Nodetype.SEQUENCE, ((Nodetype.BASE, (self._wide.unit, 0)), 0)
        self.store.fielddefs[_WSTRING] = [], [("units", units)]
        self.store.types[_WSTRING] = self._wide.to_text
        text = _scalar("string")
        return _Type(
            (Nodetype.NAME, _WSTRING),
            text.field_type,
            lambda value: SimpleNamespace(units=wide_strings.ros_units(text.prepare(value))),
        )

    def _field(self, description: Any) -> _Type:
        node, argument = element(description)
        if node == Nodetype.NAME:
            item = self.message(argument)
        elif argument[0] == "wstring" and not self._ros1:
            item = self._wide_string()
        else:
            item = _scalar("int8" if self._ros1 and argument[0] == "byte" else argument[0])
        kind, length = item.field_type.kind, 0
        if description[0] == Nodetype.ARRAY:
            length = description[1][1]
            if type(length) is not int or not 0 < length < 2**31:
                raise SchemaError(f"invalid array length {length!r}")
        numeric = kind not in ("string", "struct")
        self._unrolled += 1 if numeric else 1 + length
        if self._unrolled > UNROLLED_MAX:
            raise SchemaError(
                f"it has more than {UNROLLED_MAX} fields and items in fixed-length arrays of "
                "strings or messages"
            )
        if description[0] == node:
            return item

        def prepare(value: Any) -> Any:
            if value is None:
                return np.zeros(length, kind) if numeric else [item.prepare(None)] * length
            if kind == "uint8" and isinstance(value, str | bytes):
                data = b64decode(value, validate=True) if isinstance(value, str) else value
                items: Any = np.frombuffer(data, kind)
            elif isinstance(value, list):
                items = list(map(item.prepare, value))
            else:
                raise SchemaError(f"expected an array, got {value!r}")
            if length and len(items) != length:
                raise SchemaError(f"expected an array of {length} items, got {len(items)}")
            return np.asarray(items, kind) if numeric else items

        return _Type(
            (Nodetype.ARRAY if length else Nodetype.SEQUENCE, (item.description, length)),
            FieldType("bytes") if kind == "uint8" else FieldType("list", item=item.field_type),
            prepare,
        )


def _scalar(name: str) -> _Type:
    if (kind := _KINDS.get(name)) is None:
        raise SchemaError(f"the type {name} is not supported")
    plain: Any = {"bool": bool, "string": str, "float32": float, "float64": float}.get(kind, int)

    def prepare(value: Any) -> Any:
        if value is None:
            return plain()
        if plain is float and (type(value) is int or value in ("NaN", "Infinity", "-Infinity")):
            return float(value)
        if type(value) is not plain or (
            plain is int and not np.iinfo(kind).min <= value <= np.iinfo(kind).max
        ):
            raise SchemaError(f"expected {kind}, got {value!r}")
        return value

    return _Type((Nodetype.BASE, (kind, 0)), FieldType(kind), prepare)


def _constructor(fields: Mapping[str, _Type]) -> Callable[..., dict[str, Any]]:
    names = tuple(fields)
    arrays: list[tuple[str, Any]] = [
        (name, np.ndarray.tolist if item else np.ndarray.tobytes)
        for name, (_, each, _) in fields.items()
        if ((item := each.item) and item.kind not in ("string", "struct")) or each.kind == "bytes"
    ]

    def construct(*values: Any) -> dict[str, Any]:
        message = dict(zip(names, values, strict=False))  # an empty type has a placeholder byte
        for name, convert in arrays:
            message[name] = convert(message[name])
        return message

    return construct
