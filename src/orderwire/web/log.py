"""Reads ranges of the brokers' logs. It joins no group and commits nothing. Every call blocks."""

import time
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, TypeAlias

from confluent_kafka import (
    OFFSET_BEGINNING,
    OFFSET_END,
    Consumer,
    KafkaError,
    KafkaException,
    TopicPartition,
)

from orderwire.kernel import LocalProtocolError
from orderwire.persistence.decompression import with_read_limits
from orderwire.persistence.names import ALIASES_TOPIC, kafka_name
from orderwire.persistence.shared_topics import SharedName
from orderwire.web.client import REQUEST_S, Client
from orderwire.web.polling import UnavailableError

READ_S = 20.0
"""Longest wait for the next record of a range."""
ALIASES_MAX = 100_000
_QUICK_S = 0.1

Partition: TypeAlias = tuple[str, int]


class UnknownTopicError(LocalProtocolError):
    """The brokers store no topic under either form of a name."""


class Log:
    """One consumer."""

    def __init__(self, client: Client) -> None:
        self._client, self._consumer = client, client.api
        self._aliases: dict[str, str] | None = None
        """The Kafka topic of each alias; None until they are read."""
        self._latency_s = READ_S
        """The shortest time that a `read` has taken."""
        self._duration_s = 0.0
        """The time that the last one took."""
        self.denied: set[str] = set()
        """Topics whose ranges `read` has left out because the user may not read them."""

    @property
    def was_quick(self) -> bool:
        """Whether the last `read` took little more than the quickest one, so a larger one pays."""
        return self._duration_s < _QUICK_S + 2 * self._latency_s

    def topics(self) -> dict[str, Any]:
        """Return the metadata of all topics that the user may describe."""
        return dict(self._client.metadata().topics)

    def aliases(self) -> dict[str, str]:
        """Return the Kafka topic of each persistent topic whose name does not imply it."""
        if self._aliases is None:
            self._aliases = {}
            if self._client.metadata(ALIASES_TOPIC).topics[ALIASES_TOPIC].error is None:
                ((key, whole),) = self.bounds([(ALIASES_TOPIC, 0)]).items()
                for record in self.read({key: whole[-ALIASES_MAX:]}):
                    name, stored = record.key() or b"", record.value() or b""
                    self._aliases[name.decode(errors="replace")] = stored.decode(errors="replace")
                self.denied.discard(ALIASES_TOPIC)
        return self._aliases

    def forget_aliases(self) -> None:
        """Internal: make `aliases` read them again."""
        self._aliases = None

    def stored_as(self, topic: str) -> str:
        """Return the Kafka topic of a persistent topic."""
        return self.aliases().get(topic) or kafka_name(topic)

    def find(self, name: str) -> Any:
        """Return the metadata of a topic, given either of its names. Raises LocalProtocolError."""
        found = None
        if name.isascii() and name.replace("_", "a").replace(".", "a").replace("-", "a").isalnum():
            found = self._client.metadata(name).topics[name]
        if found is None or found.error is not None:
            stored = self.stored_as(name)
            other = self._client.metadata(stored).topics[stored]
            found = other if found is None or other.error is None else found
        if (error := found.error) is not None:
            unknown = error.code() in (KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError.TOPIC_EXCEPTION)
            kind = UnknownTopicError if unknown else LocalProtocolError
            raise kind(f"cannot read topic {name!r}: {error.str()}")
        return found

    def find_all(self, name: str) -> tuple[list[Any], list[str]]:
        """Internal: like `find`, followed by the shared Kafka topics that may hold this name.

        Also returns the names of the shared ones.
        """
        found = []
        with suppress(LocalProtocolError):
            found.append(self.find(name))
        if found and found[0].topic == name:
            return found, []
        shared = []
        for topic in SharedName(name).kafka_topics(self.aliases()):
            metadata = self._client.metadata(topic).topics[topic]
            if metadata.error is None and all(each.topic != topic for each in found):
                found.append(metadata)
                shared.append(topic)
        return found or [self.find(name)], shared

    def offsets(self, partitions: Iterable[Partition], time_ms: int) -> dict[Partition, int]:
        """Return the first offset with at least this timestamp, where there is one."""
        wanted = [TopicPartition(*each, time_ms) for each in partitions]
        found = self._consumer.offsets_for_times(wanted, REQUEST_S) if wanted else []
        for each in found:
            if each.error is not None:
                raise KafkaException(each.error)
        return {(each.topic, each.partition): each.offset for each in found if each.offset >= 0}

    def bounds(self, partitions: list[Partition]) -> dict[Partition, range]:
        """Return the offsets that each partition retains."""
        starts, ends = (self.offsets(partitions, at) for at in (OFFSET_BEGINNING, OFFSET_END))
        return {each: range(starts[each], ends[each]) for each in partitions}

    def read(self, ranges: Mapping[Partition, range]) -> Generator[Any, None, None]:
        """Yield the records of these ranges, in offset order within each partition."""
        pending = {key: offsets for key, offsets in ranges.items() if offsets}
        if not pending:
            return
        consumer, began = self._consumer, time.monotonic()
        consumer.incremental_assign([TopicPartition(*key, pending[key].start) for key in pending])

        def finish(keys: list[Partition]) -> None:
            consumer.incremental_unassign([TopicPartition(*key) for key in keys])
            for key in keys:
                del pending[key]

        try:
            while pending:
                for record in self._fetch():
                    key, error = (record.topic(), record.partition()), record.error()
                    if (offsets := pending.get(key)) is None:
                        continue
                    if error is None:
                        if (offset := record.offset()) in offsets:
                            yield record
                        if offset >= offsets.stop - 1:
                            finish([key])
                    elif error.code() == KafkaError._PARTITION_EOF:
                        finish([key])
                    elif error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
                        self.denied.add(key[0])
                        finish([each for each in pending if each[0] == key[0]])
                    elif error.code() != KafkaError.GROUP_AUTHORIZATION_FAILED:  # none is needed
                        raise KafkaException(error)
        finally:
            self._duration_s = time.monotonic() - began
            self._latency_s = min(self._latency_s, self._duration_s)
            if pending:
                finish(list(pending))

    def _fetch(self) -> list[Any]:
        deadline = time.monotonic() + READ_S
        while (first := self._consumer.poll(0.1)) is None:
            if time.monotonic() > deadline:
                raise UnavailableError(f"the brokers sent no records for {READ_S:g} s")
        return [first, *self._consumer.consume(1_000, 0)]


@contextmanager
def opened(
    settings: Mapping[str, Any], topic: str, isolation: str = "read_uncommitted"
) -> Iterator[Log]:
    """Connect in order to read a topic. Raises UnavailableError."""
    reading = {
        "group.id": "orderwire-console",  # required, but never joined
        "enable.auto.commit": False,
        "enable.auto.offset.store": False,
        "enable.partition.eof": True,
        "auto.offset.reset": "earliest",
        "fetch.wait.max.ms": 5,
        "fetch.queue.backoff.ms": 5,
        "max.partition.fetch.bytes": 256 << 10,
        "queued.max.messages.kbytes": 4_096,
        "isolation.level": isolation,
    }
    client = Client(Consumer, with_read_limits({**settings, **reading}))
    try:
        yield Log(client)
    except KafkaException as error:
        raise UnavailableError(f"cannot read {topic}: {error.args[0].str()}") from None
    finally:
        client.api.close()
