"""The audit on Spark: tasks run the kernels of `audit` on time slices and return findings.

There are three strategies, all of which find exactly what a single process finds:

* By default, each task reads its slices' time range from Parquet files, so no event passes through
  the JVM. These jobs are plain RDD tasks without a query plan, which limits Spark's overhead to
  about 25 ms of CPU per task.
* For a DataFrame without files, events are copied to the slices that need them, and shuffled by
  slice.
* A large run that neither strategy divides well gets the split audit (see `splitting`).
"""

import itertools
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from typing import Any

import pyarrow as pa
from msgspec.structs import replace
from pyspark import StorageLevel
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from orderwire.audit.batch.audit import AuditOptions, plan_run
from orderwire.audit.batch.discovery_audit import domain_of, times_in
from orderwire.audit.batch.source import (
    ParquetSource,
    RowGroup,
    TraceSource,
    open_source,
    settings_of,
)
from orderwire.audit.batch.total_audit import has_total_order
from orderwire.audit.kernels.lives import lives_of
from orderwire.audit.kernels.slices import EVENTS_TARGET
from orderwire.audit.kernels.survey import Survey, join_surveys
from orderwire.base.tabular.locations import locate, open_input
from orderwire.pipeline.analysis.audit.rounds import (
    PAIRS_DDL,
    VIOLATIONS_DDL,
    AuditPlan,
    AuditRound,
    SparkAudit,
    audit_in_rounds,
    round_of,
    unpacked_frame,
    violations_frame,
)
from orderwire.pipeline.analysis.audit.shuffle import ShuffledRounds, plan_frame
from orderwire.pipeline.analysis.audit.splitting import LargeRuns, shares_of
from orderwire.pipeline.analysis.audit.spread import AuditEngine
from orderwire.pipeline.analysis.audit.tasks import (
    EXAMPLES_PART,
    VIOLATIONS_PART,
    Files,
    SliceResult,
    Task,
    audit_from_files,
    audit_opened,
    opened,
    pairs_from_files,
    survey_groups,
    violations_from_files,
)
from orderwire.pipeline.analysis.audit.topic_trace import read_topic
from orderwire.pipeline.analysis.event_source import file_events, topic_source
from orderwire.pipeline.analysis.named_source import EVENTS, Named, NamedTopic, named_source
from orderwire.pipeline.ingestion.traces import decoded_events
from orderwire.pipeline.log.arrays import unpack
from orderwire.pipeline.spark import compat
from orderwire.pipeline.spark.shipping import prepare_executors
from orderwire.pipeline.storage.lake import Lake
from orderwire.trace.errors import TraceError
from orderwire.trace.reader import trace_files
from orderwire.trace.schema import SINCE

EVENTS_PER_TASK = EVENTS_TARGET
"""Minimum events per task, to amortise the cost of starting it."""
EVENTS_PER_SURVEY = 500_000
ONE_TASK_BYTES = 8 * 2**20
"""Arrow files whose total size is below this are audited in one task."""
VIOLATIONS_KEPT_BYTES = 16 * 2**20
"""Most bytes of packed violations, over all slices, that reach the driver with the findings.

Larger amounts stay on the executors.
"""
_audits = itertools.count()


@contextmanager
def audit_source(
    spark: SparkSession, source: str | Named, options: AuditOptions | None = None
) -> Iterator[SparkAudit]:
    """Audit a source of `orderwire audit`: a file, a folder, a lake, or TOPIC@HOST:PORT.

    Only the executors read events, so they must be able to reach the source.
    """
    options = options or AuditOptions()
    prepare_executors(spark, "scipy")
    whole = options.waiting or options.clocks  # these checks need a run in one piece
    match named_source(source):
        case Lake() as lake:
            audited = audit_files(spark, lake.files(EVENTS), options, versioned=False)
        case NamedTopic() as named:
            events = decoded_events(topic_source(named).batch(spark, named.topic))
            read = partial(read_topic, named.topic, named.client)
            audited = _audit_decoded(events, options, f"topic {named}", read if whole else None)
        case path:
            files = trace_files(path)
            if all(file.suffix == ".parquet" for file in files):
                audited = audit_files(spark, list(map(str, files)), options)
            else:
                whole = whole or sum(open_input(file).size() for file in files) < ONE_TASK_BYTES
                opener = partial(open_source, path.absolute()) if whole else None
                audited = _audit_decoded(file_events(spark, files), options, str(path), opener)
    with audited as found:
        yield found


