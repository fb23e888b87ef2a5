"""A bridge keeps recording while its host loses its address, or gets another one."""

import json
import os
import sys
import time
from collections import defaultdict

import pytest
from bridge_harness import counting_node
from bridge_harness.dds import cdr, string_topic, take, texts
from broker_harness.persistent_topics import administer, consume
from broker_harness.status import drops, source_when
from confluent_kafka.admin import NewTopic
from namespaces import INTERFACE, network
from polling import DEADLINE_S
from robot_harness import jazzy
from snippets import ROOT
from view_cluster import until

from orderwire import Fifo, TransientLocal
from orderwire.base import NS_PER_S
from orderwire.recorder.dds import absences, progress
from orderwire.recorder.dds.incoming import FORGET_S
from orderwire.recorder.dds.unreceived import RETRANSMISSION_S
from orderwire.recorder.report import Report
from orderwire.server.broker import BrokerProcess

pytestmark = pytest.mark.needs("root")

WIFI = f'<NetworkInterface name="{INTERFACE}"/>'
LOOPBACK = '<NetworkInterface name="lo" multicast="true"/>'
ONLY_WIFI = f"<General><Interfaces>{WIFI}</Interfaces></General>"
BOTH = f"<General><Interfaces>{LOOPBACK}{WIFI}</Interfaces></General>"
FILE = f'<CycloneDDS><Domain id="0">{ONLY_WIFI}</Domain></CycloneDDS>'
BY_ADDRESS = '<General><Interfaces><NetworkInterface address="10.77.0.1"/></Interfaces></General>'
SHORT_LEASE = "<Discovery><LeaseDuration>3s</LeaseDuration></Discovery>"
FINDABLE = "<Discovery><ParticipantIndex>auto</ParticipantIndex></Discovery>"
PRUNE_DELAY_S = 30
OTHER_ADDRESS = "10.77.0.99"
REJOINED = "joined DDS again"
RARE_HEARTBEATS = """<profiles xmlns="http://www.eprosima.com">
  <data_writer profile_name="rare" is_default_profile="true">
    <times><heartbeatPeriod><sec>3600</sec></heartbeatPeriod></times>
  </data_writer>
</profiles>"""
ABSENT_VERSION_1 = (
    '{"version":1,"interfaces":["wlan0"],"participants":'
    '{"0110ab":[["r1/cmd_vel"],["an earlier boot",5,1700000000000000000]]}}'
)


@pytest.fixture
def hosts(stack):
    return stack.enter_context(network(2))


@pytest.fixture
def host(stack, hosts, monkeypatch):
    monkeypatch.delenv("CYCLONEDDS_URI", raising=False)
    return stack.enter_context(hosts[0].entered())


@pytest.fixture
def log(stack, tmp_path, hosts):
    """The server's broker, which the robot reaches only through its Wi-Fi."""
    server = hosts[1]
    address = f"{server.address}:9092"
    with server.entered():
        broker = BrokerProcess.start(tmp_path / "log", "--insecure", listen=address, tied=True)
        stack.enter_context(broker)
        administer(address, "create_topics", NewTopic("fleet", 1))
    return address


@pytest.fixture
def record(bridge, log):
    options = "--durability=persistent", f"--brokers={log}", "--kafka-topic=fleet", "--prefix=r1"
    options += "--in=/latched", "--in=/own/*", "--in=/remote/*"
    return lambda uri="", more=(): bridge("ros2", *options, *more, env={"CYCLONEDDS_URI": uri})


class CountingNode:
    def __init__(self, host, cyclone=None):
        if cyclone is None:
            self.process = host.start(*jazzy.python(), counting_node.__file__)
        else:
            env = os.environ | {"PYTHONPATH": str(ROOT / "tests/support")}
            arguments = sys.executable, "-m", counting_node.__name__, cyclone
            self.process = host.start(*arguments, env=env)

    def count(self, topic):
        print(topic, file=self.process.stdin, flush=True)
        assert self.process.stdout.readline() == f"{topic}\n"

    def finish(self):
        print(file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline())


