"""File locks that end with their process, so that a crash leaves nothing to clean up."""

import fcntl
import os
from pathlib import Path
from typing import IO, Any

_File = int | IO[Any]


def try_lock(file: _File, *, shared: bool = False) -> bool:
    """Lock an open file or directory. Return False if another opening of it holds a lock."""
    try:
        fcntl.flock(file, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def wait_for_lock(file: _File, *, shared: bool = False) -> None:
    """Lock an open file or directory, and block while another opening of it holds a lock."""
    fcntl.flock(file, fcntl.LOCK_SH if shared else fcntl.LOCK_EX)


def open_locked(path: Path, mode: int = 0o666) -> int | None:
    """Create or open a lock file, and return its descriptor, or None if it is already locked."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, mode)
    try:
        return os.dup(descriptor) if try_lock(descriptor) else None
    finally:
        os.close(descriptor)


def close_locked(descriptor: int) -> None:
    """Unlock and close a file. Closing alone would leave it locked by a forked child's copy."""
    fcntl.flock(descriptor, fcntl.LOCK_UN)
    os.close(descriptor)
