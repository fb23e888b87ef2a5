"""Produce requests that wait for the result of each partition's replica."""

from contextlib import suppress

from orderwire.base import NS_PER_MS, Instant
from orderwire.broker.log import LogAppended, Refused, StorageError
from orderwire.broker.partitions import Partition
from orderwire.broker.replies import RETRY_DELAY_NS, Reply, Request, framed, reply
from orderwire.broker.state import BrokerState
from orderwire.broker.wire.produce_run import ProduceShape
from orderwire.broker.wire.single_produce import BY_ID_FROM, single_produce_frame
from orderwire.kafka.apis import API_BY_KEY, ApiKey
from orderwire.kafka.error_codes import RETRIED_AT_ONCE, ErrorCode
from orderwire.kafka.generated.produce import (
    BatchIndexAndErrorMessage,
    PartitionProduceResponse,
    ProduceResponse,
    TopicProduceResponse,
)
from orderwire.kafka.parts import Buffer, Part

_CONTENT_ERRORS = frozenset(
    {
        ErrorCode.CORRUPT_MESSAGE,
        ErrorCode.INVALID_RECORD,
        ErrorCode.INVALID_TIMESTAMP,
        ErrorCode.MESSAGE_TOO_LARGE,
        ErrorCode.UNSUPPORTED_FOR_MESSAGE_FORMAT,
    }
)
"""The errors with which a replica refuses a batch for its content."""
_TIMED_OUT = Refused(ErrorCode.REQUEST_TIMED_OUT, "timed out waiting for the replicas")


def answer_by(broker: BrokerState, timeout_ms: int, now: Instant) -> Instant:
    """Return a request's deadline: the client's timeout, capped at `produce_wait_max_ns`."""
    wait_ns = max(timeout_ms, 1) * NS_PER_MS
    return Instant(now + min(wait_ns, broker.settings.produce_wait_max_ns))


class ProduceWaiting:
    """A produce request that collects its partitions' results, in the order of the request."""

    __slots__ = (
        "_broker",
        "_missing",
        "_request",
        "_responses",
        "_slots",
        "_submitted",
        "complete",
    )

    def __init__(
        self, broker: BrokerState, request: Request, responses: list[TopicProduceResponse]
    ) -> None:
        """`responses` is updated in place, and has a placeholder for each pending result."""
        self._broker = broker
        self._request = request
        self._responses = responses
        self._slots: list[tuple[list[PartitionProduceResponse], int, Partition, Instant]] = []
        self._submitted: dict[int, int] = {}
        """The number that `Replicas.produce` returned, by position."""
        self._missing = 0
        self.complete = False
        """Whether every partition's batches have been passed to its replica."""

    @property
    def token(self) -> int:
        """The runtime's id for the request."""
        return self._request.token

    @property
    def missing(self) -> int:
        """The number of pending results."""
        return self._missing

    def ask(
        self,
        partition: Partition,
        answers: list[PartitionProduceResponse],
        records: Buffer,
        now: Instant,
    ) -> None:
        """Pass a partition's batches to its replica, and reserve the next entry of `answers`."""
        replicas = self._broker.replicas
        assert replicas is not None
        position = len(self._slots)
        placeholder = PartitionProduceResponse(partition.index)
        answers.append(placeholder)
        self._slots.append((answers, len(answers) - 1, partition, now))
        self._missing += 1
        acks = self._request.body.acks or 1
        connection = self._request.client.connection
        number = replicas.produce(partition, self, position, connection, records, acks, now)
        if answers[-1] is placeholder:  # otherwise the replica has responded already
            self._submitted[position] = number

    def answered(self, position: int, result: LogAppended | Refused) -> None:
        """Store a replica's result, and respond if it was the last."""
        answers, at, partition, asked_at = self._slots[position]
        answers[at] = produced(partition, result, asked_at)
        self._submitted.pop(position, None)
        self._missing -= 1
        if self._missing == 0 and self.complete:
            self._broker.parked.finish(self, self.reply())

    def reply(self) -> Reply:
        """Encode the response with the results so far."""
        errors = {one.error_code for topic in self._responses for one in topic.partition_responses}
        needs_delay = not errors.isdisjoint(RETRIED_AT_ONCE)
        delay_ns = RETRY_DELAY_NS if needs_delay else 0
        return reply(self._request, ProduceResponse(self._responses), delay_ns=delay_ns)

    def attempt(self, *, at_deadline: bool) -> Reply | None:
        """At the deadline, respond with a timeout for each pending partition."""
        if not at_deadline:
            return None
        waiting = list(self._submitted)
        self.leave()
        for position in waiting:
            answers, at, partition, _ = self._slots[position]
            answers[at] = refusal(partition.index, _TIMED_OUT)
        return self.reply()

    def leave(self) -> None:
        """Stop waiting for the replicas."""
        asked, self._submitted = self._submitted, {}
        replicas = self._broker.replicas
        assert replicas is not None
        for position, number in asked.items():
            replicas.forget(self._slots[position][2], number)


