"""The fleet guide's services record the reference robot's day, at full width and a low rate."""

import hashlib
from collections import Counter
from datetime import UTC, datetime

import pyarrow as pa
import pytest
from deltalake import write_deltalake
from mcap.reader import make_reader
from msgspec.structs import replace
from robot_harness import checker, health, layout, receipts, windows
from robot_harness.checker import journal_lines
from robot_harness.day import disruptions
from robot_harness.evidence import Probe
from robot_harness.verdict import RULES, Verdict
from rosbags.typesys import Stores, get_typestore

pytestmark = [pytest.mark.serial, pytest.mark.spark, pytest.mark.needs("root", "ros2")]

RATE = 0.05
DRIVE_S = 21
"""The first window then begins after the calibration."""
SECOND_NS = 10**9


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("robot")
    with disruptions(folder, RATE) as day:
        day.boot_without_network()
        day.boot()
        day.drive(DRIVE_S)
        day.finish()
    return folder


@pytest.fixture(scope="module")
def run(folder, spark):
    return Verdict(spark, folder)


def test_the_day_obeys_every_rule(run):
    broken = [f"{text}: {faults}" for rule, text in RULES.items() if (faults := rule(run))]
    assert not broken, "\n".join(broken)


def test_the_robot_has_its_full_width(run):
    visitors = {*layout.ACCESSORIES, "watchdog"}
    everyone = [each for each in checker.publishers(run.journal) if each["count"]]
    active = [each for each in everyone if each["node"] not in visitors]
    nodes = {each["node"] for each in active}
    assert len({name for name in nodes if name.startswith("_ros2cli")}) == 2
    assert len({name for name in nodes if not name.startswith("_")}) == 25
    assert len({each["topic"] for each in active}) == 200
    assert len({each["type"] for each in active}) == 30
    assert run.comparison.rows.keys() >= {each["topic"] for each in active}
    uploaded = [each for each in layout.OUTPUTS if not each.topic.startswith(checker.KEPT)]
    assert sum(each.hertz for each in uploaded) + layout.FEEDBACK_HERTZ == 2000
    motor = journal_lines(run.journal, "MotorState", "/arm/joint0/motor")
    assert {"faults" in line["message"] for line in motor} == {False, True}


def test_the_day_has_every_failure_and_the_subscriber_outlasts_them(run):
    failures = Counter(each["topic"] for each in checker.failures(run.journal))
    expected = {layout.ALARM: 1, layout.E_STOP: 1, layout.DIAGNOSTICS: 3}
    assert failures == expected | {layout.STATUS: layout.ABORTED_GOALS}
    assert run.comparison.published[layout.HD_FRAMES] == layout.HD_FRAME_COUNT
    assert run.comparison.published[layout.DEPTH_CALIBRATION] == 4
    assert run.comparison.undefined == {layout.ALARM: 1}
    got = [each.number for each in receipts.received(run.journal) if each.topic == "/odom"]
    assert got == list(range(got[0], run.comparison.published["/odom"] + 1))
    assert "authentication error" not in run.day.ingest_log


def test_recorded_publishers_lose_nothing_while_the_robot_is_discovered(run):
    events = journal_lines(run.journal, "ParameterEvent", checker.PARAMETER_EVENTS)
    rest = {f"/{name}" for name in layout.PROCESSES["sensors"] | layout.PROCESSES["navigation"]}
    rest_ns = min(line["time_ns"] for line in events if line["message"]["node"] in rest)
    for topic in layout.STEADY:
        assert min(checker.read_table(run.lake, topic)["_stamp_ns"].to_pylist()) < rest_ns
        assert run.comparison.rows[topic] == run.comparison.published[topic]


def test_the_tables_have_only_the_windows_of_the_camera(run):
    [calibration] = journal_lines(run.journal, "CameraInfo", layout.CALIBRATION)
    first_ns = min(each["time_ns"] for each in checker.failures(run.journal))
    assert calibration["time_ns"] < first_ns - checker.BEFORE_NS
    assert run.comparison.rows[layout.CALIBRATION] == 1
    assert 0 < run.comparison.rows[layout.FRAMES] < run.comparison.published[layout.FRAMES]


