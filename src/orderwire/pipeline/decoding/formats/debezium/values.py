"""The values of Kafka Connect's and Debezium's types, as those of a table's columns."""

import math
import re
from base64 import b64decode, b64encode
from collections.abc import Callable
from contextlib import suppress
from datetime import date, time
from decimal import MAX_PREC, Context, Decimal
from functools import partial
from typing import Any, NamedTuple

import msgspec

from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.kinds import ANY_DECIMAL, DECIMAL_DIGITS, UNKNOWN, Kind

DECIMAL = "org.apache.kafka.connect.data.Decimal"
PRECISION = "connect.decimal.precision"
SCALE_MAX = 1 << 18
"""More than PostgreSQL's digits on either side of the point."""
_VARIABLE_DECIMAL = "io.debezium.data.VariableScaleDecimal"
_SECOND, _DAY = 10**9, 86_400 * 10**9
_EPOCH = date(1970, 1, 1).toordinal()
_FIRST, _END = (1 - _EPOCH) * _DAY, (date.max.toordinal() + 1 - _EPOCH) * _DAY
_TIMES: dict[str, tuple[str, int]] = {
    "org.apache.kafka.connect.data.Date": ("date", _DAY),
    "org.apache.kafka.connect.data.Time": ("long", 10**6),
    "org.apache.kafka.connect.data.Timestamp": ("timestamp_ntz", 10**6),
    **{
        f"io.debezium.time.{name}": (column, unit)
        for column, units in {
            "date": {"Date": _DAY, "IsoDate": 0, "StructuredDate": 0},
            "long": {"Time": 10**6, "MicroTime": 10**3, "NanoTime": 1, "IsoTime": 0}
            | {"StructuredTime": 0, "MicroDuration": 10**3, "NanoDuration": 1},
            "timestamp_ntz": {"Timestamp": 10**6, "MicroTimestamp": 10**3, "NanoTimestamp": 1}
            | {"IsoTimestamp": 0, "StructuredTimestamp": 0},
            "timestamp": {"ZonedTimestamp": 0, "StructuredZonedTimestamp": 0},
        }.items()
        for name, unit in units.items()
    },
}
"""The column type of each name, and the nanoseconds in its unit; 0 if it is not a number."""
_PLAIN = {
    "boolean": ("boolean", bool),
    "int8": ("byte", int),
    "int16": ("short", int),
    "int32": ("int", int),
    "int64": ("long", int),
    "string": ("string", str),
}
_NOT_FINITE = {
    **dict.fromkeys(("NaN", "NAN"), "NaN"),
    **dict.fromkeys(("Infinity", "infinity", "POSITIVE_INFINITY"), "infinity"),
    **dict.fromkeys(("-Infinity", "-infinity", "NEGATIVE_INFINITY"), "-infinity"),
}
_INFINITE_DAYS = {
    2_146_033_979: "infinity",
    -2_147_472_692: "infinity",
    -2_147_472_691: "-infinity",
}
_INFINITE_COUNT = 9_223_372 * 10**12
"""In every unit, Debezium sends an infinite timestamp as a number near the limits of 64 bits."""
_INFINITE_YEARS = (5_877_611, 292_275_055, 292_278_994)
_ISO = re.compile(
    r"(?:(?P<year>[-+]?\d{4,9})-(?P<month>\d\d)-(?P<day>\d\d)[T ]?)?"
    r"(?:(?P<hour>\d\d):(?P<minute>\d\d)(?::(?P<second>\d\d)(?:\.(?P<fraction>\d{1,9}))?)?)?"
    r"(?:Z|(?P<sign>[-+])(?P<zone>\d\d(?::\d\d){0,2}))?"
)
_OUT_OF_RANGE, _ROUNDED = "out of range", "rounded"
_EXACT = Context(MAX_PREC)

Convert = Callable[[Any], Any]
"""Takes a value other than null. Raises InexactValueError, or one of `INVALID`."""
INVALID = (ValueError, TypeError, LookupError, AttributeError, ArithmeticError)


class ConnectField(msgspec.Struct):
    """A schema of Kafka Connect, as its JSON converter writes it."""

    type: str
    name: str | None = None
    field: str = ""
    parameters: dict[str, str] = {}
    fields: "list[ConnectField]" = []
    items: "ConnectField | None" = None
    values: "ConnectField | None" = None


class ChangeColumn(NamedTuple):
    """The type of a column, and how a record's values become its own."""

    kind: Kind
    convert: Convert


class InexactValueError(Exception):
    """The column cannot hold a value."""

    def __init__(self, reason: str, nearest: Any = None) -> None:
        self.reason, self.nearest = reason, nearest


