"""Commits one batch of records to the many tables of a fleet.

Delta has no transaction across tables, so a table without rows holds the fleet's position. Its
commit names the batch's records, staged by table. Each table then commits its part, also after a
crash or a takeover, and whatever the brokers have deleted by then. A table that misses its part
gets it from the log later (`members`, `refill`).

A batch takes one Spark job to stage its records, and one to decode them. New names, unknown schemas
and changed types add jobs, which all tables share as well.
"""

import logging
import uuid
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import compress
from math import ceil
from pathlib import Path

import pyarrow as pa
from pyspark.sql import SparkSession

from orderwire.base.tabular.locations import Location, remove_folder
from orderwire.pipeline.decoding import assembly
from orderwire.pipeline.errors import DataLossError, LakeError, OptionError
from orderwire.pipeline.ingestion.bags.ingest import ROUND_BYTES_PER_CORE, TASK_BYTES_MAX
from orderwire.pipeline.ingestion.fleet.members import FleetTables
from orderwire.pipeline.ingestion.fleet.refill import Refill
from orderwire.pipeline.ingestion.fleet.routes import Routes
from orderwire.pipeline.ingestion.fleet.stable_types import StableLanding
from orderwire.pipeline.ingestion.fleet.table import FleetChange, FleetTable
from orderwire.pipeline.ingestion.fleet.tasks import (
    REFUSED,
    Divide,
    DividedRecords,
    StagedRecords,
    TableKey,
)
from orderwire.pipeline.ingestion.loop import BATCH_ROWS_PER_CORE, Destination
from orderwire.pipeline.ingestion.options import IngestOptions
from orderwire.pipeline.ingestion.planner import IngestBatch, Planner
from orderwire.pipeline.ingestion.resume import Resume
from orderwire.pipeline.ingestion.selection import TopicSelection
from orderwire.pipeline.ingestion.shares import make_folder
from orderwire.pipeline.ingestion.typed import dead_letters
from orderwire.pipeline.ingestion.typed.dead_letters import SUFFIX
from orderwire.pipeline.ingestion.typed.inputs import TaskInput, letters_of
from orderwire.pipeline.ingestion.typed.landing import check_table_name
from orderwire.pipeline.journal import fleet_migration
from orderwire.pipeline.journal.fleet_layout import POSITION, STAGED, home_of
from orderwire.pipeline.journal.records import CommitRecords, FleetBatch
from orderwire.pipeline.journal.state import named
from orderwire.pipeline.log import offsets, shares
from orderwire.pipeline.log.exclusion import RecordFilter
from orderwire.pipeline.log.offsets import Offsets
from orderwire.pipeline.maintenance.upkeep import Upkeep
from orderwire.pipeline.spark.jobs import described, map_tasks
from orderwire.pipeline.storage.concurrency import concurrently
from orderwire.pipeline.storage.lake import CHECKPOINT_COMMITS, Lake
from orderwire.pipeline.storage.lake_files import sync_files
from orderwire.pipeline.storage.staged_files import Extent, StagedSizes, find_extents
from orderwire.records.enrolled import owner_of
from orderwire.records.schema_topic import Awaited

_LOG = logging.getLogger(__name__)
FIRST_ROWS = 500
"""Size of the first batch, whose records may be images. Later ones follow the records' size."""
REFILL_ROWS_PER_CORE = 250_000
"""The other tables wait while this many records are read again."""
_REFILL = "refill-"
"""Begins the name of a staging folder that no commit names."""
_NO_ROWS = pa.schema([("batch", pa.int64())])


