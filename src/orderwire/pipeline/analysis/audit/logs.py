"""Audit the log of persistent topics against a trace, on Spark or in this process."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from itertools import groupby, starmap
from operator import itemgetter
from typing import TYPE_CHECKING, Any
from zlib import crc32

import pyarrow as pa

from orderwire.audit.logs.checks import LogChecks, Output, Row
from orderwire.audit.logs.report import FindingTally, LogFinding, LogReport, log_report
from orderwire.audit.logs.survey import TracedEvent, TraceSurvey, landmarks
from orderwire.pipeline.log.arrow import COLUMNS, record_batches
from orderwire.pipeline.log.client import ReadLimits, answered_bounds
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.pipeline.log.offsets import OffsetRange, limit_size
from orderwire.records.records import PARTITION
from orderwire.trace.errors import TraceError
from orderwire.trace.log_progress import REASON

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

    from orderwire.pipeline.analysis.named_source import Named

TASK_RECORDS = 100_000
_RECORDS = pa.schema(
    {name: COLUMNS[name] for name in ("topic", "partition", "offset", "key", "value", "headers")}
)


def audit_log(
    trace: "str | Named",
    brokers: str,
    *,
    spark: "SparkSession | None" = None,
    client_config: Mapping[str, str] | None = None,
) -> LogReport:
    """Compare a trace with the Kafka topics that its participants appended to.

    Args:
        trace: A file, a folder, a lake or `TOPIC@HOST:PORT`.
        brokers: Bootstrap servers of the log.
        spark: Session whose executors read and check. Without it, this process does, in memory.
        client_config: librdkafka properties, such as TLS and SASL settings.

    Raises:
        TraceError: The trace is unreadable or has no persistent writes.
        PipelineError: The log cannot be read.
    """
    from orderwire.pipeline.analysis.named_source import named_source  # executors lack deltalake

    source = named_source(trace, client_config)
    engine = _Local(source) if spark is None else _Spark(spark, source)
    # The trace is read first, so that the log has everything that it shows as acknowledged.
    marks = engine.events(["start", "end", "receive"])
    survey = TraceSurvey(engine.collect(engine.map(marks, landmarks)))
    if not survey.streams:
        raise TraceError(
            "the trace has no writes to a Persistent() topic; create the writers' participants"
            " with trace=Trace(...)"
        )
    topics = sorted({stream.kafka_topic for stream in survey.streams.values()})
    settings = [("bootstrap.servers", brokers), *(client_config or {}).items()]
    with closing(KafkaClient(settings)) as client:
        bounds = answered_bounds(client, client.partitions(topics))
    starts = {at.topic: each.low for at, each in bounds.items() if at.partition == PARTITION}
    trimmed = {
        name: sum(it.low for at, it in bounds.items() if at.topic == name) for name in starts
    }
    checks = LogChecks(survey, starts, trimmed)
    ranges = [OffsetRange(*at, *each) for at, each in bounds.items() if each.low < each.high]
    tasks = engine.distribute(limit_size(ranges, TASK_RECORDS))
    rows = engine.map(tasks, partial(_read, checks, settings))
    rows += engine.map(marks, checks.progress_rows)
    rows = engine.map(engine.sort(rows), partial(_check, checks.by_stream))
    messages = engine.events(["send", "deliver"], {run for run, *_ in survey.writers.values()})
    rows += engine.map(messages, checks.message_rows)
    rows = engine.map(engine.sort(rows), partial(_check, checks.by_message))
    rows = engine.map(engine.sort(rows), partial(_check, checks.by_writer))
    return log_report((finding for _, finding in engine.collect(rows)), topics)


def _read(
    checks: LogChecks, settings: list[tuple[str, str]], ranges: Iterable[OffsetRange]
) -> Iterator[Row]:
    with closing(KafkaClient(settings)) as client:
        records = (
            record
            for wanted in ranges
            for messages in client.read(wanted, ReadLimits())
            for batch in record_batches(wanted.topic, wanted.partition, messages, _RECORDS)
            for record in batch.to_pylist()
        )
        yield from _summed(checks.record_rows(records))


def _check(check: Callable[[Any, Iterable[Row]], Output], rows: Iterable[Row]) -> Iterator[Row]:
    return _summed(
        item
        for key, group in groupby(rows, lambda row: row[0][:1])
        for item in (check(key[0], group) if key else map(itemgetter(1), group))
    )


def _summed(output: Iterable[Row | LogFinding]) -> Iterator[Row]:
    """Pass on the rows, and then the sum of the findings under the empty key."""
    tally = FindingTally()
    for item in output:
        if isinstance(item, LogFinding):
            tally.add(item)
        else:
            yield item
    yield from (((), finding) for finding in tally.findings())


class _Local:
    """Runs the passes on lists."""

    def __init__(self, source: "Named") -> None:
        from orderwire.pipeline.analysis.audit.source import find_source

        self._trace = find_source(source)

    def events(self, kinds: Sequence[str], runs: set[str] | None = None) -> Any:
        return [
            TracedEvent(**row)
            for run in ([None] if runs is None else [*runs])
            for batch in self._trace.of_kinds(kinds, TracedEvent._fields, run).to_batches()
            for row in batch.to_pylist()
        ]

    def distribute(self, tasks: list[OffsetRange]) -> Any:
        return tasks

    def map(self, rows: Any, function: Callable[[Any], Iterable[Any]]) -> Any:
        return list(function(rows))

    def sort(self, rows: Any) -> Any:
        return sorted(rows, key=itemgetter(0))

    def collect(self, rows: Any) -> Any:
        return rows


class _Spark:
    """Runs the passes on RDDs, whose sort spills to disk."""

    def __init__(self, spark: "SparkSession", source: "Named") -> None:
        from orderwire.pipeline.analysis.event_source import open_events
        from orderwire.pipeline.spark.shipping import prepare_executors

        prepare_executors(spark, "scipy")
        self._context = spark.sparkContext
        self._tasks = self._context.defaultParallelism
        events = open_events(spark, source).select(*TracedEvent._fields)
        self._events = events.where((events.kind != "receive") | (events.reason == REASON))

    def events(self, kinds: Sequence[str], runs: set[str] | None = None) -> Any:
        events = self._events.where(self._events.kind.isin(*kinds))
        if runs:
            events = events.where(events.run_id.isin(*runs))
        return events.rdd.mapPartitions(partial(starmap, TracedEvent))

    def distribute(self, tasks: list[OffsetRange]) -> Any:
        self._tasks = max(self._tasks, sum(task.end - task.start for task in tasks) // TASK_RECORDS)
        return self._context.parallelize(tasks, max(1, min(len(tasks), self._tasks)))

    def map(self, rows: Any, function: Callable[[Any], Iterable[Any]]) -> Any:
        from orderwire.pipeline.spark.workers import run_partition

        return rows.mapPartitions(partial(run_partition, function))

    def sort(self, rows: Any) -> Any:
        return rows.repartitionAndSortWithinPartitions(
            self._tasks, lambda key: crc32(repr(key[:1]).encode())
        )

    def collect(self, rows: Any) -> Any:
        return rows.collect()
