"""Reads all status topics into a `StatusFold`."""

import time
from collections.abc import Mapping
from typing import Any

from orderwire.kernel.extras import optional_imports
from orderwire.persistence.records import PARTITION
from orderwire.persistence.status.fold import StatusFold
from orderwire.persistence.status.topics import is_status_topic

with optional_imports("persistent"):
    from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, TopicPartition
    from confluent_kafka.admin import AdminClient, OffsetSpec

_BATCH_RECORDS = 5_000
_POLL_S = 0.01
_CONSUMER = {
    "group.id": "orderwire-status",  # required, but the group is never joined
    "enable.auto.commit": False,
    "enable.partition.eof": True,
    "auto.offset.reset": "earliest",
    "allow.auto.create.topics": False,
    "fetch.wait.max.ms": 100,
    "fetch.queue.backoff.ms": 10,
    "queued.max.messages.kbytes": 16_384,
}


class StatusFollower:
    """Its methods block, and must not be called concurrently."""

    def __init__(self, config: Mapping[str, Any], fold: StatusFold | None = None) -> None:
        """`config` has librdkafka's connection properties. Reading continues where `fold` ends."""
        self.fold = StatusFold() if fold is None else fold
        self.unreadable: dict[str, str] = {}
        """The status topics that the last `read` could not read to their ends, with the reasons."""
        self._admin = AdminClient({"log_level": 0, **config})
        self._consumer = Consumer({"log_level": 0, **config, **_CONSUMER})
        self._positions: dict[str, int] = {}
        """The next offset of each assigned topic."""
        self._resumed: set[str] = set()
        """Topics whose next record should be the last one that the fold has."""

    def read(self, timeout_s: float = 10.0) -> set[str]:
        """Read every status topic to its present end, and return those that had new records.

        Raises KafkaException if the brokers do not list their topics in time.
        """
        deadline = time.monotonic() + timeout_s
        self.unreadable = {}
        ends = self._end_offsets(timeout_s)
        self._assign(ends)
        changed: set[str] = set()
        while behind := [
            name
            for name, end in ends.items()
            if self._positions.get(name, end) < end and name not in self.unreadable
        ]:
            if time.monotonic() > deadline:
                self.unreadable |= dict.fromkeys(behind, f"not read within {timeout_s:g} s")
                break
            self._consume(changed)
        return changed

    def close(self) -> None:
        """Release the Kafka clients."""
        self._consumer.close()
        vars(self).pop("_admin", None)  # it has no close method

    def _end_offsets(self, timeout_s: float) -> dict[str, int]:
        self._admin.poll(0)
        wanted = {}
        for name, topic in self._admin.list_topics(timeout=timeout_s).topics.items():
            if not is_status_topic(name):
                continue
            if PARTITION in topic.partitions and topic.partitions[PARTITION].leader >= 0:
                wanted[TopicPartition(name, PARTITION)] = OffsetSpec.latest()
            else:
                self.unreadable[name] = "it has no leader"
        ends = {}
        futures = self._admin.list_offsets(wanted, request_timeout=timeout_s) if wanted else {}
        for partition, future in futures.items():
            try:
                ends[partition.topic] = future.result().offset
            except KafkaException as failure:
                self.unreadable[partition.topic] = failure.args[0].str()
        return ends

    def _assign(self, ends: Mapping[str, int]) -> None:
        for name, position in list(self._positions.items()):
            if name not in ends or ends[name] < position:
                self._unassign(name)
        added = []
        for name in ends.keys() - self._positions.keys():
            known, start = self.fold.topics.get(name), 0
            if known is not None and 0 < known.position <= ends[name]:
                start = known.position - 1
                self._resumed.add(name)
            self._positions[name] = start
            added.append(TopicPartition(name, PARTITION, start or OFFSET_BEGINNING))
        if added:
            self._consumer.incremental_assign(added)

    def _unassign(self, name: str) -> None:
        self._consumer.incremental_unassign([TopicPartition(name, PARTITION)])
        self._resumed.discard(name)
        del self._positions[name]

    def _consume(self, changed: set[str]) -> None:
        rewound = set()
        messages: list[Any] = self._consumer.consume(_BATCH_RECORDS, _POLL_S)
        for message in messages:
            name = message.topic()
            if name not in self._positions or name in rewound:
                continue
            if (error := message.error()) is not None:
                if error.name() == "_PARTITION_EOF":
                    self._positions[name] = message.offset()
                else:  # librdkafka reports it only once per assignment
                    self.unreadable[name] = error.str()
                    self._unassign(name)
                continue
            offset, (_, logged_ms) = message.offset(), message.timestamp()
            self._positions[name] = offset + 1
            if name not in self._resumed:
                self.fold.add(name, offset, logged_ms, message.value())
                changed.add(name)
                continue
            self._resumed.remove(name)
            known = self.fold.topics[name]
            if (known.position, known.logged_ms) != (offset + 1, logged_ms):
                # The topic was recreated, or it was compacted and is therefore short.
                self._consumer.seek(TopicPartition(name, PARTITION, OFFSET_BEGINNING))
                self._positions[name] = 0
                rewound.add(name)
