"""The tables of a fleet. Their journals have no topics, only the fleet's last batch in each.

They follow the protocol of `journal` together: all decode their records in the same Spark jobs,
one file takes the commit records of all, and then each table commits. No lock is held meanwhile.
In an object store, many tables take each of these steps at once.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import pyarrow as pa
from deltalake.exceptions import DeltaError
from pyspark.sql import SparkSession

from orderwire.base.tabular.locations import Location
from orderwire.pipeline.account.ledger import AccountLedger
from orderwire.pipeline.decoding.kinds import NAME_COLUMNS, Kind
from orderwire.pipeline.errors import FencedError, InterferenceError, LakeError, OptionError
from orderwire.pipeline.ingestion.failures import outage_of
from orderwire.pipeline.ingestion.fleet import bundles, decode_job
from orderwire.pipeline.ingestion.fleet.stable_types import StableLanding
from orderwire.pipeline.ingestion.planner import open_journal
from orderwire.pipeline.ingestion.progress import IngestTotals
from orderwire.pipeline.ingestion.resume import Recovery
from orderwire.pipeline.ingestion.typed import dead_letters
from orderwire.pipeline.ingestion.typed.inputs import TaskInput, letters_of
from orderwire.pipeline.ingestion.typed.landing import StagedRows, add_to_totals, check_table_name
from orderwire.pipeline.ingestion.typed.late_definitions import LateDefinitions
from orderwire.pipeline.ingestion.typed.task import Part
from orderwire.pipeline.journal import fleet_files, fleet_migration
from orderwire.pipeline.journal.fleet_layout import held_batch
from orderwire.pipeline.journal.lineage import LineageHole, find_hole
from orderwire.pipeline.journal.records import APPLICATION, CommitRecord, SharedRecords
from orderwire.pipeline.sequences.scans import DataFile
from orderwire.pipeline.spark.failures import FAILURES
from orderwire.pipeline.spark.steps import Steps, run_together
from orderwire.pipeline.storage.concurrency import concurrently


class FleetChange(NamedTuple):
    """The input of one commit to a fleet's table."""

    parts: Sequence[Part] = ()
    fleet_batch: int | None = None
    """The batch of the fleet that the parts belong to."""
    retried: tuple[str, ...] = ()
    """The topics whose dead letters they replace."""
    keeps_types: bool = False
    """See `StableLanding.keeps_types`."""


class MissingBatches(NamedTuple):
    """The batches of the fleet that a table may lack: those after one, up to another."""

    after: int
    through: int
    hole: LineageHole | None
    """Set if the table has later batches."""


class Prepared(NamedTuple):
    """A commit whose files are written."""

    record: CommitRecord
    schema: pa.Schema
    staged: StagedRows


