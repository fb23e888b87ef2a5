"""Writes transaction markers, on this broker or through a partition's leader.

A late marker could end the producer's next transaction, and a late write could open one that
nothing ends. Each kind of late message is therefore refused:

- A request of an earlier producer epoch: The coordinator, and each partition with an abort marker,
  know a later epoch.
- A write after its transaction ended, or to a partition that was not added: The leader verifies
  each transaction's first batch with the coordinator.
- A write whose verification a marker or an election overtook: The leader discards the result, and
  the producer retries.
- A marker of a deposed coordinator: Markers carry the coordinator's leader epoch, and partitions
  keep the highest per producer.
- A marker that was delayed across an election: It names the leader epoch that it was sent to.
- A marker that also took another path, or that a retry overtook: A coordinator numbers its
  requests, and the leader accepts only rising numbers per producer.
"""

from collections import OrderedDict, deque
from collections.abc import Iterable
from itertools import count
from typing import Protocol

import msgspec

from orderwire.base import NS_PER_MS, Instant
from orderwire.base.caches import remember
from orderwire.broker.coordinators import Shards
from orderwire.broker.internal_topics import ShardHost
from orderwire.broker.log import LogAppended, Refused, StorageError
from orderwire.broker.metadata.cluster import GROUPS_TOPIC, Question, Told
from orderwire.broker.partitions import LEADER_EPOCH, Partition
from orderwire.broker.replica_manager.replicas import mode_of
from orderwire.broker.replication.replica import MARKER_CONNECTION, NOT_LEADER
from orderwire.broker.replication.settings import Mode
from orderwire.broker.transactions.calls import Calls
from orderwire.broker.transactions.model import TopicPartition
from orderwire.broker.transactions.routing import TransactionRouter
from orderwire.broker.wire.marker import Marker, build_marker
from orderwire.kafka.error_codes import ErrorCode

_STALE = Refused(ErrorCode.NOT_LEADER_OR_FOLLOWER, "this marker is a duplicate or was overtaken")
_ATTEMPTS_KEPT = 100_000
"""Pairs of partition and producer whose latest marker request is remembered."""


class MarkerRequest(Marker, frozen=True):
    """A marker on its way to another broker."""

    attempt: int = 0
    """Rises with each request of a broker."""
    decided_ms: int = -1
    """The marker's timestamp. Without it, the leader's clock sets that."""


class TransactionHost(ShardHost, Protocol):
    """What transactions need of the broker."""

    shards: Shards


class PendingWrite(msgspec.Struct, eq=False):
    """A write that waits for verification. A marker that overtakes it makes the result stale."""

    partitions: frozenset[TopicPartition]
    overtaken: bool = False


class _Replicating:
    """Passes a replica's result to a callback."""

    def __init__(self, done: Told) -> None:
        self._done = done

    def answered(self, position: int, result: LogAppended | Refused) -> None:
        self._done(result if isinstance(result, Refused) else 0)


