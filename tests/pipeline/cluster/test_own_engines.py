"""The reference fleet on a team's brokers, Spark cluster and S3, through all its disruptions.

Both kinds of broker must give the rows that the robots have published, and the same gaps. One
case needs both cores for minutes, so only a sweep has the others.
"""

import time
from contextlib import ExitStack

import pytest
from fleet_harness import checker, disruptions
from fleet_harness.own_engines import OwnEngines
from fleet_harness.traffic import ROBOTS, SCANNING, STOLEN
from polling import DEADLINE_S
from sweeps import swept

pytestmark = pytest.mark.needs("maven", "root", "seaweedfs")
RATE = 0.02


def record_through_disruptions(folder, brokers, *, allows_without_acl):
    began_s = time.monotonic()

    def say(text):
        print(f"{time.monotonic() - began_s:3.0f} s: {text}")

    with ExitStack() as stack:
        site = OwnEngines(
            stack, folder, brokers, allows_without_acl=allows_without_acl, is_disrupted=True
        )
        site.start_robots(RATE)
        say("the robots publish")
        disruptions.disrupt(site, say)
        journal = site.stop_robots()
        site.stop_server(DEADLINE_S)
        say("the ingest has stopped")
        tables = dict(checker.read_tables(site.lake))
        return journal, tables, disruptions.losses(site.lake)


def check(journal, tables, losses):
    comparison = checker.compare(journal, tables.items())
    assert comparison.faults() == {}
    assert len(comparison.rows) > disruptions.UPLOADED_TOPICS
    assert comparison.rows["camera.calibration"] == len(journal.alarms)
    assert losses == disruptions.LOSSES
    assert ROBOTS[STOLEN] in tables["e_stop"]["_robot"].to_pylist()
    assert comparison.refused["e_stop"] > 0
    largest = max(tables["points"].to_pylist(), key=lambda row: len(row["data"]))
    assert (largest["_robot"], len(largest["data"]) >> 20) == (ROBOTS[SCANNING], 63)


@pytest.mark.serial
@pytest.mark.parametrize(
    ("brokers", "allows_without_acl"),
    [("apache", False), *swept([("apache", True), ("orderwire", False), ("orderwire", True)])],
)
def test_the_fleet_has_its_rows_and_gaps(tmp_path, brokers, allows_without_acl):
    check(*record_through_disruptions(tmp_path, brokers, allows_without_acl=allows_without_acl))
