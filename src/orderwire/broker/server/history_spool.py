"""Keeps a broker's history in a file until its topic has acknowledged it.

After a kill, the next process publishes the remaining rows. The file is not synced, so a crash of
the machine may lose its end, which shows as a gap in the history.
"""

import contextlib
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TypeAlias

import msgspec

from orderwire.base.files import write_atomically
from orderwire.base.parsing import UNREADABLE
from orderwire.trace.replication_events import (
    ElectionEvent,
    LogStart,
    LossEvent,
    Missing,
    RepublishEvent,
)

_LENGTH_BYTES = 4


class Advanced(msgspec.Struct, frozen=True, tag=True):
    """A high watermark advanced from `start` to `end`. `life` is the replica's incarnation.

    The batches in between are read from the log when the row is published.
    """

    broker: int
    life: int
    start: int
    end: int


Told: TypeAlias = ElectionEvent | RepublishEvent | LogStart | LossEvent | Missing | Advanced


class HistoryRow(msgspec.Struct, frozen=True, array_like=True):
    """An event, with its position among one writer's events of a partition."""

    writer: str
    topic: str
    partition: int
    position: int
    time_ns: int
    event: Told


class HistorySpool:
    """The spool file. Its methods raise OSError."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._encoder = msgspec.msgpack.Encoder()
        self._unwritten = bytearray()
        self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
        self.size_bytes = 0

    def recover(self) -> list[HistoryRow]:
        """Return the previous process's rows, and truncate the file at the first invalid one."""
        data = self._path.read_bytes()
        rows: list[HistoryRow] = []
        decoder = msgspec.msgpack.Decoder(HistoryRow)
        end = 0
        for frame in _frames(data):
            try:
                rows.append(decoder.decode(frame))
            except UNREADABLE:
                break
            end += _LENGTH_BYTES + len(frame)
        os.ftruncate(self._file, end)
        self.size_bytes = end
        return rows

    def add(self, row: HistoryRow) -> None:
        """Buffer a row until `flush`."""
        self._unwritten += self._framed(row)

    def flush(self) -> None:
        """Write the buffered rows. After an error, the next call writes the rest."""
        while self._unwritten:
            written = os.write(self._file, self._unwritten)
            self.size_bytes += written
            del self._unwritten[:written]

    def replace(self, rows: Iterable[HistoryRow]) -> None:
        """Rewrite the file with only these rows."""
        self._unwritten.clear()
        data = b"".join(self._framed(row) for row in rows)
        write_atomically(self._path, data, sync=False)
        os.close(self._file)
        self._file = os.open(self._path, os.O_RDWR | os.O_APPEND)
        self.size_bytes = len(data)

    def close(self) -> None:
        """Write the buffered rows and close the file."""
        with contextlib.suppress(OSError):
            self.flush()
        os.close(self._file)

    def _framed(self, row: HistoryRow) -> bytes:
        body = self._encoder.encode(row)
        return len(body).to_bytes(_LENGTH_BYTES, "big") + body


def _frames(data: bytes) -> Iterator[bytes]:
    at = 0
    while at + _LENGTH_BYTES <= len(data):
        end = at + _LENGTH_BYTES + int.from_bytes(data[at : at + _LENGTH_BYTES], "big")
        if end > len(data):
            return
        yield data[at + _LENGTH_BYTES : end]
        at = end
