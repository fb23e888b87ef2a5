"""The parts of a date or a time."""

from collections.abc import Callable
from functools import partial

from orderwire.server.sql.mysql.conversions import as_date, as_datetime, as_time
from orderwire.server.sql.mysql.intervals import in_calendar
from orderwire.server.sql.mysql.templates import fill
from orderwire.server.sql.mysql.values import SqlKind, Value, literal_integer, unsupported

_DATE_PARTS = {
    "day": "day($0)",
    "dayofmonth": "day($0)",
    "dayofweek": "dayofweek($0) + 1",
    "dayofyear": "dayofyear($0)",
    "month": "month($0)",
    "quarter": "quarter($0)",
    "to_days": "$0 - DATE '0001-01-01' + 366",
    "weekday": "isodow($0) - 1",
    "weekofyear": "week($0)",
    "year": "year($0)",
}
_TIME_PARTS = {
    "hour": "// 3600000000",
    "minute": "// 60000000 % 60",
    "second": "// 1000000 % 60",
    "microsecond": "% 1000000",
}
_MONDAY_FIRST = 1
_WHOLE_WEEKS = 2
"""In these modes, a week belongs to one year with all its days, and there is no week 0."""
_FOUR_DAY_MODES = (1, 3, 4, 6)


def _deciding_day(mode: int) -> str:
    """Return the day of the week of `$0` that decides in which year the week lies."""
    into_week = "isodow($0) - 1" if mode & _MONDAY_FIRST else "dayofweek($0)"
    return f"($0 - CAST({into_week} AS INTEGER) + {3 if mode in _FOUR_DAY_MODES else 0})"


def week_template(mode: int) -> str:
    """Return the number of the week of the DATE `$0`."""
    if mode & _WHOLE_WEEKS:
        return f"((dayofyear({_deciding_day(mode)}) + 6) // 7)"
    return f"(({_deciding_day(mode)} - make_date(year($0), 1, 1) + 7) // 7)"


def week_year_template(mode: int) -> str:
    """Return the year in which the week of the DATE `$0` lies."""
    return f"year({_deciding_day(mode)})"


def _mode(mode: Value | None) -> int:
    return 0 if mode is None else literal_integer(mode, "the mode of weeks") & 7


def _date_part(template: str, value: Value) -> Value:
    return Value(fill(template, as_date(value)), SqlKind.INTEGER)


def _week(value: Value, mode: Value | None = None) -> Value:
    return _date_part(week_template(_mode(mode)), value)


def _yearweek(value: Value, mode: Value | None = None) -> Value:
    whole = _mode(mode) | _WHOLE_WEEKS
    return _date_part(f"{week_year_template(whole)} * 100 + {week_template(whole)}", value)


def _time_part(operations: str, value: Value) -> Value:
    return Value(f"(abs({as_time(value).sql}) {operations})", SqlKind.INTEGER)


def _extract(unit: Value, value: Value) -> Value:
    name = str(unit.literal).lower()
    if name in _TIME_PARTS:  # unlike HOUR, it keeps the sign of a TIME
        return Value(f"({as_time(value).sql} {_TIME_PARTS[name]})", SqlKind.INTEGER)
    if name == "year_month":
        return _date_part("year($0) * 100 + month($0)", value)
    if name not in ("year", "quarter", "month", "week", "day"):
        raise unsupported(f"the unit {unit.literal} in EXTRACT")
    return FUNCTIONS[name](value)


def _name(function: str, value: Value) -> Value:
    return Value(f"{function}({as_date(value)})", SqlKind.TEXT, hides_type=True)


def _date(value: Value) -> Value:
    return Value(as_date(value), SqlKind.DATE)


def _time(value: Value) -> Value:
    time = as_time(value)
    return Value(time.sql, SqlKind.TIME, time.scale)


def _last_day(value: Value) -> Value:
    return Value(f"last_day({as_date(value)})", SqlKind.DATE)


def _timestamp(value: Value, time: Value | None = None) -> Value:
    start = as_datetime(value)
    if time is None:
        return Value(start.sql, SqlKind.DATETIME, start.scale, literal=start.literal)
    if (time.moment or time).kind is not SqlKind.TIME:
        raise unsupported("this second argument of TIMESTAMP", "write it like '08:00:00'")
    later = as_time(time)
    sql = in_calendar(f"({start.sql} + to_microseconds({later.sql}))")
    return Value(sql, SqlKind.DATETIME, max(start.scale, later.scale))


FUNCTIONS: dict[str, Callable[..., Value]] = {
    **{name: partial(_date_part, template) for name, template in _DATE_PARTS.items()},
    **{name: partial(_time_part, operations) for name, operations in _TIME_PARTS.items()},
    "date": _date,
    "dayname": partial(_name, "dayname"),
    "extract": _extract,
    "last_day": _last_day,
    "monthname": partial(_name, "monthname"),
    "time": _time,
    "timestamp": _timestamp,
    "week": _week,
    "yearweek": _yearweek,
}
