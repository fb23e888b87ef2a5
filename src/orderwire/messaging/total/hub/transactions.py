"""The transactional producer of a group's appender. Its blocking calls run in a worker thread."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from typing import Any, NamedTuple

from orderwire.kafka.clients.reader import KafkaReader
from orderwire.messaging.total.hub.register import Register, decode_register, encode_register
from orderwire.records.durability import RECORD_BYTES_DEFAULT, Persistent
from orderwire.records.records import PARTITION
from orderwire.spool.upload.brokers import REQUEST_S, Brokers, kafka
from orderwire.spool.upload.kafka_topics import KafkaTopics, request
from orderwire.spool.upload.timestamps import NO_TIMESTAMP
from orderwire.spool.upload.worker import Worker

REPLICAS_MAX = 3
_REGISTER = b"register"
_CLAIM = b"claim"
_SEARCH_RECORDS = 64
_CALL_S = 1.0
"""A blocking call is repeated at this interval, so that a closed producer soon stops."""
_MESSAGE_BYTES_MAX = 1_000_000_000


class LogRecord(NamedTuple):
    """The arguments of one append."""

    kafka_topic: str
    partition: int
    key: bytes | None
    value: bytes
    headers: list[tuple[str, bytes]]
    timestamp_ms: int


class HubTransactions:
    """One epoch of the group's producer. Its methods raise KafkaException; close it then.

    Args:
        brokers: The log.
        name: The transactional id, and the Kafka topic of the register.
        sends_singly: Whether to send records one by one, so that a refusal concerns only its own.
    """

    def __init__(self, brokers: Brokers, name: str, *, sends_singly: bool) -> None:
        self._brokers = brokers
        self._name = name
        self._sends_singly = sends_singly
        self._worker = Worker()
        self._producer: Any = None
        self._is_closed = False
        self._errors: list[Any] = []
        """The `KafkaError` of each record whose delivery has failed."""
        self._claim_offset = 0

    async def claim(self) -> Register:
        """Fence all earlier producers, and return their last register. Raises PersistenceError."""
        await self._worker.call(self._connect)
        replicas = (await self._describe(self._name))[1]
        await self.partitions(self._name, Persistent(retention_ms=-1, replicas=replicas))
        await self._worker.call(self._repeat, self._producer.init_transactions)
        # Once this record is visible, so are all that were committed before it.
        claim = LogRecord(self._name, PARTITION, _CLAIM, b"", [], NO_TIMESTAMP)
        await self._worker.call(self._commit, [claim])
        register: Register = await self._worker.call(self._read_register, self._claim_offset)
        return register

    async def commit(self, records: Sequence[LogRecord], register: Register) -> None:
        """Append these records and the register, or none of them."""
        own = LogRecord(
            self._name, PARTITION, _REGISTER, encode_register(register), [], NO_TIMESTAMP
        )
        await self._worker.call(self._commit, [*records, own])

    async def partitions(self, kafka_topic: str, durability: Persistent) -> int:
        """Return the number of a Kafka topic's partitions. It is created if it is missing."""
        while not (count := (await self._describe(kafka_topic))[0]):
            admin = self._brokers.client(kafka().admin.AdminClient, {})
            topics = KafkaTopics(lambda admin=admin: admin, partial(request, self._brokers, admin))  # type: ignore[misc]
            await topics.ensure(kafka_topic, durability, needs_transactions=True)
            if not (await self._describe(kafka_topic))[0]:
                await asyncio.sleep(_CALL_S / 10)
        return count

    def close(self) -> None:
        """Stop. The next producer aborts what is unfinished."""
        self._is_closed = True
        self._worker.call(setattr, self, "_producer", None)  # destroying it blocks
        self._worker.close()

    async def _describe(self, kafka_topic: str) -> tuple[int, int]:
        """Return a Kafka topic's partition count, and how many replicas a new topic should have."""
        cluster = await self._worker.call(self._producer.list_topics, kafka_topic, REQUEST_S)
        topic = cluster.topics[kafka_topic]
        if topic.error is not None and topic.error.name() != "UNKNOWN_TOPIC_OR_PART":
            raise kafka().KafkaException(topic.error)
        return len(topic.partitions), min(REPLICAS_MAX, len(cluster.brokers))

    # These run in the worker thread.

    def _connect(self) -> None:
        self._producer = self._brokers.client(
            kafka().Producer,
            {
                "linger.ms": 0,
                "retry.backoff.ms": 2,
                "message.max.bytes": _MESSAGE_BYTES_MAX,
                "batch.size": RECORD_BYTES_DEFAULT // 2,
                **self._brokers.quiet,
            },
            {
                "transactional.id": self._name,
                "queue.buffering.max.messages": 0,
                "on_delivery": partial(_on_delivery, self._errors),
                **({"batch.num.messages": 1} if self._sends_singly else {}),
            },
        )

    def _repeat(self, call: Callable[[float], object]) -> None:
        while True:
            try:
                call(_CALL_S)
                return
            except kafka().KafkaException as failure:
                if self._errors:
                    raise kafka().KafkaException(self._errors[0]) from None
                if self._is_closed or not failure.args[0].retriable():
                    raise

    def _commit(self, records: Sequence[LogRecord]) -> None:
        producer = self._producer
        producer.begin_transaction()
        try:
            for topic, partition, key, value, headers, timestamp_ms in records:
                report = self._on_claim_delivery if topic == self._name and key == _CLAIM else None
                producer.produce(topic, value, key, partition, report, None, timestamp_ms, headers)
        except kafka().KafkaException as failure:
            if failure.args[0].name() != "_STATE":  # else the commit tells what has failed
                raise
        self._repeat(producer.commit_transaction)

    def _on_claim_delivery(self, error: Any, message: Any) -> None:
        _on_delivery(self._errors, error, message)
        self._claim_offset = message.offset()

    def _read_register(self, end: int) -> Register:
        committed = {"isolation.level": "read_committed"}
        with closing(self._brokers.client(KafkaReader, {}, committed)) as reader:
            reader.consumer.list_topics(self._name, REQUEST_S)
            count = _SEARCH_RECORDS
            while (value := self._last_value(reader, max(0, end - count), end)) is None:
                if count >= end:
                    return Register()
                count *= _SEARCH_RECORDS
            return decode_register(value, self._name)

    def _last_value(self, reader: KafkaReader, start: int, end: int) -> bytes | None:
        """Return the last register before the claim at `end`, once that claim is visible."""
        value = None
        with reader.scan({(self._name, PARTITION): range(start, end + 1)}, waits=True) as scan:
            while scan.positions:
                if self._is_closed:
                    raise kafka().KafkaException(kafka().KafkaError(kafka().KafkaError._DESTROY))
                for record in scan.poll():
                    if record.key() == _REGISTER:
                        value = record.value()
        return value


def _on_delivery(errors: list[Any], error: Any, message: Any) -> None:
    if error is not None and not error.name().startswith("_PURGE"):
        errors.append(error)
