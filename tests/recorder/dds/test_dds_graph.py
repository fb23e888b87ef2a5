"""The node graph that a DDS bridge logs with its samples."""

import gc
import math
import time
import tracemalloc
import uuid
import zlib
from types import SimpleNamespace

import msgspec
import pytest
from bridge_harness.discovered import BOND, Domain
from bridge_harness.traced_robot import entities_type

from orderwire.recorder.dds import graph
from orderwire.recorder.dds.graph import DEPARTED_MAX, HeaderSchedule
from orderwire.recorder.dds.ros_nodes import node_names
from orderwire.records.node_graph import (
    REPEAT_NS,
    Graph,
    GraphNode,
    LatchedWriter,
    NodeInput,
    decode_graph,
    encode_graph,
)

VERSION_1 = bytes.fromhex(
    "01789c9b3869d20afddcfcbccc92fca28953971519ea1725961f629f785321910068bca990440030"
    "4e5a3071ea72a099c5c98979870f4c680000edf32db4"
)


REVISION_1 = bytes.fromhex(
    "01789c9b3471d252fdc4dce49c49339724e5e7a51c3e30a1e1f0a1090c335796a4c5179724966426"
    "83840e1d9e38f9a6422201b04c3f37bf34af84959d11003fe026ae"
)


def test_version_1_is_read_and_anything_else_is_ignored():
    monitor = GraphNode("/monitor", (NodeInput("r1/raw", False, 7, ("a" * 32,), {"b" * 32: 1}),))
    assert decode_graph(VERSION_1) == Graph((monitor, GraphNode("", (NodeInput("r1/scan"),))))
    dangling, empty = encode_graph(Graph((monitor,))), encode_graph(Graph(()))
    huge = b"\x01" + zlib.compress(bytes(1 << 22))
    for value in b"", b"\x02" + VERSION_1[1:], VERSION_1[:20], b"\x01text", dangling, empty, huge:
        assert decode_graph(value) is None


@pytest.mark.parametrize("gid_bytes", [16, 24])
@pytest.mark.parametrize("order", ["Little", "Big"])
def test_the_nodes_of_every_ros_release_are_parsed(gid_bytes, order):
    from cyclonedds.idl._support import Endianness

    _, make = entities_type(gid_bytes)
    process, a, b, c = (uuid.UUID(str(digit) * 32) for digit in range(1, 5))
    info = make(process, [("/", "lidar", [], [a]), ("/arm", "io", [b, c], [])])
    sample = info.serialize(endianness=Endianness[order])
    assert node_names(sample) == {a.hex: "/lidar", b.hex: "/arm/io", c.hex: "/arm/io"}
    assert node_names(sample[:-9]) is None


def test_a_participant_is_the_node_until_ros_names_one():
    domain = Domain()
    domain.add(1, "/a", "reads", "scan")
    domain.add(1, "/a", "reads", "clock")
    domain.add(1, "/b", "reads", "voltage")
    domain.add(1, "/transform_listener_impl_5f", "reads", "tf")
    domain.add(2, "/a", "reads", "elsewhere")
    writer = domain.add(1, "", "writes", "cmd")
    assert domain.nodes(writer) == (
        GraphNode("", (NodeInput("scan"), NodeInput("tf"), NodeInput("voltage"))),
    )
    domain.graph.assign({writer: "/a"})
    tf = NodeInput("tf", is_from_listener=True)
    assert domain.nodes(writer) == (GraphNode("/a", (NodeInput("scan"), tf)),)


def test_unmatched_writers_and_the_nodes_behind_an_unrecorded_topic_are_listed():
    domain = Domain()
    domain.add(1, "/a", "reads", "raw", partitions=("left*",))
    domain.add(2, "/b", "reads", "scan")
    matched = domain.add(2, "/b", "writes", "raw", partitions=("left arm",))
    unmatched = (
        domain.add(3, "/c", "writes", "raw"),
        domain.add(3, "/c", "writes", "raw", partitions=("left",), reliable=False),
    )
    assert domain.nodes(domain.add(1, "/a", "writes", "cmd")) == (
        GraphNode("/a", (NodeInput("raw", False, None, unmatched, {matched: 1}),)),
        GraphNode("/b", (NodeInput("scan"),)),
    )


