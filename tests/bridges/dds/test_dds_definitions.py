"""A sample gets the definition that its writer has, from its node or from a file, or none."""

import struct
from dataclasses import dataclass

import pytest
from bridge_harness.dds import matched, take
from broker_harness.persistent_topics import consume
from polling import DEADLINE_S
from robot_harness import jazzy
from rosbags.typesys import Stores, get_types_from_msg, get_typestore
from view_cluster import until

from orderwire import Fifo, Schema
from orderwire.aio.launch.broker import BrokerProcess

pytestmark = pytest.mark.needs("root")

MOTOR = "acme_msgs/msg/Motor"
OLD, NEW = ("current", "celsius"), ("celsius", "current")
VALUES = {"current": 2, "celsius": 60}
MOTOR_NODE = """
import sys, time, rclpy
from rclpy.qos import DurabilityPolicy, QoSProfile
from robot_msgs.msg import MotorState, Winding

rclpy.init()
node = rclpy.create_node("motor", namespace="base")
# A volatile reader of Cyclone DDS skips what Fast DDS has sent before its first heartbeat.
latched = QoSProfile(depth=10, durability=DurabilityPolicy.TRANSIENT_LOCAL)
publisher = node.create_publisher(MotorState, "/motor", latched)
while not publisher.get_subscription_count():
    time.sleep(0.01)
for number in range(5):
    publisher.publish(MotorState(temperature=60.0 + number, current=2.0, windings=[Winding()]))
publisher.wait_for_all_acked()
print("published", flush=True)
sys.stdin.readline()
rclpy.spin(node)
"""
EVERY_TYPE_NODE = """
import rclpy
from rclpy.qos import DurabilityPolicy, QoSProfile
from test_msgs import action, msg, srv

rclpy.init()
bystander, node = rclpy.create_node("bystander"), rclpy.create_node("everything")
kinds = [each for each in vars(msg).values() if isinstance(each, type)]
kinds += [action.NestedMessage.Impl.FeedbackMessage, srv.Arrays.Event]
latched = QoSProfile(depth=1, durability=DurabilityPolicy.TRANSIENT_LOCAL)
for kind in kinds:
    node.create_publisher(kind, f"/types/{kind.__name__}", latched).publish(kind())
print(len(kinds), flush=True)
rclpy.get_global_executor().add_node(bystander)
rclpy.spin(node)
"""


def text_of(fields):
    return "".join(f"float32 {name}\n" for name in fields)


def hash_of(fields):
    store = get_typestore(Stores.EMPTY)
    store.register(get_types_from_msg(text_of(fields), MOTOR))
    return store.hash_rihs01(MOTOR)


def install(folder, fields, name=MOTOR):
    file = folder / f"{name}.msg"
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text_of(fields))


def idl_type(name, /, **fields):
    from cyclonedds.idl import make_idl_struct

    return dataclass(make_idl_struct(name.rpartition("::")[2], name, fields))


@pytest.fixture
def motor(dds):
    """Start a writer with this order of fields, and return a function that publishes."""
    from cyclonedds.idl.types import float32

    def start(fields, has_hash=True):
        kind = idl_type("acme_msgs::msg::dds_::Motor_", **dict.fromkeys(fields, float32))
        user_data = [dds.policy.Userdata(f"typehash={hash_of(fields)};".encode())] * has_hash
        writer = matched(dds.writer("rt/motor", *user_data, data_type=kind))
        return lambda: writer.write(kind(**VALUES))

    return start


@pytest.fixture
def recording(stack, tmp_path, host):
    """The options of a persistent bridge. The last is the log's address."""
    broker = stack.enter_context(BrokerProcess.start(tmp_path / "log", tied=True))
    return "ros2", "--durability=persistent", "--brokers", broker.address


def decoded(reader):
    sample = reader.take(DEADLINE_S)
    return sample.schema.decode(sample.data)


@pytest.mark.parametrize("has_hash", [True, False], ids=["jazzy", "humble"])
def test_an_update_swaps_two_fields_while_the_bridge_runs(bridge, ana, motor, tmp_path, has_hash):
    install(tmp_path / "install", OLD)
    reader = ana.reader("motor", order=Fifo())
    running = bridge("ros2", "--in=/motor", "--types", tmp_path / "install")
    old = motor(OLD, has_hash)
    old()
    assert decoded(reader) == VALUES
    install(tmp_path / "install", NEW)
    for publish in motor(NEW, has_hash), old:
        publish()
        assert decoded(reader) == VALUES
    assert running.stop() == 0


