"""Measures the age of rows without trusting a jump of the host's clock.

To an ingest, a clock that jumps ahead looks like a long pause. The broker's clock and the newest
records cannot settle that, because they often come from the same host. A long pause therefore
counts only as far as one of these shows that the time has passed:

- The host's uptime, which does not change when the clock is set.
- Records from throughout the pause. No record has a time that the clock has skipped.
- A schedule: two pauses between runs had about this length, or a greater one.

The rest is a *jump*. The rows from before a jump expire only as further time passes.
"""

import sys
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from orderwire.base import NS_PER_MS
from orderwire.pipeline.account.horizon import Horizon
from orderwire.pipeline.maintenance.tasks import DAY_MS

STEP_MAX_MS = 7 * DAY_MS
SCHEDULE_MAX_MS = 93 * DAY_MS
"""The longest pause of a quarterly schedule."""
SCHEDULE_RATIO = 1.2
"""The pauses of one schedule differ by up to this factor, as February and March do."""
PAUSES_MAX = 8
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")

_Period = tuple[int, int]


class HostUptime(NamedTuple):
    """A reading of the time since a host has booted, including any time in suspend."""

    boot_id: str
    elapsed_ms: int


def host_uptime() -> HostUptime | None:
    """Return the host's uptime; None if the system does not identify its boots. Only Linux does."""
    if sys.platform == "linux":
        with suppress(OSError):
            boot_id = _BOOT_ID.read_text(encoding="ascii").strip()
            return HostUptime(boot_id, time.clock_gettime_ns(time.CLOCK_BOOTTIME) // NS_PER_MS)
    return None


class MaintenanceClock:
    """The clock of one run, which continues the `state` of the previous run."""

    def __init__(self, keep_ms: int, state: Horizon) -> None:
        self._keep_ms = keep_ms
        self._is_first_reading = True
        self.state = state
        self.step_ms = min(keep_ms // 4, STEP_MAX_MS)
        """The longest step of the clock that needs no evidence."""

    def cutoff_ms(self, now_ms: int, uptime: HostUptime | None = None) -> int:
        """Take in a reading of the clock, and return the time before which rows have expired."""
        self._read(now_ms, uptime)
        scheduled = _scheduled(self.state.pauses)
        cutoff_ms = now_ms - self._keep_ms
        jumps: list[_Period] = []
        for start, end in reversed(self.state.jumps):
            is_scheduled = any(first <= start and end <= last for first, last in scheduled)
            if end > cutoff_ms and end - start > self.step_ms and not is_scheduled:
                cutoff_ms -= end - start
                jumps.insert(0, (start, end))
        self.state = replace(self.state, jumps=tuple(jumps))
        return cutoff_ms

    def confirm(self, record_times_ms: Iterable[int]) -> None:
        """Shorten the last jump by as long as records have followed each other from its start."""
        *earlier, (start, end) = self.state.jumps
        for time_ms in sorted(record_times_ms):
            if start < time_ms <= min(start + self.step_ms, end):
                start = time_ms
        self.state = replace(self.state, jumps=(*earlier, (start, end)))

    def _read(self, now_ms: int, uptime: HostUptime | None) -> None:
        state = self.state
        last_ms = state.clock_ms or now_ms
        measured_ms = None
        if uptime is not None and uptime.boot_id == state.boot_id:
            measured_ms = max(0, uptime.elapsed_ms - state.uptime_ms)
        proven_ms = last_ms + (measured_ms or 0)

        # A clock that was set back has undone whatever lies ahead of it.
        jumps = [(start, min(end, now_ms)) for start, end in state.jumps]
        pauses = [(start, end) for start, end in state.pauses if end <= now_ms]
        jumps.append((proven_ms, now_ms))

        counts_pauses = state.uptime_counts_pauses
        if self._is_first_reading and self.step_ms < now_ms - last_ms <= SCHEDULE_MAX_MS:
            is_proven = now_ms - proven_ms <= self.step_ms
            is_refuted = counts_pauses and measured_ms is not None and not is_proven
            counts_pauses |= (measured_ms or 0) > self.step_ms
            if not is_refuted:
                pauses.append((last_ms, now_ms))
        self._is_first_reading = False
        self.state = replace(
            state,
            clock_ms=now_ms,
            jumps=tuple(jumps),
            pauses=tuple(pauses[-PAUSES_MAX:]),
            boot_id=uptime.boot_id if uptime else "",
            uptime_ms=uptime.elapsed_ms if uptime else 0,
            uptime_counts_pauses=counts_pauses,
        )


def _scheduled(pauses: Sequence[_Period]) -> list[_Period]:
    """Return the pauses that look scheduled: those up to a length that has occurred twice."""
    lengths = sorted(end - start for start, end in pauses)
    repeated = (long for short, long in pairwise(lengths) if long <= short * SCHEDULE_RATIO)
    longest = max(repeated, default=0)
    return [(start, end) for start, end in pauses if end - start <= longest]
