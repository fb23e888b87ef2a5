"""A whole trace topic in the memory of one process or task."""

from collections.abc import Iterator
from contextlib import closing

import pyarrow as pa

from orderwire.audit.batch.source import TableSource
from orderwire.pipeline.errors import PipelineError, UnknownTopicError
from orderwire.pipeline.log.client import KafkaMessage, ReadLimits, read_all
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.pipeline.log.offsets import TopicPartition
from orderwire.trace.errors import TraceError
from orderwire.trace.reader import read_record
from orderwire.trace.schema import arrow_schema


def read_topic(topic: str, settings: list[tuple[str, str]]) -> TableSource:
    """Read all of a trace topic, as it is now, into memory."""
    with closing(KafkaClient(settings)) as client:
        tables = [table for table in _records(client, topic) if table.num_rows]
    origin = f"topic {topic}@{dict(settings)['bootstrap.servers']}"
    if not tables:
        raise TraceError(f"{origin} is empty")
    return TableSource(pa.concat_tables(tables).cast(arrow_schema()), origin)


def _records(client: KafkaClient, topic: str) -> Iterator[pa.Table]:
    partitions = client.partitions([topic])
    if not partitions:
        raise UnknownTopicError(f"the broker has no topic {topic!r}")
    bounds = client.bounds(partitions)
    unheard = [str(partition) for partition in partitions if partition not in bounds]
    if unheard:
        raise PipelineError(f"no leader is available for {', '.join(unheard)}; retry later")
    for partition, message in read_all(client, bounds, ReadLimits()):
        yield events_of(message, partition)


def events_of(message: KafkaMessage, partition: TopicPartition) -> pa.Table:
    """Decode a record; a tombstone has no events. Raises a TraceError that names the record."""
    if (value := message.value()) is None:
        return arrow_schema().empty_table()
    origin = f"record {partition}@{message.offset()}"
    try:
        events = read_record(value, origin)
        events.validate(full=True)
    except (OSError, ValueError, pa.ArrowException) as error:
        raise TraceError(f"{origin} is corrupt: {error}") from None
    return events
