"""Maintenance between batches keeps a table small, and its retained versions readable."""

import os
import pickle
import shutil
import time

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable, QueryBuilder
from lake_filters import append, fill, write

from orderwire.pipeline import Lake, Maintenance, OptionError, PipelineError, vacuum
from orderwire.pipeline.storage import commits, maintenance, retention, upkeep
from orderwire.pipeline.storage.upkeep import Upkeep


class Table:
    """The table `t`, with one row per batch and a checkpoint after every fifth commit."""

    def __init__(self, folder):
        self.lake, self.root, self.versions = Lake(folder), folder / "t", []
        self.lake.create("t", pa.schema({"id": pa.int64()}))

    def add(self, batches, settings=None):
        keeper = Upkeep(settings)
        for batch in range(len(self.versions), len(self.versions) + batches):
            append(self.lake, "t", pa.table({"id": [batch]}), batch)
            self.versions.append(self.lake.version("t"))
            keeper.run([(self.lake, "t"), (self.lake, "missing")])

    def age(self, hours):
        for file in self.root.rglob("*"):
            moment = file.stat().st_mtime - hours * 3_600
            os.utime(file, (moment, moment))

    def check(self, *batches):
        for batch in batches:
            rows = DeltaTable(self.root, version=self.versions[batch]).to_pyarrow_table()
            assert sorted(rows["id"].to_pylist()) == list(range(batch + 1))

    def count(self, pattern):
        return len(list(self.root.rglob(pattern)))


@pytest.fixture
def table(tmp_path, monkeypatch):
    monkeypatch.setattr("orderwire.pipeline.lake.CHECKPOINT_COMMITS", 5)
    monkeypatch.setattr(upkeep, "CHECKPOINT_COMMITS", 5)
    monkeypatch.setattr(upkeep, "RETAIN_VERSIONS", 0)
    return Table(tmp_path)


@pytest.mark.extended
def test_files_and_checkpoints_stay_few_and_old_versions_readable(table, caplog):
    table.add(12)
    reader, snapshot = DeltaTable(table.root), Lake(table.lake.root).existing("t")
    table.add(88)
    assert len(table.lake.files("t")) < 20
    assert table.count("*.checkpoint.parquet") <= 10
    assert not (table.root / f"_delta_log/{9:020}.checkpoint.parquet").exists()
    assert len(reader.to_pyarrow_table()) == 12
    query = QueryBuilder().register("t", reader).execute("select id from t where id > 1")
    assert len(pa.table(query)) == 10
    assert snapshot.transaction_version("test") == 11
    table.check(0, 19, 20, 57, 99)
    assert caplog.messages == []


def test_a_version_expires_an_hour_after_it_was_superseded(table):
    table.add(30)
    table.age(0.6)
    table.add(10)
    table.age(0.6)
    table.add(1)
    table.check(29, 30, 40)
    assert table.count("part-*") == 21 + 2  # the later batches, and two merged files
    assert table.lake.commit_info("t", 20) is None
    assert Lake(table.lake.root).recorded("t", "test") == 40


def test_the_newest_versions_and_uncommitted_files_stay_for_a_week(table, monkeypatch):
    monkeypatch.setattr(upkeep, "RETAIN_VERSIONS", 1_000)
    table.add(21)
    (uncommitted,) = write(pa.table({"id": [0]}), table.root)
    table.age(167)
    table.add(1)
    table.check(0)
    assert uncommitted.exists()
    table.age(2)
    table.add(1)
    assert sorted(map(str, table.root.rglob("part-*"))) == table.lake.files("t")


@pytest.mark.default_cases
@pytest.mark.parametrize(
    ("settings", "properties", "has_files"),
    [
        (Maintenance(retain_hours=48), {}, True),
        (Maintenance(enabled=False), {}, True),
        (None, {retention.FILE_RETENTION: "interval 2 days"}, True),
        (None, {retention.LOG_RETENTION: "interval 2 days"}, False),
        (None, {retention.LOG_CLEANUP: "false"}, False),
    ],
)
def test_settings_and_table_properties_retain_more(table, settings, properties, has_files):
    table.lake.create("t", table.lake.schema("t"), properties=properties)
    table.add(21, settings)
    table.age(47)
    table.add(1, settings)
    (first,) = table.lake.files("t", table.versions[0])
    assert os.path.exists(first) == has_files
    assert properties.items() <= DeltaTable(table.root).metadata().configuration.items()


def test_checkpoints_forget_removed_files_after_the_retention(table):
    table.add(30, Maintenance(retain_hours=0))
    newest = max(table.root.rglob("*.checkpoint.parquet"))
    assert pq.read_table(newest)["remove"].drop_null().to_pylist() == []


def test_a_vacuum_deletes_superseded_log_entries(table):
    table.add(25, Maintenance(enabled=False))
    assert vacuum(table.lake, "t", 1).log_files == 0
    assert vacuum(table.lake, "t", 0, dry_run=True).log_files == 19 + 3
    vacuum(table.lake, "t", 0)
    assert (table.count("*.checkpoint.parquet"), table.count("0*.json")) == (2, 7)
    table.check(24)


@pytest.mark.parametrize("stalls_in", ["_entries", "put_if_absent"])
def test_a_stalled_writer_cannot_commit_in_place_of_an_expired_version(table, stalls_in):
    original = getattr(commits, stalls_in)

    def stalled(*arguments):
        patch.undo()
        table.add(12)
        vacuum(table.lake, "t", 0)
        return original(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(commits, stalls_in, stalled)
        with pytest.raises(PipelineError, match=r"version 0 .*expired"):
            append(Lake(table.lake.root), "t", pa.table({"id": [-1]}), 0)
    table.check(11)


def test_a_failure_is_reported_and_other_maintenance_is_not_awaited(table, caplog):
    with maintenance.exclusively(table.lake, "t"):
        table.add(20)
    assert (len(table.lake.files("t")), caplog.messages) == (20, [])
    os.truncate(table.lake.files("t")[0], 10)
    table.add(2)
    (warning,) = caplog.messages
    assert warning.startswith("cannot maintain table t, retrying later")
    assert table.lake.rows("t") == 22


def test_partitions_are_merged_sooner_and_completely_once_quiet(tmp_path, monkeypatch):
    lake, keeper = Lake(tmp_path), Upkeep()
    for batch in range(5):
        append(lake, "t", pa.table({"id": [batch] * 20, "part": range(20)}), batch, ["part"])
        keeper.run([(lake, "t")])
    assert len(lake.files("t")) == 40
    later = time.time() + 25 * 3_600
    monkeypatch.setattr(time, "time", lambda: later)
    keeper.run([(lake, "t")])
    assert (len(lake.files("t")), lake.rows("t")) == (20, 100)


def test_a_writers_view_equals_that_of_a_new_reader(tmp_path):
    fill(lake := Lake(tmp_path), "t")
    append(lake, "t", lake.read_arrow("t").sort_by("id").slice(0, 3), 1_000)
    ours, theirs = lake.statistics("t"), pickle.loads(pickle.dumps(lake)).statistics("t")
    # deltalake omits the statistics of the columns that follow a struct.
    assert {path: {key: ours[path][key] for key in theirs[path]} for path in ours} == theirs
    shutil.rmtree(lake.path("t"))
    assert lake.version("t") is None


@pytest.mark.parametrize("hours", [-1, float("nan"), float("inf")])
def test_an_invalid_retention_is_refused(hours):
    with pytest.raises(OptionError, match="must be between 0 and"):
        Maintenance(retain_hours=hours)
