"""The topics, partitions and consumer groups of one broker, as request handlers use them."""

from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from random import Random
from typing import Any

import msgspec

from orderwire.base import NS_PER_MS, Instant
from orderwire.broker.compaction.cleaner import Cleaner
from orderwire.broker.compaction.trimming import is_trimmable
from orderwire.broker.consumer_groups.group_model import GroupEffects
from orderwire.broker.consumer_groups.journal import GroupJournal
from orderwire.broker.coordinators import Coordinator, Shards
from orderwire.broker.disk_usage import DiskUsage
from orderwire.broker.flush import Flush
from orderwire.broker.internal_topics import StateShards, free_reserved_names
from orderwire.broker.log import (
    LogConfig,
    LogDamaged,
    MemoryStorage,
    Refused,
    Storage,
    StorageError,
    StorageFull,
)
from orderwire.broker.log.model import UNLIMITED
from orderwire.broker.log.space import DiskSpace
from orderwire.broker.log.storage import LogOutdated
from orderwire.broker.metadata.cluster import GROUPS_TOPIC, Cluster
from orderwire.broker.metadata.dynamic_config import DynamicConfig
from orderwire.broker.metadata.producer_ids import ProducerIds
from orderwire.broker.metadata.topics import KafkaTopic, TopicStore
from orderwire.broker.operator_warnings import OperatorWarnings
from orderwire.broker.parked import ParkedRequests
from orderwire.broker.partitions import Partition
from orderwire.broker.ports import DoAside, Loggers
from orderwire.broker.quotas import Quotas
from orderwire.broker.repair.repairs import Repairs
from orderwire.broker.replica_manager.flush_gate import FlushGate
from orderwire.broker.replica_manager.refused_producers import RefusedProducers
from orderwire.broker.replica_manager.replicas import OpenReplica, Replicas
from orderwire.broker.replication.effects import Effects
from orderwire.broker.replication.replica import NOT_LEADER, BrokerReplica
from orderwire.broker.replication.settings import Mode
from orderwire.broker.replies import ClientEndpoint
from orderwire.broker.retention_clock import RetentionClock
from orderwire.broker.scrub import Scrub
from orderwire.broker.security.guard import Guard
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.standalone_logs import OpenLog, StandaloneLogs
from orderwire.broker.stream_fences import StreamFences
from orderwire.broker.transactions.service import TransactionService
from orderwire.broker.wire.batch import HEADER_BYTES
from orderwire.broker.wire.compression import Compression
from orderwire.kafka.error_codes import ErrorCode

_CODECS = {each.name.lower(): each for each in Compression} | {"uncompressed": Compression.NONE}
_INDEX_INTERVAL_BYTES_MAX = 64 << 10
"""Bounds the scan that finds an offset, which runs on the event loop."""
_HURRY_NS = 500 * NS_PER_MS
"""Space is freed this soon after a deletion or a change of retention."""


RemoveLogs = Callable[[KafkaTopic], None]
"""Deletes the closed logs of a deleted topic."""


