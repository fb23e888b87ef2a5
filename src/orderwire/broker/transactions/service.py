"""One broker's part in transactions: its coordinators, and its requests to other brokers."""

from collections.abc import Callable, Mapping, Sequence
from typing import TypeAlias

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S, Instant
from orderwire.base.parsing import UNREADABLE
from orderwire.broker.internal_topics import StateShards
from orderwire.broker.log import Refused
from orderwire.broker.log.transactions import UNVERIFIED, TransactionalProducer
from orderwire.broker.metadata.cluster import GROUPS_TOPIC, Question, Told
from orderwire.broker.partitions import Partition
from orderwire.broker.replication.replica import NOT_LEADER
from orderwire.broker.transactions.calls import Calls
from orderwire.broker.transactions.markers import (
    MarkerRequest,
    MarkerWriter,
    TransactionHost,
)
from orderwire.broker.transactions.model import (
    TRANSACTIONS_TOPIC,
    Producer,
    TopicPartition,
    TransactionCounters,
)
from orderwire.broker.transactions.orphans import (
    EvidenceRequest,
    Inquiry,
    Knowledge,
    LossNotice,
    OrphanWatch,
)
from orderwire.broker.transactions.routing import Forwarded, TransactionRouter
from orderwire.broker.transactions.shard import TransactionShard
from orderwire.kafka.error_codes import ErrorCode

_ORPHANS_RETRY_NS = NS_PER_S
_RETRY = Refused(
    ErrorCode.COORDINATOR_LOAD_IN_PROGRESS, "the transaction coordinator is unavailable; retry"
)
_REFUSALS = {
    ErrorCode.PRODUCER_FENCED: Refused(
        ErrorCode.INVALID_PRODUCER_EPOCH,
        "the transaction timed out, or a newer producer uses this transactional id",
    ),
    ErrorCode.INVALID_PRODUCER_ID_MAPPING: Refused(
        ErrorCode.INVALID_PRODUCER_ID_MAPPING,
        "the transactional id has expired or belongs to another producer id",
    ),
    ErrorCode.INVALID_TXN_STATE: UNVERIFIED,
}


class _Verification(msgspec.Struct, frozen=True, array_like=True):
    transactional_id: str
    producer: Producer
    partitions: Sequence[TopicPartition]
    adds: bool = False
    """Whether to add the partitions, instead of only verifying them."""


_Tagged: TypeAlias = Forwarded | Inquiry | EvidenceRequest | LossNotice
_Request: TypeAlias = _Verification | MarkerRequest | _Tagged


def _decode_request(question: Question, detail: bytes) -> _Request:
    """Verifications and markers are arrays, and the other details are tagged maps."""
    content = msgspec.msgpack.decode(detail)
    if isinstance(content, dict):
        tagged: _Tagged = msgspec.convert(content, _Tagged)
        return tagged
    if question is Question.VERIFY:
        return msgspec.convert(content, _Verification)
    return msgspec.convert(content, MarkerRequest)


