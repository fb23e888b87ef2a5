"""Background maintenance of a cluster's partitions.

Brokers add missing replicas, finish reassignments, return partitions to their preferred leaders,
and hold unclean elections where a topic allows them.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Protocol

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S, Instant
from orderwire.base.time import earliest
from orderwire.broker.coordination.reassignment import finish_moves, may_finish
from orderwire.broker.metadata.cluster import eligible_brokers
from orderwire.broker.metadata.racks import Racks, free_brokers, next_replica
from orderwire.broker.metadata.topic_config import Refusal
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.partitions import Partition
from orderwire.broker.ports import (
    LocalReplicas,
    PartitionLookup,
)
from orderwire.broker.replica_manager.disk_health import DiskHealth
from orderwire.broker.replica_manager.peer_queries import Questions
from orderwire.broker.replica_manager.unclean_election import put_in_place
from orderwire.broker.replication.view import BrokerId

SETTLE_NS = NS_PER_S
"""The delay between a change of brokers or topics and the check that it triggers."""
FINISH_NS = 100 * NS_PER_MS
"""Moves that switch within this time are finished by one change of their topic."""
PERIOD_NS = 5 * NS_PER_S
"""The longest interval between checks, even without metadata updates."""
HAND_OVERS_MAX = 20
"""The most leadership transfers to preferred replicas in one check."""
UNCLEAN_AFTER_NS = 10 * NS_PER_S
"""How long a partition is leaderless before an unclean election, if its topic allows one."""


class UpkeepOwner(LocalReplicas, Protocol):
    """The local replicas, and the means to transfer leadership."""

    questions: Questions
    disks: DiskHealth


class BrokerUpkeep:
    """Runs the periodic maintenance checks of one broker."""

    def __init__(self, broker: PartitionLookup, replicas: UpkeepOwner) -> None:
        self._broker = broker
        self._replicas = replicas
        self._check_at: Instant | None = None
        self._finish_at: Instant | None = None
        self._finishing: set[bytes] = set()
        """Topics whose moves are being finished."""
        self._changing = False
        """Whether a topic update that adds replicas is in flight."""
        self._transferable_since: dict[Partition, Instant] = {}
        """Since when this broker has led each partition whose preferred replica could lead it."""
        self._leaderless_since: dict[tuple[bytes, int], Instant] = {}
        """Since when each partition that allows unclean elections has had no leader."""

    def look_soon(self, now: Instant) -> None:
        """Schedule a check within `SETTLE_NS`, after a metadata change."""
        self._check_at = earliest(self._check_at, Instant(now + SETTLE_NS))

    def finish_soon(self, now: Instant) -> None:
        """A partition may have switched to the target of its move."""
        if self._finish_at is None:
            self._finish_at = Instant(now + FINISH_NS)

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        return earliest(self._finish_at, self._check_at)

    def wake(self, now: Instant) -> None:
        """Run the checks that are due."""
        if self._finish_at is not None and now >= self._finish_at:
            self._finish_at = None
            self._finish_moves(now)
        if self._check_at is None or now < self._check_at:
            return
        self._finish_moves(now)
        after_ns = self._broker.settings.preferred_after_ns
        self._check_at = Instant(now + min(PERIOD_NS, after_ns or PERIOD_NS))
        self._add_missing_replicas(now)
        self._hold_unclean_elections(now)
        if after_ns:
            self._restore_preferred_leaders(now, after_ns)

    def _restore_preferred_leaders(self, now: Instant, after_ns: int) -> None:
        """Transfer a limited number of partitions to their preferred leaders.

        The preferred replica must have been in sync and reachable for `after_ns`, so a flapping
        broker gets no partitions.
        """
        replicas = self._replicas
        before, self._transferable_since = self._transferable_since, {}
        transfers, bad = 0, replicas.disks.bad()
        for partition in self._broker.all_partitions():
            view = None if partition.replica is None else partition.replica.view
            if (
                view is None
                or view.original != replicas.me
                or view.preferred in (None, replicas.me)
                or view.preferred not in view.isr
                or not replicas.reaches(view.preferred)
                or view.preferred in bad
            ):
                continue
            since = self._transferable_since[partition] = before.get(partition, now)
            if now - since >= after_ns and transfers < HAND_OVERS_MAX:
                transfers += 1
                self._transferable_since[partition] = (
                    now  # a failed transfer is retried after `after_ns`
                )
                replicas.questions.hand_over(partition, now)

    def _has_lowest_live_id(self) -> bool:
        """Whether this is the live broker with the lowest id, and its session is not in doubt."""
        cluster = self._replicas.cluster
        alive = [one.broker_id for one in cluster.brokers()]
        return bool(alive) and alive[0] == self._replicas.me and cluster.is_sure()

    def _hold_unclean_elections(self, now: Instant) -> None:
        """Hold unclean elections for leaderless partitions whose topic allows them.

        A live in-sync replica with all committed records is elected long before this applies.
        """
        before, self._leaderless_since = self._leaderless_since, {}
        if not self._has_lowest_live_id():
            return
        topics = self._broker.topics
        for topic in topics:
            if topics.config(topic, "unclean.leader.election.enable") != "true":
                continue
            for index in range(topic.partitions):
                view = self._replicas.cluster.view(topic, index)
                if view is None or view.original is not None:
                    continue
                key = (topic.topic_id, index)
                since = self._leaderless_since[key] = before.get(key, now)
                if now - since >= UNCLEAN_AFTER_NS:
                    self._leaderless_since[key] = now
                    put_in_place(self._broker, topic, index, _ignore_outcome, waits=False)

    def _finish_moves(self, now: Instant) -> None:
        """Remove the old replicas of the partitions that have switched.  [S004:4.9]"""
        cluster = self._replicas.cluster
        for topic in self._broker.topics if self._has_lowest_live_id() else ():
            ready = [
                i for i, move in topic.moves.items() if may_finish(cluster.view(topic, i), move)
            ]
            if ready and topic.topic_id not in self._finishing:
                self._finishing.add(topic.topic_id)
                finished = partial(self._finished, topic.topic_id, now)
                cluster.change(finish_moves(topic, ready), finished)

    def _finished(self, topic_id: bytes, now: Instant, refusal: Refusal | None) -> None:
        """After a failure, the periodic check tries again."""
        self._finishing.discard(topic_id)
        if refusal is None:
            self.finish_soon(now)

    def _add_missing_replicas(self, now: Instant) -> None:
        """Add the missing replicas of one topic.

        The live broker with the lowest id does this for the cluster. If two brokers try, the
        topic's version decides. Each new replica copies the committed records before it joins the
        ISR [S004:R8], and the partition stays available meanwhile.
        """
        replicas, topics = self._replicas, self._broker.topics
        if self._changing or not self._has_lowest_live_id():
            return
        alive = [one.broker_id for one in eligible_brokers(replicas.cluster)]
        racks = {one.broker_id: one.rack for one in replicas.cluster.brokers()}
        one_per_rack = self._broker.settings.one_replica_per_rack
        for topic in topics:
            filled = filled_up(topic, alive, topics, racks, one_per_rack=one_per_rack)
            if filled is None:
                continue
            self._changing = True

            def done(refusal: Refusal | None) -> None:
                self._changing = False
                if refusal is None:
                    self.look_soon(now)

            replicas.cluster.change(filled, done)
            return


def _ignore_outcome(refusal: Refusal | None) -> None:
    """Ignore the outcome of an election, because a later check retries it."""


def filled_up(
    topic: KafkaTopic,
    alive: Sequence[BrokerId],
    topics: Iterable[KafkaTopic],
    racks: Racks | None = None,
    *,
    one_per_rack: bool = False,
) -> KafkaTopic | None:
    """Return the topic with its missing replicas added, on the least loaded live brokers.

    Returns None if it lacks none, no broker can take one, or it is being reassigned.
    """
    free = partial(free_brokers, alive, racks=racks or {}, one_per_rack=one_per_rack)
    if topic.moves or all(
        len(members) >= topic.replication or not free(list(map(BrokerId, members)))
        for members in topic.replicas
    ):
        return None
    load = Counter(member for one in topics for members in one.replicas for member in members)
    replicas = []
    for members in topic.replicas:
        more = list(map(BrokerId, members))
        while len(more) < topic.replication and (candidates := free(more)):
            chosen = next_replica(sorted(candidates, key=load.__getitem__), more, racks or {})
            load[chosen] += 1
            more.append(chosen)
        replicas.append(tuple(more))
    if topic.revision:
        return topic.with_replicas(replicas)
    return msgspec.structs.replace(topic, replicas=tuple(replicas))
