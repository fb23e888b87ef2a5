"""What `find_gaps` reports after real ingests from a real broker."""

import shutil
import time
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from click.testing import CliRunner
from confluent_kafka import Producer
from lake_harness.ingest_model import Killed
from lake_harness.plant import KINDS, Plant, Polls
from lake_harness.recorders import Recorder, at, listed, located, totals
from msgspec.structs import replace
from polling import DEADLINE_S
from pyspark.sql.types import StructType

from orderwire import Fifo, Persistent, Topic, sync
from orderwire.cli.main import main
from orderwire.pipeline import (
    DeadLetterLimitError,
    Lake,
    LakeError,
    Recovery,
    TopicSource,
    find_gaps,
    gaps,
    ingest_table,
    start_ingest,
    status,
    vacuum,
)
from orderwire.pipeline.account.lakes import combined, table_reports
from orderwire.pipeline.erasure.device import Device
from orderwire.pipeline.erasure.erase import erase
from orderwire.pipeline.erasure.search import files_with
from orderwire.pipeline.ingestion import status_watch
from orderwire.pipeline.ingestion.fleet.table import FleetTable
from orderwire.pipeline.log import shares
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.pipeline.sequences import segments
from orderwire.records.status.records import Drop

TABLES = {"raw": "raw_messages", "typed": "plant", "upsert": "plant", "fleet": "heat"}


def kinds(*names):
    return pytest.mark.parametrize("plant", names, indirect=True)


@pytest.fixture
def plant(request, servers, tmp_path):
    with closing(Plant(servers, tmp_path, getattr(request, "param", "typed"))) as plant:
        yield plant


def report(plant, **selection):
    return find_gaps(Lake(plant.root), **selection)


def ingested(plant, **options):
    plant.ingest(**options)
    return listed(report(plant))


def delete(plant, offsets):
    column = '"offset"' if plant.kind == "raw" else "_offset"
    Lake(plant.root).delta(TABLES[plant.kind]).delete(f"{column} in ({offsets})")


@kinds(*KINDS)
def test_holes_at_the_start_in_the_middle_and_at_the_end(plant, monkeypatch):
    monkeypatch.setattr(shares, "ONE_TASK_ROWS_MAX", 2)
    robot = Recorder(plant)
    robot.write(3, 4, 4, 8, 9)
    drops = [
        Drop(robot.topic, "too_large", at(5), at(5), 1, stream=robot.stream, first=5, last=5),
        Drop(robot.topic, "queue", at(2), at(3), 160),
    ]
    robot.announce(14, 11, drops=drops)
    assert ingested(plant, rows_max=3) == [
        ("lost", 2, None, 1, 3),
        ("lost", 160, "queue", 2, 3),
        *[("duplicate", 1, None, 3, 4)] * (plant.kind != "upsert"),
        ("lost", 1, "too_large", 4, 8),
        ("lost", 2, None, 4, 8),
        ("lost", 2, None, 9, 14),
        ("pending", 3, "at_source", 9, 14),
    ]
    found = report(plant)
    assert {(gap.source, gap.topic) for gap in found.gaps} == {(robot.source, robot.topic)}
    assert (totals(found), found.warnings) == ((4, 0, 167, 3), ())


def test_status_arrives_without_commits_and_an_upload_closes_its_gap(plant, monkeypatch):
    # The first file also has the status records that other tests have left in the broker.
    monkeypatch.setattr("orderwire.pipeline.account.readings.SMALL_BYTES", 1 << 30)
    monkeypatch.setattr(status_watch, "INTERVAL_MAX_S", 0)
    robot = Recorder(plant)
    robot.write(1)

    def polls():
        version = Lake(plant.root).version("plant")
        assert "status records of source" in report(plant).warnings[0]
        for last in (2, 3):
            robot.announce(last, 1)
            yield
            assert listed(report(plant)) == [("pending", last - 1, "at_source", 1, last)]
        assert Lake(plant.root).version("plant") == version
        robot.write(2, 3)
        yield

    assert ingested(plant, stop=Polls(polls())) == []
    assert len(list(plant.root.glob("plant/_account/status/*/*"))) == 1


