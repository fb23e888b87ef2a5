"""Which versions of a table stay readable, and which files of its Delta log they need."""

import re
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from math import inf
from pathlib import Path

from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.intervals import interval_seconds
from orderwire.pipeline.storage.delta_log import data_file, log_file, read_commit
from orderwire.pipeline.storage.snapshot import Snapshot
from orderwire.trace.locations import Location, files_under

FILE_RETENTION = "delta.deletedFileRetentionDuration"
LOG_RETENTION = "delta.logRetentionDuration"
LOG_CLEANUP = "delta.enableExpiredLogCleanup"
RECENT_CHECKPOINTS = 5
"""The newest checkpoints, which readers may be opening."""
OLDER_CHECKPOINTS = 4
"""About this many more are spread over the log, so that it can expire in steps."""
_REQUESTS_MAX = 16
"""Concurrent requests to an object store."""
_VERSIONED = re.compile(r"\.?(\d{20})\.(.+)")


def property_seconds(table: Snapshot, key: str) -> float | None:
    """Read a duration among a table's properties; None if it is not set. Raises LakeError."""
    if (text := table.metadata().configuration.get(key)) is None:
        return None
    if (seconds := interval_seconds(text)) is None:
        raise LakeError(
            f"{table.root} has the property {key}={text!r}; set it to a duration such as "
            "'interval 7 days'"
        )
    return seconds


def time_before(seconds: float) -> float:
    """Return the start of a retention. One of 0 retains nothing, whatever a store's clock says."""
    return time.time() - seconds if seconds else inf


class LogFiles:
    """A listing of a table's log up to one version."""

    def __init__(self, table: Snapshot) -> None:
        self._table = table
        self._versions: dict[Location, int] = {}
        self._checkpoints: list[int] = []
        self.times: dict[int, float] = {}
        """The time of each commit, oldest first."""
        for file, info in files_under(table.root / "_delta_log").items():
            found = _VERSIONED.fullmatch(file.name)
            if not found or (version := int(found[1])) > table.version():
                continue
            self._versions[file] = version
            if found[2] == "json":
                self.times[version] = info.modified
            elif found[2] == "checkpoint.parquet":
                self._checkpoints.append(version)

    def version_at(self, moment: float) -> int:
        """Return the version that was the newest at a time. It may precede the log."""
        later = (version for version, committed in self.times.items() if committed > moment)
        return next(later, self._table.version() + 1) - 1

    def removals(self) -> dict[str, int]:
        """Return the last version that removed each data file."""
        root = self._table.root

        def removed_by(version: int) -> dict[str, int]:
            actions = read_commit(root, version) or ()
            return {data_file(root, a["remove"]["path"]): version for a in actions if "remove" in a}

        with ThreadPoolExecutor(_REQUESTS_MAX) as pool:
            each_version = map if isinstance(root, Path) else pool.map
            found = each_version(removed_by, self.times)
            return {file: version for removed in found for file, version in removed.items()}

    def before(self, version: int) -> list[Location]:
        """Return the files of earlier versions, oldest first. Delete them in this order."""
        earlier = [file for file, own in self._versions.items() if own < version]
        return sorted(earlier, key=self._versions.__getitem__)

    def expired(self, oldest: int) -> list[Location]:
        """Return the files that no version from `oldest` on needs, unless the table keeps them."""
        if not allows_cleanup(self._table):
            return []
        if (seconds := property_seconds(self._table, LOG_RETENTION)) is not None:
            oldest = min(oldest, self.version_at(time_before(seconds)))
        # A reader may have listed the log just before the newest checkpoint appeared.
        first = max((each for each in self._checkpoints[:-1] if each <= oldest), default=0)
        remaining = [each for each in self._checkpoints if each >= first]
        return self.before(first) + _superseded(self._table.root, remaining)


def allows_cleanup(table: Snapshot) -> bool:
    """Return whether files may be deleted from the table's log."""
    return table.metadata().configuration.get(LOG_CLEANUP, "true").lower() == "true"


def superseded_checkpoints(table: Snapshot) -> list[Location]:
    """Return the checkpoints that can go without making any version unreadable."""
    if not allows_cleanup(table):
        return []
    files = (table.root / "_delta_log").glob("[0-9]*.checkpoint.parquet")
    return _superseded(table.root, sorted(int(file.name.partition(".")[0]) for file in files))


def _superseded(root: Location, checkpoints: Sequence[int]) -> list[Location]:
    """Keep the recent checkpoints, and the first in each stretch of versions."""
    older = checkpoints[:-RECENT_CHECKPOINTS]
    if not older:
        return []
    # A power of two, so that a growing log keeps a subset of the same checkpoints.
    stretch = 1 << ((older[-1] - older[0]) // OLDER_CHECKPOINTS).bit_length()
    return [
        log_file(root, version, "checkpoint.parquet")
        for previous, version in pairwise(older)
        if previous // stretch == version // stretch and log_file(root, previous + 1).exists()
    ]


def delete(files: Iterable[Location]) -> None:
    """Delete files in any order."""
    with ThreadPoolExecutor(_REQUESTS_MAX) as pool:
        list(pool.map(lambda file: file.unlink(missing_ok=True), files))
