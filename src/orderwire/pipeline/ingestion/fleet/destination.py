"""Commits one batch of records to the many tables of a fleet.

Delta has no transaction across tables, so a table without rows holds the fleet's position. Its
commit names the batch's records, staged by table. Each table then commits its part, also after a
crash or a takeover, and whatever the brokers have deleted by then.

A batch takes one Spark job to stage its records, and one to decode them. New names, unknown schemas
and changed types add jobs, which all tables share as well.
"""

import logging
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from math import ceil
from pathlib import Path

import pyarrow as pa
from pyspark.sql import SparkSession

from orderwire.persistence.enrolled import owner_of
from orderwire.persistence.schemas import Awaited
from orderwire.pipeline.decoding import assembly
from orderwire.pipeline.errors import DataLossError, LakeError, OptionError
from orderwire.pipeline.ingestion.bags.ingest import ROUND_BYTES_PER_CORE, TASK_BYTES_MAX
from orderwire.pipeline.ingestion.fleet.routes import Routes
from orderwire.pipeline.ingestion.fleet.stable_types import StableLanding
from orderwire.pipeline.ingestion.fleet.table import Change, FleetTable, commit_together
from orderwire.pipeline.ingestion.fleet.tasks import REFUSED, Divide, Divided, Group, Staged
from orderwire.pipeline.ingestion.loop import BATCH_ROWS_PER_CORE, Destination
from orderwire.pipeline.ingestion.options import IngestOptions
from orderwire.pipeline.ingestion.planner import Batch, Planner
from orderwire.pipeline.ingestion.resume import Resume
from orderwire.pipeline.ingestion.selection import Selection
from orderwire.pipeline.ingestion.shares import make_folder
from orderwire.pipeline.ingestion.typed import dead_letters
from orderwire.pipeline.ingestion.typed.dead_letters import SUFFIX
from orderwire.pipeline.ingestion.typed.inputs import Input, letters_of
from orderwire.pipeline.journal import fleet_migration
from orderwire.pipeline.journal.fleet_layout import POSITION, STAGED, home_of
from orderwire.pipeline.journal.records import FleetBatch, Records, SharedRecords
from orderwire.pipeline.journal.state import named
from orderwire.pipeline.log import offsets, shares
from orderwire.pipeline.log.offsets import Offsets
from orderwire.pipeline.maintenance.upkeep import Upkeep
from orderwire.pipeline.spark.jobs import described, map_tasks
from orderwire.pipeline.storage.lake import CHECKPOINT_COMMITS, Lake
from orderwire.pipeline.storage.lake_files import sync_files
from orderwire.pipeline.storage.staged_files import Extent, StagedSizes, find_extents
from orderwire.trace.locations import Location, remove_folder

_LOG = logging.getLogger(__name__)
FIRST_ROWS = 500
"""Size of the first batch, whose records may be images. Later ones follow the records' size."""
_NO_ROWS = pa.schema([("batch", pa.int64())])