@pytest.mark.parametrize("keeps_spool", [True, False])
def test_a_restart_counts_each_missed_sample_once(plant, keeps_spool):
    first, second = Recorder(plant), Recorder(plant, began=20)
    first.write(1, 2, dds=101)
    first.announce(5, 2)
    second.write(1, 2, dds=121)
    second.announce(2, others=[replace(first.progress(5, 2), inherited=True)] * keeps_spool)
    killed = ("unknown", None, "killed", 5, 20)
    if keeps_spool:
        assert ingested(plant) == [killed, ("pending", 3, "at_source", 2, 5)]
        first.write(3, 4, 5, dds=103)
        assert ingested(plant) == [killed, ("lost", 15, "restart", 5, 21)]
    else:
        lost = [("lost", 3, "not_uploaded", 2, 5), ("lost", 15, "restart", 2, 21)]
        assert ingested(plant) == [killed, *lost]


def test_a_restart_has_no_count_if_another_loss_may_be_part_of_it(plant):
    first, second = Recorder(plant), Recorder(plant, began=20)
    first.write(1, dds=101)
    first.announce(1)
    second.write(1, 3, dds=121)
    second.announce(3)
    assert ingested(plant) == [("unknown", None, "killed", 1, 20), ("lost", 1, None, 21, 23)]


def test_only_an_absent_source_of_an_ingested_topic_is_unknown(plant):
    offline, stopped, other = (Recorder(plant, name) for name in ("r1", "r2", "r3"))
    offline.write(1)
    offline.announce(1, interval_ms=0)
    stopped.announce(0, state="stopped", interval_ms=0)
    other.announce(5, interval_ms=0, drops=[Drop("", "queue", at(1), at(2), 7)])
    assert ingested(plant, topics=[offline.topic, stopped.topic]) == [
        ("unknown", None, "offline", 1, None),
        ("unknown", None, "after_account", 0, None),
    ]
    assert [(each.source, each.is_bridge, each.has_stopped) for each in report(plant).coverage] == [
        (offline.source, True, False),
        (stopped.source, True, True),
    ]


def test_a_drop_that_may_belong_to_a_topic_that_is_not_ingested_has_no_count(plant):
    robot = Recorder(plant)
    robot.write(1)
    camera = replace(
        robot.progress(1),
        id=robot.stream + 10**6,
        topic=f"{robot.source}/camera",
        kafka_topic=f"{plant.site}.r1.camera",
    )
    robot.announce(1, drops=[Drop("", "queue", at(1), at(2), 7)], others=[camera])
    assert ingested(plant, topics=[robot.topic]) == [("unknown", None, "queue", 1, 2)]
    assert [gap.topic for gap in report(plant).gaps] == [robot.topic]


@kinds("fleet")
def test_a_shared_stream_names_its_pattern_unless_dds_numbers_name_the_topic(plant):
    mqtt, dds = Recorder(plant, "r1", shared=True), Recorder(plant, "r2", shared=True)
    mqtt.write(1, 3)
    mqtt.write(2, 6, sensor="flow")
    for number, sensor, own in ((1, "heat", 7), (2, "flow", 1), (4, "heat", 8), (5, "flow", 3)):
        dds.write(number, sensor=sensor, dds=own)
    plant.ingest()

    def selected(**selection):
        return [(gap.topic, gap.count) for gap in located(report(plant, **selection))]

    pattern, named = (f"{mqtt.source}/**", 2), (f"{dds.source}/flow", 1)
    assert selected() == selected(topics="/flow") == [pattern, named]
    assert selected(topics=f"{plant.site}/+/heat") == selected(start_ns=at(5)) == [pattern]
    assert (
        selected(topics=named[0]) == selected(sources="*/r2") == selected(end_ns=at(2)) == [named]
    )


