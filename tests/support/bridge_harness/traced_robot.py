"""A robot of Cyclone DDS processes whose messages name the inputs that they used.

    lidar → scan → filter → obstacles → mapper → map → controller ⇄ base → odom → monitor → alarm
    bumper → touch → scale → force (kept) → debouncer → contact (not recorded) → monitor
    battery → voltage → charger → charge (unrelated, but in the processes of lidar and filter)

As a program, it runs one of `PROCESSES`, and prints each message.
"""

import json
import subprocess
import sys
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

UNRECORDED, KEPT = "contact", "force"


class Role(NamedTuple):
    """With a period, a node uses its newest inputs. Otherwise it reacts to each one."""

    name: str
    reads: tuple[str, ...]
    writes: str
    period_s: float = 0
    backlog: int = 0


PROCESSES = {
    "sensors": [Role("lidar", (), "scan", 0.05), Role("battery", (), "voltage", 0.1)],
    "container": [
        Role("filter", ("scan",), "obstacles"),
        Role("charger", ("voltage",), "charge"),
        Role("bumper", (), "touch", 0.07),
    ],
    "navigation": [
        Role("mapper", ("obstacles",), "map", backlog=3),
        Role("controller", ("map", "odom"), "cmd", 0.02),
        Role("scale", ("touch",), KEPT),
        Role("debouncer", (KEPT,), UNRECORDED),
    ],
    "base": [Role("base", ("cmd",), "odom")],
    "safety": [Role("monitor", ("odom", UNRECORDED), "alarm", 0.11)],
}
GID_BYTES = {"sensors": 16, "container": 24, "navigation": 16, "safety": 16}
"""Humble has 24. The process `base` is a plain DDS application."""


def record(stack, folder, brokers, alarms, *options):
    """Bridge the robot for this many alarms before and after a restart of its sensors.

    Call it in a network namespace. Returns the messages that the robot wrote, by id.
    """
    from bridge_harness.processes import Bridge
    from polling import DEADLINE_S
    from view_cluster import until

    def start(name, run):
        with (folder / f"{name}-{run}.jsonl").open("w") as output:
            process = subprocess.Popen([sys.executable, __file__, name, str(run)], stdout=output)
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    def written(pattern):
        texts = (path.read_text() for path in folder.glob(f"{pattern}.jsonl"))
        return [json.loads(line) for text in texts for line in text.split("\n")[:-1]]

    def wait_for_alarms(run):
        until(
            lambda: (folder / "safety-0.jsonl").read_text().count(f'"run": {run}') > alarms,
            seconds=DEADLINE_S + alarms,  # a benchmark asks for many
        )

    logged = "--in=**", f"--exclude={UNRECORDED}", "--durability=persistent", f"--brokers={brokers}"
    stored = f"--spool={folder / 'spool'}", f"--keep={KEPT}", "--keep-mib=100"
    bridge = Bridge(stack, folder, "ros2", *logged, *stored, *options)
    bridge.wait_for("connected to DDS")
    others = [start(name, 0) for name in PROCESSES if name != "sensors"]
    sensors = start("sensors", 1)
    wait_for_alarms(1)
    sensors.kill()
    others.append(start("sensors", 2))
    wait_for_alarms(2)
    messages = {each["id"]: each for each in written("safety-0")}
    messages |= {each["id"]: each for each in written("*") if not each["id"].startswith("alarm")}
    until(lambda: bridge.count("in") >= len(messages))
    bridge.stop()
    for process in others:
        process.kill()
    return messages


def entities_type(gid_bytes):
    """Return rmw_dds_common's `ParticipantEntitiesInfo`, and a function that makes one."""
    from cyclonedds.idl import IdlStruct, types

    @dataclass
    class Gid(IdlStruct, typename="rmw_dds_common::msg::dds_::Gid_"):
        data: types.array[types.uint8, gid_bytes]

    @dataclass
    class NodeInfo(IdlStruct, typename="rmw_dds_common::msg::dds_::NodeEntitiesInfo_"):
        node_namespace: types.bounded_str[256]
        node_name: types.bounded_str[256]
        reader_gid_seq: types.sequence[Gid]
        writer_gid_seq: types.sequence[Gid]

    @dataclass
    class Info(IdlStruct, typename="rmw_dds_common::msg::dds_::ParticipantEntitiesInfo_"):
        gid: Gid
        node_entities_info_seq: types.sequence[NodeInfo]

    def gids(guids):
        return [Gid(each.bytes.ljust(gid_bytes, b"\0")) for each in guids]

    def make(participant, nodes):
        infos = [NodeInfo(*names, gids(reads), gids(writes)) for *names, reads, writes in nodes]
        return Info(*gids([participant]), infos)

    return Info, make


