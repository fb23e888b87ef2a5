"""A partition's log: appends, reads, syncs, truncation and retention.

Plain synchronous code over a `Storage`. Calls come from one thread; only `SyncJob.run` and the work
from `store_start` may run in another. Corruption and disk faults raise StorageError. After a failed
write or sync that cannot be undone, the log refuses everything until it is reopened.
"""

import math
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice

from orderwire.base.errors import LocalProtocolError
from orderwire.broker.log.admission import Admitted, admit
from orderwire.broker.log.arrival import store_arrival
from orderwire.broker.log.checking import (
    FETCH_UNPACKED_BYTES,
    IN_MEMORY_BYTES,
    PIECE_BYTES,
    check_newest,
    checked,
)
from orderwire.broker.log.compaction_state import CompactionFile
from orderwire.broker.log.cutting import (
    CUT,
    Cut,
    carry_out,
    keep_producers,
    note_epoch,
    producers_of,
)
from orderwire.broker.log.empty import (
    clip_filler,
    is_empty,
    is_filler,
    is_placeholder,
    without_empty,
)
from orderwire.broker.log.epochs import EpochHistory
from orderwire.broker.log.holes import Hole, Holes, clipped
from orderwire.broker.log.index import SparseIndex
from orderwire.broker.log.model import (
    DAMAGED,
    UNLIMITED,
    LogAppended,
    LogConfig,
    LogRecovery,
    Refused,
    TimedOffset,
)
from orderwire.broker.log.placed import admit_placed
from orderwire.broker.log.producers import ProducerTable
from orderwire.broker.log.recovery import (
    CLEAN,
    SUMMARY_VERSION,
    CleanStop,
    LogCheckpoint,
    Opened,
    new_segment,
    open_segments,
    rows_of,
)
from orderwire.broker.log.sealed import seal
from orderwire.broker.log.segment import DELETED, INDEX, LOG, PRODUCERS, Segment, segment_name
from orderwire.broker.log.start import StoredStart
from orderwire.broker.log.storage import LogDamaged, LogFile, Storage, StorageError, StorageFull
from orderwire.broker.log.syncing import SyncedEnd, SyncJob
from orderwire.broker.log.times import find_time, newest_from
from orderwire.broker.log.transactions import Aborted
from orderwire.broker.wire.batch import HEADER_BYTES, PLACE, BatchHeader, read_header, walk
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.parts import Buffer, FileSlice, Part

_place = PLACE.pack_into
_SKIPPED_BATCHES_MAX = 1_000
RECOVERY_BATCHES = 100_000
REMOVED_SEGMENTS_MAX = 32
"""Per step of `remove_obsolete`."""
FREED_BYTES_MIN = 64 << 10
"""No segment is closed early or rewritten in order to free less."""


