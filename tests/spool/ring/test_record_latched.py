"""`record --start --end` adds earlier latched samples, and merges late windows by time."""

import json
import secrets
from itertools import chain

import pytest
from broker_harness.dated_log import ns, window
from broker_harness.persistent_topics import produce
from click.testing import CliRunner
from mcap.reader import make_reader
from msgspec.structs import replace

from orderwire.cli.main import main
from orderwire.recorder.incidents import latched, scan
from orderwire.recorder.mqtt.properties import RETAIN
from orderwire.records.bridged import DDS
from orderwire.records.names import ALIASES_TOPIC, kafka_name, shared_name
from orderwire.records.records import HEADER, RecordHeader, encode_header
from orderwire.records.status.records import (
    Continuity,
    KeptInterval,
    LatchedUpload,
    Page,
    RingStatus,
    RunHeartbeat,
    RunIdentity,
    StreamStatus,
    WriterPresence,
    encode_status,
    status_key,
)
from orderwire.records.status.topics import status_topic

DAY = 86_400
both_layouts = pytest.mark.parametrize("shared", [True, False], ids=["shared", "own"])


class Robot:
    """Logs as a bridge with a prefix does. A payload is its time in seconds, by default."""

    def __init__(self, brokers, name, file, shared):
        self.brokers, self.name, self.file, self.shared = brokers, name, file, shared
        self.kind, self.streams = "ros2", []

    def stream(self, topic, seconds, latched=(), *, is_window=False, cleared=()):
        """Return its records. `latched` maps seconds to DDS writers, or lists retained ones."""
        name = topic = f"{self.name}/{topic}"
        log, stream, records = kafka_name(topic), secrets.randbits(62), []
        if self.shared:
            log = f"all-{self.name}"
            name = shared_name(f"{topic}/**", log, None)
            produce(self.brokers, ALIASES_TOPIC, [{"key": name, "value": log}])
        for number, second in enumerate(seconds, 1):
            header = RecordHeader(1, stream, number, name, log, self.name, ns(second))
            headers, keys = {HEADER: encode_header(header)}, [topic] if self.shared else []
            if self.kind == "ros2":
                headers[DDS.number_header] = b"0:%d" % number
                keys += [latched[second]] if second in latched else []
            elif second in latched:
                headers[RETAIN] = b"1"
            record = {"key": " ".join(keys) or None, "headers": headers}
            record["value"] = b"" if second in cleared else b"%d" % second
            records.append((second, log, record | {"timestamp": ns(second) // 10**6}))
        counts, times = [len(records)] * 3, (ns(min(seconds)), ns(max(seconds)))
        self.streams.append(StreamStatus(stream, name, log, *counts, *times, is_window=is_window))
        return records

    def upload(self, *streams):
        records = sorted(chain(*streams), key=lambda each: each[0])
        for log in {log for _, log, _ in records}:
            produce(self.brokers, log, [record for _, its, record in records if its == log])

    def end_run(self, start, end, *, rejoined=False, **page):
        run, streams, self.streams = secrets.randbits(62), tuple(self.streams), []
        identity = RunIdentity(self.name, self.kind, (f"{self.name}/**",))
        status = (
            Page(run, 1, 0, streams, (), identity, **page),
            RunHeartbeat(
                run, 1, "stopped", ns(start), ns(end), 1, continuity=Continuity(rejoined=rejoined)
            ),
        )
        logged = {"timestamp": ns(end) // 10**6}
        records = [{"key": status_key(it), "value": encode_status(it), **logged} for it in status]
        produce(self.brokers, status_topic(self.name), records)

    def record(self, start, end, *options, status=0):
        """Return the file's payloads in the order of their log times."""
        command = ["record", str(self.file), "--overwrite", "--json", f"--brokers={self.brokers}"]
        command += [f"--read={self.name}/**", *window(start, end), *options]
        result = CliRunner().invoke(main, command, catch_exceptions=False)
        assert result.exit_code == status, result.output
        self.summary = json.loads(result.stdout)
        with self.file.open("rb") as stream:
            messages = [message for *_, message in make_reader(stream).iter_messages()]
        for each in messages:
            assert each.publish_time == ns(int(each.data))
            assert abs(each.log_time - max(each.publish_time, ns(start))) <= self.summary["latched"]
        return [int(each.data) for each in messages]

    def was_warned(self, text):
        return any(text in each for each in self.summary["warnings"])


@pytest.fixture
def shared():
    return True


@pytest.fixture
def robot(orderwire_broker, name, tmp_path, shared, monkeypatch):
    monkeypatch.setattr(scan, "SHORT_RECORDS", 0)
    monkeypatch.setattr(latched, "RECENT_RECORDS", 100)
    return Robot(orderwire_broker, name, tmp_path / "window.mcap", shared)


@pytest.fixture
def reads(monkeypatch):
    records, header_of = [], scan.header_of
    for module in scan, latched:
        monkeypatch.setattr(module, "header_of", lambda it: records.append(it) or header_of(it))
    return records


@both_layouts
def test_each_writers_last_sample_is_found_without_reading_the_days_between(robot, reads):
    start = -3 * DAY
    writers = {start: "a", start + 1: "b", start + 2: "c", -DAY: "b"}
    robot.upload(
        robot.stream("tf", range(start, 300, 100)),
        robot.stream("tf_static", writers, writers),
        robot.stream("rosout", [-5], {-5: "a"}),
    )
    robot.end_run(start, 300)
    assert robot.record(0, 150) == [start, start + 2, -DAY, 0, 100]
    assert (robot.summary["samples"], robot.summary["latched"]) == (5, 3)
    assert not robot.was_warned("latched")
    assert len(reads) < 100
    assert robot.record(0, 150, f"--exclude={robot.name}/tf_static") == [0, 100]


@both_layouts
def test_samples_in_the_middle_of_a_stream_count_and_those_of_an_earlier_run_do_not(robot):
    robot.upload(robot.stream("tf_static", [-3_000], {-3_000: "gone"}))
    robot.end_run(-3_000, -2_500)
    writers = {-2_000: "a", -1_000: "b", -1: "c", 1: "a", 50: "b"}
    robot.upload(
        robot.stream("tf", range(-2_000, 99, 2)), robot.stream("tf_static", writers, writers)
    )
    robot.end_run(-2_000, 99)
    assert robot.record(0, 3) == robot.record(0, 3, "--scan-all") == [-2_000, -1_000, -1, 0, 1, 2]


def test_a_bridge_that_joins_again_keeps_its_latched_samples(robot):
    robot.upload(robot.stream("map", [-90], {-90: "a"}))
    robot.end_run(-90, -50)
    robot.upload(robot.stream("tf", range(-49, 9)))
    robot.end_run(-49, 9, rejoined=True)
    assert robot.record(0, 1) == [-90, 0]


def test_a_stream_with_thousands_of_latched_writers_is_read_completely(robot):
    writers = {second: str(second) for second in range(-3_000, -1_000)}
    robot.upload(robot.stream("tf", range(-3_000, 9)), robot.stream("maps", writers, writers))
    robot.end_run(-3_000, 9)
    assert robot.record(0, 1) == [*writers, 0]
    assert not robot.was_warned("latched")


@pytest.mark.parametrize("is_pending", [False, True])
def test_a_rings_latched_sample_is_found_by_its_offset_or_is_pending(robot, reads, is_pending):
    robot.end_run(-5_000, -4_001)
    ticks = robot.stream("tf", range(-4_000, 9))
    robot.upload(ticks[:2_000])
    for offset, (second, writer) in enumerate([(-4_500, "gone"), (-3_999, "a")], 2_000):
        records = robot.stream("map", [second], {second: writer}, is_window=True)
        located = LatchedUpload(writer, ((0, offset),))
        status = replace(robot.streams.pop(), latched=located, acknowledged=int(not is_pending))
        robot.streams.append(status)
        robot.upload([] if is_pending else records)
    robot.upload(ticks[2_000:])
    robot.end_run(-4_000, 9)
    assert robot.record(0, 1, status=int(is_pending)) == ([0] if is_pending else [-3_999, 0])
    assert [gap["state"] for gap in robot.summary["gaps"]] == ["pending"] * is_pending
    assert len(reads) < 100


def test_a_rings_latched_sample_counts_although_its_run_has_postponed_its_start(robot):
    robot.end_run(-500, -101)
    robot.upload(robot.stream("map", [-99], {-99: "a"}, is_window=True))
    robot.streams.append(replace(robot.streams.pop(), latched=LatchedUpload("a", ((0, 0),))))
    robot.upload(robot.stream("tf", range(-90, 9)))
    robot.end_run(-95, 9, writers=(WriterPresence("a", 1, ns(-100)),))
    assert robot.record(0, 1) == [-99, 0]


def test_a_latched_sample_that_was_uploaded_late_is_found(robot):
    robot.upload(robot.stream("tf", range(-500, 500)))
    robot.upload(robot.stream("map", [-400], {-400: "a"}))
    robot.end_run(-500, 500)
    assert robot.record(0, 1) == [-400, 0]


@both_layouts
def test_retained_messages_outlast_a_run_until_they_are_cleared(robot):
    robot.kind = "mqtt"
    robot.upload(
        robot.stream("recipe", [-900, -800, -700], [-900, -800]),
        robot.stream("alarm", [-900, -600], [-900, -600], cleared=[-600]),
    )
    robot.end_run(-900, -500)
    robot.upload(robot.stream("speed", range(-400, 9)))
    robot.end_run(-400, 9)
    assert robot.record(0, 1) == [-800, 0]


def test_a_search_that_ends_early_is_reported(robot):
    robot.kind = "mqtt"
    robot.upload(robot.stream("mode", range(-2_000, 9), [-1_995, -900]))
    robot.end_run(-2_000, 9)
    assert robot.record(0, 1) == [-1_995, 0]
    assert robot.was_warned("latched")
    assert robot.record(0, 1, "--scan-all") == [-900, 0]
    assert not robot.was_warned("latched")


@both_layouts
def test_windows_that_arrive_late_and_in_any_order_keep_their_times(robot, reads):
    robot.upload(robot.stream("tf", range(-4_000, 600, 2)))
    for seconds in [501, 503], [5, 7, 9], [-3, -1, 1, 3]:
        frames = robot.stream("camera", seconds, is_window=True)
        robot.upload(frames)
    robot.upload(frames)
    robot.end_run(-4_000, 600)
    assert robot.record(0, 8) == list(range(8))
    assert robot.summary["complete"]
    assert len(reads) < 500


def test_kept_samples_fail_with_advice_and_overwritten_ones_are_only_listed(robot):
    camera = f"{robot.name}/camera"
    kept = KeptInterval(camera, ns(0), ns(10), True), KeptInterval(camera, ns(11), ns(20))
    robot.upload(robot.stream("tf", range(21)))
    robot.end_run(0, 20, kept=kept, ring=RingStatus((camera,), 1, 1))
    robot.record(2, 4)
    assert [gap["state"] for gap in robot.summary["gaps"]] == ["overwritten"]
    robot.record(12, 14, status=1)
    assert robot.was_warned(f"fleet fetch {robot.name} --start")