@contextmanager
def _audit_decoded(
    events: DataFrame,
    options: AuditOptions,
    origin: str,
    open_whole: Callable[[], TraceSource] | None,
) -> Iterator[SparkAudit]:
    """Audit events by a shuffle, or in one task that reads them with `open_whole`."""
    spark = events.sparkSession
    with ExitStack() as held:

        def shuffled() -> SparkAudit:
            held.callback(events.persist(StorageLevel.DISK_ONLY).unpersist)
            if not events.count():
                raise TraceError(f"{origin} is empty")
            sliceable = replace(options, waiting=False, clocks=False)
            return held.enter_context(audit_frame(events, sliceable))

        if open_whole is None:
            yield shuffled()
            return
        yield _audit_in_one_task(spark, open_whole, options, lambda: shuffled().pairs)


@contextmanager
def audit_files(
    spark: SparkSession,
    files: Sequence[str],
    options: AuditOptions | None = None,
    *,
    versioned: bool = True,
) -> Iterator[SparkAudit]:
    """Audit a trace in Parquet files that the driver and the workers can read.

    This is the default strategy. A trace that is too short to slice is audited in one task. Raises
    TraceError.
    """
    options = options or AuditOptions()
    prepare_executors(spark, "scipy")
    groups = ParquetSource(files, versioned=versioned).groups()
    # Workers keep the session's initial working directory, even if the driver's has changed.
    names = tuple(str(locate(file).absolute()) for file in files)
    trace = Files(names, versioned, next(_audits))
    events = sum(group.events for group in groups)
    rounds = _FileRounds(spark, trace, events)

    def pairs() -> DataFrame:
        plans = _plan(spark, trace, groups, options)
        tasks = [task for plan in plans.values() for task in plan.share_tasks()]
        return rounds.pairs(tasks) if tasks else spark.createDataFrame([], PAIRS_DDL)

    if events < 2 * (options.slice_events or EVENTS_TARGET):
        yield _audit_in_one_task(spark, partial(opened, trace), options, pairs)
        return
    plans = _plan(spark, trace, groups, options)
    with closing(rounds), AuditEngine(spark) as engine:
        engine.task_rows.add(max(sum(it.events for it in part) for part in _surveys(spark, groups)))
        splitter = LargeRuns(spark, engine, options, trace)
        yield audit_in_rounds(spark, plans, options, rounds, splitter)


@contextmanager
def audit_frame(events: DataFrame, options: AuditOptions | None = None) -> Iterator[SparkAudit]:
    """Audit a trace in any DataFrame with the trace's columns, by a shuffle."""
    options = options or AuditOptions()
    if options.waiting or options.clocks:
        raise ValueError("waiting and clocks need files: write the trace to Parquet first")
    prepare_executors(events.sparkSession, "scipy")
    for name in SINCE:  # columns that an older trace does not have
        if name not in events.columns:
            events = events.withColumn(name, F.lit(None).cast("bigint"))
    spark = events.sparkSession
    splitter = None
    with closing(ShuffledRounds(events)) as rounds, ExitStack() as held:
        if compat.has_jvm(spark):  # Spark Connect has no RDDs
            splitter = LargeRuns(spark, held.enter_context(AuditEngine(spark)), options, events)
        yield audit_in_rounds(spark, plan_frame(events, options), options, rounds, splitter)


