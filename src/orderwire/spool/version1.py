"""Reads a spool of format 1, an SQLite database, as the oldest segment of the current one."""

import contextlib
import logging
import sqlite3
import struct
from bisect import bisect_right
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from orderwire.base.files import sync_directory, write_atomically
from orderwire.base.parsing import UNREADABLE
from orderwire.records.records import Cause
from orderwire.records.samples import Kept
from orderwire.spool.frames import FrameReader
from orderwire.spool.samples import Stored, import_crc32c
from orderwire.spool.segment import Name, Positions, SegmentSpan, SpoolSegment, States

_LOG = logging.getLogger(__name__)

_MAGIC = b"SQLite format 3\0"
_USER_VERSION_AT = 60
_PAGE_BYTES = 8_192
_WAL_HEADER_BYTES, _WAL_FRAME_HEADER_BYTES = 32, 24
_BAD_ROWS_MAX = 10_000
"""The search for further rows ends after this many unreadable ones in a row."""


class _Chunk(msgspec.Struct, frozen=True, array_like=True):
    """A row's consecutive samples."""

    last: int
    samples: list[Kept] = []
    causes: list[tuple[Cause, ...]] = []
    sizes: list[int] = []


_decode_chunk = msgspec.msgpack.Decoder(_Chunk).decode


def is_version_1(path: Path) -> bool:
    """Return whether a file is such a database. Raises OSError for an unknown version."""
    with contextlib.closing(FrameReader(path)) as reader:
        if reader.read(0, len(_MAGIC)) != _MAGIC:
            return reader.size > 0 and _wal_of(path).exists()
        version = int.from_bytes(reader.read(_USER_VERSION_AT, 4))
    if version > 1:
        raise OSError(f"{path.name} has format {version}, not 1; upgrade Orderwire")
    return True


def move_database(path: Path, target: Path) -> None:
    """Rename a database with its write-ahead log. It can be repeated after a crash."""
    with contextlib.suppress(FileNotFoundError):
        _wal_of(path).rename(_wal_of(target))
        sync_directory(path.parent)
    path.rename(target)
    sync_directory(path.parent)


class DatabaseSegment(SpoolSegment):
    """Its rows never change. The progress of their upload is stored in later segments."""

    def __init__(self, name: Name, path: Path) -> None:
        super().__init__(name, path)
        self._database: sqlite3.Connection | None = None
        self._rows: dict[int, Positions] = {}

    def recover(self) -> States:
        """See `SpoolSegment.recover`."""
        self.is_accounted = _repair_wal(_wal_of(self.path))
        if not self.is_accounted:  # logged here, because closing the database removes the evidence
            _LOG.error("%s ends with unreadable samples, which are lost", _wal_of(self.path))
        self._database = sqlite3.connect(self.path, isolation_level=None)
        self._query("PRAGMA locking_mode = EXCLUSIVE")  # needs no shared memory
        self._query("PRAGMA writable_schema = ON")  # or SQLite refuses a truncated file
        if self._query("PRAGMA user_version") == [(0,)]:
            return {}
        ids, states = {}, {}
        for number, encoded in self._query("SELECT number, state FROM streams") or ():
            try:
                fields = msgspec.msgpack.decode(encoded) | {"number": number}
                ids[number], states[fields["id"]] = fields["id"], fields
            except (TypeError, KeyError, *UNREADABLE):
                self.is_accounted = False
        for row, number, last, size, stamp in self._chunks():
            if number in ids:
                self._add(ids[number], row, last, size, stamp)
            else:
                self.is_accounted = False
        for number, stream in ids.items():  # the index knows of rows that the table has lost
            span = self.spans.setdefault(stream, SegmentSpan())
            for (last,) in (
                self._query("SELECT max(last) FROM chunks WHERE stream = ?", number) or ()
            ):
                if type(last) is int:
                    span.last = max(span.last, last)
        self.size = sum(each.size for each in self.spans.values())
        return states

    def _add(self, stream: int, row: int, last: int, size: int, stamp: int) -> None:
        span = self.spans.setdefault(stream, SegmentSpan(first=last))
        if last > span.last:
            span.last, span.stamp = last, stamp
            span.size += size
            rows = self._rows.setdefault(stream, Positions())
            rows.lasts.append(last)
            rows.starts.append(row)

    def _chunks(self) -> Iterator[tuple[int, ...]]:
        """Yield the readable rows, without the index, which may be corrupt."""
        select = "SELECT rowid, stream, last, size, stamp FROM chunks NOT INDEXED WHERE rowid"
        after = bad_rows = 0
        while bad_rows < _BAD_ROWS_MAX:
            rows = self._query(f"{select} > ? LIMIT 256", after)
            if rows == []:
                return
            if rows is None or any(each[0] <= after for each in rows):
                after += 1
                rows = self._query(f"{select} = ?", after) or []
            else:
                after = rows[-1][0]
            bad_rows = 0 if rows else bad_rows + 1
            yield from (each for each in rows if all(type(value) is int for value in each))

    def samples(self, stream: int, after: int) -> Iterator[Stored]:
        """See `SpoolSegment.samples`."""
        rows, crc32c = self._rows.get(stream, Positions()), import_crc32c()
        for at in range(bisect_right(rows.lasts, after), len(rows.starts)):
            found = self._query("SELECT crc, data FROM chunks WHERE rowid = ?", rows.starts[at])
            for checksum, data in found or ():
                if data and isinstance(data, bytes) and crc32c(data) == checksum:
                    chunk = _decode_chunk(data)
                    stored = zip(chunk.samples, chunk.causes, chunk.sizes, strict=True)
                    yield from (each for each in stored if each[0].sequence > after)

    def _query(self, statement: str, *values: int) -> list[Any] | None:
        """Return the rows, or `None` if the statement meets corruption."""
        assert self._database is not None
        try:
            return self._database.execute(statement, values).fetchall()
        except sqlite3.DatabaseError as error:
            code = getattr(error, "sqlite_errorcode", 0) & 0xFF
            if code in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_READONLY):
                raise OSError(f"{self.path.name}: {error}") from None
            self.is_accounted = False
            return None

    def close(self) -> None:
        """See `SpoolSegment.close`."""
        if self._database is not None:
            self._database.close()
            self._database = None

    def remove(self) -> None:
        """See `SpoolSegment.remove`."""
        self.close()
        self.path.unlink(missing_ok=True)
        _wal_of(self.path).unlink(missing_ok=True)


