"""Losses are reported alike for every pair of writer and reader durability.

The members run on the simulated network, and the log is a real broker.
"""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter

import pytest
from loopback import free_members
from polling import DEADLINE_S, Poller
from simulated_network import Link, simulate

from orderwire import (
    DeltaCausal,
    EndpointSettings,
    Fifo,
    MessagesDroppedError,
    Participant,
    Persistent,
    Position,
    Published,
    Topic,
    TransientLocal,
    Unordered,
    Volatile,
)
from orderwire.messaging.drops import DropWatch

ORDERS = {
    "unordered": Unordered(),
    "fifo": Fifo(),
    "expiring": Fifo(lifetime_ms=250),
    "causal": DeltaCausal(lifetime_ms=250),
    "published": Published(algorithm="kshemkalyani-singhal"),
}
WRITERS = {
    "volatile": Volatile(),
    "shallow": TransientLocal(depth=3),
    "deep": TransientLocal(depth=100),
    "persistent": Persistent(history_depth=3),
}
PATTERNS = ("a/b", "a/*", "*/b", "*/*", "**")
LOG = ("persistent", "position")


every_writer = pytest.mark.parametrize(
    "durability", [pytest.param(each, id=kind) for kind, each in WRITERS.items()]
)


@pytest.fixture(autouse=True)
def _slow_polling(monkeypatch):
    """Polling would take most of the real time of a simulated outage."""
    monkeypatch.setattr("orderwire.messaging.persistent.reader.POLL_MAX_S", 0.5)
    monkeypatch.setattr("orderwire.messaging.drops.LOOK_PAUSE_S", 1.0)


async def with_log(awaitable):
    """Await something that depends on the broker, which runs in real time."""
    task = asyncio.ensure_future(awaitable)
    while not task.done():
        time.sleep(0.002)
        await asyncio.sleep(0.01)
    return task.result()


until = Poller(seconds=300).until


class Sink:
    """A member with one reader of each given kind."""

    def __init__(self, member, kinds, topic):
        self.member, self.name, self.drops, self.readers = member, member.name, [], {}
        member._drops = DropWatch(self.drops.append, member._domains.current, member._readers)
        self.taken, self.queued = {}, topic.order.lifetime_ns is None
        for kind in kinds:
            options = {
                "volatile": {},
                "transient": {"durability": TransientLocal(), "order": topic.order},
                "following": {"durability": TransientLocal()},
                "persistent": {"start": "earliest", "order": topic.order},
                "position": {"start": Position(f"{topic.name}-{self.name}")},
            }[kind]
            # `on_drop` identifies a reader by its pattern.
            pattern = topic.name.removesuffix("a/b") + PATTERNS[len(self.readers)]
            self.taken[kind] = []
            if topic.order.lifetime_ns is not None:  # they would expire in the queue
                options["callback"] = self.taken[kind].append
            self.readers[kind] = member.reader(pattern, **options)

    def take(self, kind):
        return list(iter(self.readers[kind].read_nowait, None)) if self.queued else self.taken[kind]

    def reported(self, kind):
        pattern = None if kind == "volatile" else self.readers[kind].pattern.text
        return sum(each.count for each in self.drops if each.pattern == pattern)


class Scene:
    """Ana writes. Each other member is named after its readers, and all share one fate."""

    def __init__(self, ana, sinks, links, writer):
        self.ana, self.sinks, self.links, self.writer = ana, sinks, links, writer
        self.written = 0

    async def write(self, count, pause_s=0.5):
        for _ in range(count):
            self.writer.write(b"%d" % self.written)
            self.written += 1
            await asyncio.sleep(pause_s)

    def set(self, fault, value):
        for sink in self.sinks:
            setattr(self.links[sink.name], fault, value)

    async def check(self, *, continued=True):
        """Each sample is received or reported, once. Return what the readers lack, by member."""
        await asyncio.sleep(5)
        lacking = Counter()
        for sink in self.sinks:
            for kind, reader in sink.readers.items():
                if kind in LOG:
                    await with_log(until(lambda r=reader: r.counters.delivered >= self.written))
                samples, who = sink.take(kind), f"{kind} reader of {sink.name}"
                numbers = [int(each.data) for each in samples]
                assert numbers == sorted(set(numbers)), who
                missing = self.written - len(samples)
                assert sink.reported(kind) == missing, who
                if continued:
                    assert sum(each.dropped_before for each in samples) == missing, who
                told = 0
                for received, sample in enumerate(samples):
                    told += sample.dropped_before
                    assert received + told <= int(sample.data), f"{who}: reported before the gap"
                lacking[sink.name] = max(lacking[sink.name], missing)
            if "volatile" not in sink.readers:
                assert [each for each in sink.drops if each.pattern is None] == [], sink.name
        return +lacking


