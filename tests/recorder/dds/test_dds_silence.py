"""A bridge does not take silence for completeness."""

import itertools
import json
import os
import subprocess
import sys
import time

import pytest
from bridge_harness.dds import STRING, cdr, matched
from bridge_harness.rtps import RtpsWriter
from broker_harness.status import drops, source_when
from robot_harness import jazzy
from snippets import ROOT
from view_cluster import until

from orderwire.recorder.dds import receive_buffer
from orderwire.recorder.dds.silence import RETURN_S
from orderwire.server.broker import BrokerProcess
from orderwire_lab.chaos.processes import suspended

DEFAULT_BUFFER = '<Internal><SocketReceiveBufferSize max="208KiB"/></Internal>'
SHORT_LEASE = "<Discovery><LeaseDuration>4s</LeaseDuration></Discovery>"
FRAMES = 12
CAMERA = f"""
import array, sys, time, rclpy
from rclpy.qos import qos_profile_sensor_data
from sensor_msgs.msg import Image

rclpy.init()
camera = rclpy.create_node("camera").create_publisher(Image, "/camera", qos_profile_sensor_data)
frame = Image(data=array.array("B", bytes(1920 * 1080 * 3)))
while not camera.get_subscription_count():
    time.sleep(0.01)
for _ in range({FRAMES}):
    time.sleep(0.1)
    camera.publish(frame)
sys.stdin.read()
"""


@pytest.fixture
def log(stack, tmp_path, host):
    return stack.enter_context(BrokerProcess.start(tmp_path / "log", tied=True)).address


@pytest.fixture
def record(bridge, log):
    options = "--in=/camera", "--durability=persistent", "--prefix=r1", f"--brokers={log}"
    return lambda **env: bridge("ros2", *options, env=env)


def missing(source):
    return sum(each.count or 0 for each in drops(source))


@pytest.mark.needs("root", "ros2")
def test_every_frame_of_a_real_camera_is_recorded_or_counted(host, dds, record, log):
    running = record(CYCLONEDDS_URI=DEFAULT_BUFFER.replace("208", "64"))
    until(lambda: running.metric("receiving"))
    host.start(*jazzy.python(), "-c", CAMERA)
    source = source_when(log, "r1", lambda it: missing(it) + running.count("in") >= FRAMES)
    assert 0 < missing(source) == FRAMES - running.count("in")
    assert "receive buffer" in running.log
    assert running.stop() == 1


@pytest.mark.needs("root")
@pytest.mark.parametrize("interpreted", ["", "1"])
def test_fragments_count_once_whether_or_not_a_sample_follows(
    stack, host, record, log, interpreted
):
    running = record(ORDERWIRE_INTERPRETED=interpreted)
    writer = RtpsWriter(stack, host.address, "rt/camera", STRING, exclusive=False)
    numbers = itertools.count(1)
    until(lambda: writer.announce() or writer.write(next(numbers), cdr("a")) or running.count("in"))
    for _ in range(3):
        writer.write_fragment(next(numbers))
    until(lambda: running.count("in", "lost") == 3)
    forwarded = running.count("in")
    writer.write(next(numbers) + 2, cdr("after two more"))
    until(lambda: running.count("in") > forwarded)
    assert running.stop() == 1
    assert sum(each.count for each in drops(source_when(log, "r1")) if each.reason == "lost") == 5


@pytest.mark.needs("root")
def test_fragments_before_the_first_whole_sample_are_lost(stack, host, dds, record, log):
    running = record()
    until(lambda: running.metric("receiving"))
    writer = RtpsWriter(stack, host.address, "rt/camera", STRING, exclusive=False)
    until(lambda: writer.announce() or writer.write_fragment(3) or running.count("in", "earlier"))
    writer.write(5, cdr("whole"))
    until(lambda: running.count("in"))
    running.stop()
    assert sum(each.count for each in drops(source_when(log, "r1")) if each.reason == "lost") == 2


