"""A robot's bag closes the gaps that it covers, and repeats no row."""

import json
import pickle
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from bag_harness import write_mcap
from broker_harness.bridged_robot import TEXT, bridged_robot, next_ms
from lake_harness.gap_commands import run, window
from lake_harness.plant import Plant
from lake_harness.recorders import Recorder, at, listed, totals
from msgspec.structs import replace

from orderwire import Schema
from orderwire.pipeline import Lake, PipelineError, find_gaps, ingest_files
from orderwire.pipeline.ingestion.bags import robots
from orderwire.pipeline.ingestion.bags.matching import Print, recorded_live
from orderwire.pipeline.ingestion.bags.tasks import survey

pytestmark = pytest.mark.spark


@pytest.fixture
def plant(servers, tmp_path):
    with closing(Plant(servers, tmp_path / "lake", "fleet")) as plant:
        yield plant


def found(plant, **selection):
    return listed(find_gaps(Lake(plant.root), **selection))


def load(spark, plant, robot, seconds, sensors=("heat",)):
    """The recorder gets each message 3 ms after the bridge."""
    schema = Schema("reading", "json", "jsonschema", b"{}")
    messages = [
        (f"/{sensor}", schema, at(n + 0.003), json.dumps({"n": n}).encode())
        for n in seconds
        for sensor in sensors
    ]
    bag = write_mcap(plant.root.parent / f"{sensors[0]}{seconds[0]}.mcap", messages)
    return ingest_files(spark, Lake(plant.root), bag, robot=robot.source)


def numbers(plant):
    return sorted(Lake(plant.root).read_arrow("heat")["n"].to_pylist())


def test_a_bag_supplies_lost_samples_once(spark, plant):
    robot = Recorder(plant)
    robot.write(1, 2, 3, 7, 8, 12)
    robot.announce(12)
    plant.ingest()
    version = Lake(plant.root).version("heat")
    for rows in {"heat": 4}, {}:
        assert load(spark, plant, robot, range(2, 10)).rows == rows
        assert numbers(plant) == [*range(1, 10), 12]
        assert found(plant) == [("lost", 2, None, 8, 12)]
    assert totals(find_gaps(Lake(plant.root))) == (10, 0, 2, 0)
    robot.write(13)
    plant.ingest()
    assert found(plant) == [("lost", 2, None, 8, 12)]
    Lake(plant.root).delta("heat").restore(version)
    assert ("lost", 3, None, 3, 7) in found(plant)


def test_the_tables_of_a_bag_share_their_jobs_and_no_rows_reach_the_driver(plant, monkeypatch):
    def observed(items, _slices):
        def collect(task):
            results = list(map(task, items))
            result_bytes.append(len(pickle.dumps(results)))
            return results

        return SimpleNamespace(map=lambda task: SimpleNamespace(collect=lambda: collect(task)))

    robot = Recorder(plant, shared=True)
    sensors, result_bytes = ["heat", "flow", "level", "speed"], []
    for sensor in sensors:
        robot.write(*range(1, 501), sensor=sensor)
    plant.ingest()
    monkeypatch.setattr(plant.spark.sparkContext, "parallelize", observed)
    monkeypatch.setattr(robots, "BUCKET_ROWS", 400, raising=False)
    done = load(plant.spark, plant, robot, range(1, 511), sensors)
    assert (done.rows, numbers(plant)) == (dict.fromkeys(sensors, 10), list(range(1, 511)))
    assert len(result_bytes) <= 8
    assert max(result_bytes[2:]) < 10_000  # the first two jobs describe the chunks of the bag


def test_a_bag_closes_only_its_own_topics_and_times(plant):
    first, second = Recorder(plant, shared=True), Recorder(plant, shared=True, began=20)
    first.write(1, dds=1)
    first.write(2, sensor="flow", dds=1)
    first.announce(2)
    second.announce(0)
    plant.ingest()
    load(plant.spark, plant, first, [1, 10])
    assert found(plant, topics="/heat") == [("unknown", None, "killed", 10, 20)]
    assert [gap[3:] for gap in found(plant)] == [(2, 10), (10, 20)]
    load(plant.spark, plant, first, [0, 10], ["flow"])
    assert found(plant) == [("unknown", None, "killed", 10, 20)]


