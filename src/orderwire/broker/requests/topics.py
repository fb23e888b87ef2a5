"""CreateTopics, DeleteTopics and CreatePartitions."""

from functools import partial

from orderwire.base import Instant
from orderwire.broker.log import StorageFull
from orderwire.broker.metadata.topic_config import TOPIC_KEYS, Refusal
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replies import Outcome, Reply, Request
from orderwire.broker.requests.changes import (
    Part,
    carried_out,
    creation,
    of_the_cluster,
    warn_of_single_replica,
    with_replicas,
)
from orderwire.broker.requests.configs import outcome
from orderwire.broker.requests.permission import may_create, may_topic, unseen_topic
from orderwire.broker.state import BrokerState
from orderwire.kafka.codec import ZERO_UUID
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.create_partitions import (
    CreatePartitionsResponse,
    CreatePartitionsTopic,
    CreatePartitionsTopicResult,
)
from orderwire.kafka.generated.create_topics import (
    CreatableTopic,
    CreatableTopicConfigs,
    CreatableTopicResult,
    CreateTopicsResponse,
)
from orderwire.kafka.generated.delete_topics import (
    DeletableTopicResult,
    DeleteTopicsResponse,
    DeleteTopicState,
)
from orderwire.kafka.operations import Operation

_REPLICAS = 1
_TWICE = "the request names topic {!r} more than once"


