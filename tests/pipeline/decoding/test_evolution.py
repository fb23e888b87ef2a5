"""Columns keep their meaning through schema changes and stray records, and across runs."""

import json
from datetime import UTC, date, datetime
from decimal import Decimal

import pyarrow as pa
import pytest
from registry_harness.producers import framed_avro, logical, record
from registry_harness.server import RegistryServer
from registry_harness.tables import Table, declared

from orderwire.pipeline.decoding import evolution, remembered
from orderwire.pipeline.decoding.kinds import EMPTY, Kind, row_schema, struct_of
from orderwire.pipeline.errors import LakeError, OptionError

AT, AT_MS = datetime(2024, 3, 9, 16, 0, 0, 123000, UTC), 1710000000123
MILLIS, MICROS = logical("int", "time-millis"), logical("long", "time-micros")
STAMP, HOUR_MS, HOUR_US = logical("long", "timestamp-millis"), 3_600_000, 3_600_000_000
PLACE, PERSON = record("Place", city="string"), record("Person", age="int")
UNION = pa.struct([("string", pa.string()), ("long", pa.int64())])
STRAY = b'{"id": "test", "price": "n/a", "to": []}'


@pytest.fixture(scope="module")
def registry():
    with RegistryServer() as server:
        yield server


@pytest.fixture
def table(tmp_path, registry):
    return Table(tmp_path, registry.url)


@pytest.fixture
def avro(registry):
    return lambda kind, value: framed_avro(registry, record(a=kind), {"a": value})


def without_nulls(value):
    if isinstance(value, list | tuple):
        return [*map(without_nulls, value)]
    if isinstance(value, dict):
        return {name: without_nulls(each) for name, each in value.items() if each is not None}
    return value


def array(items):
    return {"type": "array", "items": items}


def mapping(values):
    return {"type": "map", "values": values}


CHANGES = {
    "string gains long": (
        [(["null", "string"], "abc"), (["null", "string", "long"], "abc"), (["long", "string"], 5)],
        [{"string": "abc"}, {"string": "abc"}, {"long": 5}],
    ),
    "long gains a timestamp": ([("long", AT_MS), (STAMP, AT_MS)], [AT, AT]),
    "null gains string": ([("null", None), (["null", "string"], "abc")], [None, "abc"]),
    "milliseconds become microseconds": ([(MILLIS, HOUR_MS), (MICROS, HOUR_US)], [HOUR_US] * 2),
}
FURTHER_CHANGES = {
    "long gains string": (
        [(["null", "long"], 5), (["null", "long", "string"], 5)],
        [{"long": 5}] * 2,
    ),
    "a promoted branch": (
        [("int", 5), (["int", "string"], 5), (["long", "string"], 5)],
        [{"long": 5}] * 3,
    ),
    "a record gains another": (
        [(PLACE, {"city": "Oslo"}), ([PLACE, PERSON], {"city": "Oslo"})],
        [{"Place": {"city": "Oslo"}}] * 2,
    ),
    "an enum becomes a union": (
        [({"type": "enum", "name": "E", "symbols": ["A"]}, "A"), (["string", "long"], "A")],
        [{"string": "A"}] * 2,
    ),
    "an array gains string": (
        [(array("int"), [1]), ([array("long"), "string"], [1])],
        [{"array": [1]}] * 2,
    ),
    "units inside containers": (
        [
            (mapping(array(record("R", t=["null", kind]))), {"k": [{"t": value}, {"t": None}]})
            for kind, value in ((MILLIS, HOUR_MS), (MICROS, HOUR_US))
        ],
        [[["k", [{"t": HOUR_US}, {}]]]] * 2,
    ),
    "a unit and a union at once": (
        [(MILLIS, HOUR_MS), ([MICROS, "string"], HOUR_US)],
        [{"long": HOUR_US}] * 2,
    ),
    "null gains a record": (
        [(array("null"), [None]), (array(["null", PLACE]), [{"city": "Oslo"}])],
        [[None], [{"city": "Oslo"}]],
    ),
    "int gains a date": ([("int", 1), (logical("int", "date"), 1)], [date(1970, 1, 2)] * 2),
    "long gains a local timestamp": (
        [("long", AT_MS), (logical("long", "local-timestamp-millis"), AT_MS)],
        [AT.replace(tzinfo=None)] * 2,
    ),
    "a date becomes a timestamp": (
        [(logical("int", "date"), 1), (STAMP, 86_400_000)],
        [datetime(1970, 1, 2, tzinfo=UTC)] * 2,
    ),
    "timestamps of two units": (
        [(STAMP, AT_MS), (logical("long", "local-timestamp-micros"), AT_MS * 1_000)],
        [AT] * 2,
    ),
    "bytes gain a decimal": (
        [("bytes", b"\x0b\xea"), (logical("bytes", "decimal", precision=9, scale=2), b"\x0b\xea")],
        [Decimal("30.50")] * 2,
    ),
    "a long that is no timestamp": (
        [("long", 2**63 - 1), ("long", AT_MS), (STAMP, AT_MS)],
        [2**63 - 1, AT_MS, AT_MS],
    ),
    "a long that is no double": ([("long", 2**53 + 1), ("double", 0.5)], [str(2**53 + 1), "0.5"]),
}


