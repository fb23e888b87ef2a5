"""Applies a condition to the payloads of one type: CDR with a definition, or else JSON."""

import codecs
import json
import math
import struct
from collections import Counter
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from orderwire.recorder.triggers.items import (
    FALSE,
    ITEMS_MAX,
    TRUE,
    ItemId,
    ItemReading,
    is_diagnostic,
    name_of,
)
from orderwire.recorder.triggers.syntax import COMPARISONS, EVERY_ITEM, Condition, Scalar, Step
from orderwire.records.schemas import Schema, SchemaError
from orderwire.records.schemas.fields import FieldType

_CACHED_TYPES = 64


class CdrEvaluator:
    """Evaluates a condition on CDR payloads. It checks the path and the literal only once."""

    def __init__(self, condition: Condition, schema: Schema) -> None:
        """Check the condition against the type. Raises `SchemaError` if it does not fit."""
        kind = _kind_at(condition.path, schema)
        self._literal = _as_kind(condition, kind)
        self._compare = COMPARISONS[condition.comparison]
        self._path = condition.path
        self._is_numeric_array = condition.path[-1] is EVERY_ITEM and kind != "string"
        self._name = schema.name
        self._decode = _view_decoder(schema)

    def read(self, payload: bytes) -> ItemReading | None:
        """Return which of a payload's items match; see `_reading`. Raises `SchemaError`."""
        try:
            message = self._decode(payload)
        except Exception:  # the library raises anything from `AssertionError` to `struct.error`
            raise SchemaError(f"they do not decode as {self._name}") from None
        if EVERY_ITEM not in self._path:
            return _single_reading(_values_at(message, self._path), self._matches)
        if self._is_numeric_array:
            return _reading(_select(message, self._path[:-1]), self._has_match)
        return _reading(_select(message, self._path), self._matches)

    def _matches(self, value: Any) -> bool | None:
        return bool(self._compare(value, self._literal)) if value == value else None

    def _has_match(self, array: Any) -> bool:
        is_number = array == array
        return bool((self._compare(array, self._literal) & is_number).any())


class JsonEvaluator:
    """Evaluates a condition on JSON payloads.

    Without a type, only each message can show whether it has the path.
    """

    def __init__(self, condition: Condition) -> None:
        self._literal = condition.literal
        self._kind = _json_kind(condition.literal)
        self._compare = COMPARISONS[condition.comparison]
        self._path = condition.path

    def read(self, payload: bytes) -> ItemReading | None:
        """Return which of a payload's items match; see `_reading`. Raises `SchemaError`."""
        if not payload:  # it clears a retained message
            return FALSE
        message = self._decode(payload)
        if EVERY_ITEM not in self._path:
            values = _values_at(message, self._path)
            self._check_kind(values)
            return _single_reading(values, self._matches)
        selected = _select(message, self._path)
        self._check_kind([each.value for each in selected.values])
        return _reading(selected, self._matches)

    def _check_kind(self, values: list[Any]) -> None:
        expected = self._kind
        if values and not any(each is None or _json_kind(each) == expected for each in values):
            raise SchemaError(f"the path leads to {_json_kind(values[0])} instead of {expected}")

    def _matches(self, value: Any) -> bool | None:
        if value != value or _json_kind(value) != self._kind:
            return None
        return bool(self._compare(value, self._literal))

    def _decode(self, payload: bytes) -> Any:
        text = payload.removeprefix(codecs.BOM_UTF8).decode(errors="replace").strip()
        if not self._path and isinstance(self._literal, str) and not text.startswith('"'):
            return text
        try:
            return json.loads(text)
        except (ValueError, RecursionError):
            raise SchemaError("they are not JSON") from None


class _Absent:
    """A placeholder for a value that a JSON message lacks."""


def _values_at(message: Any, path: Sequence[Step]) -> list[Any]:
    """Return the value at a path without `EVERY_ITEM`, or none if an index is beyond the end."""
    values = [message]
    for step in path:
        values = _children(values[0], step) if values else []
    return values


def _single_reading(values: list[Any], matches: Callable[[Any], bool | None]) -> ItemReading | None:
    result = matches(values[0]) if values else False
    return None if result is None else TRUE if result else FALSE


class _Value(NamedTuple):
    """A value on the path, with the names of the items that contain it."""

    value: Any
    names: tuple[str, ...] = ()


class _Selected(NamedTuple):
    """The values at the end of a path."""

    values: list[_Value]
    listed: set[int]
    """See `ItemReading`, as for the next field."""
    is_diagnostic: bool
    are_scalars: bool
    """Whether the last step takes the items of an array of scalars."""


