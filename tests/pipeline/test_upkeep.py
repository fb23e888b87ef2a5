"""Maintenance between batches keeps a table small, and its retained versions readable."""

import os
import pickle
import shutil
import time
from importlib import metadata

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable, QueryBuilder, write_deltalake
from deltalake.exceptions import DeltaError
from lake_filters import append, fill, write

from orderwire.pipeline import Lake, Maintenance, OptionError, PipelineError, vacuum
from orderwire.pipeline.maintenance import compaction, jobs, operations, settings, upkeep
from orderwire.pipeline.maintenance.upkeep import Upkeep
from orderwire.pipeline.storage import commits, retention

FILES, LOG = retention.FILE_RETENTION, retention.LOG_RETENTION
STORED_SETTINGS = '{"version":1,"retain_hours":1000,"target_mib":5}'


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
            rows = (
                DeltaTable(self.root, version=self.versions[batch]).to_pyarrow_dataset().to_table()
            )
            assert sorted(rows["id"].to_pylist()) == list(range(batch + 1))

    def properties(self):
        return DeltaTable(self.root).metadata().configuration

    def set(self, properties):
        self.lake.create("t", self.lake.schema("t"), properties=properties)

    def has_first_file(self):
        return (self.root / "data/test/0").exists()

    def count(self, pattern):
        return len(list(self.root.rglob(pattern)))


@pytest.fixture
def table(tmp_path, monkeypatch):
    monkeypatch.setattr("orderwire.pipeline.storage.lake.CHECKPOINT_COMMITS", 5)
    monkeypatch.setattr(upkeep, "CHECKPOINT_COMMITS", 5)
    return Table(tmp_path)


def selected(reader):
    return len(
        pa.table(QueryBuilder().register("t", reader).execute("select * from t where id > 1"))
    )


@pytest.mark.xfail(
    not metadata.version("deltalake").startswith("1.6."),
    strict=True,
    raises=DeltaError,
    reason="deltalake reads its checkpoint again for each query, and only the last five stay",
)
def test_a_reader_that_opened_the_table_long_ago_can_start_a_query(table):
    table.add(12)
    reader = DeltaTable(table.root)
    table.add(88)
    assert len(reader.to_pyarrow_dataset().to_table()) == 12
    assert selected(reader) == 10


def test_files_and_checkpoints_stay_few_and_old_versions_readable(table, caplog):
    table.add(12)
    reader, snapshot = DeltaTable(table.root), Lake(table.lake.root).existing("t")
    dataset = reader.to_pyarrow_dataset()
    table.add(20)
    assert selected(reader) == 10
    table.add(68)
    assert len(table.lake.files("t")) < 20
    assert table.count("*.checkpoint.parquet") <= 13
    assert not (table.root / f"_delta_log/{9:020}.checkpoint.parquet").exists()
    assert len(dataset.to_table()) == 12
    assert snapshot.transaction_version("test") == 11
    table.check(0, 19, 20, 57, 99)
    assert caplog.messages == []


def test_a_version_expires_after_it_was_superseded_for_the_given_time(table):
    table.add(30, Maintenance(retain_hours=1))
    table.age(0.6)
    table.add(10)
    table.age(0.6)
    table.add(1)
    table.check(29, 30, 40)
    assert table.count("part-*") == 21 + 2  # the later batches, and two merged files
    assert table.lake.commit_info("t", 20) is None
    assert Lake(table.lake.root).recorded("t", "test") == 40
    assert not {FILES, LOG} & table.properties().keys()


def test_by_default_files_stay_for_a_week_and_the_log_for_thirty_days(table):
    table.add(21)
    (uncommitted,) = write(pa.table({"id": [0]}), table.root)
    table.age(167)
    table.add(1)
    table.check(0)
    assert uncommitted.exists()
    table.age(2)
    table.add(1)
    assert sorted(map(str, table.root.rglob("part-*"))) == table.lake.files("t")
    for days, has_log in ((22, True), (2, False)):
        table.age(days * 24)
        table.add(1)
        assert (table.lake.commit_info("t", 0) is not None) == has_log
    assert not {FILES, LOG} & table.properties().keys()


