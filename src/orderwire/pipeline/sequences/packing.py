"""The envelope of the account's files: a version, a checksum, a size, and MessagePack in zstd."""

import struct
import zlib
from typing import TypeVar

import msgspec
import pyarrow as pa

from orderwire.base.parsing import UNREADABLE
from orderwire.pipeline.errors import LakeError

FOLDER = "_account"
"""In the folder of the table that holds an ingest's position."""
VERSION = 2
"""Version 1 lacks the series `repeated`, the retired sources and the runs' continuity."""
MAGIC = b"OWAC"
_HEADER = struct.Struct("<4sIBQ")
"""The magic, the CRC-32 of everything after itself, the version and the size before compression."""
_CHECKED_FROM = 8

T = TypeVar("T")


class CorruptAccountError(LakeError):
    """A file of the account is missing or corrupt."""


def pack(value: object) -> bytes:
    """Return the stored form of a value."""
    plain = msgspec.msgpack.encode(value)
    compressed: bytes = pa.compress(plain, "zstd", asbytes=True)
    header = _HEADER.pack(MAGIC, 0, VERSION, len(plain))
    checksum = zlib.crc32(compressed, zlib.crc32(header[_CHECKED_FROM:]))
    return _HEADER.pack(MAGIC, checksum, VERSION, len(plain)) + compressed


def unpack(content: bytes, origin: str, kind: type[T]) -> T:
    """Reverse `pack`. Raises LakeError."""
    try:
        return msgspec.msgpack.decode(decompressed(content, origin), type=kind)
    except UNREADABLE as error:
        raise CorruptAccountError(f"{origin} is corrupt ({error})") from None


def decompressed(content: bytes, origin: str) -> bytes:
    """Return the MessagePack. Raises LakeError."""
    magic, checksum, version, size = _HEADER.unpack_from(content.ljust(_HEADER.size))
    if magic != MAGIC or checksum != zlib.crc32(content[_CHECKED_FROM:]):
        raise CorruptAccountError(f"{origin} is corrupt (wrong checksum)")
    if not 1 <= version <= VERSION:
        raise LakeError(
            f"{origin} has format version {version}, but this release reads up to {VERSION}; "
            "upgrade Orderwire"
        )
    plain: bytes = pa.decompress(content[_HEADER.size :], size, "zstd", asbytes=True)
    return plain