def lose_address(host):
    host.run(f"ip address flush dev {INTERFACE}")


def get_address(host, address):
    host.run(f"ip address add {address}/24 dev {INTERFACE}")


def logged_numbers(log):
    numbers = defaultdict(list)
    for each in consume(log, "fleet"):
        topic = each.key().split()[0].decode().removeprefix("r1/")
        numbers[topic].append(int(each.value()[8:].partition(b"\0")[0]))
    return numbers


def uploaded(running, log, counts):
    """Stop the bridge once the log has each topic's last number, and return the log's numbers."""

    def is_complete():
        numbers = logged_numbers(log)
        return all(last in numbers[topic] for topic, last in counts.items())

    until(is_complete)
    running.stop()
    return logged_numbers(log)


def without_start(numbers):
    """A new writer's first samples may precede the bridge's own match, and are listed."""
    return list(range(numbers[0], numbers[-1] + 1))


@pytest.mark.parametrize(
    ("cyclone", "uri"),
    [
        pytest.param(None, "", marks=pytest.mark.needs("ros2"), id="fastdds"),
        pytest.param(BOTH, FILE, id="cyclone"),
        pytest.param(BOTH, BY_ADDRESS, id="address"),
    ],
)
def test_own_nodes_lose_nothing_and_other_hosts_are_found_again(hosts, record, log, cyclone, uri):
    robot, server = hosts
    running = record(uri)
    own = CountingNode(robot, cyclone)
    own.count("own/before")
    lose_address(robot)
    running.wait_for(REJOINED)
    own.count("own/offline")
    get_address(robot, OTHER_ADDRESS)
    running.wait_for(REJOINED, count=2)
    own.count("own/after")
    remote = CountingNode(server, "")
    remote.count("remote/after")
    until(lambda: logged_numbers(log)["remote/after"])
    counts = own.finish() | remote.finish()

    numbers = uploaded(running, log, counts)
    listed = drops(source_when(log, "r1"))
    assert {each.reason for each in listed} <= {"startup", "earlier"}
    for topic, last in counts.items():
        missed = sum(each.count or 0 for each in listed if each.topic == f"r1/{topic}")
        assert numbers[topic] == list(range(missed + 1, last + 1))
    assert numbers["latched"] == [1, 1]  # once of each node


@pytest.mark.needs("ros2")
def test_a_bridge_finds_nodes_that_announce_an_earlier_address(host, record, log):
    node = CountingNode(host)
    first = record()
    node.count("own/first")
    first.stop()
    lose_address(host)
    get_address(host, OTHER_ADDRESS)
    running = record()
    node.count("own/second")
    until(lambda: logged_numbers(log)["own/second"])
    counts = node.finish()
    assert uploaded(running, log, counts)["own/second"][-1] == counts["own/second"]


@pytest.mark.needs("ros2")
@pytest.mark.parametrize("event", ["rejoin", "restart"])
def test_a_rare_message_does_not_wait_for_a_heartbeat(
    host, record, log, tmp_path, monkeypatch, event
):
    """Fast DDS normally sends one after 3 s. These writers would take an hour."""
    profiles = tmp_path / "profiles.xml"
    profiles.write_text(RARE_HEARTBEATS)
    monkeypatch.setenv("FASTRTPS_DEFAULT_PROFILES_FILE", str(profiles))
    topics = [f"own/alarm{number}" for number in range(40)]
    running = record()
    node = CountingNode(host)

    def publish():
        for topic in topics:
            node.count(f"once {topic}")

    publish()
    until(lambda: logged_numbers(log).keys() >= set(topics))
    if event == "rejoin":
        lose_address(host)
        get_address(host, OTHER_ADDRESS)
        running.wait_for(f"({OTHER_ADDRESS})")
        expected = [1, 2]
    else:
        running.stop()
        publish()
        running = record()
        until(lambda: running.metric("dropped_messages_total", reason="restart") == len(topics))
        expected = [1, 3]
    publish()
    numbers = uploaded(running, log, dict.fromkeys(topics, expected[-1]))
    assert all(numbers[topic] == expected for topic in topics)
    listed = [each for each in drops(source_when(log, "r1")) if each.reason == "restart"]
    assert sum(each.count for each in listed) == (expected[-1] - len(expected)) * len(topics)


