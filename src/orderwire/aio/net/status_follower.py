"""Reads all status topics, and the list of retired sources, into a `StatusFold`."""

import time
from collections.abc import Collection, Mapping
from typing import Any

from orderwire.kernel.extras import optional_imports
from orderwire.persistence.enrolled import owner_of
from orderwire.persistence.records import PARTITION
from orderwire.persistence.rights import DENIED, RECHECK_S, hidden_topics, read_remedy
from orderwire.persistence.status.fold import StatusFold
from orderwire.persistence.status.retired import RETIRED_TOPIC, RETIRED_VALUE
from orderwire.persistence.status.topics import (
    COMMON_TOPIC,
    is_status_topic,
    source_of,
    status_topic,
)
from orderwire.persistence.stopped_brokers import list_topics

with optional_imports("persistent"):
    from confluent_kafka import OFFSET_INVALID, Consumer, KafkaException, TopicPartition
    from confluent_kafka.admin import AdminClient, OffsetSpec  # type: ignore[attr-defined]

_BATCH_RECORDS = 5_000
_POLL_S = 0.01
_FIRST_PATIENCE_S = 1.0
_PAUSE_S = 0.2
_LASTING = (DENIED, "UNKNOWN_TOPIC_OR_PART", "_UNKNOWN_TOPIC")
RETIRED_MAX = 100_000
NOT_AUTHORIZED = f"not authorized to read the status topic; {read_remedy(COMMON_TOPIC)}"
_CONSUMER = {
    "group.id": "orderwire-status",  # required, but the group is never joined
    "enable.auto.commit": False,
    "enable.partition.eof": True,
    "auto.offset.reset": "earliest",
    "allow.auto.create.topics": False,
    "fetch.wait.max.ms": 10,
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
        self.existing: set[str] = set()
        """The status topics at the last `read`. The fold also keeps those that were deleted."""
        self.denied: set[str] = set()
        """The topics that the ACLs kept the last `read` from, including any that may not exist."""
        self._sought: tuple[set[str], float] | None = None
        """The unlisted topics that were last requested by name, and the period of that."""
        self._hidden: set[str] = set()
        """Those of them that the user has no right to."""
        self._config = {"log_level": 0, **config}
        self._admin = AdminClient(self._config)
        self._consumer = Consumer({"log_level": 0, **config, **_CONSUMER})
        self._ends: dict[str, int] = {}
        """The end offsets of the topics that are being read."""
        self._resumed: set[str] = set()
        """Topics whose next record should be the last one that the fold has."""
        self._retired_end = 0
        """The end offset up to which the list of retired sources has been read."""

    def read(self, timeout_s: float = 10.0) -> set[str]:
        """Read every status topic to its present end, and return those that have changed.

        Raises KafkaException if the brokers do not list their topics in time.
        """
        deadline = time.monotonic() + timeout_s
        self.unreadable = {}
        ends = self._end_offsets(timeout_s)
        changed: set[str] = set()
        self.unreadable.pop(RETIRED_TOPIC, None)  # a source that is not retired hides nothing
        if self._read_retired(ends.pop(RETIRED_TOPIC, 0), deadline):
            changed.update(self.fold.topics)
        self.existing = ends.keys() | self.unreadable.keys()
        if not (starts := self._starts(ends)):
            return changed
        self._ends = {each.topic: ends[each.topic] for each in starts}
        self._consumer.assign(starts)
        try:
            while self._ends and time.monotonic() < deadline:
                self._consume(changed, timeout_s)
        finally:
            self._consumer.unassign()  # or each append would cause a fetch from all topics
        self.unreadable |= dict.fromkeys(self._ends, f"not read within {timeout_s:g} s")
        return changed

    def announced_topics(self) -> set[str]:
        """Return the Kafka topics to which the sources have written.

        The claims of an enrolled source are left out, because its alias names its topic.
        """
        return {
            stream.kafka_topic
            for name, topic in self.fold.topics.items()
            if source_of(name) not in self.fold.enrolled
            for run in topic.runs.values()
            for stream in run.streams()
        }

    def hidden(self, topics: Collection[str], timeout_s: float) -> set[str]:
        """Return the topics that the user has no right to. Raises KafkaException."""
        if not topics:
            return set()
        return hidden_topics(AdminClient(self._config), topics, timeout_s)

    def close(self) -> None:
        """Release the Kafka clients."""
        self._consumer.close()
        vars(self).pop("_admin", None)  # it has no close method

    def _read_retired(self, end: int, deadline: float) -> bool:
        """Read the retired sources if there are new ones, and return whether there were."""
        if end in (0, self._retired_end):
            return False
        retired: dict[str, int] = {}
        self._consumer.assign([TopicPartition(RETIRED_TOPIC, PARTITION, max(0, end - RETIRED_MAX))])
        try:
            while time.monotonic() < deadline:
                messages: list[Any] = self._consumer.consume(_BATCH_RECORDS, _POLL_S)
                for message in (each for each in messages if each.topic() == RETIRED_TOPIC):
                    if (error := message.error()) is not None:
                        if error.name() == DENIED:
                            self.denied.add(RETIRED_TOPIC)
                        if is_complete := bool(error.name() == "_PARTITION_EOF"):
                            self._retired_end = end
                            self.fold.retire(retired)
                        return is_complete
                    if message.value() == RETIRED_VALUE:
                        name = (message.key() or b"").decode(errors="replace")
                        retired[name] = message.timestamp()[1]
        finally:
            self._consumer.unassign()
        return False

    def _end_offsets(self, timeout_s: float) -> dict[str, int]:
        self._admin.poll(0)
        latest = OffsetSpec.latest()  # type: ignore[no-untyped-call]
        wanted = {}
        # The consumer would otherwise wait up to a second for the metadata of a new topic.
        topics = list_topics(self._consumer, timeout_s).topics
        self.fold.enrolled = frozenset(filter(None, map(owner_of, topics)))
        self._find_hidden(set(topics), timeout_s)
        for name, topic in topics.items():
            if not (is_status_topic(name) or name == RETIRED_TOPIC):
                continue
            if PARTITION in topic.partitions and topic.partitions[PARTITION].leader >= 0:
                wanted[TopicPartition(name, PARTITION)] = latest
            else:
                self.unreadable[name] = "it has no leader"
        ends, failures = self._list_offsets(wanted, timeout_s)
        self.unreadable |= failures
        return ends

    def _list_offsets(
        self, wanted: dict[TopicPartition, Any], timeout_s: float
    ) -> tuple[dict[str, int], dict[str, str]]:
        """Return the offsets by topic, and why the others are missing.

        An admin client keeps asking a partition's former leader, so each retry has a new client.
        """
        deadline = time.monotonic() + timeout_s
        patience_s = min(_FIRST_PATIENCE_S, timeout_s)
        offsets, failures = {}, {}
        while wanted and patience_s >= _POLL_S:
            futures = self._admin.list_offsets(wanted, request_timeout=patience_s)
            left = {}
            for partition, future in futures.items():
                failures[partition.topic] = "its leader does not respond"
                try:
                    if (offset := future.result().offset) != OFFSET_INVALID:  # after a timeout
                        offsets[partition.topic] = offset
                        continue
                except KafkaException as failure:
                    failures[partition.topic] = failure.args[0].str()
                    if failure.args[0].name() in _LASTING:
                        continue
                left[partition] = wanted[partition]
            if wanted := left:
                self._admin = AdminClient(self._config)
                time.sleep(_PAUSE_S)
                patience_s = min(2 * patience_s, deadline - time.monotonic())
        return offsets, {topic: why for topic, why in failures.items() if topic not in offsets}

    def _find_hidden(self, listed: set[str], timeout_s: float) -> None:
        """Request by name the topics that should be listed, and are not."""
        known = {*self.fold.topics, *map(status_topic, self.fold.enrolled)}
        unlisted = {*known, COMMON_TOPIC, RETIRED_TOPIC} - listed
        if (sought := (unlisted, time.monotonic() // RECHECK_S)) != self._sought:
            self._hidden = self.hidden(unlisted, timeout_s)
            self._sought = sought
        self.denied = set(self._hidden)
        self.unreadable |= dict.fromkeys(sorted(known & self._hidden), NOT_AUTHORIZED)

    def _starts(self, ends: Mapping[str, int]) -> list[TopicPartition]:
        """Return where to read each topic that has changed."""
        self._resumed.clear()
        starts = []
        for name, end in ends.items():
            known = self.fold.topics.get(name)
            position = 0 if known is None else known.position
            if 0 < position < end:
                self._resumed.add(name)
                starts.append(TopicPartition(name, PARTITION, position - 1))
            elif end not in (0, position):
                starts.append(TopicPartition(name, PARTITION, 0))
        return starts

    def _consume(self, changed: set[str], timeout_s: float) -> None:
        rewound: dict[str, int] = {}
        """By topic, the time from which it must be read again."""
        messages: list[Any] = self._consumer.consume(_BATCH_RECORDS, _POLL_S)
        for message in messages:
            name = message.topic()
            if name not in self._ends or name in rewound:
                continue
            if (error := message.error()) is not None:
                if error.name() == DENIED:
                    self.denied.add(name)
                    self.unreadable[name] = NOT_AUTHORIZED
                elif error.name() != "_PARTITION_EOF":
                    self.unreadable[name] = error.str()
                del self._ends[name]
                continue
            offset, (_, logged_ms) = message.offset(), message.timestamp()
            if name in self._resumed:
                self._resumed.remove(name)
                known = self.fold.topics[name]
                if (known.position, known.logged_ms) != (offset + 1, logged_ms):
                    # The topic was compacted or recreated. Either way, all that is new was logged
                    # after the last known record, unless the brokers' clock was set back.
                    may_be_compacted = offset >= known.position and logged_ms >= known.logged_ms
                    rewound[name] = max(0, known.logged_ms) if may_be_compacted else 0
                continue
            self.fold.add(name, offset, logged_ms, message.value())
            changed.add(name)
            if offset + 1 >= self._ends[name]:
                del self._ends[name]
        if rewound:
            self._rewind(rewound, timeout_s)

    def _rewind(self, times_ms: Mapping[str, int], timeout_s: float) -> None:
        """Continue at these times, so that compaction does not cause all past runs to be read."""
        wanted = {
            TopicPartition(name, PARTITION): OffsetSpec.for_timestamp(time_ms)
            for name, time_ms in times_ms.items()
            if time_ms
        }
        offsets, _ = self._list_offsets(wanted, timeout_s)
        for name in times_ms:
            self._consumer.seek(TopicPartition(name, PARTITION, max(0, offsets.get(name, 0))))
