"""A saved window agrees with a ROS 2 subscriber that joins at its start, and rosbags reads it."""

import json
import os
import sys
import time
from functools import partial

import pytest
from bridge_harness.dds import matched
from broker_harness.persistent_topics import consume
from broker_harness.status import source_when
from click.testing import CliRunner
from mcap.reader import make_reader
from polling import DEADLINE_S
from robot_harness import jazzy
from rosbags.highlevel import AnyReader
from view_cluster import until

from orderwire.cli.main import main
from orderwire.records.schema_topic import SCHEMAS_TOPIC
from orderwire.server.broker import BrokerProcess
from orderwire_lab.chaos.processes import suspended

pytestmark = pytest.mark.needs("root")

NODE = """
import json, sys, threading, rclpy
from geometry_msgs.msg import TransformStamped
from rclpy.qos import DurabilityPolicy, QoSProfile
from std_msgs.msg import String
from test_msgs.action import Fibonacci
from test_msgs.msg import WStrings
from test_msgs.srv import Empty
from tf2_msgs.msg import TFMessage

def latched(depth):
    return QoSProfile(depth=depth, durability=DurabilityPolicy.TRANSIENT_LOCAL)

def latch(topic, depth, *messages):
    publisher = node.create_publisher(type(messages[0]), topic, latched(depth))
    while not publisher.get_subscription_count():
        threading.Event().wait(0.01)
    for message in messages:
        publisher.publish(message)

def acked():
    return all(each.wait_for_all_acked() for each in node.publishers)

def texts(name, depth, *texts):
    for folder in "kept", "sent":
        latch(f"/{folder}/{name}", depth, *(String(data=each) for each in texts))

def frames(*names):
    messages = [TFMessage(transforms=[TransformStamped(child_frame_id=it)]) for it in names]
    latch("/tf_static", 10, *messages)

def unusual():
    feedback = Fibonacci.Impl.FeedbackMessage(feedback=Fibonacci.Feedback(sequence=[1, 2]))
    latch("/feedback", 1, feedback)
    latch("/event", 1, Empty.Event(request=[Empty.Request()]))
    latch("/wide", 1, WStrings(wstring_value="é"))

def spin():
    threading.Thread(target=rclpy.spin, args=[node], daemon=True).start()

def subscribe(count):
    found = []
    for topic in "/kept/lens", "/sent/lens", "/kept/marks", "/sent/marks":
        keep = lambda it, topic=topic: found.append([topic, it.data])
        node.create_subscription(String, topic, keep, latched(100))
    keep = lambda it: found.append(["/tf_static", it.transforms[0].child_frame_id])
    node.create_subscription(TFMessage, "/tf_static", keep, latched(100))
    while len(found) < count:
        rclpy.spin_once(node)
    return found

rclpy.init()
node = rclpy.create_node("driver")
for line in sys.stdin:
    print(json.dumps(eval(line)), flush=True)
node.destroy_node()
rclpy.shutdown()
"""
CYCLONE_DRIVER = """
import sys
from bridge_harness.ros_types import String
from cyclonedds import domain, pub, qos, topic

participant, policy = domain.DomainParticipant(), qos.Policy
latched = qos.Qos(policy.Reliability.Reliable(10**9), policy.Durability.TransientLocal)
writer = pub.DataWriter(participant, topic.Topic(participant, "rt/lens", String), latched)
writer.write(String(sys.argv[1]))
sys.stdin.read()
"""


@pytest.fixture
def log(stack, tmp_path, host):
    return stack.enter_context(BrokerProcess.start(tmp_path / "log", tied=True)).address


@pytest.fixture
def recording(bridge, log, tmp_path):
    options = "--durability=persistent", f"--brokers={log}", f"--spool={tmp_path / 'spool'}"
    return lambda *more: bridge("ros2", "--in=/**", "--prefix=r1", *options, *more)


@pytest.fixture
def node(host):
    def start():
        process = host.start(*jazzy.python(), "-c", NODE)

        def run(expression):
            print(expression, file=process.stdin, flush=True)
            return json.loads(process.stdout.readline())

        run.process = process
        return run

    return start


def has_examined_all(source):
    writers = [each for run in source.runs for each in run.writers()]
    departed = sum(each.until_ns is not None for each in writers)
    return (departed, sum(each.depth == 3 for each in writers)) == (5, 2)


def await_upload(log, topic, count):
    def is_done(source):
        uploads = [each for each in source.streams().values() if each.is_window]
        uploaded = sum(each.acknowledged for each in uploads if each.topic == topic)
        return uploaded >= count and all(each.acknowledged == each.held for each in uploads)

    source_when(log, "r1", is_done)


def record(log, file, start_ms, *options):
    command = ["record", str(file), "--overwrite", "--json", f"--brokers={log}", "--robot=r1"]
    result = CliRunner().invoke(main, [*command, f"--start={start_ms}", *options])
    assert file.exists(), result.output
    with AnyReader([file]) as reader:
        return [(it.topic, reader.deserialize(raw, it.msgtype)) for it, _, raw in reader.messages()]


def now_ms():
    return time.time_ns() // 10**6


