"""Request a participant's statistics at its data address, without becoming one of its peers."""

import asyncio
from contextlib import closing

from orderwire.aio.net.datagram import Address
from orderwire.aio.net.identity import Identity
from orderwire.aio.net.tls import Credentials
from orderwire.aio.pubsub.stream import FrameKind, Stream
from orderwire.aio.security.tls_layer import TlsLayer
from orderwire.kernel import RemoteProtocolError


class _Query:
    def __init__(self) -> None:
        self.response: asyncio.Future[tuple[bytes, Identity | None] | Exception] = (
            asyncio.get_running_loop().create_future()
        )

    def stream_opened(self, stream: Stream) -> None:
        stream.send(FrameKind.STATISTICS)

    def stream_frame(self, stream: Stream, kind: int, content: memoryview) -> None:
        if kind != FrameKind.STATISTICS:
            raise RemoteProtocolError(f"response of kind {kind}, expected STATISTICS")
        if not self.response.done():
            self.response.set_result((bytes(content), stream.identity))

    def stream_batch(self, stream: Stream) -> None:
        pass

    def stream_closed(self, stream: Stream, error: Exception | None) -> None:
        if not self.response.done():
            closed = "it closed the connection; it may be stopping, or run an older release"
            self.response.set_result(error or ConnectionError(closed))


async def query(address: Address, credentials: Credentials | None) -> tuple[bytes, Identity | None]:
    """Return the response, and with TLS its sender. Raises OSError, RemoteProtocolError."""
    owner = _Query()
    stream = Stream(owner)
    protocol = stream if credentials is None else TlsLayer(stream, credentials, server=False)
    transport, _ = await asyncio.get_running_loop().create_connection(lambda: protocol, *address)
    with closing(transport):
        response = await owner.response
    if isinstance(response, Exception):
        raise response
    return response
