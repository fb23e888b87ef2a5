"""Whether another program removed rows follows from a commit's actions, not from its name."""

import json

import pyarrow as pa
import pytest
from lake_filters import append

from orderwire.pipeline import Lake
from orderwire.pipeline.storage.delta_log import log_file


@pytest.fixture
def lake(tmp_path):
    append(lake := Lake(tmp_path), "t", pa.table({"id": [1, 2]}), 0)
    append(lake, "t", pa.table({"id": [3]}), 1)
    return lake


def commit(lake, info, *actions):
    lines = "".join(f"{json.dumps(each)}\n" for each in ({"commitInfo": info}, *actions))
    log_file(lake.path("t"), lake.version("t") + 1).write_text(lines)


@pytest.mark.parametrize("operation", ["CHANGE COLUMN", "CLUSTER BY", "MERGE", "DELETE", "NEW"])
def test_a_commit_without_remove_actions_keeps_the_rows(lake, operation):
    commit(lake, {"operation": operation})
    assert lake.removals("t", 0) == ([], True)


@pytest.mark.parametrize(
    "info",
    [{"operation": "OPTIMIZE"}, {"operation": "WRITE", "operationParameters": {"mode": "Append"}}],
)
def test_a_removed_file_counts_whatever_the_operation_is_called(lake, info):
    path = min(file["path"] for file in lake.statistics("t").values())
    commit(lake, info, {"remove": {"path": path, "dataChange": True}})
    assert lake.removals("t", 0) == ([info["operation"]], True)


def test_only_the_deletion_and_the_restore_count_among_deltalakes_operations(lake):
    table = lake.delta("t")
    table.alter.set_column_metadata("id", {"comment": "the serial number"})
    table.alter.set_table_description("readings")
    table.delete("id = 7")
    table.optimize.compact()
    table.delete("id = 1")
    table.restore(table.version() - 1)
    table.vacuum(0, dry_run=False, enforce_retention_duration=False)
    assert lake.removals("t", 0) == (["RESTORE", "DELETE"], True)
