"""The driver's view of a topic: its identity, its watermarks, and digests of single records."""

import time
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Protocol

import msgspec

from orderwire.pipeline.errors import (
    BrokerUnavailableError,
    OptionError,
    PipelineError,
    UnknownTopicError,
)
from orderwire.pipeline.log.anchors import Anchor, Anchors, digest
from orderwire.pipeline.log.client import ReadLimits, answered_bounds
from orderwire.pipeline.log.corruption import lost_ranges
from orderwire.pipeline.log.kafka_client import REQUEST_SECONDS_MAX, KafkaClient, spelled_id
from orderwire.pipeline.log.offsets import (
    OffsetRange,
    Offsets,
    TopicPartition,
    Watermarks,
)

_UNCOMMITTED = {"isolation.level": "read_uncommitted"}


class RecordDigest(msgspec.Struct, frozen=True):
    """Identifies one record of a partition."""

    offset: int
    sha256: str
    """The first 16 hexadecimal digits of a hash over timestamp, key and value."""

    @classmethod
    def of(
        cls, offset: int, timestamp_ms: int | None, key: bytes | None, value: bytes | None
    ) -> "RecordDigest":
        """Compute the digest of a record."""
        return cls(offset, digest(timestamp_ms, key, value))


class TopicProbe(Protocol):
    """Queries about one topic. All of them raise PipelineError."""

    def topic_id(self) -> str | None:
        """Return the topic's id, which changes when it is recreated; None if it has none."""
        ...

    def bounds(self) -> dict[int, Watermarks]:
        """Return the watermarks of every partition."""
        ...

    def digest(self, partition: int, offset: int) -> RecordDigest | None:
        """Return the digest of the record at a committed offset; None if there is no record."""
        ...

    def last_records(self, wanted: list[OffsetRange]) -> Anchors:
        """Return the last record of each range that has one."""
        ...

    def lost_offsets(self, read: Sequence[OffsetRange]) -> list[OffsetRange]:
        """Return the parts of these ranges that the brokers have lost to corruption."""
        ...

    def uncommitted(self) -> "TopicProbe":
        """Return a new probe whose bounds include open transactions."""
        ...

    def close(self) -> None:
        """Close the connections."""
        ...


class NativeProbe:
    """A probe that takes librdkafka settings."""

    def __init__(self, topic: str, settings: Mapping[str, str]) -> None:
        self._topic, self._settings = topic, settings
        self._servers = settings["bootstrap.servers"]
        # Brokers return the first batch whatever its size, and no more is needed.
        self._client = KafkaClient({**settings, "max.partition.fetch.bytes": "1024"}.items())

    def topic_id(self) -> str | None:
        """Return the topic's id."""
        if (found := self._client.topic_ids([self._topic]).get(self._topic)) is None:
            self.bounds()  # raises if the topic is missing
        return found

    def last_records(self, wanted: list[OffsetRange]) -> Anchors:
        """Return the last record of each range that has one."""
        return self._client.last_records(wanted)

    def bounds(self) -> dict[int, Watermarks]:
        """Return the watermarks of every partition."""
        names = self._client.partitions([self._topic])
        if not names:
            raise UnknownTopicError(
                f"topic {self._topic} does not exist on {self._servers}; create it first"
            )
        bounds = answered_bounds(self._client, names)
        return {name.partition: marks for name, marks in bounds.items()}

    def digest(self, partition: int, offset: int) -> RecordDigest | None:
        """Return the digest of one record."""
        wanted = OffsetRange(self._topic, partition, offset, offset + 1)
        for (record,) in list(self._client.read(wanted, ReadLimits(fail_on_data_loss=False))):
            return RecordDigest.of(offset, record.timestamp()[1], record.key(), record.value())
        return None

    def lost_offsets(self, read: Sequence[OffsetRange]) -> list[OffsetRange]:
        """Return the parts of these ranges that the brokers have lost to corruption."""
        return self._client.lost_offsets(read)

    def uncommitted(self) -> "NativeProbe":
        """Return a new probe whose bounds include open transactions."""
        return NativeProbe(self._topic, {**self._settings, **_UNCOMMITTED})

    def close(self) -> None:
        """Close the connections."""
        self._client.close()


