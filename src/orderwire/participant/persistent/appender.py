"""Appends a participant's samples to the log, outside the path of live delivery."""

import asyncio
import logging
import secrets
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from orderwire.kernel import NS_PER_MS, Instant, PersistenceError
from orderwire.participant.durability import Persistent
from orderwire.participant.envelopes import Envelope
from orderwire.participant.persistent.brokers import REQUEST_S, RETRY_S, Brokers, is_denied, kafka
from orderwire.persistence.names import ALIASES_TOPIC, kafka_name, topic_name
from orderwire.persistence.records import (
    HEADER,
    PARTITION,
    SCHEMA_HEADER,
    SCHEMA_RECORDS,
    Cause,
    RecordHeader,
    encode_header,
)
from orderwire.trace.log_progress import LogProgress, record_checksum

_LOG = logging.getLogger(__name__)

BUFFER_SAMPLES_MAX = 32_768
BUFFER_BYTES_MAX = 64 << 20
"""Limits of a participant's unacknowledged samples."""
RECORD_BYTES_MAX = 1_048_576
LINGER_S = 0.05
"""How long samples are collected before an append, unless a caller is waiting."""
POLL_S = 0.001
STEP_RECORDS_MAX = 1_024
"""Records of one stream per event-loop iteration."""

_REFUSALS = {
    "_AUTHENTICATION",
    "TOPIC_EXCEPTION",
    "INVALID_REPLICATION_FACTOR",
    "INVALID_PARTITIONS",
    "INVALID_CONFIG",
    "INVALID_REQUEST",
    "POLICY_VIOLATION",
}


class Stream:
    """One participant's writes to one topic. Writers of the same topic share it."""

    def __init__(
        self, topic: str, durability: Persistent, source: str, schema: bytes | None
    ) -> None:
        self.id = secrets.randbelow(2**63 - 1) + 1
        self.topic = topic
        self.durability = durability
        self.kafka_topic = durability.kafka_topic or kafka_name(topic)
        self.header = RecordHeader(1, self.id, 0, topic, self.kafka_topic, source, 0)
        """Reused for every record."""
        self.record_bytes_max = RECORD_BYTES_MAX
        self.prepared = asyncio.Event()
        self.producer: Any = None
        self.written = self.acknowledged = 0
        self.stamp = Instant(0)
        self.failure = ""
        self.failure_raised = False
        self.sizes: deque[int] = deque()
        """One per unacknowledged sample."""
        self.pending: deque[tuple[Envelope, int, tuple[Cause, ...], int, int]] = deque()
        """Samples to produce, each with timestamp, causes, message number and place."""
        self.schema = schema
        self._schema_due = 0.0
        self.time_limit_ns: Callable[[], int | None] = lambda: None
        """Caps record timestamps, which govern retention and seeks by time."""
        self._checksum = 0
        self._traced = (0, 0, 0)

    def produce(self, on_delivery: Callable[[Any, Any], None]) -> None:
        """Pass pending samples to the producer."""
        header, pending, produce = self.header, self.pending, self.producer.produce
        now = time.monotonic()
        limit_ns = self.time_limit_ns() if pending else None
        for _ in range(min(len(pending), STEP_RECORDS_MAX)):
            envelope, header.stamp, header.causes, header.number, header.place = pending[0]
            header.sequence += 1
            headers = [(HEADER, encode_header(header))]
            if self.schema and (now >= self._schema_due or header.sequence % SCHEMA_RECORDS == 1):
                self._schema_due = now + 1
                headers.append((SCHEMA_HEADER, self.schema))
            if envelope.headers:
                headers += envelope.headers.items()
            try:
                produce(
                    self.kafka_topic,
                    envelope.data,
                    envelope.key,
                    PARTITION,
                    on_delivery,
                    timestamp=(min(header.stamp, limit_ns) if limit_ns else header.stamp)
                    // NS_PER_MS,
                    headers=headers,
                )
            except BufferError:
                header.sequence -= 1
                return
            pending.popleft()
            if header.run:
                self._checksum += record_checksum(envelope.key, envelope.data, headers)

    def progress(self, unclaimed: int) -> LogProgress | None:
        """Return the counts for the trace, if they have changed since the last call."""
        counts = self.written, self.header.sequence, self.acknowledged
        if counts == self._traced:
            return None
        self._traced = counts
        return LogProgress(1, self.id, self.kafka_topic, *counts, self._checksum, unclaimed)

    def check(self) -> None:
        """Raise `PersistenceError` if an append has failed."""
        if self.failure:
            self.failure_raised = True
            raise PersistenceError(
                f"cannot append {self.topic!r} to Kafka topic {self.kafka_topic!r}: "
                f"{self.failure}; {self.written - self.acknowledged} samples are unacknowledged. "
                "Fix the cause and create a new writer"
            )


