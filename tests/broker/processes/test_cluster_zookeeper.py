"""Brokers' coordination over a real ZooKeeper: elections, topics, ends of sessions."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path
from random import Random

import pytest
from cluster_member import joined, topic_of, until
from msgspec.structs import replace
from polling import NEVER_S

from orderwire.base import NS_PER_MS, LocalProtocolError
from orderwire.broker.cluster.security import ClusterSecurity
from orderwire.broker.cluster.status import find_brokers
from orderwire.broker.cluster.zookeeper import BrokerIdTaken, ClusterTimes
from orderwire.broker.cluster.zookeeper_assignments import Assignments
from orderwire.broker.cluster.zookeeper_topics import TopicRefused
from orderwire.broker.coordination.layout import (
    BROKERS,
    CONFIG,
    PartitionPaths,
    ProtocolMismatch,
    broker_path,
    decode_broker,
    encode_topic,
    topic_path,
)
from orderwire.broker.replication.effects import ChangeIsr, Elect, Lock, Resign, SetSync, Unlock
from orderwire.broker.replication.view import BrokerId, PartitionView
from orderwire.broker.security.guard import Guard, SecuritySettings
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.errors import BadVersion, NoZnode, ZnodeExists, ZookeeperUnavailable
from orderwire.net.zookeeper.server import (
    ManagedZookeeper,
    ZookeeperServerSettings,
    managed_zookeeper,
)

pytestmark = pytest.mark.network

ONE, TWO, THREE = BrokerId(1), BrokerId(2), BrokerId(3)
QUICK = ZookeeperServerSettings(tick_ms=100, session_ms_min=300, session_ms_max=3_600_000)
_CHROOTS = count()


@pytest.fixture(scope="module")
def server() -> Iterator[ManagedZookeeper]:
    with managed_zookeeper(settings=QUICK) as running:
        yield running


@pytest.fixture
def chroot(server: ManagedZookeeper) -> str:
    """A cluster's own folder of the server."""
    return f"{server.address}/cluster-{next(_CHROOTS)}"


def test_brokers_find_each_other_and_topics(chroot: str) -> None:
    async def work() -> None:
        (one, told), (two, told_2) = (
            joined(chroot, 1),
            joined(chroot, 2, session_ms=NEVER_S * 1_000),
        )
        async with one:
            assert list(one.brokers) == [1]
            assert one.is_sure()
            topic = topic_of("orders", 2, (1, 2))
            await one.topics.create(topic)
            assert told.topics == {topic.topic_id: topic}
            async with two:
                assert two.cluster_id == one.cluster_id != ""
                assert two.brokers[ONE] == one.broker
                assert told_2.topics == {topic.topic_id: topic}
                await until(lambda: list(one.brokers) == [1, 2])
                await until(lambda: len(told_2.views) == 2)
                assert set(told_2.views.values()) == {
                    PartitionView(-1, None, (ONE, TWO), 0, (ONE, TWO), ONE)
                }

                with pytest.raises(TopicRefused, match="already exists"):
                    await two.topics.create(topic_of("orders", 1, (1,), mark=9))
                await two.topics.create(topic)  # The same again: an answer that was lost.
                grown = topic_of("orders", 3, (1, 2))
                await two.topics.change(grown)
                await until(lambda: (topic.topic_id, 2) in told.views, "the new partition")
                assert told.topics == told_2.topics == {topic.topic_id: grown}
                with pytest.raises(LocalProtocolError, match="only be added"):
                    await two.topics.change(topic)

                with pytest.raises(LocalProtocolError, match="only be added"):
                    await two.topics.change(topic_of("orders", 3, (2, 3)))
                wider = topic_of("orders", 3, (2, 1, 3))
                await two.topics.change(wider)
                for views in (told.views, told_2.views):
                    await until(lambda views=views: views[topic.topic_id, 2].replicas == (1, 2, 3))
                    assert {view.preferred for view in views.values()} == {TWO}
                    assert {view.isr for view in views.values()} == {(ONE, TWO)}

                again = topic_of("orders", 1, (2,), mark=2)
                await two.topics.delete(grown)
                await two.topics.create(again)
                await until(
                    lambda: told.gone == [topic.topic_id] and (again.topic_id, 0) in told.views
                )
                assert told.topics == {again.topic_id: again}
                await one.topics.delete(grown)  # Of another id.
                assert one.topics.get("orders") == again
            await until(lambda: list(one.brokers) == [1])

    asyncio.run(work())


