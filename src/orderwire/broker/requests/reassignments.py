"""AlterPartitionReassignments and ListPartitionReassignments."""

from collections.abc import Mapping, Sequence
from functools import partial

from orderwire.base import Instant
from orderwire.broker.coordination.reassignment import start_moves, target_error
from orderwire.broker.metadata.cluster import Done, eligible_brokers
from orderwire.broker.metadata.topic_config import Refusal
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replies import Outcome, Reply, Request, reply
from orderwire.broker.requests.changes import Part, carried_out
from orderwire.broker.requests.configs import outcome
from orderwire.broker.requests.permission import may_cluster
from orderwire.broker.state import BrokerState
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.alter_partition_reassignments import (
    AlterPartitionReassignmentsResponse,
    ReassignablePartitionResponse,
    ReassignableTopicResponse,
)
from orderwire.kafka.generated.list_partition_reassignments import (
    ListPartitionReassignmentsResponse,
    OngoingPartitionReassignment,
    OngoingTopicReassignment,
)
from orderwire.kafka.operations import Operation

_ATTEMPTS_MAX = 8
"""Attempts to change a topic that other brokers are changing too."""


def alter_reassignments(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Start, replace or cancel moves. The response does not wait for them to finish."""
    body = request.body
    resizes = request.version < 1 or body.allow_replication_factor_change
    if not may_cluster(broker, request, Operation.ALTER):
        error, message = (
            ErrorCode.CLUSTER_AUTHORIZATION_FAILED,
            "not authorized to alter the cluster",
        )
        refused = AlterPartitionReassignmentsResponse(error_code=error, error_message=message)
        return reply(request, refused)
    targets: dict[str, dict[int, Sequence[int] | None]] = {}
    for one in body.topics:
        targets.setdefault(one.name, {}).update(
            (each.partition_index, each.replicas) for each in one.partitions
        )
    changes = [_Change(broker, name, some, resizes=resizes) for name, some in targets.items()]

    def respond(results: list[Refusal | None]) -> AlterPartitionReassignmentsResponse:
        return AlterPartitionReassignmentsResponse(
            allow_replication_factor_change=resizes,
            error_message=None,
            responses=[each.response(end) for each, end in zip(changes, results, strict=True)],
        )

    parts: list[Part] = [partial(each.begin, _ATTEMPTS_MAX) for each in changes]
    return carried_out(broker, request, parts, respond, body.timeout_ms, now)


class _Change:
    """The requested moves of one topic, written in one transaction."""

    def __init__(
        self,
        broker: BrokerState,
        name: str,
        targets: Mapping[int, Sequence[int] | None],
        *,
        resizes: bool,
    ) -> None:
        self._broker = broker
        self._name = name
        self._targets = targets
        self._resizes = resizes
        self._refused: dict[int, Refusal] = {}

    def begin(self, attempts: int, done: Done) -> None:
        """Read the topic's current state, then write the valid moves."""
        replicas = self._broker.replicas
        if replicas is None:
            self._valid(self._broker.topics.get(self._name))
            done(None)
            return

        def written(refusal: Refusal | None) -> None:
            if refusal is not None and refusal.error is ErrorCode.REQUEST_TIMED_OUT and attempts:
                self.begin(attempts - 1, done)
            else:
                done(refusal)

        def write(now: Instant) -> None:
            topic = self._broker.topics.get(self._name)
            valid = self._valid(topic)
            if topic is None or (changed := start_moves(topic, valid)) is topic:
                done(None)
            else:
                replicas.cluster.change(changed, written)

        replicas.cluster.learn([self._name], write)

    def _valid(self, topic: KafkaTopic | None) -> dict[int, Sequence[int] | None]:
        self._refused = {
            index: refusal
            for index, target in self._targets.items()
            if (refusal := self._refusal(topic, index, target))
        }
        return {i: target for i, target in self._targets.items() if i not in self._refused}

    def _refusal(
        self, topic: KafkaTopic | None, index: int, target: Sequence[int] | None
    ) -> Refusal | None:
        broker, name = self._broker, f"{self._name}-{index}"
        if topic is None or not 0 <= index < topic.partitions:
            return Refusal(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"partition {name} does not exist")
        if target is None:
            if index in topic.moves:
                return None
            return Refusal(ErrorCode.NO_REASSIGNMENT_IN_PROGRESS, f"{name} is not being reassigned")
        if broker.replicas is None:
            me = broker.settings.node_id
            message = f"{name}: this broker is standalone, so the only valid replicas are [{me}]"
            valid = list(target) == [me]
            return None if valid else Refusal(ErrorCode.INVALID_REPLICA_ASSIGNMENT, message)
        eligible = [one.broker_id for one in eligible_brokers(broker.replicas.cluster)]
        if error := target_error(topic, index, target, eligible):
            return Refusal(ErrorCode.INVALID_REPLICA_ASSIGNMENT, f"{name}: {error}")
        if not self._resizes and len(target) != len(topic.target(index)):
            message = (
                f"{name}: the request does not allow changing the replication factor from"
                f" {len(topic.target(index))} to {len(target)}"
            )
            return Refusal(ErrorCode.INVALID_REPLICATION_FACTOR, message)
        return None

    def response(self, failure: Refusal | None) -> ReassignableTopicResponse:
        """Return each partition's result, given that of the transaction."""
        return ReassignableTopicResponse(
            self._name,
            [
                ReassignablePartitionResponse(index, *outcome(self._refused.get(index, failure)))
                for index in self._targets
            ],
        )


def list_reassignments(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """List the moves in progress, including those just started through another broker."""
    body = request.body
    if not may_cluster(broker, request, Operation.DESCRIBE):
        error = ErrorCode.CLUSTER_AUTHORIZATION_FAILED
        message = "not authorized to describe the cluster"
        refused = ListPartitionReassignmentsResponse(error_code=error, error_message=message)
        return reply(request, refused)
    wanted: dict[str, set[int]] = {}
    for one in body.topics or ():
        wanted.setdefault(one.name, set()).update(one.partition_indexes)

    def refresh(done: Done) -> None:
        if broker.replicas is None:
            done(None)
        else:  # ZooKeeper delivers earlier watch events first, but they are handled later.
            names = list(wanted) or [topic.name for topic in broker.topics if topic.moves]
            broker.replicas.cluster.learn(names, lambda _: done(None))

    def respond(results: list[Refusal | None]) -> ListPartitionReassignmentsResponse:
        topics = []
        for topic in broker.topics:
            partitions = [
                OngoingPartitionReassignment(
                    index, topic.replicas[index], topic.adding(index), topic.removing(index)
                )
                for index in sorted(topic.moves)
                if body.topics is None or index in wanted.get(topic.name, ())
                if topic.adding(index) or topic.removing(index)
            ]
            if partitions:
                topics.append(OngoingTopicReassignment(topic.name, partitions))
        return ListPartitionReassignmentsResponse(error_message=None, topics=topics)

    return carried_out(broker, request, [refresh], respond, body.timeout_ms, now)
