"""Brings back a log that was quarantined as `aside-*` for a whole copy.  [S004:9.10]

A replica quarantines its files and copies the whole partition if it cannot repair by range: its
`replica` or `lane-cuts` file is corrupt, or it has lost both its `epochs` file and the first batch
of an epoch. Those files may turn out to be the last copy of some records. `restore` notes each of
its two steps in the `damaged` file, so that it can continue after a crash.
"""

from collections.abc import Iterator
from contextlib import suppress

from orderwire.broker.log import LogDamaged, Storage
from orderwire.broker.log.cutting import EPOCHS
from orderwire.broker.log.epochs import EpochHistory
from orderwire.broker.log.model import DAMAGED
from orderwire.broker.log.recovery import CLEAN, CleanStop, LogCheckpoint
from orderwire.broker.log.sealed import unseal
from orderwire.broker.log.segment import LOG, segment_name
from orderwire.broker.log.syncing import CHECKPOINT
from orderwire.broker.repair.extents import BatchExtent, SegmentReader, batches
from orderwire.broker.repair.snapshots import bases_of
from orderwire.broker.replication.damage import QUARANTINE_PREFIX, is_log_file
from orderwire.broker.replication.durable_state import DurableState
from orderwire.broker.replication.lanes.cuts import CUTS, CutHistory
from orderwire.broker.replication.lanes.messages import CutRecord
from orderwire.broker.wire.batch import CONTROL, BatchHeader, place
from orderwire.broker.wire.marker import MARKER

RESTORE = "restoring the quarantined log"
"""As content of the `damaged` file: the current log's files are being moved away."""
_MOVING_BACK = RESTORE + ", step 2"
_KEPT = ".kept"
_QUARANTINED = QUARANTINE_PREFIX + "{}" + _KEPT
_Identity = tuple[int, int, int]
"""The checksum, size and timestamp of a batch."""
_JOINED = "joined.new"
REPLACED = ".replaced"
"""Ends the names of the files that a restored log has replaced."""


def quarantined_end(storage: Storage) -> tuple[int, int] | None:
    """Return the last epoch and the end offset of the quarantined log, if there is one."""
    files = bases_of(storage, _QUARANTINED.format("#" + LOG))
    if not files:
        return None

    def read(name: str) -> bytes | None:
        return storage.read_file(_QUARANTINED.format(name))

    epochs, known = EpochHistory.read(read(EPOCHS)) or (EpochHistory(), False)
    base = max(files)
    reader = SegmentReader(storage.open(files[base]), base, 1 << 62, epochs)
    ends = [base, *(extent.end for extent in reader.extents(epochs_known=known))]
    if summary := unseal(read(CLEAN), CleanStop) or unseal(read(CHECKPOINT), LogCheckpoint):
        ends += [row.next_offset for row in summary.segments]
    return epochs.at(max(ends) - 1), max(ends)


def _epochs(storage: Storage, name: str) -> EpochHistory:
    found = EpochHistory.read(storage.read_file(name))
    if found is None:
        raise LogDamaged(f"cannot compare the log with the quarantined one: {name} is unreadable")
    return found[0]


def _records(storage: Storage, name: str) -> Iterator[tuple[BatchExtent, BatchHeader, _Identity]]:
    """Yield the intact batches but seals and fillers. `name` maps a file name to its stored one."""
    epochs = _epochs(storage, name.format(EPOCHS))
    for base, segment in bases_of(storage, name.format("#" + LOG)).items():
        for run in SegmentReader(storage.open(segment), base, 1 << 62, epochs).extents():
            for batch, header in batches(run.file, run.position, run.position + run.size):
                if header.count and header.attributes & MARKER != CONTROL:
                    yield batch, header, (header.crc, batch.size, header.base_timestamp)


def compare_quarantined(storage: Storage) -> tuple[set[_Identity], bool]:
    """Return the batches that only the log has, and whether only the quarantined log has any.

    They may have other offsets there: a replication lane orders its batches again.
    """
    own = {identity for _, _, identity in _records(storage, "{}")}
    only_own, lacks = set(own), False
    for _, _, identity in _records(storage, _QUARANTINED):
        only_own.discard(identity)
        lacks = lacks or identity not in own
    return only_own, lacks


def append_to_quarantined(storage: Storage, wanted: set[_Identity], start: int, end: int) -> None:
    """Copy these batches from `start` on to the quarantined log, which ends at `end`."""
    epochs = _epochs(storage, _QUARANTINED.format(EPOCHS))
    epochs.cut(end)
    offset, file = end, storage.create(_JOINED)
    for batch, header, identity in _records(storage, "{}"):
        if batch.start >= start and identity in wanted:
            data = bytearray(batch.file.read(batch.position, batch.size))
            place(data, 0, header.batch_length, offset, header.leader_epoch)
            file.append(data)
            if header.leader_epoch > epochs.latest:
                epochs.begin(header.leader_epoch, offset)
            offset += batch.end - batch.start
    file.sync()
    storage.replace_file(_QUARANTINED.format(EPOCHS), epochs.to_bytes())
    storage.rename(_JOINED, _QUARANTINED.format(segment_name(end, LOG)))
    storage.sync_directory()


def restore(storage: Storage) -> None:
    """Exchange the log for the quarantined one, which must then be salvaged. Repeatable.

    The replica is blank afterwards, so only an unclean election makes it leader.
    """
    if storage.read_file(DAMAGED) != _MOVING_BACK.encode():
        storage.replace_file(DAMAGED, RESTORE.encode())
        DurableState.make_blank(storage)
        for name in filter(is_log_file, storage.names()):
            storage.rename(name, f"{QUARANTINE_PREFIX}{name}{REPLACED}")
        storage.sync_directory()
        storage.replace_file(DAMAGED, _MOVING_BACK.encode())
    for name in storage.names():
        if name.startswith(QUARANTINE_PREFIX) and name.endswith(_KEPT):
            storage.rename(name, name.removeprefix(QUARANTINE_PREFIX).removesuffix(_KEPT))
    storage.sync_directory()


def match_cuts(storage: Storage, epoch: int, end: int) -> None:
    """With replication lanes, keep a restored log from being truncated to its last readable cut."""
    if not {CUTS, f"{QUARANTINE_PREFIX}{CUTS}{REPLACED}"}.intersection(storage.names()):
        return
    with suppress(LogDamaged):
        if CutHistory(storage, end).last.end_offset == end:
            return
    storage.remove(CUTS)
    CutHistory(storage, 0).reset(CutRecord(epoch, 0, end, (), 0, whole=False))
