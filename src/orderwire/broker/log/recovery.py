"""Opens a log: trusts the summary of a clean stop, and otherwise scans from the checkpoint.

A crash can leave a partly written batch at the end of the log, which recovery truncates. A bad
batch below the offset in the file `synced` had been durable, so it is corruption instead. Recovery
then raises LogDamaged, and `broker.repair` salvages the log. Unsynced segments that follow a gap
are quarantined. Recovered data is synced before it is served. [S004:9.4]

Checkpoints only shorten the scan. The log writes them after a number of bytes or batches, and one
that is missing or older than the last truncation is ignored. Indexes and producer state are derived
from the batches, so they are rebuilt if their files are lost.
"""

from contextlib import suppress

import msgspec

from orderwire.broker.log.arrival import load_arrival
from orderwire.broker.log.checking import good_behind
from orderwire.broker.log.compaction_state import COMPACTING, CompactionFile, CompactionState
from orderwire.broker.log.cutting import EPOCHS, START, StartFile, finish_cut
from orderwire.broker.log.epochs import EpochHistory
from orderwire.broker.log.index import SparseIndex
from orderwire.broker.log.model import LogConfig, LogRecovery
from orderwire.broker.log.producer_history import ProducerHistory, Snapshots
from orderwire.broker.log.producers import ProducerTable
from orderwire.broker.log.scan import LogScan
from orderwire.broker.log.sealed import unseal
from orderwire.broker.log.segment import (
    DELETED,
    INDEX,
    LOG,
    PRODUCERS,
    Segment,
    segment_name,
)
from orderwire.broker.log.storage import LogDamaged, LogFile, Storage
from orderwire.broker.log.syncing import CHECKPOINT, read_synced_end

CLEAN = "clean"
"""Exists only while the log is closed properly."""
_NEW = ".new"
_COPY_BYTES = 4 << 20
_VERIFIED_BYTES = 32 << 30
"""The index files of this much of the newest data are read when a log opens."""
_QUARANTINED = "; the segments after the gap are kept as *.quarantined"
SUMMARY_VERSION = 1
"""Of CLEAN and CHECKPOINT. In version 0, segment and index times came from batch headers alone."""


class SegmentRow(msgspec.Struct, array_like=True):
    """The summary of a segment in CLEAN or CHECKPOINT."""

    base_offset: int
    size: int
    next_offset: int
    newest_ms: int
    began_ms: int


def rows_of(segments: list[Segment]) -> list[SegmentRow]:
    """Summarise segments."""
    return [
        SegmentRow(each.base_offset, each.size, each.next_offset, each.newest_ms, each.began_ms)
        for each in segments
    ]


class LogCheckpoint(msgspec.Struct, array_like=True):
    """Content of CHECKPOINT: what was durable, and what a scan of it would have found."""

    synced_base: int
    """Every segment before this offset was complete and durable."""
    segments: list[SegmentRow] = []
    """The last was active then: it may have grown."""
    index: bytes = b""
    """Of the last segment."""
    producers: bytes = b""
    cuts: int = 0
    """The number of the last cut. A later cut invalidates the checkpoint."""
    epoch: int = -1
    """Of the last batch."""
    version: int = 0
    swaps: int = 0
    """After a later segment swap, `segments` is out of date."""
    history: Snapshots = []


class CleanStop(msgspec.Struct, array_like=True):
    """Content of CLEAN."""

    segments: list[SegmentRow]
    version: int = 0
    history: Snapshots = []


class Opened(msgspec.Struct):
    """The parts of an open log."""

    segments: list[Segment]
    """At least one; the last is active."""
    start_offset: int
    epochs: EpochHistory
    producers: ProducerTable
    recovery: LogRecovery
    cuts: int = 0
    """The number of the last cut."""
    compaction: CompactionFile | None = None
    history: ProducerHistory = msgspec.field(default_factory=ProducerHistory)