@pytest.mark.parametrize(
    ("settings", "properties", "has_files"),
    [
        (Maintenance(retain_hours=1), {FILES: "interval 90 days"}, True),
        (Maintenance(enabled=False), {}, True),
        (None, {FILES: "interval 13 weeks"}, True),
        (None, {FILES: "interval 90 days", LOG: "interval 1 day"}, True),
        (Maintenance(retain_hours=1), {LOG: "interval 90 days"}, False),
        (None, {retention.LOG_CLEANUP: "false"}, False),
    ],
)
def test_settings_and_table_properties_retain_more(table, settings, properties, has_files):
    table.set(properties)
    table.add(21, settings)
    table.age(89 * 24)
    table.add(1, settings)
    assert table.has_first_file() == has_files
    assert table.lake.commit_info("t", 0) is not None
    assert properties.items() <= table.properties().items()


def test_a_table_remembers_its_settings_and_other_programs_keep_its_versions(table, caplog):
    table.add(21, Maintenance(retain_hours=1_000, target_mib=5))
    assert table.properties()[FILES] == table.properties()[LOG] == "interval 3600000 seconds"
    assert table.properties()[settings.PROPERTY] == STORED_SETTINGS
    table.age(999)
    table.add(1)
    assert (vacuum(table.lake, "t").files, caplog.messages) == (0, [])
    table.add(1, Maintenance(retain_hours=24))
    (warning,) = caplog.messages
    assert "for 1000 hours instead of 24" in warning
    table.check(0)
    assert settings.in_effect(Maintenance(), table.lake.existing("t")).target_mib == 5


@pytest.mark.parametrize("stored", ['{"version":2}', "[]", '{"version":1,"retain_hours":-1}'])
def test_nothing_is_deleted_under_unreadable_settings(table, stored):
    table.set({settings.PROPERTY: stored})
    with pytest.raises(PipelineError, match=r"orderwire\.maintenance=.*or else unset it"):
        vacuum(table.lake, "t")


def test_an_override_shortens_the_retention_for_all_programs(table):
    table.set({FILES: "interval 90 days"})
    table.add(30, Maintenance(retain_hours=0, override_retention=True))
    table.add(1)
    assert not table.has_first_file()
    assert table.properties()[FILES] == table.properties()[LOG] == "interval 0 seconds"
    newest = max(table.root.rglob("*.checkpoint.parquet"))
    assert pq.read_table(newest)["remove"].drop_null().to_pylist() == []


@pytest.mark.parametrize(
    ("former", "marked", "given", "after", "has_files"),
    [
        ("interval 3600 seconds", True, None, "interval 7 days", True),
        ("interval 3600 seconds", True, 1, "interval 7 days", False),
        ("interval 3600 seconds", False, None, "interval 3600 seconds", False),
        ("interval 2592000 seconds", True, None, "interval 2592000 seconds", True),
    ],
)
def test_only_the_hour_that_an_earlier_release_set_is_undone(
    table, former, marked, given, after, has_files
):
    table.set({FILES: former, retention.MAINTAINED: former if marked else "custom"})
    table.add(21, Maintenance(retain_hours=given))
    table.age(167)
    table.add(1)
    assert (table.properties()[FILES], table.has_first_file()) == (after, has_files)


