"""`record --robot` saves a window under the robot's own topic names."""

import json

import pytest
from broker_harness.bridged_robot import TEXT, bridged_robot, next_ms
from click.testing import CliRunner
from msgspec.structs import replace
from rosbags.highlevel import AnyReader

from orderwire.cli.main import main
from orderwire.records.bags.playback import open_bag

RENAMED = replace(TEXT, definition=b"string label")


@pytest.fixture(scope="module")
def window(orderwire_broker):
    with (
        bridged_robot(orderwire_broker, "yard/r1") as first,
        bridged_robot(orderwire_broker, "yard/r10") as second,
    ):
        first("/tf_static", "lidar", key=b"a")
        first("/tf_static", "camera", key=b"b")
        start_ms = next_ms()
        first("/tf", "pose")
        first("/camera/info", "lens")
        second("/tf", "old")
        second("/tf", "new", schema=RENAMED)
        second("/notes", "plain", schema=None)
        end_ms = next_ms()
    return f"--brokers={orderwire_broker}", f"--start={start_ms}", f"--end={end_ms}"


@pytest.fixture
def file(tmp_path):
    return tmp_path / "robot.mcap"


def record(file, *options, status=0):
    result = CliRunner().invoke(main, ["record", str(file), "--json", *options])
    assert result.exit_code == status, result.output
    return result.stderr if status else json.loads(result.stdout)["warnings"]


def test_the_file_is_a_ros_2_bag_with_the_robots_names_and_durabilities(window, file):
    assert record(file, *window, "--robot=yard/r1") == []
    saved = []
    with AnyReader([file]) as reader:
        for connection, _, raw in reader.messages():
            (qos,) = connection.ext.offered_qos_profiles
            text = reader.deserialize(raw, connection.msgtype).data
            saved.append((connection.topic, qos.durability.name, text))
    assert saved == [
        ("/tf_static", "TRANSIENT_LOCAL", "lidar"),
        ("/tf_static", "TRANSIENT_LOCAL", "camera"),
        ("/tf", "VOLATILE", "pose"),
        ("/camera/info", "VOLATILE", "lens"),
    ]


@pytest.mark.parametrize(
    "selection", [["--read=/tf", "--read=camera/#"], ["--read=yard/r1/**", "--exclude=/tf_static"]]
)
def test_patterns_may_have_the_prefix_or_not(window, file, selection):
    record(file, *window, "--robot=/yard/r1/", *selection)
    assert {each.topic for each in open_bag(file).counts} == {"/tf", "/camera/info"}


def test_what_rosbag2_cannot_play_is_saved_with_a_warning(window, file):
    changed, plain = record(file, *window, "--robot=yard/r10")
    assert changed.startswith("/tf has several types")
    assert "such as 'notes'" in plain
    saved = [(it.channel.topic, it.channel.schema) for it in open_bag(file).messages()]
    assert saved == [("/tf", TEXT), ("/tf", RENAMED), ("notes", None)]


def test_a_wrong_prefix_merges_nothing(window, file):
    assert "matches 'yard/r2/**'" in record(file, *window, "--robot=yard/r2", status=1)
    assert "the robot 'yard/r10'" in record(file, *window, "--robot=yard", "--read=*/tf")[0]
    assert {each.topic for each in open_bag(file).counts} == {"/r1/tf", "/r10/tf"}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--robot=yard/*"], "not one robot"),
        (["--robot=yard/+"], "not one robot"),
        (["--robot="], "not one robot"),
        (["--robot=yard/r1", "--robot=yard/r10"], "not one robot"),
        (["--robot=yard/r1", "--read=yard/r10/**"], "outside --robot yard/r1"),
    ],
)
def test_several_robots_are_refused(file, options, message):
    assert message in record(file, "--start=0", *options, status=2)
