"""Deletion records and directory checks, against a real ZooKeeper."""

import asyncio
import shutil
from collections.abc import Callable, Coroutine, Iterator
from functools import wraps
from pathlib import Path
from typing import Any

import pytest
from broker_harness.logs import batch
from cluster_member import RecordingListener, joined, topic_of, until
from msgspec.structs import replace

from orderwire.base import NS_PER_S
from orderwire.base.znodes import Delete
from orderwire.broker.cluster import metadata as local_metadata
from orderwire.broker.cluster.metadata import LocalMetadata
from orderwire.broker.cluster.recovery import recover
from orderwire.broker.cluster.zookeeper import ClusterZookeeper
from orderwire.broker.cluster.zookeeper_deletion import descendants, record_deletion
from orderwire.broker.cluster.zookeeper_topics import FollowedTopics
from orderwire.broker.coordination import layout
from orderwire.broker.coordination.directory import MetadataMismatch
from orderwire.broker.coordination.recovery_plan import DirectorySummary
from orderwire.broker.log import DiskStorage, LogConfig, PartitionLog
from orderwire.broker.replication.durable_state import DurableState
from orderwire.broker.replication.effects import Elect
from orderwire.broker.replication.view import BrokerId
from orderwire.broker.storage.files import BrokerFiles, read_record, write_record
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.scope import SessionScope
from orderwire.net.zookeeper.server import managed_zookeeper
from orderwire_lab.chaos.metadata_loss import back_up, replace_data

TOPIC = topic_of("t", 1, (1,))
KEY = TOPIC.topic_id.hex()


@pytest.fixture(scope="module")
def server() -> Iterator[str]:
    with managed_zookeeper() as running:
        yield running.address


@pytest.fixture
def address(server: str, tmp_path: Path) -> str:
    return f"{server}/{tmp_path.name}"


