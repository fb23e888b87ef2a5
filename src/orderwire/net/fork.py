"""Releases sockets and files in a forked child, so that they close when their process ends.

A child that kept them would hold its parent's ports and locks, hide the parent's death from peers,
and write the parent's buffered file data a second time.
"""

import os
from contextlib import suppress
from typing import Protocol


class HasDescriptor(Protocol):
    """A socket, file or selector."""

    def fileno(self) -> int:
        """Return the file descriptor."""
        ...


_OWNED: dict[int, tuple[int, int]] = {}
"""Device and inode by descriptor. They differ once the number has been closed and reused."""


def close_on_fork(owned: HasDescriptor | int | None) -> None:
    """Release a descriptor in every child that is forked while it is open."""
    if owned is not None:
        with suppress(OSError):  # already closed
            descriptor = owned if isinstance(owned, int) else owned.fileno()
            status = os.fstat(descriptor)
            if status.st_ino:
                _OWNED[descriptor] = status.st_dev, status.st_ino


def release(descriptor: int) -> None:
    """Point a descriptor at the null device. Its number stays taken for the object that owns it."""
    null = os.open(os.devnull, os.O_RDWR)
    os.dup2(null, descriptor, inheritable=False)
    os.close(null)


def _after_fork() -> None:
    for descriptor, identity in _OWNED.items():
        with suppress(OSError):
            status = os.fstat(descriptor)
            if (status.st_dev, status.st_ino) == identity:
                release(descriptor)
    _OWNED.clear()


os.register_at_fork(after_in_child=_after_fork)
