"""A `TopicClient` whose topics are in memory."""

from collections.abc import Collection, Iterable, Iterator, Sequence

import msgspec

from orderwire.pipeline.errors import TopicAccessError
from orderwire.pipeline.log.anchors import Anchors
from orderwire.pipeline.log.client import (
    Header,
    KafkaMessage,
    ReadLimits,
    ends_below,
    lost_below,
    stuck,
)
from orderwire.pipeline.log.offsets import Bounds, OffsetRange, Offsets, TopicPartition, Watermarks

TIMESTAMP_CREATED = 1


class MemoryMessage(msgspec.Struct, frozen=True):
    """A record of a `MemoryClient`."""

    at: int
    data: bytes | None
    label: bytes | None = None
    time_ms: int = 0
    time_kind: int = TIMESTAMP_CREATED
    pairs: tuple[Header, ...] = ()

    def key(self) -> bytes | None:
        """The record's key."""
        return self.label

    def value(self) -> bytes | None:
        """The record's value."""
        return self.data

    def offset(self) -> int:
        """Its offset."""
        return self.at

    def timestamp(self) -> tuple[int, int]:
        """The timestamp's type, and its value in milliseconds."""
        return self.time_kind, self.time_ms

    def headers(self) -> list[Header] | None:
        """Its headers."""
        return list(self.pairs) or None

    def __len__(self) -> int:
        return len(self.data or b"")


class MemoryClient:
    """In-memory topics that can simulate gaps, retention, missing metadata and stuck leaders."""

    def __init__(self) -> None:
        self.logs: dict[TopicPartition, list[MemoryMessage]] = {}
        self.marks: dict[TopicPartition, Watermarks] = {}
        self.hidden: set[TopicPartition] = set()
        """Partitions that are missing from metadata."""
        self.stuck: set[TopicPartition] = set()
        """Partitions whose leader sends no records."""
        self.silent: set[TopicPartition] = set()
        """Partitions whose leader reports no watermarks."""
        self.closed = False

    def create(self, topic: str, partitions: int) -> None:
        """Create a topic, or add partitions to it."""
        for number in range(partitions):
            partition = TopicPartition(topic, number)
            self.logs.setdefault(partition, [])
            self.marks.setdefault(partition, Watermarks(low=0, high=0))

    def delete(self, topic: str) -> None:
        """Remove a topic with its records."""
        for partition in [p for p in self.logs if p.topic == topic]:
            del self.logs[partition], self.marks[partition]

    def append(self, topic: str, partition: int, *values: bytes | None, gap: int = 0) -> None:
        """Append records, then leave `gap` offsets without one, as a transaction marker does."""
        where = TopicPartition(topic, partition)
        low, high = self.marks[where]
        for value in values:
            self.logs[where].append(MemoryMessage(high, value, b"k%d" % high, high))
            high += 1
        self.marks[where] = Watermarks(low, high + gap)

    def trim(self, topic: str, partition: int, low: int) -> None:
        """Remove the records below `low`."""
        where = TopicPartition(topic, partition)
        self.logs[where] = [m for m in self.logs[where] if m.at >= low]
        self.marks[where] = Watermarks(low, max(low, self.marks[where].high))

    def topics(self) -> list[str]:
        """Return the names of all topics."""
        return sorted({p.topic for p in self.logs})

    def denials(self, topics: Collection[str]) -> dict[str, TopicAccessError]:
        """Return nothing: these topics have no ACLs."""
        return {}

    def offsets_for_times(self, times_ms: Offsets) -> Offsets:
        """Return each partition's first offset at or after its time, or -1 if there is none."""
        return {
            p: next((m.at for m in self.logs[p] if m.time_ms >= time_ms), -1)
            for p, time_ms in times_ms.items()
        }

    def partitions(self, topics: Sequence[str]) -> list[TopicPartition]:
        """The partitions of these topics that are not hidden."""
        return sorted(p for p in self.logs if p.topic in topics and p not in self.hidden)

    def bounds(self, partitions: Iterable[TopicPartition]) -> Bounds:
        """Return the watermarks of the partitions that exist and are not in `silent`."""
        return {p: self.marks[p] for p in partitions if p in self.marks and p not in self.silent}

    def read(self, wanted: OffsetRange, limits: ReadLimits) -> Iterator[Sequence[KafkaMessage]]:
        """Yield the records of the range."""
        where = TopicPartition(wanted.topic, wanted.partition)
        low, high = self.marks.get(where, Watermarks(low=0, high=0))
        start = wanted.start
        if where in self.stuck:
            raise stuck(wanted, start, limits, "the leader sends nothing")
        if start < low:
            if limits.fail_on_data_loss:
                raise lost_below(wanted, start, low)
            start = low
        if wanted.end > high and start < wanted.end and limits.fail_on_data_loss:
            raise ends_below(wanted, start, high)
        chosen = [m for m in self.logs.get(where, []) if start <= m.at < wanted.end]
        for at in range(0, len(chosen), limits.chunk_messages):
            yield chosen[at : at + limits.chunk_messages]

    def topic_ids(self, topics: Iterable[str]) -> dict[str, str]:
        """Return nothing: these topics have no ids."""
        return {}

    def last_records(self, wanted: list[OffsetRange]) -> Anchors:
        """Return nothing: these logs have no leaders."""
        return {}

    def close(self) -> None:
        """Record that the client was closed."""
        self.closed = True
