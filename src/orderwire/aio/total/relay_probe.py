"""Tests the path to another voter's relay. Heartbeats cannot, as they may pass through a tunnel."""

import asyncio
import contextlib
from collections.abc import Callable

from orderwire.aio.net.addresses import source_for
from orderwire.aio.net.connecting import connect
from orderwire.aio.net.datagram import Address
from orderwire.aio.net.tls import Credentials
from orderwire.aio.pubsub.connections import HELLO_WAIT_S
from orderwire.aio.pubsub.stream import FrameKind, Stream
from orderwire.aio.security.tls_layer import TlsLayer
from orderwire.aio.total.admission import PING
from orderwire.kernel import RemoteProtocolError

PING_S = 0.2
CONNECTION_S = HELLO_WAIT_S - 1
"""The relay would close the connection later, because it belongs to no member."""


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
        self._stream: Stream | None = None
        self.task = asyncio.get_running_loop().create_task(self._run())

    async def _run(self) -> None:
        while True:
            try:
                async with asyncio.timeout(CONNECTION_S):
                    await self._ping()
            except TimeoutError:
                continue
            except (OSError, RemoteProtocolError):
                pass
            await asyncio.sleep(PING_S)

    async def _ping(self) -> None:
        stream = self._stream = Stream(self)
        credentials = self._credentials
        protocol = stream if credentials is None else TlsLayer(stream, credentials, server=False)
        with contextlib.closing(stream):
            source = source_for(self._host, self.relay[0])
            await connect(lambda: protocol, *self.relay, local_addr=source)
            while self._stream is stream:
                await asyncio.sleep(PING_S)
                stream.send(FrameKind.JOIN, PING)

    def stream_opened(self, stream: Stream) -> None:
        """See `StreamOwner`."""
        stream.send(FrameKind.JOIN, PING)

    def stream_frame(self, stream: Stream, kind: int, content: memoryview) -> None:
        """See `StreamOwner`."""
        if kind == FrameKind.JOIN and content == PING:
            self._on_response()

    def stream_batch(self, stream: Stream) -> None:
        """See `StreamOwner`."""

    def stream_closed(self, stream: Stream, error: Exception | None) -> None:
        """See `StreamOwner`."""
        if stream is self._stream:
            self._stream = None
