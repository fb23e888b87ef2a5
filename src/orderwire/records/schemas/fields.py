"""The types of a message's fields, independent of its encoding."""

from collections.abc import Callable
from enum import Enum, auto
from typing import Any, NamedTuple

import msgspec

from orderwire.base import OrderwireError

DEPTH_MAX = 64
FIELDS_MAX = 50_000
"""Limits of a type once all nested types are expanded."""


class SchemaError(OrderwireError, ValueError):
    """A schema is missing, invalid or unsupported, or a payload does not match it."""


class FieldType(msgspec.Struct, frozen=True):
    """The type of a decoded value. Every value may be `None`."""

    kind: str
    """`bool`, `int8` to `int64`, `uint8` to `uint64`, `float32`, `float64`, `string`, `bytes`,
    `timestamp`, `date`, `time`, `duration`, `decimal`, `list`, `map`, `struct`, or `json` for a
    value without a fixed type."""
    fields: tuple[tuple[str, "FieldType"], ...] = ()
    """The names and types of a struct's fields."""
    item: "FieldType | None" = None
    """The type of a list's items or a map's values."""
    key: "FieldType | None" = None
    """The type of a map's keys."""


JSON = FieldType("json")


class Fit(Enum):
    """Which bytes may follow the last field of a CDR payload, other than three of padding."""

    EXACT = auto()
    """None. All strings must also be valid."""
    ESTIMATED = auto()
    """Those by which ROS 2 overestimates the size of this message."""
    VERIFIED = auto()
    """Any, because the definition has the writer's type hash."""


class Codec(NamedTuple):
    """A parsed schema. Its functions raise the errors of the library behind them."""

    decode: Callable[[bytes], Any]
    encode: Callable[[Any], bytes]
    field_type: Callable[[], FieldType]
    read: Callable[[bytes, Fit], tuple[Any, bool]] | None = None
    """For CDR: returns the value, and whether it holds all that the payload may mean."""


def bounded(root: FieldType) -> FieldType:
    """Return the type unless it is too large: a short definition can expand exponentially."""
    level = [root]
    count = 0
    for _ in range(DEPTH_MAX):
        count += sum(len(each.fields) for each in level)
        if count > FIELDS_MAX:
            raise SchemaError(f"it has more than {FIELDS_MAX} fields, including nested ones")
        items = [each.item for each in level if each.item is not None]
        level = [field for each in level for _, field in each.fields] + items
        if not level:
            return root
    raise SchemaError(f"it is nested more than {DEPTH_MAX} levels deep")
