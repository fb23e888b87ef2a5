"""Decoding a batch on the executors, and giving the table the columns that it needs."""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import SparkSession

from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.executors import prepare_executors
from orderwire.pipeline.lake import Lake
from orderwire.pipeline.lake_files import TASKS_PER_CORE, reported_files, reset_folder
from orderwire.pipeline.storage.parts import dataset
from orderwire.pipeline.tables import TABLES
from orderwire.pipeline.typed import column_limit, evolution, kinds
from orderwire.pipeline.typed.advice import Advice
from orderwire.pipeline.typed.dead_letters import SUFFIX
from orderwire.pipeline.typed.encodings.framing import Reference
from orderwire.pipeline.typed.encodings.readers import LIBRARIES
from orderwire.pipeline.typed.encodings.sources import SchemaSources
from orderwire.pipeline.typed.kinds import Kind
from orderwire.pipeline.typed.remembered import KeyDecoding
from orderwire.pipeline.typed.rewrites import ColumnPath
from orderwire.pipeline.typed.target import Target
from orderwire.pipeline.typed.task import DEAD_LETTERS, Decoded, DecodeTask, Part, Stored
from orderwire.schemas import Schema
from orderwire.trace.locations import Location

_LOG = logging.getLogger(__name__)


def check_table_name(lake: Lake, table: str) -> None:
    """Make a typed table and its dead-letter table known to the lake. Raises OptionError."""
    if table.lower() in TABLES or table.endswith(SUFFIX):
        raise OptionError(f"the table name {table!r} is reserved; choose another")
    for name in (table, table + SUFFIX):
        lake.declare(name)


def append_stored(
    spark: SparkSession,
    lake: Lake,
    table: str,
    parts: Sequence[Stored],
    schemas: Iterable[Schema],
    application: str,
    extra: tuple[pa.Field, ...] = (),
    *,
    batch: int = 0,
    sources: SchemaSources | None = None,
) -> tuple[int, int]:
    """Decode stored records into a typed table, in one commit per application id and batch.

    Returns the rows and the dead letters added; none if this batch has been committed before.
    """
    check_table_name(lake, table)
    landing = Landing(spark, lake, table, sources or SchemaSources({}))
    landing.sources.known |= {Reference("log", each.id): each for each in schemas}
    with landing.locked():
        target = landing.target = Target(lake, table, landing.run_tasks, (), upsert=False)
        if target.upsert:
            raise OptionError(f"table {table} holds upserts; ingest into another table")
        if (recorded := lake.recorded(table, application)) is not None and recorded >= batch:
            return 0, 0
        landing.use(target.stored_kind() if target.columns else kinds.EMPTY)
        folder, dead_folder = (
            lake.batch_folder(n, application, batch) for n in (table, table + SUFFIX)
        )
        reset_folder(folder)
        task = DecodeTask(
            (), landing.kind, batch, folder, dead_folder, False, target.partition_by, extra=extra
        )
        while True:
            kind, done = landing.decode(task, parts)
            if not (inexact := landing.prepare(task.schema(kind), kind)):
                break
            task = replace(task, kind=as_text(kind, inexact))
        dead = {name: rows for each in done for name, rows in each.dead_letters.items()}
        files = {name: rows for each in done for name, rows in each.files.items()}
        # Dead letters first: the second commit marks the work as done.
        for name, schema, written in (
            (table + SUFFIX, DEAD_LETTERS, dead),
            (table, task.schema(kind), files),
        ):
            if written or name == table:
                lake.append_files(
                    name, schema, partial(reported_files, rows=written), application, batch
                )
    return sum(files.values()), sum(dead.values())


