"""One original an epoch, and never two that are sure of it at one time, whatever happens.

Brokers contend for partitions while their sessions end, connections break, and the server stops,
dies and comes back.
"""

import asyncio
import contextlib
import random
import time
from functools import partial

import pytest
from cluster_member import RecordingListener, joined, topic_of, until

from orderwire.broker.cluster.zookeeper import ClusterTimes, ClusterZookeeper
from orderwire.broker.replication.effects import ChangeIsr, Elect
from orderwire.broker.replication.view import BrokerId, PartitionView
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.errors import ZookeeperUnavailable
from orderwire.net.zookeeper.server import (
    ManagedZookeeper,
    ZookeeperServerSettings,
    managed_zookeeper,
)
from orderwire_lab.chaos.processes import suspended
from orderwire_lab.chaos.wires import ZOOKEEPER, Wires, wire

pytestmark = pytest.mark.network

BROKERS = (1, 2, 3)
PARTITIONS = 12
SESSION_MS = 2_000
TROUBLES = ("silence kill " * 2 + "hang-up stop restart freeze renew").split()


class Contender(RecordingListener):
    """Wants to be original of everything; when it is, it changes the in-sync set."""

    def __init__(self, me: int, judge: "Checker") -> None:
        super().__init__()
        self.me = BrokerId(me)
        self.checker = judge
        self.killed = False
        """Its session was ended from outside: it cannot know before it is told."""

    def viewed(self, topic_id: bytes, index: int, view: PartitionView) -> None:
        super().viewed(topic_id, index, view)
        self.checker.check_view(index, view)
        cluster = self.checker.clusters[self.me]
        topic = self.topics[topic_id]
        if view.original is None and self.me in view.isr:
            cluster.carry_out(topic, index, Elect(view.epoch))
        elif view.original == self.me and self.checker.rng.random() < 0.5:
            isr = tuple(sorted({self.me, *self.checker.rng.sample(view.replicas, 2)}))
            if isr != view.isr:
                cluster.carry_out(topic, index, ChangeIsr(isr, view.version, view.epoch))

    def session_lost(self) -> None:
        super().session_lost()
        self.views.clear()
        self.killed = False