def test_a_spread_stream_is_pending_until_every_partition_has_passed(plant):
    robot = Recorder(plant, partitions=2)
    robot.write(1, 3, 5)
    assert [gap[:2] for gap in ingested(plant)] == [("pending", 1), ("pending", 1)]
    robot.write(2, 6, partition=1)
    assert ingested(plant) == [("lost", 1, None, 3, 5)]


def test_the_account_of_a_spread_stream_begins_where_every_partition_does(plant):
    robot = Recorder(plant, partitions=2)
    robot.write(1, 3, 7)
    robot.write(2, 4, 6, partition=1)
    robot.announce(7)
    plant.expire((robot.kafka_topic, 1), 1)
    assert ingested(plant) == [("lost", 1, None, 4, 6)]
    assert report(plant).coverage[0].start_ns == at(3)


def test_a_failed_ingest_leaves_pending_and_a_retry_closes_dead_letters(plant):
    robot = Recorder(plant)
    robot.write(1, 2, value='{"n": "1,5"}')
    robot.announce(2)
    schema = StructType().add("n", "double")
    with pytest.raises(DeadLetterLimitError):
        plant.ingest(schema=schema, dead_letters_max=0)
    assert listed(report(plant)) == [("pending", 2, "not_ingested", 1, 2)]
    found = ingested(plant, schema=schema)
    reason = Lake(plant.root).read_arrow("plant_dead_letters")["reason"][0].as_py()
    assert found == [("dead_letter", 2, reason, 1, 2)]
    assert ingested(plant, schema=schema, decimal_comma=True, retry_dead_letters=True) == []
    assert totals(report(plant)) == (2, 0, 0, 0)


@kinds("fleet")
def test_staged_records_are_pending_and_a_deleted_table_is_lost(plant):
    Recorder(plant).write(1, 2)
    with patch.object(FleetTable, "append", side_effect=Killed), pytest.raises(Killed):
        plant.ingest()
    assert listed(report(plant)) == [("pending", 2, "not_ingested", 1, 2)]
    assert ingested(plant) == []
    shutil.rmtree(plant.root / "heat")
    assert listed(report(plant)) == [("lost", 2, "deleted", 1, 2)]
    accepted = ingested(plant, recovery=Recovery(accept_deleted_rows=True))
    assert accepted == [("lost", 2, "deleted", 1, 2)]


@pytest.mark.parametrize("starting", ["latest", "earliest"])
def test_samples_before_the_start_are_no_gap(plant, starting):
    ended, robot = Recorder(plant, "r0", shared=True), Recorder(plant, shared=True)
    for each in (ended, robot):
        each.write(1, 2)
        each.announce(2, drops=[Drop("", "queue", at(1), at(2), 7)])
    plant.expire((robot.kafka_topic, 0), 4 if starting == "earliest" else 0)
    source = TopicSource(bootstrap=plant.servers, starting=starting)
    ingest_table(plant.spark, source, Lake(plant.root), topics=robot.kafka_topic, table="plant")
    assert listed(report(plant)) == []
    robot.write(3, 5)
    assert ingested(plant) == [("lost", 1, None, 3, 5)]


@kinds("fleet")
def test_expired_records_count_once(plant):
    robot = Recorder(plant)
    robot.write(1)
    plant.ingest()
    robot.write(2, 3, 5)
    plant.expire((robot.kafka_topic, 0), 3)
    assert ingested(plant, skip_gaps=True) == [
        ("lost", 2, "expired", 1, 5),
        ("lost", 1, None, 1, 5),
    ]
    table = status(Lake(plant.root), "heat")
    assert table.offsets == {robot.kafka_topic: {0: 4}}
    assert [(each.start, each.end) for each in table.skipped] == [(1, 3)]
    printed = CliRunner().invoke(main, ["lake", "status", f"--lake={plant.root}"]).output
    assert f"heat: skipped {table.skipped[0]}" in printed


