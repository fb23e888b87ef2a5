"""`--keep-days` and `lake erase --before`: when old rows are removed, and from which tables."""

import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from deltalake.exceptions import CommitFailedError
from msgspec.structs import replace

from orderwire.base import NS_PER_MS
from orderwire.pipeline.account import horizon
from orderwire.pipeline.account.holdings import Holdings
from orderwire.pipeline.account.horizon import Horizon
from orderwire.pipeline.account.lakes import ingests_of
from orderwire.pipeline.account.ledger import AccountLedger
from orderwire.pipeline.account.readings import ReadingFiles, status_folder
from orderwire.pipeline.account.trimming import AccountTrimming
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.journal.journal import RAW, CommitJournal
from orderwire.pipeline.maintenance import jobs, operations
from orderwire.pipeline.maintenance.clock import MaintenanceClock, host_uptime
from orderwire.pipeline.maintenance.old_rows import (
    SURVEY_SHARE,
    OldRows,
    Step,
    bounds_ms,
    time_columns,
    why_timeless,
)
from orderwire.pipeline.maintenance.tasks import DAY_MS, Cutoff, distinct_times
from orderwire.pipeline.sequences.spans import EARLIEST_MS
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.tables import DEAD_SUFFIX, TABLES

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

_LOG = logging.getLogger(__name__)
INTERVAL_MIN_S = 1.0
INTERVAL_MAX_S = 600.0
"""The pause between two looks at the tables doubles, from the minimum to this maximum."""
ATTEMPTS_MAX = 5
ERASE_BUDGET = 16.0
"""The cost of one commit of `erase_before`. An ingest's maintenance waits for it."""


def _now_ms() -> int:
    return time.time_ns() // NS_PER_MS


def _shown(time_ms: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(max(0, time_ms) / 1_000))


