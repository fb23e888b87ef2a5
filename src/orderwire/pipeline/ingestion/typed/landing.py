"""Decoding a batch on the executors, and giving the table the columns that it needs.

Each task starts from the table's types and extends them as its records require. The driver combines
the results, looks up the schemas that tasks lacked, and repeats each task whose files conflict with
the combined type. It then widens the table, if necessary.

If the stored values do not fit a new inferred type, the batch is decoded again with a looser one.
If they do not fit a declared type, OptionError is raised, and no rows are added.

The methods that return `Steps` leave their tasks to the caller, so that many tables can share jobs.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import SparkSession

from orderwire.base.tabular.locations import Location
from orderwire.pipeline.decoding import column_limit, evolution, kinds
from orderwire.pipeline.decoding.advice import Advice
from orderwire.pipeline.decoding.conversion import ColumnPath
from orderwire.pipeline.decoding.encodings.readers import LIBRARIES
from orderwire.pipeline.decoding.encodings.sources import SchemaSources
from orderwire.pipeline.decoding.formats.tags.columns import is_tag_table
from orderwire.pipeline.decoding.kinds import Kind
from orderwire.pipeline.decoding.notes import NoteKind, Notes, of_kind
from orderwire.pipeline.decoding.remembered import KeyDecoding
from orderwire.pipeline.errors import InterferenceError, OptionError
from orderwire.pipeline.ingestion.progress import IngestTotals
from orderwire.pipeline.ingestion.shares import make_folder
from orderwire.pipeline.ingestion.typed.dead_letters import SUFFIX
from orderwire.pipeline.ingestion.typed.target import TargetTable
from orderwire.pipeline.ingestion.typed.task import (
    DEAD_LETTERS,
    Decoded,
    DecodeTask,
    Part,
)
from orderwire.pipeline.log.shares import ONE_TASK_BYTES_MAX
from orderwire.pipeline.spark.jobs import map_tasks
from orderwire.pipeline.spark.shipping import prepare_executors
from orderwire.pipeline.spark.sizes import TASKS_PER_CORE
from orderwire.pipeline.spark.steps import Steps, Tasks, run_alone
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.lake_files import reported_files
from orderwire.pipeline.storage.parts import dataset
from orderwire.pipeline.storage.tables import TABLES
from orderwire.records.schemas import Schema

_LOG = logging.getLogger(__name__)
COMMIT_ATTEMPTS_MAX = 10
_ONLY_BATCH = 0
"""The batch number of `appending`, which commits once per application id."""

Inferred = tuple[Kind, list[Decoded]]
"""The type of a batch's records, and the reports of its tasks."""


def check_table_name(lake: Lake, table: str) -> None:
    """Make a typed table and its dead-letter table known to the lake. Raises OptionError."""
    if table.lower() in TABLES or table.endswith(SUFFIX):
        raise OptionError(f"the table name {table!r} is reserved; choose another")
    for name in (table, table + SUFFIX):
        lake.declare(name)


def appending(
    landing: "Landing",
    parts: Sequence[Part],
    application: str,
    extra: tuple[pa.Field, ...],
    verify: Callable[[], None],
    reduce: Callable[[pa.Schema, list[Location]], Steps[Sequence[Part] | None]] | None = None,
) -> Steps[tuple[int, int]]:
    """Decode stored records into a typed table, in one commit per application id.

    Returns the rows and the dead letters added; none if this has been committed before. `verify`
    raises if the table must not take them. No other commit can come between it and this one.
    `reduce` gets the decoded files, and may return fewer records to decode instead.
    """
    lake = landing.lake
    table = landing.table
    check_table_name(lake, table)
    with landing.locked():
        landing.open_for_appends(kinds.EMPTY)
        if lake.recorded(table, application) is not None:
            return 0, 0
        task = landing.plain_task(application, _ONLY_BATCH, extra)
    staged = yield from landing.staging(task, parts)
    if reduce is not None:
        fewer = yield from reduce(task.schema(staged.kind), staged.files)
        if fewer is not None:
            task.discard(staged.reports)
            staged = yield from landing.staging(replace(task, kind=staged.kind), fewer)
    with landing.locked():
        for attempt in range(1, COMMIT_ATTEMPTS_MAX + 1):
            before = lake.prepare(table, task.schema(staged.kind))
            if before.transaction_version(application) is not None:
                return 0, 0
            verify()
            if staged.letters:  # first, because the second commit marks the work as done
                lake.append_files(
                    table + SUFFIX, DEAD_LETTERS, lambda _: staged.letters, application, _ONLY_BATCH
                )
            try:
                added = lake.rewrite(table, before, staged.files, application, _ONLY_BATCH)
                break
            except InterferenceError:
                if attempt == COMMIT_ATTEMPTS_MAX:
                    raise
    return added.rows, sum(staged.dead_letters.values())


