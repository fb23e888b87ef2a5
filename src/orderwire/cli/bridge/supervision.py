"""Ends a bridge that hangs: through systemd's watchdog, and at a deadline after SIGTERM.

A hung process may never run Python code again, so another process keeps the deadline. The
interpreter's C signal handler notifies it through the wakeup descriptor, which needs no GIL.
"""

import asyncio
import contextlib
import logging
import os
import signal
import sys
from collections.abc import Callable, Coroutine
from types import FrameType
from typing import Any

from orderwire.cli.bridge import stop_guard
from orderwire.cli.shell.running import run_until_stopped
from orderwire.net.monitoring.systemd import feed_watchdog

_LOG = logging.getLogger(__name__)

STOP_MAX_S = 60.0
"""The timeouts of an orderly stop add up to about 30 s, and the rest is for a slow disk. By
default, systemd kills a service after 90 s."""


def run_supervised(work: Callable[[asyncio.Event], Coroutine[Any, Any, int]]) -> None:
    """Like `run_until_stopped`, but the process ends at most `STOP_MAX_S` after the signal."""
    try:
        guard = _StopGuard()
    except OSError as error:
        _LOG.warning("cannot start the process that ends a hung bridge after SIGTERM: %s", error)
        guard = None

    async def supervised(stop: asyncio.Event) -> int:
        if guard is not None:
            guard.attach()
        feeding = asyncio.create_task(feed_watchdog())
        try:
            return await work(stop)
        finally:
            feeding.cancel()

    try:
        run_until_stopped(supervised)
    finally:
        # After a signal the guard stays, because the interpreter's exit can hang too. Without one,
        # SIGTERM now has its default action again.
        if guard is not None and not guard.has_signal:
            guard.close()


class _StopGuard:
    """The child process that runs `stop_guard`."""

    def __init__(self) -> None:
        """Spawn the process. Raises OSError."""
        self.has_signal = False
        command = sys.executable, "-IS", stop_guard.__file__, str(os.getpid()), str(STOP_MAX_S)
        source, self._pipe = os.pipe()
        os.set_blocking(self._pipe, False)
        try:
            self._pid = os.posix_spawn(
                sys.executable,
                command,
                os.environ,
                file_actions=[(os.POSIX_SPAWN_DUP2, source, 0)],
                setsigmask=stop_guard.STOP_SIGNALS,  # they may be sent to the whole process group
            )
        except OSError:
            os.close(self._pipe)
            raise
        finally:
            os.close(source)

    def attach(self) -> None:
        """Receive the signals before the event loop, until the loop removes its handlers."""
        loop_descriptor = signal.set_wakeup_fd(self._pipe)

        def pass_to_loop(number: int, _: FrameType | None) -> None:
            self.has_signal = True
            with contextlib.suppress(OSError):
                os.write(loop_descriptor, bytes([number]))

        for number in stop_guard.STOP_SIGNALS:
            signal.signal(number, pass_to_loop)
            signal.siginterrupt(number, False)  # as asyncio does

    def close(self) -> None:
        os.close(self._pipe)
        with contextlib.suppress(ChildProcessError):  # SIGCHLD may be ignored
            os.waitpid(self._pid, 0)
