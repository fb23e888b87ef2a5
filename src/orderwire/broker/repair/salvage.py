"""Rewrites the corrupt segments of a closed log, so that it opens with every intact batch.

A range without intact batches is filled from the batches that peers have sent or from a
quarantined log, and otherwise with placeholders. Once its loss is accepted, the transaction markers
in it are rewritten. A crash repeats the work, because the `damaged` file is removed last.
[S004:9.10]
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Protocol, runtime_checkable

import msgspec
from msgspec.structs import replace

from orderwire.broker.log.checking import PIECE_BYTES
from orderwire.broker.log.compaction_state import COMPACTION, CompactionFile, CompactionState
from orderwire.broker.log.cutting import (
    CUT,
    EPOCHS,
    START,
    Cut,
    StartFile,
    finish_cut,
    producers_of,
)
from orderwire.broker.log.empty import (
    PLACEHOLDER,
    SPAN_MAX,
    clip_filler,
    empty_batch,
    is_filler,
    is_placeholder,
)
from orderwire.broker.log.epochs import EpochHistory
from orderwire.broker.log.holes import Hole, Holes, TxnOutcome, clipped
from orderwire.broker.log.model import DAMAGED, LogConfig
from orderwire.broker.log.producers import ProducerTable
from orderwire.broker.log.recovery import CLEAN, SUMMARY_VERSION, CleanStop, LogCheckpoint, rows_of
from orderwire.broker.log.sealed import seal, unseal
from orderwire.broker.log.segment import INDEX, LOG, PRODUCERS, Segment, segment_name
from orderwire.broker.log.storage import LogDamaged, Storage, StorageError, StorageFull
from orderwire.broker.log.syncing import CHECKPOINT, SYNCED, read_synced_end
from orderwire.broker.repair.extents import BatchExtent, SegmentReader, batches
from orderwire.broker.repair.markers import (
    MarkerPlan,
    OutcomeEvidence,
    TransactionEntry,
    entries_of,
)
from orderwire.broker.repair.remains import Remains
from orderwire.broker.repair.snapshots import StoredSnapshots, bases_of
from orderwire.broker.wire.batch import CONTROL, LENGTH_OVERHEAD, TRANSACTIONAL, BatchHeader, place
from orderwire.broker.wire.marker import build_marker

FETCHED = "fetched"
"""Batches that peers have sent for the log's holes."""
_REWRITTEN = "segment.new"
_NO_LIMIT = 1 << 62


@runtime_checkable
class MeasuredStorage(Protocol):
    """A directory that a repair must not fill up."""

    def spare_bytes(self) -> int:
        """Return the space for a temporary file."""


class _Plan(msgspec.Struct):
    """A segment whose file was read."""

    base: int
    end: int
    extents: list[BatchExtent]
    reader: SegmentReader | None
    """None if the file is missing."""

    def remains(self) -> list[Remains]:
        unreadable = [] if self.reader is None else self.reader.unreadable
        return [each._replace(end=min(each.end, self.end)) for each in unreadable]

    def new_hole(self, start: int, end: int, reason: str) -> Hole:
        around = [each for each in self.remains() if each.start <= start and end <= each.end]
        one_data_batch = any(each.is_one_data_batch() for each in around)
        placeholders = [] if self.reader is None else self.reader.placeholders
        was_unlisted = any(each.start < end and start < each.stop for each in placeholders)
        return Hole(start, end, reason, unreplayed=was_unlisted, one_data_batch=one_data_batch)

    def gaps(self) -> Iterator[tuple[int, int]]:
        offset = self.base
        for start, end in [*(each[:2] for each in self.extents), (self.end, self.end)]:
            if start > offset:
                yield offset, start
            offset = end


