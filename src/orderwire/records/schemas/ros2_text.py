"""Writes ROS 2 types as the concatenated `.msg` or `.idl` text of a `Schema`."""

from typing import NamedTuple

from rosbags.interfaces import Nodetype

from orderwire.records.schemas.definitions import EMPTY, SEPARATOR, Fields, element
from orderwire.records.schemas.schema import Schema

_ONLY_IN_IDL = ("char", "wchar", "float128")
"""A `char` in a `.msg` file means `uint8`."""
_IDL_NAMES = {"bool": "boolean", "byte": "octet", "float32": "float", "float64": "double"}


class Definition(NamedTuple):
    """One type, without those that it uses."""

    fields: Fields
    msg: str | None
    """The text of its `.msg` file, if it has one."""


Closure = dict[str, Definition]
"""A type, followed by all that it uses."""


def schema_of(types: Closure) -> Schema:
    """Return `ros2msg` if every type has the text of a `.msg` file, and otherwise `ros2idl`."""
    root, *others = types
    if all(each.msg is not None for each in types.values()):
        encoding = "ros2msg"
        text = f"{types[root].msg}"
        for other in others:
            text += f"{SEPARATOR}MSG: {other.replace('/msg/', '/')}\n{types[other].msg}"
    else:
        encoding = "ros2idl"
        text = "".join(f"{SEPARATOR}IDL: {n}\n{_idl(n, d.fields)}" for n, d in types.items())
    return Schema(root, "cdr", encoding, text.encode())


def msg_text(name: str, fields: Fields) -> str | None:
    """Write one type as a `.msg` file, if that format can express it."""
    if "/msg/" not in name:
        return None
    lines = []
    for field, description in [] if fields == EMPTY else fields:
        node, argument = element(description)
        if node == Nodetype.NAME:
            kind = argument.replace("/msg/", "/")
        elif argument[0] in _ONLY_IN_IDL:
            return None
        else:
            kind = f"{argument[0]}<={argument[1]}" if argument[1] else argument[0]
        if description[0] == Nodetype.ARRAY:
            kind += f"[{description[1][1]}]"
        elif description[0] == Nodetype.SEQUENCE:
            kind += f"[<={description[1][1]}]" if description[1][1] else "[]"
        lines.append(f"{kind} {field}")
    return "\n".join(lines) + "\n"


def _idl(name: str, fields: Fields) -> str:
    """Write one type as IDL without typedefs or constants. rosbags refuses `#include` lines."""
    *modules, struct = name.split("/")
    lines = [*(f"module {each} {{" for each in modules), f"struct {struct} {{"]
    for field, description in fields or EMPTY:
        node, argument = element(description)
        if node == Nodetype.NAME:
            kind = argument.replace("/", "::")
        else:
            kind = _IDL_NAMES.get(argument[0], argument[0])
            kind += f"<{argument[1]}> " if argument[1] else ""
        if description[0] == Nodetype.ARRAY:
            field += f"[{description[1][1]}]"
        elif description[0] == Nodetype.SEQUENCE:
            kind = f"sequence<{kind}{f', {description[1][1]}' if description[1][1] else ''}>"
        lines.append(f"  {kind.rstrip()} {field};")
    return "\n".join([*lines, *["};"] * (len(modules) + 1), ""])
