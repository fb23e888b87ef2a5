"""The records that one task reads: ranges of any number of topics."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any, TypeVar

import pyarrow as pa
from pyspark.sql import SparkSession

from orderwire.kernel.files import make_directories
from orderwire.pipeline.account.arrivals import Parcel
from orderwire.pipeline.account.numbering import Collector
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.lake_files import NOT_SHARED, TASKS_PER_CORE
from orderwire.pipeline.source import offsets
from orderwire.pipeline.source.arrow import mixed_batches, record_batches
from orderwire.pipeline.source.client import ReadLimits, fewer_collections
from orderwire.pipeline.source.kafka_client import CLIENTS, Polled
from orderwire.pipeline.source.offsets import OffsetRange, TopicPartition
from orderwire.pipeline.storage.parts import PartWriter
from orderwire.pipeline.tables import TABLES
from orderwire.trace.locations import Location

CLIENT_IDLE_MS = 60_000
TASK_ROWS_MIN = 100_000
SHORT_RANGE_ROWS = 2_000
"""Shorter ranges are read together, because starting a read costs more than their records."""
_SOURCE_NAMES = {"timestamp_ms": "timestampMs", "timestamp_type": "timestampType"}

T = TypeVar("T")
Settings = tuple[tuple[str, str], ...]


@dataclass(frozen=True, eq=False)
class Share:
    """Ranges of different partitions."""

    client: Settings
    ranges: Sequence[OffsetRange]
    fetched: Sequence[Polled] | None = None
    """Their records, if the driver has read them. Such a share cannot be sent to an executor."""

    def read(self, columns: pa.Schema) -> Iterator[pa.RecordBatch]:
        """Yield some columns of `raw_messages`. A batch may hold several topics."""
        wanted = pa.schema(c.with_name(_SOURCE_NAMES.get(c.name, c.name)) for c in columns)
        if self.fetched is None:
            batches = self._from_brokers(wanted)
        else:
            batches = iter(mixed_batches(self.fetched, wanted) if self.fetched else ())
        for batch in batches:
            yield batch.rename_columns(columns.names)

    def _from_brokers(self, columns: pa.Schema) -> Iterator[pa.RecordBatch]:
        client, limits = CLIENTS.borrow(self.client), ReadLimits()
        short = []
        try:
            # Otherwise librdkafka looks for the leaders of a new topic only once a second.
            client.partitions(sorted({each.topic for each in self.ranges}))
            with fewer_collections(limits):
                for each in self.ranges:
                    if each.end - each.start < SHORT_RANGE_ROWS and len(self.ranges) > 1:
                        short.append(each)
                        continue
                    for messages in client.read(each, limits):
                        yield from record_batches(each.topic, each.partition, messages, columns)
                for messages in client.read_many(short) if short else ():
                    yield from mixed_batches(messages, columns)
        finally:
            CLIENTS.give_back(client, CLIENT_IDLE_MS)


def divide(
    client: Settings,
    ranges: Sequence[OffsetRange],
    fetched: Mapping[TopicPartition, Sequence[Polled]] | None,
    cores: int,
    task_rows_min: int = TASK_ROWS_MIN,
) -> list[Share]:
    """Divide ranges among tasks, each of which writes its own files."""
    if fetched is not None:
        records = [each for r in ranges for each in fetched[TopicPartition(r.topic, r.partition)]]
        return [Share(client, ranges, records)]
    rows = sum(each.end - each.start for each in ranges)
    if len(ranges) <= TASKS_PER_CORE * cores:
        pieces = offsets.split(ranges, min(cores, rows // task_rows_min))
        return [Share(client, [each]) for each in pieces]
    by_size = sorted(ranges, key=lambda each: each.end - each.start)
    return [Share(client, sorted(by_size[at::cores])) for at in range(cores)]


def map_tasks(
    spark: SparkSession, task: Callable[[Any], T], items: Sequence[Any], *, in_driver: bool
) -> list[T]:
    """Return a task's result for each item, from one Spark job or from this process."""
    if in_driver or not items:
        return [task(item) for item in items]
    context = spark.sparkContext
    slices = min(len(items), TASKS_PER_CORE * context.defaultParallelism)
    return context.parallelize(items, slices).map(task).collect()


def by_topic(records: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
    """Cut a batch wherever the topic changes."""
    if len(records["topic"].unique()) == 1:
        yield records
        return
    start = 0
    for _, run in groupby(records["topic"].to_pylist()):
        count = len(list(run))
        yield records.slice(start, count)
        start += count


def make_folder(folder: Location) -> None:
    """Create the folder for a job's files. Emptying it could delete those of another writer."""
    if isinstance(folder, Path):
        make_directories(folder)


def copy_records(folder: Location, share: Share) -> tuple[dict[str, int], list[Parcel]]:
    """Write records as rows of `raw_messages`. Return the rows per file, and their numbers."""
    if isinstance(folder, Path) and not folder.is_dir():
        raise LakeError(f"an executor cannot see {folder}. {NOT_SHARED}")
    writer, arrivals = PartWriter(folder), Collector()
    for records in share.read(TABLES["raw_messages"].schema):
        writer.write(pa.table(records))
        arrivals.add(records)
    return writer.close(), arrivals.parcels()
