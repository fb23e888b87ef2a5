"""The time that a payload states in a field with a usual name, without the option `time_field`.

The field may also hold an uptime, a forecast, or the time of a clock that was never set, so it
counts only if it fits the record's time. A local time is in doubt even then, because a device need
not be set to the plant's zone. For a plant in Berlin and a record of 12:00 there:

    Stated  Longest wait  `_time`   Why
    11:59   none          stated    The record confirms the zone.
    11:00   none          record's  Ambiguous: the reading is old, or the zone is another.
    11:45   20 min        stated    No other zone fits the wait.
    11:00   20 min        record's  It does not fit the wait.
    11:45   2 h           record's  It may also be 10:45 in a zone that is an hour ahead.
"""

import re
from collections.abc import Collection, Iterable
from functools import lru_cache
from typing import Any

from orderwire.pipeline.decoding.time_fields import SECOND, YEAR_2020, TimeForm, WrittenTime
from orderwire.pipeline.decoding.time_names import (
    CLOCKS,
    CREATION,
    DATES,
    PAST_EVENTS,
    TIMES,
    folded,
)

SKEW_MS_MAX = 300_000
"""How far a clock that is set may differ from the bridge's."""
_SKEW_MAX = SKEW_MS_MAX * 1_000
_MINUTE = 60 * SECOND
_DAY = 1_440 * _MINUTE
_NUMBER_AGE_MAX = 366 * _DAY
"""An older number is rather a counter: 19 days of uptime in milliseconds read as the year 2022."""
_ZONE_STEP = 30 * _MINUTE
LONG_WAIT_US = _ZONE_STEP - _SKEW_MAX
"""After such a wait, a record confirms no zone. It also stands for an unknown one."""
_TAG = re.compile(
    r"(?:(?:params|data|payload|body|header|meta|metadata|StatusSNS|StatusSTS)\.)?([^.\[\]]+)"
)
"""A member of the payload or of its envelope. A time in any other object concerns only that."""
_RANKS = {name: rank for rank, name in enumerate(TIMES) if name not in PAST_EVENTS}
_UPDATES = (*PAST_EVENTS, "updatedat", "modifiedat")
"""Beside one of these, `CREATION` dates a thing, and not its readings."""
_TAGS_MAX = 16_384


@lru_cache(_TAGS_MAX)
def _name_of(tag: str) -> str:
    return folded(found[1]) if (found := _TAG.fullmatch(tag)) else ""


def usual_fields(tags: Collection[str]) -> list[str]:
    """Return the usual time fields among a payload's tags, the preferred one first."""
    found = [tag for tag in tags if _name_of(tag) in _RANKS]
    if _named(found, [CREATION]) and _named(tags, _UPDATES):
        found = [tag for tag in found if _name_of(tag) != CREATION]
    return sorted(found, key=lambda tag: ("." in tag, _RANKS[_name_of(tag)], tag))


def date_and_clock(tags: Collection[str]) -> tuple[str | None, str | None]:
    """Return the first tags whose names suggest a date, and a time of day."""
    return _named(tags, DATES), _named(tags, CLOCKS)


def has_related_times(tags: Collection[str]) -> bool:
    """Return whether the meaning of a usual time field depends on another of these tags."""
    pairs = (DATES, CLOCKS), ([CREATION], _UPDATES)
    return any(_named(tags, first) and _named(tags, second) for first, second in pairs)


def _named(tags: Iterable[str], names: Collection[str]) -> str | None:
    return next((tag for tag in tags if _name_of(tag) in names), None)


def judge_usual(written: WrittenTime, recorded_us: Any, wait_us: Any) -> tuple[Any, Any]:
    """Return whether a usual field's time counts, and whether the readings' time is ambiguous.

    The arguments are single values or arrays. See `TagMessage` for `wait_us`.
    """
    time_us = written.chosen(recorded_us)
    age = recorded_us - time_us
    is_possible = (time_us >= YEAR_2020) & (age >= -_SKEW_MAX)
    is_recent_number = (written.form == TimeForm.NUMBER) & (age < _NUMBER_AGE_MAX)
    is_instant = is_possible & ((written.form == TimeForm.WITH_OFFSET) | is_recent_number)
    is_local = is_possible & (written.form == TimeForm.LOCAL)

    # The time must be nearer to the middle of the wait than it would be in the next zone.
    is_nearest = abs(age - wait_us // 2) < _ZONE_STEP // 2
    fits_wait = (wait_us < LONG_WAIT_US) & (age <= wait_us + _SKEW_MAX) & is_nearest
    is_unexplained = is_local & (wait_us == 0) & (age > _SKEW_MAX)
    return is_instant | (is_local & fits_wait), is_unexplained
