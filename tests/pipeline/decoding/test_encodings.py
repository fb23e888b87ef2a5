"""Avro, Protobuf, CDR and JSON records with a schema become columns, without Spark."""

import json
import random
import re
import socket
import ssl
import uuid
from contextlib import closing
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, time
from decimal import Decimal

import pyarrow as pa
import pyarrow.dataset as ds
import pytest
from confluent_kafka import schema_registry as confluent
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from google.protobuf import json_format
from lake_harness.payloads import decode_as
from registry_harness.producers import (
    avro_bytes,
    framed_avro,
    logical,
    proto_class,
    record,
    serialized,
)
from registry_harness.server import RegistryServer

from orderwire.net.security.authority import Authority
from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.encodings import proto_files
from orderwire.pipeline.decoding.encodings.sources import SchemaSources
from orderwire.pipeline.decoding.kinds import EMPTY, Kind
from orderwire.pipeline.decoding.records import RECORD
from orderwire.pipeline.errors import OptionError, SchemaLookupError
from orderwire.pipeline.ingestion.failures import outage_of
from orderwire.pipeline.ingestion.typed.task import DEAD_LETTERS, DecodeTask
from orderwire.records.schemas import Schema

AT = datetime(2024, 3, 9, 16, 0, 0, 123000, UTC)


@pytest.fixture
def registry():
    with RegistryServer() as server:
        yield server


@pytest.fixture
def client(registry):
    with confluent.SchemaRegistryClient({"url": registry.url}) as opened:
        yield opened


class Batch(list):
    def records(self):
        rows = [each if isinstance(each, dict) else {"value": each} for each in self]
        yield pa.RecordBatch.from_pylist([r | {"offset": n} for n, r in enumerate(rows)], RECORD)


@pytest.fixture
def decode(tmp_path, registry):
    """Run a task as the driver does. Return the rows without their nulls, and the reasons."""

    def run(values, kind=EMPTY, *arguments, **options):
        with closing(SchemaSources({}, *(arguments or [registry.url]), **options)) as sources:
            keys = sources.key_framing("orders", upsert=False)
            task = DecodeTask(
                kind,
                batch=0,
                folder=tmp_path,
                dead_letter_folder=tmp_path,
                value_framing=sources.value_framing,
                key_framing=keys,
            )
            while (done := task(Batch(values))).missing:
                sources.look_up(done.missing)
                task = replace(task, schemas=sources.known)
        run.kind = done.kinds[-1]
        rows, dead = (
            ds.dataset([str(tmp_path / name) for name in names], schema).to_table().to_pylist()
            for names, schema in (
                (done.files, task.schema(run.kind)),
                (done.dead_letters, DEAD_LETTERS),
            )
        )
        assert [row["_offset"] for row in rows] == sorted(
            {*range(len(values))} - {d["offset"] for d in dead}
        )
        hidden = set(kinds.METADATA.names) - {"_raw"}
        shown = [{k: v for k, v in r.items() if v is not None and k not in hidden} for r in rows]
        return shown, {each["offset"]: each["reason"] for each in dead}

    return run


def types(kind):
    return {name: kinds.type_name(each) for name, (_, each) in kind.fields.items()}


def declared(**fields):
    return kinds.as_declared(kinds.from_arrow(pa.struct(fields.items())))


