"""Writes to and reads from the topic of one disk fault, through librdkafka."""

import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition

from orderwire.records.lost_offsets import RepairPendingError, find_lost_offsets
from orderwire_lab.chaos.clients import CLIENT_SETTINGS, CONSUMER_SETTINGS
from orderwire_lab.chaos.disks.checker import Record
from orderwire_lab.chaos.disks.deployment import WAIT_SECONDS_MAX

BATCH_RECORDS = 4
FATAL_ERRORS = (KafkaException, SystemError)
"""A producer that librdkafka has stopped raises either."""
_VALUE_BYTES = 600
_REUSED_KEYS = 7
_IDLE_S = 0.2
_PRODUCER = {
    "acks": -1,
    "allow.auto.create.topics": False,
    "batch.num.messages": BATCH_RECORDS,
    "request.timeout.ms": 2_000,
    "retry.backoff.ms": 20,
    "retry.backoff.max.ms": 1_000,  # Under strace, frequent retries would overload a broker.
}
_CONSUMER = CONSUMER_SETTINGS | {
    "enable.partition.eof": True,
    "auto.offset.reset": "earliest",
    "isolation.level": "read_committed",
    "check.crcs": True,
    "fetch.error.backoff.ms": 100,
}


@dataclass
class ConsumerReading:
    """What one consumer saw of a partition. See `checker.Observed`."""

    records: list[Record] = field(default_factory=list)
    refused_at: int | None = None
    ends: list[int] = field(default_factory=list)
    errors: set[str] = field(default_factory=set)


class Clients:
    """Producers with acks=all, and their acknowledgements. Call `close` at the end."""

    def __init__(self, bootstrap: str, topic: str, partitions: int, *, keyed: bool) -> None:
        self.sent: set[bytes] = set()
        self.keys: dict[bytes, bytes] = {}
        self.acknowledged: list[list[Record]] = [[] for _ in range(partitions)]
        self.value_bytes = _VALUE_BYTES
        self._without_offset: list[list[bytes]] = [[] for _ in range(partitions)]
        self._topic = topic
        self._keyed = keyed
        self._config = {"bootstrap.servers": bootstrap, "client.id": topic, **CLIENT_SETTINGS}
        # A duplicate from a retry would let compaction remove an acknowledged record.
        self._producer = self.producer({"enable.idempotence": keyed})

    def producer(self, settings: dict[str, Any]) -> Producer:
        """Return a new producer with these further settings."""
        return Producer(self._config | _PRODUCER | settings)

    def close(self) -> None:
        """Drop the records that are still unacknowledged."""
        discard(self._producer)

    def send(self, producer: Producer, partition: int) -> bytes:
        """Queue a record and return its value. Every second key is used only once."""
        number = len(self.sent)
        value = f"{number}".encode().ljust(self.value_bytes, b".")
        self.sent.add(value)
        if self._keyed:
            key = f"unique-{number}" if number % 2 else f"reused-{number % _REUSED_KEYS}"
            self.keys[value] = key.encode()
        done = partial(self._on_delivery, partition, value)
        producer.produce(self._topic, value, self.keys.get(value), partition, done)
        return value

    def _on_delivery(
        self, partition: int, value: bytes, error: KafkaError | None, message: Any
    ) -> None:
        """Record an acknowledgement.

        An idempotent producer takes a batch's success as that of the batches before it, and reports
        those without offsets. One producer writes at a time, so they directly precede that batch.
        """
        if error is not None:
            return
        values = self._without_offset[partition]
        values.append(value)
        if message.offset() is not None:
            first_offset = message.offset() + 1 - len(values)
            self.acknowledged[partition].extend(enumerate(values, first_offset))
            values.clear()

    def write(self, count: int) -> list[int]:
        """Send `count` records to each partition. Return those that did not acknowledge them."""
        expected = [len(records) + count for records in self.acknowledged]
        with suppress(*FATAL_ERRORS):
            for partition in [*range(len(expected))] * count:
                self.send(self._producer, partition)
            self._producer.flush(WAIT_SECONDS_MAX)
        return [at for at, records in enumerate(self.acknowledged) if len(records) < expected[at]]

    def _consumer(self) -> closing[Consumer]:
        return closing(Consumer(self._config | _CONSUMER | {"group.id": self._topic}))

    def read(self, partition: int, seconds: float, skip: Callable[[int], int]) -> ConsumerReading:
        """Read a partition from its start to the last acknowledged record.

        When the broker answers CORRUPT_MESSAGE, `skip(position)` returns the offset at which to
        continue. The consumer stops if that is the same.
        """
        reading, position = ConsumerReading(), 0
        last, _ = max(self.acknowledged[partition])
        end = time.monotonic() + seconds
        with self._consumer() as consumer:
            consumer.assign([TopicPartition(self._topic, partition, position)])
            while position <= last and time.monotonic() < end:
                message: Any = consumer.poll(_IDLE_S)
                if message is None:
                    continue
                error, offset = message.error(), message.offset()
                reading.ends = []
                if error is None:
                    reading.records.append((offset, message.value()))
                    position = offset + 1
                elif error.code() == KafkaError._PARTITION_EOF:
                    reading.ends = [offset]  # Markers and the high watermark may still follow.
                    position = max(position, offset)
                elif error.code() != KafkaError.INVALID_MSG:
                    reading.errors.add(error.str())
                elif (position := skip(offset)) > offset:
                    consumer.assign([TopicPartition(self._topic, partition, position)])
                else:
                    reading.refused_at = offset
                    break
            with suppress(KafkaException):  # An error is not a false end.
                reading.ends += self._offsets_for_times(consumer, {partition: -1}).values()
        return reading

    def skipped(self, partition: int) -> list[range]:
        """Return the offsets that the leader reports to Orderwire's readers as lost."""
        wanted = {partition: range(max(self.acknowledged[partition])[0] + 1)}
        with self._consumer() as consumer, suppress(KafkaException, RepairPendingError):
            found = find_lost_offsets(partial(self._offsets_for_times, consumer), wanted)
            return [offsets for _, offsets in found]
        return []

    def _offsets_for_times(self, consumer: Consumer, times: dict[int, int]) -> dict[int, int]:
        wanted = [TopicPartition(self._topic, *each) for each in times.items()]
        found = consumer.offsets_for_times(wanted, WAIT_SECONDS_MAX)
        for each in found:
            if each.error is not None:
                raise KafkaException(each.error)
        return {each.partition: each.offset for each in found}


def discard(producer: Producer) -> None:
    """Drop a producer's unacknowledged records."""
    producer.purge()
    with suppress(*FATAL_ERRORS):
        producer.flush(1)
