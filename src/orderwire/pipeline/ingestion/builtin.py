"""Ingests topics into the built-in tables, exactly once; see `ingestion.loop`."""

import json
from collections.abc import Callable, Iterable
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event

import msgspec
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.streaming.query import StreamingQuery

from orderwire.persistence.names import any_name
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.ingestion.checkpoints import CHECKPOINTS as CHECKPOINTS
from orderwire.pipeline.ingestion.checkpoints import application_of as application_of
from orderwire.pipeline.ingestion.checkpoints import end_offsets, release_after
from orderwire.pipeline.ingestion.failures import ATTEMPTS_MAX as ATTEMPTS_MAX
from orderwire.pipeline.ingestion.failures import restarting as restarting
from orderwire.pipeline.ingestion.loop import Destination, Loop
from orderwire.pipeline.ingestion.options import IngestOptions
from orderwire.pipeline.ingestion.progress import Progress
from orderwire.pipeline.ingestion.raw import RawMessages
from orderwire.pipeline.ingestion.raw import raw_rows as raw_rows
from orderwire.pipeline.ingestion.resume import Recovery as Recovery
from orderwire.pipeline.ingestion.selection import NO_MATCH as NO_MATCH
from orderwire.pipeline.ingestion.selection import Wanted
from orderwire.pipeline.ingestion.status_watch import StatusWatch
from orderwire.pipeline.ingestion.topic_source import OWN_FORMAT as OWN_FORMAT
from orderwire.pipeline.ingestion.topic_source import TopicSource as TopicSource
from orderwire.pipeline.ingestion.traces import REJECTED as REJECTED
from orderwire.pipeline.ingestion.traces import Land as Land
from orderwire.pipeline.ingestion.traces import Traces
from orderwire.pipeline.ingestion.traces import decoded_events as decoded_events
from orderwire.pipeline.ingestion.traces import dest_rows as dest_rows
from orderwire.pipeline.ingestion.traces import event_rows as event_rows
from orderwire.pipeline.ingestion.traces import land_trace as land_trace
from orderwire.pipeline.ingestion.traces import new_events as new_events
from orderwire.pipeline.ingestion.writer import TopicWriter, Totals, open_writer
from orderwire.pipeline.journal.log import IngestLog, Skipped
from orderwire.pipeline.log import names
from orderwire.pipeline.maintenance.upkeep import Maintenance
from orderwire.pipeline.spark.intervals import interval_seconds
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.lake_files import reset_folder, spark_path

_INTERVAL_MIN_S = 0.01


class Ingested(msgspec.Struct, frozen=True, omit_defaults=True):
    """The rows that an ingest added to each table, and the records that it skipped on request."""

    raw_messages: int
    events: int
    dests: int
    skipped: tuple[Skipped, ...] = ()


def landed_messages(spark: SparkSession, lake: Lake, topic: str) -> DataFrame:
    """The messages of a topic that are in the lake, as rows of `raw_messages`."""
    return lake.read(spark, "raw_messages").where(F.col("topic") == any_name(topic))


def start_ingest(
    spark: SparkSession,
    source: TopicSource,
    lake: Lake,
    *,
    topics: Iterable[str] = (),
    trace_topics: Iterable[str] = (),
    every: str | None = None,
    recovery: Recovery | None = None,
) -> list[StreamingQuery]:
    """Start one query per topic. Each holds its topic's lock until it terminates.

    `every` is the interval between micro-batches (`"1 second"`). With None, a query ends when it
    has read the records that existed at its start. Failed queries are not restarted. Raises
    PipelineError, and leaves no query running, if a topic cannot be continued exactly once.
    """

    def resolved(name: str) -> str:
        as_it_is = source.format != OWN_FORMAT or names.KAFKA_NAME.fullmatch(name)
        return any_name(name) if as_it_is else source.kafka_topic(name)

    logs = [
        IngestLog(lake, topic, trace=trace)
        for given, trace in ((topics, False), (trace_topics, True))
        for topic in dict.fromkeys(map(resolved, given))
    ]
    queries = []
    with ExitStack() as started:
        for log in logs:
            with ExitStack() as held:
                probe = held.enter_context(closing(source.probe(spark, log.topic)))
                starting = source.start_of(log.topic)
                opening = open_writer(log, probe, starting, recovery or Recovery(), Totals())
                writer = held.enter_context(opening)
                queries.append(_start_query(spark, source, writer, every, held))
                release_after(queries[-1], held.pop_all())
            started.callback(queries[-1].stop)
        started.pop_all()
    return queries


