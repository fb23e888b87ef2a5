"""The format of `Sample.token`: a version, then MessagePack and its CRC-32 in URL-safe Base64."""

import base64
import re
import reprlib
import zlib
from typing import Annotated, NamedTuple

import msgspec

from orderwire.base import LocalProtocolError
from orderwire.base.parsing import UNREADABLE

VERSION = 1
_PREFIX = re.compile(r"\s*ow([0-9]{1,4})\.")
_CHECKSUM_BYTES = 4

_Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
_Signed = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]


class Mark(NamedTuple):
    """How much of a stream has been consumed."""

    sequence: _Count
    ahead: _Count
    """At least this many of the last consumed samples are not before the token's offsets."""
    is_logged: bool
    """Whether all consumed samples are known to have reached the log."""


class PartitionStart(msgspec.Struct, frozen=True, array_like=True):
    """Where reading continues in one partition."""

    kafka_topic: str
    number: _Count
    topic_id: str
    offset: _Count
    """Every earlier record has been consumed or skipped."""
    plain: _Count
    """The offset after the last consumed record of a plain Kafka producer."""
    first_end: _Count
    """The end offset when the first reader in a chain of tokens began."""
    epochs: dict[_Signed, _Count]


class ReaderToken(msgspec.Struct, frozen=True, array_like=True):
    """What a reader had delivered up to and including one sample."""

    pattern: str
    since: _Signed | None
    """The record time at which the first reader began, unless it began at the oldest record."""
    replays: bool
    """False if the first reader began at the end of the log."""
    stamp: _Signed
    """The sample's timestamp."""
    partitions: list[PartitionStart]
    marks: dict[_Count, Mark]
    """By stream, most recently active last."""
    is_partial: bool
    """Whether streams without a mark may have records before the offsets."""
    lost_causes: dict[_Count, _Count]
    """Stream → the last sample that effects no longer wait for."""


def is_token(start: object) -> bool:
    """Return whether a value begins like a token of any version."""
    return isinstance(start, str) and _PREFIX.match(start) is not None


def encode_token(token: ReaderToken) -> str:
    """Return text that needs no escaping in JSON, a URL or a shell."""
    body = msgspec.msgpack.encode(token)
    return f"ow{VERSION}." + base64.urlsafe_b64encode(body + _checksum(body)).decode().rstrip("=")


def decode_token(text: str, pattern: str) -> ReaderToken:
    """Parse a token for a reader of this pattern. Raises LocalProtocolError."""
    subject = f"the token start={reprlib.repr(text)}"
    version, _, encoded = text.strip().partition(".")
    if version != f"ow{VERSION}":
        raise LocalProtocolError(f"{subject} has an unknown version; upgrade Orderwire")
    try:
        data = base64.b64decode(encoded + "=" * (-len(encoded) % 4), b"-_", validate=True)
        body = data[:-_CHECKSUM_BYTES]
        if data[-_CHECKSUM_BYTES:] != _checksum(body):
            raise ValueError("wrong checksum")
        token = msgspec.msgpack.decode(body, type=ReaderToken)
    except (ValueError, *UNREADABLE):
        raise LocalProtocolError(
            f"{subject} is truncated or corrupt; store and pass the whole of sample.token"
        ) from None
    if token.pattern != pattern:
        raise LocalProtocolError(
            f"{subject} is from a reader of {token.pattern!r}; pass one from a reader of "
            f"{pattern!r}"
        )
    return token


def _checksum(body: bytes) -> bytes:
    return zlib.crc32(body).to_bytes(_CHECKSUM_BYTES)
