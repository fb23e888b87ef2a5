"""Spools and shared Kafka topics of earlier releases continue. See `capture_recorder.py`."""

import contextlib
import json
import re

import pytest
import released
from bag_harness import text
from bridge_harness import released_robots as robots
from bridge_harness.released_robots import start_broker
from loopback import free_members
from namespaces import network
from polling import DEADLINE_S
from released import expected, releases_with, unpack

from orderwire import DeltaCausal, Fifo, Position, sync

WAL_RELEASE = "0.4.0"
"""Its spool is an SQLite database."""
each_spool = pytest.mark.parametrize("release", releases_with("spool"))


def take(reader, count):
    return [reader.take(DEADLINE_S) for _ in range(count)]


def with_schema_ids(content):
    """Leave out the JSON Schema that earlier releases repeated after its id in some records."""
    repeated = re.compile(r'("urn:orderwire:1:\w+"),"\$ref":[^\']*')
    return {topic: [repeated.sub(r"\1}", each) for each in content[topic]] for topic in content}


def assert_rounds_are_logged_once(brokers, count):
    """Check the samples of `write_rounds`, and their order across topics."""
    with sync.Participant("ana", brokers=brokers) as ana:
        reader = ana.reader("robot/**", order=DeltaCausal(lifetime_ms=60_000), start="earliest")
        for number in range(count):
            message, pose, joint = take(reader, 3)
            assert message.schema.decode(message.data) == {"data": str(number)}
            assert (message.source, message.headers) == ("robot", robots.HEADERS)
            assert (pose.key, pose.schema.decode(pose.data)) == (b"k%d" % number, {"x": number})
            assert (joint.topic, joint.data) == (f"robot/joints/{number % 2}", b"%d" % number)
            if number >= 10:
                assert reader.take(DEADLINE_S).data == robots.image(number)
        assert reader.counters.lost == 0
    sizes = {topic: len(records) for topic, records in released.log_content(brokers).items()}
    assert sizes.pop("robot.camera") == count - 10
    assert sizes == dict.fromkeys(("robot.text", "robot.pose", "joints"), count)


@each_spool
@pytest.mark.parametrize("ending", ["closed", "killed"])
def test_a_backlog_becomes_the_records_that_its_release_would_log(ending, release, tmp_path):
    folder = unpack("spool", tmp_path, release) / ending
    has_wal = (folder / "spool/spool.db-wal").exists()
    assert has_wal == ((release, ending) == (WAL_RELEASE, "killed"))
    with start_broker(folder / "broker") as broker:
        with sync.Participant("robot", brokers=broker.address, spool=folder / "spool") as robot:
            assert robot.flush(DEADLINE_S) == {}
            assert (robot.spool.samples, robot.spool.lost) == (0, 0)
        logged, wanted = released.log_content(broker.address), expected("spool", release)[ending]
        assert with_schema_ids(logged) == with_schema_ids(wanted)


@each_spool
def test_a_robot_is_upgraded_during_an_outage(release, tmp_path):
    folder = unpack("spool", tmp_path, release) / "killed"
    options = {"brokers": free_members("log")["log"], "spool": folder / "spool"}
    with sync.Participant("robot", **options) as robot:
        assert (robot.spool.samples, robot.spool.lost) == (55, 0)
        robots.write_rounds(robots.spool_writers(robot), range(20, 25))
    with start_broker(folder / "broker", listen=options["brokers"]) as broker:
        with sync.Participant("robot", **options) as robot:
            assert robot.flush(DEADLINE_S) == {}
        assert_rounds_are_logged_once(broker.address, 25)


@pytest.mark.needs("root")
def test_a_ros2_bridge_uploads_its_backlog_and_counts_what_it_missed(tmp_path):
    spool = unpack("dds_spool", tmp_path, "0.4.0")
    with network(1) as [host], host.entered(), contextlib.ExitStack() as stack:
        broker = stack.enter_context(start_broker(tmp_path / "broker"))
        bridge = robots.bridge_ros2(stack, host, spool, broker.address, [11, 12])
        assert bridge.metric("dropped_messages_total", reason="before_kill") == 2
        assert bridge.metric("dropped_messages_total", reason="restart") == 3
        with sync.Participant("ana", brokers=broker.address) as ana:
            samples = take(ana.reader("fleet/r1/text", start="earliest"), 7)
        numbers = [int(sample.schema.decode(sample.data)["data"]) for sample in samples]
        assert numbers == [1, 2, 3, 6, 7, 11, 12]
        assert bridge.stop() == 1
        assert len(released.log_content(broker.address)["fleet"]) == 7


def test_topics_in_a_shared_kafka_topic_keep_their_names_keys_and_positions(tmp_path):
    with (
        start_broker(unpack("shared", tmp_path, "0.4.0")) as broker,
        sync.Participant("ana", brokers=broker.address) as ana,
    ):
        resumed = ana.reader("fleet/r1/status", order=Fifo(), start=Position("status"))
        assert [json.loads(each.data)["number"] for each in take(resumed, 2)] == [4, 5]
        # This precedes any write, which would store the aliases and the schema again.
        replayed = ana.reader("fleet/*/text", order=Fifo(), start="earliest")
        samples = take(replayed, 14)
        assert {each.schema.name for each in samples} == {"std_msgs/msg/String"}
        written = [*((b"k%d" % n, text(n)) for n in range(6)), (None, b"undecodable")]
        for topic in ("fleet/r1/text", "fleet/r2/text"):
            assert [(each.key, each.data) for each in samples if each.topic == topic] == written

        robots.drive(broker.address, "r1", [6])
        assert json.loads(resumed.take(DEADLINE_S).data) == {"number": 6}
        assert replayed.take(DEADLINE_S).data == text(6)
