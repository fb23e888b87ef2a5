"""Messages that exceed a datagram: fragments on the stream, under a window.  Decision 0072.

TCP cannot take back what it has buffered. The window keeps the backlog here instead, where expired
messages can be dropped and small ones can overtake.
"""

import mmap
import sys
from collections import deque
from collections.abc import Callable

from orderwire.base import RemoteProtocolError
from orderwire.messaging.transport.congestion import LaneFlow
from orderwire.messaging.transport.frames import DatagramKind, Way, signal
from orderwire.messaging.transport.packet import Packet

PDU_BYTES_MAX = 65 << 20
"""Largest encoded PDU: 64 MiB of data, and space for metadata."""

BURST_BYTES_MAX = 2 << 20
"""Largest burst of small messages on a stream."""

QUEUED_MAX = 48
"""Messages that datagrams may overtake. Each is a gap, and all gaps must fit one report."""

FRAGMENT_BYTES_MAX = BURST_BYTES_MAX
BUFFER_KEPT_BYTES = 16 << 20
"""A reassembly buffer up to this size is reused."""

_HEADERS_BYTES_MAX = 64
DATAGRAM_BYTES_MAX = PDU_BYTES_MAX + _HEADERS_BYTES_MAX

Write = Callable[[bytes, bytes | memoryview], bool]
"""Sends a header and a body as one frame; returns False if there is no stream."""


class StreamSender:
    """The streamed messages of one lane that have not been sent completely."""

    def __init__(self, lifetime_ns: int | None) -> None:
        self.flow = LaneFlow(lifetime_ns)
        self.small: deque[Packet] = deque()
        self.large: deque[Packet] = deque()
        self.queued = 0
        self.sent = 0
        self.acknowledged = 0
        """Stream offsets: the bytes written, and those that an ECHO has confirmed."""
        self.broken_at = 0
        """`sent` at the last reconnection. Packets up to this offset may have been lost."""
        self.acknowledged_at_nack = 0
        """`acknowledged` when the peer last reported an old message as missing."""
        self._offset = 0
        """Bytes sent of the first large message's body."""
        self._marked = 0
        self._lead = 0
        """Bytes by which small messages are ahead of large ones, while both wait."""

    @property
    def is_busy(self) -> bool:
        """Whether small messages wait, or some bytes are not acknowledged."""
        return bool(self.small) or self.acknowledged < self.sent

    def add(self, packet: Packet) -> None:
        """Queue a message."""
        packet.position = 0
        (self.large if packet.large else self.small).append(packet)
        self.queued += 1

    def remove(self, packet: Packet) -> None:
        """Take a message out of the queue."""
        if packet.large and packet is self.large[0]:
            self._offset = 0
        (self.large if packet.large else self.small).remove(packet)
        self.queued -= 1

    def acknowledge(self, position: int, now: int) -> None:
        """Process an ECHO."""
        if self.acknowledged < position <= self.sent:
            self.acknowledged = position
            self.flow.acknowledged(position, now)

    def reconnected(self) -> None:
        """Start the unfinished message again, because a new stream replaces the old one."""
        self.acknowledged = self.broken_at = self.sent
        self._offset = 0
        self.flow.interrupted()

    def pump(self, way: Way, write: Write, now: int) -> list[Packet]:
        """Send what the window allows, and return the messages that left the queue.

        Those without a `position` were dropped, because they could not arrive in time.
        """
        flow, small, large = self.flow, self.small, self.large
        done: list[Packet] = []
        while True:
            for queue in (small, large):
                while queue and self._is_late(queue[0], now):
                    flow.dropped(now)
                    done.append(queue[0])
                    self.remove(queue[0])
            if not self.queued or self.sent - self.acknowledged >= flow.window:
                break
            if not (small and large):
                self._lead = 0
            packet = small[0] if small and self._lead <= 0 else large[0]
            if not self._send(packet, way, write, now):
                break
            if packet.position:
                done.append(packet)
                self.remove(packet)
        flow.blocked = self.queued > 0
        if flow.blocked and self._marked <= self.acknowledged < self.sent:
            self._mark(way, write)  # the window has shrunk, and no ECHO is due that would open it
        return done

    def _is_late(self, packet: Packet, now: int) -> bool:
        flow = self.flow
        if not packet.deadline or not flow.blocked or packet.deadline < now:
            return 0 < packet.deadline < now
        if packet.large and self._offset:  # do not waste sent fragments on an estimate
            return False
        ahead = self.sent - self.acknowledged + packet.size
        return flow.is_stale(packet.expires, now) or flow.is_hopeless(packet.deadline, ahead, now)

    def _send(self, packet: Packet, way: Way, write: Write, now: int) -> bool:
        """Send a small message, or the next fragment of a large one."""
        header, body, offset = packet.data, memoryview(packet.body), self._offset
        most = min(FRAGMENT_BYTES_MAX, self.flow.window >> 2)
        if packet.large and (offset or len(body) > most):
            body = body[offset : offset + most]
            if offset:
                header = signal(DatagramKind.FRAGMENT, way, len(header) + offset, packet.size)
            else:
                header = signal(DatagramKind.FRAGMENT, way, 0, packet.size) + header
        if not write(header, body):
            return False
        size = len(header) + len(body)
        self.sent += size
        self._lead += -size if packet.large else size
        if packet.large:
            self._offset += len(body)
        if not packet.large or self._offset == len(packet.body):
            packet.position, packet.sent_at = self.sent, now
        if self.flow.sent(size, self.sent, self.sent - self.acknowledged, now):
            self._mark(way, write)
        return True

    def _mark(self, way: Way, write: Write) -> None:
        self._marked = self.sent
        write(signal(DatagramKind.MARK, way, self.sent), b"")


class Reassembly:
    """The fragments of the large message that a lane is receiving."""

    def __init__(self) -> None:
        self._buffer: mmap.mmap | bytearray = bytearray()
        self._filled = 0
        self._size = 0

    def add(self, offset: int, size: int, fragment: memoryview) -> memoryview | None:
        """Return the message once it is complete, as a read-only view that stays valid.

        A first fragment replaces an unfinished message. Raises RemoteProtocolError.
        """
        end = offset + len(fragment)
        if not offset < end <= size <= DATAGRAM_BYTES_MAX:
            raise RemoteProtocolError(f"fragment from {offset} to {end} of {size} bytes")
        if not offset:
            self._size = size
            viewed = sys.getrefcount(self._buffer) > 2  # the previous message is still in use
            if viewed or size > len(self._buffer):
                # A mapping uses memory only as data arrives, whatever size the peer announces.
                self._buffer = mmap.mmap(-1, size + _HEADERS_BYTES_MAX, flags=mmap.MAP_PRIVATE)
        elif (offset, size) != (self._filled, self._size):
            return None  # the channel was opened in the middle of this message
        buffer = memoryview(self._buffer)
        buffer[offset:end] = fragment
        self._filled = end
        if end < size:
            return None
        if len(buffer) > BUFFER_KEPT_BYTES:
            self._buffer = bytearray()
        return buffer[:size].toreadonly()
