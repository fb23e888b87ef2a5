"""The files of a spool: an SQLite database of samples, and the id of the cluster they are for."""

import contextlib
import fcntl
import os
import sqlite3
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec

from orderwire.aio.net.fork import close_on_fork
from orderwire.kernel import LocalProtocolError
from orderwire.kernel.extras import optional_imports
from orderwire.kernel.files import make_directories, sync_directory, write_atomically
from orderwire.kernel.parsing import UNREADABLE
from orderwire.participant.durability import SPOOL_BYTES_DEFAULT, SPOOL_BYTES_MIN
from orderwire.participant.persistent.spool.state import Chunk, Found, StreamState, Update

VERSION = 1
DATABASE = "spool.db"
CLUSTER = "cluster"
LOCK_WAIT_S = 1.0
"""A process that was killed a moment ago may still hold the lock."""
RESERVE_BYTES_MAX = 1 << 30
"""A spool leaves this much of its file system free, or a twentieth if that is less."""
BATCH_BYTES_MAX = 16 << 20
"""Samples per transaction, which bounds SQLite's write-ahead log."""
LOAD_CHUNKS_MAX = 1_024
_PAGE_BYTES = 8_192
_LOCK_RETRY_S = 0.05

_SETTINGS = f"""
PRAGMA page_size = {_PAGE_BYTES};
PRAGMA journal_mode = WAL;
PRAGMA synchronous = FULL;
PRAGMA fullfsync = ON;
PRAGMA secure_delete = OFF;
PRAGMA temp_store = MEMORY;
"""
_TABLES = f"""
BEGIN;
CREATE TABLE streams (number INTEGER PRIMARY KEY, state BLOB NOT NULL);
CREATE TABLE chunks (
    stream INTEGER NOT NULL, last INTEGER NOT NULL, size INTEGER NOT NULL, stamp INTEGER NOT NULL,
    crc INTEGER NOT NULL, data BLOB NOT NULL
);
CREATE INDEX chunks_in_order ON chunks (stream, last, size);
PRAGMA user_version = {VERSION};
COMMIT;
"""


_encode = msgspec.msgpack.encode
_decode_state = msgspec.msgpack.Decoder(StreamState).decode
_decode_chunk = msgspec.msgpack.Decoder(Chunk).decode


