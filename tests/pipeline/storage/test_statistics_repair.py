"""Maintenance corrects the statistics of releases up to 0.6.0 once, and changes no row."""

import json
from pathlib import Path

import pyarrow as pa
import pytest
from deltalake.exceptions import CommitFailedError
from lake_filters import append, fill_as_released, wrong_filters

from orderwire.pipeline.maintenance import operations, repair
from orderwire.pipeline.maintenance.upkeep import Upkeep
from orderwire.pipeline.storage import batches
from orderwire.pipeline.storage.delta_log import logged_field, read_commit
from orderwire.pipeline.storage.lake import Lake

CORRECT = [f"2026-01-01T00:00:0{second}.900Z" for second in range(3)]


@pytest.fixture
def lake(tmp_path):
    fill_as_released(Lake(tmp_path), "t")
    lake = Lake(tmp_path)
    lake.declare("t")
    return lake


def least_times(lake):
    table = lake.existing("t")
    paths = [entry["path"] for entry in table.files.values()]
    logged = logged_field(table.root, table.version(), paths, "stats").values()
    return sorted(json.loads(each).get("minValues", {}).get("_time", "") for each in logged)


def ages(lake):
    return {file: entry["modification_time"] for file, entry in lake.statistics("t").items()}


def test_steps_correct_each_old_file_once_and_change_no_data(lake, monkeypatch):
    lake.delta("t").create_checkpoint()
    append(lake, "t", pa.table({"text": ["2026-01-01T00:00:00.123456Z"]}), 3)
    version, before = lake.version("t"), ages(lake)
    opened, restated = [], batches.restated
    monkeypatch.setattr(batches, "restated", lambda *it: opened.append(it[1]) or restated(*it))
    monkeypatch.setattr(repair, "STEP_FILES", 2)
    repair.correct_all(lake, "t")
    assert (len(opened), lake.version("t"), ages(lake)) == (3, version + 3, before)
    for number in range(version + 1, version + 4):
        for action in read_commit(lake.path("t"), number):
            assert action.keys() <= {"commitInfo", "metaData"} or not action["add"]["dataChange"]
    lake.delta("t").create_checkpoint()
    assert least_times(lake) == ["", *CORRECT]
    assert wrong_filters(lake, "t") == []
    assert not repair.is_due(Lake(lake.root).existing("t"))


def maintain(lake, name):
    Upkeep().run([(lake, name)], has_time=lambda: True)


@pytest.mark.parametrize("action", [maintain, operations.repair])
def test_an_ingest_and_the_command_correct_an_old_table(lake, monkeypatch, action):
    monkeypatch.setattr(repair, "STEP_FILES", 2)
    before = ages(lake)
    action(lake, "t")
    assert (least_times(lake), ages(lake)) == (CORRECT, before)
    assert not repair.is_due(lake.existing("t"))


def test_a_new_table_is_not_checked(tmp_path):
    append(lake := Lake(tmp_path), "t", pa.table({"id": [1]}), 0)
    assert not repair.is_due(lake.existing("t"))


def test_a_step_follows_a_batch(lake):
    table = lake.existing("t")
    append(Lake(lake.root), "t", pa.table({"text": ["new"]}), 3)
    assert not repair.is_due(repair.step(lake, "t", table))
    assert least_times(lake) == ["", *CORRECT]


def test_a_step_revives_no_removed_file(lake):
    table = lake.existing("t")
    lake.delta("t").delete()
    with pytest.raises(CommitFailedError):
        repair.step(lake, "t", table)
    assert lake.files("t") == []


def test_a_missing_file_is_reported_and_the_others_are_corrected(lake, caplog):
    Path(missing := lake.files("t")[0]).unlink()
    repair.correct_all(lake, "t")
    assert least_times(lake)[1:] == CORRECT[1:]
    assert missing in caplog.text
