"""One discovery connection: its socket, framing and handshake state."""

import asyncio
import socket
import sys
from collections.abc import Callable
from typing import Protocol, cast

from orderwire.base import RemoteProtocolError
from orderwire.messaging.discovery.sockets.faults import LinkRefusal, PeerFault, Reason
from orderwire.messaging.discovery.sockets.frames import (
    DiscoveryHello,
    FrameKind,
    FrameSplitter,
    frame,
)
from orderwire.net.addresses import unmapped
from orderwire.net.keepalive import watch_silence
from orderwire.net.security.tls_layer import HandshakeError

UNSENT_BYTES_MAX = 128 << 10
"""Limit on unsent bytes in the kernel, and in asyncio. Urgent messages cannot overtake them."""

_NOTSENT_LOWAT: int | None = getattr(
    socket, "TCP_NOTSENT_LOWAT", 25 if sys.platform == "linux" else None
)
"""Some Python builds lack this constant."""
_THIN_LINEAR_TIMEOUTS = 16 if sys.platform == "linux" else None
"""TCP_THIN_LINEAR_TIMEOUTS disables retransmission backoff while few packets are in flight."""


class DiscoveryStreamOwner(Protocol):
    """Callbacks for a stream's events."""

    def stream_opened(self, stream: "DiscoveryStream") -> None:
        """The connection is established, and nothing has been read yet."""
        ...

    def stream_frame(
        self, stream: "DiscoveryStream", kind: FrameKind, content: bytes | bytearray
    ) -> None:
        """Handle a frame or a reassembled message.

        Raises RemoteProtocolError, which closes the connection.
        """
        ...

    def stream_fed(self, stream: "DiscoveryStream") -> None:
        """All frames of one read have been handled."""
        ...

    def stream_ready(self, stream: "DiscoveryStream") -> None:
        """The socket is writable again."""
        ...

    def stream_closed(self, stream: "DiscoveryStream", error: Exception | None) -> None:
        """The connection has closed."""
        ...