def ingest_as(table, split, values, **options):
    """Return the reasons of the dead letters."""
    if split == "runs":
        return [why for each in values for why in table.ingest([each], **options)]
    return table.ingest(*([each] for each in values) if split == "tasks" else [values], **options)


def cases(names):
    return [
        (name, split, step)
        for name in names
        for split in ("runs", "tasks", "one task")
        for step in (1, -1)
    ]


@pytest.mark.parametrize(("name", "split", "step"), cases(CHANGES | FURTHER_CHANGES))
def test_a_value_has_one_spelling(table, avro, name, split, step):
    written, stored = (CHANGES | FURTHER_CHANGES)[name]
    assert ingest_as(table, split, [avro(*each) for each in written[::step]]) == []
    assert without_nulls(table.column("a")) == stored[::step]
    assert table.rows()["_raw"].null_count == len(stored)
    assert table.lake.removals("t", 0) == ([], True)


@pytest.mark.parametrize(
    ("stored", "kind", "value", "expected"),
    [
        (pa.array([HOUR_MS], pa.int32()), MICROS, HOUR_US, HOUR_US),
        (pa.array([HOUR_MS], pa.int32()), MILLIS, HOUR_MS, HOUR_MS),
        ([HOUR_US], MILLIS, HOUR_MS, HOUR_US),
        ([AT_MS], STAMP, AT_MS, AT),
        (["abc"], ["long", "string"], "abc", {"string": "abc"}),
        ([{"city": "a"}], [PERSON, PLACE], {"city": "a"}, {"Place": {"city": "a"}}),
        *(
            (pa.array([{"long": 5}], UNION), kind, 5, {"long": 5})
            for kind in ("long", ["string", "long", "boolean"])
        ),
    ],
)
def test_the_columns_of_0_3_0_follow_too(table, avro, stored, kind, value, expected):
    table.create_as_0_3_0(a=stored)
    assert table.ingest([avro(kind, value)]) == []
    assert without_nulls(table.column("a")) == [expected] * 2


@pytest.mark.parametrize("declared_only", [False, True])
def test_a_declared_column_has_one_unit(table, avro, declared_only):
    values = [avro(MILLIS, HOUR_MS), avro(MICROS, HOUR_US), avro(MICROS, 1)]
    (reason,) = table.ingest(values, schema=declared(a=pa.int32()), declared_only=declared_only)
    assert "declare it long" in reason
    assert table.column("a") == [HOUR_MS] * 2
    table.ingest(values[2:], schema=declared(a=pa.int64()), declared_only=declared_only)
    assert table.column("a") == [HOUR_US, HOUR_US, 1]


def test_a_field_may_be_named_like_a_record(table, avro):
    table.create_as_0_3_0(Order=[1])
    table.ingest([avro("int", 2)])
    assert (table.column("Order"), table.column("a")) == ([1, None], [None, 2])


