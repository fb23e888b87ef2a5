"""Producers and consumers of one partition that behave as real clients do."""

from collections import deque

import msgspec

from orderwire.broker.log import LogAppended, Refused
from orderwire.broker.replication.view import BrokerId
from orderwire.broker.wire.batch import NO_PRODUCER
from orderwire.broker.wire.records import KafkaRecord, build_batch
from orderwire.kafka.error_codes import ErrorCode
from orderwire_lab.sim.replication.disk import message_bytes

RETRIABLE: frozenset[int] = frozenset(
    {
        ErrorCode.LEADER_NOT_AVAILABLE,
        ErrorCode.NOT_LEADER_OR_FOLLOWER,
        ErrorCode.REQUEST_TIMED_OUT,
        ErrorCode.NOT_ENOUGH_REPLICAS,
        20,  # NOT_ENOUGH_REPLICAS_AFTER_APPEND
        ErrorCode.KAFKA_STORAGE_ERROR,
        ErrorCode.FENCED_LEADER_EPOCH,
        ErrorCode.UNKNOWN_LEADER_EPOCH,
    }
)
"""Errors after which a client retries with the same sequence number."""


class ProducerSettings(msgspec.Struct, frozen=True, kw_only=True):
    """How one producer behaves."""

    acks: int = -1
    idempotent: bool = True
    batches: tuple[int, ...] = (1, 1)
    """How many messages each request carries."""
    in_flight_max: int = 1
    any_replica: bool = False
    """Whether it sends to any ISR member instead of only the leader."""
    home: int = 0
    """With `any_replica`, the index in the ISR of the member that it tries first."""
    retries: bool = True
    value_bytes: int = 0
    """The minimum size of each message."""


class WorldSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The replicas and clients of a simulated partition."""

    replicas: int = 3
    preferred: BrokerId | None = None
    """The preferred leader."""
    producers: tuple[ProducerSettings, ...] = (ProducerSettings(),)
    consumers: int = 1
    coarse: bool = False
    """Whether to merge steps, which shrinks an exhaustive search.

    Both ends of a link then detect its failure at once, and a watch delivers the new view directly.
    """
    acks_one_durable: bool = False
    """Whether records acknowledged with acks=1 must survive power failures."""
    sync_at_once: bool = False
    """Whether a disk sync completes in the step that begins it."""


class SimRequest(msgspec.Struct, gc=False):
    """One produce request in flight."""

    number: int
    """The batch's index among the producer's batches."""
    token: int
    broker: BrokerId
    connection: int
    messages: tuple[str, ...]


class Producer:
    """Sends its batches in order, and retries failed ones in order."""

    def __init__(self, number: int, settings: ProducerSettings) -> None:
        self.number = number
        self.settings = settings
        self.attempts = [0] * len(settings.batches)
        self.done: dict[int, LogAppended | Refused] = {}
        """Batch → its final result."""
        self.next = 0
        """The next batch to send."""
        self.flight: deque[SimRequest] = deque()
        self.answers: dict[int, LogAppended | Refused] = {}
        """Responses by token, which are consumed in request order."""
        self.broker: BrokerId | None = None
        """The broker that it is connected to."""
        self.connection = 0
        self.recovering = False
        """Set by a failure: nothing more is sent until all requests in flight have completed."""
        self.turns = 0
        """How often it has looked for another replica."""

    @property
    def finished(self) -> bool:
        """Whether it has nothing left to do."""
        return len(self.done) == len(self.settings.batches)

    @property
    def ready(self) -> bool:
        """Whether it may send a batch now."""
        # A broker accepts any first sequence number from an unknown producer. The first batch is
        # therefore sent alone; if it were rejected, the second could overtake it.
        most = self.settings.in_flight_max if self.done else 1
        return (
            self.next < len(self.settings.batches)
            and len(self.flight) < most
            and not (self.recovering and self.flight)
        )

    @property
    def session(self) -> str:
        """The scope of the order guarantee: the producer if idempotent, else its connection."""
        if self.settings.idempotent:
            return f"p{self.number}"
        return f"p{self.number}/{self.connection}"

    def names(self, number: int) -> tuple[str, ...]:
        """Return a batch's message names. Without idempotence, each attempt has new names."""
        attempt = "" if self.settings.idempotent else f".{self.attempts[number]}"
        return tuple(
            f"p{self.number}-{number}-{index}{attempt}"
            for index in range(self.settings.batches[number])
        )

    def encoded(self, number: int, names: tuple[str, ...]) -> bytearray:
        """Return the batch in wire format."""
        least = self.settings.value_bytes
        records = [KafkaRecord(value=message_bytes(name).ljust(least, b".")) for name in names]
        if not self.settings.idempotent:
            return build_batch(records, producer_id=NO_PRODUCER)
        first = sum(self.settings.batches[:number])
        return build_batch(
            records, producer_id=1000 + self.number, producer_epoch=0, base_sequence=first
        )

    def take_next(self, broker: BrokerId, token: int) -> SimRequest:
        """Return the next request for `broker`, and mark it as in flight."""
        self.recovering = False
        number = self.next
        names = self.names(number)
        request = SimRequest(number, token, broker, self.connection, names)
        self.attempts[number] += 1
        self.flight.append(request)
        self.next = number + 1
        while self.next in self.done:
            self.next += 1
        return request

    def hear(self) -> tuple[SimRequest, LogAppended | Refused] | None:
        """Process and return the oldest request and its response, if that has arrived."""
        if not self.flight or self.flight[0].token not in self.answers:
            return None
        request = self.flight.popleft()
        result = self.answers.pop(request.token)
        again = isinstance(result, Refused) and result.error in RETRIABLE
        if again:
            self._retry(request)
            if isinstance(result, Refused) and result.error != ErrorCode.NOT_ENOUGH_REPLICAS:
                self.broker = None
                self.turns += 1
        else:
            self.done[request.number] = result
            if self.recovering:
                while self.next in self.done:
                    self.next += 1
        return request, result

    def lose_connection(self) -> list[int]:
        """Abandon the requests in flight, whose outcome is unknown, and return their tokens."""
        lost = [request.token for request in self.flight]
        for request in self.flight:
            self._retry(request)
        self.flight.clear()
        self.answers.clear()
        self.broker = None
        self.turns += 1
        return lost

    def _retry(self, request: SimRequest) -> None:
        if not self.settings.retries:
            self.done[request.number] = Refused(ErrorCode.REQUEST_TIMED_OUT, "retries are disabled")
            return
        self.recovering = True
        self.next = min(self.next, request.number)


class Consumer:
    """A consumer's position, from which it may fetch at any replica."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.position = 0
        self.at = -1
        """The broker that it last fetched from."""