NODE = record("Node", at=logical("int", "date"), next=["null", "Node"])
SAME = object()
AVRO_VALUES = [
    ("int", -(2**31), SAME),
    ("long", 2**63 - 1, SAME),
    ("float", 0.5, SAME),
    ("double", float("-inf"), SAME),
    ("bytes", b"\xff", SAME),
    ({"type": "fixed", "name": "F", "size": 2}, b"ab", SAME),
    ({"type": "enum", "name": "E", "symbols": ["A", "B"]}, "B", SAME),
    (logical("int", "date"), date(1969, 12, 31), SAME),
    (logical("int", "time-millis"), time(0, 0, 1), 1_000),
    (logical("long", "timestamp-millis"), AT, SAME),
    (logical("long", "timestamp-nanos"), -1_000, datetime(1969, 12, 31, 23, 59, 59, 999999, UTC)),
    (logical("long", "local-timestamp-micros"), 1, datetime(1970, 1, 1, 0, 0, 0, 1)),
    (logical("long", "unknown"), 7, SAME),
    (logical("string", "uuid"), str(uuid.UUID(int=5)), SAME),
    (logical("bytes", "decimal", precision=9, scale=2), Decimal("-30.50"), SAME),
    (logical("bytes", "decimal", precision=38), Decimal(10**38 - 1), SAME),
    (logical("bytes", "decimal", precision=65, scale=1), Decimal("1.5"), "1.5"),
    (["null", logical("long", "timestamp-micros")], AT, SAME),
    (["string", "null", "long"], 5, {"string": None, "long": 5}),
    (
        [record("a.Paid", n="int"), record("b.Sent", n="int")],
        ("b.Sent", {"n": 1}),
        {"Paid": None, "Sent": {"n": 1}},
    ),
    ({"type": "array", "items": ["null", record("L", n="int")]}, [None, {"n": 1}], SAME),
    ({"type": "map", "values": {"type": "array", "items": "int"}}, {"k": [1]}, [("k", [1])]),
    (record("Nothing"), {}, "{}"),
    (
        NODE,
        {"at": 0, "next": {"at": 1, "next": None}},
        {"at": date(1970, 1, 1), "next": '{"at":"1970-01-02","next":null}'},
    ),
]


def test_avro_types(decode, client):
    schema = record(**{f"f{n}": each[0] for n, each in enumerate(AVRO_VALUES)})
    value = {f"f{n}": each[1] for n, each in enumerate(AVRO_VALUES)}
    payload = serialized(AvroSerializer(client, json.dumps(schema)), value)
    row = {f"f{n}": v if stored is SAME else stored for n, (_, v, stored) in enumerate(AVRO_VALUES)}
    assert decode([payload, None, payload]) == ([row, {}, row], {})


@pytest.mark.parametrize(
    ("kind", "value", "stored"),
    [
        (logical("long", "timestamp-millis"), 2**63 - 1, None),
        (logical("int", "date"), -(2**31), None),
        (logical("long", "timestamp-nanos"), 1, datetime(1970, 1, 1, tzinfo=UTC)),
        (logical("bytes", "decimal", precision=2), b"\x64", None),
        (logical("bytes", "decimal", precision=2), b"\x7f" * 20, None),
    ],
)
def test_a_value_that_its_column_cannot_hold_keeps_its_record(
    decode, registry, kind, value, stored
):
    schema = record(a={"type": "array", "items": kind})
    empty, full = (framed_avro(registry, schema, {"a": each}) for each in ([], [value]))
    assert decode([empty, full]) == ([{"a": []}, {"a": [stored], "_raw": full}], {})


@pytest.mark.parametrize(
    ("old", "new", "values", "name", "stored"),
    [
        ("int", "long", (1, 2**40), "long", SAME),
        ("int", "float", (2**24 + 1, 0.5), "double", SAME),
        ("long", "double", (2**53 + 1, 0.5), "json", (str(2**53 + 1), "0.5")),
        ("string", "bytes", ("é", b"\xff"), "binary", ("é".encode(), b"\xff")),
        ("boolean", record("R", n="int"), (True, {"n": 1}), "json", ("true", '{"n":1}')),
        (
            logical("bytes", "decimal", precision=9, scale=2),
            logical("bytes", "decimal", precision=5, scale=4),
            (Decimal("1234567.89"), Decimal("0.0001")),
            "decimal(11, 4)",
            SAME,
        ),
    ],
)
def test_types_evolve_in_either_order(decode, registry, old, new, values, name, stored):
    payloads = [
        framed_avro(registry, record(a=k), {"a": v})
        for k, v in zip((old, new), values, strict=True)
    ]
    rows = [{"a": each} for each in (values if stored is SAME else stored)]
    for step in (1, -1):
        assert decode([*payloads[::step]] * 2) == (rows[::step] * 2, {})
        assert types(decode.kind) == {"a": name}