@dataclass
class Expiry:
    """Keeps the tables of one selection to their last days.

    `advance` moves the cutoff and marks the tables as due. `Upkeep` then requests each one's work.
    """

    spark: "SparkSession | None"
    keep_days: float
    selection: str
    follows: bool
    removed: Counter[str]
    """Receives the rows per table."""
    due: set[str] = field(default_factory=set)
    """The tables that may have rows from before the cutoff."""
    _cutoff: Cutoff = field(init=False)
    _has_topic: Callable[[str], bool] | None = None
    _topics: set[str] = field(default_factory=set)
    _examined_ms: int = 0
    """The end of the last jump of the clock that this run has compared with the records."""
    _started_ms: int = field(default_factory=_now_ms)
    _clock: MaintenanceClock | None = None
    _stored: Horizon = field(default_factory=Horizon)
    _tables: dict[str, OldRows | None] = field(default_factory=dict)
    _exact: set[str] = field(default_factory=set)
    """The tables from which this run has once removed every old row."""
    _has_caught_up: bool = False
    _due_at: float = -math.inf
    _interval_s: float = 0.0

    @property
    def _keep_ms(self) -> int:
        return math.ceil(self.keep_days * DAY_MS)

    def advance(
        self,
        ledger: AccountLedger,
        tables: Sequence[tuple[Lake, str]],
        has_topic: Callable[[str], bool],
        *,
        is_behind: bool,
    ) -> None:
        """Move the cutoff, if that is due. See `fail` for errors."""
        if not is_behind and not self._has_caught_up:  # the backlog may have had old rows
            self._has_caught_up = True
            self._due_at = -math.inf
            self._exact.clear()
        if time.monotonic() < self._due_at or (is_behind and not self.follows):
            return
        if (now := _now_ms()) < EARLIEST_MS:
            return
        longest_s = min(
            INTERVAL_MAX_S, self._keep_ms / 1_000 / 8
        )  # well below `MaintenanceClock.step_ms`
        self._interval_s = max(INTERVAL_MIN_S, min(2 * self._interval_s, longest_s))
        self._due_at = time.monotonic() + self._interval_s
        try:
            before_ms = self._advance(ledger, tables, has_topic, now)
        except jobs.TABLE_ERRORS as error:
            self.fail(ledger.journal.table, error)
            return
        self._cutoff = Cutoff(before_ms, now + DAY_MS, needs_both=True)
        self._has_topic = has_topic
        if ledger.journal.table == RAW:
            self._topics.update(ledger.journal.topics)
        self.due = {name for _, name in tables}

    def plan(self, lake: Lake, name: str, budget: float) -> jobs.MaintenanceWork[None] | None:
        """Return the next step for a table that is due, unless it has nothing to remove."""
        version = lake.version(name)
        if version is None or not (old_rows := self._old_rows(lake, name)):
            self.due.discard(name)
            return None
        cutoff = self._cutoff
        slack_ms = self._slack_ms if name in self._exact else 0
        work = old_rows.plan(cutoff, budget, slack_ms, self._has_topic)

        def commit(results: list[Any]) -> None:
            step = work.commit(results)
            self._report(name, step, cutoff, version)
            if step.is_last:
                self.due.discard(name)
                self._exact.add(name)
                old_rows.check_readable(cutoff)

        if not work.files:
            commit([])
            return None
        return jobs.MaintenanceWork(work.tasks, commit, work.files, work.cost)

    def fail(self, name: str, error: Exception) -> None:
        """Log a failure, to retry with the next cutoff. Raises LakeError if there will be none."""
        if not self.follows:
            raise LakeError(f"cannot remove the old rows of table {name}: {error}")
        self.due.discard(name)
        _LOG.warning("cannot remove the old rows of table %s, retrying later: %s", name, error)

    def _advance(
        self,
        ledger: AccountLedger,
        tables: Sequence[tuple[Lake, str]],
        has_topic: Callable[[str], bool],
        now_ms: int,
    ) -> int:
        """Return the cutoff. Now and then store it, and let the account forget what is older."""
        is_shared = not ledger.journal.is_typed
        root = ledger.journal.lake.path(ledger.journal.table)
        scope = self.selection if is_shared else horizon.WHOLE_TABLE
        if self._clock is None:
            self._stored = horizon.load(root, scope)
            clock_ms = self._stored.clock_ms or _last_ingest_ms(tables, self._started_ms)
            self._clock = MaintenanceClock(self._keep_ms, replace(self._stored, clock_ms=clock_ms))
        clock = self._clock
        before_ms = self._read_clock(clock, tables, now_ms)
        is_stale = abs(now_ms - self._stored.clock_ms) >= min(clock.step_ms, DAY_MS) / 4
        has_booted = clock.state.boot_id != self._stored.boot_id
        if is_stale or has_booted or clock.state.jumps != self._stored.jumps:
            forgotten_ms = before_ms - self._slack_ms
            if self._stored.before_ms <= now_ms:  # or else the clock was wrong
                forgotten_ms = max(forgotten_ms, self._stored.before_ms)
            state = replace(clock.state, before_ms=forgotten_ms)
            horizon.store(root, scope, state)
            self._stored = state
            trimming = AccountTrimming(forgotten_ms, has_topic if is_shared else lambda _: True)
            if ledger.trimming:
                trimming.ended |= ledger.trimming.ended
            for folder in status_folder(root).glob(self.selection if is_shared else "*"):
                trimming.ended |= ReadingFiles(folder).remove_archives(forgotten_ms)
            ledger.trimming = trimming
        return before_ms

    def _read_clock(
        self, clock: MaintenanceClock, tables: Sequence[tuple[Lake, str]], now_ms: int
    ) -> int:
        """Return the cutoff. Once the backlog is in the tables, check a jump against its times."""
        uptime = host_uptime()
        before_ms = clock.cutoff_ms(now_ms, uptime)
        if not clock.state.jumps or not self._has_caught_up:
            return before_ms
        start_ms, end_ms = clock.state.jumps[-1]
        if end_ms == self._examined_ms:
            return before_ms
        self._examined_ms = end_ms
        clock.confirm(_record_times(self.spark, tables, start_ms, end_ms, clock.step_ms))
        before_ms = clock.cutoff_ms(now_ms, uptime)
        if any(end == end_ms and end - start > DAY_MS for start, end in clock.state.jumps):
            _LOG.warning(
                "the clock has moved from %s to %s. In case it is wrong, rows since %s expire "
                "only as further days pass; if it is right, `orderwire lake erase --before` "
                "removes them now",
                *map(_shown, (start_ms, end_ms, before_ms)),
            )
        return before_ms

    @property
    def _slack_ms(self) -> int:
        return min(self._keep_ms, DAY_MS)

    def _old_rows(self, lake: Lake, name: str) -> OldRows | None:
        if name not in self._tables:
            if reason := why_timeless(lake, name):
                _LOG.warning("--keep-days removes no rows of table %s, because %s", name, reason)
            self._tables[name] = None if reason else OldRows(lake, name, self._topics)
        return self._tables[name]

    def _report(self, name: str, step: Step, cutoff: Cutoff, version: int) -> None:
        if step.rows:
            self.removed[name] += step.rows
            before = _shown(cutoff.before_ms)
            _LOG.info("removed %d rows from before %s from table %s", step.rows, before, name)
        if step.recent_rows:
            _LOG.warning(
                "%d rows of table %s were already old when they arrived, and --keep-days has "
                "removed them. Unless they were a backlog, correct the clock of their writer. "
                "Version %d of the table has them until a vacuum",
                *(step.recent_rows, name, version),
            )


