"""Divides an MCAP file into blocks that can be read independently, even if it has no summary."""

import hashlib
import io
import re
import struct
import zlib
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from itertools import accumulate
from typing import Any, BinaryIO, NamedTuple

import msgspec

from orderwire.base import OrderwireError
from orderwire.base.extras import optional_imports
from orderwire.base.parsing import UNREADABLE
from orderwire.records.schemas import Schema, SchemaError
from orderwire.records.schemas.type_hashes import is_type_hash

MAGIC = b"\x89MCAP0\r\n"
RECORD = struct.Struct("<BQ")
"""The opcode and length that precede every record."""
DETAILS_NAME = "orderwire.samples"
"""Name of the attachments that hold what an MCAP message cannot; see `blocks.SampleDetails`."""
LOOSE_BYTES = 4 << 20
"""Records outside chunks are grouped into blocks of about this size."""
IDENTITY_BYTES = 1 << 20
QOS = "offered_qos_profiles"
"""Key of a ROS 2 channel's metadata."""
TYPE_HASH = "topic_type_hash"
"""Key of a ROS 2 channel's metadata since Iron."""
ROBOT = "orderwire.robot"
"""Key of a channel's metadata: the prefix that `record --robot` has removed from its topic."""
ORIGINAL_SCHEMA = "orderwire.schema"
"""Key of a channel's metadata: the `Schema` as JSON, if it was rewritten for other libraries."""
ROS2_START = MAGIC + struct.pack("<BQI4sI9s", 1, 21, 4, b"ros2", 9, b"orderwire")
MIXED_START = MAGIC + struct.pack("<BQII13s", 1, 21, 0, 13, b"orderwire    ")
"""The second replaces the first if a recording has chunks when its first non-CDR topic appears."""

FOOTER, SCHEMA, CHANNEL, MESSAGE, CHUNK, MESSAGE_INDEX = range(2, 8)
_ATTACHMENT = 9
_DATA_END = 15
_WINDOW_BYTES = 64 << 10
_FOOTER = struct.Struct("<9xQ8xI")
_END_BYTES_MAX = 64
"""A longer record is not the end of the data section, whatever its opcode."""
_DETAILS_PREFIX = struct.pack("<I", len(DETAILS_NAME)) + DETAILS_NAME.encode()
_CHAR_FIELD = re.compile(rb"^[ \t]*char[ \t\[]", re.MULTILINE)
"""The library rosbags, which converts many bags, hashes such a type differently from ROS 2."""
_NEVER = 2**64


class BagError(OrderwireError):
    """A file is not an MCAP file or ROS bag, or a part of it is corrupt."""


class Block(NamedTuple):
    """A chunk, or consecutive records outside chunks."""

    offset: int
    length: int
    first_ns: int
    last_ns: int
    """The range of its messages' log times."""
    size: int
    """Uncompressed bytes."""
    details: tuple["Block", ...] = ()
    """The attachments that describe its messages."""
    index_length: int = 0
    """Bytes of the message indexes that follow a chunk."""


class BagChannel(msgspec.Struct, frozen=True, eq=False):
    """A topic with one schema."""

    topic: str
    schema: Schema | None
    metadata: Mapping[str, str]

    @property
    def type_hash(self) -> str:
        """Internal: the hash of the publishers' ROS 2 type, or "" if it is not known."""
        stored = self.metadata.get(TYPE_HASH, "")
        if self.schema is None or self.schema.encoding != "cdr" or not is_type_hash(stored):
            return ""
        return "" if _CHAR_FIELD.search(self.schema.definition) else stored


class Definitions(msgspec.Struct):
    """The library's schema and channel records of one file, by id. ROS bags have `BagChannel`s."""

    schemas: dict[int, Any] = {}
    channels: dict[int, Any] = {}

    def update(self, other: "Definitions") -> None:
        """Add the definitions from another part of the file."""
        self.schemas |= other.schemas
        self.channels |= other.channels

    def channel(self, number: int) -> BagChannel:
        """Describe a channel. One whose definition is lost gets a made-up topic."""
        if (channel := self.channels.get(number)) is None:
            return BagChannel(f"unknown-channel-{number}", schema=None, metadata={})
        if isinstance(channel, BagChannel):
            return channel
        schema = None
        encoding = channel.message_encoding
        if channel.schema_id and (record := self.schemas.get(channel.schema_id)):
            schema = Schema(record.name, encoding, record.encoding, bytes(record.data))
        elif encoding:
            schema = Schema("", encoding)
        if original := channel.metadata.get(ORIGINAL_SCHEMA):
            with suppress(SchemaError, *UNREADABLE):
                schema = msgspec.json.decode(original, type=Schema)
        return BagChannel(channel.topic, schema, channel.metadata)