class BrokerState:
    """Owns the broker's components and keeps them consistent as partitions change."""

    def __init__(
        self,
        settings: BrokerSettings,
        files: Storage,
        open_log: OpenLog,
        remove_logs: RemoveLogs,
        chance: Random,
        now: Instant,
        *,
        cluster: Cluster | None = None,
        open_replica: OpenReplica | None = None,
        guard: Guard | None = None,
        aside: DoAside | None = None,
        space: DiskSpace | None = None,
        remove_replica: Callable[[KafkaTopic, int], None] = lambda topic, index: None,
    ) -> None:
        """Create a broker's components. With a `cluster`, partitions are replicated.

        `aside` opens partitions in a worker thread.
        """
        self.settings = settings
        self.warnings = OperatorWarnings()
        self.requests: Counter[int] = Counter()
        """By API key, without the produce requests of the fast paths."""
        self.space = space
        self.disk_usage = DiskUsage(self)
        self.endpoints: list[ClientEndpoint] = []
        """The runtime's listeners for clients."""
        self._clock_offset_ms = 0
        self.retention_clock = RetentionClock()
        self.refused = RefusedProducers()
        self.fences = StreamFences()
        self.gate = FlushGate()
        self.guard = guard
        """Authenticates and authorises clients; None allows everything."""
        self.users = guard
        """Holds the SCRAM credentials, even if security is disabled."""
        self._cluster_id, self.producer_ids = ProducerIds.open(files, chance)
        self.files = files
        self.chance = chance
        self.shards = Shards(self)
        """The group coordinators on this broker."""
        self.transactions = TransactionService(self)
        """The transaction coordinators on this broker."""
        self.internal: dict[str, StateShards[Any]] = {
            each.topic: each for each in (self.shards, self.transactions)
        }
        """All coordinators, by the name of their internal topic."""
        self.replicas: Replicas | None = None
        """The replica manager; None on a standalone broker."""
        if cluster is not None:
            assert open_replica is not None
            self.replicas = Replicas(self, cluster, open_replica)
            files_of_topics: Storage = MemoryStorage()  # ZooKeeper has them
        else:
            files_of_topics = files
        self.topics = TopicStore(files_of_topics, settings.topics, chance, space)
        self.dynamic = DynamicConfig(files_of_topics, settings.node_id, self._dynamic_changed)
        self.topics.set_defaults(self.dynamic.values)
        self.quotas = Quotas(self.dynamic.document.quotas)
        self.loggers: Loggers | None = None
        self.aside: DoAside = aside or (lambda job, then, now: then(job(), now))
        self.compress_aside = self.login_aside = self.aside
        self.opening = StandaloneLogs(self, open_log)
        """With `aside`, the stored logs wait here until the runtime calls `opening.start`."""
        self._remove_logs = remove_logs
        self.remove_replica = remove_replica
        """Deletes the files of a partition that has moved to other brokers; blocks."""
        self._partitions: dict[str, list[Partition | None]] = {}
        """By topic name, with None for a partition that is not open on this broker."""
        self._partition_count = 0
        self._dirty: dict[Partition, None] = {}
        self._flush_due: dict[Partition, Instant] = {}
        """Partitions with unsynced records and a `flush.ms`."""
        self._unopened: set[tuple[str, int]] = set()
        """Partitions of a standalone broker that could not be opened."""
        self._damages: list[tuple[Partition, str]] = []
        self.repairs = Repairs(self)
        self.parked = ParkedRequests()
        self._next_retention = Instant(now + settings.retention_check_ns)
        self._following_start: set[Partition] = set()
        self._removing: dict[Partition, None] = {}
        """Partitions with files of deleted segments."""
        self._retention_left: deque[Partition] = deque()
        """Partitions that the current round of retention has yet to check."""
        self._next_checkpoint = Instant(now + settings.checkpoint_ns)
        self.scrub = Scrub(self, now)
        """Checks the stored logs for corruption."""
        self.cleaner = Cleaner(self, now)
        for warning in free_reserved_names(self.topics, self._cluster_id):
            self.warnings.add(warning, warning, now)
        for topic in self.topics:
            self.add_partitions(topic, now, queued=aside is not None)
        for name, shards in self.internal.items():
            shards.open_standalone(now, create=name == GROUPS_TOPIC and GroupJournal(files).exists)
        self.transactions.abort_orphans(now)

    @property
    def cluster_id(self) -> str:
        """The id of the cluster or of the standalone broker."""
        return self._cluster_id if self.replicas is None else self.replicas.cluster.cluster_id

    def space_refusal(self, size: int) -> Refused | None:
        """Account for `size` bytes of new records, or return why the disk takes none at all."""
        return None if self.space is None else self.space.refusal(size)

    # -- for the handlers -------------------------------------------------------------------

    def coordinator(self, group_id: str) -> Coordinator | ErrorCode:
        """Return a group's coordinator, or why it is not served here."""
        return self.shards.of(group_id)

    def coordinators(self) -> Sequence[Coordinator]:
        """Return the group coordinators that are serving on this broker."""
        return tuple(self.shards)

    def groups_recovered(self, partition: Partition, now: Instant) -> None:
        """Start the coordinator of an internal partition that this broker is ready to lead."""
        for shards in self.internal.values():
            shards.recovered(partition, now)

    def groups_advanced(self, partition: Partition, now: Instant) -> None:
        """Report a new high watermark in an internal topic to its coordinator."""
        for shards in self.internal.values():
            shards.advanced(partition, now)

    def groups_deposed(self, partition: Partition) -> None:
        """Stop the coordinator of an internal partition that this broker no longer leads."""
        for shards in self.internal.values():
            shards.deposed(partition)

    def apply(self, effects: GroupEffects) -> None:
        """Apply effects to a standalone broker's group coordinator."""
        (shard,) = self.shards
        shard.apply(effects, Instant(shard.partition.log.written_ms * NS_PER_MS))

    # -- partitions -------------------------------------------------------------------------

    def partition(self, topic: str, index: int) -> Partition | None:
        """Return one partition; None when there is no such topic or index, or it is not here."""
        partitions = self._partitions.get(topic)
        if partitions is None or not 0 <= index < len(partitions):
            return None
        return partitions[index]

    def missing(self, topic: str, index: int) -> ErrorCode:
        """Return the error code for a partition that `partition` did not find."""
        partitions = self._partitions.get(topic)
        if partitions is not None and 0 <= index < len(partitions):
            if (topic, index) in self._unopened:
                return ErrorCode.KAFKA_STORAGE_ERROR
            if self.opening and (known := self.topics.get(topic)) is not None:
                self.opening.prefer(known, index)
            return ErrorCode.NOT_LEADER_OR_FOLLOWER
        return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION

    def exists(self, topic: str, index: int) -> bool:
        """Whether there is such a partition, here or elsewhere."""
        return 0 <= index < len(self._partitions.get(topic, ()))

    def has(self, partition: Partition) -> bool:
        """Whether the partition is still open on this broker."""
        return self.partition(partition.topic, partition.index) is partition

    def all_partitions(self) -> Iterator[Partition]:
        """Yield every partition that is open on this broker."""
        for partitions in self._partitions.values():
            for partition in partitions:
                if partition is not None:
                    yield partition

    def open_partitions(self, topic: KafkaTopic, now: Instant) -> None:
        """Open the logs of a topic that are not open yet."""
        self.add_partitions(topic, now, queued=False)

    def add_partitions(self, topic: KafkaTopic, now: Instant, *, queued: bool) -> None:
        """Like `open_partitions`, but a standalone broker may leave them `queued` in `opening`."""
        partitions = self._partitions.setdefault(topic.name, [])
        if self.replicas is not None:
            for index, known in enumerate(list(partitions)):
                if known is None:  # it may have been assigned to this broker since
                    self.replicas.open(topic, index, now)
        for index in range(len(partitions), topic.partitions):
            self._partition_count += 1
            partitions.append(None)
            if self.replicas is not None:
                self.replicas.open(topic, index, now)
            elif queued:
                self.opening.add(topic, index)
            else:
                self._take_log(topic, index, self.opening.open_now(topic, index, now))

    def _take_log(self, topic: KafkaTopic, index: int, found: Partition | None) -> None:
        self._partitions[topic.name][index] = found
        if found is None:
            self._unopened.add((topic.name, index))
        else:
            self.repairs.opened(found)

    def log_opened(
        self, topic: KafkaTopic, index: int, found: Partition | None, now: Instant
    ) -> None:
        """Serve a standalone broker's partition that a thread has opened."""
        self._take_log(topic, index, found)
        self.shards.log_opened((topic.name, index), found)
        if topic.name in self.internal:
            self.internal[topic.name].open_standalone(now)
            self.transactions.abort_orphans(now)
        elif found is not None and found.log.producers.transactions.producers:
            self.transactions.abort_orphans(now, found)

    def add(self, partition: Partition) -> None:
        """Register a partition whose replica has opened."""
        self._partitions[partition.topic][partition.index] = partition
        self.repairs.opened(partition)

    def topic_changed(self, topic: KafkaTopic, now: Instant) -> None:
        """Apply a new or changed topic from the cluster's metadata."""
        before = self.topics.get(topic.name)
        if before is not None and before.topic_id != topic.topic_id:
            self.topic_gone(before.topic_id, now)
            before = None
        self.topics.take(topic)
        self.open_partitions(topic, now)
        if before is not None:
            self.reconfigure(topic, now)
        if self.replicas is not None:
            self.replicas.topic_changed(before, topic, now)

    def topic_gone(self, topic_id: bytes, now: Instant) -> None:
        """Apply a topic deletion from the cluster's metadata."""
        topic = self.topics.by_id(topic_id)
        if self.replicas is not None:
            self.replicas.gone(topic_id)
        if topic is not None:
            self.topics.delete(topic)
            self.close_partitions(topic, now)

    def close_partitions(self, topic: KafkaTopic, now: Instant) -> None:
        """Close and delete the logs of a deleted topic; fetches that wait for it are answered."""
        for partition in self._partitions.pop(topic.name, []):
            self._partition_count -= 1
            if partition is not None:
                self.parked.look_again(partition.waiting)
                self._dirty.pop(partition, None)
                self._flush_due.pop(partition, None)
                self.gate.held.pop(partition, None)
                if partition.mode in (None, Mode.ACTIVE_STANDBY):
                    partition.log.abandon()
                else:
                    partition.close()
        self.opening.forget(topic)
        self.remove_logs(topic)
        for shards in self.internal.values():
            shards.topic_gone(topic, now)

    def remove_logs(self, topic: KafkaTopic) -> None:
        """Delete a deleted topic's files, unless they are still being opened."""
        if self.opening.uses_files_of(topic):
            return
        if self.replicas is None or not self.replicas.is_opening(topic.topic_id):
            self._remove_logs(topic)

    def let_go(self, partition: Partition) -> None:
        """Take a partition offline until it is reopened, and wake its parked fetches."""
        partition.given_up = True
        if self.has(partition):
            self._partitions[partition.topic][partition.index] = None
        self._dirty.pop(partition, None)
        self._flush_due.pop(partition, None)
        self.gate.held.pop(partition, None)
        self.parked.look_again(partition.waiting)
        self.groups_deposed(partition)

    def damaged(self, partition: Partition, damage: LogDamaged) -> ErrorCode:
        """Stop serving a partition whose files are corrupt.

        The log is closed, repaired and reopened. Returns the error code for clients.
        """
        if not partition.given_up:
            partition.given_up = True
            if not isinstance(damage, LogOutdated):
                self._damages.append((partition, str(damage)))
            if self.replicas is not None:
                self.replicas.lost.give_up(partition, damage)
            else:
                self.repairs.reopen(partition)
        if self.replicas is None:
            return ErrorCode.KAFKA_STORAGE_ERROR
        return ErrorCode.NOT_LEADER_OR_FOLLOWER  # another replica can serve it

    def take_damages(self) -> list[tuple[Partition, str]]:
        """Return the corruption found since the last call, for the runtime to log."""
        taken = self._damages
        self._damages = []
        return taken

    def log_config(self, topic: KafkaTopic) -> LogConfig:
        """Return the configuration of a topic's logs, with the clock offset and flush policy."""
        config = log_config(self.topics, topic)
        if self.space is not None:
            segment_bytes = min(config.segment_bytes, self.space.segment_bytes_max())
            config = msgspec.structs.replace(config, segment_bytes=segment_bytes)
        # Group records take their timestamps from the broker's monotonic clock.
        offset_ms = 0 if topic.is_internal else self._clock_offset_ms
        config = msgspec.structs.replace(
            config,
            clock_offset_ms=offset_ms,
            retention_clock=self.retention_clock,
            timestamp_after_max_ms=config.timestamp_after_max_ms + offset_ms,
            timestamp_before_max_ms=config.timestamp_before_max_ms - offset_ms,
        )
        if self.settings.flush is not Flush.NONE:  # every write is synced at once
            return config
        flush_ms = int(self.topics.config(topic, "flush.ms"))
        messages = int(self.topics.config(topic, "flush.messages")) if flush_ms else 1
        return msgspec.structs.replace(config, flush_ms=flush_ms, flush_messages=messages)

    def delete_records(self, partition: Partition, before: int, now: Instant) -> int | Refused:
        """Delete the records below an offset (−1: the high watermark), and return the new start.

        The start is durable on this broker. It reaches the other replicas asynchronously.
        """
        replica = partition.replica
        if replica is not None:
            assert self.replicas is not None
            if not (replica.takes_produce and self.replicas.is_original(partition)):
                return NOT_LEADER
        start = partition.log.start_offset
        try:
            done = partition.log.delete_records(before, now // NS_PER_MS, partition.high_watermark)
        except StorageFull as full:
            done = Refused(ErrorCode.KAFKA_STORAGE_ERROR, str(full))
        if partition.log.start_offset > start:
            self._start_moved(partition, now)
        return done

    def store_start(
        self, partition: Partition, offset: int, then: Callable[[Instant], None], now: Instant
    ) -> None:
        """Do the syncs of a later `delete_records` in a thread, and call `then`.

        `then` must check that the partition is still there.
        """
        replicas = self.replicas
        leads = replicas is None or replicas.is_original(partition)
        if leads and partition.log.start_offset <= offset <= partition.high_watermark:
            self._store_start(partition, offset, then, now)
        else:
            then(now)

    def follow_start(self, partition: Partition, now: Instant) -> None:
        """Apply a replica's deferred start offset, with the syncs in a thread."""
        log = partition.log
        replicas = self.replicas
        if replicas is None or partition in self._following_start or not self.has(partition):
            return
        start = min(log.deferred_start or 0, partition.high_watermark)
        cuts = log.cuts
        log.deferred_start = 0

        def apply(later: Instant) -> None:
            def delete(replica: BrokerReplica) -> Effects:
                if log.cuts == cuts:  # after a truncation the leader sends its start again
                    log.delete_records(start, later // NS_PER_MS, replica.high_watermark)
                    self._start_moved(partition, later)
                return []

            self._following_start.discard(partition)
            if self.has(partition) and log.is_usable:
                replicas.have(partition, delete, later)

        if start > log.start_offset:
            self._following_start.add(partition)
            self._store_start(partition, start, apply, now)

    def _store_start(
        self, partition: Partition, offset: int, then: Callable[[Instant], None], now: Instant
    ) -> None:
        replicas = self.replicas

        def stored(error: StorageError | None, later: Instant) -> None:
            if replicas is not None:
                replicas.lost.synced(partition, later)
            if error is not None and not isinstance(error, StorageFull) and self.has(partition):
                raise error
            then(later)

        if replicas is not None:  # it must not be reopened while the thread uses its files
            replicas.lost.syncing(partition)
        self.aside(partial(_storage_error, partition.log.store_start(offset)), stored, now)

    def _start_moved(self, partition: Partition, now: Instant) -> None:
        if partition.log.obsolete:
            self._removing[partition] = None
        log = partition.log
        if log.has_deleted_prefix and not partition.of.is_internal:
            if log.start_offset == log.end_offset:
                self._hurry_retention(now)
            elif is_trimmable(log):
                self.cleaner.hurry(Instant(now + _HURRY_NS))
        if self.replicas is not None and partition.replica is not None:
            self.replicas.have(partition, lambda replica: replica.start_moved(now), now)

    def _hurry_retention(self, now: Instant) -> None:
        self._next_retention = min(self._next_retention, Instant(now + _HURRY_NS))

    def _dynamic_changed(self, now: Instant) -> None:
        self.quotas.configure(self.dynamic.document.quotas)
        if self.topics.set_defaults(self.dynamic.values):
            for topic in self.topics:
                self.reconfigure(topic, now)

    def reconfigure(self, topic: KafkaTopic, now: Instant) -> None:
        """Apply a changed topic configuration to its logs and replicas."""
        config = self.log_config(topic)
        for partition in self._partitions[topic.name]:
            if partition is not None:
                if _retention(partition.log.config) != _retention(config):
                    self._hurry_retention(now)
                partition.log.config = config
                partition.of = topic
                self._flush_due.pop(partition, None)
                self.schedule_flush(partition)
                if self.replicas is not None:
                    self.replicas.configure(partition, now)

    def appended(self, partition: Partition) -> None:
        """Make a standalone broker's append visible, now or after the next group commit."""
        if self.settings.flush is Flush.NONE:
            self.advance(partition, partition.log.end_offset)
            self.schedule_flush(partition)
        if self.awaits_sync(partition):
            self._dirty[partition] = None

    def awaits_sync(self, partition: Partition) -> bool:
        """Whether a standalone broker acknowledges the last append only after a sync."""
        return self.settings.flush is not Flush.NONE or partition.log.must_flush

    def schedule_flush(self, partition: Partition) -> None:
        """Start the `flush.ms` timer of a partition that has unsynced records."""
        log = partition.log
        if log.config.flush_ms < UNLIMITED and log.synced_offset < log.end_offset:
            due = Instant((log.written_ms + log.config.flush_ms) * NS_PER_MS)
            self._flush_due.setdefault(partition, due)

    def dirty(self, partition: Partition) -> None:
        """Include the partition in the next group commit."""
        self._dirty[partition] = None

    def advance(self, partition: Partition, end: int) -> None:
        """Raise the high watermark to `end`, and wake the parked fetches."""
        if end > partition.high_watermark:
            partition.high_watermark = end
            if partition.waiting:
                self.parked.look_again(partition.waiting)


def _retention(config: LogConfig) -> tuple[int, int]:
    return config.retention_bytes, config.retention_ms


def _storage_error(work: Callable[[], None]) -> StorageError | None:
    try:
        work()
    except StorageError as error:
        return error
    return None


def log_config(topics: TopicStore, topic: KafkaTopic) -> LogConfig:
    """Derive the log configuration from a topic's settings."""

    def number(name: str) -> int:
        return int(topics.config(topic, name))

    policy = {each.strip() for each in topics.config(topic, "cleanup.policy").split(",")}
    if topic.is_internal:  # their coordinators trim them
        policy = {"delete"}
    interval = min(max(number("index.interval.bytes"), 1), _INDEX_INTERVAL_BYTES_MAX)
    index_entries = max(number("segment.index.bytes") // 8, 1)
    codec = topics.config(topic, "compression.type")
    level = number(f"compression.{codec}.level") if codec in ("gzip", "lz4", "zstd") else None
    return LogConfig(
        cleanup_policy=",".join(sorted(policy)),
        delete_retention_ms=number("delete.retention.ms"),
        min_compaction_lag_ms=number("min.compaction.lag.ms"),
        max_compaction_lag_ms=number("max.compaction.lag.ms"),
        min_cleanable_dirty_ratio=float(topics.config(topic, "min.cleanable.dirty.ratio")),
        segment_bytes=min(number("segment.bytes"), index_entries * max(interval, HEADER_BYTES)),
        index_interval_bytes=interval,
        segment_jitter_ms=min(number("segment.jitter.ms"), number("segment.ms")),
        log_append_time=topics.config(topic, "message.timestamp.type") == "LogAppendTime",
        compression=_CODECS.get(codec),
        compression_level=None if (codec, level) == ("gzip", -1) else level,
        segment_ms=number("segment.ms"),
        retention_bytes=number("retention.bytes") if "delete" in policy else -1,
        retention_ms=number("retention.ms") if "delete" in policy else -1,
        retains_from_arrival=topics.config(topic, "orderwire.retention.from") == "arrival",
        max_message_bytes=number("max.message.bytes"),
        timestamp_after_max_ms=number("message.timestamp.after.max.ms"),
        timestamp_before_max_ms=number("message.timestamp.before.max.ms"),
        delete_delay_ms=0,  # responses in flight hold their files open
    )
