"""The simulated clock of a site's host. This machine's clock is never changed.

`python host_clock.py FILE ARGUMENT...` runs `orderwire ARGUMENT...` with the clock in that file. It
is run by its path, so that it replaces the functions of `time` before Orderwire imports them.
C libraries keep the true time.
"""

import ctypes
import mmap
import runpy
import sys
import time
from pathlib import Path

UPTIME = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
_TIME_OK, _TIME_ERROR = 0, 5
"""Results of adjtimex(2)."""


class HostClock(ctypes.Structure):
    """Shared through a file, so that all processes of a site see a step at once."""

    error_ns: int
    booted_ns: int
    """This machine's uptime when the simulated host booted."""
    synchronised: bool

    _fields_ = (
        ("error_ns", ctypes.c_int64),
        ("booted_ns", ctypes.c_int64),
        ("synchronised", ctypes.c_bool),
    )


def open_clock(path: Path) -> HostClock:
    """Map a clock's file. A new clock is right, but not synchronised."""
    if not path.exists():
        path.write_bytes(bytes(HostClock()))
    with path.open("r+b") as file:
        return HostClock.from_buffer(mmap.mmap(file.fileno(), 0))


def _install(clock: HostClock) -> None:
    true_ns = time.clock_gettime_ns

    def read_ns(which: int, /) -> int:
        if which == time.CLOCK_REALTIME:
            return true_ns(which) + clock.error_ns
        if which == UPTIME:
            return true_ns(which) - clock.booted_ns
        return true_ns(which)

    def adjtimex(_library: object, _timex: object) -> int:
        return _TIME_OK if clock.synchronised else _TIME_ERROR

    time.clock_gettime_ns = read_ns
    time.clock_gettime = lambda which: read_ns(which) / 1e9
    time.time_ns = lambda: read_ns(time.CLOCK_REALTIME)
    time.time = lambda: read_ns(time.CLOCK_REALTIME) / 1e9
    ctypes.CDLL.adjtimex = adjtimex  # type: ignore[attr-defined]


if __name__ == "__main__":
    _install(open_clock(Path(sys.argv.pop(1))))
    runpy.run_module("orderwire", run_name="__main__")
