"""State machines that persist in an internal topic: the group and transaction coordinators.

Each partition of the topic holds one shard of the state. The partition's leader replays it, appends
every change and responds once the change is committed. A shard that cannot write is discarded and
replayed again. Snapshots let the log start advance. A standalone broker has one partition.
"""

import hashlib
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Generic, Protocol, TypeAlias, TypeVar

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S, Instant, RemoteProtocolError
from orderwire.base.parsing import UNREADABLE
from orderwire.broker.batch_copies import build_copies, records_and_losses
from orderwire.broker.log import LogAppended, LogDamaged, Refused, StorageError, StorageFull
from orderwire.broker.log.holes import clipped
from orderwire.broker.log.model import UNLIMITED
from orderwire.broker.log.space import DiskSpace
from orderwire.broker.metadata.cluster import GROUPS_TOPIC, group_partition
from orderwire.broker.metadata.topics import (
    INTERNAL_CONFIGS,
    INTERNAL_TOPICS,
    KafkaTopic,
    TopicStore,
)
from orderwire.broker.operator_warnings import OperatorWarnings
from orderwire.broker.parked import ParkedRequests
from orderwire.broker.partitions import LEADER_EPOCH, Partition
from orderwire.broker.ports import PartitionOwner
from orderwire.broker.replica_manager.replicas import Replicas
from orderwire.broker.replies import RETRY_DELAY_NS, Outcome, Reply, Request, reply
from orderwire.broker.retention_clock import RetentionClock
from orderwire.broker.standalone_logs import StandaloneLogs
from orderwire.broker.wire.batch import walk
from orderwire.broker.wire.records import KafkaRecord, build_batch
from orderwire.kafka.error_codes import ErrorCode

_READ_BYTES = 256 << 10
REPLAY_RECORDS = 500
"""A shard is loaded in steps of this many records, with other requests between them."""
_RECORDS_PER_BATCH_MAX = 10_000
_BYTES_PER_BATCH = 1 << 20
SNAPSHOT_PART_BYTES = 64 << 10
"""A snapshot is written in parts of about this size, with other changes between them."""
SNAPSHOT_FROM_BYTES = 8 << 20
"""A partition gets a snapshot when it exceeds this size and twice the size of its last one."""
_FULL_DISK_SNAPSHOT_FROM_BYTES = 32 << 10
"""The same for a standalone broker on a full disk, which must reuse the little space it has."""
RELOAD_NS = NS_PER_S
"""Delay before a shard that failed to write is replayed."""

Failed: TypeAlias = Callable[[ErrorCode], msgspec.Struct]
"""Builds the response to a request whose changes were not committed."""
_Waiter: TypeAlias = tuple[Callable[[Instant], None], Callable[[], None] | None]


class ShardHost(PartitionOwner, Protocol):
    """What shards need to persist their state and respond to requests."""

    opening: StandaloneLogs
    parked: ParkedRequests
    retention_clock: RetentionClock
    space: DiskSpace | None
    warnings: OperatorWarnings

    @property
    def replicas(self) -> Replicas | None:
        """None on a standalone broker."""

    @property
    def cluster_id(self) -> str:
        """The id of the cluster or of the standalone broker."""

    def appended(self, partition: Partition) -> None:
        """Report an append on a standalone broker."""

    def awaits_sync(self, partition: Partition) -> bool:
        """Whether a standalone broker acknowledges the last append only after a sync."""

    def dirty(self, partition: Partition) -> None:
        """Include the partition in the next group commit."""


class HeldReply:
    """A response that waits for one or more shards to commit."""

    __slots__ = ("_failed", "_parked", "_response", "missing", "request")

    def __init__(
        self, parked: ParkedRequests, request: Request, response: msgspec.Struct, failed: Failed
    ) -> None:
        self.request = request
        self.missing = 0
        self._parked = parked
        self._response = response
        self._failed = failed

    @property
    def token(self) -> int:
        """The request's token."""
        return self.request.token

    def committed(self, now: Instant) -> None:
        """Count one shard, and respond if it was the last."""
        self.missing -= 1
        if not self.missing:
            self._parked.answer(self.token, reply(self.request, self._response))

    def lost(self) -> None:
        """Respond that the coordinator has moved."""
        self._parked.answer(self.token, self.refusal())

    def refusal(self) -> Reply:
        """The response that sends the client to look for the coordinator."""
        return reply(self.request, self._failed(ErrorCode.NOT_COORDINATOR), delay_ns=RETRY_DELAY_NS)

    def attempt(self, *, at_deadline: bool) -> Reply | None:
        """Fail at the deadline."""
        return self.refusal() if at_deadline else None

    def leave(self) -> None:
        """The write continues."""