def test_declared_types_apply_to_binary_records(decode, registry):
    schema = record(orderId="long", at="long", price="bytes", code="int")
    good, bad = (
        framed_avro(
            registry, schema, {"orderId": n, "at": 1710000000123, "price": b"\x0b\xea", "code": 17}
        )
        for n in (1, 2**40)
    )
    fields = dict(declared(orderid=pa.int32(), code=pa.string()).fields)
    fields["at"] = "at", Kind("timestamp", declared=True, encoding="ms")
    fields["price"] = "price", Kind("decimal", digits=(9, 2), declared=True, encoding="base64")
    assert decode([good, bad], Kind("struct", fields=fields)) == (
        [{"orderid": 1, "code": "17", "at": AT, "price": Decimal("30.50")}],
        {1: f"$.orderid: {2**40} does not fit type int"},
    )


def test_values_in_a_declared_string_are_text(decode, registry):
    schema = record(n="long", flag="boolean", day=logical("int", "date"), x="double")
    payload = framed_avro(registry, schema, {"n": 17, "flag": True, "day": 1, "x": 0.5})
    row = {"n": "17", "flag": "true", "day": "1970-01-02"}
    for x, stored in ((pa.float64(), 0.5), (pa.string(), "0.5")):  # in bulk, and singly
        kind = declared(**dict.fromkeys(row, pa.string()), x=x)
        assert decode([payload], kind) == ([row | {"x": stored}], {})


def test_corrupt_avro_affects_only_its_own_record(decode, registry):
    schema = record(id="long", name="string", node=["null", NODE])
    values = [{"id": n, "name": "x" * (n % 5), "node": None} for n in range(200)]
    payloads = [framed_avro(registry, schema, value) for value in values]
    deep = payloads[0][:-1] + b"\x02\x00" * 200_000 + b"\x00"
    bad = {3: payloads[3][:-1], 4: payloads[4] + b"\0", 50: payloads[0][:5], 51: deep, 60: b""}
    bad |= {70: (99).to_bytes(5) + b"x", 71: b"\xff" * 9, 72: b"\0" + b"\xff" * 9}
    rows, reasons = decode([bad.get(n, each) for n, each in enumerate(payloads)])
    assert [row["id"] for row in rows] == [n for n in range(200) if n not in bad]
    assert "does not match its schema" in reasons[3]
    assert reasons[70] == f"the registry {registry.url} has no schema 99"
    assert "no schema id" in reasons[71]


ENUM = {"type": "enum", "name": "E", "symbols": ["A", "B"]}


@pytest.mark.parametrize(
    "kind",
    [ENUM, ["string", "null"], ["int", "string", "null"], ["null", record("Nothing")], [ENUM]],
)
@pytest.mark.parametrize("nested", [False, True])
def test_a_negative_avro_index_is_a_dead_letter(decode, registry, kind, nested):
    schema = record(a={"type": "array", "items": record("R", b=kind)} if nested else kind)
    frame = registry.register("orders-value", json.dumps(schema))
    index = b"\x00\x01" if kind == [ENUM] else b"\x01"
    rows, reasons = decode([frame + (b"\x02" + index + b"\x00" if nested else index)])
    assert rows == []
    assert "invalid enum or union index -1" in reasons[0]


@pytest.mark.parametrize(
    ("items", "stored"),
    [
        ("null", None),
        (record("Nothing"), "{}"),
        ({"type": "fixed", "name": "F", "size": 0}, b""),
        (record("R", a="null", b=record("Nothing")), {"a": None, "b": "{}"}),
    ],
)
def test_a_huge_avro_array_of_empty_items_is_a_dead_letter(decode, registry, items, stored):
    schema = record(a={"type": "array", "items": items})
    frame = registry.register("orders-value", json.dumps(schema))
    rows, reasons = decode([frame + avro_bytes("long", n) + b"\0" for n in (2, 2**20, 2**40)])
    assert "values without bytes" in reasons[1]
    assert re.search("values without bytes|items that take no bytes", reasons[2])  # or fastavro's
    assert rows == [{"a": [stored] * 2}]


