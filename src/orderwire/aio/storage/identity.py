"""Distinguishes a file from its copies."""

from pathlib import Path


def file_identity(path: Path) -> str:
    """Return a value that no copy of a file has, or an empty one if the file is missing.

    File systems reuse inode numbers, so it includes the change time. It therefore also changes when
    the file is written or gets another owner or mode.
    """
    try:
        stat = path.stat()
    except FileNotFoundError:
        return ""
    return f"{stat.st_ino}:{stat.st_ctime_ns}"
