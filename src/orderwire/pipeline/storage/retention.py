"""Which versions of a table stay readable, and which files of its Delta log they need.

Other programs share the table, so its Delta properties are the minimum that maintenance keeps. A
version is readable as long as its data files, a checkpoint at or before it, and all commits since
that checkpoint exist. The log is therefore cut only at a checkpoint, and not at all if the table
sets `delta.enableExpiredLogCleanup` to false.

A retention property that cannot be parsed raises LakeError, because a guess could delete too much.
"""

import re
import time
from array import array
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, pairwise
from math import ceil, inf
from pathlib import Path
from typing import NamedTuple

import numpy as np

from orderwire.base.tabular.locations import Location, walk_files
from orderwire.pipeline.errors import LakeError, OptionError
from orderwire.pipeline.spark.intervals import interval_seconds
from orderwire.pipeline.storage.concurrency import FILES_AT_ONCE, concurrently
from orderwire.pipeline.storage.delta_log import (
    CHECKPOINT,
    CorruptCheckpointError,
    checkpoint_actions,
    commit_content,
    data_file,
    log_file,
    log_names,
    parse_commit,
)
from orderwire.pipeline.storage.lake_files import sync_files
from orderwire.pipeline.storage.log_segment import read_checkpoint
from orderwire.pipeline.storage.objects import read_file
from orderwire.pipeline.storage.snapshot import Snapshot

FILE_RETENTION = "delta.deletedFileRetentionDuration"
LOG_RETENTION = "delta.logRetentionDuration"
LOG_CLEANUP = "delta.enableExpiredLogCleanup"
MAINTAINED = "orderwire.retention"
"""A table property, which is present if an ingest cleans up the table's log."""
DAY_S = 86_400
WEEK_S = 7 * DAY_S
RETAIN_HOURS_MAX = 1_000_000
_DELTA_DEFAULTS_S = {FILE_RETENTION: WEEK_S, LOG_RETENTION: 30 * DAY_S}
_FORMER_DEFAULT = "interval 3600 seconds"
"""Release 0.5.0 wrote this to `FILE_RETENTION` and `MAINTAINED` without being asked."""
_RESTORED_DEFAULT = "interval 7 days"
"""Takes the place of `_FORMER_DEFAULT` in both properties."""
RECENT_CHECKPOINTS = 5
"""The newest checkpoints, which readers may be opening."""
EXPIRY_STEPS = 8
"""Up to about this many more are spread over the log, so that it can expire in steps."""
CLOCK_SLACK_S = 3_600
_COMMITS_PER_READ = 256
_VERSIONED = re.compile(r"\.?(\d{20})\.(.+)")
_PLAIN_INTERVAL = re.compile(r"interval \d+ [a-z]+")
_CHECKPOINT = f".{CHECKPOINT}"


class Retention(NamedTuple):
    """What a vacuum keeps, in seconds."""

    seconds: float
    """How long a superseded version stays readable."""
    uncommitted_seconds: float
    """How long a file stays that another writer may still commit."""
    log_seconds: float = 0
    """How long commits stay in the log, if that is longer than `seconds`."""


def check_hours(retain_hours: float | None, *, override: bool) -> None:
    """Raise OptionError unless this is a valid request for a retention."""
    if retain_hours is None:
        if override:
            raise OptionError("--override-retention needs --retain-hours, the time to use instead")
    elif not 0 <= retain_hours <= RETAIN_HOURS_MAX:
        raise OptionError(f"retain_hours={retain_hours} must be between 0 and {RETAIN_HOURS_MAX}")


def retention_of(table: Snapshot, retain_hours: float | None = None) -> Retention:
    """Return what to keep of a table. Raises LakeError.

    `retain_hours` takes the place of Delta's defaults, but never shortens a time that the table's
    properties state. The log keeps its default unless `retain_hours` is less than a week.
    """
    if retain_hours is None:
        seconds, log_seconds = (table_seconds(table, key) for key in _DELTA_DEFAULTS_S)
    else:
        seconds = max(retain_hours * 3_600, _stated_seconds(table, FILE_RETENTION) or 0)
        log_seconds = table_seconds(table, LOG_RETENTION)
        if seconds < WEEK_S and _stated_seconds(table, LOG_RETENTION) is None:
            log_seconds = seconds
    return Retention(seconds, seconds, log_seconds)