@pytest.mark.parametrize(
    ("fields", "version"),
    [(b"", 0), (b',"level":1', 1), (b',"level":2', 1), (b',"level":3,"disk":"ok"', 3)],
)
def test_a_broker_of_another_protocol_version_is_refused(
    chroot: str, fields: bytes, version: int, caplog: pytest.LogCaptureFixture
) -> None:
    registration = b'{"host":"127.0.0.1","port":1,"internal":"127.0.0.1:2","incarnation":"x"%s}'
    refusal = f"broker 2 has protocol version {version}, but this release has 2; stop all brokers"

    async def work() -> None:
        async with joined(chroot, 1)[0] as running, ZookeeperClient(chroot) as other:
            await other.create(broker_path(TWO), registration % fields, ephemeral=True)
            await until(lambda: refusal in caplog.text)
            assert list(running.brokers) == [1]
            with pytest.raises(ProtocolMismatch, match=refusal):
                await joined(chroot, 3, times=ClusterTimes(predecessor_ns=0))[0].open()
            with pytest.raises(ProtocolMismatch, match=refusal):
                await find_brokers(other)

    asyncio.run(work())


def test_a_start_waits_until_a_stopped_brokers_registration_has_expired(
    chroot: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def work() -> None:
        (new, _), seen = joined(chroot, 1), asyncio.Event()
        monkeypatch.setattr(
            "orderwire.broker.cluster.zookeeper.decode_broker",
            lambda *znode: seen.set() or decode_broker(*znode),
        )
        async with ZookeeperClient(chroot) as stopped:
            await stopped.ensure(BROKERS)
            await stopped.create(broker_path(TWO), b'{"level":1}', ephemeral=True)
            opening = asyncio.create_task(new.open())
            await until(seen.is_set)
            assert await stopped.children(BROKERS) == ["2"]
        await opening
        assert list(new.brokers) == [1]
        await new.close()

    asyncio.run(work())


def test_one_of_two_candidates_becomes_leader_and_controls_the_isr(chroot: str) -> None:
    async def work() -> None:
        (one, told), (two, told_2) = joined(chroot, 1), joined(chroot, 2)
        async with one, two:
            topic = topic_of("t", 1, (1, 2, 3))
            key = (topic.topic_id, 0)
            await one.topics.create(topic)
            await until(lambda: key in told.views and key in told_2.views)
            start = time.perf_counter()
            for cluster in (one, two):
                cluster.carry_out(topic, 0, Elect(-1))
            await until(lambda: told.views[key].epoch == told_2.views[key].epoch == 0)
            print(f"election {(time.perf_counter() - start) * 1_000:.1f} ms")
            assert told.views[key] == told_2.views[key]
            original = told.views[key].original
            assert original in (ONE, TWO)
            winner, loser = (one, two) if original == ONE else (two, one)
            won, lost = (told, told_2) if original == ONE else (told_2, told)

            losers = len(lost.all_views)
            loser.carry_out(topic, 0, Elect(0))  # There is an original.
            loser.carry_out(topic, 0, ChangeIsr((ONE, TWO), 0, 0))  # Which it is not.
            winner.carry_out(topic, 0, ChangeIsr((ONE, TWO), 7, 0))  # A version that never was.
            await until(lambda: len(lost.all_views) >= losers + 2, "each attempt is answered")
            await until(lambda: loser.partitions[topic.topic_id][0].refused >= 2)
            start = time.perf_counter()
            winner.carry_out(topic, 0, ChangeIsr((ONE, TWO), 0, 0))
            await until(lambda: won.views[key].isr == (ONE, TWO))
            print(f"compare-and-set {(time.perf_counter() - start) * 1_000:.1f} ms")
            await until(lambda: lost.views[key] == won.views[key])
            views = len(won.all_views)
            winner.carry_out(topic, 0, ChangeIsr((winner.me,), 0, 0))  # Stale.
            await until(lambda: len(won.all_views) > views)
            assert won.views[key] == PartitionView(
                0, original, (ONE, TWO), 1, (ONE, TWO, THREE), ONE
            )

            loser.carry_out(topic, 0, Resign(0))  # Not its own.
            winner.carry_out(topic, 0, Resign(0))
            await until(lambda: lost.views[key].original is None)
            loser.carry_out(topic, 0, Elect(0))
            await until(lambda: won.views[key].epoch == 1)
            assert won.views[key].original == loser.me
            # What the first original wants to write comes too late.
            winner.carry_out(topic, 0, SetSync(5, 9, 0, 3))
            loser.carry_out(topic, 0, SetSync(6, 8, 1, 1))
            paths = PartitionPaths("t", 0)

            async def written(path: str, data: bytes) -> None:
                for _ in range(1_000):
                    if (await one.client.get(path)).data == data:
                        return
                    await asyncio.sleep(0.01)
                raise AssertionError((await one.client.get(path)).data)

            await written(paths.sync_end, b"8,1,1")
            assert (await one.client.get(paths.sync_start)).data == b"6,1,1"
            # Nor does another original take it back, which knows less.  [I6]
            loser.carry_out(topic, 0, Resign(1))
            await until(lambda: won.views[key].original is None)
            winner.carry_out(topic, 0, Elect(1))
            await until(lambda: lost.views[key].epoch == 2)
            winner.carry_out(topic, 0, SetSync(4, 4, 2, 1))
            winner.carry_out(topic, 0, SetSync(None, 9, 2, 2))
            await written(paths.sync_end, b"9,2,2")
            assert (await one.client.get(paths.sync_start)).data == b"6,1,1"
            winner.carry_out(topic, 0, SetSync(7, None, 2, 2))
            await written(paths.sync_start, b"7,2,2")

    asyncio.run(work())


def test_deferred_sync_offsets_are_written_once_with_the_latest_value(chroot: str) -> None:
    async def work() -> None:
        one, told = joined(chroot, 1, times=ClusterTimes(lazy_ns=100 * NS_PER_MS))
        async with one:
            topic = topic_of("t", 1, (1,))
            await one.topics.create(topic)
            await until(lambda: told.views)
            one.carry_out(topic, 0, Elect(-1))
            await until(lambda: told.views[topic.topic_id, 0].epoch == 0)
            for offset in range(50):
                one.carry_out(topic, 0, SetSync(offset, None, 0, offset), lazily=True)
            one.carry_out(topic, 0, SetSync(None, 60, 0, 51), lazily=True)
            paths = PartitionPaths("t", 0)
            while (znode := await one.client.get(paths.sync_start)).version == 0:
                await asyncio.sleep(0.01)
            assert (znode.data, znode.version) == (b"49,0,49", 1)
            while (znode := await one.client.get(paths.sync_end)).version == 0:
                await asyncio.sleep(0.01)
            assert znode.data == b"60,0,51"

    asyncio.run(work())


def test_sync_offsets_are_written_in_batches_and_only_for_current_epochs(chroot: str) -> None:
    async def work() -> None:
        one, told = joined(chroot, 1, times=ClusterTimes(lazy_ns=100_000 * NS_PER_MS))
        async with one:
            topic = topic_of("t", 100, (1,))
            await one.topics.create(topic)
            await until(lambda: len(told.views) == 100)
            for index in range(100):
                one.carry_out(topic, index, Elect(-1))
            await until(lambda: all(view.epoch == 0 for view in told.views.values()))

            async def flushed() -> int:
                before = one.marks.written
                one.marks.flush()
                await until(lambda: not one.marks.pending())
                while one.marks._task is not None:
                    await asyncio.sleep(0.01)
                return one.marks.written - before

            for offset in range(30):
                for index in range(100):
                    one.carry_out(topic, index, SetSync(offset, offset, 0, offset), lazily=True)
            assert await flushed() == 2, "64 and 36"
            assert await flushed() == 0
            for index in range(100):
                paths = PartitionPaths("t", index)
                for path in (paths.sync_start, paths.sync_end):
                    znode = await one.client.get(path)
                    assert (znode.data, znode.version) == (b"29,0,29", 1)

            # One that is ours no longer, before we have heard: the others' are written.
            lost = PartitionPaths("t", 7)
            await one.client.delete(lost.original)
            one.partitions[topic.topic_id][7]._view_due = False
            for index in range(10):
                one.carry_out(topic, index, SetSync(40, None, 0, 31), lazily=True)
                one.carry_out(topic, index, SetSync(10 + index, 50, 0, 32), lazily=True)
            assert await flushed() <= 2
            for index in range(10):
                paths = PartitionPaths("t", index)
                start, end = [
                    (await one.client.get(p)).data for p in (paths.sync_start, paths.sync_end)
                ]
                assert start == b"29,0,29", "it never goes back"
                assert end == (b"29,0,29" if index == 7 else b"50,0,32")

    asyncio.run(work())


def test_a_round_by_znodes_as_the_paper_does(chroot: str) -> None:
    """lock/<id> → the original sees it and sets syncEnd → members see that → it unlocks."""

    async def work() -> None:
        (one, told) = joined(chroot, 1, by_zookeeper=True)
        (two, told_2) = joined(chroot, 2, by_zookeeper=True)
        async with one, two:
            topic = topic_of("t", 1, (1, 2))
            key = (topic.topic_id, 0)
            await one.topics.create(topic)
            await until(lambda: key in told.views and key in told_2.views)
            one.carry_out(topic, 0, Elect(-1))
            await until(lambda: told_2.views[key].original == ONE)
            times = []
            for number in range(1, 11):
                start = time.perf_counter()
                two.carry_out(topic, 0, Lock())
                await until(lambda n=number: told.locks == [key] * n, "the original sees the lock")
                two.carry_out(topic, 0, Lock())  # Merged: it is there.
                one.carry_out(topic, 0, SetSync(None, number, 0, number))
                mark = (number, 0, number)
                await until(lambda m=mark: told_2.sync_ends[-1:] == [m], "members see syncEnd")
                one.carry_out(topic, 0, SetSync(number, None, 0, number))
                one.carry_out(topic, 0, Unlock())
                await until(lambda: not one.partitions[topic.topic_id][0].pending())
                times.append((time.perf_counter() - start) * 1_000)
                while await one.client.children(PartitionPaths("t", 0).lock):
                    await asyncio.sleep(0.001)
            print(f"round by znodes {sorted(times)[5]:.1f} ms")
            assert (await two.client.get(PartitionPaths("t", 0).sync_start)).data == b"10,0,10"
            # A lock goes with its session.
            two.carry_out(topic, 0, Lock())
            await until(lambda: len(told.locks) == 11)
        async with ZookeeperClient(chroot) as client:
            assert await client.children(PartitionPaths("t", 0).lock) == []

    asyncio.run(work())


def test_an_expired_session_allows_an_election_and_its_broker_returns_as_a_follower(
    chroot: str,
) -> None:
    async def work() -> None:
        (one, told), (two, told_2) = joined(chroot, 1), joined(chroot, 2)
        async with one, two:
            topic = topic_of("t", 1, (1, 2))
            key = (topic.topic_id, 0)
            await one.topics.create(topic)
            await until(lambda: key in told.views and key in told_2.views)
            one.carry_out(topic, 0, Elect(-1))
            await until(lambda: told_2.views[key].original == ONE)
            start = time.perf_counter()
            await end_session(chroot, one.client)
            await until(lambda: told_2.views[key].original is None)
            two.carry_out(topic, 0, Elect(0))
            await until(lambda: told_2.views[key].original == TWO)
            print(f"failover {(time.perf_counter() - start) * 1_000:.1f} ms")
            await until(lambda: told.lost == 1)
            assert not one.is_sure() or one.sessions == 2
            await until(
                lambda: told.views[key] == PartitionView(1, TWO, (ONE, TWO), 0, (ONE, TWO), ONE)
            )
            assert one.is_sure()
            await until(lambda: list(two.brokers) == [1, 2])

    asyncio.run(work())


def test_a_new_session_registers_with_the_last_state_of_the_disk(chroot: str) -> None:
    async def work() -> None:
        one, _ = joined(chroot, 1)
        async with one:
            one.publish_disk("full")
            await until(lambda: one.brokers[ONE].disk == "full")
            await end_session(chroot, one.client)
            await until(lambda: one.sessions == 2)
            assert one.brokers[ONE].disk == "full"
            one.publish_disk("ok")
            await until(lambda: one.brokers[ONE].disk == "ok")

    asyncio.run(work())


async def end_session(chroot: str, client: ZookeeperClient) -> None:
    """Resume a client's session and close it, again if that client takes it back meanwhile."""
    key = client.session_key
    while True:
        with suppress(ZookeeperUnavailable):
            async with ZookeeperClient(chroot, key=key) as other:
                await other.exists("/")
                if other.session_key not in (key, None):
                    return


async def sleep_until_silent_for(client: ZookeeperClient, silence_ms: int) -> None:
    while True:
        left_ns = client.heard_ns + silence_ms * NS_PER_MS - time.monotonic_ns()
        await asyncio.sleep(max(left_ns / 1e9, 0.001))
        if left_ns <= 0:
            return


def test_an_unresponsive_zookeeper_puts_the_session_in_doubt_without_a_resignation() -> None:
    """The server is stopped: nothing breaks, nothing answers; then it goes on."""

    async def work() -> None:
        async with managed_zookeeper(settings=QUICK) as server:
            one, told = joined(server.address, 1, session_ms=8_000)
            async with one:
                topic = topic_of("t", 1, (1,))
                key = (topic.topic_id, 0)
                await one.topics.create(topic)
                await until(lambda: key in told.views)
                one.carry_out(topic, 0, Elect(-1))
                await until(lambda: told.views[key].original == ONE)
                assert one.client.session_ns == 8_000 * NS_PER_MS
                await asyncio.sleep(0.5)
                session = one.client.session_key
                os.kill(server.pid, signal.SIGSTOP)
                try:
                    await sleep_until_silent_for(one.client, 6_000)
                    silence_ns = time.monotonic_ns() - one.client.heard_ns
                    assert told.doubts == [] or silence_ns > 6_400 * NS_PER_MS
                    # The loop runs timers in order, so a stall delays this one too.
                    await sleep_until_silent_for(one.client, 7_600)
                    assert told.doubts == [True]
                    assert not one.is_sure()
                finally:
                    os.kill(server.pid, signal.SIGCONT)
                await until(lambda: told.doubts == [True, False], "sure again")
                if told.lost == 0:  # the server has not ended it meanwhile
                    assert one.is_sure()
                    assert one.client.session_key == session
                    assert told.views[key] == PartitionView(0, ONE, (ONE,), 0, (ONE,), ONE)

    asyncio.run(work())


def test_leadership_survives_a_restart_of_the_server_within_the_session() -> None:
    async def work() -> None:
        async with managed_zookeeper(settings=QUICK) as server:
            one, told = joined(server.address, 1, session_ms=NEVER_S * 1_000)
            async with one:
                topic = topic_of("t", 1, (1, 2))
                key = (topic.topic_id, 0)
                await one.topics.create(topic)
                await until(lambda: key in told.views)
                one.carry_out(topic, 0, Elect(-1))
                await until(lambda: told.views[key].original == ONE)
                await asyncio.to_thread(server.kill)
                views = len(told.all_views)
                one.carry_out(topic, 0, ChangeIsr((ONE,), 0, 0))  # Its answer comes as a view.
                await asyncio.to_thread(server.start)  # The view may be there before this returns.
                await until(lambda: len(told.all_views) > views)
                if told.views[key].isr != (ONE,):
                    one.carry_out(topic, 0, ChangeIsr((ONE,), 0, 0))
                await until(
                    lambda: told.views[key] == PartitionView(0, ONE, (ONE,), 1, (ONE, TWO), ONE)
                )
                assert (told.lost, one.sessions) == (0, 1)
                other = topic_of("u", 1, (1,), mark=2)
                await one.topics.create(other)
                await until(lambda: (other.topic_id, 0) in told.views)

    asyncio.run(work())


def test_hundreds_of_partitions_are_read_and_elected_together(chroot: str) -> None:
    async def work() -> None:
        (one, told), (two, told_2) = joined(chroot, 1), joined(chroot, 2)
        partitions = 200
        topic = topic_of("many", partitions, (1, 2))
        async with one:
            start = time.perf_counter()
            await one.topics.create(topic)
            made_s = time.perf_counter() - start
            await until(lambda: len(told.views) == partitions)
            start = time.perf_counter()
            for index in range(partitions):
                one.carry_out(topic, index, Elect(-1))
            await until(lambda: all(view.original == ONE for view in told.views.values()))
            elected_s = time.perf_counter() - start
            start = time.perf_counter()
            async with two:
                await until(lambda: len(told_2.views) == partitions)
                read_s = time.perf_counter() - start
                assert all(view.epoch == 0 for view in told_2.views.values())
            print(
                f"200 partitions: made {made_s:.2f} s, elected {elected_s:.2f}, read {read_s:.2f}"
            )
            with pytest.raises(LocalProtocolError, match="in steps"):
                await one.topics.create(topic_of("x" * 200, 2_000, (1, 2), mark=3))
            await one.topics.delete(topic)
            assert told.gone == [topic.topic_id]

    asyncio.run(work())


def test_a_live_broker_id_is_refused_and_a_broker_waits_after_a_crash(chroot: str) -> None:
    async def work() -> None:
        one, _ = joined(chroot, 1, session_ms=NEVER_S * 1_000)
        await one.open()
        same, _ = joined(
            chroot, 1, incarnation="second", times=ClusterTimes(predecessor_ns=300 * NS_PER_MS)
        )
        with pytest.raises(
            BrokerIdTaken, match=r"broker 1 is already running at 127\.0\.0\.1:9001"
        ):
            await same.open()
        patient, told = joined(chroot, 1, incarnation="third")
        opening = asyncio.ensure_future(patient.open())
        await asyncio.sleep(0.3)
        assert not opening.done()
        await one.close()
        await opening
        assert patient.brokers[ONE].incarnation == "third"
        assert told.brokers >= 1
        await patient.close()

    asyncio.run(work())


def test_a_broker_that_was_killed_is_back_at_once_by_its_last_session_key(chroot: str) -> None:
    async def work() -> None:
        (two, told), topic = joined(chroot, 2), topic_of("t", 1, (1, 2))
        async with two:
            await two.topics.create(topic)
            program = str(Path(__file__).parents[2] / "support" / "cluster_member.py")
            with subprocess.Popen(
                [sys.executable, program, chroot], stdout=subprocess.PIPE, text=True
            ) as process:
                assert process.stdout is not None
                said = await asyncio.to_thread(process.stdout.readline)
                process.kill()
            number, password = said.split()
            await until(lambda: told.views[topic.topic_id, 0].original == ONE)
            predecessor = int(number), bytes.fromhex(password)
            again, told_1 = joined(chroot, 1, incarnation="second", predecessor=predecessor)
            async with again:
                await until(lambda: told.views[topic.topic_id, 0].original is None)
                await until(lambda: told_1.views)
                assert told_1.views[topic.topic_id, 0].original is None
                assert two.brokers[ONE].incarnation == "second"

    asyncio.run(work())


def test_malformed_znodes_are_counted_reported_and_skipped(chroot: str) -> None:
    async def work() -> None:
        one, told = joined(chroot, 1)
        async with one, ZookeeperClient(chroot) as client:
            topic = topic_of("t", 2, (1,))
            await one.topics.create(topic)
            await until(lambda: len(told.views) == 2)
            paths = PartitionPaths("t", 0)
            await client.create("/orderwire/brokers/me", b"{}", ephemeral=True)
            await client.create("/orderwire/brokers/4", b"nonsense", ephemeral=True)
            await client.create("/orderwire/topics/empty")
            await client.create("/orderwire/topics/deep", b"[" * 10_000)
            await client.set("/orderwire/topics/t", b'{"topic_id": 4}')
            for wrong in (b"x", b"-2", b"9" * 30, b""):
                await client.set(paths.epoch, wrong)
                await client.set(paths.isr, b"")
            await until(lambda: one.scope.malformed >= 7)
            one.carry_out(topic, 0, Elect(-1))
            one.carry_out(topic, 1, Elect(-1))
            await until(lambda: told.views[topic.topic_id, 1].original == ONE, "the other goes on")
            assert told.topics == {topic.topic_id: topic}
            assert list(one.brokers) == [1]
            # What is mended is read again.
            await client.set(paths.epoch, b"-1")
            await client.set(paths.isr, b'{"epoch":-1,"isr":[1]}')
            one.partitions[topic.topic_id][0].again()
            one.carry_out(topic, 0, Elect(-1))
            await until(lambda: told.views[topic.topic_id, 0].original == ONE)

    asyncio.run(work())


def test_producer_ids_are_allocated_once_and_small_values_are_stored(chroot: str) -> None:
    async def work() -> None:
        (one, _), (two, _) = joined(chroot, 1), joined(chroot, 2)
        async with one, two:
            taken = await asyncio.gather(
                *(cluster.take_producer_ids(100) for cluster in (one, two) * 5)
            )
            assert sorted(taken) == list(range(0, 1_000, 100))

            heard: list[set[str]] = []
            two.users.listeners.append(heard.append)
            await one.users.put("ana", b"secret")
            await one.config.put("acls", b"[]")
            await until(lambda: two.users.znodes.get("ana") and "acls" in two.config.znodes)
            first = two.users.znodes["ana"]
            await two.users.put("ana", b"other", first.version)
            with pytest.raises(BadVersion):
                await one.users.put("ana", b"late", first.version)
            with pytest.raises(ZnodeExists):
                await one.users.put("ana", b"new", None)
            await until(lambda: one.users.znodes["ana"].data == b"other")
            await one.users.remove("ana")
            with pytest.raises(NoZnode):
                await one.users.remove("ana")
            await until(lambda: "ana" not in two.users.znodes)
            assert heard[0] == heard[-1] == {"ana"}
            with pytest.raises(LocalProtocolError, match="invalid znode name"):
                await one.users.put("a/b", b"")

    asyncio.run(work())


def test_security_setup_survives_a_lost_response(chroot, monkeypatch):
    async def work():
        broker, _ = joined(chroot, 1)
        async with broker:
            create = broker.client.create

            async def lose_response(*arguments):
                monkeypatch.undo()
                await create(*arguments)
                raise ZookeeperUnavailable("connection lost")

            monkeypatch.setattr(broker.client, "create", lose_response)
            guard = Guard(SecuritySettings(authorize=True), b"local", Random(0))
            await ClusterSecurity(broker.config, broker.users, lambda: None).tell(guard)
            assert guard.accounts.secret == (await broker.client.get(f"{CONFIG}/secret")).data

    asyncio.run(work())


def test_moves_that_brokers_could_not_finish_are_refused(chroot):
    async def work():
        broker, _ = joined(chroot, 1)
        async with broker:
            topic = replace(topic_of("wide", 100, (1,)), configs={"padding": "x" * 880_000})
            await broker.client.create(topic_path("wide"), encode_topic(topic))
            assignments = Assignments(broker.client)
            targets = dict.fromkeys(range(100), range(1_000, 1_030))
            with pytest.raises(LocalProtocolError, match="moving 100 partitions of 'wide'"):
                await assignments.start(topic, targets)
            assert await assignments.topics() == [topic]

    asyncio.run(work())
