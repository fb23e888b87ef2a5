"""ROS 1 bags of format 2.0, also without an index. Each chunk is a block."""

import hashlib
import struct
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import pairwise
from typing import BinaryIO, NamedTuple

from orderwire.base import NS_PER_S
from orderwire.records.bags.blocks import BagRecord, block_bytes, check_index, index_bytes, reading
from orderwire.records.bags.compression import decompress_chunk
from orderwire.records.bags.layout import (
    IDENTITY_BYTES,
    BagChannel,
    BagError,
    Block,
    Definitions,
    Layout,
    ReadWindow,
)
from orderwire.records.schemas import Schema

MAGIC = b"#ROSBAG V2.0\n"
HEADER_BYTES_MAX = 1 << 20
_MESSAGE, _BAG_HEADER, _INDEX, _CHUNK, _CHUNK_INFO, _CONNECTION = (bytes([n]) for n in range(2, 8))
_LENGTH, _PAIR, _INDEX_ENTRY = struct.Struct("<I"), struct.Struct("<II"), struct.Struct("<III")
_MALFORMED = (KeyError, ValueError, struct.error)

Read = Callable[[int, int], bytes]
"""Takes an offset and a length."""


class _Header(NamedTuple):
    fields: dict[bytes, bytes]
    start: int
    end: int
    """The offsets of the record's data."""

    def number(self, name: bytes) -> int:
        return int.from_bytes(self.fields[name], "little")

    def time_ns(self, name: bytes) -> int:
        seconds, nanoseconds = _PAIR.unpack(self.fields[name])
        return int(seconds * NS_PER_S + nanoseconds)


def layout_of(file: BinaryIO, name: str) -> Layout:
    """Read the index, or else the header of every chunk. Raises BagError."""
    window = ReadWindow(file)
    try:
        header = _header(window.read, len(MAGIC))
        if header.fields[b"op"] != _BAG_HEADER:
            raise ValueError
        index_at, chunks = header.number(b"index_pos"), header.number(b"chunk_count")
    except _MALFORMED:
        raise BagError(f"{name} has a corrupt header") from None
    if header.fields.get(b"encryptor"):
        raise BagError(f"{name} is encrypted; run rosbag decrypt on it")
    try:
        layout = _indexed(window, header)
    except _MALFORMED:
        layout = _scanned(window, header.end, name)
        if index_at:  # it was finished
            layout.cut_at, found = None, len(layout.blocks)
            lost = f"{name} is truncated or corrupt: found {found} of its {chunks} chunks"
            layout.damage = lost if found < chunks else ""
    for first in layout.blocks[:1]:
        content = window.read(first.offset, min(first.length, IDENTITY_BYTES))
        layout.identity = hashlib.sha256(content).hexdigest()[:32]
    return layout


def _indexed(window: ReadWindow, bag: _Header) -> Layout:
    if not bag.end <= (index_at := bag.number(b"index_pos")) <= window.size:
        raise ValueError
    layout, offset, times = Layout(), index_at, {}
    for _ in range(bag.number(b"conn_count") + bag.number(b"chunk_count")):
        header = _header(window.read, offset)
        if (offset := header.end) > window.size:
            raise ValueError
        data = window.read(header.start, header.end - header.start)
        if header.fields[b"op"] == _CONNECTION:
            layout.definitions.channels[header.number(b"conn")] = _channel(header, data)
            continue
        span = header.time_ns(b"start_time"), header.time_ns(b"end_time")
        times[header.number(b"chunk_pos")] = span
        for connection, count in _PAIR.iter_unpack(data):
            layout.announced[connection] = layout.announced.get(connection, 0) + count
    if len(times) != bag.number(b"chunk_count") or not all(bag.end <= n < index_at for n in times):
        raise ValueError
    for offset, following in pairwise([*sorted(times), index_at]):
        end, size = following, following - offset
        with suppress(*_MALFORMED):  # reading the block reports it
            header = _header(window.read, offset)
            end, size = min(header.end, following), header.number(b"size")
        layout.blocks.append(Block(offset, end - offset, *times[offset], size, (), following - end))
    if layout.announced.keys() <= layout.definitions.channels.keys():
        layout.counts = layout.announced
    return layout