class _FileRounds:
    """Runs tasks that read their slices from files."""

    def __init__(self, spark: SparkSession, trace: Files, events: int) -> None:
        self._spark = spark
        self._trace = trace
        self._events = events
        self._cached: list[DataFrame] = []

    def __call__(self, tasks: Sequence[Task]) -> AuditRound:
        """Audit these slices."""
        audit = partial(audit_from_files, keep_bytes=VIOLATIONS_KEPT_BYTES // len(tasks))
        found: list[SliceResult] = self._run(audit, tasks).collect()
        left = {
            (slice_.run_id, slice_.low)
            for slice_ in found
            if EXAMPLES_PART in slice_.parts and VIOLATIONS_PART not in slice_.parts
        }

        def others(runs: Collection[str]) -> DataFrame | None:
            again = [
                task
                for task in tasks
                if task.piece.run_id in runs and (task.piece.run_id, task.piece.low) in left
            ]
            return self._violations(again) if again else None

        return round_of(found, others)

    def close(self) -> None:
        """Unpersist the cached findings."""
        for frame in self._cached:
            frame.unpersist()

    def _violations(self, tasks: Sequence[Task]) -> DataFrame:
        payloads = self._run(violations_from_files, tasks)
        frame = unpacked_frame(self._spark, payloads, VIOLATIONS_DDL).persist()
        self._cached.append(frame)
        return frame

    def pairs(self, tasks: Sequence[Task]) -> DataFrame:
        """Return when participants first listed each other, for these discovery tasks."""
        return unpacked_frame(self._spark, self._run(pairs_from_files, tasks), PAIRS_DDL)

    def _run(self, function: Callable[..., Iterator[Any]], tasks: Sequence[Task]) -> Any:
        """Return an RDD of a function's results for the tasks."""
        count = min(len(tasks), _tasks(self._spark, self._events, EVENTS_PER_TASK))
        spread = self._spark.sparkContext.parallelize(tasks, count)
        return spread.mapPartitions(partial(function, files=self._trace))


def _audit_in_one_task(
    spark: SparkSession,
    open_trace: Callable[[], TraceSource],
    options: AuditOptions,
    pairs: Callable[[], DataFrame],
) -> SparkAudit:
    task = spark.sparkContext.parallelize([open_trace], 1)
    ((report, rows),) = task.map(partial(audit_opened, options=options)).collect()
    return SparkAudit(report, lambda: violations_frame(spark, unpack(rows)), pairs)


def _plan(
    spark: SparkSession, trace: Files, groups: Sequence[RowGroup], options: AuditOptions
) -> dict[str, AuditPlan]:
    """Survey the trace in parallel, and divide its runs into slices."""
    parts = _surveys(spark, groups)
    found: list[tuple[list[Survey], bytes, bytes]] = (
        spark.sparkContext.parallelize(parts, len(parts))
        .mapPartitions(partial(survey_groups, files=trace))
        .collect()
    )
    starts = pa.concat_tables([unpack(packed) for _, packed, _ in found])
    truth = pa.concat_tables([unpack(packed) for _, _, packed in found])
    runs: dict[str, list[Survey]] = {}
    for surveys, _, _ in found:
        for surveyed in surveys:
            runs.setdefault(surveyed.run_id, []).append(surveyed)
    source = ParquetSource(trace.names, versioned=trace.versioned)
    plans = {}
    for run_id, surveys in sorted(runs.items()):
        surveyed = join_surveys(surveys)
        settings, odd = settings_of(starts, run_id)
        slices = plan_run(surveyed, settings, options.slice_events)
        assumed = settings or surveyed.assumed()
        lives = lives_of(starts, run_id)
        domain = domain_of(
            surveyed,
            settings,
            truth,
            options.slice_events,
            lives=lives,
            times_of=times_in(source, run_id),
        )
        total = has_total_order(settings, surveyed.views, options.expect)
        extent = surveyed.extent()
        plans[run_id] = AuditPlan(extent, settings, assumed, odd, slices, domain, lives, total)
    return plans


def _surveys(spark: SparkSession, groups: Sequence[RowGroup]) -> list[list[RowGroup]]:
    events = sum(group.events for group in groups)
    return shares_of(groups, _tasks(spark, events, EVENTS_PER_SURVEY))


def _tasks(spark: SparkSession, events: int, events_per_task: int) -> int:
    """Return the number of tasks for `events` events: at least one per core."""
    return max(spark.sparkContext.defaultParallelism, events // events_per_task)
