"""The public description of a topic's payloads."""

import hashlib
import importlib
import os
from collections.abc import Callable, Iterable
from functools import lru_cache
from types import ModuleType
from typing import Any

import msgspec

from orderwire.base.extras import optional_imports
from orderwire.records.schemas.fields import Codec, FieldType, Fit, SchemaError, bounded
from orderwire.records.schemas.python_types.formats import name_of, schema_definition

_MODULES = {
    ("protobuf", "protobuf"): "protobuf",
    ("cdr", "ros2msg"): "cdr",
    ("cdr", "ros2idl"): "cdr",
    ("ros1", "ros1msg"): "cdr",
    ("json", "jsonschema"): "json_schema",
    ("json", ""): "json_schema",
}
_REASON_LENGTH_MAX = 300


class Schema(msgspec.Struct, frozen=True):
    """Describes payloads, with the encoding names and definition formats of MCAP.

    A definition is parsed on first use. Any encoding can be carried and recorded; `protobuf`,
    `cdr`, `ros1` and `json` can also be decoded.
    """

    name: str
    """The type's name, such as `shop.Order` or `sensor_msgs/msg/Imu`."""
    encoding: str
    """The encoding of payloads: `protobuf`, `cdr` or `json`."""
    schema_encoding: str = ""
    """The format of the definition: `protobuf`, `ros2msg`, `ros2idl`, `jsonschema`, or `""`."""
    definition: bytes = b""
    """A `FileDescriptorSet`, concatenated `.msg` or `.idl` files, or a JSON Schema."""

    def __post_init__(self) -> None:
        for field, kind in zip(self.__struct_fields__, (str, str, str, bytes), strict=True):
            if not isinstance(value := getattr(self, field), kind):
                raise SchemaError(
                    f"Schema.{field} must be {kind.__name__}, got {type(value).__name__}"
                )

    def __repr__(self) -> str:
        return (
            f"Schema({self.name!r}, {self.encoding!r}, {self.schema_encoding!r}, "
            f"<{len(self.definition)} bytes>)"
        )

    @classmethod
    def from_type(cls, kind: Any) -> "Schema":
        """Describe a class or a union that `Topic.type` sends as JSON or Protobuf."""
        if is_protobuf(kind):
            return cls.from_protobuf(kind)
        return cls(name_of(kind), "json", "jsonschema", schema_definition(kind))

    @classmethod
    def from_protobuf(cls, message_class: Any) -> "Schema":
        """Describe a generated Protobuf message class."""
        if not is_protobuf(message_class):
            raise SchemaError(f"{message_class!r} is not a Protobuf message class")
        descriptor = message_class.DESCRIPTOR
        definition = _module("protobuf").descriptor_set(descriptor.file)
        return cls(descriptor.full_name, "protobuf", "protobuf", definition)

    @classmethod
    def from_descriptor_set(cls, descriptor_set: bytes, name: str) -> "Schema":
        """Describe a message in the output of `protoc --include_imports --descriptor_set_out`."""
        schema = cls(name, "protobuf", "protobuf", descriptor_set)
        schema.decoder()
        return schema

    @classmethod
    def from_ros2(cls, name: str, paths: Iterable[str | os.PathLike[str]] = ()) -> "Schema":
        """Describe a ROS 2 type, such as `sensor_msgs/msg/Imu`.

        Args:
            name: The type's name.
            paths: `.msg`, `.srv`, `.action` and `.idl` files, or folders of them. They override the
                standard types, which are those of `$ROS_DISTRO`, or else of Jazzy.
        """
        schema: Schema = _module("ros2").Ros2Types(paths).schema(name)
        return schema

    @property
    def id(self) -> str:
        """32 hexadecimal digits that are equal for equal schemas."""
        return _digest(self)

    def decoder(self) -> Callable[[bytes], Any]:
        """Return `decode` as a function. Raises `SchemaError` if the definition is unusable."""
        return self._codec().decode

    def decode(self, payload: bytes) -> Any:
        """Decode a payload to dictionaries, lists and scalars. Raises `SchemaError`."""
        return self._codec().decode(payload)

    def reader(self) -> Callable[[bytes, Fit], tuple[Any, bool]]:
        """Internal: like `decoder`, for `Codec.read`."""
        codec = self._codec()
        return codec.read or (lambda payload, _: (codec.decode(payload), True))

    def encode(self, value: Any) -> bytes:
        """Encode a value in the form that `decode` returns, or its JSON. Raises `SchemaError`."""
        return self._codec().encode(value)

    def field_type(self) -> FieldType:
        """Return the type of decoded values. Raises `SchemaError`."""
        return self._codec().field_type()

    def _codec(self) -> Codec:
        codec = _parse(self)
        if isinstance(codec, str):
            raise SchemaError(codec)
        return codec


def is_protobuf(kind: Any) -> bool:
    """Return whether this is a Protobuf message class, without importing the library."""
    return (
        isinstance(kind, type)
        and getattr(kind, "DESCRIPTOR", None) is not None
        and hasattr(kind, "FromString")
    )


def _module(name: str) -> ModuleType:
    with optional_imports():
        return importlib.import_module(f"orderwire.records.schemas.{name}")


@lru_cache(1_024)
def _digest(schema: Schema) -> str:
    return hashlib.sha256(msgspec.msgpack.encode(msgspec.structs.astuple(schema))).hexdigest()[:32]


@lru_cache(1_024)
def _parse(schema: Schema) -> Codec | str:
    """Return the codec or why there is none, so that a bad definition is parsed only once."""
    name = repr(schema.name[:_REASON_LENGTH_MAX])
    # Recorders write an empty definition both for an empty type and for one they cannot find.
    empty = schema.schema_encoding in ("ros1msg", "ros2msg") and schema.name.endswith("/Empty")
    if not (schema.definition or empty or schema.encoding == "json"):
        return f"schema {name} has no definition"
    if (module := _MODULES.get((schema.encoding, schema.schema_encoding))) is None:
        return (
            f"schema {name} has encoding {schema.encoding!r} with {schema.schema_encoding!r}; "
            "use protobuf with protobuf, cdr with ros2msg or ros2idl, ros1 with ros1msg, or json "
            "with jsonschema"
        )
    unusable = f"cannot use schema {name}"
    try:
        codec = _checked(_module(module).codec, unusable)(
            schema.name, schema.schema_encoding, schema.definition
        )
    except SchemaError as error:
        return str(error)
    invalid = f"the payload is not a valid {name}"
    return Codec(
        _checked(codec.decode, invalid),
        _checked(codec.encode, f"the value is not a valid {name}"),
        lru_cache(_checked(lambda: bounded(codec.field_type()), unusable)),
        _checked(codec.read, invalid) if codec.read else None,
    )


def _checked(function: Callable[..., Any], what: str) -> Callable[..., Any]:
    """Wrap a function so that its errors become SchemaError.

    The libraries raise anything from `AssertionError` to `struct.error` on bad input.
    """

    def call(*arguments: Any) -> Any:
        try:
            return function(*arguments)
        except RecursionError:
            raise SchemaError(f"{what}: it is nested too deeply") from None
        except Exception as error:
            reason = " ".join(str(error)[:_REASON_LENGTH_MAX].split()) or type(error).__name__
            raise SchemaError(f"{what}: {reason}") from None

    return call