def _record_times(
    spark: "SparkSession | None",
    tables: Iterable[tuple[Lake, str]],
    start_ms: int,
    end_ms: int,
    step_ms: int,
) -> set[int]:
    """Return times in a period at which records were written.

    The statistics give two per file. Tasks read some of the files in which those two are more than
    a step apart.
    """
    within_ms = range(start_ms, end_ms, max(1, step_ms // 16))
    found: set[int] = set()
    tasks = []
    cost = 0.0
    for lake, name in tables:
        lake.declare(name)
        table = lake.snapshot(name)
        if table is None:
            continue
        times = time_columns(table.columns)
        if not times:
            continue
        for path, file in table.files.items():
            bounds = bounds_ms(file, times[-1].name)
            if bounds is None or bounds[1] <= start_ms or end_ms <= bounds[0]:
                continue
            found.update(bounds)
            if bounds[1] - bounds[0] > step_ms and cost < 1:
                stored = jobs.stored_file(table, path)
                tasks.append(partial(distinct_times, stored, times[-1], within_ms))
                cost += jobs.cost_of(table, [path], SURVEY_SHARE)
    return jobs.complete(spark, jobs.MaintenanceWork(tasks, lambda results: found.union(*results)))


def _last_ingest_ms(tables: Iterable[tuple[Lake, str]], started_ms: int) -> int:
    """Return when an earlier run last wrote a file, or 0."""
    times: list[int] = []
    for lake, name in tables:
        lake.declare(name)
        if table := lake.snapshot(name):
            times += table.files.column("modification_time").values()
    return max((each for each in times if EARLIEST_MS <= each < started_ms), default=0)


def erase_before(
    lake: Lake, tables: Collection[str], before_ms: int, *, dry_run: bool = False
) -> tuple[dict[str, int], dict[str, str]]:
    """Remove the rows from before a time from these tables and their dead letters.

    Returns the rows per table, and why the other tables keep theirs. Raises PipelineError.
    """
    removed = {}
    spared = {}
    cutoff = Cutoff(before_ms)
    for name in lake.tables():
        if name not in tables and name.removesuffix(DEAD_SUFFIX) not in tables:
            continue
        if name not in TABLES and not time_columns(lake.schema(name)):
            spared[name] = "it has neither the column _time nor _timestamp_ms"
        elif reason := why_timeless(lake, name):
            spared[name] = reason
        else:
            OldRows(lake, name).check_readable(cutoff)
            removed[name] = 0
    if RAW in removed and (raw := CommitJournal(lake, RAW)).last is None and raw.earlier_ingests:
        raise LakeError(f"an earlier release wrote table {RAW}; run its ingest once before this")
    for name in removed:
        old_rows = OldRows(lake, name)
        removed[name] = old_rows.count(cutoff) if dry_run else _remove_all(old_rows, cutoff)
    for home, table in () if dry_run else ingests_of(lake):
        members = {member.table for member in Holdings(CommitJournal(home, table)).members}
        if members <= removed.keys():
            earlier = horizon.load(root := home.path(table), horizon.REQUESTED).before_ms
            latest = max(earlier, min(before_ms, _now_ms()))
            horizon.store(root, horizon.REQUESTED, Horizon(before_ms=latest))
    return removed, spared


def _remove_all(old_rows: OldRows, cutoff: Cutoff) -> int:
    rows = conflicts = 0
    while True:
        try:
            with operations.exclusively(old_rows.lake, old_rows.name):
                step = jobs.complete(None, old_rows.plan(cutoff, ERASE_BUDGET))
        except CommitFailedError:  # the ingest has added a column, for example
            conflicts += 1
            if conflicts == ATTEMPTS_MAX:
                raise
            continue
        rows += step.rows
        if step.is_last:
            return rows
