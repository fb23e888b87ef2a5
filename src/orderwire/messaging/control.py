"""The control messages that match topics with readers, sent over the members' streams.

On each connection both sides send their whole `Declarations`, and later changes follow in order. A
writer's participant declares its topics under small numbers, and a reader's participant responds
with its count of matching readers. Readers are also advertised, before the `Declarations` and as
they are created, so that a new writer need not wait for that response.
"""

from typing import Annotated, TypeAlias

import msgspec

from orderwire.base import RemoteProtocolError, parsed
from orderwire.base.names import NAME_BYTES_MAX
from orderwire.messaging.transport.version import IncompleteVersionError
from orderwire.records.schemas import Schema

PROTOCOL_VERSION = 2
TOPICS_MAX = 16_384
"""Topics that one participant may write to at a time."""
READERS_MAX = 32_768
"""Readers that one participant may have open."""
STATE_TOPICS_MAX = 1_024
"""Topics in one part of a `Declarations`, which must fit into a control message."""

NUMBER_MAX = 1 << 31
"""The largest topic number. A participant never reuses a number."""

DOMAIN_KEY_BYTES_MAX = 512

DURABILITIES = ("Volatile", "TransientLocal", "Persistent")
"""By rank. A writer matches readers that request at most its own rank."""
VOLATILE, TRANSIENT_LOCAL, PERSISTENT = range(3)
_Rank = Annotated[int, msgspec.Meta(ge=VOLATILE, le=PERSISTENT)]


class Declare(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The sender writes to this topic under this number, in this ordering domain."""

    number: int
    name: str
    domain: str
    durability: _Rank = VOLATILE
    history: int = 0
    """Random id of a `TransientLocal` writer's history."""
    schema: Schema | int | None = None
    """On the wire, a number refers to an earlier, still declared topic with the same schema."""


class Withdraw(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The sender no longer writes to the topic with this number."""

    number: int


class Want(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The sender's count of readers, possibly 0, for the receiver's topic with this number."""

    number: int
    readers: int


class Declarations(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """All the sender's topics, which replace its earlier declarations."""

    version: int
    members: str
    """The member names by id, or the discovery domain's name. It must be equal at all members."""
    topics: tuple[Declare, ...]
    continues: bool = False
    """Whether another `Declarations` follows with further topics."""
    is_complete: bool = False
    """True, unless the sender's version is `INCOMPLETE`."""


class Subscribe(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """The sender has a reader or a responder, identified by a random token."""

    token: int
    pattern: Annotated[str, msgspec.Meta(max_length=NAME_BYTES_MAX)]
    domain: Annotated[str, msgspec.Meta(max_length=DOMAIN_KEY_BYTES_MAX)]
    durability: _Rank = VOLATILE
    asks_start: bool = False
    """Whether the reader waits for a `SequenceStart`."""


class Unsubscribe(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """That reader or responder was closed."""

    token: int


class HistoryChunk(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Part of a `TransientLocal` history for the reader with this token."""

    token: int
    data: bytes
    ends_history: bool
    ends_transfer: bool


class HistoryAck(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """The oldest unacknowledged `HistoryChunk` has arrived."""


class ControlBatch(msgspec.Struct, frozen=True, array_like=True, tag=32):
    """Several encoded messages, none of which is a batch."""

    messages: list[bytes]


HISTORY_RANGES_MAX = 1_024
"""Items of a `HistoryEnds` or `HistoryRequest`."""
_Sequence = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
_BOUNDED = msgspec.Meta(max_length=HISTORY_RANGES_MAX)


class HistoryEnds(msgspec.Struct, frozen=True, array_like=True, tag=16):
    """Per reader token and history id, the sequence number after the last sample written."""

    ends: Annotated[list[tuple[int, int, _Sequence]], _BOUNDED]


class HistoryRequest(msgspec.Struct, frozen=True, array_like=True, tag=17):
    """A reader has missed these ascending, half-open ranges of sequence numbers."""

    token: int
    history: int
    ranges: Annotated[list[tuple[_Sequence, _Sequence]], _BOUNDED]


class SequenceStart(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Where the sequence of the reader with this token begins."""

    token: int
    number: _Sequence
    """No sample for the reader has skipped its member from this message number on."""


HistoryMessage: TypeAlias = HistoryChunk | HistoryAck | HistoryEnds | HistoryRequest
Message: TypeAlias = (
    Declare
    | Withdraw
    | Want
    | Declarations
    | Subscribe
    | Unsubscribe
    | SequenceStart
    | HistoryMessage
    | ControlBatch
)

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def encode(message: Message) -> bytes:
    """Return the message's bytes."""
    return _encoder.encode(message)


def decode(data: bytes | memoryview) -> Message:
    """Parse what `encode` wrote.  Raises RemoteProtocolError on anything else."""
    message: Message = parsed(_decoder.decode, data, f"control message of {len(data)} bytes")
    if isinstance(message, Declarations):
        if message.version != PROTOCOL_VERSION:
            raise RemoteProtocolError(
                f"unsupported control protocol version {message.version}, expected "
                f"{PROTOCOL_VERSION}"
            )
        if not message.is_complete:
            raise IncompleteVersionError("a state without the mark of the complete version")
        if len(message.topics) > STATE_TOPICS_MAX:
            raise RemoteProtocolError(f"{len(message.topics)} topics, at most {STATE_TOPICS_MAX}")
        for topic in message.topics:
            _check(topic)
    elif isinstance(message, Declare):
        _check(message)
    elif isinstance(message, Want) and message.readers < 0:
        raise RemoteProtocolError(
            f"negative reader count {message.readers} for topic {message.number}"
        )
    return message


def _check(topic: Declare) -> None:
    if not 0 <= topic.number <= NUMBER_MAX:
        raise RemoteProtocolError(f"topic number {topic.number}, expected 0 … {NUMBER_MAX}")
    if len(topic.name.encode()) > NAME_BYTES_MAX:
        raise RemoteProtocolError(f"topic name of {len(topic.name)} characters is too long")
    if len(topic.domain.encode()) > DOMAIN_KEY_BYTES_MAX:
        raise RemoteProtocolError(
            f"ordering domain key of {len(topic.domain)} characters is too long"
        )
