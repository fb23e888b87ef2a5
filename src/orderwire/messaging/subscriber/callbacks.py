"""Runs a reader's callback and `on_error`: on the event loop, in a task or in a thread."""

import asyncio
import contextlib
import inspect
import logging
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from threading import Thread
from typing import Any

from orderwire.base import NS_PER_S, ClosedError, Instant, ReaderStoppedError
from orderwire.base.patterns import Pattern
from orderwire.messaging.bursts.queue import ReaderBase
from orderwire.messaging.samples import Sample

_LOG = logging.getLogger("orderwire.messaging.reader")

TURN_S = 0.005
"""A consumer yields to the event loop after this long, so that the protocols keep running.

A limit on the number of samples would not work, because a flood can exceed it in every iteration.
"""
FULL_TURN_S = 0.05
"""The same while the queue is more than half full. New input waits in the kernel meanwhile."""

Callback = Callable[[Sample], None] | Callable[[Sample], Awaitable[None]]
ErrorHandler = Callable[[Exception, Sample], Awaitable[None] | None]
_Pending = Coroutine[Any, Any, None]


def placeholder(topic: str, now: int) -> Sample:
    """Return the sample that accompanies an error which concerns no received sample."""
    at = Instant(now)
    return Sample(topic, data=b"", source="", number=-1, stamp=at, arrived=at, delivered=at)


