"""Rebuild a stopped cluster's metadata in ZooKeeper from the brokers' data directories.

Each broker keeps a copy of the metadata. `plan_recovery` merges these copies with what ZooKeeper
still has, and refuses before the first write if they cannot be reconciled. No broker may run
meanwhile: one that has been down since before a backup of ZooKeeper cannot detect its restore, and
could accept conflicting writes.

The result may need several ZooKeeper transactions. The persistent znode `RECOVERING` marks the
metadata as incomplete until the last one removes it, so an interrupted recovery must be repeated.
The ephemeral lock below it excludes a second recovery.
"""

import asyncio
import contextlib
import logging
from collections.abc import Iterator, Mapping, Sequence

from orderwire.base.znodes import CheckVersion, Create, Delete, Malformed, Operation, Set, Znode
from orderwire.broker.cluster.metadata import read_number
from orderwire.broker.cluster.recovery_files import StoppedDirectory
from orderwire.broker.cluster.zookeeper_acls import AclStore
from orderwire.broker.cluster.zookeeper_deletion import BATCH_BYTES, descendants, in_batches
from orderwire.broker.coordination import layout
from orderwire.broker.coordination.directory import DirectoryRecord, PartitionState
from orderwire.broker.coordination.partition import seen
from orderwire.broker.coordination.recovery import RecoveryRefused
from orderwire.broker.coordination.recovery_plan import (
    DirectorySummary,
    RecoveryPlan,
    plan_recovery,
)
from orderwire.broker.security.acls import decode_rules
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.errors import NoZnode, ZnodeExists
from orderwire.net.zookeeper.folder import READ_AT_ONCE, ZnodeFolder
from orderwire.net.zookeeper.scope import SessionScope

_LOG = logging.getLogger(__name__)
SESSION_WAIT_S = 45.0
"""How long to wait for broker sessions to expire. A restored backup revives those it contains."""
RECOVERY_LOCK = f"{layout.RECOVERING}/lock"
_ACLS = f"{layout.CONFIG}/acls"


async def recover(
    client: ZookeeperClient,
    local: Sequence[StoppedDirectory],
    exported: Sequence[DirectorySummary] = (),
    *,
    names: Mapping[str, str] | None = None,
    lost_brokers: Sequence[int] = (),
    dry_run: bool = False,
) -> RecoveryPlan:
    """Plan a recovery and, unless `dry_run`, carry it out. It can be repeated if interrupted.

    Raises RecoveryRefused and the client's errors.
    """
    summaries = [*(each.summary for each in local), *exported]

    async def make_plan() -> tuple[RecoveryPlan, dict[str, Znode]]:
        tree = await _read_tree(client)
        found = _as_record(tree)
        found.generation = await read_number(client, layout.GENERATION)
        found.next_producer_id = await read_number(client, layout.PRODUCER_IDS)
        if local and not any(each.record.cluster_id for each in summaries):
            found.cluster_id = found.cluster_id or local[0].own_cluster_id
        checkpoints = {
            name: layout.decode_number(layout.CHECKPOINTS, znode.data or b"0")
            for name, znode in _children(tree, layout.CHECKPOINTS)
        }
        plan = plan_recovery(
            summaries, found, checkpoints, names=names or {}, lost_brokers=lost_brokers
        )
        return plan, tree

    plan, _ = await make_plan()  # Refuse before the first write.
    if dry_run:
        return plan
    await _wait_for_brokers(client)
    await client.ensure(layout.RECOVERING)
    try:
        await client.create(RECOVERY_LOCK, ephemeral=True)
    except ZnodeExists:
        raise RecoveryRefused("another recovery is running; retry when its session ends") from None
    await _wait_for_brokers(client)  # One may have started just before the marker was created.
    for path in (*layout.FOLDERS, layout.CHECKPOINTS):
        await client.ensure(path)
    plan, tree = await make_plan()
    for directory in local:
        await asyncio.to_thread(directory.prepare)
    await _write(client, tree, plan.metadata, [each.record for each in summaries])
    return plan


async def _wait_for_brokers(client: ZookeeperClient) -> None:
    changed = asyncio.Event()
    brokers: list[str] = []
    try:
        with contextlib.suppress(NoZnode):
            async with asyncio.timeout(SESSION_WAIT_S):
                while brokers := sorted(await client.children(layout.BROKERS, changed.set)):
                    _LOG.warning(
                        "waiting for the sessions of brokers %s to end", ", ".join(brokers)
                    )
                    await changed.wait()
                    changed.clear()
    except TimeoutError:
        raise RecoveryRefused(
            f"brokers {', '.join(brokers)} are still registered at {client.ensemble}; stop them"
        ) from None


