"""Closes, repairs and reopens replicas whose files are corrupt. [R8]

The repair is the same as at broker startup. All links to other brokers are closed first, because
messages in flight were meant for the closed replica, whose promises the reopened one does not know.
[R3]
"""

from collections import Counter
from contextlib import suppress
from functools import partial

from orderwire.base import Instant
from orderwire.broker.log import BesideDamaged, LogDamaged, Refused, StorageError
from orderwire.broker.partitions import Partition
from orderwire.broker.ports import (
    LocalReplicas,
    PartitionOwner,
)
from orderwire.kafka.error_codes import ErrorCode

_GONE = Refused(
    ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND, "this replica is corrupt and is being rebuilt"
)
Key = tuple[bytes, int]


class LostReplicas:
    """The replicas of one broker that are closed and wait to be reopened."""

    def __init__(self, broker: PartitionOwner, replicas: LocalReplicas) -> None:
        self._broker = broker
        self._replicas = replicas
        self._reasons: dict[Key, str | None] = {}
        """The corruption of each log. None if the log is intact; reopening then only drops any
        corrupt part of the replica's other files."""
        self._unclosed: dict[Key, Partition] = {}
        """Closing a log records its end and its producers, which the repair then keeps."""
        self._ready: set[Key] = set()
        """The closed replicas to which no message is in flight any more."""
        self._syncing: Counter[Key] = Counter()
        """The number of worker-thread jobs that are using each replica's files."""
        self.count = 0
        """The number of replicas closed for corruption since the broker started."""

    def give_up(self, partition: Partition, damage: LogDamaged) -> None:
        """Close a corrupt replica. It is reopened as soon as nothing is in flight for it."""
        self.count += 1
        self.repair(partition, None if isinstance(damage, BesideDamaged) else str(damage))

    def repair(self, partition: Partition, reason: str | None) -> None:
        """Close a replica, and pass the reason on when it is reopened."""
        self._reasons[_key(partition)] = reason
        if reason is not None:
            self._unclosed[_key(partition)] = partition
        self._broker.let_go(partition)
        self._replicas.announce_offline(partition, "the replica is being repaired")
        self._replicas.refuse_asked(partition, _GONE)
        self._replicas.cluster.break_links()

    def reopen(self, topic_id: bytes, index: int) -> None:
        """Reopen an intact replica that was taken offline, once nothing is in flight for it."""
        self._reasons.setdefault((topic_id, index), None)
        self._replicas.cluster.break_links()

    def waits(self, topic_id: bytes, index: int) -> bool:
        """Whether a replica is closed and must not be reopened yet."""
        key = (topic_id, index)
        return key in self._reasons and (
            key not in self._ready or key in self._syncing or key in self._unclosed
        )

    def take_reason(self, topic_id: bytes, index: int) -> str | None:
        """Forget a closed replica, and return the reason for its repair."""
        self._ready.discard((topic_id, index))
        self._unclosed.pop((topic_id, index), None)
        return self._reasons.pop((topic_id, index), None)

    def links_broken(self, now: Instant) -> None:
        """Reopen the replicas closed so far, now that no earlier message can reach them."""
        self._ready.update(self._reasons)
        self._open(now)

    def syncing(self, partition: Partition) -> None:
        """Record that a worker thread has started to use the replica's files."""
        self._syncing[_key(partition)] += 1

    def is_syncing(self, topic_id: bytes, index: int) -> bool:
        """Whether a sync of the replica's files is in flight."""
        return (topic_id, index) in self._syncing

    def synced(self, partition: Partition, now: Instant) -> None:
        """Record the end of a `syncing` job, and reopen the replica if it waited for that."""
        key = _key(partition)
        self._syncing[key] -= 1
        if not self._syncing[key]:
            del self._syncing[key]
            if key in self._ready:
                self._open(now)

    def _open(self, now: Instant) -> None:
        for key in sorted(self._ready):
            topic = self._broker.topics.by_id(key[0])
            if topic is None or key[1] >= topic.partitions:  # deleted meanwhile
                self.take_reason(*key)
            elif key in self._unclosed and key not in self._syncing:
                partition = self._unclosed.pop(key)
                self.syncing(partition)
                self._broker.aside(partial(_close, partition), self.synced, now)
            elif not self.waits(*key):
                self._broker.open_partitions(topic, now)


def _close(partition: Partition) -> Partition:
    with suppress(StorageError):  # reopening recovers it, or reports a failed disk
        partition.close()
    return partition


def _key(partition: Partition) -> Key:
    return partition.of.topic_id, partition.index
