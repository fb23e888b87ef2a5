"""Keeps the status of each run in the spool until the log has it.

A file has `MAGIC` and then a `StatusSnapshot` as MessagePack in a zlib stream, which includes a
checksum.
"""

import contextlib
import logging
import zlib
from pathlib import Path

import msgspec

from orderwire.base.files import write_atomically
from orderwire.base.parsing import UNREADABLE
from orderwire.records.status.topics import is_status_topic
from orderwire.spool.status.pages import StatusSnapshot

_LOG = logging.getLogger(__name__)

MAGIC = b"orderwire-status-1\n"
RUNS_MAX = 1_000
"""Beyond this, the shortest runs are discarded, and their time becomes unknown."""
_FILES = "[0-9]" * 10 + ".status"


class StatusJournal:
    """Its methods block. A failure costs only precision, so they do not raise."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._paths: dict[int, Path] = {}
        """By run."""
        self._number = 0
        self._has_warned = False

    def open(self) -> list[StatusSnapshot]:
        """Return the runs of earlier processes, oldest first."""
        snapshots = {}
        for path in sorted(self._directory.glob(_FILES)):
            self._number = int(path.stem)
            try:
                snapshot = _read(path)
            except (OSError, zlib.error, *UNREADABLE) as error:
                _LOG.warning("discarding the status of an earlier run in %s: %s", path, error)
                _remove(path)
                continue
            self.remove(run := snapshot.heartbeat.run)
            snapshots[run], self._paths[run] = snapshot, path
        for path in self._directory.glob(f"{_FILES}.new"):
            _remove(path)
        for snapshot in sorted(snapshots.values(), key=_duration_ns)[:-RUNS_MAX]:
            self.remove(snapshot.heartbeat.run)
            del snapshots[snapshot.heartbeat.run]
        return list(snapshots.values())

    def save(self, snapshot: StatusSnapshot) -> None:
        """Replace the file of the present run. Only its last status is synced, to spare flash."""
        path = self._directory / f"{self._number + 1:010}.status"
        self._paths[snapshot.heartbeat.run] = path
        content = MAGIC + zlib.compress(msgspec.msgpack.encode(snapshot), 1)
        try:
            write_atomically(path, content, sync=snapshot.heartbeat.state != "running")
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                _LOG.warning("cannot keep status records in the spool: %s", error)

    def remove(self, run: int) -> None:
        """Delete a run's file, if it has one."""
        if (path := self._paths.pop(run, None)) is not None:
            _remove(path)


def _read(path: Path) -> StatusSnapshot:
    content = path.read_bytes()
    if not content.startswith(MAGIC):
        raise OSError("it is corrupt, or from a later release")
    snapshot = msgspec.msgpack.decode(
        zlib.decompress(content.removeprefix(MAGIC)), type=StatusSnapshot
    )
    if not is_status_topic(snapshot.kafka_topic):
        raise OSError(f"{snapshot.kafka_topic!r} is no status topic")
    return snapshot


def _remove(path: Path) -> None:
    with contextlib.suppress(OSError):
        path.unlink()


def _duration_ns(snapshot: StatusSnapshot) -> int:
    return snapshot.heartbeat.time_ns - snapshot.heartbeat.started_ns