def _wal_of(path: Path) -> Path:
    return path.with_name(f"{path.name}-wal")


def _repair_wal(path: Path) -> bool:
    """Keep the transactions after a corrupt page, which SQLite would silently discard.

    The rows' own checksums then reveal the corrupt samples. Returns False if samples may be gone
    without a trace, as those of an incomplete last transaction are.
    """
    with contextlib.closing(FrameReader(path)) as reader:
        log = reader.read(0, reader.size)
    frame_bytes = _WAL_FRAME_HEADER_BYTES + _PAGE_BYTES
    if len(log) < _WAL_HEADER_BYTES + frame_bytes:
        return True
    header, salt = log[:_WAL_HEADER_BYTES], log[16:24]
    if not any(header) or _wal_checksum(header[:24], bytes(8)) != header[24:]:
        return False
    frames = [log[at : at + frame_bytes] for at in range(len(header), len(log), frame_bytes)]
    previous, first_bad, committed = header[24:], len(frames), 0
    is_whole, current = True, 0
    for number, frame in enumerate(frames):
        is_current = len(frame) == frame_bytes and frame[8:16] == salt
        if not is_current or _wal_checksum(frame[:8] + frame[24:], previous) != frame[16:24]:
            first_bad, is_whole = min(first_bad, number), False
        previous, current = frame[16:24], number + 1 if is_current else current
        if is_current and any(frame[4:8]):  # the last frame of a transaction
            committed = number + 1 if is_whole else committed
            is_whole = True
    if first_bad < committed:
        _LOG.error("%s is corrupt; recovering the transactions after the bad page", path)
        parts, previous = [header], header[24:]
        for frame in frames[:committed]:
            if frame[8:16] == salt:
                previous = _wal_checksum(frame[:8] + frame[24:], previous)
                parts += [frame[:16], previous, frame[24:]]
        write_atomically(path, b"".join(parts), sync=True)
    return current == committed


def _wal_checksum(data: bytes, previous: bytes) -> bytes:
    first, second = struct.unpack(">II", previous)
    for even, odd in struct.iter_unpack("<II", data):
        first = (first + even + second) & 0xFFFF_FFFF
        second = (second + odd + first) & 0xFFFF_FFFF
    return struct.pack(">II", first, second)
