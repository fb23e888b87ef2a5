"""A transactional producer's requests to its coordinator."""

from collections.abc import Callable
from functools import partial

from orderwire.base import NS_PER_S, Instant
from orderwire.broker.internal_topics import Failed
from orderwire.broker.log import Refused
from orderwire.broker.metadata.cluster import GROUPS_TOPIC
from orderwire.broker.metadata.topic_config import Refusal
from orderwire.broker.metadata.topics import INTERNAL_TOPICS
from orderwire.broker.replies import RETRY_DELAY_NS, Outcome, Reply, Request, reply
from orderwire.broker.requests.changes import made_by_itself
from orderwire.broker.requests.permission import may_group, may_topic, may_transaction
from orderwire.broker.state import BrokerState
from orderwire.broker.transactions.model import EPOCH_MAX, ID_CHARACTERS_MAX, TRANSACTIONS_TOPIC
from orderwire.broker.transactions.shard import TransactionShard
from orderwire.kafka.error_codes import RETRIED_AT_ONCE, ErrorCode
from orderwire.kafka.generated.add_offsets_to_txn import AddOffsetsToTxnResponse
from orderwire.kafka.generated.add_partitions_to_txn import (
    AddPartitionsToTxnPartitionResult,
    AddPartitionsToTxnResponse,
    AddPartitionsToTxnTopicResult,
)
from orderwire.kafka.generated.end_txn import EndTxnResponse
from orderwire.kafka.generated.init_producer_id import InitProducerIdResponse
from orderwire.kafka.operations import Operation

_MARKER_WAIT_NS = NS_PER_S
"""EndTxn waits this long for the markers, so that the next transaction need not back off."""
_INIT_FENCED_FROM = 4
_FENCED_FROM = 2
"""First versions that know PRODUCER_FENCED: of InitProducerId, and of the other requests."""
_END_EPOCH_FROM = 5
"""First version of EndTxn in `transaction.version` 2, which returns the next epoch."""


def transactions_refusal(
    broker: BrokerState, request: Request, key: str, now: Instant
) -> Refusal | None:
    """Return why a transactional id cannot be used. Clients treat the default error as final."""
    error = ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    if not may_transaction(broker, request, Operation.DESCRIBE, key):
        return Refusal(error, "not authorized to describe the transactional id")
    if len(key) > ID_CHARACTERS_MAX:
        message = f"a transactional id of {len(key)} characters exceeds {ID_CHARACTERS_MAX}"
        return Refusal(ErrorCode.INVALID_REQUEST, message)
    if (topic := broker.topics.get(TRANSACTIONS_TOPIC)) and not topic.is_internal:
        message = (
            f"transactions need the topic name {topic.name}, which a client's topic has;"
            " copy that topic's records elsewhere and delete it"
        )
        broker.warnings.add("reserved name", message, now)
        return Refusal(error, message)
    broker.transactions.open_standalone(now)
    return None


def _shard(broker: BrokerState, request: Request, key: str) -> TransactionShard | ErrorCode:
    if not may_transaction(broker, request, Operation.WRITE, key):
        return ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    return broker.transactions.of(key)


def _refuse(request: Request, respond: Failed, error: ErrorCode) -> Reply:
    delay_ns = RETRY_DELAY_NS if error in RETRIED_AT_ONCE else 0
    return reply(request, respond(error), delay_ns=delay_ns)


def _in_version(error: ErrorCode, request: Request, fenced_from: int = _FENCED_FROM) -> ErrorCode:
    if error is ErrorCode.PRODUCER_FENCED and request.version < fenced_from:
        return ErrorCode.INVALID_PRODUCER_EPOCH
    return error


def _apply(
    shard: TransactionShard | ErrorCode,
    request: Request,
    change: Callable[[TransactionShard], ErrorCode],
    respond: Failed,
    now: Instant,
) -> Reply | Outcome:
    """Make a change, and respond once it is durable."""
    if isinstance(shard, ErrorCode):
        return _refuse(request, respond, shard)
    error = _in_version(change(shard), request)
    shard.persist(now)
    return shard.kept(request, respond(error), respond, now)


def _init_failed(error: ErrorCode) -> InitProducerIdResponse:
    return InitProducerIdResponse(error_code=error, producer_epoch=-1)


def init_transactions(
    broker: BrokerState, request: Request, now: Instant, new_id: int | None = None
) -> Reply | Outcome:
    """Serve InitProducerId with a transactional id."""
    body = request.body
    key = body.transactional_id
    if refusal := transactions_refusal(broker, request, key, now):
        return _refuse(request, _init_failed, refusal.error)
    shard = _shard(broker, request, key)
    if isinstance(shard, ErrorCode):
        return _refuse(request, _init_failed, shard)
    if (body.producer_id < 0) != (body.producer_epoch < 0):
        return _refuse(request, _init_failed, ErrorCode.INVALID_REQUEST)
    held = (body.producer_id, body.producer_epoch) if body.producer_id >= 0 else None
    result = shard.coordinator.init_producer(key, body.transaction_timeout_ms, held, new_id, now)
    if result is None:
        return _with_new_id(broker, request, partial(init_transactions, broker), _init_failed, now)
    shard.persist(now)
    if isinstance(result, ErrorCode):
        response = _init_failed(_in_version(result, request, _INIT_FENCED_FROM))
    else:
        response = InitProducerIdResponse(producer_id=result[0], producer_epoch=result[1])
    return shard.kept(request, response, _init_failed, now)


