"""A member's access to the log, and its reading of record headers outside the event loop."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from functools import cache
from importlib.util import find_spec
from typing import Any, NamedTuple

from orderwire.participant.persistent.fetching import Key, by_key
from orderwire.persistence.records import RecordHeader
from orderwire.recorder.spool.scan import group_of, header_of
from orderwire.recorder.upload.brokers import REQUEST_S, Brokers, kafka
from orderwire.recorder.upload.worker import Worker
from orderwire.recorder.wall_time import WallTime

STALLED_S = 10.0
"""An operation on the log fails after this long without progress."""
_RECORDS = 256
_POLL_S = 0.005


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

    def __init__(self, consumer: Any, worker: Worker) -> None:
        self._consumer = consumer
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
        """Pass on the partition, header and group of at least the records at these offsets."""
        left = {key: offsets for key, offsets in ranges.items() if offsets}
        if not left:
            return
        starts = [kafka().TopicPartition(*key, offsets.start) for key, offsets in left.items()]
        await self._call(self._consumer.assign, starts)
        progress_at = time.monotonic()
        while left:
            messages = self._consumer.consume(_RECORDS, 0)
            for message in messages:
                key = (message.topic(), message.partition())
                error = message.error()
                if error is None:
                    progress_at = time.monotonic()
                    if (header := header_of(message)) is not None and header.belongs(*key):
                        include(key[1], header, group_of(message))
                    if key in left and message.offset() + 1 >= left[key].stop:
                        del left[key]
                elif error.name() == "_PARTITION_EOF":
                    left.pop(key, None)
                elif error.name() != "GROUP_AUTHORIZATION_FAILED":  # the group is never used
                    raise kafka().KafkaException(error)
            if time.monotonic() > progress_at + STALLED_S:
                raise TimeoutError(f"no records have arrived for {STALLED_S:g} s")
            await asyncio.sleep(0 if messages else _POLL_S)
        await self._call(self._consumer.unassign)


@asynccontextmanager
async def header_reader(brokers: Brokers, isolation: str) -> AsyncIterator[HeaderReader]:
    """Connect to the brokers, with this `isolation.level`. Raises LocalProtocolError."""
    worker = Worker()
    consumer = None
    try:
        library = await worker.call(kafka)  # its first import is slow
        consumer = brokers.client(
            library.Consumer,
            {
                "fetch.wait.max.ms": 20,
                "fetch.queue.backoff.ms": 5,
                "queued.max.messages.kbytes": 16_384,
            },
            {
                "group.id": "orderwire",
                "enable.auto.commit": False,
                "enable.partition.eof": True,
                "auto.offset.reset": "earliest",
                "isolation.level": isolation,
            },
        )
        yield HeaderReader(consumer, worker)
    finally:
        closing = None if consumer is None else worker.call(consumer.close)
        worker.close()
        if closing is not None:
            await asyncio.shield(closing)
