"""The bridge at the size of a large robot. Every bridge here runs under a memory limit."""

import os
import resource
import signal
from pathlib import Path

import pytest
from bridge_harness.dds import STRING, cdr, matched, string_topic, take
from broker_harness.monitoring import Scrape
from broker_harness.persistent_topics import consume
from broker_harness.status import drops, source_when
from polling import DEADLINE_S, Poller
from robot_harness import jazzy
from view_cluster import until

from orderwire import Fifo
from orderwire.recorder.dds.cyclone import DdsNode
from orderwire.recorder.dds.endpoints import Profile
from orderwire.server.broker import BrokerProcess

pytestmark = pytest.mark.needs("root")

MEMORY_BYTES = 2 << 30
BEYOND_ONE_BUCKET = 40
"""Cyclone's hash tables hold 32 entries with one hash, and grow indefinitely for another."""
patiently = Poller(interval_s=1).blocking
SUPPORT = Path(__file__).parents[2] / "support"
WAITING_NODE = """
import time, rclpy
from std_msgs.msg import String

rclpy.init()
publisher = rclpy.create_node("waiting").create_publisher(String, "/state", 10)
for subscribers in 2, 1:
    while publisher.get_subscription_count() != subscribers:
        time.sleep(0.01)
    publisher.publish(String())
    print(publisher.wait_for_all_acked(), flush=True)
"""
SMALL_LIMITS = """
from orderwire.recorder.dds import outgoing, topic_limit
topic_limit.TOPICS_MAX = outgoing.DESERTED_MAX = 2
"""
SMALL_CACHES = """
import gc, pathlib, re, signal
from orderwire.messaging.persistent import by_name
from orderwire.recorder.dds import channels, graph, incoming, known_topics, readers, receiver
from orderwire.spool.status import writers

channels.IDLE_MAX = known_topics.TOPICS_MAX = readers.TOPICS_MAX = 10
receiver.DEPARTED_MAX = 2_000
graph.DEPARTED_MAX = writers.DEPARTED_MAX = by_name._CACHED_KEYS = 10
incoming.FORGET_S = 0.5

def count_texts(*_):
    gc.collect()
    pending, seen, texts = gc.get_objects(), set(), set()
    while pending:
        each = pending.pop()
        if type(each) is str:
            texts.add(each)
        elif id(each) not in seen:
            seen.add(id(each))
            pending += gc.get_referents(each)
            pending += list(each) if issubclass(type(each), dict) else ()
    names = sum("second/t" in each for each in texts)
    guids = sum(bool(re.fullmatch("[0-9a-f]{32}", each)) for each in texts)
    pathlib.Path(__file__).with_name("counts").write_text(f"{names} {guids}")

signal.signal(signal.SIGUSR1, count_texts)
"""
"""`sitecustomize` modules. The second counts the topic names and GUIDs in memory on request."""


@pytest.fixture
def log(stack, tmp_path, host):
    return stack.enter_context(BrokerProcess.start(tmp_path / "log", tied=True)).address


def recording(log):
    return "--durability=persistent", "--kafka-topic=fleet", "--prefix=r1", f"--brokers={log}"


def customised(folder, module):
    (folder / "sitecustomize.py").write_text(module)
    return {"PYTHONPATH": str(folder)}


@pytest.fixture
def limited(bridge):
    def start(*options, **more):
        running = bridge(*options, **more)
        resource.prlimit(running.process.pid, resource.RLIMIT_DATA, (MEMORY_BYTES,) * 2)
        resource.prlimit(running.process.pid, resource.RLIMIT_CORE, (0, 0))
        return running

    return start


def named_type(name):
    from dataclasses import dataclass

    from cyclonedds.idl import make_idl_struct

    return dataclass(make_idl_struct(name, name, {"data": str}))


@pytest.mark.parametrize("shape", ["many-types", "one-type", "one-owned-key"])
def test_more_topics_than_one_hash_bucket_holds(dds, limited, ana, shape):
    reader = ana.reader("*", order=Fifo())
    running = limited("dds", "--in=*")
    writers, expected = [], {}
    for number in range(BEYOND_ONE_BUCKET):
        name, policies = f"t{number}", []
        if shape == "many-types":
            message = named_type(f"Type{number}")(name.ljust(3))
        elif shape == "one-type":
            message = dds.types.String(name.ljust(3))
        else:
            message = dds.types.Valve("same", number)
            policies = [dds.policy.Ownership.Exclusive]
        writers.append(dds.writer(name, *policies, data_type=type(message)))
        expected[name] = message
    for writer, message in zip(writers, expected.values(), strict=True):
        matched(writer).write(message)
    samples = [reader.take(DEADLINE_S) for _ in writers]
    assert {each.topic: expected[each.topic].deserialize(each.data) for each in samples} == expected
    assert running.stop() == 0


