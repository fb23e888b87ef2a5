"""Debezium's records through a broker into a Delta table. The tasks run in this process."""

import json
import random
import uuid
from collections import defaultdict

import pytest
from confluent_kafka.admin import AdminClient, NewTopic
from debezium_harness.expected import differences
from debezium_harness.feeds import FIXTURE, events, produce, recorded
from lake_harness.inline_spark import inline_spark
from polling import DEADLINE_S
from pyspark.sql.types import StringType, StructField, StructType
from registry_harness.server import RegistryServer

from orderwire.pipeline import Lake, OptionError, TopicSource, ingest_table
from orderwire.pipeline.ingestion.typed.debezium.mirror import FOLDER
from orderwire.pipeline.log.kafka_client import CLIENTS
from orderwire.pipeline.maintenance.operations import optimize, vacuum
from orderwire.server.broker import BrokerProcess


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    with BrokerProcess.start(tmp_path_factory.mktemp("broker") / "data") as running:
        yield running.address, AdminClient({"bootstrap.servers": running.address, "log_level": 0})


class Table:
    """A new topic and its mirror."""

    def __init__(self, broker, folder):
        (self.servers, admin), self.lake = broker, Lake(folder)
        self.topic = f"feed-{uuid.uuid4().hex}"
        admin.create_topics([NewTopic(self.topic, 3, 1)])[self.topic].result(DEADLINE_S)

    def ingest(self, records, rows_max=None, **options):
        produce(self.servers, self.topic, records)
        source = TopicSource(bootstrap=self.servers, rows_max=rows_max)
        options = {"upsert": True, "payload_format": "debezium"} | options
        return ingest_table(
            inline_spark(), source, self.lake, topics=self.topic, table="t", **options
        )

    def rows(self):
        return self.lake.read_arrow("t").to_pylist()

    def differences(self, name):
        return differences(recorded().sources[name], self.rows())


@pytest.fixture
def table(broker, tmp_path):
    yield Table(broker, tmp_path)
    CLIENTS.sweep(0)


def of_keys(records, *keys):
    return [each for each in records if json.loads(each.key)["payload"]["id"] in keys]


def moved_twice():
    """Return the records of a row under its keys 2, 20 and 21, each key in its own partition."""
    return [
        [each._replace(partition=at) for each in of_keys(events("docs"), key)]
        for at, key in enumerate((2, 20, 21))
    ]


def test_large_values_come_from_the_batch(table, caplog):
    table.ingest(events("docs"))
    assert (table.differences("docs"), caplog.messages) == (set(), [])


def test_large_values_come_from_the_table_and_from_deleted_rows(table):
    first, second, third = moved_twice()
    table.ingest([*of_keys(events("docs"), 0, 1, 3, 4, 5), first[0]], partition_by="_date")
    table.ingest([*first[1:], *second])
    optimize(table.lake, "t")
    vacuum(table.lake, "t", 0)
    table.ingest(third, payload_format=None, upsert=False)  # the table remembers both
    assert table.differences("docs") == set()


def test_a_row_waits_for_the_deletes_of_its_key_changes(table, caplog):
    first, second, third = moved_twice()
    table.ingest(third)
    ((row,), (warning,)) = table.rows(), caplog.messages
    assert (row["body"], "1 rows of table t lack a large value" in warning) == (None, True)
    assert dict(row["_inexact"])["body"].startswith("unavailable, key changed at json/")
    table.ingest([*second, *of_keys(events("docs"), 0, 1, 3, 4, 5)])
    table.ingest(first)
    table.ingest([])  # completing a row does not count as deleting one
    assert table.differences("docs") == set()


def test_a_key_change_that_is_sent_again_keeps_its_values_until_they_expire(table, monkeypatch):
    first, second, _ = moved_twice()
    table.ingest([*first[:4], second[0]])
    (before,) = table.rows()
    table.ingest([*first[2:4], second[0]])
    assert [(row["body"], row["_inexact"]) for row in table.rows()] == [(before["body"], None)]
    assert len(list((table.lake.path("t") / FOLDER).rglob("*.parquet"))) == 1
    monkeypatch.setattr("orderwire.pipeline.ingestion.typed.debezium.mirror.SAVED_MS", 30_000)
    table.ingest([second[1]._replace(timestamp_ms=second[1].timestamp_ms + 60_000)])
    assert list((table.lake.path("t") / FOLDER).rglob("*.parquet")) == []
    assert table.rows()[0]["body"] == "2" * 2400


