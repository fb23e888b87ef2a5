"""What a starting ROS 2 node publishes before discovery is listed, and is no failure."""

import time

import pytest
from bridge_harness.dds import matched
from broker_harness.status import drops, source_when
from robot_harness import jazzy
from view_cluster import until

from orderwire.recorder.dds.endpoints import DdsEndpoint, Profile
from orderwire.recorder.dds.node_starts import NodeStarts, is_discovery_delay
from orderwire.server.broker import BrokerProcess
from orderwire_lab.chaos.processes import suspended

EAGER_NODE = """
import sys, time, rclpy
from std_msgs.msg import String

print("imported", flush=True)
sys.stdin.readline()
rclpy.init()
node = rclpy.create_node("eager")
publisher = node.create_publisher(String, "/state", 10)
publisher.publish(String(data="missed"))
once = node.create_publisher(String, "/once", 10)
once.publish(String(data="missed"))
print("started", flush=True)
for each in publisher, once, node._parameter_event_publisher:
    while not each.get_subscription_count():
        time.sleep(0.01)
node.declare_parameter("speed", 1)
publisher.publish(String(data="recorded"))
sys.stdin.readline()
"""


def writer(process, topic, created_s):
    profile = Profile(topic=topic, type_name="A")
    return DdsEndpoint(0, process * 32, profile, 1, "", created_ns=created_s * 10**9)


def test_only_writers_that_come_with_a_node_belong_to_its_start():
    starts = NodeStarts()
    starts.notice(writer("a", "rt/rosout", 1_000))
    assert starts.includes(writer("a", "rt/odom", 1_005))
    assert not starts.includes(writer("a", "rt/odom", 1_100))
    assert not starts.includes(writer("b", "rt/odom", 1_005))
    starts.notice(writer("a", "rt/parameter_events", 1_099))  # a container loads another node
    assert starts.includes(writer("a", "rt/odom", 1_100))


def test_only_a_brief_process_without_a_nodes_writer_has_ended_undiscovered():
    starts = NodeStarts()
    for process in "abc":
        starts.arrive(process * 24, 100)
    starts.notice(writer("a", "rt/rosout", 1_000))
    assert starts.leave("a" * 24, 101) is None
    assert starts.leave("b" * 24, 101) == 100
    assert starts.leave("b" * 24, 101) is None
    assert starts.leave("c" * 24, 200) is None


@pytest.mark.parametrize(
    ("topic", "missed", "found_s", "received_s", "expected"),
    [
        ("rt/imu", 200, 1, 2, True),
        ("rt/imu", 6_000, 1, 60, False),
        ("rt/hourly", 1, 1, 3_600, True),
        ("rt/hourly", 1, 60, 3_600, False),
        ("rt/parameter_events", 40, 1, 3_600, True),
    ],
)
def test_a_writer_that_was_out_of_reach_has_no_excuse(topic, missed, found_s, received_s, expected):
    assert is_discovery_delay(topic, missed, found_s, received_s) == expected


@pytest.mark.needs("root", "ros2")
@pytest.mark.serial
def test_a_real_node_publishes_before_discovery(stack, tmp_path, host, dds, bridge):
    log = stack.enter_context(BrokerProcess.start(tmp_path / "log", tied=True)).address
    node, other = host.start(*jazzy.python(), "-c", EAGER_NODE), dds.writer("rt/other")
    running = bridge("ros2", "--in=/**", "--durability=persistent", "--prefix=r1", "--brokers", log)
    matched(other)
    until(lambda: running.metric("receiving"))
    assert node.stdout.readline() == "imported\n"
    with suspended(running.process.pid):
        print(file=node.stdin, flush=True)
        assert node.stdout.readline() == "started\n"
    until(lambda: running.count("in") == 2)
    assert running.stop() == 0
    listed = {each.topic: (each.reason, each.count) for each in drops(source_when(log, "r1"))}
    assert listed == {
        "r1/state": ("startup", 1),
        "r1/once": ("startup", None),
        "r1/parameter_events": ("startup", 2),
    }


@pytest.mark.needs("root")
def test_a_process_that_ends_before_its_writers_are_known_is_listed(
    stack, tmp_path, host, dds, bridge
):
    """Discovery can take a second on a large robot, and a command may not live that long."""
    from cyclonedds.domain import DomainParticipant
    from cyclonedds.qos import Qos

    log = stack.enter_context(BrokerProcess.start(tmp_path / "log", tied=True)).address
    running = bridge("ros2", "--in=/**", "--durability=persistent", "--prefix=r1", "--brokers", log)
    began_ns = time.time_ns()
    process = DomainParticipant(0, Qos(dds.policy.Userdata(b"enclave=/;")))
    matched(dds.writer("rt/later")).write(dds.types.String("after the process's announcement"))
    until(lambda: running.count("in"))
    ended_ns = time.time_ns()
    process.__del__()
    source = source_when(log, "r1", lambda it: any(not each.topic for each in drops(it)))
    (drop,) = (each for each in drops(source) if not each.topic)
    assert (drop.reason, drop.count) == ("startup", None)
    assert max(drop.start_ns, began_ns) < ended_ns < drop.end_ns
    assert running.stop() == 0
