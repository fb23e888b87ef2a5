"""A sample gets the definition that its writer has, from its node or from a file, or none."""

import struct
from dataclasses import dataclass

import pytest
from bridge_harness.dds import matched, take
from broker_harness.persistent_topics import consume
from loopback import free_members
from polling import DEADLINE_S
from robot_harness import jazzy
from rosbags.typesys import Stores, get_types_from_msg, get_typestore
from view_cluster import until

from orderwire import Fifo, Schema, TransientLocal
from orderwire.recorder.dds.definitions import learned
from orderwire.recorder.state_files import read_state
from orderwire.records.schema_topic import LogSchemas
from orderwire.server.broker import BrokerProcess
from orderwire.sync import Participant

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
ACTION_NODE = """
import sys, time, rclpy
from rclpy.action import ActionClient, ActionServer
from test_msgs.action import Fibonacci

async def execute(goal):
    await may_end
    goal.abort()
    return Fibonacci.Result()

rclpy.init()
node = rclpy.create_node("navigator")
server = ActionServer(node, Fibonacci, "go", execute, result_timeout=1)
client = ActionClient(node, Fibonacci, "go")
client.wait_for_server()
while not node.count_subscribers("/go/_action/status") > 1:
    time.sleep(0.01)
for _ in range(3):
    may_end = rclpy.task.Future()
    accepted = client.send_goal_async(Fibonacci.Goal())
    rclpy.spin_until_future_complete(node, accepted)
    while len(server._goal_handles) > 1:  # the goal before expires, and no status shows that
        rclpy.spin_once(node, timeout_sec=0.05)
    may_end.set_result(True)
    while accepted.result().status != 6:
        rclpy.spin_once(node, timeout_sec=0.05)
print("aborted", flush=True)
sys.stdin.readline()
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

    writers = []

    def start(fields, has_hash=True, *policies):
        kind = idl_type("acme_msgs::msg::dds_::Motor_", **dict.fromkeys(fields, float32))
        user_data = [dds.policy.Userdata(f"typehash={hash_of(fields)};".encode())] * has_hash
        writer = matched(dds.writer("rt/motor", *user_data, *policies, data_type=kind))
        writers.append(writer)
        return lambda: writer.write(kind(**VALUES))

    return start


@pytest.fixture
def recording(stack, tmp_path, host):
    """The options of a persistent bridge. The last is the log's address."""
    broker = stack.enter_context(BrokerProcess.start(tmp_path / "log", tied=True))
    return "ros2", "--durability=persistent", "--brokers", broker.address


def defined(reader):
    """Return the next sample that has a definition."""
    while not (sample := reader.take(DEADLINE_S)).schema.definition:
        assert sample.headers["dds-type"]
    return sample


def decoded(reader):
    sample = defined(reader)
    return sample.schema.decode(sample.data)


def logged(address, topic):
    """Return the log's messages, decoded with the definitions that it has."""
    schemas = LogSchemas({"bootstrap.servers": address})
    return [schemas.of(each.headers()).decode(each.value()) for each in consume(address, topic)]


def publish_until_defined(reader, publish):
    def is_defined():
        publish()
        return reader.take(DEADLINE_S).schema.definition

    until(is_defined)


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
        publish_until_defined(reader, publish)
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
        assert not any(reader.take(DEADLINE_S).schema.definition for _ in range(5))
        print("spin", file=node.stdin, flush=True)
        state = decoded(reader)
        assert (state["temperature"], state["current"]) == (64, 2)
        assert ("faults" in state) == (version == 2)
        assert node.poll() is None
    assert running.stop() == 0
    states = logged(recording[-1], "motor")
    assert [each["temperature"] for each in states] == [60, 61, 62, 63, 64] * 2
    assert ["faults" in each for each in states] == [False] * 5 + [True] * 5


@pytest.mark.needs("ros2")
def test_a_stop_logs_the_samples_of_a_node_that_never_spins(host, bridge, recording):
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
    samples = [defined(reader) for _ in range(int(node.stdout.readline()))]
    values = {each.topic: each.schema.decode(each.data) for each in samples}
    assert len(values) == 15
    assert values["types/Empty"] == {}
    assert values["types/Defaults"]["int64_value"] == -40_000_000
    assert values["types/WStrings"]["wstring_value_default2"] == "Hellö wörld!"
    assert values["types/BoundedSequences"]["int8_values_default"] == [0, 127, -128]
    assert running.stop() == 0


