"""What the broker's components use of their owners, `BrokerState` and `Replicas`."""

from collections.abc import Callable, Iterator
from typing import Any, Protocol, TypeAlias

from orderwire.base import Instant
from orderwire.broker.disk_usage import DiskUsage
from orderwire.broker.log import (
    LogConfig,
    LogDamaged,
    Refused,
)
from orderwire.broker.log.space import DiskSpace
from orderwire.broker.metadata.cluster import Cluster, Done
from orderwire.broker.metadata.dynamic_config import DynamicConfig
from orderwire.broker.metadata.topics import KafkaTopic, TopicStore
from orderwire.broker.operator_warnings import OperatorWarnings
from orderwire.broker.parked import ParkedRequests
from orderwire.broker.partitions import Partition
from orderwire.broker.replica_manager.flush_gate import FlushGate
from orderwire.broker.replica_manager.refused_producers import RefusedProducers
from orderwire.broker.replication.effects import Effects
from orderwire.broker.replication.view import BrokerId, PartitionView
from orderwire.broker.settings import BrokerSettings
from orderwire.kafka.error_codes import ErrorCode

DoAside: TypeAlias = Callable[
    [Callable[[], Any], Callable[[Any, Instant], None], Instant],
    None,
]
"""Starts a job in a worker thread, and passes its result to a callback in the broker's thread."""
Fits: TypeAlias = Callable[[PartitionView], bool]
"""Returns whether a partition's view is the one that a caller waits for."""
ROOT_LOGGER = "root"
LOG_LEVELS = ("FATAL", "ERROR", "WARN", "INFO", "DEBUG", "TRACE")


class Loggers(Protocol):
    """The runtime's loggers, with Kafka's names for levels."""

    def levels(self) -> dict[str, str]:
        """Return the effective level of each logger."""

    def set_level(self, name: str, level: str | None) -> None:
        """Set a level; None inherits the parent's."""


class ClusterAccess(Protocol):
    """This broker's identity and its access to the cluster."""

    me: BrokerId
    cluster: Cluster


class LocalReplicas(ClusterAccess, Protocol):
    """The replicas on this broker."""

    def will_open(self, topic_id: bytes, index: int) -> bool:
        """Whether a replica is being opened, and no full or hung disk prevents that."""

    def found(self, topic_id: bytes, index: int) -> Partition | None:
        """Return a local partition by topic id."""

    def is_original(self, partition: Partition) -> bool:
        """Whether this broker leads the partition."""

    def readers(self, partition: Partition) -> list[BrokerId]:
        """Return the live members of the ISR, ascending."""

    def reaches(self, broker: BrokerId) -> bool:
        """Whether `broker` is this broker or is connected to it."""

    def when(self, topic: KafkaTopic, index: int, fits: Fits, done: Done) -> None:
        """Call `done` when a new view of the partition satisfies `fits`."""

    def announce_offline(self, partition: Partition, reason: str) -> None:
        """Resign for a replica that has closed, and notify the other replicas."""

    def carry_out(self, partition: Partition, effects: Effects, now: Instant) -> None:
        """Apply a replica's effects in order."""

    def refuse_asked(self, partition: Partition, result: Refused) -> None:
        """Fail the produce requests that wait for the partition."""


class PartitionLookup(Protocol):
    """Finds topics and local partitions."""

    settings: BrokerSettings
    topics: TopicStore

    @property
    def replicas(self) -> LocalReplicas | None:
        """None on a standalone broker."""

    def partition(self, topic: str, index: int) -> Partition | None:
        """Return a partition if it is open on this broker."""

    def has(self, partition: Partition) -> bool:
        """Whether the partition is still open on this broker."""

    def all_partitions(self) -> Iterator[Partition]:
        """Yield every open partition."""


class PartitionOwner(PartitionLookup, Protocol):
    """Also trims partitions, takes them offline and reopens them."""

    aside: DoAside

    def delete_records(self, partition: Partition, before: int, now: Instant) -> int | Refused:
        """Delete the records below an offset and return the new log start."""

    def store_start(
        self, partition: Partition, offset: int, then: Callable[[Instant], None], now: Instant
    ) -> None:
        """Do the syncs of a later `delete_records` in a thread, and call `then`."""

    def damaged(self, partition: Partition, damage: LogDamaged) -> ErrorCode:
        """Report corruption and return the error code for clients."""

    def let_go(self, partition: Partition) -> None:
        """Take a partition offline."""

    def open_partitions(self, topic: KafkaTopic, now: Instant) -> None:
        """Open the topic's partitions that are not open yet."""


class ReplicaHost(PartitionOwner, Protocol):
    """What `Replicas` needs to open replicas and apply their effects."""

    gate: FlushGate
    parked: ParkedRequests
    refused: RefusedProducers
    dynamic: DynamicConfig
    remove_replica: Callable[[KafkaTopic, int], None]
    space: DiskSpace | None
    disk_usage: DiskUsage
    warnings: OperatorWarnings

    def add(self, partition: Partition) -> None:
        """Register a partition whose replica has opened."""

    def log_config(self, topic: KafkaTopic) -> LogConfig:
        """Return the configuration of the topic's logs."""

    def reconfigure(self, topic: KafkaTopic, now: Instant) -> None:
        """Apply a changed topic configuration."""

    def remove_logs(self, topic: KafkaTopic) -> None:
        """Delete the files of a deleted topic."""

    def advance(self, partition: Partition, end: int) -> None:
        """Raise the high watermark to `end`."""

    def follow_start(self, partition: Partition, now: Instant) -> None:
        """Apply the log's deferred start offset, with the syncs in a thread."""

    def dirty(self, partition: Partition) -> None:
        """Include the partition in the next group commit."""

    def schedule_flush(self, partition: Partition) -> None:
        """Start the `flush.ms` timer if the partition has unsynced records."""

    def groups_recovered(self, partition: Partition, now: Instant) -> None:
        """Take over the groups in a partition of the internal topic."""

    def groups_advanced(self, partition: Partition, now: Instant) -> None:
        """Report a new high watermark in the internal topic."""

    def groups_deposed(self, partition: Partition) -> None:
        """Drop the groups in a partition that this broker no longer leads."""
