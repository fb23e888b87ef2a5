"""Latched DDS messages, from a bridge's input through its ring and the log into a saved window."""

import asyncio
import time
from contextlib import asynccontextmanager

import pytest
from polling import DEADLINE_S

from orderwire import Fifo, Participant, Persistent, Volatile
from orderwire.aio.launch.broker import BrokerProcess
from orderwire.bridges import black_box, inbound
from orderwire.bridges.black_box import BlackBox, Triggers, TriggerState
from orderwire.bridges.report import Report
from orderwire.bridges.triggers.syntax import parse_condition
from orderwire.incidents import latched, scan
from orderwire.incidents.excerpt import Request, read_window
from orderwire.persistence.bridged import DDS
from orderwire.recorder.status.run import BridgeRole
from orderwire.schemas import Schema


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    with BrokerProcess.start(tmp_path_factory.mktemp("log") / "data", tied=True) as broker:
        yield broker.address


@pytest.fixture(autouse=True)
def as_in_a_long_log(monkeypatch):
    monkeypatch.setattr(scan, "SHORT_RECORDS", 0)
    monkeypatch.setattr(scan, "MARGIN_NS", 0)
    monkeypatch.setattr(latched, "RECENT_RECORDS", 1)
    monkeypatch.setattr(latched, "OPENING_NS", 0)


class Robot:
    """A window lasts from the moment at which `stop` becomes true."""

    def __init__(self, log, spool, name, **durability):
        self.log, self.spool, self.name = log, spool, name
        self.durability, self.report = Persistent(**durability), Report()
        self.triggers = Triggers((), 0, 10**12, (parse_condition(f"{name}/stop == true"),))
        self.state = TriggerState(self.triggers, self.report)

    @asynccontextmanager
    async def joined(self):
        member, name = Participant("bridge", brokers=self.log, spool=self.spool), self.name
        shared, kept = self.durability.kafka_topic or "", (f"{name}/kept/*",)
        member.declare_bridge(BridgeRole("ros2", name, (f"{name}/**",), shared, kept, 1 << 20))
        async with member, asyncio.timeout(DEADLINE_S):
            self.report.recording.begin(member.start_status(), name)
            box = BlackBox(member, self.triggers, self.report, self.state)
            options = {"prefix": name, "patterns": ["**"], "black_box": box}
            self.inbound = inbound.Inbound(member, Fifo(), self.durability, self.report, **options)
            self.report.recording.connected()
            yield
            await self.upload()

    async def upload(self):
        await self.inbound.flush()
        await self.inbound.participant.ring().sync()
        await self.inbound.participant.flush()

    def write(self, topic, data, writer=b"a", *, is_latched=False, schema=None):
        channel = self.inbound.channel(topic, Volatile(), schema)
        headers = {DDS.number_header: b"%s:%d" % (writer, time.monotonic_ns())}
        self.inbound.write(channel, data, writer if is_latched else None, headers)
        return channel

    async def pass_time(self):
        await self.upload()
        for _ in range(50):
            self.write("tick", b"")
        await self.upload()
        await asyncio.sleep(0.01)  # the brokers' time index has milliseconds

    def saved(self, start_ns, pattern="**"):
        request = Request([f"{self.name}/{pattern}"], start_ns)
        with read_window({"bootstrap.servers": self.log}, request, print) as excerpt:
            assert not excerpt.warnings
            return [each.data.strip() for each in excerpt.latched], list(excerpt.samples)


@pytest.mark.parametrize(
    ("name", "durability"), [("own", {}), ("spread", {"kafka_topic": "spread", "partitions": 3})]
)
def test_a_window_has_the_kept_calibration_and_one_costmap(tmp_path, log, name, durability):
    robot = Robot(log, tmp_path, name, **durability)

    async def run():
        async with robot.joined():
            for writer in b"left", b"right":
                robot.write("kept/calibration", writer, writer, is_latched=True)
            robot.write("kept/rosout", b"expires", is_latched=True)
            for number in range(30):
                robot.write("kept/costmap", (b"%d" % number).ljust(100_000), is_latched=True)
            await robot.pass_time()
            robot.write("stop", b"true")
            await robot.pass_time()
            start_ns = time.time_ns()
            robot.write("kept/camera", b"frame")
        return start_ns

    earlier, samples = robot.saved(asyncio.run(run()))
    assert earlier == [b"left", b"right", b"29"]
    assert [each.data for each in samples] == [b"frame"]
    assert len(robot.saved(0, "kept/*")[1]) == 4


def test_latched_topics_beyond_those_with_their_own_writer_are_found(tmp_path, log, monkeypatch):
    monkeypatch.setattr(inbound, "LATCHED_TOPICS_MAX", 2)
    robot = Robot(log, tmp_path, "many", kafka_topic="many")
    payloads = [b"%d" % number for number in range(1_200)]

    async def run():
        async with robot.joined():
            await robot.pass_time()
            for payload in payloads:
                robot.write(f"map/{payload.decode()}", payload, payload, is_latched=True)
            await robot.pass_time()
            assert robot.inbound.topics == 4
            return time.time_ns()

    start_ns = asyncio.run(run())
    assert robot.saved(start_ns)[0] == payloads
    assert robot.saved(start_ns, "map/600")[0] == [b"600"]


def test_a_condition_stays_true_for_its_publisher_when_the_bridge_joins_again(tmp_path, log):
    robot = Robot(log, tmp_path, "again")

    async def run():
        for _ in range(2):
            async with robot.joined():
                robot.write("stop", b"true", b"a")
                robot.write("stop", b"false", b"b")

    asyncio.run(run())
    assert robot.report.events["in", "trigger"] == 1


def test_closed_topics_make_room_and_two_definitions_coexist(tmp_path, log, monkeypatch):
    monkeypatch.setattr(black_box, "TOPICS_MAX", 2)
    robot = Robot(log, tmp_path, "types", kafka_topic="types")
    schemas = [Schema("a/msg/B", "cdr", "ros2msg", text) for text in (b"int8 x", b"int8 y")]

    async def run():
        async with robot.joined():
            for number in range(5):
                robot.inbound.close(robot.write(f"kept/{number}", b"gone", is_latched=True))
            robot.write("stop", b"true")
            for schema in schemas * 2:
                for topic in "kept/state", "state":
                    robot.write(topic, schema.definition, schema=schema)

    asyncio.run(run())
    for pattern in "kept/*", "state":
        _, samples = robot.saved(0, pattern)
        assert sorted(each.data for each in samples) == [b"int8 x"] * 2 + [b"int8 y"] * 2
        assert all(each.data == each.schema.definition for each in samples)
