"""The interfaces between a broker and its cluster.

They hide ZooKeeper, which stores the live brokers, the partition leaders and the topics. A result
that may take time is passed to a callback in the broker's thread, possibly before the call returns.
"""

from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum
from typing import Protocol, TypeAlias
from zlib import crc32

import msgspec

from orderwire.base import Instant
from orderwire.broker.log import Refused
from orderwire.broker.metadata.racks import Racks, alternated, next_replica
from orderwire.broker.metadata.topic_config import Refusal
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replication.effects import Effect
from orderwire.broker.replication.view import BrokerId, PartitionView
from orderwire.kafka.error_codes import ErrorCode

Done: TypeAlias = Callable[[Refusal | None], None]
"""Called once, with None on success."""
GROUPS_TOPIC = "__consumer_offsets"
"""Holds consumer groups and their offsets.  Always active-standby."""


class Question(IntEnum):
    """The types of request between brokers, outside the replication protocols.

    Each description begins with the recipient.
    """

    DELETE_RECORDS = 0
    """The leader: delete the records below this offset, and return the new log start offset."""
    END = 1
    """The leader: return the next offset that it will assign."""
    START = 2
    """Any replica: return the log start offset. A positive value requests batches for a repair."""
    HAND_OVER = 3
    """The leader: transfer leadership to the preferred replica, and respond once that has begun."""
    EPOCH = 4
    """Any replica: return the epoch of its last batch, or −1 if it has none. A blank replica, which
    does not stand for election, returns −3 minus that value. With a positive value: return the
    epoch of the record before that offset."""
    LOG_END = 5
    """Any replica: return its log end offset, including uncommitted records. With a positive
    value: return −1 minus its high watermark. An older broker of this protocol version ignores the
    value, which shows in the sign of its response."""
    KNOWN_RANK = 6
    """Any broker: the rank of this client among a topic's clients, or −1."""
    ALLOCATE_RANK = 7
    """The live broker with the lowest id: the same, after allocating a rank if there is none."""
    OFFLINE = 8
    """Any replica: the sender's replica is closed until the next connection."""
    LEASE = 9
    """A follower: promise not to contend for the partitions in the detail, and return for how many
    of them."""
    WRITE_MARKER = 16
    """The leader in this epoch: write the transaction marker in the detail, and commit it."""
    VERIFY = 17
    """A transaction coordinator: whether the partitions in the detail are in a transaction."""


Told: TypeAlias = Callable[[int | Refused], None]
"""Called once with a broker's response."""
UNREACHABLE = Refused(ErrorCode.NOT_LEADER_OR_FOLLOWER, "the remote broker is unreachable")
"""The response in place of a broker to which there is no connection."""


class BrokerAddress(msgspec.Struct, frozen=True):
    """The addresses that a live broker advertises to clients."""

    broker_id: BrokerId
    host: str
    port: int
    rack: str | None = None
    listeners: Mapping[str, tuple[str, int]] = {}
    """The advertised addresses of its named listeners."""
    decommissioned: bool = False
    """Whether it must not get new replicas."""


class ClusterRegistry(Protocol):
    """The cluster's brokers, topics and leaders."""

    @property
    def cluster_id(self) -> str:
        """The cluster's immutable id, which is the same on every broker."""
        ...

    def is_sure(self) -> bool:
        """Whether the ZooKeeper session is certainly valid, so no other broker has taken over.

        It reads the local clock, since the process may have just resumed from a pause. [S004:4.6]
        """
        ...

    def brokers(self) -> Sequence[BrokerAddress]:
        """Return the registered brokers, ascending by id."""
        ...

    def view(self, topic: KafkaTopic, index: int) -> PartitionView | None:
        """Return the latest view of any partition; None if it is not known yet."""
        ...

    def create(self, topic: KafkaTopic, done: Done) -> None:
        """Create a topic with its partitions' znodes; its replicas are in `topic.replicas`."""
        ...

    def delete(self, topic: KafkaTopic, done: Done) -> None:
        """Delete a topic with all its znodes."""
        ...

    def change(self, topic: KafkaTopic, done: Done) -> None:
        """Replace the topic with this id, to change its settings, partition count or replicas."""
        ...

    def producer_id(self, done: Callable[[int | Refusal], None]) -> None:
        """Allocate a producer id that the cluster has never used."""
        ...


