"""Distinguishes a file from its copies."""

import fcntl
import os
import sys
from contextlib import suppress
from pathlib import Path

_FS_IOC_GETVERSION = 0x80087601 if sys.maxsize > 1 << 32 else 0x80047601


def file_identity(lock: Path) -> str:
    """Return what no copy of this file has, and what a reboot, a rename or `chown` preserves.

    A new file can get a deleted one's inode number. The inode's generation then differs, where the
    file system reports one, and `tar` drops the fraction of the modification time.
    """
    generation = b""
    with lock.open("rb") as file:
        status = os.fstat(file.fileno())
        if sys.platform == "linux":
            with suppress(OSError):
                generation = fcntl.ioctl(file, _FS_IOC_GETVERSION, bytes(8))[:4]
    return f"{status.st_ino}-{generation.hex()}-{status.st_mtime_ns}"
