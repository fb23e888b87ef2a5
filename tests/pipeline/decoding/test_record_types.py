"""Rows and keys name their types, and each record is read with its own schema."""

import json
import uuid
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime

import pyarrow as pa
import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from lake_harness.payloads import decode_as
from registry_harness.producers import avro_bytes, framed_avro, logical, record, serialized
from registry_harness.server import RegistryServer
from registry_harness.tables import Table

from orderwire.pipeline.decoding.declarations import with_partition_columns
from orderwire.pipeline.decoding.encodings import keys, proto_files
from orderwire.pipeline.decoding.encodings.columns import PayloadReader
from orderwire.pipeline.decoding.encodings.payloads import PayloadDecoder, SchemaGroup
from orderwire.pipeline.decoding.encodings.readers import reader_of
from orderwire.pipeline.decoding.encodings.sources import SchemaSources
from orderwire.pipeline.decoding.kinds import EMPTY
from orderwire.pipeline.errors import OptionError
from orderwire.records.records import SCHEMA_HEADER
from orderwire.records.schema_topic import reference
from orderwire.records.schemas import Schema


@pytest.fixture
def registry():
    with RegistryServer() as server:
        yield server


@pytest.fixture
def table(tmp_path, registry):
    return Table(tmp_path, registry.url)


def proto(registry, text):
    return registry.register("orders-key", f'syntax = "proto3"; package shop; {text}', "PROTOBUF")


def with_defaults(name="K", **fields):
    listed = [{"name": n, "type": kind, "default": value} for n, (kind, value) in fields.items()]
    return record(name) | {"fields": [{"name": "id", "type": "int"}, *listed]}


@dataclass
class Sale:
    amount: int


def test_a_row_names_its_type_and_schema(table, registry, monkeypatch):
    paid, taken = (record(f"bank.{name}", amount="long") for name in ("Deposited", "Withdrawn"))
    row, sale = {"amount": 5}, Schema.from_type(Sale)
    monkeypatch.setattr(
        "orderwire.records.schema_topic.LogSchemas.load",
        lambda log, _: log.known.update({sale.id: sale}),
    )
    values = [framed_avro(registry, each, row) for each in (paid, taken)]
    values += [framed_avro(registry, [paid, taken], (n["name"], row)) for n in (taken, paid)]
    values += [
        proto(registry, "message A {} message B { int64 amount = 1; }") + b"\x02\x02\x08\x05",
        registry.register("orders-value", '{"title": "Refund"}', "JSON") + b"{}",
        b"\x01" + uuid.UUID(int=1).bytes + avro_bytes(paid, row),
        {"value": b"{}", "headers": [{"key": SCHEMA_HEADER, "value": reference(sale)}]},
        b"corrupt",
        b"{}",
        None,
    ]
    assert len(table.ingest(values)) == 1
    table.ingest([(9).to_bytes(5) + b"{}"], registry=None)
    assert [*zip(table.column("_type_name"), table.column("_schema_id"), strict=True)] == [
        ("bank.Deposited", "1"),
        ("bank.Withdrawn", "2"),
        ("bank.Withdrawn", "3"),
        ("bank.Deposited", "3"),
        ("shop.B", "4"),
        ("Refund", "5"),
        ("bank.Deposited", str(uuid.UUID(int=1))),
        ("Sale", sale.id),
        (None, None),
        (None, None),
        (None, "9"),
    ]


def test_a_field_of_an_older_table_keeps_its_column(table, registry):
    table.create_as_0_3_0(_type_name=["own"])
    value = {"_type_name": "field", "_schema_id": 7}
    for _ in range(2):
        table.ingest([framed_avro(registry, record(_type_name="string", _schema_id="int"), value)])
    assert table.column("_type_name") == ["own", "field", "field"]
    assert table.column("__type_name") == [None, "Order", "Order"]
    assert (table.column("_schema_id"), table.column("_schema_id_2")) == (
        [None, "1", "1"],
        [None, 7, 7],
    )


def key_numbers(table):
    """Number the distinct keys in the order of their first rows."""
    found = keys.identities(table.rows()).to_pylist()
    assert None not in found
    return [[*dict.fromkeys(found)].index(each) for each in found]