@pytest.mark.parametrize(("policy", "lost"), [("compact", 1), ("delete", 3)])
def test_unused_offsets_explain_holes_only_in_a_compacted_topic(plant, policy, lost):
    robot = Recorder(plant, config={"cleanup.policy": policy})
    robot.write(1, 2, 3, 4, 6)
    read = KafkaClient.read

    def without_two(*given):
        for records in read(*given):
            yield [each for each in records if each.offset() not in (1, 2)]

    with patch.object(KafkaClient, "read", without_two):
        assert ingested(plant)[-1] == ("lost", 1, None, 4, 6)
    assert totals(report(plant)) == (3, 0, lost, 0)


def test_transactions_are_no_loss(plant):
    robot = Recorder(plant)
    producer = Producer(plant.settings | {"transactional.id": plant.site})
    producer.list_topics(robot.kafka_topic, DEADLINE_S)
    producer.init_transactions(DEADLINE_S)
    for finish in (producer.commit_transaction, producer.abort_transaction, producer.flush):
        producer.begin_transaction()
        producer.produce(robot.kafka_topic, "{}")
        producer.flush(DEADLINE_S)
        finish(DEADLINE_S)
    robot.write(1)
    robot.announce(1)
    assert {gap[0] for gap in ingested(plant)} == {"pending"}
    producer.commit_transaction(DEADLINE_S)
    assert ingested(plant) == []
    delete(plant, "0")
    assert totals(report(plant)) == (2, 0, 1, 0)


@kinds("raw", "fleet", "typed")
def test_deleted_rows_and_files_are_lost(plant):
    robot = Recorder(plant)
    robot.write(*range(1, 8))
    plant.ingest()
    delete(plant, "0, 3, 6")
    lost = [("lost", 1, "deleted", *times) for times in ((1, 2), (3, 5), (6, 7))]
    assert listed(report(plant)) == lost
    assert ingested(plant, recovery=Recovery(accept_deleted_rows=True)) == lost
    Path(*Lake(plant.root).files(TABLES[plant.kind])).unlink()
    assert listed(report(plant)) == [("lost", 7, "deleted", 1, 7)]


@kinds("upsert")
def test_a_deletion_among_upserts_is_unknown(plant):
    Recorder(plant).write(1, 2, 3)
    assert ingested(plant) == []
    delete(plant, "2")
    assert [gap[:3] for gap in listed(report(plant))] == [("unknown", None, "deleted")]


@kinds("raw", "typed")
def test_the_account_follows_a_restore_and_survives_the_loss_of_its_files(plant, monkeypatch):
    monkeypatch.setattr(segments, "RECENT_SPANS_MAX", 0)
    robot, lake, table = Recorder(plant), Lake(plant.root), TABLES[plant.kind]
    robot.write(1, 2, 4)
    plant.ingest(rows_max=2)
    lake.delta(table).restore(lake.version(table) - 1)
    assert totals(report(plant)) == (2, 0, 0, 1)
    plant.ingest()
    vacuum(lake, table, 0)
    (file,) = plant.root.glob("*/_account/arrivals/*")
    assert totals(report(plant)) == (3, 0, 1, 0)
    for each in (file, *plant.root.glob("*/_account/status/*/*")):
        each.write_bytes(each.read_bytes()[:-1])
    assert sum("is corrupt" in each for each in report(plant).warnings) == 2
    robot.write(5)
    robot.announce(5)
    assert ingested(plant) == [("lost", 1, None, 2, 4)]
    assert report(plant).warnings == ()


@kinds("fleet", "raw", "typed", "upsert")
def test_an_erased_device_leaves_neither_its_name_nor_a_gap(plant):
    secret = f"secret{plant.site}"  # the account also has the status of other tests' recorders
    robot, bridge = Recorder(plant, secret), Recorder(plant, "r2", shared=True)
    robot.write(1, 3)
    robot.write(4, value="{")
    robot.announce(6, drops=[Drop(robot.topic, "queue", at(1), at(2), 7)], interval_ms=0)
    bridge.write(1, 3, 6)
    bridge.write(2, 4, sensor="flow")
    bridge.announce(6)
    plant.ingest()
    lake = Lake(plant.root)
    assert any("_account" in name for name in files_with(plant.root, [secret]))
    device = Device([], [f"{robot.source}/#", f"{bridge.source}/flow"], [])
    erase(lake, lake.tables(), device, forget_offsets=True)
    assert files_with(plant.root, [secret]) == []
    assert listed(report(plant)) == [("lost", 1, None, 4, 6)]
    assert combined(table_reports(lake, recompute=True)).gaps == report(plant).gaps


