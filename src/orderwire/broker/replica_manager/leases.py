"""Lets a leader continue without ZooKeeper while all its in-sync replicas follow it.

Only an in-sync replica can succeed a leader. So while each of them has promised not to contend,
the leader is as certain of its leadership as it is with a live session.

A leader whose session is in doubt requests these promises periodically, and relies on each for a
little less time than the follower keeps it. Without a lease, it still serves committed records, and
returns a retriable error wherever a successor could make the response wrong. Decision 0148.

The cost is that a failover after an outage can take `PROMISE_NS` longer. An unclean election that
an operator requests ignores leases.
"""

from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from struct import Struct
from typing import Protocol, TypeAlias

from orderwire.base import NS_PER_MS, Instant
from orderwire.base.errors import RemoteProtocolError
from orderwire.base.time import earliest
from orderwire.broker.log import Refused
from orderwire.broker.metadata.cluster import Question
from orderwire.broker.partitions import Partition
from orderwire.broker.ports import LocalReplicas, PartitionLookup
from orderwire.broker.replica_manager.disk_health import DiskHealth
from orderwire.broker.replication.effects import ChangeIsr, Elect
from orderwire.broker.replication.settings import Coordination
from orderwire.broker.replication.view import BrokerId

RENEW_NS = 500 * NS_PER_MS
LEASE_NS = 2_000 * NS_PER_MS
"""Counted by the leader from before its request."""
PROMISE_NS = 2_200 * NS_PER_MS
"""Counted by the follower from the request's arrival. The margin covers clock drift."""
_CLAIM = Struct("<16sIi?")

_Key: TypeAlias = tuple[bytes, int]
Claim: TypeAlias = tuple[bytes, int, int, bool]
"""Topic id, partition, leader epoch, and whether the leader holds a lease already."""


def read_claims(detail: bytes) -> list[Claim]:
    """Decode the detail of `Question.LEASE`. Raises RemoteProtocolError."""
    if len(detail) % _CLAIM.size:
        raise RemoteProtocolError(
            f"a lease request of {len(detail)} bytes; expected a multiple of {_CLAIM.size}"
        )
    return list(_CLAIM.iter_unpack(detail))


class LeasesOwner(LocalReplicas, Protocol):
    """The local replicas, and the registrations that show which brokers grant leases."""

    disks: DiskHealth


