"""The bridge finds a robot's nodes and short-lived writers, or reports that it has not."""

import contextlib
import struct
import time
import urllib.error
import urllib.request

import pytest
from bridge_harness.dds import STRING, cdr, matched, texts, total
from polling import DEADLINE_S
from view_cluster import until

from orderwire import Fifo
from orderwire.server.broker import BrokerProcess

pytestmark = pytest.mark.needs("root")

LOOPBACK = '<Interfaces><NetworkInterface address="127.0.0.1"/></Interfaces>'
HUMBLE = f"<General>{LOOPBACK}</General>"
JAZZY = (
    "<General><AllowMulticast>false</AllowMulticast></General><Discovery><ParticipantIndex>auto"
    '</ParticipantIndex><Peers><Peer address="localhost"/></Peers></Discovery>'
)
"""Cyclone's settings for ROS_LOCALHOST_ONLY=1 in these releases."""
TALKER = """
import sys
from dataclasses import dataclass
from cyclonedds import domain, idl, pub, qos, topic

@dataclass
class String(idl.IdlStruct, typename="std_msgs::msg::dds_::String_"):
    data: str

settings = domain.Domain(0, sys.argv[1])
node = domain.DomainParticipant(0)
kept = qos.Qos(qos.Policy.Durability.TransientLocal)
writer = pub.DataWriter(node, topic.Topic(node, "rt/status", String), kept)
writer.write(String(sys.argv[2]))
sys.stdin.read()
"""
SHARED_MEMORY = """<?xml version="1.0" encoding="UTF-8" ?>
<!-- For the cameras, with iceoryx -->
<CycloneDDS xmlns="https://cdds.io/config"><Domain id="any">
  <General><Interfaces>
    <NetworkInterface name="lo" multicast="true"/>
    <PubSubMessageExchange name="iox" library="psmx_iox"/>
  </Interfaces></General>
  <Discovery><Tag>robot</Tag></Discovery>
  <SharedMemory><Enable>true</Enable><LogLevel>info</LogLevel></SharedMemory>
</Domain></CycloneDDS>
"""
BUSY = """
import pathlib, time
from orderwire.recorder.dds.incoming import Incoming

def release(*arguments, release=Incoming.release):
    while (busy := pathlib.Path(__file__).with_name("busy")).exists():
        busy.with_name("blocked").touch()
        time.sleep(0.01)
    release(*arguments)

Incoming.release = release
"""
"""A `sitecustomize` module: the event loop is blocked while the file `busy` exists beside it."""


@contextlib.contextmanager
def busy(folder):
    (folder / "blocked").unlink(missing_ok=True)
    (folder / "busy").touch()
    until((folder / "blocked").exists)
    yield
    (folder / "busy").unlink()