class LogSurvey:
    """What is left of a log. Creating one only reads; `apply` changes the files."""

    def __init__(
        self, storage: Storage, suspects: str | None = None, decisions: Sequence[TxnOutcome] = ()
    ) -> None:
        """Read the segments that `suspects` names or that look wrong; all if it is None."""
        self._storage = storage
        cut = unseal(storage.read_file(CUT), Cut)
        compaction = unseal(storage.read_file(COMPACTION), CompactionState) or CompactionState()
        self.is_interrupted = compaction.swap is not None or not (cut is None or cut.done)
        """A crash interrupted a truncation or compaction, so the files may look corrupt."""
        self._cuts, self._swaps = 0 if cut is None else cut.number, compaction.swaps
        self._purged = compaction.purged
        self._clean = unseal(storage.read_file(CLEAN), CleanStop)
        checkpoint = unseal(storage.read_file(CHECKPOINT), LogCheckpoint)
        self._checkpoint = checkpoint if checkpoint and checkpoint.cuts == self._cuts else None
        summary = self._clean or self._checkpoint
        rows = [] if summary is None else summary.segments
        durable_end = max(read_synced_end(storage, self._cuts), rows[-1].next_offset if rows else 0)
        if isinstance(summary, LogCheckpoint) and summary.swaps != self._swaps:
            rows = []
        self._rows = {row.base_offset: row for row in rows}
        self.epochs, self._epochs_known = EpochHistory.read(storage.read_file(EPOCHS)) or (
            EpochHistory(),
            False,
        )
        if self._checkpoint is not None and self._checkpoint.epoch > self.epochs.latest:
            self._epochs_known = False
        if not self._epochs_known or summary is None or summary.version < SUMMARY_VERSION:
            suspects = None
        self._files = bases_of(storage, "#" + LOG)
        self._former = sorted({*self._rows, *bases_of(storage, "#" + INDEX)} - {*self._files})
        self.start = self._read_start()
        self._old = Holes(storage)
        self._plans: list[_Plan] = []
        self._bases: list[int] = []
        recorded = EpochHistory(self.epochs.entries)
        self._read(suspects, durable_end)
        if self._epochs_known and self.epochs.latest > recorded.latest:  # EPOCHS was shortened
            self.epochs, self._epochs_known, self._plans, self._bases = recorded, False, [], []
            self._read(None, durable_end)
        self.end = self._plans[-1].end
        self._parts: dict[int, list[BatchExtent | bytes]] = {}
        self.holes: list[Hole] = []
        """Those that remain after `apply`."""
        self._regained: list[BatchHeader] = []
        """The transactional batches that come from other copies."""
        self._markers = dict(self._corrected_markers())
        self._snapshots = StoredSnapshots(storage, self._checkpoint, self._bases[0])
        self._outcomes = [*self._old.outcomes, *decisions]
        self._fill()
        self.transactions = self._settle()

    def _read_start(self) -> int:
        data = self._storage.read_file(START)
        if (file := unseal(data, StartFile)) is not None:
            return file.start_offset
        if data is not None:
            return min(self._files, default=0)
        return min([*self._rows, *self._files]) if self._rows else 0

    def _read(self, suspects: str | None, durable_end: int) -> None:
        bases = sorted(self._files)
        if bases and bases[0] <= self.start:
            bases = bases[bisect_right(bases, self.start) - 1 :]
        else:
            former = [base for base in self._former if base <= self.start < durable_end]
            bases.insert(0, max(former, default=self.start))
        for base, limit in zip(bases, [*bases[1:], _NO_LIMIT], strict=True):
            file = self._storage.open(self._files[base]) if base in self._files else None
            row = self._rows.get(base)
            self._bases.append(base)
            if (
                suspects is not None
                and segment_name(base, LOG) not in suspects
                and file is not None
                and row is not None
                and (row.size, row.next_offset) == (file.size, limit)
                and not clipped(self._old.all, base, limit)
            ):
                continue
            reader = None
            if file is not None:
                reader = SegmentReader(file, base, limit, self.epochs, durable_end)
            extents = list(reader.extents(epochs_known=self._epochs_known)) if reader else []
            reached = extents[-1].end if extents else base
            if limit == _NO_LIMIT:
                listed = [hole.end for hole in self._old.all if reader and reader.placeholder_bytes]
                limit = max(reached, durable_end, *listed)
            missing = [each for each in self._former if base < each < limit and reached <= each]
            ends = [*missing, limit]
            self._plans.append(_Plan(base, ends[0], extents, reader))
            self._plans += [_Plan(*pair, [], None) for pair in zip(missing, ends[1:], strict=True)]
            self._bases += missing
        entries = self.epochs.entries or [(0, bases[0])]
        if self._plans[-1].end > bases[0]:
            self.epochs = EpochHistory(
                [(entries[0][0], min(entries[0][1], bases[0])), *entries[1:]]
            )

    def _fill(self) -> None:
        """Plan the content of each segment that must be rewritten."""
        self.holes, self._regained = [], []
        for plan in self._plans:
            reader, gaps = plan.reader, list(plan.gaps())
            parts: list[tuple[int, BatchExtent | bytes]] = [
                (each.start, each) for each in plan.extents
            ]
            changed = reader is None or bool(reader.unreadable)
            state = "missing" if reader is None else "corrupt" if changed else "too short"
            reason = f"{segment_name(plan.base, LOG)} was {state}"
            changed |= any(plan.base <= offset < plan.end for offset in self._markers)
            donors = sorted(self._donors(gaps), key=lambda each: each[0].start) if gaps else []
            for offset, end in gaps:
                for extent, header in donors:
                    start, stop = max(extent.start, offset), min(extent.end, end)
                    if start < stop and (is_filler(header) or (start, stop) == extent[:2]):
                        parts += self._cover(plan, offset, start, reason)
                        part = clip_filler(header, start, stop) if is_filler(header) else extent
                        parts.append((start, part))
                        offset, changed = stop, True
                        if header.attributes & TRANSACTIONAL:
                            self._regained.append(header)
                parts += self._cover(plan, offset, end, reason)
            ordered = [part for _, part in sorted(parts, key=lambda each: each[0])]
            made = sum(len(part) for part in ordered if isinstance(part, bytes))
            if changed or reader is None or made != reader.placeholder_bytes:
                self._parts[plan.base] = ordered

    def _donors(self, gaps: list[tuple[int, int]]) -> Iterator[tuple[BatchExtent, BatchHeader]]:
        """Yield other copies of batches near these ranges. An epoch assigns each offset once."""
        storage, start, end = self._storage, gaps[0][0], gaps[-1][1]
        runs: list[BatchExtent] = []
        if FETCHED in storage.names():
            file = storage.open(FETCHED)
            runs.append(BatchExtent(start, end, file, 0, file.size))
        for suffix in ("kept", "replaced"):
            files = bases_of(storage, f"aside-#{LOG}.{suffix}")
            for base, limit in zip(files, [*list(files)[1:], _NO_LIMIT], strict=False):
                if base < end and start < limit:
                    reader = SegmentReader(storage.open(files[base]), base, limit, self.epochs)
                    runs += [run for run in reader.extents() if run.start < end and start < run.end]
        # Compaction may have removed the tombstones that followed the records of a skipped hole.
        final = [hole for hole in clipped(self._old.all, 0, self._purged) if hole.skipped]
        for run in runs:
            for extent, header in batches(run.file, run.position, run.position + run.size):
                epochs = {self.epochs.at(extent.start), self.epochs.at(extent.end - 1)}
                near = extent.start < end and start < extent.end
                if clipped(final, extent.start, extent.end):
                    continue
                if near and epochs == {header.leader_epoch} and not is_placeholder(header):
                    yield extent, header

    def _corrected_markers(self) -> Iterator[tuple[int, bytes]]:
        for plan in self._plans:
            for remains in plan.remains():
                if marker := remains.corrected_marker(self.epochs.at(remains.start)):
                    yield remains.start, marker

    def _cover(self, plan: _Plan, start: int, end: int, reason: str) -> list[tuple[int, bytes]]:
        """Return the markers and placeholders for offsets of which there is no copy."""
        parts = []
        for offset in sorted(each for each in self._markers if start <= each < end):
            parts += self._placeholders(plan, start, offset, reason)
            parts.append((offset, self._markers[offset]))
            start = offset + 1
        return parts + self._placeholders(plan, start, end, reason)

    def _placeholders(
        self, plan: _Plan, start: int, end: int, reason: str
    ) -> list[tuple[int, bytes]]:
        offset = start
        for known in clipped(self._old.all, start, end):
            if known.start > offset:
                self.holes.append(plan.new_hole(offset, known.start, reason))
            self.holes.append(known)
            offset = known.end
        if offset < end:
            self.holes.append(plan.new_hole(offset, end, reason))
        made = []
        while start < end:
            stop = min(end, self.epochs.next_change(start), start + SPAN_MAX)
            made.append((start, empty_batch(start, stop - 1, self.epochs.at(start), PLACEHOLDER)))
            start = stop
        return made

    def _settle(self) -> MarkerPlan:
        """Settle the holes, unless they need markers that cannot be written yet."""
        has_new_records = any(not each.attributes & CONTROL for each in self._regained)
        holes = [
            hole
            for hole in self.holes
            if (has_new_records or not hole.settled)
            and not hole.one_data_batch
            and hole.end > self.start
        ]
        entries = self._entries(holes[0].start) if holes else ()
        plan = MarkerPlan(holes, entries, self.end, self._evidence())
        is_final = all(hole.lost and hole.accepted for hole in holes)
        unsettled = {}
        if plan.undecided or (plan.markers and not is_final):
            unsettled = {hole: plan.unsettled(hole) for hole in holes}
            self._outcomes += plan.outcomes
        elif plan.markers:
            for offset, (marker, timestamp) in plan.markers.items():
                batch = build_marker(marker, timestamp)
                place(batch, 0, len(batch) - LENGTH_OVERHEAD, offset, self.epochs.at(offset))
                self._markers[offset] = bytes(batch)
            self._fill()
        self.holes = [
            unsettled.get(hole) or replace(hole, unsettled_from=None) for hole in self.holes
        ]
        return plan

    def _evidence(self) -> OutcomeEvidence:
        end, index = self._snapshots.transactions(self.end)
        index.forget_before(max(self.start, self._purged))
        unseen = [range(each.base_offset, each.last_offset + 1) for each in self._regained]
        for hole in clipped([*self._old.all, *self.holes], 0, end):
            if hole.unreplayed and not hole.settled:
                unseen.append(range(hole.start, hole.end))
        return OutcomeEvidence(index, end, unseen, self._outcomes)

    def _entries(self, offset: int) -> Iterator[TransactionEntry]:
        """Yield the transactional batches from before any transaction that is open at `offset`."""
        snapshot_offset, index = self._snapshots.transactions(offset)
        start = max(min([snapshot_offset, *index.open.values()]), self.start)
        extents = {plan.base: plan.extents for plan in self._plans}
        for base, end in zip(self._bases, [*self._bases[1:], self.end], strict=True):
            if end <= start:
                continue
            parts: Sequence[BatchExtent | bytes] | None = self._parts.get(base, extents.get(base))
            if parts is None:
                file = self._storage.open(self._files[base])
                parts = [BatchExtent(base, end, file, 0, file.size)]
            for part in parts:
                yield from (entry for entry in entries_of(part) if entry.end > start)

    @property
    def rewrites(self) -> list[str]:
        """The segment files that `apply` replaces or creates."""
        return [segment_name(base, LOG) for base in self._parts]

    def apply(self, config: LogConfig, now_ms: int) -> None:
        """Rewrite the segments and everything that describes them. Raises StorageError."""
        storage, interval = self._storage, config.index_interval_bytes
        for parts in self._parts.values():
            size = sum(len(each) if isinstance(each, bytes) else each.size for each in parts)
            if isinstance(storage, MeasuredStorage) and size > storage.spare_bytes():
                raise StorageFull(f"repairing a corrupt segment needs {size} bytes of free space")
        if self.start and unseal(storage.read_file(START), StartFile) is None:
            storage.replace_file(START, seal(StartFile(self.start)))
        self.epochs.cut(self.end)
        storage.replace_file(EPOCHS, self.epochs.to_bytes())
        # Rewriting a segment removes evidence, so the new holes are stored first.
        new = [hole for hole in self.holes if not clipped(self._old.all, hole.start, hole.end)]
        latest = {(each.producer_id, each.start, each.end): each for each in self._outcomes}
        outcomes = [each for each in latest.values() if each.end > self.start]
        self._old.store([*self._old.all, *new], outcomes)
        plans = {plan.base: plan for plan in self._plans}
        segments = []
        for base in self._bases:
            if base in self._parts:
                self._rewrite(plans[base], now_ms)
            file, row = storage.open(segment_name(base, LOG)), self._rows.get(base)
            began_ms = now_ms if row is None else row.began_ms
            segment = Segment(storage, base, file, next_offset=base, began_ms=began_ms)
            segments.append(segment)
            if base not in plans:
                assert row is not None
                segment.next_offset, segment.newest_ms = row.next_offset, row.newest_ms
                continue
            found = segment.scan(
                self.epochs, ProducerTable(), epochs_known=True, interval_bytes=interval
            )
            if found.reason is not None or found.next_offset != plans[base].end:
                raise LogDamaged(f"{segment_name(base, LOG)} is corrupt again: {found.reason}")
            file.sync()
            segment.take(found)
            segment.save_index()
            segment.forget_index()
        storage.sync_directory()
        valid_until = self._snapshots_valid_until()
        self._snapshots.remove_after(valid_until)
        snapshot = self._snapshots.newest(valid_until)
        holes = [
            replace(hole, unreplayed=True) if hole.end > snapshot[0] else hole
            for hole in self.holes
        ]
        self._old.store(holes, outcomes if holes else [])
        table = producers_of(storage, segments, self.epochs, interval, now_ms, snapshot)
        self._summarize(segments, table.to_bytes(self.end), interval)

    def _rewrite(self, plan: _Plan, now_ms: int) -> None:
        storage, name = self._storage, segment_name(plan.base, LOG)
        if plan.reader is not None and plan.reader.unreadable:
            corrupt = [BatchExtent(*each) for each in plan.reader.unreadable]
            _write(storage, f"{name}.{now_ms}.quarantined", [*corrupt])
        _write(storage, _REWRITTEN, self._parts[plan.base])
        storage.remove(segment_name(plan.base, INDEX))
        storage.sync_directory()
        storage.rename(_REWRITTEN, name)

    def _snapshots_valid_until(self) -> int:
        """Return the offset after which producer snapshots may lack the batches of a filled hole.

        A truncation replays placeholders too, so this holds for any hole with transactions.
        """
        valid_until = self.end
        transactional = [*self._markers, *(each.base_offset for each in self._regained)]
        for hole in clipped(self._old.all, self._bases[0], self.end):
            left = sum(each.end - each.start for each in clipped(self.holes, hole.start, hole.end))
            had_transactions = any(hole.start <= each < hole.end for each in transactional)
            if had_transactions or (hole.unreplayed and left < hole.end - hole.start):
                valid_until = min(valid_until, hole.start)
        # A replay must not pass offsets from which compaction has removed markers.
        after_purged = min((base for base in self._bases if base >= self._purged), default=0)
        return max(valid_until, after_purged)

    def _summarize(self, segments: list[Segment], producers: bytes, interval_bytes: int) -> None:
        storage, active, rows = self._storage, segments[-1], rows_of(segments)
        index = active.index(self.epochs, interval_bytes).to_bytes(active.size)
        epoch = self.epochs.at(self.end - 1)
        checkpoint = LogCheckpoint(
            active.base_offset,
            rows,
            index,
            producers,
            self._cuts,
            epoch,
            SUMMARY_VERSION,
            self._swaps,
        )
        storage.replace_file(CHECKPOINT, seal(checkpoint))
        if self._clean is not None:
            storage.replace_file(segment_name(self.end, PRODUCERS), producers)
            storage.replace_file(CLEAN, seal(CleanStop(rows, SUMMARY_VERSION)))


