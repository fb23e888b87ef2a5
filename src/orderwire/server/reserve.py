"""Disk space and inodes that `orderwire up` holds back, so that it can start on a full disk.

A broker stops accepting records while space is left, but another program can take the rest.
ZooKeeper cannot start, or store the deletion of a topic, without writing. The supervisor therefore
keeps a little *working space* free, and takes it from `DATA/reserve` when the disk has none.
"""

import asyncio
import errno
import logging
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import chain
from pathlib import Path
from threading import Lock
from typing import NamedTuple

from orderwire.broker.log.segment import INDEX
from orderwire.broker.log.space import NO_SPACE, RESERVE

_LOG = logging.getLogger(__name__)

_RESERVE_BYTES = 16 << 20
_RESERVE_FILES = 128
_DISK_PARTS = 16
"""The reserve takes at most this part of a file system's bytes and inodes."""
_WORKING_BYTES = 512 << 10
_WORKING_FILES = 16
_SCANT_BYTES = 64 << 10
_SCANT_FILES = 4
"""Without a reserve, other files are given up only until this much is free."""
_STEP_BYTES = 128 << 10
_CHECK_S = 1.0
_SPACE = "space"
"""The file with the reserved bytes. Empty files next to it hold the inodes."""
_SERVICES = ("broker-*", "discovery", "zookeeper*", "relay-*", "web")
_INDEXES = f"broker-*/topics/*/*/*{INDEX}"
_UNKNOWN = 1 << 62


class _Space(NamedTuple):
    size: int
    files: int


