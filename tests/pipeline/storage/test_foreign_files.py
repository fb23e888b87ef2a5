"""Tables stay correct after another program has rewritten or configured them."""

import json
import os
from datetime import UTC, datetime

import pyarrow as pa
import pytest
from deltalake import DeltaTable, write_deltalake
from lake_filters import append
from lake_harness.delta_spark import optimize_as_spark
from lake_harness.foreign_tables import CITIES, Cities

from orderwire.pipeline.errors import InterferenceError, LakeError
from orderwire.pipeline.maintenance import compaction
from orderwire.pipeline.maintenance.operations import Optimized, optimize, repair, status, vacuum
from orderwire.pipeline.storage.lake import Lake


@pytest.fixture
def lake(tmp_path):
    return Lake(tmp_path)


@pytest.fixture
def table(lake):
    table = Cities(lake, ["São Paulo", "a%20b*", None])
    optimize_as_spark(lake, "t")
    return table


def meanwhile(monkeypatch, change):
    """Make a change after the next compaction has opened the table."""
    plan = compaction.plan

    def planned(*arguments):
        monkeypatch.undo()
        groups = plan(*arguments)
        change()
        return groups

    monkeypatch.setattr(compaction, "plan", planned)


@pytest.mark.parametrize("widen", [False, True])
def test_files_of_spark_are_replaced(lake, widen):
    table = Cities(lake)
    optimize_as_spark(lake, "t")
    before = lake.delta("t").metadata()
    table.update(widen=widen)
    assert lake.rows("t") == len(table.rows)
    table.check()
    assert (lake.delta("t").metadata().id, lake.removals("t", 0)) == (before.id, ([], True))


@pytest.mark.parametrize("statistics", [True, False])
def test_files_of_spark_are_read_repaired_and_merged(lake, statistics):
    table = Cities(lake)
    optimize_as_spark(lake, "t", statistics=statistics)
    table.check()
    assert status(lake, "t").rows == len(table.rows)
    assert repair(lake, "t").files == len(CITIES)
    table.check()
    table.append()
    assert optimize(lake, "t") == Optimized(2 * len(CITIES), len(CITIES))
    table.check()


def test_the_log_is_checkpointed_by_commits_that_name_files_of_spark(lake, table):
    lake.delta("t").alter.set_table_properties({"delta.checkpointInterval": "10"})
    while lake.version("t") < 9:
        repair(lake, "t")
    for commit in (lake.path("t") / "_delta_log").glob("*[0-8].json"):
        commit.unlink()
    table.update()
    table.check()


def test_a_file_with_an_absolute_path_is_replaced(lake):
    table = Cities(lake, ["x"])
    commit = lake.path("t") / f"_delta_log/{1:020}.json"
    commit.write_text(commit.read_text().replace('"data/', f'"{lake.path("t").as_uri()}/data/'))
    table.update()
    table.check()


def test_replacing_files_of_spark_fails_after_another_commit(lake, table):
    opened, files = lake.delta("t"), lake.files("t")
    table.append()
    with pytest.raises(InterferenceError, match="run again"):
        lake.rewrite("t", opened, [], "other", 0, removed=files)
    table.check()


@pytest.mark.parametrize("by_spark", [False, True])
def test_a_compaction_follows_appends_but_no_rewrite(lake, monkeypatch, by_spark):
    table = Cities(lake, ["São Paulo"])
    for change, merged in [
        (table.append, Optimized(2 if by_spark else 4, 1)),
        (lambda: optimize_as_spark(lake, "t"), Optimized(0, 0)),
        (table.update, Optimized(0, 0)),
    ]:
        if by_spark:
            optimize_as_spark(lake, "t")
        table.append()
        meanwhile(monkeypatch, change)
        assert optimize(lake, "t") == merged
        table.check()


def test_vacuum_keeps_files_of_spark_for_the_retention_and_no_longer(lake, table):
    version, written = lake.version("t"), lake.files("t")
    os.link(written[0], orphan := lake.path("t") / "city=a%2520b%2A/orphan.parquet")
    table.update()
    for file in written:
        os.utime(file, (0, 0))
    assert (vacuum(lake, "t", 1).files, orphan.exists()) == (1, False)
    assert len(lake.read_arrow("t", version=version)) == len(table.rows)
    vacuum(lake, "t", 0)
    assert sorted(map(str, lake.path("t").rglob("part-*"))) == lake.files("t")
    table.check()


