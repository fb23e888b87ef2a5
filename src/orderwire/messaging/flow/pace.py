"""Distinguishes writes at their own pace from a flood, whose only limit is backpressure.

A burst is what one thread writes between two pauses. A flood has gaps too: it produces its data,
and waits for a core, the GIL or a disk. So a short gap is a pause only if the thread has slept.
"""

import asyncio
import os
import resource
import sys
import threading
import time
from collections.abc import Callable
from contextvars import ContextVar
from typing import NamedTuple

from orderwire.messaging.routing.outlet import Outlet
from orderwire.net.connecting import is_uvloop

TIMED_BYTES = 256 << 10
"""Larger writes are timed before any member is slow, because few of them fill a send buffer."""

SLEEP_S = 0.000_05
"""A thread's shortest pause."""
HANDOVER_S = 0.005
"""The same between the writes of different threads, which take time to wake each other."""
PAUSE_S = 0.0009
"""The event loop's shortest pause. Its timers have a resolution of a millisecond."""
THREAD_PAUSE_S = 0.01
PAUSE_PER_BYTE_S = 3e-9
"""After a single write, such a gap is a pause even if the thread was busy, as a simulator is."""

WORK_PER_SLEEP = 4
"""A paced writer is busy for at most this multiple of the time that it sleeps."""
CREDIT_PER_WORK = 16
CREDIT_MAX_S = 1.0
"""Longer pauses earn credit, with which a writer may catch up after a delay."""
BURST_BYTES_MAX = 256 << 20
SCORE_MIN = -8
SCORE_PACED = 2
SCORE_MAX = 8
"""A burst that its pause and the credit cover adds to the score, and any other subtracts 2."""


class _Usage(NamedTuple):
    """The totals of the calling thread, at the time `at`."""

    at: float
    cpu_s: float
    run_queue_s: float
    other_threads_s: float
    disk_reads: int
    thread: int


def _usage(now: float) -> _Usage:
    cpu_s = time.thread_time()
    scope = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)
    disk_reads = resource.getrusage(scope).ru_inblock
    others_s = time.process_time() - cpu_s
    return _Usage(now, cpu_s, _run_queue_s(), others_s, disk_reads, threading.get_native_id())


def _run_queue_s() -> float:
    """Return how long this thread has waited for a core, or 0 if the system does not report it."""
    try:
        descriptor = os.open("/proc/thread-self/schedstat", os.O_RDONLY)
        try:
            return int(os.read(descriptor, 128).split()[1]) / 1e9
        finally:
            os.close(descriptor)
    except OSError:
        return 0.0


def _slept_s(gap_s: float, before: _Usage, after: _Usage) -> float:
    """Return for how much of a gap between two readings the thread has certainly slept."""
    if after.thread != before.thread:  # only the totals of the process are comparable
        busy_s = (after.cpu_s + after.other_threads_s) - (before.cpu_s + before.other_threads_s)
        idle_s = min(gap_s, after.at - before.at - busy_s)
        return idle_s if idle_s >= HANDOVER_S else 0.0
    if after.disk_reads > before.disk_reads:
        return 0.0
    runnable_s = (after.cpu_s - before.cpu_s) + (after.run_queue_s - before.run_queue_s)
    # Another thread keeps the GIL only while it runs, and for about one switch interval.
    gil_s = min(after.other_threads_s - before.other_threads_s, 1.5 * sys.getswitchinterval())
    return max(0.0, min(gap_s, after.at - before.at - runnable_s) - max(0.0, gil_s))


