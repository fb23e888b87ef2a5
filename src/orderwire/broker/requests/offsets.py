"""Where a log begins and ends: ListOffsets, OffsetForLeaderEpoch, DeleteRecords."""

from functools import partial

from orderwire.base import NS_PER_MS, Instant
from orderwire.broker.log import LogDamaged, Refused, TimedOffset
from orderwire.broker.metadata.cluster import Done, Question
from orderwire.broker.metadata.topic_config import Refusal
from orderwire.broker.partitions import Partition
from orderwire.broker.repair.reading import committed_end, hole_before
from orderwire.broker.replication.settings import Mode
from orderwire.broker.replies import RETRY_DELAY_NS, Outcome, Reply, Request, reply
from orderwire.broker.requests.changes import Part, carried_out, of_the_cluster
from orderwire.broker.requests.fetch import READ_COMMITTED
from orderwire.broker.requests.loss_search import search_losses
from orderwire.broker.requests.permission import may_topic
from orderwire.broker.state import BrokerState
from orderwire.kafka.error_codes import RETRIED_AT_ONCE, ErrorCode
from orderwire.kafka.generated.delete_records import (
    DeleteRecordsPartitionResult,
    DeleteRecordsResponse,
    DeleteRecordsTopicResult,
)
from orderwire.kafka.generated.list_offsets import (
    ListOffsetsPartition,
    ListOffsetsPartitionResponse,
    ListOffsetsResponse,
    ListOffsetsTopicResponse,
)
from orderwire.kafka.generated.offset_for_leader_epoch import (
    EpochEndOffset,
    OffsetForLeaderEpochResponse,
    OffsetForLeaderTopicResult,
)
from orderwire.kafka.operations import Operation

_DELETION_WAIT_MS = 20_000
_NOT_AUTHORIZED = ErrorCode.TOPIC_AUTHORIZATION_FAILED
LATEST = -1
EARLIEST = -2
MAX_TIMESTAMP = -3
EARLIEST_LOCAL = -4
LATEST_TIERED = -5