def test_maintenance_leaves_folders_that_start_with_an_underscore(lake):
    write_deltalake(lake.root / "t", pa.table({"id": [1], "_key": ["a"]}), partition_by="_key")
    append(lake, "t", pa.table({"id": [2], "_key": ["a"]}), 0, ["_key"])
    kept = [lake.path("t") / folder / "1/part.parquet" for folder in ("_keys", "_other")]
    for file in kept:
        file.parent.mkdir(parents=True)
        file.write_bytes(b"PAR1")
    assert (optimize(lake, "t"), vacuum(lake, "t", 0).files) == (Optimized(2, 1), 2)
    assert all(file.exists() for file in kept)


@pytest.mark.parametrize(
    "cities", [["__HIVE_DEFAULT_PARTITION__", None, "null"], ["Ж" * 55, "x" * 300, "..", "\0\n"]]
)
def test_optimize_keeps_any_partition_value(lake, cities):
    table = Cities(lake, cities)
    assert optimize(lake, "t") == Optimized(3 * len(cities), len(cities))
    vacuum(lake, "t", 0)
    table.check()


def test_optimize_keeps_the_partitions_and_columns_of_another_program(lake):
    rows = pa.table({"offset": [1], "more": ["a"], "hour": [datetime(2024, 3, 9, 16, tzinfo=UTC)]})
    for name, partition_by in (("raw_messages", None), ("t", "hour")):
        for _ in range(2):
            write_deltalake(lake.root / name, rows, partition_by=partition_by, mode="append")
        assert optimize(lake, name) == Optimized(2, 1)
        assert lake.delta(name).to_pyarrow_dataset().to_table().to_pylist() == rows.to_pylist() * 2


def test_an_empty_partition_value_is_reported(lake, caplog):
    append(lake, "t", pa.table({"id": [1, 2], "city": ["", ""]}), 0, ["city"])
    assert "2 rows have an empty string in partition column city" in caplog.text


@pytest.mark.parametrize("widen", [False, True])
def test_an_append_only_table_refuses_only_the_replacement_of_rows(lake, table, widen):
    DeltaTable(lake.path("t")).alter.set_table_properties({"delta.appendOnly": "true"})
    version = lake.version("t")
    with pytest.raises(LakeError, match=r"delta\.appendOnly=true.*set it to false"):
        table.update(widen=widen)
    assert lake.version("t") == version
    table.append()
    optimize(lake, "t")
    table.check()


@pytest.mark.parametrize("by_spark", [False, True])
def test_an_unsupported_feature_is_not_called_a_conflict(lake, by_spark):
    table = Cities(lake, ["São Paulo"])
    if by_spark:
        optimize_as_spark(lake, "t")
    protocol = {"minReaderVersion": 1, "minWriterVersion": 7, "writerFeatures": ["rowTracking"]}
    commit = lake.path("t") / f"_delta_log/{lake.version('t') + 1:020}.json"
    commit.write_text(json.dumps({"protocol": protocol}))
    for change in (table.update, lambda: repair(lake, "t")):
        with pytest.raises(LakeError, match=r"(?i)rowTracking.*turn that feature off"):
            change()


def test_a_bound_before_the_year_1_is_unknown(lake):
    """Spark writes it for the first of January 1 in a zone east of Greenwich."""
    append(lake, "t", pa.table({"at": [datetime(1, 1, 1, tzinfo=UTC)]}), 0)
    commit = lake.path("t") / f"_delta_log/{1:020}.json"
    commit.write_text(commit.read_text().replace("00:00:00.000Z", "00:00:00.000+00:53", 1))
    ((file, logged),) = lake.statistics("t").items()
    assert (logged["min.at"], logged["max.at"].year, lake.files("t")) == (None, 1, [file])


def test_a_table_with_local_timestamps_is_writable_after_a_property_has_changed(lake):
    rows = [{"id": day, "at": datetime(2026, 1, day)} for day in (1, 2)]
    append(lake, "t", pa.Table.from_pylist(rows[:1]), 0)
    DeltaTable(lake.path("t")).alter.set_table_properties({"delta.appendOnly": "false"})
    append(lake, "t", pa.Table.from_pylist(rows[1:]), 1)
    optimize(lake, "t")
    assert lake.read_arrow("t").sort_by("id").to_pylist() == rows
