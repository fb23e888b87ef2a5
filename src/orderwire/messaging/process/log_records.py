"""Keeps logging handlers and filters off the event loop of a blocking participant.

A handler runs under its own lock and may publish, so the loop must not wait for it. Any logger can
be called there: this library's, asyncio's, or the application's in a finalizer. `logging` has no
hook that precedes the filters of every logger, so `Logger.handle` is wrapped. So is
`Logger.isEnabledFor`, which may take the lock that `dictConfig` holds while it creates a handler.

The loop of an asyncio participant belongs to the application, so handlers do run there. But this
library logs in the middle of protocol steps, so a write that such a handler makes is queued.
"""

import asyncio
import contextlib
import contextvars
import functools
import logging
import threading
from collections.abc import Callable
from typing import Any

from orderwire.messaging.process.dispatcher import Dispatcher

DEPTH_MAX = 2
"""A handler that publishes may cause a record, whose handling may cause another. The record after
that goes to `logging.lastResort`, which ends the recursion."""


class _Handling(threading.local):
    depth = 0
    interrupted: asyncio.AbstractEventLoop | None = None
    """The loop whose step this thread has left to handle one of the library's records."""


_handling = _Handling()
_BEFORE_HANDLERS: dict[Callable[[], None], asyncio.AbstractEventLoop] = {}


def call_before_handlers(function: Callable[[], None]) -> Callable[[], object]:
    """Call a function whenever `is_mid_step` becomes true here. The result undoes this."""
    divert_records()
    _BEFORE_HANDLERS[function] = asyncio.get_running_loop()
    return functools.partial(_BEFORE_HANDLERS.pop, function)


def is_mid_step(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether the caller is a logging handler that has interrupted a step of the library."""
    return _handling.interrupted is loop


@functools.cache
def divert_records() -> None:
    """From now on, pass records that are logged on a shared loop to its `log_dispatcher`."""
    handle_here, is_enabled_here = logging.Logger.handle, logging.Logger.isEnabledFor

    def handle_later(logger: logging.Logger, record: logging.LogRecord, depth: int) -> None:
        _handling.depth = depth + 1
        if depth > DEPTH_MAX:
            _print(record)
            return
        try:
            handle_here(logger, record)
        except BaseException:
            _print(record)  # the handlers after the failed one have not seen it
            raise

    @functools.wraps(handle_here)
    def handle(self: logging.Logger, record: logging.LogRecord) -> None:
        if (dispatcher := _dispatcher()) is not None:
            _freeze(record)
            context = contextvars.copy_context()
            dispatcher.submit(context.run, handle_later, self, record, _handling.depth)
        elif self.name.startswith("orderwire.") and (loop := asyncio._get_running_loop()):
            outer, _handling.interrupted = _handling.interrupted, loop
            try:
                for function, its_loop in _BEFORE_HANDLERS.copy().items():
                    if its_loop is loop:
                        function()
                handle_here(self, record)
            finally:
                _handling.interrupted = outer
        else:
            handle_here(self, record)

    @functools.wraps(is_enabled_here)
    def is_enabled(self: Any, level: int) -> Any:
        try:
            return not self.disabled and self._cache[level]  # as fast as the original
        except (KeyError, AttributeError):
            if _dispatcher() is None:
                return is_enabled_here(self, level)
            return level > self.manager.disable and level >= self.getEffectiveLevel()

    logging.Logger.handle = handle  # type: ignore[method-assign]
    logging.Logger.isEnabledFor = is_enabled  # type: ignore[method-assign]


def _dispatcher() -> Dispatcher | None:
    return getattr(asyncio._get_running_loop(), "log_dispatcher", None)


def _freeze(record: logging.LogRecord) -> None:
    """Format the message now if an argument is a container, which may change."""
    arguments = record.args if isinstance(record.args, tuple) else (record.args,)
    if any(isinstance(each, list | dict | set | bytearray) for each in arguments):
        with contextlib.suppress(Exception):  # the handler will report it
            record.msg, record.args = record.getMessage(), ()


def _print(record: logging.LogRecord) -> None:
    if logging.lastResort is not None:
        logging.lastResort.handle(record)
