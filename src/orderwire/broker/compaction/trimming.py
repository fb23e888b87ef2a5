"""Frees the deleted records at the front of a log's first segment.

Deleting records only raises the start offset, and a segment's file is removed once all of it lies
below. If much of a log is such a prefix, the cleaner replaces the segment by fillers and a copy of
the remaining batches, with the same swap as after a compaction.
"""

from collections.abc import Callable, Generator
from contextlib import suppress

from orderwire.broker.compaction.rewriting import (
    SegmentWriter,
    Work,
    discard_output,
    output_segment,
    read_chunks,
    swap_steps,
)
from orderwire.broker.log import PartitionLog, StorageError, StorageFull
from orderwire.broker.log.arrival import store_arrival
from orderwire.broker.log.cutting import keep_producers
from orderwire.broker.log.empty import SPAN_MAX, empty_batch
from orderwire.broker.log.epochs import EpochHistory
from orderwire.broker.log.model import UNLIMITED
from orderwire.broker.log.partition import FREED_BYTES_MIN
from orderwire.broker.log.segment import Segment
from orderwire.broker.wire.batch import walk

_LOG_PARTS = 4
"""The prefix must be this part of the log, so that at most three bytes are copied to free one."""


def is_trimmable(log: PartitionLog) -> bool:
    """Whether the deleted records in the first segment are worth a copy of the others."""
    with suppress(StorageError):  # the read that meets a corrupt segment reports it
        deleted = log.deleted_prefix()[1]
        return deleted >= FREED_BYTES_MIN and deleted >= log.size_bytes // _LOG_PARTS
    return False


class SegmentTrimming:
    """One rewrite of the first segment of a log that `is_trimmable`, in steps like `Compaction`."""

    passes = 0
    is_between_passes = False

    def __init__(
        self, log: PartitionLog, high_watermark: int, spare_bytes: Callable[[], int]
    ) -> None:
        """Plan it, and close the segment if it is the active one. Raises StorageError."""
        self.read_bytes = self.removed_bytes = 0
        self._log = log
        self._cuts = log.cuts
        self._spare_bytes = spare_bytes
        self._now_ms = 0
        self._has_snapshot = False
        self._kept_from = log.deleted_prefix()
        if not log.closed_segments:
            log.roll_if_older(UNLIMITED)
        self._segments = log.closed_segments[:1]
        self.high_watermark = end = self._segments[0].next_offset
        self.is_due = log.start_offset < end <= high_watermark
        self._steps = self._run()

    @property
    def is_valid(self) -> bool:
        """False once the log is truncated or closed."""
        return self._log.is_usable and self._log.cuts == self._cuts

    def step(self, now_ms: int) -> Work | None:
        """Return the next work, or None at the end. Raises StorageError."""
        self._now_ms = now_ms
        return next(self._steps, None) if self.is_valid else None

    def close(self) -> None:
        """Delete unfinished output. No work may be running. Raises StorageError."""
        self._steps.close()
        discard_output(self._log)

    def _run(self) -> Generator[Work, None, None]:
        log, (old,) = self._log, self._segments
        yield from swap_steps(log)
        needed, spare = old.size - self._kept_from[1], self._spare_bytes()
        if needed > spare:
            raise StorageFull(
                f"freeing its deleted records needs {needed} bytes for a copy of the rest of their "
                f"segment, and {spare} are spare; delete more records, or those of another topic"
            )
        yield self._keep_snapshot
        if log.closed_segments[:1] != [old]:  # retention has deleted all of it meanwhile
            return
        if not self._has_snapshot:
            log.rebuild_snapshot(old.next_offset, self._now_ms)
        new = output_segment(log, [old])
        yield from self._copy(old, new, spare)
        if log.begin_swap(self._segments, new, mapped=0, purged=0):
            self.removed_bytes = old.size - new.size
            del old
            yield from swap_steps(log)
            yield self._segments.clear  # closing a deleted file frees its blocks, which takes time

    def _keep_snapshot(self) -> None:
        """Recovery needs the producers' state, which the deleted batches will no longer give."""
        self._has_snapshot = keep_producers(self._log.storage, self.high_watermark)

    def _copy(self, old: Segment, new: Segment, spare: int) -> Generator[Work, None, None]:
        log = self._log
        epochs = EpochHistory(log.epochs.entries)
        writer = SegmentWriter(new, log.config.index_interval_bytes, spare)
        while (first := new.next_offset) < self._kept_from[0]:
            end = min(epochs.next_change(first), first + SPAN_MAX, self._kept_from[0])
            writer.add(empty_batch(first, end - 1, epochs.at(first)))
        chunks = read_chunks(old, epochs, self._kept_from)

        def copy_chunk() -> None:
            chunk = next(chunks)
            self.read_bytes += len(chunk)
            for at, header in walk(chunk):
                writer.add(chunk[at : at + header.size_bytes])
            writer.flush()

        def finish() -> None:
            store_arrival(new, log.config)
            new.file.sync()
            log.storage.sync_directory()

        while new.next_offset < old.next_offset:
            yield copy_chunk
        yield finish
