"""Produce: append record batches.

`produce` can serve any request, and two fast paths serve the common ones. A new admission rule
belongs in `produce` and in `fast_path_partition`, which decides whether a request may take one.
"""

from functools import partial

from orderwire.base import NS_PER_MS, Instant
from orderwire.base.errors import RemoteProtocolError
from orderwire.broker.log import LogAppended, Refused, StorageError
from orderwire.broker.metadata.topic_config import Refusal
from orderwire.broker.metadata.topics import INTERNAL_TOPICS
from orderwire.broker.partitions import LEADER_EPOCH, Partition
from orderwire.broker.replies import RETRY_DELAY_NS, Client, Outcome, Reply, Request, reply
from orderwire.broker.requests.changes import made_by_itself
from orderwire.broker.requests.permission import (
    FORBIDDEN,
    may_create,
    may_topic,
    may_transaction,
    unseen_topic,
)
from orderwire.broker.requests.produce_admission import fast_path_partition
from orderwire.broker.requests.produce_waiting import (
    ProduceWaiting,
    SingleWaiting,
    answer_by,
    produced,
    refused_single,
)
from orderwire.broker.requests.recompression import Refusals, recompress
from orderwire.broker.requests.verification import (
    is_transactional,
    transactional_batches,
    verifies_produce,
)
from orderwire.broker.state import BrokerState
from orderwire.broker.wire.batch import HEADER_BYTES, read_header
from orderwire.broker.wire.single_produce import (
    ACKS_WITH_REPLY,
    BY_ID_FROM,
    FLEXIBLE_FROM,
    read_single_produce,
    single_produce_frame,
)
from orderwire.kafka.error_codes import RETRIED_AT_ONCE, ErrorCode
from orderwire.kafka.generated.produce import (
    PartitionProduceData,
    PartitionProduceResponse,
    ProduceResponse,
    TopicProduceData,
    TopicProduceResponse,
)
from orderwire.kafka.operations import Operation
from orderwire.kafka.parts import Buffer

_ACKS = (-1, 0, 1)
_TOO_EARLY = Refused(
    ErrorCode.KAFKA_STORAGE_ERROR,
    "an earlier batch of this producer could not be written to disk; retry that batch first",
)
_FENCED = Refused(ErrorCode.POLICY_VIOLATION, "another member of the group appends this stream")
_NO_OFFSET = -1
"""The base offset in a response with an error."""
_CLIENT_ID_AT = 10
"""The position of the client id: after the key, version, correlation id and its own length."""


def produce(
    broker: BrokerState,
    request: Request,
    now: Instant,
    unconverted: Refusals | None = None,
    *,
    verified: bool = False,
) -> Reply | Outcome:
    """Append every batch, and report its offset.

    With acks=0 there is no reply. An error then closes the connection, which is the only way to
    make the producer refresh its metadata. `unconverted` is passed after recompression.
    """
    body = request.body
    acks = body.acks
    by_id = request.version >= BY_ID_FROM
    if broker.topics.recompresses and unconverted is None and not verified:
        found = [_topic_name(broker, request, each, now, by_id=by_id) for each in body.topic_data]
        names = ["" if error else name for name, error in found]
        if recompress(broker, request, names, produce, now):
            return Outcome.BUSY
    request_error = ErrorCode.NONE
    if acks not in _ACKS:
        request_error = ErrorCode.INVALID_REQUIRED_ACKS
    elif body.transactional_id is None:
        if broker.guard is not None and any(transactional_batches(broker, request, now)):
            request_error = ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    elif not verified:
        if not may_transaction(broker, request, Operation.WRITE, body.transactional_id):
            request_error = ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
        elif acks == 0:
            request_error = ErrorCode.INVALID_REQUIRED_ACKS
        elif verifies_produce(
            broker, request, partial(produce, broker, unconverted=unconverted, verified=True), now
        ):
            return Outcome.PARKED
    responses: list[TopicProduceResponse] = []
    waiting = ProduceWaiting(broker, request, responses)
    needs_delay = durable = False
    for topic in body.topic_data:
        name, missing = _topic_name(broker, request, topic, now, by_id=by_id)
        answers: list[PartitionProduceResponse] = []
        for data in topic.partition_data:
            partition = broker.partition(name, data.index)
            if request_error is not ErrorCode.NONE or missing in FORBIDDEN:
                answer = PartitionProduceResponse(data.index, request_error or missing, _NO_OFFSET)
            elif partition is None:
                error = missing or broker.missing(name, data.index)
                if broker.replicas is not None or broker.exists(name, data.index):
                    known = broker.topics.get(name)
                    of = known.topic_id if known else bytes(topic.topic_id) if by_id else name
                    broker.refused.absent(of, data.index, data.records)
                answer = PartitionProduceResponse(data.index, error, _NO_OFFSET)
            elif partition.topic in INTERNAL_TOPICS and partition.of.is_internal:
                answer = PartitionProduceResponse(
                    data.index, ErrorCode.INVALID_TOPIC_EXCEPTION, _NO_OFFSET
                )
            elif unconverted and (name, data.index) in unconverted:
                answer = produced(partition, unconverted[name, data.index], now)
            elif not broker.fences.admits(name, data.records, now):
                answer = produced(partition, _FENCED, now)
            elif partition.replica is not None and data.records:
                waiting.ask(partition, answers, data.records, now)
                continue
            else:
                answer = _append(broker, partition, data, now)
            if answer.error_code:
                needs_delay = needs_delay or answer.error_code in RETRIED_AT_ONCE
            elif partition is not None and broker.awaits_sync(partition):
                durable = True
            answers.append(answer)
        responses.append(TopicProduceResponse(name, bytes(topic.topic_id), answers))
    if acks == 0:
        if any(each.error_code for topic in responses for each in topic.partition_responses):
            raise RemoteProtocolError("a produce request with acks=0 failed")
        return Outcome.NOTHING
    if waiting.missing:
        waiting.complete = True
        broker.parked.park(waiting, answer_by(broker, body.timeout_ms, now))
        return Outcome.PENDING
    if broker.replicas is not None:
        return waiting.reply()
    delay_ns = RETRY_DELAY_NS if needs_delay else 0
    return reply(request, ProduceResponse(responses), durable=durable, delay_ns=delay_ns)