def table_seconds(table: Snapshot, key: str) -> float:
    """Return one of the table's two retentions, or Delta's default. Raises LakeError."""
    seconds = _stated_seconds(table, key)
    return _DELTA_DEFAULTS_S[key] if seconds is None else seconds


def without_former_default(table: Snapshot) -> dict[str, str]:
    """Return the properties that undo the retention of one hour which release 0.5.0 has set."""
    present = table.metadata().configuration
    keys = (FILE_RETENTION, MAINTAINED)
    is_set = all(present.get(key) == _FORMER_DEFAULT for key in keys)
    return dict.fromkeys(keys, _RESTORED_DEFAULT) if is_set else {}


def respelled(configuration: Mapping[str, str]) -> dict[str, str]:
    """Return the retentions that deltalake would take for shorter ones, spelled so that it cannot.

    It reads only the first part of an interval, and uses its default for `90 days`. Its checkpoint
    would then forget removed files too early, and its clean-up delete commits.
    """
    properties = {}
    for key, default_s in _DELTA_DEFAULTS_S.items():
        text = configuration.get(key, "")
        if (seconds := interval_seconds(text)) is None or _PLAIN_INTERVAL.fullmatch(text):
            continue
        if seconds > default_s or text.split()[0] == "interval":
            count, unit = (
                (ceil(seconds), "seconds") if seconds % DAY_S else (seconds / DAY_S, "days")
            )
            properties[key] = f"interval {count:.0f} {unit}"
    return properties


def _stated_seconds(table: Snapshot, key: str) -> float | None:
    """Return a retention that a user has chosen for the table."""
    properties = table.metadata().configuration
    if (text := properties.get(key)) is None:
        return None
    is_ours = key == FILE_RETENTION and text == properties.get(MAINTAINED)
    if is_ours and text in (_FORMER_DEFAULT, _RESTORED_DEFAULT):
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


class LogListing:
    """A listing of a table's log up to one version. It takes 16 bytes per commit."""

    def __init__(self, table: Snapshot) -> None:
        self._table = table
        self._other_files: list[tuple[int, str]] = []
        """The version and the path below the table of each file that is not a commit."""
        versions = array("q")
        times = array("d")
        for path, info in walk_files(table.root / "_delta_log"):
            found = _VERSIONED.fullmatch(path.rpartition("/")[2])
            if not found or (version := int(found[1])) > table.version():
                continue
            if path.endswith(f"/_delta_log/{found[1]}.json"):
                versions.append(version)
                times.append(info.modified)
            else:
                self._other_files.append((version, path.removeprefix(f"{table.root}/")))
        order = np.argsort(versions)
        self._versions = np.asarray(versions)[order]
        self._times = np.asarray(times)[order]
        """When each commit of the ascending `_versions` was written, in seconds since 1970."""

    @property
    def commits(self) -> int:
        """The number of commits in the log."""
        return len(self._versions)

    def time_of(self, version: int) -> float | None:
        """Return the time of a commit; None if the log does not have it."""
        found = self._times[self._versions == version]
        return float(found[0]) if len(found) else None

    def version_at(self, moment: float) -> int:
        """Return the version that was the newest at a time. It may precede the log."""
        later = self._versions[self._times > moment]
        return int(later[0]) - 1 if len(later) else self._table.version()

    def removals(self, after: int, through: int) -> Iterator[str]:
        """Yield the data files that the commits in a range of versions removed."""
        root = self._table.root
        versions = self._versions[(after < self._versions) & (self._versions <= through)]

        def removed_by(version: int) -> list[str]:
            content = commit_content(root, version) or b""
            actions = parse_commit(content) if b'"remove"' in content else ()
            return [data_file(root, each["remove"]["path"]) for each in actions if "remove" in each]

        for at in range(0, len(versions), _COMMITS_PER_READ):
            chosen = versions[at : at + _COMMITS_PER_READ].tolist()
            for removed in concurrently(root, removed_by, chosen, FILES_AT_ONCE):
                yield from removed

    def removals_since(self, oldest: int) -> Iterator[str]:
        """Like `removals` up to the newest version, but cheaper in an object store.

        There, the last checkpoint stands in for the commits that it remembers. Its times are the
        writers', so the commits that closely follow `oldest` are still read.
        """
        table = self._table
        newest = table.version()
        began = self.time_of(oldest + 1)
        checkpoint = max(self._checkpoints(), default=0)
        if isinstance(table.root, Path) or began is None:
            return self.removals(oldest, newest)
        read_through = self.version_at(began + 2 * CLOCK_SLACK_S)
        remembered_since = time.time() - table_seconds(table, FILE_RETENTION)
        if checkpoint <= read_through or began + CLOCK_SLACK_S < remembered_since:
            return self.removals(oldest, newest)
        try:
            remembered = _removed_since(table.root, checkpoint, began + CLOCK_SLACK_S)
        except (FileNotFoundError, CorruptCheckpointError):
            return self.removals(oldest, newest)
        first = self.removals(oldest, read_through)
        return chain(first, remembered, self.removals(checkpoint, newest))

    def _checkpoints(self) -> list[int]:
        return sorted(
            own for own, path in self._other_files if path.endswith(f"/{own:020}{_CHECKPOINT}")
        )

    def before(self, version: int) -> list[Location]:
        """Return the files of earlier versions, oldest first. Delete them in this order."""
        root = self._table.root
        commits = self._versions[self._versions < version].tolist()
        files = [(own, log_file(root, own)) for own in commits]
        files += [(own, root / path) for own, path in self._other_files if own < version]
        return [file for _, file in sorted(files, key=lambda each: each[0])]

    def expired(self, oldest: int) -> list[Location]:
        """Return the files that no version from `oldest` on needs, unless the table keeps them."""
        if not allows_cleanup(self._table):
            return []
        checkpoints = self._checkpoints()
        # A reader may have listed the log just before the newest checkpoint appeared.
        old = (each for each in reversed(checkpoints[:-1]) if each <= oldest)
        first = next((each for each in old if _can_replace_log(self._table.root, each)), 0)
        remaining = [each for each in checkpoints if each >= first]
        return self.before(first) + _superseded(self._table.root, remaining)


