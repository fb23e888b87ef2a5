"""Sends a durable message as a body for some members, followed by a header for all.

The header's position in the order is the message's, so a body without a header is never delivered.
Consecutive bodies share one message, `BODIES` and a list, and their headers take the next numbers.
A header has the form of a whole message: one empty sample with the last sample's metadata, and one
with `_HEADER`.
"""

import asyncio
import contextlib

import msgspec

from orderwire.base import ClosedError, MembershipLostError, parsed
from orderwire.messaging.envelopes import pack_envelopes
from orderwire.messaging.total.bursts import BURST_BYTES
from orderwire.messaging.total.fragments import fragments
from orderwire.messaging.total.group import TotalGroup
from orderwire.messaging.total.payload import WriteEntry
from orderwire.records.samples import Envelope

BODIES = b"\x0b*body"
"""The header of an invalid topic name."""
SPLIT_BYTES_MIN = 256
"""A smaller body costs less than a second message, so it goes to all members."""
_HEADER = Envelope(b"", meta=b"H")
_decoder = msgspec.msgpack.Decoder(list[bytes])


def header_samples(last: Envelope) -> bytes:
    """Return what replaces the body in a header."""
    return pack_envelopes([Envelope(b"", meta=last.meta), _HEADER], BURST_BYTES)[0][0]


def is_header(entry: WriteEntry) -> bool:
    """Return whether a message lacks its body."""
    return len(entry.envelopes) == 2 and entry.envelopes[1].meta == _HEADER.meta


def decode_bodies(payload: bytes, number: int) -> dict[int, bytes]:
    """Return a message's bodies by the numbers of their headers. Raises RemoteProtocolError."""
    bodies: list[bytes] = parsed(_decoder.decode, payload[len(BODIES) :], "message bodies")
    return dict(enumerate(bodies, number + 1))


class OpenBodies:
    """The split messages of this event-loop iteration. Call `seal` before any other write."""

    def __init__(self) -> None:
        self.group: TotalGroup | None = None
        """None while no message is waiting."""
        self._headers: list[bytes] = []
        self._bodies: list[bytes] = []
        self._mask = self._size = 0
        self._loop = asyncio.get_running_loop()

    def add(self, group: TotalGroup, mask: int, header: bytes, body: bytes) -> int:
        """Take a message whose header needs no fragments, and return its number."""
        size = len(header) + len(body)
        if mask != self._mask or self._size + size > BURST_BYTES:
            self.seal()
        self.group = group
        self._mask = mask
        self._headers.append(header)
        self._bodies.append(body)
        self._size += size
        count = len(self._headers)
        # A later seal must not fill the buffer, or a write after `drain` could fail.
        if size > BURST_BYTES // 2 or group.room < count + 2 or not group.can_spare(2 * self._size):
            self.seal()
            return group.next_number - 1
        if count == 1:
            self._loop.call_soon(self.seal)
        return group.next_number + count

    def seal(self) -> None:
        """Queue the waiting messages, if any."""
        if (group := self.group) is not None:
            headers = self._headers
            bodies = self._bodies
            self.group = None
            self._headers = []
            self._bodies = []
            self._size = 0
            with contextlib.suppress(MembershipLostError, ClosedError):  # the next call raises it
                group.write_parts(fragments(BODIES + msgspec.msgpack.encode(bodies)), self._mask)
                group.write_parts(headers, None)
