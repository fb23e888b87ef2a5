"""The port between a partition's log and the disk: one directory of append-only files.

Three implementations keep one contract: `memory`, `file` and `faulty` (which fails, and forgets
what was not synced).  Failures are raised as StorageError, never as OSError.
"""

from typing import Protocol

from orderwire.base.errors import OrderwireError
from orderwire.kafka.parts import Buffer, Part


class StorageError(OrderwireError):
    """A disk operation failed, as on a full or broken disk or without permission."""


class StorageFull(StorageError):
    """A write failed for lack of disk space. Stored data is intact, and a retry may succeed."""


class LogDamaged(StorageError):
    """Durable data is corrupt, and must be restored from a replica or a backup."""


class BesideDamaged(LogDamaged):
    """A replica's file other than the log is corrupt. Reopening drops the corrupt part."""


class LogOutdated(LogDamaged):
    """An intact replica that cannot catch up with a compacted log: copy the whole log again."""

    PREFIX = "the replica is outdated: "
    """Begins the message, which is all that the `damaged` file keeps."""

    def __init__(self, reason: str) -> None:
        super().__init__(self.PREFIX + reason)


class LogFile(Protocol):
    """One append-only file. It closes with its last reference."""

    @property
    def size(self) -> int:
        """In bytes, as written so far."""
        ...

    def append(self, data: Buffer) -> None:
        """Write all of it at the end; on StorageError part of it may be there."""
        ...

    def read(self, position: int, length: int) -> bytes:
        """Fetch bytes; fewer only at the end of the file."""
        ...

    def read_into(self, position: int, buffer: memoryview) -> int:
        """Fill a buffer; returns how many bytes came, fewer only at the end of the file."""
        ...

    def part(self, position: int, length: int) -> Part:
        """Refer to bytes for sending: a file slice where there is a file."""
        ...

    def truncate(self, size: int) -> None:
        """Cut the file off."""
        ...

    def sync(self) -> None:
        """Return when the content survives a power failure.  May run in another thread."""
        ...


class Storage(Protocol):
    """One directory."""

    def names(self) -> list[str]:
        """Every file's name, sorted."""
        ...

    def create(self, name: str) -> LogFile:
        """Make an empty file; durable after `sync_directory`."""
        ...

    def open(self, name: str) -> LogFile:
        """Open an existing file."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Give a file another name; parts taken from it stay readable."""
        ...

    def remove(self, name: str) -> None:
        """Delete a file when there is one; parts taken from it stay readable."""
        ...

    def read_file(self, name: str) -> bytes | None:
        """Read a whole file, or None when there is none."""
        ...

    def write_file(self, name: str, data: bytes) -> None:
        """Write a whole file without a sync, for data that can be rebuilt if it is corrupt."""
        ...

    def replace_file(self, name: str, data: bytes) -> None:
        """Put a file in place of another, durably: after a crash it is the old or the new one.

        May run in another thread.
        """
        ...

    def sync_directory(self) -> None:
        """Return when names survive a power failure.  May run in another thread."""
        ...