def test_protobuf_keys(table, registry):
    old = proto(
        registry, "message CustomerKey { int32 id = 1; } message OrderKey { int32 id = 1; }"
    )
    new = proto(
        registry,
        """message CustomerKey {
            enum Kind { PERSON = 0; }
            int64 id = 1; string tenant = 2; Kind kind = 3; repeated int32 path = 4;
            optional int32 part = 5; bytes salt = 6; double x = 7; map<string, bool> tags = 8; }""",
    )
    written = [old + b"\0\x08\x07", new + b"\0\x08\x07", old + b"\x02\x02\x08\x07"]
    written += [new + b"\0\x08\x07\x12\x01a", new + b"\0\x08\x07\x28\0"]
    table.ingest([{"key": each} for each in written], upsert=True)
    assert key_numbers(table) == [0, 0, 1, 2, 3]
    assert table.column("_key_identity")[0] == 'shop.CustomerKey{"id":7}'
    assert json.loads(table.column("_key_json")[1])["tenant"] == ""


def test_avro_keys_with_defaults(table, registry):
    def key(schema, **fields):
        return {"key": framed_avro(registry, schema, {"id": 7} | fields, "orders-key")}

    eu, us = (with_defaults(site=(["string", "null"], each)) for each in ("eu", "us"))
    more = with_defaults(
        site=("string", "eu"),
        salt=("bytes", "\u00ff"),
        day=(logical("int", "date"), 1),
        choice=(["long", "string"], 5),
        at=(with_defaults("At", floor=("int", 2)), {"id": 1}),
        weight=("double", 1),
    )
    rest = {"salt": b"\xff", "day": 1, "choice": 5, "at": {"id": 1, "floor": 2}, "weight": 1.0}
    table.ingest([key(with_defaults()), key(eu, site="eu"), key(eu, site=None)], upsert=True)
    # A changed default must not make two sites equal.
    table.ingest([key(us, site="us"), key(us, site="eu"), key(more, site="eu", **rest)])
    assert key_numbers(table) == [0, 0, 1, 2, 0, 0]


def test_keys_that_0_3_0_stored_are_matched():
    stored = pa.table({"_key_json": ['{"id":7}', '{"id":7,"tenant":""}', None]})
    new = pa.table({"_key_json": ['{"id":7,"tenant":""}'], "_key_identity": ['shop.K{"id":7}']})
    assert keys.is_untyped(stored).to_pylist() == [True, True, False]
    assert keys.is_untyped(new).to_pylist() == [False]
    for row, defaults in enumerate([False, True]):
        found = (keys.legacy_identities(each, defaults=defaults) for each in (stored[row:], new))
        assert len({each[0].as_py() for each in found}) == 1


def test_a_table_remembers_the_schema_file_of_its_keys(table, tmp_path):
    (file := tmp_path / "key.avsc").write_text(json.dumps(record("K", id="int")))
    table.ingest([{"key": (1).to_bytes(5) + b"\x0e"}], registry=None, key_files=file)
    file.unlink()
    table.ingest([{"key": (2).to_bytes(5) + b"\x0e"}], registry=None)
    assert table.column("_key_json") == ['{"id":7}'] * 2


@pytest.mark.parametrize("legacy", [False, True])
def test_upserts_need_the_registry_that_decoded_their_keys(table, registry, legacy):
    key = {"key": framed_avro(registry, record("K", id="int"), {"id": 7}, "K")}
    if legacy:
        table.create_as_0_3_0(_key_json=['{"id":7}'])
    else:
        table.ingest([key], decode_keys=True)
    with pytest.raises(OptionError, match="pass --schema-registry or --key-schema-file"):
        table.ingest([key], registry=None, upsert=True)
    table.ingest([key], upsert=True)
    assert table.column("_key_json") == ['{"id":7}'] * 2


def test_an_id_is_looked_up_in_the_context_of_its_topic(table, registry):
    invoice = framed_avro(registry, record(invoice="int"), {"invoice": 7}, "Invoice")
    with RegistryServer() as site:
        registry.contexts.append(site)
        stock = framed_avro(site, record(item="int"), {"item": 7}, "stock-value")
        site.register("stock-key", '"int"')
        assert stock == invoice
        table.ingest([{"topic": "stock", "value": stock}, invoice])
        with closing(SchemaSources({}, registry.url)) as sources:
            assert sources.key_framing("stock", upsert=True) == "confluent"
    assert (table.column("item"), table.column("invoice")) == ([7, None], [None, 7])


