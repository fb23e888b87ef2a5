"""The wire format of inter-broker links.

A frame is a little-endian u32 length, a u8 kind and the content; the length includes the kind. A
replication frame holds a topic id, a partition index and a MessagePack message.
"""

from collections.abc import Mapping
from enum import IntEnum
from struct import Struct
from typing import Any

import msgspec

from orderwire.base.errors import RemoteProtocolError
from orderwire.base.parsing import UNREADABLE
from orderwire.broker.metadata.cluster import Question
from orderwire.broker.replication.settings import Mode

FRAME_BYTES_MAX = 128 << 20
"""Limit on the length field. One batch may be as large as a Produce request."""
HELLO_BYTES_MAX = 1 << 10
LENGTH_BYTES = 4
HEADER = Struct("<IB")
_MESSAGE_HEADER = Struct("<IB16sI")
_PARTITION = Struct("<16sI")
VERSION = 1


class LinkFrameKind(IntEnum):
    """What a frame carries."""

    HELLO = 0
    """The first frame of either side."""
    PING = 1
    """A heartbeat. With any content, it reports that one of the sender's links is congested."""
    STATUS = 2
    """An admin client's status request, or the JSON response."""
    REQUEST = 3
    """A request about a partition, outside the replication protocols."""
    RESPONSE = 4
    ACTIVE_STANDBY = 16
    """This and all higher kinds carry the messages of one replication mode each."""
    ACTIVE_ACTIVE = 17
    LANES = 18


MESSAGE_KINDS = {
    Mode.ACTIVE_STANDBY: LinkFrameKind.ACTIVE_STANDBY,
    Mode.ACTIVE_ACTIVE: LinkFrameKind.ACTIVE_ACTIVE,
    Mode.ACTIVE_ACTIVE_LANES: LinkFrameKind.LANES,
}
ADMINISTRATOR = -1
"""The broker id with which an admin client identifies itself."""


class ClusterHello(msgspec.Struct, frozen=True, array_like=True):
    """The handshake, which identifies both ends of a link."""

    version: int
    cluster_id: str
    source: int
    """The sender's broker id, or ADMINISTRATOR."""
    incarnation: str
    """Identifies the sender's process, and changes at every start."""
    connection: int
    """Increases with each attempt of the connecting broker, and is echoed. The highest one wins."""
    target: int
    """The intended broker, which detects a reused address. ADMINISTRATOR accepts any broker."""


class PeerRequest(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """A request to another broker."""

    number: int
    """The correlation id."""
    question: Question
    topic_id: bytes
    index: int
    value: int
    detail: bytes = b""
    """Further arguments of transaction requests."""


class PeerResponse(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The response to the request with the same `number`."""

    number: int
    result: int
    """Valid only if `error` is 0."""
    error: int
    message: str
    data: bytes = b""
    """In place of `result`: the response to a request for a damaged range."""


_encoder = msgspec.msgpack.Encoder()
_hello_decoder = msgspec.msgpack.Decoder(ClusterHello)


def plain_frame(kind: LinkFrameKind, content: bytes = b"") -> bytes:
    """Encode a control frame, which has no topic id and partition."""
    return HEADER.pack(1 + len(content), kind) + content


def hello_frame(hello: ClusterHello) -> bytes:
    """Return the first frame of a connection."""
    return plain_frame(LinkFrameKind.HELLO, _encoder.encode(hello))


def content_of(message: msgspec.Struct) -> bytes:
    """Encode the content of a control frame."""
    return _encoder.encode(message)


_request_decoder = msgspec.msgpack.Decoder(PeerRequest)
_response_decoder = msgspec.msgpack.Decoder(PeerResponse)


def read_request(kind: int, content: memoryview) -> PeerRequest | PeerResponse:
    """Decode a request or a response. Raises RemoteProtocolError."""
    try:
        if kind == LinkFrameKind.REQUEST:
            return _request_decoder.decode(content)
        if kind == LinkFrameKind.RESPONSE:
            return _response_decoder.decode(content)
    except UNREADABLE as error:
        raise RemoteProtocolError(f"cannot decode a frame of kind {kind}: {error}") from None
    raise RemoteProtocolError(f"unexpected frame of kind {kind}")


def read_hello(content: memoryview) -> ClusterHello:
    """Decode a handshake and check its version. Raises RemoteProtocolError."""
    try:
        hello = _hello_decoder.decode(content)
    except UNREADABLE as error:
        raise RemoteProtocolError(f"cannot decode the handshake: {error}") from None
    if hello.version != VERSION:
        raise RemoteProtocolError(
            f"unsupported handshake version {hello.version}; expected {VERSION}"
        )
    return hello


def message_frame(
    kind: LinkFrameKind, topic_id: bytes, index: int, message: msgspec.Struct
) -> bytearray:
    """Encode a replication message directly into its frame, so that records are copied once."""
    frame = bytearray(_MESSAGE_HEADER.size)
    _encoder.encode_into(message, frame, _MESSAGE_HEADER.size)
    _MESSAGE_HEADER.pack_into(frame, 0, len(frame) - LENGTH_BYTES, kind, topic_id, index)
    return frame


class ReplicationCodec:
    """Decodes replication frames."""

    def __init__(self, messages: Mapping[LinkFrameKind, Any]) -> None:
        """`messages` maps each frame kind to the union of its message types."""
        self._decoders: dict[int, Any] = {
            kind: msgspec.msgpack.Decoder(union) for kind, union in messages.items()
        }

    def read(self, kind: int, content: memoryview) -> tuple[bytes, int, msgspec.Struct]:
        """Return topic id, partition and message.  Raises RemoteProtocolError."""
        decoder = self._decoders.get(kind)
        if decoder is None or len(content) < _PARTITION.size:
            raise RemoteProtocolError(f"invalid frame of kind {kind} and {len(content)} bytes")
        topic_id, index = _PARTITION.unpack_from(content)
        try:
            return topic_id, index, decoder.decode(content[_PARTITION.size :])
        except UNREADABLE as error:
            raise RemoteProtocolError(f"cannot decode a message: {error}") from None
