"""Messages between a 1C channel's relay and its members.  [S003:sec.2]

All begin with the magic and the kind, one byte.  Then:

    HELLO    relay (8) · member (2) · incarnation (8) · version (1) · UDP port (2)
    WELCOME  relay (8) · group (4) · port (2) · loss (8) · seed (8) · bit mask of connected members
    REFUSED  relay (8) · reason, in UTF-8
    UP       relay (8) · member (2) · incarnation (8) · number of the first PDU (8) · PDUs
    DOWN     relay (8) · CSN of the first PDU (8) · PDUs

A member sends HELLO on a TCP connection of its own and gets WELCOME or REFUSED. UP and DOWN then
travel on the transport.

All integers are little endian; a PDU is its source (2), its length (2), its route (`with_route`)
and its bytes. `relay` is the relay's incarnation, 0 if the sender does not know it yet. The PDUs of
a datagram are numbered consecutively: by their sender in UP, by the channel (CSN) in DOWN.
"""

import socket
import struct
from typing import Any

import msgspec

from orderwire.base import GROUP_SIZE_MAX, RemoteProtocolError, parsed
from orderwire.net.datagram import Address
from orderwire.net.identity import Identity

MAGIC = b"O1"
HELLO, WELCOME, REFUSED, UP, DOWN = 0, 2, 3, 4, 5
VERSION = 2
DROPPED = b"dropped"
"""A relay's control message to a member whose datagram it has dropped to simulate loss."""

_HEAD_BYTES = 3
_JOIN = struct.Struct("<QHQBH")
_WELCOME = struct.Struct("<Q4sHdQ")
_RELAY = struct.Struct("<Q")
_UP = struct.Struct("<QHQQ")
_DOWN = struct.Struct("<QQ")

PDU_BYTES_MAX = 56_000
"""The largest PDU that fits one datagram with all headers."""
UP_HEAD_BYTES = _HEAD_BYTES + _UP.size
DOWN_HEAD_BYTES = _HEAD_BYTES + _DOWN.size
NUMBER_MAX = (1 << 64) - 1
WHY_BYTES_MAX = 500
_KINDS = [MAGIC + bytes((kind,)) for kind in range(6)]


class RelayCall(msgspec.Struct, frozen=True):
    """The fields by which a HELLO names its sender and the relay."""

    relay: int
    member: int
    incarnation: int


class RelayWelcome(msgspec.Struct, frozen=True):
    """A relay's response to an accepted HELLO."""

    relay: int
    multicast: Address | None
    """The multicast group and port to which the relay sends; None for unicast."""
    loss: float
    """The fraction of the relay's datagrams that each receiver drops, to simulate loss."""
    seed: int
    present: int
    """Bit mask of the connected members."""


class RelayRefusal(msgspec.Struct, frozen=True):
    """A relay's reason for rejecting a member."""

    relay: int
    why: str


class Up(msgspec.Struct, frozen=True, gc=False):
    """The header of a datagram with a member's PDUs."""

    relay: int
    member: int
    incarnation: int
    first: int


class RelayRoster(msgspec.Struct, frozen=True, array_like=True):
    """The members at the relay: all for a new connection, then each change in a PDU."""

    csn: int
    """The first PDU to which it applies."""
    present: bytes
    """Bit mask of the connected members."""
    holders: list[tuple[int, int, Identity]]
    """Member id, incarnation and certificate."""


_roster = msgspec.msgpack.Decoder(RelayRoster)


def decode_roster(data: bytes | memoryview) -> RelayRoster:
    """Parse a roster.  Raises RemoteProtocolError."""
    roster: RelayRoster = parsed(_roster.decode, data, "roster")
    for member, _, _ in roster.holders:
        _check_member(member)
    return roster


def encode_join(call: RelayCall, port: int) -> bytes:
    """Return the HELLO of a member with this UDP port."""
    return _KINDS[HELLO] + _JOIN.pack(call.relay, call.member, call.incarnation, VERSION, port)


