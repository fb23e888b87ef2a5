"""Runs the handler of a service."""

import asyncio
import contextlib
import inspect
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Protocol

from msgspec.structs import replace

from orderwire.base import LocalProtocolError
from orderwire.base.patterns import Pattern
from orderwire.messaging.loop_thread import LoopThread
from orderwire.messaging.process.shared_loop import SharedLoop
from orderwire.messaging.process.threads import DaemonExecutor
from orderwire.messaging.samples import Sample
from orderwire.messaging.services.messages import CallKind
from orderwire.messaging.services.service import Service, to_bytes, topics_of
from orderwire.messaging.topics import Topic

_LOG = logging.getLogger(__name__)

CONCURRENCY = 256
"""Default number of handler calls that run at the same time."""
ERROR_CHARACTERS_MAX = 4_096
EXPIRY_PAUSE_S = 0.25
"""Interval at which requests that wait for a handler are tested for expiry."""

Handler = Callable[[Sample], Any]
_Result = bytes | BaseException | Awaitable[Any] | None
"""The outcome of a handler call; None if the request had expired."""


class ResponderJob(Protocol):
    """An accepted request."""

    request: Sample
    deadline_ns: float
    """In group time."""

    def reply(self, kind: CallKind, data: bytes = b"") -> None:
        """Send the outcome."""


class Responder:
    """Answers the requests of a service. Create it with `Participant.responder`.

    Attributes:
        pattern (Pattern): The service names that it answers.
        handled (int): Requests for which the handler returned a reply.
        failed (int): Requests that ended in a `HandlerError`.
        expired (int): Requests that were not started, because their timeout had passed.
        closed (bool): Whether the responder has been closed.
    """

    def __init__(
        self,
        service: Service | str,
        handler: Handler,
        *,
        in_thread: bool,
        concurrency: int,
        withdraw: Callable[[], None],
        now: Callable[[], int] = time.time_ns,
    ) -> None:
        if not callable(handler):
            raise LocalProtocolError(f"handler={handler!r} must be a function of one sample")
        if in_thread and inspect.iscoroutinefunction(handler):
            raise LocalProtocolError("in_thread=True has no effect on a coroutine function")
        if type(concurrency) is not int or concurrency < 1:
            raise LocalProtocolError(f"concurrency={concurrency!r} must be at least 1")
        self._requests: Topic | None
        self._replies: Topic | None
        self._requests, self._replies = (
            (None, None) if isinstance(service, str) else topics_of(service)
        )
        self.pattern = Pattern(service if isinstance(service, str) else service.name)
        self.handled = self.failed = self.expired = 0
        self.closed = False
        self._handler = handler
        self._is_coroutine = inspect.iscoroutinefunction(handler)
        self._withdraw = withdraw
        self._owner = LoopThread()
        self._now = now
        self._concurrency = concurrency
        loop = self._owner.loop
        self._shared = loop if isinstance(loop, SharedLoop) else None
        self._threads = (
            DaemonExecutor(concurrency, "orderwire-handler", self._shared) if in_thread else None
        )
        self._waiting: deque[ResponderJob] = deque()
        self._expiry: asyncio.TimerHandle | None = None
        self._running = 0
        self._starting = False
        self._tasks: set[asyncio.Future[Any]] = set()

    def close(self) -> None:
        """Stop accepting requests. Those already accepted are still answered."""
        if not self.closed:
            self._owner.check()
            self.closed = True
            self._withdraw()
            self._start_waiting()

    def answer(self, job: ResponderJob) -> None:
        """Internal: run the handler as soon as `concurrency` allows, unless the request expires."""
        self._waiting.append(job)
        self._start_waiting()
        if self._waiting and self._expiry is None:
            self._expiry = self._owner.loop.call_later(EXPIRY_PAUSE_S, self._expire_waiting)

    def cancel(self) -> None:
        """Internal: drop the waiting requests and cancel the running coroutines."""
        self._waiting.clear()
        if self._expiry is not None:
            self._expiry.cancel()
        for task in self._tasks - {asyncio.current_task()}:
            task.cancel()
        if self._threads is not None:
            self._threads.shutdown()

    def _expire_waiting(self) -> None:
        """Free the expired requests, even if no handler ever returns."""
        now, self._expiry = self._now(), None
        jobs, self._waiting = self._waiting, deque()
        for job in jobs:
            if now <= job.deadline_ns:
                self._waiting.append(job)
            else:
                self.expired += 1
                job.reply(CallKind.EXPIRED)
        if self._waiting:
            self._expiry = self._owner.loop.call_later(EXPIRY_PAUSE_S, self._expire_waiting)

    def _start_waiting(self) -> None:
        if self._starting:  # a plain handler has finished inside the loop below
            return
        self._starting = True
        try:
            while self._waiting and self._running < self._concurrency:
                job = self._waiting.popleft()
                self._running += 1
                if self._threads is None:
                    self._settle(job, self._run(job, (Exception, asyncio.CancelledError)))
                    continue
                try:
                    self._threads.post(partial(self._run_in_thread, job))
                except RuntimeError as error:  # no thread could be started
                    self._settle(job, error)
        finally:
            self._starting = False
        if self.closed and not self._running and self._threads is not None:
            self._threads.shutdown()

    def _run(self, job: ResponderJob, caught: tuple[type[BaseException], ...]) -> _Result:
        request = job.request
        try:
            if self._requests is not None and self._requests.decode is not None:
                request = replace(request, data=self._requests.decode(request.data))
            if not self._now() <= job.deadline_ns:
                return None
            result = self._handler(request)
            if type(result) is not bytes and inspect.isawaitable(result):
                return result
            return to_bytes(self._replies, result, "reply")
        except caught as error:
            return error

    def _run_in_thread(self, job: ResponderJob) -> None:
        settle = partial(self._settle, job, self._run(job, (BaseException,)))
        if self._shared is not None:
            self._shared.visit_or_post(settle)
        else:
            self._owner.post(settle)

    def _settle(self, job: ResponderJob, result: _Result) -> None:
        if isinstance(result, bytes):
            self.handled += 1
            job.reply(CallKind.REPLY, result)
        elif result is None:
            self.expired += 1
            job.reply(CallKind.EXPIRED)
        elif isinstance(result, BaseException):
            if not isinstance(result, asyncio.CancelledError):
                self.failed += 1
                about = job.request.topic, job.request.source
                _LOG.error("handler of %r failed on a request from %s", *about, exc_info=result)
            text = type(result).__name__
            with contextlib.suppress(Exception):  # its __str__ may fail too
                text += f": {result}"
            job.reply(CallKind.ERROR, text[:ERROR_CHARACTERS_MAX].encode(errors="replace"))
        else:
            task = asyncio.ensure_future(self._await(job, result), loop=self._owner.loop)
            self._tasks.add(task)
            task.add_done_callback(partial(self._awaited, job, result))
            return
        self._running -= 1
        if self._waiting or self.closed:
            self._start_waiting()

    async def _await(self, job: ResponderJob, result: Awaitable[Any]) -> bytes | None:
        # A coroutine function's body begins only now, perhaps after others have blocked the loop.
        if self._is_coroutine and not self._now() <= job.deadline_ns:
            return None
        return to_bytes(self._replies, await result, "reply")

    def _awaited(
        self, job: ResponderJob, result: Awaitable[Any], task: asyncio.Future[Any]
    ) -> None:
        self._tasks.discard(task)
        if inspect.iscoroutine(result):
            result.close()  # it may never have begun
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        self._settle(job, task.result() if error is None else error)
