"""Warm a server up until its figures stop changing."""

import contextlib
import math
import statistics
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from harness import Measured, units_per_cpu_s, units_per_s

WINDOW_S = 1.0
JVM_WINDOW_S = 3.0
WINDOWS = 3
"""The medians of the last three windows are compared with those of the three before."""
TOLERANCE = 0.1
JIT_SHARE_MAX = 0.05
NATIVE_LIMIT_S = 8.0
"""Warm-up limit of a server without a JIT compiler, which more time does not make faster."""


class Window(Measured, frozen=True, kw_only=True):
    """A period under load; `cpu_s` is the servers' and includes `jit_cpu_s`."""

    jit_cpu_s: float = 0.0
    latencies_ms: Sequence[float] = ()

    def median_ms(self) -> float:
        return statistics.median(self.latencies_ms or [0.0])

    def describe(self) -> str:
        latency = f", median latency {self.median_ms():.2f} ms" if self.latencies_ms else ""
        cpu = f"{1e6 / units_per_cpu_s(self):.2f} µs CPU per message, {jit_share([self]):.0%} JIT"
        return f"{units_per_s(self):,.0f} messages per second, {cpu}{latency}"


def jit_cpu_s(pids: Iterable[int]) -> float:
    """Return the CPU time of the JVM compiler threads in these processes."""
    total_ns = 0
    for pid in pids:
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):  # the thread has exited
                if "CompilerThre" in (thread / "comm").read_text():
                    total_ns += int((thread / "schedstat").read_text().split()[0])
    return total_ns / 1e9


def jit_share(windows: Sequence[Window]) -> float:
    return sum(each.jit_cpu_s for each in windows) / sum(each.cpu_s for each in windows)


def settled(windows: Sequence[Window]) -> bool:
    """Return whether throughput, CPU per message and latency are level and compilation is over.

    Level figures alone are not enough: a JVM stays on a plateau while its compilers are busy.
    """
    if len(windows) < 2 * WINDOWS:
        return False
    earlier, latest = windows[-2 * WINDOWS : -WINDOWS], windows[-WINDOWS:]
    return jit_share(latest) <= JIT_SHARE_MAX and all(
        math.isclose(
            statistics.median(map(figure, earlier)),
            statistics.median(map(figure, latest)),
            rel_tol=TOLERANCE,
        )
        for figure in (units_per_s, units_per_cpu_s, Window.median_ms)
    )


def warm_up(run: Callable[[float], Window], limit_s: float, *, jvm: bool) -> tuple[bool, float]:
    """Run windows until they settle or the limit passes; return which, and the time taken."""
    windows: list[Window] = []
    limit_s = limit_s if jvm else min(limit_s, NATIVE_LIMIT_S)
    while (elapsed_s := sum(each.wall_s for each in windows)) < limit_s and not settled(windows):
        windows.append(run(JVM_WINDOW_S if jvm else WINDOW_S))
    return settled(windows), elapsed_s
