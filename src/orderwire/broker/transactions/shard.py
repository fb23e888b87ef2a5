"""One partition of `__transaction_state`: persists a coordinator and completes its decisions."""

from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial

from orderwire.base import NS_PER_MS, NS_PER_S, Instant
from orderwire.broker.internal_topics import StateShard
from orderwire.broker.log import Refused
from orderwire.broker.metadata.cluster import GROUPS_TOPIC, Told
from orderwire.broker.partitions import Partition
from orderwire.broker.transactions.calls import Calls
from orderwire.broker.transactions.coordinator import TransactionCoordinator
from orderwire.broker.transactions.markers import MarkerRequest, MarkerWriter, TransactionHost
from orderwire.broker.transactions.model import (
    PREPARED,
    TopicPartition,
    Transaction,
    TransactionCounters,
    TxnState,
    decode_record,
    encode_record,
)
from orderwire.broker.transactions.outcome import LastKnown
from orderwire.broker.wire.marker import Marker
from orderwire.broker.wire.records import KafkaRecord
from orderwire.kafka.error_codes import ErrorCode

_RETRY_MIN_NS = 20 * NS_PER_MS
_RETRY_MAX_NS = NS_PER_S
_SUPERSEDED = (ErrorCode.INVALID_PRODUCER_EPOCH, ErrorCode.TRANSACTION_COORDINATOR_FENCED)
"""The partition has a later marker of this producer, so it needs none from this coordinator."""


def _describe(key: str, transaction: Transaction) -> str:
    partitions = ", ".join(f"{topic}-{index}" for topic, index in transaction.partitions)
    return f"{key!r} (producer {transaction.producer[0]}) in {partitions}"


def _only_offsets(partitions: Iterable[TopicPartition]) -> bool:
    return all(topic == GROUPS_TOPIC for topic, _ in partitions)


