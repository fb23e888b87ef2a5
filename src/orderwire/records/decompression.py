"""The size limits that librdkafka's zstd decompression puts on the log's writers and readers.

Its producer writes frames that do not state their size. Its consumer therefore guesses a size, and
triples the guess until the batch fits. It gives up once a guess exceeds
`receive.message.max.bytes`, so only a batch of up to a third of that limit is certain to be read.
"""

from typing import Any

from orderwire.kafka.clients.reader import RECEIVE_PROPERTY

COMPRESSED_PAYLOAD_BYTES_MAX = 32_000_000
"""With its headers, such a payload takes under a third of the default limit, which is 100 MB."""


def describe_failure(record: Any) -> str:
    """Describe the event that a consumer returns in place of a batch that it cannot decompress."""
    return (
        f"cannot decompress the batch at offset {record.offset()} of "
        f"{record.topic()}[{record.partition()}] ({record.error().str()}). Either its producer has "
        f"written it corrupt, or its size needs a larger {RECEIVE_PROPERTY}: three times that of "
        "its records"
    )
