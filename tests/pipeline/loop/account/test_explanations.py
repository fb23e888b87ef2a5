"""`orderwire lake explain`."""

import json
from contextlib import closing

import pytest
from lake_harness.gap_commands import explain, gaps, run, window
from lake_harness.plant import Plant
from lake_harness.recorders import Recorder

from orderwire.pipeline import Lake
from orderwire.pipeline.erasure.device import Device
from orderwire.pipeline.erasure.erase import erase
from orderwire.pipeline.erasure.search import files_with


@pytest.fixture
def plant(servers, tmp_path):
    with closing(Plant(servers, tmp_path / "lake", "fleet")) as plant:
        yield plant


@pytest.fixture
def robot(plant):
    robot = Recorder(plant, f"secret{plant.site}")
    robot.write(1, 2, 6, 7)
    robot.announce(7)
    plant.ingest()
    return robot


def test_an_explained_gap_keeps_its_count_until_the_explanation_is_withdrawn(plant, robot):
    lake, before = f"--lake={plant.root}", gaps(plant, status=1)
    reason = "Kabel gelöst\x1b[2J"
    (entry,) = json.loads(explain(plant, robot.source, 2, 6, reason).stdout)["added"]
    after = gaps(plant, status=0)
    assert after["gaps"] == [before["gaps"][0] | {"explanation": entry}]
    assert (after["coverage"], after["complete"]) == (before["coverage"], False)
    for command in ["gaps"], ["explain", "--list"]:
        printed = run("lake", *command, lake).stdout
        assert "Kabel gelöst\\u001b[2J" in printed
        assert entry["entered"] in printed
    run("lake", "explain", lake, "--withdraw", entry["id"])
    assert gaps(plant, status=1) == before
    assert "--list" in run("lake", "explain", lake, "--withdraw", entry["id"], status=2).stderr


def test_an_explanation_covers_only_its_source_and_its_interval(plant, robot):
    assert "stay unexplained" in explain(plant, robot.source, 0, 4, "first half").stderr
    gaps(plant, status=1)
    gaps(plant, *window(2, 3), status=0)
    assert not explain(plant, robot.source, 4, 9, "second half").stderr
    gaps(plant, status=0)
    other = Recorder(plant, "r2")
    other.write(1, 3)
    other.announce(3)
    robot.announce(7, state="stopped")
    plant.ingest()
    unexplained = [gap for gap in gaps(plant, status=1)["gaps"] if not gap["explanation"]]
    assert [(gap["count"], gap["reason"]) for gap in unexplained] == [
        (1, None),
        (None, "after_account"),
    ]


@pytest.mark.parametrize("interval", [(4, 9), (7, 9)], ids=["second half", "after the gap"])
def test_an_explanation_excuses_nothing_before_its_start(plant, robot, interval):
    explain(plant, robot.source, *interval, "in the workshop")
    assert [gap["explanation"] for gap in gaps(plant, status=1)["gaps"]] == [None]


def test_a_mistake_stores_nothing(plant, robot):
    assert robot.source in explain(plant, "r9", 2, 6, "x", status=2).stderr
    assert "swap them" in explain(plant, robot.source, 6, 2, "x", status=2).stderr
    assert "0 characters" in explain(plant, robot.source, 2, 6, " ", status=2).stderr
    assert "give --source" in run("lake", "explain", "--list", "--source=a", status=2).stderr
    assert not (plant.root / "_explanations").exists()


def test_an_erasure_removes_a_robots_explanations_and_its_retirement(plant, robot):
    explain(plant, robot.source, 2, 6, "x")
    run("fleet", "retire", robot.source, f"--bootstrap={plant.servers}")
    plant.ingest()
    lake = Lake(plant.root)
    erase(lake, lake.tables(), Device([], [f"{robot.source}/#"], []), forget_offsets=True)
    assert files_with(plant.root, [f"secret{plant.site}"]) == []


def test_an_open_gap_is_unexplained_in_a_window_after_the_explanation(plant, robot):
    robot.announce(7, state="stopped")
    plant.ingest()
    explain(plant, robot.source, 0, 10**9, "in the workshop")
    gaps(plant, status=0)
    gaps(plant, "--end=2200-01-01", status=1)
