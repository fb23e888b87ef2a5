"""A broker's data directory: one owner at a time, its own files, one directory per partition.

DIR/lock  broker.json  topics.json  cluster.json
DIR/topics/<topic id>/<partition>/…
DIR/created/<topic id>-<partition>
"""

import logging
import os
import re
import shlex
import shutil
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import msgspec

from orderwire.base import NS_PER_MS, Instant
from orderwire.base.errors import OrderwireError
from orderwire.base.locks import open_locked
from orderwire.broker.coordination.directory import (
    RECORD_FILE,
    DirectoryRecord,
    MetadataMismatch,
    decode_record,
)
from orderwire.broker.coordination.recovery import summarize_replica
from orderwire.broker.log import (
    DiskStorage,
    LogConfig,
    LogDamaged,
    PartitionLog,
    StorageError,
    descriptors,
)
from orderwire.broker.log.space import DiskSpace
from orderwire.broker.metadata.producer_ids import REMEDY
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.repair.opening import open_log
from orderwire.broker.replication.active.orphans import Orphans
from orderwire.broker.replication.active.pending_journal import PendingJournal
from orderwire.broker.replication.lanes.cuts import CutHistory
from orderwire.broker.replication.lanes.lane import LaneFiles
from orderwire.broker.replication.settings import Mode
from orderwire.broker.storage.created import CreatedLogs, missing_remedy
from orderwire.broker.storage.private import PrivateStorage

_LOG = logging.getLogger(__name__)
_DELETED = ".deleted"
_TOPIC = re.compile(r"[0-9a-f]{32}")


def read_record(directory: Path) -> DirectoryRecord | None:
    """Return a cluster member's directory record, if any.  Raises MetadataMismatch."""
    path = directory / RECORD_FILE
    return decode_record(path.read_bytes(), str(path)) if path.exists() else None


def write_record(directory: Path, record: DirectoryRecord, space: DiskSpace | None = None) -> None:
    """Replace the directory record durably.  It is private because it holds credentials."""
    PrivateStorage(directory, space).replace_file(RECORD_FILE, msgspec.json.encode(record))


def is_standalone(directory: Path) -> bool:
    """Return whether a standalone broker has stored topics, users or ACLs here."""
    return (directory / "topics.json").exists() or (directory / "security.json").exists()


def partition_directories(directory: Path) -> dict[str, dict[int, Path]]:
    """Return the stored partitions by topic id and index."""
    found: dict[str, dict[int, Path]] = {}
    for path in sorted(directory.glob("topics/*/*")):
        if _TOPIC.fullmatch(path.parent.name) and path.name.isdecimal() and path.is_dir():
            found.setdefault(path.parent.name, {})[int(path.name)] = path
    return found


def recover_command(
    directory: Path, zookeeper: str = "HOST:PORT", node_id: int | None = None
) -> str:
    """Return the command that previews a recovery from this directory, for error messages."""
    member = re.fullmatch(r"broker-\d+", directory.name)
    words = ["--data", str(directory.parent if member else directory)]
    if not (member and (directory.parent / "zookeeper").is_dir()):
        words += ["--zookeeper", zookeeper]
    if node_id is not None:
        words += ["--node-id", str(node_id)]
    return f"orderwire cluster recover {shlex.join(words)} --dry-run"


def _check_standalone(directory: Path) -> None:
    if (record := read_record(directory)) is not None:
        # Earlier releases let one directory be used in both ways.
        also = f". To serve its standalone topics instead, move {RECORD_FILE} out of it"
        raise MetadataMismatch(
            f"{directory} belongs to cluster {record.cluster_id}. Start it with --zookeeper. If"
            f" ZooKeeper's data is lost, rebuild it: {recover_command(directory)}"
            + (also if record.version == 1 and is_standalone(directory) else "")
        )
    if (directory / "topics.json").exists() and not (directory / "broker.json").exists():
        raise MetadataMismatch(f"{directory} holds topics but no broker.json. {REMEDY}")
    sizes = (path.stat().st_size for path in directory.glob("topics/*/*/*.log"))
    if not (directory / "topics.json").exists() and any(sizes):
        raise MetadataMismatch(
            f"{directory} holds logs but no topics.json. Restore that file, add --zookeeper if this"
            f" was a cluster member, or build a cluster from the logs: {recover_command(directory)}"
        )


def _has_unreplicated_batches(partition: Path, node_id: int) -> bool:
    """Whether an active-active replica holds batches outside its committed log."""
    if not _auxiliary_files(partition):
        return False
    storage = DiskStorage(partition)
    with suppress(LogDamaged):
        log = summarize_replica(storage)
        if log.mode is not Mode.ACTIVE_ACTIVE_LANES:
            return bool(len(Orphans(storage)) or len(PendingJournal(storage, 0, log.end)))
        cuts = CutHistory(storage, log.end).records
        committed = [cut.end_of(node_id) for cut in cuts if cut.end_offset <= log.committed]
        return LaneFiles(storage, max(committed, default=0)).uncommitted_bytes > 0
    return True


def _auxiliary_files(partition: Path) -> list[Path]:
    return [path for kind in ("pending", "orphans", "lane") for path in partition.glob(f"{kind}-*")]


class DataDirectoryInUse(OrderwireError):
    """Another process has locked the data directory."""


def lock_directory(directory: Path) -> int:
    """Lock a data directory until the returned descriptor is closed.  Raises DataDirectoryInUse."""
    if (lock := open_locked(directory / "lock", 0o644)) is None:
        raise DataDirectoryInUse(
            f"{directory} is locked by another broker; stop it, or choose another directory"
        )
    return lock