def _select(message: Any, path: Sequence[Step]) -> _Selected:
    values = [_Value(message)]
    outer = None
    for at, step in enumerate(path):
        if step is EVERY_ITEM and at + 1 < len(path):
            values = [
                _Value(child, (*names, name_of(child, path[at + 1])))
                for value, names in values
                for child in _children(value, step)
            ]
            outer = values if outer is None else outer
        else:
            values = [_Value(each, names) for it, names in values for each in _children(it, step)]
    if outer is None:  # the only list is an array of scalars
        outer = [_Value(message)]
    return _Selected(
        values,
        listed={hash(each.names[:1]) for each in outer},
        is_diagnostic=any(is_diagnostic(each.value) for each in outer[:1]),
        are_scalars=bool(path) and path[-1] is EVERY_ITEM,
    )


def _children(value: Any, step: Step) -> Any:
    if value is None:
        return [None]
    if isinstance(step, str):
        return [value.get(step, _Absent) if isinstance(value, dict) else _Absent]
    if value is _Absent or isinstance(value, dict | str | int | float):
        return [_Absent]
    if step is None:
        return value
    return [value[step]] if -len(value) <= step < len(value) else []


def _reading(selected: _Selected, matches: Callable[[Any], bool | None]) -> ItemReading | None:
    """Return which items match, or `None` if there are only NaN and null.

    The values of an array of scalars, such as the ranges of a scan, count as one item.
    """
    ranks: Counter[tuple[str, ...]] = Counter()
    reading = ItemReading(listed=selected.listed, is_diagnostic=selected.is_diagnostic)
    known = set[int]()
    places = []
    for place, (value, names) in enumerate(selected.values):
        result = matches(value)
        (reading.unknown if result is None else known).add(hash(names))
        if result and not (selected.are_scalars and ranks[names]):
            reading.matching.append(ItemId(hash(names[:1]), hash(names), ranks[names]))
            ranks[names] += 1
            if not (selected.are_scalars or any(names)):
                places.append(place)
    if selected.values and not known:
        return None
    reading.unknown -= known
    reading.places = frozenset(places[:ITEMS_MAX])
    reading.length = len(selected.values)
    return reading


def _json_kind(value: Any) -> str:
    match value:
        case bool():
            return "true or false"
        case int() | float():
            return "a number"
        case str():
            return "text in quotes"
        case list():
            return "an array"
        case dict():
            return "an object"
    return "nothing"


def _kind_at(path: Sequence[Step], schema: Schema) -> str:
    """Return the kind of the scalar to which a path leads."""
    field = schema.field_type()
    where = schema.name
    for step in path:
        if isinstance(step, str):
            field = _field_of(field, step, where)
            where += f".{step}"
        elif (item := _item_of(field)) is not None:
            field = item
            where += f"[{':' if step is EVERY_ITEM else step}]"
        else:
            raise SchemaError(f"{where} is not an array")
    _refuse_array(field, where)
    if field.kind == "struct":
        names = ", ".join(f".{name}" for name, _ in field.fields)
        advice = f"add one of {names}" if names else "it has no fields, so use --upload-on"
        raise SchemaError(f"{where} is a message; {advice}")
    return field.kind


def _field_of(parent: FieldType, name: str, where: str) -> FieldType:
    _refuse_array(parent, where)
    fields = dict(parent.fields)
    if name not in fields:
        others = f", only {', '.join(fields)}" if fields else ""
        raise SchemaError(f"{where} has no field {name!r}{others}")
    return fields[name]


def _item_of(field: FieldType) -> FieldType | None:
    return FieldType("uint8") if field.kind == "bytes" else field.item


def _refuse_array(field: FieldType, where: str) -> None:
    if _item_of(field) is not None:
        raise SchemaError(f"{where} is an array; add [:] for any item, or an index such as [0]")


def _as_kind(condition: Condition, kind: str) -> Scalar:
    """Return the literal as a field of this kind would store it."""
    literal = condition.literal
    expected = _json_kind({"bool": True, "string": ""}.get(kind, 0))
    if _json_kind(literal) != expected:
        raise SchemaError(f"the field has the type {kind}; compare it with {expected}")
    if isinstance(literal, bool | str):
        return literal
    if not _can_store(kind, literal) and condition.comparison in ("==", "!="):
        raise SchemaError(f"the field has the type {kind}, so it never equals {literal}")
    if kind == "float32":
        return _as_float32(literal)
    return float(literal) if kind == "float64" else literal


def _can_store(kind: str, number: float) -> bool:
    if kind.startswith("float"):
        return True
    size: int = 2 ** int(kind.partition("int")[2])
    lowest = 0 if kind.startswith("u") else -size // 2
    return number == int(number) and lowest <= number < lowest + size


def _as_float32(number: float) -> float:
    try:
        return float(struct.unpack("<f", struct.pack("<f", float(number)))[0])
    except OverflowError:
        return math.copysign(math.inf, number)


@lru_cache(_CACHED_TYPES)
def _view_decoder(schema: Schema) -> Callable[[bytes], Any]:
    from orderwire.records.schemas.cdr import view_decoder  # an MQTT bridge has no rosbags

    return view_decoder(schema.name, schema.schema_encoding, schema.definition)
