"""The maintenance that an ingest does between its batches, in steps of a few seconds.

The tables that are due wait in a queue. A step visits them in order, until it has used up its time
or planned enough work. A visit deletes expired files, stores the ingest's settings and removes
superseded checkpoints. It then plans the removal of old rows and the merging of small files. One
Spark job does that work for all visited tables, and the driver commits each. A table that had work
returns to the end of the queue. In an object store, many tables are visited or committed at once.

A table joins the queue after the ingest has committed to it. A visit works on the version that the
ingest knows, and looks for a newer one only every `IDLE_VISIT_S`. A batch therefore causes no
request for an idle table.

Failed maintenance does not stop the ingest. After a conflict with another writer, the next call
continues. After an error of the table or its storage, that table is left alone for `RETRY_S`.
"""

import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from threading import Event
from typing import TYPE_CHECKING, NamedTuple

from deltalake.exceptions import CommitFailedError

from orderwire.base.tabular.locations import S3Path, files_under, put
from orderwire.pipeline.errors import WriterConflictError
from orderwire.pipeline.maintenance import compaction, jobs, operations, repair, settings
from orderwire.pipeline.maintenance.settings import Maintenance
from orderwire.pipeline.storage import retention
from orderwire.pipeline.storage.commits import CHECKPOINT_INTERVAL
from orderwire.pipeline.storage.concurrency import TABLES_AT_ONCE, concurrently
from orderwire.pipeline.storage.lake import CHECKPOINT_COMMITS, Lake
from orderwire.pipeline.storage.objects import delete_files
from orderwire.pipeline.storage.retention import MAINTAINED, WEEK_S
from orderwire.pipeline.storage.snapshot import Snapshot

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

    from orderwire.pipeline.maintenance.expiry import Expiry

_LOG = logging.getLogger(__name__)
VACUUMS_PER_RETENTION = 4
VACUUM_INTERVAL_MIN_S = 1.0
VACUUM_INTERVAL_MAX_S = 6 * 3_600.0
VACUUMED = "_vacuumed"
"""A folder in the table's with one empty file, whose time is that of the last vacuum."""
LONG_LOG_VERSIONS = 1_000
"""From this version on, a table has that folder, so that a restart need not repeat a vacuum."""
RETRY_S = 60.0
IDLE_VISIT_S = 600.0
"""The longest time for which maintenance does not look for other programs' commits."""
VISITS_S = 1.5
"""After this time, a step visits no further table."""
STEP_BUDGET = 0.5
"""The cost per core at which a step takes no further task. Its last task may cost 1 more."""
STEP_COMMITS_MAX = 25
BUSY_SHARE = 0.2
"""The time that maintenance may take from an ingest that is always busy, per second of batches."""
_FORMER_CHECKPOINT_INTERVAL = "10"
"""Of the tables that releases up to 0.4.0 created."""


@dataclass(eq=False)
class _Schedule:
    """When a table's next work is due. Times are monotonic."""

    lake: Lake
    name: str
    visit_at: float = -math.inf
    """When the table joins the queue, even without a commit."""
    version: int | None = None
    """The version at the last visit."""
    conflict: Exception | None = None
    """Set if another writer got in the way since the table's last visit began."""
    vacuum_at: float = -math.inf
    """When expired files are next deleted. A change of the settings makes that due at once."""
    retry_at: float = -math.inf
    """After a failure, no work is done on the table before this time."""
    checkpoints: int = 0
    """The table's version at the last removal of checkpoints, divided by their interval."""
    is_stored: bool = False
    """Whether the table has this ingest's settings. Two ingests must not overwrite them in turn."""


class _Planned(NamedTuple):
    work: jobs.MaintenanceWork[None]
    expiry: "Expiry | None" = None
    """Set if the work removes old rows."""


