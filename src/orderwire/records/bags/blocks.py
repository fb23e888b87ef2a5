"""Reads the messages of one block of an MCAP file."""

import io
import struct
import zlib
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, BinaryIO

import msgspec

from orderwire.base.extras import optional_imports
from orderwire.records.bags.compression import BLOCK_BYTES_MAX, decompress_chunk
from orderwire.records.bags.layout import (
    CHANNEL,
    CHUNK,
    MESSAGE,
    MESSAGE_INDEX,
    RECORD,
    SCHEMA,
    BagError,
    Block,
    Definitions,
)

DETAILS_TYPE = "application/vnd.orderwire.samples.v1"
"""The attachment is zlib-compressed MessagePack: a map from log times to `SampleDetails`."""
_EMPTY_CHUNK_BYTES_MAX = 64
"""A header of zeros is valid, and describes a chunk without records."""
_MESSAGE = struct.Struct("<HIQQ")
_INDEX, _INDEX_ENTRY = struct.Struct("<HI"), struct.Struct("<Q8x")


class BagRecord(msgspec.Struct, gc=False):
    """A message as a file stores it."""

    channel_id: int
    log_time: int
    data: bytes
    publish_time: int
    sequence: int = 0


class SampleDetails(msgspec.Struct, array_like=True, gc=False):
    """The parts of a recorded sample for which an MCAP message has no field."""

    source: str | None = None
    key: bytes | None = None
    headers: dict[str, bytes] | None = None
    lifetime_ns: int | None = None
    stamp_ns: int | None = None
    """Its own timestamp, if the publish time is that of a bridged system's publisher."""


NO_DETAILS = SampleDetails()
_decode_details = msgspec.msgpack.Decoder(dict[int, SampleDetails]).decode


def encode_details(details: dict[int, SampleDetails]) -> bytes:
    """Return the data of an attachment."""
    return zlib.compress(msgspec.msgpack.encode(details), 1)


def block_bytes(file: BinaryIO, name: str, block: Block) -> bytes:
    """Return a block as it is stored. Raises BagError."""
    if (size := max(block.size, block.length)) > BLOCK_BYTES_MAX:
        raise BagError(
            f"{name} has a record of {size} bytes at byte {block.offset}, at most {BLOCK_BYTES_MAX}"
        )
    file.seek(block.offset)
    return file.read(block.length)


def index_bytes(file: BinaryIO, block: Block) -> bytes:
    """Return the message indexes that follow a chunk."""
    file.seek(block.offset + block.length)
    return file.read(min(block.index_length, BLOCK_BYTES_MAX))


@contextmanager
def reading(name: str, what: str) -> Iterator[None]:
    """Turn a failure into a BagError. The parsers and decompressors have no common base class."""
    try:
        yield
    except (BagError, ModuleNotFoundError):
        raise
    except Exception as error:
        reason = str(error)[:200] or type(error).__name__
        reason = f"it lacks the field {reason}" if isinstance(error, KeyError) else reason
        raise BagError(f"{name}: cannot read {what}: {reason}") from None