@pytest.mark.parametrize(
    "text",
    [
        "interval 90 days",
        " 90 DAYS ",
        "INTERVAL 12 weeks 5 day 23 hours 59 minutes 59.5 seconds 500 milliseconds",
        "interval + 91 days -24 hours 0 months 0 years",
        "7776000. seconds",
    ],
)
def test_a_vacuum_respects_a_foreign_table_unless_it_is_overridden(table, text, caplog):
    for mode in ("error", "overwrite"):
        write_deltalake(table.root / "../other", pa.table({"n": [1]}), mode=mode)
    table.root = table.root.parent / "other"
    DeltaTable(table.root).alter.set_table_properties({FILES: text})
    table.age(90 * 24 - 1)
    assert (vacuum(table.lake, "other").files, caplog.messages) == (0, [])
    assert vacuum(table.lake, "other", 168).files == 0
    assert "add --override-retention" in caplog.text
    assert vacuum(table.lake, "other", 168, override_retention=True, dry_run=True).files == 1
    table.age(2)
    assert (vacuum(table.lake, "other").files, table.lake.version("other")) == (1, 2)


@pytest.mark.parametrize("text", ["interval 1 month", "interval -1 day", "10 years", "90", ""])
def test_a_vacuum_refuses_a_retention_that_delta_refuses(table, text):
    table.set({FILES: text})
    with pytest.raises(PipelineError, match="set it to a duration"):
        vacuum(table.lake, "t")


@pytest.mark.parametrize("text", ["90 days", "interval 6 days 12 weeks"])
def test_a_checkpoint_and_its_clean_up_understand_every_spelling(table, text, monkeypatch):
    table.set({FILES: text, LOG: text})
    table.add(2, Maintenance(enabled=False))
    with monkeypatch.context() as patch:
        patch.setattr(commits, "_now_ms", lambda: int(time.time() - 40 * 86_400) * 1_000)
        groups = [table.lake.files("t")[:1]]
        jobs.complete(None, compaction.merging(table.lake, "t", table.lake.existing("t"), groups))
        table.lake.set_properties("t", table.lake.existing("t"), {"other": "1"})
    table.age(40 * 24)
    table.add(6, Maintenance(enabled=False))
    newest = max(table.root.rglob("*.checkpoint.parquet"))
    assert len(pq.read_table(newest)["remove"].drop_null()) == 1
    assert table.lake.commit_info("t", 0) is not None
    assert table.properties()[FILES] == table.properties()[LOG] == "interval 90 days"


def test_a_longer_vacuum_is_remembered(table):
    table.add(21)
    table.age(700)
    assert vacuum(table.lake, "t", 720).files == vacuum(table.lake, "t").files == 0
    table.add(1)
    table.check(0)


def test_a_long_log_keeps_few_checkpoints_and_one_near_each_recent_version(tmp_path, monkeypatch):
    monkeypatch.setattr("pathlib.Path.exists", lambda _: True)
    kept = []
    for newest in range(99, 270_000, 100):  # 30 days at a trigger of 10 s
        kept.append(newest)
        for file in retention._superseded(tmp_path, kept):
            kept.remove(int(file.name[:20]))
    assert len(kept) <= 25
    for age in (1_000, 8_640, 60_000):
        assert max(each for each in kept if each <= newest - age) >= newest - 3 * age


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
    with operations.exclusively(table.lake, "t"):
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
    monkeypatch.setattr(time, "monotonic", lambda now=time.monotonic: now() + 25 * 3_600)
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


def test_a_history_of_very_many_files_is_reported_with_its_remedy(table, caplog, monkeypatch):
    monkeypatch.setattr(operations, "USUAL_FILES_MAX", 10)
    table.add(1)
    assert "the history of table t" not in caplog.text
    table.add(6, Maintenance(enabled=False))
    table.add(1)
    assert "raise the ingest's --trigger, such as to 10s, or lower --retain-hours" in caplog.text


def test_tables_that_commit_together_spread_their_checkpoints(tmp_path):
    lake = Lake(tmp_path)
    tables = [lake.prepare(f"t{number}", pa.schema([("id", pa.int64())])) for number in range(11)]
    intervals = [int(each.metadata().configuration["delta.checkpointInterval"]) for each in tables]
    assert intervals == [100] * 5 + [99] * 5 + [98]
