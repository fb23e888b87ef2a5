"""JSON documents that keep what was sent: the spelling of numbers, and repeated keys."""

import json
import re
from base64 import b64encode
from collections.abc import Iterable
from typing import Any

DEPTH_MAX = 64
_STRING_OR_NON_FINITE = re.compile(
    r'"(?:[^"\\]|\\.)*+"?|(?P<word>[-+]?\b(?:nan(?:\(\w*+\))?|infinity|inf))',
    re.DOTALL | re.IGNORECASE,
)
_encode = json.JSONEncoder(ensure_ascii=False).encode


class LimitError(Exception):
    """A payload has too many values or levels to be divided into readings."""


class Numeral(str):
    """A number without quotes, as JSON spells it."""

    __slots__ = ()


class _RepeatedKey(str):
    """A repeated JSON key. It equals no other key, so that a dictionary keeps it."""

    __slots__ = ()
    __hash__ = object.__hash__

    def __eq__(self, other: object) -> bool:
        return self is other


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members = dict(pairs)
    if len(members) < len(pairs):
        members = {}
        for key, value in pairs:
            members[_RepeatedKey(key) if key in members else key] = value
    return members


_decode = json.JSONDecoder(
    object_pairs_hook=_object,
    parse_float=Numeral,
    parse_int=Numeral,
    parse_constant=Numeral,
    strict=False,
).decode


def parse(text: str) -> Any:
    """Parse JSON. `nan` and `inf`, as `printf` writes them, become strings. Raises ValueError."""
    try:
        try:
            return _decode(text)
        except ValueError:
            return _decode(_STRING_OR_NON_FINITE.sub(_quoted, text))
    except RecursionError:
        raise ValueError("the nesting is too deep") from None


def _quoted(found: re.Match[str]) -> str:
    return f'"{found[0]}"' if found["word"] else found[0]


def as_json(value: Any, depth: int = 0) -> str:
    """Return a part of a document as compact JSON. Raises LimitError."""
    if type(value) is Numeral:
        return value
    if depth > DEPTH_MAX:
        raise LimitError
    if isinstance(value, dict):
        members = [f"{_encode(key)}:{as_json(each, depth + 1)}" for key, each in value.items()]
        return "{" + ",".join(members) + "}"
    if isinstance(value, list):
        return "[" + ",".join([as_json(each, depth + 1) for each in value]) + "]"
    return _encode(b64encode(value).decode() if isinstance(value, bytes) else value)


def at(value: Any, keys: Iterable[str], default: Any = None) -> Any:
    """Return the value to which keys lead."""
    for key in keys:
        if type(value) is not dict or key not in value:
            return default
        value = value[key]
    return value


def has_members(value: Any) -> bool:
    """Return whether a value is an object that is not empty."""
    return type(value) is dict and bool(value)


def is_objects(value: Any) -> bool:
    """Return whether a value is a non-empty array of non-empty objects."""
    return type(value) is list and bool(value) and all(map(has_members, value))
