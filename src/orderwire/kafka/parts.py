"""The parts of an encoded message: bytes in memory, and byte ranges of files."""

import os
from collections.abc import Sequence

import msgspec

from orderwire.base.errors import LocalProtocolError

Buffer = bytes | bytearray | memoryview
"""Bytes in memory.  A decoded message holds views into the caller's buffer: copy what you keep."""


class FileSlice(msgspec.Struct, frozen=True, gc=False):
    """A run of bytes in an open file, to be sent without passing through Python."""

    file: int
    """File descriptor, for sendfile or pread."""
    position: int
    """Offset in the file, in bytes."""
    length: int
    """In bytes."""
    owner: object = None
    """Keeps the descriptor open for as long as this slice lives."""

    def __len__(self) -> int:
        return self.length

    def read(self) -> bytes:
        """Read the bytes. There are fewer than `length` only if the file has been truncated."""
        return os.pread(self.file, self.length, self.position)


Part = Buffer | FileSlice


def joined(parts: Sequence[Part]) -> bytes:
    """Join the parts of a message that holds no file slice."""
    for part in parts:
        if isinstance(part, FileSlice):
            raise LocalProtocolError(
                "a message that holds a FileSlice has no bytes form: send its parts"
            )
    return b"".join(parts)  # type: ignore[arg-type]
