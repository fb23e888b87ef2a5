"""Aborts a cluster's open transactions whose record every replica of the coordinator has lost.

Nothing else would end them, and read_committed consumers would take their start for the log's end.
A partition does not know the transactional id, so its leader asks every coordinator.
"""

from collections.abc import Mapping
from enum import IntEnum
from typing import Protocol

import msgspec

from orderwire.broker.log import Refused
from orderwire.broker.log.transactions import TransactionalProducer
from orderwire.broker.metadata.cluster import Told
from orderwire.broker.partitions import Partition
from orderwire.broker.transactions.calls import Calls
from orderwire.broker.transactions.markers import MarkerWriter, TransactionHost
from orderwire.broker.transactions.model import TRANSACTIONS_TOPIC
from orderwire.broker.wire.marker import Marker
from orderwire.kernel import NS_PER_S, Instant

CHECK_NS = 10 * NS_PER_S
"""A transaction is examined if two checks at this interval find it open."""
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


class _Service(Protocol):
    calls: Calls
    markers: MarkerWriter

    def producers(self, partition: Partition) -> Mapping[int, TransactionalProducer]: ...

    def inquire(self, inquiry: Inquiry, done: Told, now: Instant) -> None: ...


class Orphans:
    """Watches the partitions that one broker leads."""

    def __init__(self, broker: TransactionHost, service: _Service) -> None:
        self._broker = broker
        self._service = service
        self._due = Instant(1)
        self._suspects: list[tuple[Partition, int, int]] = []
        """Partition, producer id and first offset, in the order in which they are examined."""

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        if self._broker.replicas is None or self._broker.topics.get(TRANSACTIONS_TOPIC) is None:
            return None
        return self._due

    def wake(self, now: Instant) -> None:
        """Examine some of the transactions that were open at the previous check."""
        replicas, topic = self._broker.replicas, self._broker.topics.get(TRANSACTIONS_TOPIC)
        if replicas is None or topic is None or now < self._due:
            return
        self._due = Instant(now + CHECK_NS)
        found = {
            (partition, producer_id, known.first_offset): known
            for partition in self._broker.all_partitions()
            for producer_id, known in self._service.producers(partition).items()
            if known.first_offset >= 0 and replicas.is_original(partition)
        }
        old = [each for each in self._suspects if each in found]
        self._suspects = list(dict.fromkeys([*old[_EXAMINED_MAX:], *found]))
        for partition, producer_id, first_offset in old[:_EXAMINED_MAX]:
            known = found[partition, producer_id, first_offset]
            abort = Marker(producer_id, known.epoch, False, max(known.coordinator_epoch, 0))
            self._examine(partition, abort, topic.partitions, now)

    def _examine(
        self, partition: Partition, abort: Marker, coordinators: int, now: Instant
    ) -> None:
        service, producer_id, epoch = self._service, abort.producer_id, partition.leader_epoch
        write = service.markers.watch(producer_id, [(partition.topic, partition.index)])
        responses: list[int | Refused] = []

        def responded(result: int | Refused, later: Instant) -> None:
            responses.append(result)
            if len(responses) < coordinators:
                return
            service.markers.unwatch(producer_id, write)
            if write.overtaken or partition.given_up or partition.leader_epoch != epoch:
                return
            is_orphan = {*responses} - {Knowledge.NONE} == {Knowledge.POSSIBLY_LOST}
            if is_orphan and self._broker.has(partition):
                service.markers.abort_orphan(abort, partition, later)

        for index in range(coordinators):
            service.inquire(Inquiry(index, producer_id), service.calls.expect(responded, now), now)