class StagedRows(NamedTuple):
    """Decoded records in synced files."""

    kind: Kind
    reports: list[Decoded]
    files: list[Location]
    letters: list[Location]
    dead_letters: dict[str, int]
    """Rows per name of the files in `letters`."""

    @property
    def notes(self) -> list[Notes]:
        """The notes of each task."""
        return [report.notes for report in self.reports]


@dataclass
class Landing:
    """The state that the batches of one typed table share."""

    spark: SparkSession
    lake: Lake
    table: str
    sources: SchemaSources
    target: TargetTable = field(init=False)
    kind: Kind = kinds.EMPTY
    """The type with which the next batch starts."""
    writers: list[evolution.SchemaType] = field(default_factory=list)
    """The writers' types in the last batch."""
    guessed: set[str] = field(default_factory=set)
    """The partition columns of a new table that the schema does not declare."""
    advice: Advice = field(default_factory=Advice)
    _prepared: tuple[object, ...] = field(default=(), init=False)
    """What the last successful `prepare` depended on."""

    @property
    def dead_table(self) -> str:
        """The name of the dead-letter table."""
        return self.table + SUFFIX

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Exclude other writers of the table."""
        prepare_executors(self.spark)
        with self.lake.lock(f"table.{self.table}", f"ingest into table {self.table}"):
            yield

    def open_for_appends(self, declared: Kind) -> None:
        """Start from the table as it is now. Raises OptionError if it holds upserts."""
        target = self.target = TargetTable(self.lake, self.table, self.run_tasks, (), upsert=False)
        if target.upsert:
            raise OptionError(f"table {self.table} holds upserts; ingest into another table")
        self.use(kinds.declare(target.stored_kind() if target.columns else kinds.EMPTY, declared))

    def plain_task(self, application: str, batch: int, extra: tuple[pa.Field, ...]) -> DecodeTask:
        """Return a task that writes stored records into the folders of a batch."""
        folder = self.lake.batch_folder(self.table, application, batch)
        dead_folder = self.lake.batch_folder(self.dead_table, application, batch)
        return self.task_into(folder, dead_folder, batch, extra)

    def task_into(
        self, folder: Location, dead_folder: Location, batch: int, extra: tuple[pa.Field, ...]
    ) -> DecodeTask:
        """Like `plain_task`, for these folders."""
        make_folder(folder)
        return DecodeTask(
            self.kind,
            partition_by=self.target.partition_by,
            extra=extra,
            batch=batch,
            folder=folder,
            dead_letter_folder=dead_folder,
        )

    def stage(self, task: DecodeTask, parts: Sequence[Part]) -> StagedRows:
        """Decode records, with types that the table can take."""
        return run_alone(self.spark, self.staging(task, parts))

    def staging(self, task: DecodeTask, parts: Sequence[Part]) -> Steps[StagedRows]:
        """The steps of `stage`."""
        task = replace(task, kind=self.target.with_own_names(task.kind))
        while True:
            kind, reports = yield from self.decoding(task, parts)
            if (renamed := self.target.with_own_names(kind)) != kind:
                task.discard(reports)
                task = replace(task, kind=renamed)
                continue
            rows = {name: count for each in reports for name, count in each.files.items()}
            dead = {name: count for each in reports for name, count in each.dead_letters.items()}
            letters = reported_files(task.dead_letter_folder, dead)
            staged = StagedRows(kind, reports, reported_files(task.folder, rows), letters, dead)
            inexact = yield from self.accept(task.schema(kind), staged)
            if not inexact:
                return staged
            task.discard(reports)
            task = replace(task, kind=evolution.loosened(kind, inexact))

    def accept(self, schema: pa.Schema, staged: StagedRows) -> Steps[ColumnPath]:
        """Make the table ready for decoded rows; see `prepare`."""
        return self.preparing(schema, staged.kind)

    def resume(self) -> None:
        """Continue with the schemas that the table remembers."""
        target = self.target
        keys = self.target.remembered.keys
        if target.is_legacy and kinds.KEY_JSON.name in target.columns.names:
            keys = KeyDecoding(requested=True)
        self.sources.resume(keys)
        self._remember(keys=self.sources.key_decoding)

    def recalled(self, stored: Kind) -> Kind:
        """Return the stored type, marked as given by schemas where an older table cannot show that.

        Such a table does not show which types a schema gave. With a source of schemas, all count.
        """
        if not (self.target.is_legacy and self.sources.value_framing):
            return stored
        written = kinds.as_written(stored)
        self._remember(written=written)
        return written

    def apply_freezing(self, freeze_types: bool | None) -> None:
        """Let the table remember `freeze_types`, even if no batch follows. None changes nothing."""
        if freeze_types not in (None, self.target.remembered.frozen):
            self._remember(frozen=freeze_types)
            if self.target.columns:
                self.target.save_settings()

    def _remember(self, **changes: Any) -> None:
        self.target.remembered = msgspec.structs.replace(self.target.remembered, **changes)

    def _check_partitions(self, folder: Location, reports: Iterable[Decoded]) -> None:
        """Warn if a new table is partitioned by an undeclared field that no record has."""
        if not self.guessed or self.lake.version(self.table) is not None:
            return
        files = [str(folder / name) for report in reports for name in report.files]
        known = {name.lower() for writer in self.writers for name in writer.kind.fields}
        for name in sorted(each for each in self.guessed if each.lower() not in known):
            rows = dataset(files, pa.schema([(name, pa.string())]))
            if not rows.count_rows(filter=pc.field(name).is_valid()):
                _LOG.warning(
                    "no record so far has a value for the partition column %r. If the name is "
                    "wrong, delete the new table %s, which remembers it",
                    *(name, self.table),
                )

    def use(self, kind: Kind) -> None:
        """Start the next batch with this type."""
        for each in sorted(set(kinds.shadowed(kind)) - set(kinds.shadowed(self.kind))):
            _LOG.warning("table %s: %s", self.table, each)
        self.kind = kind

    def prepare(self, schema: pa.Schema, kind: Kind) -> ColumnPath:
        """Give the table these columns; or return an inferred field whose values prevent that."""
        return run_alone(self.spark, self.preparing(schema, kind))

    def preparing(self, schema: pa.Schema, kind: Kind) -> Steps[ColumnPath]:
        """The steps of `prepare`."""
        target = self.target
        if self._prepared == (target, target.remembered, kind, schema) and target.is_current():
            return ()
        target.check_layout(as_tags=is_tag_table(schema.names))
        if len({*schema.names}) < len(schema):
            raise OptionError(
                f"table {self.table} has a field {kinds.KEY_IDENTITY.name}, which decoded keys "
                "need as a column; ingest into a new table"
            )
        inexact = yield from self._widening(schema, kind)
        if not inexact:
            self._remember(written=evolution.written_part(kind, self.target.remembered.written))
            self.target.create(schema, kinds.declared_part(kind))
            self._prepared = target, target.remembered, kind, schema
        elif evolution.loosened(kind, inexact) == kind:
            raise OptionError(
                f"column {'.'.join(inexact)} of table {self.table} has values that its declared "
                "type cannot hold; declare a wider type, or variant"
            )
        return inexact

    def _widening(self, schema: pa.Schema, kind: Kind) -> Steps[ColumnPath]:
        with self.target.widening(schema, kind=kind) as widening:
            if widening is None:
                return ()
            groups = self._groups(self.target.files(widening.table))
            reports = yield Tasks(widening.task, groups, holds_lock=True)
            return self.target.commit_widening(widening, reports)

    def run_tasks(self, task: Callable[[list[Any]], Any], items: Sequence[Any]) -> list[Any]:
        """Divide the items into groups, and return the result for each group."""
        return map_tasks(self.spark, task, self._groups(items))

    def _groups(self, items: Sequence[Any]) -> list[list[Any]]:
        sizes = (file["size_bytes"] for file in self.lake.statistics(self.table).values())
        is_small = sum(sizes) <= ONE_TASK_BYTES_MAX
        tasks = 1 if is_small else TASKS_PER_CORE * self.spark.sparkContext.defaultParallelism
        return [list(items[at::tasks]) for at in range(min(len(items), tasks))]

    def decoding(self, task: DecodeTask, parts: Sequence[Part]) -> Steps[Inferred]:
        """Decode the parts, and report what is unusual about them."""
        start = kinds.as_frozen(task.kind, frozen=self.target.remembered.frozen)
        kind, reports = yield from self.infer(replace(task, kind=start), parts)
        self._remember(keys=self.sources.key_decoding)
        self._check_partitions(task.folder, reports)
        self.advice.report(self.table, [report.notes for report in reports])
        return kinds.as_frozen(kinds.settled(kind), frozen=False), reports

    def infer(self, task: DecodeTask, parts: Sequence[Part]) -> Steps[Inferred]:
        """Run the tasks, and repeat those that lacked a schema or whose types another has widened.

        Each round that repeats a task has added a schema, extended the type or found an earlier
        record that decides a type, so the rounds end.
        """
        typed = kind = task.kind
        self.writers = []
        done: dict[Part, Decoded] = {}
        self.sources.forget_failures()
        while left := [each for each in parts if each not in done]:
            known = self.sources.known
            used = {each.encoding for each in known.values() if isinstance(each, Schema)}
            if libraries := [name for each in used for name in LIBRARIES.get(each, ())]:
                prepare_executors(self.spark, *libraries)
            task = replace(task, kind=kind, schemas=known, key_defaults=self.sources.key_defaults)
            reports = yield Tasks(task, left)
            done.update(zip(left, reports, strict=True))
            self._add_writers(reports)
            if typed == kind and all(_is_routine(report, kind) for report in done.values()):
                break
            written = dict(done)
            self.sources.look_up({each for report in reports for each in report.missing})
            # Schemas come first, so that no value decides a type that one of them gives.
            if typed != (typed := self._with_writers(typed, reports, task)):
                kind = typed
                done = {each: done[each] for each in done if not _is_overruled(done[each], kind)}
            in_order = (done[each] for each in parts if each in done)
            reached = [(sum(report.files.values()), report.kinds[-1]) for report in in_order]
            kind = column_limit.combined(kind, reached)
            kind = self._with_writers(kind, reports, task)
            done = {
                each: report
                for each, report in done.items()
                if not report.missing
                and not any(kinds.conflict(used, kind, columns=True) for used in report.kinds)
            }
            task.discard(report for each, report in written.items() if each not in done)
        return kind, list(done.values())

    def _add_writers(self, reports: Sequence[Decoded]) -> None:
        for writer in (each for report in reports for each in report.writers):
            if writer not in self.writers:
                self.writers.append(writer)

    def _with_writers(self, kind: Kind, reports: Sequence[Decoded], task: DecodeTask) -> Kind:
        for writer in self.writers:
            kind = evolution.with_writer(kind, writer, declared_only=task.declared_only)
        for column, name in sorted({each for report in reports for each in report.inexact}):
            kind = evolution.loosened(kind, column, name)
        return kind


def _is_routine(report: Decoded, kind: Kind) -> bool:
    """Return whether a task has decoded all its records without changing this type."""
    return report.kinds == [kind] and not report.missing and not report.inexact


def _is_overruled(report: Decoded, typed: Kind) -> bool:
    """Return whether a task has chosen other stray columns for a ROS type than the batch."""
    return any(
        writer.is_ros and writer.keyed_for(report.kinds[-1]) != writer.keyed_for(typed)
        for writer in report.writers
    )


def add_to_totals(totals: IngestTotals, table: str, of_tasks: Iterable[Notes]) -> None:
    """Count the stray values and the unusable times of a committed batch."""
    counters = {
        NoteKind.STRAY: totals.strays,
        NoteKind.NO_TIME: totals.untimed,
        NoteKind.WRONG_TIME: totals.untimed,
    }
    for notes in of_tasks:
        for kind, counter in counters.items():
            counter[table] += sum(of_kind(notes, kind).values())
