"""Reads the metadata of some of the log's records on the executors."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame, SparkSession

from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.name_columns import name_columns
from orderwire.pipeline.errors import DataLossError, InterferenceError
from orderwire.pipeline.log.exclusion import Subset, within
from orderwire.pipeline.log.offsets import OffsetRange, limit_size
from orderwire.pipeline.log.order_columns import order_columns
from orderwire.pipeline.log.shares import Share
from orderwire.pipeline.sequences.scans import record_columns
from orderwire.pipeline.spark.compat import spark_schema
from orderwire.pipeline.spark.workers import run_partition

TASK_RECORDS_MAX = 500_000
NOT_SELECTED = "not_selected"
"""The `_error` of a record that the table does not take."""
_COPIED = "topic", "partition", "offset", "timestamp_ms", "key"
_ORDER = "_source", "_stream_topic", "_stream", "_sequence", "_stamp_ns"
_COLUMNS = pa.schema(
    [
        *(kinds.METADATA.field(f"_{name}") for name in _COPIED),
        *map(kinds.METADATA.field, _ORDER),
        ("_error", pa.string()),
    ]
)
_Subsets = Mapping[Subset, list[str]]


def read_metadata(
    spark: SparkSession,
    settings: Mapping[str, str],
    ranges: Iterable[OffsetRange],
    subsets: Mapping[str, Subset],
) -> DataFrame:
    """Return a row with a table's metadata columns for each record of at least one range."""
    topics_of: dict[Subset, list[str]] = {}
    for topic, subset in subsets.items():
        topics_of.setdefault(subset, []).append(topic)
    client = tuple(sorted(settings.items()))
    tasks = [[Share(client, each) for each in _rounds(own)] for own in _tasks(ranges)]
    read = partial(run_partition, _read, tasks, topics_of)
    numbers = spark.range(0, len(tasks), 1, len(tasks))
    return numbers.mapInArrow(read, spark_schema(_COLUMNS))


def _tasks(ranges: Iterable[OffsetRange]) -> list[list[OffsetRange]]:
    tasks: list[list[OffsetRange]] = []
    room = 0
    for each in limit_size(ranges, TASK_RECORDS_MAX):
        if each.end - each.start > room:
            tasks.append([])
            room = TASK_RECORDS_MAX
        tasks[-1].append(each)
        room -= each.end - each.start
    return tasks


def _rounds(ranges: Iterable[OffsetRange]) -> Iterable[list[OffsetRange]]:
    """Divide ranges into lists that have each partition at most once."""
    rounds: dict[int, list[OffsetRange]] = {}
    counts: dict[tuple[str, int], int] = {}
    for each in ranges:
        where = each.topic, each.partition
        counts[where] = counts.get(where, 0) + 1
        rounds.setdefault(counts[where], []).append(each)
    return rounds.values()


def _read(
    tasks: Sequence[Sequence[Share]], subsets: _Subsets, numbers: Iterable[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    for number in (each for batch in numbers for each in batch["id"].to_pylist()):
        for share in tasks[number]:
            try:
                for records in share.read(record_columns(is_typed=False)):
                    yield _metadata(records, subsets)
            except DataLossError as error:
                raise InterferenceError(
                    "the brokers deleted records while they were checked; call gaps again"
                ) from error


def _metadata(records: pa.RecordBatch, subsets: _Subsets) -> pa.RecordBatch:
    order = order_columns(records["topic"], records["partition"], records["headers"])
    robots = name_columns(records, order["_stream_topic"], shared=True)["_robot"]
    order["_source"] = pc.coalesce(robots, order["_source"])
    order["_stream"] = pc.if_else(order["_causes"].is_valid(), order["_stream"], None)
    indexes = pa.array(np.arange(len(records)))
    taken = within(subsets, records.select(["topic", "key"]).append_column("index", indexes))
    errors = pc.if_else(pc.is_in(indexes, taken["index"]), None, NOT_SELECTED)
    columns = [*records.select(_COPIED).columns, *(order[name] for name in _ORDER), errors]
    return pa.record_batch(columns, schema=_COLUMNS)
