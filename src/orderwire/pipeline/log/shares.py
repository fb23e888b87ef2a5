"""How ranges are divided among tasks, and how a task reads its share.

The ingests and the Spark source both use this module, for any number of topics.
"""

from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass

import pyarrow as pa
from msgspec.structs import replace

from orderwire.pipeline.log import offsets
from orderwire.pipeline.log.arrow import mixed_batches, record_batches
from orderwire.pipeline.log.client import ReadLimits, TopicClient, fewer_collections
from orderwire.pipeline.log.exclusion import RecordFilter, all_records
from orderwire.pipeline.log.kafka_client import CLIENTS, Epochs, KafkaClient, Polled
from orderwire.pipeline.log.offsets import OffsetRange, RecordBytes
from orderwire.pipeline.log.outages import despite_outages
from orderwire.pipeline.spark.sizes import BATCH_BYTES, TASKS_PER_CORE

CLIENT_IDLE_MS = 60_000
ONE_TASK_ROWS_MAX = 100_000
ONE_TASK_BYTES_MAX = 8 << 20
"""A batch within both limits is one task, because more tasks and files cost more than they save."""
TASKS_MIN = 4
"""Any larger batch can use this many cores."""
TASK_ROWS_MIN = ONE_TASK_ROWS_MAX // TASKS_MIN
TASK_BYTES_MIN = ONE_TASK_BYTES_MAX // TASKS_MIN
SHORT_RANGE_ROWS = 2_000
"""Shorter ranges are read together, because starting a read costs more than their records."""

Settings = tuple[tuple[str, str], ...]


@dataclass(frozen=True, eq=False)
class Share:
    """Ranges of different partitions."""

    client: Settings
    ranges: Sequence[OffsetRange]
    unknown: RecordFilter = all_records
    """Leaves out the records that the account has counted before."""

    def read(self, columns: pa.Schema) -> Iterator[pa.RecordBatch]:
        """Like `read_ranges`, with a cached client and the default limits."""
        client = CLIENTS.borrow(self.client)
        try:
            with closing(read_ranges(client, self.ranges, columns, ReadLimits(), {})) as batches:
                yield from filter(len, map(self.unknown, batches))
        finally:
            CLIENTS.give_back(client, CLIENT_IDLE_MS)


def fits_one_task(ranges: Sequence[OffsetRange], record_bytes: RecordBytes) -> bool:
    """Return whether a further task would cost more than it saves."""
    size_bytes = offsets.estimated_bytes(ranges, record_bytes)
    return offsets.size(ranges) <= ONE_TASK_ROWS_MAX and size_bytes <= ONE_TASK_BYTES_MAX


def divide(
    client: Settings,
    ranges: Sequence[OffsetRange],
    record_bytes: RecordBytes,
    cores: int,
    task_rows_min: int = TASK_ROWS_MIN,
) -> list[Share]:
    """Divide ranges into up to one task per core, by size.

    A range is split only if each task gets `task_rows_min` rows or `TASK_BYTES_MIN`.
    """
    if ranges and fits_one_task(ranges, record_bytes):
        return [Share(client, ranges)]
    by_bytes = offsets.estimated_bytes(ranges, record_bytes) // TASK_BYTES_MIN
    count = min(cores, max(offsets.size(ranges) // task_rows_min, by_bytes))
    parts = offsets.balance(ranges, count, record_bytes) if count > 1 else unsplit(ranges, cores)
    return [Share(client, each) for each in parts]


def unsplit(ranges: Sequence[OffsetRange], cores: int) -> list[list[OffsetRange]]:
    """Divide ranges among tasks, so that each partition stays in one."""
    if len(ranges) <= TASKS_PER_CORE * cores:
        return [[each] for each in ranges]
    by_size = sorted(ranges, key=lambda each: each.end - each.start)
    return [sorted(by_size[at::cores]) for at in range(cores)]


def read_ranges(
    client: TopicClient,
    ranges: Sequence[OffsetRange],
    columns: pa.Schema,
    limits: ReadLimits,
    epochs: Epochs,
) -> Generator[pa.RecordBatch, None, None]:
    """Yield the records of different partitions, each in order. A batch may hold several topics.

    The columns are those of the source or of `RAW_RECORD`. Raises PipelineError.
    """
    topics = sorted({each.topic for each in ranges})
    # Otherwise librdkafka looks for the leaders of a new topic only once a second.
    despite_outages(lambda: client.partitions(topics), limits.outage_s)
    short = {each for each in ranges if each.end - each.start < SHORT_RANGE_ROWS}
    with fewer_collections(limits):
        if len(short) > 1 and isinstance(client, KafkaClient):
            for joined in _joined(client.read_many(sorted(short), limits, epochs), limits):
                yield from mixed_batches(joined, columns)
            ranges = [each for each in ranges if each not in short]
        for each in ranges:
            own_limits = replace(limits, epoch_max=epochs.get(each.where))
            for messages in client.read(each, own_limits):
                yield from record_batches(each.topic, each.partition, messages, columns)


def _joined(chunks: Iterable[Sequence[Polled]], limits: ReadLimits) -> Iterator[list[Polled]]:
    """Join the chunks of single responses, because each batch has a fixed cost to decode."""
    waiting: list[Polled] = []
    size = 0
    for chunk in chunks:
        if len(waiting) + len(chunk) > limits.chunk_messages or size >= BATCH_BYTES:
            yield _by_topic(waiting)
            waiting = []
            size = 0
        waiting += chunk
        size += sum(map(len, chunk))
    if waiting:
        yield _by_topic(waiting)


def _by_topic(messages: list[Polled]) -> list[Polled]:
    return sorted(messages, key=type(messages[0]).topic)