class FleetTable:
    """Decodes staged records, and commits them as a typed ingest does."""

    def __init__(
        self,
        landing: StableLanding,
        declared: Kind,
        recovery: Recovery,
        totals: IngestTotals,
        *,
        trim_headers: bool,
    ) -> None:
        """Check the table, and finish its last commit. Raises PipelineError."""
        self._landing = landing
        self._declared = declared
        self._totals = totals
        self._trim_headers = trim_headers
        self.late = LateDefinitions(landing)
        lake = landing.lake
        accept = recovery.accept_deleted_rows
        check_table_name(lake, landing.table)
        with landing.locked(), lake.pinned():
            landing.open_for_appends(declared)
            self.journal = open_journal(lake, landing.table, recovery)
            self.journal.number_after(
                lake.recorded(landing.dead_table, fleet_migration.APPLICATION)
            )
            # An erasure or an earlier release may have left a record of its own.
            self.journal.number_after(max(self.journal.records.batches(), default=None))
            added = dead_letters.resume(self.journal, accept_deleted_rows=accept)
            totals.rows[landing.dead_table] += added
            self.late.awaited(totals.rows[landing.dead_table])
            self._held = held_batch(self.journal)
            self._hole = find_hole(self.journal.records, self.journal.last, self.journal.removals)
            """Set from the discovery of a replaced commit until the next commit."""
            self._abandoned = self._discard_unfinished()
            """The files of failed attempts that can be deleted only after the next commit."""

    @property
    def held(self) -> int | None:
        """The last batch of the fleet that the table holds."""
        return self._held

    def lack(self, due: int | None) -> MissingBatches | None:
        """Return the batches to read again first, given the last one that had records for it."""
        if hole := self._hole:
            return MissingBatches(hole.after, hole.through, hole)
        held = -1 if self.held is None else self.held
        return MissingBatches(held, due, hole=None) if due is not None and held < due else None

    def files_ahead(self, first_offset: int) -> list[DataFile]:
        """Return the files that may have records of the batches that the table lacks."""
        lake = self.journal.lake
        table, dead_table = self._names
        letters = lake.files_where(
            dead_table, lambda file: (file.get("max.offset") or first_offset) >= first_offset
        )
        files = [DataFile(path, is_typed=False) for path in letters]
        if self._hole:
            earlier: Collection[str] = ()
            with suppress(LakeError):  # that version has expired
                earlier = lake.existing(table, self._hole.intact_version).files
            partitions = lake.partitions(table).items()
            files += [
                DataFile(path, True, each) for path, each in partitions if path not in earlier
            ]
        return files

    @property
    def was_changed(self) -> bool:
        """Whether a commit must record that the ingest continues after a deletion or a restore."""
        return bool(self.journal.removals) or self.journal.is_restored

    def retry(self, topics: Collection[str], shared: frozenset[str]) -> FleetChange:
        """Return the dead letters of these Kafka topics, to decode again. They may change types."""
        files = dead_letters.files_by_topic(self.journal.lake, self.journal.table, topics)
        return FleetChange(
            [TaskInput(each, shared) for each in letters_of(files)], retried=tuple(files)
        )

    def preparing(self, change: FleetChange, number: int) -> Steps[Prepared]:
        """Decode the records, and give the table the columns that they need."""
        landing = self._landing
        journal = self.journal
        journal.check_unchanged()
        landing.keeps_types = change.keeps_types
        if not landing.target.is_current():
            landing.open_for_appends(self._declared)
        folder, dead_folder = (fleet_files.folder_of(landing.lake.path(n)) for n in self._names)
        task = landing.task_into(folder, dead_folder, number, NAME_COLUMNS)
        task = replace(task, file_prefix=str(number), trim_headers=self._trim_headers)
        staged = yield from landing.staging(task, change.parts)
        files = {
            str(folder / name): {"num_records": rows}
            for report in staged.reports
            for name, rows in report.files.items()
        }
        fields: dict[str, Any] = {"dead_letters": staged.dead_letters, "retried": change.retried}
        if change.fleet_batch is not None:
            fields["fleet_batch"] = change.fleet_batch
        if self._hole and change.fleet_batch is not None:
            journal.expect_again(sum(file["num_records"] for file in files.values()))
        # The fleet's position has the numbers. A table only counts its rows and dead letters.
        account = partial(AccountLedger(journal).account_after, (), ())
        record = journal.shared_record(number, files, account, **fields)
        return Prepared(record, task.schema(staged.kind), staged)

    def append(self, prepared: Prepared) -> None:
        """Commit the rows and then the dead letters. The record must have been stored."""
        landing = self._landing
        journal = self.journal
        record, schema, staged = prepared
        landing.target.check_columns()
        append = partial(landing.lake.append_files, landing.table, schema, lambda _: staged.files)
        added = journal.commit_shared(append, record)
        self._held = held_batch(journal)
        self._hole = None
        self._totals.rows[landing.table] += added.rows
        add_to_totals(self._totals, landing.table, staged.notes)
        self._totals.rows[landing.dead_table] += dead_letters.publish_last(journal)
        while self._abandoned:
            self._abandoned.pop().unlink(missing_ok=True)

    @property
    def _names(self) -> tuple[str, str]:
        return self._landing.table, self._landing.dead_table

    def _discard_unfinished(self) -> list[Location]:
        """Delete the local files of failed attempts. Elsewhere a vacuum does that.

        Returns those that have a record. Their writer can commit them until the next commit.
        """
        journal = self.journal
        lake = self.journal.lake
        recorded = []
        for name in self._names:
            committed = (journal.newest, lake.recorded(name, APPLICATION))
            newest = max((each for each in committed if each is not None), default=-1)
            files = fleet_files.written_after(lake.path(name), newest)
            live = lake.statistics(name) if files else {}
            for file, number in files.items():
                journal.number_after(number)
                if str(file) in live:
                    continue
                if journal.records.shared.revoke(number, journal.table):
                    lake.unpin(journal.table)
                    journal.check_fence()  # or its record may have been superseded and deleted
                    file.unlink(missing_ok=True)
                else:
                    recorded.append(file)
        return recorded


def is_table_trouble(error: Exception) -> bool:
    """Return whether a failure concerns one table, and neither a restart nor waiting helps."""
    if isinstance(error, FencedError | InterferenceError) or outage_of(error, has_connected=True):
        return False
    return isinstance(error, LakeError | OptionError | DeltaError) or decode_job.is_denied(error)


def commit_together(
    spark: SparkSession, shared: SharedRecords, changes: Mapping[FleetTable, FleetChange]
) -> dict[FleetTable, Exception]:
    """Make one commit in each of these tables, and return the trouble of those where that fails.

    Raises PipelineError for any other failure.
    """
    journals = [table.journal for table in changes]
    root = journals[0].lake.root
    number = max(shared.next_batch(), *(journal.begin() for journal in journals))
    troubles: dict[FleetTable, Exception] = {}
    prepared: dict[FleetTable, Prepared] = {}

    @contextmanager
    def isolated(table: FleetTable) -> Iterator[None]:
        try:
            yield
        except FAILURES as error:
            if not is_table_trouble(error):
                raise
            troubles[table] = error

    def preparing(table: FleetTable) -> Steps[None]:
        with isolated(table):
            prepared[table] = yield from table.preparing(changes[table], number)

    def append(table: FleetTable) -> None:
        with isolated(table):
            table.append(prepared[table])

    try:
        works = list(map(preparing, changes))
        run_together(
            spark,
            works,
            bundles.by_type,
            run_task=decode_job.run_task,
            map_steps=partial(concurrently, root),
        )
    except FAILURES as error:
        if not outage_of(error, has_connected=True):
            _check_takeover(shared, number, changes)
        raise
    if troubles:
        _check_takeover(shared, number, troubles)
    ready = [table for table in changes if table in prepared]
    records = {table.journal.table: prepared[table].record for table in ready}
    if records and not shared.create(number, records):
        raise journals[0].fenced()
    concurrently(root, append, ready)
    return troubles


def _check_takeover(shared: SharedRecords, number: int, tables: Collection[FleetTable]) -> None:
    """After a failure, raise FencedError or InterferenceError if a writer may be its cause."""

    def check(table: FleetTable) -> None:
        try:
            table.journal.check_takeover()
        except FAILURES as error:
            if not is_table_trouble(error):
                raise

    concurrently(shared.folder, check, tables)
    if shared.next_batch() > number:  # another writer has revoked it, and deleted its files
        raise next(iter(tables)).journal.fenced() from None