@pytest.mark.needs("ros2")
def test_a_window_has_the_latched_messages_of_a_late_subscriber(recording, node, log, tmp_path):
    running = recording("--keep=/kept/**", "--upload-on=/alarm", "--before=0", "--after=600")
    stopped, killed, other, successor, late = (node() for _ in range(5))
    stopped('texts("lens", 1, "stopped"), frames("obsolete")')
    killed('texts("lens", 1, "killed")')
    other('texts("lens", 1, "old", "other"), frames("a", "b", "c", "d")')
    other('texts("marks", 3, "1", "2", "3", "4", "5")')
    assert all(each("acked()") for each in (stopped, killed, other))
    stopped.process.stdin.close()
    stopped.process.wait(DEADLINE_S)
    killed.process.kill()
    successor('texts("lens", 1, "successor"), acked()')
    other('latch("/alarm", 1, String())')
    until(lambda: running.count("in", "trigger"))
    start_ms = now_ms()
    expected = late("subscribe(14)")
    source_when(log, "r1", has_examined_all)
    await_upload(log, "r1/kept/marks", 3)
    assert running.stop() == 0
    found = record(log, tmp_path / "w.mcap", start_ms, "--read=/tf_static", "--read=/*/*")
    saved = [
        [topic, it.transforms[0].child_frame_id if topic == "/tf_static" else it.data]
        for topic, it in found
    ]
    assert sorted(saved) == sorted(expected)


def test_a_crashing_driver_leaves_one_message_also_after_a_restart(host, recording, log, tmp_path):
    def start(text):
        count = running.count("in")
        path = f"PYTHONPATH={os.pathsep.join(sys.path)}"
        driver = host.start("env", path, sys.executable, "-c", CYCLONE_DRIVER, text)
        until(lambda: running.count("in") > count)
        return driver

    def has_two_writers(source):
        return sum(each.until_ns is None for each in source.runs[-1].writers()) == 2

    running = recording()
    start("other")
    for _ in range(3):
        start("crashed").kill()
    start("last")
    starts_ms = [now_ms() + 1]
    source_when(log, "r1", lambda it: len(it.runs[0].writers()) == 5 and has_two_writers(it))
    running.kill()
    running = recording()
    source_when(log, "r1", lambda it: len(it.runs) == 2 and has_two_writers(it))
    until(lambda: running.count("in") == 2)
    starts_ms.append(now_ms() + 1)
    for start_ms in starts_ms:
        found = record(log, tmp_path / "w.mcap", start_ms, f"--end={start_ms + 1}")
        assert sorted(message.data for _, message in found) == ["last", "other"]


@pytest.mark.needs("ros2")
def test_a_writer_that_answers_late_is_present_again(recording, node, log):
    running, first, second = recording("--keep=/lens"), node(), node()
    first('latch("/lens", 1, String())')
    until(lambda: running.count("in", "kept") == 1)

    def await_present(count):
        def has_count(source):
            periods = [each for run in source.runs for each in run.writers()]
            return len(periods) > 1 and sum(each.until_ns is None for each in periods) == count

        source_when(log, "r1", has_count)

    with suspended(first.process.pid):
        second('latch("/lens", 1, String())')
        await_present(1)
    await_present(2)


@pytest.mark.needs("ros2")
def test_messages_before_their_definition_are_saved_with_it(recording, node, log, tmp_path):
    recording()
    start_ms, driver = now_ms(), node()
    driver("unusual(), acked()")
    published_ns = time.time_ns()
    driver("spin(), unusual(), acked()")
    file, topics = tmp_path / "w.mcap", ("/feedback", "/event", "/wide")
    options = [f"--read={topic}" for topic in topics]

    def channels():
        with file.open("rb") as stream:
            return [each.topic for each in make_reader(stream).get_summary().channels.values()]

    schemas = partial(consume, log, SCHEMAS_TOPIC)
    until(lambda: sum(b"test_msgs" in each.value() for each in schemas()) >= 2 * len(topics))
    found = record(log, file, start_ms, *options)
    assert channels() == list(topics)
    assert len(found) == 6
    feedback, event, wide = (message for _, message in found[:3])
    assert list(feedback.feedback.sequence) == [1, 2]
    assert (len(event.request), list(wide.wstring_value.units)) == (1, [0xE9])
    with file.open("rb") as stream:
        _, _, first = next(make_reader(stream).iter_messages())
    assert start_ms * 10**6 < first.publish_time < min(first.log_time, published_ns)


def test_a_kept_topics_throttled_copy_is_always_uploaded(dds, recording, log, tmp_path):
    running = recording("--keep=/joint_states", "--upload-on=/alarm", "--before=0", "--after=60")
    topics = "joint_states", "joint_states_slow", "alarm"
    fast, slow, alarm = (matched(dds.writer(f"rt/{topic}")) for topic in topics)
    start_ms = now_ms()
    for count, text in enumerate(["calm", "incident"], 1):
        for writer in fast, slow:
            writer.write(dds.types.String(text))
        until(lambda count=count: running.count("in", "kept") == count)
        alarm.write(dds.types.String(text))
        until(lambda count=count: running.count("in") == 2 * count)
    await_upload(log, "r1/joint_states", 1)
    assert running.stop() == 0
    found = record(log, tmp_path / "w.mcap", start_ms, "--exclude=/alarm")
    assert sorted((topic, message.data) for topic, message in found) == [
        ("/joint_states", "incident"),
        ("/joint_states_slow", "calm"),
        ("/joint_states_slow", "incident"),
    ]