def test_an_ingest_with_a_fast_clock_learns_that_a_source_is_online(plant, monkeypatch):
    ahead = SimpleNamespace(**vars(time) | {"time_ns": lambda: time.time_ns() + 86_400 * 10**9})
    monkeypatch.setattr(status_watch, "time", ahead)
    robot = Recorder(plant)
    robot.announce(0, interval_ms=600_000)
    assert ingested(plant) == [("unknown", None, "offline", 0, None)]
    robot.announce(0, interval_ms=600_000)
    assert ingested(plant) == []


def test_real_writers_are_complete(plant):
    shared = Persistent(kafka_topic=plant.site, partitions=3)
    with sync.Participant(plant.site, brokers=plant.servers) as robot:
        writer = robot.writer(Topic(f"{plant.site}/**", Fifo(), durability=shared))
        for number in range(200):
            writer.write(b"{}", key=f"{plant.site}/d{number}")
    assert ingested(plant) == []
    (covered,) = report(plant).coverage
    assert (covered.source, covered.topic) == (plant.site, f"{plant.site}/**")
    assert (covered.rows, covered.has_status, covered.has_stopped) == (200, True, True)


@kinds(*KINDS)
def test_a_source_without_status_is_unknown_until_that_arrives(plant):
    robot = Recorder(plant)
    robot.write(1, 2)
    plant.ingest()
    (gap,) = report(plant).gaps
    assert (gap.source, gap.state, gap.reason) == (robot.source, "unknown", "status_missing")
    assert (gap.start_ns, gap.end_ns, report(plant).coverage[0].has_status) == (at(1), None, False)
    robot.announce(2)
    plant.ingest()
    assert report(plant).gaps == ()


def test_a_missing_lake_is_an_error(tmp_path):
    with pytest.raises(LakeError, match="there is no lake at"):
        find_gaps(Lake(tmp_path / "lkae"))


@pytest.mark.spark
def test_spark_recomputes_what_no_history_shows(plant, spark):
    robot, lake = Recorder(plant), Lake(plant.root)
    assert gaps(spark, lake).collect() == []
    robot.write(1, 2, 4)
    robot.announce(4)
    plant.ingest(rows_max=1)
    source = TopicSource(bootstrap=plant.servers)
    odd = {"table": "odd", "transform": lambda rows: rows.where("n = 1").select("n")}
    ingest_table(spark, source, lake, topics=robot.topic, **odd)
    *_, second, third = lake.files("plant")
    shutil.copy(second, third)
    lake.repair("plant", force=True)

    def rows(**options):
        columns = "`table`", "state", "count", "reason", "unix_micros(start) * 1000"
        return [tuple(row) for row in gaps(spark, lake, **options).selectExpr(*columns).collect()]

    recorded = [("odd", "lost", 1, None, at(2)), ("plant", "lost", 1, None, at(2))]
    assert rows() == recorded
    assert rows(recompute=True) == [*recorded, ("plant", "lost", 1, "deleted", at(4))]


@pytest.mark.spark
def test_a_streaming_query_keeps_the_account(plant, spark):
    robot = Recorder(plant)
    robot.write(1, 3)
    robot.announce(4)
    source = TopicSource(bootstrap=plant.servers)
    (query,) = start_ingest(spark, source, Lake(plant.root), topics=[robot.topic])
    query.awaitTermination()
    assert listed(report(plant)) == [("lost", 1, None, 1, 3), ("lost", 1, None, 3, 4)]
