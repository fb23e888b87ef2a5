"""A spool on a robot's uplink: slow, interrupted, and into a topic that a fleet shares."""

import asyncio
import contextlib
import os
import shutil
import socket
import time

import pytest
from broker_harness.persistent_topics import (
    administer,
    asynchronous,
    consume,
    logged,
    numbers,
    persistent,
    produce,
)
from confluent_kafka.admin import NewTopic
from discovered import until
from loopback import free_members
from namespaces import network
from polling import DEADLINE_S

from orderwire import Fifo, Participant, Persistent
from orderwire.recorder.inbound import Inbound
from orderwire.recorder.report import Report
from orderwire.server.broker import BrokerProcess
from orderwire.spool import scan, sockets, uplink
from orderwire.spool.upload.brokers import Brokers

UPLINK = "orderwire.spool.uplink"


class Site:
    """A broker on one host. The test's participants are on another."""

    def __init__(self, stack, folder):
        self.server, self.robot = stack.enter_context(network(2))
        self.log, self.spool = f"{self.server.address}:9092", folder / "spool"
        with self.server.entered():
            broker = BrokerProcess.start(folder / "log", "--insecure", listen=self.log, tied=True)
        stack.enter_context(broker)
        stack.enter_context(self.robot.entered())

    def participant(self, **options):
        return Participant("robot", brokers=self.log, spool=self.spool, **options)

    def values(self, key=b""):
        with self.server.entered():
            records = consume(self.log, "fleet")
        return [each.value() for each in records if (each.key() or b"").startswith(key)]

    def link_bytes(self):
        fields = self.robot.run("grep eth0 /proc/net/dev").split()
        return int(fields[1]) + int(fields[9])


@pytest.fixture
def site(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Site(stack, tmp_path)


def bridge_to_fleet(participant):
    """Return a function that writes as a bridge with `--in 'plant/#' --kafka-topic fleet`."""
    durability = Persistent(kafka_topic="fleet", record_bytes_max=8 << 20)
    inbound = Inbound(participant, Fifo(), durability, Report(), patterns=["plant/**"])

    async def write(name, payload):
        inbound.write(inbound.channel(name, durability), payload)
        await inbound.flush()

    return write


@pytest.mark.needs("root")
@asynchronous
async def test_a_returning_robot_neither_downloads_the_fleet_nor_repeats_itself(site):
    async with site.participant() as robot:
        writers = [robot.writer(persistent(each, kafka_topic="fleet")) for each in "abcd"]
        for writer in writers:
            writer.write(b"0", key=writer.topic.name)
        await robot.flush(DEADLINE_S)
        site.robot.drop("tcp sport 9092")  # records arrive, but acknowledgements do not
        writers[0].write(b"1", key="a")
        await until(lambda: len(site.values()) == 5)
        site.robot.drop()
        for writer in writers:
            writer.write_many(numbers(1 + (writer is writers[0]), 10), key=writer.topic.name)
        await robot.close(linger_s=0)
    with site.server.entered():
        produce(site.log, "fleet", [{"key": "other", "value": bytes(100_000)}] * 200)
    site.robot.restore()
    before = site.link_bytes()
    async with site.participant() as robot:
        await robot.flush(DEADLINE_S)
    assert site.link_bytes() - before < 200_000
    assert [site.values(key.encode()) for key in "abcd"] == [numbers(10)] * 4


@pytest.mark.parametrize("clocks_agree", [True, False])
@asynchronous
async def test_the_search_finds_each_streams_last_record_and_reads_little_else(
    brokers, name, clocks_agree, monkeypatch
):
    left_ms = time.time_ns() // 10**6 - 60_000
    fleet = [{"value": os.urandom(100_000), "timestamp": left_ms + 1} for _ in range(100)]
    own = [logged(name, *each) | {"timestamp": left_ms} for each in [(7, 1), (8, 1), (7, 2)]]
    # A payload that looks like a header, and a writer that only names the stream as its cause.
    own.append(logged(name, 9, 1, (7, 5)) | {"value": b"orderwire\x20[1,7,5,"})
    records = own + fleet if clocks_agree else fleet[:1] + own[:1] + fleet + own[1:]
    administer(brokers, "create_topics", NewTopic(name, 1, 1, config={"compression.type": "lz4"}))
    produce(brokers, name, records)
    received, identity_of = [], scan.header_of
    monkeypatch.setattr(scan, "header_of", lambda m: received.append(m) or identity_of(m))
    search = scan.TopicSearch(name, frozenset([6, 7, 8]), {0: 1}, {0: len(records)}, left_ms, 0, "")
    assert await scan.last_logged(Brokers(brokers, None), search) == {6: {}, 7: {0: 2}, 8: {0: 1}}
    assert len(received) < len(fleet) or not clocks_agree


@asynchronous
async def test_two_copies_of_a_spool_that_start_together_log_it_once(
    orderwire_broker, tmp_path, name
):
    async with Participant("ana", brokers=free_members("log")["log"], spool=tmp_path / "a") as ana:
        ana.writer(persistent(name)).write_many(numbers(100))
    shutil.copytree(tmp_path / "a", tmp_path / "b")

    async def upload(copy):
        async with Participant(copy, brokers=orderwire_broker, spool=tmp_path / copy) as clone:
            await clone.flush(DEADLINE_S)

    await asyncio.gather(upload("a"), upload("b"))
    assert [each.value() for each in consume(orderwire_broker, name)] == numbers(100)


@pytest.mark.skipif(not sockets.IS_LINUX, reason="only Linux reveals a socket's unsent bytes")
def test_a_socket_takes_little_of_a_large_record_before_the_link_is_known_to_be_slow():
    link = uplink.Uplink(silence_s=60)
    for size_class in link.large:
        with socket.create_server(("127.0.0.1", 0)) as stalled, socket.socket() as producer:
            producer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, size_class.marker)
            producer.connect(stalled.getsockname())
            link.watch(now=0)
            producer.send(bytes(8 << 20), socket.MSG_DONTWAIT)
            # Linux can exceed the limit by one joined segment of 64 KiB.
            assert sockets.Socket(producer.fileno()).traffic().unsent_bytes < 100_000


