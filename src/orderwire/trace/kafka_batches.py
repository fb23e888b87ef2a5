"""Parses Kafka record batches for replication histories, independently of the broker's code.

A message's name is the text between < and > in its record. Compressed records are decompressed
first. If that fails or exceeds the size limit, the batch yields no names.
"""

import re
from collections.abc import Callable, Iterator
from io import BytesIO
from struct import Struct

import cramjam
from crc32c import crc32c

from orderwire.trace.replication_events import Batch

HEADER = Struct(">qiibIhiqqqhii")
UNPACKED_BYTES_MAX = 128 << 20
"""The records of a batch are ignored if they decompress to more than this."""

_CRC_FROM = 21
_CONTROL = 0x20
_CODEC = 0x07
_SNAPPY = 2
_UNPACK: dict[int, Callable[[bytes, bytearray], int]] = {
    1: cramjam.gzip.decompress_into,
    3: cramjam.lz4.decompress_into,
    4: cramjam.zstd.decompress_into,
}
_XERIAL_MAGIC = b"\x82SNAPPY\x00"
_XERIAL_HEADER_BYTES = 16
_LEAST_LENGTH = 49
_MESSAGE = re.compile(rb"<([a-z0-9.\-]+)>")


def batches_of(data: bytes, prefix: str = "") -> Iterator[tuple[int, int, Batch, bool]]:
    """Yield (start, end, batch, whether its CRC matches) for each batch in `data`.

    Only names that begin with `prefix` count as messages.
    """
    at = 0
    while at + HEADER.size <= len(data):
        first, length, epoch, magic, crc, attributes, delta, *_ = HEADER.unpack_from(data, at)
        end = at + 12 + length
        if magic != 2 or length < _LEAST_LENGTH or end > len(data):
            return
        good = crc32c(data[at + _CRC_FROM : end]) == crc
        seal = bool(attributes & _CONTROL)
        names = () if seal else _names_of(data[at + HEADER.size : end], attributes, prefix)
        yield at, end, Batch(first, first + delta, epoch, crc, names, seal), good
        at = end


def records_of(data: bytes) -> Iterator[tuple[int, bytes | None, bytes | None, list[bytes]]]:
    """Offset, key, value and header values of each data record in the intact batches."""
    for start, end, batch, good in batches_of(data):
        if batch.seal or not good:
            continue
        _, _, _, _, _, attributes, *_, count = HEADER.unpack_from(data, start)
        body = BytesIO(_unpacked(data[start + HEADER.size : end], attributes & _CODEC))
        for _ in range(count):
            _varint(body)  # length
            body.read(1)  # attributes
            _varint(body)  # timestamp delta
            offset, key, value = batch.first + _varint(body), _field(body), _field(body)
            headers = [_field(body) or b"" for _ in range(2 * _varint(body))]
            yield offset, key, value, headers[1::2]


def _varint(body: BytesIO) -> int:
    value = shift = 0
    while True:
        (byte,) = body.read(1)
        value |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            return (value >> 1) ^ -(value & 1)


def _field(body: BytesIO) -> bytes | None:
    length = _varint(body)
    return None if length < 0 else body.read(length)


def names_in(data: bytes, prefix: str = "") -> list[str]:
    """Return the names anywhere in `data` that begin with `prefix`."""
    found = [name.decode() for name in _MESSAGE.findall(data)]
    return [name for name in found if name.startswith(prefix)] if prefix else found


def _names_of(records: bytes, attributes: int, prefix: str) -> tuple[str, ...]:
    """Return the names in a batch's records, or none if they cannot be decompressed."""
    try:
        return tuple(names_in(_unpacked(records, attributes & _CODEC), prefix))
    except cramjam.DecompressionError:
        return ()


def _unpacked(records: bytes, codec: int) -> bytes:
    """Decompress records. The result is empty for an unknown codec or oversized Snappy data.

    Raises cramjam.DecompressionError for corrupt data, and for oversized data of the other codecs.
    """
    if codec == 0:
        return records
    if codec == _SNAPPY:
        return _unpacked_snappy(records)
    unpack = _UNPACK.get(codec)
    room = min(max(1 << 16, 4 * len(records)), UNPACKED_BYTES_MAX)
    while unpack is not None:
        output = bytearray(room)
        try:
            return bytes(output[: unpack(records, output)])
        except cramjam.DecompressionError:  # The buffer is too small or the data is corrupt.
            if room == UNPACKED_BYTES_MAX:
                raise
            room = min(room * 16, UNPACKED_BYTES_MAX)
    return b""


def _unpacked_snappy(records: bytes) -> bytes:
    """Decompress one raw block, or the length-prefixed blocks that snappy-java writes."""
    blocks = [records]
    if records.startswith(_XERIAL_MAGIC):
        blocks = []
        at = _XERIAL_HEADER_BYTES
        while at < len(records):
            start = at + 4
            at = start + int.from_bytes(records[at:start], "big")
            blocks.append(records[start:at])
    size = sum(cramjam.snappy.decompress_raw_len(block) for block in blocks)
    if size > UNPACKED_BYTES_MAX:
        return b""
    return b"".join(bytes(cramjam.snappy.decompress_raw(block)) for block in blocks)
