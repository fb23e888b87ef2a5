"""One framed connection between brokers, with bounded buffers, pings and congestion detection."""

import asyncio
import contextlib
import fcntl
import socket
import sys
import termios
import time
from asyncio import BaseTransport, BufferedProtocol, Transport
from collections.abc import Callable, Hashable
from typing import cast

from orderwire.base.errors import RemoteProtocolError
from orderwire.broker.cluster.frames import (
    FRAME_BYTES_MAX,
    HEADER,
    HELLO_BYTES_MAX,
    ClusterHello,
    LinkFrameKind,
    hello_frame,
    plain_frame,
    read_hello,
)
from orderwire.net.framing import FrameBuffer
from orderwire.net.renewal import watch_peer

BACKLOG_BYTES_MAX = 256 << 20
"""Limit on unsent bytes. Exceeding it closes the link, so a stalled peer cannot exhaust memory."""
HELLO_WAIT_S = 5.0
"""Timeout of the handshake."""
PING_S = 0.5
_PING_LATE_S = 1.25
"""A ping this late is queued behind the data that arrives."""
SILENCE_S = 10.0
"""Close a link after receiving nothing for this long. Must far exceed `PING_S`."""
DEFER_S = 0.01
"""Maximum delay of a deferred frame."""
TURN_S = 0.01
"""A link processes frames for this long per event-loop iteration."""
_STANDING_BYTES = 8 << 10
_JOIN_BYTES_MAX = 128 << 10
_BUFFER_BYTES_MAX = 10 << 20
"""The receive buffer that a link keeps; it holds a replica's largest usual message."""


