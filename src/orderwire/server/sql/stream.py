"""MySQL's packets on a client's socket, with limits on their size and time.

A client sends its TLS handshake directly after the packet that requests it. A buffered reader would
swallow that handshake, so the first packet is read from the bare socket.
"""

import asyncio
import socket
from ssl import SSLContext

from orderwire.server.sql.errors import Code, SqlError
from orderwire.server.sql.limits import SEND_S, STATEMENT_BYTES_MAX

_PART_BYTES = 0xFFFFFF
"""A packet of this length is continued by the next."""
_LOGIN_BYTES_MAX = 16 << 10
_READ_BYTES = 64 << 10


class _Protocol(asyncio.StreamReaderProtocol):
    def __init__(self, reader: asyncio.StreamReader, closed: asyncio.Event) -> None:
        super().__init__(reader)
        self._event = closed

    def eof_received(self) -> bool:
        self._event.set()
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        self._event.set()
        super().connection_lost(None)


class PacketStream:
    """Reads and writes the packets of one client.

    Its methods raise OSError or EOFError once the client is gone.
    """

    def __init__(self, accepted: socket.socket) -> None:
        self.closed = asyncio.Event()
        self._socket = accepted
        self._reader = asyncio.StreamReader()
        self._writer: asyncio.StreamWriter | None = None
        self._sequence = 0

    async def open(self, tls: SSLContext | None) -> None:
        """Start to buffer, and to notice a closed connection. Call it after the first packet."""
        loop = asyncio.get_running_loop()
        transport, protocol = await loop.connect_accepted_socket(
            lambda: _Protocol(self._reader, self.closed), self._socket, ssl=tls
        )
        self._writer = asyncio.StreamWriter(transport, protocol, self._reader, loop)

    async def _exactly(self, size: int) -> bytes:
        if self._writer is not None:
            return await self._reader.readexactly(size)
        loop = asyncio.get_running_loop()
        data = b""
        while len(data) < size:
            if not (more := await loop.sock_recv(self._socket, size - len(data))):
                raise EOFError
            data += more
        return data

    async def _header(self) -> int:
        header = await self._exactly(4)
        self._sequence = header[3] + 1
        return int.from_bytes(header[:3], "little")

    async def read_login(self) -> bytes:
        """Return a packet of a client that has not logged in. Raises SqlError."""
        if (size := await self._header()) > _LOGIN_BYTES_MAX:
            raise SqlError("expected a login in MySQL's protocol", Code.MALFORMED_PACKET)
        return await self._exactly(size)

    async def read(self) -> bytes:
        """Return a command. Skips one that is too long, and then raises SqlError."""
        if (size := await self._header()) <= STATEMENT_BYTES_MAX:
            return await self._exactly(size)
        while True:
            for start in range(0, size, _READ_BYTES):
                await self._exactly(min(_READ_BYTES, size - start))
            if size < _PART_BYTES:
                raise SqlError(
                    f"the statement exceeds the limit of {STATEMENT_BYTES_MAX:,} bytes",
                    Code.PACKET_TOO_LARGE,
                )
            size = await self._header()

    async def write(self, *packets: bytes) -> None:
        """Send packets, and wait while the client lags."""
        if max(map(len, packets), default=0) >= _PART_BYTES:
            packets = tuple(
                packet[start : start + _PART_BYTES]
                for packet in packets
                for start in range(0, len(packet) + 1, _PART_BYTES)
            )
        parts = [
            (len(packet) | sequence % 256 << 24).to_bytes(4, "little") + packet
            for sequence, packet in enumerate(packets, self._sequence)
        ]
        self._sequence += len(parts)
        async with asyncio.timeout(SEND_S):
            if self._writer is None:
                await asyncio.get_running_loop().sock_sendall(self._socket, b"".join(parts))
            else:
                self._writer.write(b"".join(parts))
                await self._writer.drain()

    def close(self) -> None:
        """Close the socket, without waiting for the client."""
        if self._writer is None:
            self._socket.close()
        else:
            self._writer.transport.abort()
