"""A persistent DDS bridge logs source numbers, and reports each loss once in its status."""

import itertools
import time

import pytest
from bridge_harness.dds import STRING, cdr, matched, take
from bridge_harness.rtps import RtpsWriter
from broker_harness.persistent_topics import administer, consume, produce
from broker_harness.status import drops, progress, source_when, states
from confluent_kafka.admin import NewTopic
from view_cluster import until

from orderwire.records.node_graph import GRAPH_HEADER
from orderwire.server.broker import BrokerProcess
from orderwire_lab.chaos.processes import suspended

pytestmark = pytest.mark.needs("root")

OPTIONS = "ros2", "--in=pose", "--durability=persistent", "--prefix=fleet/r1"
PAUSES = """
import pathlib
from orderwire.recorder.dds import adapter

def pause_s(*arguments, pause_s=adapter.DdsAdapter._pause_s):
    seconds = pause_s(*arguments)
    pathlib.Path(__file__).with_name(f"pause-{seconds}").touch()
    return seconds

adapter.DdsAdapter._pause_s = pause_s
adapter.URGENT_S = 0.2
"""
"""A `sitecustomize` module: each pause between two rounds creates a file with its length."""


@pytest.fixture
def log(stack, tmp_path, host):
    return stack.enter_context(BrokerProcess.start(tmp_path / "log", tied=True)).address


def test_a_restart_is_counted_exactly_and_the_name_stays(dds, bridge, log):
    talker, message = dds.writer("rt/pose"), dds.types.String("here")

    def record_one():
        running = bridge(*OPTIONS, f"--brokers={log}")
        matched(talker).write(message)
        until(lambda: running.count("in") == 1)
        running.stop()
        until(lambda: not talker.get_matched_subscriptions())

    record_one()
    missed_ns = time.time_ns()
    for _ in range(3):
        talker.write(message)
    record_one()
    source = source_when(log, "fleet/r1")
    assert (states(source), progress(source)) == (["stopped"] * 2, [(1, 1, 1)] * 2)
    (drop,) = drops(source)
    assert (drop.topic, drop.reason, drop.count, drop.stream) == ("fleet/r1/pose", "restart", 3, 0)
    downtime = source.uncovered()[0]
    assert max(drop.start_ns, downtime.start_ns) < missed_ns < min(drop.end_ns, downtime.end_ns)
    (identity,) = {run.identity for run in source.runs}
    assert (identity.kind, identity.patterns) == ("ros2", ("fleet/r1/pose",))
    numbers = [
        dict(each.headers())["dds-sample"].decode() for each in consume(log, "fleet.r1.pose")
    ]
    assert numbers == [f"{talker.guid.hex}:1", f"{talker.guid.hex}:5"]


def test_a_recording_is_read_in_batches_unless_samples_could_expire(dds, bridge, log, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(PAUSES)
    running = bridge(*OPTIONS, f"--brokers={log}", env={"PYTHONPATH": str(tmp_path)})
    talker = matched(dds.writer("rt/pose"))
    written = []

    def write():
        talker.write(dds.types.String("here"))
        written.append(f"{talker.guid.hex}:{len(written) + 1}".encode())

    def write_until_pause(seconds):
        path = tmp_path / f"pause-{seconds}"
        path.unlink(missing_ok=True)
        until(lambda: write() or path.exists())

    write_until_pause(0.02)
    _expiring = matched(dds.writer("rt/pose", dds.policy.Lifespan(10**7)))
    for seconds in 0.002, 0.02, 0.002:  # the last is due to the periodic check, not to discovery
        write_until_pause(seconds)
    running.stop()
    first, *_, last = headers = [dict(each.headers()) for each in consume(log, "fleet.r1.pose")]
    assert [each["dds-sample"] for each in headers] == written
    assert first.keys() - {GRAPH_HEADER} == last.keys() - {GRAPH_HEADER}


def test_a_lifespan_like_that_of_rosout_leaves_the_batches_long(dds, bridge, log, tmp_path):
    # With such frequent checks, a writer that counts as urgent would never allow a long pause.
    (tmp_path / "sitecustomize.py").write_text(PAUSES + "adapter.CHECK_S = 0.01\n")
    running = bridge(*OPTIONS, f"--brokers={log}", env={"PYTHONPATH": str(tmp_path)})
    talker = matched(dds.writer("rt/pose", dds.policy.Lifespan(10 * 10**9)))
    until(lambda: talker.write(dds.types.String("here")) or running.count("in"))
    (long_pause := tmp_path / "pause-0.02").unlink(missing_ok=True)
    until(lambda: talker.write(dds.types.String("here")) or long_pause.exists())
    running.stop()


def test_samples_that_the_network_loses_are_reported(stack, host, bridge, log):
    running = bridge(*OPTIONS, f"--brokers={log}")
    writer, numbers = RtpsWriter(stack, host.address, "rt/pose", STRING), itertools.count(1)
    until(
        lambda: (
            writer.announce() or writer.write(next(numbers), cdr("first")) or running.count("in")
        )
    )
    lost_ns = time.time_ns()
    writer.write(next(numbers) + 4, cdr("after the gap"))
    (drop,) = drops(source_when(log, "fleet/r1", drops))
    assert (drop.topic, drop.reason, drop.count) == ("fleet/r1/pose", "lost", 4)
    assert drop.start_ns < lost_ns < drop.end_ns


def test_a_bridge_whose_position_fails_keeps_receiving(dds, bridge, log):
    administer(log, "create_topics", NewTopic("fleet.r1.goal", 1, 1))
    produce(log, "fleet.r1.goal", [{"value": cdr("dock")}])
    talker, goals = dds.writer("rt/pose"), dds.reader("rt/goal")
    running = bridge(*OPTIONS, f"--brokers={log}", "--out=goal", "--position=r1")
    take(goals, 1)
    matched(talker)
    sent = []

    def has_failed():
        sent.append(f"{len(sent):07}")
        talker.write(dds.types.String(sent[-1]))
        return "--out topics are read again" in running.log

    # The position's reader fails when its topic is recreated.
    administer(log, "delete_topics", "fleet.r1.goal")
    administer(log, "create_topics", NewTopic("fleet.r1.goal", 1, 1))
    until(has_failed)
    produce(log, "fleet.r1.goal", [{"value": cdr("leave")}])
    assert take(goals, 1)[0].data == "leave"
    running.stop()
    assert [each.value() for each in consume(log, "fleet.r1.pose")] == [*map(cdr, sent)]
    assert not drops(source_when(log, "fleet/r1"))


def test_the_first_samples_of_a_new_publisher_are_counted(dds, bridge, log):
    known = dds.writer("rt/pose")
    running, message = bridge(*OPTIONS, "--in=estop", f"--brokers={log}"), dds.types.String("stop")
    matched(known).write(message)
    until(lambda: running.count("in") == 1 and running.metric("receiving"))
    with suspended(running.process.pid):
        talker, lost_ns = dds.writer("rt/estop"), time.time_ns()
        talker.write(message)
    matched(talker).write(message)
    running.wait_for("published before it had matched").stop()
    (drop,) = [each for each in drops(source_when(log, "fleet/r1")) if each.count]
    assert (drop.topic, drop.reason, drop.count) == ("fleet/r1/estop", "earlier", 1)
    assert drop.start_ns < lost_ns < drop.end_ns
