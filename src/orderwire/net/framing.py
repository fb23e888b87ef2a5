"""Length-prefixed frames on a byte stream, for pub/sub, discovery and inter-broker connections."""

import sys
from collections.abc import Callable, Iterator
from struct import Struct

from orderwire.base import RemoteProtocolError


class FrameBuffer:
    """A receive buffer that splits a stream into (kind, content) frames.

    Either read into `free_space()` and call `frames`, or pass the bytes to `feed`.
    """

    def __init__(
        self,
        header: Struct,
        length_max: int,
        *,
        length_includes_kind: bool = True,
        size_bytes: int = 256 << 10,
        check: Callable[[int, int], None] | None = None,
        preallocate_bytes_max: int = 4 << 20,
        lent_bytes_min: int = sys.maxsize,
    ) -> None:
        """`header` unpacks to (length, kind); `check` may reject these before the content comes.

        Beyond `preallocate_bytes_max` the buffer grows only as bytes arrive, and shrinks when it is
        empty again. A frame above `lent_bytes_min` that fills a fair part of the buffer is yielded
        read-only, and stays valid.
        """
        self.length_max = length_max
        self._header = header
        self._length_min = int(length_includes_kind)
        self._check = check
        self._size_bytes = size_bytes
        self._preallocate_max = preallocate_bytes_max
        self._lent_min, self._lent = lent_bytes_min, False
        self._view = memoryview(b"")
        """Allocated for the first read, so that a connection that sends nothing costs little."""
        self._start = self._end = 0
        self._needed = header.size

    @property
    def held_bytes(self) -> int:
        """Bytes received of an incomplete frame."""
        return self._end - self._start

    def free_space(self) -> memoryview:
        """Return the memory for the next read. Invalidates the content of earlier frames."""
        held, size = self._end - self._start, len(self._view)
        if self._lent:
            self._lent = False
            if sys.getrefcount(self._view.obj) > 2:  # a lent frame is still in use
                partial = self._view[self._start : self._end]
                self._view = memoryview(bytearray(size if held else self._size_bytes))
                self._view[:held] = partial
                self._start, self._end, size = 0, held, len(self._view)
        if not held:
            self._start = self._end = 0
            if not 0 < size <= self._preallocate_max:
                self._view = memoryview(bytearray(self._size_bytes))
        elif self._start + self._needed > size:
            partial = self._view[self._start : self._end]
            if self._needed > size and (held == size or size < self._preallocate_max):
                grown = min(self._needed, max(self._preallocate_max, 2 * size))
                self._view = memoryview(bytearray(grown))
            self._view[:held] = partial
            self._start, self._end = 0, held
        return self._view[self._end :]

    def frames(self, read_bytes: int) -> Iterator[tuple[int, memoryview]]:
        """Yield the frames completed by a read. Raises RemoteProtocolError for a bad header."""
        end = self._end = self._end + read_bytes
        view, start, header, length_min = self._view, self._start, self._header, self._length_min
        header_bytes = self._needed = header.size
        while end - start >= header_bytes:
            length, kind = header.unpack_from(view, start)
            if not length_min <= length <= self.length_max:
                raise RemoteProtocolError(
                    f"frame of {length} bytes, expected {length_min} to {self.length_max}"
                )
            if self._check is not None:
                self._check(length, kind)
            content = start + header_bytes
            start = content + length - length_min
            if start > end:
                self._needed = start - self._start
                return
            self._start = start
            if length > self._lent_min and 8 * length > len(view):
                self._lent = True
                yield kind, memoryview(view.obj)[content:start].toreadonly()
            else:
                yield kind, view[content:start]

    def feed(self, data: bytes) -> Iterator[tuple[int, memoryview]]:
        """Like `frames`, but keep only the incomplete frame: idle connections hold no memory."""
        self._view = memoryview(bytes(self._view[self._start : self._end]) + data)
        self._start = self._end = 0
        yield from self.frames(len(self._view))
        self._view = memoryview(bytes(self._view[self._start :]))
        self._start, self._end = 0, len(self._view)
