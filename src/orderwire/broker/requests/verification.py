"""Holds a transactional write until the coordinator confirms that a marker will follow it."""

from collections.abc import Callable, Iterator, Sequence

from msgspec.structs import replace

from orderwire.base import Instant
from orderwire.broker.log import Refused
from orderwire.broker.log.admission import NO_TRANSACTIONS
from orderwire.broker.log.transactions import UNVERIFIED
from orderwire.broker.partitions import Partition
from orderwire.broker.replication.settings import Mode
from orderwire.broker.replies import Outcome, Reply, Request
from orderwire.broker.requests.permission import may_topic
from orderwire.broker.state import BrokerState
from orderwire.broker.transactions.model import Producer, TopicPartition
from orderwire.broker.wire.batch import HEADER_BYTES, TRANSACTIONAL, BatchHeader, read_header
from orderwire.broker.wire.single_produce import BY_ID_FROM
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.produce import TopicProduceData
from orderwire.kafka.operations import Operation
from orderwire.kafka.parts import Buffer

_ADDS_FROM: dict[int, int] = {ApiKey.PRODUCE: 12, ApiKey.TXN_OFFSET_COMMIT: 5}
"""First versions of `transaction.version` 2, in which a write adds its own partition."""
_NOT_FIRST = Refused(
    ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER, "a transaction's first batch must have sequence 0"
)


def after_verification(
    broker: BrokerState,
    request: Request,
    transactional_id: str,
    producer_id: int,
    producer_epoch: int,
    partitions: Sequence[TopicPartition],
    then: Callable[[Refused | None, Instant], Reply | Outcome],
    now: Instant,
) -> Outcome:
    """Park a request, and let `then` serve it with the result of `TransactionService.verify`."""
    broker.parked.expect(request)

    def verified(refused: Refused | None, later: Instant) -> None:
        broker.parked.resume(request.token, lambda: then(refused, later))

    producer = producer_id, producer_epoch
    adds = _adds(request)
    broker.transactions.verify(transactional_id, producer, partitions, verified, now, adds=adds)
    return Outcome.PARKED


def _adds(request: Request) -> bool:
    return request.version >= _ADDS_FROM[request.api.key]


def verifies_produce(
    broker: BrokerState,
    request: Request,
    produce: Callable[[Request, Instant], Reply | Outcome],
    now: Instant,
) -> bool:
    """Park a Produce request that opens a transaction in a partition; False if it opens none."""
    opening = [
        (partition, _producer(header))
        for partition, header in transactional_batches(broker, request, now)
        if not partition.log.producers.transactions.is_open(*_producer(header))
        and (partition.replica is None or partition.replica.takes_produce)
        and not partition.of.is_internal
        and may_topic(broker, request, Operation.WRITE, partition.topic)
    ]
    if not opening:
        return False
    producer = opening[0][1]
    checked = dict.fromkeys(partition for partition, _ in opening)
    body = replace(request.body, topic_data=[*map(detached, request.body.topic_data)])
    request = replace(request, body=body)

    def then(refused: Refused | None, later: Instant) -> Reply | Outcome:
        # Producers retry these errors in order, and the broker holds later batches back.
        error = ErrorCode.NOT_ENOUGH_REPLICAS if broker.replicas else ErrorCode.KAFKA_STORAGE_ERROR
        retry = Refused(error, "the transaction could not be verified with its coordinator")
        if refused is not None and refused.error is ErrorCode.COORDINATOR_LOAD_IN_PROGRESS:
            refused = retry
        indexes = []
        for partition, header in transactional_batches(broker, request, later):
            known = partition.log.producers
            indexes.append(index := known.transactions)
            if partition not in checked:
                index.verdict = retry
            elif _adds(request) and header.base_sequence > 0 and header.producer_id not in known:
                index.verdict = refused or _NOT_FIRST  # the log would accept any sequence
            else:
                index.verdict = refused or producer
        try:
            return produce(request, later)
        finally:
            for index in indexes:
                index.verdict = UNVERIFIED

    targets = [(each.topic, each.index) for each in checked]
    after_verification(broker, request, body.transactional_id, *producer, targets, then, now)
    return True


def _producer(header: BatchHeader) -> Producer:
    return header.producer_id, header.producer_epoch


def is_transactional(records: Buffer) -> bool:
    """Whether the first batch belongs to a transaction."""
    return len(records) >= HEADER_BYTES and bool(read_header(records).attributes & TRANSACTIONAL)


def transactional_batches(
    broker: BrokerState, request: Request, now: Instant
) -> Iterator[tuple[Partition, BatchHeader]]:
    """Yield the transactional batches for local partitions that support transactions."""
    for topic in request.body.topic_data:
        name = topic.name
        if request.version >= BY_ID_FROM and (known := broker.topics.by_id(bytes(topic.topic_id))):
            name = known.name
        for data in topic.partition_data:
            partition = broker.partition(name, data.index)
            if partition is None or not is_transactional(data.records or b""):
                continue
            header = read_header(data.records)
            if partition.mode in (None, Mode.ACTIVE_STANDBY):
                yield partition, header
            else:  # the log refuses it, but some clients do not show the reason
                broker.warnings.add("transaction", f"topic {name}: {NO_TRANSACTIONS.message}", now)


def detached(topic: TopicProduceData) -> TopicProduceData:
    """Detach a topic's data from the connection's receive buffer."""
    partitions = [
        replace(data, records=memoryview(bytearray(data.records or b"")))
        for data in topic.partition_data
    ]
    return replace(topic, topic_id=bytes(topic.topic_id), partition_data=partitions)