@pytest.fixture
def blockable(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(BUSY)
    return {"PYTHONPATH": str(tmp_path)}


def unready(running):
    try:
        with urllib.request.urlopen(f"http://{running.http}/readyz", timeout=DEADLINE_S):
            return ""
    except urllib.error.HTTPError as error:
        with error:
            return error.read().decode()


@pytest.mark.needs("fastdds")
@pytest.mark.parametrize("multicast", ["on", "off"])
def test_localhost_only_finds_humble_and_jazzy(host, bridge, ana, fast_dds, multicast):
    host.run(f"ip link set lo multicast {multicast}")
    reader = ana.reader("status", order=Fifo())
    running = bridge("ros2", "--in=/**", env={"ROS_LOCALHOST_ONLY": "1"})
    for name, settings in ("jazzy", JAZZY), ("humble", HUMBLE):
        host.python("-c", TALKER, settings, name)
        assert texts(reader, 1) == [name]
    talker = host.start(fast_dds, "pub", "rt/status", STRING, "reliable", "durable", "localhost")
    print(cdr("fast").hex(), file=talker.stdin, flush=True)
    assert texts(reader, 1) == ["fast"]
    assert running.stop() == 0


def test_shared_memory_is_ignored_and_the_other_settings_apply(host, bridge, ana, tmp_path):
    (tmp_path / "robot.xml").write_text(SHARED_MEMORY)
    reader = ana.reader("status", order=Fifo())
    variables = {"CYCLONEDDS_URI": f"file://{tmp_path}/robot.xml", "ROS_LOCALHOST_ONLY": "1"}
    bridge("ros2", "--in=/**", env=variables)
    host.python("-c", TALKER, f"{HUMBLE}<Discovery><Tag>robot</Tag></Discovery>", "tagged")
    assert texts(reader, 1) == ["tagged"]


def test_a_bridge_is_ready_only_while_it_has_a_peer(host, bridge):
    served = bridge("ros2", "--in=/odom", env={"ROS_DISCOVERY_SERVER": "127.0.0.1:11811"})
    plain = bridge("ros2", "--in=/**")
    assert unready(plain)
    plain.wait_for("no DDS participant found in domain 0")  # another bridge is no peer
    assert "no DDS participant found" in unready(plain)
    served.wait_for("ROS_DISCOVERY_SERVER is set")

    talker = host.python("-c", TALKER, "", "here")
    until(lambda: plain.count("in") == 1 and not unready(plain))
    until(lambda: "no selected topic found in DDS: ROS_DISCOVERY_SERVER" in unready(served))
    talker.stdin.close()
    until(lambda: "no DDS participant found" in unready(plain))


def test_writers_that_come_and_go_while_the_bridge_is_busy(
    stack, dds, bridge, ana, tmp_path, blockable
):
    def publish(name, *policies, readers=1):
        writer = matched(dds.writer(f"rt/{name}", *policies), readers)
        writer.write(dds.types.String(name))
        assert writer.wait_for_acks(DEADLINE_S * 10**9)
        writer.__del__()

    broker = stack.enter_context(BrokerProcess.start(tmp_path / "log", tied=True))
    options = "ros2", "--in=*", "--durability=persistent", "--brokers", broker.address
    first = bridge(*options)
    publish("before")
    assert first.stop() == 0

    reader = ana.reader("*", order=Fifo())
    _subscribers = dds.reader("rt/subscribed"), dds.reader("rt/latched")
    running = bridge(*options, env=blockable)
    until(lambda: not unready(running))
    publish("now")
    assert texts(reader, 1) == ["now"]
    with busy(tmp_path):
        publish("before")
        publish("subscribed", readers=2)
        publish("latched", dds.policy.Durability.TransientLocal, readers=2)
        unknown = dds.writer("rt/unknown")
        unknown.write(dds.types.String("missed"))
        publish("now")  # its discovery follows that of `unknown`
        unknown.__del__()
    assert sorted(texts(reader, 4)) == ["before", "latched", "now", "subscribed"]
    running.wait_for("a writer of 'rt/unknown' left after")
    assert running.stop() == 1
    assert total(running, "gaps") == 1


@pytest.mark.serial
@pytest.mark.parametrize("interpreted", ["", "1"])
def test_expired_samples_are_counted(dds, bridge, tmp_path, blockable, interpreted):
    running = bridge("ros2", "--in=*", env=blockable | {"ORDERWIRE_INTERPRETED": interpreted})
    lifespan = dds.policy.Lifespan(10**9)
    middle, end, whole = writers = [matched(dds.writer(f"rt/{name}", lifespan)) for name in "abc"]
    middle.write(dds.types.String("first"))
    # A type's first sample builds its decoder. On a busy host, a second one could expire meanwhile.
    until(lambda: running.count("in") == 1)
    end.write(dds.types.String("first"))
    until(lambda: running.count("in") == 2)
    with busy(tmp_path):
        for writer in writers * 5:
            writer.write(dds.types.String("expires"))
        assert all(each.wait_for_acks(DEADLINE_S * 10**9) for each in writers)
        time.sleep(1.3)
    whole.__del__()
    middle.write(dds.types.String("last"))
    until(lambda: running.count("in") == 3)
    assert running.stop() == 1
    assert total(running, r"dropped in \(expired\)") == 15
    assert running.log.count("dropped in") == 1


@pytest.mark.needs("fastdds")
def test_a_writer_without_a_type_hash_gets_the_definition_that_decodes(host, bridge, ana, fast_dds):
    reader = ana.reader("range", order=Fifo())
    bridge("ros2", "--in=*", env={"ROS_DISTRO": "jazzy"})
    range_type = "sensor_msgs::msg::dds_::Range_"
    talker = host.start(fast_dds, "pub", "rt/range", range_type, "reliable", "durable")
    without_variance = b"\0\1\0\0" + struct.pack("<iII3sB4f", 0, 0, 3, b"ab", 0, 1, 0, 4, 2.5)
    print(without_variance.hex(), file=talker.stdin, flush=True)
    sample = reader.take(DEADLINE_S)
    assert sample.schema.decode(sample.data)["range"] == 2.5
