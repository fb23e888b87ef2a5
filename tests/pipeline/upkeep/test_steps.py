"""Maintenance runs in Spark tasks, in short steps that the tables share."""

import json
import math
import os
import time
from contextlib import closing, nullcontext
from threading import Event
from types import SimpleNamespace

import pyarrow as pa
import pytest
from click.testing import CliRunner
from lake_filters import append
from lake_harness.inline_spark import inline_spark
from lake_harness.plant import Plant, Polls

from orderwire.cli import lake as lake_command
from orderwire.pipeline import Lake, Maintenance, vacuum
from orderwire.pipeline.maintenance import compaction, jobs, operations, upkeep
from orderwire.pipeline.maintenance.upkeep import Upkeep, UpkeepPace

NAMES = "abc"


@pytest.fixture(autouse=True)
def small_tiers(monkeypatch):
    monkeypatch.setattr(compaction, "TIER_FILES_MAX", 4)
    monkeypatch.setattr(upkeep, "VISITS_S", math.inf)


@pytest.fixture
def lake(tmp_path):
    lake = Lake(tmp_path)
    for name in NAMES:
        add_files(lake, name)
    return lake


def add_files(lake, name):
    lake.declare(name)
    for _ in range(4):
        append(lake, name, pa.table({"n": [lake.rows(name)]}), lake.rows(name))


def tables(lake):
    return [(lake, name) for name in NAMES]


def file_counts(lake):
    return [len(lake.files(name)) for name in NAMES]


def watch_jobs(spark, monkeypatch, before=lambda tasks: None):
    """Return a list that receives the number of tasks in each job of maintenance."""
    context, sizes = spark.sparkContext, []
    parallelize = context.parallelize

    def watched(tasks, slices):
        if "maintenance of tables; " in context.getLocalProperty("spark.job.description"):
            sizes.append(len(tasks))
            before(tasks)
        return parallelize(tasks, slices)

    monkeypatch.setattr(context, "parallelize", watched)
    return sizes


def test_a_fleet_merges_its_tables_in_one_job(servers, tmp_path, monkeypatch):
    def steps():
        for _ in range(4):
            for topic in topics:
                plant.write(topic)
            yield

    with closing(Plant(servers, tmp_path, "fleet")) as plant:
        topics = plant.add_topic(), plant.add_topic()
        sizes = watch_jobs(plant.spark, monkeypatch)
        plant.ingest(Polls(steps()))
        assert (sizes, plant.stored()) == ([2], list(range(8)))


@pytest.mark.spark
def test_the_command_optimizes_all_tables_in_one_job(spark, lake, monkeypatch):
    sizes = watch_jobs(spark, monkeypatch)
    monkeypatch.setattr(lake_command, "session", lambda *_: nullcontext(spark))
    arguments = [f"--lake={lake.root}", "--master=local[2]", "--json"]
    done = CliRunner().invoke(lake_command.optimize, arguments)
    assert json.loads(done.stdout)["tables"]["c"] == {"files_removed": 4, "files_added": 1}
    assert (sizes, file_counts(lake)) == ([3], [1, 1, 1])


@pytest.mark.parametrize("limit", ["VISITS_S", "STEP_BUDGET", "STEP_COMMITS_MAX"])
def test_a_step_ends_at_its_limit_and_a_busy_table_starves_no_other(lake, monkeypatch, limit):
    monkeypatch.setattr(upkeep, limit, 1e-9)
    keeper = Upkeep()
    for expected in [1, 4, 4], [5, 1, 4], [9, 1, 1], [1, 1, 1]:
        keeper.run(tables(lake))
        assert file_counts(lake) == expected
        add_files(lake, "a")


def test_a_merged_file_is_small_enough_for_a_step_unless_its_size_was_chosen(lake, monkeypatch):
    monkeypatch.setattr(jobs, "STEP_ROWS", 2)
    Upkeep().run([(lake, "a")])
    Upkeep(Maintenance(target_mib=1)).run([(lake, "b")])
    assert file_counts(lake) == [3, 1, 4]


def test_a_poll_without_commits_opens_no_table(lake, monkeypatch):
    keeper = Upkeep()
    keeper.run([*tables(lake), (lake, "missing")], has_time=lambda: True)
    monkeypatch.setattr(lake, "snapshot", pytest.fail)
    keeper.run([*tables(lake), (lake, "missing")], has_commits=False)


def test_repeated_tasks_repeat_no_row_and_a_corrupt_table_fails_no_other(lake, monkeypatch, caplog):
    watch_jobs(spark := inline_spark(), monkeypatch, lambda tasks: tasks[-1]())
    os.truncate(lake.files("a")[0], 10)
    Upkeep(spark=spark).run(tables(lake))
    assert file_counts(lake) == [4, 1, 1]
    assert sorted(lake.read_arrow("c")["n"].to_pylist()) == [0, 1, 2, 3]
    assert "cannot maintain table a" in caplog.text
    assert vacuum(lake, "c", 0).files == 4 + 1


def test_a_failed_job_is_repeated_later(lake, monkeypatch):
    def fail_once(_tasks):
        if len(sizes) == 1:
            raise ConnectionResetError

    sizes = watch_jobs(spark := inline_spark(), monkeypatch, fail_once)
    monkeypatch.setattr(upkeep, "RETRY_S", 0)
    keeper = Upkeep(spark=spark)
    for expected in [4, 4, 4], [1, 1, 1]:
        keeper.run(tables(lake), has_commits=False)
        assert file_counts(lake) == expected


def test_a_restart_repeats_no_recent_vacuum_of_a_long_log(lake, monkeypatch):
    vacuums, started = [], time.time()
    monkeypatch.setattr(upkeep, "LONG_LOG_VERSIONS", 4)
    monkeypatch.setattr(operations, "remove_expired", lambda *given: vacuums.append(given))
    for hours, expected in (0, 1), (5, 1), (7, 2), (-1, 3):
        monkeypatch.setattr(time, "time", lambda hours=hours: started + hours * 3_600)
        Upkeep().run([(lake, "a")])
        assert len(vacuums) == expected


def test_maintenance_gets_idle_time_and_a_share_of_lasting_load(monkeypatch):
    def granted_s(busy_s, *, is_behind=False):
        nonlocal now
        pace.start_poll(5)
        now += busy_s
        paused_at = now
        with pace.pause(Event(), is_behind=is_behind) as has_time:
            while has_time():
                now += 1
        return now - paused_at

    now = 0
    monkeypatch.setattr(upkeep, "time", SimpleNamespace(monotonic=lambda: now))
    pace = UpkeepPace()
    assert granted_s(1, is_behind=True) == 0
    assert [granted_s(busy_s) for busy_s in (1, 0, 20, 20, 0)] == [4, 5, 0, 4, 5]
