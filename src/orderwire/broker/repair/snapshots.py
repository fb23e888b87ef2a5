"""The producer snapshots of a closed log."""

import re

from orderwire.broker.log.producers import ProducerTable
from orderwire.broker.log.recovery import LogCheckpoint
from orderwire.broker.log.segment import PRODUCERS
from orderwire.broker.log.storage import Storage
from orderwire.broker.log.syncing import CHECKPOINT
from orderwire.broker.log.transactions import TransactionIndex


def bases_of(storage: Storage, pattern: str) -> dict[int, str]:
    """Return the files by base offset whose names match `pattern`, with `#` for the offset."""
    expression = re.compile(pattern.replace(".", r"\.").replace("#", r"(\d{20})"))
    found = (expression.fullmatch(name) for name in storage.names())
    return {int(match[1]): match[0] for match in found if match}


class StoredSnapshots:
    """Those in their own files, and the one in the checkpoint."""

    def __init__(self, storage: Storage, checkpoint: LogCheckpoint | None, first_base: int) -> None:
        self._storage = storage
        self._first_base = first_base
        self._names = list(bases_of(storage, "#" + PRODUCERS).items())
        self._in_checkpoint = b""
        if checkpoint is not None and checkpoint.segments:
            self._names.append((checkpoint.segments[-1].next_offset, CHECKPOINT))
            self._in_checkpoint = checkpoint.producers

    def newest(self, limit: int) -> tuple[int, bytes]:
        """Return the offset and content of the last intact one up to `limit`; -1 without one."""
        for offset, name in sorted(self._names, reverse=True):
            if self._first_base <= offset <= limit:
                data = self._in_checkpoint if name == CHECKPOINT else self._storage.read_file(name)
                if data is not None and ProducerTable.from_bytes(data, offset) is not None:
                    return offset, data
        return -1, b""

    def transactions(self, limit: int) -> tuple[int, TransactionIndex]:
        """Like `newest`, but return the snapshot's transactions."""
        offset, data = self.newest(limit)
        table = ProducerTable.from_bytes(data, offset)
        return offset, TransactionIndex() if table is None else table.transactions

    def remove_after(self, limit: int) -> None:
        """Delete the later ones. Raises StorageError."""
        for offset, name in self._names:
            if offset > limit:
                self._storage.remove(name)
