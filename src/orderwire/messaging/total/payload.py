"""The format of participants' greetings and samples in a total-order group.  [S003]

    length of the topic's name << 1 | several     varint; 0: a greeting follows
    topic's name
    write timestamp, in nanoseconds               8 bytes, little endian
    data, or if `several`, a burst of one message

A message names its topic, so that it can be decoded by itself. Topic numbers are agreed on the
data streams, which break and reconnect independently of view changes.
"""

import struct
from collections.abc import Sequence
from functools import lru_cache
from hashlib import blake2b
from typing import NamedTuple

import msgspec

from orderwire.base import (
    Instant,
    ProcessId,
    RemoteProtocolError,
    parsed,
    read_varint,
)
from orderwire.base.names import NAME_BYTES_MAX
from orderwire.base.wire import encode_varint
from orderwire.messaging.control import SequenceStart, Subscribe
from orderwire.messaging.envelopes import pack_envelopes, unpack_envelopes
from orderwire.records.samples import Envelope

BURST = b"\x05**"
"""The header of a burst (see `bursts`), which is that of an invalid topic name."""

STARTS = b"\x0d*start"
"""The header of a list of `SequenceStart`s, which is also that of an invalid topic name."""
COMPLETE_VERSION = (-1, -2)
"""In a first greeting's `closed`, unless the sender's version is `INCOMPLETE`."""
TAKES_HEADERS = -3
"""Likewise: the member understands split messages and reports; see `durable`."""
HOLDS_SAMPLES = -4
"""Likewise: the member has a log, and appends for writers that fail."""
KNOWS_PAST = -5
"""Likewise: the member's handover has all samples that precede this view."""
SENDS_PAST = -6
"""Likewise: the member will report the samples from before the group's founding."""

HANDOVER_TOPIC = "*"
"""Not a valid topic name, so no sample has it."""

_STAMP = struct.Struct("<q")


class Greeting(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Which participant a member is, and its readers. Sent first, and when the readers change."""

    participant: ProcessId
    """Its participant id, which may differ from its member id in the view."""
    name: str
    group: bytes
    """The `digest` of the order and the set of participants. It must be equal at all members."""
    opened: tuple[Subscribe, ...] = ()
    closed: tuple[int, ...] = ()
    """The tokens of readers that were closed. In a first greeting, the sender's feature flags."""


class WriteEntry(NamedTuple):
    """The samples of one write to a topic."""

    topic: str
    stamp: Instant
    data: Sequence[bytes]
    envelopes: Sequence[Envelope] = ()
    """In a burst, the samples whose payloads are `data`."""


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Greeting)
_starts_decoder = msgspec.msgpack.Decoder(list[SequenceStart])


def digest(order: str, participants: str) -> bytes:
    """Return the value of `Greeting.group`, which distinguishes unrelated sets of participants."""
    return blake2b(f"{order}\n{participants}".encode(), digest_size=8).digest()


def encode_greeting(greeting: Greeting) -> bytes:
    """Encode a greeting as a message."""
    return b"\x00" + _encoder.encode(greeting)


def is_greeting(payload: bytes) -> bool:
    """Return whether `encode_greeting` has made this message."""
    return payload[:1] == b"\x00"


def encode_starts(starts: list[SequenceStart]) -> bytes:
    """Return the message with these responses."""
    return STARTS + _encoder.encode(starts)


def decode_starts(payload: bytes) -> list[SequenceStart]:
    """Return the responses that follow `STARTS`.  Raises RemoteProtocolError."""
    starts: list[SequenceStart] = parsed(
        _starts_decoder.decode, payload[len(STARTS) :], "readers' starts"
    )
    return starts


@lru_cache(4_096)
def head(topic: str, *, several: bool) -> bytes:
    """Return the part of the header that precedes the timestamp."""
    name = topic.encode()
    return encode_varint(len(name) << 1 | several) + name


def encode_stamp(stamp: Instant) -> bytes:
    """Encode the timestamp, which follows `head`."""
    return _STAMP.pack(stamp)


def encode_handover(envelope: Envelope, stamp: Instant) -> bytes:
    """Return a message on `HANDOVER_TOPIC`."""
    body, _, _ = pack_envelopes([envelope], 0)[0]
    return head(HANDOVER_TOPIC, several=True) + encode_stamp(stamp) + body


def decode_burst(payload: bytes) -> tuple[Instant, bytes]:
    """Return the timestamp and the burst that follow `BURST`.  Raises RemoteProtocolError."""
    if len(payload) < len(BURST) + _STAMP.size:
        raise RemoteProtocolError(f"truncated burst of {len(payload)} bytes")
    return _STAMP.unpack_from(payload, len(BURST))[0], payload[len(BURST) + _STAMP.size :]


def decode(payload: bytes) -> Greeting | WriteEntry:
    """Decode a member's message. Raises RemoteProtocolError."""
    first, at = read_varint(payload, 0)
    if not first:
        greeting: Greeting = parsed(_decoder.decode, payload[at:], "greeting")
        return greeting
    length = first >> 1
    begin = at + length + _STAMP.size
    if not 0 < length <= NAME_BYTES_MAX or begin > len(payload):
        raise RemoteProtocolError(
            f"topic name of {length} bytes in a message of {len(payload)} bytes, expected 1 to "
            f"{NAME_BYTES_MAX} bytes followed by a timestamp"
        )
    try:
        topic = payload[at : at + length].decode()
    except UnicodeDecodeError as error:
        raise RemoteProtocolError(f"topic name is not valid UTF-8: {error}") from None
    (stamp,) = _STAMP.unpack_from(payload, at + length)
    if not first & 1:
        return WriteEntry(topic, Instant(stamp), (payload[begin:],))
    envelopes = unpack_envelopes(payload, begin)
    return WriteEntry(topic, Instant(stamp), [each.data for each in envelopes], envelopes)