def decode_join(data: bytes | memoryview) -> tuple[RelayCall, int, int]:
    """Return the call, version and UDP port of a HELLO.  Raises RemoteProtocolError."""
    relay, member, incarnation, version, port = _unpack(_JOIN, data)
    _check_member(member)
    return RelayCall(relay, member, incarnation), version, port


def kind_of(data: bytes | memoryview) -> int:
    """Return the kind of a datagram.  Raises RemoteProtocolError."""
    if len(data) < _HEAD_BYTES or data[0] != MAGIC[0] or data[1] != MAGIC[1]:
        raise RemoteProtocolError(f"datagram of {len(data)} bytes is not in the relay protocol")
    return data[2]


def encode_welcome(welcome: RelayWelcome) -> bytes:
    """Return a WELCOME."""
    group, port = welcome.multicast or ("0.0.0.0", 0)
    mask = welcome.present.to_bytes((welcome.present.bit_length() + 7) // 8, "little")
    head = _WELCOME.pack(welcome.relay, socket.inet_aton(group), port, welcome.loss, welcome.seed)
    return _KINDS[WELCOME] + head + mask


def decode_welcome(data: bytes | memoryview) -> RelayWelcome:
    """Parse a WELCOME.  Raises RemoteProtocolError."""
    relay, group, port, loss, seed = _unpack(_WELCOME, data)
    mask = data[_HEAD_BYTES + _WELCOME.size :]
    if len(mask) > GROUP_SIZE_MAX // 8 or not 0.0 <= loss < 1.0:
        raise RemoteProtocolError(f"a welcome with loss {loss} and {len(mask)} bytes of members")
    multicast = (socket.inet_ntoa(group), port) if port else None
    return RelayWelcome(relay, multicast, loss, seed, int.from_bytes(mask, "little"))


def encode_refused(refused: RelayRefusal) -> bytes:
    """Return a REFUSED."""
    why = refused.why.encode()[:WHY_BYTES_MAX]
    return _KINDS[REFUSED] + _RELAY.pack(refused.relay) + why


def decode_refused(data: bytes | memoryview) -> RelayRefusal:
    """Parse a REFUSED.  Raises RemoteProtocolError."""
    (relay,) = _unpack(_RELAY, data)
    why = bytes(data[_HEAD_BYTES + _RELAY.size :][:WHY_BYTES_MAX])
    return RelayRefusal(relay, why.decode("utf-8", "replace"))


def encode_up(up: Up) -> bytes:
    """Return the header of an UP; its PDUs follow."""
    return _KINDS[UP] + _UP.pack(up.relay, up.member, up.incarnation, up.first)


def decode_up(data: bytes | memoryview) -> Up:
    """Parse the header of an UP. Raises RemoteProtocolError."""
    up = Up(*_unpack(_UP, data))
    _check_member(up.member)
    return up


def encode_down(relay: int, first: int) -> bytes:
    """Return the header of a DOWN; its PDUs follow."""
    return _KINDS[DOWN] + _DOWN.pack(relay, first)


def decode_down(data: bytes | memoryview) -> tuple[int, int]:
    """Return the relay of a DOWN and the CSN of its first PDU.  Raises RemoteProtocolError."""
    return _unpack(_DOWN, data)


def _unpack(form: struct.Struct, data: bytes | memoryview) -> tuple[Any, ...]:
    try:
        return form.unpack_from(data, _HEAD_BYTES)
    except struct.error:
        raise RemoteProtocolError(
            f"a datagram of {len(data)} bytes, expected {_HEAD_BYTES + form.size} at least"
        ) from None


def _check_member(member: int) -> None:
    if not 0 <= member < GROUP_SIZE_MAX:
        raise RemoteProtocolError(f"process {member}, expected less than {GROUP_SIZE_MAX}")
