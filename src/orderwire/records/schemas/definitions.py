"""Parses ROS 2 `.msg` and `.idl` text with rosbags, within limits that keep parsing fast."""

import re
from collections.abc import Iterator
from itertools import accumulate
from typing import Any

from rosbags.interfaces import Nodetype
from rosbags.typesys import get_types_from_idl, get_types_from_msg

from orderwire.records.schemas.fields import SchemaError

Fields = list[tuple[str, Any]]
"""Field names with rosbags' descriptions of their types."""

SEPARATOR = "=" * 80 + "\n"
TEXT_LENGTH_MAX = 262_144
"""Without comments, annotations and the constants of `.msg` files."""
EMPTY: Fields = [("structure_needs_at_least_one_member", (Nodetype.BASE, ("uint8", 0)))]
"""What ROS 2 puts into a type without fields."""
_PARTS = {"srv": ("Request", "Response"), "action": ("Goal", "Result", "Feedback")}
_NESTING_MAX = 3
_PRODUCTS_MAX = 8

_SECTION = re.compile(r"^={3,}[ \t]*\n(?:MSG|SRV|ACTION|IDL): *(\S+)[ \t]*$", re.MULTILINE)
_NAME = re.compile(r"[A-Za-z]\w*(/[A-Za-z]\w*)*", re.ASCII)
_MSG_LINE = re.compile(r"(?:@optional\s+)?([\w/<=\[\]]+)\s+([A-Za-z]\w*)(\s*=.*|\s.*)?", re.ASCII)
_IDL_NOISE = re.compile(
    r""""(?:[^"\\\n]|\\.)*+"?|'(?:[^'\\\n]|\\.)'|//[^\n]*|/\*.*?(?:\*/|\Z)|\#[^\n]*""", re.DOTALL
)
_IDL_ANNOTATION = re.compile(r"@(\w++)\s*+(?:\([^()]*+\))?")
_IDL_CONSTANTS = re.compile(r"\bmodule\s++\w+_Constants\s*+\{[^{}]*+\}\s*+;")


def full_name(name: str) -> str:
    """Return `pkg/msg/Type` for `pkg/Type` and `pkg::msg::Type` too."""
    parts = name.replace("::", "/").split("/")
    if not _NAME.fullmatch("/".join(parts)):
        raise SchemaError(f"{name[:100]!r} is not a type name such as sensor_msgs/msg/Imu")
    return "/".join([parts[0], "msg", parts[1]] if len(parts) == 2 else parts)


def sections(name: str, text: str) -> Iterator[tuple[str, str]]:
    """Split a concatenated definition into the names and texts of its files."""
    parts = [name, *_SECTION.split(text.removeprefix("\ufeff").replace("\r\n", "\n"))]
    return zip(parts[::2], parts[1::2], strict=True)


def interface_of(name: str) -> str:
    """Return `pkg/action/Dock` for `pkg/action/Dock_Goal`. A message is its own interface."""
    return re.sub(r"(/(?:srv|action)/[^_/]+)_\w+$", r"\1", name)


def parse_msg(name: str, text: str) -> dict[str, Fields]:
    """Parse a `.msg` file, or the whole `.srv` or `.action` file from which a type derives."""
    name = full_name(name)
    texts = re.split(r"^---[ \t]*$", text, flags=re.MULTILINE)
    parts = next((each for kind, each in _PARTS.items() if f"/{kind}/" in name), None)
    if parts is None or len(texts) == 1:
        return {name: _msg_fields(name, text)}
    interface = interface_of(name)
    if len(texts) != len(parts):
        raise SchemaError(
            f"{interface}: expected {len(parts)} parts separated by ---, got {len(texts)}"
        )
    return {
        f"{interface}_{part}": _msg_fields(name, each)
        for part, each in zip(parts, texts, strict=True)
    }