def in_loop(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    return wraps(test)(lambda **fixtures: asyncio.run(test(**fixtures)))


def member(
    address: str, data: Path, node: int = 1
) -> tuple[ClusterZookeeper, RecordingListener, LocalMetadata]:
    told, metadata = RecordingListener(), LocalMetadata(data, node)
    broker = layout.BrokerData("127.0.0.1", 1, "127.0.0.1:2", "first")
    return (
        ClusterZookeeper(address, BrokerId(node), broker, told, metadata=metadata),
        told,
        metadata,
    )


@in_loop
async def test_only_a_deletion_record_removes_a_topic(address: str) -> None:
    cluster, told = joined(address, 1)
    async with cluster:
        await cluster.topics.create(TOPIC)
        path = layout.topic_path("t")
        await cluster.client.multi(*map(Delete, [*await descendants(cluster.client, path), path]))
        await cluster.topics.learn()
        assert told.gone == []
        await cluster.topics.delete(TOPIC)
        assert told.gone == [TOPIC.topic_id]


@in_loop
async def test_an_interrupted_deletion_does_not_block_the_name(address: str) -> None:
    cluster, told = joined(address, 1)
    async with cluster:
        await cluster.topics.create(TOPIC)
        await record_deletion(cluster.client, TOPIC)
        await until(lambda: told.gone)
        again = topic_of("t", 2, (1,), mark=2)
        await cluster.topics.create(again)
        await cluster.topics.delete(TOPIC)
        assert list(cluster.topics) == [again]


@in_loop
async def test_a_topic_larger_than_a_zookeeper_request_is_deleted(address: str) -> None:
    async with ZookeeperClient(address) as client:
        for path in layout.FOLDERS:
            await client.ensure(path)
        topics = FollowedTopics(
            SessionScope(client), lambda _: None, lambda _: None, change_ns=15 * NS_PER_S
        )
        await topics.create(topic_of("x" * 249, 300, (1,)))
        await topics.change(large := topic_of("x" * 249, 600, (1,)))
        await topics.delete(large)
        assert await client.children(layout.TOPICS) == []


@in_loop
async def test_a_leader_saves_its_epoch_before_it_leads(address: str, tmp_path: Path) -> None:
    cluster, told, _ = member(address, tmp_path)
    async with cluster:
        await cluster.topics.create(TOPIC)
        cluster.carry_out(TOPIC, 0, Elect(-1))
        await until(lambda: any(view.original == 1 for view in told.views.values()))
        record = read_record(tmp_path)
        assert record is not None
        assert (record.topics[KEY], record.partitions[KEY][0].epoch) == (TOPIC, 0)
        assert (tmp_path / "cluster.json").stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(
    ("node", "index", "message"),
    [(1, 0, "older than the log's epoch 4"), (1, 1, "does not assign"), (2, 0, "does not assign")],
)
@in_loop
async def test_a_version_1_directory_is_checked_by_its_logs(
    address: str, tmp_path: Path, node: int, index: int, message: str
) -> None:
    async with joined(address, 1)[0] as cluster:
        await cluster.topics.create(TOPIC)
    (tmp_path / "cluster.json").write_text(f'{{"cluster_id":"{cluster.cluster_id}","foreign":[]}}')
    log = PartitionLog.open(DiskStorage(tmp_path / "topics" / KEY / str(index)), LogConfig(), 0)
    log.append(batch(b"x"), 4, 0)
    log.close()
    with pytest.raises(MetadataMismatch, match=message):
        await member(address, tmp_path, node)[0].open()


@in_loop
async def test_a_running_broker_ignores_restored_retention(tmp_path: Path) -> None:
    async with managed_zookeeper() as server:
        cluster, told, metadata = member(server.address, tmp_path)
        async with cluster:
            await cluster.topics.create(replace(TOPIC, configs={"retention.ms": "1"}))
            backup = back_up(server)
            await cluster.topics.change(TOPIC)
            await asyncio.to_thread(replace_data, server, backup)
            await until(lambda: metadata.mismatch)
            assert "older than" in str(metadata.mismatch)
            assert told.topics == {TOPIC.topic_id: TOPIC}


@in_loop
async def test_a_restored_directory_needs_recovery_to_lead(address: str, tmp_path: Path) -> None:
    cluster, _, _ = member(address, tmp_path)
    async with cluster:
        await cluster.topics.create(topic_of("t", 1, (1, 2)))
    storage = DiskStorage(tmp_path / "topics" / KEY / "0")
    DurableState(storage).clear_blank()
    backup = read_record(tmp_path)
    assert backup is not None

    async def may_lead() -> bool:
        async with member(address, tmp_path)[0]:
            return not DurableState(storage).is_blank

    async with ZookeeperClient(address) as client:
        # Failed disk writes leave the checkpoint ahead, which is no sign of a restore.
        await client.set(f"{layout.CHECKPOINTS}/{backup.directory_id}", b"100")
        assert await may_lead()
        write_record(tmp_path, backup)
        summary = DirectorySummary(path="", node_id=BrokerId(1), record=backup, replicas={})
        await recover(client, [], [summary], lost_brokers=[2])
    assert await may_lead()
    write_record(tmp_path, backup)
    assert not await may_lead()


async def with_replica(address: str, data: Path) -> DiskStorage:
    """Make a member's directory, with an in-sync replica of a partition that has two."""
    storage = DiskStorage(data / "topics" / KEY / "0")
    async with joined(address, 2)[0] as cluster:
        await cluster.topics.create(topic_of("t", 1, (1, 2)))
    DurableState(storage).clear_blank()
    (data / "lock").touch()
    await start_and_stop(address, data)
    return storage


async def start_and_stop(address: str, data: Path) -> None:
    data.mkdir(exist_ok=True)
    async with member(address, data)[0]:
        pass


@pytest.mark.parametrize("is_recovered", [False, True])
@in_loop
async def test_a_replaced_disk_must_catch_up_when_it_returns(
    address: str, tmp_path: Path, is_recovered: bool
) -> None:
    storage = await with_replica(address, tmp_path / "old")
    await start_and_stop(address, tmp_path / "new")
    if is_recovered:
        record = read_record(tmp_path / "new")
        assert record is not None
        summary = DirectorySummary(path="", node_id=BrokerId(1), record=record, replicas={})
        async with ZookeeperClient(address) as client:
            await recover(client, [], [summary], lost_brokers=[2])
    await start_and_stop(address, tmp_path / "old")
    assert DurableState(storage).is_blank
    DurableState(storage).clear_blank()
    await start_and_stop(address, tmp_path / "old")
    assert not DurableState(storage).is_blank


@in_loop
async def test_the_last_in_sync_replica_survives_a_start_without_its_disk(
    address: str, tmp_path: Path
) -> None:
    storage = await with_replica(address, tmp_path / "disk")
    async with ZookeeperClient(address) as client:
        isr = layout.encode(layout.IsrData(-1, (BrokerId(1),)))
        await client.set(layout.PartitionPaths("t", 0).isr, isr)
    await start_and_stop(address, tmp_path / "mount point")
    await start_and_stop(address, tmp_path / "disk")
    assert not DurableState(storage).is_blank


@pytest.mark.parametrize("since", ["a stop", "some time", "nothing"])
@in_loop
async def test_a_copy_of_a_running_brokers_directory_is_recognised(
    address: str, tmp_path: Path, since: str
) -> None:
    data, copy = tmp_path / "data", tmp_path / "copy"
    await with_replica(address, data)
    cluster, _, metadata = member(address, data)
    with pytest.MonkeyPatch.context() as patch:
        if since == "some time":
            patch.setattr(local_metadata, "CHECKPOINT_S", 0.01)
        async with cluster:
            await metadata.save(cluster.client)
            async with metadata._saving:
                shutil.copytree(data, copy)
                checkpoint = metadata.record.checkpoint
            if since == "some time":
                await until(lambda: metadata.record.checkpoint > checkpoint + 1)
            async with metadata._saving:
                metadata._joined = since == "a stop"  # A killed broker saves nothing.
    await start_and_stop(address, copy)
    state = DurableState(DiskStorage(copy / "topics" / KEY / "0"))
    assert state.is_unconfirmed if since == "nothing" else state.is_blank


@in_loop
async def test_a_crashed_or_a_moved_directory_may_lead_at_once(
    address: str, tmp_path: Path
) -> None:
    data = tmp_path / "data"
    await with_replica(address, data)
    cluster, _, metadata = member(address, data)
    async with cluster, metadata._saving:
        metadata._joined = False  # A killed broker saves nothing.
    await start_and_stop(address, data)
    shutil.copytree(data, tmp_path / "moved")
    await start_and_stop(address, tmp_path / "moved")
    state = DurableState(DiskStorage(tmp_path / "moved" / "topics" / KEY / "0"))
    assert (state.is_blank, state.is_unconfirmed) == (False, False)


def test_a_directory_used_in_both_ways_can_return_to_standalone(tmp_path: Path) -> None:
    (tmp_path / "topics.json").touch()
    (tmp_path / "broker.json").touch()  # a standalone broker writes it before any topic
    (tmp_path / "cluster.json").write_text('{"cluster_id":"c","foreign":[]}')
    with pytest.raises(MetadataMismatch, match=r"move cluster\.json"):
        BrokerFiles(tmp_path, alone=True)
    (tmp_path / "cluster.json").unlink()
    BrokerFiles(tmp_path, alone=True).close()