class Pace:
    """The bursts and pauses of a source, which calls `enter` and `leave` around its writes.

    The threads of a pool share one without a lock. A race can only misjudge a single gap.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self.paused_at = 0.0
        """When the pause before the current burst began."""
        self._now = now
        self._score = 0
        self._credit_s = 0.0
        self._work_s = 0.0
        self._writes = 0
        self._bytes = 0
        """These three describe the current burst."""
        self._entered_at: float | None = None
        self._left_at: float | None = None
        self._usage: _Usage | None = None

    @property
    def is_paced(self) -> bool:
        """Whether the recent bursts were followed by pauses, and this one is not much longer."""
        return (
            self._score >= SCORE_PACED
            and self._work_s <= self._credit_s
            and self._bytes <= BURST_BYTES_MAX
        )

    def enter(self, short_gap_s: float, long_gap_s: float) -> None:
        """Begin a write, and with it a new burst if the gap before it was a pause.

        A gap of `short_gap_s` is one if the thread has slept, and one of `long_gap_s` in any case.
        """
        now = self._now()
        left_at = self._left_at
        self._entered_at = now
        self._left_at = None
        before = self._usage
        writes = self._writes
        if left_at is None or before is None or not writes:
            return
        gap_s = now - left_at
        if gap_s < short_gap_s:
            self._work_s += gap_s
            return
        long_gap_s += self._bytes / writes * PAUSE_PER_BYTE_S
        if self._score == SCORE_MAX and writes == 1 and gap_s >= long_gap_s:
            self._end_burst(left_at, gap_s, points=2)  # spares a camera the system calls
            return
        after = self._usage = _usage(now)
        # An event loop's clock need not be comparable with the kernel's counters.
        if self._now is time.monotonic and after.thread == before.thread:
            long_gap_s += after.run_queue_s - before.run_queue_s
        if writes == 1 and gap_s >= long_gap_s:
            self._end_burst(left_at, gap_s, points=2)
            return
        slept_s = _slept_s(gap_s, before, after)
        self._work_s += gap_s - slept_s
        least_s = max(SLEEP_S, self._work_s / writes / WORK_PER_SLEEP)
        if gap_s >= long_gap_s or slept_s >= least_s:
            self._end_burst(left_at, slept_s, points=1)

    def leave(self) -> None:
        """End a write."""
        if self._usage is None:
            self._usage = _usage(self._now())
        self._left_at = now = self._now()
        self._writes += 1
        if (entered_at := self._entered_at) is not None:
            self._work_s += now - entered_at
            self._entered_at = None

    def accepted(self, size: int) -> None:
        """Count the bytes of a write."""
        self._bytes += size

    def refused(self) -> None:
        """Exclude the wait for buffer space, which is neither work nor a pause."""
        if self._score >= SCORE_PACED and not self.is_paced:  # it has begun to flood
            self._score = 0
        self.interrupt()

    def interrupt(self) -> None:
        """Ignore the time until the next `enter`."""
        self._entered_at = self._left_at = self._usage = None

    def _end_burst(self, paused_at: float, pause_s: float, points: int) -> None:
        earned_s = min(WORK_PER_SLEEP * pause_s, CREDIT_PER_WORK * self._work_s)
        credit_s = self._credit_s + earned_s - self._work_s
        if credit_s >= 0 and self._bytes <= BURST_BYTES_MAX:
            self._score = min(SCORE_MAX, self._score + points)
        else:
            self._score = max(SCORE_MIN, self._score - 2)
        self._credit_s = min(CREDIT_MAX_S, max(0.0, credit_s))
        self.paused_at = paused_at
        self._work_s = 0.0
        self._writes = 0
        self._bytes = 0


class _Threads(threading.local):
    def __init__(self) -> None:
        self.pace = Pace(time.monotonic)


_CALLER: ContextVar[Pace | None] = ContextVar("caller", default=None)
"""The pace of the write in progress. A task that writes on a thread's behalf inherits this."""


class _ThreadTiming:
    """The value of `Outlet.pacing`. It removes itself after a write that did not need it.

    It keeps the pace of its first thread. So the topics of one thread share a pace, and so do the
    threads of a pool that write to one topic.
    """

    def __init__(self, outlet: Outlet, threads: _Threads) -> None:
        self.timed_until = 0
        """`Outlet.samples` after the last write that needed it."""
        self._outlet = outlet
        self._threads = threads
        self._pace: Pace | None = None

    def enter(self) -> None:
        pace = self._shared_pace()
        _CALLER.set(pace)
        pace.enter(SLEEP_S, THREAD_PAUSE_S)

    def leave(self) -> None:
        pace = self._shared_pace()
        _CALLER.set(None)
        pace.leave()
        if self._outlet.samples > self.timed_until:
            self._outlet.pacing = None
            pace.interrupt()  # the next writes are not timed

    def _shared_pace(self) -> Pace:
        self._pace = self._threads.pace = self._pace or self._threads.pace
        return self._pace


class Paces:
    """Finds the pace of each write. On the event loop, all writes of an iteration count as one."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._threads = _Threads()
        # uvloop's clock advances in milliseconds, so each tick would look like a pause.
        self._own = Pace(time.perf_counter if is_uvloop(self._loop) else self._loop.time)
        self._iteration: asyncio.Handle | None = None
        self._last: tuple[Outlet, int] | None = None
        """The outlet that was written in the last timed iteration, and its samples after that."""

    def of_write(self, outlet: Outlet, samples: int) -> Pace:
        """Return the pace of the thread that is writing to this outlet."""
        if outlet.threaded:
            timing = outlet.pacing = outlet.pacing or _ThreadTiming(outlet, self._threads)
            timing.timed_until = outlet.samples + samples
            if (caller := _CALLER.get()) is not None:
                return caller
        if self._iteration is None:
            self._iteration = self._loop.call_soon(self._end_iteration, outlet)
            if self._last is not None and self._last[0].samples != self._last[1]:
                self._own.interrupt()  # there were writes in between
            # The loop also sleeps while a thread that it writes for is busy.
            pause_s = THREAD_PAUSE_S if outlet.threaded else PAUSE_S
            self._own.enter(pause_s, pause_s)
        return self._own

    def refused(self, pace: Pace) -> None:
        """Record that the write has to wait."""
        pace.refused()
        if pace is self._own and self._iteration is not None:
            self._iteration.cancel()
            self._iteration = None

    def _end_iteration(self, outlet: Outlet) -> None:
        self._iteration = None
        self._last = (outlet, outlet.samples)
        self._own.leave()
