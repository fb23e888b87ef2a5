"""Flushes the participants that are still open when their process ends, and handles forks.

`multiprocessing` workers need more than `atexit`: forked ones skip it, and leaving `with Pool()`
stops them with SIGTERM.
"""

import asyncio
import atexit
import ctypes
import logging
import os
import signal
import threading
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

from orderwire.base import OrderwireError
from orderwire.base.imported import imported
from orderwire.messaging.process.dispatcher import wait_for_dispatchers
from orderwire.messaging.process.threads import wait_for_calls

_LOG = logging.getLogger(__name__)

CALLS_S = 2.0
"""How long the exit waits for blocking callbacks and handlers that are running."""
FLUSH_MAX_S = 20.0
"""Bounds the flush at exit even if an event loop is blocked."""


class Unclosed(NamedTuple):
    """An open participant."""

    name: str
    loop: asyncio.AbstractEventLoop
    flush: Callable[[], Awaitable[None]]
    """Waits for a bounded time, and raises if messages may be lost."""
    has_written: Callable[[], bool]


_OPEN: dict[Unclosed, None] = {}
_exiting = threading.Lock()
_hooked = False


def flush_at_exit(participant: Unclosed) -> Callable[[], object]:
    """Flush a participant at exit, unless the returned function is called before."""
    global _hooked
    _OPEN[participant] = None
    if not _hooked:
        _hooked = True
        atexit.register(_flush_all)
        if _is_worker():
            from multiprocessing.util import Finalize

            Finalize(None, _worker_ending, exitpriority=0)
    return partial(_OPEN.pop, participant, None)


def flush_on_terminate() -> None:
    """In a `multiprocessing` worker's main thread, flush on SIGTERM unless it has a handler."""
    if (
        _is_worker()
        and threading.current_thread() is threading.main_thread()
        and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    ):
        signal.signal(signal.SIGTERM, _terminated)


def _is_worker() -> bool:
    parent_process = imported("multiprocessing", "parent_process")
    return parent_process is not None and parent_process() is not None


def _worker_ending() -> None:
    if threading.main_thread().is_alive():  # other threads are not joined yet, and may still write
        threading.Thread(target=_flush_after_threads, name="orderwire-exit", daemon=False).start()


def _flush_after_threads() -> None:
    me = threading.current_thread()
    while others := [t for t in threading.enumerate() if t is not me and _delays_exit(t)]:
        others[0].join()
    _flush_all()


def _delays_exit(thread: threading.Thread) -> bool:
    return not thread.daemon and thread.is_alive()


def _terminated(number: int, _: object) -> None:
    if not _exiting.locked():
        _flush_all(calls_s=0)
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)


def _flush_all(calls_s: float = CALLS_S) -> None:
    with _exiting:
        if calls_s and (running := wait_for_calls(calls_s)):
            _LOG.warning("exiting while %d callbacks or handlers are still running", running)
        wait_for_dispatchers(CALLS_S)  # their handlers may publish
        for participant in list(_OPEN):
            _OPEN.pop(participant, None)
            try:
                _flush(participant)
            except (OrderwireError, TimeoutError, RuntimeError) as error:
                if participant.has_written():
                    _LOG.error(
                        "%s was not closed, and its last messages may be lost at exit: %s. Call "
                        "close() or use `with`",
                        participant.name,
                        str(error) or "they were not acknowledged in time",
                    )
        wait_for_dispatchers(CALLS_S, last=True)


def _flush(participant: Unclosed) -> None:
    async def flush() -> None:
        await participant.flush()

    loop = participant.loop
    if loop.is_closed() or asyncio._get_running_loop() is loop:
        raise RuntimeError("its event loop has stopped")
    if loop.is_running():
        asyncio.run_coroutine_threadsafe(flush(), loop).result(FLUSH_MAX_S)
    else:
        loop.run_until_complete(flush())


def _after_fork() -> None:
    global _exiting, _hooked
    for participant in _OPEN:
        # Never finalise it here: a Kafka client would wait for threads that only the parent has.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(participant))
    _OPEN.clear()
    _exiting = threading.Lock()
    _hooked = False
    atexit.unregister(_flush_all)
    if signal.getsignal(signal.SIGTERM) is _terminated:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


os.register_at_fork(after_in_child=_after_fork)