class Layout(msgspec.Struct):
    """The blocks and definitions of a file, as far as they are known before the blocks are read."""

    identity: str = ""
    """A digest up to the first message or chunk, so it stays the same while the file grows."""
    blocks: list[Block] = []
    definitions: Definitions = msgspec.field(default_factory=Definitions)
    counts: dict[int, int] | None = None
    """Messages by channel, if the summary has them together with all definitions."""
    cut_at: int | None = None
    """If the file is unfinished, the offset after its last complete record."""
    damage: str = ""
    announced: dict[int, int] = {}
    total: int = 0
    """The messages that the file claims to have, by channel and in all, if it counts them."""
    copied: bool = False
    """Whether reading a block needs a temporary copy of the whole file."""


def layout_of(
    file: BinaryIO, name: str, cuts: Mapping[str, Collection[int]] | None = None
) -> Layout:
    """Read the summary and the headers of the records that it does not list. Raises BagError.

    `cuts` are offsets at which a block must end, by `Layout.identity`.
    """
    window = ReadWindow(file)
    if window.read(0, len(MAGIC)) != MAGIC:
        raise BagError(f"{name} is {'not an MCAP file' if window.size else 'empty'}")
    layout = Layout()
    finished = window.size >= 2 * len(MAGIC) and window.read(window.size - len(MAGIC), 8) == MAGIC
    indexed = _summary(file, window, layout) if finished else {}
    details: list[Block] = []
    loose_end = -1
    ends = frozenset[int]()
    for opcode, block in _records(window, name, indexed, finished, layout):
        end = block.offset + block.length
        if not layout.identity and opcode in (MESSAGE, CHUNK):
            layout.identity = _identity(window, end)
            ends = frozenset((cuts or {}).get(layout.identity, ()))
        if opcode == _ATTACHMENT:
            details.append(block)
        elif opcode == MESSAGE_INDEX:
            for last in layout.blocks[-1:]:
                if last.offset + last.length + last.index_length == block.offset:
                    layout.blocks[-1] = last._replace(index_length=last.index_length + block.length)
        elif opcode != CHUNK and block.offset == loose_end:
            offset, _, first_ns, last_ns, *_ = layout.blocks[-1]
            times = min(first_ns, block.first_ns), max(last_ns, block.last_ns)
            layout.blocks[-1] = Block(offset, end - offset, *times, end - offset)
        else:
            layout.blocks.append(block)
        grows = opcode in (SCHEMA, CHANNEL, MESSAGE) and layout.blocks[-1].length < LOOSE_BYTES
        loose_end = end if grows and end not in ends else -1
    details.sort(key=lambda each: each.first_ns)
    firsts = [each.first_ns for each in details]
    lasts = list(accumulate((each.last_ns for each in details), max))
    layout.blocks = [
        each._replace(
            details=tuple(
                details[bisect_left(lasts, each.first_ns) : bisect_right(firsts, each.last_ns)]
            )
        )
        for each in layout.blocks
    ]
    return layout


class ReadWindow:
    """Serves small reads from one buffer: a record's header is not worth a request to S3."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        file.seek(0, io.SEEK_END)
        self.size = file.tell()
        self._start = 0
        self._data = b""

    def read(self, offset: int, length: int) -> bytes:
        """Return the bytes of a range, or fewer at the end of the file."""
        if offset >= self.size:
            return b""
        at = offset - self._start
        if at < 0 or at + length > len(self._data):
            self._file.seek(offset)
            self._data = self._file.read(max(length, _WINDOW_BYTES))
            self._start = offset
            at = 0
        return self._data[at : at + length]

    def pieces(self, start: int, end: int) -> Iterator[bytes]:
        """Yield a range of any length."""
        return (self.read(at, min(end - at, LOOSE_BYTES)) for at in range(start, end, LOOSE_BYTES))

    def is_zero_from(self, offset: int) -> bool:
        """Return whether only zeros follow, as a crash can leave them."""
        return all(each.count(0) == len(each) for each in self.pieces(offset, self.size))

    def fails_crc(self, start: int, end: int, expected: int) -> bool:
        """Check a range against MCAP's CRC, which is 0 if the writer has omitted it."""
        crc = 0
        for each in self.pieces(start, end) if expected else ():
            crc = zlib.crc32(each, crc)
        return crc != expected


def _identity(window: ReadWindow, end: int) -> str:
    """Return a digest of the bytes before `end`, which identifies a recording.

    A recording keeps its identity when its profile changes.
    """
    begin = max(0, end - IDENTITY_BYTES)
    content = window.read(begin, end - begin)
    if begin < len(MIXED_START) and window.read(0, len(MIXED_START)) == MIXED_START:
        content = ROS2_START[begin:] + content[len(ROS2_START) - begin :]
    return hashlib.sha256(content).hexdigest()[:32]


