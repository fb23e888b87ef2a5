"""One record at a time: parse it, infer its type, and convert it without changing a value."""

import base64
import io
import json
import math
import re
from collections import Counter
from collections.abc import Callable
from datetime import UTC, date, datetime
from decimal import Context, Decimal, Inexact, InvalidOperation
from functools import partial
from struct import pack, unpack
from typing import Any

import msgspec
import numpy as np
from msgspec.structs import replace

from orderwire.pipeline.typed.kinds import (
    DEPTH_MAX,
    SCALARS,
    UNKNOWN,
    Kind,
    is_stored,
    merge,
    struct_of,
    type_name,
)

DOUBLE_DIGITS = 17
"""Significant digits that identify a double. A number with more was not a double."""
_SHOWN_MAX = 80
_BELOW_MICROSECOND = re.compile(r"[.,]\d{6}0*[1-9]")
_MOMENT = re.compile(
    r"(?P<day>\d{4}-(?:\d\d-\d\d|W\d\d-\d)|\d{4}(?:\d{4}|W\d{3}))"
    r"(?:[T ](?P<time>\d\d(?::?\d\d(?::?\d\d(?:[.,]\d+)?)?)?))?"
    r" ?(?P<zone>Z|[+-]\d\d(?::?[0-5]\d(?::?[0-5]\d)?)?)?"
)
"""ISO 8601. Python alone would read a zone after a date as a time, a fraction of an hour as one of
a second, and the Unix time 1701011212345 as a day in the year 1701."""
_INFERRED = {
    type(None): UNKNOWN,
    bool: Kind("boolean", provisional=True),
    int: Kind("long", provisional=True),
    Decimal: Kind("double", provisional=True),
    float: Kind("double", provisional=True),
    str: Kind("string", provisional=True),
}
_SHAPES: dict[type, tuple[str, ...]] = {
    bool: ("boolean",),
    int: ("byte", "short", "int", "long", "float", "double", "decimal"),
    Decimal: ("float", "double", "decimal"),
    str: ("string", "date", "timestamp", "timestamp_ntz"),
    dict: ("struct", "map"),
    list: ("array",),
}
_CONTAINERS: dict[type, str] = {dict: "an object", list: "an array"}
_to_json = msgspec.json.Encoder(decimal_format="number").encode

Convert = Callable[[Any], Any]


class UndecodableError(Exception):
    """A record cannot become a row. The message is the dead letter's reason."""


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        ((name, _),) = Counter(name for name, _ in pairs).most_common(1)
        raise ValueError(f"duplicate field {name[:_SHOWN_MAX]!r}")
    return fields


_from_json = json.JSONDecoder(
    object_pairs_hook=_object, parse_float=Decimal, parse_constant=Decimal
).decode


def parse(value: bytes) -> Any:
    """Parse JSON with exact numbers, or the array of a NumPy topic. Raises UndecodableError."""
    if value.startswith(np.lib.format.MAGIC_PREFIX):
        try:
            array = np.load(io.BytesIO(value), allow_pickle=False)
        except Exception as error:  # NumPy's header parser raises many kinds
            raise UndecodableError(f"invalid NumPy array: {error}") from None
        if array.dtype.kind not in "biufU" or (array.size and not array.itemsize):
            raise UndecodableError(f"NumPy type {array.dtype} has no column type")
        flat = array.ravel().tolist()
        return {"dtype": str(array.dtype), "shape": list(array.shape), "values": flat}
    try:
        return _from_json(value.decode(json.detect_encoding(value)))
    except (ValueError, ArithmeticError, RecursionError) as error:
        raise UndecodableError(f"invalid JSON: {error}") from None


def infer(value: Any, known: Kind, depth: int = 0) -> Kind:
    """Return the type of a value, for merging into `known`. Raises UndecodableError."""
    if known.name == "json":
        return known
    if depth > DEPTH_MAX:
        raise UndecodableError(f"nested deeper than {DEPTH_MAX} levels; declare a variant field")
    if isinstance(value, dict) and known.name != "map":
        for name in value:
            if re.search("[\0\ud800-\udfff]", name):
                raise UndecodableError(f"field name {name[:_SHOWN_MAX]!r} is not valid text")
        spellings = _spellings(known)
        named = {_field_of(name, value, known, spellings) or name: value[name] for name in value}
        fields = (
            (name, infer(each, known.fields.get(name, ("", UNKNOWN))[1], depth + 1))
            for name, each in named.items()
        )
        return replace(struct_of(fields), provisional=True)
    if isinstance(value, list | dict):
        element = known.element or UNKNOWN
        for each in value.values() if isinstance(value, dict) else value:
            element = merge(element, infer(each, element, depth + 1), [""])
        return Kind("map" if isinstance(value, dict) else "array", element, provisional=True)
    return _INFERRED.get(type(value), UNKNOWN)


def _spellings(struct: Kind) -> dict[str, str]:
    """Return the declared and the committed fields by their names in lower case."""
    fields = reversed(struct.fields.items())
    return {n.lower(): n for n, (_, kind) in fields if not kind.provisional and kind != UNKNOWN}


