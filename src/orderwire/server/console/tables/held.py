"""The statistics per interval of a series whose values hold. Times are microseconds since 1970."""

from typing import TypeAlias

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.views.holding import HeldRows, HoldingRule
from orderwire.server.console.polling import Row

STATES_MAX = 32
"""Further texts of a series count as one state."""
READINGS_MAX = 120
"""A series with up to this many numbers also lists them."""
_NO_STATE = -1

_Integers: TypeAlias = npt.NDArray[np.int64]
_Doubles: TypeAlias = npt.NDArray[np.float64]
_States: TypeAlias = npt.NDArray[np.int8]
_Readings: TypeAlias = list[np.ndarray]
"""Their times, arrivals, whether they are retained, numbers and states."""


class HeldSeries:
    """Takes readings in the order of their times, and keeps only the last one."""

    def __init__(self, start: int, end: int, interval: int, holding: HoldingRule) -> None:
        self._start = start
        self._end = end
        self._interval = interval
        self._holding = holding
        self._slots = np.arange(start - start % interval, end, interval)
        """The start of each interval. The arrays from `_min` to `_area` have the same order."""
        self._edges = np.append(self._slots.clip(min=start), end)
        size = len(self._slots)
        self._min = np.full(size, np.inf)
        self._max = np.full(size, -np.inf)
        self._count = np.zeros(size, np.int64)
        self._sum = np.zeros(size)
        self._held = np.zeros(size)
        """The time for which a number has held."""
        self._area = np.zeros(size)
        """The sum of the numbers, each weighted by the share of the interval for which it held."""
        self._states: list[str] = []
        self._state_held = np.zeros((STATES_MAX + 1, size))
        """By state and interval, the time held. The last row is for all texts beyond `_states`."""
        self._state_count = np.zeros(STATES_MAX + 1, np.int64)
        self._readings: list[tuple[float, float]] = []
        self._carried_ms: int | None = None
        """The time of the last reading before the start."""
        self._last = _without_value(0)
        """The latest reading, which may still hold."""

    def add(
        self,
        times: _Integers,
        arrivals: _Integers,
        is_retained: npt.NDArray[np.bool_],
        numbers: _Doubles,
        texts: pa.ChunkedArray | None,
    ) -> None:
        """Add the next readings. They may precede the start."""
        states = np.full(len(times), _NO_STATE, np.int8)
        is_inside = times >= self._start
        if texts is not None:
            states = self._numbered(texts)
            np.add.at(self._state_count, states[is_inside & (states != _NO_STATE)], 1)
        counted = _where(is_inside & np.isfinite(numbers))
        values = numbers[counted]
        slots, firsts = self._widen(times[counted], values)
        self._count[slots] += np.diff(firsts, append=len(values))
        if self._count.sum() <= READINGS_MAX:
            self._readings += zip((times[counted] / 1_000).tolist(), values.tolist(), strict=True)
        if not is_inside[0]:
            self._carried_ms = int(times[~is_inside][-1]) // 1_000
        with np.errstate(over="ignore", invalid="ignore"):
            self._sum[slots] += np.add.reduceat(values, firsts)
        self._hold([times, arrivals, is_retained, numbers, states])

    def finish(self) -> Row:
        """Return the intervals with a number, and the time in each state.

        An interval in which no number held has the plain mean of its readings.
        """
        self._hold(_without_value(self._end))
        with np.errstate(all="ignore"):
            weighted = self._area / (self._held / self._interval)
            means = np.where(self._held > 0, weighted, np.nan_to_num(self._sum) / self._count)
        columns = {
            "times_ms": self._slots // 1_000,
            "min": self._min,
            "mean": means.clip(self._min, self._max),  # rounding must not change a constant
            "max": self._max,
            "count": self._count,
            "held_ms": self._held / 1_000,
        }
        has_number = self._min <= self._max
        series = {name: values[has_number].tolist() for name, values in columns.items()}
        return series | {
            "states": self._state_rows(),
            "readings": self._readings if self._count.sum() <= READINGS_MAX else [],
            "carried_ms": self._carried_ms if self._held.any() or self._state_held.any() else None,
        }

    def _hold(self, readings: _Readings) -> None:
        """Account for the time from the previous reading to the last of these."""
        times, arrivals, is_retained, numbers, states = map(np.append, self._last, readings)
        self._last = [each[-1:].copy() for each in readings]
        series = HeldRows(times[:-1], times[1:], arrivals[:-1], is_retained[:-1])
        rows, starts, ends = self._holding.pieces(series, self._edges)
        self._add_pieces(starts, ends, numbers[rows], states[rows])

    def _add_pieces(
        self, starts: _Integers, ends: _Integers, numbers: _Doubles, states: _States
    ) -> None:
        """Add ascending periods, each of which has one reading and lies in one interval."""
        lengths = (ends - starts).astype(float)
        with_state = np.flatnonzero(states != _NO_STATE)
        slots = (starts[with_state] - self._slots[0]) // self._interval
        np.add.at(self._state_held, (states[with_state], slots), lengths[with_state])
        held = _where(np.isfinite(numbers))
        numbers = numbers[held]
        lengths = lengths[held]
        slots, firsts = self._widen(starts[held], numbers)
        self._held[slots] += np.add.reduceat(lengths, firsts)
        with np.errstate(over="ignore"):
            self._area[slots] += np.add.reduceat(numbers * (lengths / self._interval), firsts)

    def _widen(self, times: _Integers, numbers: _Doubles) -> tuple[_Integers, _Integers]:
        """Update the extremes. Return the intervals of these times, and the first index in each."""
        firsts = np.searchsorted(times, self._slots)
        slots = np.flatnonzero(np.diff(firsts, append=len(times)))
        firsts = firsts[slots]
        self._min[slots] = np.minimum(self._min[slots], np.minimum.reduceat(numbers, firsts))
        self._max[slots] = np.maximum(self._max[slots], np.maximum.reduceat(numbers, firsts))
        return slots, firsts

    def _numbered(self, texts: pa.ChunkedArray) -> _States:
        found = pc.unique(texts).drop_null()[:STATES_MAX].to_pylist()
        self._states = list(dict.fromkeys(self._states + found))[:STATES_MAX]
        indexes = pc.index_in(texts, pa.array(self._states, texts.type)).fill_null(STATES_MAX)
        return np.asarray(pc.if_else(texts.is_null(), _NO_STATE, indexes), np.int8)

    def _state_rows(self) -> list[Row]:
        """Return a row for each state, the longest held first.

        The state that represents all further texts has no text itself.
        """
        states = zip([*self._states, None], self._state_held, self._state_count, strict=False)
        return [
            {
                "text": text,
                "count": int(count),
                "times_ms": (self._slots[held > 0] // 1_000).tolist(),
                "held_ms": (held[held > 0] / 1_000).tolist(),
            }
            for text, held, count in sorted(states, key=lambda state: -state[1].sum())
            if count or held.any()
        ]


def _without_value(time: int) -> _Readings:
    return [np.array([each]) for each in (time, 0, False, np.nan, np.int8(_NO_STATE))]


def _where(mask: npt.NDArray[np.bool_]) -> slice | npt.NDArray[np.bool_]:
    """Return an index that copies nothing if all values are selected."""
    return slice(None) if mask.all() else mask
