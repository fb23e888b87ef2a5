"""Runs application code for an event loop that must never wait for it."""

import logging
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable
from queue import SimpleQueue

_LOG = logging.getLogger(__name__)

CALLS_MAX = 65_536
"""Calls that wait for a slow handler. Further ones are dropped, and their number is logged."""
POLL_S = 0.001

_RUNNING: set["Dispatcher"] = set()
os.register_at_fork(after_in_child=_RUNNING.clear)


class Dispatcher:
    """A daemon thread that makes calls in order.

    No method takes a lock, so signal handlers and finalizers may interrupt and reenter them.
    """

    def __init__(self, name: str, what: str) -> None:
        """`what` names the calls in the plural."""
        self._what = what
        self._calls: SimpleQueue[Callable[[], object] | None] = SimpleQueue()
        self._dropped = self._reported = self._finished = 0
        self.submitted = 0
        self._unfinished: list[None] = []
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()
        _RUNNING.add(self)

    def submit(self, function: Callable[..., object], *arguments: object) -> None:
        """Queue a call."""
        if len(self._unfinished) >= CALLS_MAX:
            self._dropped += 1
        else:
            self.submitted += 1
            self._unfinished.append(None)
            self._calls.put(lambda: function(*arguments))

    def wait(self, timeout_s: float | None) -> bool:
        """Wait for the calls that are queued now; return whether they have been made."""
        if not self._unfinished or threading.get_ident() == self._thread.ident:
            return True
        target, began = self._finished + len(self._unfinished), time.monotonic()
        while self._finished < target and self._unfinished:
            if timeout_s is not None and time.monotonic() - began >= timeout_s:
                return False
            time.sleep(POLL_S)
        return True

    def close(self) -> None:
        """End the thread after the queued calls."""
        self._calls.put(None)

    def _run(self) -> None:
        while (call := self._calls.get()) is not None:
            _guarded(call)
            del call
            if self._dropped > self._reported and len(self._unfinished) < CALLS_MAX // 2:
                _guarded(self._report_drops)
            self._finished += 1
            self._unfinished.pop()
        _RUNNING.discard(self)

    def _report_drops(self) -> None:
        count = self._dropped - self._reported
        self._reported += count
        _LOG.error("dropped %d %s, because their handler is too slow", count, self._what)


def _guarded(call: Callable[[], object]) -> None:
    try:
        call()
    except BaseException:  # logging may be what has failed
        traceback.print_exc()


def wait_for_dispatchers(timeout_s: float, *, last: bool = False) -> None:
    """Wait for each dispatcher's queued calls. The `last` wait of a process reports the rest."""
    for dispatcher in _RUNNING.copy():
        if not dispatcher.wait(timeout_s) and last:
            lost = len(dispatcher._unfinished) + dispatcher._dropped - dispatcher._reported
            sys.stderr.write(f"orderwire: exiting with {lost} unhandled {dispatcher._what}\n")
