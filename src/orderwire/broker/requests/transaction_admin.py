"""The requests of `kafka-transactions`: list and describe transactions, and abort hanging ones."""

from collections.abc import Iterator

from orderwire.base import NS_PER_MS, Instant
from orderwire.broker.log import Refused
from orderwire.broker.metadata.cluster import Done
from orderwire.broker.metadata.topic_config import Refusal
from orderwire.broker.partitions import Partition
from orderwire.broker.replies import RETRY_DELAY_NS, Outcome, Reply, Request, reply
from orderwire.broker.requests.changes import Part, carried_out
from orderwire.broker.requests.permission import may_cluster, may_topic, may_transaction
from orderwire.broker.state import BrokerState
from orderwire.broker.transactions.model import TxnState
from orderwire.broker.wire.marker import Marker
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated import describe_producers as producers
from orderwire.kafka.generated import describe_transactions as described
from orderwire.kafka.generated import list_transactions as listed
from orderwire.kafka.generated import write_txn_markers as markers
from orderwire.kafka.operations import Operation

_STATE_NAMES = {state.value for state in TxnState} | {"PrepareEpochFence", "Dead"}
_ABORT_TIMEOUT_MS = 30_000


def list_transactions(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """List the transactional ids that this broker coordinates."""
    body = request.body
    if broker.transactions.is_loading:
        loading = listed.ListTransactionsResponse(0, ErrorCode.COORDINATOR_LOAD_IN_PROGRESS)
        return reply(request, loading, delay_ns=RETRY_DELAY_NS)
    states, ids = set(body.state_filters), set(body.producer_id_filters)
    found = [
        listed.TransactionState(key, known.producer[0], known.state.value)
        for shard in broker.transactions
        for key, known in shard.coordinator
        if (not states or known.state.value in states)
        and (not ids or known.producer[0] in ids)
        and (body.duration_filter < 0 or now // NS_PER_MS - known.started_ms > body.duration_filter)
        and may_transaction(broker, request, Operation.DESCRIBE, key)
    ]
    unknown = sorted(states - _STATE_NAMES)
    return reply(request, listed.ListTransactionsResponse(0, ErrorCode.NONE, unknown, found))


def describe_transactions(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Describe transactional ids."""
    keys = dict.fromkeys(request.body.transactional_ids)
    found = [_describe(broker, request, key) for key in keys]
    return reply(request, described.DescribeTransactionsResponse(transaction_states=found))


def _describe(broker: BrokerState, request: Request, key: str) -> described.TransactionState:
    if not may_transaction(broker, request, Operation.DESCRIBE, key):
        return described.TransactionState(ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, key)
    shard = broker.transactions.of(key)
    if isinstance(shard, ErrorCode):
        return described.TransactionState(shard, key)
    known = shard.coordinator.get(key)
    if known is None:
        return described.TransactionState(ErrorCode.TRANSACTIONAL_ID_NOT_FOUND, key)
    topics: dict[str, list[int]] = {}
    for name, index in known.partitions:
        if may_topic(broker, request, Operation.DESCRIBE, name):
            topics.setdefault(name, []).append(index)
    return described.TransactionState(
        ErrorCode.NONE,
        key,
        known.state.value,
        known.timeout_ms,
        known.started_ms,
        *known.producer,
        [described.TopicData(*topic) for topic in topics.items()],
    )


def describe_producers(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Describe the idempotent and transactional producers of local replicas."""
    asked: dict[str, dict[int, None]] = {}
    for topic in request.body.topics:
        asked.setdefault(topic.name, {}).update(dict.fromkeys(topic.partition_indexes))

    def describe(name: str, index: int) -> producers.PartitionResponse:
        if not may_topic(broker, request, Operation.READ, name):
            return producers.PartitionResponse(index, ErrorCode.TOPIC_AUTHORIZATION_FAILED)
        partition = broker.partition(name, index)
        if partition is None:
            return producers.PartitionResponse(index, broker.missing(name, index))
        if broker.replicas is not None and not broker.replicas.is_confirmed(partition):
            return producers.PartitionResponse(index, ErrorCode.NOT_LEADER_OR_FOLLOWER)
        return producers.PartitionResponse(index, active_producers=[*_producers(broker, partition)])

    topics = [
        producers.TopicResponse(name, [describe(name, index) for index in indexes])
        for name, indexes in asked.items()
    ]
    return reply(request, producers.DescribeProducersResponse(topics=topics))


def _producers(broker: BrokerState, partition: Partition) -> Iterator[producers.ProducerState]:
    transactional = broker.transactions.producers(partition)
    sequences = {}
    for producer_id, epoch, sequence, seen_ms in partition.log.producers.describe():
        sequences[producer_id, epoch] = sequence
        if producer_id not in transactional:
            yield producers.ProducerState(producer_id, epoch, sequence, seen_ms, -1, -1)
    for producer_id, known in transactional.items():
        yield producers.ProducerState(
            producer_id,
            known.epoch,
            sequences.get((producer_id, known.epoch), -1),
            known.seen_ms,
            known.coordinator_epoch,
            known.first_offset,
        )


def write_markers(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Abort hanging transactions. Coordinators send their markers over the cluster's links."""
    allowed = may_cluster(broker, request, Operation.ALTER) or may_cluster(
        broker, request, Operation.CLUSTER_ACTION
    )
    parts = [
        _abort(broker, asked, topic.name, index, now)
        if allowed
        else Refusal(ErrorCode.CLUSTER_AUTHORIZATION_FAILED, "")
        for asked in request.body.markers
        for topic in asked.topics
        for index in topic.partition_indexes
    ]

    def respond(results: list[Refusal | None]) -> markers.WriteTxnMarkersResponse:
        errors = (ErrorCode.NONE if each is None else each.error for each in results)

        def of_topic(topic: markers.WritableTxnMarkerTopic) -> markers.WritableTxnMarkerTopicResult:
            result = markers.WritableTxnMarkerPartitionResult
            found = [result(index, next(errors)) for index in topic.partition_indexes]
            return markers.WritableTxnMarkerTopicResult(topic.name, found)

        return markers.WriteTxnMarkersResponse(
            [
                markers.WritableTxnMarkerResult(asked.producer_id, [*map(of_topic, asked.topics)])
                for asked in request.body.markers
            ]
        )

    return carried_out(broker, request, parts, respond, _ABORT_TIMEOUT_MS, now)


def _abort(
    broker: BrokerState, asked: markers.WritableTxnMarker, name: str, index: int, now: Instant
) -> Part:
    partition = broker.partition(name, index)
    if partition is None:
        return Refusal(broker.missing(name, index), "")
    if broker.replicas is not None and not broker.replicas.is_original(partition):
        return Refusal(ErrorCode.NOT_LEADER_OR_FOLLOWER, "")
    if asked.transaction_result:
        return Refusal(ErrorCode.INVALID_REQUEST, "only a coordinator may commit")
    known = broker.transactions.producers(partition).get(asked.producer_id)
    if known is None or known.first_offset < 0:
        return None
    if known.epoch != asked.producer_epoch:
        return Refusal(ErrorCode.INVALID_PRODUCER_EPOCH, "")
    # A higher epoch would fence the coordinator's markers for this producer's later transactions.
    coordinator_epoch = min(asked.coordinator_epoch, max(known.coordinator_epoch, 0))
    marker = Marker(asked.producer_id, known.epoch, False, coordinator_epoch)

    def begin(done: Done) -> None:
        def written(result: int | Refused) -> None:
            done(Refusal(result.error, result.message) if isinstance(result, Refused) else None)

        broker.transactions.markers.write(marker, partition, written, now)

    return begin