@pytest.mark.needs("ros2")
def test_the_wait_for_a_quiet_writers_samples_does_not_extend_a_kills_gap(
    host, record, log, tmp_path
):
    spool = [f"--spool={tmp_path / 'spool'}"]
    running = record(more=spool)
    node = CountingNode(host)
    node.count("once own/alarm")
    saved = tmp_path / "spool" / progress.FILE
    until(lambda: saved.exists() and '["rt/own/alarm",1]' in saved.read_text())
    running.kill()
    node.count("once own/alarm")
    running = record(more=spool)
    until(lambda: running.metric("dropped_messages_total", reason="restart"))
    counted_ns = time.time_ns()
    running.stop()
    downtime = source_when(log, "r1").uncovered()[0]
    assert downtime.end_ns < counted_ns - RETRANSMISSION_S / 2 * NS_PER_S


def test_a_node_behind_the_wifi_is_unknown_until_it_is_back(hosts, record, log):
    robot, server = hosts
    running = record()
    own, remote = CountingNode(robot, BOTH), CountingNode(server, SHORT_LEASE)
    own.count("own/a")
    remote.count("remote/a")
    until(lambda: logged_numbers(log)["remote/a"])
    healthy_ns = time.time_ns()
    until(lambda: len(logged_numbers(log)["remote/a"]) > 300)
    lose_address(robot)
    running.wait_for("DDS participants are out of reach")
    forwarded = running.count("in")  # the other node counts until the bridge forgets its writer
    until(lambda: running.count("in") > forwarded + FORGET_S / counting_node.PAUSE_S)
    get_address(robot, OTHER_ADDRESS)
    running.wait_for("did not reach the bridge")
    counts = own.finish() | remote.finish()

    numbers = uploaded(running, log, counts)
    listed = [each for each in drops(source_when(log, "r1")) if each.reason != "earlier"]
    assert {each.topic for each in listed} == {"r1/remote/a", "r1/latched"}
    lost, vanished = sorted(
        (each for each in listed if each.topic == "r1/remote/a"), key=lambda each: each.reason
    )
    assert (lost.reason, vanished.reason, vanished.ongoing) == ("lost", "vanished", False)
    assert len(numbers["remote/a"]) + lost.count == len(without_start(numbers["remote/a"]))
    assert vanished.end_ns - vanished.start_ns > lost.count * counting_node.PAUSE_S * 10**9
    assert min(lost.start_ns, vanished.start_ns) > healthy_ns
    assert numbers["own/a"] == without_start(numbers["own/a"])
    assert numbers["latched"] == [1, 1, 1]  # the returning node sends its own again


def test_a_run_within_an_outage_lists_the_nodes_that_are_out_of_reach(hosts, record, log):
    robot, server = hosts
    first = record()
    remote = CountingNode(server, SHORT_LEASE)
    remote.count("remote/a")
    until(lambda: logged_numbers(log)["remote/a"])
    lose_address(robot)
    first.wait_for(REJOINED).stop()
    second = record().wait_for("DDS participants are out of reach")
    within_ns = time.time_ns()
    second.stop()
    get_address(robot, robot.address)
    third = record()
    until(lambda: third.count("in"))
    third.stop()
    listed = [each for each in drops(source_when(log, "r1")) if each.reason == "vanished"]
    assert any(
        each.start_ns < within_ns < each.end_ns for each in listed if each.topic == "r1/remote/a"
    )