def test_departed_readers_stay_for_a_limited_time_and_in_a_limited_number():
    domain = Domain()
    writer = domain.add(1, "", "writes", "cmd")
    for number in range(DEPARTED_MAX + 50):
        domain.remove(domain.add(1, "", "reads", f"t{number % 2 if number else 'first'}"))
    domain.graph.expire(0)
    [node] = domain.nodes(writer)
    assert [each.topic for each in node.inputs if each.until_ns] == ["t0", "t1"]
    domain.graph.expire(math.inf)
    assert domain.nodes(writer) == (GraphNode(""),)


def test_a_graph_that_is_too_large_is_reduced_and_then_left_out():
    domain = Domain()
    domain.add(1, "/a", "reads", "raw")
    near, far = domain.add(1, "/a", "writes", "cmd"), domain.add(2, "/b", "writes", "raw")
    for _ in range(1_000):
        domain.add(2, "/b", "reads", uuid.uuid4().hex)
    assert domain.nodes(near) == (GraphNode("/a", (NodeInput("raw", False),)),)
    assert domain.graph.header(far) == b""


def test_the_header_follows_a_change_an_interval_a_clock_step_and_a_large_sample():
    schedule = HeaderSchedule()
    for header, timestamp, size, is_due in [
        (b"", 5, 1, False),
        (b"one", 5, 1, True),
        (b"one", 6, 1, False),
        (b"two", 7, 1, True),
        (b"two", 6 + REPEAT_NS, 1, False),
        (b"two", 7 + REPEAT_NS, 1, True),
        (b"two", 8, 1, True),
        (b"two", 9, 100_000, True),
    ]:
        assert schedule.is_due(header, timestamp, size) == is_due


def test_revision_1_only_adds_trailing_items():
    latched = (LatchedWriter("a" * 32, "/mount", 5),)
    tf = NodeInput("tf_static", is_from_listener=True, latched=latched, since_ns=7)
    expected = Graph((GraphNode("/amcl", (NodeInput("bond", is_heartbeat=True), tf)),), 1)
    assert decode_graph(REVISION_1) == expected
    value = encode_graph(expected)
    [[name, inputs]], *_ = msgspec.msgpack.decode(zlib.decompress(value[1:]))
    assert (value[0], name, inputs[0][:5]) == (1, "/amcl", ["bond", True, None, [], {}])


def test_nav2s_map_has_no_upstream_and_its_controller_keeps_tf():
    domain = Domain(unrecorded=["bond"])
    writers = domain.add_nav2()
    [map_server] = domain.nodes(writers["/map_server", "map"])
    assert map_server.inputs == (NodeInput("bond", False, is_heartbeat=True),)
    inputs = domain.inputs(writers["/controller_server", "cmd_vel_nav"])
    assert [name for name, it in inputs.items() if it.is_from_listener] == ["tf", "tf_static"]
    assert domain.inputs(writers["/amcl", "tf"])["tf"] == NodeInput("tf")


def test_the_only_node_of_a_process_owns_its_listener():
    domain = Domain()
    domain.add(1, "/transform_listener_impl_5f", "reads", "tf")
    writer = domain.add(1, "/a", "writes", "pose", durable=True)
    assert domain.inputs(writer) == {"tf": NodeInput("tf")}


@pytest.mark.parametrize(
    ("topic", "type_name", "is_heartbeat"),
    [
        ("robot1/bond", BOND, True),
        ("supervision", BOND, True),
        ("system/node_heartbeats", "T", True),
        ("pulse", "std_msgs::msg::dds_::Header_", True),
        ("peers", "acme::msg::dds_::Heartbeat_", True),
        ("tf", "tf2_msgs::msg::dds_::TFMessage_", False),
        ("e_stop", "std_msgs::msg::dds_::Empty_", False),
        ("heartbeat_lost", "T", False),
        ("bond/force", "T", False),
    ],
)
def test_which_shared_topics_are_heartbeats(topic, type_name, is_heartbeat):
    domain = Domain()
    for node in "/a", "/b", "/c":
        domain.add(1, node, "reads", topic, type_name)
        writer = domain.add(1, node, "writes", topic, type_name)
    assert domain.inputs(writer)[topic].is_heartbeat == is_heartbeat


