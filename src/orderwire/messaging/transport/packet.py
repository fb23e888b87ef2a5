"""The unit that a link sends, keeps and retransmits."""

from collections import deque

from orderwire.messaging.transport.frames import polling

OVERHEAD_BYTES = 768
"""Approximately what the kernel charges to a socket buffer for a datagram, besides its content."""

LARGE_BYTES = 64 << 10
"""Larger PDUs use the stream. A single sample of this size may be overtaken by smaller ones."""

_LARGE_BYTES, _OVERHEAD_BYTES = LARGE_BYTES, OVERHEAD_BYTES


class Gathered(bytes):
    """Headers and a large `body` that follows them, which is sent without being copied.

    Only `len` and prepending with `+` take the body into account.
    """

    body: bytes | memoryview

    def __new__(cls, headers: bytes, body: bytes | memoryview) -> "Gathered":
        """Refer to `body`, which must be larger than `LARGE_BYTES` and must not change."""
        self = super().__new__(cls, headers)
        self.body = body
        return self

    def __len__(self) -> int:
        return super().__len__() + len(self.body)

    def __radd__(self, header: bytes) -> "Gathered":
        return Gathered(header + bytes(self), self.body)


class Packet:
    """Packet(first, last, deadline, data, streamed, body=b"")\n--\n
    One datagram, the segments of one PDU, or one message for the stream.
    """

    __slots__ = (
        "body",
        "cost",
        "data",
        "deadline",
        "expires",
        "first",
        "large",
        "last",
        "position",
        "samples",
        "segments",
        "sends",
        "sent_at",
        "size",
        "streamed",
    )

    def __init__(
        self,
        first: int,
        last: int,
        deadline: int,
        data: bytes,
        streamed: bool,
        body: bytes | memoryview = b"",
    ) -> None:
        self.fill(first, last, deadline, data, streamed, body)

    def fill(
        self,
        first: int,
        last: int,
        deadline: int,
        data: bytes,
        streamed: bool,
        body: bytes | memoryview,
    ) -> None:
        """Internal: the constructor, which compiled code can call without a lookup."""
        self.first = first
        self.last = last
        self.samples = last - first + 1
        self.deadline = deadline
        """When it expires; 0 if never."""
        self.expires = deadline
        """The deadline by the channel's lifetime, as sent in the header. `deadline <= expires`."""
        self.data = data
        self.body = body
        """A sole PDU, kept apart from the header in `data` so that all destinations share it."""
        self.size = len(data) + len(body)
        self.large = len(body) > _LARGE_BYTES
        self.cost = 0 if streamed else self.size + _OVERHEAD_BYTES
        """The bytes that it occupies in the peer's socket buffer; 0 if it is streamed."""
        self.segments = 1
        """The datagrams that carry it. Acknowledged ones are deducted from `size` and `cost`."""
        self.sends = 0
        self.sent_at = 0
        self.streamed = streamed
        self.position = 0
        """The lane's stream offset after its last byte; 0 until it has been written completely."""

    def divide(self, segments: int, header_bytes: int) -> None:
        """Account for sending the body in this many segments, each with a header."""
        self.segments = segments
        self.size = len(self.body) + segments * header_bytes
        self.cost = self.size + segments * OVERHEAD_BYTES

    def use_stream(self) -> None:
        """Send it whole over the stream instead of in datagrams."""
        self.streamed, self.segments, self.cost = True, 1, 0

    def datagram(self, poll: bool = False) -> bytes:
        """Return the whole datagram; with `poll`, it requests an acknowledgement."""
        return (polling(self.data) if poll else self.data) + self.body


def discard_below(packets: deque[Packet], number: int) -> tuple[int, int]:
    """Remove the packets that end before a number; return the size and cost of their datagrams."""
    size = cost = 0
    while len(packets):
        packet = packets[0]
        if packet.last >= number:
            break
        packets.popleft()
        if not packet.streamed:
            size += packet.size
            cost += packet.cost
    return size, cost
