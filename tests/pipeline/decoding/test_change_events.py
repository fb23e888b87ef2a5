"""Records of a real Debezium to rows, compared with PostgreSQL's."""

import json
from dataclasses import dataclass
from decimal import Decimal

import pyarrow as pa
import pytest
from debezium_harness.expected import NOT_SENT, differences
from debezium_harness.feeds import Record, events, recorded

from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.encodings.framing import SchemaReference
from orderwire.pipeline.decoding.records import RECORD
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.ingestion.typed.debezium.mirror import Mirror
from orderwire.pipeline.ingestion.typed.task import DEAD_LETTERS, DecodeTask
from orderwire.pipeline.storage.parts import dataset
from orderwire.records.schemas import Schema


@dataclass
class Listed:
    listed: list

    def records(self):
        rows = [{"topic": "", **each._asdict()} for each in self.listed]
        yield pa.RecordBatch.from_pylist(rows, RECORD)


@pytest.fixture
def decode(tmp_path):
    """Return the last row of each key, the reasons of the dead letters, and the task's report."""

    def run(records, declared=kinds.EMPTY):
        avro = any(each.value and each.value[0] == 0 for each in records[:1])
        schemas = {
            SchemaReference(place, number): Schema("", "avro", "avro", f"[{text}]".encode())
            for number, text in enumerate(recorded().schemas if avro else (), 1)
            for place in ("key", "value")
        }
        plain = DecodeTask(
            declared, batch=1, folder=tmp_path, dead_letter_folder=tmp_path / "dead", upsert=True,
            schemas=schemas, value_framing="confluent" if avro else "",
        )  # fmt: skip
        task = Mirror(None).task(plain)
        done = task(Listed(records))
        rows = dataset([str(tmp_path / f) for f in done.files], task.schema(done.kinds[-1]))
        dead = dataset([str(tmp_path / "dead" / f) for f in done.dead_letters], DEAD_LETTERS)
        assert rows.count_rows() + dead.count_rows() == len(records)
        last = {row["_key_json"]: row for row in rows.to_table().to_pylist()}
        live = [row for row in last.values() if not row["_tombstone"]]
        return live, dead.to_table()["reason"].to_pylist(), done

    return run


@pytest.mark.parametrize("table", ["types", "extremes", "orders", "keyed", "whole"])
@pytest.mark.parametrize(
    "feed", ["json", "avro", "connect", "iso", "nanos", "adaptive", "structured"]
)
def test_each_mode_gives_the_rows_of_the_source(decode, feed, table):
    declared = kinds.EMPTY
    if (feed, table) == ("iso", "keyed"):  # as text, 1.5 and 1.500 are different keys
        declared = kinds.as_declared(kinds.struct_of([("amount", kinds.ANY_DECIMAL)]))
    rows, dead, _ = decode(events(table, feed), declared)
    assert differences(recorded().sources[table], rows) == NOT_SENT.get((feed, table), set())
    assert dead == []


@pytest.mark.parametrize("feed", ["json", "avro"])
def test_altered_columns_have_one_type(decode, feed):
    kind = decode(events("orders", feed))[2].kinds[-1]
    assert {name: kinds.type_name(each) for name, (_, each) in kind.fields.items()} == {
        "id": "long",
        "price": "decimal(12, 4)",
        "at": "timestamp_ntz",
        "opens": "long",
        "old": "string",
        "note": "string",
    }


def test_a_key_is_the_same_in_every_encoding_scale_and_unit(decode):
    for feed in ("json", "avro", "connect", "nanos", "structured"):
        assert {row["_key_json"] for row in decode(events("keyed", feed))[0]} == {
            f'{{"amount":{amount},"at":1704103200500000,"day":19723}}' for amount in (1.5, 4.5)
        }


@pytest.mark.parametrize("feed", ["json", "avro", "plain", "connect", "iso", "nanos", "structured"])
def test_no_placeholder_becomes_a_value(decode, feed):
    moved = next(row for row in decode(events("docs", feed))[0] if row["id"] == 21)
    large = ["body", "bytes", "names", "ints", "bigs", "days", "uids", "tags"]
    assert [moved[name] for name in large] == [None] * len(large)
    assert ({*dict(moved["_inexact"])}, moved["doc"]) == ({*large}, "[]")