def test_a_value_is_not_taken_from_before_a_dead_letter(table):
    snapshot, update, new_body, last = of_keys(events("docs"), 1)
    table.ingest([snapshot, update, new_body._replace(value=b"corrupt")])
    assert table.rows()[0]["body"] == "1" * 2400
    table.ingest([last])
    (row,) = table.rows()
    assert (row["n"], row["body"], dict(row["_inexact"])["body"]) == (2, None, "unavailable")


def test_a_large_array_that_becomes_null_is_reported(table):
    table.ingest(events("floats"))
    marks = {row["id"]: row["_inexact"] for row in table.rows()}
    assert marks == {11: [("floats", "unavailable or null")], 12: None, 13: None}


def test_added_and_dropped_columns_are_announced(table, caplog):
    table.ingest(events("orders"))
    assert table.differences("orders") == set()
    assert ["gained or lost the columns note, old." in each for each in caplog.messages] == [True]


def test_events_without_schemas_are_announced(table, caplog):
    table.ingest(events("docs", "plain"))
    assert {column for _, column in table.differences("docs")} == {"days", "bytes"}
    assert ["have no schemas" in each for each in caplog.messages] == [True]


def test_plain_upserts_name_the_format_and_do_not_become_a_mirror(table, caplog):
    with pytest.raises(OptionError, match="needs --upsert"):
        table.ingest([], upsert=False)
    with pytest.raises(OptionError, match="takes no transform"):
        table.ingest([], transform=lambda rows: rows)
    table.ingest(events("orders")[:2], payload_format=None)
    assert sum("--format debezium" in each for each in caplog.messages) == 1
    with pytest.raises(OptionError, match="written without format debezium"):
        table.ingest([])


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("feed", ["json", "avro"])
@pytest.mark.parametrize("name", ["docs", "orders", "floats"])
def test_the_result_does_not_depend_on_batches_or_on_the_pace_of_partitions(
    table, name, feed, seed
):
    records, rng, partitions = events(name, feed), random.Random(seed), defaultdict(list)
    with RegistryServer() as registry:
        for schema in recorded().schemas:
            registry.register("all", schema)
        options = {"schema_registry": registry.url} if feed == "avro" else {}
        if seed == 0:
            table.ingest(records, 1, **options)
        for each in records if seed else ():
            partitions[each.partition].append(each)
        while left := [each for each in partitions.values() if each]:
            chosen, count = rng.choice(left), rng.randint(1, 4)
            table.ingest(chosen[:count], **options)
            del chosen[:count]
    assert {row["_schema_id"] is None for row in table.rows()} == {feed == "json"}
    assert table.differences(name) == set()


def test_saved_rows_of_format_1_complete_an_insert(table):
    (folder := table.lake.root / "t" / FOLDER / table.topic).mkdir(parents=True)
    (folder / f"{2**44}_a.parquet").write_bytes(FIXTURE.with_name("moved-1.parquet").read_bytes())
    after = {"id": 2, "body": "__debezium_unavailable_value"}
    event = json.dumps({"op": "c", "after": after, "source": {"name": "db", "lsn": 7}}).encode()
    schema = StructType([StructField("body", StringType())])
    table.ingest([events("docs")[0]._replace(key=b'{"id":2}', value=event)], schema=schema)
    assert [(row["body"], row["_inexact"]) for row in table.rows()] == [("large", None)]


@pytest.mark.parametrize(("kind", "value"), [("int32", 5), ("double", 1.5), ("boolean", True)])
def test_a_column_that_becomes_text_has_no_quotes(table, kind, value):
    for key, (name, each) in enumerate([(kind, value), ("string", "a")]):
        after = {"type": "struct", "field": "after", "fields": [{"type": name, "field": "c"}]}
        schema = {"type": "struct", "name": "db.Envelope", "fields": [after]}
        event = json.dumps({"schema": schema, "payload": {"op": "c", "after": {"c": each}}})
        table.ingest([events("docs")[0]._replace(key=b'{"id":%d}' % key, value=event.encode())])
    found = {(row["c"], row["_type_name"]) for row in table.rows()}
    assert found == {(json.dumps(value), "db.Envelope"), ("a", "db.Envelope")}
