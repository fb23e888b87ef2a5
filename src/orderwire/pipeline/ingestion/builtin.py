"""Ingests topics into the built-in tables, exactly once; see `ingestion.loop`."""

from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event, Lock

import msgspec
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.streaming.query import StreamingQuery

from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.ingestion.checkpoints import release_after
from orderwire.pipeline.ingestion.loop import Destination, IngestLoop
from orderwire.pipeline.ingestion.options import IngestOptions
from orderwire.pipeline.ingestion.progress import Progress
from orderwire.pipeline.ingestion.raw import RawMessages
from orderwire.pipeline.ingestion.resume import Recovery
from orderwire.pipeline.ingestion.selection import WantedTopics
from orderwire.pipeline.ingestion.topic_source import OWN_FORMAT, TopicSource
from orderwire.pipeline.ingestion.traces import (
    Traces,
)
from orderwire.pipeline.journal.journal import RAW
from orderwire.pipeline.journal.state import Skipped
from orderwire.pipeline.log import names
from orderwire.pipeline.maintenance.settings import Maintenance
from orderwire.pipeline.spark.intervals import interval_seconds
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.lake_files import spark_path
from orderwire.records.names import any_name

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

    A micro-batch runs the loop of `follow_ingest`, which reads the records itself. The query's
    progress therefore counts no input rows.
    """
    interval_s = None if every is None else _seconds(every)
    options = IngestOptions(source=source, interval_s=interval_s, recovery=recovery or Recovery())

    def resolved(name: str) -> str:
        as_it_is = source.format != OWN_FORMAT or names.KAFKA_NAME.fullmatch(name)
        return any_name(name) if as_it_is else source.kafka_topic(name)

    work = [
        (topic, kind(spark, source, lake))
        for given, kind in ((topics, RawMessages), (trace_topics, Traces))
        for topic in dict.fromkeys(map(resolved, given))
    ]
    queries = []
    with ExitStack() as started:
        for topic, destination in work:
            loop = IngestLoop(spark, replace(options, stop=Event()))
            queries.append(_start_query(loop, topic, destination, every))
            started.callback(queries[-1].stop)
        started.pop_all()
    return queries


def _start_query(
    loop: IngestLoop, topic: str, destination: RawMessages, every: str | None
) -> StreamingQuery:
    """Start a query that polls the loop at its start, and then whenever the topic has grown.

    The table holds the position, so the query's checkpoint is temporary.
    """
    stop = loop.options.stop
    polling = Lock()

    def land(_messages: DataFrame, _batch: int) -> None:
        with polling:
            if not stop.is_set():
                poll()

    def finish() -> None:
        with polling:  # Python may still run a micro-batch of a query that has terminated
            pass

    with ExitStack() as held:
        poll = held.enter_context(loop.polled_by_caller((WantedTopics([topic]), destination)))
        checkpoint = Path(held.enter_context(TemporaryDirectory(prefix="orderwire-ingest-")))
        held.callback(finish)
        held.callback(stop.set)
        writer = (
            loop.options.source.growth(loop.spark, topic)
            .writeStream.queryName(
                f"ingest {'raw' if destination.table == RAW else 'trace'} {topic}"
            )
            .foreachBatch(land)
            .option("checkpointLocation", spark_path(checkpoint))
        )
        if every is None:
            query = writer.trigger(availableNow=True).start()
        else:
            query = writer.trigger(processingTime=every).start()
        release_after(query, held.pop_all())
    return query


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
    work: list[tuple[WantedTopics, Destination]] = []
    if options.topics or options.topic_pattern is not None:
        work.append((options.wanted(), RawMessages(spark, options.source, lake)))
    if options.trace_topics:
        work.append((WantedTopics(options.trace_topics), Traces(spark, options.source, lake)))
    loop = IngestLoop(spark, options)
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