def _write(storage: Storage, name: str, parts: list[BatchExtent | bytes]) -> None:
    file = storage.create(name)
    try:
        for part in parts:
            if isinstance(part, bytes):
                file.append(part)
                continue
            end = part.position + part.size
            for position in range(part.position, end, PIECE_BYTES):
                file.append(part.file.read(position, min(PIECE_BYTES, end - position)))
        file.sync()
    except StorageError:
        with suppress(StorageError):
            storage.remove(name)
        raise


def unreadable_state(storage: Storage) -> list[str]:
    """Return the names of the corrupt files without which a log does not open."""
    kinds: dict[str, type[msgspec.Struct]] = {CUT: Cut, COMPACTION: CompactionState}
    found = {name: storage.read_file(name) for name in kinds}
    return [
        name for name, data in found.items() if data is not None and not unseal(data, kinds[name])
    ]


def salvage(storage: Storage, config: LogConfig, now_ms: int, suspects: str | None) -> None:
    """Repair a closed log as far as its own directory allows. Raises StorageError."""
    if storage.read_file(DAMAGED) is None:
        storage.replace_file(DAMAGED, (suspects or "a repair was interrupted").encode())
    unreadable = unreadable_state(storage)
    if COMPACTION in unreadable:  # A follower copies an incomplete log again.
        storage.remove(CHECKPOINT)
        storage.replace_file(COMPACTION, seal(CompactionState(incomplete=True)))
    if CUT in unreadable:
        for name in (CHECKPOINT, SYNCED, CUT):
            storage.remove(name)
    CompactionFile(storage)
    finish_cut(storage)
    LogSurvey(storage, suspects).apply(config, now_ms)
    storage.remove(FETCHED)
    storage.remove(DAMAGED)
    storage.sync_directory()