def kept_by_all(
    broker: ShardHost,
    coordinators: Sequence["StateShard"],
    request: Request,
    response: msgspec.Struct,
    failed: Failed,
    now: Instant,
) -> Reply | Outcome:
    """Respond once each of these shards has committed everything written so far."""
    held = HeldReply(broker.parked, request, response, failed)
    if any(shard.failed for shard in coordinators):
        return held.refusal()
    if broker.replicas is None:
        durable = any(broker.awaits_sync(shard.partition) for shard in coordinators)
        return reply(request, response, durable=durable)
    for shard in coordinators:
        shard.hold(held)
    if not held.missing:
        return reply(request, response)
    broker.parked.park(held, Instant(now + broker.settings.commit_wait_ns))
    return Outcome.PENDING


class StateShard(ABC):
    """The state in one partition of an internal topic, while this broker leads it.

    A subclass changes its state in memory first and then calls `write`. Snapshot parts and changes
    interleave in the log, and replay may begin before a snapshot or at one. Each record must
    therefore replace or delete a piece of state, never modify it.
    """

    _copies_changes = False
    """Whether every batch is stored twice, as those of a snapshot are."""

    def __init__(self, broker: ShardHost, partition: Partition) -> None:
        self.partition = partition
        self.until = partition.log.end_offset
        """Replay ends here, and begins once this offset is committed."""
        self.loaded = False
        self._loading: Generator[None, Instant, None] | None = None
        self.failed = False
        """The state may be ahead of the log. Writes are ignored, and another object takes over."""
        self.again_at: Instant | None = None
        """When a failed shard is replayed, if this broker still leads it."""
        self._broker = broker
        self._records: list[KafkaRecord] = []
        self._waiters: list[_Waiter] = []
        """Wait for `_records`."""
        self._writing: list[_Waiter] | None = None
        """Wait for the write in flight to the replicas."""
        self._unsynced: deque[tuple[int, _Waiter]] = deque()
        """On a standalone broker: wait for the high watermark to reach an offset."""
        self._bytes = 0
        """The bytes that a replay would read; the log's files may be longer."""
        self._written_bytes = 0
        self._bytes_since = 0
        """Bytes from the start of the snapshot in progress."""
        self._snapshot_bytes = 0
        self._lacks_copy = False
        """One copy of a batch is lost, so the next write begins a snapshot."""
        self._snapshot_left: deque[str] | None = None
        """Ids that the snapshot in progress still lacks."""
        self._snapshot_after: int | None = None
        """Number of records that precede the snapshot in the write in flight."""
        self._snapshot_from = 0
        self._snapshot_end: int | None = None
        """End of a complete snapshot, until the log starts with it."""

    # -- the state machine ------------------------------------------------------------------

    @abstractmethod
    def replay(self, record: KafkaRecord, now: Instant) -> None:
        """Apply one record of the log."""

    def replay_loss(self, offsets: range, now: Instant) -> None:  # noqa: B027
        """Account for records that were lost at this point of the log.

        The log is not trimmed until this method or the operator accepts the loss.
        """

    def prepare(self, now: Instant) -> Generator[None, Instant, None]:
        """Do long work between the replay and `start`. Each `yield` pauses and returns the time."""
        yield from ()

    @abstractmethod
    def start(self, now: Instant) -> None:
        """Begin to serve after the replay. It may write."""

    @abstractmethod
    def ids(self) -> Iterable[str]:
        """Return the ids that a snapshot covers."""

    @abstractmethod
    def records_of(self, key: str) -> Iterable[KafkaRecord]:
        """Return the records that rebuild the current state of an id, if it still exists."""

    @abstractmethod
    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""

    @abstractmethod
    def wake(self, now: Instant) -> None:
        """Act on every deadline at or before `now`."""

    # -- persistence ------------------------------------------------------------------------

    def load(self, now: Instant) -> None:
        """Do one step of the replay, and start after the last.

        Raises StorageError, or RemoteProtocolError if the log is corrupt.
        """
        steps, self._loading = self._loading, None
        try:
            if steps is None:
                next(steps := self._load(now))
            else:
                steps.send(now)
            self._loading = steps
        except StopIteration:
            self.loaded = True
            self.start(now)

    @property
    def is_replaying(self) -> bool:
        """Whether `load` has begun and must be called again."""
        return self._loading is not None

    def _load(self, now: Instant) -> Generator[None, Instant, None]:
        log = self.partition.log
        start, harmless = log.start_offset, log.damaged_ranges
        for count, found in enumerate(records_and_losses(self._chunks()), 1):
            if isinstance(found, KafkaRecord):
                if found.offset >= start:
                    self.replay(found, now)
            elif found.stop > start:
                if not clipped(log.holes.all, found.start, found.stop):  # a repair lists them again
                    reason = f"the records at offset {found.start} are missing"
                    log.found_damaged(reason)
                    raise LogDamaged(reason)
                before = clipped(harmless, start, found.start)
                harmless = before + clipped(harmless, found.stop, self.until)
                self.replay_loss(found, now)
            if count % REPLAY_RECORDS == 0:
                now = yield
        for hole in harmless:
            self.accept_loss(range(hole.start, hole.end))
            self._lacks_copy = True
        yield from self.prepare(now)

    def _chunks(self) -> Iterator[bytes]:
        log = self.partition.log
        at = log.start_offset
        while at < self.until:
            data = log.copy(at, _READ_BYTES, self.until)
            assert not isinstance(data, Refused)
            if not data:
                break
            self._bytes += len(data)
            yield data
            at = max(header.last_offset for _, header in walk(data)) + 1

    def accept_loss(self, offsets: range) -> None:
        """Record that lost offsets need no decision of the operator."""
        with suppress(StorageFull):  # the next replay tries again
            self.partition.log.holes.lose(offsets.start, offsets.stop, accepted=True)

    @property
    def is_incomplete(self) -> bool:
        """Whether a loss of records is not accepted yet. Absent state may then have existed."""
        log = self.partition.log
        return bool(log.holes.all) and log.holes.blocking(log.start_offset) is not None

    def write(self, records: Iterable[KafkaRecord], now: Instant) -> None:
        """Append records in order, with the timestamp `now`. A failure may keep only a prefix."""
        self._records += records
        self._write(now)

    def when_durable(
        self, done: Callable[[Instant], None], lost: Callable[[], None] | None, now: Instant
    ) -> None:
        """Call `done` once everything written so far is committed, or `lost` if the shard fails.

        Either may run before this returns. After `lost` the records may or may not survive.
        """
        end = self.partition.log.end_offset
        if self.failed:
            if lost is not None:
                lost()
        elif self.partition.replica is None and self.partition.high_watermark < end:
            self._unsynced.append((end, (done, lost)))
        elif not self._wait((done, lost)):
            done(now)

    def kept(
        self, request: Request, response: msgspec.Struct, failed: Failed, now: Instant
    ) -> Reply | Outcome:
        """Respond once everything written so far is committed."""
        return kept_by_all(self._broker, (self,), request, response, failed, now)

    def hold(self, held: HeldReply) -> bool:
        """Delay a response until the replicas have everything; False if they already do."""
        waits = self._wait((held.committed, held.lost))
        held.missing += waits
        return waits

    @property
    def is_keeping(self) -> bool:
        """Whether a successor might lack something that was written."""
        return bool(self._records) or self._writing is not None

    def fail(self) -> None:
        """Stop serving, and notify everything that waits."""
        self.failed = True
        waiters = [*(self._writing or ()), *self._waiters, *(each for _, each in self._unsynced)]
        self._writing, self._waiters, self._unsynced = None, [], deque()
        for _, lost in waiters:
            if lost is not None:
                lost()

    def _wait(self, waiter: _Waiter) -> bool:
        waiters = self._waiters if self._records else self._writing
        if waiters is not None:
            waiters.append(waiter)
        return waiters is not None

    def _write(self, now: Instant) -> None:
        """Append the queued records and the next part of a snapshot; one write at a time."""
        if self._writing is not None or self.failed or not (self._records or self._snapshot_left):
            return
        records, self._records = self._records, []
        self._writing, self._waiters = self._waiters, []
        build = build_copies if self._copies_changes else build_batch
        data = build_batches(records, now // NS_PER_MS, build)
        threshold = _FULL_DISK_SNAPSHOT_FROM_BYTES if self._lacks_space else SNAPSHOT_FROM_BYTES
        is_long = self._bytes > max(threshold, 2 * self._snapshot_bytes)
        is_due = (is_long or self._lacks_copy) and not self.is_incomplete
        if is_due and self._snapshot_end is None and self._snapshot_left is None:
            self._lacks_copy = False
            self._snapshot_left = deque(self.ids())
            self._snapshot_after = len(records) * (2 if self._copies_changes else 1)
            self._snapshot_bytes = self._bytes_since = 0
        if self._snapshot_left is not None:
            part = build_batches(self._part(self._snapshot_left), now // NS_PER_MS, build_copies)
            self._snapshot_bytes += len(part)
            self._bytes_since += len(part) if self._snapshot_after is not None else 0
            data += part
        self._written_bytes = len(data)
        if not data:  # the rest of the snapshot was deleted meanwhile
            end = self.partition.log.end_offset
            self._written(LogAppended(end, end - 1), now)
        elif self._broker.replicas is None:
            self._written(self._append(data, now), now)
        else:
            self._broker.replicas.produce(self.partition, self, 0, 0, data, -1, now)
            self._reload_if_failed(now)

    @property
    def _lacks_space(self) -> bool:
        space = self._broker.space
        return self.partition.replica is None and space is not None and space.full is not None

    def _part(self, left: deque[str]) -> Iterator[KafkaRecord]:
        size = 0
        while left and size < SNAPSHOT_PART_BYTES:
            for record in self.records_of(left.popleft()):
                size += _size(record)
                yield record

    def _append(self, data: bytearray, now: Instant) -> LogAppended | Refused:
        partition = self.partition
        try:
            if self._snapshot_after is not None:  # so that trimming frees all earlier bytes
                partition.log.roll_if_older(UNLIMITED)
            result = partition.log.append(data, LEADER_EPOCH, now // NS_PER_MS, internal=True)
        except StorageError as error:
            result = Refused(ErrorCode.KAFKA_STORAGE_ERROR, str(error))
        if isinstance(result, Refused):
            message = f"cannot write to {partition.topic}: {result.message}"
            self._broker.warnings.add("internal topic", message, now)
        else:
            self._broker.appended(partition)
        return result

    def answered(self, position: int, result: LogAppended | Refused) -> None:
        """Take the replica's result of the write in flight."""
        assert self._broker.replicas is not None
        if isinstance(result, Refused):
            self.fail()
        self._broker.replicas.later(lambda now: self._written(result, now))

    def _reload_if_failed(self, now: Instant) -> None:
        if self.failed and self.again_at is None:
            self.again_at = Instant(now + RELOAD_NS)

    def _written(self, result: LogAppended | Refused, now: Instant) -> None:
        if self.failed or isinstance(result, Refused):
            self.fail()
            self._reload_if_failed(now)
            return
        self._bytes += self._written_bytes
        if self._snapshot_after is not None:
            self._snapshot_from = result.base_offset + self._snapshot_after
            self._snapshot_after = None
        elif self._snapshot_left is not None:
            self._bytes_since += self._written_bytes
        if self._snapshot_left is not None and not self._snapshot_left:
            self._snapshot_left = None
            self._snapshot_end = result.last_offset + 1
            self._bytes = self._bytes_since
        waiters, self._writing = self._writing or [], None
        for done, _ in waiters:
            done(now)
        if self.partition.replica is not None:
            self.advanced(now)
        elif self._snapshot_left or self._snapshot_end is not None:
            self._broker.dirty(self.partition)  # `advanced` follows the sync, even with flush=none

    def advanced(self, now: Instant) -> None:
        """Continue after a commit: notify waiters, trim the log, write what is queued."""
        partition = self.partition
        while self._unsynced and self._unsynced[0][0] <= partition.high_watermark:
            _, (done, _) = self._unsynced.popleft()
            done(now)
        safe = partition.high_watermark if partition.replica else partition.log.synced_offset
        if self._snapshot_end is not None and safe >= self._snapshot_end and not self.failed:
            self._snapshot_end = None
            start = self._snapshot_from
            self._broker.store_start(partition, start, partial(self._trim, start), now)
        self._write(now)

    def _trim(self, start: int, now: Instant) -> None:
        if not self.failed and self._broker.has(self.partition):
            self._broker.delete_records(self.partition, start, now)


def _size(record: KafkaRecord) -> int:
    return len(record.key or b"") + len(record.value or b"")


def build_batches(
    records: Iterable[KafkaRecord],
    now_ms: int,
    build: Callable[[list[KafkaRecord]], bytearray] = build_batch,
) -> bytearray:
    """Timestamp records and pack them in order."""
    data = bytearray()
    some: list[KafkaRecord] = []
    size = 0
    for record in records:
        if some and (
            size + _size(record) > _BYTES_PER_BATCH or len(some) >= _RECORDS_PER_BATCH_MAX
        ):
            data += build(some)
            some, size = [], 0
        some.append(KafkaRecord(record.value, record.key, now_ms))
        size += _size(record)
    if some:
        data += build(some)
    return data


def standalone_topic(name: str, cluster_id: str) -> KafkaTopic:
    """Return a standalone broker's internal topic. Its id distinguishes it from a client's."""
    seed = cluster_id if name == GROUPS_TOPIC else cluster_id + name
    return KafkaTopic(name, hashlib.sha256(seed.encode()).digest()[:16], 1, INTERNAL_CONFIGS)


def free_reserved_names(topics: TopicStore, cluster_id: str) -> Iterator[str]:
    """Rename client topics that took an internal name before it was reserved; yield warnings."""
    for name in sorted(INTERNAL_TOPICS):
        found, internal = topics.get(name), standalone_topic(name, cluster_id)
        if found is not None and found.topic_id != internal.topic_id:
            renamed = f"{name}-{found.topic_id.hex()}"
            topics.take(msgspec.structs.replace(found, name=renamed))
            topics.take(internal)
            yield f"topic {name} was renamed to {renamed}, because its name is reserved"


S = TypeVar("S", bound=StateShard)


class StateShards(Generic[S]):
    """The shards of one internal topic that this broker leads."""

    def __init__(self, broker: ShardHost, topic: str, make: Callable[[Partition], S]) -> None:
        self.topic = topic
        self._broker = broker
        self._make = make
        self._shards: dict[int, S] = {}

    def __iter__(self) -> Iterator[S]:
        """Yield the shards that are serving."""
        for index in sorted(self._shards):
            shard = self.at(index)
            if not isinstance(shard, ErrorCode):
                yield shard

    @property
    def is_loading(self) -> bool:
        """Whether iteration misses a shard that this broker leads."""
        loading = ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
        replicas = self._broker.replicas
        if replicas is not None and not replicas.cluster.is_sure() and self._may_lack_shard():
            return True
        return self._is_opening or any(self.at(each) is loading for each in self._shards)

    def _may_lack_shard(self) -> bool:
        replicas, topic = self._broker.replicas, self._broker.topics.get(self.topic)
        if replicas is None or topic is None:
            return False
        views = (replicas.cluster.view(topic, index) for index in range(topic.partitions))
        return any(
            (view is None or view.original in (None, replicas.me))
            and isinstance(self.at(index), ErrorCode)
            for index, view in enumerate(views)
        )

    @property
    def _is_opening(self) -> bool:
        return self._broker.opening.is_opening(self._broker.topics.get(self.topic))

    def index_of(self, key: str) -> int | None:
        """Return the partition that holds a key; None until the topic exists."""
        topic = self._broker.topics.get(self.topic)
        return None if topic is None else group_partition(key, topic.partitions)

    def of(self, group_id: str) -> S | ErrorCode:
        """Return the shard of a group id or transactional id, or why it is not served here."""
        index = self.index_of(group_id)
        if index is None:
            return ErrorCode.COORDINATOR_NOT_AVAILABLE
        shard = self.at(index)
        if shard is ErrorCode.NOT_COORDINATOR and self._may_be_elected(index):
            return ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
        return shard

    def _may_be_elected(self, index: int) -> bool:
        """Whether no other broker is known to lead this partition.

        Other brokers can learn of an election, and send clients here, before the winner is ready.
        librdkafka does not retry an OffsetFetch that gets NOT_COORDINATOR.
        """
        replicas, topic = self._broker.replicas, self._broker.topics.get(self.topic)
        if replicas is None or topic is None or not replicas.cluster.is_sure():
            return False
        view = replicas.cluster.view(topic, index)
        return view is None or view.original in (None, replicas.me)

    def at(self, index: int) -> S | ErrorCode:
        """Return the shard in a partition, or why it is not served here."""
        shard = self._shards.get(index)
        replicas = self._broker.replicas
        if shard is None and self._is_opening:
            return ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
        if shard is None or not _leads(shard):
            return ErrorCode.NOT_COORDINATOR
        if replicas is not None and not replicas.is_confirmed(shard.partition):
            return ErrorCode.NOT_COORDINATOR
        if shard.failed or not shard.loaded:
            return ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
        return shard

    def open_standalone(self, now: Instant, *, create: bool = True) -> None:
        """On a standalone broker, create the topic if necessary and load its shard."""
        broker = self._broker
        if broker.replicas is not None or self._shards:
            return
        if create and broker.topics.get(self.topic) is None:
            with suppress(StorageFull):
                topic = standalone_topic(self.topic, broker.cluster_id)
                broker.topics.take(topic)
                broker.open_partitions(topic, now)
        partition = broker.partition(self.topic, 0)
        if partition is not None:
            self.recovered(partition, now)

    def recovered(self, partition: Partition, now: Instant) -> None:
        """Take over a partition that this broker now leads."""
        if partition.topic == self.topic and partition.of.is_internal:
            self._drop(partition.index)
            self._shards[partition.index] = self._make(partition)
            self.advanced(partition, now)

    def advanced(self, partition: Partition, now: Instant) -> None:
        """Report that more of a partition is committed."""
        shard = self._shards.get(partition.index)
        if shard is None or shard.partition is not partition:
            return
        if shard.loaded:
            shard.advanced(now)
        elif not shard.is_replaying and (
            partition.high_watermark >= shard.until or partition.replica is None
        ):
            self._load(shard, now)

    def _load(self, shard: S, now: Instant) -> None:
        if not all(hole.lost for hole in shard.partition.log.damaged_ranges):
            return  # another replica may still have those records
        try:
            shard.load(now)
        except LogDamaged as damage:
            self._broker.damaged(shard.partition, damage)

    @property
    def is_replaying(self) -> bool:
        """Whether a shard is in the middle of its replay."""
        return self._is_opening or any(shard.is_replaying for shard in self._shards.values())

    def deposed(self, partition: Partition) -> None:
        """Drop the shard of a partition that this broker no longer leads."""
        if partition.topic == self.topic:
            self._drop(partition.index)

    def topic_gone(self, topic: KafkaTopic, now: Instant) -> None:
        """Report a deleted topic."""
        if topic.name == self.topic:
            for index in list(self._shards):
                self._drop(index)

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        soonest = None
        for shard in self._shards.values():
            if shard.is_replaying:
                return Instant(1)
            if shard.loaded:
                due = shard.again_at if shard.failed else shard.next_deadline()
                if due is not None and (soonest is None or due < soonest):
                    soonest = due
        return soonest

    def wake(self, now: Instant) -> None:
        """Act on every deadline at or before `now`, and do one step of one replay."""
        may_replay = True
        for index, shard in list(self._shards.items()):
            if not _leads(shard):
                self._drop(index)
            elif shard.is_replaying:
                if not may_replay:
                    continue
                may_replay = False
                self._shards[index] = self._shards.pop(index)  # the replays run round-robin
                try:
                    self._load(shard, now)
                except (RemoteProtocolError, *UNREADABLE) as error:
                    raise StorageError(f"cannot load {self.topic}-{index}: {error}") from error
            elif shard.failed:
                if shard.again_at is not None and shard.again_at <= now:
                    self.recovered(shard.partition, now)
            elif shard.loaded:
                shard.wake(now)

    def _drop(self, index: int) -> None:
        shard = self._shards.pop(index, None)
        if shard is not None:
            shard.fail()


def _leads(shard: StateShard) -> bool:
    replica = shard.partition.replica
    return replica is None or replica.takes_produce
