"""Crash-safe truncation and reset of a log. Either is called a *cut* here.

The intent is durable before the first file changes, and an unfinished cut is repeated at the next
start. Cuts are numbered, and a checkpoint records the last cut before it. Recovery can therefore
ignore a checkpoint from a sync that was in flight during a cut.
"""

from contextlib import suppress

import msgspec

from orderwire.broker.log.epochs import EpochHistory, epoch_row
from orderwire.broker.log.producers import ProducerBatch, ProducerTable
from orderwire.broker.log.sealed import seal, unseal
from orderwire.broker.log.segment import INDEX, LOG, PRODUCERS, Segment, segment_name
from orderwire.broker.log.storage import LogDamaged, LogFile, Storage, StorageError
from orderwire.broker.wire.batch import CONTROL, TRANSACTIONAL

START = "start"
"""Holds the log start offset once it is not the first segment's."""
EPOCHS = "epochs"
"""Holds the epoch history."""
CUT = "cut"
"""Holds the last cut; exists once there was one."""


class StartFile(msgspec.Struct, array_like=True):
    """Content of START."""

    start_offset: int


class Cut(msgspec.Struct, frozen=True, array_like=True):
    """Content of CUT."""

    number: int
    """Counts the cuts of this log, from 1."""
    end_offset: int
    """The log ends here."""
    base_offset: int
    """The base offset of the segment that becomes the last."""
    size: int
    """The size in bytes to which that segment is truncated."""
    anew: bool
    """Whether this is a reset, which also removes all earlier records."""
    done: bool = False


def last_cut(storage: Storage) -> Cut | None:
    """Read CUT. Raises LogDamaged if it is corrupt, since the log's extent is then unknown."""
    data = storage.read_file(CUT)
    if data is None:
        return None
    cut = unseal(data, Cut)
    if cut is None:
        raise LogDamaged(f"{CUT} fails its checksum: restore the log from a backup")
    return cut


def finish_cut(storage: Storage) -> int:
    """Finish a cut that a crash interrupted, and return the last cut's number, or 0."""
    cut = last_cut(storage)
    if cut is None:
        return 0
    if not cut.done:
        carry_out(storage, cut)
    return cut.number


def carry_out(storage: Storage, cut: Cut) -> LogFile:
    """Apply a cut durably, and return the last segment's file. Raises StorageError."""
    names = storage.names()
    for name in names:
        stem, _, suffix = name.partition(".")
        if f".{suffix}" not in (LOG, INDEX, PRODUCERS):
            continue
        base = int(stem)
        if base > cut.base_offset or cut.anew:
            storage.remove(name)
    storage.remove(segment_name(cut.base_offset, INDEX))
    last = segment_name(cut.base_offset, LOG)
    if last in names and not cut.anew:
        file = storage.open(last)
        if file.size > cut.size:
            file.truncate(cut.size)
    else:
        file = storage.create(last)
    file.sync()
    epochs = EpochHistory.from_bytes(storage.read_file(EPOCHS))
    if cut.anew:
        storage.replace_file(EPOCHS, EpochHistory().to_bytes())
        storage.replace_file(START, seal(StartFile(cut.end_offset)))
    elif epochs is not None and epochs.cut(cut.end_offset):
        storage.replace_file(EPOCHS, epochs.to_bytes())
    storage.sync_directory()
    storage.replace_file(CUT, seal(msgspec.structs.replace(cut, done=True)))
    return file


def note_epoch(storage: Storage, epoch: int, offset: int) -> LogFile:
    """Append a new epoch to EPOCHS, and return the file to sync. Raises StorageError."""
    file = storage.open(EPOCHS)
    size = file.size
    try:
        file.append(epoch_row(epoch, offset))
    except StorageError:
        with suppress(StorageError):  # a torn file is rewritten at the next start
            file.truncate(size)
        raise
    return file


def keep_producers(storage: Storage, base: int) -> bool:
    """Sync the producer snapshot at `base`, before the segments that it summarises are deleted.

    Returns False if the snapshot is missing or torn. Raises StorageError.
    """
    name = segment_name(base, PRODUCERS)
    snapshot = storage.read_file(name)
    if snapshot is None or ProducerTable.from_bytes(snapshot, base) is None:
        return False
    storage.open(name).sync()  # not rewritten: the cleaner's thread may do this at the same time
    storage.sync_directory()
    return True


def producers_of(
    storage: Storage,
    segments: list[Segment],
    epochs: EpochHistory,
    interval_bytes: int,
    now_ms: int,
    recent: tuple[int, bytes] | None = None,
) -> ProducerTable:
    """Rebuild producer state from the newest snapshot (a file or `recent`) and later batches."""
    start, data = recent or (-1, None)
    table = ProducerTable.from_bytes(data, start)
    if table is None:
        table, start = ProducerTable(), -1
    for segment in reversed(segments):
        base = segment.base_offset
        if base <= start:
            break
        snapshot = ProducerTable.from_bytes(storage.read_file(segment_name(base, PRODUCERS)), base)
        if snapshot is not None:
            table, start = snapshot, base
    for segment in segments:
        for at, header in segment.headers(max(start, segment.base_offset), epochs, interval_bytes):
            if header.attributes & TRANSACTIONAL:
                size = header.size_bytes if header.attributes & CONTROL else 0
                table.transactions.note(header, segment.file.read(at, size), 0, now_ms)
            if header.producer_id >= 0 and header.base_sequence >= 0:
                noted = ProducerBatch(
                    header.base_sequence,
                    header.last_sequence,
                    header.base_offset,
                    header.last_offset,
                )
                table.note(header.producer_id, header.producer_epoch, noted, now_ms)
    return table
