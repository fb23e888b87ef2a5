"""One request to a data address, such as for statistics, without being one of its peers."""

import asyncio
from contextlib import closing

from orderwire.base import RemoteProtocolError
from orderwire.messaging.transport.stream import PeerStream, StreamKind
from orderwire.net.addresses import source_for
from orderwire.net.connecting import connect
from orderwire.net.datagram import Address
from orderwire.net.identity import Identity
from orderwire.net.security.tls_layer import TlsLayer
from orderwire.net.tls import Credentials


class _Query:
    def __init__(self, kind: StreamKind, request: bytes) -> None:
        self._kind = kind
        self._request = request
        self.response: asyncio.Future[tuple[bytes, Identity | None] | Exception] = (
            asyncio.get_running_loop().create_future()
        )

    def stream_opened(self, stream: PeerStream) -> None:
        stream.send(self._kind, self._request)

    def stream_frame(self, stream: PeerStream, kind: int, content: memoryview) -> None:
        if kind != self._kind:
            raise RemoteProtocolError(f"response of kind {kind}, expected {self._kind.name}")
        if not self.response.done():
            self.response.set_result((bytes(content), stream.identity))

    def stream_batch(self, stream: PeerStream) -> None:
        pass

    def stream_closed(self, stream: PeerStream, error: Exception | None) -> None:
        if not self.response.done():
            closed = "it closed the connection; it may be stopping"
            self.response.set_result(error or ConnectionError(closed))


async def query(
    address: Address,
    credentials: Credentials | None,
    kind: StreamKind = StreamKind.STATISTICS,
    request: bytes = b"",
    local_host: str | None = None,
) -> tuple[bytes, Identity | None]:
    """Return the response, and with TLS its sender. Raises OSError, RemoteProtocolError."""
    owner = _Query(kind, request)
    stream = PeerStream(owner)
    protocol = stream if credentials is None else TlsLayer(stream, credentials, server=False)
    source = None if local_host is None else source_for(local_host, address[0])
    with closing(stream):
        await connect(lambda: protocol, *address, local_addr=source)
        response = await owner.response
    if isinstance(response, Exception):
        raise response
    return response