class Store:
    """Its methods block, raise OSError, and must all be called from one thread."""

    def __init__(self, directory: Path, bytes_max: int = SPOOL_BYTES_DEFAULT) -> None:
        with optional_imports("persistent"):
            from crc32c import crc32c

        self.directory, self.bytes_max, self._crc = directory, bytes_max, crc32c
        self.sizes: dict[int, int] = {}
        """Bytes of each stream that has samples here, by number."""
        self.used_bytes = self.free_bytes = 0
        """As of the last call. `free_bytes` respects the limit and the file system's reserve."""
        self.batch_bytes = BATCH_BYTES_MAX
        self._lock: int | None = None
        self._database: sqlite3.Connection | None = None
        self._is_intact = False

    def open(self, wait_s: float = LOCK_WAIT_S) -> list[Found]:
        """Become the owner, and return the streams in the order of their creation."""
        with self._translating_errors():
            self._acquire(wait_s)
            self._connect()
            found = self._streams()
            self._is_intact = True
            return found

    def close(self) -> None:
        """Release the spool. An empty database is removed."""
        self._disconnect(remove=self._is_intact and not self.sizes)
        self._is_intact = False
        if self._lock is not None:
            fcntl.flock(self._lock, fcntl.LOCK_UN)  # a forked child may still have the descriptor
            os.close(self._lock)
            self._lock = None

    def save(self, updates: Sequence[Update]) -> None:
        """Delete acknowledged samples, add the new ones, and wait for the disk."""
        with self._translating_errors():
            if self._database is None:
                self._connect()
            try:
                self._commit(updates)
            except sqlite3.Error:
                self._make_space(updates)
                raise
            if not self.sizes and self._pragma("freelist_count") * _PAGE_BYTES > self.batch_bytes:
                with contextlib.suppress(sqlite3.OperationalError):
                    self._execute("VACUUM")
                    self._execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
            self._measure()

    def load(self, requests: Sequence[tuple[int, int, int]]) -> list[list[Chunk]]:
        """Return the chunks of each stream number after a sequence number, up to about a size."""
        with self._translating_errors():
            return [list(self._chunks(*request)) for request in requests]

    def cluster(self) -> str:
        """Return the id of the cluster that was last reached, if any."""
        with self._translating_errors(), contextlib.suppress(FileNotFoundError):
            return (self.directory / CLUSTER).read_text("utf-8", "replace").strip()
        return ""

    def bind(self, cluster: str) -> None:
        """Record the cluster that the samples are for."""
        with self._translating_errors():
            write_atomically(self.directory / CLUSTER, f"{cluster}\n".encode(), sync=True)

    def _acquire(self, wait_s: float) -> None:
        deadline = time.monotonic() + wait_s
        while self._lock is None:
            if not self.directory.is_dir():
                make_directories(self.directory)
                self.directory.chmod(0o700)
            descriptor = os.open(self.directory, os.O_RDONLY | os.O_DIRECTORY)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                self._lock = os.dup(descriptor)
            except BlockingIOError:
                if time.monotonic() >= deadline:
                    raise OSError(
                        "another participant is using it; give each its own directory"
                    ) from None
                time.sleep(_LOCK_RETRY_S)
            finally:
                os.close(descriptor)
        close_on_fork(self._lock)

    def _connect(self) -> None:
        database = self._database = sqlite3.connect(self.directory / DATABASE, isolation_level=None)
        try:
            database.execute("PRAGMA locking_mode = EXCLUSIVE")  # needs no shared memory
            if (version := self._pragma("user_version")) not in (0, VERSION):
                raise OSError(f"it has format {version}, not {VERSION}; upgrade Orderwire")
            database.executescript(_SETTINGS)
            if not version:
                database.executescript(_TABLES)
                sync_directory(self.directory)
            self.batch_bytes = 0
            self._measure()
            capacity = max(self.used_bytes + self.free_bytes, SPOOL_BYTES_MIN)
            self.batch_bytes = min(BATCH_BYTES_MAX, capacity // 16)
            database.execute(f"PRAGMA wal_autocheckpoint = {self.batch_bytes // _PAGE_BYTES // 2}")
            database.execute(f"PRAGMA journal_size_limit = {2 * self.batch_bytes}")
            self._measure()
        except BaseException:
            self._disconnect(remove=False)
            raise

    def _disconnect(self, *, remove: bool) -> None:
        if self._database is not None:
            self._database.close()
            self._database = None
        if remove:
            with contextlib.suppress(OSError):
                for name in (f"{DATABASE}-wal", DATABASE):
                    (self.directory / name).unlink(missing_ok=True)

    def _make_space(self, updates: Sequence[Update]) -> None:
        """Delete what is acknowledged. On a full disk, only removing the file may be possible."""
        acknowledged = {each.number: each.state.acknowledged for each in updates}
        waiting = "SELECT 1 FROM chunks WHERE stream = ? AND last > ? LIMIT 1"
        if any(self._execute(waiting, n, acknowledged.get(n, 0)).fetchall() for n in self.sizes):
            self._commit([each._replace(chunks=()) for each in updates])
        elif self.sizes:
            self.sizes = {}
            self._disconnect(remove=True)

    def _streams(self) -> list[Found]:
        self.sizes = dict(self._execute("SELECT stream, sum(size) FROM chunks GROUP BY stream"))
        found = []
        for number, state in self._execute("SELECT * FROM streams ORDER BY number").fetchall():
            last, stamp = self._execute(
                "SELECT last, stamp FROM chunks WHERE stream = ? ORDER BY last DESC LIMIT 1", number
            ).fetchone()
            found.append(Found(number, _decode_state(state), last, stamp))
        return found

    def _commit(self, updates: Sequence[Update]) -> None:
        assert self._database is not None
        with self._database:
            self._execute("BEGIN")
            sizes = {each.number: self._write(*each) for each in updates}
        for number, size in sizes.items():
            self.sizes[number] = size
            if not size:
                del self.sizes[number]

    def _write(self, number: int, state: StreamState, chunks: Sequence[Chunk]) -> int:
        """Apply an update, and return the stream's new size."""
        if size := self.sizes.get(number, 0):
            rows = "FROM chunks WHERE stream = ? AND last <= ?"
            ((freed,),) = self._execute(f"SELECT sum(size) {rows}", number, state.acknowledged)
            self._execute(f"DELETE {rows}", number, state.acknowledged)
            size -= freed or 0
        for chunk in chunks:
            data = _encode(chunk)
            row = number, chunk.last, len(data), chunk.samples[-1].stamp, self._crc(data), data
            self._execute("INSERT INTO chunks VALUES (?, ?, ?, ?, ?, ?)", *row)
            size += len(data)
        if size:
            self._execute("REPLACE INTO streams VALUES (?, ?)", number, _encode(state))
        else:
            self._execute("DELETE FROM streams WHERE number = ?", number)
        return size

    def _chunks(self, number: int, after: int, size: int) -> Iterator[Chunk]:
        query = "SELECT rowid, last FROM chunks WHERE stream = ? AND last > ? ORDER BY last LIMIT ?"
        with contextlib.closing(self._execute(query, number, after, LOAD_CHUNKS_MAX)) as rows:
            for row, last in rows:
                yield (chunk := self._read(row) or Chunk(last))
                if (size := size - sum(chunk.sizes)) <= 0:
                    break

    def _read(self, row: int) -> Chunk | None:
        try:
            ((crc, data),) = self._execute("SELECT crc, data FROM chunks WHERE rowid = ?", row)
            return _decode_chunk(data) if self._crc(data) == crc else None
        except sqlite3.DatabaseError as error:
            if isinstance(error, sqlite3.OperationalError):  # may succeed later
                raise
        except (TypeError, *UNREADABLE):
            pass
        return None

    def _measure(self) -> None:
        unused = self._pragma("freelist_count") * _PAGE_BYTES
        self.used_bytes = self._pragma("page_count") * _PAGE_BYTES - unused
        disk = os.statvfs(self.directory)
        reserve = min(RESERVE_BYTES_MAX, disk.f_blocks * disk.f_frsize // 20)
        available = disk.f_bavail * disk.f_frsize + unused - reserve
        self.free_bytes = min(self.bytes_max - self.used_bytes, available) - 2 * self.batch_bytes

    def _execute(self, statement: str, *values: object) -> sqlite3.Cursor:
        assert self._database is not None
        return self._database.execute(statement, values)

    def _pragma(self, name: str) -> int:
        ((value,),) = self._execute(f"PRAGMA {name}")
        return int(value)

    @contextlib.contextmanager
    def _translating_errors(self) -> Iterator[None]:
        problem = f"cannot use the spool {self.directory}"
        try:
            yield
        except (OSError, sqlite3.OperationalError) as error:
            raise OSError(f"{problem}: {getattr(error, 'strerror', None) or error}") from None
        except (sqlite3.DatabaseError, LocalProtocolError, TypeError, *UNREADABLE) as error:
            raise OSError(
                f"{problem}: {DATABASE} is corrupt ({error}); move the directory away"
            ) from None


def waiting_samples(directory: Path) -> int:
    """Count a spool's samples, unless it is in use or unreadable."""
    if (directory / DATABASE).exists():
        with contextlib.suppress(OSError), contextlib.closing(Store(directory)) as store:
            return sum(each.last - each.state.acknowledged for each in store.open(0))
    return 0
