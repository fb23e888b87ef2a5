"""The accept loop of listeners that count a connection before its TLS handshake is complete."""

import asyncio
import errno
import logging
import socket
import ssl
from collections.abc import Awaitable, Callable
from typing import Any

from orderwire.net.connecting import attach_accepted
from orderwire.net.fork import close_on_fork

_LOG = logging.getLogger(__name__)
_ACCEPTS_MAX = 64
"""Connections accepted per event-loop iteration."""
_PAUSE_S = 0.1
_EXHAUSTED = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})


class Acceptor:
    """Passes each new socket and its host to `admit`, which closes it or calls `connect`.

    `ready(count)` may end a round of accepts after `count` of them; others wait in the backlog.
    """

    def __init__(
        self,
        admit: Callable[[socket.socket, str], None],
        context: ssl.SSLContext | None,
        handshake_s: float,
        ready: Callable[[int], bool] = lambda count: True,
    ) -> None:
        self.tasks: set[asyncio.Task[None]] = set()
        """Handshakes in progress."""
        self.listening: socket.socket | None = None
        """The non-blocking listening socket. Set it before `start`."""
        self._admit = admit
        self._ready = ready
        self._context = context
        self._handshake_s = None if context is None else handshake_s
        self._loop = asyncio.get_running_loop()
        self._exhausted = False

    def start(self) -> None:
        """Start or resume accepting."""
        if self.listening is not None:
            self._loop.add_reader(self.listening.fileno(), self._accept)

    def pause(self, seconds: float) -> None:
        """Leave new connections in the backlog for this time."""
        assert self.listening is not None
        self._loop.remove_reader(self.listening.fileno())
        self._loop.call_later(seconds, self.start)

    def connect(
        self,
        accepted: socket.socket,
        make: Callable[[], Any],
        screen: Callable[[socket.socket], Awaitable[bool]] | None = None,
    ) -> asyncio.Task[None]:
        """Run the handshake, if any, and attach the protocol. The task may fail with OSError.

        `screen` sees the socket first, and returns whether it has dealt with it.
        """

        async def handshake() -> None:
            if screen is not None and await screen(accepted):
                return
            await attach_accepted(
                make, accepted, ssl=self._context, ssl_handshake_timeout=self._handshake_s
            )

        accepted.setblocking(False)
        task = self._loop.create_task(handshake())
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        return task

    def close(self) -> None:
        """Close the listening socket and cancel the handshakes."""
        if self.listening is not None:
            self._loop.remove_reader(self.listening.fileno())
            self.listening.close()
            self.listening = None
        for task in self.tasks:
            task.cancel()

    async def wait_closed(self) -> None:
        """Wait until no handshake is left."""
        await asyncio.gather(*self.tasks, return_exceptions=True)

    def _accept(self) -> None:
        for count in range(_ACCEPTS_MAX):
            if self.listening is None or not self._ready(count):
                return
            try:
                accepted, name = self.listening.accept()
            except (BlockingIOError, InterruptedError):
                return
            except OSError as error:
                if error.errno not in _EXHAUSTED:
                    continue  # the client has already disconnected
                if not self._exhausted:
                    _LOG.warning("cannot accept connections: %s", error)
                self._exhausted = True
                self.pause(_PAUSE_S)
                return
            self._exhausted = False
            close_on_fork(accepted)
            self._admit(accepted, str(name[0]))
