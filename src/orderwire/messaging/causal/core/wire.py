"""What the PDUs of all ordering algorithms have in common on the wire.

Header: timestamp (8 bytes, little endian, in ticks), number (varint), destination set.

A destination set begins with a varint h. Its low bits select the encoding:

    …0   the bit mask itself is h >> 1 (masks below 2⁶⁹)
    …01  a list: h >> 2 process ids follow, ascending, as varints
    …11  a long bit mask: h >> 2 bytes follow, little endian, the last one not 0

The shortest of the three is sent; any of them is understood.
"""

import struct
from typing import Generic, cast

from orderwire.base import (
    Destinations,
    ProcessId,
    RemoteProtocolError,
    members_of,
    read_varint,
    varint_bytes,
    write_varint,
)
from orderwire.base.wire import encode_varint
from orderwire.messaging.causal.core.causal_node import PduT, Wait
from orderwire.messaging.causal.core.pdu import CausalPdu
from orderwire.messaging.causal.core.settings import OrderingSettings

INTEGER_BYTES = 4
"""The size of every integer in the layout that the papers use to count bytes."""
INLINE_MASK_BITS = 69
"""A varint carries 70 bits, one of which marks the rest as a mask."""
CACHED_SETS_MAX = 4_096
FRONT_BYTES = 4_096
"""The prefix of a large PDU that is expected to hold all its control information."""
COPIED_BYTES_MAX = 64 << 10

_STAMP = struct.Struct("<Q")
_encoded: dict[int, bytes] = {0: b"\x00"}
"""Cache of encoded destination sets, which recur often."""


def encode_set(mask: Destinations | int) -> bytes:
    """Return the shortest form of a destination set."""
    encoded = _encoded.get(mask)
    if encoded is None:
        if len(_encoded) >= CACHED_SETS_MAX:
            _encoded.clear()
        encoded = _encoded[mask] = _encode_set(mask)
    return encoded


def _encode_set(mask: int) -> bytes:
    members = list(members_of(Destinations(mask)))
    list_bytes = varint_bytes(len(members) << 2) + sum(map(varint_bytes, members))
    width = (mask.bit_length() + 7) // 8
    long_bytes = varint_bytes(width << 2) + width
    out = bytearray()
    if mask < 1 << INLINE_MASK_BITS and varint_bytes(mask << 1) <= min(list_bytes, long_bytes):
        write_varint(out, mask << 1)
    elif list_bytes <= long_bytes:
        write_varint(out, len(members) << 2 | 1)
        for member in members:
            write_varint(out, member)
    else:
        write_varint(out, width << 2 | 3)
        out += mask.to_bytes(width, "little")
    return bytes(out)


def decode_set(data: bytes, at: int, members: int) -> tuple[Destinations, int]:
    """Return the destination set at this offset and the offset after it.

    Raises RemoteProtocolError when it is malformed or names a process outside 0 … members-1.
    """
    head, at = read_varint(data, at)
    if not head & 1:
        mask = head >> 1
    elif head & 2:
        width = head >> 2
        if width > (members + 7) // 8 or at + width > len(data):
            raise RemoteProtocolError(f"bit mask of {width} bytes in a group of {members}")
        mask = int.from_bytes(data[at : at + width], "little")
        if width != (mask.bit_length() + 7) // 8:
            raise RemoteProtocolError(f"bit mask of {width} bytes ends with a zero byte")
        at += width
    else:
        count = head >> 2
        if count > members:
            raise RemoteProtocolError(f"list of {count} processes in a group of {members}")
        mask = 0
        last = -1
        for _ in range(count):
            member, at = read_varint(data, at)
            if not last < member < members:
                raise RemoteProtocolError(
                    f"process list is unsorted or out of range: {member} after {last}, group size "
                    f"{members}"
                )
            mask |= 1 << member
            last = member
    if mask >> members:
        raise RemoteProtocolError(f"set {mask:#x} names a process outside 0 … {members - 1}")
    return Destinations(mask), at


def encode_head(stamp: int, number: int, destinations: Destinations) -> bytes:
    """Return a message's header: its timestamp in ticks, its number and its destinations."""
    return _STAMP.pack(stamp) + encode_varint(number) + encode_set(destinations)


