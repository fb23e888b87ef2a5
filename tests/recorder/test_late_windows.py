"""A condition that fires after its message has arrived gets the window around that message."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from broker_harness.persistent_topics import consume
from polling import DEADLINE_S

from orderwire import Fifo, Participant, Persistent, Schema
from orderwire.recorder.black_box import BlackBox, Triggers
from orderwire.recorder.inbound import Inbound
from orderwire.recorder.report import Report
from orderwire.recorder.triggers.syntax import parse_condition
from orderwire.server.broker import BrokerProcess
from orderwire.spool.ring.windows import LINGER_NS
from orderwire.spool.status.run import BridgeRole

ALARM = Schema("site/msg/Alarm", "cdr", "ros2msg", b"int32 level")
HASH = "RIHS01_" + "5a" * 32
WINDOW_NS = 200_000_000


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    with BrokerProcess.start(tmp_path_factory.mktemp("log") / "data", tied=True) as broker:
        yield broker.address


class Robot:
    def __init__(self, bridge, prefix, triggers):
        self.report = Report()
        self.report.recording.begin(bridge.start_status(), prefix)
        self.ring = bridge.ring()
        box = BlackBox(bridge, triggers, self.report)
        self.inbound = Inbound(
            bridge, Fifo(), Persistent(), self.report, prefix=prefix, black_box=box
        )
        self.report.recording.connected()

    async def write(self, name, data, schema=None, headers=None):
        self.inbound.write(self.inbound.channel(name, Persistent(), schema), data, None, headers)
        await self.inbound.flush()

    async def let_pass(self, duration_ns):
        end_ns = self.ring.now().running_ns + duration_ns
        while self.ring.now().running_ns <= end_ns:
            await asyncio.sleep(0.01)

    async def uploaded(self):
        while not self.report.events["in", "trigger"] or self.ring.unfinished:
            await asyncio.sleep(0.01)


@asynccontextmanager
async def recording(log, spool, prefix, **rules):
    bridge = Participant("bridge", brokers=log, spool=spool)
    kept = (f"{prefix}/kept/*",)
    bridge.declare_bridge(BridgeRole("ros2", prefix, (f"{prefix}/**",), "", kept, 1 << 20))
    parsed = {name: (parse_condition(f"{prefix}/{text}"),) for name, text in rules.items()}
    async with bridge, asyncio.timeout(DEADLINE_S):
        yield Robot(bridge, prefix, Triggers((), WINDOW_NS, WINDOW_NS, **parsed))


def test_a_late_definition_places_the_window_at_the_arrival(tmp_path, log):
    async def run():
        async with recording(log, tmp_path, "r1", filters="kept/alarm.level > 1") as robot:
            channel = robot.inbound.channel("kept/alarm", Persistent(), Schema(ALARM.name, "cdr"))
            for levels in [0], [2] * 600, [1]:
                for level in levels:
                    headers = {"dds-type": HASH.encode()}
                    robot.inbound.write(channel, ALARM.encode({"level": level}), None, headers)
                await robot.inbound.flush()
                await robot.let_pass(2 * WINDOW_NS)
            await robot.let_pass(LINGER_NS)
            robot.inbound.evaluate_waiting(HASH, ALARM)
            await robot.uploaded()
            return robot.report.events

    events = asyncio.run(run())
    assert (events["in", "trigger"], events["in", "trigger_refused"]) == (600, 0)
    levels = [ALARM.decode(each.value())["level"] for each in consume(log, "r1.kept.alarm")]
    assert levels == [2] * 600


def test_a_state_that_is_published_once_fires_and_its_window_has_its_beginning(tmp_path, log):
    async def run():
        async with recording(log, tmp_path, "r2", conditions="kept/door > 0 for 600ms") as robot:
            await robot.write("kept/door", b"0")
            await robot.let_pass(2 * WINDOW_NS)
            await robot.write("kept/door", b"1")
            await robot.uploaded()

    asyncio.run(run())
    assert [each.value() for each in consume(log, "r2.kept.door")] == [b"1"]