def test_confluents_bytes_have_no_length(table, registry, tmp_path):
    values = [b"hello", b"\x08abcd", b""]
    with SchemaRegistryClient({"url": registry.url}) as client:
        serializer = AvroSerializer(client, '"bytes"')
        assert table.ingest([serialized(serializer, each) for each in values]) == []
    (file := tmp_path / "plain.avsc").write_text('"bytes"')
    table.ingest([b"\x08abcd"], registry=None, value_files=file, unframed=True)
    assert table.column("value") == [*values, b"abcd"]


def decoded(schema, *payloads):
    rows, reasons = decode_as(pa.array(payloads), schema)
    return rows.to_pylist(), reasons


def test_protobuf_maps_with_explicit_entries(tmp_path):
    text = """syntax = "proto3"; %s
        message %s { repeated TagsEntry tags = 1; %s
          message TagsEntry { option map_entry = true; string key = 1; int32 value = 2; } }"""
    texts = {
        "lib/inner.proto": text % ("", "Inner", ""),
        "app/m.proto": text % ('import "lib/inner.proto";', "M", "Inner inner = 2;"),
    }
    for name, content in texts.items():
        (path := tmp_path / name).parent.mkdir()
        path.write_text(content)
    tags = b"\x0a\x05\x0a\x01k\x10\x01"
    for definition in (proto_files.from_texts(texts), proto_files.from_path(path)):
        assert decoded(
            Schema("M", "protobuf", "protobuf", definition), tags + b"\x12\x07" + tags
        ) == (
            [{"tags": [("k", 1)], "inner": {"tags": [("k", 1)]}, "_raw": None}],
            {},
        )


@pytest.mark.parametrize(
    "kind",
    [
        logical("bytes", "decimal", precision=4, scale=-1),
        logical("bytes", "decimal", precision=2, scale=3),
        logical("bytes", "decimal", precision=-2),
        logical("bytes", "decimal", precision="4"),
        logical("fixed", "decimal", precision=3, size=1) | {"name": "F"},
    ],
)
def test_an_invalid_decimal_is_its_underlying_type(kind):
    schema = Schema("", "avro", "avro", json.dumps([record(a=kind)]).encode())
    payload = b"\x02\x07" if kind["type"] == "bytes" else b"\x07"
    assert decoded(schema, payload) == ([{"a": b"\x07", "_raw": None}], {})


@pytest.mark.parametrize("copies", [1, 64])
def test_a_leap_second_is_a_row(copies):
    definition = b'{"properties": {"at": {"type": "string", "format": "date-time"}}}'
    times = b"2016-12-31T23:59:60Z", b"2016-12-31T15:59:60.5-08:00", b"2016-12-31T12:00:60Z"
    values = [b'{"at": "%s"}' % each for each in times]
    rows, reasons = decoded(Schema("", "json", "jsonschema", definition), *values * copies)
    last = datetime(2016, 12, 31, 23, 59, 59, 999999, UTC)
    assert rows == [{"at": last, "_raw": each} for each in values[:2]] * copies
    assert len(reasons) == copies


def test_a_record_that_exhausts_memory_is_a_dead_letter():
    real = reader_of(Schema("", "avro", "avro", b'["int"]'))

    def read(payloads, rows):
        if b"\x04" in payloads.to_pylist():
            raise MemoryError
        return real.read(payloads, rows)

    group = SchemaGroup(PayloadReader(real.kind, read), pa.array(range(3)).to_numpy())
    rows, reasons = PayloadDecoder(EMPTY).decode_groups(pa.array([b"\2", b"\4", b"\6"]), [group])
    assert (rows["value"].to_pylist(), [*reasons]) == ([1, 3], [1])
    assert "memory" in reasons[1]


@pytest.mark.parametrize("name", ["after.country", "day(ts)"])
def test_a_nested_field_or_an_expression_does_not_partition(name):
    with pytest.raises(OptionError, match="nested field or expression"):
        with_partition_columns(EMPTY, [name])
