"""Times that people and devices write as text: ISO 8601, calendar dates and Unix numbers.

Every other spelling of a date is first respelled as ISO 8601, so `24 Oct 2024 8:15 PM` becomes
`2024-10-24T20:15:00`. The order of day and month is never guessed. Callers decide which times are
plausible, and what to do with a local time that occurs twice. The parsers raise ValueError.
"""

import re
from datetime import UTC, date, datetime, timedelta
from datetime import time as time_of_day
from decimal import Decimal
from functools import lru_cache
from typing import NamedTuple

from orderwire.base.zones import OFFSET, zone_named

EPOCH_MICROSECONDS: dict[str, int | Decimal] = {
    "d": 86_400_000_000,
    "s": 1_000_000,
    "ms": 1_000,
    "us": 1,
    "ns": Decimal("0.001"),
}
"""The length of each unit in which a Unix time may count."""
UNIT_BY_DIGITS = {10: "s", 13: "ms", 16: "us", 19: "ns"}
"""The digits that a Unix time has in each unit, from September 2001 until 2286."""
UNIX_NUMBER = r"^\+?0*(?P<whole>\d+)(?:[.,](?P<fraction>\d*))?(?:[eE]\+?(?P<exponent>\d\d?))?$"
"""Arrow uses this pattern too, so it must be valid in RE2."""
EVIDENT = "evident"
"""The `date_order` that reads `24/10/2024` and `10/24/2024`, whose numbers allow only one order."""