def test_version_1_of_the_absent_participants(tmp_path):
    (tmp_path / absences.FILE).write_text(ABSENT_VERSION_1)
    file = absences.AbsenceFile(tmp_path, Report())
    ((prefix, (topics, since_s)),) = file.absences.items()
    assert (file.interfaces, prefix, topics) == (["wlan0"], "0110ab", {"r1/cmd_vel"})
    assert time.monotonic() - since_s == pytest.approx(time.time() - 1.7e9, abs=DEADLINE_S)


def test_a_run_that_ends_before_the_lease_does_not_trust_the_silence(hosts, record, log):
    robot, server = hosts
    running = record()
    remote = CountingNode(server, "<Discovery><LeaseDuration>1hr</LeaseDuration></Discovery>")
    remote.count("remote/a")
    until(lambda: logged_numbers(log)["remote/a"])
    robot.drop("meta l4proto udp")
    get_address(robot, "10.77.1.1")
    robot.run(f"ip address del {robot.address}/24 dev {INTERFACE}")
    get_address(robot, OTHER_ADDRESS)
    running.wait_for(REJOINED)
    running.stop()
    listed = {(each.topic, each.reason) for each in drops(source_when(log, "r1"))}
    assert ("r1/remote/a", "vanished") in listed


@pytest.mark.parametrize(
    "uri",
    [
        f"<General><NetworkInterfaceAddress>{INTERFACE}</NetworkInterfaceAddress></General>",
        '<General><Interfaces><NetworkInterface address="10.77.0.0"/></Interfaces></General>',
        '<General><Interfaces><NetworkInterface autodetermine="true"/></Interfaces></General>',
        "<General><AllowMulticast>false</AllowMulticast></General><Discovery><ParticipantIndex>0"
        '</ParticipantIndex><Peers><Peer address="10.77.0.2"/></Peers></Discovery>',
    ],
    ids=["deprecated", "network", "automatic", "peers"],
)
def test_the_users_settings_work_without_a_network_at_boot(hosts, bridge, uri):
    robot, server = hosts
    lose_address(robot)
    running = bridge("ros2", "--in=/remote/*", env={"CYCLONEDDS_URI": uri})
    remote = CountingNode(server, FINDABLE)
    get_address(robot, robot.address)
    remote.count("remote/a")
    until(lambda: running.count("in"))
    assert "cannot" not in running.log


def test_a_static_peer_that_starts_late_is_found(hosts, bridge):
    """By default, Cyclone gives up on a peer that has not responded for 30 s."""
    _, server = hosts
    uri = (
        "<General><AllowMulticast>false</AllowMulticast></General><Discovery>"
        "<SPDPInterval>1s</SPDPInterval><ParticipantIndex>auto</ParticipantIndex>"
        f'<Peers><Peer address="{server.address}"/></Peers></Discovery>'
    )
    running = bridge("ros2", "--in=/remote/*", env={"CYCLONEDDS_URI": uri})
    running.wait_for("no DDS participant found")
    time.sleep(PRUNE_DELAY_S)  # Cyclone reports no event for it
    remote = CountingNode(server, FINDABLE)
    print("remote/a", file=remote.process.stdin, flush=True)
    until(lambda: running.count("in"))


def test_live_readers_and_commands_continue(host, bridge, ana, request):
    reader = ana.reader("own/a", order=Fifo())
    running = bridge("ros2", "--in=/own/*", "--out=/goal")
    node = CountingNode(host, BOTH)
    node.count("own/a")
    goals = ana.writer(string_topic("goal", durability=TransientLocal()))
    goals.write(cdr("dock"))
    until(lambda: running.count("out") or running.count("out", "unread"))
    lose_address(host)
    get_address(host, OTHER_ADDRESS)
    running.wait_for(REJOINED)
    dds = request.getfixturevalue("dds")
    late = dds.reader("rt/goal", dds.policy.Durability.TransientLocal)
    assert take(late, 1)[0].data == "dock"
    goals.write(cdr("leave"))
    assert take(late, 1)[0].data == "leave"
    last = node.finish()["own/a"]
    first = int(texts(reader, 1)[0])
    assert texts(reader, last - first) == [str(each) for each in range(first + 1, last + 1)]
    assert running.stop() == 0
