"""The increases of a counter, which is wrong at times.

The rules see only the counter's changes, so a wrong value may last for any time. They first leave
out the *excursions*, from which the counter returns:

    spike     100, 101, [5000], 102        it jumps, and falls back to where it was
    dip       15500, [0, 0.5], 15501       it falls, and jumps back
    jitter    100.3, [100.1, 100.2], 100.3 it falls very little, and soon recovers or wavers

Any other fall lasts, and the counter continues from the new value:

    rollover  65534, 65535, 1              it passes a usual limit at its usual pace, and adds 2
    reset     500, 501, 3                  it restarts from zero, and adds 3
    reset     184.36, 179.73               it is set to over half of its value, and adds nothing

A `jump` counts, but more than doubles the value with a step that dwarfs its neighbours.
"""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import pairwise
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

EXCURSION_CHANGES_MAX = 8
CALM_CHANGES = EXCURSION_CHANGES_MAX + 2
"""If a counter does not fall, this many changes on each side decide a step."""
CONTEXT_CHANGES = 5 * EXCURSION_CHANGES_MAX
"""Otherwise this many do, because the judgement of one excursion affects the next."""
DOUBTS = (None, "spike", "dip", "jitter", "rollover", "reset", "jump")
_SPIKE, _DIP, _JITTER, _ROLLOVER, _RESET, _JUMP = range(1, len(DOUBTS))
_LIMITS = (2**15, 2**16, 2**24, 2**31, 2**32, *(10**digits for digits in range(4, 10)))
_USUAL_STEPS = 3
"""A step is usual up to this many times its neighbours."""
_JUMP_STEPS = 100
_JITTER_SHARE = 0.01
"""Of the counter's value."""
_RETURN_SHARE = 0.9
"""Of a dip's depth, which its last step must recover."""

_Doubles: TypeAlias = npt.NDArray[np.float64]
_Doubts: TypeAlias = npt.NDArray[np.int8]


def is_count(number: str) -> str:
    """Return the SQL for whether a usable row is a reading of a counter."""
    return f"(abs({number}) < CAST('Infinity' AS DOUBLE))"


def steps(numbers: _Doubles) -> tuple[_Doubles, _Doubts]:
    """Return what each of a counter's readings adds, and the index of its doubt in `DOUBTS`."""
    increases = np.zeros(len(numbers))
    doubts = np.zeros(len(numbers), np.int8)
    changes = np.flatnonzero(np.diff(numbers, prepend=np.nan))
    doubts[changes] = _excursions(numbers[changes])
    kept = changes[doubts[changes] == 0]
    increases[kept[1:]], doubts[kept[1:]] = _lasting_steps(numbers[kept])
    return increases, doubts


def _excursions(numbers: _Doubles) -> _Doubts:
    """Mark the changes from which the counter returns."""
    doubts = np.zeros(len(numbers), np.int8)
    if not (falls := (np.flatnonzero(np.diff(numbers) < 0) + 1).tolist()):
        return doubts
    values = numbers.tolist()
    falls.append(len(values))
    kept = [0]
    at = 1
    while at < len(values):
        level = values[kept[-1]]
        ahead = values[at : at + CALM_CHANGES]
        if ahead[0] >= level:
            next_fall = falls[bisect_right(falls, at)]
            kept += range(at, next_fall)
            at = next_fall
        elif length := _spike_length([values[it] for it in kept[-CALM_CHANGES:]], ahead[0]):
            doubts[kept[-length:]] = _SPIKE
            del kept[-length:]
        elif _is_jitter(level, ahead):
            doubts[at] = _JITTER
            at += 1
        elif length := _dip_length(level, ahead):
            doubts[at : at + length] = _DIP
            at += length
        else:
            kept.append(at)
            at += 1
    return doubts


def _spike_length(earlier: Sequence[float], landing: float) -> int:
    """Return how many of the earlier values are a spike that ends with this fall."""
    for length in range(1, min(len(earlier) - 1, EXCURSION_CHANGES_MAX) + 1):
        spike = earlier[-length:]
        before = earlier[-length - 2 : -length]
        level = before[-1]
        if spike[0] <= landing:
            break
        if landing >= level - _JITTER_SHARE * abs(level):
            usual = max(abs(landing - level), abs(level - before[0]))
            if min(spike) - level > max(_USUAL_STEPS * usual, max(spike) - min(spike)):
                return length
    if len(earlier) < 3:
        return 0
    # A single jump is also a spike if a dip or a reset follows it.
    first, level, last = earlier[-3:]
    return int(landing < level and level > first and _is_jump(last - level, level - first, level))


def _is_jump(step: Any, usual: Any, level: Any) -> Any:
    """Takes numbers, or arrays of them."""
    return step > np.maximum(_JUMP_STEPS * usual, abs(level))


def _is_jitter(level: float, ahead: Sequence[float]) -> bool:
    depth = level - ahead[0]
    depth_max = _JITTER_SHARE * abs(level)
    if depth > depth_max:
        return False
    wavers = any(depth / 4 <= first - second <= depth_max for first, second in pairwise(ahead))
    if wavers or max(ahead[:3]) >= level:
        return True
    # Old values that are sent again end with a jump. After a partial reset, the pace stays.
    climb = [second - first for first, second in pairwise(ahead) if first < level]
    return max(ahead) >= level and climb[-1] > _USUAL_STEPS * max(climb[:-1])


def _dip_length(level: float, ahead: Sequence[float]) -> int:
    """Return how many values precede a jump back to the level, or 0 if the counter climbs."""
    low = ahead[0]
    for length, value in enumerate(ahead[1 : EXCURSION_CHANGES_MAX + 1], 1):
        depth = level - low
        if value - ahead[length - 1] >= _RETURN_SHARE * depth:
            is_spike = value > level + depth and min(ahead[length : length + 2]) < level
            return 0 if is_spike else length
        if value > level - _RETURN_SHARE * depth:
            break
        low = min(low, value)
    return 0


def _lasting_steps(numbers: _Doubles) -> tuple[_Doubles, _Doubts]:
    """Judge the steps between readings without excursions."""
    old, new = numbers[:-1], numbers[1:]
    differences = new - old
    increases = differences.clip(0)
    padded = np.concatenate([[0], increases, [0]])
    usual = np.maximum(padded[:-2], padded[2:])
    is_jump = (usual > 0) & _is_jump(increases, usual, old)
    doubts = np.where(differences < 0, _RESET, _JUMP * is_jump).astype(np.int8)
    restarts = np.flatnonzero((differences < 0) & (new < old / 2))
    increases[restarts] = new[restarts].clip(0)
    for limit in _LIMITS if len(restarts) else ():
        wrapped = differences[restarts] + limit
        fits = (old[restarts] < limit) & (wrapped > 0) & (wrapped <= _USUAL_STEPS * usual[restarts])
        increases[restarts[fits]] = wrapped[fits]
        doubts[restarts[fits]] = _ROLLOVER
        restarts = restarts[~fits]
    return increases, doubts
