"""ApiVersions, Metadata, DescribeCluster, FindCoordinator and InitProducerId."""

from collections.abc import Callable, Sequence
from struct import Struct
from typing import TypeAlias

from msgspec.structs import replace

from orderwire.base import Instant
from orderwire.base.errors import RemoteProtocolError
from orderwire.broker.metadata.cluster import (
    GROUPS_TOPIC,
    BrokerAddress,
    Done,
    group_partition,
    named_leader,
)
from orderwire.broker.metadata.topic_config import Refusal
from orderwire.broker.metadata.topics import KafkaTopic, name_error
from orderwire.broker.partitions import LEADER_EPOCH
from orderwire.broker.replica_manager.lane_ranks import UNKNOWN, client_key, lane_of
from orderwire.broker.replica_manager.metadata_wait import has_lanes
from orderwire.broker.replica_manager.replicas import Replicas
from orderwire.broker.replication.view import BrokerId, PartitionView
from orderwire.broker.replies import RETRY_DELAY_NS, Outcome, Reply, Request, reply
from orderwire.broker.requests.changes import TIMED_OUT, carried_out, made_by_itself
from orderwire.broker.requests.permission import (
    authorized_operations,
    may_create,
    may_group,
    may_produce_somewhere,
    may_topic,
)
from orderwire.broker.requests.transactions import init_transactions, transactions_refusal
from orderwire.broker.security.acls import ResourceType
from orderwire.broker.state import BrokerState
from orderwire.broker.transactions.model import TRANSACTIONS_TOPIC
from orderwire.kafka.api import Api
from orderwire.kafka.apis import APIS, ApiKey
from orderwire.kafka.codec import ZERO_UUID
from orderwire.kafka.error_codes import RETRIED_AT_ONCE, ErrorCode
from orderwire.kafka.generated.api_versions import (
    ApiVersion,
    ApiVersionsResponse,
    FinalizedFeatureKey,
    SupportedFeatureKey,
    encode_api_versions_response,
)
from orderwire.kafka.generated.describe_cluster import (
    DescribeClusterBroker,
    DescribeClusterResponse,
)
from orderwire.kafka.generated.find_coordinator import (
    Coordinator,
    FindCoordinatorResponse,
)
from orderwire.kafka.generated.init_producer_id import InitProducerIdResponse
from orderwire.kafka.generated.metadata import (
    MetadataRequestTopic,
    MetadataResponse,
    MetadataResponseBroker,
    MetadataResponsePartition,
    MetadataResponseTopic,
)
from orderwire.kafka.operations import Operation

_Described: TypeAlias = Callable[[KafkaTopic], MetadataResponseTopic]

_KEY_TYPE_GROUP = 0
_KEY_TYPE_TRANSACTION = 1
_ENDPOINT_BROKERS = 1
_NOT_REQUESTED = -(1 << 31)
_PRODUCER_ID_WAIT_MS = 10_000
_UNSUPPORTED_ENDPOINT_TYPE = 115
_HEAD = Struct(">ii")
_SASL_KEYS = (ApiKey.SASL_HANDSHAKE, ApiKey.SASL_AUTHENTICATE)

_ALL = tuple(
    ApiVersion(api.key, api.advertised_oldest, api.newest)
    for api in sorted(APIS, key=lambda api: api.key)
)
_ADVERTISED = tuple(one for one in _ALL if one.api_key not in _SASL_KEYS)
"""The APIs of a listener without authentication."""
_TRANSACTION_VERSION = "transaction.version"