def test_an_unknown_version_stays_bytes_until_its_file_is_installed(bridge, ana, motor, tmp_path):
    install(tmp_path / "install/1", OLD)
    reader = ana.reader("motor", order=Fifo())
    running = bridge("ros2", "--in=/motor", "--types", tmp_path / "install")
    first = motor(NEW)
    first()
    sample = reader.take(DEADLINE_S)
    assert sample.schema == Schema(MOTOR, "cdr")
    assert sample.data[4:] == struct.pack("<ff", 60, 2)
    assert sample.headers["dds-type"].decode() == hash_of(NEW)
    running.wait_for(f"another definition of {MOTOR}")

    install(tmp_path / "install/0", NEW)
    for publish in motor(NEW), first:
        publish()
        assert decoded(reader) == VALUES
    assert running.stop() == 0


@pytest.mark.needs("ros2")
def test_real_nodes_describe_two_versions_once_they_spin(host, bridge, ana, recording):
    reader = ana.reader("motor", order=Fifo())
    running = bridge(*recording, "--in=/motor")
    for version in 1, 2:
        node = host.start(*jazzy.python(version), "-c", MOTOR_NODE)
        assert node.stdout.readline() == "published\n"
        print("spin", file=node.stdin, flush=True)
        for number in range(5):
            state = decoded(reader)
            assert (state["temperature"], state["current"]) == (60 + number, 2)
            assert ("faults" in state) == (version == 2)
        assert node.poll() is None
    assert running.stop() == 0
    assert "passes as bytes" not in running.log
    assert [dict(each.headers())["dds-type"] for each in consume(recording[-1], "motor")] == [
        b"="
    ] * 10


@pytest.mark.needs("ros2")
def test_a_stop_logs_the_samples_that_wait_for_a_node(host, bridge, recording):
    running = bridge(*recording, "--in=/motor")
    node = host.start(*jazzy.python(), "-c", MOTOR_NODE)
    assert node.stdout.readline() == "published\n"
    assert running.stop() == 0
    records = consume(recording[-1], "motor")
    assert [dict(each.headers())["dds-type"][:7] for each in records] == [b"RIHS01_"] * 5


@pytest.mark.needs("ros2")
def test_a_real_node_describes_every_kind_of_field(host, bridge, ana, recording):
    reader = ana.reader("types/*", order=Fifo())
    running = bridge(*recording, "--in=/types/*")
    node = host.start(*jazzy.python(), "-c", EVERY_TYPE_NODE)
    samples = [reader.take(DEADLINE_S) for _ in range(int(node.stdout.readline()))]
    values = {each.topic: each.schema.decode(each.data) for each in samples}
    assert len(values) == 15
    assert values["types/Empty"] == {}
    assert values["types/Defaults"]["int64_value"] == -40_000_000
    assert values["types/WStrings"]["wstring_value_default2"] == "Hellö wörld!"
    assert values["types/BoundedSequences"]["int8_values_default"] == [0, 127, -128]
    assert running.stop() == 0


def test_a_node_on_cyclone_dds_gets_its_request_header(dds, bridge, ana, motor, recording):
    """The peer stands in for rmw_cyclonedds, which puts two numbers before each message."""
    from cyclonedds.idl.types import int64, sequence, uint8, uint32, uint64

    service = "type_description_interfaces::srv::dds_::GetTypeDescription"
    header = {"client": uint64, "number": int64}
    request = idl_type(f"{service}_Request_", **header, name=str, hash=str, sources=bool)
    field = idl_type(
        "Field", name=str, id=uint8, size=uint64, string_size=uint64, nested=str, default=str
    )
    empty_lists = dict.fromkeys(["referenced", "sources", "extra"], uint32)
    body = {"successful": bool, "reason": str, "name": str, "fields": sequence[field]}
    response = idl_type(f"{service}_Response_", **header, **body, **empty_lists)
    requests = dds.reader("rq/motor/get_type_descriptionRequest", data_type=request)
    responses = dds.writer("rr/motor/get_type_descriptionReply", data_type=response)

    reader = ana.reader("motor", order=Fifo())
    running = bridge(*recording, "--in=/motor")
    publish = motor(NEW)
    publish()
    asked = take(requests, 1)[0]
    assert (asked.name, asked.hash) == (MOTOR, hash_of(NEW))
    for names in OLD, NEW:  # a response with another hash is not believed
        fields = [field(name, 10, 0, 0, "", "") for name in names]
        matched(responses).write(response(0, 0, True, "", MOTOR, fields, 0, 0, 0))
    assert decoded(reader) == VALUES
    until(lambda: not responses.get_publication_matched_status().current_count)
    assert running.stop() == 0
