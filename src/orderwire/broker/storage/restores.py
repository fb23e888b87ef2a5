"""Recognises a broker's restored directory, and stores its retention clock in `uptime.json`.

The file also names the directory's `lock`, which is created once and never written. An archive or a
copy brings back the name, but creates another `lock`. A file system snapshot brings back both, and
looks like a shutdown until the operator touches `lock`.
"""

import logging
import os
import time
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from orderwire.base import NS_PER_MS, Instant
from orderwire.base.file_identity import file_identity
from orderwire.base.parsing import UNREADABLE
from orderwire.broker.log import Storage, StorageError
from orderwire.broker.retention_clock import RetentionClock, Uptime

_LOG = logging.getLogger(__name__)
UPTIME_FILE = "uptime.json"
_VERSION = 1
_SAVE_EVERY_MS = 600_000
"""After a crash, up to this much running time counts as part of the stop."""
_DAY_MS = 86_400_000
_DATE_MS_MAX = 253_402_300_799_000


class UptimeRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `uptime.json`."""

    version: int
    lock: str
    """The identity of the directory's lock file."""
    uptime: Uptime
    backup_ms: int | None = None
    """When the broker last ran before the backup of the latest restore."""


def read_uptime(directory: Path) -> UptimeRecord | None:
    """Return a directory's record, if any. Raises OSError, and ValueError if it is unusable."""
    try:
        record = msgspec.json.decode((directory / UPTIME_FILE).read_bytes(), type=UptimeRecord)
    except FileNotFoundError:
        return None
    except UNREADABLE as error:
        raise ValueError(str(error)) from None
    if record.version != _VERSION:
        raise ValueError(f"it has version {record.version}; expected {_VERSION}")
    return record


def last_run_ms(directory: Path) -> int:
    """Return when a broker last ran in a directory, or 0. Raises OSError."""
    with suppress(ValueError):
        if (record := read_uptime(directory)) is not None:
            return record.uptime.seen_ms
    return _last_write_ns(directory) // NS_PER_MS


def format_date(time_ms: int) -> str:
    """Return a wall clock time for a message."""
    seconds = min(max(time_ms, 0), _DATE_MS_MAX) // 1_000
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M} UTC"


class StoredUptime:
    """Runs the retention clock of a locked data directory."""

    def __init__(self, directory: Path, files: Storage) -> None:
        """Read the directory, before the broker changes any file in it. Raises OSError."""
        self._directory = directory
        self._files = files
        self._clock = RetentionClock()
        self._saved: Uptime | None = None
        lock = directory / "lock"
        self._is_unreadable = self._is_new = False
        try:
            record = read_uptime(directory)
        except (OSError, ValueError) as error:
            _LOG.warning("cannot read %s: %s", directory / UPTIME_FILE, error)
            self._is_unreadable, record = True, None
        self.backup_ms = None if record is None else record.backup_ms
        if record is not None:
            self._stored = record.uptime
            self.is_restored = record.lock != file_identity(lock)
        else:  # a new directory, or one of release 0.5.0 or earlier
            written_ns = _last_write_ns(directory)
            self._is_new = not written_ns
            seen_ms = (written_ns or time.time_ns()) // NS_PER_MS
            self._stored = Uptime(seen_ms=seen_ms, latest_ms=seen_ms)
            self.is_restored = 0 < written_ns < lock.stat().st_ctime_ns
        if self.is_restored:
            self.backup_ms = self._stored.seen_ms
            with suppress(OSError):  # the next archive must lose a fraction of a second too
                os.utime(lock)
        self._lock = file_identity(lock)

    def start(self, clock: RetentionClock, now: Instant) -> str | None:
        """Start a broker's clock, and return a warning for the operator. Blocks."""
        self._clock = clock
        pause_ms = clock.start(
            self._stored,
            time.time_ns() // NS_PER_MS,
            now // NS_PER_MS,
            # An unreadable file may have recorded a restore.
            is_restored=self.is_restored or self._is_unreadable,
        )
        self.save()
        if self._is_unreadable:
            return f"{UPTIME_FILE} was unreadable, so every record's retention time starts again"
        if clock.is_held and self.backup_ms is not None:
            return (
                f"{self._directory} was restored or copied, and has the state of "
                f"{format_date(self.backup_ms)}; every record's retention time starts again"
            )
        return _describe_pause(pause_ms) if pause_ms else None

    def joined_used_cluster(self) -> None:
        """An empty broker lacks the cluster's pauses and restores, so it assumes a restore."""
        if self._is_new:
            self._clock.limit_ages()
            self.save()

    def observe(self, now: Instant) -> bool:
        """Read the wall clock, and return whether to call `save`."""
        was_held = self._clock.is_held
        pause_ms = self._clock.observe(time.time_ns() // NS_PER_MS, now // NS_PER_MS)
        if pause_ms:
            _LOG.warning("%s", _describe_pause(pause_ms))
        uptime, saved = self._clock.uptime, self._saved
        assert uptime is not None
        assert saved is not None
        is_due = abs(uptime.seen_ms - saved.seen_ms) >= _SAVE_EVERY_MS
        if is_due or was_held != self._clock.is_held:
            self._saved = uptime
            return True
        return False

    def save(self) -> None:
        """Store the clock, from any thread. After a failure, records are only kept for longer."""
        self._saved = uptime = self._clock.uptime
        assert uptime is not None
        record = UptimeRecord(
            version=_VERSION, lock=self._lock, uptime=uptime, backup_ms=self.backup_ms
        )
        try:
            self._files.replace_file(UPTIME_FILE, msgspec.json.encode(record))
        except StorageError as error:
            _LOG.warning("%s will be saved later: %s", UPTIME_FILE, error)


def _describe_pause(pause_ms: int) -> str:
    return (
        f"the broker did not run for {pause_ms / _DAY_MS:.1f} days, or its clock has jumped ahead; "
        "that time does not count towards retention"
    )


def _last_write_ns(directory: Path) -> int:
    """Return when a broker last wrote here, or 0. A recovery may have rewritten the metadata."""
    paths = list(directory.glob("topics/*/*/*.log")) or directory.glob("*.json")
    return max((path.stat().st_mtime_ns for path in paths), default=0)
