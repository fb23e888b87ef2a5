"""The format of `orderwire fleet fetch`'s requests, version 1: one JSON object per record.

Each source has a Kafka topic of its own with one partition, so that an ACL can limit a robot to
reading its own requests.
"""

from typing import Annotated, Literal

import msgspec

from orderwire.base.parsing import UNREADABLE
from orderwire.records.names import kafka_name

PATTERNS_MAX = 1_024
REQUESTS_CONFIG = {
    "cleanup.policy": "delete",
    "message.timestamp.type": "LogAppendTime",
    "retention.ms": "-1",
    "retention.bytes": str(4 << 20),
    "segment.bytes": str(1 << 20),
}
_Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class UploadRequest(msgspec.Struct, frozen=True):
    """Asks a source's bridges to upload their kept samples between two record times, inclusive."""

    version: Literal[1]
    id: _Count
    """Random. Status records report the progress under it."""
    start_ns: _Count
    end_ns: _Count
    topics: Annotated[tuple[str, ...], msgspec.Meta(max_length=PATTERNS_MAX)] = ()
    """Patterns with the source's prefix. Without any, it concerns all kept topics."""


def requests_topic(source: str) -> str:
    """Return the Kafka topic of a source's requests."""
    return f"_orderwire_fetch.{kafka_name(source)}"


def decode_request(value: bytes | None) -> UploadRequest | None:
    """Return the request, or `None` if it is malformed or has an unknown version."""
    try:
        return msgspec.json.decode(value or b"", type=UploadRequest)
    except UNREADABLE:
        return None