def _msg_fields(name: str, text: str) -> Fields:
    """Constants and default values are skipped, because they do not affect payloads."""
    lines, wide = [], set()
    for line in text.split("\n"):
        if not (line := line.partition("#")[0].strip()) or line == "@optional":
            continue
        if (match := _MSG_LINE.fullmatch(line)) is None:
            raise SchemaError(f"{name}: expected a type and a field name, got {line[:100]!r}")
        if (match[3] or "").lstrip().startswith("="):
            continue
        kind = re.sub(r"^char(?![\w/])", "uint8", match[1])  # as ROS 2 does before it hashes a type
        if re.match(r"wstring(?![\w/])", kind):  # which rosbags parses only in IDL
            kind = kind.removeprefix("w")
            wide.add(match[2])
        lines.append(f"{kind} {match[2]}\n")
    in_package = f"{name.partition('/')[0]}/msg/Message"  # where relative names are resolved
    fields: Fields = _parsed(get_types_from_msg, "".join(lines), in_package)[in_package][1]
    return [(field, _widened(each) if field in wide else each) for field, each in fields]


def _widened(description: Any) -> Any:
    """Turn a `string`, or an array or sequence of them, into the same of `wstring`."""
    node, (inner, bound) = description
    return node, ("wstring" if node == Nodetype.BASE else _widened(inner), bound)


def parse_idl(text: str) -> dict[str, Fields]:
    """Parse IDL, without preprocessor lines."""
    text = _IDL_NOISE.sub(lambda match: match[0][0] * 2 if match[0][0] == '"' else " ", text)
    for annotation in _IDL_ANNOTATION.findall(text):
        if annotation in ("mutable", "optional"):
            raise SchemaError(f"@{annotation} needs an extended CDR encoding, which is unsupported")
    text = _IDL_CONSTANTS.sub(" ", _IDL_ANNOTATION.sub(" ", text))
    if re.search(r"\bsequence\s*<\s*sequence\b", text):  # which rosbags reads as one sequence
        raise SchemaError("sequences of sequences are not supported")
    text = re.sub(r"\benum\s+(\w+)\s*\{[^{}]*+\}", r"typedef long \1", text)
    text = re.sub(r"(string\s*<\s*\w+\s*>)>", r"\1 >", text)
    # The parser backtracks exponentially in nested brackets, and evaluates constant expressions.
    for statement in text.split(";"):
        steps = (1 if each in "(<" else -1 for each in re.findall(r"[()<>]", statement))
        if (
            max(accumulate(steps, lambda depth, step: max(0, depth + step)), default=0)
            > _NESTING_MAX
        ):
            raise SchemaError(f"more than {_NESTING_MAX} nested brackets in {statement[:100]!r}")
    if text.count("*") > _PRODUCTS_MAX or re.search(r"<<(?!\s*\d\d?\s*[;)])", text):
        raise SchemaError("its constant expressions are too complex; write their values instead")
    if not text.strip():
        return {}
    return {name: fields for name, (_, fields) in _parsed(get_types_from_idl, text).items()}


def _parsed(parse: Any, text: str, *name: str) -> Any:
    if len(text) > TEXT_LENGTH_MAX:
        raise SchemaError(f"it is longer than {TEXT_LENGTH_MAX} characters without its comments")
    try:
        return parse(text, *name)
    except Exception as error:  # rosbags also uses assertions on its input
        position = re.match(r"Could not parse.*\n.*\n(\d+)\n", str(error))
        if position is None:
            raise SchemaError(f"invalid definition: {str(error)[:200] or repr(error)}") from None
        at = max(0, int(position[1]) - (len(f"MSG: {name[0]}\n") if name else 0))
        raise SchemaError(f"syntax error at {' '.join(text[at : at + 200].split())!r}") from None


def element(description: Any) -> Any:
    """Return the description of an array's or sequence's items, or the argument itself."""
    nested = description[0] in (Nodetype.ARRAY, Nodetype.SEQUENCE)
    return description[1][0] if nested else description


def references(fields: Fields) -> list[str]:
    """Return the names of the message types that these fields use."""
    items = (element(description) for _, description in fields)
    return [name for node, name in items if node == Nodetype.NAME]