class _Node:
    def __init__(self, role, run, reader, writer):
        self.role, self.run, self.count, self.due_s = role, run, 0, 0
        self.readers = {name: reader(name) for name in role.reads}
        self.writer = writer(role.writes)
        self.events = reader("parameter_events"), writer("parameter_events")
        self.newest, self.waiting = {}, deque()

    def description(self):
        readers = [each.guid for each in (*self.readers.values(), self.events[0])]
        return "/", self.role.name, readers, [self.writer.guid, self.events[1].guid]

    def step(self):
        role = self.role
        for name, reader in self.readers.items():
            for sample in reader.take(1_000):
                if sample.sample_info.valid_data:
                    self.newest[name] = json.loads(sample.data)
                    if not role.period_s:
                        self.waiting.append(self.newest[name])
        while len(self.waiting) > role.backlog:
            self.write([self.waiting.popleft()])
        is_ready = len(self.newest) == len(role.reads) or role.name == "controller"
        if role.period_s and time.monotonic() >= self.due_s:
            self.due_s = time.monotonic() + role.period_s
            if is_ready:
                self.write(self.newest.values())

    def write(self, inputs):
        self.count += 1
        message = {
            "id": f"{self.role.writes}:{self.run}:{self.count}",
            "inputs": [each["id"] for each in inputs],
            "run": max([self.run, *(each["run"] for each in inputs)]),
        }
        text = json.dumps(message)
        print(text, flush=True)
        self.writer.write(self.writer.topic.data_type(text))


def _wait_for_bridge(writer):
    def is_bridge(handle):
        return "orderwirebridge" in repr(writer.get_matched_subscription_data(handle).qos)

    while True:
        with suppress(IndexError):  # if another reader matches during the call
            if any(map(is_bridge, writer.get_matched_subscriptions())):
                return
        time.sleep(0.02)


def _main(name, run):
    from cyclonedds import core, domain, pub, qos, sub, topic
    from ros_types import String

    participant, policy = domain.DomainParticipant(0), qos.Policy
    reliable = policy.Reliability.Reliable(60 * 10**9)
    lossless = qos.Qos(reliable, policy.History.KeepAll)

    def opener(kind):
        return lambda it: kind(participant, topic.Topic(participant, f"rt/{it}", String), lossless)

    openers = opener(sub.DataReader), opener(pub.DataWriter)
    nodes = [_Node(role, int(run), *openers) for role in PROCESSES[name]]
    if name in GID_BYTES:
        kind, make = entities_type(GID_BYTES[name])
        latched = qos.Qos(reliable, policy.Durability.TransientLocal, policy.History.KeepLast(1))
        info_topic = topic.Topic(participant, "ros_discovery_info", kind)
        info = pub.DataWriter(participant, info_topic, latched)
        info.write(make(participant.guid, [node.description() for node in nodes]))
        _wait_for_bridge(info)
    waitset = core.WaitSet(participant)
    any_state = core.SampleState.Any | core.ViewState.Any | core.InstanceState.Any
    for node in nodes:
        if node.role.writes != UNRECORDED:
            _wait_for_bridge(node.writer)
        for reader in node.readers.values():
            waitset.attach(core.ReadCondition(reader, any_state))
    while True:
        for node in nodes:
            node.step()
        pauses_s = [node.due_s - time.monotonic() for node in nodes if node.role.period_s]
        pause_s = max(0, min(pauses_s, default=1))
        if waitset.get_entities():
            waitset.wait(int(pause_s * 1e9))
        else:
            time.sleep(pause_s)


if __name__ == "__main__":
    _main(*sys.argv[1:])