class UpkeepPace:
    """Decides whether maintenance may take further steps before the ingest continues.

    It gets the time until the next poll. An ingest that is always busy has no such time, so
    maintenance then gets a share of what the batches take. A single long batch earns no share.
    """

    def __init__(self) -> None:
        self._next_poll_at = -math.inf
        self._busy_since = time.monotonic()
        """When the current poll began, or the last pause ended. Times are monotonic."""
        self._previous_busy_s = 0.0
        """The length of the work before the last pause."""

    def start_poll(self, interval_s: float) -> None:
        """Note the beginning of a poll, and the time until the next."""
        self._busy_since = time.monotonic()
        self._next_poll_at = self._busy_since + interval_s

    @contextmanager
    def pause(self, stop: Event, *, is_behind: bool) -> Iterator[Callable[[], bool]]:
        """Yield the `has_time` for `Upkeep.run`."""
        now = time.monotonic()
        busy_s = now - self._busy_since
        until = now + BUSY_SHARE * min(busy_s, self._previous_busy_s)
        if not is_behind:
            until = max(until, self._next_poll_at)
        yield lambda: time.monotonic() < until and not stop.is_set()
        self._previous_busy_s = busy_s
        self._busy_since = time.monotonic()


class Upkeep:
    """Maintains the tables of one ingest. Without a session, its tasks run in this process."""

    def __init__(
        self, given: Maintenance | None = None, spark: "SparkSession | None" = None
    ) -> None:
        self._settings = given or Maintenance()
        self._spark = spark
        self._schedules: dict[tuple[str, str], _Schedule] = {}
        """By the lake's root and the table's name."""
        self._queue: dict[_Schedule, None] = {}
        """An ordered set of the tables that are due."""
        self._vacuum_interval_min_s = VACUUM_INTERVAL_MIN_S

    def run(
        self,
        tables: Iterable[tuple[Lake, str]],
        expiries: Sequence["Expiry"] = (),
        *,
        has_commits: bool = True,
        has_time: Callable[[], bool] = lambda: False,
    ) -> None:
        """Do one step of the work that is due, and further ones while `has_time` returns True.

        Without `has_commits` since the last call, only the tables whose time has come are visited.
        """
        if not self._settings.enabled:
            return
        now = time.monotonic()
        for lake, name in tables:
            if (key := (str(lake.root), name)) not in self._schedules:
                lake.declare(name)
                self._schedules[key] = _Schedule(lake, name)
            schedule = self._schedules[key]
            has_changed = has_commits and lake.known_version(name) != schedule.version
            if has_changed or now >= schedule.visit_at or _expiry_due(expiries, name):
                self._queue[schedule] = None
        while self._queue:
            self._step(expiries)
            if not has_time():
                return

    def finish(
        self,
        tables: Sequence[tuple[Lake, str]],
        expiries: Sequence["Expiry"],
        has_time: Callable[[], bool],
    ) -> None:
        """Do all the work before a run ends. Raises PipelineError if old rows cannot be removed."""
        self._vacuum_interval_min_s = 0  # without a retention, this run deletes what it replaces
        left = list(tables)
        for attempt in range(1, operations.ATTEMPTS_MAX + 1):
            self.run(left, expiries, has_time=has_time)
            left = []
            for each in self._schedules.values():
                if each.conflict is None or not has_time():
                    continue
                expiry = _expiry_due(expiries, each.name)
                if expiry and attempt == operations.ATTEMPTS_MAX:
                    expiry.fail(each.name, each.conflict)
                # A step never waits for a lock, because it holds those of other tables.
                with operations.exclusively(each.lake, each.name):
                    left.append((each.lake, each.name))

    def _step(self, expiries: Sequence["Expiry"]) -> None:
        deadline = time.monotonic() + VISITS_S
        budget = STEP_BUDGET * jobs.cores(self._spark)
        planned: dict[_Schedule, list[_Planned]] = {}
        is_full = False
        for group in _groups(list(self._queue)):
            tables = concurrently(group[0].lake.root, self._begin_visit, group)
            for schedule, table in zip(group, tables, strict=True):
                if is_full:
                    self._queue[schedule] = None
                elif own := self._plan(
                    schedule, table, _expiry_due(expiries, schedule.name), budget
                ):
                    planned[schedule] = own
                    budget -= sum(each.work.cost for each in own)
                    is_full = budget <= 0 or sum(map(len, planned.values())) >= STEP_COMMITS_MAX
            if is_full or time.monotonic() >= deadline:
                break
        if planned:
            self._execute(planned)

    def _begin_visit(self, schedule: _Schedule) -> Snapshot | None:
        """Clean a table up, and return it unless it is missing or has failed."""
        lake = schedule.lake
        name = schedule.name
        now = time.monotonic()
        del self._queue[schedule]
        schedule.conflict = None
        is_due = now >= schedule.visit_at
        if is_due:
            schedule.visit_at = schedule.retry_at if now < schedule.retry_at else now + IDLE_VISIT_S
        table = None
        if now >= schedule.retry_at:
            with _guarded(schedule), lake.pinned(known=[] if is_due else [name]):
                table = self._clean_up(lake, name, schedule)
        schedule.version = lake.known_version(name)
        return table

    def _plan(
        self, schedule: _Schedule, table: Snapshot | None, expiry: "Expiry | None", budget: float
    ) -> list[_Planned]:
        lake = schedule.lake
        planned = []
        expiring: frozenset[str] = frozenset()
        if expiry is not None:
            with _guarded(schedule, expiry), lake.pinned(known=[schedule.name]):
                if removal := expiry.plan(lake, schedule.name, budget):
                    planned.append(_Planned(removal, expiry))
                    expiring = removal.files
                    budget -= removal.cost
        if table is not None:
            with _guarded(schedule):
                planned += self._merges(schedule, table, expiring, budget)
        return planned

    def _execute(self, planned: Mapping[_Schedule, Sequence[_Planned]]) -> None:
        """Lock the tables, run the tasks of those that are free as one job, and commit."""
        place = next(iter(planned)).lake.root
        locks = {schedule: ExitStack() for schedule in planned}
        locked: list[_Schedule] = []

        def lock(schedule: _Schedule) -> None:
            with _guarded(schedule, planned[schedule][0].expiry):
                exclusive = operations.exclusively(schedule.lake, schedule.name, wait_seconds=0)
                locks[schedule].enter_context(exclusive)
                locked.append(schedule)

        def finish(schedule: _Schedule) -> None:
            with locks[schedule], schedule.lake.pinned(known=[schedule.name]):
                for work, expiry in planned[schedule]:
                    with _guarded(schedule, expiry):
                        work.finish()
                        self._queue[schedule] = None

        with ExitStack() as held:
            for each in locks.values():
                held.enter_context(each)
            concurrently(place, lock, planned)
            jobs.run(self._spark, [each.work for schedule in locked for each in planned[schedule]])
            concurrently(place, finish, locked)

    def _merges(
        self, schedule: _Schedule, table: Snapshot, expiring: frozenset[str], budget: float
    ) -> list[_Planned]:
        chosen = settings.in_effect(self._settings, table)
        target_bytes = chosen.target_mib << 20 if chosen.target_mib else None
        by_day = chosen.keep_days is not None
        due = compaction.plan_step(table, target_bytes, by_day=by_day, budget=budget)
        groups = list(filter(expiring.isdisjoint, due))
        if not groups:
            return []
        is_step = target_bytes is None  # with a small target, any file may stay
        work = compaction.merging(schedule.lake, schedule.name, table, groups, is_step=is_step)
        return [_Planned(work)]

    def _clean_up(self, lake: Lake, name: str, schedule: _Schedule) -> Snapshot | None:
        """Do the work that needs no task, and return the table if it exists."""
        if (table := lake.snapshot(name)) is None:
            return None
        chosen = settings.in_effect(self._settings, table)
        # Deleting comes first, because a full disk fails everything else.
        if time.monotonic() >= schedule.vacuum_at:
            self._vacuum(table, chosen, schedule)
        wanted = settings.remembering(chosen)
        is_lost = not wanted.keys() <= table.metadata().configuration.keys()  # by a restore
        if is_lost or not schedule.is_stored:
            wanted |= settings.delta_properties(self._settings, table)
            if (configured := _configured(lake, name, table, wanted)) is not table:
                table = configured
                schedule.vacuum_at = -math.inf
            schedule.is_stored = True
            if self._settings.retain_hours is not None:
                operations.respected(name, table, self._settings.retain_hours)
        if (checkpoints := table.version() // CHECKPOINT_COMMITS) != schedule.checkpoints:
            with operations.exclusively(lake, name, wait_seconds=0):
                delete_files(retention.superseded_checkpoints(table))
                table = _configured(lake, name, table, _taking_over(table))
            schedule.checkpoints = checkpoints
        if repair.is_due(table):
            with operations.exclusively(lake, name, wait_seconds=0):
                table = repair.step(lake, name, table)
            if repair.is_due(table):
                self._queue[schedule] = None
        schedule.visit_at = min(schedule.visit_at, schedule.vacuum_at)
        return table

    def _vacuum(self, table: Snapshot, chosen: Maintenance, schedule: _Schedule) -> None:
        kept = retention.retention_of(table, chosen.retain_hours)
        interval = max(self._vacuum_interval_min_s, kept.seconds / VACUUMS_PER_RETENTION)
        interval = min(interval, VACUUM_INTERVAL_MAX_S)
        age_s = time.time() - (table.metadata().created_time or 0) / 1_000
        if isinstance(table.root, S3Path) and 0 <= age_s < min(kept.seconds, WEEK_S):
            schedule.vacuum_at = time.monotonic() + interval  # nothing can have expired
            return
        has_long_log = table.version() >= LONG_LOG_VERSIONS
        is_start = not schedule.is_stored
        if has_long_log and is_start and 0 <= (age_s := _vacuum_age_s(table)) < interval:
            schedule.vacuum_at = time.monotonic() + interval - age_s
            schedule.checkpoints = table.version() // CHECKPOINT_COMMITS
            return
        kept = kept._replace(uncommitted_seconds=max(kept.seconds, WEEK_S))
        with operations.exclusively(schedule.lake, schedule.name, wait_seconds=0):
            schedule.vacuum_at = time.monotonic() + interval
            operations.remove_expired(schedule.lake, schedule.name, kept)
            if has_long_log:
                put(table.root / VACUUMED / "last", b"", sync=False)


def _groups(schedules: Sequence[_Schedule]) -> Iterator[list[_Schedule]]:
    """Yield the tables to visit at once. The vacuum of a long log needs the processor itself."""
    group: list[_Schedule] = []
    for each in schedules:
        group.append(each)
        has_long_log = (each.lake.known_version(each.name) or 0) >= LONG_LOG_VERSIONS
        is_slow = has_long_log and each.is_stored and time.monotonic() >= each.vacuum_at
        if is_slow or len(group) == TABLES_AT_ONCE or not isinstance(each.lake.root, S3Path):
            yield group
            group = []
    if group:
        yield group


def _vacuum_age_s(table: Snapshot) -> float:
    markers = files_under(table.root / VACUUMED).values()
    return min((time.time() - each.modified for each in markers), default=math.inf)


def _expiry_due(expiries: Sequence["Expiry"], name: str) -> "Expiry | None":
    return next((each for each in expiries if name in each.due), None)


@contextmanager
def _guarded(schedule: _Schedule, expiry: "Expiry | None" = None) -> Iterator[None]:
    """Schedule a retry if the block fails. Expiry and the other work do not delay each other."""
    try:
        yield
    except (CommitFailedError, WriterConflictError) as error:
        _LOG.debug("another process is changing table %s: %s", schedule.name, error)
        schedule.conflict = error
        schedule.visit_at = -math.inf
    except jobs.TABLE_ERRORS as error:
        if expiry is not None:
            expiry.fail(schedule.name, error)
        else:
            _LOG.warning("cannot maintain table %s, retrying later: %s", schedule.name, error)
            schedule.retry_at = schedule.visit_at = time.monotonic() + RETRY_S


def _taking_over(table: Snapshot) -> dict[str, str]:
    """Return the properties that leave the log's clean-up to maintenance, not to each commit."""
    present = table.metadata().configuration
    if MAINTAINED in present:
        return {}
    wanted = {MAINTAINED: "custom"}
    if present.get(CHECKPOINT_INTERVAL) == _FORMER_CHECKPOINT_INTERVAL:
        wanted[CHECKPOINT_INTERVAL] = str(CHECKPOINT_COMMITS)
    return wanted


def _configured(lake: Lake, name: str, table: Snapshot, wanted: dict[str, str]) -> Snapshot:
    """Commit these properties, unless the table has them."""
    if wanted.items() <= table.metadata().configuration.items():
        return table
    return lake.set_properties(name, table, _taking_over(table) | wanted)