@pytest.mark.needs("root")
def test_a_heartbeat_reveals_a_writers_only_sample(dds, record, log):
    running = record()
    until(lambda: running.metric("receiving"))
    with suspended(running.process.pid):
        writer = dds.writer("rt/camera")
        writer.write(dds.types.String("before the match"))
    (drop,) = drops(source_when(log, "r1", missing))
    assert (drop.topic, drop.reason, drop.count) == ("r1/camera", "earlier", 1)
    matched(writer).write(dds.types.String("after it"))
    until(lambda: running.count("in"))
    running.stop()
    assert missing(source_when(log, "r1")) == 1


@pytest.mark.needs("root")
@pytest.mark.parametrize("says_goodbye", [False, True])
def test_only_a_goodbye_excuses_an_empty_domain(host, record, log, says_goodbye):
    running = record()
    env = os.environ | {"PYTHONPATH": str(ROOT / "tests/support")}
    node = host.python("-m", "bridge_harness.counting_node", SHORT_LEASE, env=env)
    print("camera", file=node.stdin, flush=True)
    until(lambda: running.count("in") and running.metric("receiving"))
    if says_goodbye:
        node.communicate("\n")
    else:
        node.kill()
    ended_ns = time.time_ns()
    running.wait_for("no DDS participant found")
    running.stop()
    listed = {each.reason: each for each in drops(source_when(log, "r1")) if not each.count}
    assert listed.keys() == (set() if says_goodbye else {"vanished", "no_participants"})
    assert all(each.start_ns < ended_ns for each in listed.values())


@pytest.mark.needs("root")
def test_a_node_that_returns_without_its_endpoints_gets_a_new_participant(stack, host, record, log):
    """After a pause beyond its lease, Fast DDS announces them only to a participant that is new."""
    running = record()
    writer = RtpsWriter(stack, host.address, "rt/camera", STRING, exclusive=False, lease_s=4)
    numbers = itertools.count(1)

    def publish():
        writer.announce()
        writer.write(next(numbers), cdr("frame"))
        return running.count("in")

    until(publish)
    running.wait_for("vanished without a goodbye")
    returned_ns = time.time_ns()
    until(lambda: writer.announce_participant() or "joined DDS again" in running.log)
    forwarded = running.count("in")
    until(lambda: publish() > forwarded)
    running.stop()
    (*_, last) = (each for each in drops(source_when(log, "r1")) if each.reason == "vanished")
    assert last.end_ns > returned_ns + RETURN_S * 10**9


@pytest.mark.parametrize(
    ("uri", "limit", "remedy"),
    [
        ("", 4 << 20, None),
        ("", 212_992, "net.core.rmem_max=16777216"),
        (DEFAULT_BUFFER, 16 << 20, "SocketReceiveBufferSize"),
        (f"<!-- {DEFAULT_BUFFER} -->", 16 << 20, None),
        (f'<Domain id="3">{DEFAULT_BUFFER}</Domain>', 16 << 20, None),
        (DEFAULT_BUFFER.replace("max", "min"), 16 << 20, None),
    ],
)
def test_a_small_receive_buffer_has_a_remedy(monkeypatch, uri, limit, remedy):
    monkeypatch.setenv("CYCLONEDDS_URI", uri)
    monkeypatch.setattr(receive_buffer, "_granted_bytes", lambda requested: min(requested, limit))
    small = receive_buffer.small_buffer()
    assert (small is None) if remedy is None else (remedy in small.remedy)


def test_doctor_warns_of_a_small_receive_buffer():
    command = sys.executable, "-m", "orderwire", "doctor", "--json"
    env = os.environ | {"CYCLONEDDS_URI": DEFAULT_BUFFER}
    findings = json.loads(subprocess.run(command, env=env, capture_output=True).stdout)["findings"]
    (finding,) = (each for each in findings if each["check"] == "dds")
    assert finding["status"] == "warning"
    assert "208 KiB" in finding["message"]
    assert "SocketReceiveBufferSize" in finding["remedy"]
