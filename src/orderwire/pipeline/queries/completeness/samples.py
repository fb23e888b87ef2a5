"""The samples that have reached the log, and what is wrong with their rows."""

from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from pyspark.sql import DataFrame, Row
from pyspark.sql import functions as F

from orderwire.base.names import is_name
from orderwire.pipeline.account.evidence import RowFault
from orderwire.pipeline.account.streams import NOT_INGESTED
from orderwire.pipeline.account.topics import DELETED
from orderwire.pipeline.log.offsets import TopicPartition
from orderwire.pipeline.queries.completeness import runs
from orderwire.pipeline.queries.completeness.columns import PLAIN
from orderwire.pipeline.queries.completeness.log_records import NOT_SELECTED
from orderwire.pipeline.queries.completeness.offsets import RECORD
from orderwire.pipeline.queries.completeness.survey import CHANGED
from orderwire.pipeline.sequences.spans import NO_OFFSET, Series, Span
from orderwire.records.names import topic_name
from orderwire.records.records import PARTITION
from orderwire.records.status.gaps import State

_SERIES = "topic", "plain_partition", "stream"
_FAULT = f"""
    case
        when copies = 0 and error = '{NOT_SELECTED}' then ''
        when copies = 0 and is_unread then 'unread'
        when copies = 0 then 'absent'
        when not is_whole then 'partial'
        when copies > 1 then 'repeated'
        when error is not null then 'error'
        else ''
    end
"""
_REPORTED: dict[str, tuple[State, str | None]] = {
    "unread": ("pending", NOT_INGESTED),
    "absent": ("lost", DELETED),
    "partial": ("lost", "partly_deleted"),
    "repeated": ("duplicate", None),
    "error": ("dead_letter", None),
}


class SampleFindings(NamedTuple):
    """What the driver collects. Its size depends on the streams and gaps, but not on the rows."""

    arrived: dict[Series, list[Span]]
    faults: dict[Series, list[RowFault]]
    first_ms: dict[TopicPartition, int]
    """The time of each partition's first checked record."""
    has_uncounted_rows: bool


def samples_of(records: DataFrame, logged: DataFrame | None, tasks: int) -> DataFrame:
    """Return one row per sample with its `fault`, given the table's records and the log's."""
    both = records.selectExpr(
        *RECORD, "copies", "is_whole", "error", "false as is_unread", "false as is_of_new_log"
    )
    if logged is not None:
        without_rows = logged.selectExpr(
            *RECORD,
            "0 as copies",
            "null as is_whole",
            "error",
            "offset >= position as is_unread",
            f"doubt <=> '{CHANGED}' as is_of_new_log",
        )
        both = both.unionByName(without_rows)
    both = both.selectExpr(
        "*",
        f"if(stream = {PLAIN}, partition, 0) as plain_partition",
        # A recreated topic uses its offsets again.
        f"if(stream = {PLAIN}, timestamp_ms, 0) as plain_ms",
    )
    least = "partition", "offset", "time_ms", "name", "source", "stream_topic"
    grouped = runs.in_blocks(both, _SERIES, "number", tasks).groupBy(
        *_SERIES, "block", "number", "plain_ms"
    )
    samples = grouped.agg(
        *(F.min(name).alias(name) for name in least),
        F.expr("every(is_unread) as is_unread"),
        F.expr("every(is_of_new_log) as is_of_new_log"),
        F.expr("sum(copies) as copies"),
        F.expr("max(is_whole) as is_whole"),
        F.expr("max_by(error, copies) as error"),
    )
    return samples.withColumn("fault", F.expr(_FAULT))


def findings_of(samples: DataFrame, partitions: Iterable[TopicPartition]) -> SampleFindings:
    """Reduce the result of `samples_of`."""
    single = runs.single_runs(samples, "number")
    summaries = single.groupBy("topic", "partition", "stream").agg(
        *runs.hull(),
        F.expr("min(source) as source"),
        F.expr("min(stream_topic) as stream_topic"),
        F.expr("any(fault != '') as has_faults"),
        F.expr("any(copies > 0 and is_whole is null) as has_uncounted_rows"),
    )
    shares = summaries.collect()
    first_ms: dict[TopicPartition, int] = {}
    for each in shares:
        where = TopicPartition(each.topic, each.partition)
        first_ms[where] = min(each.first_ms, first_ms.get(where, each.first_ms))
    return SampleFindings(
        _arrived(single, shares, Counter(where.topic for where in partitions)),
        _faults(samples) if any(each.has_faults for each in shares) else {},
        first_ms,
        any(each.has_uncounted_rows for each in shares),
    )


def _arrived(
    single: DataFrame, shares: list[Row], partition_counts: Counter[str]
) -> dict[Series, list[Span]]:
    """Return the spans of numbers that have reached the log, by series.

    `shares` has a row for each stream in each partition.
    """
    arrived = defaultdict(list)
    streams = {}
    spread = {each.stream for each in shares if each.partition != PARTITION}
    for each in shares:
        if each.stream == PLAIN:
            arrived[Series("plain", each.topic, each.partition)] = [runs.span_of(each)]
            continue
        name = each.stream_topic or topic_name(each.topic) or each.topic
        series = Series(
            "stream", each.topic, stream=each.stream, topic=name, source=each.source or ""
        )
        streams[each.topic, each.stream] = series
        if each.stream in spread:
            share = Series("share", partition=each.partition, stream=each.stream)
            arrived[share] = [runs.span_of(each)]
            count = partition_counts[each.topic]
            arrived[Series("partitions", stream=each.stream)] = [Span(0, count)]
    numbered = single.where(f"stream != {PLAIN}")
    for run in runs.consecutive(numbered, _SERIES).collect() if streams else ():
        span = runs.span_of(run)
        if run.stream in spread:
            span = span._replace(first_offset=NO_OFFSET, last_offset=NO_OFFSET)
        arrived[streams[run.topic, run.stream]].append(span)
    return {series: sorted(spans) for series, spans in arrived.items()}


def _faults(samples: DataFrame) -> dict[Series, list[RowFault]]:
    """Return the runs of faulty samples, by series.

    A topic's successive samples with the same fault are one run, and so is its backlog.
    """
    keys = [*_SERIES, "name", "is_unread", "is_of_new_log"]
    single = runs.single_runs(samples, "number", "if(fault = 'repeated', copies - 1, 1)")
    single = single.where(f"copies > 0 or error is distinct from '{NOT_SELECTED}'")
    faults = defaultdict(list)
    for run in runs.alike(single, keys).where("fault != ''").collect():
        state, reason = _REPORTED[run.fault]
        if state == "dead_letter":
            reason = run.error
        series = Series("stream", run.topic, stream=run.stream)
        if run.stream == PLAIN:
            series = Series("offsets", run.topic, run.plain_partition)
        name = run.name if is_name(run.name) else ""
        faults[series].append(RowFault(name, runs.span_of(run), state, reason))
    return dict(faults)
