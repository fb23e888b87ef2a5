"""The plant's days and shifts.

A *period* lies in one day and one shift, so a night shift has two. Each begins when the plant's
clocks first show its time, or jump over it.
"""

import re
from bisect import bisect_left
from collections.abc import Iterable, Mapping
from datetime import date
from typing import NamedTuple, Self, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from orderwire.base.parsing import UNREADABLE
from orderwire.base.zones import zone_named
from orderwire.pipeline.decoding.kinds import TIME, Kind
from orderwire.pipeline.decoding.local_times import to_local, to_utc
from orderwire.pipeline.errors import LakeError, OptionError
from orderwire.pipeline.storage.tables import DECLARED, SHIFTS

DAY_US = 86_400_000_000
EARLIEST_US = -25_567 * DAY_US
LATEST_US = 84_006 * DAY_US
"""The views cover the years from 1900 to 2199."""
FIELDS = pa.schema({"day": pa.date32(), "shift": pa.string(), "shift_start": TIME.type})
_MINUTE_US = 60_000_000
_SHIFT = re.compile(r"(?:([^=]+?)\s*=\s*)?([01]?[0-9]|2[0-3]):([0-5][0-9])")

Integers: TypeAlias = npt.NDArray[np.int64]


class PlantShift(NamedTuple):
    """A shift, which lasts until the next one starts."""

    minute: int
    """Its start, after midnight."""
    name: str


def checked_shifts(given: Iterable[str]) -> tuple[PlantShift, ...]:
    """Read each `[NAME=]HH:MM`, of which a text may list several. Raises OptionError."""
    shifts: dict[int, str] = {}
    for text in filter(None, map(str.strip, ",".join(map(str, given)).split(","))):
        if (found := _SHIFT.fullmatch(text)) is None:
            raise OptionError(f"invalid shift {text!r}; give its start, like 06:00 or Early=06:00")
        name, hour, minute = found.groups()
        clock = f"{hour:0>2}:{minute}"
        if (start := 60 * int(hour) + int(minute)) in shifts:
            raise OptionError(f"two shifts start at {clock}; give each start once")
        shifts[start] = name or clock
    return tuple(map(PlantShift._make, sorted(shifts.items())))


class PlantCalendar(NamedTuple):
    """A plant's time zone and its shifts. Without shifts, each day is one without a name."""

    zone: str = "UTC"
    shifts: tuple[PlantShift, ...] = ()

    @classmethod
    def of(cls, properties: Mapping[str, str], table: str) -> Self:
        """Take what a table's properties remember. Raises LakeError."""
        try:
            declared = properties.get(DECLARED)
            notation = msgspec.json.decode(declared, type=Kind).notation if declared else None
            zone_named(zone := (notation and notation.time_zone) or "UTC")
            return cls(zone, checked_shifts([properties.get(SHIFTS, "")]))
        except (*UNREADABLE, ValueError, OptionError) as error:
            raise LakeError(
                f"table {table} has an invalid time zone or shift ({error}); run its ingest with "
                "--time-zone and --shifts"
            ) from None

    def midnight(self, day: date, later_days: int = 0) -> int:
        """Return when a day begins, or one that follows it."""
        local_us = ((day - date(1970, 1, 1)).days + later_days) * DAY_US
        return int(self._instants(np.array([local_us]))[0])

    def edges(self, first: int, last: int) -> Integers:
        """Return the starts of the periods that cover two times, and the end of the last."""
        starts = self._instants(self._local_starts(first, last))
        begin, end = np.searchsorted(starts, [first, last], "right")
        return np.unique(starts[begin - 1 : end + 1])

    def columns(self, times: Integers | pa.Array | pa.ChunkedArray) -> dict[str, pa.Array]:
        """Return the `FIELDS` of each time. They are null for a null."""
        if not isinstance(times, np.ndarray):
            times = times.fill_null(LATEST_US).to_numpy()
        is_known = (times >= EARLIEST_US) & (times < LATEST_US)
        known = times[is_known] if is_known.any() else np.zeros(1, np.int64)
        local = self._local_starts(int(known.min()), int(known.max()))
        starts = self._instants(local)
        minutes = local % DAY_US // _MINUTE_US
        shift_minutes = np.array([each.minute for each in self.shifts] or [0])
        shifts = (np.searchsorted(shift_minutes, minutes, "right") - 1) % len(shift_minutes)
        shift_starts = np.where(shift_minutes[shifts] == minutes, starts, starts[0])
        names = [each.name for each in self.shifts]
        of_periods = (
            pa.array((local // DAY_US).astype(np.int32), pa.date32()),
            pa.array(names).take(shifts) if names else pa.nulls(len(shifts), pa.string()),
            pa.array(np.maximum.accumulate(shift_starts), TIME.type),
        )
        periods = pa.array(np.searchsorted(starts, times, "right") - 1, mask=~is_known)
        return {name: it.take(periods) for name, it in zip(FIELDS.names, of_periods, strict=True)}

    def _local_starts(self, first: int, last: int) -> Integers:
        """Return the local times at which periods begin, with some days to spare."""
        days = np.arange(first // DAY_US - 3, last // DAY_US + 4) * DAY_US
        minutes = np.array(sorted({0, *(each.minute for each in self.shifts)}))
        return np.add.outer(days, minutes * _MINUTE_US).ravel()

    def _instants(self, local: Integers) -> Integers:
        instants, after_change = to_utc(local, self.zone)
        for at in np.flatnonzero(after_change < instants):  # the clocks skip this time
            seconds = range(after_change[at], instants[at] + 1, 1_000_000)
            shown = to_local(np.array(seconds), self.zone)
            instants[at] = seconds[bisect_left(shown, local[at])]
        return instants