async def _read_tree(client: ZookeeperClient) -> dict[str, Znode]:
    """Read the znodes that recovery replaces. Discovery shares the root and is left alone."""
    await client.sync(layout.ROOT)
    paths = [layout.CLUSTER_ID, layout.PRODUCER_IDS, layout.GENERATION, layout.CHECKPOINTS]
    for folder in (layout.TOPICS, layout.CONFIG, layout.DELETED, layout.CHECKPOINTS):
        paths += await descendants(client, folder)
    tree: dict[str, Znode] = {}

    async def read(path: str) -> None:
        with contextlib.suppress(NoZnode):
            tree[path] = await client.get(path)

    for start in range(0, len(paths), READ_AT_ONCE):
        await asyncio.gather(*map(read, paths[start : start + READ_AT_ONCE]))
    return tree


def _children(tree: Mapping[str, Znode], folder: str) -> Iterator[tuple[str, Znode]]:
    for path, znode in tree.items():
        parent, _, name = path.rpartition("/")
        if parent == folder:
            yield name, znode


def _as_record(tree: Mapping[str, Znode]) -> DirectoryRecord:
    """Describe what ZooKeeper still has, leaving out incomplete and corrupt znodes."""
    cluster, checkpoints = tree.get(layout.CLUSTER_ID), tree.get(layout.CHECKPOINTS)
    record = DirectoryRecord(
        cluster_id="" if cluster is None else cluster.data.decode(errors="replace"),
        revision=0 if checkpoints is None else checkpoints.version,
        deleted=[name for name, _ in _children(tree, layout.DELETED)],
        security={p: znode.data for p, znode in tree.items() if p.startswith(layout.CONFIG)},
    )
    for name, znode in _children(tree, layout.TOPICS):
        with contextlib.suppress(Malformed):
            topic = layout.decode_topic(name, znode.data)
            record.topics[topic.topic_id.hex()] = topic
    for key, topic in record.topics.items():
        states = record.partitions[key] = {}
        for index, replicas in enumerate(topic.replicas):
            at = layout.PartitionPaths(topic.name, index)
            with contextlib.suppress(KeyError, Malformed):
                if state := seen(at, tree[at.epoch], None, tree[at.isr], None, tree.get(at.lost)):
                    states[index] = PartitionState.of(state.view(replicas))
    return record


def _as_znodes(metadata: DirectoryRecord) -> dict[str, bytes]:
    znodes = {
        layout.CLUSTER_ID: metadata.cluster_id.encode(),
        layout.PRODUCER_IDS: b"%d" % metadata.next_producer_id,
        layout.USERS: b"",
        **metadata.security,
        **{f"{layout.DELETED}/{key}": b"" for key in metadata.deleted},
    }
    for key, topic in metadata.topics.items():
        znodes[layout.topic_path(topic.name)] = layout.encode_topic(topic)
        for index, state in metadata.partitions[key].items():
            at = layout.PartitionPaths(topic.name, index)
            znodes[at.me] = znodes[at.lock] = b""
            znodes[at.epoch] = b"%d" % state.epoch
            znodes[at.isr] = layout.encode(layout.IsrData(state.epoch, state.isr, state.unclean))
            znodes[at.sync_start] = znodes[at.sync_end] = layout.NO_SYNC.encode()
            if state.losses:
                znodes[at.lost] = layout.encode(layout.LostData(state.losses))
    return znodes


async def _write(
    client: ZookeeperClient,
    tree: Mapping[str, Znode],
    metadata: DirectoryRecord,
    records: Sequence[DirectoryRecord],
) -> None:
    def put(path: str, data: bytes) -> Operation:
        return Set(path, data) if path in tree else Create(path, data)

    znodes = _as_znodes(metadata)
    obsolete = [
        Delete(path)
        for path in sorted(tree.keys() - znodes.keys(), reverse=True)
        if path.startswith((layout.TOPICS, layout.CONFIG))
        # The recovered directories are confirmed again below, even if restored from a backup.
        or path.rsplit("/", 2)[0] == layout.CHECKPOINTS
    ]
    if len(znodes.get(_ACLS, b"")) > BATCH_BYTES:  # A standalone broker's may not fit one znode.
        rules = decode_rules(znodes.pop(_ACLS))
        await AclStore(ZnodeFolder(SessionScope(client), layout.CONFIG)).change(lambda _: rules)
        obsolete = [each for each in obsolete if not each.path.startswith(_ACLS)]
    for batch in in_batches([*(put(*each) for each in sorted(znodes.items())), *obsolete]):
        await client.multi(CheckVersion(RECOVERY_LOCK), *batch)
    checkpoints: list[Operation] = []
    for record in records:
        if record.directory_id:
            path, number = f"{layout.CHECKPOINTS}/{record.directory_id}", b"%d" % record.checkpoint
            checkpoints += [put(path, number), Create(f"{path}/{record.node_id}", number)]
    await client.multi(
        put(layout.GENERATION, b"%d" % metadata.generation),
        *checkpoints,
        Delete(RECOVERY_LOCK),
        Delete(layout.RECOVERING),
    )
