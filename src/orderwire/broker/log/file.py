"""Files on disk."""

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from threading import Event
from typing import TypeVar

from orderwire.base.files import make_directories, replacing, sync_data, sync_directory
from orderwire.broker.log import descriptors
from orderwire.broker.log.descriptors import Descriptor, cached
from orderwire.broker.log.segment import INDEX
from orderwire.broker.log.space import NO_SPACE, PARTITION_BYTES, DiskSpace
from orderwire.broker.log.storage import LogFile, StorageError, StorageFull
from orderwire.kafka.parts import Buffer, FileSlice, Part

T = TypeVar("T")

_NO_DESCRIPTOR = (errno.EMFILE, errno.ENFILE)
_DESCRIPTOR_WAITS_S = (0, 0, 0.001, 0.01, 0.05, 0.1, 0.3, 0.5, 1.0)
"""Pauses before retries, in which the event loop closes the connections that it refuses."""
_next_key = count().__next__


def _error(action: str, path: Path, error: OSError) -> StorageError:
    # After a failed sync the state of the disk is unknown, whatever the cause.
    kind = StorageFull if error.errno in NO_SPACE and action != "sync" else StorageError
    return kind(f"cannot {action} {path}: {error.strerror}")


@contextmanager
def _pending(action: str, space: DiskSpace | None) -> Iterator[None]:
    """Register an operation while it runs."""
    operations = {} if space is None else space.operations
    operations[token := object()] = action
    try:
        yield
    finally:
        del operations[token]


@contextmanager
def _mapped(action: str, path: Path, space: DiskSpace | None) -> Iterator[None]:
    """Register an operation while it runs, and turn its OSError into ours, with the file's name."""
    try:
        with _pending(action, space):
            yield
    except OSError as error:
        raise _error(action, path, error) from error


def _next_release(size: int) -> int:
    """Double what a retry frees, so that a disk that stays full does not block the broker."""
    return 2 * max(size, PARTITION_BYTES)


def _retrying(operation: Callable[[], T], space: DiskSpace | None = None, size: int = 0) -> T:
    """Run a repeatable operation, freeing descriptors or disk space if it lacks them."""
    waits = iter(_DESCRIPTOR_WAITS_S)
    while True:
        try:
            return operation()
        except OSError as error:
            if error.errno in _NO_DESCRIPTOR and (seconds := next(waits, None)) is not None:
                Event().wait(seconds)
                descriptors.release()
            elif not (error.errno in NO_SPACE and space and space.release(size, essential=True)):
                raise
            else:
                size = _next_release(size)


class DiskFile:
    """One file. Its descriptor lives in a bounded cache and is reopened after eviction."""

    def __init__(
        self, descriptor: int, path: Path, size: int, space: DiskSpace | None = None
    ) -> None:
        self._key = _next_key()
        self._path = path
        self._space = space
        self._operations = {} if space is None else space.operations
        """For the frequent operations, which avoid the cost of `_mapped`."""
        self.size = size
        status = os.fstat(descriptor)
        self._inode = status.st_ino
        self.modified_ms = status.st_mtime_ns // 1_000_000
        """The modification time when the file was opened."""
        descriptors.remember(self._key, Descriptor(descriptor))

    def _descriptor(self) -> Descriptor:
        """The caller must hold the result for as long as it uses the number."""
        descriptor = cached(self._key)
        if descriptor is None:
            descriptor = Descriptor(_retrying(lambda: os.open(self._path, os.O_RDWR)))
            if os.fstat(descriptor.number).st_ino != self._inode:
                raise FileNotFoundError(errno.ENOENT, "the file has been replaced")
            descriptors.remember(self._key, descriptor)
        return descriptor

    def set_modified(self, time_ms: int) -> None:
        """Set the modification time, from which retention counts after a restart."""
        with _mapped("set the time of", self._path, self._space):
            descriptor = self._descriptor()
            os.utime(descriptor.number, ns=(time_ms * 1_000_000,) * 2)

    def append(self, data: Buffer) -> None:
        """Write all of it at the end."""
        needed = len(data)
        while True:
            self._operations[token := object()] = "write"
            try:
                descriptor = self._descriptor()
                written = os.pwrite(descriptor.number, data, self.size)
            except OSError as error:
                space = self._space if error.errno in NO_SPACE else None
                if space is None or not space.release(needed, essential=False):
                    raise _error("append to", self._path, error) from error
                needed = _next_release(needed)
                continue
            finally:
                del self._operations[token]
            self.size += written
            if written == len(data):
                return
            data = bytes(data[written:])

    def read(self, position: int, length: int) -> bytes:
        """Fetch bytes; fewer only at the end of the file."""
        self._operations[token := object()] = "read"
        try:
            descriptor = self._descriptor()
            return os.pread(descriptor.number, length, position)
        except OSError as error:
            raise _error("read", self._path, error) from error
        finally:
            del self._operations[token]

    def read_into(self, position: int, buffer: memoryview) -> int:
        """Fill a buffer."""
        filled = 0
        with _mapped("read", self._path, self._space):
            descriptor = self._descriptor()
            while filled < len(buffer):
                count = os.preadv(descriptor.number, [buffer[filled:]], position + filled)
                if count == 0:
                    break
                filled += count
        return filled

    def part(self, position: int, length: int) -> Part:
        """Return a slice for sendfile, or the bytes if too many slices keep files open."""
        descriptor = cached(self._key)
        if descriptor is None or not descriptors.may_lend():
            return self.read(position, length)
        return FileSlice(descriptor.number, position, length, descriptor)

    def truncate(self, size: int) -> None:
        """Cut the file off."""
        with _mapped("truncate", self._path, self._space):
            descriptor = self._descriptor()
            os.ftruncate(descriptor.number, size)
        self.size = size

    def sync(self) -> None:
        """Flush the file, including data written through a descriptor that was evicted."""
        with _mapped("sync", self._path, self._space):
            try:
                descriptor = self._descriptor()
            except FileNotFoundError:
                if self._path.parent.is_dir():
                    return  # retention or truncation removed it while the sync was queued
                raise
            sync_data(descriptor.number)

    def __del__(self, forget: Callable[[int], None] = descriptors.forget) -> None:
        forget(self._key)  # bound above: globals may be gone at interpreter exit


