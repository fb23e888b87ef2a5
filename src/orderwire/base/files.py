"""Atomic and durable file operations."""

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

SCRATCH = ".scratch"
"""The temporary files in a state directory, which may also be a server's data directory."""


def sync_data(descriptor: int) -> None:
    """Flush an open file's data to stable storage."""
    if hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)
        return
    import fcntl

    # macOS has no fdatasync, and its fsync leaves the data in the drive's cache.
    if (full_sync := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
        try:
            fcntl.fcntl(descriptor, full_sync)
            return
        except OSError as error:  # not every file system supports it
            if error.errno not in (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY):
                raise
    os.fsync(descriptor)


def sync_directory(directory: Path) -> None:
    """Make the creation, renaming and removal of a directory's entries durable."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def make_directories(directory: Path) -> None:
    """Create a directory and its missing parents durably."""
    if not directory.is_dir():
        make_directories(directory.parent)
        directory.mkdir(exist_ok=True)
        sync_directory(directory.parent)


def make_private_directory(directory: Path) -> None:
    """Create a directory with mode 0700. An existing one gets that mode only if it is empty."""
    make_directories(directory)
    if all(entry.name in ("lost+found", SCRATCH) for entry in directory.iterdir()):
        with suppress(OSError):  # a volume may have another owner, or no modes
            directory.chmod(0o700)


def is_readable_by_all(directory: Path) -> bool:
    """Return whether every local user can reach the files in a directory."""
    path = directory.resolve()
    return all(each.stat().st_mode & stat.S_IXOTH for each in (path, *path.parents))


@contextmanager
def replacing(path: Path, *, sync: bool) -> Iterator[Path]:
    """Yield a temporary path, and rename it to `path` if the block succeeds.

    Readers see the old or the new content, never a mixture. With `sync` this also holds after a
    power failure. The temporary name is fixed, so a path must have one writer at a time.
    """
    temporary = path.with_name(path.name + ".new")
    temporary.unlink(missing_ok=True)
    try:
        yield temporary
        if sync:
            with temporary.open("rb") as file:
                sync_data(file.fileno())
        temporary.replace(path)
    except BaseException:
        with suppress(OSError):
            temporary.unlink()
        raise
    if sync:
        sync_directory(path.parent)


def write_atomically(path: Path, data: bytes, *, sync: bool, mode: int = 0o666) -> None:
    """Replace a file's content as `replacing` does. The umask applies to `mode`."""
    with (
        replacing(path, sync=sync) as temporary,
        open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file,
    ):
        file.write(data)
