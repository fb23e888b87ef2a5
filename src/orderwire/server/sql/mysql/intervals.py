"""Adding intervals to times, and measuring them. MySQL does both in local time."""

import re
from collections.abc import Callable
from functools import partial

from orderwire.server.sql.mysql import decimals
from orderwire.server.sql.mysql.conversions import (
    as_calendar,
    as_date,
    as_datetime,
    as_decimal,
    as_integer,
    as_time,
    spelled,
)
from orderwire.server.sql.mysql.literals import TIME_US_MAX
from orderwire.server.sql.mysql.templates import failure, fill
from orderwire.server.sql.mysql.values import EXACT, SqlKind, Value, literal_text, unsupported

_DAY_US = 86_400 * 10**6
_MICROSECONDS = {
    "MICROSECOND": 1,
    "SECOND": 10**6,
    "MINUTE": 60 * 10**6,
    "HOUR": 3_600 * 10**6,
    "DAY": _DAY_US,
    "WEEK": 7 * _DAY_US,
}
_MONTHS = {"MONTH": 1, "QUARTER": 3, "YEAR": 12}
_COMPOSITE = {
    "DAY_HOUR": ("DAY", "HOUR"),
    "DAY_MINUTE": ("DAY", "HOUR", "MINUTE"),
    "DAY_SECOND": ("DAY", "HOUR", "MINUTE", "SECOND"),
    "HOUR_MINUTE": ("HOUR", "MINUTE"),
    "HOUR_SECOND": ("HOUR", "MINUTE", "SECOND"),
    "MINUTE_SECOND": ("MINUTE", "SECOND"),
}
_DAYS = Value("", SqlKind.WORD, literal="DAY")


def in_calendar(sql: str) -> str:
    """Return a computed TIMESTAMP, which is null after the year 9999."""
    early = failure("a computed date lies before the year 1")
    return fill(
        f"CASE WHEN $0 < TIMESTAMP '0001-01-01' THEN {early} "
        "WHEN $0 < TIMESTAMP '10000-01-01' THEN $0 END",
        sql,
    )


def limited_time(sql: str, scale: int) -> Value:
    """Return microseconds as a TIME, which ends at 838:59:59."""
    template = (
        f"CAST(CASE WHEN $0 > {TIME_US_MAX} THEN {TIME_US_MAX} "
        f"WHEN $0 < -{TIME_US_MAX} THEN -{TIME_US_MAX} ELSE $0 END AS BIGINT)"
    )
    return Value(fill(template, sql), SqlKind.TIME, scale)


def span(amount: Value, unit: Value) -> tuple[str, int, bool]:
    """Return an INTERVAL, its digits of a second, and whether it has only whole days."""
    name = str(unit.literal)
    if name in _COMPOSITE:
        return f"to_microseconds({_composite_us(amount, name)})", 0, False
    if name in _MONTHS:
        return f"to_months(CAST({as_integer(amount)} * {_MONTHS[name]} AS INTEGER))", 0, True
    if name not in _MICROSECONDS:
        raise unsupported(f"the unit {name}")
    if name == "SECOND" and amount.kind is not SqlKind.INTEGER:
        exact = amount if amount.kind in EXACT else as_decimal(amount, 18)
        cut = max(0, exact.stored_scale - 6)
        micros = f"({decimals.units(exact, 6 + cut)} // {decimals.power(cut)})"
        if exact.hidden:
            raise unsupported("a quotient as the seconds of an interval", "ROUND it")
        return f"to_microseconds(CAST({micros} AS BIGINT))", min(exact.scale, 6), False
    sql = f"to_microseconds({as_integer(amount)} * {_MICROSECONDS[name]})"
    return sql, 6 if name == "MICROSECOND" else 0, _MICROSECONDS[name] >= _DAY_US


def _composite_us(amount: Value, unit: str) -> int:
    given = literal_text(amount, f"an interval of {unit}")
    fields = re.split("[ :]", given.removeprefix("-"))
    parts = _COMPOSITE[unit]
    if len(fields) != len(parts) or not all(re.fullmatch("[0-9]{1,6}", each) for each in fields):
        raise unsupported(f"the interval {given[:40]!r}", f"give {len(parts)} whole numbers")
    total = sum(int(each) * _MICROSECONDS[part] for each, part in zip(fields, parts, strict=True))
    return -total if given.startswith("-") else total