class DiskStorage:
    """One directory, created durably if missing. On a full disk, writes draw on `space`."""

    _mode = 0o666
    """Of files that `replace_file` writes, before the umask."""

    def __init__(self, directory: Path, space: DiskSpace | None = None) -> None:
        self._directory = directory
        self._space = space
        if space is not None and space.exhausted and not directory.is_dir():
            raise StorageFull(f"cannot create {directory}: the disk is full")
        with _mapped("make", directory, self._space):
            _retrying(lambda: make_directories(directory), space)

    def names(self) -> list[str]:
        """Every file's name, sorted."""
        with _mapped("list", self._directory, self._space):
            return sorted(_retrying(lambda: os.listdir(self._directory)))

    def create(self, name: str) -> LogFile:
        """Make an empty file."""
        return self._open(name, os.O_RDWR | os.O_CREAT | os.O_TRUNC)

    def open(self, name: str) -> LogFile:
        """Open an existing file."""
        return self._open(name, os.O_RDWR)

    def rename(self, old: str, new: str) -> None:
        """Give a file another name."""
        with _mapped("rename", self._directory / old, self._space), self._freeing(new):
            _retrying(lambda: (self._directory / old).replace(self._directory / new), self._space)

    def remove(self, name: str) -> None:
        """Delete a file when there is one."""
        with _mapped("remove", self._directory / name, self._space), self._freeing(name):
            (self._directory / name).unlink(missing_ok=True)

    @contextmanager
    def _freeing(self, name: str) -> Iterator[None]:
        """Free an unlinked file's blocks in the background, unless the space is needed now."""
        is_full = self._space is not None and self._space.full is not None
        held = None if is_full else descriptors.hold_if_large(self._directory / name)
        yield
        del held

    def read_file(self, name: str) -> bytes | None:
        """Read a whole file, or None when there is none."""
        with _mapped("read", self._directory / name, self._space):
            try:
                return _retrying((self._directory / name).read_bytes)
            except FileNotFoundError:
                return None

    def write_file(self, name: str, data: bytes) -> None:
        """Write a whole file, not durably."""
        path = self._directory / name

        def write() -> None:
            # Overwrite in place: some file systems flush a file on close if it was truncated to
            # zero and rewritten.
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o644)
            try:
                left = memoryview(data)
                at = 0
                while left:
                    count = os.pwrite(descriptor, left, at)
                    left, at = left[count:], at + count
                if os.fstat(descriptor).st_size > len(data):
                    os.ftruncate(descriptor, len(data))
            finally:
                os.close(descriptor)

        with _mapped("write", path, self._space):
            _retrying(write, None if name.endswith(INDEX) else self._space, len(data))

    def replace_file(self, name: str, data: bytes) -> None:
        """Replace a file atomically and durably."""
        path = self._directory / name

        def write() -> None:
            with (
                replacing(path, sync=False) as new,
                open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, self._mode), "wb") as file,
            ):
                file.write(data)
                file.flush()
                with _pending("sync", self._space):
                    sync_data(file.fileno())

        with _mapped("write", path, self._space):
            _retrying(write, self._space, len(data))
        self.sync_directory()  # separate, because StorageFull means that the old file is intact

    def sync_directory(self) -> None:
        """Wait for the disk."""
        with _mapped("sync", self._directory, self._space):
            _retrying(lambda: sync_directory(self._directory))

    def _open(self, name: str, flags: int) -> DiskFile:
        path = self._directory / name
        with _mapped("open", path, self._space):
            descriptor = _retrying(lambda: os.open(path, flags, 0o644), self._space)
            return DiskFile(descriptor, path, os.fstat(descriptor).st_size, self._space)