class Reserve:
    """The reserve of one data directory. Its methods block, and raise nothing."""

    def __init__(self, data: Path) -> None:
        self._data = data
        self._folder = data / RESERVE
        self._lock = Lock()

    def prepare_start(self) -> bool:
        """Free space before a service starts, by all means that lose no records.

        Returns False if the reserves gave less than half of the working space.
        """
        suffices = True
        with self._lock, suppress(OSError):
            size = self._working_bytes()
            self._release(size, kept=0.0)
            for reserve in self._data.glob(f"broker-*/{RESERVE}"):
                self._shrink(reserve, 0, until_free=size)
            free = self._free()
            suffices = 2 * free.size >= size and 2 * free.files >= _WORKING_FILES
            if self.is_exhausted():
                self._remove_expendable_files()
        return suffices

    def is_exhausted(self) -> bool:
        """Whether the disk lacks even the space for the services' small files."""
        with suppress(OSError):
            free = self._free()
            return free.size < _SCANT_BYTES or free.files < _SCANT_FILES
        return False

    async def keep(self) -> None:
        """Until cancelled: keep the working space free, and refill the reserve from the rest."""
        while True:
            await asyncio.to_thread(self._adjust)
            await asyncio.sleep(_CHECK_S)

    def close(self) -> None:
        """Take the working space back for the next start, once the services have stopped."""
        with self._lock, suppress(OSError):
            if self._folder.is_dir():
                self._refill(free_bytes=0, free_files=0)

    def _adjust(self) -> None:
        with self._lock, suppress(OSError):
            size = self._working_bytes()
            free = self._reported()
            if free.size < size or free.files < _WORKING_FILES:
                self._release(size, kept=0.5)  # a program that keeps writing must not get it all
            else:
                self._refill(size + _STEP_BYTES, 2 * _WORKING_FILES)

    def _release(self, size: int, *, kept: float) -> None:
        """Shrink the reserve until the working space is free.

        It does not shrink below the fraction `kept` of a complete reserve.
        """
        target = self._target()
        for path in self._inodes()[int(kept * target.files) :]:
            if self._reported().files >= _WORKING_FILES:
                break
            path.unlink()
        self._shrink(self._folder / _SPACE, int(kept * target.size), until_free=size)

    def _shrink(self, path: Path, least: int, *, until_free: int) -> None:
        with suppress(FileNotFoundError):
            while (held := path.stat().st_size) > least and self._free().size < until_free:
                os.truncate(path, max(held - _STEP_BYTES, least))

    def _remove_expendable_files(self) -> None:
        """Remove the services' old logs and the indexes, which brokers rebuild; then empty logs."""
        old = [path for name in _SERVICES for path in self._data.glob(f"{name}.log.1")]
        for path in chain(old, self._data.glob(_INDEXES)):
            if not self.is_exhausted():
                return
            path.unlink(missing_ok=True)
        for path in (path for name in _SERVICES for path in self._data.glob(f"{name}.log")):
            if self._free().size < _SCANT_BYTES and path.stat().st_size:
                _LOG.warning("the disk is full; emptying %s in order to start", path)
                os.truncate(path, 0)

    def _refill(self, free_bytes: int, free_files: int) -> None:
        """Grow the reserve, leaving this much free. Raises OSError."""
        target = self._target()
        self._folder.mkdir(exist_ok=True)
        with (self._folder / _SPACE).open("ab", buffering=0) as file:
            size = file.tell()
            wanted = min(target.size, size + self._reported().size - free_bytes)
            if wanted > size:
                _allocate(file.fileno(), size, wanted)
        held = set(os.listdir(self._folder))
        missing = [name for name in map(str, range(target.files)) if name not in held]
        for name in missing[: max(self._reported().files - free_files, 0)]:
            (self._folder / name).touch()

    def _target(self) -> _Space:
        """Return the size of a complete reserve."""
        disk = os.statvfs(self._data)
        wanted = max(_RESERVE_BYTES, 4 * self._working_bytes())
        size = min(wanted, disk.f_blocks * disk.f_frsize // _DISK_PARTS)
        return _Space(size, min(_RESERVE_FILES, disk.f_files // _DISK_PARTS))

    def _working_bytes(self) -> int:
        """Return the free space that the services need to start.

        ZooKeeper writes a snapshot at each start, before it removes the oldest.
        """
        largest = 0
        for snapshot in self._data.glob("*/version-2/snapshot.*"):
            with suppress(OSError):
                largest = max(largest, snapshot.stat().st_size)
        return _WORKING_BYTES + 2 * largest

    def _inodes(self) -> list[Path]:
        return list(self._folder.glob("[0-9]*"))

    def _reported(self) -> _Space:
        """Return what the file system reports as free for ordinary users."""
        disk = os.statvfs(self._data)
        size = disk.f_bavail * disk.f_frsize if disk.f_blocks else _UNKNOWN
        return _Space(size, disk.f_favail if disk.f_files else _UNKNOWN)

    def _free(self) -> _Space:
        """Return the free space, from `_reported` and a small trial write.

        The write shows quotas, and the blocks that only root may use.
        """
        free = self._reported()
        try:
            with tempfile.TemporaryFile(dir=self._data, buffering=0) as file:
                file.write(b"probe")
        except OSError as error:
            return free._replace(size=0) if error.errno in NO_SPACE and free.files else free
        disk = os.statvfs(self._data)
        return free._replace(size=free.size or disk.f_bfree * disk.f_frsize)


@contextmanager
def explaining_full_disk(data: Path) -> Iterator[None]:
    """Add the remedy to an OSError that a full disk has caused, even if a service could not log."""
    try:
        yield
    except OSError as error:
        is_named = error.errno in NO_SPACE or os.strerror(errno.ENOSPC) in str(error)
        if not (is_named or Reserve(data).is_exhausted()):
            raise
        cause = f"{error.filename or data}: {error.strerror}" if error.strerror else error
        raise OSError(
            f"the disk of {data} is full, and no reserve is left to start with. Add disk space, or "
            "free a few MiB and inodes by removing other programs' files. Do not remove those of "
            f"the brokers or ZooKeeper. The start failed with: {cause}"
        ) from error


def _allocate(descriptor: int, start: int, end: int) -> None:
    """Extend a file with blocks that are really allocated. Raises OSError."""
    if hasattr(os, "posix_fallocate"):  # macOS lacks it
        try:
            os.posix_fallocate(descriptor, start, end - start)
            return
        except OSError as error:  # so do some file systems
            if error.errno in NO_SPACE:
                raise
    while start < end:
        start += os.pwrite(descriptor, bytes(min(end - start, _STEP_BYTES)), start)