def test_mutated_records_become_rows_or_dead_letters(decode, registry):
    schema = record(**{f"f{n}": each[0] for n, each in enumerate(AVRO_VALUES)})
    payload = framed_avro(registry, schema, {f"f{n}": e[1] for n, e in enumerate(AVRO_VALUES)})
    chance, mutants = random.Random(1), [bytearray(payload) for _ in range(100)]
    for each in mutants:
        each[chance.randrange(5, len(each))] = chance.randrange(256)
    assert all(decode([*map(bytes, mutants)]))  # the fixture checks that none is lost


def test_avro_references_guids_and_a_bare_value(decode, client, registry):
    address = record("geo.Address", city="string")
    registry.register("address", json.dumps(address))
    references = [confluent.SchemaReference("geo.Address", "address", 1)]
    schema = confluent.Schema(
        json.dumps(record(to="geo.Address", by="geo.Address")), "AVRO", references
    )
    value, headers = {"to": {"city": "Oslo"}, "by": {"city": "Bern"}}, []
    in_header = {"schema.id.serializer": confluent.header_schema_id_serializer}
    payload = serialized(AvroSerializer(client, schema, conf=in_header), value, headers=headers)
    records = [{"value": payload, "headers": [{"key": k, "value": v} for k, v in headers]}]
    records += [
        serialized(AvroSerializer(client, schema), value),
        framed_avro(registry, "string", "text"),
    ]
    assert decode(records) == ([value, value, {"value": "text"}], {})


def test_a_schema_that_expands_exponentially_stays_within_the_field_limit(decode, registry):
    schema = record("T0", n="int")
    for level in range(1, 30):
        schema = record(f"T{level}", a=["null", schema], b=["null", f"T{level - 1}"])
    assert decode([framed_avro(registry, schema, {"a": None, "b": None})]) == ([{}], {})
    assert 100 < kinds.field_count(decode.kind) <= kinds.FIELDS_MAX


PROTOS = {
    "geo/place.proto": 'syntax = "proto3"; package geo; message Place { string city = 1; }',
    "order.proto": """
        syntax = "proto3"; package shop;
        import "geo/place.proto"; import "google/protobuf/timestamp.proto";
        import "google/protobuf/wrappers.proto"; import "google/protobuf/struct.proto";
        import "google/protobuf/empty.proto"; import "google/type/date.proto";
        import "confluent/type/decimal.proto";
        message Order {
            enum State { NEW = 0; PAID = 1; }
            message Line { sint32 count = 1; }
            uint64 id = 1; fixed32 small = 2; State state = 3; optional string note = 4;
            repeated Line lines = 5; map<int32, geo.Place> stops = 6;
            oneof payment { string card = 7; google.protobuf.Empty cash = 8; }
            google.protobuf.Timestamp at = 9; google.protobuf.Int64Value limit = 10;
            google.protobuf.Struct more = 11; Order parent = 12; google.type.Date day = 13;
            confluent.type.Decimal price = 14; repeated State history = 15;
        }
        message Refund { bytes reason = 1; }""",
}
ORDER = {
    "id": 2**64 - 1,
    "small": 2**32 - 1,
    "state": 7,
    "note": "",
    "lines": [{"count": -1}],
    "stops": {"5": {"city": "Oslo"}},
    "cash": {},
    "at": AT.isoformat(),
    "limit": 0,
    "more": {"a": [True]},
    "parent": {"small": 1},
    "day": {"year": 2024},
    "history": ["PAID"],
    "price": {"value": "C+o=", "scale": 2},
}
ORDER_ROW = ORDER | {
    "state": "7",
    "stops": [("5", {"city": "Oslo"})],
    "cash": "{}",
    "at": AT,
    "more": '{"a":[true]}',
    "parent": '{"small":1}',
    "price": Decimal("30.50"),
    "day": {"year": 2024, "month": 0, "day": 0},
}


@pytest.fixture(scope="module")
def order():
    return json_format.ParseDict(ORDER, proto_class("shop.Order", PROTOS)())


