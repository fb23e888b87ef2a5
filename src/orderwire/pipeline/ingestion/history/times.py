"""The times in files. Unlike a message, a line has no other time to fall back on."""

import re
from typing import Self

from orderwire.base.timestamps import (
    EVIDENT,
    AmbiguousDateError,
    DateOrderError,
    match_unix_number,
    parse_moment,
    unix_number_us,
    unix_us,
)
from orderwire.pipeline.ingestion.history.findings import LineError
from orderwire.pipeline.ingestion.history.options import ImportOptions

_DAY_US = 86_400_000_000
_EARLIEST_US = 365 * _DAY_US
"""A clock that shows 1970 was not set."""
_CHARACTERS_MAX = 100
_COMPACT_DIGITS = (8, 12, 14)
"""Such as 20261024, also with minutes or seconds."""
_ROUNDED_DIGITS = 6
"""Excel saves a long number like 1.79283E+12."""
_FLAGS = re.ASCII | re.IGNORECASE
_STARTS_WITH_DATE = re.compile(r"\s*\d{1,4}([-/.])(\d\d?|[a-z]{3})\1\d{2,4}(?![\d.])", _FLAGS)
NO_TIME = "it has no time; add one, or name its field with --time-field"
_UNREADABLE = (
    "the time {} cannot be read; write it like 2026-10-24 08:15:00+02:00, or name the right "
    "field with --time-field"
)
_NO_ZONE = "the time {} has no zone; pass one, such as --time-zone Europe/Berlin or --time-zone UTC"


class RepeatedTime(int):
    """The first occurrence of a local time that a change of the clocks has repeated."""

    second_us: int

    def __new__(cls, first_us: int, second_us: int) -> Self:
        """Take both occurrences."""
        time = super().__new__(cls, first_us)
        time.second_us = second_us
        return time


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
        self._table_zone = table_zone
        self._zone_warning = (
            f"the time {{}} was read in the table's zone, {table_zone}; --time-zone names another"
        )

    def read(self, text: str, unit: str = "") -> int:
        """Read a date with an optional time of day, or a number since 1970."""
        if not (text := text.strip()):
            raise LineError(NO_TIME)
        if len(text) > _CHARACTERS_MAX:
            raise LineError(_UNREADABLE, text)
        number = match_unix_number(text)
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
        if (time_us := unix_number_us(found, unit or self._options.epoch_unit)) is None:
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
        return time_us

    def _calendar(self, text: str) -> int:
        order = self._options.date_order or EVIDENT
        try:
            moment = parse_moment(text, self._options.time_zone, order)
            if moment.value.tzinfo is None:
                if not self._table_zone:
                    raise LineError(_NO_ZONE, text)
                self._warnings.append(LineError(self._zone_warning, text))
                moment = parse_moment(text, self._table_zone, order)
        except AmbiguousDateError:
            raise LineError(
                "the date in {} is ambiguous; pass --date-order dmy, mdy or ymd", text
            ) from None
        except DateOrderError:
            raise LineError("the date in {} has no such month; check --date-order", text) from None
        except ValueError:
            raise LineError(_UNREADABLE, text) from None
        if moment.repeats_after:
            return RepeatedTime(unix_us(moment.value), unix_us(moment.value + moment.repeats_after))
        if moment.is_ambiguous:
            raise LineError(
                "a change of the clocks has skipped the time {}; append its offset, such as "
                "+02:00. For a clock without summer time, pass an offset as --time-zone",
                text,
            )
        return unix_us(moment.value)
