"""CDR payloads, described by ROS 2 definitions, and ROS 1 payloads.

rosbags generates and executes Python code for each type. It therefore never sees a definition's own
text here: types and fields get generated names, and all else is a number or a known base type.
"""

from base64 import b64decode
from collections.abc import Callable, Mapping
from functools import cache, partial
from itertools import chain
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
from rosbags.interfaces import Nodetype
from rosbags.typesys import Stores, get_typestore

from orderwire.records.schemas import wide_strings
from orderwire.records.schemas.cdr_payloads import (
    ROOT,
    STRING,
    WSTRING,
    Payloads,
    Strings,
    without_spare_bytes,
)
from orderwire.records.schemas.definitions import (
    Fields,
    element,
    full_name,
    parse_idl,
    parse_msg,
    sections,
)
from orderwire.records.schemas.fields import Codec, FieldType, Fit, SchemaError, bounded
from orderwire.records.schemas.ros2_hash import hash_of
from orderwire.records.schemas.ros2_standard import implied_fields

UNROLLED_MAX = 2_500
"""rosbags generates code for each field, and each item of a fixed array of strings or messages."""
_PLACEHOLDER = "structure_needs_at_least_one_member"
_KINDS = {
    **{f"{sign}int{bits}": f"{sign}int{bits}" for sign in ("", "u") for bits in (8, 16, 32, 64)},
    **{name: name for name in ("bool", "float32", "float64", "string")},
    "byte": "uint8",
    "char": "uint8",
}
_UINT8 = Nodetype.BASE, ("uint8", 0)
_ROS1_TIMES: dict[str, Fields] = {
    f"builtin_interfaces/msg/{name}": [(n, (Nodetype.BASE, (kind, 0))) for n in ("sec", "nanosec")]
    for name, kind in (("Time", "uint32"), ("Duration", "int32"))
}
"""rosbags reads `time` and `duration` as the types of ROS 2, whose signs differ."""


class _Parsed(NamedTuple):
    root: str
    types: dict[str, Fields]
    ros1: bool


class _Type(NamedTuple):
    description: Any
    """For rosbags."""
    field_type: FieldType
    prepare: Callable[[Any], Any]
    """Converts a plain value, or None for the default, to what rosbags serializes."""


def codec(name: str, schema_encoding: str, definition: bytes) -> Codec:
    """Parse concatenated `.msg` or `.idl` files."""
    build = cache(partial(_compiled, _parsed(name, schema_encoding, definition)))
    builder = build(Strings())
    root = builder.root
    store = builder.store
    if schema_encoding == "ros1msg":
        return Codec(
            lambda payload: store.deserialize_ros1(memoryview(payload), ROOT),
            lambda value: bytes(store.serialize_ros1(root.prepare(value), ROOT)),
            lambda: root.field_type,
        )
    read = Payloads(lambda strings: build(strings).store).read
    return Codec(
        lambda payload: read(payload, Fit.ESTIMATED)[0],
        lambda value: bytes(store.serialize_cdr(root.prepare(value), ROOT)),
        lambda: root.field_type,
        read,
    )


def view_decoder(name: str, schema_encoding: str, definition: bytes) -> Callable[[bytes], Any]:
    """Return a CDR decoder that ignores spare bytes, and leaves numbers in NumPy arrays."""
    parsed = _parsed(name, schema_encoding, definition)
    read = Payloads(lambda strings: _compiled(parsed, strings, keeps_views=True).store).read
    return lambda payload: read(payload, Fit.VERIFIED)[0]


def trimmer(name: str, schema_encoding: str, definition: bytes) -> Callable[[bytes], bytes] | None:
    """Return a function that removes a payload's spare bytes, if the type can have any."""
    builder = _compiled(_parsed(name, schema_encoding, definition), Strings(), keeps_views=True)
    for _, description in chain.from_iterable(builder.used_types().values()):
        node, argument = element(description)
        kind = argument[0] if node == Nodetype.BASE else ""
        if kind == "wstring" or (description[0] == Nodetype.SEQUENCE and kind.endswith("64")):
            return partial(without_spare_bytes, builder.store)
    return None


def layout(name: str, schema_encoding: str, definition: bytes) -> dict[str, Fields]:
    """Return the fields of `ROOT` and of the types that it uses, with generated names."""
    store = _Builder(_parsed(name, schema_encoding, definition), Strings()).store
    return {generated: fields for generated, (_, fields) in store.fielddefs.items()}


def used_types(name: str, schema_encoding: str, definition: bytes) -> dict[str, Fields]:
    """Return the fields of a type, followed by those of all that it uses, by their own names."""
    return _Builder(_parsed(name, schema_encoding, definition), Strings()).used_types()


