"""Stored accounts, and lakes of releases without one. Run this file to store the fixture."""

import tarfile
import tempfile
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest
from lake_harness.gap_commands import explain, run
from lake_harness.plant import Plant
from lake_harness.recorders import Recorder, at, listed, totals
from released import unpack

from orderwire.pipeline import Lake, LakeError
from orderwire.pipeline.account.amendments.bag_entries import BAGS, BagEntry
from orderwire.pipeline.account.evidence import Backfill
from orderwire.pipeline.account.lakes import combined, find_gaps, table_reports
from orderwire.pipeline.account.ledger import AccountLedger
from orderwire.pipeline.sequences import packing
from orderwire.server.broker import BrokerProcess

FIXTURE = Path(__file__).with_name("account-2.tar.xz")


def test_version_1_is_read(tmp_path):
    with tarfile.open(FIXTURE.with_name("account-1.tar.xz")) as archive:
        archive.extractall(tmp_path, filter="data")
    report = find_gaps(Lake(tmp_path))
    assert listed(report) == [
        ("lost", 7, "queue", 0, 1),
        *(("lost", 1, None, n, n + 2) for n in range(1, 199, 2)),
        ("pending", 4, "at_source", 201, 205),
    ]
    assert (totals(report), report.warnings) == ((102, 0, 106, 4), ())
    assert combined(table_reports(Lake(tmp_path), recompute=True)) == report


def test_version_2_is_read_with_its_explanations_and_bags(tmp_path):
    with tarfile.open(FIXTURE) as archive:
        archive.extractall(tmp_path, filter="data")
    report = find_gaps(Lake(tmp_path))
    assert [gap[:4] for gap in listed(report)] == [
        ("stopped", None, "shutdown", 5),
        ("stopped", None, "retired", 21),
        ("duplicate", 1, None, 2),
        ("lost", 1, None, 3),
    ]
    assert report.gaps[0].end_ns < at(10)
    assert report.gaps[-1].explanation.reason == "a cable"


def test_a_later_version_is_refused():
    with patch.object(packing, "VERSION", 3):
        content = packing.pack([])
    with pytest.raises(LakeError, match=r"format version 3.*upgrade Orderwire"):
        packing.unpack(content, "file", list)


@pytest.mark.parametrize(
    ("release", "name"),
    [
        ("0.1.0", "files"),
        ("0.2.0", "typed"),
        ("0.3.0", "tables"),
        ("0.4.0", "fleet"),
        ("0.4.0", "tables"),
    ],
)
def test_released_lakes_lack_only_their_dead_letters(release, name, tmp_path):
    roots = {log.parents[1] for log in unpack(name, tmp_path, release).rglob("_delta_log")}
    assert roots
    for lake in map(Lake, roots):
        report = find_gaps(lake)
        losses = {(it.source, it.reason) for it in report.gaps if it.state in ("lost", "unknown")}
        # These releases have logged no status records.
        assert losses == {(it.source, "status_missing") for it in report.coverage if it.source}
        assert len(report.unchecked) == sum("its next ingest" in each for each in report.warnings)
        assert totals(report)[0] > 0
        if name == "fleet":
            letters = lake.rows("text_dead_letters")
            assert totals(report)[:2] == (sum(map(lake.rows, lake.tables())) - letters, letters)


@pytest.mark.parametrize("kind", ["raw", "upsert", "fleet"])
def test_a_table_without_an_account_gets_one(servers, tmp_path, kind):
    with closing(Plant(servers, tmp_path, kind)) as plant:
        robot = Recorder(plant)
        robot.write(1, 2, 4)
        with patch.object(AccountLedger, "account_after", return_value=None):
            plant.ingest()
        earlier = [] if kind == "upsert" else [("lost", 1, None, 2, 4)]
        assert listed(find_gaps(Lake(tmp_path))) == earlier
        robot.write(5, 7)
        plant.ingest()
        assert listed(find_gaps(Lake(tmp_path))) == [*earlier, ("lost", 1, None, 5, 7)]


def capture(folder):
    with (
        BrokerProcess.start(folder / "broker") as broker,
        closing(Plant(broker.address, folder / "lake", "fleet")) as plant,
    ):
        robot, rebooted = Recorder(plant), Recorder(plant, began=20)
        robot.write(1, 2, 3, 5)
        plant.ingest()
        robot.write(2)
        robot.announce(5, state="stopped", at_shutdown=True)
        rebooted.announce(1, state="stopped", previous=robot.stream, since_boot_ms=1)
        rebooted.write(1)
        run("fleet", "retire", robot.source, f"--bootstrap={plant.servers}")
        plant.ingest()
        explain(plant, robot.source, 3, 5, "a cable")
        bag = Backfill(robot.source, robot.topic, "heat", at(10), at(20), 0, at(21))
        BAGS.store(Lake(plant.root), "bag", BagEntry(robot.source, (bag,), 7, 1))
    with tarfile.open(FIXTURE, "w:xz") as archive:
        archive.add(folder / "lake", ".")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        capture(Path(scratch))