class Cluster(ClusterRegistry, Protocol):
    """The cluster operations that a broker uses."""

    @property
    def me(self) -> BrokerId:
        """This broker."""
        ...

    def now(self) -> Instant:
        """The clock that ends leases, read on each call for the same reason."""
        ...

    def may_have_ended(self, broker: BrokerId) -> bool:
        """Whether another broker's process is known or suspected to have exited.

        `brokers` still lists it until its session expires.
        """
        ...

    def learn(self, topics: Sequence[str], done: Callable[[Instant], None]) -> None:
        """Refresh the topic list and the named topics from ZooKeeper.

        Updates are delivered before `done`, which is called even after a failure, possibly late.
        """
        ...

    def ask(
        self,
        to: BrokerId,
        question: Question,
        topic: KafkaTopic,
        index: int,
        value: int,
        done: Told,
        detail: bytes = b"",
    ) -> None:
        """Send a request to another broker, which handles it after earlier replication messages."""
        ...

    def break_links(self) -> None:
        """Close all connections to other brokers soon and reconnect, because a replica has closed.

        `links_broken` follows once they have ended, after `disconnected` for each.
        """
        ...

    def carry_out(self, topic: KafkaTopic, index: int, effect: Effect) -> None:
        """Apply an effect that reaches beyond this broker, such as Tell, Elect, ChangeIsr or Note.

        Effects come from a local replica, except Replace, which may concern any partition.
        """
        ...


class ClusterMember(Protocol):
    """The changes of metadata and of the session that a broker handles, in its own thread."""

    def topic_changed(self, topic: KafkaTopic) -> None:
        """A topic was created or changed."""
        ...

    def topic_gone(self, topic_id: bytes) -> None:
        """A topic was deleted."""
        ...

    def brokers_changed(self) -> None:
        """The result of `Cluster.brokers` has changed."""
        ...

    def viewed(self, topic_id: bytes, index: int, view: PartitionView) -> None:
        """Any partition's view is new or has changed, or this broker has tried to change it."""
        ...

    def session_in_doubt(self, in_doubt: bool) -> None:
        """Whether the ZooKeeper session may have expired, so that other brokers may be leaders."""
        ...

    def session_lost(self) -> None:
        """The ZooKeeper session has ended."""
        ...

    def locked(self, topic_id: bytes, index: int) -> None:
        """A replica has requested a round, by creating a child of the partition's `lock`."""
        ...

    def sync_end_seen(self, topic_id: bytes, index: int, end: int, epoch: int, round: int) -> None:
        """The partition's `syncEnd` was written."""
        ...


def eligible_brokers(cluster: Cluster) -> list[BrokerAddress]:
    """Return the live brokers that may get new replicas."""
    return [one for one in cluster.brokers() if not one.decommissioned]


def live_brokers(cluster: Cluster) -> set[BrokerId]:
    """Return the registered brokers, without those whose process is known to have exited."""
    registered = (one.broker_id for one in cluster.brokers())
    return {broker for broker in registered if not cluster.may_have_ended(broker)}


def placed(
    brokers: Sequence[BrokerId],
    partitions: int,
    replication: int,
    first: int = 0,
    racks: Racks | None = None,
) -> tuple[tuple[BrokerId, ...], ...]:
    """Assign replicas round-robin to the partitions from `first` on, preferred leader first."""
    ring = alternated(brokers, racks or {})
    lists = []
    for start in range(len(ring)):
        members: list[BrokerId] = []
        for _ in range(replication):
            members.append(next_replica(ring[start:] + ring[:start], members, racks or {}))
        lists.append(tuple(members))
    return tuple(lists[index % len(ring)] for index in range(first, first + partitions))


def named_leader(client_id: str, host: str, members: Sequence[BrokerId]) -> BrokerId:
    """The ISR member reported as leader to a client that has no rank.  [S004:6.2.2]"""
    return members[crc32(f"{client_id}@{host}".encode()) % len(members)]


def group_partition(group_id: str, partitions: int) -> int:
    """Return the partition of an internal topic that holds this group or transactional id."""
    return crc32(group_id.encode()) % partitions
