"""Reads all status topics, and the list of retired sources, into a `StatusFold`."""

import time
from collections.abc import Collection, Mapping
from typing import Any

from orderwire.base.extras import optional_imports
from orderwire.kafka.clients.reader import NO_END, KafkaReader, key_of
from orderwire.records.enrolled import owner_of
from orderwire.records.records import PARTITION
from orderwire.records.rights import DENIED, RECHECK_S, hidden_topics, read_remedy
from orderwire.records.status.fold import StatusFold
from orderwire.records.status.retired import RETIRED_TOPIC, RETIRED_VALUE
from orderwire.records.status.topics import (
    COMMON_TOPIC,
    is_status_topic,
    source_of,
    status_topic,
)
from orderwire.records.stopped_brokers import list_topics

with optional_imports("persistent"):
    from confluent_kafka import OFFSET_INVALID, KafkaException, TopicPartition
    from confluent_kafka.admin import AdminClient, OffsetSpec  # type: ignore[attr-defined]

_BATCH_RECORDS = 5_000
_PATIENCE_MIN_S = 0.01
_FIRST_PATIENCE_S = 1.0
_PAUSE_S = 0.2
_LASTING = (DENIED, "UNKNOWN_TOPIC_OR_PART", "_UNKNOWN_TOPIC")
RETIRED_MAX = 100_000
NOT_AUTHORIZED = f"not authorized to read the status topic; {read_remedy(COMMON_TOPIC)}"
_READER = {"fetch.wait.max.ms": 10, "queued.max.messages.kbytes": 16_384}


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
        self._reader = KafkaReader({**config, **_READER})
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
        starts, resumed = self._starts(ends)
        while starts:
            rewound = self._read_from(starts, ends, resumed, changed, deadline, timeout_s)
            starts = self._offsets_at(rewound, timeout_s)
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
        self._reader.close()
        vars(self).pop("_admin", None)  # it has no close method

    def _read_retired(self, end: int, deadline: float) -> bool:
        """Read the retired sources if there are new ones, and return whether there were."""
        if end in (0, self._retired_end):
            return False
        retired: dict[str, int] = {}
        key = RETIRED_TOPIC, PARTITION

        def on_error(event: Any) -> None:
            if key_of(event) == key:
                scan.finish(key)
                if event.error().name() == DENIED:
                    self.denied.add(RETIRED_TOPIC)

        offsets = range(max(0, end - RETIRED_MAX), NO_END)
        with self._reader.scan({key: offsets}, on_error=on_error) as scan:
            while scan.positions and time.monotonic() < deadline:
                for record in scan.poll(_BATCH_RECORDS):
                    if record.value() == RETIRED_VALUE:
                        name = (record.key() or b"").decode(errors="replace")
                        retired[name] = record.timestamp()[1]
        if is_complete := key in scan.log_ends:
            self._retired_end = end
            self.fold.retire(retired)
        return is_complete

    def _end_offsets(self, timeout_s: float) -> dict[str, int]:
        self._admin.poll(0)
        latest = OffsetSpec.latest()  # type: ignore[no-untyped-call]
        wanted = {}
        # The consumer would otherwise wait up to a second for the metadata of a new topic.
        topics = list_topics(self._reader.consumer, timeout_s).topics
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
        while wanted and patience_s >= _PATIENCE_MIN_S:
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

    def _starts(self, ends: Mapping[str, int]) -> tuple[dict[str, int], set[str]]:
        """Return where to read each topic that has changed, and which of them are resumed.

        The first record of a resumed topic should be the last one that the fold has.
        """
        starts, resumed = {}, set()
        for name, end in ends.items():
            known = self.fold.topics.get(name)
            position = 0 if known is None else known.position
            if 0 < position < end:
                resumed.add(name)
                starts[name] = position - 1
            elif end not in (0, position):
                starts[name] = 0
        return starts, resumed

    def _read_from(
        self,
        starts: Mapping[str, int],
        ends: Mapping[str, int],
        resumed: set[str],
        changed: set[str],
        deadline: float,
        timeout_s: float,
    ) -> dict[str, int]:
        """Fold these topics. Return those that must be read again, each with the time to start."""
        rewound: dict[str, int] = {}

        def on_error(event: Any) -> None:
            if key_of(event) in scan.positions:
                scan.finish(key_of(event))
                if is_denied := event.error().name() == DENIED:
                    self.denied.add(event.topic())
                reason = NOT_AUTHORIZED if is_denied else event.error().str()
                self.unreadable[event.topic()] = reason

        # The ranges are open, because compaction may have replaced a last record by a newer one.
        ranges = {(name, PARTITION): range(start, NO_END) for name, start in starts.items()}
        with self._reader.scan(ranges, on_error=on_error) as scan:
            while scan.positions and time.monotonic() < deadline:
                for record in scan.poll(_BATCH_RECORDS):
                    name, offset, logged_ms = record.topic(), record.offset(), record.timestamp()[1]
                    if name in resumed:
                        resumed.remove(name)
                        if (time_ms := self._rewind_time(name, offset, logged_ms)) is not None:
                            rewound[name] = time_ms
                            scan.finish((name, PARTITION))
                    elif name not in rewound:
                        self.fold.add(name, offset, logged_ms, record.value())
                        changed.add(name)
                        if offset + 1 >= ends[name]:
                            scan.finish((name, PARTITION))
        self.unreadable |= {name: f"not read within {timeout_s:g} s" for name, _ in scan.positions}
        return rewound

    def _rewind_time(self, name: str, offset: int, logged_ms: int) -> int | None:
        """Return from when to read a topic again, unless this record is the fold's last one."""
        known = self.fold.topics[name]
        if (known.position, known.logged_ms) == (offset + 1, logged_ms):
            return None
        # The topic was compacted or recreated. Either way, all that is new was logged after the
        # last known record, unless the brokers' clock was set back.
        may_be_compacted = offset >= known.position and logged_ms >= known.logged_ms
        return max(0, known.logged_ms) if may_be_compacted else 0

    def _offsets_at(self, times_ms: Mapping[str, int], timeout_s: float) -> dict[str, int]:
        """Return the offsets of these times, so that compaction does not repeat all past runs."""
        wanted = {
            TopicPartition(name, PARTITION): OffsetSpec.for_timestamp(time_ms)
            for name, time_ms in times_ms.items()
            if time_ms
        }
        offsets, _ = self._list_offsets(wanted, timeout_s)
        return {name: max(0, offsets.get(name, 0)) for name in times_ms}
