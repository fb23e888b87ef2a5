"""Lets a guest thread take an event loop's place for one call. Blocking calls take this path."""

from asyncio import _get_running_loop, _set_running_loop
from collections.abc import Callable
from threading import Lock, get_ident
from typing import Any, TypeVar

from orderwire.messaging.process.guest_input import GuestInput
from orderwire.messaging.process.signals import handles_signals, without_signals
from orderwire.messaging.process.stalls import LoopBlockedError, clock_of

T = TypeVar("T")


class Visits:
    """The per-message part of `SharedLoop`."""

    def __init__(self, selector: Any) -> None:
        self._waiting = selector
        self.lock: Lock = selector.lock
        self.guest_input: GuestInput | None = selector.guest_input
        self.has_guest = False
        self.clock: int | None = None
        """The `cpu_clock` of the guest that holds the lock, or else of the loop's thread."""
        self._inside: set[int] = set()
        """The loop's thread, and guests from before they take the lock until after its release."""
        self._must_wake = False
        self._acquire, self._release = self.lock.acquire, self.lock.release
        self._is_locked, self._read_sockets = self.lock.locked, self._read

    def _wait_for_lock(self) -> None:
        """Take the lock, or raise `LoopBlockedError`."""
        raise NotImplementedError

    def _wake(self) -> None:
        """End the loop's wait, because a guest has given it work."""
        raise NotImplementedError

    def _post_read(self, descriptors: list[int]) -> None:
        """Let the loop call `_read`."""
        raise NotImplementedError

    def _leave_input_to_loop(self, descriptor: int) -> None:
        """Leave a socket's remaining input to the loop."""
        raise NotImplementedError

    def _read_failed(self, error: Exception) -> None:
        raise NotImplementedError

    def read_as_guest(self, descriptors: list[int]) -> bool:
        """Read these sockets in this thread, or return False and let the loop do it."""
        if not (self._is_locked() or self._waiting.pausing or self._waiting.pauses):
            try:
                self._enter(self._read_sockets, (descriptors,))
                return True
            except LoopBlockedError:
                pass
        self._post_read(descriptors)
        return False

    def _read(self, descriptors: list[int]) -> None:
        """The kernel does not report this input to the loop, so all of it is read from here."""
        assert self.guest_input is not None
        for descriptor in descriptors:
            try:
                read = self.guest_input.readers.get(descriptor)
                if read is not None and read():
                    self._leave_input_to_loop(descriptor)
            except Exception as error:
                self._read_failed(error)

    def is_inside(self) -> bool:
        """Whether the calling thread runs the loop or is visiting it."""
        return get_ident() in self._inside

    def visit(self, function: Callable[..., T], *arguments: object) -> T:
        """Call a non-blocking function in this thread, as if it ran on the loop.

        Signal handlers run afterwards: one that raised would leave a protocol in mid-step, and one
        that used the participant would deadlock.

        Raises:
            LoopBlockedError: The function was not called, because the loop is blocked or this
                thread is in the middle of one of its steps.
        """
        return self._enter(function, arguments)

    def _enter(self, function: Callable[..., T], arguments: tuple[object, ...]) -> T:
        if not handles_signals():
            return self._visit(function, arguments)
        result: T = without_signals(_visit_loop, self, function, arguments)
        return result

    def _visit(self, function: Callable[..., T], arguments: tuple[object, ...]) -> T:
        me, outer = get_ident(), _get_running_loop()
        if me in self._inside:
            raise LoopBlockedError("a blocking call on the participant's event loop would deadlock")
        self._inside.add(me)
        try:
            if not self._acquire(False):
                self._wait_for_lock()
            clock = self.clock
            try:
                self.has_guest, self.clock = True, None if clock_of is None else clock_of(me)
                _set_running_loop(self)  # type: ignore[arg-type]
                return function(*arguments)
            finally:
                _set_running_loop(outer)
                self.has_guest, self.clock = False, clock
                try:
                    if self._must_wake:
                        self._wake()
                finally:
                    self._release()
        finally:
            self._inside.discard(me)


def _visit_loop(loop: Visits, function: Callable[..., T], arguments: tuple[object, ...]) -> T:
    """Compiled, `_visit` is a C function, which cannot be passed as an argument."""
    return loop._visit(function, arguments)