def declared_field(struct: Kind, name: str) -> Kind:
    """Return the type that the user has declared for a field, in any case."""
    spelled = (each for other, each in struct.fields.items() if other.lower() == name.lower())
    return (struct.fields.get(name) or next(spelled, ("", UNKNOWN)))[1]


def column_of(field: ConnectField, declared: Kind) -> ChangeColumn:
    """Translate a schema. Raises one of `INVALID`."""
    if field.name in _TIMES:
        name, unit = _TIMES[field.name]
        return ChangeColumn(Kind(name), partial(_time, name, unit))
    if field.name in (DECIMAL, _VARIABLE_DECIMAL):
        return _decimal_column(field, declared)
    if field.items:
        item = column_of(field.items, declared.element or UNKNOWN)
        return ChangeColumn(Kind("array", item.kind), partial(_array, item.convert))
    if field.values:
        item = column_of(field.values, declared.element or UNKNOWN)
        return ChangeColumn(Kind("map", item.kind), partial(_map, item.convert))
    if field.fields:
        parts = {f.field: column_of(f, declared_field(declared, f.field)) for f in field.fields}
        kind = kinds.struct_of((name, each.kind) for name, each in parts.items())
        return ChangeColumn(
            kind, partial(_struct, {name: each.convert for name, each in parts.items()})
        )
    match field.type:
        case "float" | "float32":
            return ChangeColumn(Kind("float"), float)
        case "double" | "float64":
            return ChangeColumn(Kind("double"), float)
        case "bytes":
            return ChangeColumn(Kind("binary"), _bytes)
        case "string" if declared.name == "decimal":
            return ChangeColumn(Kind("string"), _finite)
    name, python = _PLAIN[field.type]
    return ChangeColumn(Kind(name), partial(_checked, python))


def as_plain_json(declared: Kind) -> Convert | None:
    """Return what turns a value without a schema into the JSON that its declared type takes."""
    if declared.name == "array" and (item := as_plain_json(declared.element or UNKNOWN)):
        return partial(_array, item)
    if declared.name in ("float", "double"):
        return lambda v: Decimal(_NOT_FINITE[v]) if type(v) is str and v in _NOT_FINITE else v
    if declared.name == "decimal":
        return lambda value: _exact(0, value) if type(value) is dict else _finite(value)
    if declared.name in ("date", "timestamp", "timestamp_ntz"):
        return partial(_plain_time, declared.name)
    return None


def as_key(field: ConnectField, declared: Kind) -> Convert:
    """Return what makes a key's value independent of its encoding, scale and unit."""
    if field.name in _TIMES:
        return partial(_key_time, *_TIMES[field.name])
    if field.name in (DECIMAL, _VARIABLE_DECIMAL):
        scale = int(field.parameters.get("scale", 0))
        return lambda value: _normalized(_exact(scale, value))
    if field.type == "string" and declared.name == "decimal" and not declared.encoding:
        return lambda v: _normalized(_exact(0, v) if type(v) is dict else Decimal(v))
    if field.type in ("float", "float32", "double", "float64"):
        return lambda value: _finite_key(float(value))
    return lambda value: b64encode(value).decode() if type(value) is bytes else value


def _finite_key(value: float) -> float | str:
    return value if math.isfinite(value) else str(value)


def _key_time(name: str, unit: int, value: Any) -> Any:
    try:
        nanos = _nanoseconds(unit, value)
    except InexactValueError as error:
        return value if error.reason == _OUT_OF_RANGE else error.reason
    return nanos // _DAY if name == "date" else _normalized(Decimal(nanos).scaleb(-3, _EXACT))


def _normalized(number: Decimal) -> msgspec.Raw:
    if not number.is_finite() or abs(number.adjusted()) > SCALE_MAX:
        raise ValueError(number)
    return msgspec.Raw(format(number.normalize(_EXACT), "f"))


def _checked(python: type, value: Any) -> Any:
    if type(value) is not python:
        raise TypeError(value)
    return value


def _bytes(value: bytes | str) -> bytes:
    return value if type(value) is bytes else b64decode(value, validate=True)


def _finite(value: Any) -> Any:
    if type(value) is str and value in _NOT_FINITE:
        raise InexactValueError(_NOT_FINITE[value])
    return value


def _each(converts: Any, values: Any, collect: Convert) -> Any:
    """Convert the parts of a value. If one is inexact, so is the whole."""
    converted, reason = [], ""
    for convert, value in zip(converts, values, strict=True):
        try:
            converted.append(None if value is None else convert(value))
        except InexactValueError as error:
            converted.append(error.nearest)
            reason = error.reason
    if reason:
        raise InexactValueError(reason, collect(converted))
    return collect(converted)


def _array(item: Convert, values: Any) -> Any:
    return _each([item] * len(_checked(list, values)), values, list)