@dataclass
class Fleet(Destination):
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
        self._home = home_of(self.lake)
        self._rows_max = FIRST_ROWS
        self._upkeep = Upkeep()
        self._tables: dict[str, FleetTable] = {}

    @property
    def title(self) -> str:
        """See `Destination.title`."""
        return f"a table per {self.options.table_per}"

    def lock(self, selection: Selection, held: ExitStack) -> tuple[Lake, str]:
        """See `Destination.lock`."""
        held.enter_context(self.lake.lock("fleet", "ingest of a fleet"))
        return self._home, POSITION

    def open(self, planner: Planner) -> None:
        """Check that the tables are as they were left, and give them the last batch."""
        self.planner = planner
        self._tables = {}
        last = planner.journal.last
        creators = dict(last.fleet.creators) if last and last.fleet else {}
        self._routes = Routes(self.lake, self.schemas, self._tables, self._open_table, creators)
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
        """Retry the dead letters of the first topics, if that was requested."""
        if not self.retry:
            return
        if REFUSED in self._tables:
            self._retry_refused(plans)
        tables = (table for name, table in self._tables.items() if name != REFUSED)
        retries = {table: table.retry(plans, self.planner.shared) for table in tables}
        self._commit_tables({table: each for table, each in retries.items() if each.retried})
        self.retry = False

    def retry_defined(self) -> None:
        """See `Destination.retry_defined`."""
        planner = self.planner
        tables = {name: table for name, table in self._tables.items() if name != REFUSED}
        awaited = set[Awaited]()
        for name, table in tables.items():
            awaited |= table.late.awaited(planner.totals.rows[name + SUFFIX])
        if not (arrived := self.schemas.arrived(awaited)):
            return
        keeps_types = any(map(owner_of, planner.journal.topics))
        changes = {}
        for table in tables.values():
            if topics := table.late.take_topics(arrived, planner.states):
                changes[table] = table.retry(topics, planner.shared)._replace(
                    keeps_types=keeps_types
                )
        self._commit_tables({table: each for table, each in changes.items() if each.retried})

    def admit(self, starts: Offsets, ends: Offsets) -> Offsets:
        """See `Destination.admit`."""
        return offsets.admit(starts, ends, self.options.source.rows_max or self._rows_max)

    def tables(self) -> list[tuple[Lake, str]]:
        """See `Destination.tables`."""
        return [(self.lake, name + suffix) for name in self._tables for suffix in ("", SUFFIX)]

    def land(self, batch: Batch, done: Collection[str] = ()) -> None:
        """Commit a batch. The tables that are `done` have its records already."""
        number = self.planner.journal.claim()
        staged = {t: files for t, files in self._stage(batch, number).items() if t not in done}
        self._commit(batch, number, staged)

    def _retry_refused(self, topics: Collection[str]) -> None:
        """Stage these topics' refused records again, as a batch without new offsets."""
        if files := dead_letters.files_by_topic(self.lake, REFUSED, topics):
            batch = self.planner.plan({})
            number = self.planner.journal.claim()
            parts = [Input(each, self.planner.shared) for each in letters_of(files)]
            staged = self._divide(batch, number, parts)
            self._commit(batch, number, {**staged, REFUSED: staged.get(REFUSED, {})}, tuple(files))

    def _commit(
        self, batch: Batch, number: int, staged: StagedSizes, retried: tuple[str, ...] = ()
    ) -> None:
        if REFUSED in staged and REFUSED not in self._tables:
            self._open_table(REFUSED)
        if self.planner.journal.last is None:
            fleet_migration.retire(self._home.root, self.options.table_per)
        held = {name: at for name, table in self._tables.items() if (at := table.held) is not None}
        creators = {t: by for t, by in self._routes.creators.items() if t in held or t in staged}
        fleet = FleetBatch(self.options.table_per, held, staged, creators, retried)
        append = partial(self._home.append_files, POSITION, _NO_ROWS, lambda _: ())
        version = self.planner.commit(batch, number, append, fleet=fleet).version
        self._distribute(number, fleet)
        # Also without --follow, as it is not the user's table.
        if version % CHECKPOINT_COMMITS == 0:
            self._upkeep.run([(self._home, POSITION)])

    def _staging(self, number: int) -> Location:
        return self._home.root / STAGED / str(number)

    def _stage(self, batch: Batch, number: int) -> StagedSizes:
        if not batch.ranges:
            return {}
        cores = self.spark.sparkContext.defaultParallelism
        client = tuple(self.options.source.native_settings().items())
        task_rows_min = 1 + min(shares.TASK_ROWS_MIN, self._rows_max // 8) // cores
        parts = shares.divide(client, batch.ranges, batch.record_bytes, cores, task_rows_min)
        parts = self.planner.without_known(parts)
        shared = self.planner.shared
        kept = self.planner.record_filter
        tables = self._divide(batch, number, [Input(each, shared, kept=kept) for each in parts])
        size = sum(sum(files.values()) for files in tables.values())
        fitting = 1 + batch.size * ROUND_BYTES_PER_CORE // (size + 1)
        self._rows_max = cores * min(BATCH_ROWS_PER_CORE, fitting)
        return tables

    def _divide(self, batch: Batch, number: int, parts: Sequence[Input]) -> StagedSizes:
        """Store the records durably. Those with new names are divided in a second pass."""
        folder = self._staging(number)
        make_folder(folder)
        task = Divide(folder, self.options.table_per == "type", self._routes.known)
        with described(self.spark, f"batch {number}"):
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

    def _divide_unrouted(self, task: Divide, reports: Sequence[Divided]) -> list[Divided]:
        """Take the records without a table out of the reports, and find tables for them."""
        wanted: dict[str, set[Group]] = defaultdict(set)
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
        folder = self._staging(number)
        keeps_types = any(map(owner_of, self.planner.journal.topics))
        left = {n: files for n, files in fleet.staged.items() if self._tables[n].lacks(number)}
        try:
            extents = find_extents(folder, left)
        except FileNotFoundError:
            for name in left:  # another writer may have finished the batch
                self._tables[name].journal.check_fence()
            raise
        part_bytes = self._part_bytes(sum(sum(files.values()) for files in left.values()))
        changes = {}
        for name in sorted(left):
            retried = fleet.retried if name == REFUSED else ()
            parts = _parts(extents[name], part_bytes)
            changes[self._tables[name]] = Change(parts, number, retried, keeps_types)
        with described(self.spark, f"batch {number}"):
            self._commit_tables(changes)
        remove_folder(folder)

    def _part_bytes(self, total_bytes: int) -> int:
        """Return the largest size of a part that one task decodes.

        Each part becomes a file, so a table is split only if it exceeds one core's share.
        """
        return max(TASK_BYTES_MAX, 1 + total_bytes // self.spark.sparkContext.defaultParallelism)

    def _commit_tables(self, changes: Mapping[FleetTable, Change]) -> None:
        if changes:
            shared = SharedRecords(self.lake)
            commit_together(self.spark, shared, changes)
            shared.remove_superseded({table.journal.newest for table in self._tables.values()})

    def _remove_abandoned(self) -> None:
        """Remove the staged records of the batches that can no longer be committed."""
        journal = self.planner.journal
        for folder in (self._home.root / STAGED).glob("[0-9]*"):
            if journal.revoke(int(folder.name)):
                remove_folder(folder)

    def _check_per(self, per: str) -> None:
        if per != self.options.table_per:
            raise OptionError(
                f"the lake {self.lake.root} has a table per {per}, not per "
                f"{self.options.table_per}; use another lake"
            )

    def _open_table(self, name: str) -> FleetTable:
        planner = self.planner
        landing = StableLanding(self.spark, self.lake, name, self.schemas.for_table())
        self._tables[name] = FleetTable(
            landing,
            self.declared,
            planner.recovery,
            planner.totals,
            trim_headers=self.options.trim_headers,
        )
        return self._tables[name]

    def _is_ours(self, name: str) -> bool:
        if name.endswith(SUFFIX):
            return False
        try:
            last = next(Records(self.lake, name).committed(), None)
            is_migrated = self.lake.recorded(name, fleet_migration.APPLICATION) is not None
        except LakeError:  # another program's table, which no ingest can open
            return False
        return is_migrated or (last is not None and last.fleet_batch is not None)

    def _open_tables(self, finished: Mapping[str, int], pending: Mapping[str, int]) -> None:
        """Raise LakeError if a table lacks its finished batch, or has an unknown one."""
        others = set(self.lake.tables()) - {*finished, *pending}
        for name in sorted({*finished, *pending, *filter(self._is_ours, others)}):
            table = self._open_table(name)
            expected = finished.get(name)
            held = table.held
            if held != expected and (held is None or held != pending.get(name)):
                self.planner.journal.check_fence()
                if held is not None and (expected is None or held > expected):
                    raise LakeError(
                        f"table {name} is newer than {self._home.root}, so rows would be repeated; "
                        "restore both from one backup, or use another lake"
                    )
                if not self.planner.recovery.accept_deleted_rows:
                    raise LakeError(
                        f"table {name} was deleted or restored, and lacks rows that were ingested; "
                        "pass --accept-deleted-rows to continue without them, or use another lake"
                    )
                self.planner.must_commit = self.planner.ledger.has_lost_tables = True
        self._commit_tables({each: Change() for each in self._tables.values() if each.was_changed})

    def _migrate(self, ledger: fleet_migration.Ledger) -> None:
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


def _parts(extents: Sequence[Extent], part_bytes: int) -> list[Staged]:
    """Divide a table's extents into consecutive parts of similar size, up to about `part_bytes`."""
    total = sum(each.size_bytes for each in extents)
    count = ceil(total / part_bytes)
    parts: dict[int, list[Extent]] = defaultdict(list)
    before = 0
    for extent in extents:
        middle = before + extent.size_bytes // 2
        parts[middle * count // total].append(extent)
        before += extent.size_bytes
    return [Staged(tuple(own)) for own in parts.values()]
