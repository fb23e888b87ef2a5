"""JSON payloads, described by JSON Schema."""

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec
from msgspec import inspect

from orderwire.records.schemas.fields import JSON, Codec, FieldType
from orderwire.records.schemas.values import json_text

UNION_KEYWORD = "x-orderwire-union"
"""Marks the schema of a topic whose type is a union. Its values have the fields of all members."""

_FORMATS = {
    "date-time": "timestamp",
    "date": "date",
    "time": "time",
    "duration": "duration",
    "decimal": "decimal",
}
_SCALARS = {"integer": "int64", "number": "float64", "string": "string", "boolean": "bool"}
_CONSTANTS = {int: "integer", float: "number", str: "string", bool: "boolean", type(None): "null"}
_NULL = FieldType("null")


def codec(name: str, schema_encoding: str, definition: bytes) -> Codec:
    """Return the codec for JSON payloads.

    Payloads are decoded without the definition, and are not validated against it.
    """
    return Codec(
        msgspec.json.Decoder().decode,
        lambda value: json_text(value).encode(),
        lambda: _Translator(msgspec.json.decode(definition or b"{}")).root(),
    )


def definition_of(kind: Any) -> bytes:
    """Return the JSON Schema of a type, with a format on every date and time."""
    document = msgspec.json.schema(kind, schema_hook=lambda _: {"title": "custom"})
    seen: set[tuple[Any, str]] = set()

    def options(node: Any) -> Iterator[dict[str, Any]]:
        if isinstance(node, dict):
            yield node
            if "$ref" in node:
                yield document["$defs"][node["$ref"].rpartition("/")[2]]
            for each in node.get("anyOf", ()):
                yield from options(each)

    def mark(info: inspect.Type, schema: Any) -> None:
        """Add the format to each date and time in a type's schema.

        msgspec omits the format unless a time zone is required.
        """
        for node in options(schema):
            match info:
                case inspect.Metadata():
                    mark(info.type, node)
                case inspect.UnionType():
                    for member in info.types:
                        mark(member, node)
                case inspect.DateTimeType() | inspect.TimeType() if node.get("type") == "string":
                    node["format"] = "time" if isinstance(info, inspect.TimeType) else "date-time"
                case inspect.CollectionType():
                    mark(info.item_type, node.get("items"))
                case inspect.DictType():
                    mark(info.value_type, node.get("additionalProperties"))
                case inspect.TupleType():
                    for pair in zip(info.item_types, node.get("prefixItems", ()), strict=False):
                        mark(*pair)
                case object(cls=cls, fields=fields) if (
                    node.get("title", "").partition("[")[0] == cls.__name__
                    and (cls, node["title"]) not in seen
                ):
                    seen.add((cls, node["title"]))
                    by_position = node.get("prefixItems", [])[-len(fields) :]
                    for at, field in enumerate(fields):
                        named = node.get("properties", {}).get(field.encode_name)
                        mark(field.type, by_position[at] if by_position else named)

    mark(inspect.type_info(kind), document)
    return msgspec.json.encode(document)


class _Translator:
    """Translates a JSON Schema to a `FieldType`. Unions and recursive references become `json`."""

    def __init__(self, document: Any) -> None:
        self._document = document
        self._references = {"#": JSON}

    def root(self) -> FieldType:
        if isinstance(self._document, dict) and self._document.get(UNION_KEYWORD):
            return self._merged_members()
        return self._value(self._document)

    def _merged_members(self) -> FieldType:
        fields: dict[str, list[Any]] = {}
        pending = deque([self._document])
        followed = set()
        while pending:
            match pending.popleft():
                case {"$ref": str(reference)}:
                    if reference not in followed:
                        followed.add(reference)
                        pending.appendleft(self._target(reference))
                case {"anyOf": [*options]} | {"oneOf": [*options]}:
                    pending.extend(options)
                case {"properties": dict(properties)}:
                    for name, node in properties.items():
                        if node != fields.setdefault(name, [node])[0]:
                            fields[name].append(node)
                case _:  # a member that is not an object
                    return JSON
        merged = tuple((name, self._one_of(nodes)) for name, nodes in fields.items())
        return FieldType("struct", merged) if merged else JSON

    def _value(self, node: Any) -> FieldType:
        return self._one_of([node])

    def _one_of(self, nodes: Iterable[Any]) -> FieldType:
        types = [each for each in map(self._translate, nodes) if each is not _NULL]
        if {each.kind for each in types} == {"int64", "float64"}:
            return FieldType("float64")
        if types and all(each is types[0] or _is_same_scalar(each, types[0]) for each in types):
            return types[0]
        return JSON

    def _translate(self, node: Any) -> FieldType:
        match node:
            case {"$ref": str(reference)}:
                return self._follow(reference)
            case {"anyOf": [*options]} | {"oneOf": [*options]} | {"allOf": [_] as options}:
                return self._one_of(options)
            case {"type": [*names]}:
                kinds = set(map(str, names)) - {"null"}
                if len(kinds) == 1 or kinds <= _SCALARS.keys():
                    return self._one_of({**node, "type": name} for name in kinds)
            case {"type": "null"}:
                return _NULL
            case {"enum": [*values]}:
                return self._one_of({"type": _CONSTANTS.get(type(each))} for each in values)
            case {"type": "string", "contentEncoding": "base64"}:
                return FieldType("bytes")
            case {"type": "string", "format": str(name)} if name in _FORMATS:
                return FieldType(_FORMATS[name])
            case {"type": str(name)} if name in _SCALARS:
                return FieldType(_SCALARS[name])
            case {"properties": dict(fields)} if fields:
                return FieldType(
                    "struct", tuple((name, self._value(each)) for name, each in fields.items())
                )
            case {"additionalProperties": dict(item)}:
                return FieldType("map", item=self._value(item), key=FieldType("string"))
            case {"prefixItems": [*items]}:
                return FieldType("list", item=self._one_of(items))
            case {"items": dict(item)}:
                return FieldType("list", item=self._value(item))
        return JSON

    def _follow(self, reference: str) -> FieldType:
        if reference not in self._references:
            self._references[reference] = JSON
            self._references[reference] = self._translate(self._target(reference))
        return self._references[reference]

    def _target(self, reference: str) -> Any:
        node = self._document if reference.startswith("#/") else None
        for step in reference.split("/")[1:]:
            step = step.replace("~1", "/").replace("~0", "~")
            node = node.get(step) if isinstance(node, dict) else None
        return node


def _is_same_scalar(one: FieldType, other: FieldType) -> bool:
    return one.kind == other.kind and not one.fields and one.item is None
