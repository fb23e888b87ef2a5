"""The functions that depend on the present or on a time zone, and those that count seconds."""

from collections.abc import Callable
from datetime import UTC, datetime, tzinfo
from functools import partial

from orderwire.pipeline.queries.names import checked_time_zone
from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.mysql import literals
from orderwire.server.sql.mysql.conversions import as_datetime, as_decimal, as_time
from orderwire.server.sql.mysql.formats import date_format
from orderwire.server.sql.mysql.intervals import limited_time
from orderwire.server.sql.mysql.templates import failure, fill
from orderwire.server.sql.mysql.values import (
    EXACT,
    SqlKind,
    Value,
    integer,
    literal_integer,
    literal_text,
)
from orderwire.server.sql.mysql.zones import StatementClock, Zone

_END_S = 32_536_771_200
"""MySQL converts times from 1970 until this one, in the year 3001."""
_IS_CONVERTED = f"BETWEEN 1000000 AND {_END_S * 10**6 - 1}"


def _present(clock: StatementClock, zone: tzinfo, digits: Value | None) -> Value:
    scale = 0 if digits is None else literal_integer(digits, "the digits of a second")
    if not 0 <= scale <= 6:
        raise SqlError(f"a time has up to 6 digits of a second, not {scale}")
    now = clock.now.astimezone(zone)
    cut_us = now.microsecond % 10 ** (6 - scale)
    return literals.moment(now.replace(microsecond=now.microsecond - cut_us), scale)


def _now(clock: StatementClock, digits: Value | None = None) -> Value:
    return _present(clock, clock.zone.rules, digits)


def _utc_timestamp(clock: StatementClock, digits: Value | None = None) -> Value:
    return _present(clock, UTC, digits)


def _time_of(
    present: Callable[..., Value], clock: StatementClock, digits: Value | None = None
) -> Value:
    return as_time(present(clock, digits))


def _curdate(clock: StatementClock) -> Value:
    return literals.day(clock.now.astimezone(clock.zone.rules))


def _utc_date(clock: StatementClock) -> Value:
    return literals.day(clock.now.astimezone(UTC))


def _seconds(micros: str, scale: int) -> Value:
    sql = micros if scale == 6 else f"({micros} // {10 ** (6 - scale)})"
    if not scale:
        return Value(sql, SqlKind.INTEGER)
    return Value(sql, SqlKind.DECIMAL, scale, whole=f"({micros} // 1000000)")


def _micros(seconds: Value) -> tuple[str, int]:
    """Return seconds as rounded microseconds, and the digits that the resulting time shows."""
    return as_decimal(seconds, 6).sql, min(seconds.scale, 6) if seconds.kind in EXACT else 6


def _unix_timestamp(clock: StatementClock, value: Value | None = None) -> Value:
    if value is None:
        return integer(int(clock.now.timestamp()))
    if value.in_file or (value.instant and clock.zone.is_fixed):
        return _seconds(f"epoch_us({value.stored})", value.scale)
    local = as_datetime(value)
    template = f"CASE WHEN $0 {_IS_CONVERTED} THEN $0 ELSE $0 * 0 END"
    micros = fill(template, f"epoch_us({clock.zone.utc(local.sql)})")
    if value.kind is SqlKind.TEXT and value.literal is None:
        # For a computed text that is no time, MySQL has either 0 or null.
        other = "0" if value.is_column else failure("UNIX_TIMESTAMP has a text that is no time")
        micros = f"if({value.sql} IS NULL, NULL, coalesce({micros}, {other}))"
    return _seconds(micros, local.scale)


def _from_unixtime(clock: StatementClock, seconds: Value, form: Value | None = None) -> Value:
    if isinstance(seconds.literal, int) and 0 <= seconds.literal < _END_S:
        result = literals.moment(datetime.fromtimestamp(seconds.literal, clock.zone.rules), 0)
    else:
        micros, scale = _micros(seconds)
        local = clock.zone.local("make_timestamp(CAST($0 AS BIGINT))")
        template = f"CASE WHEN $0 >= 0 AND $0 < {_END_S * 10**6} THEN {local} END"
        result = Value(fill(template, micros), SqlKind.DATETIME, scale)
    return result if form is None else date_format(result, form)


def _convert_tz(clock: StatementClock, value: Value, source: Value, target: Value) -> Value:
    given = as_datetime(value)
    names = (literal_text(each, "a time zone") for each in (source, target))
    first, second = (
        Zone("UTC" if name.upper() == "SYSTEM" else checked_time_zone(name), clock.zone.evaluate)
        for name in names
    )
    template = f"CASE WHEN epoch_us($1) {_IS_CONVERTED} THEN {second.local('$1')} ELSE $0 END"
    return Value(fill(template, given.sql, first.utc(given.sql)), SqlKind.DATETIME, given.scale)


def _sec_to_time(seconds: Value) -> Value:
    return limited_time(*_micros(seconds))


def _time_to_sec(value: Value) -> Value:
    return _seconds(as_time(value).sql, 0)


FUNCTIONS: dict[str, Callable[..., Value]] = {
    "sec_to_time": _sec_to_time,
    "time_to_sec": _time_to_sec,
}
CLOCK_FUNCTIONS: dict[str, Callable[..., Value]] = {
    **dict.fromkeys(("now", "current_timestamp", "localtime", "localtimestamp"), _now),
    **dict.fromkeys(("curdate", "current_date"), _curdate),
    **dict.fromkeys(("curtime", "current_time"), partial(_time_of, _now)),
    "convert_tz": _convert_tz,
    "from_unixtime": _from_unixtime,
    "unix_timestamp": _unix_timestamp,
    "utc_date": _utc_date,
    "utc_time": partial(_time_of, _utc_timestamp),
    "utc_timestamp": _utc_timestamp,
}
"""These get the statement's `StatementClock` before their arguments."""
