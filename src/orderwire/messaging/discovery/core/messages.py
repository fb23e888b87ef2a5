"""The messages of FDP/1 and their wire format: tagged MessagePack arrays.

`to` is the destination's id, which the receiver checks because an address can be reused [FDP/1 R5].
`frm` is the id of the previous hop. In a broadcast, `row` is the originator's header and `seq` its
sequence number, and the receiver forwards to the ids after its own, up to `hi` in `direction`. Long
member lists are deflated, which shrinks a header with its address from 41 to 22 bytes.
"""

import zlib
from collections.abc import Sequence
from enum import IntEnum
from typing import Annotated, TypeAlias, TypeVar

import msgspec
from msgspec.structs import replace

from orderwire.base import NS_PER_MS, RemoteProtocolError, parsed, probe

COUNT_MAX = (1 << 63) - 1
HOPS_MAX = 1 << 16
"""A broadcast is not forwarded beyond this hop count."""

Id = Annotated[int, msgspec.Meta(ge=0)]
Count = Annotated[int, msgspec.Meta(ge=0, le=COUNT_MAX)]
Hops = Annotated[int, msgspec.Meta(ge=0, le=HOPS_MAX)]
Text = Annotated[str, msgspec.Meta(max_length=255)]
"""An address, GUID or name."""
Direction = Annotated[int, msgspec.Meta(ge=-1, le=1)]

MESSAGE_BYTES_MAX = 16 << 20
"""Largest message accepted from a peer, before and after decompression."""
PATTERNS_MAX = 1_024
"""Maximum number of reader patterns of one participant or discovery domain."""


class Status(IntEnum):
    """The membership state of an incarnation."""

    LIVE = 0
    LEFT = 1
    """It announced its departure. The state is final."""
    EXPIRED = 2
    """Timed out or superseded. This verdict is local: receivers of a header decide by its age."""


