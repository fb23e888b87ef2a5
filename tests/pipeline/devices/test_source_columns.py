"""`_time` and a source's numbers, from records to a table, and beside fields of these names."""

import json
import tarfile
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyarrow as pa
import pytest
from confluent_kafka import Producer
from lake_harness.inline_spark import inline_spark
from polling import DEADLINE_S
from pyspark.sql import functions as F
from pyspark.sql.types import StructType
from registry_harness.tables import Table

from orderwire.pipeline import OptionError, TopicSource, ingest_table
from orderwire.records.records import HEADER, RecordHeader, encode_header

S = 10**9
NOW = 1_760_000_000 * S
DAY = 86_400 * S
GUID = "0110a1b2c3d4e5f60718293a00001203"


def moment(time_ns):
    if time_ns is None:
        return None
    return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=time_ns // 1_000)


def stamp(time_ns):
    return dict(zip(("sec", "nanosec"), divmod(time_ns, S), strict=True))


def record(header=None, dds=None, written=None, kafka_ms=NOW // 10**6 + 900, fields=None):
    headers = [] if dds is None else [("dds-timestamp", str(dds).encode())]
    if written is not None:
        headers.append((HEADER, encode_header(RecordHeader(1, 1, 1, "t", "orders", "r", written))))
    value = fields or {"header": None if header is None else {"stamp": stamp(header)}}
    return {"value": json.dumps(value), "headers": headers, "timestamp_ms": kafka_ms}


def publish_keyed(table, key, value, headers=None):
    producer = Producer({"bootstrap.servers": table.servers, "log_level": 0, "linger.ms": 0})
    producer.list_topics(table.topic, DEADLINE_S)
    producer.produce(table.topic, value, key, 0, headers=headers)
    assert producer.flush(DEADLINE_S) == 0


TIMES = {
    "header": (record(NOW + 1_999, NOW + S, NOW + 2 * S), NOW + 1_000),
    "no header": (record(None, NOW + S, NOW + 2 * S), NOW + S),
    "unset header": (record(0, NOW + S, NOW + 2 * S), NOW + S),
    "simulation": (record(12 * S, NOW + S, NOW + 2 * S), NOW + S),
    "only simulation": (record(12 * S, None, 13 * S, 13_000), 12 * S),
    "unset in a simulation": (record(0, None, 13 * S, 14_000), 13 * S),
    "start of a simulation": (record(0, kafka_ms=0), 0),
    "replayed old bag": (record(1_300_000_000 * S, NOW, NOW), 1_300_000_000 * S),
    "latched": (record(None, NOW - 9 * DAY, NOW), NOW - 9 * DAY),
    "booted in 1970": (record(60 * S, 61 * S, NOW), NOW),
    "booted in 2018": (record(1_517_000_000 * S, 1_517_000_001 * S, NOW), NOW),
    "clock ahead": (record(NOW + DAY, NOW + DAY, NOW), NOW),
    "only the bridge in 1970": (record(NOW, NOW + S, 5 * S, 5_000), NOW),
    "record in 1970": (record(written=5 * S, kafka_ms=NOW // 10**6), NOW),
    "negative": (record(-S, -(2**63), NOW), NOW),
    "huge": (record((2**63 - 1) * S, 2**63, NOW), NOW),
    "overflowing to today": (record((2**64 + NOW // 1_000) * 1_000, None, NOW + DAY), NOW + DAY),
    "not a number": (record(None, "1e18é", NOW), NOW),
    "plain record": (record(), NOW + 900_000_000),
    "no time": (record(kafka_ms=-1), None),
    "huge record time": (record(kafka_ms=2**63 - 1), None),
    "tombstone": (record(written=NOW) | {"value": None}, NOW),
    "log message": (record(fields={"stamp": stamp(NOW)}), NOW),
    "bad nanoseconds": (record(written=NOW, fields={"stamp": stamp(NOW) | {"nanosec": S}}), NOW),
    "change event": (record(fields={"op": "c", "source": {"ts_ms": NOW // 10**6}}), NOW),
    "wrapped event": (record(fields={"payload": {"source": {"ts_us": NOW // 1_000}}}), NOW),
}


def test_the_precedence_of_times(tmp_path):
    table = Table(tmp_path)
    assert table.ingest([given for given, _ in TIMES.values()]) == []
    assert table.rows()["_time"].type == pa.timestamp("us", "UTC")
    assert dict(zip(TIMES, table.column("_time"), strict=True)) == {
        name: moment(wanted) for name, (_, wanted) in TIMES.items()
    }


@pytest.mark.parametrize("upsert", [False, True])
def test_dds_headers_stay_with_their_rows_beside_dead_letters(table, upsert):
    samples = [f"{GUID}:1", f"{GUID}:2", None, b"\xff", f"{GUID}:{2**63}", f"{GUID}:{2**40}"]
    for at, sample in enumerate(samples):
        headers = {"dds-sample": sample, "dds-timestamp": str(NOW + at * S)}
        value = "{" if at == 1 else '{"header": "text", "stamp": {"sec": "a", "nanosec": 1}}'
        publish_keyed(table, str(at), value, headers)
    assert table.ingest(upsert=upsert) == (5, 1)
    assert table.column("_time") == [moment(NOW + at * S) for at in (0, 2, 3, 4, 5)]
    assert table.column("_publisher") == [GUID, None, None, None, GUID]
    assert table.column("_publisher_sequence") == [1, None, None, None, 2**40]


def record_times(table):
    return [moment(each and each * 10**6) for each in table.column("_timestamp_ms")]


def test_an_older_table_keeps_its_own_time_column(table):
    Table(table.lake.root).create_as_0_3_0(_Time=pa.array([moment(NOW)]))
    table.ingest('{"_Time": "2020-01-01T00:00:00Z"}')
    table.ingest('{"n": 1}', schema=StructType().add("n", "long"), declared_only=True)
    assert table.column("_Time") == [datetime(2020, 1, 1, tzinfo=UTC), None, moment(NOW)]
    assert table.column("__time") == record_times(table)


@pytest.mark.parametrize(
    "options", [{}, {"schema": StructType().add("_time", "string"), "partition_by": ["_time"]}]
)
def test_a_field_of_a_new_table_keeps_its_name(table, options):
    table.ingest('{"_time": "noon"}', **options)
    table.ingest('{"_time": "dusk", "__time": 1, "_publisher": 2}')
    assert table.column("_time") == ["noon", "dusk"]
    assert table.column("__time") == record_times(table)
    assert (table.column("__time_2"), table.column("_publisher_2")) == ([None, 1], [None, 2])


def test_upserts_keep_a_field_named_time(table):
    for keys, text in (("ab", "noon"), ("b", "dusk")):
        for key in keys:
            publish_keyed(table, key, json.dumps({"_time": [text]}))
        table.ingest(upsert=True)
    assert table.column("_time") == [["noon"], ["dusk"]]
    assert table.column("__time") == record_times(table)


@pytest.mark.parametrize("name", ["_time", "_publisher"])
def test_an_undeclared_field_with_such_a_name_partitions_a_table(table, caplog, name):
    table.ingest(json.dumps({name: "noon"}), partition_by=[name])
    assert table.column(name) == ["noon"]
    assert table.lake.delta("t").metadata().partition_columns == [name]
    assert ("use _date" in caplog.text) == (name == "_time")


@pytest.mark.parametrize("name", ["_mcap_file", "_change_type", "_robot"])
def test_a_partition_field_whose_column_has_another_name_is_accepted_again(table, name):
    schema = StructType().add(name, "string") if name == "_robot" else None
    table.ingest(json.dumps({name: "a"}), partition_by=name, schema=schema)
    table.ingest(json.dumps({name: "b"}), partition_by=name)
    (column,) = table.lake.delta("t").metadata().partition_columns
    assert (column, table.column(column)) == (f"{name}_2", ["a", "b"])
    with pytest.raises(OptionError, match=f"partitioned by {column}, not by site"):
        table.ingest(partition_by="site")


def transformed(spark, table, transform, payload):
    table.publish(payload)
    source = TopicSource(bootstrap=table.servers)
    ingest_table(spark, source, table.lake, topics=table.topic, table="t", transform=transform)


@pytest.mark.spark
@pytest.mark.parametrize(
    ("field", "transform"),
    [
        ("at", lambda rows: rows.drop("_time").withColumnRenamed("at", "_time")),
        ("at", lambda rows: rows.withColumn("_time", F.col("at"))),
        ("_time", lambda rows: rows.where("_time < 9")),
    ],
)
def test_a_transform_keeps_its_own_time(spark, table, field, transform):
    for number in (1, 2):
        transformed(spark, table, transform, json.dumps({field: number}))
    assert table.column("_time") == [1, 2]


@pytest.mark.spark
def test_a_transform_that_returns_a_second_time_is_refused(spark, table):
    with pytest.raises(OptionError, match="two columns named _time; drop the ingest's own"):
        transformed(spark, table, lambda rows: rows.withColumnRenamed("at", "_time"), '{"at": 1}')


@pytest.mark.spark
def test_a_transform_passes_the_time_on(spark, table):
    transformed(spark, table, lambda rows: rows.where("year(_time) > 2020"), '{"n": 1}')
    table.ingest('{"n": 2}')
    assert table.column("n") == [1, 2]
    assert table.column("_time") == record_times(table)


@pytest.mark.parametrize(
    ("archive", "name"),
    [
        ("0.4.0/tables", "upserted"),
        ("0.4.0/tables", "widened"),
        ("0.3.0/tables", "partitioned"),
        ("0.2.0/typed", "sales"),
    ],
)
def test_a_released_table_gains_the_time_for_new_rows(table, tmp_path, archive, name):
    with tarfile.open(Path(__file__).parents[2] / f"compat/{archive}.tar.xz") as released:
        released.extractall(tmp_path, filter="data")
    (tmp_path / Path(archive).name / "lake").rename(table.lake.root)
    before = table.lake.read_arrow(name).sort_by("id")
    publish_keyed(table, "new", json.dumps({"id": 99, "stamp": stamp(NOW)}))
    source = TopicSource(bootstrap=table.servers)
    ingest_table(inline_spark(), source, table.lake, topics=table.topic, table=name)
    after = table.lake.read_arrow(name).sort_by("id")
    assert after["_time"].to_pylist() == [None] * len(before) + [moment(NOW)]
    assert after.select(before.column_names).to_pylist()[:-1] == before.to_pylist()
