"""Rows from bags have the time and the robot by which tables are joined."""

from contextlib import nullcontext
from datetime import UTC, datetime

import pytest
from bag_harness import TEXT, text, write_mcap
from click.testing import CliRunner
from lake_harness.inline_spark import inline_spark
from rosbags import rosbag1, rosbag2
from rosbags.typesys import Stores, get_typestore

from orderwire.cli.main import main
from orderwire.pipeline import Lake, ingest_files
from orderwire.pipeline.spark import session

SECONDS = 1_700_000_000
TEMPERATURE = "sensor_msgs/msg/Temperature"


@pytest.mark.parametrize("ros", [1, 2])
def test_the_time_is_the_headers_or_else_the_bags(ros, tmp_path):
    store = get_typestore(Stores.ROS1_NOETIC if ros == 1 else Stores.ROS2_HUMBLE)
    serialize = store.serialize_ros1 if ros == 1 else store.serialize_cdr
    path = tmp_path / ("run.bag" if ros == 1 else "run")
    with rosbag1.Writer(path) if ros == 1 else rosbag2.Writer(path, version=8) as writer:
        topic = writer.add_connection("/temperature", TEMPERATURE, typestore=store)
        for sec, nanosec in ((SECONDS, 250_000_000), (0, 0)):
            stamp = store.types["builtin_interfaces/msg/Time"](sec, nanosec)
            fields = (0, stamp, "") if ros == 1 else (stamp, "")
            message = store.types[TEMPERATURE](store.types["std_msgs/msg/Header"](*fields), 1, 0)
            writer.write(topic, (SECONDS + 1) * 10**9 + 500_000, serialize(message, TEMPERATURE))
    ingest_files(inline_spark(), lake := Lake(tmp_path / "lake"), path)
    assert lake.read_arrow("temperature")["_time"].to_pylist() == [
        datetime.fromtimestamp(SECONDS + later, UTC) for later in (0.25, 1.0005)
    ]


def test_each_run_can_name_its_robot(tmp_path, monkeypatch):
    monkeypatch.setattr(session, "spark_session", lambda _: nullcontext(inline_spark()))
    for number, options in enumerate([[], ["--robot=/fleet/r1"], []]):
        bag = write_mcap(tmp_path / f"{number}.mcap", [("/ns/text", TEXT, number, text(number))])
        line = ["ingest", f"--lake={tmp_path}/lake", f"--file={bag}", *options]
        assert CliRunner().invoke(main, line, catch_exceptions=False).exit_code == 0
    rows = Lake(tmp_path / "lake").read_arrow("ns.text").sort_by("data")
    assert rows["_robot"].to_pylist() == [None, "fleet/r1", None]
    assert rows["_topic_name"].to_pylist() == [None, "fleet/r1/ns/text", None]


def test_an_unusable_robot_is_refused(tmp_path):
    (bag := tmp_path / "a.mcap").touch()
    for options, message in (
        ([f"--file={bag}", "--robot="], "must be a name"),
        (["--address=127.0.0.1:1", "--topic=t", "--robot=r1"], "--robot needs --file"),
    ):
        result = CliRunner().invoke(main, ["ingest", *options])
        assert (result.exit_code, message in result.output) == (2, True)