def test_a_bag_waits_for_pending_samples_and_later_ones_are_reported(plant):
    robot = Recorder(plant)
    robot.write(1)
    robot.announce(2, 1)
    plant.ingest()
    (problem,) = load(plant.spark, plant, robot, [1, 2, 3]).damage
    assert "would get two rows" in problem
    robot.write(2)
    plant.ingest()
    assert load(plant.spark, plant, robot, [1, 2, 3]).rows == {"heat": 1}
    assert (numbers(plant), found(plant)) == ([1, 2, 3], [])
    robot.write(3)
    plant.ingest()
    assert found(plant) == [("duplicate", None, "bag", 2, 3)]


@pytest.mark.parametrize("delay_us", [0, 30_000, -30_000])
def test_equal_messages_are_paired_by_time(delay_us):
    messages = [Print(n * 100_000, b"same", "", n) for n in range(10, 20)]
    live = [Print(n * 100_000 + delay_us, b"same", "", 0) for n in (7, 8, 9, 12, 13, 19, 20)]
    assert [each.offset for each in recorded_live(messages, live)] == [12, 13, 19]


def test_a_live_row_excludes_no_message_of_another_file_with_the_same_offset(spark, plant):
    robot, schema = Recorder(plant), Schema("reading", "json", "jsonschema", b"{}")
    robot.write(1)
    plant.ingest()
    bags = [
        write_mcap(plant.root.parent / f"{n}.mcap", [("/heat", schema, at(n), b'{"n": %d}' % n)])
        for n in (1, 5)
    ]
    with patch(
        "orderwire.pipeline.ingestion.bags.ingest.survey",
        lambda *given: replace(survey(*given), identity="a" * 32),
    ):
        ingest_files(spark, Lake(plant.root), bags, robot=robot.source)
    assert numbers(plant) == [1, 5]


@pytest.mark.parametrize(
    "first", [(at(0), b'{"n": '), (5, b'{"n": 0}')], ids=["dead letter", "1970"]
)
def test_a_bag_with_a_dead_letter_or_an_unset_clock_closes_nothing(plant, first):
    robot, schema = Recorder(plant), Schema("reading", "json", "jsonschema", b"{}")
    robot.write(1)
    robot.announce(1)
    Recorder(plant, began=20).announce(0)
    plant.ingest()
    messages = [("/heat", schema, *each) for each in (first, (at(20), b'{"n": 20}'))]
    bag = write_mcap(plant.root.parent / "bag.mcap", messages)
    ingest_files(plant.spark, Lake(plant.root), bag, robot=robot.source)
    assert found(plant) == [("unknown", None, "killed", 1, 20)]


def test_a_bag_that_the_bridge_has_recorded_in_full_adds_nothing(plant):
    robot = Recorder(plant)
    robot.write(1, 2, 3)
    plant.ingest()
    for _ in range(2):
        assert load(plant.spark, plant, robot, [1, 2, 3]).damage == []
    robot.write(4)
    plant.ingest()
    assert (numbers(plant), found(plant)) == ([1, 2, 3, 4], [])


def saved_window(plant, robot, *options, status=0):
    file = plant.root.parent / "window.mcap"
    run("record", file, f"--brokers={plant.servers}", f"--robot={robot}", *options, status=status)
    return file


def test_a_window_of_the_log_repeats_no_row_and_joins_no_other_robot(plant):
    robot, lake = f"{plant.site}/r1", Lake(plant.root)
    with bridged_robot(plant.servers, robot) as publish:
        publish("/map", "hall", key=b"a")
        start_ms = next_ms()
        publish("/mode", "old")
        publish("/mode", "new", schema=replace(TEXT, definition=b"string label"))
        end_ms = next_ms()
    plant.ingest()
    file = saved_window(plant, robot, f"--start={start_ms}", f"--end={end_ms}")
    ingest_files(plant.spark, lake, file, robot=robot)
    assert (lake.rows("map"), lake.rows("mode"), found(plant)) == (1, 2, [])
    with pytest.raises(PipelineError, match=f"with --robot {robot}"):
        ingest_files(plant.spark, lake, file, robot=f"{plant.site}/r2")


def test_a_window_of_the_log_does_not_close_the_gap_that_it_has_itself(plant):
    first, second = Recorder(plant), Recorder(plant, began=20)
    for each in first, second:
        each.write(1, 2)
        each.announce(2)
    plant.ingest()
    file = saved_window(plant, first.source, *window(1, 22), status=1)
    ingest_files(plant.spark, Lake(plant.root), file, robot=first.source)
    assert found(plant) == [("unknown", None, "killed", 2, 20)]