class DiscoveryStream(asyncio.Protocol):
    """One connection.  Its owner decides which of several between two addresses is used.

    States and transitions:

    - *Connecting*, until `connection_made` sets `was_opened`.
    - *Handshaking*, until the HELLOs are exchanged (`greeted`, `hello`) and the owner chooses it.
    - *Chosen*: it carries messages, in each direction until the sender's BYE or END.
    - *Closed* by the owner after `said_bye`, `got_bye` and, if the peer supports it, `got_bye_ack`.
      An error or the loss of the connection closes it in any state.
    """

    def __init__(
        self,
        owner: DiscoveryStreamOwner,
        now: Callable[[], float],
        *,
        dialled: str | None,
        message_bytes_max: int,
        silence_s: float,
    ) -> None:
        self._owner = owner
        self._now = now
        self._failure_timeout_s = silence_s
        self._transport: asyncio.Transport | None = None
        self._closing = False
        self._reader = FrameSplitter(message_bytes_max)
        self.dialled = dialled
        """The address that we connected to; None for an inbound connection."""
        self.attempt: asyncio.Task[None] | None = None
        """The task that opened or accepted the connection."""
        self.was_opened = False
        self.peer: str | None = None
        """The peer's discovery address, once it is known."""
        self.source = ""
        """The socket's remote IP address."""
        self.local_host = ""
        self.hello: DiscoveryHello | None = None
        """The peer's HELLO, once it has arrived."""
        self.greeted = False
        """Whether we have sent our HELLO."""
        self.said_bye = False
        self.got_bye = False
        self.got_bye_ack = False
        self.unconfirmed = False
        """Messages were written that are neither acknowledged nor reported as possibly lost."""
        self.paused = False
        """Whether the write buffer is full."""
        self.written_bytes = 0
        self.opened = now()
        """The event loop's time when the connection opened."""
        self.begun = self.opened
        """When the incomplete incoming message began."""
        self.used = self.opened
        """When it was last read or written."""
        self._taken_bytes = 0
        self._progressed = self.opened
        """When `stuck_s` last saw progress or an empty write buffer."""
        self.counted_bytes = 0
        """The value of `held_bytes` that the owner's total includes."""

    # asyncio callbacks.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Set the socket's options and notify the owner."""
        self._transport = cast(asyncio.Transport, transport)  # uvloop's is no subclass
        self.was_opened = True
        peer = transport.get_extra_info("peername") or ("",)
        self.source = unmapped(str(peer[0]))
        self.local_host = unmapped(str((transport.get_extra_info("sockname") or ("",))[0]))
        tcp = transport.get_extra_info("socket")
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if _NOTSENT_LOWAT is not None:
            tcp.setsockopt(socket.IPPROTO_TCP, _NOTSENT_LOWAT, UNSENT_BYTES_MAX)
        if _THIN_LINEAR_TIMEOUTS is not None:
            tcp.setsockopt(socket.IPPROTO_TCP, _THIN_LINEAR_TIMEOUTS, 1)
        watch_silence(tcp, self._failure_timeout_s)
        self._transport.set_write_buffer_limits(high=UNSENT_BYTES_MAX, low=UNSENT_BYTES_MAX // 4)
        self.opened = self.used = self._progressed = self._now()
        self._owner.stream_opened(self)

    def data_received(self, data: bytes) -> None:
        """Pass complete frames to the owner."""
        if self._closing:
            return
        now = self.used = self._now()
        held = self._reader.held_bytes
        whole = False
        try:
            for kind, content in self._reader.feed(data):
                whole = True
                self._owner.stream_frame(self, kind, content)
                if not self.open:
                    break
        except RemoteProtocolError as error:
            self._send_refusal(error)
            self._owner.stream_closed(self, error)
            self.abort()
            return
        if whole or not held:
            self.begun = now
        self._owner.stream_fed(self)

    def _send_refusal(self, error: RemoteProtocolError) -> None:
        refusal = error.told if isinstance(error, PeerFault) else None
        if isinstance(error, HandshakeError):  # any bytes show a TLS client that we have no TLS
            refusal = LinkRefusal(Reason.PERMANENT, "it does not use TLS")
        if refusal is not None and self.dialled is None:
            self.send(FrameKind.REFUSED, refusal.encode())

    def pause_writing(self) -> None:
        """Record that the write buffer is full."""
        self.paused = True

    def resume_writing(self) -> None:
        """Notify the owner that it may write again."""
        self.paused = False
        # The owner may close the transport, and asyncio fails if that happens during this call.
        asyncio.get_running_loop().call_soon(self._ready)

    def _ready(self) -> None:
        if not self._closing:
            self._owner.stream_ready(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """Notify the owner."""
        self._transport = None
        self._closing = True
        self._owner.stream_closed(self, exc)

    # The owner's interface.

    @property
    def open(self) -> bool:
        """Whether it can be written to."""
        return self._transport is not None and not self._closing

    @property
    def acknowledges_bye(self) -> bool:
        """Whether the peer sends and expects BYE_ACK."""
        return self.hello is not None and self.hello.acknowledges_bye

    @property
    def held_bytes(self) -> int:
        """Buffered bytes of an incomplete incoming message."""
        return self._reader.held_bytes

    @property
    def unsent_bytes(self) -> int:
        """Bytes written that the kernel has not taken."""
        return 0 if self._transport is None else self._transport.get_write_buffer_size()

    def stuck_s(self, now: float) -> float:
        """Return how long pending writes have made no progress. Call it periodically."""
        unsent = self.unsent_bytes
        taken = self.written_bytes - unsent  # TLS overhead in the buffer lowers it
        if taken > self._taken_bytes or not unsent:
            self._progressed = now
        self._taken_bytes = taken
        return now - self._progressed

    def send(self, kind: FrameKind, content: bytes = b"") -> None:
        """Send one frame."""
        self.write([frame(kind, content)])

    def write(self, frames: list[bytes]) -> None:
        """Write these frames together."""
        if self._transport is None or self._closing or not frames:
            return
        data = frames[0] if len(frames) == 1 else b"".join(frames)
        self.written_bytes += len(data)
        self.used = self._now()
        self._transport.write(data)

    def close(self) -> None:
        """Close after flushing the write buffer."""
        self._closing = True
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        """Close at once."""
        self._closing = True
        if self._transport is not None:
            self._transport.abort()