def test_a_heartbeat_is_a_real_input_of_a_watchdog():
    domain = Domain()
    domain.add(1, "/a", "writes", "heartbeat")
    domain.add(1, "/watchdog", "reads", "heartbeat")
    writer = domain.add(1, "/watchdog", "writes", "e_stop")
    assert domain.inputs(writer) == {"heartbeat": NodeInput("heartbeat")}


def test_a_reader_keeps_the_latched_writers_that_it_has_met():
    domain = Domain()
    domain.remove(domain.add(2, "/too_early", "writes", "map", durable=True))
    domain.add(1, "/a", "reads", "map", durable=True)
    writer = domain.add(1, "/a", "writes", "cmd")
    assert domain.inputs(writer)["map"].latched == ()
    once = domain.add(3, "/once", "writes", "map", created_ns=5, durable=True)
    domain.remove(once)
    domain.graph.expire(math.inf)
    assert domain.inputs(writer)["map"].latched == (LatchedWriter(once, "/once", 5),)


def test_a_header_follows_the_changes_upstream():
    domain = Domain()
    domain.add(1, "/a", "reads", "raw")
    writer = domain.add(1, "/a", "writes", "cmd")
    assert len(domain.nodes(writer)) == 1
    upstream = domain.add(2, "", "writes", "raw")
    assert domain.nodes(writer)[1] == GraphNode("")
    domain.graph.assign({upstream: "/b"})
    assert domain.nodes(writer)[1] == GraphNode("/b")
    domain.add(2, "/b", "reads", "scan")
    assert domain.nodes(writer)[1] == GraphNode("/b", (NodeInput("scan"),))
    domain.unrecorded.clear()
    domain.graph.invalidate()
    assert len(domain.nodes(writer)) == 1


def test_a_tool_rebuilds_no_header():
    domain = Domain()
    writer = domain.add_nav2()["/amcl", "tf"]
    header = domain.graph.header(writer)
    domain.remove(domain.add(9, "/_ros2cli_9", "reads", "scan"))
    domain.remove(domain.add(9, "/_ros2cli_9", "writes", "rosout"))
    assert domain.graph.header(writer) is header


def test_a_large_header_changes_at_a_limited_rate(monkeypatch):
    now_s = 0
    clock = SimpleNamespace(monotonic=lambda: now_s, time_ns=time.time_ns)
    monkeypatch.setattr(graph, "time", clock)
    domain = Domain()
    writer = domain.add(1, "/a", "writes", "cmd")
    headers = set()
    for number in range(500):
        now_s += 0.01
        domain.add(1, "/a", "reads", f"t{number}")
        if number >= 100:
            headers.add(domain.graph.header(writer))
    assert len(headers) == 3
    now_s += graph.HOLD_MAX_S
    assert len(domain.inputs(writer)) == 500


def test_processes_and_topics_that_come_and_go_leave_nothing_behind():
    domain = Domain()
    domain.add(0, "/a", "reads", "raw")
    lasting = domain.add(0, "/a", "writes", "cmd")

    def memory_after(numbers):
        for number in numbers:
            for process in 0, number:
                reader = domain.add(process, f"/n{number}", "reads", f"t{number}")
                writer = domain.add(process, f"/n{number}", "writes", "raw", durable=True)
                assert domain.graph.header(writer)
                domain.remove(reader)
                domain.remove(writer)
        assert len(domain.graph.header(lasting)) < 1_000
        domain.graph.expire(math.inf)
        gc.collect()
        own = tracemalloc.Filter(True, "*/dds/graph*")
        return len(tracemalloc.take_snapshot().filter_traces([own]).traces)

    tracemalloc.start()
    try:
        blocks = memory_after(range(1, 100))
        assert memory_after(range(100, 300)) < blocks + 100
    finally:
        tracemalloc.stop()
