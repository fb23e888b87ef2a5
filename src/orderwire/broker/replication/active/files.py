"""An active-active replica's files: the log, the pending journal, orphans and the checkpoint.

The log has no gaps, so a batch that would leave one waits in the journal for a round. A batch is
removed from one file only once it is equally durable in another. [S004:4.1, 9.5]
"""

from orderwire.base import NS_PER_MS, Instant
from orderwire.broker.flush import Flush
from orderwire.broker.log import (
    LogDamaged,
    PartitionLog,
    Refused,
    Storage,
    StorageError,
    SyncJob,
)
from orderwire.broker.replication.active.batch_store import StoreSync
from orderwire.broker.replication.active.messages import Held
from orderwire.broker.replication.active.orphans import Orphans
from orderwire.broker.replication.active.pending_journal import PendingJournal
from orderwire.broker.replication.active.seal import Seal, make_seal, may_be_seal, read_seal
from orderwire.broker.replication.active.spans import Span
from orderwire.broker.replication.durable_state import DurableState, batch_boundary
from orderwire.broker.replication.settings import ReplicationSettings
from orderwire.broker.wire.batch import CONTROL, BatchHeader, place, read_header, walk
from orderwire.kafka.parts import Buffer

_CHECKPOINT_BYTES = 16 << 20
_CHECKPOINT_NS = 5_000 * NS_PER_MS
"""The high watermark is checkpointed after this many bytes or this long. That bounds how much a
restarted replica compares with the leader."""

_REPUBLISHED = "published again"
Identity = tuple[int, int]
"""An orphan's old offset and epoch, which identify it."""


class FilesSync:
    """An fsync of a replica's files, which may run in a worker thread."""

    def __init__(self, log: SyncJob | None, orphans: StoreSync | None) -> None:
        self.log = log
        self.orphans = orphans

    def run(self) -> None:
        """Sync the orphans, then the log. Raises StorageError."""
        if self.orphans is not None:
            self.orphans.run()
        if self.log is not None:
            self.log.run()


