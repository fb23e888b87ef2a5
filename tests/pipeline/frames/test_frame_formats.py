"""For each format, a DataFrame has the rows and the dead letters of `ingest_table`."""

import json
import struct as binary

import pyarrow as pa
import pytest
from bag_harness import HUMBLE_RANGE, JAZZY_RANGE, RANGE
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient
from debezium_harness import feeds
from lake_harness.frames import produce, struct
from lake_harness.inline_spark import inline_spark
from lake_harness.robots import Robots, version
from polling import DEADLINE_S
from registry_harness.producers import avro_bytes, framed_avro, logical, proto_class, record
from registry_harness.server import RegistryServer
from registry_harness.sparkplug import metric, payload

from orderwire import Schema
from orderwire.pipeline import Lake, TopicSource, ingest_table
from orderwire.pipeline.decoding.formats.sparkplug.format import Sparkplug
from orderwire.pipeline.errors import SchemaLookupError
from orderwire.records.names import kafka_name

TIME = pa.timestamp("us", "UTC")


def by_record(rows, prefix="_"):
    return sorted(rows, key=lambda row: [row[prefix + n] for n in ("topic", "partition", "offset")])


@pytest.fixture
def ingested(servers, tmp_path):
    """Return the rows and the dead letters of an ingest."""

    def run(topics, **options):
        lake, source = Lake(tmp_path / "lake"), TopicSource(bootstrap=servers)
        done = ingest_table(inline_spark(), source, lake, topics=topics, table="t", **options)
        letters = lake.read_arrow("t_dead_letters").to_pylist() if done.dead_letters else []
        return by_record(lake.read_arrow("t").to_pylist()), by_record(letters, "")

    return run


def assert_same(frame, table, *, rows, misfits, incomplete=()):
    """The rows at the offsets `incomplete` have an error, although they are no dead letters."""
    stored, letters = table
    read = by_record(frame.read().to_pylist())
    assert (len(stored), len(letters)) == (rows, misfits)
    assert {*read[0]} - {*stored[0]} <= {"_error", "_topic_name", "_robot"}
    failed = [row for row in read if row["_error"] and row["_offset"] not in incomplete]
    assert [{n: row[n] for n in stored[0]} for row in read if row not in failed] == stored
    assert all(row["_error"] for row in read if row["_offset"] in incomplete)
    assert [(row["_offset"], row["_raw"], row["_error"]) for row in failed] == [
        (letter["offset"], letter["value"], letter["reason"]) for letter in letters
    ]
    assert all(row["_time"] and not any(row[name] for name in frame.fields) for row in failed)


def test_inferred_json(servers, topic, load, ingested):
    nested = b'{"a": 1.5, "in side": {"x y": [1, 2], "deep": [{"z": true}]}, "_topic": "mine"}'
    produce(servers, topic, b'{"a": 1, "s": "x"}', b"{", nested, None, b"", b'{"a": 2,}')
    produce(servers, topic, *(b'{"a": %d, "later": null}' % n for n in range(100)))
    frame = load(topic)
    assert frame.fields == ["a", "s", "in side", "_topic_2"]
    assert_same(frame, ingested(topic), rows=105, misfits=1)


def test_json_with_values_of_several_types(servers, topic, load, ingested):
    values = b'{"t": 20.5}', b'{"t": "off"}', b'{"t": {"a": 1}}', b'{"t": [1]}', b"7", b"Online"
    produce(servers, topic, *values)
    assert_same(load(topic), ingested(topic), rows=6, misfits=0)


