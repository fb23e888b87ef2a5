"""The time that a payload states in a field with a usual name, without the option `time_field`.

The field may also hold an uptime, a forecast, or the time of a clock that was never set, so it
counts only if it fits the record's time. A local time is in doubt even then, because a device need
not be set to the plant's zone. For a plant in Berlin and a record of 12:00 there:

    Stated  Message  `_time`   Why
    11:59   live     stated    The record confirms the zone.
    11:00   live     record's  The device is in another zone.
    10:20   live     record's  Ambiguous: the reading is old, or the clock is wrong.
    10:20   queued   stated    Ambiguous: nothing confirms the zone.
"""

import re
from enum import IntEnum
from functools import lru_cache
from typing import Any

from orderwire.pipeline.decoding.time_fields import SECOND, YEAR_2020, TimeForm, WrittenTime
from orderwire.pipeline.decoding.time_names import PAST_EVENTS, TIMES, folded

SKEW_MS_MAX = 300_000
"""How far a clock that is set may differ from the bridge's."""
_SKEW_MAX = SKEW_MS_MAX * 1_000
_MINUTE = 60 * SECOND
_DAY = 1_440 * _MINUTE
_NUMBER_AGE_MAX = 366 * _DAY
"""An older number is rather a counter: 19 days of uptime in milliseconds read as the year 2022."""
_LOCAL_AGE_MAX = 31 * _DAY
"""An older local time is rather from a clock that was never set."""
_ZONE_STEP = 30 * _MINUTE
_ZONE_STEPS_MAX = 28
_TAG = re.compile(
    r"(?:(?:params|data|payload|body|header|meta|metadata|StatusSNS|StatusSTS)\.)?([^.\[\]]+)"
)
"""A member of the payload or of its envelope. A time in any other object concerns only that."""
_RANKS = {name: rank for rank, name in enumerate(TIMES, 1) if name not in PAST_EVENTS}
_TAGS_MAX = 16_384


class Transit(IntEnum):
    """How a message reached its bridge."""

    LIVE = 0
    QUEUED = 1
    REPLAYED = 2


@lru_cache(_TAGS_MAX)
def usual_rank(tag: str) -> tuple[bool, int, str] | None:
    """Return a key that sorts the preferred usual time field first; None for any other tag."""
    found = _TAG.fullmatch(tag)
    rank = found and _RANKS.get(folded(found[1]))
    return ("." in tag, rank, tag) if rank else None


def judge_usual(
    written: WrittenTime, recorded_us: Any, transit: Any, has_zone: Any
) -> tuple[Any, Any]:
    """Return whether a usual field's time counts, and whether the readings' time is ambiguous.

    The arguments are single values or arrays.
    """
    time_us = written.chosen(recorded_us)
    age = recorded_us - time_us
    is_possible = (time_us >= YEAR_2020) & (age >= -_SKEW_MAX)
    is_recent_number = (written.form == TimeForm.NUMBER) & (age < _NUMBER_AGE_MAX)
    is_instant = is_possible & ((written.form == TimeForm.WITH_OFFSET) | is_recent_number)
    is_local = is_possible & (written.form == TimeForm.LOCAL) & (age < _LOCAL_AGE_MAX)

    is_live = is_local & (transit == Transit.LIVE)
    is_confirmed = is_live & (age <= _SKEW_MAX)
    steps, rest = divmod(age + _MINUTE, _ZONE_STEP)
    fits_no_zone = (steps > _ZONE_STEPS_MAX) | (rest > 2 * _MINUTE)
    is_unexplained = is_live & (age > _SKEW_MAX) & fits_no_zone
    is_assumed = is_local & (transit == Transit.QUEUED) & has_zone
    return is_instant | is_confirmed | is_assumed, is_unexplained | is_assumed