def decode_head(data: bytes, members: int) -> tuple[int, int, Destinations, int]:
    """Return stamp, number and destinations of a message, and the offset after them.

    Raises RemoteProtocolError when they are malformed or the destination set is empty.
    """
    # Written out for speed: every datagram passes here.
    try:
        (stamp,) = _STAMP.unpack_from(data)
        number = data[8]
        at = 9
        if number > 0x7F:
            byte = data[9]
            at = 10
            if byte < 0x80:
                number = number & 0x7F | byte << 7
            else:
                number, at = read_varint(data, 8)
        begin = at
        mask = data[at]
        at += 1
        if mask > 0x7F:
            mask = mask & 0x7F | data[at] << 7
            at += 1
    except (IndexError, struct.error):
        raise RemoteProtocolError(
            f"message of {len(data)} bytes is too short for its header"
        ) from None
    # Up to 13 members fit in two bytes.
    if mask & 1 or mask > 0x3FFF or mask >> 1 >> members:
        mask, at = decode_set(data, begin, members)
    else:
        mask >>= 1
    if not mask:
        raise RemoteProtocolError("a message without destinations")
    if stamp >> 63:
        raise RemoteProtocolError(f"timestamp {stamp} is not below 2⁶³")
    return stamp, number, Destinations(mask), at


def read_waits(
    data: bytes, at: int, stamp: int, count: int, members: int
) -> tuple[tuple[Wait, ...], int]:
    """Return `count` dependencies, each a sender and an age, and the offset after them.

    Raises RemoteProtocolError, and IndexError at the end of the data.
    """
    # Varints of up to three bytes are written out for speed: every datagram passes here.
    waits: list[Wait] = []
    seen = 0
    for _ in range(count):
        sender = data[at]
        at += 1
        if sender > 0x7F:
            sender, at = read_varint(data, at - 1)
        age = data[at]
        at += 1
        if age > 0x7F:
            byte = data[at]
            if byte < 0x80:
                age = age & 0x7F | byte << 7
                at += 1
            elif data[at + 1] < 0x80:
                age = age & 0x7F | (byte & 0x7F) << 7 | data[at + 1] << 14
                at += 2
            else:
                age, at = read_varint(data, at - 1)
        if sender >= members or seen >> sender & 1:
            raise RemoteProtocolError(
                f"dependency on sender {sender}, repeated or outside 0 … {members - 1}"
            )
        seen |= 1 << sender
        if not 0 < age <= stamp:
            raise RemoteProtocolError(
                f"invalid dependency: {age} ticks older than {stamp}, the message's timestamp"
            )
        waits.append((sender, stamp - age))
    return tuple(waits), at


class HeadedCodec(Generic[PduT]):
    """Header, control information, payload; an algorithm's codec adds `_parse`."""

    def __init__(self, me: ProcessId, settings: OrderingSettings) -> None:
        self._members = settings.members

    def encode(self, pdu: PduT) -> bytes:
        """Return the whole PDU."""
        return pdu.control + pdu.payload

    def decode(self, data: bytes | memoryview) -> PduT:
        """Parse what `encode` wrote.  Raises RemoteProtocolError on anything else.

        Of a large PDU in a receive buffer, only the front is copied at first, which holds all
        control information of most of them: so the payload is copied once.
        """
        try:
            if isinstance(data, bytes):
                return self._parse(data, data)
            if len(data) > FRONT_BYTES:
                try:
                    return self._parse(bytes(data[:FRONT_BYTES]), data)
                except (IndexError, RemoteProtocolError):
                    pass
            return self._parse(bytes(data), data)
        except IndexError:
            raise RemoteProtocolError(
                f"control information runs past the end ({len(data)} bytes)"
            ) from None

    def _parse(self, front: bytes, data: bytes | memoryview) -> PduT:
        """Parse the front of a PDU, or all of it.  Raises RemoteProtocolError and IndexError."""
        raise NotImplementedError


class UntaggedCodec(HeadedCodec[CausalPdu]):
    """The header, then the payload."""

    def _parse(self, front: bytes, data: bytes | memoryview) -> CausalPdu:
        stamp, number, destinations, at = decode_head(front, self._members)
        return CausalPdu(number, stamp, destinations, front[:at], payload_of(front, data, at))


def payload_of(front: bytes, data: bytes | memoryview, at: int) -> bytes:
    """Return a PDU's bytes from this offset on. `front` is a prefix of `data`.

    From a read-only view of more than `COPIED_BYTES_MAX` bytes it returns a view, not a copy.
    """
    if len(front) == len(data):
        return front[at:]
    if len(data) > COPIED_BYTES_MAX and memoryview(data).readonly:
        return cast(bytes, data[at:])
    return bytes(data[at:])
