"""The blocking part of a compaction pass: map keys to offsets, then copy what survives.

The reading and writing run in a worker thread, on closed segments, and change nothing that a log
uses. `output_segment`, `swap_steps` and `discard_output` are for the log's thread.

Checksums are verified first, so that a rewrite never gives corrupt data a valid checksum. A pass
then treats each batch as follows:

- A batch with surviving records keeps its offsets, producer and codec.
- A batch without any becomes part of a filler. If it is among a producer's last five, it becomes an
  empty batch that keeps the sequence numbers.
- An aborted batch is removed, and its records supersede nothing.
- A committed batch loses its transactional flag, so that it no longer needs its marker.
- A tombstone or marker is removed `delete.retention.ms` after the pass that first covered it. A
  marker stays while it is the only record of its producer's epoch.
- Seals, placeholders and batches that cannot be parsed are copied unchanged.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator
from typing import TypeAlias

import msgspec

from orderwire.base.errors import RemoteProtocolError
from orderwire.broker.compaction.offset_map import BatchRecords, OffsetMap
from orderwire.broker.log import PartitionLog
from orderwire.broker.log.checking import checked
from orderwire.broker.log.compaction_state import COMPACTING
from orderwire.broker.log.empty import SPAN_MAX, empty_batch, is_placeholder
from orderwire.broker.log.epochs import EpochHistory
from orderwire.broker.log.index import SparseIndex
from orderwire.broker.log.segment import LOG, Segment, segment_name
from orderwire.broker.log.storage import LogDamaged, StorageFull
from orderwire.broker.log.transactions import Aborted
from orderwire.broker.log.validation import stored_max_timestamp
from orderwire.broker.wire.batch import (
    COMPRESSION_MASK,
    CONTROL,
    HEADER_BYTES,
    LOG_APPEND_TIME,
    TRANSACTIONAL,
    BatchHeader,
    pack_batch,
    read_header,
    walk,
)
from orderwire.broker.wire.compression import Compression, compress, decompress
from orderwire.broker.wire.record_scan import NO_TIMESTAMP

CHUNK_BYTES = 1 << 20
"""Read in one step, unless a single batch is larger."""
_SYNC_BYTES = 32 << 20
"""The output is synced this often, so that no long sync delays a group commit."""

Work: TypeAlias = Callable[[], object]
"""Blocks, and may run in another thread. Raises StorageError."""


def output_segment(log: PartitionLog, group: list[Segment]) -> Segment:
    """Create the empty segment that will replace adjacent ones. Raises StorageError."""
    storage, base = log.storage, group[0].base_offset
    new = Segment(
        storage,
        base,
        storage.create(COMPACTING),
        next_offset=base,
        index=SparseIndex(),
        began_ms=group[0].began_ms,
    )
    new.written_ms, new.modified_ms = group[-1].written_ms, group[-1].modified_ms
    return new


def swap_steps(log: PartitionLog) -> Iterator[Work]:
    """Perform `PartitionLog.finish_swap` with the syncs in the worker."""
    if log.compaction.state.swap is not None:
        yield log.compaction.save
        log.install_swap()
        yield log.storage.sync_directory
        log.end_swap()
    yield log.compaction.save


def discard_output(log: PartitionLog) -> None:
    """Delete an unfinished segment. Raises StorageError."""
    if log.is_usable and log.compaction.state.swap is None:
        log.compaction.save()  # the file must not name a swap whose segment is gone
        log.storage.remove(COMPACTING)


def read_chunks(
    segment: Segment, epochs: EpochHistory, start: tuple[int, int] | None = None
) -> Iterator[bytes]:
    """Yield a closed segment as runs of whole, verified batches. Raises LogDamaged.

    `start` is the offset and the position of the first batch to read.
    """
    file, size = segment.file, segment.size
    name = segment_name(segment.base_offset, LOG)
    offset, position = start or (segment.base_offset, 0)
    wanted = CHUNK_BYTES
    while position < size:
        end = min(position + wanted, size)
        found = checked(file, position, end, offset, epochs)
        if found.fault is not None:
            raise LogDamaged(f"{name} {found.fault}")
        if found.position > position:
            length = found.position - position
            yield found.data[:length] if found.data else file.read(position, length)
            position, offset, wanted = found.position, found.offset, CHUNK_BYTES
        elif end == size:
            break
        else:
            wanted *= 2
    if offset != segment.next_offset:
        raise LogDamaged(f"{name} ends at offset {offset}, expected {segment.next_offset}")


class SegmentWriter:
    """Appends batches to a new segment, and covers the offsets between them with fillers."""

    def __init__(self, segment: Segment, interval_bytes: int, bytes_max: int) -> None:
        self._segment = segment
        self._interval_bytes = interval_bytes
        self._bytes_max = bytes_max
        self._buffer = bytearray()
        self._synced_bytes = 0
        self._gap: tuple[int, int, int] | None = None
        """First offset, last offset and leader epoch of the filler to come."""

    def skip(self, header: BatchHeader) -> None:
        """Leave a batch out. A filler never spans two leader epochs."""
        gap, last = self._gap, header.last_offset
        if gap is not None and gap[2] == header.leader_epoch and last - gap[0] < SPAN_MAX:
            self._gap = gap[0], last, gap[2]
        else:
            self.close_gap()
            self._gap = header.base_offset, last, header.leader_epoch

    def close_gap(self) -> None:
        """Add the filler for the batches that were left out."""
        gap, self._gap = self._gap, None
        if gap is not None:
            self.add(empty_batch(*gap))

    def add(self, batch: bytes) -> None:
        """Add the next batch."""
        self.close_gap()
        segment, header = self._segment, read_header(batch)
        newest = header.max_timestamp
        if newest < max(header.base_timestamp, 0):
            newest = stored_max_timestamp(batch)
        position = segment.size + len(self._buffer)
        segment.note(header.base_offset, position, newest, self._interval_bytes)
        segment.next_offset = header.last_offset + 1
        self._buffer += batch

    def flush(self) -> None:
        """Write what was added. Raises StorageError."""
        file = self._segment.file
        if file.size + len(self._buffer) > self._bytes_max:
            raise StorageFull(f"the compacted segment needs more than {self._bytes_max} free bytes")
        file.append(self._buffer)
        self._buffer = bytearray()
        if file.size - self._synced_bytes >= _SYNC_BYTES:
            file.sync()
            self._synced_bytes = file.size


class CompactionPass:
    """Decides which records survive one pass over a log."""

    def __init__(self, log: PartitionLog, limit: int, keys_max: int, expired: int) -> None:
        """Copy what the pass needs to know of the log, in the log's thread."""
        self.end = log.compaction.state.cleaned
        """The map covers the dirty records below. Later records are not touched."""
        self.full = False
        self.purged = 0
        """The offset after the last tombstone or marker that was removed for its age."""
        self.last_expiring = -1
        """The last tombstone or marker that was kept."""
        self.changes = 0
        """Batches that were rewritten or left out."""
        self._latest = OffsetMap(max(min(keys_max, limit - self.end), 1))
        self._producer_batches = log.producers.latest_batches()
        fencing = {(key, each.epoch) for key, each in log.producers.transactions.producers.items()}
        self._fencing = fencing - {row[:2] for row in log.producers.describe()}
        """Producer ids with an epoch that only markers record."""
        self._expired = expired
        """Tombstones and markers below this offset are old enough to be removed."""
        self._aborted: dict[int, list[Aborted]] = {}
        """Each producer's aborted transactions, in the order of their markers."""
        for each in log.aborted_transactions(0, limit):
            self._aborted.setdefault(each.producer_id, []).append(each)

    def map(self, chunk: bytes) -> None:
        """Record the last offset of each key, until the map is full."""
        for at, header in walk(chunk):
            if header.last_offset < self.end:
                continue
            if not header.attributes & CONTROL and not self._is_aborted(header):
                self._map_batch(header, chunk[at + HEADER_BYTES : at + header.size_bytes])
                if self.full:
                    return
            self.end = header.last_offset + 1

    def _map_batch(self, header: BatchHeader, packed: bytes) -> None:
        try:
            stop = self._latest.add(_records(header, packed), self.end)
        except RemoteProtocolError:
            return  # no consumer can read it, so it supersedes nothing
        if stop >= 0:
            self.end, self.full = stop, True

    def copy(self, chunk: bytes, writer: SegmentWriter, *, purge_markers: bool) -> None:
        """Write what survives of these batches."""
        for at, header in walk(chunk):
            batch = chunk[at : at + header.size_bytes]
            kept: bytes | None = batch
            if header.base_offset >= self.end or is_placeholder(header):
                pass
            elif not header.attributes & CONTROL:
                kept = self._filter(header, batch)
            elif header.attributes & TRANSACTIONAL:
                fences = (header.producer_id, header.producer_epoch) in self._fencing
                if self._expires(header.base_offset, needed=fences or not purge_markers):
                    kept = None
            if kept is None:
                writer.skip(header)
                self.changes += header.count > 0 or header.producer_id >= 0
            else:
                writer.add(kept)
                self.changes += kept != batch
        writer.flush()

    def _expires(self, offset: int, *, needed: bool = False) -> bool:
        """Whether the tombstone or marker at this offset is removed now."""
        if offset < self._expired and not needed:
            self.purged = max(self.purged, offset + 1)
            return True
        self.last_expiring = max(self.last_expiring, offset)
        return False

    def _filter(self, header: BatchHeader, batch: bytes) -> bytes | None:
        """Return a data batch without its obsolete records; None if nothing of it is needed."""
        packed = batch[HEADER_BYTES:]
        count = 0
        try:
            if header.count and not self._is_aborted(header):
                records = _records(header, packed)
                runs, count, time_delta = self._latest.survivors(records, self.end, self._expires)
        except RemoteProtocolError:
            return batch  # stored by a release that did not validate records
        if count == 0:
            if header.base_offset not in self._producer_batches:
                return None
            producer = header.producer_id, header.producer_epoch, header.base_sequence
            return empty_batch(
                header.base_offset, header.last_offset, header.leader_epoch, producer
            )
        if count < header.count:
            packed = compress(Compression(header.attributes & COMPRESSION_MASK), b"".join(runs))
            newest = max(header.base_timestamp + time_delta, NO_TIMESTAMP)
            if header.attributes & LOG_APPEND_TIME:
                newest = header.max_timestamp
            header = msgspec.structs.replace(header, count=count, max_timestamp=newest)
        elif not header.attributes & TRANSACTIONAL:
            return batch
        # The batch is committed. Without the flag, it no longer depends on its marker.
        attributes = header.attributes & ~TRANSACTIONAL
        return pack_batch(msgspec.structs.replace(header, attributes=attributes), packed)

    def _is_aborted(self, header: BatchHeader) -> bool:
        if not header.attributes & TRANSACTIONAL:
            return False
        aborted = self._aborted.get(header.producer_id, [])
        at = bisect_right(aborted, header.base_offset, key=lambda each: each.marker_offset)
        return at < len(aborted) and aborted[at].first_offset <= header.base_offset


def _records(header: BatchHeader, packed: bytes) -> BatchRecords:
    """Raises RemoteProtocolError if the batch is malformed."""
    data = bytes(decompress(header.attributes, packed))
    return BatchRecords(data, header.count, header.base_offset, header.last_offset_delta)
