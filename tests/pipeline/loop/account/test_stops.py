"""Stops, upgrades, retirements and new names: which of them fail `lake gaps`."""

from contextlib import closing

import pytest
from lake_harness.gap_commands import gaps, run, window
from lake_harness.plant import Plant
from lake_harness.recorders import Recorder, at, listed

from orderwire.pipeline import Lake, find_gaps
from orderwire.records.status.records import Drop
from orderwire.server.console.tables import lakes
from orderwire.server.console.tables.view import View


@pytest.fixture
def plant(servers, tmp_path):
    with closing(Plant(servers, tmp_path / "lake", "fleet")) as plant:
        yield plant


def found(plant, **selection):
    return listed(find_gaps(Lake(plant.root), **selection))


UNKNOWN = [("unknown", None, "stopped", 1, 1_000)]
SHUTDOWN = [("stopped", None, "shutdown", 1, 1_000)]
BOOT = {"since_boot_ms": 20_000, "missed_nothing_since_boot": True}
DOWNTIMES = {
    "nothing-shown": ({}, {}, UNKNOWN),
    "nothing-missed": ({}, {"missed_nothing": True}, []),
    "a-run-between": ({}, {"missed_nothing": True, "previous": 7}, UNKNOWN),
    "shutdown": ({"at_shutdown": True}, BOOT, SHUTDOWN),
    "container": ({}, BOOT, SHUTDOWN),
    "stopped-earlier": ({"at_shutdown": False}, BOOT, UNKNOWN),
    "no-boot": ({"at_shutdown": True}, {}, UNKNOWN),
    "started-late": (
        {"at_shutdown": True},
        BOOT | {"since_boot_ms": 600_000},
        [("stopped", None, "shutdown", 1, 400), ("unknown", None, "stopped", 400, 1_000)],
    ),
    "power-cut": (
        {"state": "killed"},
        {"since_boot_ms": 20_000, "missed_nothing": True},
        [("unknown", None, "killed", 1, 1_000)],
    ),
}


def test_a_downtime_is_unknown_unless_both_runs_show_otherwise(plant):
    for name, (ending, beginning, _) in DOWNTIMES.items():
        first, second = Recorder(plant, name), Recorder(plant, name, began=1_000)
        first.write(1)
        first.announce(1, **{"state": "stopped", **ending})
        second.announce(0, **{"previous": first.stream, **beginning})
    plant.ingest()
    for name, (_, _, expected) in DOWNTIMES.items():
        assert found(plant, sources=f"*/{name}") == expected, name
        fails = any(state == "unknown" for state, *_ in expected)
        assert gaps(plant, f"--source=*/{name}", status=int(fails))["complete"] == (not expected)


@pytest.mark.parametrize(("at_shutdown", "status"), [(True, 0), (False, 1)])
def test_a_bridge_that_stays_stopped_is_listed(plant, at_shutdown, status):
    robot = Recorder(plant)
    robot.write(1)
    robot.announce(1, state="stopped", at_shutdown=at_shutdown)
    plant.ingest()
    for options in (), window(50, 60):
        (gap,) = gaps(plant, *options, status=status)["gaps"]
        assert (gap["state"], gap["end"]) == ("stopped" if at_shutdown else "unknown", None)
    assert gaps(plant, "--end=2200-01-01", status=1)  # it may have started since the last ingest


def test_an_mqtt_stop_rests_on_the_operators_word_and_the_report_shows_it(plant):
    trusting = {"assumptions": ("mqtt_3", "trusted_session")}
    skipped = Drop("", "lost", at(1), at(1_001), 3)
    cases = {"released": {}, "trusted": trusting, "disproved": trusting | {"drops": [skipped]}}
    for name, status in cases.items():
        first, second = Recorder(plant, name), Recorder(plant, name, began=1_000)
        first.write(1)
        first.announce(1, state="stopped", kind="mqtt")
        second.announce(0, kind="mqtt", previous=first.stream, missed_nothing=True, **status)
    plant.ingest()
    assert found(plant, sources="*/released") == UNKNOWN
    assert UNKNOWN[0] in found(plant, sources="*/disproved")

    def assumed(*options):
        report = gaps(plant, "--source=*/trusted", *options, status=0)
        return [each["reason"] for each in report["assumptions"]]

    assert assumed() == ["unreported", "mqtt_3", "trusted_session"]
    assert assumed(*window(50, 60)) == ["trusted_session"]
    text = run("lake", "gaps", f"--lake={plant.root}", "--source=*/trusted").stdout
    assert "No gaps." not in text
    assert "--mqtt-trust-session" in text
    assert "MQTT 3.1.1" in text
    view = View(lake=str(plant.root), table="heat")
    shown = lakes.read([view.lake], "gaps", view)["assumptions"]
    assert len(shown) == 3
    assert all(each in text for each in shown)


