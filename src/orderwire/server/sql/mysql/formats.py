"""DATE_FORMAT, TIME_FORMAT and STR_TO_DATE, for formats that the statement spells out."""

import re
from collections.abc import Callable
from itertools import groupby

from orderwire.pipeline.storage.reader.spelling import literal
from orderwire.server.sql.mysql.calendar import week_template, week_year_template
from orderwire.server.sql.mysql.conversions import as_datetime, as_text, as_time
from orderwire.server.sql.mysql.templates import failure, fill
from orderwire.server.sql.mysql.values import SqlKind, Value, literal_text, unsupported

_PIECE = re.compile(r"%(.)|[^%]+|%", re.DOTALL)
_PARTS_MAX = 32
_STRFTIME = {
    **{letter: f"%{letter}" for letter in "abdfHIjmpSwYy"},
    "c": "%-m",
    "e": "%-d",
    "h": "%I",
    "i": "%M",
    "k": "%-H",
    "l": "%-I",
    "M": "%B",
    "r": "%I:%M:%S %p",
    "s": "%S",
    "T": "%H:%M:%S",
    "W": "%A",
}
_DAY = "CAST($0 AS DATE)"
_COMPUTED = {
    "D": "day($0) || CASE WHEN day($0) % 10 > 3 OR day($0) // 10 = 1 THEN 'th' "
    "ELSE ['th', 'st', 'nd', 'rd'][day($0) % 10 + 1] END",
    **{
        letter: f"printf('%02d', {week_template(mode).replace('$0', _DAY)})"
        for letter, mode in {"U": 0, "u": 1, "V": 2, "v": 3}.items()
    },
    **{
        letter: f"printf('%04d', {week_year_template(mode).replace('$0', _DAY)})"
        for letter, mode in {"X": 2, "x": 3}.items()
    },
}
_WEEKDAYS = ("Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday")
_MONTHS = (
    *("January", "February", "March", "April", "May", "June"),
    *("July", "August", "September", "October", "November", "December"),
)
_TWO_DIGITS = "[0-9]{1,2}"
_FIELDS = {
    # The field that a letter reads, and its pattern.
    "Y": ("year", "[0-9]{4}"),
    "y": ("short_year", "[0-9]{2}"),
    **dict.fromkeys("mc", ("month", _TWO_DIGITS)),
    "M": ("month_name", "|".join(_MONTHS)),
    "b": ("month_name", "|".join(name[:3] for name in _MONTHS)),
    **dict.fromkeys("de", ("day", _TWO_DIGITS)),
    **dict.fromkeys("Hk", ("hour", _TWO_DIGITS)),
    "i": ("minute", _TWO_DIGITS),
    **dict.fromkeys("sS", ("second", _TWO_DIGITS)),
    "f": ("fraction", "[0-9]{1,6}"),
    "X": ("sunday_year", "[0-9]{4}"),
    "V": ("sunday_week", _TWO_DIGITS),
    "x": ("monday_year", "[0-9]{4}"),
    "v": ("monday_week", _TWO_DIGITS),
    "W": ("weekday", "|".join(_WEEKDAYS)),
}
_OF_DURATION = {"H": "{0:02}", "k": "{0}", "i": "{1:02}", "s": "{2:02}", "S": "{2:02}"}
_OF_DURATION |= {"f": "{3:06}", "T": "{0:02}:{1:02}:{2:02}"}
_TIME_FIELDS = ("hour", "minute", "second", "fraction")


def date_format(value: Value, form: Value) -> Value:
    """Return a time as text. Raises SqlError."""
    moment = as_datetime(value).sql
    parts = []
    pieces = _PIECE.finditer(literal_text(form, "the format of a date"))
    for is_computed, run in groupby(pieces, lambda found: found[1] in _COMPUTED):
        if is_computed:
            parts += [fill(_COMPUTED[found[1]], moment) for found in run]
        else:
            plain = "".join(_STRFTIME.get(each[1]) or _escaped(each[1] or each[0]) for each in run)
            parts.append(f"strftime({moment}, {literal(plain)})")
    if not 0 < len(parts) <= _PARTS_MAX:
        raise unsupported("a format of a date that is empty, or has so many weeks")
    return Value(f"({' || '.join(parts)})", SqlKind.TEXT)


def _time_format(value: Value, form: Value) -> Value:
    given = literal_text(form, "the format of a time")
    parts = []
    for found in _PIECE.finditer(given):
        if found[1] and found[1] not in _OF_DURATION:
            raise unsupported(f"{found[0]} in TIME_FORMAT", "use %H, %k, %i, %s and %f")
        parts.append(_OF_DURATION.get(found[1], found[0].replace("{", "{{").replace("}", "}}")))
    if not parts:
        raise unsupported("an empty format of a time")
    fields = "abs($0) // 3600000000, abs($0) // 60000000 % 60, abs($0) // 1000000 % 60"
    template = f"if($0 < 0, '-', '') || format($1, {fields}, abs($0) % 1000000)"
    return Value(fill(template, as_time(value).sql, literal("".join(parts))), SqlKind.TEXT)