def open_segments(
    storage: Storage, config: LogConfig, now_ms: int, *, cuts_damage: bool = True
) -> Opened:
    """Open an existing log, or create an empty one. Raises LogDamaged, StorageError."""
    compaction = CompactionFile(storage)
    cuts = finish_cut(storage)
    names = storage.names()
    for name in names:
        if name.endswith((DELETED, _NEW, COMPACTING)):
            storage.remove(name)
    bases = sorted(int(name[: -len(LOG)]) for name in names if name.endswith(LOG))
    start_data = storage.read_file(START)
    start_file = unseal(start_data, StartFile)
    knows_start = start_file is not None or start_data is None
    start = start_file.start_offset if start_file is not None else 0
    # Segments that retention deleted may reappear, since a rename is not durable at once.
    gone = max((number for number, base in enumerate(bases) if base <= start), default=0)
    _drop(storage, bases[:gone])
    bases = bases[gone:]
    clean = unseal(storage.read_file(CLEAN), CleanStop)
    opened = None
    if clean is not None and knows_start and bases and bases[0] > start:
        raise LogDamaged(f"the log begins at {start}, but its first segment at {bases[0]}")
    if clean is not None:
        opened = _open_after_clean_stop(storage, bases, clean)
        if opened is not None and clean.version < SUMMARY_VERSION:
            _rebuild_times(storage, opened.segments, opened.epochs, config)
    if opened is None:
        synced_end = read_synced_end(storage, cuts)
        if clean is not None and clean.segments and not cuts_damage:
            synced_end = max(synced_end, clean.segments[-1].next_offset)
        opened = _recover(
            storage,
            config,
            bases,
            start,
            now_ms,
            cuts,
            cuts_damage,
            knows_start=knows_start,
            compacted=compaction.state,
            synced_end=synced_end if synced_end > start else 0,
        )
    if CLEAN in names:
        storage.remove(CLEAN)
        storage.sync_directory()
    opened.cuts = cuts
    opened.compaction = compaction
    if opened.segments[-1].next_offset < max(compaction.state.cleaned, compaction.state.mapped):
        compaction.truncating(opened.segments[-1].next_offset)
    opened.start_offset = max(start, opened.segments[0].base_offset)
    if opened.start_offset > opened.segments[-1].next_offset:
        # The lost tail included the durable start offset, so restart the log there.
        _drop(storage, [segment.base_offset for segment in opened.segments])
        opened.segments = [new_segment(storage, opened.start_offset, now_ms)]
        opened.producers = _producer_snapshot(storage, opened.start_offset) or opened.producers
        storage.sync_directory()
    opened.epochs.forget(opened.segments[0].base_offset)
    first = max(opened.segments[0].base_offset, compaction.state.mapped)
    opened.history.cut(first, opened.segments[-1].next_offset)
    _remove_strays(storage, opened)
    _restore_indexes(storage, opened, config)
    for segment in opened.segments:
        load_arrival(segment, now_ms, config)
    return opened


def _restore_indexes(storage: Storage, opened: Opened, config: LogConfig) -> None:
    """Rebuild lost indexes now. Otherwise a read would scan their segments on the event loop."""
    names = set(storage.names())
    left = _VERIFIED_BYTES
    for segment in reversed(opened.segments[:-1]):
        if left > 0 or segment_name(segment.base_offset, INDEX) not in names:
            with suppress(LogDamaged):  # reported by the read that meets it
                segment.index(opened.epochs, config.index_interval_bytes)
            segment.forget_index()
        left -= segment.size


def _rebuild_times(
    storage: Storage, segments: list[Segment], epochs: EpochHistory, config: LogConfig
) -> None:
    """Recompute segment and index times from the batches. Segment files do not change."""
    for segment in segments:
        found = segment.scan(
            epochs, ProducerTable(), epochs_known=True, interval_bytes=config.index_interval_bytes
        )
        if found.reason is None:  # corruption is reported by the read that meets it
            segment.take(found)
            if segment is not segments[-1]:
                storage.remove(segment_name(segment.base_offset, INDEX))
                segment.save_index()
                segment.forget_index()


def new_segment(storage: Storage, base_offset: int, now_ms: int) -> Segment:
    """Make an empty segment; its name is not durable yet."""
    file = storage.create(segment_name(base_offset, LOG))
    index = SparseIndex()
    return Segment(
        storage, base_offset, file, next_offset=base_offset, index=index, began_ms=now_ms
    )