def test_an_upgraded_robot_has_an_account_from_its_upgrade_on(plant):
    Recorder(plant).write(1, 2)
    upgraded = Recorder(plant, began=10)
    upgraded.write(1, 2, 3)
    upgraded.announce(3, state="stopped")
    plant.ingest()
    report = gaps(plant, *window(11, 12), status=0)
    assert (report["warnings"], report["coverage"][0]["rows"]) == ([], 5)
    assert gaps(plant, *window(20, 30), status=1)["gaps"][0]["reason"] == "after_account"
    assert gaps(plant, *window(3, 9), status=1)["gaps"][0]["reason"] == "before_account"


def test_nothing_is_expected_of_a_retired_or_renamed_robot(plant):
    stopped, dead, old = (Recorder(plant, name) for name in ("stopped", "dead", "old"))
    for each in stopped, old:
        each.write(1)
        each.announce(1, state="stopped")
    dead.write(1)
    dead.announce(3, 1, interval_ms=0)
    link = {"previous": old.stream, "missed_nothing": True, "renamed_from": (old.stream,)}
    Recorder(plant, "new", began=5).announce(0, **link)
    for each in stopped, dead:
        run("fleet", "retire", each.source, f"--bootstrap={plant.servers}")
    plant.ingest()
    assert [gap[:3] for gap in found(plant)] == [
        ("unknown", None, "offline"),
        ("lost", 2, "not_uploaded"),
        ("stopped", None, "retired"),
    ]
    later = "--start=2200-01-01", "--end=2200-01-02"
    for each in stopped, dead, old:
        assert gaps(plant, f"--source={each.source}", *later, status=0)["complete"]
    dead.announce(3, 1, interval_ms=0)
    plant.ingest()
    assert gaps(plant, f"--source={dead.source}", *later, status=1)["gaps"][0]["end"] is None


def test_a_lower_bound_is_marked(plant):
    robot = Recorder(plant)
    robot.write(1)
    robot.announce(1, drops=[Drop(robot.topic, "lost", at(0), at(1), 44, is_lower_bound=True)])
    plant.ingest()
    assert gaps(plant, status=1)["gaps"][0]["is_lower_bound"]
    printed = run("lake", "gaps", f"--lake={plant.root}", status=1).stdout
    assert ">=44" in printed
    assert "lost samples: at least 44" in printed


def test_removal_by_age_does_not_hide_a_long_interval_of_lost_runs(plant):
    first, later = Recorder(plant), Recorder(plant, began=10**6)
    first.write(1)
    first.announce(1, state="stopped")
    later.announce(0, previous=7)
    plant.ingest()
    run("lake", "erase", f"--lake={plant.root}", f"--before={at(100) // 10**6}")
    assert found(plant) == [("unknown", None, "stopped", 1, 10**6)]


def test_an_mqtt_bridges_later_rows_do_not_extend_its_account(plant):
    """After a burst, the bridge does not know yet whether its server has dropped messages."""
    bridge = Recorder(plant)
    bridge.write(1, 30)
    bridge.announce(1, until=10, kind="mqtt")
    plant.ingest()
    [coverage] = find_gaps(Lake(plant.root)).coverage
    assert (coverage.rows, coverage.end_ns // 10**6) == (2, at(10) // 10**6)
    assert "after_account" in [
        gap["reason"] for gap in gaps(plant, *window(15, 20), status=1)["gaps"]
    ]


def test_marked_messages_are_late_or_duplicate_until_they_are_explained(plant, tmp_path):
    marked = [
        Drop("", "queued_in_stop", at(999), at(1_001), None),
        Drop("", "queued", at(1_010), at(1_020), None),
        Drop("", "maybe_repeated", at(1_030), at(1_031), None),
    ]
    first, second = Recorder(plant), Recorder(plant, began=1_000)
    first.write(1)
    first.announce(1, state="stopped", kind="mqtt")
    trusting = {"assumptions": ("trusted_session",), "missed_nothing": True}
    second.announce(0, until=40, kind="mqtt", drops=marked, previous=first.stream, **trusting)
    plant.ingest()
    assert found(plant) == [
        ("late", None, "queued", 1, 1_001),
        ("late", None, "queued", 1_010, 1_020),
        ("duplicate", None, "maybe_repeated", 1_030, 1_031),
    ]
    assert not find_gaps(Lake(plant.root)).has_losses
    summary = gaps(plant, *window(50, 60), f"--html={tmp_path}/page.html", status=1)["summary"]
    assert "intervals with uncertain times: 1" in summary
    assert '"late"' in (tmp_path / "page.html").read_text()
    run(
        "lake",
        "explain",
        f"--lake={plant.root}",
        "--source=*",
        *window(0, 1_005),
        "--reason=backup",
    )
    assert gaps(plant, *window(50, 60), status=0)