class PartitionLog:
    """One partition."""

    def __init__(self, storage: Storage, config: LogConfig, opened: Opened) -> None:
        self.config = config
        self.recovery: LogRecovery = opened.recovery
        self.start_offset = opened.start_offset
        """The first readable offset; only grows."""
        self.end_offset = opened.segments[-1].next_offset
        """The offset of the next record."""
        self.recovered_end = self.end_offset
        """The end offset when the log was opened."""
        self.synced_offset = self.end_offset
        """Everything before is durable."""
        self.flush_requested = False
        """Makes `must_flush` true until the next `begin_sync`, for the replica's other files."""
        self.deferred_start: int | None = None
        """From `follow_start`, until the host applies it; None if the host never defers."""
        self.appended_bytes = 0
        """Written since the log was opened."""
        self.checked_batches = 0
        """Verified by reads since the log was opened."""
        self.epochs: EpochHistory = opened.epochs
        self._epoch = self.epochs.latest
        self.producers: ProducerTable = opened.producers
        self._history = opened.history
        self.compaction = opened.compaction or CompactionFile(storage)
        self._swap: tuple[list[Segment], Segment] | None = None
        """Segments and their compacted replacement, until that is installed."""
        self._storage = storage
        self._segments = opened.segments
        self._bases = [segment.base_offset for segment in self._segments]
        self._active = self._segments[-1]
        self._unsynced: list[LogFile] = []
        """Closed segments that are not durable yet."""
        self._unsynced_epochs: LogFile | None = None
        """The epoch file, while its last row is not durable."""
        self._names_changed = 0
        """The number of segments created. `_names_synced` counts those with a durable name."""
        self._names_synced = 0
        self._checkpoint_base = self._segments[0].base_offset
        self._checkpoint_bytes = 0
        """The segment that was active at the last checkpoint, and its size."""
        self._batches_since_checkpoint = 0
        self.recovery_batches = RECOVERY_BATCHES
        """A checkpoint is also due after this many batches, which cost more to scan than bytes."""
        self._cuts = opened.cuts
        """The number of the last cut."""
        self._syncs_in_flight = 0
        self._stored_start = StoredStart(storage, self.start_offset)
        self.obsolete: deque[Segment] = deque()
        """Segments below the start whose files still exist. Opening a log also removes them."""
        self._deleted: list[tuple[int, str]] = []
        self._broken: StorageError | None = None
        self._closed = False
        self.damage: str | None = None
        """The corruption that was found, if any."""
        self.repaired: str | None = None
        """The corruption that was repaired when the log was opened."""
        self.quarantined: tuple[int, int] | None = None
        """The last epoch and the end offset of a quarantined log in the same directory."""
        self.holes = Holes(storage)
        self.holes.cut(self.end_offset)
        self._synced_end = SyncedEnd(storage)
        if self.end_offset and not self.recovery.clean:  # recovery has synced what it found
            self._synced_end.write(self._cuts, self.end_offset)

    @classmethod
    def open(
        cls, storage: Storage, config: LogConfig, now_ms: int, *, cuts_damage: bool = True
    ) -> "PartitionLog":
        """Open or create the log in this directory, and recover it after an unclean stop.

        With `cuts_damage`, corruption in the unsynced part is truncated like a torn tail. Otherwise
        it is left in place, so that it can be repaired, and LogDamaged is raised.
        """
        return cls(storage, config, open_segments(storage, config, now_ms, cuts_damage=cuts_damage))

    @property
    def size_bytes(self) -> int:
        """The total size of all segments."""
        return sum(segment.size for segment in self._segments)

    @property
    def first_base(self) -> int:
        """The base offset of the batch that holds the start, where a copy of this log begins."""
        first = next(self.batches(self.start_offset), None)
        return self.end_offset if first is None else first.base_offset

    @property
    def has_deleted_prefix(self) -> bool:
        """Whether the start lies inside the first segment."""
        return self._bases[0] < self.start_offset

    def deleted_prefix(self) -> tuple[int, int]:
        """Return the offset and position of a batch at or just before the start.

        Raises StorageError.
        """
        first = self._segments[0]
        if not self.has_deleted_prefix or self.start_offset >= first.next_offset:
            return first.base_offset, 0  # retention removes a segment that is deleted as a whole
        index = first.index(self.epochs, self.config.index_interval_bytes)
        return index.before_offset(self.start_offset)

    @property
    def damaged_ranges(self) -> list[Hole]:
        """The holes from the start offset on."""
        return clipped(self.holes.all, self.start_offset, self.end_offset)

    @property
    def is_readable(self) -> bool:
        """Whether no known corruption keeps a consumer from reading to the end."""
        return self.damage is None and self.holes.blocking(self.start_offset) is None

    @property
    def written_ms(self) -> int:
        """The time of the last append."""
        return self._active.written_ms

    @property
    def segment_count(self) -> int:
        """The number of segments, including the active one."""
        return len(self._segments)

    def append(
        self,
        records: bytearray | memoryview,
        leader_epoch: int,
        now_ms: int,
        *,
        internal: bool = False,
    ) -> LogAppended | Refused:
        """Write one or more batches at the end; all of them or none.

        Sets base offset and epoch in the caller's buffer and writes from there.  `internal` allows
        control batches.  Raises StorageError when the disk fails; the log is as it was before.
        """
        if self._broken is not None or self._closed:
            self._check_usable()
        first = self.end_offset
        producers = self.producers
        admitted = admit(
            records,
            first,
            self.config,
            producers,
            internal=internal,
            now_ms=now_ms,
            transactions=producers.transactions,
        )
        if not isinstance(admitted, Admitted):
            return admitted
        for base, position, length, _ in admitted.batches:
            _place(records, position, base, length, leader_epoch)
        if leader_epoch != self._epoch:
            self._begin_epoch(leader_epoch)
        self._write(self._segment_for(len(records), now_ms), records, admitted, now_ms)
        return LogAppended(first, admitted.next_offset - 1)

    def append_placed(self, records: Buffer, now_ms: int) -> LogAppended | Refused:
        """Append batches that already have offsets and epochs, as copied from another replica.

        They must follow the end without a gap, in the newest epoch or later ones. Control batches
        and batches with more offsets than records are accepted. Sequences are recorded but not
        checked. After a refusal nothing was written. Raises StorageError if the disk fails; the
        batches of earlier epochs may then have been written.
        """
        self._check_usable()
        first = self.end_offset
        with memoryview(records) as view:
            placeholders: list[tuple[int, int]] = []
            runs = admit_placed(view, first, self._epoch, placeholders)
            if isinstance(runs, Refused):
                return runs
            if placeholders:
                firsts = list(self.producers.transactions.open.values())
                if runs[-1].admitted.transactional:
                    firsts.append(first)
                self.holes.add_copied(placeholders, first, min(firsts, default=None))
            for run in runs:
                if run.epoch != self._epoch:
                    self._begin_epoch(run.epoch)
                segment = self._segment_for(run.end - run.start, now_ms)
                with view[run.start : run.end] as part:
                    self._write(segment, part, run.admitted, now_ms)
        return LogAppended(first, self.end_offset - 1)

    def _segment_for(self, size: int, now_ms: int) -> Segment:
        """The active segment, or a new one when that is full or old."""
        active = self._active
        start = active.file.size
        if start == 0:
            active.began_ms = now_ms
        elif start + size > self.config.segment_bytes or (
            (left_ms := active.began_ms + self.config.segment_ms - now_ms)
            <= self.config.segment_jitter_ms
            and (left_ms <= 0 or left_ms <= self._jitter_ms())
        ):
            active = self._roll()
            active.began_ms = now_ms
        return active

    def _jitter_ms(self) -> int:
        """Derive the active segment's jitter from its first batch, so that it needs no state."""
        checksum = read_header(self._active.file.read(0, HEADER_BYTES)).crc
        return self.config.segment_jitter_ms * checksum >> 32

    def room(self, leader_epoch: int, now_ms: int) -> int:
        """Return how many bytes the active segment accepts without a roll or a new epoch.

        Returns 0 whenever the caller must use `append`.
        """
        active = self._active
        config = self.config
        size = active.file.size
        if (
            self._broken is not None
            or self._closed
            or leader_epoch != self._epoch
            or size == 0
            or now_ms - active.began_ms >= config.segment_ms - config.segment_jitter_ms
        ):
            return 0
        return config.segment_bytes - size

    def append_admitted(self, records: Buffer, admitted: Admitted, now_ms: int) -> None:
        """Write batches that the caller has checked and placed, of no more bytes than `room`.

        Raises StorageError when the disk fails; the log is as it was before.
        """
        self._write(self._active, records, admitted, now_ms)

    def _write(self, active: Segment, records: Buffer, admitted: Admitted, now_ms: int) -> None:
        file = active.file
        start = file.size
        try:
            file.append(records)
        except StorageError:
            self._cut_back(file, start)
            raise
        self.appended_bytes += file.size - start
        interval = self.config.index_interval_bytes
        for base, position, _, newest_ms in admitted.batches:
            active.note(base, start + position, newest_ms, interval)
        active.next_offset = self.end_offset = admitted.next_offset
        for producer_id, producer_epoch, noted in admitted.sequenced:
            self.producers.note(producer_id, producer_epoch, noted, now_ms)
        if admitted.transactional:
            self.producers.transactions.note_all(records, now_ms)
        active.written_ms = now_ms
        active.modified_ms = None
        history = self._history
        count = len(admitted.batches)
        self._batches_since_checkpoint += count
        history.batches_left -= count
        if history.batches_left <= 0:
            history.add(self.producers, self.end_offset)

    @property
    def must_flush(self) -> bool:
        """Whether `flush.messages` requires a sync before the last append is acknowledged."""
        unsynced = self.end_offset - self.synced_offset
        return unsynced >= self.config.flush_messages or self.flush_requested

    def read(self, offset: int, max_bytes: int, upper: int | None = None) -> Part | Refused:
        """Refer to batches from the one that holds this offset on, all below `upper`, and checked.

        Empty when there is nothing below `upper` yet.  Never crosses a segment's end.  The last
        batch may be cut off, but the first is whole even when it is larger than `max_bytes`.
        Offsets that compaction emptied are left out, unless no record follows them.
        Stops before a hole, and is refused inside one.  Raises LogDamaged.
        """
        if self.holes.all and (hole := self.holes.blocking(max(offset, self.start_offset))):
            if max(hole.start, self.start_offset) <= offset:
                return hole.refusal()
            upper = hole.start if upper is None else min(upper, hole.start)
        return self._read(offset, max_bytes, upper, for_replica=False)

    def _read(
        self, offset: int, max_bytes: int, upper: int | None, *, for_replica: bool
    ) -> Part | Refused:
        self._check_usable()
        limit = self.end_offset if upper is None else min(upper, self.end_offset)
        if not self.start_offset <= offset <= self.end_offset:
            return Refused(
                ErrorCode.OFFSET_OUT_OF_RANGE,
                f"offset {offset} is outside {self.start_offset} … {self.end_offset}",
            )
        if offset >= limit:
            return b""
        try:
            return self._extent(offset, max_bytes, limit, for_replica)
        except LogDamaged as error:
            self.found_damaged(str(error))
            raise
        except StorageError as error:
            if not isinstance(error.__cause__, FileNotFoundError):
                raise
            self.found_damaged(str(error))
            raise LogDamaged(str(error)) from error

    def last_stable_offset(self, high_watermark: int) -> int:
        """Return the offset below which every transaction is committed or aborted."""
        stable = self.producers.transactions.stable_end(high_watermark)
        return stable if stable == high_watermark else max(stable, self.start_offset)

    def aborted_transactions(self, start: int, end: int) -> list[Aborted]:
        """Return the aborted transactions that overlap `start` up to `end`, in marker order."""
        start = max(start, self.compaction.state.purged)  # their records and markers may be gone
        return list(self.producers.transactions.aborted(start, end))

    def read_end(self, offset: int, size: int) -> int:
        """Return an upper bound for the offsets in `size` bytes that were read from `offset`."""
        segment, index, position, _ = self._locate(offset, skip_below=self.end_offset)
        if segment.has_empty:  # the bytes may reach further than their number suggests
            return segment.next_offset
        after = bisect_right(index.positions, position + size - 1)
        return index.offsets[after] if after < len(index.offsets) else segment.next_offset

    def segment_end(self, offset: int) -> int:
        """Return the offset after the segment that holds this offset."""
        return self._segment_of(offset).next_offset

    def found_damaged(self, reason: str) -> None:
        """Record corruption durably, so that it is known after a crash. Raises StorageError."""
        if self.damage is None:
            self._storage.replace_file(DAMAGED, reason.encode())
            self.damage = reason

    def place_of(self, offset: int) -> tuple[LogFile, int, int] | None:
        """The file that holds this offset (−1: the first), where it begins, and its size."""
        if offset >= self.end_offset or self._closed or self._broken is not None:
            return None
        segment = self._segment_of(max(offset, self._bases[0]))
        return segment.file, segment.base_offset, segment.size

    def check(self, bytes_max: int) -> None:
        """Check whole segments, newest first, until `bytes_max` are covered; at least one.

        Raises LogDamaged.
        """
        check_newest(self._segments, self.epochs, self.config.index_interval_bytes, bytes_max)

    def copy(self, offset: int, max_bytes: int, upper: int | None = None) -> bytes | Refused:
        """Fetch whole batches from the one that holds this offset on, all below `upper`.

        At most `max_bytes`, but at least one batch; empty when there is none below `upper`.  Raises
        LogDamaged: nothing that fails its checksum goes to a peer.
        """
        part = self._read(offset, max_bytes, upper, for_replica=True)
        if isinstance(part, Refused):
            return part
        data = part.read() if isinstance(part, FileSlice) else bytes(part)
        end = max((at + header.size_bytes for at, header in walk(data)), default=0)
        return data[:end]

    def batches(self, start: int, end: int | None = None) -> Iterator[BatchHeader]:
        """Walk the headers, checked, from the batch that holds `start` to the last below `end`.

        Fillers are clipped to the range.  Read them before the log changes.  Raises LogDamaged.
        """
        self._check_usable()
        limit = self.end_offset if end is None else min(end, self.end_offset)
        offset = max(start, self.start_offset)
        while offset < limit:
            segment = self._segment_of(offset)
            for _, header in segment.headers(offset, self.epochs, self.config.index_interval_bytes):
                if header.base_offset >= limit:
                    return
                yield (
                    read_header(clip_filler(header, offset, limit)) if is_filler(header) else header
                )
            offset = segment.next_offset

    def _locate(
        self, offset: int, skip_below: int
    ) -> tuple[Segment, SparseIndex, int, BatchHeader]:
        """Find the batch at an offset; if no record is left there, the next below `skip_below`."""
        segment = self._segment_of(offset)
        index = segment.index(self.epochs, self.config.index_interval_bytes)
        position, header = segment.find(offset, index.before_offset(offset), self.epochs)
        if (
            header.count <= header.last_offset_delta
            and offset < skip_below
            and not segment.has_records_from(position, header, offset)
        ):
            following = self.batches(header.last_offset + 1, skip_below)
            self._check_listed(segment, header)
            for later in islice(following, _SKIPPED_BATCHES_MAX):
                self._check_listed(self._segment_of(later.base_offset), later)
                if not is_empty(later):
                    return self._locate(later.base_offset, 0)
        return segment, index, position, header

    def _check_listed(self, segment: Segment, header: BatchHeader) -> None:
        """Never let a consumer take a placeholder for compacted records. Raises LogDamaged."""
        if is_placeholder(header) and header.last_offset >= self.start_offset:
            hole = self.holes.first(header.last_offset)
            if hole is None or hole.start > header.last_offset:
                name = segment_name(segment.base_offset, LOG)
                raise LogDamaged(f"{name} lacks the records at offset {header.base_offset}")

    def _extent(self, offset: int, max_bytes: int, limit: int, for_replica: bool) -> Part:
        segment, index, position, header = self._locate(offset, 0 if for_replica else limit)
        clips = (
            not header.count
            and is_filler(header)
            and (header.base_offset < offset or header.last_offset >= limit)
        )
        if clips:
            end = position + header.size_bytes
        elif limit >= segment.next_offset:
            end = segment.size
        else:
            end, _ = segment.find(limit, index.before_offset(limit), self.epochs)
        if end - position > max_bytes:
            indexed = index.before_position(position + max_bytes)
            end = max(
                indexed if indexed > position else position + max_bytes,
                position + header.size_bytes,
            )
        unpacked = math.inf if for_replica else FETCH_UNPACKED_BYTES
        found = checked(segment.file, position, end, header.base_offset, self.epochs, unpacked)
        if found.is_cut:
            end = found.position
        self.checked_batches += found.batches
        if found.fault is not None:
            raise LogDamaged(f"{segment_name(segment.base_offset, LOG)} {found.fault}")
        if clips:
            return clip_filler(header, offset, limit)
        if found.has_empty and not for_replica:
            segment.has_empty = True
            data = found.data or segment.file.read(position, end - position)
            for _, each in walk(data):
                self._check_listed(segment, each)
            return without_empty(data)
        few = PIECE_BYTES if for_replica else IN_MEMORY_BYTES
        if found.data is not None and len(found.data) <= few:
            return found.data
        return segment.file.part(position, end - position)

    def offset_for_time(self, timestamp: int) -> TimedOffset | None:
        """The first record at or after this time, exactly; None when every record is older."""
        self._check_usable()
        for segment in self._segments:
            if segment.newest_ms < timestamp or segment.next_offset <= self.start_offset:
                continue
            index = segment.index(self.epochs, self.config.index_interval_bytes)
            found = find_time(segment, index, self.epochs, timestamp, self.start_offset)
            if found is not None:
                return found
        return None

    def newest_record(self) -> TimedOffset | None:
        """The record with the largest timestamp (the first of them); None when there is none."""
        self._check_usable()
        interval = self.config.index_interval_bytes
        newest = -1
        for segment in self._segments:
            if segment.base_offset >= self.start_offset:
                newest = max(newest, segment.newest_ms)
            else:
                index = segment.index(self.epochs, interval)
                newest = max(newest, newest_from(segment, index, self.epochs, self.start_offset))
        return self.offset_for_time(newest) if newest >= 0 else None

    def epoch_end(self, epoch: int) -> tuple[int, int]:
        """The largest epoch at or below this one, and its end offset; (−1, −1) when unknown."""
        return self.epochs.end_of(epoch, self.end_offset)

    @property
    def is_closed(self) -> bool:
        """Whether the log was closed or abandoned."""
        return self._closed

    @property
    def is_syncing(self) -> bool:
        """Whether a job of `begin_sync` has yet to end."""
        return self._syncs_in_flight > 0

    def begin_sync(self, *, checkpoint: bool = True) -> SyncJob | None:
        """Return a job that syncs all unsynced data, if any. Run it, then call `end_sync`."""
        self._check_usable()
        self.flush_requested = False
        epochs = self._unsynced_epochs
        if self.synced_offset == self.end_offset and not self._unsynced and epochs is None:
            return None
        self._syncs_in_flight += 1
        return SyncJob(
            closed=tuple(self._unsynced),
            epochs=epochs,
            active=self._active.file,
            storage=self._storage,
            new_names=self._names_changed > self._names_synced,
            names=self._names_changed,
            end_offset=self.end_offset,
            checkpoint=self._new_checkpoint() if checkpoint else None,
            cuts=self._cuts,
        )

    def _new_checkpoint(self) -> bytes | None:
        """Return a checkpoint of everything written so far, if one is due."""
        active = self._active
        grown = active.size - self._checkpoint_bytes
        index = active.index(self.epochs, self.config.index_interval_bytes)
        batches_max = max(self.recovery_batches, 2 * len(index.offsets))  # it copies the index
        if (
            active.base_offset == self._checkpoint_base
            and grown < self.config.recovery_bytes
            and self._batches_since_checkpoint < batches_max
        ):
            return None
        self._batches_since_checkpoint = 0
        self._checkpoint_base = active.base_offset
        self._checkpoint_bytes = active.size
        return seal(
            LogCheckpoint(
                active.base_offset,
                rows_of(self._segments),
                index.to_bytes(active.size),
                self.producers.to_bytes(self.end_offset),
                self._cuts,
                self.epochs.at(self.end_offset - 1),
                SUMMARY_VERSION,
                self.compaction.state.swaps,
                self._history.snapshots,
            )
        )

    def end_sync(self, job: SyncJob, error: StorageError | None = None) -> None:
        """Record a finished sync. A failure takes the log offline, as the disk state is unknown."""
        self._syncs_in_flight -= 1
        if error is not None:
            self._broken = error
            return
        if job.cuts != self._cuts:
            return  # a cut has since synced everything, and removed some of these records
        self._unsynced = [file for file in self._unsynced if file not in job.closed]
        if self._unsynced_epochs is job.epochs:
            self._unsynced_epochs = None
        self._names_synced = max(self._names_synced, job.names)
        if job.end_offset > self.synced_offset:
            self.synced_offset = job.end_offset
            self._synced_end.write(self._cuts, job.end_offset)

    def sync(self, *, checkpoint: bool = True) -> None:
        """Return when everything appended is durable.  Raises StorageError."""
        # A job in another thread may be writing the checkpoint.
        job = self.begin_sync(checkpoint=checkpoint and not self._syncs_in_flight)
        if job is None:
            return
        try:
            job.run()
        except StorageError as error:
            self.end_sync(job, error)
            raise
        self.end_sync(job)

    def truncate(self, offset: int, now_ms: int) -> int:
        """Remove the batch that holds this offset and all later ones, and return the new end.

        The truncation and the remaining records are durable on return. A sync may be in flight.
        """
        self._check_usable()
        if offset >= self.end_offset:
            return self.end_offset
        if offset < self.start_offset:
            raise LocalProtocolError(f"offset {offset}: the log begins at {self.start_offset}")
        self.finish_swap()
        segment, _, position, header = self._locate(offset, 0)
        self.compaction.truncating(header.base_offset)
        if header.base_offset < self.start_offset:  # the start lies inside the removed batch
            self.reset(self.start_offset, now_ms)
        else:
            self._cut_at(segment, position, header.base_offset, now_ms)
        if is_filler(header) and self.end_offset < offset:
            self.append_placed(clip_filler(header, self.end_offset, offset), now_ms)
            self.sync()
        return self.end_offset

    def _cut_at(self, segment: Segment, position: int, end: int, now_ms: int) -> None:
        interval = self.config.index_interval_bytes
        keep = self._bases.index(segment.base_offset)
        file = self._execute_cut(end, segment.base_offset, position, is_reset=False)
        segments = [*self._segments[:keep], segment.cut(file, end, self.epochs, interval)]
        self.epochs.cut(end)
        self._history.cut(self._bases[0], end)
        recent = max(self._history.snapshots, default=None)
        producers = producers_of(self._storage, segments, self.epochs, interval, now_ms, recent)
        self._become(segments, producers)

    def reset(self, offset: int, now_ms: int) -> None:
        """Remove all records and restart the log at this offset; durable on return."""
        self._check_usable()
        self.finish_swap()
        file = self._execute_cut(end=offset, base=offset, size=0, is_reset=True)
        self.epochs = EpochHistory()
        self.start_offset = self._stored_start.offset = offset
        self.obsolete.clear()
        segment = Segment(
            self._storage,
            offset,
            file,
            next_offset=offset,
            index=SparseIndex(),
            began_ms=now_ms,
        )
        self._become([segment], ProducerTable())
        self._history.snapshots = []
        self.compaction.clear()

    def _execute_cut(self, end: int, base: int, size: int, *, is_reset: bool) -> LogFile:
        """Apply a cut to the files. A failure takes the log offline."""
        cut = Cut(self._cuts + 1, end, base, size, is_reset)
        try:
            self._stored_start.withdraw(self.start_offset)
            for file in self._unsynced:
                file.sync()
            if self._unsynced_epochs is not None:
                self._unsynced_epochs.sync()
            self._storage.replace_file(CUT, seal(cut))
            return carry_out(self._storage, cut)
        except StorageError as error:
            self._broken = error
            raise

    def _become(self, segments: list[Segment], producers: ProducerTable) -> None:
        """Adopt the state after a cut, all of which is durable."""
        self._cuts += 1
        self._segments = segments
        self._bases = [segment.base_offset for segment in segments]
        self._active = segments[-1]
        self._epoch = self.epochs.latest
        self.producers = producers
        self.end_offset = self.synced_offset = self._active.next_offset
        self._unsynced = []
        self._unsynced_epochs = None
        self._names_synced = self._names_changed
        self._checkpoint_base = -1  # the next sync writes a checkpoint
        self._synced_end.write(self._cuts, self.end_offset)
        self.holes.cut(self.end_offset)

    def delete_records(self, before: int, now_ms: int, upper: int | None = None) -> int | Refused:
        """Delete the records below an offset (−1: below `upper`), and return the new start.

        The start is durable on return. Whole segments below it are deleted.
        """
        self._check_usable()
        limit = self.end_offset if upper is None else min(upper, self.end_offset)
        target = limit if before == -1 else before
        if not 0 <= target <= limit:
            return Refused(ErrorCode.OFFSET_OUT_OF_RANGE, f"offset {before} is outside 0 … {limit}")
        start = max(target, self.start_offset)
        # A segment that was active when its records were deleted is removed once it is closed.
        if start > self.start_offset or self._segment_of(start) is not self._segments[0]:
            self._advance_start(start, now_ms)
        return self.start_offset

    def follow_start(self, offset: int, now_ms: int) -> None:
        """Delete committed records that the leader has deleted, unless the host defers that."""
        if self.deferred_start is None:
            self.delete_records(offset, now_ms)
        else:
            self.deferred_start = offset

    def store_start(self, offset: int) -> Callable[[], None]:
        """Return work for any thread, after which `delete_records(offset)` needs no sync."""
        base = self._segment_of(offset).base_offset
        return self._stored_start.job(offset, base if base > self._bases[0] else None)

    def clock_stepped(self) -> None:
        """Redate the files written since the log was opened, by `config.clock_offset_ms`."""
        for segment in self._segments:
            if segment.modified_ms is None:
                store_arrival(segment, self.config)

    def maintain(self, now_ms: int, upper: int | None = None) -> int:
        """Apply retention to closed segments below `upper`; returns how many were deleted."""
        start = self.plan_retention(now_ms, upper)
        before = len(self._segments)
        if start is not None:
            self._advance_start(start, now_ms)
        return before - len(self._segments)

    def plan_retention(self, now_ms: int, upper: int | None = None) -> int | None:
        """Return the new start, if retention deletes records below `upper`.

        Also forgets idle producers and the indexes of closed segments, and removes the files of
        segments that were deleted `delete_delay_ms` ago.
        """
        self._check_usable()
        config = self.config
        self.producers.expire(now_ms - config.producer_expiration_ms, config.producers_max)
        for segment in self._segments[:-1]:
            segment.forget_index()
        self.remove_obsolete(now_ms)
        limit = self.end_offset if upper is None else min(upper, self.end_offset)

        def expired(segment: Segment) -> bool:
            age_ms = segment.age_ms(now_ms, config)
            return 0 <= config.retention_ms < age_ms or segment.next_offset <= self.start_offset

        # A size limit needs segments that are small compared with it, whatever `segment.bytes` is.
        step_bytes = UNLIMITED
        if config.retention_bytes >= 0:
            step_bytes = max(config.retention_bytes // 4, FREED_BYTES_MIN)
        if self._active.size and (expired(self._active) or self._active.size > step_bytes):
            self._roll()
        total = self.size_bytes
        start = self.start_offset
        for segment in self._segments[:-1]:
            too_long = 0 <= config.retention_bytes <= total - segment.size
            if segment.next_offset > limit or not (expired(segment) or too_long):
                if segment.size > 2 * step_bytes and total > config.retention_bytes:
                    excess_end = self._offset_before(segment, total - config.retention_bytes)
                    start = max(start, min(excess_end, limit))
                break
            start = max(start, segment.next_offset)
            total -= segment.size
        frees_segment = len(self._bases) > 1 and start >= self._bases[1]
        return start if frees_segment or start > self.start_offset else None

    def _offset_before(self, segment: Segment, position: int) -> int:
        """Return the offset of a batch at or just before a position."""
        try:
            index = segment.index(self.epochs, self.config.index_interval_bytes)
        except LogDamaged:  # the read that meets it reports it
            return segment.base_offset
        return index.offsets[bisect_right(index.positions, position) - 1]

    # -- compaction -------------------------------------------------------------------------

    @property
    def storage(self) -> Storage:
        """The log's directory."""
        return self._storage

    @property
    def closed_segments(self) -> list[Segment]:
        """All segments except the active one."""
        return self._segments[:-1]

    @property
    def cuts(self) -> int:
        """The number of truncations and resets so far."""
        return self._cuts

    @property
    def is_usable(self) -> bool:
        """Whether the log is neither closed nor offline after an error."""
        return not self._closed and self._broken is None

    def roll_if_older(self, time_ms: int) -> None:
        """Close the active segment if its first batch was appended by this time."""
        if self._active.size and self._active.began_ms <= time_ms:
            self._roll()

    def accept_copy(self, position: int, compacted: int, purged: int) -> None:
        """Prepare to append another replica's batches. Raises LogOutdated, StorageError."""
        empty = self.end_offset == self._bases[0]
        self.compaction.accept_copy(position, compacted, purged, empty=empty)

    def begin_swap(self, old: list[Segment], new: Segment, *, mapped: int, purged: int) -> bool:
        """Decide to replace closed segments by a synced one, unless retention has taken some."""
        if self._segment_of(new.base_offset) is not old[0]:
            return False
        state = self.compaction.state
        self._swap = old, new
        self.compaction.update(
            swap=(new.base_offset, new.next_offset),
            mapped=max(state.mapped, mapped),
            purged=max(state.purged, purged),
        )
        return True

    def install_swap(self) -> None:
        """Switch to the compacted segment, once the decision is durable. Raises StorageError."""
        if self._swap is None:
            return
        (old, new) = self._swap
        self._swap = None
        try:
            self.compaction.move_files()
            new.file = self._storage.open(segment_name(new.base_offset, LOG))
        except StorageError as error:
            self._broken = error
            raise
        new.save_index()
        first = self._bases.index(new.base_offset)
        self._segments[first : first + len(old)] = [new]
        del self._bases[first + 1 : first + len(old)]
        self._history.cut(new.next_offset, self.end_offset)  # markers before that may be gone
        self.producers.transactions.forget_before(self.compaction.state.purged)

    def end_swap(self) -> None:
        """Record that the installed segment's name is durable."""
        state = self.compaction.state
        if state.swap is not None:
            self.compaction.update(swap=None, swaps=state.swaps + 1)
            self._checkpoint_base = -1

    def finish_swap(self) -> None:
        """Complete a swap in progress, before segments are removed. Raises StorageError."""
        if self.compaction.state.swap is not None:
            self.compaction.save()
            self.install_swap()
            self._storage.sync_directory()
            self.end_swap()
        self.compaction.save()

    def close(self) -> None:
        """Make everything durable and mark the log as closed properly."""
        self.compaction.close()
        if self._closed or self._broken is not None:
            return
        self.sync(checkpoint=False)  # a job in flight may be writing one
        self._active.save_index()
        name = segment_name(self.end_offset, PRODUCERS)
        with suppress(StorageFull):  # the records are durable; the next start scans them
            self._storage.replace_file(name, self.producers.to_bytes(self.end_offset))
            summary = CleanStop(rows_of(self._segments), SUMMARY_VERSION, self._history.snapshots)
            self._storage.replace_file(CLEAN, seal(summary))
        self._closed = True

    def abandon(self) -> None:
        """Close a log whose files are about to be deleted, without writing anything."""
        self.compaction.close()
        self._closed = True

    def _check_usable(self) -> None:
        if self._broken is not None:
            raise StorageError(
                f"the log is offline after an error: {self._broken}"
            ) from self._broken
        if self._closed:
            raise LocalProtocolError("the log is closed")

    def _segment_of(self, offset: int) -> Segment:
        """The segment that holds this offset, or would."""
        return self._segments[max(bisect_right(self._bases, offset) - 1, 0)]

    def _begin_epoch(self, epoch: int) -> None:
        """Record a new epoch before its first batch. A sync keeps that order on disk."""
        if epoch < self.epochs.latest:
            raise LocalProtocolError(
                f"epoch {epoch} is older than the log's epoch {self.epochs.latest}"
            )
        self._unsynced_epochs = note_epoch(self._storage, epoch, self.end_offset)
        self.epochs.begin(epoch, self.end_offset)
        self._epoch = epoch

    def _cut_back(self, file: LogFile, size: int) -> None:
        """Undo a partial append. If that fails too, the log goes offline."""
        try:
            file.truncate(size)
        except StorageError as error:
            self._broken = error

    def _roll(self) -> Segment:
        """Close the active segment and begin another at the log's end."""
        old = self._active
        segment = new_segment(self._storage, self.end_offset, old.began_ms)
        old.save_index()
        name = segment_name(self.end_offset, PRODUCERS)
        with suppress(StorageError):  # only saves time at the next start
            self._storage.write_file(name, self.producers.to_bytes(self.end_offset))
        self._unsynced.append(old.file)
        self._names_changed += 1
        self._segments.append(segment)
        self._bases.append(segment.base_offset)
        self._active = segment
        return segment

    def _advance_start(self, offset: int, now_ms: int) -> None:
        """Advance the start durably, and delete the whole segments below it."""
        self.finish_swap()
        base = self._segment_of(offset).base_offset
        gone = self._segments[: self._bases.index(base)]
        if gone and base != self._stored_start.snapshot and not keep_producers(self._storage, base):
            self.rebuild_snapshot(base, now_ms)
        if offset > self._stored_start.offset:
            self._stored_start.raise_to(offset)
        self.start_offset = offset
        del self._segments[: len(gone)], self._bases[: len(gone)]
        files = {segment.file for segment in gone}
        self._unsynced = [file for file in self._unsynced if file not in files]
        self.obsolete += gone
        self.epochs.forget(self._bases[0])
        self.producers.transactions.forget_before(offset)
        self.remove_obsolete(now_ms)

    def rebuild_snapshot(self, base: int, now_ms: int) -> None:
        """Store the producers' state at a segment's base offset durably. Raises StorageError."""
        before = self._segments[: self._bases.index(base)]
        interval = self.config.index_interval_bytes
        table = producers_of(self._storage, before, self.epochs, interval, now_ms)
        self._storage.replace_file(segment_name(base, PRODUCERS), table.to_bytes(base))

    def remove_obsolete(self, now_ms: int) -> None:
        """Remove the files of some segments below the start. Raises StorageError."""
        for _ in range(min(len(self.obsolete), REMOVED_SEGMENTS_MAX)):
            base = self.obsolete[0].base_offset
            name = segment_name(base, LOG)
            self._storage.rename(name, name + DELETED)
            self.obsolete.popleft()
            self._storage.remove(segment_name(base, INDEX))
            self._storage.remove(segment_name(base, PRODUCERS))
            self._deleted.append((now_ms, name + DELETED))
        while self._deleted and self._deleted[0][0] + self.config.delete_delay_ms <= now_ms:
            self._storage.remove(self._deleted.pop(0)[1])
