"""Check ZooKeeper against a broker's data directory, and keep the directory's record current.

Each save increments a checkpoint in ZooKeeper first and on disk second. A ZooKeeper whose
checkpoint is below the directory's has therefore lost data, and the broker must not act on it.

The directory can be the outdated one, too. As leaders, its replicas would truncate newer records:

- It is an old copy if ZooKeeper has confirmed a later checkpoint of it. The checkpoint also
  advances periodically and at a clean stop, because records change without any metadata change.
- It was replaced if another directory has since confirmed a checkpoint under the same node id.
- It may be a recent copy if it was not stopped cleanly, and its files are not the ones in which the
  broker ran. Moving a crashed broker looks the same, so its replicas are only marked unconfirmed.
"""

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec

from orderwire.base.file_identity import file_identity
from orderwire.base.znodes import CheckVersion, Malformed, Set
from orderwire.broker.cluster.zookeeper_deletion import descendants
from orderwire.broker.coordination import layout
from orderwire.broker.coordination.directory import (
    DELETIONS_MAX,
    RECORD_VERSION,
    DirectoryRecord,
    MetadataMismatch,
    PartitionState,
)
from orderwire.broker.coordination.recovery import known_epoch
from orderwire.broker.log import DiskStorage, Storage, StorageError
from orderwire.broker.log.space import DiskSpace
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replication.durable_state import DurableState
from orderwire.broker.replication.view import PartitionView
from orderwire.broker.storage.files import (
    is_standalone,
    partition_directories,
    read_record,
    recover_command,
    write_record,
)
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.errors import (
    MultiRefused,
    NoZnode,
    ZookeeperRefused,
    ZookeeperUnavailable,
)
from orderwire.net.zookeeper.folder import READ_AT_ONCE

_LOG = logging.getLogger(__name__)
CHECKPOINT_S = 30.0
"""The longest interval between two checkpoints."""
_RETRY_S = 1.0
_LEADER_SAVE_S = 6.0
_REMOVAL_DELAY_S = 1.0
"""Removed users and ACLs are saved late, in case the whole tree is being deleted znode by znode."""
_StoredLog = tuple[KafkaTopic, int, int]
"""A topic, a partition, and the highest leader epoch in its directory."""


async def read_znode(client: ZookeeperClient, path: str) -> bytes | None:
    """Return a znode's data, or None if it does not exist."""
    try:
        return (await client.get(path)).data
    except NoZnode:
        return None


async def read_number(client: ZookeeperClient, path: str) -> int:
    """Return the number in a znode, or 0 if it is missing or empty."""
    return layout.decode_number(path, await read_znode(client, path) or b"0")


def _lock_identity(directory: Path) -> str:
    try:
        return file_identity(directory / "lock")
    except FileNotFoundError:
        return ""


