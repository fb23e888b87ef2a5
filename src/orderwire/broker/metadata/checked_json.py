"""JSON files that end with a checksum, so that a flipped bit cannot change an id or a setting."""

import re

import msgspec
from crc32c import crc32c

_TRAILER = re.compile(rb',"crc32c":(\d{1,10})}\s*\Z')


def encode(content: msgspec.Struct) -> bytes:
    """Encode an object, with the checksum of the preceding bytes as its last key."""
    body = msgspec.json.encode(content)[:-1]
    return b'%s,"crc32c":%d}' % (body, crc32c(body))


def verified(data: bytes) -> bytes:
    """Return the data, unless it has a checksum that does not match. Raises ValueError."""
    trailer = _TRAILER.search(data, max(len(data) - 64, 0))
    if trailer is not None and crc32c(data[: trailer.start()]) != int(trailer[1]):
        raise ValueError('the checksum does not match; after an edit, remove the key "crc32c"')
    return data
