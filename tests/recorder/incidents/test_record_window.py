"""`orderwire record --start --end` saves a window of the log, and reports what it lacks."""

import json
import random
import time
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
from broker_harness.dated_log import DatedRun, iso, ns, window
from broker_harness.persistent_topics import administer, consume, produce
from click.testing import CliRunner
from confluent_kafka import TopicPartition
from confluent_kafka.admin import NewTopic
from loopback import free_members
from mcap.reader import make_reader
from polling import DEADLINE_S, Poller
from rosbags.highlevel import AnyReader

from orderwire import Fifo, Persistent, Schema, Topic
from orderwire.cli.main import main
from orderwire.cli.options.times import time_ns, time_text
from orderwire.recorder.incidents import scan, stage
from orderwire.records.bags.recorder import McapWriter
from orderwire.records.records import SCHEMA_HEADER, Cause
from orderwire.records.schema_topic import reference
from orderwire.records.status.records import Drop
from orderwire.server.broker import BrokerProcess
from orderwire.sync import Participant

INT = Schema("std_msgs/msg/Int32", "cdr", "ros2msg", b"int32 data")


@pytest.fixture(
    params=["orderwire_broker", pytest.param("apache_kafka", marks=pytest.mark.needs("maven"))]
)
def brokers(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
def file(tmp_path):
    return tmp_path / "window.mcap"


@pytest.fixture
def record(brokers, name, file):
    def run(*options, read=f"{name}/**"):
        result = invoke(file, "--brokers", brokers, "--read", read, "--json", *options)
        assert result.stdout, result.output
        summary = json.loads(result.stdout)
        assert result.exit_code == (1 if summary["gaps"] else 0)
        assert summary["samples"] == len(messages(file))
        return summary

    return run


def invoke(file, *options):
    arguments = ["record", str(file), "--overwrite", *options]
    return CliRunner().invoke(main, arguments, catch_exceptions=False)


def messages(file):
    with file.open("rb") as stream:
        return [message for _, _, message in make_reader(stream).iter_messages()]


def seconds(file):
    return [(each.publish_time - ns(0)) / 1e9 for each in messages(file)]


def gaps(summary):
    return [(gap["state"], gap["count"], gap["reason"]) for gap in summary["gaps"]]


def plain(*times, **fields):
    return [{"value": b"x", "timestamp": ns(each) // 10**6, **fields} for each in times]


def now(ahead_s=0):
    return str(datetime.now(UTC) + timedelta(seconds=ahead_s))


def test_a_partitioned_shared_topic_becomes_a_ros_bag(brokers, name, record, file):
    durability = Persistent(kafka_topic=f"all-{name}", partitions=3)
    with Participant(name, brokers=brokers, members=free_members(name)) as robot:
        writer = robot.writer(Topic(f"{name}/**", Fifo(), durability=durability, schema=INT))
        for value in range(300):
            key = f"{name}/r{value % 2}/t{value % 7}"
            writer.write(b"\0\1\0\0" + value.to_bytes(4, "little"), key=key)
            if value % 100 == 99:
                writer.flush(DEADLINE_S)
    assert record("--end", now(), read=f"all-{name}")["samples"] == 300
    start, end = (time_text(messages(file)[at].publish_time) for at in (100, 200))
    assert gaps(record("--start", start, "--end", end, read=f"{name}/r1/#")) == []
    with AnyReader([file]) as bag:
        saved = [(c.topic, bag.deserialize(raw, c.msgtype).data) for c, _, raw in bag.messages()]
    assert saved == [(f"/{name}/r1/t{value % 7}", value) for value in range(101, 200, 2)]
    summary = record("--start", start, "--end", end, f"--exclude={name}/r0/#")
    assert (summary["samples"], gaps(summary)) == (50, [])


def test_the_order_is_that_of_a_replay_despite_clocks_and_late_uploads(brokers, name, record, file):
    sensor = DatedRun(brokers, "sensor", f"{name}/a", range(30)).upload()
    cause = Cause(sensor.id, 13, sensor.topic, ns(12))
    DatedRun(brokers, "slow-clock", f"{name}/b", [10.5]).upload(causes=(cause,))
    DatedRun(brokers, "prompt", f"{name}/c", [25]).upload()
    DatedRun(brokers, "late", f"{name}/c", [11.5]).upload().upload()
    summary = record(*window(10, 15))
    assert seconds(file) == [10, 11, 12, 13, 14, 10.5, 11.5]
    assert "2 samples follow later ones" in summary["warnings"][-1]
    with Participant(name, brokers=brokers, members=free_members(name)) as member:
        reader = member.reader(f"{name}/**", order=Fifo(), start="earliest")
        replayed = [(reader.read(DEADLINE_S).stamp - ns(0)) / 1e9 for _ in range(33)]
    assert seconds(file) == [each for each in replayed if 10 <= each < 15]


def test_plain_records_are_found_in_any_partition_and_order(brokers, name, record, file):
    administer(brokers, "create_topics", NewTopic(f"a_{name}", 2))
    produce(brokers, f"a_{name}", plain(1, 10, 20, 90, 12, partition=0) + plain(11, partition=1))
    assert gaps(record(*window(10, 20), read=f"a_{name}")) == []
    assert seconds(file) == [10, 11, 12]


def test_the_scan_ends_once_all_announced_samples_are_found(
    brokers, name, record, file, monkeypatch
):
    monkeypatch.setattr(scan, "SHORT_RECORDS", 0)
    DatedRun(brokers, f"{name}-a", name, range(200)).upload().report(0, 6_000)
    DatedRun(brokers, f"{name}-late", name, [10.5]).upload().report(0, 6_000)
    DatedRun(brokers, f"{name}-b", name, range(200, 2_200)).upload().report(0, 6_000)
    produce(brokers, name, plain(11.5))
    summary = record(*window(10, 12))
    assert (seconds(file), gaps(summary)) == ([10, 11, 10.5], [])
    assert summary["unread"] > 1_500
    assert "--scan-all" in summary["warnings"][-1]
    assert record(*window(10, 12), "--scan-all")["unread"] == 0
    assert seconds(file) == [10, 11, 10.5, 11.5]


@pytest.mark.parametrize(
    ("missing", "lost"),
    [([14, 15], 2), (range(5, 12), 7), (range(18, 30), 12), (range(30), 30), ([3, 25], 0)],
    ids=["inside", "at the start", "until the stream ends", "all", "outside"],
)
def test_holes_are_reported(brokers, name, record, file, missing, lost):
    DatedRun(brokers, name, name, range(30)).upload(without=missing).report(0, 30)
    assert gaps(record(*window(10, 20))) == ([("lost", lost, None)] if lost else [])
    assert seconds(file) == [each for each in range(10, 20) if each not in missing]


def test_a_silent_sensor_is_no_gap(brokers, name, record):
    DatedRun(brokers, name, name, [0, 1, 500]).upload().report(0, 600)
    DatedRun(brokers, f"{name}-b", name, [*range(2, 100), 300]).upload().report(0, 600)
    summary = record(*window(200, 210))
    assert (summary["samples"], gaps(summary)) == (0, [])


def test_drops_a_spool_and_a_stopped_bridge_are_reported(brokers, name, record):
    drops = [Drop(name, "overflow", ns(at), ns(at), 7, before) for at, before in [(2, 0), (12, 7)]]
    run = DatedRun(brokers, name, name, range(18)).upload(without=[15, 16, 17])
    run.report(0, 18, spooled=3, drops=drops)
    assert gaps(record(*window(10, 20))) == [
        ("lost", 7, "overflow"),
        ("pending", 3, "at_source"),
        ("unknown", None, "after_account"),
    ]


def test_a_killed_bridge_is_reported(brokers, name, record):
    DatedRun(brokers, name, name, range(12)).upload().report(0, 12, "running")
    DatedRun(brokers, name, name, range(16, 30)).upload().report(16, 30)
    [gap] = record(*window(10, 20))["gaps"]
    assert (gap["reason"], gap["start"], gap["end"]) == ("killed", iso(12), iso(16))


@pytest.mark.parametrize("is_plain", [True, False])
def test_expired_records_are_reported(brokers, name, record, file, is_plain):
    if is_plain:
        produce(brokers, name, plain(*range(30)))
    else:
        DatedRun(brokers, name, name, range(30)).upload().report(0, 30)
    administer(brokers, "delete_records", TopicPartition(name, 0, 14))
    gap = record(*window(10, 20))["gaps"][-1]
    assert (gap["reason"], gap["start"], gap["end"]) == ("expired", iso(10), iso(14))
    assert seconds(file) == list(range(14, 20))
    assert gaps(record(*window(15, 20))) == []
    administer(brokers, "delete_records", TopicPartition(name, 0, 30))
    assert gaps(record(*window(15, 20)))[-1] == ("unknown", None, "expired")


def test_an_open_or_future_end(brokers, name, record, file):
    DatedRun(brokers, name, name, range(3), kind="").upload().report(0, 3)
    assert (gaps(record("--start", iso(1))), seconds(file)) == ([], [1, 2])
    assert gaps(record("--end", "9999-01-01")) == [("unknown", None, "future")]
    assert gaps(record(*window(-20, -10))) == [("unknown", None, "before_account")]
    assert gaps(record("--end", end := now(0.3))) == []
    assert time.time_ns() >= time_ns(None, None, end)


def test_the_status_of_a_running_writer_is_awaited(brokers, name, record):
    with Participant(name, brokers=brokers, members=free_members(name)) as robot:
        writer = robot.writer(Topic(name, Fifo(), durability=Persistent()))
        writer.write(b"x")
        writer.flush(DEADLINE_S)
        summary = record("--end", now(4))
    assert (summary["samples"], summary["gaps"], summary["warnings"]) == (1, [], [])


def test_a_missing_schema_is_reported(brokers, name, record):
    produce(brokers, name, plain(1, headers={SCHEMA_HEADER: reference(Schema(name, "cdr"))}))
    assert gaps(record(*window(0, 2))) == [("unknown", None, "no_schema")]


def test_a_failure_keeps_the_earlier_file(brokers, name, file, monkeypatch):
    def fail(*_):
        raise OSError("No space left on device")

    produce(brokers, name, plain(1))
    file.write_bytes(b"earlier")
    monkeypatch.setattr(McapWriter, "add", fail)
    for read, message in [(name, "No space left"), ("typo/**", "matches 'typo/**'")]:
        result = invoke(file, "--brokers", brokers, "--read", read, *window(0, 2))
        assert result.exit_code == 1
        assert message in result.stderr
        assert [each.read_bytes() for each in file.parent.iterdir()] == [b"earlier"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (window(2, 1), "1 s before --start"),
        (window(1, 1), "must be after --start"),
        (["--start", "yesterday"], "neither a time"),
        (["--start", "2200-01-01"], "in the future"),
        (["--start", "0", "--count", "1"], "cannot be combined"),
        (["--start", "0"], "give --brokers"),
        (["--scan-all"], "needs --start"),
    ],
)
def test_wrong_options(file, options, message):
    result = invoke(file, *options)
    assert (result.exit_code, list(file.parent.iterdir())) == (2, [])
    assert message in result.stderr


@pytest.mark.parametrize(
    ("text", "fraction_ns"),
    [
        ("2024-03-09T10:00:00.123456Z", 123_456_000),
        ("2024-03-09 11:00:00.123456789+01:00", 123_456_789),
        ("2024-03-09 10:00", 0),
        ("1709978400123", 123_000_000),
    ],
)
def test_time_syntax(text, fraction_ns):
    assert time_ns(None, None, text) == 1_709_978_400 * 10**9 + fraction_ns


@pytest.mark.parametrize("seed", range(12))
def test_random_logs_with_holes_in_several_partitions(
    brokers, name, record, file, seed, monkeypatch
):
    monkeypatch.setattr(scan, "SHORT_RECORDS", 0)
    monkeypatch.setattr(stage, "QUEUED_ENTRIES", 1)
    monkeypatch.setattr(stage, "MergeLimits", partial(stage.MergeLimits, stream_bytes=2_000))
    administer(brokers, "create_topics", NewTopic(name, 3))
    rng, kept = random.Random(seed), {}
    start = rng.randrange(200)
    inside = range(start, start + 100)
    for robot in range(3):
        times = sorted(rng.sample(range(robot, 900, 3), 200))
        missing = rng.sample([each for each in times if each in inside], robot)
        run = DatedRun(brokers, f"{name}-{robot}", name, times)
        run.upload(without=missing, partitions=3).report(0, 900)
        kept[robot] = [each for each in times if each in inside and each not in missing]
    summary = record(*window(inside.start, inside.stop))
    assert {robot: [each for each in seconds(file) if each % 3 == robot] for robot in kept} == kept
    assert summary["dropped"] == 3


def test_compacted_records_are_reported(tmp_path, file):
    config = {"cleanup.policy": "compact", "segment.ms": "1", "min.cleanable.dirty.ratio": "0"}
    with BrokerProcess.start(tmp_path / "log", tied=True) as broker:
        administer(broker.address, "create_topics", NewTopic("state", 1, config=config))
        produce(broker.address, "state", plain(0, key="a") + plain(1, 2, key="b"))

        def is_compacted():
            produce(broker.address, "state", [{"key": "c", "value": "x"}])
            return consume(broker.address, "state")[1].offset() == 2

        Poller(interval_s=0.5).blocking(is_compacted)
        result = invoke(file, "--brokers", broker.address, *window(0, 3))
    assert (result.exit_code, seconds(file)) == (1, [0, 2])
    assert "compacted" in result.stderr