@pytest.mark.parametrize("bad_fields", ["reject", "null"])
def test_declared_json(servers, topic, load, ingested, bad_fields):
    first = '{"n": "1,5", "at": "2026-01-31 12:00:00", "ms": 1700000000000, "s": "ä"}'
    produce(servers, topic, first.encode("cp1252"), b'{"n": "many", "s": "x"}', b"{", b'{"N": 2}')
    fields = struct(n=pa.decimal128(9, 2), at=TIME, ms=TIME, s=pa.string())
    shared = {"charset": "cp1252"}
    table = ingested(
        topic,
        schema=fields,
        decimal_comma=True,
        time_zone="Europe/Berlin",
        epoch_unit={"ms": "ms"},
        bad_fields=bad_fields,
        **shared,
    )
    options = {"decimalComma": True, "timeZone": "Europe/Berlin", "epochUnit": "ms=ms"}
    frame = load(topic, fields, badFields=bad_fields, **options, **shared)
    rejected = bad_fields == "reject"
    assert_same(
        frame, table, rows=3 - rejected, misfits=1 + rejected, incomplete=[] if rejected else [1]
    )


def test_a_time_field(servers, topic, load, ingested):
    produce(servers, topic, b'{"at": "2026-01-31 12:00:00", "n": 1}', b'{"n": 2}', b"{")
    table = ingested(topic, time_field="at", time_zone="Europe/Berlin")
    options = {"timeField": "at", "timeZone": "Europe/Berlin"}
    assert_same(load(topic, **options), table, rows=2, misfits=1)
    without_the_field = load(topic, struct(n=pa.int64()), **options).read()
    assert without_the_field["_time"][0].as_py().isoformat() == "2026-01-31T11:00:00+00:00"


def test_declared_only(servers, topic, load, ingested):
    produce(servers, topic, b'{"n": 1, "other": 2}', b'{"n": 1.5}')
    table = ingested(topic, schema=struct(n=pa.int32()), declared_only=True)
    assert_same(load(topic, struct(n=pa.int32()), declaredOnly=True), table, rows=1, misfits=1)


def test_text(servers, topic, load, ingested):
    produce(servers, topic, b"21.50", b"Online", b"\xff", b"")
    table = ingested(topic, payload_format="text")
    assert_same(load(topic, decode="text"), table, rows=3, misfits=1)


def test_csv(servers, topic, load, ingested):
    produce(servers, topic, b"1;a\n2;b\n", b"x;c", b"3;d")
    fields = struct(n=pa.int64(), s=pa.string())
    table = ingested(topic, schema=fields, payload_format="csv", csv_delimiter=";")
    options = {"decode": "csv", "csvDelimiter": ";"}
    assert_same(load(topic, fields, badFields="reject", **options), table, rows=3, misfits=1)
    rows = load(topic, fields, includeRowNumbers=True, **options).read()
    assert rows.select(["s", "_row_index", "_row_count"]).to_pydict() == {
        "s": ["a", "b", "c", "d"],
        "_row_index": [0, 1, 0, 0],
        "_row_count": [2, 2, 1, 1],
    }


def test_avro_with_a_registry_and_keys(servers, topic, load, ingested):
    with RegistryServer(b"ann:secret") as registry:
        key = framed_avro(registry, record("K", id="int"), {"id": 1}, f"{topic}-key")
        second = record(n="long", u=["int", "string"], at=logical("long", "timestamp-millis"))
        produce(
            servers,
            topic,
            framed_avro(registry, record(n="int"), {"n": 1}),
            framed_avro(registry, second, {"n": 2**40, "u": "x", "at": 5}),
            b"\0\0\0\1\0unknown",
            framed_avro(registry, second, {"n": 3, "u": 4, "at": 6}),
            key=key,
        )
        login = {"basic.auth.user.info": "ann:secret", "max.retries": "0"}
        table = ingested(topic, schema_registry={"url": registry.url} | login, decode_keys=True)
        options = {f"schemaRegistry.{name}": value for name, value in login.items()}
        options |= {"decode": "avro", "schemaRegistry": registry.url, "decodeKeys": True}
        assert_same(load(topic, **options), table, rows=3, misfits=1)
        frame = load(topic, **options)
        registry.available = False
        with pytest.raises(SchemaLookupError, match="no record was skipped"):
            frame.read()


