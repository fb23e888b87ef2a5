"""Fetch: reads record batches, and waits if there are too few.

Fetch sessions are not supported. Every response has session id 0, so clients send full requests.
"""

from functools import partial

from msgspec.structs import replace

from orderwire.base import NS_PER_MS, Instant
from orderwire.base.errors import RemoteProtocolError
from orderwire.broker.log import LogDamaged, PartitionLog, Refused, StorageError
from orderwire.broker.partitions import Partition
from orderwire.broker.repair.reading import committed_end, committed_limit, has_doubts
from orderwire.broker.replica_manager.replicas import Replicas
from orderwire.broker.replication.settings import Mode
from orderwire.broker.replies import RETRY_DELAY_NS, Outcome, Reply, Request, reply, reply_of_parts
from orderwire.broker.requests.permission import may_topic, unseen_topic
from orderwire.broker.response_errors import RESPONSE_ERRORS
from orderwire.broker.state import BrokerState
from orderwire.broker.wire.batch import HEADER_BYTES
from orderwire.kafka.error_codes import RETRIED_AT_ONCE, ErrorCode
from orderwire.kafka.generated.fetch import (
    AbortedTransaction,
    FetchableTopicResponse,
    FetchPartition,
    FetchResponse,
    PartitionData,
    encode_fetch_response_parts,
)
from orderwire.kafka.operations import Operation
from orderwire.kafka.parts import Part

CHECKED_BATCHES_MAX = 16_384
"""A response takes no further partition after this many batches, each of which is verified."""
_BY_ID_FROM = 13
"""First version that names topics by id."""
READ_COMMITTED = 1
_PREFERRED_FROM = 11
"""First version in which a consumer can be sent to another replica."""


