"""A TLS listener that counts each connection as soon as it is accepted.

asyncio's server reports a connection only after its handshake, so limits would miss it until then.
"""

import asyncio
import socket
import ssl
from asyncio import BufferedProtocol
from collections import Counter
from collections.abc import Callable
from functools import partial

from orderwire.net.acceptor import Acceptor


class TlsListener(Acceptor):
    """A listening socket. `handshakes` counts those in progress, by remote host."""

    def __init__(
        self,
        context: ssl.SSLContext,
        make: Callable[[], BufferedProtocol],
        *,
        may_enter: Callable[[str], bool],
        handshake_s: float,
    ) -> None:
        """`may_enter(host)` decides whether to accept a connection, and logs a refusal itself."""
        super().__init__(self._take, context, handshake_s)
        self.handshakes: Counter[str] = Counter()
        self._make = make
        self._may_enter = may_enter
        self.address = ("", 0)

    async def bind(self, host: str, port: int, backlog: int) -> None:
        """Bind and listen. Accepting begins with `start`. Raises OSError."""
        found = await self._loop.getaddrinfo(
            host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
        family, kind, protocol, _, name = found[0]
        listening = socket.socket(family, kind, protocol)
        try:
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            listening.bind(name)
            listening.listen(backlog)
            listening.setblocking(False)
        except OSError:
            listening.close()
            raise
        self.listening = listening
        bound = listening.getsockname()
        self.address = (str(bound[0]), int(bound[1]))

    def _take(self, accepted: socket.socket, host: str) -> None:
        if not self._may_enter(host):
            accepted.close()
            return
        self.handshakes[host] += 1
        self.connect(accepted, self._make).add_done_callback(
            partial(self._on_handshake_done, host, accepted)
        )

    def _on_handshake_done(
        self, host: str, accepted: socket.socket, task: "asyncio.Task[None]"
    ) -> None:
        self.handshakes[host] -= 1
        if not self.handshakes[host]:
            del self.handshakes[host]
        if task.cancelled() or task.exception() is not None:  # the handshake did not complete
            accepted.close()
