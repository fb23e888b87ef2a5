"""Observes the log through plain Kafka clients: when records arrive, and what retention deletes."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, Producer, TopicPartition

from orderwire_lab.chaos.edge.deployment import EdgeDeployment
from orderwire_lab.chaos.edge.plan import MESSAGE_ID, EdgePlan
from orderwire_lab.chaos.edge.sites import StuckError
from orderwire_lab.chaos.journal import Journal
from orderwire_lab.chaos.network import SERVER

RETENTION_S = 120.0
"""Time for a retention check. The broker has one every 30 s, counted from its start."""
_POLL_S = 0.2
_METADATA_S = 2.0
_REQUEST_S = 3.0
_OLD_MS = 1_000


class LogObserver:
    """Journals each message that reaches a round's Kafka topics, until `stop_following`."""

    def __init__(self, plan: EdgePlan, deployment: EdgeDeployment, journal: Journal) -> None:
        self._plan, self._deployment, self._journal = plan, deployment, journal
        self._topics: set[str] = set()
        self._stopped = threading.Event()
        settings = {
            "group.id": "chaos",
            "enable.auto.commit": False,
            "auto.offset.reset": "earliest",
            # Few, large fetches leave the processor to the bridges.
            "fetch.min.bytes": 1 << 20,
            "fetch.wait.max.ms": int(_POLL_S * 1_000),
        }
        self._consumer = self._client(Consumer, settings)
        self._worker = ThreadPoolExecutor(1)
        self._following = self._worker.submit(self._follow)

    def _client(self, kind: Any, settings: dict[str, Any]) -> Any:
        common = {
            "bootstrap.servers": self._deployment.servers.brokers,
            "reconnect.backoff.max.ms": 500,
            "log_level": 0,
        }
        with self._deployment.servers.network.entered(SERVER):
            return kind(common | settings)

    def _follow(self) -> None:
        listed = 0.0
        while not self._stopped.is_set():
            if time.monotonic() > listed + _METADATA_S:
                with suppress(KafkaException):  # the broker is down
                    self._assign_new_topics()
                listed = time.monotonic()
            for record in self._consumer.consume(10_000, _POLL_S):
                if not record.error():
                    self._journal_record(record)
        self._consumer.incremental_unassign(self._consumer.assignment())

    def _assign_new_topics(self) -> None:
        for topic in self._consumer.list_topics(timeout=_REQUEST_S).topics.keys() - self._topics:
            if topic.startswith(self._plan.kafka_prefixes):
                self._consumer.incremental_assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
                self._topics.add(topic)

    def _journal_record(self, record: Any) -> None:
        if found := MESSAGE_ID.search(record.value() or b""):
            size = len(record) + len(record.key() or b"")
            size += sum(len(name) + len(value) for name, value in record.headers() or ())
            self._journal.record(
                "logged",
                process=found[1].decode(),
                id=found[0].decode(),
                bytes=size,
                kafka_topic=record.topic(),
                offset=record.offset(),
            )

    async def stop_following(self) -> None:
        """Stop reading records."""
        self._stopped.set()
        await asyncio.wrap_future(self._following)

    async def starts_after_retention(self) -> dict[str, int]:
        """Wait until retention has deleted an expired record; return each topic's first offset."""
        canary, began = self._plan.canary_topic, time.monotonic()
        producer = self._client(Producer, {})
        producer.produce(canary, b"expired", timestamp=_OLD_MS)
        has_run = False
        while time.monotonic() < max(began, self._deployment.killed_at) + RETENTION_S:
            await asyncio.sleep(_METADATA_S)
            with suppress(KafkaException):  # the broker is down
                if has_run:  # an interval later, because it checks one topic after another
                    return {topic: await self._start_of(topic) for topic in self._topics}
                has_run = not producer.flush(0) and await self._start_of(canary) > 0
        raise StuckError(f"retention has not deleted a record of 1970 in {RETENTION_S:g} s")

    async def _start_of(self, topic: str) -> int:
        read, partition = self._consumer.get_watermark_offsets, TopicPartition(topic, 0)
        start, _ = await asyncio.wrap_future(self._worker.submit(read, partition, _REQUEST_S))
        return int(start)

    def close(self) -> None:
        """Stop the consumer."""
        self._stopped.set()
        self._worker.shutdown()
        self._consumer.close()
