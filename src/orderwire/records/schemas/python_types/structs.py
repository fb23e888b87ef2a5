"""The JSON formats of the classes that msgspec converts: structs, dataclasses and TypedDicts."""

from collections.abc import Callable
from types import GenericAlias
from typing import Any, cast

import msgspec
from msgspec import inspect

from orderwire.base.imported import is_instance_of
from orderwire.records.schemas.json_schema import definition_of
from orderwire.records.schemas.python_types.classes import class_of, is_typed_dict


class NativeFormat:
    """One class, or a union of tagged structs."""

    def __init__(self, kind: Any) -> None:
        self._kind = kind
        self.encode: Callable[[Any], bytes] = _encode_json
        self.decode: Callable[[bytes], Any] = msgspec.json.Decoder(kind).decode

    def json_schema(self) -> dict[str, Any]:
        """Describe the payloads."""
        return _schema_of(self._kind)


class _Tag(msgspec.Struct):
    type: str


class UntaggedUnionFormat:
    """Adds the class's name under the key `type`, as `tag=True` does for a struct."""

    def __init__(self, members: list[Any]) -> None:
        """Prepare the members' tags. Raises TypeError if they would not identify each member."""
        names = [each.__name__ for each in members]
        for member in members:
            if problem := _why_untaggable(member, names):
                raise TypeError(
                    f"{member.__name__} {problem}; make every member of the union a msgspec.Struct "
                    "with its own tag, or a pydantic model with a discriminator"
                )
        self._members = members
        self._prefixes = {
            class_of(each): _encode_json(_Tag(each.__name__))[:-1] for each in members
        }
        self._decoders = {each.__name__: msgspec.json.Decoder(each) for each in members}
        self._tags = msgspec.json.Decoder(_Tag)
        self.encode: Callable[[Any], bytes] = self._encode
        self.decode: Callable[[bytes], Any] = self._decode

    def _encode(self, value: Any) -> bytes:
        prefix = self._prefixes[type(value)]
        fields = _encode_json(value)
        return prefix + (b"}" if fields == b"{}" else b"," + fields[1:])

    def _decode(self, data: bytes) -> Any:
        name = self._tags.decode(data).type
        if name not in self._decoders:
            raise msgspec.ValidationError(f"Invalid value {name!r:.100} - at `$.type`")
        return self._decoders[name].decode(data)

    def json_schema(self) -> dict[str, Any]:
        """Describe the payloads. A member that is also the type of a field has no tag there."""
        together = _schema_of(GenericAlias(tuple, tuple(self._members)))
        options = []
        for member, reference in zip(self._members, together["prefixItems"], strict=True):
            own = together["$defs"][reference["$ref"].rpartition("/")[2]]
            properties = {"type": {"enum": [member.__name__]}} | own["properties"]
            required = ["type", *own.get("required", ())]
            options.append(own | {"properties": properties, "required": required})
        return {"anyOf": options, "$defs": together["$defs"]}


def is_tagged(cls: Any) -> bool:
    """Return whether this is a struct class with a tag."""
    return issubclass(cls, msgspec.Struct) and cls.__struct_config__.tag is not None


def _why_untaggable(member: Any, names: list[str]) -> str | None:
    if is_typed_dict(class_of(member)):
        return "is a TypedDict, whose values do not know their class"
    if is_tagged(class_of(member)):
        return "has a tag, but another member has none"
    if names.count(member.__name__) > 1:
        return "has the same name as another member"
    info = cast(inspect.StructType | inspect.DataclassType, inspect.type_info(member))
    if isinstance(info, inspect.StructType) and (info.array_like or info.forbid_unknown_fields):
        return "sets array_like or forbid_unknown_fields, so its name cannot be added"
    if any(field.encode_name == "type" for field in info.fields):
        return "has a field named 'type', which is the key for the class's name"
    return None


def _schema_of(kind: Any) -> dict[str, Any]:
    return msgspec.json.decode(definition_of(kind), type=dict[str, Any])


def _from_numpy(value: Any) -> Any:
    if is_instance_of(value, "numpy", "generic"):
        return float(value) if is_instance_of(value, "numpy", "floating") else value.item()
    raise TypeError(f"JSON cannot hold a field of type {type(value).__name__}")


_encode_json = msgspec.json.Encoder(enc_hook=_from_numpy).encode
