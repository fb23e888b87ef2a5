"""A data directory's identity and its copy of the cluster metadata (`cluster.json`).

After a metadata change, a broker increments its directory's checkpoint in ZooKeeper and then saves
the metadata with that number. ZooKeeper orders all writes, so an ensemble that has the checkpoint
also has everything the broker saw before it. Only this directory increments the number. Unlike a
zxid, it therefore stays behind in a restored ensemble, however much other clients write.
"""

import msgspec

from orderwire.base import OrderwireError
from orderwire.base.parsing import UNREADABLE
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replication.view import BrokerId, Loss, PartitionView

RECORD_FILE = "cluster.json"
RECORD_VERSION = 2
DELETIONS_MAX = 10_000
"""Deleted topic ids in a directory record. ZooKeeper keeps all of them."""


class MetadataMismatch(OrderwireError):
    """The data directory does not match the metadata or options the broker was given."""


class PartitionState(msgspec.Struct, frozen=True, omit_defaults=True):
    """The persistent part of a partition's znodes."""

    epoch: int
    isr_version: int
    isr: tuple[BrokerId, ...]
    losses: tuple[Loss, ...] = ()
    unclean: bool = False

    @classmethod
    def of(cls, view: PartitionView) -> "PartitionState":
        """Extract the state from a view."""
        return cls(view.epoch, view.version, view.isr, view.losses, view.unclean)

    @property
    def position(self) -> tuple[int, int]:
        """Sort key that increases with every change of the state."""
        return self.epoch, self.isr_version


class DirectoryRecord(msgspec.Struct, kw_only=True):
    """Content of `cluster.json`. Topic ids used as keys are hexadecimal."""

    version: int = 1
    """Version 1 has only `cluster_id`."""
    cluster_id: str
    node_id: int | None = None
    directory_id: str = ""
    checkpoint: int = 0
    generation: int = 0
    """Number of times the cluster's metadata has been recovered."""
    revision: int = 0
    """Orders the records of different brokers within a generation."""
    topics: dict[str, KafkaTopic] = {}
    partitions: dict[str, dict[int, PartitionState]] = {}
    deleted: list[str] = []
    security: dict[str, bytes] = {}
    """The znodes that hold users and ACLs, by path."""
    next_producer_id: int = 0
    foreign: tuple[str, ...] = ()
    """Preserved from version 1, whose brokers delete unknown topics that are not listed here."""
    running_in: str = ""
    """The `file_identity` of the directory's lock file; empty after a clean stop."""

    def mismatch(self, cluster_id: str | None, checkpoint: int) -> str | None:
        """Explain why an ensemble with this cluster id and checkpoint must not be used."""
        if cluster_id is None:
            return f"it holds no cluster, but the directory belongs to cluster {self.cluster_id}"
        if cluster_id != self.cluster_id:
            return f"it holds cluster {cluster_id}, but the directory belongs to {self.cluster_id}"
        if checkpoint < self.checkpoint:
            return (
                f"its metadata is older than the directory's (checkpoint {checkpoint}, expected"
                f" {self.checkpoint}), as after a restore from a backup"
            )
        return None


def decode_record(data: bytes, path: str) -> DirectoryRecord:
    """Parse a directory record. Raises MetadataMismatch."""
    try:
        record = msgspec.json.decode(data, type=DirectoryRecord)
    except UNREADABLE as error:
        raise MetadataMismatch(
            f"{path} is corrupt: {error}. If ZooKeeper is intact, move the file away and start the"
            " broker with its usual --node-id and --zookeeper"
        ) from None
    if not 1 <= record.version <= RECORD_VERSION:
        raise MetadataMismatch(
            f"{path} has format version {record.version}, but this release reads versions 1 to"
            f" {RECORD_VERSION}; use the release that wrote it"
        )
    return record