def _start_query(
    spark: SparkSession,
    source: TopicSource,
    writer: TopicWriter,
    every: str | None,
    held: ExitStack,
) -> StreamingQuery:
    """Start a topic's streaming query, in which Spark chooses where batches end.

    Its checkpoint serves only this query.
    """
    log = writer.log
    destination = (Traces if log.trace else RawMessages)(spark, source, log.lake)
    destination.open(writer.planner)
    destination.add_topics({log.topic: writer.plan})
    if writer.planner.must_commit:
        destination.land_frame(writer.planner.plan({}), None)
    if isinstance(log.lake.root, Path):
        checkpoint = log.lake.root / CHECKPOINTS / log.name
    else:  # only the driver uses it
        checkpoint = Path(held.enter_context(TemporaryDirectory(prefix="orderwire-ingest-")))
    reset_folder(checkpoint)

    status = None
    if not log.trace:
        status = StatusWatch(source, writer.planner, Wanted([log.topic]).id, ())
        held.callback(status.close)

    def land(messages: DataFrame, batch: int) -> None:
        ends = end_offsets(checkpoint, batch, log.topic)
        if status:
            status.read()
        planned = writer.next_batch(ends)
        if planned.ranges:
            destination.land_frame(planned, messages)
        if status:
            status.save()

    starting = json.dumps({log.topic: writer.offsets})
    source = msgspec.structs.replace(source, starting=starting, starting_ms=None)
    query = (
        source.ingest_stream(spark, log.topic)
        .writeStream.queryName(f"ingest {'trace' if log.trace else 'raw'} {log.topic}")
        .foreachBatch(land)
        .option("checkpointLocation", spark_path(checkpoint))
    )
    if every is None:
        return query.trigger(availableNow=True).start()
    return query.trigger(processingTime=every).start()


def ingest(
    spark: SparkSession,
    source: TopicSource,
    lake: Lake,
    *,
    topics: Iterable[str] = (),
    trace_topics: Iterable[str] = (),
    recovery: Recovery | None = None,
    topic_pattern: str | None = None,
    on_progress: Callable[[Progress], None] | None = None,
    exclude: Iterable[str] | str = (),
    maintenance: Maintenance | None = None,
) -> Ingested:
    """Add every record that the topics hold now and the lake lacks.

    `topics`, `topic_pattern`, `exclude`, `maintenance` and `on_progress` are as for `ingest_table`.
    Raises PipelineError if a topic cannot be continued exactly once (see `Recovery`), and
    StreamingQueryException if a batch fails; `spark.failures.cause_of` extracts the cause.
    """
    return run_builtin(spark, lake, IngestOptions.from_arguments(locals()))


def follow_ingest(
    spark: SparkSession,
    source: TopicSource,
    lake: Lake,
    *,
    topics: Iterable[str] = (),
    trace_topics: Iterable[str] = (),
    every: str = "1 second",
    recovery: Recovery | None = None,
    topic_pattern: str | None = None,
    stop: Event | None = None,
    maintenance: Maintenance | None = None,
    on_progress: Callable[[Progress], None] | None = None,
    exclude: Iterable[str] | str = (),
) -> Ingested:
    """Like `ingest`, but keep adding new records, also after outages, until `stop` is set.

    Without `stop`, the ingest has a query in `spark.streams.active`, and ends when that is stopped.
    `maintenance` is as for `ingest_table`.
    """
    options = IngestOptions.from_arguments(locals() | {"interval_s": _seconds(every)})
    with ExitStack() as held:
        if stop is None:
            idle = spark.readStream.format("rate").load().writeStream.format("noop")
            query = idle.trigger(processingTime="365 days").start()
            held.callback(query.stop)
            stopping = ExitStack()
            stopping.callback(options.stop.set)
            release_after(query, stopping)
        return run_builtin(spark, lake, options)


def run_builtin(spark: SparkSession, lake: Lake, options: IngestOptions) -> Ingested:
    """Internal: `ingest` and `follow_ingest`, with their options as one value."""
    work: list[tuple[Wanted, Destination]] = []
    if options.topics or options.topic_pattern is not None:
        work.append((options.wanted(), RawMessages(spark, options.source, lake)))
    if options.trace_topics:
        work.append((Wanted(options.trace_topics), Traces(spark, options.source, lake)))
    loop = Loop(spark, options)
    if work:
        loop.run(*work)
    rows = loop.totals.rows
    skipped = tuple(loop.totals.skipped)
    return Ingested(rows["raw_messages"], rows["events"], rows["dests"], skipped)


def _seconds(every: str) -> float:
    """Read an interval as Spark's triggers take it. Raises OptionError."""
    if (seconds := interval_seconds(every)) is None:
        raise OptionError(f"every={every!r}; expected an interval such as '500 milliseconds'")
    return max(seconds, _INTERVAL_MIN_S)
