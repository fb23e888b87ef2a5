"""Threads for blocking callbacks and handlers, which must not keep the process from ending."""

import os
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future, wait
from functools import partial
from queue import SimpleQueue
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

_RUNNING: set[Future[Any]] = set()
os.register_at_fork(after_in_child=_RUNNING.clear)


class DaemonExecutor(Executor):
    """A thread pool that the interpreter does not join at exit, and that still works then."""

    def __init__(self, threads_max: int, name: str) -> None:
        self._threads_max = threads_max
        self._name = name
        self._threads = 0
        self._idle = threading.Semaphore(0)
        self._calls: SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = SimpleQueue()
        self._closed = False

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Queue a call. Raises `RuntimeError` after `shutdown`, or if no thread can be started."""
        if self._closed:
            raise RuntimeError(f"the {self._name} threads have been shut down")
        if self._threads < self._threads_max and not self._idle.acquire(blocking=False):
            threading.Thread(target=self._run, name=self._name, daemon=True).start()
            self._threads += 1
        future: Future[T] = Future()
        self._calls.put((future, partial(fn, *args, **kwargs)))
        return future

    def shutdown(self, wait: bool = False, *, cancel_futures: bool = False) -> None:
        """End the threads after the queued calls, without waiting for them."""
        self._closed = True
        self._calls.put(None)

    def _run(self) -> None:
        while (item := self._calls.get()) is not None:
            self._call(*item)
            del item
        self._calls.put(None)

    def _call(self, future: Future[Any], function: Callable[[], Any]) -> None:
        if future.set_running_or_notify_cancel():
            _RUNNING.add(future)
            try:
                future.set_result(function())
            except BaseException as error:
                future.set_exception(error)
            _RUNNING.discard(future)
        self._idle.release()


def wait_for_calls(timeout_s: float) -> int:
    """Wait for the calls that are running in any `DaemonExecutor`; return how many still are."""
    return len(wait(_RUNNING.copy(), timeout_s).not_done)
