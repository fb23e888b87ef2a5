"""Checksummed frames, which a reader finds again after a corrupt or unreadable block.

A frame is a fixed prefix, compressed metadata and any payloads. Its checksum covers the prefix,
the metadata and the frame's position, so a frame inside a payload is not taken for a real one.
"""

import errno
import os
import struct
import zlib
from collections.abc import Iterator
from enum import IntEnum
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

VERSION = 2
BLOCK_BYTES = 4_096
_READ_AHEAD_BYTES = 64 << 10
_UNCOPIED_BYTES = 256 << 10
_MAGIC = b"\x89OWS"
_START = struct.Struct("<4sI")
"""The magic number and the checksum."""
_FIELDS = struct.Struct("<BBII")
"""The format version, the kind, and the sizes of the metadata and the payloads."""
_PREFIX_BYTES = _START.size + _FIELDS.size
_DAMAGE = {errno.EIO, errno.ENOENT, errno.EBADMSG, getattr(errno, "EUCLEAN", errno.EIO)}
"""Errors that mean that data is gone. Others, such as a lack of descriptors, may pass."""


class SpoolKind(IntEnum):
    """What a frame's metadata describes."""

    SAMPLES = 1
    SUMMARY = 2
    POSITIONS = 3
    DIRECTORY = 4


class Frame(NamedTuple):
    """A frame whose metadata is intact. Its payloads lie between `payloads_at` and `end`."""

    kind: int
    metadata: bytes
    position: int
    payloads_at: int
    end: int


def pack(metadata: bytes, *, compresses: bool) -> bytes:
    """Return a frame's metadata as a zlib stream."""
    return zlib.compress(metadata, 1 if compresses else 0)


def encode_frame(kind: SpoolKind, position: int, packed: bytes, payload_bytes: int = 0) -> bytes:
    """Return the part of a frame that precedes its payloads. `packed` is a result of `pack`."""
    covered = _FIELDS.pack(VERSION, kind, len(packed), payload_bytes) + packed
    return _START.pack(_MAGIC, zlib.crc32(covered, position)) + covered


class FrameReader:
    """Reads a file. A missing file is empty, and an unreadable block consists of zeros."""

    def __init__(self, path: Path) -> None:
        self.size = 0
        self._descriptor: int | None = None
        self._buffer, self._buffer_at = b"", 0
        try:
            self._descriptor = os.open(path, os.O_RDONLY)
            self.size = os.fstat(self._descriptor).st_size
        except OSError as error:
            self.close()
            if error.errno not in _DAMAGE:
                raise

    def close(self) -> None:
        """Release the file."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

    def read(self, position: int, size: int) -> bytes:
        """Return that many bytes, or fewer at the end of the file."""
        start = position - self._buffer_at
        if start < 0 or start + size > len(self._buffer):
            self._buffer = self._read(position, max(size, _READ_AHEAD_BYTES))
            self._buffer_at, start = position, 0
        return self._buffer[start : start + size]

    def frame_at(self, position: int) -> Frame | None:
        """Return the frame that starts there, if it is intact."""
        prefix = self.read(position, _PREFIX_BYTES)
        if len(prefix) < _PREFIX_BYTES:
            return None
        magic, checksum = _START.unpack_from(prefix)
        version, kind, packed_bytes, payload_bytes = _FIELDS.unpack_from(prefix, _START.size)
        payloads_at = position + _PREFIX_BYTES + packed_bytes
        if magic != _MAGIC or payloads_at > self.size:
            return None
        covered = self.read(position + _START.size, _FIELDS.size + packed_bytes)
        if zlib.crc32(covered, position) != checksum:
            return None
        if version != VERSION:
            raise OSError(f"it has format {version}, not {VERSION}; upgrade Orderwire")
        metadata = zlib.decompress(covered[_FIELDS.size :])
        return Frame(kind, metadata, position, payloads_at, payloads_at + payload_bytes)

    def frames(self) -> Iterator[Frame]:
        """Yield every intact frame."""
        position = 0
        while position < self.size:
            if (frame := self.frame_at(position)) is not None:
                yield frame
                position = frame.end
            else:
                distance = self.read(position, BLOCK_BYTES + len(_MAGIC)).find(_MAGIC, 1)
                position += distance if distance > 0 else BLOCK_BYTES

    def _read(self, position: int, size: int) -> bytes:
        end = min(position + size, self.size)
        if (data := self._try_read(position, end)) is not None:
            return data
        blocks = []
        while position < end:
            block_end = min(end, (position // BLOCK_BYTES + 1) * BLOCK_BYTES)
            blocks.append(self._try_read(position, block_end) or bytes(block_end - position))
            position = block_end
        return b"".join(blocks)

    def _try_read(self, position: int, end: int) -> bytes | None:
        if self._descriptor is None or end <= position:
            return b""
        try:
            data = os.pread(self._descriptor, end - position, position)
        except OSError as error:
            if error.errno not in _DAMAGE:
                raise
            return None
        return data if len(data) == end - position else None  # a read stops before a bad block


class FrameWriter:
    """Appends to a new file."""

    def __init__(self, path: Path, reserve_bytes: int = 0) -> None:
        """After a small write, the file is extended by `reserve_bytes` of zeros.

        Syncing a write that does not grow the file needs no commit of the file system's journal,
        which would write several times as much.
        """
        self.descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o666)
        self.position = self.size = 0
        self._reserve_bytes = reserve_bytes

    def append(self, *parts: bytes) -> None:
        """Write after the previous data. Large parts are not copied."""
        start = self.position
        for is_large, group in groupby(parts, lambda part: len(part) >= _UNCOPIED_BYTES):
            for data in group if is_large else [b"".join(group)]:
                self._write(data)
        if self.position > self.size:
            self.size = self.position
            if self.position - start < 4 * BLOCK_BYTES:
                self._reserve()

    def _write(self, data: bytes) -> None:
        rest = memoryview(data)
        while rest:
            written = os.pwrite(self.descriptor, rest, self.position)
            self.position += written
            rest = rest[written:]

    def _reserve(self) -> None:
        # One large write would make Linux cache the range as a unit, and account it as one.
        while self.size < self.position + self._reserve_bytes:
            zeros = bytes(BLOCK_BYTES - self.size % BLOCK_BYTES)
            self.size += os.pwrite(self.descriptor, zeros, self.size)

    def close(self) -> None:
        """Release the file."""
        os.close(self.descriptor)
