"""The times in files. Unlike a message, a line has no other time to fall back on."""

import re
from datetime import UTC, datetime, timedelta
from decimal import Decimal

from orderwire.pipeline.decoding.kinds import EPOCH_MICROSECONDS
from orderwire.pipeline.decoding.spellings import parse_moment
from orderwire.pipeline.ingestion.history.findings import LineError
from orderwire.pipeline.ingestion.history.options import ImportOptions

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
_DAY_US = 86_400_000_000
_EARLIEST_US = 365 * _DAY_US
"""A clock that shows 1970 was not set."""
_CHARACTERS_MAX = 100
_UNIT_BY_DIGITS = {10: "s", 13: "ms", 16: "us", 19: "ns"}
_COMPACT_DIGITS = (8, 12, 14)
"""Such as 20261024, also with minutes or seconds."""
_ROUNDED_DIGITS = 6
"""Excel saves a long number like 1.79283E+12."""
_YEAR_PIVOT = 69
"""As in POSIX, a year with two digits lies between 1969 and 2068."""
_MONTHS = (
    *("january", "february", "march", "april", "may", "june", "july", "august", "september"),
    *("october", "november", "december"),
)
_FLAGS = re.ASCII | re.IGNORECASE
_NUMBER = re.compile(r"(\d+)(?:[.,](\d*))?(?:e\+?(\d\d?))?", _FLAGS)
_DATE = (
    r"(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*,? )?"
    r"(?P<first>\d{1,4}|[a-z]{3,9})(?P<mark>[-/. ]) ?(?P<second>\d\d?|[a-z]{3,9})[-/., ] ?"
    r"(?P<third>\d{1,4})\.?"
)
_WRITTEN = re.compile(
    rf"{_DATE}(?:(?:,? | - |[T_])(?P<hour>\d\d?)[:.](?P<minute>\d\d)"
    r"(?:[:.](?P<seconds>\d\d(?:[.,]\d+)?))? ?(?:(?P<half>[ap])\.?m\.?)?)?"
    # mosquitto_sub writes a local time with both a Z and its offset.
    r" ?(?P<utc>Z|UTC|GMT)?(?P<offset>[+-]\d\d(?::?\d\d)?)?(?(offset)(?: [a-z]{3,5})?)",
    _FLAGS,
)
_is_iso = re.compile(
    r"\d{4}-?\d\d-?\d\d(?:[T ]\d\d(?::?\d\d)*(?:(?<=:\d\d)[.,]\d+)?)?(?:Z|[+-][\d:]+)?(?:\[.*\])?"
).fullmatch
_STARTS_WITH_DATE = re.compile(r"\s*\d{1,4}([-/.])(\d\d?|[a-z]{3})\1\d{2,4}(?![\d.])", _FLAGS)
is_only_date = re.compile(rf"{_DATE}|(?:19|20)\d{{6}}", _FLAGS).fullmatch
NO_TIME = "it has no time; add one, or name its field with --time-field"
_UNREADABLE = (
    "the time {} cannot be read; write it like 2026-10-24 08:15:00+02:00, or name the right "
    "field with --time-field"
)


def has_date(text: str) -> bool:
    """Return whether text starts with a calendar date, in any order."""
    return _STARTS_WITH_DATE.match(text) is not None


