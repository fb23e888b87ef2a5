"""Latched DDS messages, from a bridge's input through its ring and the log into a saved window."""

import asyncio
import secrets
import time
from contextlib import asynccontextmanager

import pytest
from polling import DEADLINE_S

from orderwire import Fifo, Participant, Persistent, Volatile
from orderwire.recorder import black_box, inbound
from orderwire.recorder.black_box import BlackBox, Triggers, TriggerState
from orderwire.recorder.incidents import latched, scan
from orderwire.recorder.incidents.excerpt import ExcerptRequest, read_window
from orderwire.recorder.report import Report
from orderwire.recorder.triggers.syntax import parse_condition
from orderwire.records.bridged import DDS
from orderwire.records.schemas import Schema
from orderwire.server.broker import BrokerProcess
from orderwire.spool.ring.ledger import read_ledger
from orderwire.spool.status import writers
from orderwire.spool.status.run import BridgeRole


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

    def __init__(self, log, spool, name, after_ns=10**12, **durability):
        self.log, self.spool, self.name = log, spool, name
        self.durability, self.report = Persistent(**durability), Report()
        self.triggers = Triggers((), 0, after_ns, (parse_condition(f"{name}/stop == true"),))
        self.state = TriggerState(self.triggers, self.report)
        self.present = {}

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

    def discover(self, *leaving, **depths):
        """Tell the status of latched writers that have left, and of new ones with their depths."""
        run = self.report.recording.run
        self.present |= {name: writers.SeenWriter(it, run.now_ns()) for name, it in depths.items()}
        self.present = {name: it for name, it in self.present.items() if name not in leaving}
        run.writers.update(self.present, run.now_ns())

    def write(self, topic, data, writer=b"a", *, is_latched=False, schema=None, number=None):
        channel = self.inbound.channel(topic, Volatile(), schema)
        headers = {DDS.number_header: b"%s:%d" % (writer, number or time.monotonic_ns())}
        self.inbound.write(channel, data, writer if is_latched else None, headers)
        return channel

    async def pass_time(self):
        await self.upload()
        for _ in range(50):
            self.write("tick", b"")
        await self.upload()
        await asyncio.sleep(0.01)  # the brokers' time index has milliseconds

    async def open_window(self):
        """Return a time within a new window of the ring."""
        await self.pass_time()
        self.write("stop", b"true")
        await self.pass_time()
        return time.time_ns()

    def saved(self, start_ns, pattern="**", warnings=0):
        request = ExcerptRequest([f"{self.name}/{pattern}"], start_ns)
        with read_window({"bootstrap.servers": self.log}, request, print) as excerpt:
            assert len(excerpt.warnings) == warnings, excerpt.warnings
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


TRANSFORMS = Schema.from_ros2("tf2_msgs/msg/TFMessage")
all_layouts = pytest.mark.parametrize(
    ("folder", "is_shared"), [("kept", False), ("kept", True), ("sent", False), ("sent", True)]
)


@pytest.fixture
def robot(tmp_path, log, is_shared):
    name = f"r{secrets.token_hex(4)}"
    return Robot(log, tmp_path, name, **({"kafka_topic": name} if is_shared else {}))


def transforms(*frames, parent="base"):
    listed = [{"child_frame_id": each, "header": {"frame_id": parent}} for each in frames]
    return TRANSFORMS.encode({"transforms": listed})


@all_layouts
def test_a_window_has_what_a_late_subscriber_would_get(robot, folder):
    def latch(topic, data, writer, **options):
        robot.write(f"{folder}/{topic}", data, writer.encode(), is_latched=True, **options)

    frames = transforms("a"), transforms("b"), transforms("c"), transforms("a", "c", parent="new")

    async def run():
        async with robot.joined():
            robot.discover(stopped=1, other=1, deep=3, relay=256, leaves=1)
            for writer in "stopped", "other", "leaves":
                latch("lens", writer.encode(), writer)
            for number in range(5):
                robot.discover(f"run{number - 1}", **{f"run{number}": 1})
                latch("lens", b"run%d" % number, f"run{number}")
            for number in 1, 2, 3, 4, 5, 3, 4, 5:  # it has matched the bridge twice
                latch("marks", b"mark%d" % number, "deep", number=number)
                await robot.pass_time()
            for data in frames:
                latch("frames", data, "relay", schema=TRANSFORMS)
            robot.discover("stopped")
            start_ns = await robot.open_window()
            robot.discover("leaves")
            latch("marks", b"mark6", "deep", number=6)
            await robot.pass_time()
            later_ns = time.time_ns()
            latch("marks", b"mark7", "deep", number=7)
        return start_ns, later_ns

    start_ns, later_ns = asyncio.run(run())
    marks, newest = [b"mark3", b"mark4", b"mark5", b"mark6"], [frames[1], frames[3]]
    assert robot.saved(start_ns)[0] == [b"other", b"leaves", b"run4", *marks[:3], *newest]
    assert robot.saved(later_ns)[0] == [b"other", b"run4", *marks[1:3], *newest, marks[3]]
    if folder == "kept":
        uploaded = [each.data for each in robot.saved(0, "kept/lens")[1]]
        assert uploaded == [b"other", b"leaves", b"run4"]


@pytest.mark.parametrize("is_shared", [True])
def test_forgotten_departures_grow_neither_the_status_nor_a_window(robot, monkeypatch):
    monkeypatch.setattr(writers, "DEPARTED_MAX", 2)

    async def run():
        async with robot.joined():
            robot.discover(other=1)
            robot.write("lens", b"other", b"other", is_latched=True)
            times_ns = []
            for number in range(8):
                robot.discover(f"run{number - 1}", **{f"run{number}": 1})
                robot.write("lens", b"%d" % number, b"run%d" % number, is_latched=True)
                await robot.pass_time()
                times_ns.append(time.time_ns())
            assert len(robot.report.recording.run.writers.slots) == 5
        return times_ns

    times_ns = asyncio.run(run())
    assert robot.saved(times_ns[7])[0] == [b"other", b"7"]
    assert robot.saved(times_ns[3], warnings=1)[0] == [b"other", b"3"]


def test_an_upload_stays_in_the_ledger_until_a_status_in_the_log_lists_it(tmp_path, log):
    robot = Robot(log, tmp_path, "unlisted", after_ns=1)

    async def run():
        async with robot.joined():
            robot.write("kept/lens", b"wide", is_latched=True)
            await robot.open_window()
            ring, status = robot.inbound.participant.ring(), robot.report.recording.run
            (stream,) = read_ledger(tmp_path / "ring").transfers
            with pytest.MonkeyPatch.context() as patch:
                never = property(lambda _: 0, lambda *_: None)
                patch.setattr(type(status), "logged_serial", never, raising=False)
                while ring.unfinished:
                    await ring.sync()
                await ring.sync()
                assert list(read_ledger(tmp_path / "ring").transfers) == [stream]
        assert not read_ledger(tmp_path / "ring").transfers

    asyncio.run(run())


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
            robot.discover(a=1)
            for number in range(5):
                robot.inbound.close(robot.write(f"kept/{number}", b"gone", is_latched=True))
            robot.discover("a")
            robot.write("stop", b"true")
            for schema in schemas * 2:
                for topic in "kept/state", "state":
                    robot.write(topic, schema.definition, schema=schema)

    asyncio.run(run())
    for pattern in "kept/*", "state":
        _, samples = robot.saved(0, pattern)
        assert sorted(each.data for each in samples) == [b"int8 x"] * 2 + [b"int8 y"] * 2
        assert all(each.data == each.schema.definition for each in samples)