def _with_new_id(
    broker: BrokerState,
    request: Request,
    serve: Callable[[Request, Instant, int], Reply | Outcome],
    failed: Failed,
    now: Instant,
) -> Reply | Outcome:
    """Serve a request again with an unused producer id."""
    if broker.replicas is None:
        return serve(request, now, broker.producer_ids.take())
    broker.parked.expect(request)

    def allocated(result: int | Refused, later: Instant) -> None:
        if isinstance(result, Refused):
            handler = partial(_refuse, request, failed, ErrorCode.COORDINATOR_NOT_AVAILABLE)
            broker.parked.resume(request.token, handler)
        else:
            broker.parked.resume(request.token, partial(serve, request, later, result))

    done = broker.transactions.calls.expect(allocated, now)
    broker.replicas.cluster.producer_id(
        lambda got: done(Refused(got.error, got.message) if isinstance(got, Refusal) else got)
    )
    return Outcome.PARKED


def add_partitions(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Add all of the partitions to a transaction, or none."""
    body = request.body
    key, topics = body.v3_and_below_transactional_id, body.v3_and_below_topics
    producer = body.v3_and_below_producer_id, body.v3_and_below_producer_epoch
    partitions = [(topic.name, index) for topic in topics for index in topic.partitions]
    errors: dict[tuple[str, int], ErrorCode] = {}

    def respond(error: ErrorCode) -> AddPartitionsToTxnResponse:
        results = [
            AddPartitionsToTxnTopicResult(
                topic.name,
                [
                    AddPartitionsToTxnPartitionResult(index, errors.get((topic.name, index), error))
                    for index in topic.partitions
                ],
            )
            for topic in topics
        ]
        return AddPartitionsToTxnResponse(results_by_topic_v3_and_below=results)

    shard = _shard(broker, request, key)
    if isinstance(shard, ErrorCode):
        return _refuse(request, respond, shard)
    for name, index in partitions:
        if name in INTERNAL_TOPICS or not may_topic(broker, request, Operation.WRITE, name):
            errors[name, index] = ErrorCode.TOPIC_AUTHORIZATION_FAILED
        elif not broker.exists(name, index):
            errors[name, index] = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    if errors:
        return reply(request, respond(ErrorCode.OPERATION_NOT_ATTEMPTED), delay_ns=RETRY_DELAY_NS)
    return _apply(
        shard,
        request,
        lambda at: at.coordinator.add_partitions(key, producer, partitions, now),
        respond,
        now,
    )


def add_offsets(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Add a group's partition of `__consumer_offsets` to a transaction."""
    body = request.body
    key, producer = body.transactional_id, (body.producer_id, body.producer_epoch)

    def add(shard: TransactionShard) -> ErrorCode:
        if not may_group(broker, request, Operation.READ, body.group_id):
            return ErrorCode.GROUP_AUTHORIZATION_FAILED
        if broker.topics.get(GROUPS_TOPIC) is None:
            made_by_itself(broker, GROUPS_TOPIC, now)
        index = broker.shards.index_of(body.group_id)
        if index is None:
            return ErrorCode.CONCURRENT_TRANSACTIONS  # clients back off and retry
        return shard.coordinator.add_partitions(key, producer, [(GROUPS_TOPIC, index)], now)

    shard = _shard(broker, request, key)
    return _apply(shard, request, add, lambda error: AddOffsetsToTxnResponse(0, error), now)


def end_transaction(
    broker: BrokerState, request: Request, now: Instant, new_id: int | None = None
) -> Reply | Outcome:
    """Commit or abort. The outcome is final once the decision is durable."""
    body = request.body
    key, producer = body.transactional_id, (body.producer_id, body.producer_epoch)

    def respond(error: ErrorCode) -> EndTxnResponse:
        return EndTxnResponse(error_code=error)

    shard = _shard(broker, request, key)
    if isinstance(shard, ErrorCode):
        return _refuse(request, respond, shard)
    rules, ends_epoch = shard.coordinator, request.version >= _END_EPOCH_FROM
    if ends_epoch:
        error = rules.end_epoch(key, producer, new_id, commit=body.committed, now=now)
    else:
        error = rules.end(key, producer, commit=body.committed, now=now)
    if error is None:
        return _with_new_id(broker, request, partial(end_transaction, broker), respond, now)
    if error:
        return shard.kept(request, respond(_in_version(error, request)), respond, now)
    shard.persist(now)
    parked, calls = broker.parked, broker.transactions.calls
    parked.expect(request)

    decision = rules.get(key)
    assert decision is not None

    def succeed(_: int | Refused, later: Instant) -> None:
        current = rules.get(key) or decision
        if not ends_epoch:
            response = respond(ErrorCode.NONE)
        elif max(decision.producer[1], current.producer[1]) > EPOCH_MAX:
            response = respond(ErrorCode.CONCURRENT_TRANSACTIONS)  # the retry gets a new id
        else:
            response = EndTxnResponse(0, ErrorCode.NONE, *decision.producer)
        parked.resume(request.token, lambda: reply(request, response))

    def decided(result: int | Refused, later: Instant) -> None:
        if isinstance(result, Refused):
            parked.resume(
                request.token, lambda: _refuse(request, respond, ErrorCode.NOT_COORDINATOR)
            )
        else:
            shard.when_complete(key, calls.expect(succeed, later, _MARKER_WAIT_NS))

    done = calls.expect(decided, now)
    shard.when_durable(lambda _: done(0), lambda: done(Refused(ErrorCode.NOT_COORDINATOR, "")), now)
    return Outcome.PARKED
