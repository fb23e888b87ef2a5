"""Storage for orphans: batches that a replica held but the committed log left out. [S004:R8]

An orphan is stored here before it is removed elsewhere, and stays until it is known to be
committed. A crash therefore loses nothing, and `republish` detects a repeated attempt.
"""

from orderwire.broker.log import Storage, StorageError
from orderwire.broker.replication.active.batch_store import (
    BatchPlace,
    BatchStore,
    StoreSync,
)
from orderwire.broker.wire.batch import BatchHeader, read_header
from orderwire.kafka.parts import Buffer

_NAME = "orphans"
_Identity = tuple[int, int, int]


def _identity(header: BatchHeader) -> _Identity:
    return header.base_offset, header.leader_epoch, header.crc


class Orphans:
    """One replica's orphans, in the order in which they were found."""

    def __init__(self, storage: Storage) -> None:
        """Open the store. Raises StorageError."""
        self._store = BatchStore(storage, _NAME)
        self._known = {_identity(header) for _, header in self._store}

    def __len__(self) -> int:
        return len(self._store)

    def set_aside(self, batch: Buffer) -> bool:
        """Store a batch unchanged, durably after `sync`; return False if it is already here."""
        identity = _identity(read_header(batch))
        if identity in self._known:
            return False
        self._store.append(batch)
        self._known.add(identity)
        return True

    def waiting(self) -> list[tuple[BatchPlace, BatchHeader]]:
        """Return each orphan's location and its header, with the old offset and epoch."""
        return list(self._store)

    def read(self, place: BatchPlace) -> bytes:
        """Read an orphan. Raises LogDamaged."""
        return self._store.read(place)

    def take_off(self, place: BatchPlace, header: BatchHeader) -> None:
        """Remove an orphan that is committed or that the policy drops. Durable after `sync`."""
        self._store.drop(place)
        self._known.discard(_identity(header))

    def begin_sync(self) -> StoreSync | None:
        """Return the pending fsync, or None."""
        return self._store.begin_sync()

    def end_sync(self, work: StoreSync, error: StorageError | None) -> None:
        """Complete an fsync, successful or not."""
        self._store.end_sync(work, error)

    def sync(self) -> None:
        """Block until all additions and removals are durable. Raises StorageError."""
        self._store.sync()
