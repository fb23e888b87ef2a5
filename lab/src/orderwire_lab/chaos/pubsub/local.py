"""A member's evidence of local links and shared memory, taken from the kernel and from samples."""

import mmap
import os
import socket
import struct
import zlib
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from orderwire_lab.chaos.journal import Journal

_CREDENTIALS = struct.Struct("iII")
_PEER_CREDENTIALS = getattr(socket, "SO_PEERCRED", 0)
_KEPT_BYTES_MIN = 5_000
_KEPT_MAX = 3


def unix_peers() -> Iterator[int]:
    """Yield the process id at the other end of each Unix socket of this process. Needs Linux."""
    for path in Path("/proc/self/fd").glob("*"):
        with suppress(OSError):  # Another thread may close the descriptor.
            if path.is_socket():
                copy = os.dup(int(path.name))
                try:
                    own = socket.socket(fileno=copy)
                except OSError:
                    os.close(copy)
                    raise
                with own:
                    if own.family == socket.AF_UNIX and own.getpeername() is not None:
                        found = own.getsockopt(
                            socket.SOL_SOCKET, _PEER_CREDENTIALS, _CREDENTIALS.size
                        )
                        yield _CREDENTIALS.unpack(found)[0]


def is_shared(data: bytes | memoryview) -> bool:
    """Whether a payload lies in mapped memory."""
    return isinstance(data, memoryview) and isinstance(data.obj, mmap.mmap)


class KeptViews:
    """Keeps the latest views of a zero-copy reader, and records an error if one changes."""

    def __init__(self, journal: Journal, reader: str) -> None:
        self._journal, self._reader = journal, reader
        self._views: deque[tuple[memoryview, int]] = deque()

    def add(self, data: object) -> None:
        """Take a sample's payload."""
        if not (isinstance(data, memoryview) and data.readonly):
            self._error(f"got a {type(data).__name__} instead of a read-only memoryview")
        elif len(data) >= _KEPT_BYTES_MIN:
            self._views.append((data, zlib.crc32(data)))
            if any(zlib.crc32(view) != crc for view, crc in self._views):
                self._error("kept a view whose content has changed")
            if len(self._views) > _KEPT_MAX:
                self._views.popleft()

    def _error(self, text: str) -> None:
        self._journal.record("error", text=f"{self._reader} {text}")
