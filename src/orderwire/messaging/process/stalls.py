"""Detects an event loop that is blocked, possibly by the very thread that waits for it.

The garbage collector can run a finalizer in the middle of any step of the loop, and coroutine
callbacks run there too. If such code waits for a lock whose owner is calling the participant, only
that caller can end the deadlock.
"""

import asyncio
import contextlib
import functools
import gc
import inspect
import threading
import time
from collections.abc import Callable
from typing import NamedTuple

from orderwire.base import LocalProtocolError


class StallTimeouts(NamedTuple):
    """How long a caller waits for a blocked loop, in seconds."""

    usual_s: float
    collecting_s: float
    """While the garbage collector is in a finalizer."""


WRITE = StallTimeouts(1.0, 0.1)
CALL = StallTimeouts(60.0, 5.0)
POLLS = 5
"""Per `collecting_s`. Polls are counted, so that a suspended process does not seem blocked."""
BUSY_SHARE = 0.02
"""A thread that uses this share of a core is slow, but not blocked."""

clock_of: Callable[[int], int] | None = getattr(time, "pthread_getcpuclockid", None)
_collector: dict[str, object] = {}
"""Its last key is the collector's latest phase."""


class LoopBlockedError(LocalProtocolError, TimeoutError):
    """The participant's event loop cannot serve the calling thread."""

    by_callback = False
    """Whether the loop is merely late, as opposed to interrupted by the caller or a finalizer."""


def cpu_clock() -> int | None:
    """Return the calling thread's CPU-time clock, if the system has one."""
    if clock_of is None or not inspect.isbuiltin(threading.get_ident):
        return None  # gevent's function returns a greenlet's id, which the C library would misread
    return clock_of(threading.get_ident())


@functools.cache
def watch_collector() -> None:
    """Record the collector's phases. In a Python callback, Ctrl-C could strike and be lost."""
    gc.callbacks.extend((_collector.pop, _collector.__setitem__))


class StallWatch:
    """Watches an event loop during one wait. Call `check` every `poll_s`."""

    def __init__(self, loop: asyncio.AbstractEventLoop, patience: StallTimeouts) -> None:
        self.poll_s = patience.collecting_s / POLLS
        self._loop, self._stall_timeouts = loop, patience
        self._responded = True
        self._clock: int | None = None
        self._cpu_s = 0.0
        self._polls = self._collecting_polls = 0

    def check(self, clock: int | None) -> None:
        """Raise `LoopBlockedError`. `clock` is the `cpu_clock` of the thread that has the loop."""
        cpu_s = 0.0
        if clock is not None:
            with contextlib.suppress(OSError):  # the thread has ended
                cpu_s = time.clock_gettime(clock)
        collecting = list(_collector)[-1:] == ["start"]
        limit_s = self._stall_timeouts.collecting_s if collecting else self._stall_timeouts.usual_s
        busy = clock != self._clock or cpu_s - self._cpu_s > BUSY_SHARE * limit_s
        if self._responded or busy or not self._loop.is_running():
            self._clock, self._cpu_s, self._polls, self._collecting_polls = clock, cpu_s, 0, 0
            if self._responded:
                self._responded = False
                with contextlib.suppress(RuntimeError):  # the loop is closed
                    self._loop.call_soon_threadsafe(setattr, self, "_responded", True)
            return
        self._polls += 1
        self._collecting_polls = self._collecting_polls + 1 if collecting else 0
        if (
            self._collecting_polls >= POLLS
            or self._polls * self.poll_s >= self._stall_timeouts.usual_s
        ):
            error = LoopBlockedError(
                f"the participant's event loop has been blocked for {self._polls * self.poll_s:g} "
                f"s and may deadlock: a {'finalizer' if collecting else 'callback on that loop'} "
                "must not wait for a thread that calls the participant"
            )
            error.by_callback = not collecting
            try:
                raise error
            finally:
                del error  # a reference cycle would keep the caller's frames