def _scanned(window: ReadWindow, offset: int, name: str) -> Layout:
    layout = Layout()
    blocks = layout.blocks
    try:
        while offset < window.size:
            header = _header(window.read, offset)
            opcode = header.fields[b"op"]
            # A recorder fills in the length of a chunk when it closes that chunk.
            if not header.start < header.end <= window.size or opcode in (_CONNECTION, _CHUNK_INFO):
                break
            if opcode == _CHUNK:
                blocks.append(Block(offset, header.end - offset, 0, -1, header.number(b"size")))
            elif opcode == _INDEX and blocks:
                last = blocks[-1]
                times = _times(window.read(header.start, header.end - header.start))
                times += [last.first_ns, last.last_ns] if last.index_length else []
                length = header.end - last.offset - last.length
                blocks[-1] = last._replace(
                    first_ns=min(times), last_ns=max(times), index_length=length
                )
            else:
                raise ValueError
            offset = header.end
    except _MALFORMED:
        if not _is_torn(window, offset):
            layout.damage = f"{name} is corrupt at byte {offset}; the rest was not read"
            return layout
    layout.cut_at = offset
    return layout


def _is_torn(window: ReadWindow, offset: int) -> bool:
    """Return whether the file ends inside the record's header, or has only zeros from there."""
    length = int.from_bytes(window.read(offset, _LENGTH.size), "little")
    end = offset + length + 2 * _LENGTH.size
    return (length <= HEADER_BYTES_MAX and end > window.size) or window.is_zero_from(offset)


def read_block(
    file: BinaryIO, name: str, block: Block, definitions: Definitions
) -> tuple[bytes, list[BagRecord]]:
    """Return a chunk as it is stored and its messages, and collect definitions. Raises BagError."""
    stored, index = block_bytes(file, name, block), index_bytes(file, block)
    messages = []
    with reading(name, f"the block at byte {block.offset}"):
        ((chunk, data),) = _records(stored)
        compression = chunk.fields[b"compression"].decode().removeprefix("none")
        for header, payload in _records(decompress_chunk(compression, data, chunk.number(b"size"))):
            if header.fields[b"op"] == _MESSAGE:
                time_ns = header.time_ns(b"time")
                messages.append(BagRecord(header.number(b"conn"), time_ns, payload, time_ns))
            elif header.fields[b"op"] == _CONNECTION:
                definitions.channels.setdefault(header.number(b"conn"), _channel(header, payload))
            else:
                raise ValueError(f"it has an unknown record at byte {header.start}")
        listed = {}
        with suppress(*_MALFORMED):
            for header, entries in _records(index):
                listed[header.number(b"conn")] = _times(entries)
        if index and not listed and not any(index[: _LENGTH.size]):
            raise ValueError("its end was overwritten")
        check_index(messages, listed, block.first_ns, block.last_ns)
    return stored, messages


def _header(read: Read, offset: int) -> _Header:
    (length,) = _LENGTH.unpack(read(offset, _LENGTH.size))
    if not 0 < length <= HEADER_BYTES_MAX:
        raise ValueError(f"it has an invalid record at byte {offset}")
    header = read(offset + _LENGTH.size, length + _LENGTH.size)
    start = offset + length + 2 * _LENGTH.size
    return _Header(_fields(header[:length]), start, start + _LENGTH.unpack(header[length:])[0])


def _fields(data: bytes) -> dict[bytes, bytes]:
    fields, at = {}, 0
    while at < len(data):
        start = at + _LENGTH.size
        at = start + _LENGTH.unpack_from(data, at)[0]
        name, equals, fields[name] = data[start:at].partition(b"=")
        if not equals or at > len(data):
            raise ValueError("it has an invalid header field")
    return fields


def _records(data: bytes) -> Iterator[tuple[_Header, bytes]]:
    def read(offset: int, length: int) -> bytes:
        return data[offset : offset + length]

    offset = 0
    while offset < len(data):
        header = _header(read, offset)
        if header.end > len(data):
            raise ValueError(f"it has an invalid record at byte {offset}")
        offset = header.end
        yield header, data[header.start : offset]


def _times(index: bytes) -> list[int]:
    return [sec * NS_PER_S + nsec for sec, nsec, _ in _INDEX_ENTRY.iter_unpack(index)]


def _channel(header: _Header, data: bytes) -> BagChannel:
    fields = _fields(data)
    definition = fields.get(b"message_definition", b"")
    metadata = {
        "callerid": fields.get(b"callerid", b"").decode(errors="replace"),
        "latching": "true" if fields.get(b"latching") == b"1" else "false",
    }
    schema = Schema(fields[b"type"].decode(errors="replace"), "ros1", "ros1msg", definition)
    return BagChannel(header.fields[b"topic"].decode(errors="replace"), schema, metadata)
