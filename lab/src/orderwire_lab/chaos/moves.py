"""Reassigns partitions through the Kafka protocol, and checks where they end up."""

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from random import Random

from orderwire.demo.history import ProducedMessage
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.clients.connection import KafkaConnection, KafkaRequestError
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.alter_partition_reassignments import (
    AlterPartitionReassignmentsRequest,
    ReassignablePartition,
    ReassignableTopic,
)
from orderwire.net.addresses import split_address
from orderwire_lab.chaos.cluster_process import ClusterProcess
from orderwire_lab.chaos.errors import ChaosFailed
from orderwire_lab.chaos.status import HEAL_SECONDS_MAX, ClusterStatus, Place
from orderwire_lab.chaos.waiting import attempts

Plan = Mapping[Place, Sequence[int]]
_REQUEST_S = 10.0
_RETRY_S = 0.2
_COMMIT_S = 3.0
"""How long an acks=1 record may stay uncommitted without a fault."""
_MOVED_MAX = 4
"""Partitions in one plan."""


class Moves:
    """The reassignments of one run."""

    def __init__(self, cluster: ClusterProcess, status: ClusterStatus, rng: Random) -> None:
        self.counts = dict.fromkeys(("moved", "resized", "cancelled", "acks_one_lost"), 0)
        """Partitions that were `moved`, `resized`, or whose move was `cancelled` in time, and
        the records that `may_have_dropped` excused."""
        self._disturbed: list[tuple[Plan, float, float]] = []
        self._cluster = cluster
        self._status = status
        self._rng = rng

    def sample(self) -> dict[Place, list[int]]:
        """Return the current replicas of a few partitions, internal ones included."""
        places = sorted(self._status.partitions)
        chosen = self._rng.sample(places, min(len(places), _MOVED_MAX))
        return {place: list(self._status.newest(place)["replicas"]) for place in chosen}

    def changed(self, before: Plan, *, remove: int, add: int) -> Plan:
        """Plan to remove random replicas and to add spare brokers, in a new order."""
        plan = {}
        for place, replicas in before.items():
            spare = [each for each in range(len(self._cluster.brokers)) if each not in replicas]
            chosen = self._rng.sample(replicas, len(replicas) - remove)
            chosen += self._rng.sample(spare, add)
            plan[place] = self._rng.sample(chosen, len(chosen))
        return plan

    @contextmanager
    def disturbed(self, plan: Plan) -> Iterator[None]:
        """Mark a move during which a fault may take a departing replica out of the ISR."""
        began = time.monotonic() - _COMMIT_S
        yield
        self._disturbed.append((plan, began, time.monotonic()))

    def may_have_dropped(self, topic: str, sent: ProducedMessage) -> bool:
        """Whether only such a replica may have held this record, which I4 does not cover."""
        return sent.acks == 1 and any(
            (topic, sent.partition) in plan and began <= sent.answered_s <= ended
            for plan, began, ended in self._disturbed
        )

    def finish_cancelled(self, before: Plan, plan: Plan) -> None:
        """Wait until each partition is on its old replicas or, if too late, on its new ones."""
        self._status.wait(
            lambda place, at: place not in plan or {*at} in ({*before[place]}, {*plan[place]})
        )
        for place, replicas in before.items():
            restored = {*self._status.partitions[place]} == {*replicas}
            self.counts["cancelled" if restored else "moved"] += 1

    def finish(self, plan: Plan, kind: str) -> None:
        """Wait until the plan is carried out. Raises ChaosFailed."""
        self._status.wait(lambda place, at: place not in plan or {*at} == {*plan[place]})
        self.counts[kind] += len(plan)

    def start(self, plan: Mapping[Place, Sequence[int] | None]) -> None:
        """Submit a plan, in which None cancels a move. Raises ChaosFailed."""
        pending = dict(plan)
        for _ in attempts(HEAL_SECONDS_MAX, _RETRY_S):
            address = self._rng.choice(self._cluster.brokers).address
            try:
                errors = _alter(address, pending)
            except (OSError, KafkaRequestError) as error:
                errors = dict.fromkeys(pending, repr(error))
            if not errors:
                return
            pending = {place: pending[place] for place in errors}
        raise ChaosFailed(f"reassignment to {pending} was refused: {errors}")


def _alter(address: str, plan: Mapping[Place, Sequence[int] | None]) -> dict[Place, str]:
    """Return the errors. A cancellation that comes too late is not one."""
    topics = [
        ReassignableTopic(topic, [ReassignablePartition(partition, replicas)])
        for (topic, partition), replicas in plan.items()
    ]
    request = AlterPartitionReassignmentsRequest(topics=topics)
    with closing(KafkaConnection({}, *split_address(address), _REQUEST_S)) as connection:
        response = connection.request(ApiKey.ALTER_PARTITION_REASSIGNMENTS, 0, request)
    return {
        (topic.name, each.partition_index): each.error_message
        for topic in response.responses
        for each in topic.partitions
        if each.error_code not in (ErrorCode.NONE, ErrorCode.NO_REASSIGNMENT_IN_PROGRESS)
    }