def test_protobuf_types_references_and_message_indexes(decode, client, order):
    kind, line = type(order), order.lines[0]
    payloads = [serialized(ProtobufSerializer(type(m), client), m) for m in (order, kind(), line)]
    defaults = {"id": 0, "small": 0, "state": "NEW", "lines": [], "stops": [], "history": []}
    rows, reasons = decode([*payloads, payloads[0][:-1], payloads[0][:5] + b"\x02\x7e"])
    assert rows == [ORDER_ROW, defaults, {"count": -1}]
    assert "does not match its schema" in reasons[3]
    assert "no message with the indexes [63]" in reasons[4]
    assert decode([payloads[0][:5], payloads[0]])[0] == [ORDER_ROW]


def test_protobuf_text_from_a_registry_and_unknown_fields(decode, registry, order):
    registry.register("place", PROTOS["geo/place.proto"], "PROTOBUF")
    references = [{"name": "geo/place.proto", "subject": "place", "version": 1}]
    frame = registry.register("orders-value", PROTOS["order.proto"], "PROTOBUF", references)
    payload = frame + b"\0" + order.SerializeToString()
    newer, refund = payload + b"\xf8\x07\x01", frame + b"\x02\x02\x0a\x01\xff"
    explicit_default = frame + b"\x02\x02\x0a\x00"
    assert decode([payload, newer, refund, explicit_default]) == (
        [ORDER_ROW, ORDER_ROW | {"_raw": newer}, {"reason": b"\xff"}, {"reason": b""}],
        {},
    )


def test_proto2_extensions_groups_and_defaults():
    text = """syntax = "proto2"; package p;
        message M { optional int32 n = 1 [default = 5];
                    optional group G = 2 { optional bool b = 1; }
                    extensions 100 to 200; }
        extend M { optional string tag = 100; }"""
    schema = Schema("p.M", "protobuf", "protobuf", proto_files.from_texts({"m.proto": text}))
    table, _ = decode_as(pa.array([b"\x13\x08\x01\x14\xa2\x06\x01x"]), schema)
    assert table.to_pylist() == [{"n": None, "g": {"b": True}, "p.tag": "x", "_raw": None}]


def test_json_schemas_give_types(decode, registry):
    registry.register("time", json.dumps({"type": "string", "format": "date-time"}), "JSON")
    fields = {
        "at": {"$ref": "time.json"},
        "price": {"oneOf": [{"type": "null"}, {"type": "number"}]},
    }
    references = [{"name": "time.json", "subject": "time", "version": 1}]
    frame = registry.register(
        "orders-value", json.dumps({"properties": fields}), "JSON", references
    )
    payload = frame + json.dumps({"at": AT.isoformat(), "price": 1, "n": 2}).encode()
    assert decode([payload, b'{"n": 3}']) == ([{"at": AT, "price": 1, "n": 2}, {"n": 3}], {})
    assert types(decode.kind) == {"at": "timestamp", "price": "double", "n": "long"}


def test_schema_files(decode, tmp_path, order, caplog):
    for name, text in PROTOS.items():
        (path := tmp_path / "my: schemas" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    (avsc := tmp_path / "order.avsc").write_text(json.dumps(record(to="geo.Address")), "utf-8-sig")
    (tmp_path / "address.avsc").write_text(
        json.dumps(address := record("geo.Address", city="string"))
    )
    avro, row = avro_bytes(address, {"city": "Oslo"}), {"to": {"city": "Oslo"}}
    payloads = [(1).to_bytes(5) + avro, (2).to_bytes(5) + b"\0" + order.SerializeToString()]
    assert decode([*payloads, (3).to_bytes(5)], EMPTY, None, {1: avsc, 2: path}) == (
        [row, ORDER_ROW],
        {2: "there is no schema file for id 3"},
    )
    assert decode([payloads[0], (2).to_bytes(5) + avro], EMPTY, None, avsc) == ([row, row], {})
    assert "several schema ids" in caplog.text
    assert decode([avro], EMPTY, None, avsc, unframed=True) == ([row], {})
    (descriptors := tmp_path / "order.desc").write_bytes(proto_files.from_path(path))
    options = {"unframed": True, "message_type": "shop.Refund"}
    assert decode([b"\x0a\x01\xff"], EMPTY, None, descriptors, **options) == (
        [{"reason": b"\xff"}],
        {},
    )


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.avsc", None, "cannot read the schema file"),
        ("a.avsc", "{", "Expecting property name"),
        ("a.avsc", json.dumps(record(a="Missing")), "undefined type Missing"),
        ("a.avsc", '{"type": "record"}', "invalid Avro schema"),
        ("a.avsc", '{"type": "RECORD"}', "undefined type .*RECORD"),
        ("a.json", "[]", "is an object"),
        ("a.proto", 'syntax = "proto3"; message {', "a.proto:1:28"),
        ("a.desc", "text", "invalid Protobuf schema"),
        ("a.desc", "", "invalid Protobuf schema"),
    ],
)
def test_an_unusable_schema_file_is_refused(tmp_path, name, content, message):
    if content is not None:
        (tmp_path / name).write_text(content)
    with pytest.raises(OptionError, match=message):
        SchemaSources({}, None, tmp_path / name)


