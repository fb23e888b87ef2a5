"""The storage of a replica with lanes: its files, and in-memory copies of its peers' lanes."""

from collections.abc import Iterable

from orderwire.base.errors import RemoteProtocolError
from orderwire.broker.log import (
    LogAppended,
    LogDamaged,
    PartitionLog,
    Storage,
    StorageError,
    SyncJob,
)
from orderwire.broker.log.storage import LogFile
from orderwire.broker.replication.durable_state import DurableState
from orderwire.broker.replication.lanes.copy import LaneCopy
from orderwire.broker.replication.lanes.cuts import CutHistory
from orderwire.broker.replication.lanes.lane import STAY_BITS, LaneFiles
from orderwire.broker.replication.lanes.messages import Batches, CutRecord, LaneCut, Stamp
from orderwire.broker.replication.lanes.order import PlacedSlice
from orderwire.broker.replication.view import BrokerId
from orderwire.kafka.parts import Buffer

STAYS_PASSED = 1 << 14
"""Stays to skip so as to pass every position of a peer's lane. This assumes that no peer has begun
this many more stays than the local lane."""


class LaneSync:
    """An fsync of the cuts and the log, which may run in a worker thread."""

    def __init__(
        self,
        cuts: LogFile | None,
        log: SyncJob | None,
        record: CutRecord,
        *,
        changes: int,
        undone: int,
    ) -> None:
        self._cuts = cuts
        self.log = log
        self.record = record
        """The last cut that it covers."""
        self.changes = changes
        """The change counter of the cuts file when the job began."""
        self.undone = undone
        """The undo counter when the job began. If that has moved since, `record` is obsolete."""

    def run(self) -> None:
        """Sync the cuts, then the log. Raises StorageError."""
        if self._cuts is not None:
            self._cuts.sync()
        if self.log is not None:
            self.log.run()