class Leases:
    """The leases that this broker holds as a leader, and has granted as a follower."""

    def __init__(self, broker: PartitionLookup, replicas: LeasesOwner) -> None:
        self._broker = broker
        self._replicas = replicas
        self._renew_at: Instant | None = None
        """None while the ZooKeeper session is not in doubt."""
        self._held: dict[BrokerId, dict[_Key, tuple[int, Instant]]] = {}
        """The epoch and end of each lease, by the follower that granted it."""
        self._requests_in_flight: set[BrokerId] = set()
        """The followers with a request in flight. Each has at most one."""
        self._refused: set[tuple[BrokerId, _Key, int]] = set()
        """The follower, partition and epoch of each refused claim, which is not repeated."""
        self._joining: dict[Partition, ChangeIsr] = {}
        """The last request to add in-sync replicas. ZooKeeper may have applied it."""
        self._promised: dict[_Key, tuple[Instant, bool]] = {}
        """Until when, and whether the leader held a lease."""
        self._postponed: dict[Partition, Elect] = {}
        """This broker's bids for leadership that wait for the end of a promise."""
        self._contend_at: Instant | None = None
        """When the first of those promises ends; None exactly if no bid waits."""

    # -- as leader --------------------------------------------------------------------------

    def in_doubt(self, in_doubt: bool) -> None:
        """Start or stop requesting leases."""
        self._renew_at = Instant(1) if in_doubt else None
        self._held.clear()
        self._refused.clear()

    def changing(self, partition: Partition, change: ChangeIsr) -> None:
        """Record a request to change the ISR."""
        self._joining[partition] = change

    def viewed(self, partition: Partition) -> None:
        """Forget a request to change the ISR once its outcome is known."""
        change = self._joining.get(partition)
        view = None if partition.replica is None else partition.replica.view
        if change and view and (view.epoch, view.version) != (change.epoch, change.version):
            del self._joining[partition]

    def disconnected(self, other: BrokerId) -> None:
        """End a follower's leases, because a restarted broker has forgotten its promises."""
        self._held.pop(other, None)

    def holds(self, partition: Partition) -> bool:
        """Whether we lead a partition, and every possible successor has promised not to contend."""
        followers = None if self._renew_at is None else self._followers(partition)
        if followers is None:
            return False
        key, now = (partition.topic_id, partition.index), self._replicas.cluster.now
        leases = (self._held.get(each, {}).get(key, (-1, 0)) for each in followers)
        return all(epoch == partition.leader_epoch and now() < end for epoch, end in leases)

    def _followers(self, partition: Partition) -> set[BrokerId] | None:
        """Return the replicas that could succeed us; None if their promises are not enough."""
        view = None if partition.replica is None else partition.replica.view
        if view is None or view.original != self._replicas.me:
            return None
        config = partial(self._broker.topics.config, partition.of)
        change = self._joining.get(partition)
        members = {*view.isr, *(() if change is None else change.isr)}
        if config("orderwire.coordination") == Coordination.ZOOKEEPER.value or (
            config("unclean.leader.election.enable") == "true" and members != set(view.replicas)
        ):
            return None
        return members - {self._replicas.me}

    def _renew(self, now: Instant) -> None:
        claims: dict[BrokerId, list[Claim]] = defaultdict(list)
        example: dict[BrokerId, Partition] = {}
        for partition in self._broker.all_partitions():
            key, epoch = (partition.topic_id, partition.index), partition.leader_epoch
            for other in self._followers(partition) or ():
                if (other, key, epoch) not in self._refused:
                    claims[other].append((*key, epoch, self.holds(partition)))
                    example[other] = partition
        for other in sorted(claims.keys() - self._requests_in_flight):
            self._requests_in_flight.add(other)
            detail = b"".join(_CLAIM.pack(*each) for each in claims[other])
            done = partial(self._granted, other, claims[other], Instant(now + LEASE_NS))
            topic, index = example[other].of, example[other].index
            self._replicas.cluster.ask(other, Question.LEASE, topic, index, 0, done, detail)

    def _granted(
        self, other: BrokerId, claims: list[Claim], end: Instant, count: int | Refused
    ) -> None:
        self._requests_in_flight.discard(other)
        if isinstance(count, Refused) or count < 0 or self._renew_at is None:
            return
        held = self._held.setdefault(other, {})
        held.update(((topic, index), (epoch, end)) for topic, index, epoch, _ in claims[:count])
        if count < len(claims):
            topic, index, epoch, _ = claims[count]
            self._refused.add((other, (topic, index), epoch))
            self._renew_at = Instant(1)

    # -- as follower ------------------------------------------------------------------------

    def grant(self, leader: BrokerId, claims: Sequence[Claim], now: Instant) -> int:
        """Promise not to contend, up to the first outdated claim. Return the number granted."""
        for count, (topic_id, index, epoch, holds) in enumerate(claims):
            topic = self._broker.topics.by_id(topic_id)
            view = None if topic is None else self._replicas.cluster.view(topic, index)
            if view is None or (
                view.epoch >= epoch and (view.epoch, view.original) != (epoch, leader)
            ):
                return count
            self._promised[topic_id, index] = Instant(now + PROMISE_NS), holds
        return len(claims)

    def follows(self, partition: Partition) -> bool:
        """Whether the partition's leader has recently reported that it holds a lease."""
        promise = self._promised.get((partition.topic_id, partition.index))
        return promise is not None and promise[1] and self._replicas.cluster.now() < promise[0]

    def postpones(self, partition: Partition, elect: Elect, now: Instant) -> bool:
        """Whether a bid for leadership must wait for the end of a promise; `wake` then makes it."""
        promise = self._promised.get((partition.topic_id, partition.index))
        if promise is None or now >= promise[0]:
            return False
        self._postponed[partition] = elect
        self._contend_at = earliest(self._contend_at, promise[0])
        return True

    # -- time -------------------------------------------------------------------------------

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        return earliest(self._renew_at, self._contend_at)

    def wake(self, now: Instant) -> None:
        """Renew the leases, and make the bids whose promises have ended."""
        if self._renew_at is not None and now >= self._renew_at:
            self._renew_at = Instant(now + RENEW_NS)
            self._renew(now)
        if self._contend_at is not None and now >= self._contend_at:
            postponed, self._postponed, self._contend_at = self._postponed, {}, None
            for partition, elect in postponed.items():
                if self._broker.has(partition):
                    self._replicas.carry_out(partition, [elect], now)

    def topic_gone(self, topic_id: bytes) -> None:
        """Forget a deleted topic."""
        self._promised = {key: each for key, each in self._promised.items() if key[0] != topic_id}
        self._joining = {key: each for key, each in self._joining.items() if self._broker.has(key)}