def _removed_since(root: Location, version: int, since_s: float) -> list[str]:
    """Return the data files that were removed since a time, according to a checkpoint."""
    file = log_file(root, version, CHECKPOINT)
    columns = ["remove.path", "remove.deletionTimestamp", "sidecar.path"]
    actions = checkpoint_actions(file.name, read_file(file), columns)
    if actions["sidecar"]:
        raise FileNotFoundError(f"the removals of {file} are in other files")
    removed = ((each["path"], each["deletionTimestamp"] or inf) for each in actions["remove"])
    return [data_file(root, path) for path, time_ms in removed if time_ms >= since_s * 1_000]


def allows_cleanup(table: Snapshot) -> bool:
    """Return whether files may be deleted from the table's log."""
    if "checkpointProtection" in (table.protocol().writer_features or ()):
        return False  # only Delta's own clean-up knows which checkpoints must go together
    return table.metadata().configuration.get(LOG_CLEANUP, "true").lower() == "true"


def superseded_checkpoints(table: Snapshot) -> list[Location]:
    """Return the checkpoints that can go without making any version unreadable."""
    if not allows_cleanup(table):
        return []
    versions = (name.removesuffix(_CHECKPOINT) for name in log_names(table.root))
    return _superseded(table.root, sorted(int(each) for each in versions if each.isdigit()))


def _can_replace_log(root: Location, version: int) -> bool:
    """Return whether a checkpoint is intact, and sync it, which its writer may not have done."""
    file = log_file(root, version, CHECKPOINT)
    if read_checkpoint(root, version, [file.name], thorough=True) is None:
        return False
    if isinstance(file, Path):
        sync_files([file])
    return True


def _superseded(root: Location, checkpoints: Sequence[int]) -> list[Location]:
    """Return the files of the checkpoints that can be deleted.

    The recent checkpoints stay, and so does the first in each stretch of versions.

    A stretch is no longer than twice its distance from the newest version. A stream that opens
    yesterday's version therefore replays about a day of commits, however long the log is.
    """
    older = checkpoints[:-RECENT_CHECKPOINTS]
    if not older:
        return []
    longest = (checkpoints[-1] - older[0]) // EXPIRY_STEPS
    superseded = []
    for previous, version in pairwise(older):
        # A power of two, so that a growing log keeps a subset of the same checkpoints.
        stretch = 1 << min(longest, checkpoints[-1] - version).bit_length()
        if previous // stretch == version // stretch and log_file(root, previous + 1).exists():
            superseded.append(log_file(root, version, CHECKPOINT))
    return superseded
