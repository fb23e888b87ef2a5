"""Refuses a line whose time is spread over further columns than those with the usual names.

Otherwise a day's readings would all be at midnight, or those of the afternoon in the morning.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Any

from orderwire.base.timestamps import is_only_date
from orderwire.pipeline.ingestion.history.findings import LineError

_FLAGS = re.ASCII | re.IGNORECASE
_HALF_DAY = r"[ap]\.?m\.?"
_is_half_day = re.compile(_HALF_DAY, _FLAGS).fullmatch
_is_time_of_day = re.compile(
    rf"[012]?\d:\d\d(?::\d\d(?:[.,]\d+)?)?(?: ?{_HALF_DAY})?", _FLAGS
).fullmatch
_may_lack_half_day = re.compile(r"(?:^|[ T])(?:0?[1-9]|1[0-2]):\d\d(?::\d\d(?:[.,]\d+)?)?$").search
_is_name_of_hour = re.compile(r"hour(?:\W?ending)?|hr|hora|heure|ora|stunde", _FLAGS).fullmatch


def check_time_is_whole(
    names: Sequence[str],
    cells: Sequence[Any],
    time: Sequence[int],
    others: Iterable[int],
    *,
    can_join: bool = False,
) -> None:
    """Raise LineError if one of the other columns completes the time.

    Args:
        names: The name of each column.
        cells: A line's value for each.
        time: The column with the time, or those with the date and the time of day.
        others: The columns to search.
        can_join: Whether the option `time_field` can name a second column.
    """
    if not time or not isinstance(text := cells[time[-1]], str):
        return
    if _may_lack_half_day(text):
        for at in others:
            if isinstance(cells[at], str) and _is_half_day(cells[at]):
                raise _incomplete(names[at])
    elif len(time) == 1 and is_only_date(text):
        for at in others:
            is_clock = isinstance(cells[at], str) and _is_time_of_day(cells[at])
            if is_clock and can_join:
                raise LineError(
                    "its time is only a date, and another column has a time of day; join them with "
                    "--time-field {}, or name only the date's column to import at midnight",
                    f"{names[time[0]]}+{names[at]}",
                )
            if is_clock or _is_name_of_hour(names[at]):
                raise _incomplete(names[at])


def _incomplete(name: str) -> LineError:
    return LineError(
        "a part of its time is in {}; move that part into the time, or name the time with "
        "--time-field if it is complete",
        name,
    )
