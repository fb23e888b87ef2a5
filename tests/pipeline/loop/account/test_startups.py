"""`lake gaps` lists what starting publishers have sent too early, and does not fail for it."""

from contextlib import closing

import pytest
from lake_harness.gap_commands import gaps, window
from lake_harness.plant import Plant
from lake_harness.recorders import Recorder, at, totals

from orderwire.pipeline import Lake, find_gaps
from orderwire.records.status.records import STARTUP, Drop
from orderwire.server.console.fleet.lakes import source_rows
from orderwire.server.console.tables import lakes
from orderwire.server.console.tables.view import View


@pytest.fixture
def plant(servers, tmp_path):
    with closing(Plant(servers, tmp_path / "lake", "fleet")) as plant:
        yield plant


def listed(report):
    return [(it["topic"].split("/")[-1], it["state"], it["count"]) for it in report["gaps"]]


def test_only_the_reason_startup_is_no_failure(plant):
    for reason in STARTUP, "earlier", "short_lived_writer":
        robot = Recorder(plant, reason, shared=True)
        robot.write(1, 2, 3)
        counts = {"": 4, f"{robot.source}/heat": 2, f"{robot.source}/scan": None}
        robot.announce(3, drops=[Drop(it, reason, at(0), at(1), n) for it, n in counts.items()])
    plant.ingest()
    report = gaps(plant, "--source=*/startup", status=0)
    expected = [("**", "startup", 4), ("heat", "startup", 2), ("scan", "startup", None)]
    assert listed(report) == expected
    assert report["summary"].startswith("No losses (samples missed at start-up: at least 6).")
    assert [row["problem"] for row in source_rows("lake", report)] == [False]
    assert totals(find_gaps(Lake(plant.root), sources="*/startup")) == (3, 0, 0, 0)
    for reason in "earlier", "short_lived_writer":
        report = gaps(plant, f"--source=*/{reason}", status=1)
        assert listed(report) == [("**", "lost", 4), ("heat", "lost", 2), ("scan", "unknown", None)]


def test_a_loss_among_many_startups_keeps_its_topic_and_count(plant):
    robot = Recorder(plant, shared=True)
    robot.write(1, 2, dds=1)
    robot.write(6, dds=6)
    topic = f"{robot.source}/heat"
    drops = [Drop(topic, STARTUP, at(3 * n), at(3 * n + 1), 1, n) for n in range(1_500)]
    robot.announce(6, drops=drops)
    plant.ingest()
    lost = "heat", "lost", 3
    assert listed(gaps(plant, status=1)) == [lost, ("heat", "startup", 1_500)]
    assert listed(gaps(plant, *window(3, 4), status=1)) == [lost, ("heat", "startup", 1)]
    view = View(lake=str(plant.root), table="heat", start=at(0) // 10**6, end=at(5_000) // 10**6)
    shown = lakes.read([view.lake], "gaps", view)
    assert listed(shown) == [lost, ("heat", "startup", 1_500)]
    ((start_ms, end_ms),) = shown["shades"]
    assert round((end_ms - start_ms) / 1_000) == 4
