"""Deletes the local replicas that a finished reassignment has moved to other brokers."""

from functools import partial
from typing import Protocol

from orderwire.base import Instant
from orderwire.broker.log import Refused
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.ports import LocalReplicas, ReplicaHost
from orderwire.kafka.error_codes import ErrorCode

_MOVED = Refused(
    ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND, "the partition has moved to other brokers"
)


class RemovalOwner(LocalReplicas, Protocol):
    """The local replicas, and the work that is in flight for them."""

    def release(self, topic_id: bytes, index: int) -> bool:
        """Stop trying to open a replica. Returns whether no thread still uses its files."""


class RemovedReplicas:
    """Replicas that are offline and wait for their files to be deleted."""

    def __init__(self, broker: ReplicaHost, replicas: RemovalOwner) -> None:
        self._broker = broker
        self._replicas = replicas
        self._waiting: dict[tuple[bytes, int], KafkaTopic] = {}
        self._deleting: set[tuple[bytes, int]] = set()

    def __contains__(self, key: tuple[bytes, int]) -> bool:
        """Such a replica must not be opened, even if it has been assigned here again."""
        return key in self._waiting or key in self._deleting

    def topic_changed(self, before: KafkaTopic | None, topic: KafkaTopic, now: Instant) -> None:
        """Take the newly removed replicas offline. After a restart, all removals are new."""
        me = self._replicas.me
        for index, brokers in topic.removed.items():
            if me in brokers and (before is None or me not in before.removed.get(index, ())):
                self._waiting[topic.topic_id, index] = topic
                partition = self._replicas.found(topic.topic_id, index)
                if partition is not None:
                    self._broker.let_go(partition)
                    self._replicas.refuse_asked(partition, _MOVED)
        self.delete(now)

    def delete(self, now: Instant) -> None:
        """Delete the files that are no longer in use."""
        for (topic_id, index), topic in list(self._waiting.items()):
            if (topic_id, index) not in self._deleting and self._replicas.release(topic_id, index):
                del self._waiting[topic_id, index]
                self._deleting.add((topic_id, index))
                job = partial(self._broker.remove_replica, topic, index)
                self._broker.aside(job, partial(self._reopen, topic_id, index), now)

    def _reopen(self, topic_id: bytes, index: int, _: None, now: Instant) -> None:
        self._deleting.remove((topic_id, index))
        topic = self._broker.topics.by_id(topic_id)
        if topic is not None and self._replicas.me in topic.replicas[index]:
            self._broker.open_partitions(topic, now)
