"""Lets a thread that waits for a sample read the participant's sockets itself.  Decision 0144.

The sockets are in two epoll sets with EPOLLEXCLUSIVE. The kernel wakes the first set that has a
waiting thread, and the guests' set is always registered before the loop's. So a message for a
waiting thread needs no thread switch, and while no guest waits the loop reads as usual.
"""

import os
import select
import time
from collections.abc import Callable
from threading import Lock
from typing import Any, Protocol

from orderwire.net.fork import close_on_fork

EXCLUSIVE = 1 << 28
WAIT_S_MAX = 1e6

_LINUX: Any = select, os


class SleeperLoop(Protocol):
    """The part of `SharedLoop` that a sleeper uses."""

    guest_input: "GuestInput | None"

    def read_as_guest(self, descriptors: list[int]) -> bool:
        """Read these sockets in this thread, or return False and let the loop do it."""


class GuestInput:
    """The guests' epoll set. One guest waits on it at a time."""

    def __init__(self) -> None:
        self.readers: dict[int, Callable[[], bool]] = {}
        """By descriptor. Each returns whether more input may wait."""
        self.turn = Lock()
        """Held by the guest that waits here, and for good once the set is closed."""
        self.sleeper: Sleeper | None = None
        """That guest's, while it may be in the kernel."""
        self.closed = False
        self._epoll = _LINUX[0].epoll()
        self.poll = self._epoll.poll
        self.bell: int = _LINUX[1].eventfd(0, os.O_NONBLOCK | os.O_CLOEXEC)
        # Edge-triggered, it needs no read, which would pass the GIL back to the ringing thread.
        self._epoll.register(self.bell, select.POLLIN | _LINUX[0].EPOLLET)
        close_on_fork(self._epoll)
        close_on_fork(self.bell)

    @staticmethod
    def is_supported() -> bool:
        """Whether the system has what this needs."""
        return hasattr(select, "epoll") and hasattr(os, "eventfd")

    def add(self, descriptor: int, read: Callable[[], bool]) -> None:
        """Watch a socket."""
        self._epoll.register(descriptor, select.POLLIN | EXCLUSIVE)
        self.readers[descriptor] = read

    def remove(self, descriptor: int) -> None:
        """Stop watching a socket, if it is watched."""
        if self.readers.pop(descriptor, None) is not None and not self.closed:
            self._epoll.unregister(descriptor)

    def ring(self) -> None:
        """Wake the guest."""
        os.write(self.bell, (1).to_bytes(8, "little"))

    def close(self) -> None:
        """Close the descriptors, or leave that to the guest that is using them."""
        self.closed = True
        if self.turn.acquire(False):
            self._epoll.close()
            os.close(self.bell)


class Sleeper:
    """One wait of one thread, which the event loop or one of its guests ends with `wake`."""

    def __init__(self, loop: SleeperLoop | None) -> None:
        self._loop = loop
        self._input = None if loop is None else loop.guest_input
        self._woken = False
        self._lock: Any = None
        """Created only if the thread cannot wait on the sockets."""

    def wake(self) -> None:
        """End the wait. Call it at most once."""
        self._woken = True
        if self._lock is not None:
            self._lock.release()
        if self._input is not None and self._input.sleeper is self:
            self._input.ring()

    def wait(self, deadline: float | None) -> bool:
        """Block until `wake`; return False if `time.monotonic()` reaches the deadline first."""
        watched = self._input
        if watched is not None and watched.turn.acquire(False):
            try:
                self._read_until(watched, deadline)
            finally:
                watched.sleeper = None
                watched.turn.release()
                if watched.closed:
                    watched.close()
        if self._lock is None and not self._woken:
            lock = Lock()
            lock.acquire()
            self._lock = lock  # before the next test, because `wake` may be running
        return self._woken or self._lock.acquire(timeout=_left_s(deadline))

    def _read_until(self, watched: GuestInput, deadline: float | None) -> None:
        assert self._loop is not None
        while True:
            watched.sleeper = self  # first, because `wake` may be running
            if self._woken or watched.closed:
                return
            # If Ctrl-C strikes here, the input waits for the sender's next message or heartbeat.
            events = watched.poll(-1 if deadline is None else _left_s(deadline), 16)
            watched.sleeper = None
            ready = [descriptor for descriptor, _ in events if descriptor != watched.bell]
            if (ready and not self._loop.read_as_guest(ready)) or self._woken:
                return
            if deadline is not None and time.monotonic() >= deadline:
                return


def _left_s(deadline: float | None) -> float:
    return -1.0 if deadline is None else min(max(0.0, deadline - time.monotonic()), WAIT_S_MAX)