def test_other_records_are_dead_letters_with_their_reason(decode):
    topics = recorded().topics
    (event, *_), avro = events("orders", "json"), events("orders", "avro")[0]

    def changed(**after):
        document = json.loads(event.value)
        document["payload"]["after"] |= after
        return event._replace(value=json.dumps(document).encode())

    cases = [
        (topics["__debezium-heartbeat.json"][0], "it has no field op"),
        (topics["json.transaction"][0], "it has no field op"),
        (event._replace(value=b'{"source": {}, "ddl": "DROP TABLE t"}'), "it has no field op"),
        (event._replace(value=b'{"op": "m", "message": {}}'), "op is 'm'"),
        (event._replace(value=b'{"op": "c", "after": {}, "schema": {"type": "x"}}'), "field after"),
        (event._replace(value=b'{"op": "c", "after": {"_inexact": 1}}'), "is reserved"),
        (event._replace(value=b"\xff"), "not a change event"),
        (event._replace(value=avro.value), "pass --schema-registry"),
        (event._replace(key=None), "has no key"),
        (changed(id=1.5), "$.id: 1.5 does not match"),
        (changed(id=2**40), "does not match its schema"),
        (changed(price="?"), "$.price: ? does not match"),
        (changed(other=1), "$.other"),
    ]
    for record, reason in cases:
        rows, (found,), _ = decode([event, record])
        assert (len(rows), reason in found) == (1, True), found
    broken = [avro.value[:-3], avro.value + b"\0", b"\0\0\0\0\1"]
    rows, reasons, _ = decode([avro, *(avro._replace(value=each) for each in broken)])
    assert (len(rows), ["does not match its schema" in each for each in reasons]) == (1, [True] * 3)


@pytest.mark.parametrize("feed", ["json", "avro", "plain"])
def test_a_truncation_fails(decode, feed):
    with pytest.raises(LakeError, match="the source table was truncated"):
        decode(events("emptied", feed))


def test_numeric_decimals_and_wrapped_tombstones(decode):
    price = {"type": "bytes", "name": "org.apache.kafka.connect.data.Decimal", "field": "price"}
    after = {"type": "struct", "field": "after", "fields": [price | {"parameters": {"scale": "2"}}]}
    schema = json.dumps({"type": "struct", "fields": [after]})
    value = f'{{"schema":{schema},"payload":{{"op":"c","after":{{"price":12345678901234567.89}}}}}}'
    records = [Record(0, n, 0, b'{"id":%d}' % n, [], value.encode()) for n in (1, 2)]
    records.append(records[1]._replace(value=b'{"schema":null,"payload":null}'))
    assert [row["price"] for row in decode(records)[0]] == [Decimal("12345678901234567.89")]


def test_a_row_has_the_time_of_its_change_in_the_database(decode):
    first = events("orders", "json")[0]._replace(timestamp_ms=1_700_000_009_000)
    sources = [None, {"ts_ms": 1_700_000_001_000, "ts_us": 1_700_000_001_000_500}]
    sources += [{"ts_ms": 1_700_000_002_000}, {"ts_ms": 0}, {"ts_ms": 2**63}, {"ts_ms": "x"}]
    records = []
    for number, source in enumerate(sources):
        event = source and {"op": "c", "after": {"id": number}, "source": source}
        records.append(first._replace(key=b'{"id":%d}' % number, value=json.dumps(event).encode()))
    rows, dead, _ = decode(records)
    assert len(dead) == 1
    wanted = [1_700_000_001.0005, 1_700_000_002, *[1_700_000_009] * 3]
    assert [row["_time"].timestamp() for row in rows] == wanted


@pytest.mark.parametrize("feed", ["json", "avro"])
def test_recorded_changes_are_earlier_than_their_records(decode, feed):
    rows, _, _ = decode(events("orders", feed))
    assert {row["_time"].timestamp() < row["_timestamp_ms"] / 1_000 for row in rows} == {True}
