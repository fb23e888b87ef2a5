"""Topics of JSON records into a typed Delta table, exactly once.

The driver plans offset ranges and commits; tasks read, decode and write. The table holds the
position, so no streaming query or checkpoint is involved.
"""

import logging
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from threading import Event

import msgspec
import pyarrow as pa
from pyspark.errors import AnalysisException, PySparkException
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.pandas.types import to_arrow_schema
from pyspark.sql.types import StructType

from orderwire.pipeline.errors import InterferenceError, OptionError
from orderwire.pipeline.executors import prepare_executors
from orderwire.pipeline.ingest import OWN_FORMAT, TopicSource, restarting
from orderwire.pipeline.ingestion.log import IngestLog, Skipped, TypedBatch
from orderwire.pipeline.ingestion.resume import Recovery
from orderwire.pipeline.ingestion.topic_probe import TopicProbe
from orderwire.pipeline.ingestion.writer import Append, TopicWriter, Totals
from orderwire.pipeline.lake import Lake
from orderwire.pipeline.lake_files import TASKS_PER_CORE, read_parquet, reported_files, reset_folder
from orderwire.pipeline.source import offsets
from orderwire.pipeline.source.offsets import OffsetRange, TopicPartition
from orderwire.pipeline.tables import TABLES
from orderwire.pipeline.typed import dead_letters, kinds
from orderwire.pipeline.typed.kinds import Kind
from orderwire.pipeline.typed.task import Decoded, DecodeTask
from orderwire.trace.locations import Location, remove_folder

_LOG = logging.getLogger(__name__)
BATCH_ROWS_PER_CORE = 2_000_000
"""Default size of a batch: the work that a crash can undo."""
TASK_ROWS_MIN = 100_000

Transform = Callable[[DataFrame], DataFrame]


class TableIngested(msgspec.Struct, frozen=True):
    """What `ingest_table` added to the table and its dead-letter table, and the gaps it skipped."""

    rows: int
    dead_letters: int
    skipped: tuple[Skipped, ...] = ()


def ingest_table(
    spark: SparkSession,
    source: TopicSource,
    lake: Lake,
    *,
    topics: Iterable[str] | str,
    table: str,
    schema: StructType | str | None = None,
    transform: Transform | None = None,
    interval_s: float | None = None,
    stop: Event | None = None,
    recovery: Recovery | None = None,
) -> TableIngested:
    """Decode the JSON records that a table lacks and append them, each exactly once.

    Records that do not fit the table's types go to the table `<table>_dead_letters`.

    Args:
        spark: A session with its own JVM, not Spark Connect.
        source: The brokers.
        lake: The lake that holds the table.
        topics: One or more Kafka topics.
        table: Name of the table. It is created if necessary, and gains new fields as columns.
        schema: Types of fields, such as `"id long, price decimal(9, 2)"`. The types of other
            fields come from the table, then from a typed topic's writers, then from the values.
        transform: Maps each batch of decoded rows, with their metadata columns, to the rows to
            store. After a failure it runs again for the same records.
        interval_s: Keep running, and look for new records at this interval. By default, return
            after the records that exist now.
        stop: Once set, return after the current batch.
        recovery: Conditions under which to continue instead of failing.

    Raises:
        PipelineError: An argument is invalid, or a topic cannot be continued exactly once.
        Py4JJavaError: A task failed; `failures.cause_of` extracts the cause.
    """
    if table.lower() in TABLES or table.endswith(dead_letters.SUFFIX):
        raise OptionError(f"the table name {table!r} is reserved; choose another")
    if source.format != OWN_FORMAT or not hasattr(spark, "_jsc"):
        raise OptionError("a typed ingest needs format orderwire and a session with its own JVM")
    for name, value in (("interval_s", interval_s), ("rows_max", source.rows_max)):
        if value is not None and not value > 0:
            raise OptionError(f"{name}={value} must be positive")
    for name in (table, table + dead_letters.SUFFIX):
        lake.declare(name)
    names = [topics] if isinstance(topics, str) else dict.fromkeys(topics)
    if not (logs := [IngestLog(lake, name, trace=False, table=table) for name in names]):
        raise OptionError("topics is empty; name at least one topic")
    run = _Run(spark, source, lake, table, _declared(schema), transform, recovery or Recovery())
    prepare_executors(spark)
    with lake.lock(f"table.{table}", f"ingest into table {table}"):
        restarting(partial(run.attempt, logs, interval_s, stop or Event()), run.totals)
    rows = run.totals.rows
    return TableIngested(rows[table], rows[run.dead_table], tuple(run.totals.skipped))


