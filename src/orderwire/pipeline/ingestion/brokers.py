"""The driver's view of many topics at once. Every query raises PipelineError."""

from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import groupby

from orderwire.pipeline.log.anchors import Anchor, Anchors
from orderwire.pipeline.log.client import answered_bounds
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.pipeline.log.offsets import (
    OffsetRange,
    RecordBytes,
    TopicPartition,
    Watermarks,
)
from orderwire.pipeline.log.surveys import bounds_by_topic
from orderwire.pipeline.log.topic_probe import NativeProbe, TopicProbe

PROBES_MAX = 32
"""Probes that stay connected."""


class BrokerProbes:
    """Queries each topic through its own probe."""

    def __init__(self, connect: Callable[[str], TopicProbe]) -> None:
        self._connect = connect
        self._probes: dict[str, TopicProbe] = {}

    def probe(self, topic: str) -> TopicProbe:
        """Return a probe, which is valid until the next call."""
        if topic not in self._probes:
            if len(self._probes) == PROBES_MAX:
                self._probes.popitem()[1].close()
            self._probes[topic] = self._connect(topic)
        return self._probes[topic]

    def topic_ids(self, topics: Collection[str]) -> dict[str, str]:
        """Return the ids of the topics that have one."""
        return {topic: found for topic in topics if (found := self.probe(topic).topic_id())}

    def bounds(self, topics: Collection[str]) -> dict[str, dict[int, Watermarks]]:
        """Return the watermarks of every partition."""
        return {topic: self.probe(topic).bounds() for topic in topics}

    def last_records(self, wanted: list[OffsetRange]) -> Anchors:
        """Return the last record of each range that has one."""
        found: dict[TopicPartition, Anchor] = {}
        for topic, ranges in groupby(sorted(wanted), lambda each: each.topic):
            found |= self.probe(topic).last_records(list(ranges))
        return found

    def lost_offsets(self, read: Sequence[OffsetRange]) -> list[OffsetRange]:
        """Return the parts of these ranges that the brokers have lost to corruption."""
        found = []
        for topic, ranges in groupby(sorted(read), lambda each: each.topic):
            found += self.probe(topic).lost_offsets(list(ranges))
        return found

    def compacted(self, topics: Collection[str]) -> dict[str, bool]:
        """Return whether each topic is compacted, as far as that is known."""
        return {}

    def record_bytes(self) -> RecordBytes:
        """Return the size of the record that `last_records` has found in each partition."""
        return {}

    def close(self) -> None:
        """Close the connections."""
        while self._probes:
            self._probes.popitem()[1].close()


class NativeBrokers(BrokerProbes):
    """Queries all topics through one client, in a constant number of requests."""

    def __init__(self, settings: Mapping[str, str]) -> None:
        super().__init__(lambda topic: NativeProbe(topic, settings))
        self.client = KafkaClient(settings.items())

    def topic_ids(self, topics: Collection[str]) -> dict[str, str]:
        """Return the ids of the topics that exist and have one."""
        return self.client.topic_ids(topics)

    def bounds(self, topics: Collection[str]) -> dict[str, dict[int, Watermarks]]:
        """Return the watermarks of the topics that exist."""
        partitions = self.client.partitions(list(topics))
        return bounds_by_topic(answered_bounds(self.client, partitions))

    def last_records(self, wanted: list[OffsetRange]) -> Anchors:
        """Return the last record of each range that has one."""
        return self.client.last_records(wanted)

    def lost_offsets(self, read: Sequence[OffsetRange]) -> list[OffsetRange]:
        """Return the parts of these ranges that the brokers have lost to corruption."""
        return self.client.lost_offsets(read)

    def compacted(self, topics: Collection[str]) -> dict[str, bool]:
        """Return whether each topic is compacted, if its settings may be read."""
        return self.client.compacted(topics)

    def record_bytes(self) -> RecordBytes:
        """Return the size of the record that `last_records` has found in each partition."""
        return self.client.record_bytes

    def close(self) -> None:
        """Close the connections."""
        super().close()
        self.client.close()
