"""Rewrites the ROS 2 definitions of one file so that other libraries decode its messages.

The rules follow from two widely used readers:

- rosbags refuses a whole file for one definition that it cannot parse, and has one type per name.
- mcap-ros2-support reads only `.msg` text, in its strictest syntax, and takes `char` as signed.
- Neither reads a `wstring`.
- rosbags refuses a message with the spare bytes that ROS 2's `serialize_message` can leave.
"""

import re
from collections.abc import Callable
from itertools import chain, count
from typing import Any

from rosbags.interfaces import Nodetype

from orderwire.records.schemas import cdr, wide_strings
from orderwire.records.schemas.definitions import EMPTY, SEPARATOR, Fields, full_name, sections
from orderwire.records.schemas.fields import SchemaError
from orderwire.records.schemas.ros2_text import Closure, Definition, msg_text, schema_of
from orderwire.records.schemas.schema import Schema

WIDE_STRING = "orderwire/msg/WideString"
"""Replaces `wstring`. It has the UTF-16 code units, in the layout of ROS 2."""
_WIDE_FIELDS: Fields = [
    ("units", (Nodetype.SEQUENCE, ((Nodetype.BASE, (wide_strings.ROS.unit, 0)), 0)))
]
_MESSAGE_NAME = re.compile(r"[a-z](_?[a-z0-9])*/msg/[A-Z][A-Za-z0-9]*")
_NUMERIC = r"(?:byte|float(?:32|64)|u?int(?:8|16|32|64))"
_NUMBER = r"-?(?:0|[1-9]\d*)(?:\.\d+)?"
_FIELD_NAME = r"[a-z](?:_?[a-z0-9])*"
_CONSTANT = re.compile(rf"{_NUMERIC} +[A-Z](?:_?[A-Z0-9])* *= *{_NUMBER}", re.ASCII)
_TYPE = rf"(?:{_NUMERIC}|bool|string(?:<=\d+)?|(?!Header\b)(?:\w+/)?[A-Z]\w*)"
_FIELD = rf"{_TYPE}(?:\[(?:<=)?\d*\])? +{_FIELD_NAME}"
_FIELD_WITH_DEFAULT = rf"{_NUMERIC} +{_FIELD_NAME} +{_NUMBER}"
_PLAIN_LINE = re.compile(f"(?:{_CONSTANT.pattern}|{_FIELD}|{_FIELD_WITH_DEFAULT})?", re.ASCII)
_HEADING = re.compile(rf"^{SEPARATOR}MSG: [\w/]+\n", re.MULTILINE)


class PortableTypes:
    """The types of one file. A further version of a type gets the suffix `V2`, `V3` and so on."""

    def __init__(self) -> None:
        self._fields: dict[str, Fields] = {}
        """By the name that a type has in the file."""

    def schema(self, schema: Schema) -> Schema:
        """Return what the file stores for a `ros2msg` or `ros2idl` schema.

        A definition that Orderwire cannot use is left out, unless its syntax is plain.
        """
        text = schema.definition.decode(errors="replace")
        is_plain = schema.schema_encoding == "ros2msg" and _is_plain(text)
        try:
            schema.decoder()
            types = cdr.used_types(schema.name, schema.schema_encoding, schema.definition)
        except SchemaError:
            return schema if is_plain else Schema(schema.name, schema.encoding)
        names: dict[str, str] = {}
        root = self._register(next(iter(types)), types | {WIDE_STRING: _WIDE_FIELDS}, names)
        texts = dict(sections(schema.name, text)) if schema.schema_encoding == "ros2msg" else {}
        is_msg = all(map(_MESSAGE_NAME.fullmatch, names.values()))
        is_same = root == schema.name and all(old == new for old, new in names.items())
        if is_plain and is_msg and is_same and len(texts) == len(types):
            return schema
        texts = {full_name(name): each for name, each in texts.items()}
        closure: Closure = {}
        for old in filter(names.__contains__, [*types, WIDE_STRING]):
            fields = self._fields[names[old]]
            msg = msg_text(names[old], fields) if is_msg else None
            closure[names[old]] = Definition(fields, msg and _constants(texts.get(old, "")) + msg)
        return schema_of(closure)

    def _register(self, name: str, types: dict[str, Fields], names: dict[str, str]) -> str:
        """Return a type's name in the file, and add it and those of its parts to `names`."""

        def converted(description: Any) -> Any:
            node, argument = description
            if node == Nodetype.NAME:
                return node, self._register(argument, types, names)
            if node != Nodetype.BASE:
                return node, (converted(argument[0]), argument[1])
            if argument[0] == "wstring":
                return converted((Nodetype.NAME, WIDE_STRING))
            return (node, ("uint8", 0)) if argument[0] == "char" else description

        if name not in names:
            fields = [(field, converted(each)) for field, each in types[name]] or EMPTY
            candidates = chain([name], (f"{name}V{version}" for version in count(2)))
            free = (it for it in candidates if self._fields.setdefault(it, fields) == fields)
            names[name] = next(free)
        return names[name]


def trimmer(schema: Schema) -> Callable[[bytes], bytes] | None:
    """Return a function for the payloads of a `ros2msg` or `ros2idl` schema, if they need one."""
    try:
        schema.decoder()
    except SchemaError:
        return None
    return cdr.trimmer(schema.name, schema.schema_encoding, schema.definition)


def _statements(text: str) -> list[str]:
    return [line.partition("#")[0].rstrip(" ") for line in text.split("\n")]


def _is_plain(text: str) -> bool:
    """Return whether `.msg` text has only the syntax that every reader understands."""
    if not text.replace("\n", "").isprintable() or "\ufffd" in text:
        return False
    return all(map(_PLAIN_LINE.fullmatch, _statements(_HEADING.sub("", text))))


def _constants(text: str) -> str:
    """Return a `.msg` file's numeric constants, with which viewers label values."""
    return "".join(f"{line}\n" for line in _statements(text) if _CONSTANT.fullmatch(line))