class ReplicationLink(BufferedProtocol):
    """Performs the handshake, then sends and receives frames.

    `opened` runs on connection and may close the link. `greeted` gets the peer's Hello and may
    reject it with RemoteProtocolError. `received` gets each later frame, whose content is valid
    only during the call. `settled` follows each read, and `ended` runs once, with the reason.

    At each ping, `congested` runs if data moves but is queued for longer than `PING_S`, and
    `saturated` if the send queue held at least 8 KiB at this ping and the previous one.
    """

    def __init__(
        self,
        *,
        hello: ClusterHello | None,
        greeted: Callable[["ReplicationLink", ClusterHello], None],
        received: Callable[["ReplicationLink", int, memoryview], None],
        settled: Callable[[], None],
        ended: Callable[["ReplicationLink", str], None],
        opened: Callable[["ReplicationLink"], None] = lambda link: None,
        congested: Callable[["ReplicationLink"], None] = lambda link: None,
        saturated: Callable[["ReplicationLink"], None] = lambda link: None,
    ) -> None:
        """Create one side of a link, with the callbacks for its events.

        The connecting side passes `hello`; the accepting side passes None and calls `greet`.
        """
        self.hello: ClusterHello | None = None
        """The peer's Hello; None until it arrives."""
        self.host = ""
        """The peer's IP address."""
        self.is_malformed = False
        """Whether the link was closed because of an invalid frame."""
        self.greeted_or_ended = asyncio.Event()
        """Set when the peer's Hello was handled or the connection has closed."""
        self._own_hello = hello
        self._opened = opened
        self._on_handshake = greeted
        self._received = received
        self._settled = settled
        self._ended = ended
        self._congested = congested
        self._saturated = saturated
        self._loop = asyncio.get_running_loop()
        # uvloop's clock stands still during a callback. A simulated loop must keep its own.
        is_standard = isinstance(self._loop, asyncio.BaseEventLoop)
        self._now = self._loop.time if is_standard else time.monotonic
        self._transport: Transport | None = None
        self._buffer = FrameBuffer(HEADER, HELLO_BYTES_MAX, preallocate_bytes_max=_BUFFER_BYTES_MAX)
        self._out: list[bytes | bytearray] = []
        self._out_bytes = 0
        self.deferred: dict[Hashable, Callable[[], bytearray]] = {}
        """Frames that a later message may supersede, in which case the owner removes them."""
        self._release_timer: asyncio.TimerHandle | None = None
        self._is_paused = False
        self._close_reason = ""
        self._received_at = self._pinged_at = self._loop.time()
        """When any bytes, and when a ping, last arrived."""
        self._written = 0
        self._written_before = self._delivered_before = 0
        """Bytes written, and acknowledged by the peer's host, at the previous ping."""
        self._timer: asyncio.TimerHandle | None = None

    @property
    def dialled(self) -> bool:
        """Whether this side opened the connection."""
        return self._own_hello is not None

    def connection_made(self, transport: BaseTransport) -> None:
        """Start the handshake timeout, and send our Hello if we connected."""
        self._transport = cast(Transport, transport)
        peer = self._transport.get_extra_info("peername") or ("",)
        self.host = str(peer[0])
        connected = self._transport.get_extra_info("socket")
        if connected is not None:
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._opened(self)
        if self._own_hello is not None:
            self._write(hello_frame(self._own_hello))
        self._timer = self._loop.call_later(HELLO_WAIT_S, self._tick)
        watch_peer(transport.get_extra_info("ssl_object"), self._transport)

    def connection_lost(self, exc: Exception | None) -> None:
        """Report that the link has ended, preferring the reason given to `close`."""
        if self._timer is not None:
            self._timer.cancel()
        self._transport = None
        self.greeted_or_ended.set()
        cause = "closed by the other side" if exc is None else str(exc) or type(exc).__name__
        self._ended(self, self._close_reason or cause)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the free part of the receive buffer."""
        return self._buffer.free_space()

    def buffer_updated(self, nbytes: int) -> None:
        """Dispatch the complete frames; a protocol error closes the link."""
        self._received_at = self._loop.time()
        try:
            self._dispatch_frames(nbytes)
        except RemoteProtocolError as error:
            self.is_malformed = True
            self.close(f"malformed: {error}")
        self._settled()

    def _resume(self) -> None:
        self._is_paused = False
        if self._transport is not None and not self._transport.is_closing():
            self.buffer_updated(0)
            if not self._is_paused and not self._transport.is_closing():
                self._transport.resume_reading()

    def eof_received(self) -> bool:
        """Close the link: half-open connections are not used."""
        return False

    def _dispatch_frames(self, nbytes: int) -> None:
        until = self._now() + TURN_S
        for kind, content in self._buffer.frames(nbytes):
            if self._transport is None:
                return
            if self.hello is None:
                if kind != LinkFrameKind.HELLO:
                    raise RemoteProtocolError(f"the first frame is of kind {kind}, not a handshake")
                self.hello = read_hello(content)
                self._pinged_at = self._received_at
                self._buffer.length_max = FRAME_BYTES_MAX
                self._on_handshake(self, self.hello)
                self.greeted_or_ended.set()
                self._tick()
            elif kind == LinkFrameKind.PING and not content:
                self._pinged_at = self._received_at
            else:
                self._received(self, kind, content)
                if self._now() > until and not self._transport.is_closing():
                    self._transport.pause_reading()
                    self._is_paused = True
                    self._loop.call_soon(self._resume)
                    return

    def greet(self, hello: ClusterHello) -> None:
        """Respond to the peer's Hello."""
        self._write(hello_frame(hello))

    def send(self, frame: bytes | bytearray) -> None:
        """Queue a frame until `flush`. Closes the link above `BACKLOG_BYTES_MAX`."""
        if self._transport is None:
            return
        self._out.append(frame)
        self._out_bytes += len(frame)
        if self._out_bytes + self._transport.get_write_buffer_size() > BACKLOG_BYTES_MAX:
            self.close(f"{self._out_bytes} bytes and more wait for a peer that does not read")

    def defer(self, key: Hashable, frame: Callable[[], bytearray]) -> None:
        """Send a frame within `DEFER_S`, unless it is removed from `deferred` first."""
        self.deferred[key] = frame
        if self._release_timer is None:
            self._release_timer = self._loop.call_later(DEFER_S, self.release)

    def release(self) -> None:
        """Send the deferred frames now."""
        if self._release_timer is not None:
            self._release_timer.cancel()
            self._release_timer = None
        deferred = self.deferred
        self.deferred = {}
        for frame in deferred.values():
            self.send(frame())
        self.flush()

    def flush(self) -> None:
        """Write the queued frames, joining small ones to save system calls."""
        if not self._out:
            return
        out = self._out
        self._out = []
        size = self._out_bytes
        self._out_bytes = 0
        if len(out) > 1 and size <= _JOIN_BYTES_MAX:
            self._write(b"".join(out))
        else:
            for frame in out:
                self._write(frame)

    def _write(self, data: bytes | bytearray) -> None:
        """Write unless the transport is closing: uvloop raises even before `connection_lost`."""
        if self._transport is not None and not self._transport.is_closing():
            self._written += len(data)
            self._transport.write(data)

    def close(self, why: str) -> None:
        """Abort the connection and discard unsent frames."""
        if self._transport is not None:
            self._close_reason = why
            self._out.clear()
            self._transport.abort()

    def _tick(self) -> None:
        """Enforce the handshake and idle timeouts, send a ping, and report congestion."""
        if self._transport is None:
            return
        if self._timer is not None:
            self._timer.cancel()
        if self.hello is None:
            self.close("the peer sent no handshake")
            return
        if self._loop.time() - self._received_at > SILENCE_S:
            self.close(f"nothing was received for {SILENCE_S:g} s")
            return
        queued_before = self._written_before - self._delivered_before
        is_congested = self._is_congested(self._transport)
        queued = self._written_before - self._delivered_before
        self._write(plain_frame(LinkFrameKind.PING))
        self._timer = self._loop.call_later(PING_S, self._tick)
        if is_congested:
            self._congested(self)
        if min(queued, queued_before) >= _STANDING_BYTES:
            self._saturated(self)

    def _is_congested(self, transport: Transport) -> bool:
        """Whether either direction is slow. A peer that has stopped reading does not count."""
        delivered = self._written - _queued_bytes(transport)
        sending = self._delivered_before < delivered < self._written_before
        self._written_before = self._written
        self._delivered_before = delivered
        late = max(self._loop.time() - PING_S, self._pinged_at + _PING_LATE_S)
        return sending or self._received_at > late


def _queued_bytes(transport: Transport) -> int:
    """Return the unsent bytes, including those in the socket if the system reports them."""
    queued = transport.get_write_buffer_size()
    connected = transport.get_extra_info("socket")
    if connected is not None:
        with contextlib.suppress(OSError, ValueError):
            count = fcntl.ioctl(connected.fileno(), termios.TIOCOUTQ, bytes(4))
            queued += int.from_bytes(count, sys.byteorder)
    return queued