def test_keys_are_equal_across_schema_versions(decode, registry):
    keys = [
        framed_avro(registry, record("K", id="int", site="string"), {"id": 1, "site": "a"}),
        framed_avro(
            registry,
            record("K", site="string", id="long", n=["null", "int"]),
            {"id": 1, "site": "a"},
        ),
        b"plain",
        None,
    ]
    decoded = {"_key_json": '{"id":1,"site":"a"}', "_key_identity": 'K{"id":1,"site":"a"}'}
    assert decode([{"key": key} for key in keys], decode_keys=True) == (
        [decoded, decoded, {}, {}],
        {},
    )


def test_a_registry_that_does_not_answer_fails_the_run(decode, registry):
    payload = framed_avro(registry, "long", 1)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        refusing = f"http://ann:secret@127.0.0.1:{closed.getsockname()[1]}"
        for url in (refusing, f"{registry.url}/wrong"):
            with pytest.raises(SchemaLookupError, match="no record was skipped") as failure:
                decode([payload], EMPTY, {"url": url, "max.retries": "0"})
            assert "secret" not in str(failure.value)
            # A registry that has never responded may be misconfigured.
            assert outage_of(failure.value, has_connected=True)
            assert not outage_of(failure.value, has_connected=False)


def test_a_registry_with_tls_and_a_password(decode, tmp_path):
    authority, tls = Authority.create(tmp_path / "ca"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*authority.issue("registry"))
    with RegistryServer(b"ann:secret", tls) as server:
        payload = framed_avro(server, "long", 1)
        settings = {"ssl.ca.location": str(authority.ca), "basic.auth.user.info": "ann:secret"}
        base = {"schema.registry.url": server.url, "max.retries": 0}
        assert decode([payload], EMPTY, base | settings) == ([{"value": 1}], {})
        for name, value in settings.items():
            with pytest.raises(SchemaLookupError, match=r"Unauthorized|CERTIFICATE_VERIFY_FAILED"):
                decode([payload], EMPTY, base | {name: value})


def test_cdr_messages():
    schema = Schema.from_ros2("sensor_msgs/msg/Image")
    image = {
        "header": {"stamp": {"sec": 1, "nanosec": 2**32 - 1}},
        "is_bigendian": 255,
        "data": b"\xff",
    }
    table, reasons = decode_as(pa.array([b"", schema.encode(image)]), schema)
    assert table.to_pylist() == [schema.decode(schema.encode(image)) | {"_raw": None}]
    assert list(reasons) == [0]


@dataclass
class Sale:
    at: datetime
    price: Decimal


@pytest.mark.parametrize("copies", [1, 100])
def test_datetime_and_decimal_fields_land_as_such(copies):
    exact, third = (
        b'{"at":"2024-03-09T16:00:00.123","price":"%s"}' % n for n in (b"30.50", b"0." + b"3" * 28)
    )
    values = pa.array([exact] * copies + [third, exact.replace(b"30.50", b"NaN")])
    table, reasons = decode_as(values, Schema.from_type(Sale))
    assert not reasons
    assert table["at"].unique().to_pylist() == [AT]
    assert table["price"].unique().to_pylist() == [Decimal("30.5"), Decimal("0." + "3" * 18), None]
    assert table["_raw"].drop_null().to_pylist() == values[-2:].to_pylist()
