"""Record batches with a valid checksum and any content."""

import msgspec
from crc32c import crc32c

from orderwire.broker.wire.batch import BATCH_HEADER, CRC_FROM, HEADER_BYTES, read_header


def altered(batch: bytearray, body: bytes | None = None, **fields: int) -> bytearray:
    """Replace header fields or the records, and recompute the length and the checksum."""
    body = batch[HEADER_BYTES:] if body is None else body
    length = HEADER_BYTES - 12 + len(body)
    header = msgspec.structs.replace(read_header(batch), batch_length=length, **fields)
    data = bytearray(BATCH_HEADER.pack(*msgspec.structs.astuple(header)) + body)
    data[CRC_FROM - 4 : CRC_FROM] = crc32c(data[CRC_FROM:]).to_bytes(4, "big")
    return data