class Row(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A participant's header: its membership entry without the MAP. [FDP/1 R15]"""

    id: Id
    inc: Count
    """Incarnation number. The higher one wins a conflict over an id or address."""
    ver: Count
    """Latest MAP version that the sender knows to exist."""
    hb: Count
    """Heartbeat counter; only the owner increments it."""
    age_ms: Count
    """Age of the evidence, rounded up so that forwarding never makes it fresher."""
    addr: Text
    status: Status = Status.LIVE
    has_map: bool = False
    """Whether the sender holds version `ver` of the MAP and can serve a pull."""


class Contact(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A participant's identity and address, without MAP or liveness evidence."""

    id: Id
    addr: Text
    inc: Count


class MapRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An encoded MAP: a snapshot and the deltas since. The protocol treats both as opaque."""

    ver: Count
    """Version after all deltas."""
    full: bytes
    deltas: tuple[bytes, ...] = ()

    @property
    def size_bytes(self) -> int:
        """Encoded size without framing."""
        size = len(self.full)
        return size + sum(map(len, self.deltas)) if self.deltas else size

    def with_delta(self, ver: int, delta: bytes) -> "MapRecord":
        """Return this record with one more delta, which produces version `ver`."""
        return MapRecord(ver, self.full, (*self.deltas, delta))


class Carried(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A MAP with its owner's header."""

    row: Row
    map: MapRecord


class DeltaChain(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Consecutive deltas, one per version, from the version `base` that the receiver holds."""

    row: Row
    base: Count
    deltas: tuple[bytes, ...]


class Have(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The MAP version that the sender holds; 0 for none. Replaces the bitmap of [S002:sec.4]."""

    id: Id
    inc: Count
    ver: Count


# -- bootstrap server ----------------------------------------------------------------------


class RequestId(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """Participant → server: lease an id. Idempotent per GUID. [FDP/1 R1]"""

    guid: Text
    addr: Text
    lost_inc: Count = 0
    """The incarnation that lost its id in a conflict, or 0. The server must issue a higher one."""
    wish: Id | None = None
    """Preferred id, granted if it is free."""


class IdReply(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """Server → participant: its id, and the other leaseholders in order of issue. [FDP/1 R2]"""

    guid: Text
    id: Id
    inc: Count
    id_space: Id
    """Ids are 0 … id_space-1. The value 0 encodes 2⁶⁴, which MessagePack cannot hold."""
    members: tuple[Contact, ...]


class Full(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """Server → participant: no id is available; retry after `retry_ms`."""

    guid: Text
    retry_ms: Count
    recovering: bool = False
    """The server lost its lease table and is rebuilding it from renewals."""
    limit: Count = 0
    """The domain's capacity, all of which is in use; 0 during recovery."""


class Renew(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """Participant → server: renew the lease. [FDP/1 R16]"""

    id: Id
    guid: Text
    inc: Count
    addr: Text


class RenewOk(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """Server → participant: the lease is renewed; `members` are the other leaseholders."""

    id: Id
    inc: Count
    members: tuple[Contact, ...]


class RenewNo(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """Server → participant: renewal is refused, so the participant must request a new id."""

    id: Id
    inc: Count


class Release(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """Participant → server: end the lease."""

    id: Id
    guid: Text
    inc: Count


# -- seeds ---------------------------------------------------------------------------------


class Hello(msgspec.Struct, frozen=True, array_like=True, tag=8, gc=False):
    """Joiner → seed: propose an id. [FDP/1 5]"""

    id: Id
    inc: Count
    addr: Text


class Members(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    """Seed → joiner: the id is accepted, with the seed's member list."""

    id: Id
    """The joiner's id; with `inc`, it identifies the proposal."""
    inc: Count
    members: tuple[Contact, ...]


class Taken(msgspec.Struct, frozen=True, array_like=True, tag=10, gc=False):
    """Seed → joiner: the proposed id is in use."""

    id: Id
    inc: Count


# -- between participants ---------------------------------------------------------------------


class _Routed(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The fields with which every broadcast begins."""

    to: Id
    frm: Id
    row: Row
    seq: Count
    hop: Hops
    hi: Id
    direction: Direction


class _Ack(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies the hop of a broadcast that has arrived."""

    to: Id
    frm: Id
    src: Id
    inc: Count
    seq: Count
    direction: Direction


class Join(_Routed, frozen=True, tag=16):
    """Broadcast: a new participant and its MAP. [S002:fig.7, FDP/1 R6]"""

    first: bool
    """Marks the joiner's nearest target, which also reports the ids between the two. [FDP/1 R8]"""
    map: MapRecord
    have: tuple[Have, ...]
    members: tuple[Contact, ...]
    """The members that the previous hop knows in the receiver's range."""


class JoinAck(_Ack, frozen=True, tag=17):
    """Per-hop acknowledgement of a JOIN. Only first hops return MAPs. [S002:fig.6, FDP/1 R8]"""

    maps: tuple[Carried, ...] | None


class Update(_Routed, frozen=True, tag=18):
    """Broadcast: a delta from MAP version `base` to `row.ver`. [S002:fig.8, FDP/1 R12]"""

    base: Count
    delta: bytes


class Heartbeat(_Routed, frozen=True, tag=19):
    """Broadcast: liveness evidence and the current MAP version. [FDP/1 R12]"""


class Leave(_Routed, frozen=True, tag=20):
    """Broadcast: this incarnation leaves the domain. [S002:fig.9, FDP/1 R17]"""


class LeaveAck(_Ack, frozen=True, tag=21):
    """Per-hop acknowledgement of a LEAVE."""


class Pull(msgspec.Struct, frozen=True, array_like=True, tag=22, gc=False):
    """Request the MAPs listed in `have`, if the receiver holds newer versions."""

    to: Id
    frm: Id
    have: tuple[Have, ...]


class Maps(msgspec.Struct, frozen=True, array_like=True, tag=23, gc=False):
    """Response to a pull: each MAP in full, or as deltas from the requester's version."""

    to: Id
    frm: Id
    maps: tuple[Carried, ...]
    chains: tuple[DeltaChain, ...] = ()


class Sync(msgspec.Struct, frozen=True, array_like=True, tag=24, gc=False):
    """Anti-entropy request: a digest of all headers that the sender knows. [FDP/1 R15]"""

    to: Id | None
    """None accepts any participant at the address, as when probing a seed or an expired peer."""
    frm: Id
    rows: tuple[Row, ...]


class SyncReply(msgspec.Struct, frozen=True, array_like=True, tag=25, gc=False):
    """Anti-entropy response: the headers that are newer here, and a pull for missing MAPs."""

    to: Id
    frm: Id
    rows: tuple[Row, ...]
    want: tuple[Have, ...]


class NotMe(msgspec.Struct, frozen=True, array_like=True, tag=26, gc=False):
    """A message for id `asked` reached the participant `id` instead. [FDP/1 R5]"""

    asked: Id
    id: Id


# -- interest-only delivery and gateways ---------------------------------------------------


class Ask(msgspec.Struct, frozen=True, array_like=True, tag=27, gc=False):
    """Request the endpoints that may match the sender's, after seeing a summary. [FDP/1 5]"""

    to: Id
    inc: Count
    """The receiver's incarnation."""
    frm: Id
    number: Count
    hashes: bytes
    """The requested `topic_hash` values, four bytes each, ascending."""
    patterns: Annotated[tuple[Text, ...], msgspec.Meta(max_length=PATTERNS_MAX)]
    """Also requests the writers whose topics match these patterns."""


class Detail(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A participant's data and its requested endpoints, encoded as a MAP."""

    id: Id
    inc: Count
    ver: Count
    """Version of its MAP, not counting changes of foreign entries."""
    age_ms: Count
    """Age of its latest liveness evidence."""
    map: bytes


class Details(msgspec.Struct, frozen=True, array_like=True, tag=28, gc=False):
    """Response to an ASK: the sender's own `Detail`, or a gateway's for its domain's members."""

    to: Id
    frm: Id
    inc: Count
    """The sender's incarnation."""
    number: Count
    """Echoes the ASK's request number."""
    ver: Count
    """Version of the sender's summary when it responded."""
    entries: tuple[Detail, ...]


class Note(msgspec.Struct, frozen=True, array_like=True, tag=29, gc=False):
    """Data for the receiving participant, which the protocol does not interpret."""

    frm: Id
    inc: Count
    """The sender's incarnation."""
    data: bytes


Broadcast: TypeAlias = Join | Update | Heartbeat | Leave
Addressed: TypeAlias = Broadcast | JoinAck | LeaveAck | Pull | Maps | Sync | SyncReply
FromServer: TypeAlias = IdReply | Full | RenewOk | RenewNo
ToServer: TypeAlias = RequestId | Renew | Release
OfSeeds: TypeAlias = Hello | Members | Taken
OnDemand: TypeAlias = Ask | Details
Message: TypeAlias = Addressed | NotMe | FromServer | ToServer | OfSeeds | OnDemand | Note

HEAD_BYTES = 48
ROW_BYTES = 24
CONTACT_BYTES = 24


_AddressedT = TypeVar("_AddressedT", bound=Addressed)


def aged(message: _AddressedT, held_ns: int) -> _AddressedT:
    """Add queueing time to the ages in a message, so that it revives no dead peer. [FDP/1 D11]"""
    by_ms = -(-held_ns // NS_PER_MS)
    if not by_ms:
        return message
    if isinstance(message, Broadcast):
        return replace(message, row=_aged_row(message.row, by_ms))
    if isinstance(message, Sync | SyncReply):
        return replace(message, rows=tuple(_aged_row(row, by_ms) for row in message.rows))
    if isinstance(message, JoinAck | Maps):
        carried = tuple(
            replace(each, row=_aged_row(each.row, by_ms)) for each in message.maps or ()
        )
        message = replace(message, maps=None if message.maps is None else carried)
    if isinstance(message, Maps):
        chains = tuple(replace(each, row=_aged_row(each.row, by_ms)) for each in message.chains)
        message = replace(message, chains=chains)
    return message


def _aged_row(row: Row, by_ms: int) -> Row:
    return replace(row, age_ms=row.age_ms + by_ms)


def nominal_bytes(message: Message) -> int:
    """Estimate a message's wire size without encoding it."""
    if isinstance(message, Join):
        lists_bytes = len(message.members) * CONTACT_BYTES + len(message.have) * ROW_BYTES
        return HEAD_BYTES + ROW_BYTES + message.map.size_bytes + lists_bytes
    if isinstance(message, JoinAck):
        return HEAD_BYTES + (_carried_bytes(message.maps) if message.maps else 0)
    if isinstance(message, Maps):
        chains = sum(ROW_BYTES + sum(map(len, each.deltas)) for each in message.chains)
        return HEAD_BYTES + _carried_bytes(message.maps) + chains
    if isinstance(message, Update):
        return HEAD_BYTES + ROW_BYTES + len(message.delta)
    if isinstance(message, Heartbeat | Leave):
        return HEAD_BYTES + ROW_BYTES
    if isinstance(message, Sync):
        return HEAD_BYTES + ROW_BYTES * len(message.rows)
    if isinstance(message, SyncReply):
        return HEAD_BYTES + ROW_BYTES * (len(message.rows) + len(message.want))
    if isinstance(message, Pull):
        return HEAD_BYTES + ROW_BYTES * len(message.have)
    if isinstance(message, IdReply | RenewOk | Members):
        return HEAD_BYTES + CONTACT_BYTES * len(message.members)
    if isinstance(message, Ask):
        return HEAD_BYTES + len(message.hashes) + sum(map(len, message.patterns))
    if isinstance(message, Details):
        return HEAD_BYTES + sum(ROW_BYTES + len(each.map) for each in message.entries)
    return HEAD_BYTES


def _carried_bytes(maps: tuple[Carried, ...]) -> int:
    return sum([ROW_BYTES + each.map.size_bytes for each in maps])


LISTED_BYTES = 52
"""Upper bound on an encoded header or contact, excluding its address."""
LISTED_LONGEST_BYTES = LISTED_BYTES + 4 * 255

_ListedT = TypeVar("_ListedT", Row, Contact)


def listed_bytes(each: Row | Contact) -> int:
    """Return an upper bound on the encoded size."""
    addr = each.addr
    return LISTED_BYTES + (len(addr) if addr.isascii() else 4 * len(addr))


def fitting(listed: Sequence[_ListedT], room_bytes: int) -> tuple[_ListedT, ...]:
    """Return the longest prefix that is guaranteed to fit in `room_bytes` when encoded."""
    if len(listed) * LISTED_LONGEST_BYTES > room_bytes:
        for at, each in enumerate(listed):
            room_bytes -= listed_bytes(each)
            if room_bytes < 0:
                probe("fdp: list cut")
                return tuple(listed[:at])
    return tuple(listed)


_Lists: TypeAlias = Sync | SyncReply | IdReply | RenewOk | Members
DEFLATED = b"\xc1"
"""Prefix of a compressed message. MessagePack never uses this byte."""
DEFLATED_FROM_BYTES = 512
INFLATED_TIMES_MAX = 64
"""Maximum compression ratio, so that a small message cannot force a large allocation."""

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def encode_plain(message: Message) -> bytes:
    """Encode a message without compression, which only costs time within one machine."""
    return _encoder.encode(message)


def encode(message: Message) -> bytes:
    """Encode a message; long member lists are compressed if the receiver will accept the ratio."""
    plain = _encoder.encode(message)
    if len(plain) < DEFLATED_FROM_BYTES or not isinstance(message, _Lists):
        return plain
    packer = zlib.compressobj(1, zlib.DEFLATED, -15)
    packed = DEFLATED + packer.compress(plain) + packer.flush()
    worthwhile = len(packed) < len(plain) <= INFLATED_TIMES_MAX * len(packed)
    return packed if worthwhile else plain


def _inflated(data: memoryview) -> bytes:
    unpacker = zlib.decompressobj(-15)
    try:
        plain = unpacker.decompress(
            data[1:], min(MESSAGE_BYTES_MAX, INFLATED_TIMES_MAX * len(data))
        )
    except zlib.error as error:
        raise RemoteProtocolError(f"invalid discovery message: {error}") from None
    if not unpacker.eof or unpacker.unused_data:
        raise RemoteProtocolError(
            f"compressed message of {len(data)} bytes is truncated, has trailing bytes, or "
            f"expands more than {INFLATED_TIMES_MAX} times"
        )
    return plain


def decode(data: bytes | bytearray | memoryview) -> Message:
    """Decode one message. Raises RemoteProtocolError if it is malformed or too large."""
    if len(data) > MESSAGE_BYTES_MAX:
        raise RemoteProtocolError(
            f"discovery message of {len(data)} bytes is too large; at most {MESSAGE_BYTES_MAX}"
        )
    if data[:1] == DEFLATED:
        data = _inflated(memoryview(data))
    return parsed(_decoder.decode, data, "invalid discovery message")
