"""Runs a Kafka client's blocking calls."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future
from contextlib import asynccontextmanager
from functools import partial
from queue import SimpleQueue
from typing import Any


class Worker:
    """A daemon thread. Unlike an executor, it accepts calls after the main thread has ended."""

    def __init__(self) -> None:
        self._calls: SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = SimpleQueue()
        self._queued = self._finished = 0
        threading.Thread(target=self._run, name="orderwire-log", daemon=True).start()

    @property
    def busy(self) -> bool:
        """Whether a call is queued or running, even if its caller has stopped waiting."""
        return self._finished != self._queued

    def call(self, function: Callable[..., Any], *args: Any, **more: Any) -> "asyncio.Future[Any]":
        """Call the function after all earlier ones."""
        future: Future[Any] = Future()
        self._queued += 1
        self._calls.put((future, partial(function, *args, **more)))
        return asyncio.wrap_future(future)

    def close(self) -> None:
        """End the thread after the queued calls."""
        self._calls.put(None)

    def _run(self) -> None:
        while (item := self._calls.get()) is not None:
            future, function = item
            finish: Callable[[], object] = future.cancel
            if future.set_running_or_notify_cancel():
                try:
                    finish = partial(future.set_result, function())
                except Exception as error:
                    finish = partial(future.set_exception, error)
            self._finished += 1
            finish()


@asynccontextmanager
async def worker_for(client: Any) -> AsyncIterator[Worker]:
    """Yield a worker for a client's blocking calls. It closes the client, even after a cancel."""
    worker = Worker()
    try:
        yield worker
    finally:
        closing = worker.call(client.close)
        worker.close()
        await asyncio.shield(closing)
