"""A table that no account covers never counts towards "No gaps"."""

import shutil
from contextlib import closing

import pyarrow as pa
import pytest
from deltalake import write_deltalake
from lake_harness.gap_commands import gaps, run
from lake_harness.plant import Plant
from lake_harness.recorders import Recorder

from orderwire.pipeline import Lake, find_gaps


@pytest.fixture
def plant(servers, tmp_path):
    """A fleet's lake without gaps, whose table is `heat`."""
    with closing(Plant(servers, tmp_path, "fleet")) as plant:
        robot = Recorder(plant)
        robot.write(1, 2)
        robot.announce(2)
        plant.ingest()
        assert gaps(plant, status=0)["complete"]
        yield plant


def test_a_table_with_metadata_and_no_account_is_unknown(plant):
    write_deltalake(plant.root / "own", Lake(plant.root).read_arrow("heat"))
    for selection in ([], [f"--source={plant.site}/r1"], ["--topic=heat"]):
        found = gaps(plant, *selection, status=1)
        listed = [(gap["table"], gap["state"], gap["reason"]) for gap in found["gaps"]]
        assert listed == [("own", "unknown", "no_account")]
        assert (found["complete"], found["unchecked"]) == (False, ["own"])
    assert "selects nothing" in gaps(plant, "--topic=haet", status=1)["warnings"][-1]
    text = run("lake", "gaps", f"--lake={plant.root}", status=1).output
    assert "Not checked: own." in text
    assert "No gaps" not in text


def test_a_table_without_metadata_is_named_but_no_failure(plant):
    write_deltalake(plant.root / "prices", pa.table({"euros": [1]}))
    (plant.root / "notes.txt").write_text("not a table")
    found = gaps(plant, status=0)
    assert (found["gaps"], found["complete"], found["unchecked"]) == ([], False, ["prices"])
    assert found["summary"].startswith("The checked tables have no known gaps. Not checked: prices")


def test_a_lost_account_and_a_parquet_folder_are_unknown(plant):
    shutil.rmtree(plant.root / "_fleet")
    (plant.root / "parquet" / "_spark_metadata").mkdir(parents=True)
    found = find_gaps(Lake(plant.root))
    assert [gap.table for gap in found.gaps if gap.is_failure] == ["heat", "parquet"]