def list_offsets(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Find offsets by timestamp, or the earliest and the latest offset."""
    topics = []
    needs_delay = False
    for topic in request.body.topics:
        found = []
        for ask in topic.partitions:
            if may_topic(broker, request, Operation.DESCRIBE, topic.name):
                answer = _offset_at(broker, topic.name, ask, request.body.isolation_level)
            else:
                answer = ListOffsetsPartitionResponse(ask.partition_index, _NOT_AUTHORIZED)
            needs_delay = needs_delay or answer.error_code in RETRIED_AT_ONCE
            found.append(answer)
        topics.append(ListOffsetsTopicResponse(topic.name, found))
    response = ListOffsetsResponse(topics=topics)
    return reply(request, response, delay_ns=RETRY_DELAY_NS if needs_delay else 0)


def _offset_at(
    broker: BrokerState, topic: str, ask: ListOffsetsPartition, isolation_level: int
) -> ListOffsetsPartitionResponse:
    index = ask.partition_index
    partition = broker.partition(topic, index)
    if partition is None:
        return ListOffsetsPartitionResponse(index, broker.missing(topic, index))
    error = partition.epoch_error(ask.current_leader_epoch) or _leadership_error(broker, partition)
    if error is not ErrorCode.NONE:
        return ListOffsetsPartitionResponse(index, error)
    log = partition.log
    if ask.timestamp in (EARLIEST, EARLIEST_LOCAL):
        return _found(partition, timestamp_ms=-1, offset=log.start_offset)
    if ask.timestamp == LATEST_TIERED:
        return _timed(partition, at=None, end=0)
    replicas = broker.replicas
    if partition.high_watermark_may_be_stale or (
        replicas is not None and not replicas.is_confirmed(partition)
    ):
        return ListOffsetsPartitionResponse(index, ErrorCode.LEADER_NOT_AVAILABLE)
    if (found := search_losses(log.holes, ask.timestamp)) is not None:
        return _found(partition, ask.timestamp if found >= 0 else -1, found)
    end = partition.high_watermark
    if isolation_level == READ_COMMITTED:
        end = committed_end(log, end)
    if ask.timestamp == LATEST:
        return _found(partition, timestamp_ms=-1, offset=end)
    if ask.timestamp < 0 and ask.timestamp != MAX_TIMESTAMP:
        return ListOffsetsPartitionResponse(index, ErrorCode.UNSUPPORTED_VERSION)
    try:
        if ask.timestamp == MAX_TIMESTAMP:
            at = log.newest_record()
            hole = hole_before(log, end)
        else:
            at = log.offset_for_time(ask.timestamp)
            hole = hole_before(log, end if at is None else at.offset)
        if hole is not None:
            return ListOffsetsPartitionResponse(index, hole.refusal().error)
        return _timed(partition, at, end)
    except LogDamaged as damage:
        return ListOffsetsPartitionResponse(index, broker.damaged(partition, damage))


def _timed(partition: Partition, at: TimedOffset | None, end: int) -> ListOffsetsPartitionResponse:
    if at is None or at.offset >= end:
        return ListOffsetsPartitionResponse(
            partition.index, ErrorCode.NONE, timestamp=-1, offset=-1, leader_epoch=-1
        )
    return _found(partition, at.timestamp, at.offset)


def _found(partition: Partition, timestamp_ms: int, offset: int) -> ListOffsetsPartitionResponse:
    return ListOffsetsPartitionResponse(
        partition.index, ErrorCode.NONE, timestamp_ms, offset, partition.leader_epoch
    )


def _leadership_error(broker: BrokerState, partition: Partition) -> ErrorCode:
    """Return why this replica cannot report the partition's offsets, or NONE.

    With replication lanes each client has its own leader. In the other modes only the leader
    responds, once it knows what is committed.
    """
    replica = partition.replica
    if replica is None:
        return ErrorCode.NONE
    assert broker.replicas is not None
    if partition.mode is Mode.ACTIVE_ACTIVE_LANES and replica.serves_fetch:
        return ErrorCode.NONE
    if not broker.replicas.is_original(partition):
        return ErrorCode.NOT_LEADER_OR_FOLLOWER
    return ErrorCode.NONE if replica.takes_produce else ErrorCode.LEADER_NOT_AVAILABLE


def offset_for_leader_epoch(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Report the end offset of leader epochs, from the log's epoch history.

    The offset is not capped at the high watermark. After an outage of all brokers, a leader with
    too few followers can have a high watermark below a consumer's position, and the consumer would
    wrongly conclude that the log was truncated.
    """
    topics = []
    for topic in request.body.topics:
        found = []
        for ask in topic.partitions:
            partition = broker.partition(topic.topic, ask.partition)
            if not may_topic(broker, request, Operation.DESCRIBE, topic.topic):
                error = _NOT_AUTHORIZED
            elif partition is None:
                error = broker.missing(topic.topic, ask.partition)
            else:
                error = partition.epoch_error(ask.current_leader_epoch)
                error = error or _leadership_error(broker, partition)
            if partition is None or error is not ErrorCode.NONE:
                found.append(EpochEndOffset(error, ask.partition))
            else:
                epoch, end = _epoch_end(partition, ask.leader_epoch)
                found.append(EpochEndOffset(ErrorCode.NONE, ask.partition, epoch, end))
        topics.append(OffsetForLeaderTopicResult(topic.topic, found))
    return reply(request, OffsetForLeaderEpochResponse(topics=topics))


def _epoch_end(partition: Partition, epoch: int) -> tuple[int, int]:
    """Return the largest epoch at or below this one and where it ends; (−1, −1): there is none."""
    current = partition.leader_epoch
    if epoch == current:
        return current, partition.log.end_offset
    if epoch > current:
        return -1, -1
    return partition.log.epoch_end(epoch)


def delete_records(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Advance the start offset of logs; -1 means the high watermark."""
    asked = [
        (topic.name, one.partition_index, one.offset)
        for topic in request.body.topics
        for one in topic.partitions
    ]
    starts: dict[tuple[str, int], int] = {}
    parts = [
        of_the_cluster(broker, one[0]) or _deletion(broker, *one, starts, now)
        if may_topic(broker, request, Operation.DELETE, one[0])
        else Refusal(_NOT_AUTHORIZED, "")
        for one in asked
    ]

    def respond(results: list[Refusal | None]) -> DeleteRecordsResponse:
        found: dict[str, list[DeleteRecordsPartitionResult]] = {}
        for (name, index, _), refusal in zip(asked, results, strict=True):
            if refusal is None:
                result = DeleteRecordsPartitionResult(index, starts[name, index])
            else:
                result = DeleteRecordsPartitionResult(
                    index, low_watermark=-1, error_code=refusal.error
                )
            found.setdefault(name, []).append(result)
        return DeleteRecordsResponse(
            topics=[DeleteRecordsTopicResult(name, some) for name, some in found.items()]
        )

    # In Kafka, the timeout limits only the wait for followers, and not the leader's own sync.
    timeout_ms = request.body.timeout_ms
    if broker.replicas is None or timeout_ms <= 0:
        timeout_ms = max(timeout_ms, _DELETION_WAIT_MS)
    return carried_out(broker, request, parts, respond, timeout_ms, now)


def _deletion(
    broker: BrokerState,
    name: str,
    index: int,
    before: int,
    starts: dict[tuple[str, int], int],
    now: Instant,
) -> Part:
    partition = broker.partition(name, index)
    if partition is None:
        return Refusal(broker.missing(name, index), "")

    def record_result(result: int | Refused) -> Refusal | None:
        if isinstance(result, Refused):
            return Refusal(result.error, result.message)
        starts[name, index] = result
        return None

    replica = partition.replica
    leader = None if replica is None or replica.view is None else replica.view.original
    if (
        partition.mode is Mode.ACTIVE_ACTIVE_LANES
        and broker.replicas is not None
        and leader is not None
        and leader != broker.replicas.me
    ):  # this broker leads the client's lane, but only the partition's leader moves the start
        cluster = broker.replicas.cluster
        topic = partition.of

        def begin(done: Done) -> None:
            def responded(result: int | Refused) -> None:
                if isinstance(result, int) and broker.has(partition):  # this client reads here
                    until = min(result, partition.high_watermark)
                    partition.log.delete_records(until, now // NS_PER_MS)
                done(record_result(result))

            cluster.ask(leader, Question.DELETE_RECORDS, topic, index, before, responded)

        return begin
    if (replicas := broker.replicas) is not None:
        delete_replicated = replicas.questions.delete_records
        return lambda done: delete_replicated(
            partition, before, lambda it: done(record_result(it)), now
        )
    offset = partition.high_watermark if before == -1 else before

    def delete(done: Done, later: Instant) -> None:
        if broker.has(partition):
            done(record_result(broker.delete_records(partition, offset, later)))
        else:
            done(Refusal(broker.missing(name, index), ""))

    return lambda done: broker.store_start(partition, offset, partial(delete, done), now)
