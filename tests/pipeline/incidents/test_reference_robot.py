"""The fleet guide's services record the reference robot, at full width and a low rate."""

import hashlib
import json
from contextlib import ExitStack
from types import SimpleNamespace

import pyarrow as pa
import pytest
from broker_harness.monitoring import Scrape
from deltalake import write_deltalake
from mcap.reader import make_reader
from namespaces import network
from polling import Poller
from robot_harness import checker, jazzy, layout
from robot_harness.deployment import BRIDGE_METRICS, Deployment
from robot_harness.robot import Robot
from rosbags.typesys import Stores, get_typestore

pytestmark = [pytest.mark.serial, pytest.mark.spark, pytest.mark.needs("root", "ros2")]

RATE = 0.05
DRIVE_S = 21
"""The e-stop's window then begins after the calibration, and ends before the last frame."""
until = Poller(interval_s=0.2).blocking


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("robot")
    run = SimpleNamespace(journal=folder / "journal", incident=folder / "incident.mcap")
    with network(1) as [host], ExitStack() as stack:
        jazzy.install_folder()  # its first use needs the package registry
        stack.enter_context(host.entered())
        deployment = Deployment(stack, folder / "site")
        robot = Robot(host, run.journal, RATE)
        robot.start_base()
        until(lambda: Scrape(BRIDGE_METRICS)("bridge_messages_total", event="forwarded"))
        robot.start_rest()
        robot.drive(DRIVE_S)
        robot.stop()
        deployment.wait_for_upload()
        run.gaps = deployment.wait_for_ingest()
        robot.shut_down()
        assert robot.failed == []
        run.lake = deployment.lake
        run.record = deployment.record(run.incident, *checker.window(run.lake))
        run.ingest_log = (deployment.server.state / "data/ingest.log").read_text()
        run.bridge_status = deployment.bridge.stop()
    run.account = json.loads(run.gaps.stdout)
    return run


@pytest.fixture(scope="module")
def comparison(run, spark):
    return checker.compare(spark, run.journal, run.lake)


def journal_lines(run, kind, topic):
    files = (run.journal / kind).glob("*.jsonl")
    lines = [json.loads(line) for file in files for line in file.read_text().splitlines()]
    return [line for line in lines if line["topic"] == topic]


def test_the_robot_has_its_full_width(run):
    active = [each for each in checker.publishers(run.journal) if each["count"]]
    nodes = {each["node"] for each in active}
    tools = {name for name in nodes if name.startswith("_")}
    assert len(tools) == 3
    assert len(nodes - tools) == 25
    assert len({each["topic"] for each in active}) == 200
    assert len({each["type"] for each in active}) == 30
    uploaded = [each for each in layout.OUTPUTS if not each.topic.startswith(checker.KEPT)]
    assert sum(each.hertz for each in uploaded) + layout.FEEDBACK_HERTZ == 2000
    motor = journal_lines(run, "MotorState", "/arm/joint0/motor")
    assert {"faults" in line["message"] for line in motor} == {False, True}


def test_every_message_is_one_row_with_the_published_values(run, comparison):
    assert comparison.faults() == {}
    assert len(comparison.rows) == 200
    assert checker.other_tables(run.journal, run.lake) == set()
    assert sum(each["dead_letters"] for each in run.account["coverage"]) == 0


def test_a_healthy_robot_raises_no_alarm(run):
    assert run.gaps.returncode == 0, run.gaps.stdout
    assert {gap["state"] for gap in run.account["gaps"]} <= {"kept", "startup"}
    assert run.bridge_status == 0
    assert "authentication error" not in run.ingest_log


def test_the_lake_lists_what_starting_nodes_published_too_early(run, comparison):
    """The eager node races with discovery, so the bridge occasionally misses nothing of it."""
    assert comparison.startup.keys() <= {layout.EAGER, checker.PARAMETER_EVENTS}
    assert checker.unlisted_startups(comparison, run.account) == {}


def test_recorded_publishers_lose_nothing_while_the_robot_is_discovered(run, comparison):
    events = journal_lines(run, "ParameterEvent", checker.PARAMETER_EVENTS)
    base = {f"/{name}" for name in layout.PROCESSES["base"]}
    rest_ns = min(line["time_ns"] for line in events if line["message"]["node"] not in base)
    for topic in layout.STEADY:
        assert min(checker.read_table(run.lake, topic)["_stamp_ns"].to_pylist()) < rest_ns
        assert comparison.rows[topic] == comparison.published[topic]


def test_the_tables_have_the_window_of_the_e_stop(run, comparison):
    [calibration] = journal_lines(run, "CameraInfo", layout.CALIBRATION)
    start_ns, _ = checker.window(run.lake)
    assert calibration["time_ns"] < start_ns
    assert comparison.rows[layout.CALIBRATION] == 1
    assert comparison.missing[layout.FRAMES] == 0
    assert 0 < comparison.rows[layout.FRAMES] < comparison.published[layout.FRAMES]


def test_record_saves_the_window_under_the_names_of_the_robot(run):
    assert run.record.returncode == 0, run.record.stderr
    types = get_typestore(Stores.ROS2_JAZZY)

    def saved(topic):
        with run.incident.open("rb") as file:
            found = make_reader(file).iter_messages([topic])
            return [types.deserialize_cdr(each.data, schema.name) for schema, _, each in found]

    start_ns, end_ns = checker.window(run.lake)
    rows = checker.read_table(run.lake, layout.FRAMES).to_pylist()
    frames = {row["_publisher_sequence"] for row in rows if start_ns <= row["_stamp_ns"] < end_ns}
    assert frames
    published = journal_lines(run, "Image", layout.FRAMES)
    expected = [line["message"]["data"] for line in published if line["number"] in frames]
    assert [hashlib.sha1(each.data).hexdigest() for each in saved(layout.FRAMES)] == expected
    [calibration] = journal_lines(run, "CameraInfo", layout.CALIBRATION)
    assert [list(each.k) for each in saved(layout.CALIBRATION)] == [calibration["message"]["k"]]
    assert len(saved("/tf_static")) == 2
    assert {each.data for each in saved(layout.E_STOP)} == {False, True}


def test_the_checker_rejects_a_missing_repeated_or_wrong_row(run, spark, tmp_path):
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

    copy(layout.E_STOP, lambda rows: None)
    copy("/cmd_vel", drop)
    copy("/cmd_vel_nav", add)
    copy("/cmd_vel_smoothed", alter)
    found = checker.compare(spark, run.journal, lake, only_type="Twist")
    assert found.faults() == {
        "missing": {"/cmd_vel": 2},
        "repeated": {"/cmd_vel_nav": 1},
        "unexpected": {"/cmd_vel_nav": 1},
        "wrong": {"/cmd_vel_smoothed": 2},
    }
    assert checker.unlisted_startups(found, run.account)["/cmd_vel"] == (1, 0)