class MarkerWriter:
    """Makes single attempts. The coordinator retries."""

    def __init__(self, broker: TransactionHost, router: TransactionRouter | None = None) -> None:
        self._broker = broker
        self._router = router or TransactionRouter(broker, Calls())
        self.pending: dict[int, list[PendingWrite]] = {}
        """By producer id."""
        self._attempt_numbers = count(1)
        self._latest: OrderedDict[tuple[bytes, int, int], tuple[int, int]] = OrderedDict()
        """The coordinator epoch and attempt last received, by topic id, partition and producer."""
        self._unsynced: deque[tuple[Partition, int, Told]] = deque()
        """Markers of a standalone broker, with their offsets."""

    def send(self, marker: Marker, name: str, index: int, done: Told, now: Instant) -> None:
        """Write a marker wherever the partition is led; succeed if it can hold no transaction."""
        broker, replicas = self._broker, self._broker.replicas
        topic = broker.topics.get(name)
        if topic is None or index >= topic.partitions:
            self._confirm_deleted(name, index, done)
        elif replicas is None:
            self.write(marker, broker.partition(name, index), done, now)
        elif mode_of(broker.topics, topic) is not Mode.ACTIVE_STANDBY:
            done(0)
        elif (view := replicas.cluster.view(topic, index)) is None or view.original is None:
            done(NOT_LEADER)
        elif view.original == replicas.me:
            self.write(marker, broker.partition(name, index), done, now)
        else:
            request = MarkerRequest(*msgspec.structs.astuple(marker))
            attempt = msgspec.structs.replace(request, attempt=next(self._attempt_numbers))
            detail = msgspec.msgpack.encode(attempt)
            self._router.ask(
                view.original, Question.WRITE_MARKER, topic, index, view.epoch, done, detail, now
            )

    def receive(
        self, request: MarkerRequest, partition: Partition, done: Told, now: Instant
    ) -> None:
        """Write another broker's marker, unless it is late and could end the next transaction."""
        key = partition.topic_id, partition.index, request.producer_id
        number = request.coordinator_epoch, request.attempt
        if request.attempt:
            latest = self._latest.get(key, (-1, 0))
            if number <= latest:
                done(_STALE)
                return
            remember(self._latest, key, number, _ATTEMPTS_KEPT)
        self.write(request, partition, done, now)

    def watch(self, producer_id: int, partitions: Iterable[TopicPartition]) -> PendingWrite:
        """Track a producer's markers in these partitions, until `unwatch`."""
        write = PendingWrite(frozenset(partitions))
        self.pending.setdefault(producer_id, []).append(write)
        return write

    def unwatch(self, producer_id: int, write: PendingWrite) -> None:
        """End a `watch`."""
        self.pending[producer_id].remove(write)
        if not self.pending[producer_id]:
            del self.pending[producer_id]

    def _confirm_deleted(self, name: str, index: int, done: Told) -> None:
        """A partition that this broker does not know may also be very new."""
        replicas = self._broker.replicas
        if replicas is None:
            done(0)
            return

        def learnt(now: Instant) -> None:
            topic = self._broker.topics.get(name)
            is_gone = topic is None or index >= topic.partitions
            done(0 if is_gone and replicas.cluster.is_sure() else NOT_LEADER)

        replicas.cluster.learn([name], learnt)

    def write(self, marker: Marker, partition: Partition | None, done: Told, now: Instant) -> None:
        """Write a marker to a partition that this broker leads, and report once it is committed."""
        if partition is None:
            done(NOT_LEADER)
            return
        for write in self.pending.get(marker.producer_id, ()):
            write.overtaken |= (partition.topic, partition.index) in write.partitions
        if partition.topic == GROUPS_TOPIC:
            self._end_offsets(marker, partition.index, done, now)
            return
        timestamp = now // NS_PER_MS
        if isinstance(marker, MarkerRequest) and marker.decided_ms >= 0:
            timestamp = marker.decided_ms
        batch, replicas = build_marker(marker, timestamp), self._broker.replicas
        if replicas is not None:
            replicas.produce(partition, _Replicating(done), 0, MARKER_CONNECTION, batch, -1, now)
            return
        try:
            result = partition.log.append(batch, LEADER_EPOCH, now // NS_PER_MS, internal=True)
        except StorageError as error:
            result = Refused(ErrorCode.KAFKA_STORAGE_ERROR, str(error))
        if isinstance(result, Refused):
            done(result)
        else:
            self._broker.appended(partition)
            self._unsynced.append((partition, result.last_offset, done))

    def _end_offsets(self, marker: Marker, index: int, done: Told, now: Instant) -> None:
        shard = self._broker.shards.at(index)
        if isinstance(shard, ErrorCode):
            done(NOT_LEADER)
            return
        error = shard.end_transaction(
            marker.producer_id, marker.producer_epoch, marker.commit, now, marker.coordinator_epoch
        )
        result = Refused(error, "a later marker has fenced this one") if error else 0
        shard.when_durable(lambda _: done(result), lambda: done(NOT_LEADER), now)

    @property
    def has_synced(self) -> bool:
        """Whether `report_synced` has work to do."""
        if not self._unsynced:
            return False
        partition, offset, _ = self._unsynced[0]
        return partition.high_watermark > offset or not self._broker.has(partition)

    def report_synced(self) -> None:
        """Report the markers that a standalone broker has synced."""
        while self.has_synced:
            partition, offset, done = self._unsynced.popleft()
            done(0 if partition.high_watermark > offset else NOT_LEADER)