class _PartitionStorage(DiskStorage):
    def spare_bytes(self) -> int:
        assert self._space is not None
        return self._space.spare_bytes()


class BrokerFiles:
    """The data directory, locked."""

    def __init__(self, directory: Path, *, alone: bool = False) -> None:
        """Lock the directory, creating it if necessary.

        `alone` refuses the directory of a cluster member.
        Raises DataDirectoryInUse, MetadataMismatch, StorageError.
        """
        self.space = DiskSpace(directory)
        self.storage = DiskStorage(directory, self.space)
        self._topics = directory / "topics"
        self._lock = lock_directory(directory)
        if alone:
            try:
                _check_standalone(directory)
            except BaseException:
                self.close()
                raise
        self._created = CreatedLogs(directory)
        self._missing: set[Path] = set()
        if alone and not (directory / "topics.json").exists():
            self._created.begin()
        DiskStorage(self._topics, self.space)  # creates it durably
        for left in self._topics.glob("*" + _DELETED):
            self.discard(left)

    def path_of(self, topic: KafkaTopic, index: int) -> Path:
        """Return the path of one partition's directory."""
        return self._topics / topic.topic_id.hex() / str(index)

    def storage_of(self, topic: KafkaTopic, index: int) -> DiskStorage:
        """Return one partition's directory, creating it if necessary."""
        return _PartitionStorage(self.path_of(topic, index), self.space)

    def open_log(
        self, topic: KafkaTopic, index: int, config: LogConfig, now: Instant
    ) -> PartitionLog:
        """Open, repair or create one partition's log. Raises StorageError."""
        if self.path_of(topic, index) in self._missing:
            raise LogDamaged("its files are missing")
        storage = self.storage_of(topic, index)
        try:
            log = open_log(storage, config, now // NS_PER_MS)
        except LogDamaged as damage:
            raise LogDamaged(
                f"{damage}. Restore {self.path_of(topic, index)} from a backup, or delete the topic"
            ) from damage
        self._created.add(topic, index)
        found = log.recovery
        if found.cut_bytes:
            _LOG.warning(
                "%s-%d: truncated %d bytes after the last valid batch: %s",
                topic.name,
                index,
                found.cut_bytes,
                found.reason,
            )
        return log

    def set_aside(self, topic: KafkaTopic) -> Path | None:
        """Rename a deleted topic's directory; returns what `discard` may delete."""
        self._created.remove(topic)
        return self._rename_as_deleted(self._topics / topic.topic_id.hex())

    def remove_replica(self, topic: KafkaTopic, index: int, node_id: int) -> None:
        """Delete a partition's directory, if it exists. Blocks. Raises StorageError."""
        path = self.path_of(topic, index)
        if _has_unreplicated_batches(path, node_id):
            kept = self._topics.parent / "removed" / f"{path.parent.name}-{index}-{time.time_ns()}"
            DiskStorage(kept)  # creates it durably
            try:
                for file in _auxiliary_files(path):
                    file.replace(kept / file.name)
            except OSError as error:
                raise StorageError(f"cannot move files to {kept}: {error.strerror}") from error
            _LOG.warning(
                "%s-%d was reassigned while this replica held uncommitted or orphaned batches,"
                " which may be acks=1 records that the partition lacks; they are kept in %s",
                topic.name,
                index,
                kept,
            )
        aside = self._rename_as_deleted(path, f"{path.parent.name}-{index}")
        if aside is not None:
            _LOG.info("deleting %s-%d: it was reassigned to other brokers", topic.name, index)
            self.discard(aside)

    def _rename_as_deleted(self, path: Path, name: str = "") -> Path | None:
        aside = self._topics / ((name or path.name) + _DELETED)
        try:
            path.replace(aside)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise StorageError(f"cannot rename {path}: {error.strerror}") from error
        return aside

    def discard(self, aside: Path) -> None:
        """Delete a directory that was set aside; open files stay readable."""
        shutil.rmtree(aside, ignore_errors=True)
        descriptors.forget_deleted()

    def _strays(self, topics: set[str]) -> list[Path]:
        return [
            path
            for path in sorted(self._topics.iterdir())
            if path.name not in topics and not path.name.endswith(_DELETED)
        ]

    def report_strays(self, topics: set[str]) -> None:
        """Warn of directories that no topic owns: they were left by a crash, or by a restore."""
        for path in self._strays(topics):
            _LOG.warning("ignoring %s: it belongs to no topic", path)

    def report_missing(self, topic: KafkaTopic) -> None:
        """Log the lost partitions of a standalone broker's stored topic; they will not open."""
        for index, path in self._created.missing(topic).items():
            self._missing.add(path)
            self._created.add(topic, index)
            remedy = missing_remedy(topic.name, index)
            _LOG.error("%s-%d: %s is missing or empty. %s", topic.name, index, path, remedy)

    def set_strays_aside(
        self, topics: set[str], cluster_id: str, deleted: Collection[str] = ()
    ) -> list[Path]:
        """Rename the directories of `deleted` topics; returns what `discard` may delete.

        Any other directory that is not in `topics` is kept and reported.  Raises StorageError.
        """
        aside = []
        for path in self._strays(topics):
            if path.name in deleted:
                _LOG.info("deleting %s: its topic was deleted while this broker was down", path)
                aside.append(self._rename_as_deleted(path))
            elif _TOPIC.fullmatch(path.name):
                _LOG.warning(
                    "keeping %s: cluster %s has neither this topic nor a record of its deletion."
                    " Remove it if it is obsolete, or stop all brokers and restore it: %s",
                    path,
                    cluster_id,
                    recover_command(self._topics.parent),
                )
        return [path for path in aside if path is not None]

    def close(self) -> None:
        """Unlock the directory."""
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1
