"""Rebuild one partition's epoch and ISR from its replicas' disks, without changing them."""

from collections.abc import Iterator, Mapping

import msgspec

from orderwire.base import OrderwireError, RemoteProtocolError
from orderwire.broker.coordination.directory import PartitionState
from orderwire.broker.log import LogDamaged, Storage
from orderwire.broker.log.compaction_state import COMPACTION
from orderwire.broker.log.cutting import EPOCHS
from orderwire.broker.log.empty import is_compacted
from orderwire.broker.log.epochs import EpochHistory
from orderwire.broker.log.segment import LOG, segment_name
from orderwire.broker.replication.durable_state import DurableState
from orderwire.broker.replication.lanes.cuts import CUTS
from orderwire.broker.replication.settings import Mode
from orderwire.broker.replication.view import BrokerId, Loss
from orderwire.broker.wire.batch import HEADER_BYTES, BatchHeader, read_header

EPOCH_GAP = 100
"""Epochs skipped by a recovery: clients may have seen elections that reached no disk."""


class RecoveryRefused(OrderwireError):
    """The metadata cannot be rebuilt safely; the message says how to proceed."""


class ReplicaSummary(msgspec.Struct, frozen=True, kw_only=True):
    """What a partition directory holds."""

    mode: Mode
    start: int
    end: int
    committed: int
    """A lower bound of the high watermark."""
    known_epoch: int
    complete: bool
    """False for a replica that is new or is being repaired."""
    epochs: list[tuple[int, int]]
    """Each leader epoch in the log, with its first offset."""
    first_batches: dict[int, tuple[int, int]]
    """Offset and checksum of each epoch's first batch. Two leaders of one epoch differ in these."""

    def epoch_before(self, offset: int) -> int:
        """Return the epoch of the record before this offset."""
        return EpochHistory(self.epochs).at(offset - 1)

    def covers(self, other: "ReplicaSummary", losses: tuple[Loss, ...]) -> bool:
        """Return whether `other` can follow this log and keep its committed records."""
        if any(
            self.first_batches.get(e, batch) != batch for e, batch in other.first_batches.items()
        ):
            return False
        last = other.epoch_before(other.committed)
        end = min([other.committed, *(loss.start for loss in losses if loss.epoch > last)])
        if end <= max(self.start, other.start):
            return True
        return end <= self.end and self.epoch_before(end) == other.epoch_before(end)


def known_epoch(storage: Storage) -> int:
    """Return the highest leader epoch that a partition directory mentions."""
    kept = _kept(storage)
    return max(_history(storage).latest, -1 if kept is None else kept.known_epoch)


def summarize_replica(storage: Storage) -> ReplicaSummary:
    """Read a partition directory. Raises StorageError."""
    names, kept, history = storage.names(), _kept(storage), _history(storage)
    mode = Mode.ACTIVE_STANDBY
    if CUTS in names:
        mode = Mode.ACTIVE_ACTIVE_LANES
    elif any(name.startswith(("pending-", "orphans-")) for name in names):
        mode = Mode.ACTIVE_ACTIVE
    stems = [name.removesuffix(LOG) for name in names if name.endswith(LOG)]
    bases = sorted(int(stem) for stem in stems if stem.isdecimal())
    committed = 0 if kept is None else kept.high_watermark
    # In active-active mode, an uncommitted batch may have been replaced within its epoch.
    starts = {
        offset: epoch
        for epoch, offset in history.entries
        if (mode is not Mode.ACTIVE_ACTIVE or offset < committed)
        and COMPACTION not in names  # compaction changes checksums, differently on each replica
    }
    first_batches, end = {}, 0
    for base, following in zip(bases, [*bases[1:], None], strict=False):
        if following is None or any(base <= offset < following for offset in starts):
            end = base
            for header in _headers(storage, base):
                # A log copied after retention begins in the middle of its first epoch.
                first = end in starts and (end == 0 or end > history.entries[0][1])
                if first and not is_compacted(header):
                    first_batches[starts[end]] = end, header.crc
                end = header.last_offset + 1
    return ReplicaSummary(
        mode=mode,
        start=min(bases, default=0),
        end=end,
        committed=min(committed, end),
        known_epoch=known_epoch(storage),
        complete=kept is not None and not kept.is_blank,
        epochs=history.entries,
        first_batches=first_batches,
    )


def rebuild_partition(
    recorded: PartitionState, replicas: Mapping[BrokerId, ReplicaSummary], *, trust_isr: bool = True
) -> PartitionState:
    """Return the state to write to ZooKeeper. Raises RecoveryRefused if the logs conflict.

    A leader saves a state before acting on it, so the newest saved ISR holds every committed
    record. One of its directories may be an old copy, though, so only its members with the most
    recent log stay. Without `trust_isr`, or during an unclean election, all replicas are compared.
    """
    isr, losses = recorded.isr, recorded.losses
    rank = {
        broker: (
            all(log.covers(other, losses) for other in replicas.values()),
            log.complete,
            log.epoch_before(log.end),
            log.end,
        )
        for broker, log in replicas.items()
    }
    compared = rank.keys() & isr if trust_isr and not recorded.unclean else rank.keys()
    if compared:
        best = max(rank[broker] for broker in compared)
        isr = tuple(sorted(broker for broker in compared if rank[broker] == best))
    unclean = recorded.unclean and trust_isr
    if unclean:
        isr = isr[:1]
    members = [replicas[broker] for broker in isr if broker in replicas]
    if any(member.complete for member in members) and not unclean:
        for broker, log in sorted(replicas.items()):
            if not any(member.covers(log, losses) for member in members):
                raise RecoveryRefused(
                    f"broker {broker} holds records that the in-sync replicas {list(isr)} lack"
                )
    epoch = max([recorded.epoch, *(log.known_epoch for log in replicas.values())])
    if epoch >= 0 or recorded.isr_version:  # New replicas may lead only while the epoch is -1.
        epoch += EPOCH_GAP
    return PartitionState(epoch, 0, isr, losses, unclean)


def _kept(storage: Storage) -> DurableState | None:
    try:
        return DurableState(storage)
    except LogDamaged:  # The broker quarantines this replica when it opens it.
        return None


def _history(storage: Storage) -> EpochHistory:
    found = EpochHistory.read(storage.read_file(EPOCHS))
    return EpochHistory() if found is None else found[0]


def _headers(storage: Storage, base: int) -> Iterator[BatchHeader]:
    """Yield a segment's batch headers, up to a torn tail."""
    file, position, offset = storage.open(segment_name(base, LOG)), 0, base
    while position + HEADER_BYTES <= file.size:
        try:
            header = read_header(file.read(position, HEADER_BYTES))
        except RemoteProtocolError:
            return
        position += header.size_bytes
        if header.base_offset != offset or header.size_bytes < HEADER_BYTES or position > file.size:
            return
        yield header
        offset = header.last_offset + 1