@dataclass
class Landing:
    """The state that the batches of one typed table share."""

    spark: SparkSession
    lake: Lake
    table: str
    sources: SchemaSources
    target: Target = field(init=False)
    kind: Kind = kinds.EMPTY
    """The type with which the next batch starts."""
    writers: list[evolution.Writer] = field(default_factory=list)
    """The writers' types in the last batch."""
    guessed: set[str] = field(default_factory=set)
    """The partition columns of a new table that the schema does not declare."""
    advice: Advice = field(default_factory=Advice)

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

    def resume(self) -> None:
        """Continue with the schemas that the table remembers."""
        target, keys = self.target, self.target.remembered.keys
        if target.is_legacy and kinds.KEY_JSON.name in target.columns.names:
            keys = KeyDecoding(requested=True)
        self.sources.resume(keys)
        self._remember(keys=self.sources.key_decoding)

    def recalled(self, stored: Kind) -> Kind:
        """An older table does not show which types a schema gave: with a source of schemas, all."""
        if not (self.target.is_legacy and self.sources.value_framing):
            return stored
        self._remember(written=(written := kinds.as_written(stored)))
        return written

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
        if kinds.field_count(kind) >= kinds.FIELDS_MAX > kinds.field_count(self.kind):
            _LOG.warning(
                "table %s has %d fields, so records with further ones are kept in _raw. In a new "
                "table, declare maps or variants, or use --declared-only",
                *(self.table, kinds.FIELDS_MAX),
            )
        self.kind = kind

    def prepare(self, schema: pa.Schema, kind: Kind) -> ColumnPath:
        """Give the table these columns; or return an inferred field whose values prevent that."""
        if len({*schema.names}) < len(schema):
            raise OptionError(
                f"table {self.table} has a field {kinds.KEY_IDENTITY.name}, which decoded keys "
                "need as a column; ingest into a new table"
            )
        if not (inexact := self.target.widen(schema, kind=kind)):
            self._remember(written=evolution.written_part(kind, self.target.remembered.written))
            self.target.create(schema, kinds.declared_part(kind))
        elif as_text(kind, inexact) == kind:
            raise OptionError(
                f"column {'.'.join(inexact)} of table {self.table} has values that its declared "
                "type cannot hold; declare a wider type, or variant"
            )
        return inexact

    def run_tasks(self, task: Callable[[list[Any]], Any], items: Sequence[Any]) -> list[Any]:
        """Divide the items into groups, and return the result for each group."""
        context = self.spark.sparkContext
        count = min(len(items), TASKS_PER_CORE * context.defaultParallelism)
        groups = [list(items[at::count]) for at in range(count)]
        return context.parallelize(groups, count).map(task).collect() if groups else []

    def decode(self, task: DecodeTask, parts: Sequence[Part]) -> tuple[Kind, list[Decoded]]:
        """Run the tasks, and repeat those that lacked a schema or whose types another has widened.

        Each round that repeats a task has added a schema or extended the type, so the rounds end.
        """
        context, kind = self.spark.sparkContext, task.kind
        before = typed = kind
        self.writers = []
        done: dict[Part, Decoded] = {}
        self.sources.forget_failures()
        while left := [each for each in parts if each not in done]:
            known = self.sources.known
            used = {each.encoding for each in known.values() if isinstance(each, Schema)}
            prepare_executors(self.spark, *(n for each in used for n in LIBRARIES.get(each, ())))
            slices = min(len(left), TASKS_PER_CORE * context.defaultParallelism)
            task = replace(task, kind=kind, schemas=known, key_defaults=self.sources.key_defaults)
            reports = context.parallelize(left, slices).map(task).collect()
            done.update(zip(left, reports, strict=True))
            self.sources.look_up({each for report in reports for each in report.missing})
            # Schemas come first, so that no value decides a type that one of them gives.
            if typed != (typed := self._with_writers(typed, reports, task)):
                kind = typed
            by_rows = sorted(done.values(), key=lambda each: -sum(each.files.values()))
            kind = column_limit.combined(kind, [report.kinds[-1] for report in by_rows])
            kind = self._with_writers(kind, reports, task)
            done = {
                each: report
                for each, report in done.items()
                if not report.missing
                and not any(kinds.conflict(used, kind, columns=True) for used in report.kinds)
            }
        if not any(report.declared for report in done.values()):
            for change in kinds.mixed(before, kind):
                _LOG.warning("table %s: %s", self.table, change)
        self._remember(keys=self.sources.key_decoding)
        self._check_partitions(task.folder, done.values())
        self.advice.report(self.table, [report.notes for report in done.values()])
        return kinds.settled(kind), list(done.values())

    def _with_writers(self, kind: Kind, reports: Sequence[Decoded], task: DecodeTask) -> Kind:
        for writer in (each for report in reports for each in report.writers):
            if writer not in self.writers:
                self.writers.append(writer)
        for writer in self.writers:
            kind = evolution.with_writer(kind, writer, declared_only=task.declared_only)
        for column, name in sorted({each for report in reports for each in report.inexact}):
            kind = evolution.loosened(kind, column, name)
        return kind


def as_text(kind: Kind, column: ColumnPath) -> Kind:
    """Make an undeclared double JSON text; see `evolution.loosened`."""
    return evolution.loosened(kind, column)
