"""Converts arrays of microseconds since 1970 between UTC and a zone of `base.zones`."""

from functools import lru_cache

import numpy as np

from orderwire.base.zones import CYCLE_S, clock_changes

_US_PER_S = 1_000_000


def to_local(utc_us: np.ndarray, zone: str) -> np.ndarray:
    """Return what the zone's clocks show at each instant."""
    changes_us, offsets_us = _changes(zone)
    local_us: np.ndarray = utc_us + offsets_us[_periods(changes_us, utc_us, zone)]
    return local_us


def to_utc(local_us: np.ndarray, zone: str) -> tuple[np.ndarray, np.ndarray]:
    """Return each local time's instant by the offsets from before and after a change of the clocks.

    The second is later for a time that the clocks repeat, earlier for one that they skip, and
    otherwise the same.
    """
    changes_us, offsets_us = _changes(zone)
    earlier, later = offsets_us[:-1], offsets_us[1:]
    before = _periods(changes_us + np.maximum(earlier, later), local_us, zone)
    after = _periods(changes_us + np.minimum(earlier, later), local_us, zone)
    return local_us - offsets_us[before], local_us - offsets_us[after]


def _periods(changes_us: np.ndarray, times_us: np.ndarray, zone: str) -> np.ndarray:
    """Count the changes until each time, or until the same time of the first cycle."""
    if (start_s := clock_changes(zone).cycle_start_s) is not None:
        cycle_us = CYCLE_S * _US_PER_S
        times_us = times_us - ((times_us - start_s * _US_PER_S) // cycle_us).clip(0) * cycle_us
    return np.searchsorted(changes_us, times_us, "right")


@lru_cache(256)
def _changes(zone: str) -> tuple[np.ndarray, np.ndarray]:
    times_s, offsets_s, _ = clock_changes(zone)
    return np.array(times_s, np.int64) * _US_PER_S, np.array(offsets_s, np.int64) * _US_PER_S
