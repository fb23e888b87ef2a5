"""Postpones Python signal handlers while the main thread is inside the library."""

import ctypes
import importlib
import os
import signal
import threading
from collections.abc import Callable
from typing import Any, TypeVar

from orderwire._compiled import why_interpreted

T = TypeVar("T")

_COMPILED = why_interpreted() is None
_signal = importlib.import_module("_signal")  # the functions of `signal` take ten times as long
_get_handler, _set_handler = _signal.getsignal, _signal.signal
_sigaction = ctypes.PyDLL(None).sigaction
_ACTION_BYTES = 256
"""More than any `struct sigaction`."""
_SIGNALS = tuple(map(int, signal.valid_signals()))
_main_thread = threading.main_thread().ident
_get_ident = threading.get_ident


def _after_fork() -> None:
    global _main_thread
    _main_thread = threading.get_ident()


os.register_at_fork(after_in_child=_after_fork)


def _get_action(number: int) -> Any:
    """Return a signal's C handler. Libraries such as rclpy install theirs in front of Python's."""
    if _COMPILED:
        return c_get_action(number)  # type: ignore[name-defined]  # noqa: F821 - in the .pxd
    action = ctypes.create_string_buffer(_ACTION_BYTES)
    _sigaction(number, None, action)
    return action


def _set_action(number: int, action: Any) -> None:
    if _COMPILED:
        c_set_action(number, action)  # type: ignore[name-defined]  # noqa: F821 - in the .pxd
    else:
        _sigaction(number, action, None)


class _StandIn:
    """Replaces the application's handlers during one call.

    A handler that is not replaced yet, or already restored, may raise between any two instructions.
    `restore` can therefore be repeated, and a stand-in that is left behind removes itself.
    """

    def __init__(self) -> None:
        self.active = True
        self._handlers: dict[int, tuple[Any, object]] = {}
        self._caught: list[tuple[int, object]] = []

    def __call__(self, number: int, frame: object) -> None:
        self._caught.append((number, frame))
        if not self.active:
            self.restore()

    def install(self) -> None:
        for number in _SIGNALS:
            handler = _get_handler(number)
            if callable(handler):
                self._handlers[number] = handler, _get_action(number)
                _set_handler(number, self)

    def restore(self) -> None:
        """Put the application's handlers back, then call those whose signals have arrived."""
        for number, (handler, action) in self._handlers.items():
            if _get_handler(number) is self:
                try:
                    _set_handler(number, handler)
                finally:
                    _set_action(number, action)
        while self._caught:
            number, frame = self._caught.pop(0)
            try:
                self._handlers[number][0](number, frame)
            except BaseException:
                self.restore()
                raise


def handles_signals() -> bool:
    """Whether this is the main thread, the only one that runs signal handlers."""
    return _get_ident() == _main_thread


def without_signals(function: Callable[..., T], *arguments: object) -> T:
    """Call a function, and only then the handlers of the signals that arrive meanwhile."""
    if not handles_signals():
        return function(*arguments)
    stand_in = _StandIn()
    try:
        stand_in.install()
        return function(*arguments)
    finally:
        stand_in.active = False
        try:
            stand_in.restore()
        except BaseException:
            stand_in.restore()
            raise