_EPOCH = datetime(1970, 1, 1)
_EPOCH_UTC = _EPOCH.replace(tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
_NO_TIME = timedelta()
_YEAR_PIVOT = 69
"""As in POSIX, a year with two digits lies between 1969 and 2068."""
_MONTHS = (
    *("january", "february", "march", "april", "may", "june", "july", "august", "september"),
    *("october", "november", "december"),
)
_FLAGS = re.ASCII | re.IGNORECASE
_ZONE = r"(?:\[!?(?P<zone>[\w/+:-]{1,64})\])?"
_ISO = re.compile(
    r"(?P<day>\d{4}-(?:\d\d-\d\d|W\d\d-\d)|\d{4}(?:\d{4}|W\d{3}))"
    r"(?:[T ](?P<time>\d\d(?::?\d\d(?::?\d\d(?:[.,](?P<fraction>\d+))?)?)?))?"
    rf" ?(?P<offset>Z|{OFFSET})?{_ZONE}",
    _FLAGS,
)
"""ISO 8601, and a zone in brackets as Java appends it. Python alone would read an offset after a
date as a time, a fraction of an hour as one of a second, and the Unix time 1701011212345 as a day
in the year 1701."""
_DATE = (
    r"(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*,? )?"
    r"(?P<first>\d{1,4}|[a-z]{3,9})(?P<mark>[-/. ]) ?(?P<second>\d\d?|[a-z]{3,9})[-/., ] ?"
    r"(?P<third>\d{1,4})\.?"
)
_WRITTEN = re.compile(
    # In ISO 8601, T08.25 is a quarter past eight.
    rf"{_DATE}(?:(?:,? | - |_|T(?!\d\d\.\d\d(?!\.)))(?P<hour>\d\d?)[:.](?P<minute>\d\d)"
    r"(?:[:.](?P<seconds>\d\d(?:[.,](?P<fraction>\d+))?))? ?(?:(?P<half>[ap])\.?m\.?)?)?"
    # mosquitto_sub writes a local time with both a Z and its offset.
    rf" ?(?P<utc>Z|UTC|GMT)?(?P<offset>{OFFSET})?(?(offset)(?: [a-z]{{3,5}})?){_ZONE}",
    _FLAGS,
)
_LEAP_SECOND = re.compile(r"(T\d\d:?\d\d:?)60([.,]\d+)?")

match_unix_number = re.compile(UNIX_NUMBER, re.ASCII).fullmatch
is_only_date = re.compile(rf"{_DATE}|(?:19|20)\d{{6}}", _FLAGS).fullmatch


class AmbiguousDateError(ValueError):
    """Countries read this date differently, and no order was stated."""


class DateOrderError(ValueError):
    """In the stated order, the date has no such month."""


class ParsedTime(NamedTuple):
    """A time that was read from text."""

    value: datetime
    """In UTC if its zone is known, and otherwise naive."""
    fraction: str
    """All digits of the fraction of a second."""
    is_leap: bool
    """It is in a leap second, and `value` is the last microsecond before that."""
    is_ambiguous: bool
    """The zone's clocks skipped or repeated this time. It has the offset from before the change."""
    repeats_after: timedelta
    """The time until its second occurrence, if it has one, and otherwise zero."""

    @property
    def is_rounded(self) -> bool:
        """Whether `value` is not the exact time."""
        return self.is_leap or bool(self.fraction[6:].strip("0"))

    @property
    def unix_ns(self) -> int:
        """The nanoseconds since 1970, in UTC if the zone is unknown."""
        return unix_us(self.value) * 1_000 + int(self.fraction[6:9].ljust(3, "0"))


def parse_moment(text: str, default_zone: str = "", date_order: str = "") -> ParsedTime:
    """Read a date with an optional time of day.

    Args:
        text: ISO 8601, or a spelling such as `24.10.2024 8:15` and `Oct 24, 2024 8:15 AM`.
        default_zone: Applies if the text has neither an offset nor a zone in brackets.
        date_order: `dmy`, `mdy`, `ymd` or `EVIDENT`. Without it, the date's form must fix the
            order: it starts with the year, names the month, or is like `01.02.2024`.
    """
    return _moment(_parts(text, date_order), default_zone)


def parse_iso(text: str) -> ParsedTime:
    """Like `parse_moment`, but only for ISO 8601."""
    if (found := _ISO.fullmatch(text)) is None:
        raise ValueError(text)
    return _moment(found.groups(""), "")


def parse_date(text: str) -> date:
    """Read a date that has no time of day and no zone."""
    day, *others = _parts(text, "")
    if any(others):
        raise ValueError(text)
    return date.fromisoformat(day.upper())


def unix_number_us(number: re.Match[str], unit: str = "") -> int | None:
    """Convert a match of `UNIX_NUMBER`. Return None if neither `unit` nor its size gives a unit."""
    digits = len(number["whole"]) + int(number["exponent"] or 0)
    if not (unit := unit or UNIT_BY_DIGITS.get(digits, "")):
        return None
    return int(Decimal(number[0].replace(",", ".")) * EPOCH_MICROSECONDS[unit])


def unix_us(value: datetime) -> int:
    """Return the microseconds since 1970. A naive time counts as UTC."""
    return (value - (_EPOCH_UTC if value.tzinfo else _EPOCH)) // _MICROSECOND


def offsets_us(local_us: int, zone: str) -> tuple[int, int]:
    """Return a local time's offsets from before and after a change of the clocks.

    They differ only if the clocks skipped or repeated it.
    """
    clock, rules = _EPOCH + local_us * _MICROSECOND, zone_named(zone)
    before, after = (rules.utcoffset(clock.replace(fold=fold)) or timedelta() for fold in (0, 1))
    return before // _MICROSECOND, after // _MICROSECOND


def _moment(parts: tuple[str, ...], default_zone: str) -> ParsedTime:
    day, clock, fraction, offset, zone = parts
    iso = f"{day}T{clock or '00'}{offset}".upper()
    is_leap, set_back = False, _NO_TIME
    try:
        value = datetime.fromisoformat(iso)
    except ValueError:
        value, is_leap = datetime.fromisoformat(_LEAP_SECOND.sub(r"\g<1>59.999999", iso)), True
    if not offset and (zone := zone or default_zone):
        value = value.replace(tzinfo=zone_named(zone))
        before, after = (value.replace(fold=fold).utcoffset() or _NO_TIME for fold in (0, 1))
        set_back = before - after
    if value.tzinfo:
        try:
            value = value.astimezone(UTC)
        except OverflowError:
            raise ValueError(iso) from None
        if is_leap and value.time() != time_of_day.max:
            raise ValueError(iso)
    return ParsedTime(value, fraction, is_leap, bool(set_back), max(set_back, _NO_TIME))


def _parts(text: str, date_order: str) -> tuple[str, ...]:
    """Return the groups of `_ISO`, also for a time as people and spreadsheets write it."""
    if found := _ISO.fullmatch(text):
        return found.groups("")
    if (found := _WRITTEN.fullmatch(" ".join(text.split()))) is None:
        raise ValueError(text)
    written = found.groups("")
    hour, minute, seconds, fraction, half, utc, offset, zone = written[4:]
    day = _iso_day(*written[:4], date_order, bool(half))
    if half:
        if int(hour) > 12:
            raise ValueError(text)
        hour = str(int(hour) % 12 + (12 if half in "pP" else 0))
    clock = hour and f"{hour:0>2}:{minute}:{seconds or '00'}"
    return day, clock, fraction, offset or (utc and "Z"), zone


@lru_cache(1_024)
def _iso_day(first: str, mark: str, second: str, third: str, stated: str, has_half: bool) -> str:
    """Respell a date. `has_half` says that its time has AM or PM."""
    # Dots mean that the day comes first, but AM or PM suggests a country in which the month does.
    is_dotted = mark == "." and (stated == EVIDENT or not has_half)
    order = _order(first, second, third, stated, is_dotted)
    parts = dict(zip(order, (first, second, third), strict=True))
    year, month = parts["y"], _month(parts["m"])
    if month > len(_MONTHS) and order == stated:
        raise DateOrderError(parts["m"])
    if len(year) == 2:
        year = ("19" if int(year) >= _YEAR_PIVOT else "20") + year
    return f"{year}-{month:02}-{int(parts['d']):02}"


def _order(first: str, second: str, third: str, stated: str, is_dotted: bool) -> str:
    if first.isalpha():
        return "mdy"
    if len(first) == 4:
        return "ymd"
    if second.isalpha() and len(third) == 4:
        return "dmy"
    if stated not in ("", EVIDENT):
        return stated
    if len(third) == 4 and is_dotted:
        return "dmy"
    if len(third) == 4 and stated == EVIDENT:
        if int(first) > len(_MONTHS) or int(first) == int(second):
            return "dmy"
        if int(second) > len(_MONTHS):
            return "mdy"
    raise AmbiguousDateError(first, second, third)


def _month(text: str) -> int:
    for number, name in enumerate(_MONTHS if text.isalpha() else (), 1):
        if name.startswith(text.lower()):
            return number
    return int(text)
