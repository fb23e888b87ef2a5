"""Neither a live reader nor discovery can interrupt a recording bridge."""

import asyncio
import socket
import uuid
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import pytest
from bridge_harness.processes import Bridge, Mosquitto
from broker_harness.persistent_topics import asynchronous, consume
from broker_harness.status import drops, source_when
from loopback import free_members
from polling import DEADLINE_S
from view_cluster import until

from orderwire import (
    Fifo,
    LocalProtocolError,
    Overflow,
    Participant,
    Persistent,
    Topic,
    TransientLocal,
    Volatile,
    sync,
)
from orderwire.messaging.discovery.core.bootstrap import BootstrapServer
from orderwire.messaging.discovery.core.settings import BootstrapSettings
from orderwire.messaging.discovery.sockets.host import DiscoveryHost, monotonic_now
from orderwire.messaging.discovery.sockets.transport import DiscoveryTransport
from orderwire.messaging.domain import ChannelDomain
from orderwire.messaging.store_first import Recorder
from orderwire.recorder.inbound import Inbound
from orderwire.recorder.report import Report
from orderwire.server.broker import BrokerProcess

COUNT, SIZE = 800, 50_000
"""More than the buffers between the bridge and a reader hold."""
LAYOUTS = {"shared": ["--kafka-topic={}.wave"], "own": [], "no-spool": ["--no-spool"]}


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    with BrokerProcess.start(tmp_path_factory.mktemp("log") / "data", tied=True) as broker:
        yield broker.address


class Plant:
    """A Mosquitto, and a bridge that records its topic `wave` under a prefix of its own."""

    def __init__(self, stack, folder, log):
        self.name = f"p{uuid.uuid4().hex[:8]}"
        self.topic = f"{self.name}/wave"
        self.server = Mosquitto(stack, folder)
        self.published = 0
        self._stack, self._folder, self._log = stack, folder, log

    def start(self, *options):
        words = [f"--url={self.server.url}", "--in=wave", f"--prefix={self.name}", "--me=bridge"]
        words += ["--durability=persistent", f"--brokers={self._log}"]
        words += [each.format(self.name) for each in options]
        self.bridge = Bridge(self._stack, self._folder, "mqtt", *words).wait_for("connected to")

    def wait_joined(self, times=1):
        until(lambda: self.bridge.metric("connections_total", side="orderwire") == times)

    def publish(self, count, size=0):
        """Return once the bridge has written the messages."""
        lines = [str(self.published + n).ljust(size) for n in range(count)]
        self.published += count
        self.server.publish("wave", lines=lines)
        until(lambda: self.bridge.count("in") == self.published)

    def stop_and_check(self):
        assert self.bridge.stop() == 0
        assert self.bridge.log.count("connected to") == 1
        assert "stopping without" not in self.bridge.log
        records = consume(self._log, f"{self.name}.wave")
        assert [int(each.value()) for each in records] == list(range(self.published))
        source = source_when(self._log, self.name)
        assert (len(source.runs), drops(source)) == (1, [])


@pytest.fixture
def plant(stack, tmp_path, log):
    return Plant(stack, tmp_path, log)


def take_through(reader, number):
    samples = [reader.take(DEADLINE_S)]
    while int(samples[-1].data) < number:
        samples.append(reader.take(DEADLINE_S))
    return samples