def create_topics(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Create topics, or only validate the request."""
    body = request.body
    names = [one.name for one in body.topics]
    checked: list[KafkaTopic | Refusal] = []
    parts: list[Part] = []
    for one in body.topics:
        if names.count(one.name) > 1:
            made: KafkaTopic | Refusal = Refusal(ErrorCode.INVALID_REQUEST, _TWICE.format(one.name))
        elif not may_create(broker, request, one.name):
            made = _not_authorized(one.name)
        else:
            made = of_the_cluster(broker, one.name) or _checked(broker, one)
        checked.append(made)
        if isinstance(made, Refusal):
            parts.append(made)
        elif body.validate_only:
            parts.append(None)
        else:
            parts.append(_create(broker, made, now))

    def respond(results: list[Refusal | None]) -> CreateTopicsResponse:
        return CreateTopicsResponse(
            topics=[
                _created(broker, name, made if refusal is None else refusal)
                for name, made, refusal in zip(names, checked, results, strict=True)
            ]
        )

    return carried_out(broker, request, parts, respond, body.timeout_ms, now)


def _not_authorized(name: str) -> Refusal:
    message = f"not authorized to create or alter topic {name!r}"
    return Refusal(ErrorCode.TOPIC_AUTHORIZATION_FAILED, message)


def _create(broker: BrokerState, topic: KafkaTopic, now: Instant) -> Part:
    if broker.replicas is not None:
        warn_of_single_replica(broker, topic, now)
        return creation(broker, topic)
    return _store(broker, topic, now)


def _store(broker: BrokerState, topic: KafkaTopic, now: Instant) -> Part:
    """Save a new or grown topic at a standalone broker, and open its logs."""
    try:
        broker.topics.take(topic)
    except StorageFull as error:
        return Refusal(ErrorCode.KAFKA_STORAGE_ERROR, str(error))
    broker.add_partitions(topic, now, queued=True)
    for index in range(topic.partitions):  # ahead of the logs that are still being recovered
        broker.opening.prefer(topic, index)
    broker.opening.start(now)
    return lambda done: broker.opening.when_open(topic, lambda: done(None))


def _checked(broker: BrokerState, ask: CreatableTopic) -> KafkaTopic | Refusal:
    """Validate a creation, and return the topic without storing it."""
    standalone = broker.replicas is None
    partitions = ask.num_partitions
    assigned: list[tuple[int, ...]] = []
    if ask.assignments:
        by_index = {one.partition_index: tuple(one.broker_ids) for one in ask.assignments}
        partitions = len(by_index)
        allowed = (-1, _REPLICAS) if standalone else (-1,)
        if ask.num_partitions not in (-1, partitions) or ask.replication_factor not in allowed:
            message = "partition count and replication factor must be -1 with a replica assignment"
            return Refusal(ErrorCode.INVALID_REQUEST, message)
        here = (broker.settings.node_id,)
        if sorted(by_index) != list(range(partitions)) or (
            standalone and any(brokers != here for brokers in by_index.values())
        ):
            message = "partitions must be 0 … n-1"
            if standalone:
                message += f", each assigned only to broker {broker.settings.node_id}"
            return Refusal(ErrorCode.INVALID_REPLICA_ASSIGNMENT, message)
        assigned = [by_index[index] for index in range(partitions)]
    elif standalone and ask.replication_factor not in (-1, _REPLICAS):
        message = (
            f"replication factor {ask.replication_factor} needs a cluster; this broker is "
            "standalone"
        )
        return Refusal(ErrorCode.INVALID_REPLICATION_FACTOR, message)
    configs: dict[str, str] = {}
    for config in ask.configs:
        if config.value is None:
            return Refusal(ErrorCode.INVALID_CONFIG, f"no value for config {config.name!r}")
        configs[config.name] = config.value
    made = broker.topics.create(ask.name, partitions, configs, dry_run=True)
    if standalone or isinstance(made, Refusal):
        return made
    return with_replicas(broker, made, ask.replication_factor, assigned)


def _created(broker: BrokerState, name: str, made: KafkaTopic | Refusal) -> CreatableTopicResult:
    if isinstance(made, Refusal):
        return CreatableTopicResult(
            name=name, error_code=made.error, error_message=made.message, configs=None
        )
    return CreatableTopicResult(
        name=name,
        topic_id=made.topic_id if broker.topics.by_id(made.topic_id) is not None else ZERO_UUID,
        error_message=None,
        num_partitions=made.partitions,
        replication_factor=len(made.replicas[0]) if made.replicas else _REPLICAS,
        configs=[
            CreatableTopicConfigs(
                key, broker.topics.config(made, key), False, broker.topics.config_source(made, key)
            )
            for key in TOPIC_KEYS
        ],
    )


def delete_topics(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Delete topics by name, from version 6 on also by id."""
    body = request.body
    asked = body.topics
    if request.version < 6:
        asked = [DeleteTopicState(name=name) for name in body.topic_names]
    parts: list[Part] = []
    named: list[tuple[str | None, bytes]] = []
    for ask in asked:
        by_name = ask.name is not None
        topic = broker.topics.get(ask.name) if by_name else broker.topics.by_id(bytes(ask.topic_id))
        if topic is not None and may_topic(broker, request, Operation.DELETE, topic.name):
            named.append((topic.name, topic.topic_id))
            parts.append(of_the_cluster(broker, topic.name) or _delete(broker, topic, now))
            continue
        if not by_name:
            error = ErrorCode.UNKNOWN_TOPIC_ID
            if topic is not None:
                error = unseen_topic(broker, request, topic.name)
        elif topic is None and may_topic(broker, request, Operation.DELETE, ask.name):
            error = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        else:
            error = ErrorCode.TOPIC_AUTHORIZATION_FAILED
        named.append((ask.name, bytes(ask.topic_id)))
        parts.append(Refusal(error, ""))

    def respond(results: list[Refusal | None]) -> DeleteTopicsResponse:
        return DeleteTopicsResponse(
            responses=[
                DeletableTopicResult(name, topic_id, outcome(refusal)[0])
                for (name, topic_id), refusal in zip(named, results, strict=True)
            ]
        )

    return carried_out(broker, request, parts, respond, body.timeout_ms, now)


def _delete(broker: BrokerState, topic: KafkaTopic, now: Instant) -> Part:
    if broker.replicas is not None:
        return partial(broker.replicas.cluster.delete, topic)
    try:
        broker.topics.delete(topic)
    except StorageFull as full:
        return Refusal(ErrorCode.KAFKA_STORAGE_ERROR, str(full))
    broker.close_partitions(topic, now)
    return None


def create_partitions(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Add partitions to topics, or only validate the request."""
    body = request.body
    names = [one.name for one in body.topics]
    parts: list[Part] = []
    for one in body.topics:
        if names.count(one.name) > 1:
            grown: KafkaTopic | Refusal = Refusal(
                ErrorCode.INVALID_REQUEST, _TWICE.format(one.name)
            )
        elif not may_topic(broker, request, Operation.ALTER, one.name):
            grown = _not_authorized(one.name)
        else:
            grown = of_the_cluster(broker, one.name) or _grown(broker, one)
        if isinstance(grown, Refusal):
            parts.append(grown)
        elif body.validate_only:
            parts.append(None)
        elif broker.replicas is not None:
            parts.append(partial(broker.replicas.cluster.change, grown))
        else:
            parts.append(_store(broker, grown, now))

    def respond(results: list[Refusal | None]) -> CreatePartitionsResponse:
        return CreatePartitionsResponse(
            results=[
                CreatePartitionsTopicResult(name, *outcome(refusal))
                for name, refusal in zip(names, results, strict=True)
            ]
        )

    return carried_out(broker, request, parts, respond, body.timeout_ms, now)


def _grown(broker: BrokerState, ask: CreatePartitionsTopic) -> KafkaTopic | Refusal:
    """Validate new partitions, and return the changed topic without storing it."""
    topic = broker.topics.get(ask.name)
    if topic is None:
        message = f"topic {ask.name!r} does not exist"
        return Refusal(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, message)
    standalone = broker.replicas is None
    new = ask.count - topic.partitions
    assigned = [] if ask.assignments is None else [list(one.broker_ids) for one in ask.assignments]
    if ask.assignments is not None:
        here = [broker.settings.node_id]
        if len(assigned) != new or (standalone and any(brokers != here for brokers in assigned)):
            message = f"{new} new partitions each need a replica assignment"
            if standalone:
                message = f"{new} new partitions must each be assigned only to broker {here[0]}"
            return Refusal(ErrorCode.INVALID_REPLICA_ASSIGNMENT, message)
    grown = broker.topics.grow(topic, ask.count, dry_run=True)
    if standalone or isinstance(grown, Refusal):
        return grown
    replication = -1 if topic.replication else len(topic.target(0))
    return with_replicas(broker, grown, replication, assigned)
