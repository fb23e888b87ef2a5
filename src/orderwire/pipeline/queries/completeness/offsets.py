"""The records that a table holds, and the offsets that it lacks."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import pyarrow as pa
from pyspark.sql import DataFrame, Window
from pyspark.sql import functions as F

from orderwire.pipeline.log.offsets import OffsetRange, TopicPartition
from orderwire.pipeline.queries.completeness import runs
from orderwire.pipeline.queries.completeness.local_frames import local_frame
from orderwire.pipeline.queries.completeness.survey import CHANGED, RowExtent, StatusSurvey
from orderwire.pipeline.sequences.spans import NO_TIME, Series, Span, joined, within, without

RUNS_MAX = 100
"""Per partition. More runs of offsets are merged, as when the table takes every other record."""
_PARTITION = "topic", "partition"
_PLAN = pa.schema(
    [
        ("topic", pa.string()),
        ("partition", pa.int32()),
        *((name, pa.int64()) for name in ("start", "low", "rows_end", "position")),
        ("doubt", pa.string()),
        ("is_named", pa.bool_()),
    ]
)
RECORD = (
    *(*_PARTITION, "offset", "timestamp_ms", "time_ms"),
    *("stream", "number", "source", "stream_topic", "name"),
)
"""The columns of `metadata_of` that are equal in all rows of a record."""


class AbsentOffsets(NamedTuple):
    """The offsets without a row."""

    ranges: list[OffsetRange]
    """Those in the log. They may include offsets with rows."""
    skipped: dict[Series, list[Span]]
    """Those that the log no longer has."""


def extents_of(rows: DataFrame, starting_ms: int | None) -> dict[TopicPartition, RowExtent]:
    """Return the partitions of the result of `metadata_of`."""
    offset = F.col("offset")
    time_ms = F.col("timestamp_ms")
    found = rows.groupBy(*_PARTITION).agg(
        F.max(offset) + 1,
        F.max_by(time_ms, offset),
        F.min(F.when(time_ms >= F.lit(starting_ms), offset)),
        F.max(F.when(time_ms <= F.lit(starting_ms), offset)),
    )
    return {TopicPartition(*row[:2]): RowExtent(*row[2:]) for row in found.collect()}


def with_partitions(rows: DataFrame, survey: StatusSurvey, *, has_keys: bool) -> DataFrame:
    """Keep the selected partitions and add their offsets. Only shared ones keep their `name`."""
    partitions = (
        where._asdict() | each._asdict() | {"is_named": has_keys and where.topic in survey.shared}
        for where, each in survey.partitions.items()
    )
    plan = F.broadcast(local_frame(rows.sparkSession, partitions, _PLAN))
    name = F.expr("if(is_named and name is not null, name, '')")
    return rows.join(plan, [*_PARTITION]).withColumn("name", name)


def records_of(rows: DataFrame, tasks: int) -> DataFrame:
    """Reduce the result of `with_partitions` to one row per record.

    `is_whole` is null if nothing shows how many rows the record should have.
    """
    checked = runs.in_blocks(
        rows.where("offset >= start and offset < rows_end"), _PARTITION, "offset", tasks
    )
    keys = *RECORD, "block", "low"
    distinct = checked.groupBy(*keys, "row_id", "row_count").agg(
        F.expr("count(*) as copies"), F.expr("min(error) as error")
    )
    return distinct.groupBy(*keys).agg(
        F.expr("max(if(row_id is null, 1, copies)) as copies"),
        F.expr("if(count(*) > max(row_count), null, count(*) = max(row_count)) as is_whole"),
        F.expr("min(error) as error"),
    )


def absent_offsets(records: DataFrame, survey: StatusSurvey) -> AbsentOffsets:
    """Compare the result of `records_of` with the log's offsets."""
    held = _held_offsets(records)
    absent = AbsentOffsets([], {})
    corrupt = defaultdict(list)
    for lost in survey.corrupt:
        corrupt[lost.topic, lost.partition].append(Span(lost.start, lost.end - 1))
    for where, partition in sorted(survey.partitions.items()):
        spans = held.get(where, [])
        full = [each for each in spans if each.records == each.size]
        in_log = Span(max(partition.start, partition.low), partition.high - 1)
        for each in without([in_log], [] if partition.doubt == CHANGED else full):
            absent.ranges.append(OffsetRange(*where, each.first, each.last + 1))

        holes = without([Span(partition.start, partition.high - 1, NO_TIME, survey.read_ms)], spans)
        if expired := sorted(_expired(spans, holes, partition.low)):
            absent.skipped[Series("expired", *where)] = expired
        if damaged := within(holes, joined(corrupt[where])):
            absent.skipped[Series("corrupt", *where)] = damaged
    return absent


def _expired(held: Sequence[Span], holes: Sequence[Span], low: int) -> Iterator[Span]:
    yield from within(holes, [Span(0, low - 1)] if low else [])
    yield from (each for each in held if each.last < low and each.records < each.size)


def _held_offsets(records: DataFrame) -> dict[TopicPartition, list[Span]]:
    keys = *_PARTITION, "is_expired"
    single = runs.single_runs(records.withColumn("is_expired", F.expr("offset < low")), "offset")
    group = F.ntile(RUNS_MAX).over(Window.partitionBy(*keys).orderBy("first"))
    grouped = runs.consecutive(single, keys).withColumn("run", group)
    held = defaultdict(list)
    for row in grouped.groupBy(*keys, "run").agg(*runs.hull()).collect():
        held[TopicPartition(row.topic, row.partition)].append(runs.span_of(row))
    return {where: sorted(spans) for where, spans in held.items()}
