"""A table that lacks batches gets them again, and in a fleet it stops no other table."""

import re
import shutil
from contextlib import closing
from unittest.mock import patch

import pytest
from lake_harness.ingest_model import Killed
from lake_harness.lost_commits import (
    check_complete,
    commits_of,
    ingest_batches,
    replace_commit,
    write_both,
)
from lake_harness.plant import Plant, Polls
from lake_harness.recorders import totals

from orderwire.cli.ingest.service import IngestService
from orderwire.pipeline import Lake, LakeError, Recovery, find_gaps, vacuum
from orderwire.pipeline.erasure.device import Device
from orderwire.pipeline.erasure.erase import erase
from orderwire.pipeline.ingestion.fleet import destination, members
from orderwire.pipeline.ingestion.fleet.table import FleetTable
from orderwire.pipeline.ingestion.typed.task import DecodeTask
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.pipeline.maintenance import upkeep
from orderwire.pipeline.storage.delta_log import log_file

ACCEPT = Recovery(accept_deleted_rows=True)


@pytest.fixture
def plant(servers, tmp_path):
    with closing(Plant(servers, tmp_path, "fleet")) as made:
        made.heat, made.flow = made.add_topic(), made.add_topic()
        made.lake = Lake(tmp_path)
        yield made


@pytest.mark.parametrize("recovery", [Recovery(), ACCEPT], ids=["plain", "accepting"])
@pytest.mark.parametrize("replaced", [[3], [2, 3], [1], [0], [0, 2], [1, 3], [0, 1, 2, 3]], ids=str)
def test_replaced_commits_are_read_again(plant, replaced, recovery):
    ingest_batches(plant, 4)
    versions = commits_of(plant.lake, "heat")
    for each in replaced:
        replace_commit(plant.lake, "heat", versions[each])
    write_both(plant)
    plant.ingest(recovery=recovery)
    check_complete(plant)


@pytest.mark.parametrize("kind", ["raw", "typed"])
@pytest.mark.parametrize("replaced", [[3], [1], [0, 2], [1, 3]], ids=str)
def test_a_single_table_gets_the_rows_of_replaced_commits_again(plant, kind, replaced):
    plant.kind, table = kind, {"raw": "raw_messages", "typed": "plant"}[kind]
    for _ in range(2):
        ingest_batches(plant, 4)
        versions = commits_of(Lake(plant.root), table)[-4:]
        for each in replaced:
            replace_commit(Lake(plant.root), table, versions[each])
        plant.ingest()
        assert plant.stored() == list(range(plant.count))
    assert totals(find_gaps(Lake(plant.root)))[2:] == (0, 0)


@pytest.mark.parametrize("lost", ["heat", "heat heat_dead_letters", "heat flow"])
def test_a_deleted_table_is_filled_again(plant, lost):
    ingest_batches(plant, 3)
    for name in lost.split():
        shutil.rmtree(plant.root / name)
    (warning,) = find_gaps(Lake(plant.root)).warnings
    assert re.search(r"of them lack batches, such as (flow, )?heat\. Their rows count", warning)
    plant.ingest()
    check_complete(plant)


def test_restored_tables_share_their_rounds_and_continue_after_a_crash(plant, monkeypatch, caplog):
    monkeypatch.setattr(destination, "REFILL_ROWS_PER_CORE", 6)
    ingest_batches(plant, 6)
    for name, version in ("heat", 1), ("flow", 2):
        plant.lake.delta(name).restore(version)
        vacuum(plant.lake, name, 0)
    append, calls = FleetTable.append, []

    def dies_in_a_shared_round(table, prepared):
        calls.append(prepared.record.fleet_batch)
        if calls[-2:] == [3, 3]:
            raise Killed
        append(table, prepared)

    with patch.object(FleetTable, "append", dies_in_a_shared_round), pytest.raises(Killed):
        plant.ingest()
    plant.ingest()
    check_complete(plant)
    assert "reading 12 offsets again, because 2 tables lack them" in caplog.text


def test_lost_staged_records_are_read_again(plant):
    ingest_batches(plant, 1)
    write_both(plant)
    with patch.object(FleetTable, "append", side_effect=Killed), pytest.raises(Killed):
        plant.ingest()
    shutil.rmtree(plant.root / "_fleet/staged")
    plant.ingest()
    check_complete(plant)


def test_a_table_that_was_deleted_on_purpose_stays_empty(plant):
    ingest_batches(plant, 2)
    shutil.rmtree(plant.root / "heat")
    plant.write(plant.heat)
    plant.ingest(recovery=ACCEPT)
    plant.ingest()
    assert plant.lake.read_arrow("heat")["n"].to_pylist() == [12]
    assert totals(find_gaps(plant.lake))[2] == 4


