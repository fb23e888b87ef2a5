"""Finds the intact batches in a corrupt segment file."""

import re
from collections.abc import Iterator
from typing import NamedTuple

from orderwire.broker.log.checking import PIECE_BYTES, checked
from orderwire.broker.log.empty import SPAN_MAX, is_placeholder
from orderwire.broker.log.epochs import EpochHistory
from orderwire.broker.log.storage import LogFile
from orderwire.broker.repair.remains import Remains
from orderwire.broker.wire.batch import HEADER_BYTES, MAGIC, BatchHeader, crc_matches, read_header

_HEADER = re.compile(rb"(?=\x00.{15}\x02)", re.DOTALL)
"""Where a batch may begin: the base offset's top byte, and the magic byte."""


class BatchExtent(NamedTuple):
    """Consecutive intact batches in a file, with the offsets from `start` up to `end`."""

    start: int
    end: int
    file: LogFile
    position: int
    size: int


def _header(file: LogFile, position: int) -> BatchHeader | None:
    data = file.read(position, HEADER_BYTES)
    return read_header(data) if len(data) == HEADER_BYTES else None


def _is_intact(file: LogFile, position: int, header: BatchHeader) -> bool:
    size = header.size_bytes
    return (
        header.magic == MAGIC
        and header.last_offset_delta >= 0
        and HEADER_BYTES <= size <= file.size - position
        and crc_matches(file.read(position, size), 0, size, header.crc)
    )


def batches(file: LogFile, position: int, end: int) -> Iterator[tuple[BatchExtent, BatchHeader]]:
    """Yield each batch between two positions, up to the first corrupt one."""
    while position < end and (header := _header(file, position)):
        if not _is_intact(file, position, header):
            return
        size = header.size_bytes
        yield BatchExtent(header.base_offset, header.last_offset + 1, file, position, size), header
        position += size


class SegmentReader:
    """Reads one segment file, and resumes at the next intact batch after each corrupt one."""

    def __init__(
        self, file: LogFile, base: int, limit: int, epochs: EpochHistory, log_end: int = -1
    ) -> None:
        """Offsets lie from `base` up to `limit`. `log_end` is the log's last recorded end."""
        self._log_end = log_end
        self._file = file
        self._base = base
        self._limit = limit
        self._epochs = epochs
        self.placeholder_bytes = 0
        self.placeholders: list[range] = []
        self.unreadable: list[Remains] = []
        """A run at the file's end reaches to `limit`."""

    def extents(self, *, epochs_known: bool | None = None) -> Iterator[BatchExtent]:
        """Yield the intact batches in order, without placeholders.

        Unless `epochs_known` is None, epochs that only the batches show are added to the history.
        """
        file, position, offset = self._file, 0, self._base
        while position < file.size:
            end = min(position + PIECE_BYTES, file.size)
            found = checked(file, position, end, offset, self._epochs)
            if found.position > position and found.offset <= self._limit:
                run = BatchExtent(offset, found.offset, file, position, found.position - position)
                yield from self._records(run) if found.fault or found.has_empty else (run,)
                position, offset = found.position, found.offset
                continue
            header = _header(file, position)
            if header and header.base_offset == offset and self._fits(position, epochs_known):
                end = header.last_offset + 1
                yield from self._records(
                    BatchExtent(offset, end, file, position, header.size_bytes)
                )
                position, offset = position + header.size_bytes, end
                continue
            following, resumed = self._resume(position, offset, epochs_known)
            end = resumed if following < file.size else self._limit
            self.unreadable.append(Remains(offset, end, file, position, following - position))
            position, offset = following, resumed

    def _records(self, run: BatchExtent) -> Iterator[BatchExtent]:
        for extent, header in batches(run.file, run.position, run.position + run.size):
            if is_placeholder(header):
                self.placeholder_bytes += extent.size
                self.placeholders.append(range(extent.start, extent.end))
            else:
                yield extent

    def _fits(self, position: int, epochs_known: bool | None) -> bool:
        """Whether the batch here is whole, and has the epoch of its offset or begins a new one."""
        header, epochs = _header(self._file, position), self._epochs
        if header is None or header.last_offset >= self._limit:
            return False
        epoch, offset = header.leader_epoch, header.base_offset
        if epoch == epochs.at(offset):
            return _is_intact(self._file, position, header)
        if epochs_known is None or epoch <= epochs.latest or epochs.next_change(offset) < 1 << 63:
            return False
        after = _header(self._file, position + header.size_bytes) if header.size_bytes > 0 else None
        confirmed = not epochs_known if after is None else after.leader_epoch >= epoch
        if not (confirmed and _is_intact(self._file, position, header)):
            return False
        epochs.begin(epoch, offset)
        return True

    def _resume(self, position: int, offset: int, epochs_known: bool | None) -> tuple[int, int]:
        """Return the position and offset of the next intact batch after a corrupt one."""
        file = self._file
        corrupt = _header(file, position)
        expected = -1 if corrupt is None else offset + corrupt.last_offset_delta + 1
        if corrupt is not None and corrupt.size_bytes >= HEADER_BYTES:
            at = position + corrupt.size_bytes
            header = _header(file, at)
            if at == file.size:
                return at, offset
            if header and header.base_offset == expected > offset and self._fits(at, epochs_known):
                return at, expected
        for piece in range(position + 1, file.size, PIECE_BYTES):
            for match in _HEADER.finditer(file.read(piece, PIECE_BYTES + HEADER_BYTES)):
                at = piece + match.start()
                header = _header(file, at)
                if header is None or header.batch_length <= 0:
                    continue
                if not offset < header.base_offset <= max(offset + SPAN_MAX, self._log_end):
                    continue
                # No checksum covers the base offset, and a record may contain a batch.
                after = _header(file, at + header.size_bytes)
                end = header.last_offset + 1
                if after is None:
                    confirmed = (
                        end in (self._limit, self._log_end) or header.base_offset == expected
                    )
                else:
                    confirmed = after.base_offset == end
                if confirmed and self._fits(at, epochs_known):
                    return at, header.base_offset
        return file.size, offset
