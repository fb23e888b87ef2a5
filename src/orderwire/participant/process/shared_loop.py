"""An event loop whose objects other threads may use while it waits for input.

One lock guards everything on the loop. The loop's thread releases it only in the selector, and a
guest thread holds it for one call. A blocking write therefore needs no thread switch.
"""

import asyncio
import ctypes
import importlib
import math
import selectors
import signal
import threading
import time
from collections.abc import Callable
from typing import Any, TypeVar

from orderwire._compiled import why_interpreted

T = TypeVar("T")

_signal = importlib.import_module("_signal")  # the functions of `signal` take ten times as long
_sigaction = ctypes.PyDLL(None).sigaction
_Action = ctypes.c_char * 256
"""Holds a `struct sigaction`. Libraries such as rclpy install theirs in front of Python's."""
_DEFERRED = tuple(
    int(getattr(signal, f"SIG{name}"))
    for name in ("INT", "TERM", "HUP", "QUIT", "ALRM", "USR1", "USR2", "CHLD")
)


class _Selector(selectors.DefaultSelector):
    def __init__(self) -> None:
        super().__init__()
        self.lock = threading.Lock()
        self.wakes_at = 0.0
        self.pauses: set[Callable[[], None]] = set()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        pauses: set[Callable[[], None]] | tuple[()] = ()
        if self.pauses:
            pauses, self.pauses, timeout = self.pauses, set(), 0
        self.wakes_at = math.inf if timeout is None else timeout and time.monotonic() + timeout
        self.lock.release()
        try:
            for pause in pauses:
                pause()
            return super().select(timeout)
        finally:
            self.lock.acquire()


class SharedLoop(asyncio.SelectorEventLoop):
    """The event loop of a blocking participant."""

    def __init__(self) -> None:
        self._waiting = _Selector()
        self.lock = self._waiting.lock
        self.has_guest = False
        self.appends_atomically = why_interpreted() is None
        """Compiled code runs no signal handlers, so an append needs only the lock."""
        self.held: set[Callable[[], None]] = set()
        """Functions that send the bursts that guests have left open."""
        self._must_wake = False
        super().__init__(self._waiting)
        self.set_debug(False)  # debug mode rejects calls from other threads

    def run_forever(self) -> None:
        """Run with the lock held."""
        with self.lock:
            super().run_forever()

    def visit(self, function: Callable[..., T], *arguments: object) -> T:
        """Call a non-blocking function in this thread, as if it ran on the loop.

        Signal handlers run afterwards: one that raised would leave a protocol in mid-step, and one
        that used the participant would deadlock.
        """
        handlers: dict[int, tuple[Any, object]] = {}
        caught: list[tuple[int, object]] = []
        outer = asyncio._get_running_loop()
        try:
            if threading.current_thread() is threading.main_thread():
                for number in _DEFERRED:
                    if callable(handler := _signal.getsignal(number)):
                        _sigaction(number, None, action := _Action())
                        handlers[number] = handler, action
                        _signal.signal(number, lambda *event: caught.append(event))
            with self.lock:
                self.has_guest = True
                asyncio._set_running_loop(self)
                try:
                    return function(*arguments)
                finally:
                    asyncio._set_running_loop(outer)
                    self.has_guest = False
                    if self._must_wake and not self.is_closed():
                        self._must_wake, self._waiting.wakes_at = False, 0.0
                        self.call_soon_threadsafe(int)
        finally:
            for number, (handler, saved) in handlers.items():
                _signal.signal(number, handler)
                _sigaction(number, saved, None)
            for number, frame in caught:
                handlers[number][0](number, frame)

    def send_held(self) -> None:
        """Send the open bursts, because a thread is about to wait."""
        if self.held:
            self.visit(lambda: [send() for send in tuple(self.held)])

    def pause_with(self, pause: Callable[[], None]) -> None:
        """Call a blocking function without the lock, before the loop next reads its sockets."""
        self._waiting.pauses.add(pause)

    def call_soon(  # type: ignore[override]
        self, callback: Any, *args: Any, context: Any = None
    ) -> asyncio.Handle:
        """Also wake the loop if a guest calls this."""
        if self.has_guest and self._waiting.wakes_at:
            self._must_wake = True
        return super().call_soon(callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Any, *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        """Also wake the loop if a guest sets a timer that it would sleep through."""
        if self.has_guest and when < self._waiting.wakes_at:
            self._must_wake = True
        return super().call_at(when, callback, *args, context=context)
