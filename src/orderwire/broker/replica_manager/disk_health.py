"""The state of each broker's disk, and which partitions can continue without a bad one.

A hung write blocks the event loop while the ZooKeeper client keeps the session alive. A thread
therefore publishes the disk's state in the broker's registration, and the followers delete the
leader's znode. Ending the session instead would also take partitions with one replica offline. A
disk is reported as slow before it counts as hung, so brokers that slow down together hold no
election. Decision 0147.
"""

from collections.abc import Mapping
from enum import StrEnum

from orderwire.base import NS_PER_S, Instant
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.ports import LocalReplicas, PartitionLookup
from orderwire.broker.replication.view import BrokerId, PartitionView

FULL_GRACE_NS = 2 * NS_PER_S
"""A full broker keeps leading this long. Its last records are committed meanwhile, and brokers
that share its file system report that they are full too."""
RECOVERED_GRACE_NS = 3 * NS_PER_S
"""A disk that has recovered takes over nothing for this long: the others may be about to, too."""


class DiskState(StrEnum):
    """What a broker publishes in its registration."""

    OK = "ok"
    SLOW = "slow"
    """It keeps its partitions, but does not take over those of a bad disk."""
    FULL = "full"
    HUNG = "hung"


BAD_DISKS = (DiskState.FULL, DiskState.HUNG)


class DiskHealth:
    """One broker's knowledge of the cluster's disks."""

    def __init__(self, broker: PartitionLookup, replicas: LocalReplicas) -> None:
        self._broker = broker
        self._replicas = replicas
        self.states: Mapping[BrokerId, str] = {}
        """The disk state of every registered broker."""
        self.hung = False
        """Whether this broker's disk is hung."""
        self._full_since: Instant | None = None
        """Since when this broker's disk has been full without a break; None if it has space."""
        self._recovered_at: dict[BrokerId, Instant] = {}
        """When each disk recovered, for those that are still in their grace period."""

    def update(self, states: Mapping[BrokerId, str], now: Instant) -> None:
        """Take the current states. Call it periodically too."""
        for broker, state in states.items():
            if state == DiskState.OK and self.states.get(broker) not in (DiskState.OK, None):
                self._recovered_at[broker] = now
        self._recovered_at = {
            broker: at for broker, at in self._recovered_at.items() if now < at + RECOVERED_GRACE_NS
        }
        self.states = states

    def stays_full(self, now: Instant, *, full: bool) -> bool:
        """Record whether our disk is full, and return whether the grace period is over."""
        if not full:
            self._full_since = None
        elif self._full_since is None:
            self._full_since = now
        return self._full_since is not None and now >= self._full_since + FULL_GRACE_NS

    def bad(self) -> dict[BrokerId, str]:
        """Return the brokers whose disk is full or hung."""
        return {broker: str(state) for broker, state in self.states.items() if state in BAD_DISKS}

    def can_spare(self, broker: BrokerId, topic: KafkaTopic, view: PartitionView) -> bool:
        """Whether replicas with good disks can elect a leader and accept acks=all on their own.

        Otherwise moving the partition would not help, so the broker keeps it and serves reads.
        """
        cluster = self._replicas.cluster
        good = {
            other
            for other in view.replicas
            if other != broker
            and self.states.get(other, DiskState.HUNG) == DiskState.OK
            and other not in self._recovered_at
            and not cluster.may_have_ended(other)
        }
        topic = self._broker.topics.by_id(topic.topic_id) or topic
        minimum = int(self._broker.topics.config(topic, "min.insync.replicas"))
        return len(good) >= min(minimum, len(view.replicas)) and not good.isdisjoint(view.isr)