@pytest.fixture
def play(request, name):
    def play(scenario, order, durability, members=None):
        kinds = ["volatile"] if durability == Volatile() else ["volatile", "transient", "following"]
        options = {}
        if isinstance(durability, Persistent):
            kinds += LOG
            options["brokers"] = request.getfixturevalue("orderwire_broker")
        if members is None:
            members = {each: [each] for each in kinds if each != "position"} | {"all": kinds}
        links = {each: Link() for each in ("ana", *members)}

        async def main(ana, *others):
            topic = Topic(f"{name}/a/b", order, durability=durability)
            writer = ana.writer(topic)
            await with_log(writer.flush())
            sinks = [Sink(each, members[each.name], topic) for each in others]
            await writer.wait_matched(sum(map(len, members.values())))
            scene = Scene(ana, sinks, links, writer)
            await scene.write(2)
            assert await with_log(writer.flush()) == {}
            await scenario(scene)
            await with_log(asyncio.gather(*(each.close() for each in (ana, *others))))

        simulate(main, links, restarted=False, **options)

    return play


@pytest.mark.parametrize(
    ("order", "durability"),
    [
        pytest.param(order, durability, id=f"{name}-{kind}")
        for name, order in ORDERS.items()
        for kind, durability in WRITERS.items()
    ],
)
@pytest.mark.parametrize("closes", [False, True], ids=["stays", "closes"])
def test_an_outage(play, order, durability, closes):
    async def scenario(scene):
        scene.set("down" if closes else "stalled", True)
        await scene.write(30)
        assert scene.writer.matched == 0
        live = {each.name for each in scene.sinks} - set(LOG)
        assert await with_log(scene.writer.flush()) == dict.fromkeys(live, 30)
        await scene.write(1)
        assert await with_log(scene.ana.flush()) == dict.fromkeys(live, 1)
        if closes:
            scene.writer.close()
        scene.set("down" if closes else "stalled", False)
        await until(lambda: len(scene.ana.connected) == len(scene.sinks))
        await asyncio.sleep(1)
        if not closes:
            await scene.write(4)
        assert await with_log(scene.ana.flush()) == {}
        lacking = await scene.check(continued=not closes)
        assert lacking["volatile"] > 0
        assert ("transient" in lacking) == (
            durability != Volatile() and (closes or durability != WRITERS["deep"])
        )

    play(scenario, order, durability)


@every_writer
def test_writes_during_the_reconnection_count_once(play, durability):
    async def scenario(scene):
        scene.set("delay_ms", 20)
        scene.set("down", True)
        await scene.write(30)
        scene.set("down", False)
        while not scene.writer.matched:
            await scene.write(1, 0.01)
        await scene.write(8)
        await with_log(scene.ana.flush())
        await scene.check()

    play(scenario, Fifo(), durability)


@every_writer
@pytest.mark.parametrize(
    ("fault", "then"), [("stalled", "writes"), ("down", "closes"), ("down", "reopens")]
)
def test_samples_that_expire_in_a_short_outage(play, durability, fault, then):
    async def scenario(scene):
        scene.set(fault, True)
        await scene.write(6)
        if then == "reopens":
            scene.writer.close()
            await asyncio.sleep(15)
        scene.set(fault, False)
        if then == "closes":
            scene.writer.close()
        await asyncio.sleep(5)
        if then == "reopens":
            scene.writer = scene.ana.writer(scene.writer.topic)
        if then != "closes":
            await scene.write(2)
        missed = await with_log(scene.ana.flush())
        assert missed == dict.fromkeys({each.name for each in scene.sinks} - set(LOG), 6)
        await scene.check(continued=then != "closes")

    play(scenario, ORDERS["causal"], durability)


@pytest.mark.parametrize("depth", [1, 3])
@pytest.mark.parametrize("order", [Unordered(), Unordered(lifetime_ms=100)], ids=repr)
def test_a_history_under_loss_and_reordering(play, order, depth):
    async def scenario(scene):
        scene.set("loss", 0.3)
        scene.set("jitter_ms", 40)
        await scene.write(200, 0.02)
        scene.set("loss", 0)
        scene.set("jitter_ms", 0)
        await asyncio.sleep(5)
        await scene.write(1)
        assert (await scene.check())["ben"] > 0

    play(scenario, order, TransientLocal(depth=depth), {"ben": ["transient"]})


def test_an_absent_log_reader_has_missed_only_the_volatile_samples(play, caplog):
    async def scenario(scene):
        (ben,), drops = scene.sinks, []
        ana = scene.ana
        ana._drops = DropWatch(drops.append, ana._domains.current, ana._readers)
        scene.set("down", True)
        await scene.write(2)
        assert await with_log(scene.writer.flush()) == {}
        assert scene.writer.matched == 1, "the flush has not waited for the member to time out"
        assert await with_log(ana.flush(strict=True)) == {}
        await asyncio.sleep(2)
        assert "dropped" not in caplog.text
        assert drops == []
        scene.set("down", False)
        ben.member.reader(other := Topic("other", Fifo()))
        volatile = ana.writer(other)
        await volatile.wait_matched()
        volatile.write(b"arrives")
        assert await with_log(ana.flush()) == {}
        scene.set("down", True)
        volatile.write(b"is lost")
        await scene.write(5)
        assert await with_log(ana.flush()) == {"ben": 1}

    play(scenario, Fifo(), Persistent(), {"ben": ["position"]})


