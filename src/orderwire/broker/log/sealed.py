"""Small files of the log: a checksum, followed by MessagePack."""

from threading import Lock
from typing import TypeVar

import msgspec
from crc32c import crc32c

from orderwire.base.parsing import UNREADABLE

T = TypeVar("T", bound=msgspec.Struct)
_DECODING = Lock()
"""Logs open in several threads, and msgspec can crash if two decode a type for the first time."""


def seal(content: msgspec.Struct) -> bytes:
    """Encode with a CRC-32C in front."""
    body = msgspec.msgpack.encode(content)
    return crc32c(body).to_bytes(4, "big") + body


def unseal(data: bytes | None, kind: type[T]) -> T | None:
    """Decode a file; None if it is missing or corrupt."""
    if data is None or len(data) < 4 or crc32c(data[4:]) != int.from_bytes(data[:4], "big"):
        return None
    try:
        with _DECODING:
            return msgspec.msgpack.decode(data[4:], type=kind)
    except UNREADABLE:
        return None
