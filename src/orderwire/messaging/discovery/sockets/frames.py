"""Frames of a discovery stream: a 3-byte header (little endian), then the content.

    length u16 · kind u8

    HELLO     the first frame of either side: a magic number and a MessagePack `DiscoveryHello`
    CHOSEN    selects this connection for the pair; messages may follow in both directions
    MESSAGE   one whole message
    FIRST     begins a message too long for a frame: its length (u32), then its first bytes
    NEXT      a further fragment; the message ends at the length given in FIRST
    BYE       the last message has been sent on this connection
    END       as BYE, and the sender is shutting down
    BYE_ACK   all frames up to the peer's BYE or END have arrived; only if both HELLOs offer it
    REFUSED   instead of a HELLO: why the connection is closed
    ATTACH    instead of a HELLO: the first frame of either side of a rendezvous connection
    TUNNEL    a ticket, sent before any TLS; the bytes that follow belong to a tunnel

Only urgent, unfragmented messages may come between the fragments of another; see `SendQueue`.
"""

import struct
from collections import deque
from collections.abc import Iterator
from enum import IntEnum
from typing import Annotated

import msgspec

from orderwire.base import RemoteProtocolError, parsed
from orderwire.messaging.discovery.sockets.faults import LinkFault, LinkRefusal, PeerFault, Reason
from orderwire.net.framing import FrameBuffer
from orderwire.net.security.tls_layer import require_plaintext

CONTENT_BYTES_MAX = (1 << 16) - 1
"""Size limit of a frame's content."""
HELLO_BYTES_MAX = 1_024
"""Size limit of the first frame's content, which comes from an unidentified peer."""
VERSION = 1

_HEAD = struct.Struct("<HB")
_TOTAL = struct.Struct("<I")
_MAGIC = b"OWD1"
_Text = Annotated[str, msgspec.Meta(max_length=255)]
_Number = Annotated[int, msgspec.Meta(ge=0)]
"""MessagePack itself limits integers to 64 bits."""


class FrameKind(IntEnum):
    """What a frame carries; the values are unlikely in text and in other protocols."""

    HELLO = 0xE1
    CHOSEN = 0xE2
    MESSAGE = 0xE3
    FIRST = 0xE4
    NEXT = 0xE5
    BYE = 0xE6
    END = 0xE7
    REFUSED = 0xE8
    ATTACH = 0xE9
    TUNNEL = 0xEA
    BYE_ACK = 0xEB


