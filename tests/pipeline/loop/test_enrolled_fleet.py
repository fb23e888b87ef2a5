"""The records of one enrolled robot neither stop a fleet's ingest nor spoil its tables."""

import json
import uuid
from collections import Counter
from datetime import date

import pyarrow as pa
import pytest
from click.testing import CliRunner
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from deltalake import write_deltalake
from lake_harness.inline_spark import inline_spark
from polling import DEADLINE_S

from orderwire import Schema
from orderwire.cli.main import main
from orderwire.pipeline import Lake, TopicSource, find_gaps, ingest_fleet, ingest_table
from orderwire.pipeline.ingestion.fleet.table import FleetTable
from orderwire.records.enrolled import samples_topic
from orderwire.records.records import SCHEMA_HEADER
from orderwire.records.schema_topic import LogSchemas, reference
from orderwire.records.status import records as status

LIMIT = "orderwire.pipeline.ingestion.fleet.routes.TABLES_MAX"
REFUSED = "orderwire_refused_dead_letters"


class Site:
    def __init__(self, servers, folder):
        self.name, self.lake = f"s{uuid.uuid4().hex[:8]}", Lake(folder)
        self.given = inline_spark(), TopicSource(bootstrap=servers), self.lake
        self.topics = {robot: samples_topic(f"{self.name}/{robot}") for robot in ("bad", "good")}
        self.config = {"bootstrap.servers": servers, "log_level": 0}
        admin = AdminClient(self.config)
        for created in admin.create_topics([NewTopic(t, 1) for t in self.topics.values()]).values():
            created.result(DEADLINE_S)

    def log(self, robot, *names, value='{"x": 1}', headers=None):
        producer = Producer(self.config)
        producer.list_topics(self.topics[robot], DEADLINE_S)
        for name in names:
            key = f"{self.name}/{robot}/{name}"
            producer.produce(self.topics[robot], value, key, headers=headers)
        assert producer.flush(DEADLINE_S) == 0

    def ingest(self, **options):
        return ingest_fleet(*self.given, topics=self.topics.values(), **options).rows

    def gaps(self):
        counts = Counter()
        for gap in find_gaps(self.lake).gaps:
            if not gap.table:
                assert (gap.state, gap.topic) == ("dead_letter", self.topics["bad"])
                counts[gap.reason] += gap.count
        return counts

    def column(self, table, name):
        return self.lake.read_arrow(table).sort_by("_timestamp_ms")[name].to_pylist()


@pytest.fixture
def site(servers, tmp_path):
    return Site(servers, tmp_path)


@pytest.mark.parametrize("one_task_rows", [10_000, 0])
def test_thousands_of_names_become_dead_letters(site, monkeypatch, one_task_rows):
    monkeypatch.setattr("orderwire.pipeline.log.shares.ONE_TASK_ROWS_MAX", one_task_rows)
    monkeypatch.setattr("orderwire.pipeline.ingestion.fleet.destination.FIRST_ROWS", 10_000)
    site.log("bad", *range(5_000), "pos")
    site.log("good", "pos")
    assert site.ingest() == {"pos": 2, REFUSED: 5_000}
    assert site.gaps() == {"too_many_tables": 5_000}


@pytest.mark.parametrize("crash_at", [2, 1])
def test_each_robot_has_its_own_limit_and_a_retry_survives_a_crash(site, monkeypatch, crash_at):
    monkeypatch.setattr(LIMIT, 1)
    site.log("bad", "a")
    assert site.ingest() == {"a": 1}
    site.log("bad", "a", "b")
    assert site.ingest() == {"a": 1, REFUSED: 1}
    assert site.ingest(retry_dead_letters=True) == {REFUSED: 1}
    site.log("good", "b")
    assert site.ingest() == {"b": 1}
    assert site.gaps() == {"too_many_tables": 1}
    append, calls = FleetTable.append, []

    def crash(table, *more, **options):
        calls.append(table)
        if len(calls) == crash_at:
            raise KeyboardInterrupt
        append(table, *more, **options)

    monkeypatch.setattr(FleetTable, "append", crash)
    with pytest.raises(KeyboardInterrupt):
        site.ingest(retry_dead_letters=True)
    site.ingest(retry_dead_letters=True)
    assert (site.lake.rows("b"), site.lake.rows(REFUSED), site.gaps()) == (2, 0, {})


def test_a_robot_cannot_write_to_what_others_keep_in_the_lake(site, monkeypatch):
    monkeypatch.setattr("orderwire.pipeline.storage.lake.LOCK_SECONDS", 0)
    lake = site.lake
    site.log("good", "pos")
    for table in ("appended", "upserted"):
        ingest_table(*site.given, topics=site.topics["good"], table=table, upsert=table[0] == "u")
    write_deltalake(lake.root / "foreign", pa.table({"x": [7]}))
    (lake.root / "notes.txt").write_text("a file")
    site.log("bad", "appended", "upserted", "foreign", "notes.txt", "busy", "orderwire_refused")
    with lake.lock("table.busy", "ingest"):
        assert site.ingest() == {"pos": 1, REFUSED: 6}
    assert site.gaps() == {"table_in_use": 6}
    assert site.ingest(retry_dead_letters=True) == {"busy": 1, REFUSED: 5}
    assert site.gaps() == {"table_in_use": 5}
    assert [lake.rows(name) for name in ("appended", "upserted", "foreign")] == [1, 1, 1]


