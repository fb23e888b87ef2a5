"""Conversions between UTC and local time, in SQL.

DuckDB's own rules are not those of `base.zones`, so a conversion carries its zone's changes as
lists. They divide time into periods. A row's second gives the number of its period, and that
gives the offset.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import lru_cache
from itertools import pairwise
from typing import NamedTuple

from orderwire.base.zones import CYCLE_S, clock_changes, zone_named
from orderwire.server.sql.mysql.templates import fill

_USUAL_END_S = 2_208_988_800
"""From 1970 until this time, in 2040, a row finds its period without a search."""
_NEVER_S = 2**40
_SECOND = "epoch_us($0) // 1000000"


def timestamp(moment: datetime) -> str:
    """Return the literal of a time, without its zone."""
    return f"TIMESTAMP '{moment.replace(tzinfo=None)}'"


class Zone:
    """A result of `checked_time_zone`. `evaluate` returns the value of constant SQL."""

    def __init__(self, name: str, evaluate: Callable[[str], object]) -> None:
        self.name = name
        self.rules = zone_named(name)
        self.evaluate = evaluate
        offset = self.rules.utcoffset(None)
        self._offset_s = None if offset is None else int(offset.total_seconds())
        """The offset from UTC; None if it has ever changed."""

    @property
    def is_fixed(self) -> bool:
        """Whether the clocks never change."""
        return self._offset_s is not None

    def local(self, utc: str) -> str:
        """Return the local time of an instant."""
        if self._offset_s is None:
            return fill(_conversion(self.name, to_utc=False), utc)
        return f"({utc} + to_seconds({self._offset_s}))" if self._offset_s else utc

    def utc(self, local: str) -> str:
        """Return the instant of a local time.

        MySQL takes the first of a repeated time, and the moment of the change for a skipped one.
        """
        if self._offset_s is not None:
            return f"({local} - to_seconds({self._offset_s}))" if self._offset_s else local
        return fill(_conversion(self.name, to_utc=True), local)

    def instants(self, local: datetime) -> tuple[datetime, datetime]:
        """Return a local time by the offsets before and after it, which are usually the same."""
        first, second = sorted(
            local.replace(tzinfo=self.rules, fold=fold).astimezone(UTC) for fold in (0, 1)
        )
        return first, second


class StatementClock(NamedTuple):
    """A statement's time zone and its start."""

    zone: Zone
    now: datetime


@lru_cache(64)
def _conversion(zone: str, *, to_utc: bool) -> str:
    """Return the template that converts `$0`."""
    changes = clock_changes(zone)
    starts_s = changes.local_times_s if to_utc else changes.times_s
    ends_s = (*changes.times_s, _NEVER_S)

    def shift(second: str, period: str, periods: slice, listed: Callable[..., str]) -> str:
        offsets = listed(changes.offsets_s[periods])
        if not to_utc:
            return f"{offsets}[{period}]"
        # A skipped time belongs to the period before it, and is reduced to that period's end.
        ends = listed(ends_s[periods])
        return _bound("p", period, f"least(-{offsets}[p], {ends}[p] - {second})")

    first, last = (bisect_right(starts_s, each) for each in (0, _USUAL_END_S))
    usual = shift(_SECOND, _usual_period(starts_s[first:last]), slice(first, last + 1), _listed)
    searched = f"len(list_filter({_listed_lazily(starts_s)}, lambda start: start <= s)) + 1"
    second = _second_in_cycle(changes.cycle_start_s)
    other = _bound("s", second, shift("s", searched, slice(None), _listed_lazily))
    return (
        f"$0 + to_seconds(CASE WHEN epoch_us($0) BETWEEN 0 AND {_USUAL_END_S * 10**6} THEN {usual} "
        f"WHEN $0 IS NOT NULL THEN {other} END)"
    )


def _second_in_cycle(cycle_start_s: int | None) -> str:
    """Return the seconds from 1970 to `$0`, or to the same time of the zone's first cycle."""
    first_s = (cycle_start_s or 0) - CYCLE_S + 1
    # Division rounds towards zero, so it needs a positive number.
    second = f"greatest(epoch_us($0) + {-first_s * 10**6}, 0) // 1000000"
    if cycle_start_s is None:
        return f"{second} + {first_s}"
    return f"({second} + {first_s - cycle_start_s}) % {CYCLE_S} + {cycle_start_s}"


def _usual_period(changes_s: Sequence[int]) -> str:
    """Return the number of the period of `$0`, counted from 1.

    The usual years are cut into steps with at most one change. Each step has a summand that makes
    the quotient by the step's length rise at its change. With steps of 100 s and the first change
    at 230, the third step has -30: (229 - 30) // 100 is 1, and (230 - 30) // 100 is 2.
    """
    step_s = min((later - earlier for earlier, later in pairwise(changes_s)), default=_NEVER_S)
    summands = []
    for start_s in range(0, _USUAL_END_S + 1, step_s):
        passed = bisect_right(changes_s, start_s)
        change_s = min([start_s + step_s, *changes_s[passed : passed + 1]])
        summands.append((passed + 2) * step_s - change_s)
    return f"({_SECOND} + {_listed(summands)}[epoch_us($0) // {step_s * 10**6} + 1]) // {step_s}"


def _bound(name: str, value: str, body: str) -> str:
    return f"list_transform([{value}], lambda {name}: {body})[1]"


def _listed(numbers: Sequence[int]) -> str:
    return f"CAST('{list(numbers)}' AS BIGINT[])"


def _listed_lazily(numbers: Sequence[int]) -> str:
    """The condition always holds, but keeps DuckDB from reading the list while it plans."""
    return f"CAST(CASE WHEN s < {_NEVER_S} THEN '{list(numbers)}' END AS BIGINT[])"