class TransactionShard(StateShard):
    """Call `persist` after every change to `coordinator`."""

    _copies_changes = True

    def __init__(
        self,
        broker: TransactionHost,
        partition: Partition,
        calls: Calls,
        markers: MarkerWriter,
        counters: TransactionCounters,
        on_loss: Callable[[Instant], None] = lambda now: None,
    ) -> None:
        super().__init__(broker, partition)
        self.coordinator = TransactionCoordinator(
            broker.settings.transactions, counters, broker.retention_clock
        )
        self._epoch = partition.leader_epoch
        self._calls = calls
        self._markers = markers
        self._counters = counters
        self._on_loss = on_loss
        self._unmarked: dict[str, set[TopicPartition]] = {}
        self._distrusted: dict[int, LastKnown] = {}
        """By producer id: the last records of the ids that the replay has retired."""
        self._behind: set[str] = set()
        """Prepared ids whose producer may have reached a later epoch than is known here."""
        self._lost_since: Counter[str] = Counter()
        """During the replay: how many records, at most, were lost after each id's last one."""
        self._copies = 1
        """Of each record at this point of the replay. Release 0.4.0 wrote one."""
        self._completion: dict[str, Told] = {}

    def persist(self, now: Instant) -> None:
        """Write the coordinator's changes, and send markers once their decision is durable."""
        changes = self.coordinator.take_changes()
        if changes:
            self.write([encode_record(*change) for change in changes], now)
        for key, changed in changes:
            if changed is not None and changed.state in PREPARED:
                self.when_durable(partial(self._send_markers, key, changed), None, now)

    def when_complete(self, key: str, done: Told) -> None:
        """Report when an id's markers are written. A later call for the id replaces this one."""
        known = self.coordinator.get(key)
        if known is not None and known.state in PREPARED:
            self._completion[key] = done
        else:
            done(0)

    def _send_markers(self, key: str, prepared: Transaction, now: Instant) -> None:
        commit = prepared.state is TxnState.PREPARE_COMMIT
        marker = MarkerRequest(
            *prepared.producer, commit, self._epoch, decided_ms=prepared.updated_ms
        )
        self._unmarked[key] = set(prepared.partitions)

        def send(_: int | Refused, then: Instant) -> None:
            targets = prepared.partitions
            if commit and not _only_offsets(targets):
                # The offsets topic keeps no marker, so it could not prove a lost decision.
                targets = tuple(each for each in targets if each[0] != GROUPS_TOPIC)
            for target in targets:
                self._send(key, marker, target, _RETRY_MIN_NS, then)

        self._calls.expect(send, now)(0)

    def _send(
        self, key: str, marker: Marker, target: TopicPartition, backoff_ns: int, now: Instant
    ) -> None:
        def retry(_: int | Refused, then: Instant) -> None:
            self._send(key, marker, target, min(2 * backoff_ns, _RETRY_MAX_NS), then)

        def on_response(result: int | Refused, then: Instant) -> None:
            if isinstance(result, Refused) and result.error is ErrorCode.INVALID_PRODUCER_EPOCH:
                self._behind.add(key)
            if not isinstance(result, Refused) or result.error in _SUPERSEDED:
                self._marked(key, marker, target, then)
                return
            self._counters.marker_retries += 1
            if backoff_ns == _RETRY_MAX_NS:
                message = f"transaction {key!r} waits for {target[0]}-{target[1]}: {result.message}"
                self._broker.warnings.add("transaction marker", message, then)
            self._calls.expect(retry, then, backoff_ns)

        if self.failed:
            return
        done = self._calls.expect(on_response, now)
        if self._broker.replicas is None or self._broker.replicas.is_confirmed(self.partition):
            self._markers.send(marker, *target, done, now)
        else:
            done(Refused(ErrorCode.NOT_COORDINATOR, "the ZooKeeper session is in doubt"))

    def _marked(self, key: str, marker: Marker, target: TopicPartition, now: Instant) -> None:
        unmarked = self._unmarked[key]
        unmarked.discard(target)
        if marker.commit and target[0] != GROUPS_TOPIC and _only_offsets(unmarked):
            for each in sorted(unmarked):
                self._send(key, marker, each, _RETRY_MIN_NS, now)
        if unmarked or self.failed:
            return
        del self._unmarked[key]
        self.coordinator.complete(key, now, is_behind=key in self._behind)
        self._behind.discard(key)
        self.persist(now)
        if (done := self._completion.pop(key, None)) is not None:
            done(0)

    def replay(self, record: KafkaRecord, now: Instant) -> None:
        """Apply one record of the log."""
        key, transaction = decode_record(record)
        self.coordinator.replay(key, transaction)
        self._lost_since.pop(key, None)
        if record.headers:
            self._copies = 2

    def replay_loss(self, offsets: range, now: Instant) -> None:
        """Distrust every id until a later record replaces its state."""
        for key, _ in self.coordinator:
            self._lost_since[key] += len(offsets) // self._copies
        self.accept_loss(offsets)

    def start(self, now: Instant) -> None:
        """Complete the transactions that a predecessor decided."""
        self.coordinator.start(now)
        for key, known in self.coordinator.active.items():
            if known.state in PREPARED and key not in self._lost_since:
                self.when_durable(partial(self._send_markers, key, known), None, now)
        if self._lost_since:
            self._retire_distrusted(now)
        if self.partition.log.holes.all:
            self._on_loss(now)

    def last_known(self, producer_id: int) -> LastKnown | None:
        """Return the last record of a producer id that is not lost, if it is of this shard."""
        records = (each for _, each in self.coordinator if each.producer[0] == producer_id)
        return self._distrusted.get(producer_id) or next(map(LastKnown, records), None)

    @property
    def has_lost_records(self) -> bool:
        """Whether an open transaction may be unknown here."""
        return bool(self._distrusted or self.partition.log.holes.all)

    def _retire_distrusted(self, now: Instant) -> None:
        """Fence producers that could otherwise commit without the partitions of a lost record."""
        active, undecided = self.coordinator.active, []
        for key, lost in sorted(self._lost_since.items()):
            known = self.coordinator.get(key)
            assert known is not None
            self._distrusted[known.producer[0]] = LastKnown(known, lost)
            # Two records can hold a commit's completion and the start of the next transaction,
            # which a repeated marker would commit.
            self.coordinator.retire(key, now, abort=lost > 1)
            if key in active:
                self._behind.add(key)
            elif known.partitions:
                undecided.append(_describe(key, known))
        name = f"{self.partition.topic}-{self.partition.index}"
        message = (
            f"{name} may have lost the latest state of {len(self._lost_since)} transactional ids."
            " Their producers are fenced and must restart"
        )
        if undecided:
            message += (
                ". The markers in their partitions decide these transactions, which may have been"
                f" committed: {'; '.join(undecided)}"
            )
        kind = f"lost transactions in {name} before offset {self.partition.log.end_offset}"
        self._broker.warnings.add(kind, message, now)
        self._lost_since.clear()
        self.persist(now)

    def ids(self) -> Iterable[str]:
        """Return the transactional ids."""
        return [key for key, _ in self.coordinator]

    def records_of(self, key: str) -> Iterable[KafkaRecord]:
        """Return an id's current record."""
        known = self.coordinator.get(key)
        return () if known is None else (encode_record(key, known),)

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        return self.coordinator.next_deadline()

    def wake(self, now: Instant) -> None:
        """Abort and expire what is due."""
        self.coordinator.wake(now)
        self.persist(now)