def _open_after_clean_stop(storage: Storage, bases: list[int], clean: CleanStop) -> Opened | None:
    """Open a log from the summary of a clean stop; None if the files do not match it."""
    rows = clean.segments
    if not rows or [row.base_offset for row in rows] != bases:
        return None
    segments = []
    for row in rows:
        file = storage.open(segment_name(row.base_offset, LOG))
        if file.size != row.size:
            return None
        segments.append(
            Segment(
                storage,
                row.base_offset,
                file,
                next_offset=row.next_offset,
                newest_ms=row.newest_ms,
                began_ms=row.began_ms,
            )
        )
    active = segments[-1]
    epochs = EpochHistory.from_bytes(storage.read_file(EPOCHS))
    snapshot = storage.read_file(segment_name(active.next_offset, PRODUCERS))
    producers = ProducerTable.from_bytes(snapshot, active.next_offset)
    index_file = storage.read_file(segment_name(active.base_offset, INDEX))
    index = SparseIndex.from_bytes(index_file, active.size)
    if epochs is None or producers is None or index is None:
        return None
    active.adopt(index)
    history = ProducerHistory(clean.history)
    recovery = LogRecovery(clean=True, scanned_bytes=0, cut_bytes=0, reason=None)
    return Opened(
        segments,
        start_offset=0,
        epochs=epochs,
        producers=producers,
        recovery=recovery,
        history=history,
    )


def _recover(
    storage: Storage,
    config: LogConfig,
    bases: list[int],
    start: int,
    now_ms: int,
    cuts: int,
    cuts_damage: bool,
    *,
    knows_start: bool,
    compacted: CompactionState,
    synced_end: int,
) -> Opened:
    """Scan from the checkpoint, truncate at the first invalid batch, and sync the rest."""
    checkpoint = unseal(storage.read_file(CHECKPOINT), LogCheckpoint)
    if checkpoint is not None and checkpoint.cuts != cuts:
        checkpoint = None
    durable_below = max(checkpoint.synced_base if checkpoint is not None else 0, compacted.mapped)
    if checkpoint is not None and checkpoint.swaps != compacted.swaps:
        checkpoint = None
    epochs, whole = EpochHistory.read(storage.read_file(EPOCHS)) or (EpochHistory(), False)
    if checkpoint is not None and epochs.latest < checkpoint.epoch:
        checkpoint = None  # the epoch history no longer covers the checkpointed batches
    durable = _Durable(checkpoint)
    producers = ProducerTable()
    segments: list[Segment] = []
    scanned = cut = 0
    damaged = False
    reason: str | None = None
    if knows_start and bases and bases[0] > start:
        # A power failure lost the names of the earlier segments, so the others follow a gap.
        reason = f"the log begins at {start}, but its first segment at {bases[0]}"
        if max(durable.end, durable_below, synced_end) > start:
            raise LogDamaged(reason)
        cut += _quarantine(storage, bases, now_ms)
        reason += _QUARANTINED
        bases = []
    for number, base in enumerate(bases):
        if segments and segments[-1].next_offset != base:
            reason = f"segment {base} does not follow offset {segments[-1].next_offset}"
            if base < durable_below or segments[-1].next_offset < max(durable.end, synced_end):
                raise LogDamaged(reason)
            cut += _quarantine(storage, bases[number:], now_ms)
            reason += _QUARANTINED
            break
        file = storage.open(segment_name(base, LOG))
        segment = Segment(storage, base, file, next_offset=base, began_ms=now_ms)
        segments.append(segment)
        row = durable.rows.get(base)
        behind = None
        if row is not None:
            _check_size(file, row, may_have_grown=row is durable.last)
            segment.began_ms = row.began_ms
            if row is not durable.last:
                segment.next_offset = row.next_offset
                segment.newest_ms = row.newest_ms
                continue
            behind = durable.found
            producers = durable.producers
        else:
            if base == durable.end:  # even if the earlier segments are deleted
                producers = durable.producers
            if (noted := _producer_snapshot(storage, base)) is not None:
                producers = noted
        found = segment.scan(
            epochs,
            producers,
            epochs_known=whole,
            interval_bytes=config.index_interval_bytes,
            now_ms=now_ms,
            behind=behind,
            history=durable.history,
        )
        scanned += file.size - (row.size if row is not None else 0)
        segment.take(found)
        if found.reason is not None:
            reason = f"{segment_name(base, LOG)} {found.reason}"
            if base < durable_below or found.next_offset < synced_end:
                raise LogDamaged(f"{reason}; this was durable")
            damaged = good_behind(file, found.good_bytes, found.next_offset, epochs.latest)
            if damaged and not cuts_damage:
                raise LogDamaged(f"{reason}, followed by valid batches")
            cut += file.size - found.good_bytes
            if found.has_other_epoch:  # The batch is intact, so EPOCHS may be the stale one.
                name = f"{segment_name(base, LOG)}.{now_ms}.quarantined"
                _copy_tail(file, found.good_bytes, storage.create(name))
                cut += _quarantine(storage, bases[number + 1 :], now_ms)
                storage.sync_directory()
                file.truncate(found.good_bytes)
                reason += "; the rest is kept as *.quarantined"
            else:
                file.truncate(found.good_bytes)
                cut += _drop(storage, bases[number + 1 :])
        file.sync()
        if found.reason is not None:
            break
    end = segments[-1].next_offset if segments else start
    if end < (durable_end := max(durable.end, synced_end)):
        raise LogDamaged(f"the log ends at offset {end}; it was durable up to {durable_end}")
    if not segments:
        segments = [new_segment(storage, start, now_ms)]
        producers = _producer_snapshot(storage, start) or producers
    if checkpoint is not None and checkpoint.version < SUMMARY_VERSION:
        _rebuild_times(storage, segments, epochs, config)
    for segment in segments[:-1]:
        if segment.has_index:
            segment.save_index()
            segment.forget_index()
    if epochs.cut(segments[-1].next_offset) or not whole:
        storage.replace_file(EPOCHS, epochs.to_bytes())
    else:  # Its last rows may have been written by a process that died before it could sync them.
        storage.open(EPOCHS).sync()
    storage.sync_directory()
    recovery = LogRecovery(
        clean=False, scanned_bytes=scanned, cut_bytes=cut, reason=reason, damaged=damaged
    )
    return Opened(
        segments,
        start_offset=0,
        epochs=epochs,
        producers=producers,
        recovery=recovery,
        history=durable.history,
    )