class TimeReader:
    """Reads times as microseconds since 1970. The methods raise LineError."""

    def __init__(
        self, options: ImportOptions, now_us: int, warnings: list[LineError], table_zone: str = ""
    ) -> None:
        """`table_zone` applies, with a warning, unless the options have a `time_zone`."""
        self._options = options
        self._latest_us = now_us + _DAY_US
        self._warnings = warnings
        self._zone = table_zone or "Z"
        assumed = "UTC" if self._zone == "Z" else f"the table's zone, {self._zone}"
        self._zone_warning = f"the time {{}} was read in {assumed}; --time-zone names another zone"

    def read(self, text: str, unit: str = "") -> int:
        """Read a date with an optional time of day, or a number since 1970."""
        if not (text := text.strip()):
            raise LineError(NO_TIME)
        if len(text) > _CHARACTERS_MAX:
            raise LineError(_UNREADABLE, text)
        number = _NUMBER.fullmatch(text)
        time_us = self._number(number, unit) if number else self._calendar(text)
        if not _EARLIEST_US <= time_us <= self._latest_us:
            raise LineError(
                "the time {} is before 1971 or more than a day in the future; correct it, or "
                "check --epoch-unit and --date-order",
                text,
            )
        return time_us

    def _number(self, found: re.Match[str], unit: str) -> int:
        text = found[0]
        whole, fraction, exponent = found.groups("")
        digits = len(whole) + int(exponent or 0)
        if not (unit := unit or self._options.epoch_unit or _UNIT_BY_DIGITS.get(digits, "")):
            if text == whole and len(text) in _COMPACT_DIGITS and text.startswith(("19", "20")):
                return self._calendar(f"{text[:8]}T{text[8:] or '00'}")
            raise LineError(
                "the time {} is a number without a known unit; pass --epoch-unit if it counts "
                "from 1970, or format a spreadsheet's column as dates",
                text,
            )
        if exponent and len(whole + fraction) <= _ROUNDED_DIGITS:
            raise LineError(
                "a spreadsheet has rounded the time {}; import the original file instead", text
            )
        return int(Decimal(text.replace(",", ".")) * EPOCH_MICROSECONDS[unit])

    def _calendar(self, text: str) -> int:
        try:
            iso = text if _is_iso(text) else self._as_iso(text)
            moment = parse_moment(iso, self._options.time_zone)
            if moment.value.tzinfo is None:
                self._warnings.append(LineError(self._zone_warning, text))
                moment = parse_moment(iso, self._zone)
        except (ValueError, OverflowError):
            raise LineError(_UNREADABLE, text) from None
        if moment.ambiguous:
            raise LineError(
                "a change of the clocks has repeated or skipped the time {}; append its offset, "
                "such as +02:00. For a clock without summer time, pass an offset as --time-zone",
                text,
            )
        return (moment.value - _EPOCH) // _MICROSECOND

    def _as_iso(self, text: str) -> str:
        """Respell a time as people and spreadsheets write it. Also raises ValueError."""
        if (found := _WRITTEN.fullmatch(" ".join(text.split()))) is None:
            raise ValueError(text)
        parts = dict(zip(self._order(found), found.group("first", "second", "third"), strict=True))
        year = int(parts["y"])
        month = _month(parts["m"])
        if month > len(_MONTHS) and self._options.date_order:
            raise LineError("the date in {} has no such month; check --date-order", text)
        if len(parts["y"]) == 2:
            year += 1900 if year >= _YEAR_PIVOT else 2000
        hour = int(found["hour"] or 0)
        if found["half"]:
            if hour > 12:
                raise ValueError(text)
            hour = hour % 12 + (12 if found["half"] in "pP" else 0)
        clock = f"{hour:02}:{found['minute'] or '00'}:{found['seconds'] or '00'}"
        offset = found["offset"] or ("Z" if found["utc"] else "")
        return f"{year:04}-{month:02}-{int(parts['d']):02}T{clock}{offset}"

    def _order(self, found: re.Match[str]) -> str:
        """Return the order of a date's parts. Other lines never decide it."""
        first, second, third = found.group("first", "second", "third")
        if first.isalpha():
            return "mdy"
        if len(first) == 4:
            return "ymd"
        if second.isalpha() and len(third) == 4:
            return "dmy"
        if self._options.date_order:
            return self._options.date_order
        if len(third) == 4:
            if found["mark"] == "." or int(first) > len(_MONTHS) or int(first) == int(second):
                return "dmy"
            if int(second) > len(_MONTHS):
                return "mdy"
        raise LineError("the date in {} is ambiguous; pass --date-order dmy, mdy or ymd", found[0])


def _month(text: str) -> int:
    for number, name in enumerate(_MONTHS if text.isalpha() else (), 1):
        if name.startswith(text.lower()):
            return number
    return int(text)
