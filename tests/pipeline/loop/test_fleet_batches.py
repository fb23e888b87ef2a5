"""What a fleet's batch costs, and what its tables remember without files of their own."""

import json
import shutil
from collections import Counter
from contextlib import closing, contextmanager
from unittest.mock import patch

import pytest
from lake_harness.ingest_model import Killed
from lake_harness.plant import Plant, expired_leases
from lake_harness.robots import Robots, version
from polling import DEADLINE_S

from orderwire import Schema
from orderwire.pipeline import Lake, LakeError, Recovery, find_gaps, status, vacuum
from orderwire.pipeline.ingestion.fleet.table import FleetTable
from orderwire.pipeline.ingestion.typed.task import DecodeTask
from orderwire.pipeline.storage import checkpoints, delta_log
from orderwire.records.records import SCHEMA_HEADER
from orderwire.records.schema_topic import reference


@pytest.fixture
def plant(servers, tmp_path):
    with closing(Plant(servers, tmp_path, "fleet")) as made:
        yield made


@contextmanager
def killed_at(owner, name):
    with patch.object(owner, name, side_effect=Killed), pytest.raises(Killed):
        yield


def after_first_decoding(act):
    decode, pending = DecodeTask.__call__, [act]

    def observed(task, part):
        report = decode(task, part)
        if pending:
            pending.pop()()
        return report

    return patch.object(DecodeTask, "__call__", observed)


def log_types(plant, count, *values):
    """Log the values with each of these many schemas, which give them a table each."""
    for number in range(count):
        headers = {SCHEMA_HEADER: reference(Schema(f"type{number}", "json"))}
        for value in values:
            plant.producer.produce(plant.topics[0], value, headers=headers)
    assert plant.producer.flush(DEADLINE_S) == 0


def jobs_of_ingest(plant, **options):
    context = plant.spark.sparkContext
    with patch.object(context, "parallelize", wraps=context.parallelize) as job:
        plant.ingest(table_per="type", **options)
    return job.call_count


def unlisted_files(lake):
    listed = {file for name in lake.tables() for file in lake.files(name)}
    return {str(file) for file in lake.root.glob("*/data/**/*.parquet")} - listed


@pytest.mark.parametrize("tables", [1, 3, 60])
def test_the_number_of_jobs_does_not_depend_on_the_tables(plant, tables):
    """A start takes two jobs to route records, and two to decode them with unknown schemas."""
    plant.add_topic()
    log_types(plant, tables, '{"x": 1}', "{")
    jobs = {"new": jobs_of_ingest(plant)}
    log_types(plant, tables, '{"x": 1.5, "y": 1}')
    jobs["widened"] = jobs_of_ingest(plant)
    log_types(plant, tables, '{"x": 2}')
    with killed_at(FleetTable, "append"):
        jobs_of_ingest(plant)
    jobs["completed"] = jobs_of_ingest(plant)
    jobs["retried"] = jobs_of_ingest(plant, retry_dead_letters=True)
    assert jobs == {"new": 4, "widened": 6, "completed": 2, "retried": 2}
    lake = Lake(plant.root)
    assert Counter(map(lake.rows, lake.tables())) == {3: tables, 1: tables}


def test_a_table_gets_only_its_own_schemas_and_commits_once_per_batch(servers, tmp_path):
    robots = Robots(servers, tmp_path)
    for name in "ab":
        robots.log("r1", version(f"int32 {name}"), {name: 1}, topic=name)
    decode = DecodeTask.__call__
    with patch.object(DecodeTask, "__call__", autospec=True, side_effect=decode) as calls:
        assert robots.ingest() == {"a": 1, "b": 1}
    assert max(len(call.args[0].schemas) for call in calls.call_args_list) == 1
    robots.log("r1", version("int32 a"), {"a": 2}, topic="a")
    robots.ingest()
    assert (robots.lake.version("a"), robots.lake.version("b")) == (2, 1)


def test_a_batch_adds_one_data_file_and_one_log_entry(plant):
    heat, flow = plant.add_topic(), plant.add_topic()
    plant.write(flow)
    for _ in range(3):
        before = set(plant.root.glob("[!_]*/**/*"))
        plant.write(heat, 2)
        plant.write(heat, undecodable=True)
        plant.ingest()
    added = set(plant.root.glob("[!_]*/**/*")) - before
    assert sorted((each.relative_to(plant.root).parts[:2], each.suffix) for each in added) == [
        ((table, folder), suffix)
        for table in ("heat", "heat_dead_letters")
        for folder, suffix in (("_delta_log", ".json"), ("data", ".parquet"))
    ]
    assert len(list(plant.root.glob("_fleet/records/*"))) == 2  # each table's last commit