def fetch(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Respond with the available records, or park the request until it has `min_bytes`."""
    if broker.quotas.active:
        allowed = broker.quotas.fetch_bytes_max(request.client, request.client_id, now)
        if not allowed:
            return reply(request, FetchResponse())
        body = replace(request.body, max_bytes=min(request.body.max_bytes, allowed))
        request = replace(request, body=body)
    plan = FetchPlan(broker, request, now)
    wait_ns = min(request.body.max_wait_ms * NS_PER_MS, broker.settings.fetch_wait_max_ns)
    if plan.is_beyond():  # allow time to query the leader; an error is delayed anyway
        wait_ns = max(wait_ns, RETRY_DELAY_NS)
    done = plan.attempt(at_deadline=wait_ns <= 0)
    if done is not None:
        return done
    plan.join()
    broker.parked.park(plan, Instant(now + wait_ns))
    plan.want(now)
    return Outcome.PARKED


class FetchPlan:
    """One fetch request, with its partitions resolved."""

    __slots__ = ("_broker", "_ends", "_local", "_read_replicas", "_topics", "request")

    def __init__(self, broker: BrokerState, request: Request, now: Instant) -> None:
        self._broker = broker
        self.request = request
        self._read_replicas: dict[Partition, int] = {}
        """The preferred read replica of each partition that is redirected to another broker."""
        self._ends: dict[Partition, int] = {}
        """The log end offsets that leaders have reported since this request arrived."""
        by_id = request.version >= _BY_ID_FROM
        self._topics: list[tuple[str, bytes, list[tuple[FetchPartition, Partition | None]]]] = []
        count = 0
        for topic in request.body.topics:
            name = topic.topic
            if by_id:
                found = broker.topics.by_id(bytes(topic.topic_id))
                name = "" if found is None else found.name
            asked = [(one, broker.partition(name, one.partition)) for one in topic.partitions]
            count += len(asked)
            self._topics.append((name, bytes(topic.topic_id), asked))
        self._local = [
            (ask, each) for _, _, asked in self._topics for ask, each in asked if each is not None
        ]
        """The requested partitions that are open on this broker."""
        limit = broker.settings.fetch_partitions_max
        if count > limit:
            raise RemoteProtocolError(f"a fetch of {count} partitions exceeds the limit of {limit}")
        if broker.replicas is not None and request.version >= _PREFERRED_FROM:
            self._redirect(broker.replicas, now)

    @property
    def token(self) -> int:
        """The runtime's id for the request."""
        return self.request.token

    def _redirect(self, replicas: Replicas, now: Instant) -> None:
        """As leader of active-active partitions, redirect consumers round-robin over the ISR.

        A consumer that returns on the same connection is served here for `redirect_ns`.
        [S004:6.2.3]
        """
        redirected = self.request.client.redirected
        for _, partition in self._local:
            if (
                partition.mode is not Mode.ACTIVE_ACTIVE
                or redirected.get(partition, 0) > now
                or not replicas.is_original(partition)
            ):
                continue
            redirected[partition] = now + self._broker.settings.redirect_ns
            readers = replicas.readers(partition)
            if readers:
                reader = readers[partition.readers_turn % len(readers)]
                partition.readers_turn += 1
                if reader != replicas.me:
                    self._read_replicas[partition] = reader

    def is_beyond(self) -> bool:
        """Whether a fetch offset is above the high watermark of a local follower.

        Only the leader knows whether such an offset is out of range.
        """
        replicas = self._broker.replicas
        return replicas is not None and any(
            ask.fetch_offset > partition.high_watermark and not replicas.is_original(partition)
            for ask, partition in self._local
        )

    def _on_log_end(self, partition: Partition, end: int | Refused) -> None:
        """Take the leader's log end, which decides whether the fetch offset is out of range."""
        if isinstance(end, int):
            self._ends[partition] = end
            self._broker.parked.look_again({self.token: self})

    def want(self, now: Instant) -> None:
        """Notify the replicas whose high watermark this fetch waits at.  [S004:R9]"""
        replicas = self._broker.replicas
        if replicas is None:
            return
        for ask, partition in self._local:
            if partition.replica is not None and ask.fetch_offset >= partition.high_watermark:
                replicas.wanted(partition, now)
                beyond = ask.fetch_offset > partition.high_watermark
                if beyond and not replicas.is_original(partition):
                    replicas.questions.end_of(partition, partial(self._on_log_end, partition), now)

    def join(self) -> None:
        """Register this fetch as waiting at each of its partitions."""
        for _, partition in self._local:
            partition.waiting[self.request.token] = self

    def leave(self) -> None:
        """Remove this fetch from the waiting requests of its partitions."""
        for _, partition in self._local:
            partition.waiting.pop(self.request.token, None)

    def attempt(self, *, at_deadline: bool) -> Reply | None:
        """Return the reply when there is enough to send, or the wait is over."""
        body = self.request.body
        left = min(body.max_bytes, self._broker.settings.fetch_bytes_max)
        total = 0
        failed = False
        needs_delay = False
        responses: list[FetchableTopicResponse] = []
        sizes: list[tuple[Partition, int, int]] = []
        sent_empty = self.request.client.sent_empty
        new = batches = 0
        for name, topic_id, asked in self._topics:
            answers: list[PartitionData] = []
            for ask, partition in asked:
                checked = 0 if partition is None else partition.log.checked_batches
                answer = self._read(
                    name, ask, partition, left, first=total == 0, at_deadline=at_deadline
                )
                if answer.error_code:
                    failed = True
                    needs_delay = needs_delay or answer.error_code in RETRIED_AT_ONCE
                elif partition is not None and _ends_too_early(ask, partition, answer):
                    # The request still waits, because the high watermark usually catches up soon.
                    error = ErrorCode.NOT_LEADER_OR_FOLLOWER
                    answer = failed_partition(ask, error)
                    needs_delay = True
                elif answer.records:
                    size = len(answer.records)
                    total += size
                    left -= size
                    assert partition is not None
                    sizes.append((partition, ask.fetch_offset, size))
                    batches += partition.log.checked_batches - checked
                    if batches >= CHECKED_BATCHES_MAX:
                        left = 0
                    # KafkaJS does not advance past an empty batch, and would fetch it in a loop.
                    if size != HEADER_BYTES or sent_empty.get(partition) != ask.fetch_offset:
                        new += size
                answers.append(answer)
            responses.append(FetchableTopicResponse(name, topic_id, answers))
        if not (
            at_deadline or failed or self._read_replicas or new >= body.min_bytes or not responses
        ) and not (new and (batches >= CHECKED_BATCHES_MAX or self._has_later_segment())):
            return None
        if (failed or needs_delay) and RESPONSE_ERRORS.enabled:
            RESPONSE_ERRORS.count(self.request.api.key, responses)
        for partition, offset, size in sizes:
            partition.sent_bytes += size
            if size == HEADER_BYTES:
                sent_empty[partition] = offset
        parts = encode_fetch_response_parts(
            FetchResponse(responses=responses), self.request.version
        )
        delay_ns = RETRY_DELAY_NS if needs_delay and not total else 0
        return reply_of_parts(self.request, parts, delay_ns=delay_ns)

    def _has_later_segment(self) -> bool:
        """Whether waiting is futile: a read ends with its segment, and later ones have records."""
        return any(
            partition.log.segment_end(ask.fetch_offset) < partition.high_watermark
            for ask, partition in self._local
        )

    def _read(
        self,
        topic: str,
        ask: FetchPartition,
        partition: Partition | None,
        left: int,
        *,
        first: bool,
        at_deadline: bool,
    ) -> PartitionData:
        """Read one partition.

        The first partition with data returns at least one whole batch, regardless of the limits, so
        that a consumer whose limit is smaller than a batch still makes progress.
        """
        broker = self._broker
        if topic and not may_topic(broker, self.request, Operation.READ, topic):
            error = ErrorCode.TOPIC_AUTHORIZATION_FAILED
            if self.request.version >= _BY_ID_FROM:
                error = unseen_topic(broker, self.request, topic)
            return failed_partition(ask, error)
        if partition is None or not broker.has(partition):
            error = broker.missing(topic, ask.partition)
            if partition is None and not topic and self.request.version >= _BY_ID_FROM:
                error = ErrorCode.UNKNOWN_TOPIC_ID
            return failed_partition(ask, error)
        log = partition.log
        end = self._ends.get(partition)
        error = _position_error(broker, ask, partition, end, at_deadline=at_deadline)
        if error is not ErrorCode.NONE:
            return failed_partition(ask, error)
        high = partition.high_watermark
        stable = committed_end(log, high)
        committed = self.request.body.isolation_level == READ_COMMITTED
        upper = stable if committed else high
        if committed and has_doubts(log):
            certain = committed_limit(log, ask.fetch_offset, high)
            if isinstance(certain, Refused):
                return failed_partition(ask, certain.error)
            upper = certain
        records: Part = b""
        read_replica = self._read_replicas.get(partition, -1)
        if read_replica >= 0:  # some clients drop records that come with a redirect
            limit = 0
            first = False
        else:
            limit = min(ask.partition_max_bytes, left)
        if ask.fetch_offset < upper and (first or limit > 0):
            try:
                read = log.read(ask.fetch_offset, max(limit, 0), upper)
            except LogDamaged as damage:
                read = Refused(broker.damaged(partition, damage), str(damage))
            except StorageError as failure:
                read = Refused(ErrorCode.KAFKA_STORAGE_ERROR, str(failure))
            if isinstance(read, Refused):
                return failed_partition(ask, read.error)
            if first or len(read) <= limit:
                records = read
        return PartitionData(
            ask.partition,
            ErrorCode.NONE,
            high,
            stable,
            log.start_offset,
            aborted_transactions=_aborted(log, ask.fetch_offset, len(records))
            if committed
            else None,
            preferred_read_replica=read_replica,
            records=records,
        )


def failed_partition(ask: FetchPartition, error: int) -> PartitionData:
    """Return a partition's response with this error code, and no records."""
    return PartitionData(ask.partition, error, high_watermark=-1, records=b"")


def _ends_too_early(ask: FetchPartition, partition: Partition, answer: PartitionData) -> bool:
    """Whether a client would take this response for the log's end, and miss committed records."""
    return (
        not answer.records
        and ask.fetch_offset in (answer.high_watermark, answer.last_stable_offset)
        and partition.high_watermark_may_be_stale
    )


def _aborted(log: PartitionLog, offset: int, size: int) -> list[AbortedTransaction]:
    """List the aborted transactions in `size` bytes that were just read from `offset`."""
    if not size or not log.producers.transactions.has_aborted_from(offset):
        return []
    found = log.aborted_transactions(offset, log.read_end(offset, size))
    found.sort(key=lambda each: each.first_offset)
    return [AbortedTransaction(each.producer_id, each.first_offset) for each in found]


def _position_error(
    broker: BrokerState,
    ask: FetchPartition,
    partition: Partition,
    end: int | None,
    *,
    at_deadline: bool,
) -> ErrorCode:
    """Check a fetch's epoch and offset. `end` is the leader's log end, if known. [S004:4.7]"""
    error = partition.epoch_error(ask.current_leader_epoch)
    if error is not ErrorCode.NONE:
        return error
    replica = partition.replica
    if replica is not None:
        if not replica.serves_fetch:
            return ErrorCode.NOT_LEADER_OR_FOLLOWER
        if ask.fetch_offset < partition.log.start_offset:
            return ErrorCode.OFFSET_OUT_OF_RANGE
        if ask.fetch_offset <= partition.high_watermark:
            return ErrorCode.NONE
        if replica.takes_produce and ask.fetch_offset > replica.assigned_end:
            assert broker.replicas is not None
            # Only the current leader knows where the log ends.
            if broker.replicas.is_original(partition) and broker.replicas.is_confirmed(partition):
                return ErrorCode.OFFSET_OUT_OF_RANGE
        if end is not None and ask.fetch_offset > end:
            return ErrorCode.OFFSET_OUT_OF_RANGE
        return ErrorCode.OFFSET_NOT_AVAILABLE if at_deadline else ErrorCode.NONE
    if not partition.log.start_offset <= ask.fetch_offset <= partition.log.end_offset:
        return ErrorCode.OFFSET_OUT_OF_RANGE
    return ErrorCode.NONE