def test_a_stream_looks_up_later_schemas_and_keeps_its_columns(servers, topic, load):
    def write(value, **fields):
        produce(servers, topic, framed := framed_avro(registry, record(**fields), value))
        return framed

    millis, micros = logical("int", "time-millis"), logical("long", "time-micros")
    with RegistryServer() as registry:
        write({"n": 1, "t": 5}, n="int", t=millis)
        stream = load(topic, decode="avro", schemaRegistry=registry.url)
        assert stream.trigger()["n"].to_pylist() == [1]
        write({"n": 2}, n="long")
        large = write({"n": 2**40}, n="long")
        wider = write({"n": 3, "new": "x"}, n="int", new="string")
        write({"n": 4, "t": 7_000}, n="int", t=micros)
        rows = stream.trigger()
    assert rows["n"].to_pylist() == [2, None, 3, 4]
    assert rows["t"].to_pylist() == [None, None, None, 7]
    assert rows["_raw"].to_pylist() == [None, large, wider, None]
    assert rows["_error"].is_valid().to_pylist() == [False, True, True, False]


def test_a_later_unit_of_time_does_not_mix_with_the_first(servers, topic, load):
    with RegistryServer() as registry:
        for unit, base in (("millis", "int"), ("micros", "long"), ("millis", "int")):
            schema = record(t=logical(base, f"time-{unit}"))
            produce(servers, topic, framed_avro(registry, schema, {"t": 1_000}))
        rows = load(topic, struct(t=pa.int64()), decode="avro", schemaRegistry=registry.url).read()
    assert rows["t"].to_pylist() == [1_000_000, 1_000, 1_000_000]


def test_schema_files(servers, topic, load, ingested, tmp_path):
    (file := tmp_path / "order.avsc").write_text(json.dumps(schema := record(n="int", s="string")))
    options = {"decode": "avro", "schemaFile": file, "unframed": True}
    assert load(topic, **options).fields == ["n", "s"]  # before the first record
    produce(servers, topic, avro_bytes(schema, {"n": 1, "s": "a"}), b"\x02")
    frame, table = load(topic, **options), ingested(topic, schema_file=file, unframed=True)
    assert_same(frame, table, rows=1, misfits=1)


def test_protobuf(servers, topic, load, ingested, tmp_path):
    text = 'syntax = "proto3"; message A {} message M { uint64 id = 1; map<string, int32> m = 2; }'
    (file := tmp_path / "m.proto").write_text(text)
    message = proto_class("M", {"m.proto": text})(id=2**64 - 1, m={"a": 1}).SerializeToString()
    produce(servers, topic, b"\0\0\0\0\7\0" + message, b"\0\0\0\0\7\0\xff")
    table = ingested(topic, schema_file={7: file}, message_type="M")
    frame = load(topic, decode="protobuf", schemaFile=f"7={file}", messageType="M")
    assert_same(frame, table, rows=1, misfits=1)


def test_ros_2(site, publish, load, ingested, tmp_path):
    (folder := tmp_path / "acme/msg").mkdir(parents=True)
    (folder / "Battery.msg").write_text("float32 volts")
    standard = Schema.from_ros2("sensor_msgs/Range")
    publish(f"{site}/range", HUMBLE_RANGE, JAZZY_RANGE, schema=standard)
    volts = b"\0\1\0\0" + binary.pack("<f", 12.5)
    publish(f"{site}/battery", volts, b"\0\1", schema=Schema("acme/msg/Battery", "cdr"))
    table = ingested(f"/{site}/*", types=folder)
    assert_same(load(f"/{site}/*", types=folder), table, rows=3, misfits=1)
    # The time comes from the header, although the schema leaves that out.
    rows = load(f"/{site}/range", struct(range=pa.float32())).read()
    assert rows["_time"].to_pylist() == [row["_time"] for row in table[0][1:]]


def test_ros_2_versions_and_type_hashes(servers, tmp_path, load):
    robots, old = Robots(servers, tmp_path), version("float32 x")
    robots.log("r1", old, old.encode({"x": 1.5}) + b"spare", "=")
    robots.log("r1", version("string x"), {"x": "far"})
    robots.log("r1", RANGE, JAZZY_RANGE, "RIHS01_" + "a" * 64)
    robots.flush()
    rows = load(robots.topics["r1"]).read()
    assert rows["_raw"].to_pylist() == [None, None, JAZZY_RANGE]
    assert "its writer's hash" in rows["_error"][2].as_py()
    assert rows["x"].to_pylist() == [1.5, None, None]
    assert rows["x__text"].to_pylist() == [None, "far", None]