def read_block(
    file: BinaryIO, name: str, block: Block, definitions: Definitions, data: bytes | None = None
) -> list[tuple[BagRecord, SampleDetails]]:
    """Return the messages with their details, and collect definitions. Raises BagError.

    `data` is the result of `block_bytes`, if the caller has it.
    """
    with optional_imports():
        from mcap import records

    data = data or block_bytes(file, name, block)
    details: dict[int, SampleDetails] = {}
    with reading(name, f"the block at byte {block.offset}"):
        if data[0] != CHUNK and block.size == block.length:
            messages = _messages(data, definitions)
        elif RECORD.unpack_from(data) != (CHUNK, block.length - RECORD.size):
            raise ValueError("it is not the chunk that the summary lists")
        else:
            chunk = _parse(records.Chunk, data[RECORD.size :])
            if not chunk.data and block.length > _EMPTY_CHUNK_BYTES_MAX:
                raise ValueError("its header was overwritten")
            content = decompress_chunk(chunk.compression, chunk.data, chunk.uncompressed_size)
            if chunk.uncompressed_crc and chunk.uncompressed_crc != zlib.crc32(content):
                raise ValueError("it fails its checksum")
            messages = _messages(content, definitions)
            if not chunk.uncompressed_crc:
                times = chunk.message_start_time, chunk.message_end_time
                _check_chunk(messages, index_bytes(file, block), *times)
        for each in block.details:
            attachment = _parse(records.Attachment, block_bytes(file, name, each)[RECORD.size :])
            if attachment.media_type != DETAILS_TYPE:
                raise ValueError(f"{attachment.media_type[:60]!r} needs a newer Orderwire")
            details |= _decode_details(zlib.decompressobj().decompress(attachment.data, 1 << 28))
    return [(each, details.get(each.log_time, NO_DETAILS)) for each in messages]


def _parse(kind: Any, body: bytes) -> Any:
    """Parse one record, ignoring the fields that a later version of MCAP has appended."""
    from mcap.data_stream import ReadDataStream

    return kind.read(ReadDataStream(io.BytesIO(body)))


def _records(data: bytes) -> Iterator[tuple[int, int, int]]:
    """Yield each record's opcode and the offsets of its body."""
    end = 0
    while (offset := end) < len(data):
        start = offset + RECORD.size
        opcode, length = RECORD.unpack_from(data, offset) if start <= len(data) else (0, 0)
        end = start + length
        if not opcode or end > len(data) or (opcode == MESSAGE and length < _MESSAGE.size):
            raise ValueError(f"it has an invalid record after {offset} bytes")
        yield opcode, start, end


def _messages(data: bytes, definitions: Definitions) -> list[BagRecord]:
    from mcap import records

    messages = []
    for opcode, start, end in _records(data):
        if opcode == MESSAGE:
            channel, sequence, log_time, publish_time = _MESSAGE.unpack_from(data, start)
            payload = data[start + _MESSAGE.size : end]
            messages.append(BagRecord(channel, log_time, payload, publish_time, sequence))
        elif opcode == CHANNEL:
            record = _parse(records.Channel, data[start:end])
            definitions.channels.setdefault(record.id, record)
        elif opcode == SCHEMA:
            record = _parse(records.Schema, data[start:end])
            definitions.schemas.setdefault(record.id, record)
    return messages


def _check_chunk(messages: list[BagRecord], index: bytes, first_ns: int, last_ns: int) -> None:
    """Compare a chunk that has no checksum with its header and its message indexes."""
    if not all(first_ns <= each.log_time <= last_ns for each in messages):
        raise ValueError("a message is outside its time range")
    if index and index[0] != MESSAGE_INDEX:
        raise ValueError("its end was overwritten")
    listed = {}
    with suppress(ValueError, struct.error):
        for _, start, end in _records(index):
            channel, length = _INDEX.unpack_from(index, start)
            entries = index[start + _INDEX.size : end][:length]
            listed[channel] = [time for (time,) in _INDEX_ENTRY.iter_unpack(entries)]
    check_index(messages, listed, first_ns, last_ns)


def check_index(
    messages: list[BagRecord], listed: Mapping[int, list[int]], first_ns: int, last_ns: int
) -> None:
    """Raise ValueError if a chunk lacks a log time that its index lists for a channel.

    An index with a time outside the chunk's range is itself corrupt, and is ignored.
    """
    found = defaultdict(list)
    for each in messages:
        found[each.channel_id].append(each.log_time)
    for channel, times in listed.items():
        valid = times and first_ns <= min(times) and max(times) <= last_ns
        if valid and (len(times) > len(found[channel]) or not set(times) <= set(found[channel])):
            raise ValueError("its messages differ from its index")