class LaneStore:
    """The log, its cuts, the local lane and the checkpoint."""

    def __init__(
        self,
        me: BrokerId,
        storage: Storage,
        log: PartitionLog,
        now_ms: int,
        *,
        waits_for_disk: bool = True,
    ) -> None:
        """Open the files, and truncate the log to its last complete cut."""
        self.me = me
        self._waits_for_disk = waits_for_disk
        self.log = log
        self.state = DurableState(storage)
        self.doubtful = not waits_for_disk and not log.recovery.clean
        """Whether committed records may be lost: no fsync and no clean shutdown. [S004:4.8]"""
        self.cuts = CutHistory(
            storage,
            log.end_offset,
            lambda end: log.epochs.at(end - 1) if log.start_offset < end <= log.end_offset else -1,
        )
        was_reset = self.last.end_offset < log.start_offset
        if not was_reset and log.end_offset > self.last.end_offset:
            if log.recovery.clean and self.state.high_watermark > self.last.end_offset:
                raise LogDamaged(
                    f"the lane cuts end at offset {self.last.end_offset}, but the log is committed"
                    f" to {self.state.high_watermark}"
                )
            log.truncate(self.last.end_offset, now_ms)
        self.lane = LaneFiles(storage, self.last.end_of(me))
        self.copies: dict[int, LaneCopy] = {}
        self._synced: Stamp = self.last.stamp
        """The last cut that is on disk."""
        self._flushed_end = log.end_offset
        """The offset from which `flush.messages` counts."""
        self._undo_count = 0
        """How often cuts have been undone."""
        if was_reset:  # A crash interrupted `reset`.
            self.reset(log.start_offset, now_ms)

    @property
    def last(self) -> CutRecord:
        """The newest cut. The log ends with it, except while batches are being added."""
        return self.cuts.records[-1]

    @property
    def noted_committed(self) -> int:
        """The highest high watermark on disk, ignoring a cut from before the last recorded loss."""
        last, state = self.last, self.state
        in_cut = last.committed if last.epoch >= state.lost_epoch else 0
        return max(in_cut, state.high_watermark)

    def copy(self, broker: int) -> LaneCopy:
        """Return the copy of a peer's lane, creating it at the last cut if needed."""
        found = self.copies.get(broker)
        if found is None:
            found = self.copies[broker] = LaneCopy(self.last.end_of(broker))
        return found

    def parts(self, broker: int, start: int, end: int) -> list[tuple[int, Batches]]:
        """Return the locally held parts of a lane between two positions."""
        if broker == self.me:
            return list(self.lane.parts(start, end))
        return self.copy(broker).parts(start, end)

    def has(self, cut: LaneCut) -> bool:
        """Return whether the copies of the peers' lanes reach the ends of a cut."""
        return all(
            piece.broker == self.me or self.copy(piece.broker).end >= piece.end
            for piece in cut.slices
        )

    def apply(self, cut: LaneCut, now_ms: int) -> dict[int, PlacedSlice] | None:
        """Append a cut that follows the last one; return None if bytes are missing. Raises
        RemoteProtocolError if a slice does not consist of whole batches."""
        assert cut.previous == self.last.stamp
        assert cut.start_offset == self.log.end_offset
        if not self.has(cut):
            return None
        placed: dict[int, PlacedSlice] = {}
        offset = cut.start_offset
        for piece in cut.slices:
            if piece.offset != offset:
                return None
            found = placed[piece.broker] = PlacedSlice(cut.epoch, offset)
            found.place(self.parts(piece.broker, piece.start, piece.end), piece)
            offset = found.next_offset
        if offset != cut.end_offset:
            return None  # A power failure erased part of the local lane; peers have it.
        for found in placed.values():
            self.write(found, now_ms)
        self.close_cut(cut)
        return placed

    def write(self, placed: PlacedSlice, now_ms: int) -> None:
        """Append a slice to the log."""
        for run in placed.runs:
            self.copy_in(run, now_ms)

    def copy_in(self, records: Buffer, now_ms: int) -> None:
        """Append batches that have their offsets. Raises RemoteProtocolError, StorageError."""
        done = self.log.append_placed(records, now_ms)
        if not isinstance(done, LogAppended):
            raise RemoteProtocolError(f"cannot append replicated records: {done.message}")

    def close_cut(self, cut: LaneCut) -> None:
        """Store a cut whose batches have all been appended."""
        self.take_record(CutRecord(cut.epoch, cut.round, cut.end_offset, cut.ends, cut.committed))

    def take_record(self, record: CutRecord) -> None:
        """Store the cut at the log's end, and release the ordered bytes of the lane copies."""
        assert record.end_offset == self.log.end_offset
        self.cuts.append(record)
        if record.end_offset - self._flushed_end >= self.log.config.flush_messages:
            self.log.flush_requested = True  # Recovery drops records that no cut covers.
            self._flushed_end = record.end_offset
        if record.whole:
            for broker, copy in self.copies.items():
                copy.ordered(record.end_of(broker))

    def back_to(self, offset: int, now_ms: int) -> CutRecord:
        """Undo cuts until the log ends at or before this offset."""
        record = self.cuts.back_to(offset)
        if record.end_offset < self.log.start_offset:
            raise LogDamaged(
                f"the log begins at {self.log.start_offset}, after every cut up to {offset}"
            )
        self.log.truncate(record.end_offset, now_ms)
        self._undone(record)
        return record

    def reset(self, offset: int, now_ms: int) -> None:
        """Discard the log and restart it at this offset, with unknown lane positions."""
        record = CutRecord(-1, 0, offset, (), 0, whole=False)
        self.log.reset(offset, now_ms)
        self.cuts.reset(record)
        self._undone(record)

    def take_as_whole(self, others: Iterable[BrokerId]) -> None:
        """For an unclean election, durably accept a partial copy as the whole log. Its lane
        positions are unknown, so all bytes now in any lane are skipped. Ordering them could
        duplicate records."""
        last = self.last
        if last.whole:
            return
        assert self.log.end_offset == last.end_offset
        stay = (self.lane.end >> STAY_BITS) + STAYS_PASSED
        ends = dict.fromkeys(others, stay << STAY_BITS) | {self.me: self.lane.end}
        self.cuts.reset(CutRecord(-1, 0, last.end_offset, tuple(sorted(ends.items())), 0))
        self._undone(self.last)

    def _undone(self, record: CutRecord) -> None:
        self._undo_count += 1
        self._flushed_end = min(self._flushed_end, record.end_offset)
        self._synced = record.stamp
        self.lane.back_to(record.end_of(self.me))
        for broker, copy in self.copies.items():
            copy.restart(record.end_of(broker))

    @property
    def durable(self) -> Stamp:
        """The last cut that survives a power failure or, with `flush=none`, a crash."""
        return self._synced if self._waits_for_disk else self.last.stamp

    @property
    def is_durable(self) -> bool:
        """Whether the last cut is as durable as `flush` requires."""
        return self.durable == self.last.stamp

    def begin_sync(self) -> LaneSync | None:
        """Return the pending fsync, or None if the last cut is known to be durable. An empty cut
        may be on disk through a rewrite of the cuts file. It still gets a job, so that `end_sync`
        triggers its Done."""
        job = self.log.begin_sync()
        cuts = self.cuts
        dirty = cuts.synced < cuts.changes
        if job is None and not dirty and self.is_durable:
            cuts.safe = self.last
            return None
        file = cuts.file if dirty else None
        return LaneSync(file, job, self.last, changes=cuts.changes, undone=self._undo_count)

    def end_sync(self, work: LaneSync, error: StorageError | None) -> None:
        """Complete an fsync. It makes no cut durable if cuts were undone meanwhile."""
        if work.log is not None:
            self.log.end_sync(work.log, error)
        if error is None and work.undone == self._undo_count:
            self.cuts.synced = max(self.cuts.synced, work.changes)
            self._synced = work.record.stamp
            self.cuts.safe = work.record

    def close(self, high_watermark: int) -> None:
        """Sync the cuts, close the log and checkpoint the high watermark."""
        if not self.log.is_closed:
            self.cuts.file.sync()
            self.log.close()
            self.state.note_high_watermark(high_watermark)