def test_a_transform_keeps_receiving_a_field_whose_name_is_now_reserved():
    committed = evolution.joined(EMPTY, struct_of([("_type_name", Kind("long"))]))
    columns = row_schema(evolution.redeclared(committed, declared(id=pa.int64())))
    assert [columns.field(name).type for name in ("_type_name", "__type_name")] == [
        "int64",
        "string",
    ]


def test_a_declared_column_takes_any_branch(table, avro):
    values = [avro("string", "abc"), avro(["long", "string"], "abc"), avro(["long", "string"], 5)]
    assert table.ingest(values, schema=declared(a=pa.string())) == []
    assert table.column("a") == ["abc", "abc", "5"]


@pytest.fixture
def orders(registry):
    row = {"id": 1, "price": 1.5, "to": {"city": "Oslo"}}
    types = {"id": "integer", "price": "number", "to": "object"}
    fields = {name: {"type": kind} for name, kind in types.items()}
    fields["to"]["properties"] = {"city": {"type": "string"}}
    frame = registry.register("orders-value", json.dumps({"properties": fields}), "JSON")
    return {
        "avro": framed_avro(registry, record(id="long", price="double", to=PLACE), row),
        "json schema": frame + json.dumps(row).encode(),
    }


@pytest.mark.parametrize(
    ("name", "split", "step"),
    [c for c in cases(["avro", "json schema"]) if c[1:] != ("runs", -1)],
)
def test_a_stray_record_is_a_dead_letter(table, orders, name, split, step):
    values = [orders[name], STRAY, b'{"id": 1.5}'][::step]
    assert len(ingest_as(table, split, values)) == 2
    assert table.rows().select(["id", "price", "to"]).to_pylist() == [
        {"id": 1, "price": 1.5, "to": {"city": "Oslo"}}
    ]


def test_a_stray_record_does_not_change_a_table_of_0_3_0(table):
    table.create_as_0_3_0(id=[1])
    assert len(table.ingest([STRAY])) == 1
    assert table.ingest([STRAY], registry=None) == ["$.id: 'test' is not of type long"]


def test_other_fields_and_other_schemas_still_widen(table, registry):
    def framed(kind, value):
        schema = json.dumps({"properties": {"a": {"type": kind}}})
        return registry.register("orders-value", schema, "JSON") + json.dumps(value).encode()

    for value in (
        framed("integer", {"a": 1, "b": 1}),
        framed("number", {"a": 1.5, "b": 1.5}),
        framed(["number", "string"], {"a": "x", "b": "x"}),
    ):
        assert table.ingest([value]) == []
    assert table.column("a") == ["1.0", "1.5", '"x"']
    assert (table.column("b"), table.column("b__text")) == ([1, 1.5, None], [None, None, "x"])


@pytest.mark.parametrize(("name", "split", "step"), cases(["0.5", "1"]))
def test_text_for_a_number_that_json_lacks(table, name, split, step):
    texts = [name, '"NaN"', '"-Infinity"'][::step]
    ingest_as(table, split, [b'{"a": %s}' % each.encode() for each in texts], registry=None)
    if step == -1:  # the text came before the column had a type
        assert table.column("a__text") == ["-Infinity", "NaN", None]
        assert table.column("a") == [None, None, float(name)]
    else:
        assert [*map(str, table.column("a"))] == [str(float(name)), "nan", "-inf"]


def test_a_widened_column_is_narrowed_by_declaring_it(table, caplog):
    good = b'{"id": 1, "price": 1.5, "to": {"city": "Oslo"}, "name": "a"}'
    text = Kind("json")  # as earlier releases stored fields with values of several types
    mixed = struct_of([("id", text), ("price", text), ("to", text)])
    table.lake.create("t", row_schema(mixed))
    table.ingest([good, STRAY], registry=None)
    assert table.column("price") == ["1.5", '"n/a"']
    to = pa.struct([("city", pa.string())])
    table.ingest(schema=declared(id=pa.int64(), price=pa.float64(), to=to), registry=None)
    first, stray = table.rows().select(["id", "price", "to", "name", "_raw"]).to_pylist()
    assert first == json.loads(good) | {"_raw": None}
    assert json.loads(stray.pop("_raw")) == json.loads(STRAY)
    assert set(stray.values()) == {None}
    assert "1 values of column price do not fit" in caplog.text
    assert len(table.ingest([STRAY], registry=None)) == 1
    with pytest.raises(OptionError, match="column name of table t has values"):
        table.ingest(schema=declared(name=pa.int64()), registry=None)
    assert table.column("name") == ["a", None]


