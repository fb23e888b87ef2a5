"""ElectLeaders: preferred and unclean leader elections."""

from functools import partial

from orderwire.base import Instant
from orderwire.broker.log import Refused
from orderwire.broker.metadata.cluster import Done, Question
from orderwire.broker.metadata.topic_config import Refusal
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replica_manager.unclean_election import put_in_place
from orderwire.broker.replication.view import PartitionView
from orderwire.broker.replies import Outcome, Reply, Request, reply
from orderwire.broker.requests.changes import Part, carried_out
from orderwire.broker.requests.configs import outcome
from orderwire.broker.requests.permission import may_cluster
from orderwire.broker.state import BrokerState
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.elect_leaders import (
    ElectLeadersResponse,
    PartitionResult,
    ReplicaElectionResult,
)
from orderwire.kafka.operations import Operation

_PREFERRED = 0
_UNCLEAN = 1


def elect_leaders(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Transfer leadership to preferred replicas, or replace a lost ISR by an unclean election.

    Without a list of partitions, a preferred election covers all that their preferred replica does
    not lead, and an unclean election all that have no leader.
    """
    body = request.body
    if not may_cluster(broker, request, Operation.ALTER):
        error = ErrorCode.CLUSTER_AUTHORIZATION_FAILED
        return reply(request, ElectLeadersResponse(error_code=error))
    kind = body.election_type if request.version >= 1 else _PREFERRED
    if kind not in (_PREFERRED, _UNCLEAN):
        error = ErrorCode.INVALID_REQUEST
        return reply(request, ElectLeadersResponse(error_code=error))
    if body.topic_partitions is None:
        asked = [
            (topic.name, index) for topic in broker.topics for index in range(topic.partitions)
        ]
        parts = [_plan_election(broker, kind, *each, now) for each in asked]
        kept = [
            number
            for number, part in enumerate(parts)
            if not isinstance(part, Refusal) or part.error is not ErrorCode.ELECTION_NOT_NEEDED
        ]
        asked, parts = [asked[number] for number in kept], [parts[number] for number in kept]
    else:
        asked = [(one.topic, index) for one in body.topic_partitions for index in one.partitions]
        parts = [_plan_election(broker, kind, *each, now) for each in asked]

    def respond(results: list[Refusal | None]) -> ElectLeadersResponse:
        found: dict[str, list[PartitionResult]] = {}
        for (name, index), refusal in zip(asked, results, strict=True):
            found.setdefault(name, []).append(PartitionResult(index, *outcome(refusal)))
        return ElectLeadersResponse(
            replica_election_results=[
                ReplicaElectionResult(name, some) for name, some in found.items()
            ]
        )

    return carried_out(broker, request, parts, respond, body.timeout_ms, now)


def _plan_election(broker: BrokerState, kind: int, name: str, index: int, now: Instant) -> Part:
    topic = broker.topics.get(name)
    if topic is None or not broker.exists(name, index):
        return Refusal(
            ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"partition {name}-{index} does not exist"
        )
    view = None if broker.replicas is None else broker.replicas.cluster.view(topic, index)
    stays = broker.replicas is None or (view is not None and view.original is not None)
    if kind == _UNCLEAN:
        if stays:
            return Refusal(ErrorCode.ELECTION_NOT_NEEDED, "the partition already has a leader")
        return partial(put_in_place, broker, topic, index)
    if stays and (view is None or _preferred_leads(view)):
        return Refusal(ErrorCode.ELECTION_NOT_NEEDED, "the preferred replica is already the leader")
    if view is None or view.original is None or view.preferred not in view.isr:
        message = f"{name}-{index}: the preferred replica is not in sync, or there is no leader"
        return Refusal(ErrorCode.PREFERRED_LEADER_NOT_AVAILABLE, message)
    return partial(_transfer, broker, topic, index, now)


def _preferred_leads(view: PartitionView) -> bool:
    return view.original == view.preferred


def _transfer(broker: BrokerState, topic: KafkaTopic, index: int, now: Instant, done: Done) -> None:
    """Request a transfer to the preferred replica; call `done` once it succeeds or is refused."""
    replicas = broker.replicas
    assert replicas is not None
    view = replicas.cluster.view(topic, index)
    leader = None if view is None else view.original

    def responded(result: int | Refused) -> None:
        if isinstance(result, Refused):
            done(Refusal(result.error, result.message))

    replicas.when(topic, index, _preferred_leads, done)
    if leader == replicas.me:
        partition = broker.partition(topic.name, index)
        assert partition is not None
        responded(replicas.questions.hand_over(partition, now) or 0)
    elif leader is not None:
        replicas.cluster.ask(leader, Question.HAND_OVER, topic, index, 0, responded)