class DiscoveryHello(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The handshake, which identifies both ends of a connection."""

    version: _Number
    domain: _Text
    address: _Text
    """The sender's discovery address."""
    to: _Text
    """The receiver's discovery address, as the sender knows it."""
    nonce: _Number
    """A random number that identifies the sender's process."""
    turn: _Number
    """A generation number that increases after each lost or closed connection to the peer."""
    acknowledges_bye: bool = False
    """The sender supports BYE_ACK. Robots of 0.3.0 do not, and must join before they upload."""

    def encode(self) -> bytes:
        """Return the content of a HELLO frame."""
        return _MAGIC + _hello_encoder.encode(self)

    @classmethod
    def decode(cls, content: bytes | memoryview) -> "DiscoveryHello":
        """Parse what `encode` wrote.  Raises RemoteProtocolError on anything else."""
        if bytes(content[: len(_MAGIC)]) != _MAGIC:
            raise RemoteProtocolError(
                f"hello begins with {bytes(content[: len(_MAGIC)])!r}, expected {_MAGIC!r}"
            )
        hello = parsed(_hello_decoder.decode, content[len(_MAGIC) :], "invalid handshake")
        if hello.version != VERSION:
            why = f"hello of version {hello.version}, expected {VERSION}; upgrade the older side"
            reason = (
                f"it uses discovery protocol {VERSION}, not {hello.version}; upgrade the side that "
                "runs the older release of Orderwire"
            )
            raise PeerFault(LinkFault.MALFORMED, why, LinkRefusal(Reason.PERMANENT, reason))
        return hello


_hello_encoder = msgspec.msgpack.Encoder()
_hello_decoder = msgspec.msgpack.Decoder(DiscoveryHello)


def frame(kind: FrameKind, content: bytes | memoryview = b"") -> bytes:
    """Return one frame."""
    assert len(content) <= CONTENT_BYTES_MAX, f"{len(content)} bytes in a frame"
    return _HEAD.pack(len(content), kind) + content


class FrameSplitter:
    """Splits a stream into frames, and reassembles fragmented messages.

    It buffers only the bytes that have arrived, whatever length the peer has announced.
    """

    def __init__(self, message_bytes_max: int) -> None:
        self._message_bytes_max = message_bytes_max
        self._buffer = FrameBuffer(
            _HEAD,
            CONTENT_BYTES_MAX,
            length_includes_kind=False,
            size_bytes=0,
            check=self._check_header,
        )
        self._long = bytearray()
        self._long_bytes = 0
        """Total length of the message that is being reassembled, or 0."""
        self._first = True

    @property
    def held_bytes(self) -> int:
        """Buffered bytes of an incomplete frame or message."""
        return self._buffer.held_bytes + len(self._long)

    def feed(self, data: bytes) -> Iterator[tuple[FrameKind, bytes | bytearray]]:
        """Yield the frames that these bytes complete. A reassembled message is one MESSAGE.

        Raises RemoteProtocolError for invalid frames.
        """
        for kind, view in self._buffer.feed(data):
            content = bytes(view)
            self._first = False
            if kind == FrameKind.FIRST:
                self._begin_reassembly(content)
            elif kind == FrameKind.NEXT:
                self._add_fragment(content)
            else:
                yield _KINDS[kind], content
                continue
            if len(self._long) == self._long_bytes:
                whole, self._long, self._long_bytes = self._long, bytearray(), 0
                yield FrameKind.MESSAGE, whole

    def _check_header(self, length: int, kind: int) -> None:
        if self._first and (kind not in _FIRST or length > HELLO_BYTES_MAX):
            require_plaintext(_HEAD.pack(length, kind))
            raise RemoteProtocolError(
                f"a first frame of kind {kind:#x} and {length} bytes, expected HELLO of at most"
                f" {HELLO_BYTES_MAX}"
            )
        if kind not in _KINDS:
            raise RemoteProtocolError(f"unknown frame kind {kind:#x}")
        if kind in _EMPTY and length:
            raise RemoteProtocolError(f"a frame of kind {kind:#x} and {length} bytes, expected 0")

    def _begin_reassembly(self, content: bytes) -> None:
        if self._long_bytes:
            raise RemoteProtocolError("a fragmented message begins inside another one")
        if len(content) <= _TOTAL.size:
            raise RemoteProtocolError(f"first fragment of {len(content)} bytes is too short")
        (total,) = _TOTAL.unpack_from(content)
        if not len(content) - _TOTAL.size < total <= self._message_bytes_max:
            raise PeerFault(
                LinkFault.OVERSIZED,
                f"invalid fragmented message: {total} bytes in total, "
                f"{len(content) - _TOTAL.size} in the first fragment; the limit is "
                f"{self._message_bytes_max}",
            )
        self._long_bytes = total
        self._long += content[_TOTAL.size :]

    def _add_fragment(self, content: bytes) -> None:
        if not self._long_bytes:
            raise RemoteProtocolError("continuation fragment without a first fragment")
        have = len(self._long) + len(content)
        if not content or have > self._long_bytes:
            raise RemoteProtocolError(
                f"invalid fragment of {len(content)} bytes: received {have} of a message of "
                f"{self._long_bytes}"
            )
        self._long += content


_KINDS = {kind.value: kind for kind in FrameKind if kind is not FrameKind.TUNNEL}
_FIRST = frozenset({FrameKind.HELLO, FrameKind.REFUSED, FrameKind.ATTACH})
_EMPTY = frozenset({FrameKind.CHOSEN, FrameKind.BYE, FrameKind.END, FrameKind.BYE_ACK})


class SendQueue:
    """A link's send queue, in which urgent messages overtake the others.

    Urgent messages are sent even between the fragments of a large one, so that a JOIN_ACK does not
    delay a heartbeat. [FDP/1 R18] All others keep their order, because a delta must not overtake
    the MAP that it changes.
    """

    def __init__(self) -> None:
        self._urgent: deque[bytes] = deque()
        self._normal: deque[bytes] = deque()
        self._long: bytes | None = None
        self._fragment_offset = 0
        """Offset of the next fragment in the message that is being sent."""
        self.waiting_bytes = 0

    def __len__(self) -> int:
        return len(self._urgent) + len(self._normal) + (self._long is not None)

    def add(self, message: bytes, *, urgent: bool = False) -> None:
        """Queue a message. One that needs fragmenting is never urgent."""
        assert message, "an empty message"
        urgent = urgent and len(message) <= CONTENT_BYTES_MAX
        (self._urgent if urgent else self._normal).append(message)
        self.waiting_bytes += len(message)

    def take(self, bytes_max: int) -> list[bytes]:
        """Remove and return frames until they reach `bytes_max` or the queue is empty."""
        frames: list[bytes] = []
        size = 0
        while size < bytes_max:
            if self._urgent:
                piece = self._urgent.popleft()
                self.waiting_bytes -= len(piece)
                frames.append(frame(FrameKind.MESSAGE, piece))
            elif self._long is not None:
                frames.append(self._next_fragment(self._long))
            elif self._normal:
                piece = self._normal.popleft()
                if len(piece) <= CONTENT_BYTES_MAX:
                    self.waiting_bytes -= len(piece)
                    frames.append(frame(FrameKind.MESSAGE, piece))
                else:
                    frames.append(self._first_fragment(piece))
            else:
                break
            size += len(frames[-1])
        return frames

    def _first_fragment(self, message: bytes) -> bytes:
        self._long = message
        self._fragment_offset = CONTENT_BYTES_MAX - _TOTAL.size
        self.waiting_bytes -= self._fragment_offset
        return frame(FrameKind.FIRST, _TOTAL.pack(len(message)) + message[: self._fragment_offset])

    def _next_fragment(self, message: bytes) -> bytes:
        piece = message[self._fragment_offset : self._fragment_offset + CONTENT_BYTES_MAX]
        self._fragment_offset += len(piece)
        self.waiting_bytes -= len(piece)
        if self._fragment_offset == len(message):
            self._long = None
        return frame(FrameKind.NEXT, piece)

    def begin_again(self) -> None:
        """Requeue a partly sent message, so that a new connection sends it from the start."""
        if self._long is not None:
            self._normal.appendleft(self._long)
            self.waiting_bytes += self._fragment_offset
            self._long = None

    def drop_oldest(self) -> bool:
        """Drop the oldest unsent message, urgent ones last. Return False if there is none."""
        queue = self._normal or self._urgent
        if not queue:
            return False
        self.waiting_bytes -= len(queue.popleft())
        return True

    def take_whole(self) -> list[bytes]:
        """Remove and return all messages, to send them another way."""
        self.begin_again()
        messages = [*self._urgent, *self._normal]
        self.clear()
        return messages

    def clear(self) -> int:
        """Drop all messages, and return their number."""
        count = len(self)
        self._urgent.clear()
        self._normal.clear()
        self._long = None
        self.waiting_bytes = 0
        return count