def api_versions(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """List the APIs and versions that are served, and the version of the transaction protocol."""
    keys = _ADVERTISED if request.client.login is None else _ALL
    response = ApiVersionsResponse(
        api_keys=keys,
        supported_features=[SupportedFeatureKey(_TRANSACTION_VERSION, 1, 2)],
        finalized_features_epoch=2,  # clients keep the features of the highest epoch
        finalized_features=[FinalizedFeatureKey(_TRANSACTION_VERSION, 2, 2)],
    )
    return reply(request, response)


def unsupported_version(api: Api, version: int, correlation_id: int) -> Reply:
    """Respond to a request with an unsupported version.

    ApiVersions gets the supported versions in a version 0 response, so that the client can retry.
    Raises RemoteProtocolError for other APIs, which have no response without a common version. That
    includes Produce 0 to 2, which are advertised only for old librdkafka (KAFKA-18659).
    """
    if api.key != ApiKey.API_VERSIONS:
        raise RemoteProtocolError(
            f"{api.name} version {version} is not supported; expected {api.oldest} to {api.newest}"
        )
    body = encode_api_versions_response(
        ApiVersionsResponse(error_code=ErrorCode.UNSUPPORTED_VERSION, api_keys=_ALL), 0
    )
    frame = _HEAD.pack(len(body) + 4, correlation_id) + body
    return Reply([frame], len(frame))


def metadata(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Describe the brokers and the requested topics, auto-creating topics if that is allowed.

    Version 0 requests all topics with an empty list, and later versions with null.
    """
    body = request.body
    wanted = body.topics
    described = description(broker, request)
    if wanted is None or (request.version == 0 and not wanted):
        topics = [
            described(topic)
            for topic in broker.topics
            if may_topic(broker, request, Operation.DESCRIBE, topic.name)
        ]
    else:
        create = body.allow_auto_topic_creation and broker.topics.auto_create
        topics = [
            _describe_requested(broker, request, ask, described, now, create=create)
            for ask in wanted
        ]
    if body.include_topic_authorized_operations:
        topics = [_with_operations(broker, request, topic) for topic in topics]
    response = MetadataResponse(
        brokers=[
            MetadataResponseBroker(one.broker_id, one.host, one.port, one.rack)
            for one in brokers_told(broker, request)
        ],
        cluster_id=broker.cluster_id,
        controller_id=_controller(broker, request),
        topics=topics,
        cluster_authorized_operations=_cluster_operations(broker, request),
    )
    is_survey = body.include_topic_authorized_operations  # of an admin client, which does not retry
    needs_delay = not is_survey and any(topic.error_code in RETRIED_AT_ONCE for topic in topics)
    return reply(request, response, delay_ns=RETRY_DELAY_NS if needs_delay else 0)


def _with_operations(
    broker: BrokerState, request: Request, topic: MetadataResponseTopic
) -> MetadataResponseTopic:
    if topic.name is None or topic.error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED:
        return topic
    operations = authorized_operations(broker, request, ResourceType.TOPIC, topic.name)
    return replace(topic, topic_authorized_operations=operations)


def _cluster_operations(broker: BrokerState, request: Request) -> int:
    if not request.body.include_cluster_authorized_operations:
        return _NOT_REQUESTED
    return authorized_operations(broker, request, ResourceType.CLUSTER)


def brokers_told(broker: BrokerState, request: Request) -> Sequence[BrokerAddress]:
    """The live brokers that have the client's listener, at their addresses on that listener."""
    client, settings = request.client, broker.settings
    ours = BrokerAddress(
        BrokerId(settings.node_id), client.advertised_host, client.advertised_port, settings.rack
    )
    if broker.replicas is None:
        return (ours,)
    found, cluster = [], broker.replicas.cluster.brokers()
    for one in cluster:
        if one.broker_id == ours.broker_id:
            found.append(ours)
        elif not client.listener:
            found.append(one)
        elif client.listener in one.listeners:
            found.append(BrokerAddress(one.broker_id, *one.listeners[client.listener], one.rack))
    own = next((one for one in cluster if one.broker_id == ours.broker_id), ours)
    registered = own.listeners.get(client.listener, (own.host,))[0]
    if registered == ours.host:
        return found
    # On a wildcard, the brokers that share this host are at the address that the client has used.
    return [replace(one, host=ours.host) if one.host == registered else one for one in found]


def _controller(broker: BrokerState, request: Request) -> int:
    """Return the first reachable broker, to be reported as the controller.

    Any broker can serve as one, but clients would wait in vain for a broker that has just been
    killed and whose session has not expired yet.
    """
    if broker.replicas is None:
        return broker.settings.node_id
    replicas = broker.replicas
    alive = (one.broker_id for one in brokers_told(broker, request))
    return next(filter(replicas.reaches, alive), replicas.me)


def _describe_requested(
    broker: BrokerState,
    request: Request,
    ask: MetadataRequestTopic,
    described: _Described,
    now: Instant,
    *,
    create: bool,
) -> MetadataResponseTopic:
    name, topic_id = ask.name, ask.topic_id
    if name is None or (not name and any(topic_id)):  # Java sends an empty name with an id
        by_id = broker.topics.by_id(bytes(topic_id))
        if by_id is None or not may_topic(broker, request, Operation.DESCRIBE, by_id.name):
            error = ErrorCode.UNKNOWN_TOPIC_ID
            return MetadataResponseTopic(error_code=error, name=None, topic_id=bytes(topic_id))
        return described(by_id)
    topic = broker.topics.get(name)
    if not may_topic(broker, request, Operation.DESCRIBE, name) or (
        topic is None and create and not may_create(broker, request, name)
    ):
        error = ErrorCode.TOPIC_AUTHORIZATION_FAILED
        return MetadataResponseTopic(error_code=error, name=name, topic_id=ZERO_UUID)
    if topic is None and create:
        made = made_by_itself(broker, name, now)
        if isinstance(made, Refusal):
            return MetadataResponseTopic(error_code=made.error, name=name)
        topic = made
    if topic is None:
        error = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        if name_error(name) is not None:
            error = ErrorCode.INVALID_TOPIC_EXCEPTION
        return MetadataResponseTopic(error_code=error, name=name, topic_id=ZERO_UUID)
    return described(topic)


def description(broker: BrokerState, request: Request) -> _Described:
    """Return a function that describes a topic's current state to this client."""
    if broker.replicas is not None:
        return _Replicated(broker, broker.replicas, request).described
    node = broker.settings.node_id

    def described(topic: KafkaTopic) -> MetadataResponseTopic:
        partitions = [
            MetadataResponsePartition(ErrorCode.NONE, index, node, LEADER_EPOCH, (node,), (node,))
            for index in range(topic.partitions)
        ]
        for index in range(topic.partitions) if broker.opening else ():
            if broker.opening.is_opening(topic, index):  # producers keep its records meanwhile
                partitions[index] = MetadataResponsePartition(
                    ErrorCode.LEADER_NOT_AVAILABLE, index, -1, LEADER_EPOCH, (node,), (node,)
                )
                if request.body.topics:
                    broker.opening.prefer(topic, index)
        return MetadataResponseTopic(
            name=topic.name,
            topic_id=topic.topic_id,
            is_internal=topic.is_internal,
            partitions=partitions,
        )

    return described


class _Replicated:
    """Describes a cluster's topics to one client. With replication lanes, leaders vary by client.

    A broker that has just been killed is not reported as leader, although its session lasts a
    while: Java's admin client would keep retrying it for a minute.
    """

    def __init__(self, broker: BrokerState, replicas: Replicas, request: Request) -> None:
        cluster = replicas.cluster
        self._topics = broker.topics
        self._view = cluster.view
        self._request = request
        self._ranks = replicas.ranks
        self._client = client_key(request.client_id, request.client.host)
        self._alive = {one.broker_id for one in cluster.brokers()}
        reachable = (one.broker_id for one in brokers_told(broker, request))
        self._leading = {one for one in reachable if not cluster.may_have_ended(one)}

    def described(self, topic: KafkaTopic) -> MetadataResponseTopic:
        """Describe a topic."""
        rank = None
        if has_lanes(self._topics, topic):
            rank = self._ranks.known(topic.topic_id, self._client)
        return MetadataResponseTopic(
            name=topic.name,
            topic_id=topic.topic_id,
            is_internal=topic.is_internal,
            partitions=[
                self._partition(index, members, self._view(topic, index), rank)
                for index, members in enumerate(topic.replicas)
            ],
        )

    def _partition(
        self, index: int, members: Sequence[int], view: PartitionView | None, rank: int | None
    ) -> MetadataResponsePartition:
        offline: tuple[int, ...] = ()
        if not self._alive.issuperset(members):
            offline = tuple(member for member in members if member not in self._alive)
        leader = None if view is None else self._leader(view, members, rank)
        if view is None or leader is None:
            return MetadataResponsePartition(
                ErrorCode.LEADER_NOT_AVAILABLE,
                index,
                -1,
                -1 if view is None else view.epoch,
                members,
                () if view is None else view.isr,
                offline,
            )
        return MetadataResponsePartition(
            ErrorCode.NONE, index, leader, view.epoch, members, view.isr, offline
        )

    def _leader(
        self, view: PartitionView, members: Sequence[int], rank: int | None
    ) -> BrokerId | None:
        """`rank` is the client's, or None for a topic without lanes."""
        if view.original not in self._alive:
            return None
        if rank is not None and (in_sync := [one for one in view.isr if one in self._leading]):
            if rank != UNKNOWN:
                return lane_of(rank, members, in_sync)
            return named_leader(self._request.client_id, self._request.client.host, in_sync)
        return view.original if view.original in self._leading else None


def describe_cluster(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Describe the cluster."""
    if request.body.endpoint_type != _ENDPOINT_BROKERS:
        refusal = DescribeClusterResponse(
            error_code=_UNSUPPORTED_ENDPOINT_TYPE, error_message="only brokers can be described"
        )
        return reply(request, refusal)
    response = DescribeClusterResponse(
        cluster_authorized_operations=_cluster_operations(broker, request),
        cluster_id=broker.cluster_id,
        controller_id=_controller(broker, request),
        brokers=[
            DescribeClusterBroker(one.broker_id, one.host, one.port, one.rack)
            for one in brokers_told(broker, request)
        ],
    )
    return reply(request, response)


def find_coordinator(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Name the coordinator of groups or transactional ids."""
    body = request.body
    keys = body.coordinator_keys if request.version >= 4 else (body.key,)
    found = [_coordinator(broker, request, key, body.key_type, now) for key in keys]
    delay_ns = RETRY_DELAY_NS if any(one.error_code in RETRIED_AT_ONCE for one in found) else 0
    if request.version >= 4:
        return reply(request, FindCoordinatorResponse(coordinators=found), delay_ns=delay_ns)
    only = found[0]
    response = FindCoordinatorResponse(
        error_code=only.error_code,
        error_message=only.error_message,
        node_id=only.node_id,
        host=only.host,
        port=only.port,
    )
    return reply(request, response, delay_ns=delay_ns)


def _coordinator(
    broker: BrokerState, request: Request, key: str, key_type: int, now: Instant
) -> Coordinator:
    name = GROUPS_TOPIC
    if key_type == _KEY_TYPE_TRANSACTION:
        name = TRANSACTIONS_TOPIC
        if refusal := transactions_refusal(broker, request, key, now):
            return Coordinator(key, -1, "", -1, refusal.error, refusal.message)
    elif key_type != _KEY_TYPE_GROUP:
        message = f"coordinator key type {key_type} is not supported"
        return Coordinator(key, -1, "", -1, ErrorCode.INVALID_REQUEST, message)
    elif not may_group(broker, request, Operation.DESCRIBE, key):
        error = ErrorCode.GROUP_AUTHORIZATION_FAILED
        return Coordinator(key, -1, "", -1, error, "not authorized to describe the group")
    node = broker.settings.node_id
    if broker.replicas is not None:
        found = _coordinator_id(broker, broker.replicas, name, key, now)
        if found is None:
            error = ErrorCode.COORDINATOR_NOT_AVAILABLE
            return Coordinator(key, -1, "", -1, error, f"the partition of {name} has no leader yet")
        node = found
    for one in brokers_told(broker, request):
        if one.broker_id == node:
            return Coordinator(key, node, one.host, one.port, ErrorCode.NONE, None)
    error = ErrorCode.COORDINATOR_NOT_AVAILABLE
    return Coordinator(key, -1, "", -1, error, f"broker {node} is offline")


def _coordinator_id(
    broker: BrokerState, replicas: Replicas, name: str, key: str, now: Instant
) -> int | None:
    """Return the broker that coordinates a key. The first lookup creates the internal topic."""
    topic = broker.topics.get(name)
    if topic is None:
        made_by_itself(broker, name, now)
        return None
    view = replicas.cluster.view(topic, group_partition(key, topic.partitions))
    return None if view is None else view.original


def init_producer_id(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Allocate a producer id for an idempotent producer."""
    if request.body.transactional_id is not None:
        return init_transactions(broker, request, now)
    if not may_produce_somewhere(broker, request):
        error = ErrorCode.CLUSTER_AUTHORIZATION_FAILED
        return reply(request, InitProducerIdResponse(error_code=error, producer_epoch=-1))
    if broker.replicas is None:
        return reply(request, InitProducerIdResponse(producer_id=broker.producer_ids.take()))
    cluster, producer_id = broker.replicas.cluster, -1

    def allocate(done: Done) -> None:
        def given(result: int | Refusal) -> None:
            nonlocal producer_id
            if isinstance(result, Refusal):
                done(result)
            else:
                producer_id = result
                done(None)

        cluster.producer_id(given)

    def respond(results: list[Refusal | None]) -> Reply:
        if (refusal := results[0]) is None:
            return reply(request, InitProducerIdResponse(producer_id=producer_id))
        error = ErrorCode.COORDINATOR_NOT_AVAILABLE if refusal is TIMED_OUT else refusal.error
        response = InitProducerIdResponse(error_code=error, producer_epoch=-1)
        return reply(request, response, delay_ns=RETRY_DELAY_NS)

    return carried_out(broker, request, [allocate], respond, _PRODUCER_ID_WAIT_MS, now)
