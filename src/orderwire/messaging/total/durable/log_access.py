"""A member's access to the log, and its reading of record headers outside the event loop."""

from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import asynccontextmanager, closing
from functools import cache
from importlib.util import find_spec
from typing import NamedTuple

from orderwire.kafka.clients.reader import KafkaReader, key_of
from orderwire.messaging.persistent.fetching import Key, by_key
from orderwire.records.records import RecordHeader
from orderwire.spool.scan import group_of, header_of
from orderwire.spool.upload.brokers import REQUEST_S, Brokers, kafka
from orderwire.spool.upload.worker import Worker, worker_for
from orderwire.spool.wall_time import WallTime

STALLED_S = 10.0
"""An operation on the log fails after this long without progress."""
_RECORDS = 256


@cache
def _has_client() -> bool:
    return find_spec("confluent_kafka") is not None


class LogAccess(NamedTuple):
    """The participant's brokers, and its source of record times."""

    brokers: Brokers
    wall: WallTime

    @property
    def is_usable(self) -> bool:
        """Whether the participant could write a persistent topic."""
        return self.brokers.servers is not None and _has_client()


class HeaderReader:
    """Reads offsets and record headers. Its methods raise KafkaException and TimeoutError."""

    def __init__(self, reader: KafkaReader, worker: Worker) -> None:
        self._reader = reader
        self._consumer = reader.consumer
        self._call = worker.call

    async def partitions(self, kafka_topic: str | None = None) -> list[Key]:
        """Return the partitions of one Kafka topic, or of all."""
        try:
            cluster = await self._call(self._consumer.list_topics, kafka_topic, REQUEST_S)
        except kafka().KafkaException:
            self._consumer.poll(0)  # passes connection errors to `Brokers.report`
            raise
        error = None if kafka_topic is None else cluster.topics[kafka_topic].error
        if error is not None and error.name() != "UNKNOWN_TOPIC_OR_PART":
            raise kafka().KafkaException(error)
        return [(name, each) for name, topic in cluster.topics.items() for each in topic.partitions]

    async def offsets(self, keys: Collection[Key], time_ms: int) -> dict[Key, int]:
        """Return each partition's first offset from this time on; negative if there is none."""
        if not keys:
            return {}
        wanted = [kafka().TopicPartition(*key, time_ms) for key in keys]
        found = by_key(await self._call(self._consumer.offsets_for_times, wanted, REQUEST_S))
        return {key: each.offset for key, each in found.items()}

    async def ends(self, keys: Collection[Key]) -> dict[Key, int]:
        """Return each partition's next offset."""
        return await self.offsets(keys, kafka().OFFSET_END)

    async def read(
        self, ranges: Mapping[Key, range], include: Callable[[int, RecordHeader, bytes], None]
    ) -> None:
        """Pass on the partition, header and group of the records at these offsets."""
        with self._reader.scan(ranges, stalled_s=STALLED_S) as scan:
            while scan.positions:
                for record in await scan.poll_async(_RECORDS):
                    key = key_of(record)
                    if (header := header_of(record)) is not None and header.belongs(*key):
                        include(key[1], header, group_of(record))


@asynccontextmanager
async def header_reader(brokers: Brokers, isolation: str) -> AsyncIterator[HeaderReader]:
    """Connect to the brokers, with this `isolation.level`. Raises LocalProtocolError."""
    with closing(Worker()) as importer:
        await importer.call(kafka)  # its first import is slow
    queue = {"queued.max.messages.kbytes": 16_384}
    reader = brokers.client(KafkaReader, queue, {"isolation.level": isolation})
    async with worker_for(reader) as worker:
        yield HeaderReader(reader, worker)
