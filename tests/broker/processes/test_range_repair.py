"""Corruption costs only the batches that no replica has.  [S004:9.10]

Real brokers, files, links and replicas; ZooKeeper is a dictionary.
"""

import asyncio
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from broker_harness.cluster_fake import FakeZookeeper, RealJoining
from broker_harness.corruption import (
    create,
    fetched,
    flip,
    leader_server,
    partition,
    produce,
    run,
    send_request,
    until,
)
from broker_harness.logs import NOW_MS
from broker_harness.lost_markers import History, damage, stored_batches, visible
from broker_harness.nodes import fetch_request
from msgspec.structs import replace

from orderwire.base import NS_PER_MS
from orderwire.broker.log import DiskStorage, LogConfig, PartitionLog
from orderwire.broker.metadata.topics import TopicSettings
from orderwire.broker.repair import repairs
from orderwire.broker.repair.opening import accept_losses
from orderwire.broker.repair.salvage import LogSurvey, salvage
from orderwire.broker.replication.damage import open_or_set_aside
from orderwire.broker.replication.settings import Mode
from orderwire.broker.server.server import BrokerServer
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.wire.batch import walk
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.elect_leaders import ElectLeadersRequest, TopicPartitions

pytestmark = pytest.mark.network
EACH_MODE = pytest.mark.parametrize("mode", list(Mode), ids=[mode.value for mode in Mode])
ONE_MODE = pytest.mark.parametrize("mode", Mode, ids=lambda mode: mode.value)
VALUES = [b"%03d" % number * 80 for number in range(12)]
END = len(VALUES)


class Brokers:
    """A cluster with the topic `t`, in segments of three batches."""

    def __init__(self, data: Path, mode: Mode) -> None:
        self.data = data
        self.mode = mode
        self.zookeeper = FakeZookeeper()
        self.servers: dict[int, BrokerServer] = {}

    async def start(self, *nodes: int) -> None:
        configs = {"orderwire.mode": self.mode.value, "segment.bytes": "1024"}
        for node in nodes:
            settings = BrokerSettings(
                node_id=node, topics=TopicSettings(configs=configs), scrub_pause_ns=20 * NS_PER_MS
            )
            joining = RealJoining(self.zookeeper, node)
            self.servers[node] = await BrokerServer.start(
                self.data / str(node), settings=settings, cluster=joining
            )

    async def stop(self, *nodes: int, killed: bool = False) -> None:
        """A killed broker's files are those from before it closed them."""
        for node in nodes if killed else ():
            shutil.copytree(self.folder(node), self.data / f"killed-{node}")
        for node in nodes:
            await self.servers.pop(node).close()
            if killed:
                folder = self.folder(node)
                shutil.rmtree(folder)
                (self.data / f"killed-{node}").rename(folder)

    def folder(self, node: int) -> Path:
        (folder,) = (self.data / str(node)).glob("topics/*/0")
        return folder

    def locate_batch(self, node: int, offset: int) -> tuple[Path, int]:
        """Return the file and the position of the batch at an offset."""
        for path in self.folder(node).glob("*.log"):
            for at, header in walk(path.read_bytes()):
                if header.base_offset == offset:
                    return path, at
        raise AssertionError(f"no batch at offset {offset}")

    def flip(self, node: int, offset: int) -> None:
        path, at = self.locate_batch(node, offset)
        flip(path, at + 100)

    def shorten(self, node: int, offset: int) -> None:
        path, at = self.locate_batch(node, offset)
        path.write_bytes(path.read_bytes()[:at])

    def states(self, node: int) -> list[tuple[int, int, str]] | None:
        host = self.servers[node].host
        assert host is not None
        for row in host.status()["partitions"]:
            return [(hole["from"], hole["to"], hole["state"]) for hole in row["damaged"]]
        return None

    async def write(self, value: bytes) -> int:
        while True:
            leader = leader_server(list(self.servers.values()))
            error, offset = (-1, -1) if leader is None else await produce(leader, value)
            if not error:
                return offset
            await asyncio.sleep(0.01)

    async def elect(self, node: int) -> None:
        unclean = ElectLeadersRequest(1, [TopicPartitions("t", [0])], 1_000)
        while leader_server([self.servers[node]]) is None:
            await send_request(self.servers[node], ApiKey.ELECT_LEADERS, 2, unclean)
            await asyncio.sleep(0.05)

    async def serves(self, node: int, lost: range = range(0)) -> None:
        """Wait until a broker serves every other record, and reports these as lost."""
        wanted = [(lost.start, lost.stop, "lost")] if lost else []
        offset = 0
        while offset < END or self.states(node) != wanted:
            error, values = await fetched(self.servers[node], min(offset, END - 1))
            if offset in lost:
                assert not values
                offset += error == ErrorCode.CORRUPT_MESSAGE
            elif offset < END:
                values = values[: END - offset]
                assert values == VALUES[offset : offset + len(values)]
                offset += len(values)
            if error or offset == END:
                await asyncio.sleep(0.01)

    def on_all_replicas(self, holds: Callable[[BrokerServer], object]) -> Callable[[], bool]:
        return lambda: all(partition(each) and holds(each) for each in self.servers.values())