class LocalMetadata:
    """The directory record of a running cluster member."""

    def __init__(self, directory: Path, node_id: int) -> None:
        """Load the record of a locked directory. Raises MetadataMismatch."""
        record = read_record(directory)
        if record is None and is_standalone(directory):
            raise MetadataMismatch(
                f"{directory} belongs to a standalone broker. Start it without --zookeeper, or make"
                f" it a new cluster's first member: {recover_command(directory, node_id=node_id)}"
            )
        record = record or DirectoryRecord(cluster_id="")
        if record.node_id not in (None, node_id):
            raise MetadataMismatch(
                f"{directory} belongs to broker {record.node_id}, not {node_id}. Start it with"
                f" --node-id {record.node_id}, or give broker {node_id} an empty directory"
            )
        record.version, record.node_id = RECORD_VERSION, node_id
        record.directory_id = record.directory_id or secrets.token_hex(16)
        self._may_be_copy = record.running_in not in ("", _lock_identity(directory))
        self.record = record
        self.on_mismatch: Callable[[MetadataMismatch], None] | None = None
        self.mismatch: MetadataMismatch | None = None
        """Permanent once set: every later connection and save fails."""
        self.space: DiskSpace | None = None
        """Frees space for the record when the disk is full."""
        self.has_peers = False
        """Whether another broker had joined the cluster before this one did."""
        self._directory = directory
        self._path = f"{layout.CHECKPOINTS}/{record.directory_id}"
        self._confirmed_path = f"{self._path}/{node_id}"
        """Holds a checkpoint that has reached the disk, so a directory below it was restored."""
        self._on_disk = record.checkpoint
        """The checkpoint in the saved record; never above `record.checkpoint`."""
        self._joined = self._restore_checked = False
        self._changes = self._attempted = self._saved = 0
        """Change counters: `_saved` <= `_attempted` <= `_changes`. A failed write is an attempt."""
        self._changed_at: dict[str, dict[int, int]] = {}
        """`_changes` at each partition's last change, which tells whether its leader must save."""
        self._due = asyncio.Event()
        self._saving = asyncio.Lock()
        self._writing: asyncio.Future[None] | None = None

    async def verify(self, client: ZookeeperClient) -> None:
        """Check a new connection, without writing to ZooKeeper.

        On a mismatch, sets `mismatch` and raises ZookeeperUnavailable.
        """
        if self.mismatch is not None:
            raise ZookeeperUnavailable(str(self.mismatch))
        await client.sync(layout.ROOT)
        reason = None
        if await client.exists(layout.RECOVERING):
            reason = "a recovery is running or was interrupted"
        elif self.record.cluster_id:
            found = await read_znode(client, layout.CLUSTER_ID)
            cluster_id = None if found is None else found.decode(errors="replace")
            reason = self.record.mismatch(cluster_id, await read_number(client, self._path))
        if reason is None and not self._joined:
            reason = await self._compare_logs(client)
        if reason is not None:
            raise self._refuse(client, reason)
        await client.exists(layout.CLUSTER_ID, self._changed)  # Notice a deletion of the tree.

    async def _compare_logs(self, client: ZookeeperClient) -> str | None:
        """Compare the logs themselves: the record may be missing, or be of version 1."""
        stored = await asyncio.to_thread(self._stored_epochs)
        if not stored and not self.record.topics:
            return None
        topics: dict[str, KafkaTopic] = {}
        with contextlib.suppress(NoZnode):
            for name in await client.children(layout.TOPICS):
                with contextlib.suppress(NoZnode, Malformed):
                    znode = await client.get(layout.topic_path(name))
                    topic = layout.decode_topic(name, znode.data)
                    topics[topic.topic_id.hex()] = topic
        for key in sorted({*stored, *self.record.topics} - set(topics)):
            if await client.exists(f"{layout.DELETED}/{key}"):
                self.topic_deleted(key)
                stored.pop(key, None)
            elif key not in stored:
                self._forget(key)
        if stored and not self.record.cluster_id and not stored.keys() & topics.keys():
            return "it has none of the topics stored in the directory"
        logs = [(topics[key], *each) for key in topics for each in stored.get(key, {}).items()]
        for start in range(0, len(logs), READ_AT_ONCE):
            checks = [self._compare_log(client, *log) for log in logs[start : start + READ_AT_ONCE]]
            for reason in await asyncio.gather(*checks):
                if reason is not None:
                    return reason
        if not self._restore_checked:
            me = self.record.node_id
            shared = [log for log in logs if log[0].replicas[log[1]] != (me,)]
            await self._check_age(client, shared)
            self._restore_checked = True
        return None

    async def _check_age(self, client: ZookeeperClient, logs: list[_StoredLog]) -> None:
        """Keep the replicas of an outdated directory from truncating the other replicas."""
        if await read_number(client, self._confirmed_path) > self._on_disk:
            await self._make_blank(logs, "was restored from a backup")
            return
        is_replaced = await self._is_replaced(client)
        if is_replaced and self._on_disk:
            stale = [log for log in logs if not await self._is_still_only_member(client, *log)]
            await self._make_blank(stale, "has been replaced by another directory meanwhile")
        elif logs and (is_replaced or self._may_be_copy):  # Without a record, its id is new.
            await asyncio.to_thread(self._mark, logs, DurableState.make_unconfirmed)
            _LOG.warning(
                "%s may be an outdated copy. Its %d replicated partitions lead only after all their"
                " in-sync replicas have responded, so start or replace the other brokers too",
                self._directory,
                len(logs),
            )

    async def _is_replaced(self, client: ZookeeperClient) -> bool:
        """Whether another directory has been the last to run under this node id."""
        written: dict[str, int] = {}
        with contextlib.suppress(NoZnode):
            for name in await client.children(layout.CHECKPOINTS):
                path = f"{layout.CHECKPOINTS}/{name}/{self.record.node_id}"
                with contextlib.suppress(NoZnode):
                    written[path] = (await client.get(path)).modified_zxid
        return max(written.values(), default=0) > written.get(self._confirmed_path, 0)

    async def _is_still_only_member(
        self, client: ZookeeperClient, topic: KafkaTopic, index: int, epoch: int
    ) -> bool:
        """Whether the partition has waited for this log, as when its disk was not mounted."""
        paths = layout.PartitionPaths(topic.name, index)
        with contextlib.suppress(NoZnode, Malformed):
            isr = layout.decode_isr(paths.isr, (await client.get(paths.isr)).data).isr
            return isr == (self.record.node_id,) and await read_number(client, paths.epoch) == epoch
        return False

    async def _make_blank(self, logs: list[_StoredLog], reason: str) -> None:
        await asyncio.to_thread(self._mark, logs, DurableState.make_blank)
        _LOG.warning(
            "%s %s, so its %d replicated partitions must catch up before they can lead. Those with"
            " no other in-sync replica stay offline: start all brokers, then request an unclean"
            " leader election",
            self._directory,
            reason,
            len(logs),
        )

    def _mark(self, logs: list[_StoredLog], mark: Callable[[Storage], None]) -> None:
        paths = partition_directories(self._directory)
        for topic, index, _ in logs:
            mark(DiskStorage(paths[topic.topic_id.hex()][index], self.space))

    def _stored_epochs(self) -> dict[str, dict[int, int]]:
        return {
            key: {index: known_epoch(DiskStorage(path)) for index, path in paths.items()}
            for key, paths in partition_directories(self._directory).items()
        }

    async def _compare_log(
        self, client: ZookeeperClient, topic: KafkaTopic, index: int, epoch: int
    ) -> str | None:
        name, me = f"{topic.name}-{index}", self.record.node_id
        recorded = self.record.topics.get(topic.topic_id.hex())
        if recorded is not None and topic.revision < recorded.revision:
            return f"its replica assignment of {topic.name} is older than the directory's"
        # Only a saved record proves that the directory is this broker's and ZooKeeper is current.
        removed = self._on_disk > 0 and me in topic.removed.get(index, ())
        if index >= topic.partitions or not (me in topic.replicas[index] or removed):
            return f"it does not assign the stored partition {name} to --node-id {me}"
        path = layout.PartitionPaths(topic.name, index).epoch
        with contextlib.suppress(NoZnode, Malformed):  # Such a partition is never opened.
            found = layout.decode_number(path, (await client.get(path)).data)
            if found < epoch:
                return f"its leader epoch {found} for {name} is older than the log's epoch {epoch}"
        return None

    def _refuse(self, client: ZookeeperClient, reason: str) -> ZookeeperUnavailable:
        if self.mismatch is None:
            self.mismatch = MetadataMismatch(
                f"ZooKeeper at {client.ensemble} does not match {self._directory}: {reason}."
                " No data was deleted. Check the --zookeeper address and folder. If ZooKeeper lost"
                " data, stop all brokers and rebuild it from all their directories:"
                f" {recover_command(self._directory, client.ensemble)}"
            )
            if self.on_mismatch is not None:
                self.on_mismatch(self.mismatch)
        return ZookeeperUnavailable(str(self.mismatch))

    async def join(self, client: ZookeeperClient, cluster_id: str) -> None:
        """Save the first checkpoint of a session, after registering and reading the metadata."""
        self.record.cluster_id = cluster_id
        self.record.running_in = _lock_identity(self._directory)
        await client.ensure(self._confirmed_path)
        members = [path.rsplit("/", 2) for path in await descendants(client, layout.CHECKPOINTS)]
        self.has_peers = any(
            folder == layout.CHECKPOINTS and node != str(self.record.node_id)
            for folder, _, node in members
        )
        await client.exists(layout.CLUSTER_ID, self._changed)
        self.record.generation = await read_number(client, layout.GENERATION)
        # A directory restored from a backup must not move its checkpoint backwards.
        self.record.checkpoint = max(self.record.checkpoint, await read_number(client, self._path))
        self.producer_ids_taken(await read_number(client, layout.PRODUCER_IDS))
        self._joined = True
        await self.save(client)

    def topic_changed(self, topic: KafkaTopic) -> None:
        """Record a new or changed topic."""
        self.record.topics[topic.topic_id.hex()] = topic
        self._changed()

    def topic_deleted(self, key: str) -> None:
        """Record that ZooKeeper has a deletion record for this topic id."""
        self._forget(key)
        if key not in self.record.deleted:
            self.record.deleted = [*self.record.deleted, key][-DELETIONS_MAX:]
            self._changed()

    def _forget(self, key: str) -> None:
        for table in (self.record.topics, self.record.partitions, self._changed_at):
            table.pop(key, None)

    def security_changed(self, znodes: Mapping[str, bytes]) -> None:
        """Record the znodes that hold users and ACLs."""
        before, self.record.security = self.record.security, dict(znodes)
        self._changes += 1
        delay_s = 0 if znodes.items() - before.items() else _REMOVAL_DELAY_S
        asyncio.get_running_loop().call_later(delay_s, self._due.set)

    def producer_ids_taken(self, end: int) -> None:
        """Record that the producer ids below `end` are reserved."""
        self.record.next_producer_id = max(self.record.next_producer_id, end)
        self._changed()

    async def viewed(
        self, client: ZookeeperClient, topic: KafkaTopic, index: int, view: PartitionView
    ) -> None:
        """Record a view before the replica acts on it. Only the leader waits for the disk."""
        key, state = topic.topic_id.hex(), PartitionState.of(view)
        states = self.record.partitions.setdefault(key, {})
        changed_at = self._changed_at.setdefault(key, {})
        before = states.get(index)
        if before is not None and state.position < before.position:
            reason = f"its state of {topic.name}-{index} is older than the directory's"
            raise self._refuse(client, reason)
        if state != before:
            self._changed()
            states[index], changed_at[index] = state, self._changes
        if view.original == self.record.node_id and changed_at.get(index, 0) > self._attempted:
            with contextlib.suppress(TimeoutError):  # A leader whose disk hangs must still resign.
                async with asyncio.timeout(_LEADER_SAVE_S):
                    await self.save(client)

    def _changed(self) -> None:
        self._changes += 1
        self._due.set()

    async def save(self, client: ZookeeperClient) -> None:
        """Save all changes so far; concurrent callers share a write. Raises as the client does.

        A disk error is logged and retried later: a broker with a full disk must still lead its
        partitions, so that clients can read and delete them.
        """
        wanted = self._changes
        async with self._saving:
            await self.drain()
            if self.mismatch is not None:
                raise ZookeeperUnavailable(str(self.mismatch))
            if not self._joined or self._attempted >= wanted:
                return
            changes, record = self._changes, self.record
            copy = msgspec.structs.replace(
                record,
                checkpoint=record.checkpoint + 1,
                topics=dict(record.topics),
                partitions={key: dict(states) for key, states in record.partitions.items()},
            )
            try:
                revision, *_ = await client.multi(
                    Set(layout.CHECKPOINTS, b""),
                    Set(self._path, b"%d" % copy.checkpoint),
                    CheckVersion(layout.CLUSTER_ID),
                )
            except MultiRefused as error:
                raise self._refuse(client, f"{error.operation.path} was deleted") from None
            assert isinstance(revision, int)
            record.checkpoint, copy.revision = copy.checkpoint, revision
            self._writing = asyncio.ensure_future(self._write(copy, changes))
            await self.drain()
            with contextlib.suppress(NoZnode):  # A wipe is reported by the next save.
                await client.set(self._confirmed_path, b"%d" % self._on_disk)

    async def leave(self, client: ZookeeperClient) -> None:
        """Save the checkpoint of a clean stop, which outdates all copies taken before it."""
        self.record.running_in = ""
        self._changed()
        await self.save(client)

    async def _write(self, record: DirectoryRecord, changes: int) -> None:
        try:
            await asyncio.to_thread(write_record, self._directory, record, self.space)
            self._saved, self._on_disk = changes, record.checkpoint
        except StorageError as error:
            if self._saved == self._attempted:
                _LOG.error("cannot save the metadata in %s, retrying: %s", self._directory, error)
        self._attempted = changes

    async def drain(self) -> None:
        """Wait for a write in progress, which continues when its caller is cancelled."""
        if self._writing is not None:
            await asyncio.shield(self._writing)

    async def run(self, client: ZookeeperClient) -> None:
        """Save changes in the background until cancelled."""
        while self.mismatch is None:
            try:
                async with asyncio.timeout(CHECKPOINT_S):
                    await self._due.wait()
            except TimeoutError:
                self._changed()
            self._due.clear()
            wanted = self._changes
            with contextlib.suppress(ZookeeperUnavailable, ZookeeperRefused):
                await self.save(client)
            if self._saved < wanted:
                await asyncio.sleep(_RETRY_S)
                self._changed()