@dataclass
class FleetDestination(Destination):
    """The destination of `ingest_fleet`: a typed table per topic or type."""

    spark: SparkSession
    lake: Lake
    options: IngestOptions
    planner: Planner = field(init=False)

    def __post_init__(self) -> None:
        options = self.options
        self.schemas = assembly.schema_sources(options.payload, options.source.native_settings())
        self.declared = assembly.declarations(options.payload)
        self.retry = options.retry_dead_letters
        """Whether the requested retry of dead letters is still to be done."""
        self._home = home_of(self.lake)
        """The lake that holds the fleet's position and its staged records."""
        self._rows_max = FIRST_ROWS
        """The size of the next batch, according to the size of the last one's records."""
        self._upkeep = Upkeep()

    @property
    def title(self) -> str:
        """See `Destination.title`."""
        return f"a table per {self.options.table_per}"

    def lock(self, selection: TopicSelection, held: ExitStack) -> tuple[Lake, str]:
        """See `Destination.lock`."""
        held.enter_context(self.lake.lock("fleet", "ingest of a fleet"))
        return self._home, POSITION

    def open(self, planner: Planner) -> None:
        """Check that the tables are as they were left, and give them the last batch."""
        self.planner = planner
        self._tables = FleetTables(self.spark, self.lake, planner, self._make_table)
        self._refill = Refill(self.spark, planner, self._tables)
        last = planner.journal.last
        creators = dict(last.fleet.creators) if last and last.fleet else {}
        self._routes = Routes(self.lake, self.schemas, self._tables, self._tables.add, creators)
        if last and last.fleet:
            self._check_per(last.fleet.per)
            is_staged = self._staging(last.batch).exists()
            pending = dict.fromkeys(last.fleet.staged, last.batch)
            self._open_tables(last.fleet.tables | ({} if is_staged else pending), pending)
            if is_staged:
                self._distribute(last.batch, last.fleet)
        elif ledger := fleet_migration.read_ledger(self._home.root):
            self._check_per(ledger.per)
            self._migrate(ledger)
        else:
            self._open_tables({}, {})
        self._routes.add_existing()
        self._remove_abandoned()

    def add_topics(self, plans: Mapping[str, Resume]) -> None:
        """Retry the dead letters of the first topics, if that was requested.

        A topic that was ingested before may have the batches that a suspended table lacks.
        """
        if not self.planner.journal.topics.keys().isdisjoint(plans):
            self._tables.retry_refills()
        if not self.retry:
            return
        while self.catch_up():  # or the retry would store records that a table is yet to get
            pass
        if REFUSED in self._tables.current:
            self._retry_refused(plans)
        tables = {name: table for name, table in self._tables.current.items() if name != REFUSED}
        retries = {name: table.retry(plans, self.planner.shared) for name, table in tables.items()}
        self._tables.commit({name: each for name, each in retries.items() if each.retried})
        self.retry = False

    def catch_up(self) -> bool:
        """Give the tables that are behind one round of their batches. See `Destination`."""
        planner = self.planner
        self._tables.check()
        cores = self.spark.sparkContext.defaultParallelism
        planned = self._refill.next_round(min(self._rows_max, cores * REFILL_ROWS_PER_CORE))
        if planned is None:
            return False
        if planner.must_commit:  # so that the account has the loss before a table hides it
            self.land(planner.plan({}))
        _LOG.warning(
            "reading %d offsets again, because %d tables lack them, such as %s",
            *(offsets.size(planned.ranges), len(planned.tables), min(planned.tables)),
        )
        folder = self._staging(_REFILL + uuid.uuid4().hex)
        batch = IngestBatch(planned.ranges, planner.states, planner.brokers.record_bytes())
        with described(self.spark, f"batch {max(planned.tables.values())} again"):
            staged = self._stage(batch, folder, self._refill.new_records(planned))
            planner.verify(batch)
            self._commit_staged(
                folder, {n: staged.get(n, {}) for n in planned.tables}, planned.tables
            )
        return True

    def troubles(self) -> Mapping[str, Exception]:
        """See `Destination.troubles`."""
        return self._tables.troubles

    def retry_defined(self) -> None:
        """See `Destination.retry_defined`."""
        planner = self.planner
        tables = {name: table for name, table in self._tables.current.items() if name != REFUSED}
        awaited = set[Awaited]()
        for name, table in tables.items():
            awaited |= table.late.awaited(planner.totals.rows[name + SUFFIX])
        if not (arrived := self.schemas.arrived(awaited)):
            return
        keeps_types = any(map(owner_of, planner.journal.topics))
        changes = {}
        for name, table in tables.items():
            if topics := table.late.take_topics(arrived, planner.states):
                changes[name] = table.retry(topics, planner.shared)._replace(
                    keeps_types=keeps_types
                )
        self._tables.commit({name: each for name, each in changes.items() if each.retried})

    def admit(self, starts: Offsets, ends: Offsets) -> Offsets:
        """See `Destination.admit`."""
        return offsets.admit(starts, ends, self.options.source.rows_max or self._rows_max)

    def tables(self) -> list[tuple[Lake, str]]:
        """See `Destination.tables`."""
        names = self._tables.current
        return [(self.lake, name + suffix) for name in names for suffix in ("", SUFFIX)]

    def land(self, batch: IngestBatch, done: Collection[str] = ()) -> None:
        """Commit a batch. The tables that are `done` have its records already."""
        number = self.planner.journal.claim()
        with described(self.spark, f"batch {number}"):
            staged = self._stage(batch, self._staging(number), self.planner.record_filter)
        self._commit(batch, number, {t: files for t, files in staged.items() if t not in done})

    def _retry_refused(self, topics: Collection[str]) -> None:
        """Stage these topics' refused records again, as a batch without new offsets."""
        if files := dead_letters.files_by_topic(self.lake, REFUSED, topics):
            batch = self.planner.plan({})
            number = self.planner.journal.claim()
            parts = [TaskInput(each, self.planner.shared) for each in letters_of(files)]
            with described(self.spark, f"batch {number}"):
                staged = self._divide(batch, self._staging(number), parts)
            self._commit(batch, number, {**staged, REFUSED: staged.get(REFUSED, {})}, tuple(files))

    def _commit(
        self, batch: IngestBatch, number: int, staged: StagedSizes, retried: tuple[str, ...] = ()
    ) -> None:
        if REFUSED in staged and REFUSED not in self._tables:
            self._tables.add(REFUSED)
        if self.planner.journal.last is None:
            fleet_migration.retire(self._home.root, self.options.table_per)
        due = dict(sorted(self._tables.due.items()))
        creators = {t: by for t, by in self._routes.creators.items() if t in due or t in staged}
        fleet = FleetBatch(self.options.table_per, due, staged, creators, retried)
        append = partial(self._home.append_files, POSITION, _NO_ROWS, lambda _: ())
        version = self.planner.commit(batch, number, append, fleet=fleet).version
        self._distribute(number, fleet)
        # Also without --follow, as it is not the user's table.
        if version % CHECKPOINT_COMMITS == 0:
            self._upkeep.run([(self._home, POSITION)])

    def _staging(self, name: int | str) -> Location:
        return self._home.root / STAGED / str(name)

    def _stage(self, batch: IngestBatch, folder: Location, kept: RecordFilter) -> StagedSizes:
        if not batch.ranges:
            return {}
        cores = self.spark.sparkContext.defaultParallelism
        client = tuple(self.options.source.native_settings().items())
        task_rows_min = 1 + min(shares.TASK_ROWS_MIN, self._rows_max // 8) // cores
        parts = shares.divide(client, batch.ranges, batch.record_bytes, cores, task_rows_min)
        parts = self.planner.without_known(parts)
        shared = self.planner.shared
        tables = self._divide(batch, folder, [TaskInput(each, shared, kept=kept) for each in parts])
        size = sum(sum(files.values()) for files in tables.values())
        fitting = 1 + batch.size * ROUND_BYTES_PER_CORE // (size + 1)
        self._rows_max = cores * min(BATCH_ROWS_PER_CORE, fitting)
        return tables

    def _divide(
        self, batch: IngestBatch, folder: Location, parts: Sequence[TaskInput]
    ) -> StagedSizes:
        """Store the records durably. Those with new names are divided in a second pass."""
        make_folder(folder)
        task = Divide(folder, self.options.table_per == "type", self._routes.known)
        reports = map_tasks(self.spark, task, parts)
        batch.arrivals = [parcel for report in reports for parcel in report.arrivals]
        reports += self._divide_unrouted(task, reports)
        tables: StagedSizes = {}
        for report in reports:
            for name, files in report.files.items():
                tables.setdefault(name, {}).update(files)
        if isinstance(folder, Path):
            names = {name for files in tables.values() for name in files}
            sync_files([folder / name for name in sorted(names)])
        return tables

    def _divide_unrouted(
        self, task: Divide, reports: Sequence[DividedRecords]
    ) -> list[DividedRecords]:
        """Take the records without a table out of the reports, and find tables for them."""
        wanted: dict[str, set[TableKey]] = defaultdict(set)
        files: dict[str, int] = {}
        for report in reports:
            files |= report.files.pop(REFUSED, {})
            for source, groups in report.unrouted.items():
                wanted[source] |= groups
        if not files:
            return []
        in_use = self._routes.add(wanted)
        task = replace(task, routes=self._routes.known, in_use=in_use)
        extents = find_extents(task.folder, {REFUSED: files})[REFUSED]
        parts = _parts(extents, self._part_bytes(sum(files.values())))
        return map_tasks(self.spark, task, parts)

    def _distribute(self, number: int, fleet: FleetBatch) -> None:
        """Give the current tables their records of a committed batch."""
        tables = self._tables
        current = tables.current
        left = {
            name: files
            for name, files in fleet.staged.items()
            if name in current and current[name].held != number
        }
        tables.due |= dict.fromkeys(fleet.staged, number)
        with described(self.spark, f"batch {number}"):
            batches = dict.fromkeys(left, number)
            self._commit_staged(self._staging(number), left, batches, fleet.retried)

    def _commit_staged(
        self,
        folder: Location,
        staged: StagedSizes,
        batches: Mapping[str, int],
        retried: tuple[str, ...] = (),
    ) -> None:
        """Commit each table's records as one of these batches, and remove their folder."""
        keeps_types = any(map(owner_of, self.planner.journal.topics))
        try:
            extents = find_extents(folder, staged)
        except FileNotFoundError:
            for name in staged:  # another writer may have finished the batch
                self._tables.opened[name].journal.check_fence()
            raise
        part_bytes = self._part_bytes(sum(sum(files.values()) for files in staged.values()))
        changes = {}
        for name in sorted(staged):
            parts = _parts(extents[name], part_bytes)
            own_retried = retried if name == REFUSED else ()
            changes[name] = FleetChange(parts, batches[name], own_retried, keeps_types)
        self._tables.commit(changes)
        remove_folder(folder)

    def _part_bytes(self, total_bytes: int) -> int:
        """Return the largest size of a part that one task decodes.

        Each part becomes a file, so a table is split only if it exceeds one core's share.
        """
        return max(TASK_BYTES_MAX, 1 + total_bytes // self.spark.sparkContext.defaultParallelism)

    def _remove_abandoned(self) -> None:
        """Remove the staged records of the batches that can no longer be committed."""
        journal = self.planner.journal
        for folder in (self._home.root / STAGED).glob("*"):
            name = folder.name
            if name.startswith(_REFILL) or (name.isdecimal() and journal.revoke(int(name))):
                remove_folder(folder)

    def _check_per(self, per: str) -> None:
        if per != self.options.table_per:
            raise OptionError(
                f"the lake {self.lake.root} has a table per {per}, not per "
                f"{self.options.table_per}; use another lake"
            )

    def _make_table(self, name: str) -> FleetTable:
        planner = self.planner
        landing = StableLanding(self.spark, self.lake, name, self.schemas.for_table())
        return FleetTable(
            landing,
            self.declared,
            planner.recovery,
            planner.totals,
            trim_headers=self.options.trim_headers,
        )

    def _is_ours(self, name: str) -> bool:
        if name.endswith(SUFFIX):
            return False
        try:
            last = next(CommitRecords(self.lake, name).committed(), None)
            is_migrated = self.lake.recorded(name, fleet_migration.APPLICATION) is not None
        except (LakeError, PermissionError):  # another program's table, which no ingest can open
            return False
        return is_migrated or (last is not None and last.fleet_batch is not None)

    def _open_tables(self, finished: Mapping[str, int], pending: Mapping[str, int]) -> None:
        """Raise LakeError if a table has a batch that is neither finished nor pending."""
        names = {*finished, *pending}
        for name in names:
            check_table_name(self.lake, name)
        others = sorted(set(self.lake.discover()) - names)
        names.update(compress(others, concurrently(self.lake.root, self._is_ours, others)))
        self._tables.due = dict(finished)
        self._tables.open(names, pending)

    def _migrate(self, ledger: fleet_migration.FleetLedger) -> None:
        """Continue from the ledger of 0.4.0, and finish its last batch."""
        planner = self.planner
        lake = self.lake
        done = {}
        ends = ledger.unfinished()
        for name in lake.tables() if ledger.finished < ledger.batch else ():
            if lake.recorded(name, fleet_migration.APPLICATION) == ledger.batch:
                done[name] = ledger.batch
        for name in [name for name in done if name.endswith(SUFFIX)]:
            del done[name]
            if name.removesuffix(SUFFIX) not in done:  # its rows were to follow
                dead_letters.delete(lake, name, f"batch = {ledger.batch}")
        self._open_tables(ledger.tables, done)
        planner.journal.topics |= ledger.states()
        planner.journal.number_after(ledger.batch)
        planner.survey({where.topic for where in ends}, lambda _: None)
        bounds = named(planner.surveyed.bounds)
        left = {}
        for where, end in ends.items():
            if where not in bounds:
                if not planner.recovery.skip_gaps:
                    raise DataLossError(
                        f"{where} was deleted before all tables had its records up to offset "
                        f"{end - 1}. Pass --skip-gaps to continue without them"
                    )
                _LOG.warning("skipped the deleted %s up to offset %d", where, end - 1)
            elif (
                planner.states[where.topic].topic_id == ledger.topic_ids.get(where.topic)
                and planner.position(where).end < end <= bounds[where].high
            ):
                left[where] = end
        self.land(planner.plan(left), done)


def _parts(extents: Sequence[Extent], part_bytes: int) -> list[StagedRecords]:
    """Divide a table's extents into consecutive parts of similar size, up to about `part_bytes`."""
    total = sum(each.size_bytes for each in extents)
    count = ceil(total / part_bytes)
    parts: dict[int, list[Extent]] = defaultdict(list)
    before = 0
    for extent in extents:
        middle = before + extent.size_bytes // 2
        parts[middle * count // total].append(extent)
        before += extent.size_bytes
    return [StagedRecords(tuple(own)) for own in parts.values()]
