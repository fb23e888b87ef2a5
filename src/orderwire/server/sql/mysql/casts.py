"""CAST and CONVERT. The parser passes the type's name and its numbers as further arguments."""

from collections.abc import Callable

from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.mysql import decimals, literals, parsing
from orderwire.server.sql.mysql.conversions import (
    as_date,
    as_datetime,
    as_decimal,
    as_double,
    as_integer,
    as_text,
    as_time,
)
from orderwire.server.sql.mysql.intervals import in_calendar
from orderwire.server.sql.mysql.numbers import unsigned
from orderwire.server.sql.mysql.templates import fill
from orderwire.server.sql.mysql.values import SqlKind, Value, literal_integer, unsupported

_LITERAL_KINDS = {"DATE": SqlKind.DATE, "TIME": SqlKind.TIME, "TIMESTAMP": SqlKind.DATETIME}


def cast(value: Value, target: Value, *sizes: Value) -> Value:
    """Return a value in another type. Raises SqlError."""
    numbers = [literal_integer(each, "the size of a type") for each in sizes]
    match target.literal, numbers:
        case "SIGNED", []:
            return Value(as_integer(value), SqlKind.INTEGER)
        case "UNSIGNED", []:
            return unsigned(as_integer(value._replace(whole=None)))
        case "DOUBLE" | "REAL", []:
            return Value(as_double(value), SqlKind.DOUBLE)
        case "DECIMAL", [] | [_] | [_, _]:
            return _decimal(value, *numbers)
        case "CHAR" | parsing.RECODED, []:
            return Value(as_text(value), SqlKind.TEXT, ignores_case=value.ignores_case)
        case "CHAR" | parsing.RECODED, [length]:
            return Value(f"substring({as_text(value)}, 1, {length})", SqlKind.TEXT)
        case "BINARY", []:
            is_binary = value.kind is SqlKind.BINARY
            return Value(value.sql if is_binary else f"encode({as_text(value)})", SqlKind.BINARY)
        case "DATE", []:
            return Value(as_date(value), SqlKind.DATE)
        case "DATETIME" | "TIME", [] | [0 | 1 | 2 | 3 | 4 | 5 | 6]:
            scale = numbers[0] if numbers else 0
            return (_time if target.literal == "TIME" else _datetime)(value, scale)
    raise unsupported(
        f"a cast to {target.literal}" + (f"({', '.join(map(str, numbers))})" if numbers else ""),
        "use SIGNED, UNSIGNED, DOUBLE, DECIMAL, CHAR, BINARY, DATE, DATETIME or TIME",
    )


def _decimal(value: Value, digits: int = 10, scale: int = 0) -> Value:
    """A value that does not fit becomes the largest one."""
    if not (0 < digits <= 65 and scale <= min(digits, literals.SCALE_MAX)):
        raise SqlError(f"DECIMAL({digits}, {scale}) is not a valid type")
    converted = as_decimal(value, scale)
    if digits > 37:
        return converted
    largest = int(decimals.power(digits)) - 1
    template = (
        f"CASE WHEN $0 > {largest} THEN {largest} WHEN $0 < -{largest} THEN -{largest} ELSE $0 END"
    )
    return converted.typed(fill(template, converted.sql))


def _datetime(value: Value, scale: int) -> Value:
    given = as_datetime(value)
    if given.scale <= scale:
        return Value(given.sql, SqlKind.DATETIME, scale, literal=given.literal)
    unit_us = 10 ** (6 - scale)
    later = f"({given.sql} + to_microseconds({unit_us // 2}))"
    rounded = fill(f"$0 - to_microseconds(microsecond($0) % {unit_us})", later)
    return Value(in_calendar(rounded), SqlKind.DATETIME, scale)


def _time(value: Value, scale: int) -> Value:
    given = as_time(value)
    if given.scale <= scale:
        return Value(given.sql, SqlKind.TIME, scale)
    rounded = decimals.rounded_quotient(given.sql, 6 - scale)
    return Value(f"CAST({rounded} * {10 ** (6 - scale)} AS BIGINT)", SqlKind.TIME, scale)


def typed_literal(spelled: Value, target: Value) -> Value:
    """Return a literal such as `DATE '2026-01-31'`. Raises SqlError."""
    if spelled.moment is None or spelled.moment.kind is not _LITERAL_KINDS[str(target.literal)]:
        raise SqlError(f"{str(spelled.literal)[:40]!r} is not a valid {target.literal}")
    return spelled.moment


FUNCTIONS: dict[str, Callable[..., Value]] = {"cast": cast}