def _field_of(
    name: str, record: dict[str, Any], struct: Kind, spellings: dict[str, str]
) -> str | None:
    """Return the field of this name; in another case if the record has only one spelling."""
    if name in struct.fields:
        return name
    if (field := spellings.get(folded := name.lower())) is None:
        return None
    kind, value = struct.fields[field][1], record[name]
    fits = kind.declared or value is None or kind.name in ("json", *_SHAPES.get(type(value), ()))
    return field if fits and list(map(str.lower, record)).count(folded) == 1 else None


class Converter:
    """Converts parsed records of one type to the values of its columns."""

    def __init__(self, record: Kind) -> None:
        self._complete = True
        self.respelled: dict[str, str] = {}
        """How records last spelled a declared field, by its path, if in another case."""
        self._convert = self._of_struct(record, "$")

    def convert(self, record: dict[str, Any]) -> tuple[dict[str, Any], bool]:
        """Return the columns, and whether they hold all of the record. Raises UndecodableError."""
        self._complete = True
        return self._convert(record), self._complete

    def _of(self, kind: Kind, path: str) -> Convert:
        accepted, convert = self._conversion(kind, path)
        stored = is_stored(kind)

        def checked(value: Any) -> Any:
            if value is None:
                return None
            if not stored:
                self._complete = False
            try:
                if type(value) in accepted:
                    return convert(value)
                problem = "is not of type"
            except (ValueError, ArithmeticError, RecursionError):
                problem = "does not fit type"
            shown = _CONTAINERS.get(type(value)) or (
                repr(value) if isinstance(value, str) else str(value)
            )
            raise UndecodableError(f"{path}: {shown[:_SHOWN_MAX]} {problem} {type_name(kind)}")

        return checked

    def _conversion(self, kind: Kind, path: str) -> tuple[tuple[type, ...], Convert]:
        if kind.element:
            element = self._of(kind.element, f"{path}[]")
            if kind.name == "map":
                return (dict,), lambda value: [(k.encode(), element(v)) for k, v in value.items()]
            return (list,), lambda value: list(map(element, value))
        match kind.name:
            case "struct":
                return (dict,), self._of_struct(kind, path)
            case "byte" | "short" | "int" | "long":
                return (int, Decimal, float), partial(
                    _integer, 1 << SCALARS[kind.name].bit_width - 1
                )
            case "float" | "double":
                return (int, Decimal, float), partial(self._floating, kind.name == "float")
            case "decimal":
                exact = Context(kind.digits[0], traps=[Inexact, InvalidOperation])
                unit = Decimal(1).scaleb(-kind.digits[1])
                return (int, Decimal, str), partial(_decimal, exact, unit)
            case "timestamp" | "timestamp_ntz":
                return (str,), partial(self._timestamp, kind.name == "timestamp")
            case "date":
                return (str,), lambda text: date.fromisoformat(_iso(text, day_only=True))
            case "binary":
                return (str,), partial(base64.b64decode, validate=True)
            case "string":
                return (str,), str.encode  # rejects lone surrogates
            case "json":
                return (*_INFERRED, list, dict), _to_json
            case name:
                return (bool,) if name == "boolean" else (), bool

    def _of_struct(self, kind: Kind, path: str) -> Convert:
        fields: dict[str, tuple[str, Convert]] = {}  # built on demand: the type may change often
        spellings = _spellings(kind)

        def convert(value: dict[str, Any]) -> dict[str, Any]:
            row = {}
            for given, each in value.items():
                name = given if given in fields else _field_of(given, value, kind, spellings)
                if name is None:
                    raise UndecodableError(f"{path} has the new field {given[:_SHOWN_MAX]!r}")
                if name not in fields:
                    column, field = kind.fields[name]
                    fields[name] = column, self._of(field, f"{path}.{name}")
                if name != given and kind.fields[name][1].declared:
                    self.respelled[f"{path}.{name}"] = given
                elif name != given:  # it may be another field
                    self._complete = False
                column, convert_field = fields[name]
                row[column] = convert_field(each)
            return row

        return convert

    def _floating(self, single: bool, value: int | Decimal | float) -> float:
        nearest: float = unpack("<f", pack("<f", float(value)))[0] if single else float(value)
        if isinstance(value, Decimal) and value.is_finite():
            if math.isinf(nearest) or (value and not nearest):
                raise OverflowError
            if value != Decimal(str(np.float32(nearest)) if single else repr(nearest)):
                self._complete = False
        elif nearest != value and not math.isnan(nearest):
            raise OverflowError
        return nearest

    def _timestamp(self, zoned: bool, text: str) -> datetime:
        moment = datetime.fromisoformat(_iso(text))
        if moment.tzinfo and not zoned:
            raise ValueError(text)
        if _BELOW_MICROSECOND.search(text):
            self._complete = False
        return moment.astimezone(UTC) if moment.tzinfo else moment


def _integer(bound: int, value: int | Decimal | float) -> int:
    if not -bound <= value < bound or value != int(value):
        raise OverflowError
    return int(value)


def _decimal(exact: Context, unit: Decimal, value: int | Decimal | str) -> Decimal:
    if (number := exact.quantize(Decimal(value), unit)).is_nan():
        raise ValueError(value)
    return number


def _iso(text: str, *, day_only: bool = False) -> str:
    found = _MOMENT.fullmatch(text.upper())
    if found is None or (day_only and (found["time"] or found["zone"])):
        raise ValueError(text)
    return (
        found["day"] if day_only else f"{found['day']}T{found['time'] or '00'}{found['zone'] or ''}"
    )
