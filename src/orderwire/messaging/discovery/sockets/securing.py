"""Runs the TLS handshake of a discovery connection, and then starts its stream.

asyncio's own TLS transport would keep a buffer of 256 KiB for each connection.
"""

import asyncio
from collections.abc import Awaitable, Callable

from orderwire.net.identity import Identity
from orderwire.net.security.tls_layer import HandshakeError, TlsLayer, UnansweredHandshakeError
from orderwire.net.tls import Credentials

_RECORD_BYTES = 16 << 10


async def secure(
    attach: Callable[[Callable[[], asyncio.Protocol]], Awaitable[object]],
    make: Callable[[], asyncio.Protocol],
    credentials: Credentials | None,
    timeout_s: float,
    *,
    server: bool = False,
) -> None:
    """Start the protocol of `make`; with credentials, only once the peer is authenticated.

    `attach` connects a protocol to the socket. Raises OSError, which includes ssl.SSLError.
    """
    if credentials is None:
        await attach(make)
        return
    gate = _Gate(make)
    try:
        await attach(lambda: TlsLayer(gate, credentials, server=server, secured=gate.open))
        await asyncio.wait([gate.outcome], timeout=timeout_s)
    finally:
        gate.abort_handshake()
    if error := gate.outcome.result():
        raise error


class _Gate(asyncio.BufferedProtocol):
    """Hides the connection from the stream until the handshake has succeeded."""

    def __init__(self, make: Callable[[], asyncio.Protocol]) -> None:
        self._make = make
        self._stream = asyncio.Protocol()
        """A placeholder until `open`."""
        self._layer: TlsLayer | None = None
        self._buffer = bytearray()
        self.outcome: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()
        """Done when the handshake has ended: with its error, or with None after a success."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, TlsLayer)
        self._layer = transport
        if self.outcome.done():  # The transport has outlived a cancelled `attach`.
            transport.abort()

    def open(self, identity: Identity) -> None:
        assert self._layer is not None
        self.outcome.set_result(None)
        self._stream = self._make()
        self._stream.connection_made(self._layer)

    def abort_handshake(self) -> None:
        if not self.outcome.done():
            self.outcome.set_result(TimeoutError("the TLS handshake timed out"))
            if self._layer is not None:
                self._layer.abort()

    def get_buffer(self, sizehint: int) -> bytearray:
        self._buffer = self._buffer or bytearray(_RECORD_BYTES)
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._stream.data_received(bytes(self._buffer[:nbytes]))

    def pause_writing(self) -> None:
        self._stream.pause_writing()

    def resume_writing(self) -> None:
        self._stream.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        if isinstance(exc, UnansweredHandshakeError):
            exc = None
        elif isinstance(exc, HandshakeError):
            exc = exc.failure or ConnectionAbortedError(str(exc))
        if not self.outcome.done():
            self.outcome.set_result(exc or ConnectionResetError())
        self._stream.connection_lost(exc)