def test_thousands_of_topics_come_and_go_and_leave_nothing_behind(host, limited, log, tmp_path):
    topics, expected = 2_000, []
    running = limited("ros2", "--in=/**", *recording(log), env=customised(tmp_path, SMALL_CACHES))
    robot = host.python("-m", "bridge_harness.churn", env=os.environ | {"PYTHONPATH": str(SUPPORT)})

    def replace_topics(prefix, count):
        print(prefix, count, file=robot.stdin, flush=True)
        assert robot.stdout.readline() == "published\n"
        expected.extend(f"{prefix}/t{number}" for number in range(count))
        patiently(lambda: running.count("in") == len(expected))

    def has_forgotten():
        file = tmp_path / "counts"
        file.write_text("")
        running.process.send_signal(signal.SIGUSR1)
        names, guids = map(int, patiently(file.read_text).split())
        print(names, "names and", guids, "GUIDs")
        return names < 100 and topics <= guids < topics + 100

    def bridge_readers():
        print("readers", file=robot.stdin, flush=True)
        return int(robot.stdout.readline())

    replace_topics("first", topics)
    replace_topics("second", topics)
    replace_topics("none", 0)
    patiently(lambda: bridge_readers() <= 10 and not Scrape(running.http)("spool_samples"))
    patiently(has_forgotten)
    assert running.stop() == 0
    logged = [(each.key().split()[0].decode(), each.value()[4:]) for each in consume(log, "fleet")]
    assert sorted(logged) == sorted((f"r1/{name}", cdr(name)[4:]) for name in expected)


@pytest.mark.parametrize("keyed", [False, True])
def test_deleted_readers_leave_nothing_in_cyclone(stack, host, keyed):
    node = DdsNode(0, "bridge")
    stack.callback(node.close)
    domain = node._domain

    def children():
        return domain.library.dds_get_children(domain._participant._ref, None, None)

    for number in range(100):
        profile = Profile(topic=f"t{number}", type_name=STRING, keyed=keyed)
        node.delete(node.reader(profile, 1))
        if not number:
            entities = children()
    assert children() == entities > 0
    assert len(domain._sertypes._sertypes) == 1


def test_topics_beyond_the_limit_are_reported_and_read_later(dds, limited, log, tmp_path):
    running = limited("ros2", "--in=/**", *recording(log), env=customised(tmp_path, SMALL_LIMITS))
    first, second = (matched(dds.writer(f"rt/{name}")) for name in "ab")
    until(lambda: running.metric("receiving"))
    third = dds.writer("rt/c")
    running.wait_for("more than 2 topics match --in").wait_for("not read is 'rt/c'")
    assert not running.metric("receiving")
    for writer in first, second:
        writer.write(dds.types.String("still read"))
    until(lambda: running.count("in") == 2)
    first.__del__()
    matched(third).write(dds.types.String("read now"))
    until(lambda: running.count("in") == 3 and running.metric("receiving"))
    assert running.stop() == 1
    [drop] = drops(source_when(log, "r1"))
    assert (drop.reason, drop.count, drop.ongoing) == ("too_many_topics", None, False)


def test_writers_whose_readers_have_left_are_deleted(dds, limited, ana, tmp_path):
    running = limited("ros2", "--out=/**", env=customised(tmp_path, SMALL_LIMITS))
    seen = []
    for name in "abcda":
        reader = dds.reader(f"rt/{name}")
        writer = ana.writer(string_topic(name))
        writer.wait_matched(timeout_s=DEADLINE_S)
        until(lambda: writer.write(cdr(name)) and reader.read())  # noqa: B023
        seen.append(take(reader, 1)[0].sample_info.publication_handle)
        reader.__del__()
    assert len(set(seen)) == 5
    running.stop()


@pytest.mark.needs("ros2")
def test_a_real_node_does_not_wait_for_a_deleted_reader(stack, host):
    ros = host.start(*jazzy.python(), "-c", WAITING_NODE)
    node = DdsNode(0, "bridge")
    stack.callback(node.close)
    readers = [node.reader(Profile(topic="rt/state", type_name=STRING), 10) for _ in "ab"]
    assert ros.stdout.readline() == "True\n"
    node.delete(readers[0])
    assert ros.communicate(timeout=DEADLINE_S)[0] == "True\n"
