"""The size limits that librdkafka's zstd decompression puts on the log's writers and readers.

Its producer writes frames that do not state their size. Its consumer therefore guesses a size, and
triples the guess until the batch fits. It gives up once a guess exceeds
`receive.message.max.bytes`, so only a batch of up to a third of that limit is certain to be read.

The consumer also decompresses a whole response at once. Only Orderwire's broker limits a response
by its decompressed size, so readers ask for small ones.
"""

from collections.abc import Mapping
from typing import Any

COMPRESSED_PAYLOAD_BYTES_MAX = 32_000_000
"""With its headers, such a payload takes under a third of the default limit, which is 100 MB."""
RECEIVE_BYTES_MAX = 3 * (128 << 20)
"""The limit of Orderwire's readers. It admits every batch that Orderwire's broker accepts."""
PARTITION_FETCH_BYTES = 128 << 10
"""A larger batch still arrives whole."""
RECEIVE_PROPERTY = "receive.message.max.bytes"
_RESPONSE_FRAMING_BYTES = 512


def with_read_limits(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return a consumer's properties with these limits, unless they set their own."""
    limit = RECEIVE_BYTES_MAX
    for name in ("fetch.max.bytes", "message.max.bytes"):  # librdkafka refuses a limit below these
        if (size := str(settings.get(name, ""))).isdecimal():
            limit = max(limit, int(size) + _RESPONSE_FRAMING_BYTES)
    return {RECEIVE_PROPERTY: limit, "max.partition.fetch.bytes": PARTITION_FETCH_BYTES, **settings}


def describe_failure(record: Any) -> str:
    """Describe the event that a consumer returns in place of a batch that it cannot decompress."""
    return (
        f"cannot decompress the batch at offset {record.offset()} of "
        f"{record.topic()}[{record.partition()}] ({record.error().str()}). Either its producer has "
        f"written it corrupt, or its size needs a larger {RECEIVE_PROPERTY}: three times that of "
        "its records"
    )