@asynccontextmanager
async def filled(data: Path, mode: Mode, count: int = 3) -> AsyncIterator[Brokers]:
    brokers = Brokers(data, mode)
    try:
        await brokers.start(*range(count))
        for server in brokers.servers.values():
            await until(lambda host=server.host: len(host.links.reached) == count - 1)
        await create(brokers.servers[0], count)
        assert [await brokers.write(value) for value in VALUES] == list(range(END))
        await until(brokers.on_all_replicas(lambda each: partition(each).high_watermark == END))
        await until(brokers.on_all_replicas(lambda each: partition(each).log.synced_offset == END))
        yield brokers
    finally:
        await brokers.stop(*brokers.servers)


@EACH_MODE
def test_replicas_that_are_corrupt_in_different_places_repair_each_other(
    tmp_path: Path, mode: Mode
) -> None:
    async def work() -> None:
        async with filled(tmp_path, mode) as brokers:
            for node, offsets in enumerate([(1, 4), (4, 10), (10, 1)]):
                for offset in offsets:
                    brokers.flip(node, offset)
            for node in range(3):
                await brokers.serves(node)
            assert await brokers.write(b"next") == END

    run(work)
    assert not list(tmp_path.glob("*/topics/*/0/aside-*"))


@EACH_MODE
@pytest.mark.parametrize("killed", [True, False])
def test_shortened_and_missing_segments_come_from_the_one_replica_that_has_them(
    tmp_path: Path, mode: Mode, killed: bool
) -> None:
    async def work() -> None:
        async with filled(tmp_path, mode) as brokers:
            await brokers.stop(0, 1, 2, killed=killed)
            brokers.shorten(0, 10)
            brokers.locate_batch(1, 10)[0].unlink()
            brokers.locate_batch(2, 0)[0].unlink()
            brokers.shorten(2, 4)
            await brokers.start(0, 1, 2)
            for node in range(3):
                await brokers.serves(node)
            assert await brokers.write(b"next") == END

    run(work)


@EACH_MODE
@pytest.mark.parametrize("count", [1, 3])
def test_records_that_no_replica_has_are_reported_and_their_offsets_not_reused(
    tmp_path: Path, mode: Mode, count: int, caplog: pytest.LogCaptureFixture
) -> None:
    async def work() -> None:
        async with filled(tmp_path, mode, count) as brokers:
            await brokers.stop(*range(count), killed=True)
            for node in range(count):
                brokers.shorten(node, 10 - node % 2)
            await brokers.start(*range(count))
            for node in range(count):
                await brokers.serves(node, lost=range(10, 12))
            assert await brokers.write(b"next") == END
            lost = [each for each in caplog.messages if "t-0: offsets 10 to 11 are lost" in each]
            assert any(str(brokers.folder(0)) in each for each in lost)

    run(work)


@ONE_MODE
def test_a_new_replica_copies_past_a_hole_that_a_returning_one_then_fills(
    tmp_path: Path, mode: Mode
) -> None:
    async def work() -> None:
        async with filled(tmp_path, mode) as brokers:
            await brokers.stop(1, 2)
            shutil.rmtree(brokers.folder(1))
            brokers.flip(0, 4)
            await until(lambda: brokers.states(0) == [(4, 5, "missing")])
            await brokers.start(1)
            await until(lambda: brokers.states(1) == [(4, 5, "missing")])
            assert await brokers.write(b"next") == END
            await brokers.start(2)
            for node in range(3):
                await brokers.serves(node)

    run(work)


@ONE_MODE
def test_an_unclean_election_counts_a_quarantined_log(tmp_path: Path, mode: Mode) -> None:
    async def work() -> None:
        async with filled(tmp_path, mode, 1) as brokers:
            await brokers.stop(0, killed=True)
            brokers.flip(0, 4)
            folder = brokers.folder(0)
            (folder / "synced").unlink()  # as release 0.3.0 leaves it
            (folder / "damaged").write_text("found by a read")
            open_or_set_aside(DiskStorage(folder), lambda: None, 0)  # type: ignore[arg-type, return-value]
            await brokers.start(0)
            await brokers.elect(0)
            await brokers.serves(0, lost=range(4, 5))
            assert await brokers.write(b"next") == END

    run(work)