def _escaped(text: str) -> str:
    return text.replace("%", "%%")


def _str_to_date(value: Value, form: Value) -> Value:
    """Read only texts that fit the format wholly. MySQL guesses at others, or fills in zeros."""
    given = literal_text(form, "the format of a date")
    names, pattern = _pattern(given.replace("%T", "%H:%i:%s"))
    fields = {name: f"$1.{name}" for name in names}
    numbers = {name: f"CAST({sql} AS INTEGER)" for name, sql in fields.items()}
    day = _day(fields, numbers, given)
    has_time = any(name in fields for name in _TIME_FIELDS)
    hour, minute, second = (numbers.get(name, "0") for name in _TIME_FIELDS[:3])
    micros = f"CAST(rpad({fields['fraction']}, 6, '0') AS INTEGER)" if "fraction" in fields else "0"
    result = day
    if has_time:
        into_day = f"CAST({hour} * 3600 + {minute} * 60 + {second} AS BIGINT) * 1000000 + {micros}"
        is_time = f"{hour} < 24 AND {minute} < 60 AND {second} < 60"
        result = f"CASE WHEN {is_time} THEN {day} + to_microseconds({into_day}) END"
    unfit = failure("a text does not fit the format of STR_TO_DATE; select those that do")
    template = (
        f"CASE WHEN $1.{names[0]} <> '' THEN {result} "
        f"WHEN regexp_matches($0, '[0-9]') THEN {unfit} END"
    )
    text = as_text(value)
    groups = f"regexp_extract({text}, {literal(f'^{pattern}$')}, {names})"
    kind = SqlKind.DATETIME if has_time else SqlKind.DATE
    return Value(fill(template, text, groups), kind, 6 if "fraction" in fields else 0)


def _pattern(form: str) -> tuple[list[str], str]:
    names: list[str] = []
    pattern = ""
    pieces = list(_PIECE.finditer(form))
    for found, following in zip(pieces, [*pieces[1:], None], strict=True):
        if found[1] is None and re.fullmatch(r"[-:./ ,_A-Za-z]+", found[0]):
            pattern += found[0].replace(".", r"\.")
            continue
        if found[1] not in _FIELDS or _FIELDS[found[1]][0] in names:
            raise unsupported(f"{found[0]!r} in the format of STR_TO_DATE")
        name, digits = _FIELDS[found[1]]
        if following is not None and following[1]:  # MySQL takes all the digits that fit
            digits = digits.replace("{1,", "{")
        names.append(name)
        pattern += f"({digits})"
    return names, pattern


def _day(fields: dict[str, str], numbers: dict[str, str], form: str) -> str:
    parts = set(fields) - set(_TIME_FIELDS)
    for first in ("sunday", "monday"):
        if parts == {f"{first}_year", f"{first}_week", "weekday"}:
            return _day_of_week(first, numbers[f"{first}_year"], numbers[f"{first}_week"], fields)
    year = numbers.get("year")
    if short := numbers.get("short_year"):
        year = f"{short} + if({short} < 70, 2000, 1900)"
    month = numbers.get("month")
    if name := fields.get("month_name"):
        month = f"list_position({[each[:3] for each in _MONTHS]}, left({name}, 3))"
    if not (year and month and "day" in parts and len(parts) == 3):
        raise unsupported(f"the format {form!r} of STR_TO_DATE", "give a year, a month and a day")
    zero = failure("STR_TO_DATE has read a date with a zero in it")
    day = numbers["day"]
    return (
        f"CASE WHEN ({year}) * {month} * {day} = 0 THEN {zero} "
        f"WHEN {month} <= 12 AND {day} <= 31 THEN make_date({year}, {month}, {day}) END"
    )


def _day_of_week(first: str, year: str, week: str, fields: dict[str, str]) -> str:
    """The first week has the year's first Sunday, or by ISO 8601 the 4th of January."""
    known = f"make_date({year}, 1, {7 if first == 'sunday' else 4})"
    into_week = f"dayofweek({known})" if first == "sunday" else f"isodow({known}) - 1"
    days = list(_WEEKDAYS if first == "sunday" else (*_WEEKDAYS[1:], _WEEKDAYS[0]))
    later = f"({week} - 1) * 7 + list_position({days}, {fields['weekday']}) - 1 - ({into_week})"
    is_week = f"{week} BETWEEN 1 AND 53 AND {year} BETWEEN 2 AND 9998"
    invalid = failure("STR_TO_DATE has read a week or a year that does not exist")
    return f"CASE WHEN {is_week} THEN {known} + CAST({later} AS INTEGER) ELSE {invalid} END"


FUNCTIONS: dict[str, Callable[..., Value]] = {
    "date_format": date_format,
    "str_to_date": _str_to_date,
    "time_format": _time_format,
}