@pytest.mark.parametrize(
    ("texts", "kind", "stored", "kept"),
    [
        (['"abc"', "5"], pa.string(), ["abc", "5"], []),
        (["1", "2", "2.5"], pa.int32(), [1, 2, None], [2]),
        (['"7"', '"007"'], pa.int64(), [7, 7], []),
        (['"2024-03-09"', "1"], pa.date32(), [date(2024, 3, 9), None], [1]),
        (["0.10000000000000001", "true"], pa.float64(), [0.1, None], [0, 1]),
        (["[2]", "[]", "null", '[1, "x"]'], pa.list_(pa.int64()), [[2], [], None, None], [3]),
        (['{"b": 1, "c": 2}', "0"], pa.struct([("b", pa.int64())]), [{"b": 1}, None], [0, 1]),
    ],
)
def test_narrowing_loses_no_value(table, texts, kind, stored, kept):
    records = [b'{"a": %s}' % each.encode() for each in texts]
    table.lake.create("t", row_schema(struct_of([("a", Kind("json"))])))
    table.ingest(records, registry=None)
    table.ingest(schema=declared(a=kind), registry=None)
    assert table.column("a") == stored
    raw = {at: json.loads(each) for at, each in enumerate(table.column("_raw")) if each}
    assert raw == {at: json.loads(records[at]) for at in kept}


def test_narrowing_an_array_keeps_the_elements_that_fit(table):
    records = [b'{"a": %s}' % each for each in (b"[2]", b"[]", b"null", b'[1, "x"]')]
    table.lake.create("t", row_schema(struct_of([("a", Kind("array", element=Kind("json")))])))
    table.ingest(records, registry=None)
    table.ingest(schema=declared(a=pa.list_(pa.int64())), registry=None)
    assert table.column("a") == [[2], [], None, [1, None]]
    raw = [each and json.loads(each) for each in table.column("_raw")]
    assert raw == [None, None, None, {"a": [1, "x"]}]


def test_a_declared_string_takes_the_numbers_beside_it(table):
    table.ingest([b'{"a": true}', b'{"a": 4711}', b'{"a": 0.5}'], registry=None)
    table.ingest(schema=declared(a=pa.string()), registry=None)
    assert table.column("a") == ["true", "4711", "0.5"]


def test_frozen_types_also_resist_a_writers_schema(table, avro):
    table.ingest([avro("int", 1)])
    settings = json.loads(table.lake.delta("t").metadata().configuration[remembered.PROPERTY])
    assert (settings["version"], settings["own"]["a"]) == (3, "int32")
    frozen = {remembered.PROPERTY: json.dumps(settings | {"frozen": True})}
    table.lake.create("t", table.lake.schema("t"), properties=frozen)
    later = avro("long", 2), avro("long", 2**40), avro("string", "x"), avro(["long", "string"], 3)
    assert [table.ingest([each]) for each in later] == [[]] * 4
    assert table.rows()["a"].type == pa.int32()
    assert table.column("a")[:2] == [1, 2]
    assert (table.column("a__double")[2], table.column("a__text")[3]) == (2**40, "x")
    assert table.column("a__object")[4] == {"long": 3}


def test_a_later_format_of_the_property_is_refused():
    stored = (
        '{"version":1,"written":{"name":"struct","fields":{"a":["a",{"name":"int","written":true,'
        '"unit":"ms","branch":"int"}]}},"keys":{"topics":["t"],"defaults":{"K.site":"0"}}}'
    )
    found = remembered.decode(stored, "t")
    assert (found.written.fields["a"][1].unit, found.keys.topics) == ("ms", ("t",))
    assert found.version == 3
    for content, message in (('{"version":4,"keys":1}', "upgrade Orderwire"), ("{", "corrupt")):
        with pytest.raises(LakeError, match=message):
            remembered.decode(content, "t")
