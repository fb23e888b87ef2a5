"""The file of a session's `Receipts`.

After `HEADER`, it has a frame with a `ReceiptSnapshot`, and then one for each `ReceiptBatch`. A
frame is the length and the CRC-32 of its content, followed by that content as MessagePack. Batches
are not synced, so they survive a kill but not a power cut.
"""

import struct
import zlib
from collections.abc import Iterator
from io import FileIO
from pathlib import Path

import msgspec

from orderwire.base import NS_PER_MS
from orderwire.base.files import make_directories, write_atomically
from orderwire.spool.earlier_streams import Place

FILE = "mqtt-receipts"
HEADER = b"orderwire-receipts-1\n"
APPENDED_BYTES_MAX = 4 << 20
_FRAME = struct.Struct("<II")
_encode = msgspec.msgpack.Encoder().encode


class ReceiptSnapshot(msgspec.Struct):
    """What is known about a session. A receipt is an unsigned little-endian integer of 64 bits."""

    client_id: str = ""
    boot: str | None = None
    """The boot in which batches were appended; `None` if the file was synced and closed."""
    last_id: int = 0
    ids_ascend: bool | None = None
    """`None` until the server has shown how it chooses packet ids."""
    is_complete: bool = False
    """Whether each stored message that the server may still resend has a receipt."""
    has_forgotten: bool = False
    """Whether old receipts were dropped for space."""
    stored: bytes = b""
    """The receipts of stored messages, oldest first."""
    unstored: set[int] = set()
    doubtful: set[int] = set()
    """The receipts of the messages that a killed run has not stored, or may not have."""


class ReceiptBatch(msgspec.Struct, array_like=True, gc=False):
    """Further receipts, with the places to which their messages were written."""

    receipts: bytes
    places: list[Place | None]
    waiting: int
    """All messages so far are stored, except perhaps this many of the last ones."""
    last_id: int
    ids_ascend: bool | None
    earliest_ms: int | None = None
    """The Unix time after which all messages that are not stored yet were published, if known."""


class ReceiptFile:
    """Its methods raise OSError."""

    def __init__(self, path: Path, client_id: str) -> None:
        self.path = path
        self.client_id = client_id
        self._appending: FileIO | None = None
        self._appended_bytes = 0

    @property
    def is_open(self) -> bool:
        """Whether `replace` has prepared it for `append`."""
        return self._appending is not None

    @property
    def takes_batches(self) -> bool:
        """False if it is time for `replace`."""
        return self.is_open and self._appended_bytes < APPENDED_BYTES_MAX

    def read(self) -> tuple[ReceiptSnapshot, list[ReceiptBatch], int] | None:
        """Return the content and its Unix time in ms, or `None` if this session has no file."""
        if not self.path.exists():
            return None
        content = self.path.read_bytes()
        frames = [*_frames(content)] if content.startswith(HEADER) else []
        if not frames:
            raise OSError("it is corrupt, or from a later release")
        snapshot = msgspec.msgpack.decode(frames[0], type=ReceiptSnapshot)
        if snapshot.client_id != self.client_id:
            return None
        if len(content) != len(HEADER) + sum(_FRAME.size + len(each) for each in frames):
            snapshot.is_complete = False
        decode = msgspec.msgpack.Decoder(ReceiptBatch).decode
        return snapshot, [*map(decode, frames[1:])], self.path.stat().st_mtime_ns // NS_PER_MS

    def replace(self, snapshot: ReceiptSnapshot, batch: ReceiptBatch, *, is_last: bool) -> None:
        """Write the file again, and keep it open unless this `is_last`."""
        # After a power cut, an earlier run's closed file must not return.
        sync = is_last or not self.is_open
        self.close()
        snapshot.client_id = self.client_id
        make_directories(self.path.parent)
        write_atomically(self.path, HEADER + _frame(snapshot) + _frame(batch), sync=sync)
        if not is_last:
            self._appending = FileIO(self.path, "a")
            self._appended_bytes = 0

    def append(self, batch: ReceiptBatch) -> None:
        """Add a batch with one system call."""
        assert self._appending is not None
        frame = _frame(batch)
        self._appended_bytes += len(frame)
        if self._appending.write(frame) != len(frame):
            raise OSError(f"no space for {self.path}")

    def close(self) -> None:
        """Release the descriptor."""
        if self._appending is not None:
            self._appending.close()
            self._appending = None


def _frame(content: ReceiptSnapshot | ReceiptBatch) -> bytes:
    data = _encode(content)
    return _FRAME.pack(len(data), zlib.crc32(data)) + data


def _frames(content: bytes) -> Iterator[bytes]:
    """Yield the contents of the frames before the first incomplete or corrupt one."""
    at = len(HEADER)
    while at + _FRAME.size < len(content):
        size, crc = _FRAME.unpack_from(content, at)
        at += _FRAME.size + size
        data = content[at - size : at]
        if not size or zlib.crc32(data) != crc:
            return
        yield data