class JavaProbe:
    """A probe that takes the Java client's settings, for use with Spark's Kafka connector."""

    def __init__(self, jvm: Any, topic: str, settings: Mapping[str, str]) -> None:
        self._jvm, self._kafka, self._topic = jvm, jvm.org.apache.kafka, topic
        self._settings = settings
        config = {
            **settings,
            "enable.auto.commit": "false",
            "allow.auto.create.topics": "false",
            "auto.offset.reset": "earliest",
            "fetch.max.wait.ms": "5",
        }
        try:
            raw = self._kafka.common.serialization.ByteArrayDeserializer()
        except TypeError:  # Py4J takes an unknown class for a package
            raise OptionError(
                "format kafka needs Spark's connector spark-sql-kafka-0-10 on the class path; "
                "install it, or use format orderwire"
            ) from None
        with self._errors():
            self._consumer = self._kafka.clients.consumer.KafkaConsumer(config, raw, raw)
            self._admin = self._kafka.clients.admin.AdminClient.create(dict(settings))

    def topic_id(self) -> str | None:
        """Return the topic's id."""
        with self._errors():
            return spelled_id(self._describe().topicId().toString())

    def bounds(self) -> dict[int, Watermarks]:
        """Return the watermarks of every partition."""
        with self._errors():
            count = len(self._describe().partitions())
            names = [self._kafka.common.TopicPartition(self._topic, n) for n in range(count)]
            low, high = self._consumer.beginningOffsets(names), self._consumer.endOffsets(names)
            return {n: Watermarks(low[name], high[name]) for n, name in enumerate(names)}

    def digest(self, partition: int, offset: int) -> RecordDigest | None:
        """Return the digest of one record."""
        found = self._last_record(OffsetRange(self._topic, partition, offset, offset + 1))
        return None if found is None else RecordDigest(offset, found.sha256)

    def last_records(self, wanted: list[OffsetRange]) -> Anchors:
        """Return the last record of each range that has one."""
        found = {TopicPartition(r.topic, r.partition): self._last_record(r) for r in wanted}
        return {where: anchor for where, anchor in found.items() if anchor}

    def _last_record(self, wanted: OffsetRange) -> Anchor | None:
        last, deadline = None, time.monotonic() + REQUEST_SECONDS_MAX
        with self._errors():
            name = self._kafka.common.TopicPartition(self._topic, wanted.partition)
            self._consumer.assign([name])
            self._consumer.seek(name, wanted.start)
            while wanted.start <= self._consumer.position(name) < wanted.end:
                if time.monotonic() > deadline:
                    raise BrokerUnavailableError(f"timed out reading {wanted}")
                polled = self._consumer.poll(self._jvm.java.time.Duration.ofMillis(200))
                records = polled.records(name)
                if inside := bisect_left(records, wanted.end, key=lambda r: r.offset()):
                    last, deadline = records[inside - 1], time.monotonic() + REQUEST_SECONDS_MAX
            if last is None or last.offset() < wanted.start:
                return None
            sha256 = digest(last.timestamp(), last.key(), last.value())
            return Anchor(last.offset(), last.leaderEpoch().orElse(None), sha256)

    def lost_offsets(self, read: Sequence[OffsetRange]) -> list[OffsetRange]:
        """Return the parts of these ranges that the brokers have lost to corruption."""
        return lost_ranges(self._offsets_for_times, read)

    def _offsets_for_times(self, times_ms: Offsets) -> Offsets:
        with self._errors():
            names = {where: self._kafka.common.TopicPartition(*where) for where in times_ms}
            found = self._consumer.offsetsForTimes({names[p]: at for p, at in times_ms.items()})
            records = {where: found.get(name) for where, name in names.items()}
            return {p: -1 if record is None else record.offset() for p, record in records.items()}

    def uncommitted(self) -> "JavaProbe":
        """Return a new probe whose bounds include open transactions."""
        return JavaProbe(self._jvm, self._topic, {**self._settings, **_UNCOMMITTED})

    def close(self) -> None:
        """Close the connections."""
        with self._errors():
            self._consumer.close()
            self._admin.close()

    def _describe(self) -> Any:
        return self._admin.describeTopics([self._topic]).allTopicNames().get()[self._topic]

    @contextmanager
    def _errors(self) -> Iterator[None]:
        from py4j.protocol import Py4JJavaError  # type: ignore[import-untyped]

        try:
            yield
        except Py4JJavaError as error:
            cause = str(error.java_exception)
            kind = BrokerUnavailableError if "TimeoutException" in cause else PipelineError
            raise kind(f"topic {self._topic}: {cause}") from None