class _ReplicaCall:
    """A single produce call to one replica. The reply is encoded when the result arrives."""

    __slots__ = ("_broker", "_number", "_partition", "done", "parked", "token")

    def __init__(self, broker: BrokerState, token: int, partition: Partition) -> None:
        self.token = token
        self._broker = broker
        self._partition = partition
        self._number: int | None = None
        self.done: Reply | None = None
        self.parked = False

    def ask(self, connection: int, records: Buffer, acks: int, now: Instant) -> None:
        """Pass the batches to the replica."""
        replicas = self._broker.replicas
        assert replicas is not None
        number = replicas.produce(self._partition, self, 0, connection, records, acks, now)
        if self.done is None:
            self._number = number

    def answered(self, position: int, result: LogAppended | Refused) -> None:
        """Encode the replica's result, and respond if the request is parked."""
        self._number = None
        self.done = self._encoded(result)
        if self.parked:
            self._broker.parked.finish(self, self.done)

    def attempt(self, *, at_deadline: bool) -> Reply | None:
        """Return the reply if it is ready, or a timeout at the deadline."""
        if not at_deadline:
            return self.done
        self.leave()
        return self._encoded(_TIMED_OUT)

    def leave(self) -> None:
        """Stop waiting for the replica."""
        if self._number is not None:
            assert self._broker.replicas is not None
            self._broker.replicas.forget(self._partition, self._number)
            self._number = None

    def _encoded(self, result: LogAppended | Refused) -> Reply:
        raise NotImplementedError


class SingleWaiting(_ReplicaCall):
    """A fast-path request for one partition, which is never fully decoded."""

    __slots__ = ("_correlation_id", "_topic", "_version")

    def __init__(
        self,
        broker: BrokerState,
        token: int,
        version: int,
        correlation_id: int,
        topic: bytes,
        partition: Partition,
    ) -> None:
        super().__init__(broker, token, partition)
        self._version = version
        self._correlation_id = correlation_id
        self._topic = topic

    def _encoded(self, result: LogAppended | Refused) -> Reply:
        partition = self._partition
        if isinstance(result, LogAppended):
            frame = single_produce_frame(
                self._version,
                self._correlation_id,
                self._topic,
                partition.index,
                result.base_offset,
                partition.log.start_offset,
            )
            return Reply([frame], len(frame))
        return refused_single(self._version, self._correlation_id, self._topic, partition, result)


class RunWaiting(_ReplicaCall):
    """Consecutive fast-path requests that were passed to a replica as one."""

    __slots__ = ("_count", "_shape", "_submitted", "is_content_refused")

    def __init__(
        self,
        broker: BrokerState,
        token: int,
        shape: ProduceShape,
        partition: Partition,
        asked: list[tuple[int, int]],
        count: int,
    ) -> None:
        """`asked` has each request's correlation id and first index among the `count` records."""
        super().__init__(broker, token, partition)
        self._shape = shape
        self._submitted = asked
        self._count = count
        self.is_content_refused = False
        """Whether a batch was invalid, in which case none was stored."""

    def _encoded(self, result: LogAppended | Refused) -> Reply:
        shape = self._shape
        if isinstance(result, LogAppended):
            base = result.base_offset
            assert result.last_offset - base + 1 == self._count, "offsets of a request are a run"
            stored = [(correlation, base + delta) for correlation, delta in self._submitted]
            frames = shape.answers(stored, self._partition.log.start_offset)
            return Reply([frames], len(frames))
        self.is_content_refused = result.error in _CONTENT_ERRORS
        parts: list[Part] = []
        delay_ns = 0
        for correlation, _ in self._submitted:
            one = refused_single(shape.version, correlation, shape.topic, self._partition, result)
            parts += one.parts
            delay_ns = one.delay_ns
        return Reply(parts, sum(map(len, parts)), delay_ns=delay_ns)


def refused_single(
    version: int, correlation_id: int, topic: bytes, partition: Partition, refused: Refused
) -> Reply:
    """Build the error reply to a fast-path request. `topic` is the name or id that it used."""
    by_id = version >= BY_ID_FROM
    name, topic_id = ("", topic) if by_id else (partition.topic, b"")
    answer = TopicProduceResponse(name, topic_id, [refusal(partition.index, refused)])
    return framed(
        API_BY_KEY[ApiKey.PRODUCE],
        version,
        correlation_id,
        ProduceResponse([answer]),
        delay_ns=RETRY_DELAY_NS if refused.error in RETRIED_AT_ONCE else 0,
    )


def produced(
    partition: Partition, result: LogAppended | Refused, asked_at: Instant | None = None
) -> PartitionProduceResponse:
    """A partition's part of a response."""
    if isinstance(result, Refused):
        return refusal(partition.index, result)
    log, offset, append_ms = partition.log, result.base_offset, -1
    if log.config.log_append_time and asked_at is not None:
        append_ms = asked_at // NS_PER_MS + log.config.clock_offset_ms
        if offset >= log.start_offset and not log.is_closed:
            with suppress(
                StorageError, StopIteration
            ):  # a retry gets the time of its first attempt
                append_ms = next(log.batches(offset, offset + 1)).max_timestamp
    return PartitionProduceResponse(
        partition.index, ErrorCode.NONE, offset, append_ms, log.start_offset
    )


def refusal(index: int, refused: Refused) -> PartitionProduceResponse:
    """Build a partition's part of a response for a refused append."""
    errors = tuple(BatchIndexAndErrorMessage(*each) for each in refused.record_errors)
    return PartitionProduceResponse(
        index, refused.error, -1, record_errors=errors, error_message=refused.message
    )