def shifted(operator: str, start: Value, amount: Value, unit: Value = _DAYS) -> Value:
    """Return a time plus or minus an interval. For a text, the result is a text."""
    interval, scale, has_days = span(amount, unit)
    given = as_calendar(start)
    sql = in_calendar(f"({as_datetime(given).sql} {operator} {interval})")
    result = Value(sql, SqlKind.DATETIME, max(given.scale, scale))
    day = Value(f"CAST({sql} AS DATE)", SqlKind.DATE)
    if has_days and given.kind is SqlKind.DATE:
        result = day
    if start.kind is not SqlKind.TEXT:
        return result
    if result is day:
        return Value(spelled(day), SqlKind.TEXT, moment=day)
    result = result._replace(scale=6)
    text = f"replace({spelled(result)}, '.000000', '')"
    if has_days and start.literal is None:  # it has a time of day only if the argument has one
        text = f"left({text}, if(length({start.sql}) > 10, 26, 10))"
    return Value(text, SqlKind.TEXT, moment=result)


def _with_unit(operator: str, start: Value, amount: Value, unit: Value) -> Value:
    return shifted(operator, start, amount, unit)


def _timestampadd(unit: Value, amount: Value, start: Value) -> Value:
    if unit.literal in _COMPOSITE:
        raise unsupported(f"the unit {unit.literal} in TIMESTAMPADD")
    return shifted("+", start, amount, unit)


def _timestampdiff(unit: Value, start: Value, end: Value) -> Value:
    first = as_datetime(start).sql
    last = as_datetime(end).sql
    name = str(unit.literal)
    if name in _MICROSECONDS:
        sql = f"((epoch_us({last}) - epoch_us({first})) // {_MICROSECONDS[name]})"
        return Value(sql, SqlKind.INTEGER)
    if name not in _MONTHS:
        raise unsupported(f"the unit {name} in TIMESTAMPDIFF")
    months = "(year($1) - year($0)) * 12 + month($1) - month($0)"
    into_first, into_last = (
        f"epoch_us({v}) - epoch_us(date_trunc('month', {v}))" for v in ("$0", "$1")
    )
    template = (
        f"({months} + CASE WHEN $1 >= $0 THEN - CAST({into_last} < {into_first} AS BIGINT) "
        f"ELSE CAST({into_first} < {into_last} AS BIGINT) END) // {_MONTHS[name]}"
    )
    return Value(fill(template, first, last), SqlKind.INTEGER)


def _datediff(end: Value, start: Value) -> Value:
    return Value(f"({as_date(end)} - {as_date(start)})", SqlKind.INTEGER)


def _timediff(end: Value, start: Value) -> Value:
    if any(each.kind is SqlKind.TEXT and each.literal is None for each in (end, start)):
        # It may spell only a date, for which MySQL gives NULL.
        raise unsupported("TIMEDIFF of a computed text", "cast it to DATETIME or TIME")
    kinds = {(each.moment or each).kind for each in (end, start)}
    if kinds == {SqlKind.TIME}:
        last, first = as_time(end), as_time(start)
        sql = f"({last.sql} - {first.sql})"
    elif kinds == {SqlKind.DATETIME}:
        last, first = as_datetime(end), as_datetime(start)
        sql = f"(epoch_us({last.sql}) - epoch_us({first.sql}))"
    else:
        raise unsupported("TIMEDIFF of these types", "give two TIME or two DATETIME values")
    return limited_time(sql, max(last.scale, first.scale))


def _makedate(year: Value, day: Value) -> Value:
    full = "$0 + CASE WHEN $0 < 70 THEN 2000 WHEN $0 < 100 THEN 1900 ELSE 0 END"
    first = fill(
        f"CASE WHEN $0 BETWEEN 0 AND 9999 THEN make_date({full}, 1, 1) END", as_integer(year)
    )
    later = Value(fill("CASE WHEN $0 > 0 THEN $0 - 1 END", as_integer(day)), SqlKind.INTEGER)
    return shifted("+", Value(first, SqlKind.DATE), later)


FUNCTIONS: dict[str, Callable[..., Value]] = {
    "adddate": partial(shifted, "+"),
    "date_add": partial(_with_unit, "+"),
    "date_sub": partial(_with_unit, "-"),
    "datediff": _datediff,
    "makedate": _makedate,
    "subdate": partial(shifted, "-"),
    "timediff": _timediff,
    "timestampadd": _timestampadd,
    "timestampdiff": _timestampdiff,
}
