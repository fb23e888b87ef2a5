"""Bits that flip under a running broker: never served, told at once, mended by the others.

Real brokers, files, links and replicas; ZooKeeper is a dictionary.  [S004:R8, 9.10, 10.4]
"""

import shutil
from pathlib import Path

import pytest
from broker_harness.cluster_fake import RealJoining, crude_cluster
from broker_harness.corruption import (
    create,
    fetched,
    flip,
    folder,
    leader_server,
    partition,
    produce,
    run,
    until,
)
from broker_harness.logs import batch

from orderwire.base import NS_PER_MS
from orderwire.broker.replication.settings import Mode
from orderwire.broker.server.server import BrokerServer
from orderwire.cli.cluster import lines
from orderwire.kafka.error_codes import ErrorCode

pytestmark = pytest.mark.network
MODES = list(Mode)
NAMES = [mode.value for mode in MODES]
COUNT = 6
VALUES = [b"%d" % number * 20 for number in range(COUNT)]


async def filled(servers: list[BrokerServer]) -> BrokerServer:
    """Make the topic, and commit some batches everywhere; returns the original."""
    for server in servers:
        assert server.host is not None
        await until(lambda links=server.host.links: len(links.reached) == 2)
    await create(servers[0], 3)
    await until(lambda: leader_server(servers))
    original = leader_server(servers)
    assert original is not None
    for value in VALUES:
        assert (await produce(original, value))[0] == 0
    await until(lambda: highs(servers) == {COUNT})
    return original


def highs(servers: list[BrokerServer]) -> set[int]:
    found = [partition(server) for server in servers]
    return {-1 if each is None else each.high_watermark for each in found}


def is_fully_replicated(servers: list[BrokerServer]) -> bool:
    for server in servers:
        found = partition(server)
        if found is None or found.replica is None or found.replica.view is None:
            return False
        view = found.replica.view
        if view.isr != (0, 1, 2) or view.original is None or found.high_watermark < COUNT:
            return False
        if found.replica.status()["is_blank"] or not found.log.is_readable:
            return False
    return True


