"""A replica's state that survives a restart: epoch, high watermark and whether it is blank."""

import msgspec

from orderwire.broker.log import LogDamaged, PartitionLog, Storage
from orderwire.broker.log.sealed import seal, unseal

REPLICA = "replica"
_CHECKPOINT = "replica-notes"


def batch_boundary(log: PartitionLog, offset: int) -> int:
    """Round an offset up to a batch boundary. A log may start inside a batch, but the high
    watermark never lies inside one."""
    first = next(log.batches(offset, offset + 1), None)
    return offset if first is None or first.base_offset == offset else first.last_offset + 1


class _ReplicaFile(msgspec.Struct, array_like=True):
    known_epoch: int
    is_blank: bool = False
    is_unconfirmed: bool = False


class _CheckpointFile(msgspec.Struct, array_like=True):
    high_watermark: int
    known_epoch: int = -1
    lost_epoch: int = -1


class DurableState:
    """The checkpoint and the blank flag: two small files in a partition's directory.

    The checkpoint (epoch and high watermark) is written without fsync, so it may be stale. The
    epoch still fences [S004:R2]: a restarted replica does nothing before its first view, and a view
    read after registering with ZooKeeper has every epoch that an earlier process saw. The blank
    flag is synced, because only it stops a replica that has lost data from being elected.
    """

    NAME = REPLICA

    @staticmethod
    def make_blank(storage: Storage) -> None:
        """Durably mark a closed replica as blank, keeping its epoch if that is readable."""
        file = unseal(storage.read_file(REPLICA), _ReplicaFile) or _ReplicaFile(-1)
        checkpoint = unseal(storage.read_file(_CHECKPOINT), _CheckpointFile) or _CheckpointFile(0)
        epoch = max(file.known_epoch, checkpoint.known_epoch)  # ZooKeeper has it, too.
        storage.replace_file(REPLICA, seal(_ReplicaFile(epoch, True)))

    @staticmethod
    def make_unconfirmed(storage: Storage) -> None:
        """Durably mark a closed replica whose files may be an old copy."""
        file = unseal(storage.read_file(REPLICA), _ReplicaFile)
        if file is not None:  # Otherwise it opens as a blank replica.
            storage.replace_file(REPLICA, seal(_ReplicaFile(file.known_epoch, file.is_blank, True)))

    def become_blank(self) -> None:
        """Durably mark this replica as blank. Raises StorageError."""
        self._storage.replace_file(REPLICA, seal(_ReplicaFile(self.known_epoch, True)))
        self.is_blank = True

    def __init__(self, storage: Storage) -> None:
        """Read both files. Raises LogDamaged if the blank flag's file is corrupt."""
        self._storage = storage
        data = storage.read_file(REPLICA)
        file = unseal(data, _ReplicaFile)
        if data is not None and file is None:
            raise LogDamaged(f"{REPLICA} fails its checksum: restore the partition from a backup")
        checkpoint = unseal(storage.read_file(_CHECKPOINT), _CheckpointFile) or _CheckpointFile(0)
        self.known_epoch = max(-1 if file is None else file.known_epoch, checkpoint.known_epoch)
        """The highest epoch that this replica has acted in. Messages of lower ones are fenced."""
        self.is_blank = file is None or file.is_blank
        """Whether the log may lack committed records, because the replica is new or has lost data.
        A blank replica does not stand for election, even if the ISR lists it."""
        self.is_unconfirmed = file is not None and file.is_unconfirmed
        """Whether the files may be an old copy. Such a replica can be elected, but it must compare
        its log with those of all other ISR members before it leads."""
        self.high_watermark = checkpoint.high_watermark
        """The checkpointed high watermark."""
        self.lost_epoch = checkpoint.lost_epoch
        """The epoch of the newest loss that `high_watermark` reflects."""
        self.moved_epoch = -1
        """The epoch in which the high watermark last advanced. Not persisted."""

    def raise_epoch(self, epoch: int) -> None:
        """Checkpoint a higher epoch, which fences all lower ones. Raises StorageError."""
        assert epoch > self.known_epoch, f"epoch {epoch} is not above {self.known_epoch}"
        self.known_epoch = epoch
        self._checkpoint()

    def clear_blank(self) -> None:
        """Durably clear both flags: no committed record is missing. Raises StorageError."""
        if self.is_blank or self.is_unconfirmed:
            self._storage.replace_file(REPLICA, seal(_ReplicaFile(self.known_epoch)))
            self.is_blank = self.is_unconfirmed = False

    def note_high_watermark(self, offset: int) -> None:
        """Checkpoint the high watermark, without fsync. Raises StorageError."""
        if offset == self.high_watermark:
            return
        self.high_watermark = offset
        self._checkpoint()

    def moved(self) -> None:
        """Record that the high watermark advanced, so losses up to `known_epoch` are obsolete."""
        self.moved_epoch = self.known_epoch

    def apply_loss(self, epoch: int, high_watermark: int) -> None:
        """Checkpoint the high watermark after the losses up to `epoch`. Raises StorageError."""
        self.lost_epoch, self.high_watermark = epoch, high_watermark
        self._checkpoint()

    def _checkpoint(self) -> None:
        checkpoint = _CheckpointFile(self.high_watermark, self.known_epoch, self.lost_epoch)
        self._storage.write_file(_CHECKPOINT, seal(checkpoint))
