"""Rereads the logs slowly, to find corruption while other replicas are intact. [S004:9.10]

A worker thread reads and checks each piece. The broker's thread then confirms any fault, because
the log may have been truncated meanwhile.
"""

from typing import Any
from weakref import ref

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S, Instant
from orderwire.broker.log import LogDamaged
from orderwire.broker.log.checking import CheckedRange, checked
from orderwire.broker.log.epochs import EpochHistory
from orderwire.broker.log.storage import LogFile, StorageError
from orderwire.broker.partitions import Partition
from orderwire.broker.ports import (
    PartitionOwner,
)

PIECE_BYTES = 256 << 10
"""The size of one read. It doubles until a whole batch fits."""

_PAUSE_LEAST_NS = 10 * NS_PER_MS


class ScrubPiece(msgspec.Struct, frozen=True):
    """A byte range to check. `run` changes no object, and runs in a worker thread."""

    partition: Partition
    file: LogFile
    position: int
    end: int
    offset: int
    epochs: EpochHistory

    def run(self) -> CheckedRange:
        """Read and check.  Raises StorageError."""
        return checked(self.file, self.position, self.end, self.offset, self.epochs)


class Scrub:
    """The progress of one broker's scrubbing."""

    def __init__(self, broker: PartitionOwner, now: Instant) -> None:
        self._broker = broker
        settings = broker.settings
        self._bytes_per_s = settings.scrub_bytes_per_s
        self._pause_ns = max(settings.scrub_pause_ns, _PAUSE_LEAST_NS)
        self._due: Instant | None = None
        if self._bytes_per_s > 0:
            self._due = Instant(now + min(self._pause_ns, NS_PER_S))
        self._in_pass = False
        self._left: list[Partition] = []
        """The partitions that this pass has yet to finish."""
        self._at = -1
        """The next offset in the first of them; −1 means the start of its log."""
        self._position = 0
        """The byte position of that offset in its segment."""
        self._file: ref[LogFile] | None = None
        """The file of that segment, which compaction may replace."""
        self._size = PIECE_BYTES
        self._piece: ScrubPiece | None = None
        self._running = False
        self.passes = 0
        """The number of completed passes."""
        self.bytes_read = 0
        self.damaged = 0
        """The number of partitions found corrupt."""
        self.ended_ms = -1
        """When the last pass ended, in milliseconds since 1970; −1 before the first."""

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        return None if self._running or self._piece is not None else self._due

    def wake(self, now: Instant) -> None:
        """Choose the next piece, when it is time."""
        if self._due is None or now < self._due or self._running or self._piece is not None:
            return
        if not self._in_pass:
            self._in_pass = True
            self._left = list(self._broker.all_partitions())
            self._at = -1
        while self._left:
            self._piece = self._next()
            if self._piece is not None:
                return
            del self._left[0]
            self._at = -1
        self._in_pass = False
        self.passes += 1
        self.ended_ms = now // NS_PER_MS
        self._due = Instant(now + self._pause_ns)

    def _next(self) -> ScrubPiece | None:
        """Return the current partition's next piece, or None at its end."""
        partition = self._left[0]
        if not self._broker.has(partition) or partition.log.is_closed:
            return None
        found = partition.log.place_of(self._at)
        if found is None:
            return None
        file, base, end = found
        if self._at < base or self._file is None or file is not self._file():
            self._at, self._file, self._position = base, ref(file), 0
        if self._position >= end:
            return None
        until = min(self._position + self._size, end)
        epochs = EpochHistory(partition.log.epochs.entries)
        return ScrubPiece(partition, file, self._position, until, self._at, epochs)

    def take(self) -> ScrubPiece | None:
        """Return the piece for a worker thread to check; `done` or `failed` must follow."""
        piece, self._piece = self._piece, None
        self._running = piece is not None
        return piece

    def done(self, piece: ScrubPiece, found: CheckedRange, now: Instant) -> None:
        """Handle the result of a check, and schedule the next one."""
        self._running = False
        size = piece.end - piece.position
        self.bytes_read += size
        self._due = Instant(now + size * NS_PER_S // self._bytes_per_s)
        if found.fault is not None:
            self._confirm_corruption(piece.partition, found.offset)
            self._left = self._left[1:]
            self._at = -1
            return
        self._size = PIECE_BYTES if found.position > piece.position else 2 * self._size
        self._at, self._position = found.offset, found.position

    def failed(self, now: Instant) -> None:
        """Skip the partition after a read error, which a client's own read would report."""
        self._running = False
        if self._left:
            self._confirm_corruption(self._left[0], self._at)  # its file may be missing
        self._left, self._at = self._left[1:], -1
        self._due = Instant(now + NS_PER_S)

    def _confirm_corruption(self, partition: Partition, offset: int) -> None:
        """Read a suspect offset through the log, and report the corruption if it is confirmed."""
        if not self._broker.has(partition) or not partition.log.is_usable:
            return
        offset = max(offset, partition.log.start_offset)
        known = partition.log.damage is not None
        try:
            partition.log.copy(offset, 1)
        except LogDamaged as damage:
            self.damaged += not known
            self._broker.damaged(partition, damage)
        except StorageError:
            pass

    def status(self) -> dict[str, Any]:
        """What `orderwire cluster status` shows."""
        return {
            "passes": self.passes,
            "bytes": self.bytes_read,
            "ended_ms": self.ended_ms,
            "damaged": self.damaged,
        }