@pytest.mark.paper("S004:R8")
@pytest.mark.parametrize("at_original", [True, False], ids=["original", "member"])
@pytest.mark.parametrize("mode", MODES, ids=NAMES)
def test_a_flipped_bit_is_not_served_and_is_fetched_from_another_replica(
    tmp_path: Path, mode: Mode, at_original: bool
) -> None:
    async def work() -> None:
        configs = {"orderwire.mode": mode.value}
        async with crude_cluster(tmp_path, joining=RealJoining, configs=configs) as servers:
            original = await filled(servers)
            victim = original
            if not at_original:
                victim = next(each for each in servers if each is not original)
            path = folder(victim, tmp_path) / f"{0:020}.log"
            good = path.read_bytes()
            flip(path, len(good) // 2)
            error, values = await fetched(victim)
            assert error == ErrorCode.NOT_LEADER_OR_FOLLOWER
            assert not values
            await until(lambda: is_fully_replicated(servers))
            for server in servers:
                assert (folder(server, tmp_path) / f"{0:020}.log").read_bytes() == good
                assert await fetched(server) == (ErrorCode.NONE, VALUES)
            assert list(folder(victim, tmp_path).glob("*.quarantined"))
            assert victim.host is not None
            assert victim.broker.replicas is not None
            assert victim.broker.replicas.lost.count == 1
            # And it goes on.
            await until(lambda: leader_server(servers))
            now = leader_server(servers)
            assert now is not None
            assert await produce(now, b"more") == (0, COUNT)

    run(work)


@pytest.mark.paper("S004:R8")
def test_a_damaged_lane_is_not_ordered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """What nobody has ordered is told as not stored; the partition goes on."""
    monkeypatch.setattr("orderwire.broker.replication.lanes.lane.CACHE_BYTES", 0)

    async def work() -> None:
        configs = {"orderwire.mode": Mode.ACTIVE_ACTIVE_LANES.value}
        async with crude_cluster(tmp_path, joining=RealJoining, configs=configs) as servers:
            original = await filled(servers)
            victim = next(each for each in servers if each is not original)
            found = partition(victim)
            assert found is not None
            lane = found.replica.store.lane  # type: ignore[union-attr]
            append = lane.append

            def damaged(records: bytes) -> int:
                position: int = append(records)
                path = max(folder(victim, tmp_path).glob("lane-0*"))
                flip(path, path.stat().st_size - 2)
                return position

            lane.append = damaged
            error, _ = await produce(victim, b"lost")
            assert error == ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND
            await until(lambda: is_fully_replicated(servers))
            await until(lambda: partition(victim).replica.takes_produce)  # type: ignore[union-attr]
            assert await produce(victim, b"again") == (0, COUNT)
            assert not list(folder(victim, tmp_path).glob("aside-*.kept"))

    run(work)


def test_a_standalone_broker_reports_corruption(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def work() -> None:
        server = await BrokerServer.start(tmp_path)
        try:
            await create(server, 1)
            for value in VALUES:
                assert (await produce(server, value))[0] == 0
            topic = server.broker.topics.get("t")
            assert topic is not None
            path = tmp_path / "topics" / topic.topic_id.hex() / "0" / f"{0:020}.log"
            size = len(batch(VALUES[0]))
            flip(path, 3 * size + size - 4)
            assert await fetched(server) == (ErrorCode.KAFKA_STORAGE_ERROR, [])
            await until(lambda: (found := partition(server)) and found.log.damaged_ranges)
            assert await fetched(server) == (ErrorCode.NONE, VALUES[:3])
            assert await fetched(server, 3) == (ErrorCode.CORRUPT_MESSAGE, [])
            assert await fetched(server, 4) == (ErrorCode.NONE, VALUES[4:]), "the rest is served"
        finally:
            await server.close()

    run(work)
    said = [each.getMessage() for each in caplog.records if "corrupt" in each.getMessage()]
    assert len(said) == 2
    assert "t-0 is corrupt" in said[0]
    assert "t-0: offsets 3 to 3 are lost" in said[1]
    assert all(str(tmp_path / "topics") in each for each in said)


def test_a_standalone_broker_reports_a_missing_partition_directory(tmp_path, caplog):
    async def work():
        server = await BrokerServer.start(tmp_path)
        await create(server, 1)
        assert (await produce(server, VALUES[0]))[0] == 0
        await server.close()
        await (await BrokerServer.start(tmp_path)).close()
        assert "missing" not in caplog.text
        path = tmp_path / "topics" / server.broker.topics.get("t").topic_id.hex() / "0"
        shutil.rmtree(path)
        await (await BrokerServer.start(tmp_path)).close()
        assert f"t-0: {path} is missing" in caplog.text

    run(work)


@pytest.mark.parametrize("mode", MODES, ids=NAMES)
def test_a_scrub_finds_a_flipped_bit_that_no_client_fetches(tmp_path: Path, mode: Mode) -> None:
    async def work() -> None:
        configs = {"orderwire.mode": mode.value, "segment.bytes": "1024"}
        async with crude_cluster(
            tmp_path,
            joining=RealJoining,
            configs=configs,
            scrub_bytes_per_s=1 << 20,
            scrub_pause_ns=100 * NS_PER_MS,
        ) as servers:
            original = await filled(servers)
            victim = next(each for each in servers if each is not original)
            await until(lambda: all(each.broker.scrub.passes for each in servers))
            assert not any(each.broker.scrub.damaged for each in servers)
            path = folder(victim, tmp_path) / f"{0:020}.log"
            good = path.read_bytes()
            flip(path, len(good) // 2)
            await until(lambda: victim.broker.scrub.damaged)
            await until(lambda: is_fully_replicated(servers))
            assert path.read_bytes() == good
            assert await fetched(victim) == (ErrorCode.NONE, VALUES)
            assert victim.host is not None
            told = victim.host.status()
            assert told["scrub"]["damaged"] == 1
            assert told["scrub"]["ended_ms"] > 0
            assert any(
                line.startswith(f"broker {told['broker']}: last scrub 2")
                and line.endswith("read, 1 corrupt")
                for line in lines([told])
            )

    run(work)
