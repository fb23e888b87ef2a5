"""Reads ranges of the brokers' logs. It joins no group and commits nothing. Every call blocks."""

import time
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, TypeAlias

from confluent_kafka import OFFSET_BEGINNING, OFFSET_END, KafkaError, KafkaException, TopicPartition

from orderwire.base import LocalProtocolError
from orderwire.base.names import overlap
from orderwire.kafka.clients.reader import KafkaReader, key_of, raise_error
from orderwire.records.names import ALIASES_TOPIC, kafka_name, parse_shared, topic_name
from orderwire.records.shared_topics import SharedName
from orderwire.server.console.client import REQUEST_S, ConsoleClient
from orderwire.server.console.polling import UnavailableError

READ_S = 20.0
"""Longest wait for the next record of a range."""
ALIASES_MAX = 100_000
PATTERN_TOPICS_MAX = 256
_QUICK_S = 0.1

Partition: TypeAlias = tuple[str, int]


class NoSuchTopicError(LocalProtocolError):
    """The brokers store no topic under either form of a name."""


class LogConsumer:
    """One reader."""

    def __init__(self, client: ConsoleClient) -> None:
        self._client = client
        self._reader: KafkaReader = client.api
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
        """Make `aliases` read them again."""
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
            kind = NoSuchTopicError if unknown else LocalProtocolError
            raise kind(f"cannot read topic {name!r}: {error.str()}")
        return found

    def find_all(self, name: str) -> tuple[list[Any], list[str]]:
        """Return the Kafka topics of a name or pattern, and the names of the shared ones."""
        wanted = SharedName(name)
        found = []
        if wanted.is_pattern:
            found = self._matching(name)
        else:
            with suppress(LocalProtocolError):
                found.append(self.find(name))
        if found and found[0].topic == name:
            return found, []
        shared = []
        for topic in wanted.kafka_topics(self.aliases()):
            metadata = self._client.metadata(topic).topics[topic]
            if metadata.error is None and all(each.topic != topic for each in found):
                found.append(metadata)
                shared.append(topic)
        return found or [self.find(name)], shared

    def _matching(self, pattern: str) -> list[Any]:
        """Return the Kafka topics that each store one topic of a pattern."""
        aliases = self.aliases()
        stored = self.topics()
        names = {topic_name(each): each for each in stored.keys() - aliases.values()} | aliases
        matching = {
            topic
            for name, topic in names.items()
            if name and not parse_shared(name) and topic in stored and overlap(pattern, name)
        }
        if len(matching) > PATTERN_TOPICS_MAX:
            raise LocalProtocolError(
                f"{pattern!r} matches {len(matching):,} Kafka topics, but the console reads at "
                f"most {PATTERN_TOPICS_MAX} at once; enter a narrower pattern"
            )
        return [stored[each] for each in sorted(matching) if stored[each].error is None]

    def offsets(self, partitions: Iterable[Partition], time_ms: int) -> dict[Partition, int]:
        """Return the first offset with at least this timestamp, where there is one."""
        wanted = [TopicPartition(*each, time_ms) for each in partitions]
        found = self._reader.consumer.offsets_for_times(wanted, REQUEST_S) if wanted else []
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
        if not any(ranges.values()):
            return

        def on_error(event: Any) -> None:
            if key_of(event) not in scan.positions:
                return
            if event.error().code() != KafkaError.TOPIC_AUTHORIZATION_FAILED:
                raise_error(event)
            self.denied.add(event.topic())
            for key in ranges:
                if key[0] == event.topic():
                    scan.finish(key)

        began = time.monotonic()
        try:
            with self._reader.scan(ranges, stalled_s=READ_S, on_error=on_error) as scan:
                yield from scan
        except TimeoutError:
            raise UnavailableError(f"the brokers sent no records for {READ_S:g} s") from None
        finally:
            self._duration_s = time.monotonic() - began
            self._latency_s = min(self._latency_s, self._duration_s)


@contextmanager
def opened(
    settings: Mapping[str, Any], topic: str, isolation: str = "read_uncommitted"
) -> Iterator[LogConsumer]:
    """Connect in order to read a topic. Raises UnavailableError."""
    reading = {
        "fetch.wait.max.ms": 5,
        "max.partition.fetch.bytes": 256 << 10,
        "queued.max.messages.kbytes": 4_096,
        "isolation.level": isolation,
    }
    client = ConsoleClient(KafkaReader, {**settings, **reading})
    try:
        yield LogConsumer(client)
    except KafkaException as error:
        raise UnavailableError(f"cannot read {topic}: {error.args[0].str()}") from None
    finally:
        client.api.close()
