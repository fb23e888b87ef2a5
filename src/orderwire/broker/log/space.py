"""Keeps enough disk space free for a broker to serve reads, delete data and restart.

New records are refused below a minimum of free space. Another program can still fill the disk,
so a preallocated reserve file is released piece by piece to writes that fail.
"""

import errno
import os
from contextlib import suppress
from pathlib import Path
from threading import Lock
from typing import NamedTuple

from orderwire.broker.log.model import Refused
from orderwire.broker.log.segment import DELETED, INDEX
from orderwire.kafka.error_codes import ErrorCode

NO_SPACE = (errno.ENOSPC, errno.EDQUOT)
RESERVE = "reserve"
PARTITION_BYTES = 16 << 10
"""Allowance for the directory and the small files of one partition."""
_FREE_MIN_BYTES = 128 << 20
_FREE_MIN_INODES = 64
_RESERVE_BYTES = 4 << 20
_SEGMENTS_PER_DISK = 32
_SEGMENT_BYTES_MIN = 1 << 20
_UNMEASURED_BYTES_MAX = 1 << 20
"""Free space is measured again after this many bytes."""


class Headroom(NamedTuple):
    """One measurement of a file system, in bytes."""

    free: int
    minimum: int
    """With less free space, the disk counts as full."""
    total: int
    lacks_inodes: bool = False
    """`free` is then 0."""

    @property
    def left(self) -> int:
        """What new records may still take."""
        return self.free - self.minimum


_UNKNOWN = Headroom(1 << 62, 0, 1 << 62)
"""Without a size, only a failed write shows a full disk."""


class DiskSpace:
    """The free space of one data directory. Only `release` may be called from other threads."""

    def __init__(self, directory: Path) -> None:
        self.free_min_bytes: int | None = None
        """None selects 128 MiB or an eighth of the file system, whichever is less."""
        self.full: Refused | None = None
        """The error for clients while the disk is full."""
        self.headroom = _UNKNOWN
        """As of the last `refresh`, or of the last measurement for new records."""
        self.directory = directory
        self.operations: dict[object, str] = {}
        """The action of each unfinished file operation, in any thread."""
        self._reserve = directory / RESERVE
        self._lock = Lock()
        self._reserve_target = 0
        self._credit = 0
        """Bytes that may be written before the next measurement."""
        self._overdraft = 0
        """Replicated bytes that are still accepted while the disk is full."""

    def refusal(self, size: int) -> Refused | None:
        """Account for `size` bytes of new records, or return the reason to refuse them."""
        self._credit -= size
        if self._credit < 0 and self.full is None:
            free, minimum, _, _ = self.headroom = self._measure()
            self._credit = min((free - size - minimum) // 8, _UNMEASURED_BYTES_MAX)
            if self._credit < 0:
                self._set_full(free, minimum + size)
        return self.full

    def headroom_before(self, size: int) -> Headroom:
        """Return a measurement that is recent enough to decide on `size` bytes of new records."""
        if size > self._credit:
            self.headroom = self._measure()
        return self.headroom

    def takes_replicated(self, size: int) -> bool:
        """Account for records from another replica. Those in flight may go below the minimum."""
        if self.refusal(size) is None:
            return True
        self._overdraft -= size
        return self._overdraft >= 0

    def partitions_refusal(self, count: int) -> Refused | None:
        """Return the reason to refuse `count` new partitions, if any."""
        free, minimum, _, _ = self._measure()
        needed = minimum + count * PARTITION_BYTES
        return _no_space(free, needed) if free < needed else None

    def spare_bytes(self) -> int:
        """Return the space for a temporary file: the excess over the minimum, else half."""
        free, minimum, _, _ = self._measure()
        return free // 2 if self.full is not None else max(free - minimum, 0)

    def segment_bytes_max(self) -> int:
        """Return the largest segment that suits this disk, since space is freed by the segment."""
        return max(self._measure().total // _SEGMENTS_PER_DISK, _SEGMENT_BYTES_MIN)

    @property
    def exhausted(self) -> bool:
        """Whether the remaining space is needed for deleting data and restarting."""
        needed = self._reserve_target // 2 + PARTITION_BYTES
        return self.full is not None and self._measure().free + self._reserved() < needed

    def refresh(self, partitions: int) -> None:
        """Measure the free space, refill the reserve and update `full`. Call it periodically."""
        free, minimum, total, _ = self.headroom = self._measure()
        self._reserve_target = min(_RESERVE_BYTES + partitions * PARTITION_BYTES, total // 16)
        missing = max(self._reserve_target - self._reserved(), 0)
        needed = minimum + missing
        if self.full is not None:
            needed += minimum // 4  # hysteresis
        refilled = not missing or (free >= 2 * missing and self._refill())
        if refilled and free >= needed:
            self.full = None
            self._credit = 0
        else:
            self._set_full(free, needed)

    def release(self, size: int, *, essential: bool) -> bool:
        """Free space after a write of `size` bytes failed. Return whether to retry the write.

        Only essential writes get the second half of the reserve, and after that the space of
        files that the broker can do without.
        """
        with self._lock, suppress(OSError):
            self._set_full(0, self._measure().minimum)
            reserved = self._reserved()
            left = reserved - max(size, PARTITION_BYTES)
            if left >= (1 if essential else self._reserve_target // 2):
                os.truncate(self._reserve, left)
                return True
            if essential:
                for pattern in (RESERVE, f"topics/*/*/*{DELETED}", f"topics/*/*/*{INDEX}"):
                    for path in self.directory.glob(pattern):
                        path.unlink()
                        return True
        return False

    def _set_full(self, free: int, needed: int) -> None:
        if self.full is None:
            self._overdraft = free // 2 + self._reserved() // 4
        self.full = _no_space(free, needed)

    def usage(self) -> tuple[str, int, int]:
        """Return the directory's absolute path, and its file system's total and free bytes."""
        free, _, total, _ = self._measure()
        return str(self.directory.absolute()), total, free

    def _measure(self) -> Headroom:
        with suppress(OSError):
            status = os.statvfs(self.directory)
            if total := status.f_blocks * status.f_frsize:
                lacks_inodes = status.f_files > 0 and status.f_favail < _FREE_MIN_INODES
                free = 0 if lacks_inodes else status.f_bavail * status.f_frsize
                minimum = self.free_min_bytes
                if minimum is None:
                    minimum = min(_FREE_MIN_BYTES, total // 8)
                return Headroom(free, minimum, total, lacks_inodes)
        return _UNKNOWN

    def _reserved(self) -> int:
        try:
            return self._reserve.stat().st_size
        except OSError:
            return 0

    def _refill(self) -> bool:
        """Grow the reserve. Return False only if space is lacking."""
        try:
            with self._lock, self._reserve.open("ab") as file:
                if hasattr(os, "posix_fallocate"):  # macOS lacks it
                    with suppress(OSError):  # so do some file systems
                        os.posix_fallocate(file.fileno(), 0, self._reserve_target)
                        return True
                file.write(bytes(self._reserve_target - self._reserved()))
        except OSError as error:  # statvfs does not report quotas
            return error.errno not in NO_SPACE
        return True


def _no_space(free: int, needed: int) -> Refused:
    return Refused(
        ErrorCode.KAFKA_STORAGE_ERROR,
        f"the broker's disk is full ({free} bytes available, {needed} needed);"
        " add disk space, or free some with `orderwire topic alter`, `delete-records` or `delete`",
    )
