"""Shares each event-loop iteration between an endpoint's sockets and the application."""

import asyncio
import operator
import socket
from collections import deque
from collections.abc import Callable
from contextvars import copy_context
from typing import Protocol, TypeVar

from orderwire.base import NS_PER_MS

T = TypeVar("T")

RECEIVE_NS = 1 * NS_PER_MS
"""Time for receiving per iteration. Readers get more, or their queues would fill."""
SKIP_NS = 10 * NS_PER_MS
"""A stream is not read for one iteration per this much work that its last read has caused."""


class Pausable(Protocol):
    """A stream."""

    def pause_reading(self) -> None:
        """Leave input in the socket."""

    def resume_reading(self) -> None:
        """Read again."""


def add_input(readable: socket.socket, receive: Callable[[], bool]) -> None:
    """Like the loop's `add_reader`, but a thread that waits for a sample may call `receive` too.

    `receive` returns whether more input may wait.
    """
    loop = asyncio.get_running_loop()
    getattr(loop, "add_shared_reader", loop.add_reader)(readable, receive)


class LoopTurn:
    """The receive budget of the current iteration, and the callbacks that its input has caused."""

    def __init__(self) -> None:
        self.left_ns = RECEIVE_NS
        self.called_back = False
        """Whether the last `receive` ran application callbacks."""
        self._loop = asyncio.get_running_loop()
        self._callbacks: deque[Callable[[], None]] = deque()
        self._collects = False

    def shorten(self, by_ns: int) -> None:
        """Leave less time for receiving, because a message causes work later."""
        self.left_ns -= by_ns

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Like the loop's; but during `receive`, call it as soon as the read has ended."""
        if self._collects:
            self._callbacks.append(callback)
        else:
            self._loop.call_soon(callback)

    def receive(self, read: Callable[[], T], budget_ns: int = RECEIVE_NS) -> T:
        """Begin an iteration with one read, and pass its messages to the application at once."""
        callbacks = self._callbacks
        self._collects, self.left_ns = True, budget_ns
        try:
            result = read()
            self._collects, self.called_back = False, len(callbacks) > 0
            while len(callbacks):
                copy_context().run(callbacks.popleft())
            return result
        finally:
            self._collects = False
            while len(callbacks):
                self._loop.call_soon(callbacks.popleft())

    def after_reader(self, work: Callable[[], None]) -> None:
        """Do work now or, if this thread is about to use what it has read, when it next waits.

        It may never wait again, so a later input must ask for the same work.
        """
        getattr(self._loop, "call_before_waiting", operator.call)(work)

    def throttle(self, stream: Pausable) -> None:
        """Let readers catch up after a read that exceeded the budget. This slows the writer."""
        skipped, self.left_ns = -self.left_ns // SKIP_NS, RECEIVE_NS
        stream.pause_reading()
        self._loop.call_soon(self._resume, stream, skipped)

    def _resume(self, stream: Pausable, skipped: int) -> None:
        if skipped > 0:
            self._loop.call_soon(self._resume, stream, skipped - 1)
        else:
            stream.resume_reading()