@pytest.mark.needs("mosquitto")
@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_slow_reader_is_skipped_and_learns_what_it_missed(stack, plant, layout):
    def reader(name, **options):
        return stack.enter_context(sync.Participant(name)).reader(
            plant.topic, order=Fifo(), **options
        )

    holding = {"overflow": Overflow.HOLD, "queue_samples_max": 2}
    slow = reader("slow", **holding), reader("last-values", durability=TransientLocal(), **holding)
    reader("never-read", **holding)
    fast = []
    reader("fast", callback=lambda sample: fast.append(int(sample.data)))
    plant.start(*LAYOUTS[layout])
    plant.wait_joined()
    while plant.published < COUNT:
        plant.publish(COUNT // 4, SIZE)
        until(lambda: len(fast) == plant.published)
    assert fast == list(range(COUNT))

    taken = [take_through(each, COUNT // 3) for each in slow]  # which frees buffer space

    def has_reported_all():
        """A reader of last values reports a gap only once it has tried to repair it."""
        plant.publish(1)
        for each, samples in zip(slow, taken, strict=True):
            samples += take_through(each, plant.published - 1)
        totals = {sum(1 + sample.dropped_before for sample in samples) for samples in taken}
        return totals == {plant.published}

    until(has_reported_all)
    assert all(any(sample.dropped_before for sample in samples) for samples in taken)
    plant.stop_and_check()


@asynccontextmanager
async def bootstrap_server(address="127.0.0.1:0"):
    transport = await DiscoveryTransport.open(address, domain="default")
    core = BootstrapServer(BootstrapSettings(id_space=16), monotonic_now(), epoch=1)
    host = DiscoveryHost(core, transport, lambda indication: None)
    try:
        yield host.address, core
    finally:
        await host.close()


@pytest.mark.needs("mosquitto")
@pytest.mark.parametrize("layout", LAYOUTS)
@asynchronous
async def test_a_lost_membership_interrupts_only_live_delivery(plant, layout):
    async with AsyncExitStack() as stack:
        address, server = await stack.enter_async_context(bootstrap_server())
        ana = await stack.enter_async_context(Participant("ana", bootstrap=address))
        goals = ana.writer(Topic(f"{plant.name}/goal", Fifo(), durability=TransientLocal()))

        async def send_goal(count):
            await goals.wait_matched(1, DEADLINE_S)
            goals.write(b"dock")
            await asyncio.to_thread(until, lambda: plant.bridge.count("out") >= count)

        await asyncio.to_thread(
            plant.start, f"--bootstrap={address}", "--out=goal", *LAYOUTS[layout]
        )
        await send_goal(1)
        await asyncio.to_thread(plant.publish, 10)
        (bridge,) = ana.peers()
        server._free(bridge.id)
        ben = await stack.enter_async_context(Participant("ben", bootstrap=address, wish=bridge.id))
        await asyncio.to_thread(plant.bridge.wait_for, "has taken the id")
        await asyncio.to_thread(plant.publish, 10)
        await asyncio.to_thread(plant.wait_joined, 2)

        reader = ben.reader(plant.topic, durability=TransientLocal())
        if layout != "shared":  # which has no last values
            assert (await reader.read(DEADLINE_S)).data == b"19"
        while not reader.pending:
            await asyncio.to_thread(plant.publish, 1)
        await send_goal(2)
        await asyncio.to_thread(plant.stop_and_check)
        assert "2 forwarded out" in plant.bridge.log


@pytest.mark.needs("mosquitto")
@pytest.mark.parametrize("layout", ["own", "no-spool"])
@asynchronous
async def test_recording_starts_while_the_discovery_server_is_frozen(plant, layout):
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        address = f"127.0.0.1:{frozen.getsockname()[1]}"
        plant.start(f"--bootstrap={address}", *LAYOUTS[layout])
        plant.publish(10)
        assert plant.bridge.metric("receiving")
    async with bootstrap_server(address), Participant("ana", bootstrap=address) as ana:
        reader = ana.reader(plant.topic, durability=TransientLocal())
        assert (await reader.read(DEADLINE_S)).data == b"9"
        await asyncio.to_thread(plant.publish, 1)
        assert (await reader.read(DEADLINE_S)).data == b"10"
        await asyncio.to_thread(plant.stop_and_check)


@asynccontextmanager
async def recording(log, name):
    """Yield a function that records a message, a reader that has had the first, and the bridge."""
    members = free_members("bridge", "ana")
    recorder = Recorder(Participant("bridge", members=members, brokers=log), Fifo())
    inbound = Inbound(recorder, Fifo(), Persistent(kafka_topic=name), Report(), patterns=["**"])
    write = partial(inbound.write, inbound.channel(name, Volatile()))
    recorder.lend_to(bridge := Participant("bridge", members=members))
    async with bridge, Participant("ana", members=members) as ana:
        recorder.attach(bridge)
        reader = ana.reader(name, order=Fifo(), durability=TransientLocal())
        await bridge.matching.wait_until(bridge.matching.advertised, DEADLINE_S)
        write(b"first")
        await reader.read(DEADLINE_S)
        try:
            yield write, reader, bridge
        finally:
            await recorder.close()


@asynchronous
async def test_a_reader_of_last_values_learns_what_it_missed_while_unreachable(log):
    async with recording(log, "absent") as (write, reader, bridge):
        (outlet,) = (each for each in bridge.matching.outlets() if each.name == "absent")
        await outlet.wait(count=1)
        (stream,) = bridge._endpoint.connections._streams.values()
        stream.abort()
        await bridge.matching.wait_until(lambda: not outlet.destinations, DEADLINE_S)
        write(b"missed")
        await outlet.wait(count=1)
        reported = 0
        while not reported:
            write(b"later")
            reported = (await reader.read(DEADLINE_S)).dropped_before
        assert reported == 1


@asynchronous
async def test_a_message_that_the_order_refuses_is_still_recorded(log, monkeypatch, caplog):
    def refuse(*_):
        raise LocalProtocolError("too many messages may be undelivered")

    async with recording(log, "refused") as (write, _, _):
        monkeypatch.setattr(ChannelDomain, "admit", refuse)
        write(b"second")
    assert [each.value() for each in consume(log, "refused")] == [b"first", b"second"]
    assert "not sent live" in caplog.text
