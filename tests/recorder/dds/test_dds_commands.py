"""On --out, a dead subscriber stops no other one, and the robot gets no backlog of commands."""

import signal
import time
from select import select

import pytest
from bridge_harness.dds import STRING, cdr, string_topic, take, total
from polling import DEADLINE_S
from view_cluster import until

from orderwire import Persistent, TransientLocal
from orderwire.server.broker import BrokerProcess
from orderwire.sync import Participant

pytestmark = [pytest.mark.serial, pytest.mark.needs("root")]
PLAN = "x" * 20_000


def subscriber(host, fast_dds, writer):
    """Start a Fast DDS reader that is never declared dead, and wait until it receives."""
    topic = f"rt/{writer.topic.name}"
    listener = host.start(fast_dds, "sub", topic, STRING, "reliable", "immortal")

    def receives():
        writer.write(cdr("hello"))
        return select([listener.stdout], [], [], 0.1)[0]

    until(receives)
    return listener


def next_texts(reader, count):
    return [each.data for each in take(reader, count)]


@pytest.mark.needs("fastdds")
def test_a_dead_subscriber_stops_neither_its_topic_nor_another(host, dds, bridge, ana, fast_dds):
    commands, plans = dds.reader("rt/cmd_vel"), dds.reader("rt/plan")
    running = bridge("ros2", "--out=/cmd_vel", "--out=/plan")
    command, plan = (ana.writer(string_topic(name)) for name in ("cmd_vel", "plan"))
    until(lambda: commands.get_matched_publications() and plans.get_matched_publications())
    viewer = subscriber(host, fast_dds, plan)
    viewer.kill()
    viewer.wait()
    for number in range(40):
        plan.write(cdr(PLAN))
        command.write(cdr(str(number)))
        assert next_texts(commands, 1) == [str(number)]
        until(lambda: PLAN in next_texts(plans, 1))
    assert running.stop() == 1
    assert total(running, r"dropped out \(unacknowledged\)") >= 40
    assert "a DDS reader of 'rt/plan' has not acknowledged" in running.log
    assert "'rt/cmd_vel'" not in running.log


@pytest.mark.needs("fastdds")
def test_a_stalled_subscriber_of_the_log_stops_no_other_topic_and_misses_nothing(
    stack, tmp_path, host, dds, bridge, fast_dds
):
    broker = stack.enter_context(BrokerProcess.start(tmp_path / "log", tied=True))
    ana = stack.enter_context(Participant("ana", brokers=broker.address))
    goal, plan = (ana.writer(string_topic(n, durability=Persistent())) for n in ("goal", "plan"))
    goals = dds.reader("rt/goal")
    options = "ros2", "--out=*", "--position=robot", "--brokers", broker.address
    running = bridge(*options)
    viewer = subscriber(host, fast_dds, plan)
    viewer.send_signal(signal.SIGSTOP)
    for number in range(60):
        plan.write(cdr(f"{number}{PLAN}"))
        goal.write(cdr(str(number)))
        assert next_texts(goals, 1) == [str(number)]
    viewer.send_signal(signal.SIGCONT)
    received = (data for data in map(bytes.fromhex, viewer.stdout) if data != cdr("hello"))
    assert all(next(received) == cdr(f"{number}{PLAN}") for number in range(60))
    assert running.stop() == 0
    bridge(*options)
    goal.write(cdr("after the position"))
    assert next_texts(goals, 1) == ["after the position"]


def test_a_stalled_bridge_drops_old_commands_and_sends_the_newest_state(dds, bridge, ana):
    commands, modes = dds.reader("rt/cmd_vel"), dds.reader("rt/mode")
    running = bridge("ros2", "--out=*")
    command = ana.writer(string_topic("cmd_vel"))
    mode = ana.writer(string_topic("mode", durability=TransientLocal()))
    for writer, reader in (command, commands), (mode, modes):
        writer.wait_matched(timeout_s=DEADLINE_S)
        until(reader.get_matched_publications)
        writer.write(cdr("first"))
        assert next_texts(reader, 1) == ["first"]
    running.process.send_signal(signal.SIGSTOP)
    for number in range(20):
        command.write(cdr("old"))
        mode.write(cdr(str(number)))
    time.sleep(1.1)
    running.process.send_signal(signal.SIGCONT)
    command.write(cdr("new"))
    assert next_texts(commands, 1) == ["new"]
    assert next_texts(modes, 1) == ["19"]
    assert running.stop() == 1
    assert total(running, r"dropped out \(stale\)") == 20 + 19


@pytest.mark.needs("fastdds")
def test_commands_are_not_retransmitted_after_an_outage_of_dds(host, dds, bridge, ana, fast_dds):
    cyclone = dds.reader("rt/cmd_vel")
    running = bridge("ros2", "--out=*")
    command = ana.writer(string_topic("cmd_vel"))
    fast = subscriber(host, fast_dds, command)
    until(lambda: not running.metric("pending_messages", direction="out"))
    before = running.metric("dropped_messages_total")
    rules = [
        "add table ip outage",
        "add chain ip outage in { type filter hook input priority 0; }",
        f"add rule ip outage in meta l4proto udp @th,64,32 0x{b'RTPS'.hex()} drop",
    ]
    host.run("nft -f -", *rules)
    command.write_many([cdr("old")] * 20)
    until(lambda: running.metric("dropped_messages_total") == before + 20)
    host.run("nft delete table ip outage")
    received = set()

    def has_recovered():
        command.write(cdr("new"))
        received.update(each.data for each in cyclone.take(100))
        return "new" in received

    until(has_recovered)
    assert received - {"hello"} == {"new"}
    lines = (data for data in map(bytes.fromhex, fast.stdout) if data != cdr("hello"))
    assert next(lines) == cdr("new")


def test_a_starting_bridge_does_not_repeat_the_last_logged_command(stack, tmp_path, dds, bridge):
    broker = stack.enter_context(BrokerProcess.start(tmp_path / "log", tied=True))
    ana = stack.enter_context(Participant("ana", brokers=broker.address))
    command = ana.writer(string_topic("cmd_vel", durability=Persistent()))
    command.write(cdr("old"))
    time.sleep(1)
    commands = dds.reader("rt/cmd_vel")
    running = bridge("ros2", "--out=*")
    until(lambda: running.count("out", "old") == 1 and commands.get_matched_publications())
    command.write(cdr("new"))
    assert next_texts(commands, 1) == ["new"]
    late = dds.reader("rt/cmd_vel", dds.policy.Durability.TransientLocal)
    assert next_texts(late, 1) == ["new"]
    assert running.stop() == 0
