"""An event loop whose objects other threads may use while it waits for input.

One lock guards everything on the loop. The loop's thread releases it only in the selector, and a
guest thread holds it for one call. A blocking write therefore needs no thread switch.
"""

import asyncio
import contextlib
import copy
import math
import select
import selectors
import socket
import threading
import time
from collections.abc import Callable
from typing import Any

from orderwire._compiled import why_interpreted
from orderwire.messaging.process.dispatcher import Dispatcher
from orderwire.messaging.process.guest_input import EXCLUSIVE, GuestInput
from orderwire.messaging.process.stalls import WRITE, LoopBlockedError, StallWatch, cpu_clock
from orderwire.messaging.process.visits import Visits


class _Selector(selectors.DefaultSelector):
    def __init__(self) -> None:
        super().__init__()
        self.lock = threading.Lock()
        self.wakes_at = 0.0
        self.pauses: set[Callable[[], None]] = set()
        self.pausing = False
        self.guest_input = GuestInput() if GuestInput.is_supported() else None
        self._removed: set[int] = set()
        """The descriptors that were unregistered since the current wait began."""

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        key = super().unregister(fileobj)
        self._removed.add(key.fd)
        return key

    def modify(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        self.unregister(fileobj)  # an exclusive entry cannot be modified
        return self.register(fileobj, events, data)

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        key = super().register(fileobj, events, data)
        if self.guest_input is not None and key.fd in self.guest_input.readers:
            mask = select.POLLIN | (select.POLLOUT if events & selectors.EVENT_WRITE else 0)
            epoll = vars(self)["_selector"]
            epoll.unregister(key.fd)
            epoll.register(key.fd, mask | EXCLUSIVE)
        return key

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        pauses: set[Callable[[], None]] | tuple[()] = ()
        if self.pauses:
            pauses, self.pauses, timeout = self.pauses, set(), 0
            self.pausing = True
        self.wakes_at = math.inf if timeout is None else timeout and time.monotonic() + timeout
        self._removed.clear()
        self.lock.release()
        try:
            for pause in pauses:
                pause()
            self.pausing = False
            events = super().select(timeout)
        finally:
            self.lock.acquire()
        if self._removed:
            # A guest may have closed such a socket, and asyncio would raise on its stale event.
            # One that is registered again is reported by the next wait.
            return [each for each in events if each[0].fd not in self._removed]
        return events


class SharedLoop(Visits, asyncio.SelectorEventLoop):
    """The event loop of a blocking participant."""

    def __init__(self) -> None:
        Visits.__init__(self, _Selector())
        self.appends_atomically = why_interpreted() is None
        """Compiled code runs no signal handlers, so an append needs only the lock."""
        self.held: set[Callable[[], None]] = set()
        """Functions that send the bursts that guests have left open."""
        self.log_dispatcher: Dispatcher | None = None
        """Handles the records that are logged on this loop; see `divert_records`."""
        self._stall: LoopBlockedError | None = None
        """Set by a guest that finds the loop blocked, so that others do not wait until it runs."""
        self._thread: int | None = None
        self._postponed: set[Callable[[], None]] = set()
        asyncio.SelectorEventLoop.__init__(self, self._waiting)
        self.set_debug(False)  # debug mode rejects calls from other threads

    def run_forever(self) -> None:
        """Run with the lock held."""
        self._thread = threading.get_ident()
        self._inside.add(self._thread)
        with self.lock:
            self.clock = cpu_clock()
            super().run_forever()

    def close(self) -> None:
        """Close the loop. Its thread's id may then be reused by a guest."""
        super().close()
        self._inside.discard(self._thread or 0)
        if self.guest_input is not None:
            self.guest_input.close()

    def add_shared_reader(self, readable: socket.socket, read: Callable[[], bool]) -> None:
        """Like `add_reader`, but a waiting guest may call `read` too; see `guest_input`."""
        if self.guest_input is not None:
            self.guest_input.add(readable.fileno(), read)
        self.add_reader(readable, read)

    def remove_reader(self, fd: Any) -> bool:
        """Also end the guests' access."""
        if self.guest_input is not None:
            self.guest_input.remove(fd if isinstance(fd, int) else fd.fileno())
        return super().remove_reader(fd)

    def _post_read(self, descriptors: list[int]) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self.call_soon_threadsafe(self._read, descriptors)

    def _read_failed(self, error: Exception) -> None:
        self.call_exception_handler({"message": "receiving failed", "exception": error})

    def _wake(self) -> None:
        if not self.is_closed():
            self._must_wake, self._waiting.wakes_at = False, 0.0
            self.call_soon_threadsafe(int)

    def _leave_input_to_loop(self, descriptor: int) -> None:
        if (key := self._waiting.get_map().get(descriptor)) is not None:
            self._waiting.modify(key.fileobj, key.events, key.data)  # reports what is waiting

    def _wait_for_lock(self) -> None:
        if (stall := self._stall) is not None:
            raise copy.copy(stall)
        watch = StallWatch(self, WRITE)
        try:
            while not self.lock.acquire(timeout=watch.poll_s):
                watch.check(self.clock)
        except LoopBlockedError as error:
            self._stall = copy.copy(error)
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self.call_soon_threadsafe(setattr, self, "_stall", None)
            raise

    def visit_or_post(self, function: Callable[[], object]) -> None:
        """Call a function now or, if the loop is blocked, later; not at all if it is closed."""
        try:
            self.visit(lambda: self.is_closed() or function())
        except LoopBlockedError:
            with contextlib.suppress(RuntimeError):
                self.call_soon_threadsafe(function)

    def send_held(self) -> None:
        """Send the open bursts, because a thread is about to wait."""
        if self.held:
            self.visit_or_post(lambda: [send() for send in tuple(self.held)])

    def call_before_waiting(self, work: Callable[[], None]) -> None:
        """Call a function now, or for a guest when a thread is next about to wait."""
        if not self.has_guest:
            work()
            return
        self._postponed.add(work)
        self.held.add(self._run_postponed)

    def _run_postponed(self) -> None:
        self.held.discard(self._run_postponed)
        while self._postponed:
            self._postponed.pop()()

    def pause_with(self, pause: Callable[[], None]) -> None:
        """Call a blocking function without the lock, before the loop next reads its sockets."""
        self._waiting.pauses.add(pause)
        self._must_wake |= self.has_guest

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