def _producer_snapshot(storage: Storage, base: int) -> ProducerTable | None:
    """Read the producer snapshot at this offset, if there is a valid one."""
    return ProducerTable.from_bytes(storage.read_file(segment_name(base, PRODUCERS)), base)


class _Durable:
    """The part of a log that needs no scan. It is empty without an intact checkpoint."""

    def __init__(self, checkpoint: LogCheckpoint | None) -> None:
        self.rows: dict[int, SegmentRow] = {}
        self.last: SegmentRow | None = None
        self.found: LogScan | None = None
        """The result that a scan of the last checkpointed segment would have."""
        self.producers = ProducerTable()
        self.history = ProducerHistory()
        self.end = -1
        """The end offset of the checkpoint."""
        if checkpoint is None or not checkpoint.segments:
            return
        last = checkpoint.segments[-1]
        index = SparseIndex.from_bytes(checkpoint.index, last.size)
        producers = ProducerTable.from_bytes(checkpoint.producers, last.next_offset)
        if index is None or producers is None:
            return
        self.rows = {row.base_offset: row for row in checkpoint.segments}
        self.last = last
        self.end = last.next_offset
        self.found = LogScan(last.size, last.next_offset, last.newest_ms, reason=None, index=index)
        self.producers = producers
        self.history = ProducerHistory([*checkpoint.history, (self.end, checkpoint.producers)])


def _check_size(file: LogFile, row: SegmentRow, *, may_have_grown: bool) -> None:
    """Raise LogDamaged unless a segment file still has the size that was durable."""
    if file.size < row.size or (file.size > row.size and not may_have_grown):
        raise LogDamaged(
            f"{segment_name(row.base_offset, LOG)} has {file.size} bytes; {row.size} were durable"
        )


def _copy_tail(file: LogFile, start: int, copy: LogFile) -> None:
    for position in range(start, file.size, _COPY_BYTES):
        copy.append(file.read(position, _COPY_BYTES))
    copy.sync()


def _quarantine(storage: Storage, bases: list[int], now_ms: int) -> int:
    """Rename the segments after a gap, and return their size.

    A power failure can leave a gap before unacknowledged records, but a missing or stale START
    looks the same, so the files must survive.
    """
    size = 0
    for base in bases:
        name = segment_name(base, LOG)
        size += storage.open(name).size
        storage.rename(name, f"{name}.{now_ms}.quarantined")
    return size


def _drop(storage: Storage, bases: list[int]) -> int:
    """Remove segments, and return their total size."""
    dropped = 0
    for base in bases:
        dropped += storage.open(segment_name(base, LOG)).size
        for suffix in (LOG, INDEX, PRODUCERS):
            storage.remove(segment_name(base, suffix))
    return dropped


def _remove_strays(storage: Storage, opened: Opened) -> None:
    """Remove indexes and snapshots that belong to no segment."""
    bases = {segment.base_offset for segment in opened.segments}
    for name in storage.names():
        stem, _, suffix = name.partition(".")
        if f".{suffix}" in (INDEX, PRODUCERS) and int(stem) not in bases:
            storage.remove(name)
