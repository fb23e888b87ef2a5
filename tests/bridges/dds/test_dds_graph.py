"""The node graph that a DDS bridge logs with its samples."""

import math
import uuid
import zlib

import pytest
from bridge_harness.traced_robot import entities_type

from orderwire.bridges.dds.cyclone import Endpoint, Profile
from orderwire.bridges.dds.graph import DEPARTED_MAX, HeaderSchedule, NodeGraph, TopicRole
from orderwire.bridges.dds.ros_nodes import node_names
from orderwire.bridges.report import Report
from orderwire.persistence.node_graph import (
    REPEAT_NS,
    Graph,
    GraphNode,
    Input,
    decode_graph,
    encode_graph,
)

VERSION_1 = bytes.fromhex(
    "01789c9b3869d20afddcfcbccc92fca28953971519ea1725961f629f785321910068bca990440030"
    "4e5a3071ea72a099c5c98979870f4c680000edf32db4"
)


class Domain:
    """All topics but `raw` are recorded."""

    def __init__(self):
        def is_recorded(profile):
            return profile.topic != "rt/raw"

        def role(profile):
            return TopicRole(profile.topic.removeprefix("rt/"), is_recorded(profile))

        self.graph, self.handles = NodeGraph(role, is_recorded, Report()), {}

    def add(self, process, node, verb, topic, **qos):
        handle = len(self.handles)
        guid, profile = (
            f"{process:024}{handle:08}",
            Profile(topic=f"rt/{topic}", type_name="T", **qos),
        )
        self.handles[guid] = handle
        if node:
            self.graph.assign({guid: node})
        self.graph.update(handle, Endpoint(handle, guid, profile, 1, ""), verb == "writes")
        return guid

    def remove(self, guid):
        self.graph.update(self.handles[guid], None, False)

    def nodes(self, writer):
        return decode_graph(self.graph.header(writer)).nodes


def test_version_1_is_read_and_anything_else_is_ignored():
    monitor = GraphNode("/monitor", (Input("r1/raw", False, 7, ("a" * 32,), {"b" * 32: 1}),))
    assert decode_graph(VERSION_1) == Graph((monitor, GraphNode("", (Input("r1/scan"),))))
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
    assert domain.nodes(writer) == (GraphNode("", (Input("scan"), Input("tf"), Input("voltage"))),)
    domain.graph.assign({writer: "/a"})
    assert domain.nodes(writer) == (GraphNode("/a", (Input("scan"), Input("tf"))),)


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
        GraphNode("/a", (Input("raw", False, None, unmatched, {matched: 1}),)),
        GraphNode("/b", (Input("scan"),)),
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
    assert domain.nodes(near) == (GraphNode("/a", (Input("raw", False),)),)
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
