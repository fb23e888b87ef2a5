"""Opens a standalone broker's logs in worker threads, so that only their own clients wait.

The broker listens before all logs are open. A partition that is still being recovered has no leader
in Metadata, and moves to the front of the queue when a client asks for it. A group with offsets in
it gets COORDINATOR_LOAD_IN_PROGRESS. A log that cannot be repaired stays offline, and does not
affect the others.
"""

from collections.abc import Callable
from functools import partial
from typing import Protocol, TypeAlias

from orderwire.base import Instant
from orderwire.broker.log import LogConfig, LogDamaged, PartitionLog, StorageError, StorageFull
from orderwire.broker.metadata.topics import KafkaTopic, TopicStore
from orderwire.broker.operator_warnings import OperatorWarnings
from orderwire.broker.partitions import Partition
from orderwire.broker.ports import DoAside

OpenLog: TypeAlias = Callable[[KafkaTopic, int, LogConfig], PartitionLog]
"""Opens or creates the log of one partition."""
_Key: TypeAlias = tuple[bytes, int]
_THREADS = 3
"""A long recovery leaves threads for the others. More would compete with the event loop."""


class LogOwner(Protocol):
    """What opening logs needs of the broker."""

    aside: DoAside
    topics: TopicStore
    warnings: OperatorWarnings

    def log_config(self, topic: KafkaTopic) -> LogConfig:
        """Return the configuration of the topic's logs."""

    def log_opened(
        self, topic: KafkaTopic, index: int, found: Partition | None, now: Instant
    ) -> None:
        """Take a partition, or None if it is corrupt or the disk is too full to open it."""

    def remove_logs(self, topic: KafkaTopic) -> None:
        """Delete the files of a deleted topic."""


class StandaloneLogs:
    """The logs that are not open yet."""

    def __init__(self, broker: LogOwner, open_log: OpenLog) -> None:
        self._broker = broker
        self._open_log = open_log
        self._queued: dict[_Key, KafkaTopic] = {}
        self._running: set[_Key] = set()
        self._wanted: dict[_Key, None] = {}
        """Queued logs that go first."""
        self._waiters: dict[bytes, list[Callable[[], None]]] = {}
        self._starting = False
        self.corrupt: set[_Key] = set()
        """Logs that cannot be repaired. They stay offline until the next start."""

    def __len__(self) -> int:
        return len(self._queued) + len(self._running)

    def is_opening(self, topic: KafkaTopic | None, index: int = 0) -> bool:
        """Whether a log is queued or being opened."""
        if topic is None:
            return False
        return (topic.topic_id, index) in self._queued or (topic.topic_id, index) in self._running

    def uses_files_of(self, topic: KafkaTopic) -> bool:
        """Whether a thread is opening one of the topic's logs."""
        return any(topic_id == topic.topic_id for topic_id, _ in self._running)

    def open_now(self, topic: KafkaTopic, index: int, now: Instant) -> Partition | None:
        """Open a log in this thread; None if it is corrupt or the disk is full."""
        found = self._open(topic, index, self._broker.log_config(topic))
        return self._partition(topic, index, found, now)

    def add(self, topic: KafkaTopic, index: int) -> None:
        """Queue a log until `start`."""
        self._queued[topic.topic_id, index] = topic
        if topic.is_internal:
            self.prefer(topic, index)

    def prefer(self, topic: KafkaTopic, index: int) -> None:
        """Move a log that a client needs to the front of the queue."""
        if (topic.topic_id, index) in self._queued:
            self._wanted[topic.topic_id, index] = None

    def when_open(self, topic: KafkaTopic, done: Callable[[], None]) -> None:
        """Call `done` once none of the topic's logs is waiting."""
        self._waiters.setdefault(topic.topic_id, []).append(done)
        self._notify(topic.topic_id)

    def forget(self, topic: KafkaTopic) -> None:
        """Drop the queued logs of a deleted topic."""
        for index in range(topic.partitions):
            self._queued.pop((topic.topic_id, index), None)
            self._wanted.pop((topic.topic_id, index), None)
        self._notify(topic.topic_id)

    def start(self, now: Instant) -> None:
        """Give queued logs to the free threads."""
        if self._starting:  # `aside` has finished a job at once
            return
        self._starting = True
        try:
            while self._queued and len(self._running) < _THREADS:
                key = next(iter(self._wanted or self._queued))
                self._wanted.pop(key, None)
                self._running.add(key)
                topic, index = self._queued.pop(key), key[1]
                job = partial(self._open, topic, index, self._broker.log_config(topic))
                self._broker.aside(job, partial(self._opened, topic, index), now)
        finally:
            self._starting = False

    def _open(
        self, topic: KafkaTopic, index: int, config: LogConfig
    ) -> PartitionLog | StorageError:
        try:
            return self._open_log(topic, index, config)
        except (StorageFull, LogDamaged) as error:
            return error

    def _partition(
        self, topic: KafkaTopic, index: int, found: PartitionLog | StorageError, now: Instant
    ) -> Partition | None:
        if isinstance(found, PartitionLog):
            return Partition(topic, index, found)
        message = f"{topic.name}-{index} is offline: {found}"
        if isinstance(found, LogDamaged):
            self.corrupt.add((topic.topic_id, index))
        kind = message if isinstance(found, LogDamaged) else "partition offline"
        self._broker.warnings.add(kind, message, now)
        return None

    def _opened(
        self, topic: KafkaTopic, index: int, found: PartitionLog | StorageError, now: Instant
    ) -> None:
        broker = self._broker
        self._running.remove((topic.topic_id, index))
        newest = broker.topics.by_id(topic.topic_id)
        if isinstance(found, PartitionLog):
            if newest is None:
                found.abandon()
            else:
                found.config = broker.log_config(newest)
        if newest is None:
            broker.remove_logs(topic)
        else:
            broker.log_opened(newest, index, self._partition(newest, index, found, now), now)
        self._notify(topic.topic_id)
        self.start(now)

    def _notify(self, topic_id: bytes) -> None:
        if topic_id in self._waiters and all(
            key[0] != topic_id for keys in (self._running, self._queued) for key in keys
        ):
            for done in self._waiters.pop(topic_id):
                done()