class TransactionService(StateShards[TransactionShard]):
    """The transaction coordinators on one broker."""

    def __init__(self, broker: TransactionHost) -> None:
        self.calls = Calls()
        self._router = TransactionRouter(broker, self.calls)
        self.markers = MarkerWriter(broker, self._router)
        self._orphans = OrphanWatch(broker, self, self._router)
        self.counters = TransactionCounters()
        self._host = broker
        self._orphans_at: Instant | None = None
        """When a standalone broker repeats `abort_orphans`, which was too early or has failed."""

        def make(partition: Partition) -> TransactionShard:
            return TransactionShard(
                broker,
                partition,
                self.calls,
                self.markers,
                self.counters,
                self._orphans.announce_loss,
            )

        super().__init__(broker, TRANSACTIONS_TOPIC, make)

    @property
    def open_count(self) -> int:
        """The ongoing and prepared transactions that this broker coordinates."""
        return sum(len(shard.coordinator.active) for shard in self)

    def verify(
        self,
        transactional_id: str,
        producer: Producer,
        partitions: Sequence[TopicPartition],
        then: Callable[[Refused | None, Instant], None],
        now: Instant,
        *,
        adds: bool = False,
    ) -> None:
        """Check with the coordinator that markers will follow a write to these local partitions.

        With `adds`, the coordinator adds them to the transaction, or begins one. The result holds
        only while `then` runs. A refusal that may be retried has the error
        COORDINATOR_LOAD_IN_PROGRESS.
        """
        write = self.markers.watch(producer[0], partitions)
        leadership = self._leadership(partitions)

        def on_response(result: int | Refused, later: Instant) -> None:
            self.markers.unwatch(producer[0], write)
            if isinstance(result, Refused):
                then(_REFUSALS.get(result.error, _RETRY), later)
            elif write.overtaken or leadership != self._leadership(partitions):
                then(_RETRY, later)
            else:
                then(None, later)

        done = self.calls.expect(on_response, now)
        asked = _Verification(transactional_id, producer, partitions, adds)
        replicas, topic = self._host.replicas, self._host.topics.get(self.topic)
        index = self.index_of(transactional_id)
        if replicas is None and topic is None:
            done(Refused(ErrorCode.INVALID_PRODUCER_ID_MAPPING, ""))
        elif replicas is None or topic is None or index is None:
            self._verify_here(asked, done, now)
        else:
            self._query_coordinator(index, asked, done, now)

    def inquire(self, inquiry: Inquiry, done: Told, now: Instant) -> None:
        """Report a coordinator's `Knowledge` of a producer."""
        self._query_coordinator(inquiry.index, inquiry, done, now)

    def _query_coordinator(
        self, index: int, asked: _Verification | Inquiry, done: Told, now: Instant
    ) -> None:
        replicas, topic = self._host.replicas, self._host.topics.get(self.topic)
        assert replicas is not None
        assert topic is not None
        view = replicas.cluster.view(topic, index)
        if view is None or view.original is None:
            done(_RETRY)
        elif view.original != replicas.me:
            detail = msgspec.msgpack.encode(asked)
            self._router.ask(view.original, Question.VERIFY, topic, index, 0, done, detail, now)
        elif isinstance(asked, Inquiry):
            done(self._knowledge(asked))
        else:
            self._verify_here(asked, done, now)

    def _knowledge(self, inquiry: Inquiry) -> int | Refused:
        shard = self.at(inquiry.index)
        if isinstance(shard, ErrorCode):
            return _RETRY
        if any(it.producer[0] == inquiry.producer_id for it in shard.coordinator.active.values()):
            return Knowledge.ACTIVE
        return Knowledge.POSSIBLY_LOST if shard.has_lost_records else Knowledge.NONE

    def _leadership(self, partitions: Sequence[TopicPartition]) -> list[object]:
        """Return a value that changes if another leader may have written to these partitions."""
        found = (self._host.partition(*each) for each in partitions)
        return [each and (each, each.leader_epoch) for each in found]

    def _verify_here(self, asked: _Verification, done: Told, now: Instant) -> None:
        shard = self.of(asked.transactional_id)
        if isinstance(shard, ErrorCode):
            done(_RETRY)
            return
        write = asked.transactional_id, asked.producer, asked.partitions
        if asked.adds:
            error = shard.coordinator.add_partitions(*write, now)
            shard.persist(now)
        else:
            error = shard.coordinator.verify(*write)
        result = Refused(error, "") if error else 0
        shard.when_durable(lambda _: done(result), lambda: done(_RETRY), now)

    def answer(
        self,
        question: Question,
        partition: Partition | None,
        leader_epoch: int,
        detail: bytes,
        done: Callable[[int | bytes | Refused], None],
        now: Instant,
    ) -> None:
        """Serve another broker's VERIFY or WRITE_MARKER."""
        replicas = self._host.replicas
        assert replicas is not None
        try:
            asked = _decode_request(question, detail)
            if isinstance(asked, Forwarded) and asked.to == replicas.me:
                asked = _decode_request(question, asked.detail)
        except UNREADABLE as error:
            done(Refused(ErrorCode.INVALID_REQUEST, f"cannot decode {question.name}: {error}"))
            return
        if isinstance(asked, Forwarded):
            self._router.forward(asked, question, leader_epoch, done)
        elif isinstance(asked, Inquiry):
            done(self._knowledge(asked))
        elif isinstance(asked, EvidenceRequest):
            done(msgspec.msgpack.encode(self._orphans.evidence(asked.producer_id)))
        elif isinstance(asked, LossNotice):
            self._orphans.hurry(now)
            done(0)
        elif isinstance(asked, _Verification):
            self._verify_here(asked, done, now)
        elif partition is not None and partition.leader_epoch == leader_epoch:
            self.markers.receive(asked, partition, done, now)
        else:  # a delayed marker must not end a later transaction
            done(NOT_LEADER)

    def producers(self, partition: Partition) -> Mapping[int, TransactionalProducer]:
        """Return the transactional producers of a local partition, by producer id."""
        if partition.topic != GROUPS_TOPIC:
            return partition.log.producers.transactions.producers
        shard = self._host.shards.at(partition.index)
        start = partition.log.start_offset  # pending offsets have no position in the log
        return {
            each.producer_id: TransactionalProducer(
                each.epoch, each.since // NS_PER_MS, start, each.coordinator_epoch
            )
            for each in (() if isinstance(shard, ErrorCode) else shard.open_transactions())
        }

    def abort_orphans(self, now: Instant, only: Partition | None = None) -> None:
        """At a standalone start, end the open transactions that the coordinator has no record of.

        A power failure with `flush=none` can lose a marker, or the record of a transaction's start.
        They are then aborted. After corruption, the markers of all partitions decide.
        """
        broker = self._host
        if broker.replicas is not None:
            return
        if self._orphans_at is not None:
            only = None
        retry_at = Instant(now + _ORPHANS_RETRY_NS)
        self._orphans_at = retry_at if self.is_replaying or broker.shards.is_replaying else None
        shards = list(self)
        if self._orphans_at is not None or (not shards and broker.topics.get(self.topic)):
            return

        def written(result: int | Refused) -> None:
            if isinstance(result, Refused):
                self._orphans_at = retry_at

        is_lost = any(shard.has_lost_records for shard in shards)
        epochs = {
            (known.producer[0], target): known.producer[1]
            for shard in shards
            for known in shard.coordinator.active.values()
            for target in known.partitions
        }
        for partition in broker.all_partitions() if only is None else [only]:
            target = partition.topic, partition.index
            for producer_id, known in list(self.producers(partition).items()):
                if known.first_offset < 0 or epochs.get((producer_id, target), -1) >= known.epoch:
                    continue
                evidence = self._orphans.evidence(producer_id)
                if not (is_lost or evidence.doubts):
                    self._orphans.end(partition, producer_id, written, now)
                elif self._is_any_log_opening():
                    self._orphans_at = retry_at
                else:
                    self._orphans.settle(partition, producer_id, [evidence], written, now)
        if only is None and self._orphans_at is None:
            self._orphans.forget_ended()

    def _is_any_log_opening(self) -> bool:
        places = (
            (topic, index) for topic in self._host.topics for index in range(topic.partitions)
        )
        return any(self._host.opening.is_opening(*each) for each in places)

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        if self.markers.has_synced:
            return Instant(1)
        soonest = super().next_deadline()
        for due in (self.calls.next_deadline(), self._orphans.next_deadline(), self._orphans_at):
            if due is not None and (soonest is None or due < soonest):
                soonest = due
        return soonest

    def wake(self, now: Instant) -> None:
        """Act on every deadline at or before `now`."""
        super().wake(now)
        if self._orphans_at is not None:
            self.abort_orphans(now)
        self._orphans.wake(now)
        self.markers.report_synced()
        self.calls.wake(now)
