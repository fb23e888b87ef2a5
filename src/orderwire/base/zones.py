"""Time zones, all with the rules of the `tzdata` package.

The host's files, Arrow, DuckDB and Java each have rules of another age, and disagree by an hour
after a country has changed its clocks. None of them may therefore convert a time by a zone's name.
"""

import re
import struct
from bisect import bisect_left
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, tzinfo
from functools import cache, lru_cache
from importlib import resources
from io import BytesIO
from itertools import count, pairwise, takewhile
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

from orderwire.base.extras import optional_imports

OFFSET = r"[+-]\d\d(?::?[0-5]\d(?::?[0-5]\d)?)?"
CYCLE_S = 146_097 * 86_400
"""After 400 years, the calendar repeats with its weekdays."""
_SEASON_S = 56 * 86_400
"""No yearly rule changes the clocks twice within this time."""
_FIRST_S = -(2**35)
"""In the year 881, before any zone's first change."""
_HEADER = struct.Struct(">20x6I")
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class ClockChanges(NamedTuple):
    """When a zone's offset from UTC changes. All times count seconds since 1970."""

    times_s: tuple[int, ...]
    """Ascending. A fixed offset has none."""
    offsets_s: tuple[int, ...]
    """The offset before the first change, and then the one after each."""
    cycle_start_s: int | None
    """If the clocks change every year, `times_s` ends within `CYCLE_S` after this time, and a later
    time has the offset that it had `CYCLE_S` earlier. No change is within days of it."""

    @property
    def local_times_s(self) -> list[int]:
        """For each change, the first local time that only the new offset gives."""
        changes = zip(self.times_s, pairwise(self.offsets_s), strict=True)
        return [time_s + max(offsets) for time_s, offsets in changes]


class _PackagedZone(ZoneInfo):
    def __reduce__(self) -> tuple[Any, ...]:  # a zone from a file could not be pickled
        return zone_named, (self.key,)


def database_version() -> str:
    """Return IANA's name of the rules, such as 2026f."""
    return _file("zoneinfo/tzdata.zi").split(maxsplit=3)[2].decode()


@cache
def zone_names() -> frozenset[str]:
    """Return the names of all zones."""
    return frozenset(_file("zones").decode().split()) - {"Factory"}


@lru_cache(1_024)
def zone_named(name: str) -> tzinfo:
    """Return a zone of the IANA database, or a fixed offset such as `+01:00`. Raises ValueError."""
    if re.fullmatch(f"Z|{OFFSET}", name):
        return datetime.fromisoformat(f"1970-01-01T00:00{name}").tzinfo or UTC
    if name not in zone_names():
        raise ValueError(name)
    return _PackagedZone.from_file(BytesIO(_file(f"zoneinfo/{name}")), name)


@lru_cache(256)
def clock_changes(name: str) -> ClockChanges:
    """Return the changes of a zone that `zone_named` accepts."""
    zone = zone_named(name)

    def offset_s(at_s: int) -> int:
        local = (_EPOCH + timedelta(seconds=at_s)).astimezone(zone)
        return int((local.utcoffset() or timedelta()).total_seconds())

    def yearly(start_s: int) -> Iterator[int]:
        for first, last in pairwise(count(start_s, _SEASON_S)):
            if (after := offset_s(last)) != offset_s(first):
                yield first + bisect_left(range(first, last), 1, key=lambda s: offset_s(s) == after)

    listed, has_rule = _listed_changes(name) if name in zone_names() else ((), False)
    times_s = [each for each in listed if offset_s(each) != offset_s(each - 1)]
    start_s = None
    if has_rule:
        last_s = max(listed, default=0)
        start_s = next(yearly(last_s)) + _SEASON_S // 2
        times_s += takewhile(lambda each: each < start_s + CYCLE_S, yearly(last_s))
    return ClockChanges(tuple(times_s), tuple(map(offset_s, (_FIRST_S, *times_s))), start_s)


def _listed_changes(name: str) -> tuple[tuple[int, ...], bool]:
    """Return the transitions in a zone's file (RFC 9636), and whether a yearly rule follows."""
    data = _file(f"zoneinfo/{name}")
    second_header = data.index(b"TZif", 1)
    length = _HEADER.unpack_from(data, second_header)[3]
    times_s = struct.unpack_from(f">{length}q", data, second_header + _HEADER.size)
    return times_s, b"," in data.splitlines()[-1]


def _file(path: str) -> bytes:
    with optional_imports():
        return resources.files("tzdata").joinpath(path).read_bytes()