@pytest.mark.parametrize("per", ["topic", "type"])
def test_unknown_schemas_are_looked_up_together(site, monkeypatch, per):
    monkeypatch.setattr("orderwire.pipeline.decoding.encodings.framing.SCHEMAS_MAX", 3)
    load, calls = LogSchemas.load, []
    monkeypatch.setattr(LogSchemas, "load", lambda *given: calls.append(load(*given)))
    for number in range(4):
        site.log("bad", "pos", headers={SCHEMA_HEADER: reference(Schema(f"s{number}", "cdr"))})
    rows = site.ingest(table_per=per)
    assert (sum(rows.values()), len(calls)) == (4, 1)


def test_field_names_whose_case_only_delta_knows(site):
    site.log("bad", "pos", value=r'{"\ua7cb": 1, "\u0264": 2}')  # a pair since Unicode 16
    assert site.ingest() == {"pos": 1}
    site.log("bad", "pos", value=r'{"\ua7cb": 3}')
    assert site.ingest() == {"pos": 1}
    columns = site.lake.schema("pos").names[:2]
    assert [site.column("pos", name) for name in columns] == [[1, 3], [2, None]]


def test_extreme_status_records_stop_neither_the_ingest_nor_its_report(site):
    most, least = 2**63 - 1, -(2**63)
    source, log, producer = f"{site.name}/bad", site.topics["bad"], Producer(site.config)
    topic, admin = f"_orderwire_status.{site.name}.bad", AdminClient(site.config)
    admin.create_topics([NewTopic(topic, 1)])[topic].result(DEADLINE_S)
    runs = ("running", least, most), ("stopped", most, least), ("killed", most, most)
    for run, (state, *times) in enumerate(runs, 1):
        streams = (
            status.StreamStatus(run, f"{source}/** in {log}", log, most, most, most, *times),
            status.StreamStatus(9 + run, f"{source}/(*[", log, most, 0, 1, *times),
        )
        drops = (status.Drop("", "x", *times, most, most),)
        identity = status.RunIdentity("p", "ros2", (f"{source}/(", f"{source}/**/#/**"), log)
        for record in (
            status.Page(run, 1, 0, streams, drops, identity),
            status.RunHeartbeat(
                run, 1, state, *times, 1, most, most, most, clock_offset_ms=times[0]
            ),
        ):
            producer.produce(topic, status.encode_status(record), status.status_key(record))
    assert producer.flush(DEADLINE_S) == 0
    site.log("good", "pos")
    try:
        assert site.ingest() == {"pos": 1}
    finally:
        admin.delete_topics([topic])[topic].result(DEADLINE_S)
    command = ["lake", "gaps", "--lake", str(site.lake.root)]
    assert source in CliRunner().invoke(main, command, catch_exceptions=False).stdout
    printed = CliRunner().invoke(main, [*command, "--json"], catch_exceptions=False).stdout
    assert {gap["source"] for gap in json.loads(printed)["gaps"]} == {source}


def test_a_robots_values_change_no_stored_type(site):
    large = 2**60 + 1
    value = f'{{"x": 1, "y": 1, "at": {large}, "to": {large}, "p": {{"z": [1]}}}}'
    site.log("good", "pos", value=value)
    site.ingest()
    schema = b'{"type": "object", "properties": {"x": {"type": "string"}}}'
    site.log("bad", "pos", value='{"x": "far"}', headers={SCHEMA_HEADER: schema})
    for value in (
        '{"x": {"a": 1}}',
        '{"at": 0.5}',
        '{"to": 0.5}',
        '{"p": {"z": ["a"]}}',
        '{"p": 1}',
    ):
        site.log("bad", "pos", value=value)
    site.log("good", "pos", value='{"x": 2, "y": 2.5, "p": {"z": [2], "new": true}}')
    assert site.ingest() == {"pos": 7}
    x, y, at = ([v for v in site.column("pos", name) if v is not None] for name in ("x", "y", "at"))
    assert (x, y, at) == ([1, 2], [1.0, 2.5], [large])
    assert "far" in site.column("pos", "x__text")
    assert site.gaps().total() == 0


def ingest_typed(site, robot, value, **described):
    schema = json.dumps({"type": "object", "properties": {"x": described}})
    site.log(robot, "pos", value=json.dumps({"x": value}), headers={SCHEMA_HEADER: schema})
    return site.ingest()


def test_another_robots_schema_fills_a_stray_column(site):
    ingest_typed(site, "good", 1, type="integer")
    for _ in range(2):
        assert ingest_typed(site, "bad", True, type="boolean") == {"pos": 1}
    assert site.column("pos", "x") == [1, None, None]
    assert site.column("pos", "x__boolean") == [None, True, True]


def test_a_schema_changes_no_stored_type_until_the_operator_retries(site):
    ingest_typed(site, "good", "2024-01-31", type="string", format="date")
    ingest_typed(site, "bad", True, type="boolean")
    assert (site.column("pos", "x"), site.gaps().total()) == ([date(2024, 1, 31)], 1)
    assert site.ingest(retry_dead_letters=True) == {"pos": 1}
    assert site.column("pos", "x") == ['"2024-01-31"', "true"]
