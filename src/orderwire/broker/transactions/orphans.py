"""Ends the open transactions whose record the coordinator has lost.

Nothing else would end them, and read_committed consumers would take their start for the log's end.
A partition does not know the transactional id, so its leader asks every coordinator whether the
transaction is active. If not, it collects every broker's `ProducerEvidence`, and writes the marker
that `was_committed` derives from it. Without a result, the transaction stays open and in doubt.

The search needs a leader for every active-standby partition. Until then the transaction stays
open.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import IntEnum
from functools import partial
from typing import Protocol

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S, Instant
from orderwire.base.parsing import UNREADABLE
from orderwire.broker.log import StorageError
from orderwire.broker.log.transactions import TransactionalProducer
from orderwire.broker.metadata.cluster import GROUPS_TOPIC, Question, Told
from orderwire.broker.partitions import Partition
from orderwire.broker.replica_manager.replicas import mode_of
from orderwire.broker.replication.settings import Mode
from orderwire.broker.transactions.calls import Calls
from orderwire.broker.transactions.doubts import Doubt, read_doubts, write_doubts
from orderwire.broker.transactions.markers import MarkerRequest, MarkerWriter, TransactionHost
from orderwire.broker.transactions.model import TRANSACTIONS_TOPIC
from orderwire.broker.transactions.outcome import (
    LastKnown,
    ProducerStatus,
    latest_marker_ms,
    was_committed,
)
from orderwire.broker.transactions.routing import TransactionRouter
from orderwire.broker.transactions.shard import TransactionShard

CHECK_NS = 10 * NS_PER_S
"""A transaction is examined if two checks at this interval find it open."""
_HURRIED_CHECKS = 40
"""After a coordinator has found a loss, this many checks follow within one interval."""
_EXAMINED_MAX = 32
"""Per check."""


class Inquiry(msgspec.Struct, frozen=True, tag="inquiry-1"):
    """Asks the coordinator in one partition of the internal topic about a producer."""

    index: int
    producer_id: int


class Knowledge(IntEnum):
    """The response to an `Inquiry`."""

    ACTIVE = 0
    NONE = 1
    POSSIBLY_LOST = 2


class EvidenceRequest(msgspec.Struct, frozen=True, tag="evidence-1"):
    """Asks a broker for its `ProducerEvidence`."""

    producer_id: int


class LossNotice(msgspec.Struct, frozen=True, tag="loss-1"):
    """Asks a broker to examine its open transactions soon."""


class ProducerEvidence(msgspec.Struct, frozen=True):
    """What one broker knows of a producer."""

    led: int
    """The number of active-standby partitions that it leads."""
    partitions: list[ProducerStatus]
    """Those among them that know the producer."""
    known: LastKnown | None
    doubts: list[Doubt]
    """Of all its replicas, so that the operator can decide on any broker."""


class _Service(Protocol):
    calls: Calls
    markers: MarkerWriter

    def __iter__(self) -> Iterator[TransactionShard]: ...

    def producers(self, partition: Partition) -> Mapping[int, TransactionalProducer]: ...

    def inquire(self, inquiry: Inquiry, done: Told, now: Instant) -> None: ...


class OrphanWatch:
    """Watches the partitions that one broker leads."""

    def __init__(
        self, broker: TransactionHost, service: _Service, router: TransactionRouter
    ) -> None:
        self._broker = broker
        self._service = service
        self._router = router
        self._due = Instant(1)
        self._hurried = 0
        """The number of checks that still follow at a short interval."""
        self._suspects: list[tuple[Partition, int, int]] = []
        """Partition, producer id and first offset, in the order in which they are examined."""
        self._doubts: dict[Partition, list[Doubt]] = {}
        """The files that have been read."""

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        if self._broker.replicas is None or self._broker.topics.get(TRANSACTIONS_TOPIC) is None:
            return None
        return self._due

    def wake(self, now: Instant) -> None:
        """In a cluster, examine some of the transactions that were open at the previous check."""
        replicas, topic = self._broker.replicas, self._broker.topics.get(TRANSACTIONS_TOPIC)
        if replicas is None or topic is None or now < self._due:
            return
        self._due = Instant(now + CHECK_NS // (_HURRIED_CHECKS if self._hurried else 1))
        self._hurried = max(self._hurried - 1, 0)
        self.forget_ended()
        found = {
            (partition, producer_id, known.first_offset): None
            for partition in self._broker.all_partitions()
            for producer_id, known in self._service.producers(partition).items()
            if known.first_offset >= 0 and replicas.is_original(partition)
        }
        old = [each for each in self._suspects if each in found]
        self._suspects = list(dict.fromkeys([*old[_EXAMINED_MAX:], *found]))
        for partition, producer_id, _ in old[:_EXAMINED_MAX]:
            self._examine(partition, producer_id, topic.partitions, now)

    def hurry(self, now: Instant) -> None:
        """Handle a `LossNotice`."""
        self._due, self._hurried = now, _HURRIED_CHECKS

    def announce_loss(self, now: Instant) -> None:
        """Send a `LossNotice` to every broker of a cluster."""
        if self._broker.replicas is not None:
            self.hurry(now)
            self._query_other_brokers(LossNotice(), lambda _, __: None, now)

    def _query_other_brokers(
        self,
        request: EvidenceRequest | LossNotice,
        then: Callable[[list[object], Instant], None],
        now: Instant,
    ) -> None:
        replicas, topic = self._broker.replicas, self._broker.topics.get(TRANSACTIONS_TOPIC)
        assert replicas is not None
        assert topic is not None
        others = sorted({each.broker_id for each in replicas.cluster.brokers()} - {replicas.me})
        detail = msgspec.msgpack.encode(request)
        for other, done in zip(others, self._gather(len(others), then, now), strict=True):
            self._router.ask(other, Question.VERIFY, topic, 0, 0, done, detail, now)

    def _gather(
        self, count: int, then: Callable[[list[object], Instant], None], now: Instant
    ) -> list[Told]:
        """Return the callbacks for `count` responses, which `then` receives together."""
        responses: list[object] = []

        def responded(result: object, later: Instant) -> None:
            responses.append(result)
            if len(responses) == count:
                then(responses, later)

        if not count:
            then(responses, now)
        return [self._service.calls.expect(responded, now) for _ in range(count)]

    def _examine(
        self, partition: Partition, producer_id: int, coordinators: int, now: Instant
    ) -> None:
        service, epoch = self._service, partition.leader_epoch
        write = service.markers.watch(producer_id, [(partition.topic, partition.index)])

        def inquired(responses: list[object], later: Instant) -> None:
            if {*responses} <= {Knowledge.NONE, Knowledge.POSSIBLY_LOST}:
                then = partial(collected, Knowledge.POSSIBLY_LOST in responses)
                self._query_other_brokers(EvidenceRequest(producer_id), then, later)
            else:
                service.markers.unwatch(producer_id, write)

        def collected(is_lost: bool, responses: list[object], later: Instant) -> None:
            service.markers.unwatch(producer_id, write)
            if write.overtaken or partition.given_up or partition.leader_epoch != epoch:
                return
            evidence = [self.evidence(producer_id), *_decoded(responses)]
            if not self._broker.has(partition) or not (
                is_lost or any(each.doubts for each in evidence)
            ):
                return
            if sum(each.led for each in evidence) >= self._partition_count():
                self.settle(partition, producer_id, evidence, lambda _: None, later)
            elif not self._hurried:
                message = (
                    f"the outcome of a transaction of {_place(partition, producer_id)} was lost. It"
                    " stays open until every partition has a leader"
                )
                self._broker.warnings.add("orphaned transaction waits", message, later)

        for index, done in enumerate(self._gather(coordinators, inquired, now)):
            service.inquire(Inquiry(index, producer_id), done, now)

    def _partition_count(self) -> int:
        topics = self._broker.topics
        return sum(it.partitions for it in topics if mode_of(topics, it) is Mode.ACTIVE_STANDBY)

    def evidence(self, producer_id: int) -> ProducerEvidence:
        """Return what this broker knows of a producer."""
        led, states, doubts = 0, [], []
        for partition in self._broker.all_partitions():
            doubts += [it for it in self._doubts_of(partition) if it.producer_id == producer_id]
            replica = partition.replica
            if replica and not (partition.mode is Mode.ACTIVE_STANDBY and replica.takes_produce):
                continue
            led += 1
            if (known := self._service.producers(partition).get(producer_id)) is not None:
                place = partition.topic, partition.index
                states.append(ProducerStatus(place, known, partition.topic != GROUPS_TOPIC))
        records = (shard.last_known(producer_id) for shard in self._service)
        return ProducerEvidence(led, states, next(filter(None, records), None), doubts)

    def settle(
        self,
        partition: Partition,
        producer_id: int,
        evidence: Sequence[ProducerEvidence],
        done: Told,
        now: Instant,
    ) -> None:
        """End a producer's transaction in a partition and call `done`, or hold it in doubt."""
        states = [state for each in evidence for state in each.partitions]
        place = partition.topic, partition.index
        if not any(each.partition == place and each.is_open for each in states):
            return
        decisions = [it.commit for each in evidence for it in each.doubts if it.commit is not None]
        known = next((each.known for each in evidence if each.known is not None), None)
        commit = decisions[0] if decisions else was_committed(states, known, now // NS_PER_MS)
        if commit is None:
            self._hold(partition, producer_id, now)
            return
        # The other partitions then find the same outcome in this marker.
        latest_ms = latest_marker_ms(states)
        decided_ms = latest_ms if commit else max(latest_ms + 1, now // NS_PER_MS)
        self.end(partition, producer_id, done, now, commit=commit, decided_ms=decided_ms)

    def end(
        self,
        partition: Partition,
        producer_id: int,
        done: Told,
        now: Instant,
        *,
        commit: bool = False,
        decided_ms: int = -1,
    ) -> None:
        """Write and report the marker of a transaction that no coordinator will end."""
        known = self._service.producers(partition)[producer_id]
        where = _place(partition, producer_id)
        epoch = max(known.coordinator_epoch, 0)
        marker = MarkerRequest(producer_id, known.epoch, commit, epoch, decided_ms=decided_ms)
        self._service.markers.write(marker, partition, done, now)
        verb = "committed" if commit else "aborted"
        message = f"{verb} a transaction of {where}, whose outcome was lost"
        # Each has its own kind, so that none is muted. Only a loss of data can cause one.
        self._broker.warnings.add(f"orphaned transaction of {where}", message, now)

    def _hold(self, partition: Partition, producer_id: int, now: Instant) -> None:
        """List a transaction for `log repair`, and refuse the consumers that wait for it."""
        log, doubts = partition.log, self._doubts_of(partition)
        doubt = next((each for each in doubts if each.producer_id == producer_id), None)
        if doubt is None:
            unused = max([log.end_offset, *(each.start + 1 for each in doubts)])
            start = log.producers.transactions.open.get(producer_id, unused)
            doubt = Doubt(producer_id, start, max(log.end_offset, start + 1))
            self._store(partition, [*doubts, doubt])
        if partition.topic != GROUPS_TOPIC:
            log.producers.transactions.in_doubt.add(producer_id)
        name = f"{partition.topic}-{partition.index}:{doubt.start}"
        message = (
            f"the transaction of {_place(partition, producer_id)} is in doubt: its outcome was"
            " lost, and another partition may have committed it. Stop this broker, and run"
            f" `orderwire log repair` with --commit {name} or --abort {name}"
        )
        self._broker.warnings.add(f"transaction in doubt at {name}", message, now)

    def forget_ended(self) -> None:
        """Drop the undecided entries of transactions that have ended in another way."""
        self._doubts = {it: doubts for it, doubts in self._doubts.items() if self._broker.has(it)}
        for partition in self._broker.all_partitions():
            if doubts := self._doubts_of(partition):
                producers = self._service.producers(partition)
                pending = {key for key, each in producers.items() if each.first_offset >= 0}
                kept = [it for it in doubts if it.commit is not None or it.producer_id in pending]
                if kept != doubts:
                    self._store(partition, kept)

    def _doubts_of(self, partition: Partition) -> list[Doubt]:
        log = partition.log
        if partition not in self._doubts and (
            log.producers.transactions.producers or partition.topic == GROUPS_TOPIC
        ):
            with suppress(StorageError):  # the next call tries again
                self._doubts[partition] = read_doubts(log.storage)
        return self._doubts.get(partition, [])

    def _store(self, partition: Partition, doubts: list[Doubt]) -> None:
        with suppress(StorageError):  # the next check tries again
            write_doubts(partition.log.storage, doubts)
            self._doubts[partition] = doubts


def _decoded(responses: list[object]) -> Iterator[ProducerEvidence]:
    for response in responses:
        if isinstance(response, bytes):
            with suppress(*UNREADABLE):
                yield msgspec.msgpack.decode(response, type=ProducerEvidence)


def _place(partition: Partition, producer_id: int) -> str:
    where = f"producer {producer_id} in {partition.topic}-{partition.index}"
    first = partition.log.producers.transactions.open.get(producer_id)
    return where if first is None else f"{where} from offset {first}"  # group offsets have none