def test_a_node_on_cyclone_dds_gets_its_request_header(dds, bridge, motor, recording):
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

    running = bridge(*recording, "--in=/motor")
    publish = motor(NEW)
    publish()
    until(lambda: running.count("in") == 1)
    asked = take(requests, 1)[0]
    assert (asked.name, asked.hash) == (MOTOR, hash_of(NEW))
    for names in OLD, NEW:  # a response with another hash is not believed
        fields = [field(name, 10, 0, 0, "", "") for name in names]
        matched(responses).write(response(0, 0, True, "", MOTOR, fields, 0, 0, 0))
    until(lambda: not responses.get_publication_matched_status().current_count)
    assert running.stop() == 0
    assert logged(recording[-1], "motor") == [VALUES]


@pytest.mark.parametrize("has_hash", [True, False], ids=["jazzy", "humble"])
def test_a_single_sample_gets_its_definition_through_an_outage_and_a_restart(
    stack, bridge, motor, tmp_path, has_hash
):
    install(tmp_path / "install", OLD, "acme_msgs/msg/Other")
    address = free_members("log")["log"]
    options = "ros2", "--durability=persistent", f"--brokers={address}", "--in=/motor"
    options += (f"--spool={tmp_path}/spool",)
    running = bridge(*options, "--types", tmp_path / "install")
    publish = motor(NEW, has_hash)
    publish()
    until(lambda: running.count("in") == 1)
    install(tmp_path / "install/new", NEW)
    motor(NEW, has_hash)  # a new writer starts a search
    until((tmp_path / "spool" / learned.FILE).exists)
    assert running.stop() == 0

    stack.enter_context(BrokerProcess.start(tmp_path / "log", listen=address, tied=True))
    running = bridge(*options)
    until(lambda: read_state(tmp_path / "spool" / learned.FILE, learned.SavedTypes).unlogged == [])
    assert running.stop() == 0
    assert logged(address, "motor") == [VALUES]
    with Participant("late", brokers=address) as late:
        sample = late.reader("motor", order=Fifo(), start="earliest").take(DEADLINE_S)
    assert sample.schema.decode(sample.data) == VALUES


@pytest.mark.parametrize("durability", ["source", "persistent", "shared"])
def test_a_late_reader_gets_a_latched_value_with_its_late_definition(
    dds, bridge, ana, motor, recording, tmp_path, durability
):
    install(tmp_path / "install", OLD)
    options = {
        "source": ["ros2"],
        "persistent": recording,
        "shared": [*recording, "--kafka-topic=fleet", f"--spool={tmp_path}/spool"],
    }[durability]
    early = ana.reader("motor", order=Fifo())
    running = bridge(*options, "--in=/motor", "--types", tmp_path / "install")
    publish = motor(NEW, True, dds.policy.Durability.TransientLocal)
    publish()
    assert not early.take(DEADLINE_S).schema.definition
    install(tmp_path / "install/new", NEW)
    motor(NEW)
    assert decoded(early) == VALUES
    with Participant("late") as late:
        sample = late.reader("motor", order=Fifo(), durability=TransientLocal()).take(DEADLINE_S)
    assert sample.schema.decode(sample.data) == VALUES
    assert running.stop() == 0
    if durability != "source":
        assert logged(recording[-1], "fleet" if durability == "shared" else "motor") == [VALUES]


@pytest.mark.needs("ros2")
def test_a_condition_waits_for_a_real_node_and_its_kept_samples_do_not(
    host, bridge, recording, tmp_path
):
    kept = "--keep=/motor", "--keep-mib=8", f"--spool={tmp_path}/spool", "--after=0"
    running = bridge(*recording, *kept, "--before=600", "--upload-on=/motor.temperature >= 63")
    node = host.start(*jazzy.python(), "-c", MOTOR_NODE)
    until(lambda: running.count("in", "kept") == 5)
    assert not running.count("in", "trigger")
    print("spin", file=node.stdin, flush=True)
    until(lambda: running.count("in", "trigger") == 2)
    until(lambda: len(consume(recording[-1], "motor")) == 5)
    assert running.stop() == 0
    assert [each["temperature"] for each in logged(recording[-1], "motor")] == [60, 61, 62, 63, 64]


@pytest.mark.needs("ros2")
def test_each_retried_goal_of_a_real_action_fires(host, bridge, recording, tmp_path):
    kept = "--keep=/camera", "--keep-mib=8", f"--spool={tmp_path}/spool"
    running = bridge(
        *recording, *kept, "--upload-when=/go/_action/status.status_list[:].status == 6"
    )
    node = host.start(*jazzy.python(), "-c", ACTION_NODE)
    assert node.stdout.readline() == "aborted\n"
    assert running.stop() == 0
    assert "3 trigger in" in running.log