class CallbackRunner(ReaderBase):
    """The part of `Reader` that calls the application."""

    pattern: Pattern

    def _set_callbacks(
        self, callback: Callback | None, on_error: ErrorHandler | None, in_thread: bool
    ) -> None:
        self._callback = callback
        self._on_error = on_error
        self._in_thread = in_thread
        self._awaits = callback is not None and _is_coroutine_function(callback)
        self._loop = asyncio.get_running_loop()
        self._abandoned = False
        self._pumping = False
        self._task: asyncio.Task[None] | None = None
        self._thread: Thread | None = None
        self._reported_stop: ReaderStoppedError | None = None
        """The last one that was passed to `on_error`."""
        self._unhandled_stop: ReaderStoppedError | None = None
        """The last one that `on_error` did not skip."""

    def abandon(self) -> None:
        """Stop the callback and discard queued samples."""
        raise NotImplementedError

    def _pump(self) -> None:
        """Run the callback on queued samples, in a task if it has to await."""
        if self._awaits:
            self._start_task(self._pump_awaiting())
        else:
            pending = None
            try:
                pending = self._call_for_time_slice()
            finally:
                if pending is None:
                    self._pumped()
                else:
                    self._start_task(self._pump_awaiting(pending))

    def _start_task(self, work: _Pending) -> None:
        self._task = self._loop.create_task(work)
        self._task.add_done_callback(lambda _: self._pumped())

    def _call_for_time_slice(self) -> _Pending | None:
        """Call the callback for one time slice, or until it leaves something to await."""
        until = self._clock.monotonic_ns() + int(self._time_slice_s() * NS_PER_S)
        return self._call_until_pending(until)

    def _call_until_pending(self, until: int) -> _Pending | None:
        callback: Any = self._callback
        pending = None
        while pending is None:
            if call := self._call_all(callback, until, self._in_thread):
                sample, result, error = call
                pending = (
                    self._finish(result, sample) if error is None else self._failed(error, sample)
                )
            elif failure := self._next_failure():
                pending = self._call_on_error(*failure)
            else:
                break
        return pending

    def _time_slice_s(self) -> float:
        """Return how long the consumer may run before it yields to the event loop."""
        return FULL_TURN_S if self.crowded else TURN_S

    def _start_thread(self) -> None:
        self._thread = Thread(target=self._serve, name="orderwire-reader", daemon=True)
        try:
            self._thread.start()
        except RuntimeError as error:  # the interpreter is exiting, or is out of threads
            if not self._abandoned:
                _LOG.warning("reader of %r is dropping samples: %s", self.pattern.text, error)
            self._thread = None
            self.abandon()

    def _serve(self) -> None:
        """Call the callback in this thread until the reader is closed and its queue is empty."""
        while True:
            closed = self.closed
            self._pumping = True
            while (pending := self._call_until_pending(1 << 62)) is not None:
                with contextlib.suppress(ClosedError):
                    self._owner.run(partial(asyncio.ensure_future, pending))
            self._pumping = False
            if closed:
                self._owner.post(self._served)
                return
            self._sleep(None)

    def _served(self) -> None:
        self._thread = None
        if self._has_work():  # `skip` was called meanwhile
            self._notify()
        self._notify_idle()

    async def _pump_awaiting(self, pending: _Pending | None = None) -> None:
        if pending is not None:
            await pending
        turn_ends = self._loop.time() + self._time_slice_s()
        while True:
            if (sample := self._next()) is not None:
                pending = self._call(sample)
            elif failure := self._next_failure():
                pending = self._call_on_error(*failure)
            else:
                return
            if pending is not None:
                await pending
            if self._loop.time() > turn_ends:
                await asyncio.sleep(0)
                turn_ends = self._loop.time() + self._time_slice_s()

    def _call(self, sample: Sample) -> _Pending | None:
        """Call the callback; return what must be awaited before the next sample."""
        callback: Any = self._callback
        try:
            result = callback(sample)
        except BaseException as error:
            return self._failed(error, sample)
        return self._finish(result, sample) if self._awaits or inspect.iscoroutine(result) else None

    async def _finish(self, result: _Pending, sample: Sample) -> None:
        try:
            await result
        except GeneratorExit:
            raise
        except BaseException as error:
            cancelled = isinstance(error, asyncio.CancelledError)
            if cancelled and self._abandoned:
                raise
            if (pending := self._failed(error, sample)) is not None:
                await pending
            if cancelled and self._task is not None and self._task.cancelling():
                raise

    def _failed(self, error: BaseException, sample: Sample) -> _Pending | None:
        """Count and report a failed callback; return what an async `on_error` leaves to await."""
        self._count_failure()
        if self._stops_at_failure:
            self._stop_at(sample, "callback", error)
            if self._ends_program(error):
                raise error
            return None
        if self._on_error is None or self._ends_program(error):
            self._log_failure("callback", error, sample)
            return None
        return self._call_on_error(error, sample)

    def _next_failure(self) -> tuple[BaseException, Sample] | None:
        """Return the next arguments of `on_error`. Log a stop that it has not skipped."""
        stop = self._stop
        if stop is not None and stop is not self._unhandled_stop:
            if self._on_error is not None and stop is not self._reported_stop:
                self._reported_stop = stop
                return stop if stop.__cause__ is None else stop.__cause__, stop.sample
            _LOG.error("%s", stop, exc_info=stop.__cause__)
            self._unhandled_stop = stop
        if self._errors and (stop is not None or not self._queue):
            return self._errors.popleft(), placeholder(self.pattern.text, self._clock.now())
        return None

    def _raise_unhandled_stop(self) -> None:
        """End a wait for a callback that has stopped."""
        if (stop := self._stop) is not None and stop is self._unhandled_stop:
            raise stop.with_traceback(None)

    def _call_on_error(self, error: BaseException, sample: Sample) -> _Pending | None:
        assert self._on_error is not None
        if not isinstance(error, Exception):
            cause = error
            error = RuntimeError(f"the callback raised {error!r}")
            error.__cause__ = cause
        try:
            result = self._on_error(error, sample)
        except BaseException as failure:
            self._log_failure("on_error", failure, sample)
            return None
        return self._finish_on_error(result, sample) if inspect.iscoroutine(result) else None

    def _count_failure(self) -> None:
        self.counters.failed += 1

    async def _finish_on_error(self, result: _Pending, sample: Sample) -> None:
        try:
            await result
        except Exception as failure:
            self._log_failure("on_error", failure, sample)

    def _ends_program(self, error: BaseException) -> bool:
        return isinstance(error, SystemExit | KeyboardInterrupt) and not self._in_thread

    def _log_failure(self, what: str, error: BaseException, sample: Sample) -> None:
        if self._ends_program(error):
            raise error
        _LOG.error(
            "%s of the reader of %r failed on %s/%d: %r",
            what,
            self.pattern.text,
            sample.source,
            sample.number,
            error,
            exc_info=error,
        )

    def _has_work(self) -> bool:
        if (stop := self._stop) is not None:
            return bool(self._errors) or stop is not self._unhandled_stop
        return bool(self._errors or self._queue)

    def _pumped(self) -> None:
        if self._has_work():  # samples remain, or have arrived meanwhile
            self._loop.call_soon(self._pump)
            return
        self._pumping = False
        self._notify_idle()


def _is_coroutine_function(callback: Callback) -> bool:
    return inspect.iscoroutinefunction(callback) or inspect.iscoroutinefunction(
        getattr(callback, "__call__", None)  # noqa: B004 - an object whose __call__ awaits
    )