def test_record_saves_the_window_under_the_names_of_the_robot(run):
    types = get_typestore(Stores.ROS2_JAZZY)
    window = run.day.windows[-1]
    file = run.folder / f"{window.name}.mcap"

    def saved(topic):
        with file.open("rb") as stream:
            found = make_reader(stream).iter_messages([topic])
            return [types.deserialize_cdr(each.data, schema.name) for schema, _, each in found]

    rows = checker.read_table(run.lake, layout.FRAMES).to_pylist()
    end_ns = window.end_ns // 10**6 * 10**6
    frames = {r["_publisher_sequence"] for r in rows if window.start_ns <= r["_stamp_ns"] < end_ns}
    assert frames
    published = journal_lines(run.journal, "Image", layout.FRAMES)
    expected = [line["message"]["data"] for line in published if line["number"] in frames]
    assert [hashlib.sha1(each.data).hexdigest() for each in saved(layout.FRAMES)] == expected
    [calibration] = journal_lines(run.journal, "CameraInfo", layout.CALIBRATION)
    assert [list(each.k) for each in saved(layout.CALIBRATION)] == [calibration["message"]["k"]]
    assert len(saved(layout.DEPTH_CALIBRATION)) == 1
    assert len(saved("/tf_static")) == 2 + layout.RELAYED
    assert {each.data for each in saved(layout.E_STOP)} == {False, True}
    topics = {each.topic for each in windows.saved_messages(file)}
    assert topics >= {layout.FEEDBACK, layout.STATUS, layout.SERVICE_EVENTS}


def test_the_checker_rejects_a_missing_repeated_wrong_or_late_row(run, spark, tmp_path):
    lake = tmp_path / "lake"

    def copy(topic, change):
        table = checker.read_table(run.lake, topic).sort_by("_publisher_sequence")
        rows = table.to_pylist()
        change(rows)
        write_deltalake(lake / checker.table_name(topic), pa.Table.from_pylist(rows, table.schema))

    def drop(rows):
        for index in -1, 3, 0:
            del rows[index]

    def add(rows):
        rows.append(rows[3])
        rows.append(rows[3] | {"_publisher_sequence": 10**6})

    def alter(rows):
        rows[3]["angular"]["z"] += 1e-12
        rows[4]["linear"]["x"] = None
        rows[5]["_stamp_ns"] += 20 * SECOND_NS

    copy("/cmd_vel", drop)
    copy("/cmd_vel_nav", add)
    copy("/cmd_vel_smoothed", alter)
    found = checker.compare(spark, run.journal, lake, run.day.filming, only_type="Twist")
    assert found.faults() == {
        "missing": {"/cmd_vel": 2},
        "repeated": {"/cmd_vel_nav": 1},
        "unexpected": {"/cmd_vel_nav": 1},
        "wrong": {"/cmd_vel_smoothed": 2},
        "late": {"/cmd_vel_smoothed": 1},
    }
    assert checker.unlisted_startups(found, run.day.account)["/cmd_vel"] == (1, 0)
    got = [receipts.Receipt(topic, 4, 0, 0) for topic in ("/cmd_vel", "/cmd_vel_nav", "/odom")]
    assert checker.unrecorded(got, lake) == {"/cmd_vel": 1, "/odom": 1}


def test_the_checker_rejects_windows_in_the_wrong_place(run, spark, monkeypatch):
    """It is told that all frames are due, and that only the end of the day may be uploaded."""
    end_ns = run.day.probes[-1].time_ns
    monkeypatch.setattr(checker, "windows", lambda *_: [checker.Window(end_ns, end_ns, 0, end_ns)])
    found = checker.compare(spark, run.journal, run.lake, run.day.filming, only_type="CameraInfo")
    assert found.missing["/camera/camera_info"] == run.comparison.kept["/camera/camera_info"] > 0
    uploaded = {topic: count for topic, count in found.rows.items() if topic != layout.CALIBRATION}
    assert found.unexpected + Counter([layout.DEPTH_CALIBRATION]) == uploaded