class ReplicaFiles:
    """One partition's files at one replica."""

    def __init__(self, storage: Storage, log: PartitionLog, settings: ReplicationSettings) -> None:
        """Open the checkpoint, the journal and the orphans. Raises StorageError."""
        self.log = log
        self._waits_for_disk = settings.flush is not Flush.NONE
        self._bypasses_journal = settings.flush is not Flush.MESSAGE
        """Whether eager copies may bypass the journal; not if it is synced (`flush=message`)."""
        self.state = DurableState(storage)
        # Twice the leader's limit, so that members have space for everything that it assigns.
        self.pending = PendingJournal(storage, 2 * settings.pending_bytes_max, log.end_offset)
        self.orphans = Orphans(storage)
        checkpointed = min(self.state.high_watermark, log.end_offset)
        self.committed = batch_boundary(log, max(checkpointed, log.start_offset))
        """The high watermark; never above the log end. [S004:R6]"""
        self.doubtful = not self._waits_for_disk and not log.recovery.clean
        """Whether committed records may be lost: no fsync and no clean shutdown. [S004:4.8]"""
        self._checkpoint_size = log.size_bytes
        self._checkpoint_at: Instant = Instant(0)

    @property
    def known_epoch(self) -> int:
        """The highest epoch that this replica has acted in. [S004:R2]"""
        return self.state.known_epoch

    @property
    def durable_end(self) -> int:
        """The log below this survives a power failure or, with `flush=none`, a crash. [S004:G17]"""
        return self.log.synced_offset if self._waits_for_disk else self.log.end_offset

    @property
    def end(self) -> int:
        """The offset after the last batch in the log or the journal."""
        return max(self.log.end_offset, self.pending.end_offset)

    def held(self, start: int, end: int | None = None) -> list[Held]:
        """Return the runs of batches in [start, end), split by epoch, ascending."""
        runs: list[Held] = []
        log = self.log
        limit = log.end_offset if end is None else min(log.end_offset, end)
        at = max(start, log.start_offset)
        while at < limit:
            run_end = min(log.epochs.next_change(at), limit)
            runs.append((at, run_end, log.epochs.at(at)))
            at = run_end
        for header in self.pending.held(max(start, log.end_offset) - 1):
            run_end = header.last_offset + 1
            if end is not None and run_end > end:
                break
            if runs and runs[-1][1] == header.base_offset and runs[-1][2] == header.leader_epoch:
                runs[-1] = (runs[-1][0], run_end, header.leader_epoch)
            else:
                runs.append((header.base_offset, run_end, header.leader_epoch))
        return runs

    def has(self, header: BatchHeader) -> bool:
        """Return whether exactly this batch is in the journal."""
        mine = self.pending.at(header.base_offset)
        return (
            mine is not None and mine.crc == header.crc and mine.leader_epoch == header.leader_epoch
        )

    def keep(self, records: Buffer) -> Refused | None:
        """Add batches with offsets to the journal, all or none, skipping those that it has."""
        with memoryview(records) as view:
            new = [(at, header) for at, header in walk(records) if not self.has(header)]
            return self.pending.append_all(view, new) if new else None

    def take(self, records: Buffer, now: Instant) -> Refused | None:
        """Store eagerly copied batches, all or none. Raises StorageError. If they continue the log,
        they are appended directly, which saves a write. That is safe because uncommitted batches in
        the log can be orphaned just like those in the journal."""
        log = self.log
        if self._bypasses_journal and not len(self.pending):
            with memoryview(records) as view:
                first = read_header(view).base_offset
            if first == log.end_offset:
                return self.settle(records, now)
        return self.keep(records)

    def read(self, span: Span, bytes_max: int) -> bytes:
        """Read consecutive whole batches from the start of `span`; empty if that is not held.
        Raises LogDamaged."""
        start, end = span
        if start < self.log.end_offset:
            data = self.log.copy(start, bytes_max, end)
            return b"" if isinstance(data, Refused) else data
        return self.pending.read_run(start, end, bytes_max)

    def settle(self, records: Buffer, now: Instant) -> Refused | None:
        """Append batches that continue the log. Raises StorageError."""
        done = self.log.append_placed(records, now // NS_PER_MS)
        return done if isinstance(done, Refused) else None

    def _append_or_raise(self, records: Buffer, now: Instant) -> None:
        refused = self.settle(records, now)
        if refused is not None:
            raise LogDamaged(f"cannot settle at offset {self.log.end_offset}: {refused.message}")

    def settle_pending(self, end: int, now: Instant) -> None:
        """Append the journal's batches to the log, up to `end` or the first gap. Raises LogDamaged
        if the log ends inside one of them."""
        first = start = self.log.end_offset
        while start < end and (data := self.read((start, end), 1 << 20)):
            self._append_or_raise(data, now)
            start = self.log.end_offset
        if start == first < end:
            raise LogDamaged(f"the log ends at {start}, inside a batch of the journal")

    def settle_seal(self, end: int, epoch: int, reason: Seal, at_ms: int, now: Instant) -> None:
        """Append a seal for a hole. Its header has `epoch`, that of the next batch, because epochs
        must not decrease along a log. Its record has the epoch that found the hole. [S004:R4]"""
        batch = make_seal(reason, at_ms)
        header = read_header(batch)
        assert header.last_offset + 1 == end
        place(batch, 0, header.batch_length, header.base_offset, epoch)
        self._append_or_raise(batch, now)

    def begin_sync(self) -> FilesSync | None:
        """Return the writes that are not durable yet, or None."""
        work = FilesSync(self.log.begin_sync(), self.orphans.begin_sync())
        return None if work.log is None and work.orphans is None else work

    def end_sync(self, work: FilesSync, error: StorageError | None) -> None:
        """Complete the work of `begin_sync`."""
        if work.orphans is not None:
            self.orphans.end_sync(work.orphans, error)
        if work.log is not None:
            self.log.end_sync(work.log, error)

    def forget_settled(self) -> None:
        """Drop the journal's batches that are durable in the log."""
        self.pending.forget_below(self.durable_end)

    def commit(self, committed: int, now: Instant) -> bool:
        """Raise the high watermark, at most to the log end; return whether it moved. [S004:R6]"""
        reached = min(committed, self.log.end_offset)
        if reached <= self.committed:
            return False
        self.committed = reached
        self.state.moved()
        if (
            self.log.size_bytes - self._checkpoint_size >= _CHECKPOINT_BYTES
            or now - self._checkpoint_at >= _CHECKPOINT_NS
        ):
            self.note(now)
        return True

    def go_back(self, committed: int, now: Instant) -> list[BatchHeader]:
        """Lower the high watermark after a recorded loss. If it falls below the log start, the
        whole log is orphaned; return those batches."""
        orphans: list[BatchHeader] = []
        start = self.log.start_offset
        if committed < start:
            orphans = self.set_aside_above(start, now)
            self.log.reset(committed, now // NS_PER_MS)
        self.committed = committed
        return orphans

    def note(self, now: Instant) -> None:
        """Checkpoint the high watermark. Raises StorageError."""
        self._checkpoint_at, self._checkpoint_size = now, self.log.size_bytes
        self.state.note_high_watermark(self.committed)

    def follow_start(self, log_start: int, now: Instant) -> None:
        """Adopt the leader's log start offset, at most up to the high watermark."""
        if log_start > self.log.start_offset:
            self.log.follow_start(min(log_start, self.committed), now // NS_PER_MS)

    def set_aside_above(self, offset: int, now: Instant) -> list[BatchHeader]:
        """Orphan all batches from `offset` on, truncate the log, and return the new orphans.
        [S004:R8]

        Control batches and republished orphans are discarded.
        """
        log = self.log
        found: list[BatchHeader] = []
        if log.end_offset > offset:
            for header in list(log.batches(offset)):
                if header.base_offset < offset or header.attributes & CONTROL or not header.count:
                    continue
                batch = log.copy(header.base_offset, header.size_bytes, header.last_offset + 1)
                assert isinstance(batch, bytes)
                if not self._is_republished(header) and self.orphans.set_aside(batch):
                    found.append(header)
        found += self.set_aside(self.pending.held(offset - 1))
        log.truncate(offset, now // NS_PER_MS)
        return found

    def set_aside(self, pending: list[BatchHeader]) -> list[BatchHeader]:
        """Move batches from the journal to the orphans, and return the new orphans. [S004:R8]

        Both files are synced with `flush=message`, where the batches were durable, and with
        `flush=none`, where a power failure could erase the log and revive them in the journal. With
        group flush they were never durable, so no sync is needed.
        """
        found = [
            header
            for header in pending
            if not header.attributes & CONTROL
            and not self._is_republished(header)
            and self.orphans.set_aside(self.pending.read(header.base_offset))
        ]
        waits = not (self._bypasses_journal and self._waits_for_disk)
        if waits and found:
            self.orphans.sync()
        for header in pending:
            self.pending.drop(header.base_offset)
        if waits and pending:
            self.pending.sync()
        return found

    def name_of(self, orphan: BatchHeader, base: int, epoch: int, now: Instant) -> bytearray:
        """Build the control batch that precedes a republished orphan and identifies it."""
        name = Seal(base, base, orphan.leader_epoch, orphan.base_offset, _REPUBLISHED)
        batch = make_seal(name, now // NS_PER_MS)
        place(batch, 0, read_header(batch).batch_length, base, epoch)
        return batch

    def named_by(self, header: BatchHeader) -> Identity | None:
        """Return the orphan that a batch identifies, if it is a marker. Raises LogDamaged."""
        if not may_be_seal(header):
            return None
        if header.base_offset < self.log.end_offset:
            batch = self.log.copy(header.base_offset, header.size_bytes, header.last_offset + 1)
            assert isinstance(batch, bytes)
        else:
            batch = self.pending.read(header.base_offset)
        seal = read_seal(batch)
        if seal is None or seal.reason != _REPUBLISHED:
            return None
        return seal.round, seal.epoch

    def _is_republished(self, header: BatchHeader) -> bool:
        """Return whether a batch is a republished orphan, which its first holder still keeps."""
        before = header.base_offset - 1
        name: BatchHeader | None = None
        if self.log.start_offset <= before < self.log.end_offset:
            name = next(self.log.batches(before, header.base_offset))
        else:
            name = self.pending.covering(before)
        return name is not None and self.named_by(name) is not None

    def committed_at(self, base: int) -> BatchHeader | None:
        """Return the committed batch that starts at `base`, even if it straddles the log start."""
        if base >= self.committed:
            return None
        found = next(self.log.batches(base, max(base, self.log.start_offset) + 1), None)
        return found if found is not None and found.base_offset == base else None

    def begin_anew(self, offset: int, now: Instant) -> None:
        """Discard the whole log and restart it at `offset`."""
        self.log.reset(offset, now // NS_PER_MS)
        self.committed = max(self.committed, offset)

    def close(self, now: Instant) -> None:
        """Checkpoint the high watermark and close the log."""
        self.note(now)
        self.log.close()