def test_rows_that_the_log_has_lost_need_consent_and_become_a_gap(plant):
    ingest_batches(plant, 3)
    plant.lake.delta("heat").restore(1)
    plant.expire(plant.heat, 4)
    for _ in range(2):
        write_both(plant)
        with pytest.raises(LakeError, match=r"heat lacks rows .* --skip-gaps to take") as error:
            plant.ingest()
        assert "[3, 6), whose log now begins at offset 4" in str(error.value)
    assert (plant.lake.rows("heat"), plant.lake.rows("flow")) == (2, 10)
    plant.ingest(skip_gaps=True)
    plant.ingest()
    assert set(range(plant.count)) - set(plant.stored()) == {plant.logs[plant.heat][3]}
    assert len(plant.stored()) == plant.count - 1
    assert totals(find_gaps(plant.lake)) == (19, 10, 1, 0)


def test_a_table_is_filled_once_the_brokers_list_its_topic_again(plant):
    ingest_batches(plant, 3)
    plant.lake.delta("heat").restore(1)
    service, hidden, topics = IngestService(), {plant.heat[0]}, KafkaClient.topics

    def polls():
        (why,) = service.unready()
        assert "which no longer exists or is no longer selected" in why
        hidden.clear()
        yield

    with patch.object(KafkaClient, "topics", lambda self: sorted({*topics(self)} - hidden)):
        plant.ingest(Polls(polls()), on_progress=service.report)
    assert service.unready() == []
    check_complete(plant)


def test_erased_rows_do_not_come_back(plant):
    ingest_batches(plant, 2)
    device = Device([], [], [("n", "6")])
    replace_commit(plant.lake, "heat", commits_of(plant.lake, "heat")[-1])
    with pytest.raises(LakeError, match="heat lacks a batch of the fleet; run its ingest once"):
        erase(Lake(plant.root), ["heat"], device)
    plant.ingest()
    assert erase(Lake(plant.root), ["heat"], device)["heat"] == 1
    ingest_batches(plant, 1)
    shutil.rmtree(plant.root / "heat")
    plant.ingest(skip_gaps=True)
    assert sorted(Lake(plant.root).read_arrow("heat")["n"].to_pylist()) == [12, 13]


def delete_a_row(plant):
    before = plant.lake.version("heat")
    plant.lake.delta("heat").delete("n = 0")
    return lambda: plant.lake.delta("heat").restore(before)


def add_a_constraint(plant):
    plant.lake.delta("heat").alter.add_constraint({"positive": "n >= 0"})
    return lambda: plant.lake.delta("heat").alter.drop_constraint("positive")


def corrupt_the_log(plant):
    file = log_file(plant.lake.path("heat"), plant.lake.version("heat"))
    content = file.read_bytes()
    file.write_bytes(b"\0")
    return lambda: file.write_bytes(content)


def deny_writes(plant):
    decode = DecodeTask.__call__

    def denied(task, part):
        if task.folder.is_relative_to(plant.root / "heat"):
            raise PermissionError(f"{task.folder} is read-only")
        return decode(task, part)

    patcher = patch.object(DecodeTask, "__call__", denied)
    patcher.start()
    return patcher.stop


@pytest.mark.parametrize("trouble", [delete_a_row, add_a_constraint, corrupt_the_log, deny_writes])
def test_the_other_tables_continue_and_a_repaired_one_catches_up(plant, monkeypatch, trouble):
    monkeypatch.setattr(members, "RETRY_S", 0)
    service = IngestService()
    seen = []

    def polls():
        repair = trouble(plant)
        try:
            for _ in range(2):
                write_both(plant)
                yield
                seen.append((Lake(plant.root).rows("flow"), service.unready()))
        finally:
            repair()
        yield

    write_both(plant)
    with closing(polls()) as steps:
        plant.ingest(Polls(steps), on_progress=service.report)
    assert [rows for rows, _ in seen] == [4, 6]
    assert all(why.startswith("table heat gets no rows: ") for _, (why,) in seen)
    assert service.unready() == []
    check_complete(plant)


def test_accepted_deletions_stay_while_the_missed_batches_arrive(plant):
    ingest_batches(plant, 1)
    delete_a_row(plant)
    write_both(plant)
    with pytest.raises(LakeError, match="changed by DELETE"):
        plant.ingest()
    assert (plant.lake.rows("heat"), plant.lake.rows("flow")) == (1, 4)
    plant.ingest(recovery=ACCEPT)
    assert plant.stored() == list(range(1, plant.count))


def test_maintenance_notices_the_replaced_commit_of_an_idle_table(plant, monkeypatch):
    monkeypatch.setattr(upkeep, "IDLE_VISIT_S", 0)

    def polls():
        replace_commit(plant.lake, "heat", plant.lake.version("heat"))
        yield
        yield

    write_both(plant)
    plant.ingest(Polls(polls()))
    check_complete(plant)
