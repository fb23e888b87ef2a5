"""TCP streams between members, with bounded buffers in both directions.

A frame is a four-byte little-endian length, one byte for its kind, and its content.
"""

import asyncio
import socket
import struct
from collections.abc import Callable
from enum import IntEnum
from typing import Any, Protocol, cast

import msgspec

from orderwire.base import ProcessId, RemoteProtocolError
from orderwire.messaging.transport.packet import LARGE_BYTES
from orderwire.messaging.transport.version import MAGIC, WIRE_VERSION
from orderwire.net.addresses import unmapped
from orderwire.net.fork import close_on_fork
from orderwire.net.framing import FrameBuffer
from orderwire.net.identity import Identity
from orderwire.net.keepalive import watch_silence
from orderwire.net.security.tls_layer import require_plaintext
from orderwire.net.tcp_congestion import TcpController

FRAME_BYTES_MAX = 4 << 20
"""Largest frame on a stream, without its length."""

BUFFERED_BYTES_MAX = 32 << 20
"""The write buffer's limit. A peer that lets it overflow is disconnected."""

_JOINED_BYTES_MAX = 128 << 10
"""Beyond this, a second write costs less than a copy."""

_NEAR_US = 1_000
_MIN_RTT = struct.Struct("148xI")
"""`tcpi_min_rtt` in Linux's `struct tcp_info`."""

_LENGTH = struct.Struct("<IB")
_HELLO = struct.Struct("<4sHQQHQ")
"""The magic, the id, two incarnations, the version as a number, and the features."""
TOKEN_BYTES = 16
NO_TOKEN = bytes(TOKEN_BYTES)
_TOKENS = struct.Struct("<" + 3 * f"{TOKEN_BYTES}s")


class StreamKind(IntEnum):
    """The content type of a frame."""

    HELLO = 0
    """The first frame of either side: a `StreamHello`."""
    CONTROL = 1
    DATA = 2
    """The same bytes as a datagram."""
    STATISTICS = 3
    """Instead of a hello: a request from the web console, and the single response."""
    JOIN = 4
    """Instead of a hello: a total-order member's request to its relay, and the single response."""
    REFUSED = 5
    """Instead of a hello, to a known member: why its connection is closed, as text."""
    LOCAL = 6
    """An invitation to a local link. Only if both members have that feature."""
    KEY = 16
    """A key for the sender's datagrams. Only over TLS."""
    CERTIFICATE = 17
    """The sender's renewed certificate in PEM format. Only if both members have that feature."""


class StreamHello(msgspec.Struct, frozen=True):
    """The handshake message."""

    source: int
    session: int
    """The sender's incarnation."""
    known: int = 0
    """The receiver's first incarnation that the sender has seen, or 0. It reveals a restart."""
    features: int = 0
    """One bit for each optional extension that the sender has enabled; see `version`."""
    token: bytes = NO_TOKEN
    """A random value by which the sender recognises the receiver at another address."""
    returned: bytes = NO_TOKEN
    """The `token` that the receiver sent on an earlier connection."""
    ticket: bytes = NO_TOKEN
    """With discovery: derived from the GUIDs of both."""

    def encode(self) -> bytes:
        """Return the content of a HELLO frame."""
        head = _HELLO.pack(
            MAGIC, self.source, self.session, self.known, WIRE_VERSION, self.features
        )
        tokens = _TOKENS.pack(self.token, self.returned, self.ticket)
        return head + tokens if any(tokens) else head

    @classmethod
    def decode(cls, data: memoryview) -> "StreamHello":
        """Parse what `encode` wrote, ignoring fields that later releases append.

        Raises RemoteProtocolError on anything else.
        """
        if len(data) < _HELLO.size:
            raise RemoteProtocolError(f"hello of {len(data)} bytes, expected {_HELLO.size} or more")
        magic, source, session, known, _, features = _HELLO.unpack_from(data)
        if magic != MAGIC:
            raise RemoteProtocolError(f"hello begins with {magic!r}, expected {MAGIC!r}")
        if not session:
            raise RemoteProtocolError(f"hello of process {source} without an incarnation")
        tokens = bytes(data[_HELLO.size :][: _TOKENS.size]).ljust(_TOKENS.size, b"\0")
        return cls(source, session, known, features, *_TOKENS.unpack(tokens))


class StreamOwner(Protocol):
    """The callbacks of a stream."""

    def stream_opened(self, stream: "PeerStream") -> None:
        """Handle a new connection, before any input."""

    def stream_frame(self, stream: "PeerStream", kind: int, content: memoryview) -> None:
        """Process a frame, valid until this returns. RemoteProtocolError aborts the stream."""

    def stream_batch(self, stream: "PeerStream") -> None:
        """End the batch of frames from one read."""

    def stream_closed(self, stream: "PeerStream", error: Exception | None) -> None:
        """Handle the end of the connection."""


