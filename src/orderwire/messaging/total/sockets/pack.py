"""Packs: consecutive messages to the same destinations, carried by one PDU.

A pack begins with the number of its first message (varint); each message is its length (varint)
and its bytes.
"""

from collections.abc import Sequence

import msgspec

from orderwire.base import (
    Destinations,
    Instant,
    ProcessId,
    RemoteProtocolError,
    read_varint,
    write_varint,
)
from orderwire.messaging.causal.core.pdu import Delivered

PACK_MESSAGES_MAX = 4_096


class PackLimits(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Size limits of the send queue, packs and messages."""

    pack_bytes: int = 4_096
    """Most payload bytes in a pack, unless a single message is larger."""
    queue_messages_max: int = 4_096
    """The queue length at which writers must wait."""
    queue_bytes_max: int = 4 << 20
    message_bytes_max: int = 48_000


class TotalMessage(msgspec.Struct, frozen=True, gc=False):
    """A message delivered by a `TotalGroup`."""

    source: ProcessId
    """The sender's member id."""
    number: int
    """The sender's sequence number, starting at 0."""
    destinations: Destinations
    """Bit mask of destination ids. `TotalGroup.write` accepts it for a reply."""
    payload: bytes
    """The message's bytes."""
    stamp: Instant
    """The sender's timestamp, in nanoseconds, when the message's batch was submitted."""


def encode_pack(first: int, messages: Sequence[bytes]) -> bytes:
    """Return a pack of consecutively numbered messages."""
    assert 0 < len(messages) <= PACK_MESSAGES_MAX
    out = bytearray()
    write_varint(out, first)
    for message in messages:
        length = len(message)
        while length > 0x7F:
            out.append(length & 0x7F | 0x80)
            length >>= 7
        out.append(length)
        out += message
    return bytes(out)


def decode_pack(pack: bytes) -> tuple[int, list[bytes]]:
    """Return the number of the first message, and the messages.  Raises RemoteProtocolError."""
    first, at = read_varint(pack, 0)
    end = len(pack)
    messages: list[bytes] = []
    while True:
        if at < end and pack[at] < 0x80:
            length, at = pack[at], at + 1
        elif at + 1 < end and pack[at + 1] < 0x80:
            length, at = pack[at] & 0x7F | pack[at + 1] << 7, at + 2
        else:
            length, at = read_varint(pack, at)
        if length > end - at:
            raise RemoteProtocolError(f"a message of {length} bytes with {end - at} bytes left")
        start, at = at, at + length
        messages.append(pack[start:at])
        if at == end:
            return first, messages
        if len(messages) == PACK_MESSAGES_MAX:
            raise RemoteProtocolError(f"more than {PACK_MESSAGES_MAX} messages in one pack")


def unpack(delivered: Delivered) -> list[TotalMessage]:
    """Return the messages of a pack.  Raises RemoteProtocolError."""
    first, payloads = decode_pack(delivered.payload)
    source, destinations, stamp = delivered.source, delivered.destinations, delivered.stamp
    return [
        TotalMessage(source, number, destinations, payload, stamp)
        for number, payload in enumerate(payloads, first)
    ]
