"""Streams continue from a release's checkpoints. See `tests/compat/capture_plant.py`."""

import pytest
from bridge_harness.released_robots import start_broker
from release_harness import plant
from released import releases_with, unpack

pytestmark = [pytest.mark.spark, pytest.mark.parametrize("release", releases_with("checkpoints"))]


def test_an_interrupted_first_batch_is_repeated_from_its_own_start(release, spark, tmp_path):
    folder = unpack("checkpoints", tmp_path, release)
    logs = plant.stored_position(folder / "interrupted")["#logs"]
    assert (logs["version"], logs["first"]) == (2, {"a": {"0": 1}, "b": {"0": 2}})
    with start_broker(folder / "broker") as broker:
        checkpoint = folder / "interrupted"
        rows = plant.stream(spark, broker.address, checkpoint, "a,b", startingOffsets="latest")
    assert rows == [("a", 1), ("a", 2), ("a", 3), ("b", 2)]


def test_a_topic_that_is_selected_again_continues_where_it_was_paused(release, spark, tmp_path):
    folder = unpack("checkpoints", tmp_path, release)
    logs = plant.stored_position(folder / "paused")["#logs"]
    assert (logs["version"], logs["paused"]) == (2, [["b", 0]])
    with start_broker(folder / "broker") as broker:
        plant.count_up(broker.address, "a", [4])
        plant.count_up(broker.address, "b", [3])
        rows = plant.stream(spark, broker.address, folder / "paused", "a,b")
    assert rows == [("a", 4), ("b", 3)]
