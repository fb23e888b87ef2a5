"""The maintenance that a following ingest does between its batches."""

import logging
import math
import time
from collections.abc import Iterable
from dataclasses import dataclass

import msgspec
import pyarrow as pa
from deltalake.exceptions import CommitFailedError, DeltaError

from orderwire.pipeline.errors import OptionError, PipelineError, WriterConflictError
from orderwire.pipeline.lake import CHECKPOINT_COMMITS, Lake
from orderwire.pipeline.storage import compaction, maintenance, retention
from orderwire.pipeline.storage.commits import CHECKPOINT_INTERVAL, MAINTAINED
from orderwire.pipeline.storage.snapshot import Snapshot

_LOG = logging.getLogger(__name__)
RETAIN_S = 3_600
RETAIN_VERSIONS = 1_000
"""By default, this many of the newest versions stay for a week."""
WEEK_S = 7 * 86_400
RETAIN_HOURS_MAX = 1_000_000
VACUUMS_PER_RETENTION = 4
VACUUM_INTERVAL_MIN_S = 1.0
VACUUM_INTERVAL_MAX_S = 6 * 3_600.0
RETRY_S = 60.0
_FORMER_CHECKPOINT_INTERVAL = "10"
"""Of the tables that releases up to 0.4.0 created."""


class Maintenance(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How a following ingest compacts its tables and deletes their old versions."""

    enabled: bool = True
    """False leaves that to `optimize` and `vacuum`."""
    retain_hours: float | None = None
    """How long a superseded version stays readable. By default, the table's own
    `delta.deletedFileRetentionDuration`, or else an hour, and a week for the last 1,000 versions.
    """
    target_mib: int = 128
    """Largest size of a merged file."""

    def __post_init__(self) -> None:
        """Raises OptionError."""
        if self.retain_hours is not None and not 0 <= self.retain_hours <= RETAIN_HOURS_MAX:
            raise OptionError(
                f"retain_hours={self.retain_hours} must be between 0 and {RETAIN_HOURS_MAX}"
            )
        if not self.target_mib >= 1:
            raise OptionError(f"target_mib={self.target_mib} must be at least 1")


@dataclass
class _Schedule:
    """When a table's next work is due. Times are monotonic."""

    vacuum_at: float = -math.inf
    retry_at: float = -math.inf
    checkpoints: int = 0
    """The table's version at the last removal of checkpoints, divided by their interval."""


class Upkeep:
    """Maintains the tables of one ingest."""

    def __init__(self, settings: Maintenance | None = None) -> None:
        self._settings = settings or Maintenance()
        self._schedules: dict[tuple[str, str], _Schedule] = {}

    def run(self, tables: Iterable[tuple[Lake, str]]) -> None:
        """Do the work that is due. A failure is logged and retried later, as it loses no row."""
        if not self._settings.enabled:
            return
        for lake, name in tables:
            schedule = self._schedules.setdefault((str(lake.root), name), _Schedule())
            if time.monotonic() < schedule.retry_at:
                continue
            try:
                self._maintain(lake, name, schedule)
            except (CommitFailedError, WriterConflictError) as error:
                _LOG.debug("another process is changing table %s: %s", name, error)
            except (PipelineError, DeltaError, pa.ArrowException, OSError) as error:
                schedule.retry_at = time.monotonic() + RETRY_S
                _LOG.warning("cannot maintain table %s, retrying later: %s", name, error)

    def _maintain(self, lake: Lake, name: str, schedule: _Schedule) -> None:
        lake.declare(name)
        if (table := lake.snapshot(name)) is None:
            return
        # Deleting comes first, because a full disk fails everything else.
        if time.monotonic() >= schedule.vacuum_at:
            kept = self._retention(table)
            interval = max(VACUUM_INTERVAL_MIN_S, kept.seconds / VACUUMS_PER_RETENTION)
            schedule.vacuum_at = time.monotonic() + min(interval, VACUUM_INTERVAL_MAX_S)
            with maintenance.exclusively(lake, name, wait_seconds=0):
                maintenance.remove_expired(lake, name, kept)
        if (checkpoints := table.version() // CHECKPOINT_COMMITS) != schedule.checkpoints:
            with maintenance.exclusively(lake, name, wait_seconds=0):
                retention.delete(retention.superseded_checkpoints(table))
                table = self._configured(lake, name, table)
            schedule.checkpoints = checkpoints
        if groups := compaction.plan_step(table, self._settings.target_mib << 20):
            with maintenance.exclusively(lake, name, wait_seconds=0):
                compaction.merge(lake, name, table, groups)

    def _retention(self, table: Snapshot) -> maintenance.Retention:
        seconds = _own_retention(table)
        if self._settings.retain_hours is not None:
            seconds = self._settings.retain_hours * 3_600
        if seconds is None:
            return maintenance.Retention(RETAIN_S, WEEK_S, RETAIN_VERSIONS)
        return maintenance.Retention(seconds, max(seconds, WEEK_S))

    def _configured(self, lake: Lake, name: str, table: Snapshot) -> Snapshot:
        """Record the retention: a checkpoint lists all files that were removed within it."""
        present = table.metadata().configuration
        if _own_retention(table) is None:
            duration = f"interval {math.ceil(self._retention(table).seconds)} seconds"
            wanted = {retention.FILE_RETENTION: duration, MAINTAINED: duration}
        else:
            wanted = {MAINTAINED: "custom"}
        if (
            present.get(CHECKPOINT_INTERVAL) == _FORMER_CHECKPOINT_INTERVAL
            and MAINTAINED not in present
        ):
            wanted[CHECKPOINT_INTERVAL] = str(CHECKPOINT_COMMITS)
        if wanted.items() <= present.items():
            return table
        return lake.set_properties(name, table, wanted)


def _own_retention(table: Snapshot) -> float | None:
    """Return the retention in the table's properties, unless an ingest has set it."""
    properties = table.metadata().configuration
    if properties.get(retention.FILE_RETENTION) == properties.get(MAINTAINED):
        return None
    return retention.property_seconds(table, retention.FILE_RETENTION)