def test_a_task_stages_all_tables_in_one_file(plant):
    plant.add_topic()
    log_types(plant, 4, *(json.dumps({"x": number}) for number in range(3)))
    with killed_at(FleetTable, "append"):
        plant.ingest(table_per="type")
    assert len(list(plant.root.glob("_fleet/staged/*/*"))) == 2  # before and after routing
    assert sum(gap.count for gap in find_gaps(Lake(plant.root)).gaps) == 12
    assert list(plant.ingest(table_per="type").rows.values()) == [3] * 4


def test_only_a_table_that_exceeds_a_cores_share_gets_several_files(plant, monkeypatch):
    monkeypatch.setattr("orderwire.pipeline.log.shares.ONE_TASK_ROWS_MAX", 0)
    monkeypatch.setattr("orderwire.pipeline.ingestion.fleet.destination.TASK_BYTES_MAX", 0)
    monkeypatch.setattr("orderwire.pipeline.ingestion.fleet.tasks.DIVIDED_BYTES", 0)
    monkeypatch.setattr("orderwire.pipeline.ingestion.fleet.tasks.BATCH_BYTES", 0)
    for count in (20, 1) * 3:
        plant.write(plant.add_topic(), count)
    plant.ingest()
    assert [len(Lake(plant.root).files(name)) for name in ("heat", "flow")] == [2, 1]
    assert plant.stored() == list(range(63))


@pytest.mark.parametrize("moment", [(Lake, "prepare"), (FleetTable, "append")])
def test_the_files_of_a_failed_attempt_are_deleted(plant, moment):
    plant.write(where := plant.add_topic())
    plant.write(where, undecodable=True)
    with killed_at(DecodeTask, "__call__"):
        plant.ingest()
    with killed_at(*moment):
        plant.ingest()
    assert len(unlisted_files(Lake(plant.root))) == 2
    plant.ingest()
    assert unlisted_files(Lake(plant.root)) == set()
    assert plant.stored() == [0, 1]


def test_a_vacuum_deletes_a_stalled_writers_files_only_after_a_takeover(plant):
    def vacuum_and_take_over():
        (file,) = unlisted_files(lake)
        assert vacuum(lake, "heat", 0).files == 0
        shutil.copy(file, plant.root / "late")
        plant.ingest()
        shutil.move(plant.root / "late", file)
        assert vacuum(lake, "heat", 0).files == 1

    lake = Lake(plant.root)
    plant.write(where := plant.add_topic())
    plant.ingest()
    plant.write(where)
    with expired_leases(), after_first_decoding(vacuum_and_take_over):
        plant.ingest()
    assert plant.stored() == [0, 1]


@pytest.mark.parametrize("change", ["optimize", "delete", "restore"])
def test_a_quiet_table_is_checked_after_its_commits_have_expired(plant, change):
    quiet, busy, lake = plant.add_topic(), plant.add_topic(), Lake(plant.root)
    plant.write(quiet, 2)
    plant.ingest(rows_max=1)
    plant.write(busy, 2)
    plant.ingest(rows_max=1)
    delta = lake.delta("heat")
    if change == "optimize":
        delta.optimize.compact()
    elif change == "delete":
        delta.delete("n = 1")
    else:
        delta.restore(1)
    delta.vacuum(0, dry_run=False, enforce_retention_duration=False)
    checkpoints.checkpoint(lake.path("heat"), newest := lake.version("heat"))
    for number in range(newest):
        delta_log.log_file(lake.path("heat"), number).unlink()

    assert status(lake, "heat").offsets == {quiet[0]: {0: 2}, busy[0]: {0: 2}}
    assert bool(find_gaps(lake).gaps) == (change != "optimize")
    if change != "optimize":
        with pytest.raises(LakeError, match="--accept-deleted-rows"):
            plant.ingest()
        plant.ingest(recovery=Recovery(accept_deleted_rows=True))
    plant.write(quiet)
    plant.ingest()
    assert plant.stored() == ([0, 1, 2, 3, 4] if change == "optimize" else [0, 2, 3, 4])