def _map(item: Convert, values: Any) -> Any:
    named = {str(key): each for key, each in dict(values).items()}  # pairs, unless keys are text
    return _each([item] * len(named), named.values(), lambda v: list(zip(named, v, strict=True)))


def _struct(fields: dict[str, Convert], value: Any) -> Any:
    parts = map(value.get, fields)
    return _each(fields.values(), parts, lambda v: dict(zip(fields, v, strict=True)))


def _decimal_column(field: ConnectField, declared: Kind) -> ChangeColumn:
    scale = int(field.parameters["scale"]) if field.name == DECIMAL else 0
    precision = int(field.parameters.get(PRECISION, DECIMAL_DIGITS))
    # Debezium reads PostgreSQL's negative scales as large ones, and pads the value to match.
    if field.name == _VARIABLE_DECIMAL or scale > max(precision, DECIMAL_DIGITS):
        precision, places = (declared if declared.name == "decimal" else ANY_DECIMAL).digits
    else:
        precision, places = max(precision - min(scale, 0), scale), max(scale, 0)
    if precision > DECIMAL_DIGITS or declared.name == "string":
        return ChangeColumn(Kind("string"), lambda value: format(_exact(scale, value), "f"))
    context, unit = Context(precision, traps=[]), Decimal(1).scaleb(-places)

    def convert(value: Any) -> Decimal:
        nearest = context.quantize(exact := _exact(scale, value), unit)
        if nearest.is_nan():
            raise InexactValueError(_OUT_OF_RANGE)
        if nearest != exact:
            raise InexactValueError(_ROUNDED, nearest)
        return nearest

    return ChangeColumn(Kind("decimal", digits=(precision, places)), convert)


def _exact(scale: int, value: Any) -> Decimal:
    """Read unscaled bytes, a struct of them and their scale, or a number."""
    if type(value) in (int, Decimal):
        return Decimal(value)
    if type(value) is dict:
        scale, value = value["scale"], value["value"]
    if not (unscaled := _bytes(value)) or max(abs(scale), len(unscaled)) > SCALE_MAX:
        raise ValueError(value)
    return Decimal(int.from_bytes(unscaled, signed=True)).scaleb(-scale, _EXACT)


def _time(name: str, unit: int, value: Any) -> int:
    """Return days for a date, and otherwise microseconds."""
    nanos = _nanoseconds(unit, value)
    if name != "long" and not _FIRST <= nanos < _END:
        raise InexactValueError(_OUT_OF_RANGE)
    count, rest = divmod(nanos, _DAY if name == "date" else 1_000)
    if rest:
        raise InexactValueError(_ROUNDED, count)
    return count


def _plain_time(name: str, value: Any) -> Any:
    with suppress(*INVALID):  # the column accepts or rejects the value
        _nanoseconds(_DAY if name == "date" else 1, value)
    return value.removesuffix("Z") if type(value) is str else value


def _nanoseconds(unit: int, value: Any) -> int:
    """Return the time since 1970 or midnight of a number, of text, or of a struct of its parts."""
    if type(value) is int and unit:
        if abs(value) > _INFINITE_COUNT:
            raise InexactValueError("infinity" if value > 0 else "-infinity")
        if unit == _DAY and value in _INFINITE_DAYS:
            raise InexactValueError(_INFINITE_DAYS[value])
        return value * unit
    parts = value if type(value) is dict else _iso_parts(_finite(value))
    _finite(parts.get("specialValue"))
    days = 0
    if (year := parts.get("year")) is not None:
        if abs(year) in _INFINITE_YEARS:
            raise InexactValueError("infinity" if year > 0 else "-infinity")
        if not date.min.year <= year <= date.max.year:
            raise InexactValueError(_OUT_OF_RANGE)
        days = date(year, parts["month"], parts["day"]).toordinal() - _EPOCH
    hour, minute, second, nanos, offset = (
        parts.get(name) or 0 for name in ("hour", "minute", "second", "nanos", "offsetSeconds")
    )
    return int(days * _DAY + (hour * 3_600 + minute * 60 + second - offset) * _SECOND + nanos)


def _iso_parts(text: str) -> dict[str, Any]:
    found = _ISO.fullmatch(text)
    if found is None or not (found["year"] or found["hour"]):
        raise ValueError(text)
    *numbers, fraction, sign, zone = found.groups()
    names = ("year", "month", "day", "hour", "minute", "second")
    parts = {name: int(each) for name, each in zip(names, numbers, strict=True) if each}
    if fraction:
        parts["nanos"] = int(fraction.ljust(9, "0"))
    if zone:
        at = time.fromisoformat(zone)
        parts["offsetSeconds"] = int(f"{sign}{at.hour * 3_600 + at.minute * 60 + at.second}")
    return parts
