"""Real feeds: whatever is JSON becomes a row, and only declared types reject a record."""

import json
from datetime import UTC, date, datetime
from decimal import Decimal

import pyarrow as pa
import pytest
from pyspark.sql import types

from orderwire.pipeline.decoding.declarations import declared_kind
from orderwire.pipeline.decoding.decoder import RecordDecoder
from orderwire.pipeline.decoding.kinds import EMPTY, as_inferred, from_arrow
from orderwire.pipeline.decoding.options import PayloadOptions
from orderwire.pipeline.errors import OptionError

FRAME = b"\0\0\0\0\7"


def decode(values, kind=EMPTY, **options):
    """Return rows without their nulls, and reasons; singly and in bulk, which must agree."""
    results = []
    for times in (1, 64):
        table, reasons = RecordDecoder(kind, **options).decode(
            pa.array(values * times, pa.binary())
        )
        rows = table.to_pylist()[: table.num_rows // times]
        rows = [{name: v for name, v in row.items() if v is not None} for row in rows]
        results.append((rows, {at: why for at, why in reasons.items() if at < len(values)}))
    assert results[0] == results[1]
    return results[0]


def declared(epoch_unit=None, base64_decimals=False, **fields):
    schema = types.StructType([types.StructField(*field) for field in fields.items()])
    options = PayloadOptions(schema=schema, epoch_unit=epoch_unit, base64_decimals=base64_decimals)
    return declared_kind(options)


@pytest.mark.parametrize(
    ("texts", "stored"),
    [
        (["20", "20.5", "21"], [20.0, 20.5, 21.0]),
        (["[1, 2]", "[2.5]"], [[1.0, 2.0], [2.5]]),
        (['[{"b": 1}]', '[{"b": 1.5}]'], [[{"b": 1.0}], [{"b": 1.5}]]),
        (["0.5", "123456789012345680000"], [0.5, 1.2345678901234568e20]),
    ],
)
def test_an_undeclared_field_widens_in_either_order(texts, stored):
    for step in (1, -1):
        rows, reasons = decode([f'{{"a": {text}}}' for text in texts[::step]])
        assert (rows, reasons) == ([{"a": value} for value in stored[::step]], {})


def test_a_stored_string_column_leaves_other_values_to_a_stray_column():
    kind = as_inferred(from_arrow(pa.struct([("a", pa.string())])))
    assert decode(['{"a": "x"}', '{"a": [1]}'], kind)[0] == [
        {"a": "x"},
        {"a__json": "[1]"},
    ]


def test_arrays_and_scalars_get_a_column():
    assert decode(["1", "2.5"]) == ([{"value": 1.0}, {"value": 2.5}], {})
    assert decode(["[1]", '{"a": 1}', "null"])[0] == [{"value": [1]}, {"a": 1}, {"_raw": b"null"}]


@pytest.mark.parametrize(
    ("value", "columns"),
    [
        (b'{"a": 1, "a": 2}', {"a": 2}),
        (b"{'a': 'it\\'s \"x\"', \"b\": \"'\"}", {"a": 'it\'s "x"', "b": "'"}),
        (b'{"a": "x\\ud800"}', {"a": "x?"}),
        (b'{"a": 1, "\\ud800": 2}', {"a": 1}),
    ],
)
def test_a_record_that_columns_cannot_hold_is_a_row_with_its_raw_value(value, columns):
    assert decode([value]) == ([columns | {"_raw": value}], {})


def test_deep_nesting_ends_in_json_text():
    ((row,), _) = decode([b'{"b":' * 20 + b"1" + b"}" * 20])
    for _ in range(16):
        row = row["b"]
    assert row == '{"b":' * 4 + "1" + "}" * 4


def test_only_declared_fields_are_decoded_on_request():
    kind = declared(id=types.LongType())
    wide = json.dumps({"id": 3} | dict.fromkeys(map(str, range(1_100)), 1))
    values = ['{"id": 1, "debug": 1}', '{"id": 2, "debug": "x"}', wide]
    assert decode(values, kind, declared_only=True) == ([{"id": 1}, {"id": 2}, {"id": 3}], {})
    assert decode(['{"id": 1}', '{"ID": 2}'], kind, declared_only=True)[0] == [{"id": 1}, {"id": 2}]
    assert list(decode(['{"id": "x"}', "7"], kind, declared_only=True)[1]) == [0, 1]


def test_schema_registry_framing():
    assert decode([FRAME + b'{"id": 1}']) == ([{"id": 1}], {})
    assert decode([FRAME + b"2"])[1] == {
        0: "schema registry framing (schema id 7) around a payload that is not JSON; "
        "pass --schema-registry or --schema-file"
    }
    assert decode(['{"id": 1}'.encode("utf-32-be")]) == ([{"id": 1}], {})


AT = datetime(2024, 3, 9, 16, 0, 0, 123000, UTC)


@pytest.mark.parametrize(
    ("unit", "text", "value"),
    [
        ("ms", "1710000000123", AT),
        ("ms", '"1710000000123"', AT),
        ("ms", '"2024-03-09T16:00:00.123Z"', AT),
        ("s", "1710000000.123", AT),
        ("us", "1710000000123000", AT),
        ("ns", "1710000000123000000", AT),
        ("s", "-1", datetime(1969, 12, 31, 23, 59, 59, tzinfo=UTC)),
        ("d", "19791", date(2024, 3, 9)),
        ("s", "1709942400", date(2024, 3, 9)),
    ],
)
def test_times_since_the_epoch(unit, text, value):
    column = types.TimestampType() if isinstance(value, datetime) else types.DateType()
    assert decode([f'{{"at": {text}}}'], declared(unit, at=column)) == ([{"at": value}], {})


def test_a_time_that_would_change_is_kept_or_rejected():
    kind = declared(
        {"": "s", "n": "ns"}, n=types.TimestampType(), d=types.DateType(), t=types.TimestampType()
    )
    value = b'{"n": 1710000000123000001}'
    assert decode([value], kind) == ([{"n": AT, "_raw": value}], {})
    for bad in ('{"d": 1}', '{"t": 1710000000123}', '{"t": 1e999999999}', '{"t": NaN}'):
        assert decode([bad], kind)[0] == []


@pytest.mark.parametrize(("unit", "message"), [("h", "expected d, s"), ({"x": "s"}, "field x")])
def test_an_epoch_unit_needs_a_declared_time(unit, message):
    with pytest.raises(OptionError, match=message):
        declared(unit, at=types.TimestampType())


def test_encodings_of_kafka_connect():
    kind = declared(base64_decimals=True, price=types.DecimalType(5, 2), code=types.StringType())
    assert decode(['{"price": "C+o=", "code": 17}', '{"price": "/w=="}'], kind)[0] == [
        {"price": Decimal("30.50"), "code": "17"},
        {"price": Decimal("-0.01")},
    ]
    assert decode(['{"price": "f////w=="}', '{"price": ""}'], kind)[0] == []


@pytest.mark.parametrize(
    ("text", "value"),
    [
        (b'{"a": +INF}', float("inf")),
        (b'{"a": [+Infinity, -INF]}', [float("inf"), float("-inf")]),
        (b'{"a": 1e99999999999999999999}', float("inf")),
        (b'{"a": "-INF \\\' \\""}', "-INF ' \""),
        (b'{"a": 1},', 1),
        (b'{"a": 1}\0', 1),
    ],
)
def test_other_extensions_of_sparks_reader(text, value):
    assert decode([text]) == ([{"a": value, "_raw": text}], {})


def test_only_a_decimal_with_an_exponent_needs_the_slow_parser(monkeypatch):
    kind = from_arrow(pa.struct([("x", pa.float64()), ("price", pa.decimal128(38, 30))]))
    for name in (b"price", b"\\u0070rice"):
        assert list(decode([b'{"%s": 1e9}' % name], kind)[1]) == [0]
    monkeypatch.delattr(RecordDecoder, "_singly")
    table, _ = RecordDecoder(kind).decode(pa.array([b'{"x": 1e-05, "price": 1.5}'] * 64))
    assert table["x"].unique().to_pylist() == [1e-05]


def test_long_numbers_stay_in_the_bulk_parser(monkeypatch):
    fields = {"x": pa.float64(), "f": pa.list_(pa.float32()), "s": pa.string()}
    kind = from_arrow(pa.struct((fields | {"price": pa.decimal128(38, 20)}).items()))
    long = "0.10000000000000001"
    exact = [
        '"x": 0.1',
        f'"price": {long}',
        f'"s": "\\" {long} \\\\"',
        '"f": [0.1, null]',
        '"f": []',
    ]
    rounded = [
        f'"x": {long}',
        f'"s": "\\\\", "x": {long}',
        '"f": [1, 0.123456789]',
        f'"f": [{long}]',
    ]
    values = [f"{{{each}}}".encode() for each in (*exact, *rounded, *exact)]
    rows, _ = decode(values, kind)  # compares both parsers
    assert [row["_raw"] for row in rows if "_raw" in row] == values[len(exact) : -len(exact)]
    monkeypatch.delattr(RecordDecoder, "_singly")
    assert RecordDecoder(kind).decode(pa.array(values * 5))[0].num_rows == 5 * len(values)