@pytest.mark.needs("root")
@asynchronous
async def test_small_topics_pass_a_large_sample_and_each_topic_keeps_its_order(site):
    large = os.urandom(6_000_000)
    async with site.participant() as robot:
        write = bridge_to_fleet(robot)
        await write("plant/tick", b"0")
        await robot.flush(DEADLINE_S)
        site.robot.limit(0.25)
        before = site.link_bytes()
        for payload in b"before", large, b"after":
            await write("plant/map", payload)
        await until(lambda: site.link_bytes() > before + 50_000)
        await write("plant/tick", b"1")
        await until(lambda: site.values(b"plant/tick") == numbers(2))
        await robot.close(linger_s=0)
    async with site.participant() as robot:
        write = bridge_to_fleet(robot)
        await write("plant/map", b"restarted")
        await write("plant/tick", b"2")
        await until(lambda: site.values(b"plant/tick") == numbers(3))
        assert site.values(b"plant/map") == [b"before"]
        site.robot.limit(1_000)
        await robot.flush(DEADLINE_S)
        reader = robot.reader("plant/map", order=Fifo(), start="earliest")
        replayed = [(await reader.read(DEADLINE_S)).data for _ in range(4)]
    assert replayed == site.values(b"plant/map") == [b"before", large, b"after", b"restarted"]


@pytest.mark.needs("root")
@pytest.mark.serial
@asynchronous
async def test_a_request_that_progresses_outlasts_the_socket_timeout(site):
    async with site.participant(broker_config={"socket.timeout.ms": 1_500}) as robot:
        writer = robot.writer(persistent("fleet"))
        await writer.flush(DEADLINE_S)
        site.robot.limit(2)
        writer.write(large := os.urandom(1_000_000))
        await writer.flush(DEADLINE_S)
    assert site.link_bytes() < 1.5 * len(large)
    assert site.values() == [large]


@pytest.mark.needs("root")
@asynchronous
async def test_a_sample_that_cannot_arrive_is_reported_kept_and_lets_others_pass(site, monkeypatch):
    monkeypatch.setattr(f"{UPLINK}.REQUEST_MAX_S", 3.0)
    monkeypatch.setattr(f"{UPLINK}.ESTIMATE_S", 1.0)
    huge, large = os.urandom(6_000_000), os.urandom(300_000)
    async with site.participant() as robot:
        write = bridge_to_fleet(robot)
        site.robot.limit(4)
        await write("plant/map", huge)
        await until(lambda: any("cannot arrive" in each for each in robot.spool.problems))
        await write("plant/image", large)
        await until(lambda: robot.spool.samples == 1)
        assert any("plant/map" in each for each in robot.spool.problems)
        site.robot.limit(1_000)
        await until(lambda: not robot.spool.samples and not robot.spool.problems)
    assert site.values() == [large, huge]