@pytest.fixture
def _no_delay(monkeypatch):
    monkeypatch.setattr(Sparkplug, "context_delay_s", 0)


@pytest.mark.usefixtures("_no_delay")
@pytest.mark.parametrize("is_shared", [False, True])
def test_sparkplug(site, publish, load, ingested, is_shared):
    group = f"spBv1.0/{site}"
    within = group if is_shared else None
    birth = payload(metric("a", 1, 3, 0), metric("b", 2, 7, 0), sent_ms=1_700_000_000_000)
    publish(f"{group}/NBIRTH/edge", birth, within=within)
    data = payload(metric(None, 1, None, 5), sent_ms=1_700_000_001_000)
    publish(f"{group}/NDATA/edge", data, b"\xff", within=within)
    table = ingested(f"{group}/#", payload_format="sparkplug")
    assert_same(load(f"{group}/#", decode="sparkplug"), table, rows=3, misfits=1)
    only = struct(name=pa.string(), long_value=pa.int64())
    rows = load(f"{group}/NDATA/+", None, only, decode="sparkplug").read()
    assert rows.to_pylist()[0] == {"name": "a", "long_value": 5}
    kafka_topic = table[0][-1]["_topic"]
    rows = load(None, None, only, decode="sparkplug", subscribe=kafka_topic).read()
    assert {"name": "a", "long_value": 5} in rows.to_pylist()


@pytest.mark.usefixtures("_no_delay")
def test_births_outlast_the_log_in_their_location(site, servers, publish, load, tmp_path):
    birth, data = (f"spBv1.0/{site}/{kind}/edge" for kind in ("NBIRTH", "NDATA"))
    publish(birth, payload(metric("a", 1, 3, 0)))
    publish(data, payload(metric(None, 1, None, 5)))
    options = {"decode": "sparkplug", "birthsLocation": tmp_path / "births"}
    assert load(data, **options).trigger()["name"].to_pylist() == ["a"]
    admin = AdminClient({"bootstrap.servers": servers, "log_level": 0})
    for done in admin.delete_records([TopicPartition(kafka_name(birth), 0, 1)]).values():
        done.result(DEADLINE_S)
    assert load(data, **options).trigger()["name"].to_pylist() == ["a"]
    (row,) = load(data, decode="sparkplug").trigger().to_pylist()
    assert (row["name"], "alias 1 is unknown" in row["_error"]) == (None, True)


def test_the_last_change_events_are_the_rows_of_a_mirror(servers, new_topic, load, ingested):
    feeds.produce(servers, topic := new_topic("types", 3), events := feeds.events("types"))
    mirror, _ = ingested(topic, payload_format="debezium", upsert=True)
    rows = load(topic, decode="debezium").read().to_pylist()
    assert len(rows) == len(events)
    last = {row["_key_json"]: row for row in by_record(rows)}
    present = [row for row in by_record(last.values()) if not row["_tombstone"]]
    assert mirror
    assert repr([{name: row[name] for name in mirror[0]} for row in present]) == repr(mirror)


def test_deletes_and_truncations_are_rows(servers, topic, load):
    events = b'{"op": "c", "after": {"id": 1}}', b'{"op": "d", "before": {"id": 1}}', b'{"op": "t"}'
    produce(servers, topic, *events, key=b'{"id": 1}')
    rows = load(topic, decode="debezium").read().to_pylist()
    assert [(row["id"], row["_tombstone"], row["_key_json"]) for row in rows[:2]] == [
        (1, False, '{"id":1}'),
        (None, True, '{"id":1}'),
    ]
    assert [row["_source_change"]["op"] for row in rows[:2]] == ["c", "d"]
    assert (rows[2]["_raw"], "truncated" in rows[2]["_error"]) == (events[2], True)
