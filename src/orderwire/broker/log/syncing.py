"""Syncs a log's files, outside the thread that owns the log.

The file `synced` is overwritten after each sync and before the acknowledgement. Syncing that file
too would double the syncs per write. It therefore survives a crash of the process at once, but a
power failure only after the operating system has written it back. A stale value reports no false
loss, but corruption above it can be taken for a torn tail.
"""

from contextlib import suppress
from struct import Struct

from crc32c import crc32c

from orderwire.broker.log.file import DiskFile, DiskStorage
from orderwire.broker.log.storage import LogFile, Storage, StorageError, StorageFull

CHECKPOINT = "checkpoint"
"""Describes a durable prefix of the log, which recovery need not scan."""
SYNCED = "synced"
"""The end offset after the last sync, which distinguishes a shortened segment from a torn tail."""
_SYNCED = Struct(">Bqq")
"""Version, number of the last cut, end offset. A CRC-32C follows."""
_VERSION = 1


def read_synced_end(storage: Storage, cuts: int) -> int:
    """Return an offset that the log had reached durably since its last cut, or 0."""
    data = storage.read_file(SYNCED) or b""
    body, checksum = data[: _SYNCED.size], data[_SYNCED.size :]
    if crc32c(body).to_bytes(4, "big") != checksum:
        return 0
    version, number, end = _SYNCED.unpack(body)
    return int(end) if (version, number) == (_VERSION, cuts) else 0


class SyncedEnd:
    """Overwrites SYNCED after each sync, and leaves flushing it to the operating system.

    The file is never ahead of the log. After a power failure it may be behind.
    """

    def __init__(self, storage: Storage) -> None:
        self._storage = storage if isinstance(storage, DiskStorage) else None
        self._file: LogFile | None = None

    def write(self, cuts: int, end: int) -> None:
        """Record the end of a finished sync."""
        if self._storage is None:
            return
        body = _SYNCED.pack(_VERSION, cuts, end)
        data = body + crc32c(body).to_bytes(4, "big")
        try:
            if self._file is None:
                self._storage.write_file(SYNCED, data)
                self._file = self._storage.open(SYNCED)
            else:
                assert isinstance(self._file, DiskFile)
                self._file.size = 0
                self._file.append(data)
        except StorageError:  # the older value is still true
            self._file = None


class SyncJob:
    """Files that hold unsynced data.  `run` blocks, changes no object, and may run in a thread."""

    def __init__(
        self,
        *,
        closed: tuple[LogFile, ...],
        active: LogFile,
        storage: Storage,
        new_names: bool,
        names: int,
        end_offset: int,
        checkpoint: bytes | None,
        cuts: int = 0,
        epochs: LogFile | None = None,
    ) -> None:
        self.closed = closed
        """Segments that were complete when the job was made."""
        self.epochs = epochs
        """The epochs' file, when it has grown."""
        self._active = active
        self._storage = storage
        self._new_names = new_names
        self.names = names
        """How many new names the job makes durable."""
        self.end_offset = end_offset
        """Everything before this offset is durable when `run` returns."""
        self._checkpoint = checkpoint
        self.cuts = cuts
        """The last cut before the job was made."""

    def run(self) -> None:
        """Wait for the disk.  Raises StorageError."""
        if self.epochs is not None:  # an epoch must be durable before its batches
            self.epochs.sync()
        for file in self.closed:
            file.sync()
        self._active.sync()
        if self._new_names:
            self._storage.sync_directory()
        if self._checkpoint is not None:  # it is valid only after the syncs
            with suppress(StorageFull):  # a checkpoint only shortens recovery
                self._storage.replace_file(CHECKPOINT, self._checkpoint)