class Appender:
    """Creates Kafka topics and feeds idempotent producers from a bounded buffer."""

    def __init__(self, brokers: Brokers) -> None:
        self.streams: list[Stream] = []
        self.full = False
        self._brokers = brokers
        self._admin = brokers.client(kafka().admin.AdminClient, {})
        self._producers: dict[int, Any] = {}
        """By size limit, because it applies to whole batches."""
        self._producer(RECORD_BYTES_MAX)
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._preparing: set[asyncio.Task[None]] = set()
        self._samples = self._bytes = 0

    def open(self, stream: Stream) -> None:
        """Prepare the stream's Kafka topic in the background."""
        self.streams = [each for each in self.streams if not each.failure_raised] + [stream]
        self._brokers.rejection = None
        task = self._loop.create_task(self._prepare(stream))
        self._preparing.add(task)
        task.add_done_callback(self._preparing.discard)

    def reserve(self, stream: Stream, size: int) -> None:
        """Account for a written sample until the log acknowledges it."""
        stream.written += 1
        stream.sizes.append(size)
        self._samples += 1
        self._bytes += size
        if self._samples >= BUFFER_SAMPLES_MAX or self._bytes >= BUFFER_BYTES_MAX:
            self.full = True
        if self._timer is None:
            self._timer = self._loop.call_later(LINGER_S, self._tick)

    def fail(self, stream: Stream, reason: str) -> None:
        """Stop a stream. Its writers raise from now on."""
        if not stream.failure:
            _LOG.error("cannot append to Kafka topic %r: %s", stream.kafka_topic, reason)
            stream.failure = reason
            self._samples -= len(stream.sizes)
            self._bytes -= sum(stream.sizes)
            stream.sizes.clear()
            stream.pending.clear()
            stream.prepared.set()

    async def drain(self) -> None:
        """Wait for buffer space."""
        await self._until(lambda: not self.full)

    async def flush(self, streams: Sequence[Stream], timeout_s: float | None) -> None:
        """Wait until the topics exist and the samples written so far are acknowledged."""
        targets = [(stream, stream.written) for stream in streams]

        def done() -> bool:
            return all(
                s.failure or (s.producer is not None and s.acknowledged >= n) for s, n in targets
            )

        try:
            async with asyncio.timeout(timeout_s):
                await self._until(lambda: self._admin is None or done())
        except TimeoutError:
            raise TimeoutError(f"{self.backlog} after {timeout_s} s; still retrying") from None
        for stream in streams:
            stream.check()

    @property
    def backlog(self) -> str:
        """Describes the unacknowledged samples, for error messages."""
        return f"{self._samples} samples are not acknowledged by {self._brokers}"

    async def close(self, timeout_s: float) -> None:
        """Flush and release the clients. Raises `PersistenceError` for any unreported loss."""
        try:
            async with asyncio.timeout(timeout_s):
                await self._until(lambda: not self._samples)
        except TimeoutError:
            pass
        finally:
            reason = f"the participant closed while waiting for {self._brokers}"
            for stream in self.streams:
                if stream.sizes:
                    self.fail(stream, reason)
                stream.producer = None
            for pending in (self._timer, *self._preparing):
                if pending is not None:
                    pending.cancel()
            for producer in self._producers.values():
                producer.purge(blocking=False)
                producer.poll(0)
            self._producers.clear()
            self._admin = None
            self.full = False
        for stream in self.streams:
            if stream.acknowledged < stream.written and not stream.failure_raised:
                stream.check()

    async def _until(self, done: Callable[[], bool]) -> None:
        pause_s = POLL_S
        while not done():
            more = self._step()
            if not done():
                await asyncio.sleep(0 if more else pause_s)
                pause_s = POLL_S if more else min(pause_s * 1.2, 20 * POLL_S)

    def _tick(self) -> None:
        pause_s = 0 if self._step() else LINGER_S
        self._timer = self._loop.call_later(pause_s, self._tick) if self._samples else None

    def _step(self) -> bool:
        """Produce and collect acknowledgements; return whether more can be produced at once."""
        more = False
        for stream in self.streams:
            if (before := len(stream.pending)) and stream.producer is not None:
                try:
                    stream.produce(self._reporter(stream))
                except kafka().KafkaException as error:
                    self.fail(stream, error.args[0].str())
                more |= 0 < len(stream.pending) < before
        before = self._samples
        for limit, producer in list(self._producers.items()):
            try:
                producer.poll(0)
            except kafka().KafkaException as error:  # fatal for this producer
                del self._producers[limit]
                for stream in self.streams:
                    if stream.producer is producer:
                        self.fail(stream, error.args[0].str())
        if self._samples < before:
            self._brokers.recovered()
        self.full = self._samples >= BUFFER_SAMPLES_MAX or self._bytes >= BUFFER_BYTES_MAX
        return more

    def _reporter(self, stream: Stream) -> Callable[[Any, Any], None]:
        def report(error: Any, _: Any) -> None:
            if error is not None:
                invalid = error.code() == kafka().KafkaError.INVALID_RECORD
                hint = " (a compacted topic requires key=)" if invalid else ""
                self.fail(stream, error.str() + hint)
            elif stream.sizes:
                stream.acknowledged += 1
                self._samples -= 1
                self._bytes -= stream.sizes.popleft()

        return report

    def _producer(self, limit: int) -> Any:
        if limit not in self._producers:
            self._producers[limit] = self._brokers.client(
                kafka().Producer,
                {
                    "enable.idempotence": True,
                    "acks": "all",
                    "message.timeout.ms": 0,
                    "linger.ms": 1,
                    "message.max.bytes": 2 * RECORD_BYTES_MAX,
                    "batch.size": limit // 2,
                },
            )
        return self._producers[limit]

    async def _prepare(self, stream: Stream) -> None:
        durability = stream.durability
        try:
            limit = await self._ensure(stream.kafka_topic, durability)
            stream.record_bytes_max = limit
            if topic_name(stream.kafka_topic) != stream.topic:
                await self._register(stream)
        except kafka().KafkaException as error:
            self.fail(stream, error.args[0].str())
        else:
            stream.producer = self._producer(limit)
            stream.prepared.set()

    async def _register(self, stream: Stream) -> None:
        """Publish an irregular topic mapping, so that pattern readers find the topic."""
        results: list[Any] = []
        try:
            limit = await self._ensure(ALIASES_TOPIC, Persistent(retention_ms=-1))
            self._producer(limit).produce(
                ALIASES_TOPIC,
                stream.kafka_topic,
                stream.topic,
                PARTITION,
                lambda error, _: results.append(error),
            )
            await self._until(lambda: bool(results))
        except kafka().KafkaException as error:
            results.append(error.args[0])
        if results[0] is not None:
            self.fail(stream, f"cannot write to {ALIASES_TOPIC!r}: {results[0].str()}")

    async def _ensure(self, name: str, durability: Persistent) -> int:
        """Create the topic if it is missing; return its record size limit."""
        admin, retention = kafka().admin, durability.retention_ms
        config = {} if retention is None else {"retention.ms": str(retention)}
        topic = admin.NewTopic(name, 1, durability.replicas or -1, config=config)
        missing = False
        while True:
            try:
                if missing:
                    await self._request(self._admin.create_topics, topic)
                resource = admin.ConfigResource("topic", name)
                found = await self._request(self._admin.describe_configs, resource)
                return min(int(found["max.message.bytes"].value), RECORD_BYTES_MAX)
            except kafka().KafkaException as failure:
                error = failure.args[0]
                if error.name() in _REFUSALS or (missing and is_denied(error)):
                    raise
                if is_denied(error):  # the right to write does not include DescribeConfigs
                    return RECORD_BYTES_MAX
                missing = not missing and error.name() == "UNKNOWN_TOPIC_OR_PART"
                self._admin.poll(0)
                await asyncio.sleep(0 if missing else RETRY_S)

    async def _request(self, call: Any, subject: Any) -> Any:
        (future,) = call([subject], request_timeout=5 * REQUEST_S).values()
        while not future.done():  # a callback could outlive the event loop
            self._admin.poll(0)
            if self._brokers.rejection is not None:
                raise kafka().KafkaException(self._brokers.rejection)
            await asyncio.sleep(5 * POLL_S)
        return future.result()