class PeerStream(asyncio.BufferedProtocol):
    """One connection. Its read buffer grows no larger than the largest frame."""

    def __init__(
        self,
        owner: StreamOwner,
        *,
        dialled: ProcessId | None = None,
        silence_s: float | None = None,
        buffered_bytes_max: int = BUFFERED_BYTES_MAX,
    ) -> None:
        self._owner = owner
        self.dialled = dialled
        """The member that this side connected to; None for an accepted connection."""
        self._buffer = FrameBuffer(_LENGTH, FRAME_BYTES_MAX, lent_bytes_min=LARGE_BYTES)
        self._transport: asyncio.Transport | None = None
        self._failure_timeout_s = silence_s
        self._buffered_bytes_max = buffered_bytes_max
        self.paused = False
        """Whether the write buffer is above its high-water mark."""
        self.on_resumed: Callable[[], None] | None = None
        self.peer: int | None = None
        """The member at the other end; None until the handshake completes."""
        self.failed: RemoteProtocolError | None = None
        """The peer's protocol error, if one ended the stream."""
        self.host = ""
        """The other side's IP address, kept after the stream has closed."""
        self.local_host = ""
        self.tunnelled = False
        """Whether it passes through a rendezvous server, whose address `host` then is."""
        self.controller: TcpController | None = None
        self.bytes_received = 0

    @property
    def address(self) -> tuple[str, int] | None:
        """Host and port of the other side."""
        if self._transport is None:
            return None
        name = self._transport.get_extra_info("peername")
        return (unmapped(name[0]), name[1]) if name else None

    @property
    def identity(self) -> Identity | None:
        """What the other side's certificate grants; None without TLS."""
        return None if self._transport is None else self._transport.get_extra_info("identity")

    @property
    def is_near(self) -> bool:
        """Whether the kernel has measured a short round trip. Pings include scheduling delays."""
        tcp: Any = self._transport and self._transport.get_extra_info("socket")
        try:
            info = tcp.getsockopt(socket.IPPROTO_TCP, vars(socket)["TCP_INFO"], _MIN_RTT.size)
            return bool(_MIN_RTT.unpack(info)[0] < _NEAR_US)
        except (AttributeError, KeyError, OSError, struct.error):
            return False

    @property
    def open(self) -> bool:
        """Whether frames can be sent."""
        return self._transport is not None and not self._transport.is_closing()

    @property
    def waiting_bytes(self) -> int:
        """Bytes written here that the kernel has not taken."""
        return 0 if self._transport is None else self._transport.get_write_buffer_size()

    def send(self, kind: StreamKind, *parts: bytes | bytearray | memoryview) -> bool:
        """Send one frame; return False if the stream is closed, or is aborted for a full buffer."""
        transport = self._transport
        if transport is None or transport.is_closing():
            return False
        length = sum(map(len, parts))
        assert length < FRAME_BYTES_MAX, f"frame of {length} bytes, at most {FRAME_BYTES_MAX - 1}"
        if transport.get_write_buffer_size() + length > self._buffered_bytes_max:
            transport.abort()
            return False
        header = _LENGTH.pack(length + 1, kind)
        if length > _JOINED_BYTES_MAX and memoryview(parts[-1]).readonly:
            transport.write(b"".join((header, *parts[:-1])))
            if not transport.is_closing():
                transport.write(parts[-1])
        else:
            transport.write(b"".join((header, *parts)))
        return True

    def pause_reading(self) -> None:
        """Leave input in the socket."""
        if self._transport is not None and self.open:
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        """Read again."""
        if self._transport is not None and self.open:
            self._transport.resume_reading()

    def close(self) -> None:
        """Close once the output is flushed."""
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        """Close immediately, discarding the output."""
        if self._transport is not None:
            self._transport.abort()

    # asyncio's protocol callbacks.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Configure the socket and notify the owner."""
        self._transport = cast(asyncio.Transport, transport)  # uvloop's is no subclass
        if self._failure_timeout_s is not None:
            close_on_fork(transport.get_extra_info("socket"))
            watch_silence(transport.get_extra_info("socket"), self._failure_timeout_s)
            self.controller = TcpController(transport.get_extra_info("socket"))
        self.host = (self.address or ("",))[0]
        self.local_host = unmapped((transport.get_extra_info("sockname") or ("",))[0])
        self._owner.stream_opened(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the free part of the read buffer."""
        return self._buffer.free_space()

    def buffer_updated(self, nbytes: int) -> None:
        """Pass each complete frame to the owner."""
        self.bytes_received += nbytes
        try:
            if self.bytes_received == nbytes:
                require_plaintext(bytes(self._buffer.free_space()[:3]))
            for kind, content in self._buffer.frames(nbytes):
                self._owner.stream_frame(self, kind, content)
        except RemoteProtocolError as error:
            self.failed = error
            self.abort()
        finally:
            self._owner.stream_batch(self)

    def pause_writing(self) -> None:
        """Record that the write buffer is above its high-water mark."""
        self.paused = True

    def resume_writing(self) -> None:
        """Record that the write buffer has drained."""
        self.paused = False
        if self.on_resumed is not None:
            self.on_resumed()

    def connection_lost(self, exc: Exception | None) -> None:
        """Notify the owner."""
        self._transport = None
        self._owner.stream_closed(self, self.failed or exc)