@pytest.mark.parametrize("durability", [Volatile(), TransientLocal()], ids=repr)
def test_an_absence_is_reported_after_the_reader_has_closed(play, durability):
    async def scenario(scene):
        scene.set("down", True)
        await scene.write(30)
        scene.sinks[0].readers["volatile"].close()
        scene.set("down", False)
        await until(lambda: scene.ana.connected)
        await asyncio.sleep(1)
        assert await scene.writer.flush() == {"ben": 30}

    play(scenario, Fifo(), durability, {"ben": ["volatile"]})


def test_samples_outside_the_history_are_reported_by_the_link(play):
    async def scenario(scene):
        for down in (False, True, False, False):
            scene.set("down", down)
            scene.writer.write_unkept(b"%d" % scene.written)
            await asyncio.sleep(1)
        assert sum(each.dropped_before for each in scene.sinks[0].take("transient")) == 1

    play(scenario, ORDERS["expiring"], TransientLocal(), {"ben": ["transient"]})


def test_a_writer_that_discovery_drops_for_a_while_still_repairs(play):
    async def scenario(scene):
        scene.set("loss", 1)
        await scene.write(1, 0.2)  # only the announcement arrives
        scene.set("down", True)
        scene.sinks[0].member.matching.forget(scene.ana.id)
        await scene.write(30)
        scene.set("loss", 0)
        scene.set("down", False)
        await scene.writer.wait_matched()
        await scene.write(1)
        assert await scene.check() == {}

    play(scenario, ORDERS["expiring"], WRITERS["deep"], {"ben": ["transient"]})


def test_a_repair_does_not_displace_a_history_that_waits_to_be_replayed(play):
    async def scenario(scene):
        reader, history = scene.sinks[0].readers["transient"], scene.writer._history
        scene.set("down", True)
        await scene.write(3)
        reader.add_history(scene.ana.id, history.snapshot(scene.ana.now_ns()))
        reader.add_history(scene.ana.id, history.repair([(3, 5)]))
        reader.on_transfer_progress(scene.ana.id, complete=True)
        assert await scene.check() == {}

    play(scenario, Fifo(), WRITERS["deep"], {"ben": ["transient"]})


def test_samples_that_a_repair_has_counted_as_lost_are_not_delivered_later(play):
    async def scenario(scene):
        reader, history = scene.sinks[0].readers["transient"], scene.writer._history
        scene.set("stalled", True)
        await scene.write(6)
        reader._positions[history.id].requested = 6
        reader.add_history(scene.ana.id, history.repair([(3, 6)]))  # all three are superseded
        scene.set("stalled", False)
        assert await scene.check() == {"ben": 3}

    play(scenario, Fifo(), WRITERS["shallow"], {"ben": ["transient"]})


READER = """
import json, sys
from orderwire import Fifo, TransientLocal, sync

topic, members, brokers = sys.argv[1:]
with sync.Participant("ben", members=json.loads(members), brokers=brokers) as ben:
    kinds = {}, {"durability": TransientLocal()}, {"start": "earliest"}
    readers = [ben.reader(topic, order=Fifo(), **options) for options in kinds]
    for last in (b"first", b"last"):
        for reader in readers:
            count = 0
            for sample in reader:
                count += 1 + sample.dropped_before
                if sample.data == last:
                    break
            print(count, flush=True)
    readers[0].close()
    readers[1].close()
    sys.stdin.read()
"""


def test_a_process_that_is_stopped_and_then_killed(orderwire_broker, name, caplog):
    members = free_members("ana", "ben")
    command = [sys.executable, "-c", READER, name, json.dumps(members), orderwire_broker]

    async def main(ben):
        async def counts():
            return [int(await asyncio.to_thread(ben.stdout.readline)) for _ in range(3)]

        async with Participant(
            "ana",
            members=members,
            brokers=orderwire_broker,
            settings=EndpointSettings(silence_s=2),
        ) as ana:
            writer = ana.writer(Topic(name, Fifo(), durability=Persistent()))
            await writer.wait_matched(3)
            writer.write(b"first")
            assert await counts() == [1, 1, 1]
            assert await writer.flush() == {}
            ben.send_signal(signal.SIGSTOP)
            os.waitpid(ben.pid, os.WUNTRACED)
            writer.write(b"in flight")
            await until(lambda: not writer.matched)
            writer.write_many([b"unsent"] * 5)
            with pytest.raises(MessagesDroppedError) as raised:
                await writer.flush(strict=True)
            assert raised.value.counts == {"ben": 6}
            ben.send_signal(signal.SIGCONT)
            await writer.wait_matched(3)
            writer.write(b"last")
            assert await counts() == [7, 7, 7]
            await until(lambda: writer.matched == 1)
            assert await ana.flush() == {}
            caplog.clear()
            ben.kill()
            ben.wait()
            writer.write(b"only in the log")
            assert await ana.flush() == {}
            assert "dropped" not in caplog.text

    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as ben:
        try:
            asyncio.run(asyncio.wait_for(main(ben), DEADLINE_S))
        finally:
            ben.kill()