@pytest.mark.parametrize("name", ["lane-cuts", "replica"])
def test_a_corrupt_state_file_of_the_last_replica_costs_no_record(
    tmp_path: Path, name: str
) -> None:
    async def work() -> None:
        async with filled(tmp_path, Mode.ACTIVE_ACTIVE_LANES, 1) as brokers:
            await brokers.stop(0, killed=True)
            path = brokers.folder(0) / name
            flip(path, path.stat().st_size // 2)
            for lane in path.parent.glob("lane-0*"):  # trimmed, so it cannot be ordered again
                lane.unlink()
            await brokers.start(0)
            await brokers.elect(0)
            assert await brokers.write(b"next") == END
            await brokers.serves(0)

    run(work)


async def read_committed(server: BrokerServer, offset: int, end: int) -> list[int]:
    """Return the visible offsets, retrying after errors."""
    found: list[int] = []
    while offset < end:
        request = replace(fetch_request("t", [(0, offset)], wait_ms=100), isolation_level=1)
        (response,) = (
            (await send_request(server, ApiKey.FETCH, 12, request)).responses[0].partitions
        )
        if response.error_code:
            await asyncio.sleep(0.01)
        else:
            offsets, offset = visible(response, offset)
            found += offsets
    return found


@pytest.mark.parametrize(
    "killed",
    [(0,), (0, 1, 2), (1, 2)],
    ids=str,
)
def test_one_brokers_repair_restores_the_markers_of_all_replicas(
    tmp_path: Path, killed: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only a broker that was not killed has a snapshot with the outcomes."""
    monkeypatch.setattr(repairs, "_LOST_RETRY_NS", 50 * NS_PER_MS)

    def add_transactions_and_lose_markers(storage: DiskStorage, *, clean: bool) -> None:
        history = History(PartitionLog.open(storage, LogConfig(), NOW_MS))
        for outcomes in ([False, True, False], [True, False, False]):
            for producer in range(3):
                history.write(producer)
            history.write_plain()
            for producer, commit in enumerate(outcomes):
                history.end(producer, commit)
        history.log.sync(checkpoint=False)
        if clean:
            history.log.close()
        for batch in stored_batches(storage)[END + 3 : END + 7]:
            damage(storage, batch)

    async def work() -> None:
        committed = [END + 1, END + 7, END + 10]
        async with filled(tmp_path, Mode.ACTIVE_STANDBY) as brokers:
            await brokers.stop(2, 1, 0)
            storages = [DiskStorage(brokers.folder(node)) for node in range(3)]
            for node, storage in enumerate(storages):
                add_transactions_and_lose_markers(storage, clean=node not in killed)
            salvage(storages[0], LogConfig(), NOW_MS, None)
            undecided = LogSurvey(storages[0]).transactions.undecided
            assert len(undecided) == (3 if 0 in killed else 0)
            decisions = [each.ended(commit=each.start in committed) for each in undecided]
            accept_losses(storages[0], LogConfig(), NOW_MS, decisions, only_copy=False)
            await brokers.start(0, 1, 2)
            for server in brokers.servers.values():
                assert await read_committed(server, END, END + 14) == committed
            await brokers.stop(2)
            shutil.rmtree(brokers.folder(2))
            await brokers.start(2)
            assert await read_committed(brokers.servers[2], END, END + 14) == committed

    run(work)


@ONE_MODE
def test_a_replica_without_its_epochs_regains_the_first_batch_of_an_epoch(
    tmp_path: Path, mode: Mode
) -> None:
    async def work() -> None:
        async with filled(tmp_path, mode) as brokers:
            await brokers.stop(0, 1, 2)
            await brokers.start(0, 1, 2)
            first, last = [await brokers.write(value) for value in VALUES[:2]]
            await until(brokers.on_all_replicas(lambda each: partition(each).high_watermark > last))
            await brokers.stop(2)
            brokers.flip(2, first)
            flip(brokers.folder(2) / "epochs", 10)
            salvage(DiskStorage(brokers.folder(2)), LogConfig(), NOW_MS, None)
            await brokers.start(2)
            await until(lambda: brokers.states(2) == [])
            await brokers.serves(2)
            await until(brokers.on_all_replicas(lambda each: partition(each).high_watermark > last))
            assert (await fetched(brokers.servers[2], first))[1][0] == VALUES[0]

    run(work)