def type_hash(name: str, schema_encoding: str, definition: bytes) -> str:
    """Return the `RIHS01_` hash of a definition."""
    return hash_of(used_types(name, schema_encoding, definition))


def _parsed(name: str, schema_encoding: str, definition: bytes) -> _Parsed:
    ros1 = schema_encoding == "ros1msg"
    types = dict(_ROS1_TIMES) if ros1 else {}
    for section, text in sections(name, definition.decode(errors="replace")):
        types |= parse_idl(text) if schema_encoding == "ros2idl" else parse_msg(section, text)
    return _Parsed(name if name in types else full_name(name), types, ros1)


class _Builder:
    """Fills a type store whose messages are decoded to dictionaries."""

    def __init__(self, parsed: _Parsed, strings: Strings, *, keeps_views: bool = False) -> None:
        self._ros1 = parsed.ros1
        self._strings = strings
        self._keeps_views = keeps_views
        self.store: Any = get_typestore(Stores.EMPTY)
        self._types = {name: each[1] for name, each in self.store.fielddefs.items()} | parsed.types
        self._built: dict[str, _Type | None] = {}
        """By name. The value is `None` while a type is being built, which reveals recursion."""
        self._unrolled = 0
        """The size of the generated code in fields and array items, up to `UNROLLED_MAX`."""
        self.root = self.message(parsed.root)
        bounded(self.root.field_type)

    def used_types(self) -> dict[str, Fields]:
        return {name: self._types[name] for name in self._built}

    def message(self, name: str) -> _Type:
        if name in self._built:
            if (built := self._built[name]) is None:
                raise SchemaError(f"{name} contains itself")
            return built
        if name not in self._types:
            if (implied := implied_fields(name)) is None:
                raise SchemaError(f"it lacks the definition of {name}")
            self._types[name] = implied
        generated = f"generated/msg/T{len(self._built)}" if self._built else ROOT
        self._built[name] = None
        declared = [each for each in self._types[name] if each[0] != _PLACEHOLDER]
        fields = {field: self._field(description) for field, description in declared}
        if len(fields) < len(declared):
            raise SchemaError(f"{name} has two fields with the same name")
        described = [(f"f{n}", each.description) for n, each in enumerate(fields.values())]
        empty = _PLACEHOLDER if self._ros1 else "f0"  # which takes no byte in ROS 1
        self.store.fielddefs[generated] = [], described or [(empty, _UINT8)]
        self.store.types[generated] = _constructor(fields, self._keeps_views)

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

    def _string_of_units(self, name: str, unit: str, to_text: Callable[[Any], str]) -> _Type:
        """Give rosbags a message with a sequence in place of a string that it cannot read."""
        units = Nodetype.SEQUENCE, ((Nodetype.BASE, (unit, 0)), 0)
        self.store.fielddefs[name] = [], [("units", units)]
        self.store.types[name] = to_text
        return _scalar("string")._replace(description=(Nodetype.NAME, name))

    def _wide_string(self) -> _Type:
        text = self._string_of_units(WSTRING, *self._strings.wide)
        return text._replace(
            prepare=lambda value: SimpleNamespace(units=wide_strings.ros_units(text.prepare(value)))
        )

    def _field(self, description: Any) -> _Type:
        node, argument = element(description)
        if node == Nodetype.NAME:
            item = self.message(argument)
        elif argument[0] == "wstring" and not self._ros1:
            item = self._wide_string()
        elif argument[0] == "string" and self._strings.to_text:
            item = self._string_of_units(STRING, "uint8", self._strings.to_text)
        else:
            item = _scalar("int8" if self._ros1 and argument[0] == "byte" else argument[0])
        kind = item.field_type.kind
        length = 0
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


def _compiled(parsed: _Parsed, strings: Strings, *, keeps_views: bool = False) -> _Builder:
    """Return a builder whose store has generated its code, which takes most of the time."""
    builder = _Builder(parsed, strings, keeps_views=keeps_views)
    builder.store.get_msgdef(ROOT)
    return builder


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


def _constructor(fields: Mapping[str, _Type], keeps_views: bool) -> Callable[..., dict[str, Any]]:
    names = tuple(fields)
    arrays: list[tuple[str, Any]] = [
        (name, np.ndarray.tolist if item else np.ndarray.tobytes)
        for name, (_, each, _) in fields.items()
        if not keeps_views
        if ((item := each.item) and item.kind not in ("string", "struct")) or each.kind == "bytes"
    ]

    def construct(*values: Any) -> dict[str, Any]:
        message = dict(zip(names, values, strict=False))  # an empty type has a placeholder byte
        for name, convert in arrays:
            message[name] = convert(message[name])
        return message

    return construct
