"""Appends status records on a connection of their own, so that they pass any backlog."""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from typing import Any

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire.records.durability import Persistent
from orderwire.records.records import PARTITION
from orderwire.records.status.records import StatusRecord, encode_status, status_key
from orderwire.spool.upload.brokers import Brokers, kafka
from orderwire.spool.upload.kafka_topics import KafkaTopics, request

_POLL_MIN_S = 0.001
_POLL_MAX_S = 0.05
_ROUND_TRIP_MAX_NS = 2 * NS_PER_S
"""A slower append does not measure the brokers' clock."""
_CONFIG = {
    "acks": "all",
    "allow.auto.create.topics": False,
    "compression.type": "zstd",
    "enable.metrics.push": False,
    "error_cb": lambda error: None,  # the clients that carry samples report outages
    "linger.ms": 5,  # the pages and the heartbeat share one request
    "max.in.flight": 1,  # compaction keeps the last record, so a retry must not reorder
    "message.timeout.ms": 15_000,
    "topic.metadata.propagation.max.ms": 0,
}


class StatusProducer:
    """The Kafka client that appends status records. Its methods raise KafkaException."""

    def __init__(self, brokers: Brokers, monotonic_ns: Callable[[], int]) -> None:
        self.log_origin_ns: int | None = None
        """The brokers' time minus the monotonic clock, as of the last fast append."""
        self._brokers = brokers
        self._monotonic_ns = monotonic_ns
        self._client: Any = None
        self._admin: Any = None

    async def append(self, kafka_topic: str, records: Sequence[StatusRecord]) -> list[int]:
        """Wait until the log has the records, and return their offsets."""
        if self._client is None:
            self._client = self._brokers.client(kafka().Producer, self._brokers.quiet, _CONFIG)
        reports: list[Any] = []
        began_ns = self._monotonic_ns()
        pause_s = _POLL_MIN_S
        unsent = list(reversed(records))
        while len(reports) < len(records):
            with contextlib.suppress(BufferError):  # `broker_config` may allow only a short queue
                while unsent:
                    value = encode_status(unsent[-1])
                    key = status_key(unsent[-1])
                    self._client.produce(
                        kafka_topic, value, key, PARTITION, lambda _, each: reports.append(each)
                    )
                    unsent.pop()
            await asyncio.sleep(pause_s)
            pause_s = min(1.2 * pause_s, _POLL_MAX_S)
            self._client.poll(0)
        for report in reports:
            if report.error() is not None:
                raise kafka().KafkaException(report.error())
        self._read_clock(reports[-1], began_ns)
        return [report.offset() for report in reports]

    async def create(self, kafka_topic: str) -> None:
        """Create a status topic, if it is missing and the ACLs allow that."""
        self._admin = self._brokers.client(kafka().admin.AdminClient, {})
        topics = KafkaTopics(
            lambda: self._admin,
            lambda call, subject: request(self._brokers, self._admin, call, subject),
        )
        try:
            await topics.ensure(kafka_topic, Persistent())
        finally:
            self._admin = None

    def close(self) -> None:
        """Discard the client with its records and metadata. The next append creates another."""
        client = self._client
        self._client = None
        if client is not None:
            with contextlib.suppress(kafka().KafkaException):
                client.purge(blocking=False)
                client.poll(0)

    def _read_clock(self, report: Any, began_ns: int) -> None:
        kind, time_ms = report.timestamp()
        round_trip_ns = self._monotonic_ns() - began_ns
        if kind == kafka().TIMESTAMP_LOG_APPEND_TIME and round_trip_ns <= _ROUND_TRIP_MAX_NS:
            self.log_origin_ns = time_ms * NS_PER_MS - (began_ns + round_trip_ns // 2)