def _summary(file: BinaryIO, window: ReadWindow, layout: Layout) -> dict[int, tuple[int, Block]]:
    """Fill in the definitions and counts, and return the indexed records by offset."""
    with optional_imports():
        from mcap.reader import SeekingReader

    summary = None
    end = window.size - len(MAGIC)
    with suppress(Exception):  # the data section has everything that a corrupt summary lacks
        start, crc = _FOOTER.unpack(window.read(end - _FOOTER.size, _FOOTER.size))
        if start and not window.fails_crc(start, end - 4, crc):
            file.seek(0)
            summary = SeekingReader(file, record_size_limit=1 << 28).get_summary()
    if summary is None:
        return {}
    layout.definitions = Definitions(summary.schemas, summary.channels)
    if statistics := summary.statistics:
        layout.announced = statistics.channel_message_counts
        layout.total = statistics.message_count
    counts = layout.announced
    schemas = {each.schema_id for each in summary.channels.values()} - {0}
    defined = counts.keys() <= summary.channels.keys() and schemas <= summary.schemas.keys()
    if counts and defined and sum(counts.values()) == layout.total:
        layout.counts = counts
    indexed = [
        (_ATTACHMENT, Block(each.offset, each.length, each.log_time, each.create_time, each.length))
        for each in summary.attachment_indexes
        if each.name == DETAILS_NAME
    ]
    for each in summary.chunk_indexes:
        extent = each.chunk_start_offset, each.chunk_length
        times = each.message_start_time, each.message_end_time
        block = Block(*extent, *times, each.uncompressed_size, (), each.message_index_length)
        indexed.append((CHUNK, block))
    return {
        block.offset: (opcode, block)
        for opcode, block in indexed
        if block.length and block.offset + block.length + block.index_length < window.size
    }


def _records(
    window: ReadWindow,
    name: str,
    indexed: Mapping[int, tuple[int, Block]],
    finished: bool,
    layout: Layout,
) -> Iterator[tuple[int, Block]]:
    """Yield the relevant records of the data section, and set `cut_at` and `damage`."""
    limits = [*sorted(indexed), window.size]
    offset = len(MAGIC)
    loose = False
    corrupt = []
    while True:
        if offset in indexed:
            opcode, block = indexed[offset]
            yield opcode, block
            offset += block.length + block.index_length
            continue
        limit = limits[bisect_right(limits, offset, hi=len(limits) - 1)]
        header = window.read(offset, 64).ljust(64, b"\0")
        opcode, length = RECORD.unpack_from(header)
        length += RECORD.size
        ends = opcode in (_DATA_END, FOOTER)
        early = ends and (length > _END_BYTES_MAX or limit < window.size)
        if not opcode or offset + length > limit or early:
            if not finished and _is_torn(window, offset):
                layout.cut_at = offset
                break
            skipped = "the rest was" if limit == window.size else f"{limit - offset} bytes were"
            corrupt.append(f"is corrupt at byte {offset}; {skipped} not read")
            if (offset := limit) == window.size:
                break
            continue
        if ends:
            (crc,) = struct.unpack_from("<I", header, RECORD.size)
            # Messages outside chunks have no other checksum.
            if loose and opcode == _DATA_END and window.fails_crc(0, offset, crc):
                corrupt.append("fails its checksum, so some of its messages may be wrong")
            if after := _next_file(window, offset):
                corrupt.append(f"has another MCAP file at byte {after}, which was not read")
            break
        if opcode == CHUNK:
            yield opcode, Block(offset, length, *struct.unpack_from("<QQQ", header, RECORD.size))
        elif opcode == MESSAGE:
            loose = True
            (time,) = struct.unpack_from("<6xQ", header, RECORD.size)
            yield opcode, Block(offset, length, time, time, length)
        elif opcode in (SCHEMA, CHANNEL, MESSAGE_INDEX):
            yield opcode, Block(offset, length, first_ns=_NEVER, last_ns=-1, size=length)
        elif opcode == _ATTACHMENT and header.startswith(_DETAILS_PREFIX, RECORD.size + 16):
            first, last = struct.unpack_from("<QQ", header, RECORD.size)
            yield opcode, Block(offset, length, first, last, length)
        offset += length
    if corrupt:
        more = f" (and {len(corrupt) - 1} more problems)" if corrupt[1:] else ""
        layout.damage = f"{name} {corrupt[0]}{more}"


def _is_torn(window: ReadWindow, offset: int) -> bool:
    """Return whether an incomplete record is where a writer stopped, rather than corruption."""
    header = window.read(offset, 64)
    if len(header) < 64 or window.is_zero_from(offset + RECORD.size):
        return True
    opcode, length = RECORD.unpack_from(header)
    if opcode == CHUNK and length == 2**64 - 1:  # some writers fill it in afterwards
        return True
    if opcode == CHUNK:
        at: int = RECORD.size + 32 + struct.unpack_from("<28xI", header, RECORD.size)[0]
        return offset + at + 8 + int.from_bytes(header[at : at + 8], "little") > window.size
    return opcode not in (0, FOOTER, _DATA_END) and length < 2**32


def _next_file(window: ReadWindow, offset: int) -> int:
    """Return where a second file begins after this summary, as `cat` makes them, or else 0."""
    while len(header := window.read(offset, RECORD.size)) == RECORD.size and header[0]:
        offset += RECORD.size + RECORD.unpack(header)[1]
        if header[0] == FOOTER:
            return offset + len(MAGIC) if window.read(offset, 16) == 2 * MAGIC else 0
    return 0