def _declared(schema: StructType | str | None) -> Kind:
    if schema is None:
        return kinds.EMPTY
    try:
        parsed = StructType.fromDDL(schema) if isinstance(schema, str) else schema
        if isinstance(parsed, StructType):
            columns = pa.struct(to_arrow_schema(parsed, timezone="UTC"))
            return kinds.as_declared(kinds.from_arrow(columns))
        problem = "it names no fields"
    except PySparkException as error:
        problem = str(error).strip().splitlines()[0]
    raise OptionError(f"invalid schema {schema!r}: {problem}; expected e.g. 'id long, item string'")


@dataclass
class _Run:
    spark: SparkSession
    source: TopicSource
    lake: Lake
    table: str
    declared: Kind
    transform: Transform | None
    recovery: Recovery
    totals: Totals = field(default_factory=Totals)
    kind: Kind = kinds.EMPTY

    @property
    def dead_table(self) -> str:
        return self.table + dead_letters.SUFFIX

    @cached_property
    def client(self) -> tuple[tuple[str, str], ...]:
        return tuple(self.source.native_settings().items())

    def attempt(self, logs: list[IngestLog], interval_s: float | None, stop: Event) -> None:
        with ExitStack() as held:
            probes = [
                held.enter_context(closing(self.source.probe(self.spark, log.topic)))
                for log in logs
            ]
            with self.lake.files_lock(self.table), self.lake.files_lock(self.dead_table):
                writers = list(map(self.open, logs, probes))
            self.use(self.initial_kind(writers))
            for writer in writers:
                plan = writer.plan
                # A plain start does not justify creating a table whose fields are unknown.
                matters = (
                    self.kind.fields or plan.state.skipped or self.source.starting != "earliest"
                )
                if plan.must_commit and (matters or self.lake.version(self.table) is not None):
                    self.land(writer, [], plan.state.skipped)
            while not stop.is_set():
                began = time.monotonic()
                for writer, probe in zip(writers, probes, strict=True):
                    self.catch_up(writer, probe, stop)
                if interval_s is None:
                    return
                stop.wait(began + interval_s - time.monotonic())

    def open(self, log: IngestLog, probe: TopicProbe) -> TopicWriter:
        writer = TopicWriter(log, probe, self.source.starting, self.recovery, self.totals)
        self.totals.rows[self.dead_table] += dead_letters.reconcile(writer)
        self.lake.clean(self.dead_table, log.application)
        writer.batch = max(writer.batch, log.last_batch(self.dead_table))
        return writer

    def initial_kind(self, writers: list[TopicWriter]) -> Kind:
        if self.transform is not None:
            earlier = [typed.record for w in writers if (typed := w.state.typed) and typed.record]
            kind = kinds.EMPTY
            for each in (self.declared, *earlier):
                kind = kinds.merge(kind, each)
            return kind
        columns = [] if self.lake.version(self.table) is None else self.lake.schema(self.table)
        own = [column for column in columns if column.name not in kinds.METADATA.names]
        stored = kinds.from_arrow(pa.struct(own))
        try:
            return kinds.declare(stored, self.declared)
        except OptionError as error:
            raise OptionError(
                f"the schema contradicts table {self.table}, in which ${error}; correct the "
                "schema, or ingest into a new table"
            ) from None

    def use(self, kind: Kind) -> None:
        for each in sorted(set(kinds.shadowed(kind)) - set(kinds.shadowed(self.kind))):
            _LOG.warning("table %s: %s", self.table, each)
        self.kind = kind

    def catch_up(self, writer: TopicWriter, probe: TopicProbe, stop: Event) -> None:
        topic, cores = writer.log.topic, self.spark.sparkContext.defaultParallelism
        target = {TopicPartition(topic, n): marks.high for n, marks in probe.bounds().items()}
        if probe.topic_id() != writer.state.topic_id:
            raise InterferenceError(f"topic {topic} was recreated during the ingest; run again")
        while not stop.is_set():
            start = {name: writer.offsets.get(name.partition, 0) for name in target}
            if start == target:
                return
            if any(target[name] < offset for name, offset in start.items()):
                raise InterferenceError(f"topic {topic} was truncated during the ingest; run again")
            end = offsets.admit(start, target, self.source.rows_max or BATCH_ROWS_PER_CORE * cores)
            tasks = min(cores, (sum(end.values()) - sum(start.values())) // TASK_ROWS_MIN)
            self.land(writer, offsets.split(offsets.ranges(start, end), tasks))

    def land(
        self, writer: TopicWriter, ranges: list[OffsetRange], skipped: tuple[Skipped, ...] = ()
    ) -> None:
        lake, log, batch = self.lake, writer.log, writer.batch + 1
        folder = lake.batch_folder(self.table, log.application, batch)
        dead_folder = lake.batch_folder(self.dead_table, log.application, batch)
        writer.check_fence()
        writer.begin(ends := {each.partition: each.end for each in ranges})
        with ExitStack() as held:
            if self.transform is not None:
                folder = lake.path(self.table) / "_staging"
                held.callback(remove_folder, folder)
            reset_folder(folder)
            kind, done = self.decode(
                DecodeTask(self.client, self.kind, batch, folder, dead_folder), ranges
            )
            files = reported_files(folder, {n: rows for d in done for n, rows in d.files.items()})
            dead = {name: rows for each in done for name, rows in each.dead_letters.items()}
            reported_files(dead_folder, dead)
            typed = TypedBatch(batch, dead, kind if self.transform else None)
            writer.commit(self.appender(kinds.row_schema(kind), files), ends, skipped, typed)
        self.use(kind)
        self.totals.rows[self.dead_table] += dead_letters.publish(log, writer.state)

    def decode(self, task: DecodeTask, ranges: list[OffsetRange]) -> tuple[Kind, list[Decoded]]:
        """Run the tasks, and repeat those whose inferred types lost against another task's.

        Each round that repeats a task has extended the type, so the rounds end.
        """
        context, kind = self.spark.sparkContext, task.kind
        done: dict[OffsetRange, Decoded] = {}
        while left := [each for each in ranges if each not in done]:
            slices = min(len(left), TASKS_PER_CORE * context.defaultParallelism)
            reports = context.parallelize(left, slices).map(replace(task, kind=kind)).collect()
            done.update(zip(left, reports, strict=True))
            for report in sorted(reports, key=lambda r: (not r.declared, -sum(r.files.values()))):
                merged = kinds.merge(kind, report.kinds[-1])
                if kinds.field_count(merged) <= max(kinds.FIELDS_MAX, kinds.field_count(kind)):
                    kind = merged
            done = {
                each: report
                for each, report in done.items()
                if not any(kinds.conflict(used, kind, columns=True) for used in report.kinds)
            }
        return kinds.settled(kind), list(done.values())

    def appender(self, schema: pa.Schema, files: Sequence[Location]) -> Append:
        lake, table = self.lake, self.table
        if self.transform is None:
            return partial(lake.append_files, table, schema, lambda _: files)
        if not files and lake.version(table) is not None:
            return partial(lake.append_files, table, lake.schema(table), lambda _: ())
        try:
            rows: object = self.transform(read_parquet(self.spark, schema, [*map(str, files)]))
        except AnalysisException:
            if files:
                raise
            # No record has shown the fields that the transform uses.
            return partial(lake.append_files, table, kinds.METADATA, lambda _: ())
        if not isinstance(rows, DataFrame):
            raise OptionError(f"the transform must return a DataFrame, not {type(rows).__name__}")
        return partial(lake.append_batch, table, rows if files else rows.limit(0))
