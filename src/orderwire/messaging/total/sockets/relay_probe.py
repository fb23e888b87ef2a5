"""Tests the path to another voter's relay. Heartbeats cannot, as they may pass through a tunnel."""

import asyncio
import contextlib
from collections.abc import Callable

from orderwire.base import RemoteProtocolError
from orderwire.messaging.total.sockets.admission import PING
from orderwire.messaging.transport.connections import HELLO_WAIT_S
from orderwire.messaging.transport.stream import PeerStream, StreamKind
from orderwire.net.addresses import source_for
from orderwire.net.connecting import connect
from orderwire.net.datagram import Address
from orderwire.net.security.tls_layer import TlsLayer
from orderwire.net.tls import Credentials

PING_S = 0.2
REDIAL_S = 2.0
"""A firewall may block only new connections. They overlap, because a lost SYN costs a second."""


class RelayProbe:
    """Calls `on_response` for each ping that a relay returns, until `task` is cancelled."""

    def __init__(
        self,
        relay: Address,
        host: str,
        credentials: Credentials | None,
        on_response: Callable[[], None],
    ) -> None:
        self.relay = relay
        self._host = host
        self._credentials = credentials
        self._on_response = on_response
        self._streams: set[PeerStream] = set()
        self.task = asyncio.get_running_loop().create_task(self._run())

    async def _run(self) -> None:
        async with asyncio.TaskGroup() as connections:
            while True:
                await asyncio.wait([connections.create_task(self._ping())], timeout=REDIAL_S)
                await asyncio.sleep(PING_S)

    async def _ping(self) -> None:
        stream = PeerStream(self)
        credentials = self._credentials
        protocol = stream if credentials is None else TlsLayer(stream, credentials, server=False)
        self._streams.add(stream)
        with contextlib.suppress(OSError, RemoteProtocolError), contextlib.closing(stream):
            async with asyncio.timeout(HELLO_WAIT_S):  # after which the relay closes it anyway
                source = source_for(self._host, self.relay[0])
                await connect(lambda: protocol, *self.relay, local_addr=source)
                while stream in self._streams:
                    await asyncio.sleep(PING_S)
                    stream.send(StreamKind.JOIN, PING)
        self._streams.discard(stream)

    def stream_opened(self, stream: PeerStream) -> None:
        """See `StreamOwner`."""
        stream.send(StreamKind.JOIN, PING)

    def stream_frame(self, stream: PeerStream, kind: int, content: memoryview) -> None:
        """See `StreamOwner`."""
        if kind == StreamKind.JOIN and content == PING:
            self._on_response()

    def stream_batch(self, stream: PeerStream) -> None:
        """See `StreamOwner`."""

    def stream_closed(self, stream: PeerStream, error: Exception | None) -> None:
        """See `StreamOwner`."""
        self._streams.discard(stream)
