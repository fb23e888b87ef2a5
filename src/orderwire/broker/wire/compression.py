"""The codecs of record batches.  The broker decompresses to validate and to change the codec.

Snappy travels in the framing of xerial's snappy-java, which every Kafka client writes; readers
accept a bare snappy block as well.
"""

import enum
from collections.abc import Callable
from struct import Struct

import cramjam

from orderwire.base.errors import RemoteProtocolError
from orderwire.kafka.parts import Buffer

UNPACKED_BYTES_MAX = 128 << 20
"""The largest decompressed size of a batch. A larger one is refused before it fills memory."""

_XERIAL = b"\x82SNAPPY\x00" + b"\x00\x00\x00\x01" * 2
_XERIAL_MAGIC = _XERIAL[:8]
_XERIAL_BLOCK_BYTES = 32 * 1024
_LZ4_HEADER = bytes.fromhex("04224d18604082")
"""Magic, independent blocks without checksums, 64 KiB per block, and the header's checksum."""
_LZ4_CHECKSUMMED = bytes.fromhex("04224d187040ad")
_LENGTH = Struct(">I")
_ZSTD_BLOCK_BYTES_MAX = 128 << 10
_ZSTD_RUN = 1
"""The type of a block that repeats one byte."""
_OUTPUT_FULL = "write whole buffer"
"""Identifies cramjam's error for a full output buffer, as opposed to invalid input."""


class UnpackedTooLarge(RemoteProtocolError):
    """Compressed records exceed the limit on their decompressed size."""

    def __init__(self, limit: int) -> None:
        super().__init__(f"cannot decompress: the batch expands to more than {limit} bytes")


class Compression(enum.IntEnum):
    """Kafka's numbers for its codecs: the low three bits of a batch's attributes."""

    NONE = 0
    GZIP = 1
    SNAPPY = 2
    LZ4 = 3
    ZSTD = 4


def compress(codec: Compression, data: bytes, level: int | None = None) -> bytes:
    """Compress the records of a batch, at the codec's default level unless one is given."""
    match codec:
        case Compression.NONE:
            return data
        case Compression.GZIP:
            return bytes(cramjam.gzip.compress(data, level=level))
        case Compression.SNAPPY:
            return _snappy_frames(data)
        case Compression.LZ4:
            return _lz4_frame(data, level)
        case Compression.ZSTD:
            return bytes(cramjam.zstd.compress(data, level=level))


def decompress(attributes: int, data: Buffer, limit: int | None = None) -> Buffer:
    """Decompress the records of a batch with these attributes.

    Raises RemoteProtocolError for an unknown codec, corrupt data, or more than `limit` bytes (by
    default UNPACKED_BYTES_MAX).
    """
    limit = UNPACKED_BYTES_MAX if limit is None else limit
    code = attributes & 0x07
    try:
        match code:
            case Compression.NONE:
                return data
            case Compression.GZIP:
                return _bounded(cramjam.gzip.decompress_into, data, limit)
            case Compression.SNAPPY:
                return _snappy(data, limit)
            case Compression.LZ4:
                return _bounded(cramjam.lz4.decompress_into, data, limit)
            case Compression.ZSTD:
                return _bounded(cramjam.zstd.decompress_into, data, limit)
    except cramjam.DecompressionError as error:
        raise RemoteProtocolError(f"cannot decompress {Compression(code).name}: {error}") from error
    raise RemoteProtocolError(f"compression codec {code} is unknown; expected 0 to 4")


def zstd_size_bound(frame: Buffer) -> int:
    """Return the most that a zstd frame decompresses to, from its headers. [RFC 8878, 3.1.1]"""
    descriptor = int.from_bytes(frame[4:5])
    is_single_segment = descriptor >> 5 & 1
    window_bytes = 1 - is_single_segment
    dictionary_bytes = (0, 1, 2, 4)[descriptor & 3]
    content_size_bytes = (is_single_segment, 2, 4, 8)[descriptor >> 6]
    at = 5 + window_bytes + dictionary_bytes + content_size_bytes
    blocks = is_last = 0
    while at < len(frame) and not is_last:
        header = int.from_bytes(frame[at : at + 3], "little")
        is_last = header & 1
        kind = header >> 1 & 3
        size = header >> 3
        at += 3 + (1 if kind == _ZSTD_RUN else size)
        blocks += 1
    return blocks * _ZSTD_BLOCK_BYTES_MAX


def _bounded(unpack: Callable[[Buffer, bytearray], int], data: Buffer, limit: int) -> bytes:
    """Decompress into a buffer that grows up to the limit."""
    room = max(64 << 10, 8 * len(data))
    while True:
        room = min(room, limit)
        output = bytearray(room)
        try:
            size = unpack(data, output)
        except cramjam.DecompressionError as error:
            if _OUTPUT_FULL not in str(error):
                raise
            if room == limit:
                raise UnpackedTooLarge(limit) from error
            room *= 8
        else:
            return bytes(memoryview(output)[:size])


def _lz4_frame(data: bytes, level: int | None) -> bytes:
    """Compress to an LZ4 frame with independent blocks and no checksums.

    Java needs independent blocks, and lz4js misreads the block checksums of cramjam's frames.
    """
    compressor = cramjam.lz4.Compressor(level, content_checksum=False, block_linked=False)
    compressor.compress(data)
    frame = bytes(compressor.finish())
    if not frame.startswith(_LZ4_CHECKSUMMED):
        return frame
    parts = [_LZ4_HEADER]
    at = len(_LZ4_HEADER)
    while size := int.from_bytes(frame[at : at + 4], "little") & 0x7FFF_FFFF:
        parts.append(frame[at : at + 4 + size])
        at += 4 + size + 4
    return b"".join([*parts, bytes(4)])


def _snappy_frames(data: bytes) -> bytes:
    parts = [_XERIAL]
    for start in range(0, len(data), _XERIAL_BLOCK_BYTES):
        block = bytes(cramjam.snappy.compress_raw(data[start : start + _XERIAL_BLOCK_BYTES]))
        parts += [_LENGTH.pack(len(block)), block]
    return b"".join(parts)


def _snappy(data: Buffer, limit: int) -> bytes:
    if bytes(data[:8]) != _XERIAL_MAGIC:
        return _snappy_block(bytes(data), used=0, limit=limit)
    parts = []
    total = 0
    at = len(_XERIAL)
    while at < len(data):
        if at + _LENGTH.size > len(data):
            raise RemoteProtocolError("snappy frame is truncated in a block's length")
        (size,) = _LENGTH.unpack_from(data, at)
        at += _LENGTH.size
        if at + size > len(data):
            raise RemoteProtocolError(f"snappy block of {size} bytes runs past the end")
        block = _snappy_block(bytes(data[at : at + size]), total, limit)
        total += len(block)
        parts.append(block)
        at += size
    return b"".join(parts)


def _snappy_block(block: bytes, used: int, limit: int) -> bytes:
    if used + cramjam.snappy.decompress_raw_len(block) > limit:
        raise UnpackedTooLarge(limit)
    return bytes(cramjam.snappy.decompress_raw(block))