class Checker:
    """Sees what every broker believes."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.clusters: dict[int, ClusterZookeeper] = {}
        self.members: dict[int, Contender] = {}
        self.wires = Wires()
        self.leaders: dict[tuple[int, int], BrokerId] = {}
        self.sets: dict[tuple[int, int], tuple[int, ...]] = {}

    def check_view(self, index: int, view: PartitionView) -> None:
        if view.original is not None:
            known = self.leaders.setdefault((index, view.epoch), view.original)
            assert known == view.original, f"two originals of epoch {view.epoch}"
        assert self.sets.setdefault((index, view.version), view.isr) == view.isr
        now_ns = time.monotonic_ns()
        sure = [
            member.me
            for member in self.members.values()
            for (_, at), held in member.views.items()
            if at == index and held.original == member.me and not member.killed
            if self.clusters[member.me].is_sure(now_ns)
        ]
        assert len(sure) <= 1, f"{sure} are sure to be original of {index}"


async def silence(judge: Checker, broker: int, seconds: float) -> None:
    """Let nothing pass between one broker and the server, without breaking the connection."""
    judge.wires.stall(wire(broker, ZOOKEEPER))
    await asyncio.sleep(seconds)
    judge.wires.heal()


async def trouble(judge: Checker, server: ManagedZookeeper, address: str, kind: str) -> str:
    """Do one bad thing."""
    chance = judge.rng
    victim = chance.choice(BROKERS)
    cluster = judge.clusters[victim]
    match kind:
        case "kill" if cluster.scope.usable and cluster.client.session_key is not None:
            member = judge.members[victim]
            member.killed, lost = True, member.lost
            while member.lost == lost:  # The two who share it may take it from each other.
                async with ZookeeperClient(address, key=cluster.client.session_key) as other:
                    with contextlib.suppress(ZookeeperUnavailable):
                        await other.exists("/")
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(1):
                        await until(lambda: member.lost > lost)
            return "kill"
        case "hang-up":
            cluster.client.hang_up()
            return "hang-up"
        case "silence":
            await silence(judge, victim, SESSION_MS / 1_000 * chance.choice([0.3, 0.8, 1.5]))
            return "silence"
        case "stop":
            with suspended(server.pid):
                await asyncio.sleep(chance.choice([0.3, 1.0, SESSION_MS / 1_000 * 1.5]))
            return "stop"
        case "restart":
            await asyncio.to_thread(server.kill)
            await asyncio.sleep(chance.choice([0.0, 0.5]))
            await asyncio.to_thread(server.start)
            return "restart"
        case "freeze":  # Of us, with kazoo's threads awake: the worst for who goes by the clock.
            time.sleep(chance.choice([0.5, SESSION_MS / 1_000 * 1.2]))
            return "freeze"
        case "renew":
            cluster.client._abandon_session("the test says so")
            return "renew"
        case _:  # To kill who has no session.
            return "nothing"


async def contend(judge: Checker, server: ManagedZookeeper, times: ClusterTimes | None) -> None:
    """Have three brokers join and contend."""
    for number in BROKERS:
        member = judge.members[number] = Contender(number, judge)
        address = f"{judge.wires.forward(wire(number, ZOOKEEPER), server.address)}/chaos"
        cluster, _ = joined(address, number, session_ms=SESSION_MS, told=member, times=times)
        judge.clusters[number] = cluster
        await cluster.open()
    await judge.clusters[1].topics.create(topic_of("t", PARTITIONS, BROKERS))


async def end(judge: Checker) -> None:
    for cluster in judge.clusters.values():
        await cluster.close()
    judge.wires.close()


SETTINGS = ZookeeperServerSettings(tick_ms=100, session_ms_min=300)


@pytest.mark.parametrize("seed", [1, 2])
def test_one_leader_whatever_happens_to_sessions(seed: int) -> None:
    faults: list[object] = []

    async def work() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: faults.append(context))
        judge = Checker(seed)
        async with managed_zookeeper(settings=SETTINGS) as server:
            await contend(judge, server, None)
            done: dict[str, int] = {}
            due = judge.rng.sample(TROUBLES * 2, 2 * len(TROUBLES))
            while due and not faults:
                what = await trouble(judge, server, f"{server.address}/chaos", due[0])
                if what == due[0]:
                    del due[0]
                done[what] = done.get(what, 0) + 1
                await asyncio.sleep(judge.rng.choice([0.05, 0.3, 1.0]))
            usable = partial(all_usable, judge)
            await until(lambda: faults or usable(), "all are back")
            await until(lambda: faults or agreed(judge), "all see the same")
            print(f"seed {seed}: {done}, {len(judge.leaders)} epochs, {len(judge.sets)} sets")
            assert faults or len(judge.leaders) > PARTITIONS, "no leader changed"
            assert all(cluster.scope.malformed == 0 for cluster in judge.clusters.values())
            await end(judge)

    asyncio.run(work())
    assert not faults, faults[0]


def test_trusting_an_unconfirmed_session_for_too_long_is_detected() -> None:
    faults: list[dict[str, object]] = []

    async def work() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: faults.append(context))
        judge = Checker(0)
        async with managed_zookeeper(settings=SETTINGS) as server:
            times = ClusterTimes(sure_permille=5_000, silent_permille=5_000)
            await contend(judge, server, times)
            await until(lambda: agreed(judge), "all see the same")
            for number in BROKERS:
                await silence(judge, number, SESSION_MS / 1_000 * 2)
            await end(judge)

    asyncio.run(work())
    assert any("are sure to be original" in str(fault["exception"]) for fault in faults), faults


def all_usable(judge: Checker) -> bool:
    return all(cluster.scope.usable for cluster in judge.clusters.values())


def agreed(judge: Checker) -> bool:
    """Whether all see the same views, each partition with an original."""
    views = [
        sorted(member.views.items(), key=lambda each: each[0]) for member in judge.members.values()
    ]
    return (
        views[0] == views[1] == views[2]
        and len(views[0]) == PARTITIONS
        and all(view.original is not None for _, view in views[0])
    )
