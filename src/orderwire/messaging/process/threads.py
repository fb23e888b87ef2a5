"""Threads for blocking callbacks and handlers, which must not keep the process from ending."""

import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from typing import Any, ParamSpec, TypeVar

from orderwire.messaging.process.guest_input import Sleeper, SleeperLoop

_LOG = logging.getLogger(__name__)

P = ParamSpec("P")
T = TypeVar("T")

_RUNNING: set[Any] = set()
"""A lock per running call, which is held until the call returns."""
os.register_at_fork(after_in_child=_RUNNING.clear)


class DaemonExecutor(Executor):
    """A thread pool that the interpreter does not join at exit, and that still works then.

    With a shared `loop`, an idle thread reads that loop's sockets, so a call that results from the
    input needs no thread switch. The pool must then be used only on that loop.
    """

    def __init__(self, threads_max: int, name: str, loop: SleeperLoop | None = None) -> None:
        self._threads_max = threads_max
        self._name = name
        self._loop = loop
        self._threads = 0
        self._lock = threading.Lock()
        self._idle: dict[int, Sleeper] = {}
        """By thread id."""
        self._calls: deque[Callable[[], object]] = deque()
        self._closed = False

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Queue a call. Raises `RuntimeError` after `shutdown`, or if no thread can be started."""
        future: Future[T] = Future()
        self.post(partial(_fulfil, future, partial(fn, *args, **kwargs)))
        return future

    def post(self, call: Callable[[], object]) -> None:
        """Like `submit`, for a call whose result is not needed."""
        with self._lock:
            if self._closed:
                raise RuntimeError(f"the {self._name} threads have been shut down")
            if self._idle:
                (self._idle.pop(threading.get_ident(), None) or self._idle.popitem()[1]).wake()
            elif self._threads < self._threads_max:
                threading.Thread(target=self._run, name=self._name, daemon=True).start()
                self._threads += 1
            self._calls.append(call)

    def shutdown(self, wait: bool = False, *, cancel_futures: bool = False) -> None:
        """End the threads after the queued calls, without waiting for them."""
        with self._lock:
            self._closed = True
            while self._idle:
                self._idle.popitem()[1].wake()

    def _run(self) -> None:
        me = threading.get_ident()
        while True:
            with self._lock:
                call = self._calls.popleft() if self._calls else None
                if call is None:
                    if self._closed:
                        return
                    sleeper = self._idle[me] = Sleeper(self._loop)
            if call is None:
                sleeper.wait(None)
                continue
            with (running := threading.Lock()):
                _RUNNING.add(running)
                try:
                    call()
                except BaseException:  # the thread must survive, because it is not replaced
                    _LOG.exception("a call failed in the thread %r", self._name)
                _RUNNING.discard(running)


def _fulfil(future: Future[T], function: Callable[[], T]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)


def wait_for_calls(timeout_s: float) -> int:
    """Wait for the calls that are running in any `DaemonExecutor`; return how many still are."""
    deadline, left = time.monotonic() + timeout_s, 0
    for running in _RUNNING.copy():
        if running.acquire(timeout=max(0.0, deadline - time.monotonic())):
            running.release()
        else:
            left += 1
    return left
