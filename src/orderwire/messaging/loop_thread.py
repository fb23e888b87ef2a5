"""Confines an object to its event loop's thread, and runs calls there for other threads."""

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable
from threading import Lock, get_ident
from typing import TypeVar
from weakref import WeakSet

from orderwire.base import ClosedError, LocalProtocolError
from orderwire.messaging.process.shared_loop import SharedLoop
from orderwire.messaging.process.stalls import (
    CALL,
    LoopBlockedError,
    StallTimeouts,
    StallWatch,
    cpu_clock,
    watch_collector,
)
from orderwire.net.fork import close_on_fork

T = TypeVar("T")

LOOP_CHECK_S = 0.5
"""How often a blocked thread checks that the event loop has not been closed."""
LOG_WAIT_S = 0.2
"""How long a call waits for the handlers of the records that were logged during it."""


class LoopThread:
    """The running event loop and its thread."""

    def __init__(self, patience: StallTimeouts | None = None) -> None:
        """With `patience`, `run` raises `LoopBlockedError` once the loop is blocked that long."""
        self._stall_timeouts, self._clock = patience, cpu_clock()
        watch_collector()
        self.loop = asyncio.get_running_loop()
        self.ident: int | None = get_ident()
        """`None` in a forked child. Hot paths call `check` only if `get_ident()` differs."""
        self._tasks: set[asyncio.Task[None]] = set()
        _INSTANCES.add(self)

    @property
    def forked(self) -> bool:
        """Whether this is a forked child of the loop's process."""
        return self.ident is None

    def is_current(self) -> bool:
        """Whether the caller runs on the loop. Raises LocalProtocolError in a forked child."""
        if self.ident is None:
            raise LocalProtocolError(
                "a participant cannot be used in a forked child process; create a new one there"
            )
        return asyncio._get_running_loop() is self.loop

    def check(self) -> None:
        """Raise LocalProtocolError in any thread or process but the loop's."""
        if get_ident() != self.ident:
            if not self.is_current():
                raise LocalProtocolError(
                    "the asyncio API was called from another thread than its event loop's; use "
                    "writer.write_threadsafe(), loop.call_soon_threadsafe() or orderwire.sync"
                )
            self.ident = get_ident()  # the application has moved the loop to this thread
            if not isinstance(self.loop, SharedLoop):
                self._clock = cpu_clock()

    def require_guest(self) -> None:
        """Raise LocalProtocolError if the caller may not block: on the loop, or after a fork."""
        if self.is_current() or (isinstance(self.loop, SharedLoop) and self.loop.is_inside()):
            raise LoopBlockedError(
                "a blocking call on the participant's event loop would deadlock; call it from "
                "another thread, or use the asyncio API's writer.write()"
            )

    def run(self, function: Callable[[], Awaitable[T]], patience: StallTimeouts | None = None) -> T:
        """Await `function()` on the loop and block until it ends. Ctrl-C cancels it."""
        self.require_guest()
        # A `concurrent.futures.Future` has a lock, which an interrupted caller could keep.
        results: list[T] = []
        errors: list[Exception] = []
        done = Lock()
        done.acquire()
        task: asyncio.Task[None] | None = None

        async def call() -> None:
            try:
                results.append(await function())
            except Exception as error:
                errors.append(error)

        def start() -> None:
            nonlocal task
            if self.loop in _STOPPING:
                done.release()
                return
            task = self.loop.create_task(call())
            self._tasks.add(task)
            task.add_done_callback(ended)

        def ended(task: asyncio.Task[None]) -> None:
            self._tasks.remove(task)
            done.release()

        logs = self.loop.log_dispatcher if isinstance(self.loop, SharedLoop) else None
        logged = 0 if logs is None else logs.submitted
        try:
            self.post(start)
            self.wait(done, self.loop.is_closed, patience)
        except BaseException:
            self.post(lambda: task and task.cancel())
            raise
        if logs is not None and logs.submitted != logged:
            logs.wait(LOG_WAIT_S)
        if errors:
            raise errors.pop()
        if not results:
            raise ClosedError("the participant or reader is closed; create a new one")
        return results.pop()

    def wait(
        self, done: Lock, ended: Callable[[], bool], patience: StallTimeouts | None = None
    ) -> None:
        """Block until the loop releases `done`, or `ended()` is true. Raises `LoopBlockedError`."""
        patience = patience or self._stall_timeouts
        if patience is not None and isinstance(asyncio._get_running_loop(), SharedLoop):
            # A callback of another participant, which this one's callbacks may be waiting for.
            patience = patience._replace(usual_s=min(patience.usual_s, CALL.collecting_s))
        watch = None if patience is None else StallWatch(self.loop, patience)
        while not ended() and not done.acquire(timeout=watch.poll_s if watch else LOOP_CHECK_S):
            if watch is not None:
                watch.check(self.loop.clock if isinstance(self.loop, SharedLoop) else self._clock)

    def call(self, function: Callable[[], T]) -> T:
        """Call a non-blocking function on the loop, from any thread."""

        async def call() -> T:
            return function()

        return function() if self.is_current() else self.run(call)

    def refuse_calls(self) -> None:
        """Fail further `run` calls on this loop, which is about to close."""
        _STOPPING.add(self.loop)

    def post(self, function: Callable[[], object]) -> None:
        """Schedule a call on the loop, unless the loop is closed."""
        with contextlib.suppress(RuntimeError):
            self.loop.call_soon_threadsafe(function)


def new_private_loop() -> SharedLoop:
    """Return an event loop for a background thread. A forked child releases its descriptors."""
    loop = SharedLoop()
    for name in ("_selector", "_ssock", "_csock"):  # asyncio has no public access to them
        if hasattr(owned := getattr(loop, name, None), "fileno"):
            close_on_fork(owned)
    return loop


_STOPPING: WeakSet[asyncio.AbstractEventLoop] = WeakSet()
_INSTANCES: WeakSet[LoopThread] = WeakSet()


def _after_fork() -> None:
    # A child keeps its parent's thread id, and comparing process ids would cost a system call.
    for instance in _INSTANCES:
        instance.ident = None


os.register_at_fork(after_in_child=_after_fork)
