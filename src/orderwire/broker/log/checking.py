"""Verifies stored batches before they leave the log. [S004:9.2, 9.4]"""

import math
from struct import Struct
from typing import NamedTuple

from crc32c import crc32c

from orderwire.broker.log.epochs import EpochHistory
from orderwire.broker.log.producers import ProducerTable
from orderwire.broker.log.segment import LOG, Segment, segment_name
from orderwire.broker.log.storage import LogDamaged, LogFile
from orderwire.broker.wire.batch import (
    COMPRESSION_MASK,
    CRC_FROM,
    HEADER_BYTES,
    LENGTH_OVERHEAD,
    MAGIC,
)
from orderwire.broker.wire.compression import Compression, zstd_size_bound

PIECE_BYTES = 1 << 20
"""The size of one read, unless a single batch is larger."""
IN_MEMORY_BYTES = 32 << 10
"""A read up to this size is returned as bytes, since a file slice would cost more."""
FETCH_UNPACKED_BYTES = 32 << 20
"""A client's read ends once its zstd batches may hold this much. Clients decompress a whole
response at once, and one megabyte of a robot's maps can hold gigabytes."""
_ZSTD = int(Compression.ZSTD)
_HOLE_BYTES = 512
"""The size of a sector, which a disk writes atomically."""
_LEAST = HEADER_BYTES - LENGTH_OVERHEAD
_CHECKED = Struct(">qiibI2xi")
"""Base offset, length, epoch, magic, checksum, last offset delta."""
_NO_FAULT = None


class CheckedRange(NamedTuple):
    """The result of checking a byte range."""

    data: bytes | None
    """The bytes, when they are no more than one piece."""
    fault: str | None
    """The first fault, if any."""
    position: int
    offset: int
    """With `position`, locates the first batch that is incomplete, corrupt or after the range."""
    has_empty: bool = False
    """Whether compaction left an empty batch among them."""
    batches: int = 0
    is_cut: bool = False
    """Whether the limit on decompressed bytes has ended the check at `position`."""


def _faulty(fault: str, position: int, offset: int) -> CheckedRange:
    return CheckedRange(data=None, fault=fault, position=position, offset=offset)


def checked(
    file: LogFile,
    position: int,
    end: int,
    offset: int,
    epochs: EpochHistory,
    unpacked_bytes: float = math.inf,
) -> CheckedRange:
    """Check the whole batches between two positions. The first must begin at `offset`.

    A truncated last batch is not checked, because readers drop it. The check ends early after zstd
    batches that may hold `unpacked_bytes`. Raises StorageError.
    """
    unpack = _CHECKED.unpack_from
    epoch_now = epochs.at(offset)
    epoch_until = epochs.next_change(offset)
    wanted = PIECE_BYTES
    start = position
    has_empty = False
    batches = 0
    while position < end:
        data = file.read(position, min(wanted, end - position))
        size = len(data)
        if size < min(wanted, end - position):
            fault = f"at byte {position + size}, offset {offset}: the file ends early"
            return _faulty(fault, position, offset)
        at = 0
        wanted = PIECE_BYTES
        with memoryview(data) as view:
            while at + HEADER_BYTES <= size:
                base, length, epoch, magic, crc, delta = unpack(data, at)
                if base != offset or magic != MAGIC or length <= _LEAST or delta < 0:
                    has_empty = (base, magic, length) == (offset, MAGIC, _LEAST) and delta >= 0
                    if not has_empty:
                        fault = f"no batch of offset {offset} (offset {base}, length {length})"
                        fault = f"at byte {position + at}: {fault}"
                        return _faulty(fault, position + at, offset)
                batch_end = at + length + LENGTH_OVERHEAD
                if batch_end > size:
                    wanted = max(batch_end - at, PIECE_BYTES)
                    break
                if offset >= epoch_until:
                    epoch_now = epochs.at(offset)
                    epoch_until = epochs.next_change(offset)
                if epoch != epoch_now:
                    fault = f"epoch {epoch}, expected {epoch_now}"
                    fault = f"at byte {position + at}, offset {offset}: {fault}"
                    return _faulty(fault, position + at, offset)
                if crc32c(view[at + CRC_FROM : batch_end]) != crc:
                    fault = f"at byte {position + at}: the batch at offset {offset} is corrupt"
                    return _faulty(fault, position + at, offset)
                offset += delta + 1
                batches += 1
                if data[at + CRC_FROM + 1] & COMPRESSION_MASK == _ZSTD:
                    unpacked_bytes -= zstd_size_bound(view[at + HEADER_BYTES : batch_end])
                    if unpacked_bytes <= 0:
                        cut = position + batch_end
                        return CheckedRange(
                            data=None,
                            fault=None,
                            position=cut,
                            offset=offset,
                            has_empty=has_empty,
                            batches=batches,
                            is_cut=True,
                        )
                at = batch_end
        if position + size >= end:
            whole = data if position == start else None
            return CheckedRange(whole, _NO_FAULT, position + at, offset, has_empty, batches)
        position += at
    return CheckedRange(data=b"", fault=None, position=position, offset=offset)


def check_newest(
    segments: list[Segment], epochs: EpochHistory, interval_bytes: int, bytes_max: int
) -> None:
    """Check whole segments, newest first, until `bytes_max` are covered; at least one.

    Raises LogDamaged.
    """
    for segment in reversed(segments):
        found = segment.scan(
            epochs, ProducerTable(), epochs_known=True, interval_bytes=interval_bytes
        )
        reason = found.reason
        if reason is None and found.next_offset != segment.next_offset:
            reason = f"ends at offset {found.next_offset}, expected {segment.next_offset}"
        if reason is not None:
            raise LogDamaged(f"{segment_name(segment.base_offset, LOG)} {reason}")
        bytes_max -= segment.size
        if bytes_max <= 0:
            return


def good_behind(file: LogFile, position: int, offset: int, epoch: int) -> bool:
    """Whether a valid batch follows the invalid one at `position`, which should hold `offset`.

    That indicates corruption, as opposed to a torn tail. Two signs of an unsynced write make it
    False: the invalid batch has a sector of zeros, as after a power failure, or the next batch has
    a later epoch than `epoch`, the last one stored. An epoch is synced before its first batch.
    Raises StorageError.
    """
    head = file.read(position, HEADER_BYTES)
    if len(head) < HEADER_BYTES:
        return False
    length = _CHECKED.unpack_from(head)[1]
    batch_end = position + length + LENGTH_OVERHEAD
    if length < _LEAST or batch_end + HEADER_BYTES > file.size:
        return False
    if bytes(_HOLE_BYTES) in file.read(position, batch_end - position):
        return False
    base, length, later, magic, crc, delta = _CHECKED.unpack_from(
        file.read(batch_end, HEADER_BYTES)
    )
    end = batch_end + length + LENGTH_OVERHEAD
    if (
        later > epoch
        or base <= offset
        or magic != MAGIC
        or delta < 0
        or length < _LEAST
        or end > file.size
    ):
        return False
    batch = file.read(batch_end, end - batch_end)
    return bool(crc32c(memoryview(batch)[CRC_FROM:]) == crc)