def _topic_name(
    broker: BrokerState, request: Request, topic: TopicProduceData, now: Instant, *, by_id: bool
) -> tuple[str, ErrorCode]:
    """Resolve, authorise and possibly auto-create a topic; return its name and an error code.

    An error in FORBIDDEN applies even if the topic exists. With NONE, the caller must still look up
    each partition.
    """
    if by_id:
        found = broker.topics.by_id(bytes(topic.topic_id))
        if found is None:
            return "", ErrorCode.UNKNOWN_TOPIC_ID
        if not may_topic(broker, request, Operation.WRITE, found.name):
            return "", unseen_topic(broker, request, found.name)
        return found.name, ErrorCode.NONE
    if not may_topic(broker, request, Operation.WRITE, topic.name):
        return topic.name, ErrorCode.TOPIC_AUTHORIZATION_FAILED
    if (
        broker.topics.get(topic.name) is None
        and broker.topics.auto_create
        and not _is_idempotent(topic)
    ):
        if not may_create(broker, request, topic.name):
            return topic.name, ErrorCode.TOPIC_AUTHORIZATION_FAILED
        made = made_by_itself(broker, topic.name, now)
        if isinstance(made, Refusal):
            return topic.name, made.error
    return topic.name, ErrorCode.NONE


def _is_idempotent(topic: TopicProduceData) -> bool:
    """Whether a topic's records come from an idempotent producer.

    Such a producer must learn that its topic was deleted, to recreate it with its settings.
    """
    for partition in topic.partition_data:
        records = partition.records
        if isinstance(records, Buffer) and len(records) >= HEADER_BYTES:
            return read_header(records).producer_id >= 0
    return False


def body_at(data: memoryview, version: int, client_id_bytes: int) -> int | None:
    """Where the body of a Produce request begins; None when its header has tags."""
    at = _CLIENT_ID_AT + client_id_bytes if client_id_bytes > 0 else _CLIENT_ID_AT
    if version >= FLEXIBLE_FROM:
        if at >= len(data) or data[at]:
            return None
        at += 1
    return at


def produce_single(
    broker: BrokerState,
    data: memoryview,
    version: int,
    correlation_id: int,
    client_id_bytes: int,
    client: Client,
    token: int,
    now: Instant,
) -> Reply | Outcome | None:
    """Serve a request for one partition that expects a reply, on the fast path.

    `data` is the frame. Returns None, without any effect, if the request needs the general path.
    """
    at = body_at(data, version, client_id_bytes)
    found = None if at is None else read_single_produce(data, at, version)
    if found is None:
        return None
    acks, timeout_ms, named, index, records = found
    if not records or acks not in ACKS_WITH_REPLY:
        return None
    if broker.guard is not None and is_transactional(records):
        return None
    topic = bytes(named)
    partition = fast_path_partition(broker, client, version, topic, index)
    if partition is None:
        return None
    if partition.replica is not None:
        waiting = SingleWaiting(broker, token, version, correlation_id, topic, partition)
        waiting.ask(client.connection, records, acks, now)
        if waiting.done is not None:
            return waiting.done
        waiting.parked = True
        broker.parked.park(waiting, answer_by(broker, timeout_ms, now))
        return Outcome.PENDING
    done = _store(broker, partition, records, now)
    if isinstance(done, LogAppended):
        frame = single_produce_frame(
            version, correlation_id, topic, index, done.base_offset, partition.log.start_offset
        )
        return Reply([frame], len(frame), broker.awaits_sync(partition))
    return refused_single(version, correlation_id, topic, partition, done)


def _append(
    broker: BrokerState, partition: Partition, data: PartitionProduceData, now: Instant
) -> PartitionProduceResponse:
    if data.records is None or len(data.records) == 0:
        return PartitionProduceResponse(
            data.index, ErrorCode.INVALID_RECORD, _NO_OFFSET, error_message="no record batch"
        )
    assert isinstance(data.records, memoryview)
    return produced(partition, _store(broker, partition, data.records, now), now)


def _store(
    broker: BrokerState, partition: Partition, records: memoryview, now: Instant
) -> LogAppended | Refused:
    """Append at a standalone broker."""
    refused = broker.refused
    log = partition.log
    if (
        refused.has_any
        and (batch := refused.batch_of(records)) is not None
        and refused.is_too_early(partition.topic_id, partition.index, batch, log, now)
    ):
        return _TOO_EARLY
    try:
        done = broker.disk_usage.refusal(len(records), partition.of) or log.append(
            records, LEADER_EPOCH, now // NS_PER_MS
        )
    except StorageError as error:
        done = Refused(ErrorCode.KAFKA_STORAGE_ERROR, str(error))
    if isinstance(done, LogAppended):
        if not done.duplicate:
            broker.appended(partition)
    elif done.error is ErrorCode.KAFKA_STORAGE_ERROR:
        refused.absent(partition.topic_id, partition.index, records)
    return done
