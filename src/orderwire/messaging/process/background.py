"""The threads of a blocking participant: starts them, and ends them when any caller closes it."""

import asyncio
import contextlib
import threading
from collections.abc import Callable, Coroutine
from queue import SimpleQueue
from typing import Any

from orderwire.base import LocalProtocolError
from orderwire.base.imported import imported
from orderwire.messaging.loop_thread import LOG_WAIT_S, LoopThread, new_private_loop
from orderwire.messaging.process.dispatcher import Dispatcher
from orderwire.messaging.process.log_records import divert_records
from orderwire.messaging.process.signals import without_signals
from orderwire.messaging.process.stalls import CALL, LoopBlockedError


class Background:
    """An event loop's thread, and the dispatchers that run application code for it.

    The loop's thread does the closing and callers only wait for it. `close` therefore holds no
    lock, and a signal handler may interrupt or repeat it.
    """

    def __init__(self, name: str, close: Callable[..., Coroutine[Any, Any, None]]) -> None:
        """Prepare the threads. `close(linger_s=...)` is awaited on the loop before it stops."""
        _require_native_threads()
        self._name = name
        self._close = close
        self._dispatchers: list[Dispatcher] = []
        self._owner: LoopThread | None = None
        self._stop = asyncio.Event()
        self._closing: asyncio.Task[None] | None = None
        self._errors: list[BaseException] = []
        self._ended = False
        self._waiters: list[threading.Lock] = []

    def dispatcher(self, suffix: str, what: str) -> Dispatcher:
        """Start a dispatcher that ends with the loop."""
        self._dispatchers.append(Dispatcher(f"{self._name}-{suffix}", what))
        return self._dispatchers[-1]

    def start(self) -> LoopThread:
        """Start the loop's thread."""
        loop = new_private_loop()  # created here so that a failure reaches the caller
        started: SimpleQueue[LoopThread] = SimpleQueue()

        async def serve() -> None:
            started.put(owner := LoopThread(CALL))
            await self._stop.wait()
            owner.refuse_calls()

        def run() -> None:
            try:
                with asyncio.Runner(loop_factory=lambda: loop) as runner:
                    runner.run(serve())
            finally:
                loop.log_dispatcher = None
                self._end()

        divert_records()
        loop.log_dispatcher = self.dispatcher("logging", "log records")
        self._thread = threading.Thread(target=run, name=self._name, daemon=True)
        self._thread.start()
        self._owner = started.get()
        return self._owner

    def close(self, linger_s: float) -> None:
        """Close the participant, and wait for the loop's thread to end.

        If closing fails, the first caller to finish gets the error.
        """
        if (owner := self._owner) is None:
            self._end()
            return
        if owner.forked:
            return
        try:
            owner.require_guest()
        except LoopBlockedError:
            owner.post(lambda: self._begin(linger_s))
            return
        try:
            self._wait_for_dispatchers(linger_s)  # while their handlers can still publish
            self._wait(owner, linger_s)
        except LoopBlockedError:
            raise
        except BaseException as interruption:
            if isinstance(interruption, KeyboardInterrupt):
                linger_s = 0
                owner.post(self._cancel_closing)
            self._wait(owner, linger_s)
            raise
        if self._errors:
            with contextlib.suppress(IndexError):  # another caller has taken it
                raise self._errors.pop()

    def _wait(self, owner: LoopThread, linger_s: float) -> None:
        owner.post(lambda: self._begin(linger_s))
        done = threading.Lock()
        done.acquire()
        self._waiters.append(done)
        owner.wait(done, lambda: self._ended)
        without_signals(self._thread.join, LOG_WAIT_S)  # `join` is not reentrant
        self._wait_for_dispatchers(max(linger_s, LOG_WAIT_S))

    def _wait_for_dispatchers(self, timeout_s: float) -> None:
        for dispatcher in self._dispatchers:
            dispatcher.wait(timeout_s)

    def _begin(self, linger_s: float) -> None:
        if self._closing is None:
            self._closing = asyncio.create_task(self._close(linger_s=linger_s))
            self._closing.add_done_callback(self._closed)

    def _cancel_closing(self) -> None:
        if self._closing is not None:  # after its first step, so that it releases everything
            asyncio.get_running_loop().call_soon(self._closing.cancel)

    def _closed(self, closing: asyncio.Task[None]) -> None:
        if not closing.cancelled() and (error := closing.exception()) is not None:
            self._errors.append(error)
        self._stop.set()

    def _end(self) -> None:
        for dispatcher in self._dispatchers:
            dispatcher.close()
        self._ended = True
        while self._waiters:
            self._waiters.pop().release()


def _require_native_threads() -> None:
    is_patched = imported("gevent.monkey", "is_module_patched")
    for module in ("threading", "select", "selectors"):
        if is_patched is not None and is_patched(module):
            raise LocalProtocolError(
                f"orderwire.sync needs native threads, but gevent has patched {module!r}; use the "
                "asyncio API, or a process without gevent's monkey-patching"
            )