def test_the_checker_rejects_a_window_that_differs_from_the_subscribers(run):
    window = run.day.windows[-1]
    saved, received, late = windows.evidence(run.folder, window)
    odom = next(e for e in saved if e.topic == "/odom" and e.source_ns > window.start_ns + 10**8)
    static = next(each for each in saved if each.topic == "/tf_static")

    def faults(removed, *added):
        changed = [each for each in saved if each != removed] + list(added)
        return windows.differences(window, changed, received, late)

    assert faults(odom) == {"missing": {"/odom": 1}}
    assert faults(None, odom) == {"repeated": {"/odom": 1}}
    assert faults(odom, odom._replace(source_ns=odom.log_ns)) == {
        "wrong publish_time": {"/odom": 1}
    }
    assert faults(odom, odom._replace(log_ns=odom.log_ns + 9 * SECOND_NS)) == {"late": {"/odom": 1}}
    assert faults(static) == {"latched, but missing": {"/tf_static": 1}}
    assert faults(None, static._replace(source_ns=1)) == {
        "latched, but obsolete": {"/tf_static": 1}
    }
    by_rosbags, by_others = windows.decoded(run.folder, window)
    topic, value = by_others.pop()
    assert windows.disagreements(by_rosbags, by_others) == {topic: 1}
    assert windows.disagreements(by_rosbags, [*by_others, (topic, value[1:])]) == {topic: 2}


def test_the_checker_rejects_open_unexplained_and_absent_gaps(run):
    def gap(state, reason, start_ns, end_ns, topic="/**", count=None):
        start, end = (
            each and datetime.fromtimestamp(each / SECOND_NS, UTC).isoformat()
            for each in (start_ns, end_ns)
        )
        about = {"source": "r", "topic": f"r{topic}", "count": count, "is_lower_bound": False}
        return about | {"state": state, "reason": reason, "start": start, "end": end}

    day = run.day
    outage, kill_ns = day.outages[-1], day.kills_ns[-1]
    wrong = [
        gap("unknown", "no_participants", *outage),
        gap("lost", "lost", *outage, "/odom", 1),
        gap("unknown", "stopped", day.reboot[0], outage[1]),
        gap("unknown", health.VANISHED, kill_ns, None),
        gap("unknown", health.VANISHED, kill_ns, kill_ns + 3 * health.LEASE_NS),
        gap("pending", "at_source", *outage),
        gap("kept", "not_requested", *outage, "/odom"),
        gap("dead_letter", "undecodable", *outage, "/odom", 1),
    ]
    assert health.unexcused_gaps(day, wrong) == wrong
    two_leases = gap("unknown", health.VANISHED, kill_ns, kill_ns + 2 * health.LEASE_NS)
    for apart_ns, expected in (health.LEASE_NS, []), (2 * health.LEASE_NS, [two_leases]):
        twice = replace(day, kills_ns=[kill_ns, kill_ns + apart_ns])
        assert health.unexcused_gaps(twice, [two_leases]) == expected
    found = run.comparison._replace(overrun=Counter({layout.HD_FRAMES: 5}))
    too_few = gap("lost", "lost", *day.filming, layout.HD_FRAMES, 2)
    unlisted = health.unlisted_losses(replace(day, account={"gaps": [too_few]}), found)
    assert unlisted == {layout.HD_FRAMES: 3, layout.ALARM: 1, **found.kept}


def test_the_checker_rejects_an_untruthful_readiness(run):
    times_ns = [seconds * SECOND_NS for seconds in (0, 190, 300)]
    wrong = [Probe(*each, "") for each in zip(times_ns, (503, 200, 503), strict=True)]
    offline = Probe(0, 200, "")
    outages = [(100 * SECOND_NS, 200 * SECOND_NS)]
    day = replace(run.day, outages=outages, probes=wrong, offline_probe=offline)
    assert health.untruthful_probes(day) == [*wrong, offline]
