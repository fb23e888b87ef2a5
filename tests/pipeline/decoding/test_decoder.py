"""JSON values become columns unchanged, or are rejected with a reason."""

import io
import json
import random
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Annotated, Literal

import msgspec
import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from orderwire import Schema
from orderwire.pipeline.decoding.decoder import RecordDecoder
from orderwire.pipeline.decoding.kinds import (
    EMPTY,
    SCALARS,
    arrow_type,
    as_declared,
    declare,
    from_arrow,
    of_json,
    settled,
    shadowed,
    split_key,
)

PADDING = [b"{}"] * 64
"""Enough records for the bulk parser."""
TYPES = SCALARS | {
    "decimal": pa.decimal128(5, 2),
    "fine": pa.decimal128(38, 30),
    "array": pa.list_(pa.int64()),
    "map": pa.map_(pa.string(), pa.int64()),
}


def decode(values, kind=EMPTY):
    """Return rows without their nulls, and reasons. Both parsers must give the same."""
    results = []
    for padding in ([], PADDING):
        table, reasons = RecordDecoder(kind).decode(pa.array([*values, *padding], pa.binary()))
        rows = table.to_pylist()[: len(values) - len(reasons)]
        results.append(([{k: v for k, v in r.items() if v is not None} for r in rows], reasons))
    assert results[0] == results[1]
    return results[0]


def as_type(name, text):
    return decode([f'{{"a": {text}}}\r\n'], from_arrow(pa.struct([("a", TYPES[name])])))


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("long", "9223372036854775807", 2**63 - 1),
        ("long", "2.0", 2),
        ("double", "3", 3.0),
        ("double", "0.30000000000000004", 0.1 + 0.2),
        ("double", "-Infinity", -np.inf),
        ("string", '"2024-01-01"', "2024-01-01"),
        ("string", '"\\ud83d\\ude00\\u0000"', "😀\0"),
        ("decimal", "1.5", Decimal("1.50")),
        ("decimal", '"999.99"', Decimal("999.99")),
        ("date", '"2024-02-29"', date(2024, 2, 29)),
        ("timestamp", '"2024-01-01T01:00:00+01:00"', datetime(2024, 1, 1, tzinfo=UTC)),
        ("timestamp", '"9999-12-31 00:00:00"', datetime(9999, 12, 31, tzinfo=UTC)),
        ("timestamp", '"2024-03-09+01:00"', datetime(2024, 3, 8, 23, tzinfo=UTC)),
        ("timestamp", '"2024-03-09-0530"', datetime(2024, 3, 9, 5, 30, tzinfo=UTC)),
        ("timestamp", '"2024-03-09Z"', datetime(2024, 3, 9, tzinfo=UTC)),
        ("timestamp", '"20240309T101500Z"', datetime(2024, 3, 9, 10, 15, tzinfo=UTC)),
        ("double", "99999999999999.98", 99999999999999.98),
        ("double", "1.2345678901234568e-05", 1.2345678901234567e-05),
        ("binary", '"AP8="', b"\0\xff"),
        ("array", "[null,\n1]", [None, 1]),
        ("map", '{"x": 1, "X": null}', [("x", 1), ("X", None)]),
    ],
)
def test_a_value_keeps_its_meaning(name, text, value):
    assert as_type(name, text) == ([{"a": value}], {})


@pytest.mark.parametrize(
    ("name", "texts"),
    {
        "long": ["9223372036854775808", "1.5", '"1"', "true", "NaN", "1e999999999", "[]", "{}"],
        "byte": ["128", "-129", "256"],
        "double": ["9007199254740993", "1e400", "1.8e308", "1e-400", '"1.5"', "9" * 400],
        "float": ["1e39", "16777217"],
        "boolean": ["1", '"true"'],
        "string": ['"\\ud800"', '"\\udc00"'],
        "decimal": ["1.005", "1000", '"NaN"', '""', "1e-400", "1e400", str(2**128 + 1), "true"],
        "date": [
            '"2023-02-29"',
            '"2024-01-01T10:00:00"',
            '"01/02/2024"',
            '"0000-01-01"',
            '"1701011212"',
            '"2024-W10"',
        ],
        "timestamp": [
            *("1700000000", '"1701011212345"', '""', '"2024-03-09T10.5"', '"2024-03-09T10:30.5"'),
            *('"2024-03-09/10"', '"2024-03-09T10:00+01:75"'),
        ],
        "timestamp_ntz": ['"2024-01-01T00:00:00+01:00"', '"2024-03-09+01:00"'],
        "binary": ['"a b"'],
        "array": ["1", '[1, "2"]'],
    }.items(),
)
def test_a_value_that_would_change_is_rejected(name, texts):
    for text in texts:
        rows, reasons = as_type(name, text)
        assert rows == [], text
        assert reasons[0].startswith("$.a")


@pytest.mark.parametrize(
    "bad",
    [
        [b"", b'{"a": 1}\n{"a": 2}'],
        [b'{"a": 1}{"a":', b'"2"}'],
        [b'{"a": 1}\0}'],
        [b'{"a": "\xff"}', b"\x93NUMPY", b"{'a: 1}"],
        [b'{"b":' * 100_000 + b"1" + b"}" * 100_000],
        [b'{"new": 1, "a": "text"}'],
    ],
)
def test_a_malformed_record_affects_no_other(bad):
    rows, reasons = decode(
        [b'{"a": 7}', *bad, b'{"a": 8}'], from_arrow(pa.struct([("a", pa.int64())]))
    )
    assert rows == [{"a": 7}, {"a": 8}]
    assert list(reasons) == list(range(1, len(bad) + 1))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_byte_order_mark_is_understood(encoding):
    assert decode(['{"a": "é"}'.encode(encoding)]) == ([{"a": "é"}], {})


def test_inference_waits_for_a_value_and_widens_integers():
    rows, _ = decode(['{"a": 1, "b": null, "c": []}', '{"a": 1.5, "b": true, "c": [{"d": 1}]}'])
    assert rows == [{"a": 1.0, "c": []}, {"a": 1.5, "b": True, "c": [{"d": 1}]}]


@pytest.mark.parametrize("value", [b'{"a": []}', b'{"a": {}}', b'{"a": 0.123456789012345678}'])
def test_a_row_keeps_the_record_if_its_columns_cannot(value):
    ((row,), _) = decode([value])
    assert row["_raw"] == value


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("double", "99999999999999.99"),
        ("double", "0.10000000000000001"),
        ("double", "1.2345e-322"),
        ("float", "16777.2171"),
    ],
)
def test_a_fraction_that_prints_differently_is_kept_in_the_raw_record(name, text):
    ((row,), _) = as_type(name, text)
    assert text.encode() in row["_raw"]


def test_printed_doubles_and_other_spellings_use_the_bulk_parser(monkeypatch):
    numbers = np.random.default_rng(1).normal(size=2_000) * 10.0 ** np.arange(-8, 12).repeat(100)
    values = pa.array([json.dumps({"Level": each}) for each in numbers], pa.binary())
    decoder = RecordDecoder(as_declared(from_arrow(pa.struct([("level", pa.float64())]))))
    decoder.decode(values[:1])
    monkeypatch.setattr(RecordDecoder, "_singly", None)
    assert decoder.decode(values)[0]["level"].to_pylist() == list(numbers)


@pytest.mark.parametrize("name", ["decimal", "fine", "float", "double"])
def test_both_parsers_agree_on_numbers(name):
    rng = random.Random(1)

    def digits():
        return "".join(rng.choices("0019", k=rng.choice([1, 2, 3, 8, 17, 45])))

    for _ in range(60):
        text = rng.choice(["", "-"]) + str(int(digits())) + rng.choice(["", f".{digits()}"])
        text += rng.choice(["", "", "e2", "E-50"])
        as_type(name, rng.choice([text, text, f'"{text}"']))


def test_a_declared_name_matches_in_any_case():
    columns = [("orderid", pa.int64()), ("to", pa.list_(pa.struct([("price", TYPES["decimal"])])))]
    kind = as_declared(from_arrow(pa.struct(columns)))
    rows, reasons = decode(
        ['{"orderId": 1, "TO": [{"Price": 9.99}], "n": 2}', '{"ORDERID": ""}'], kind
    )
    assert (rows, list(reasons)) == (
        [{"orderid": 1, "to": [{"price": Decimal("9.99")}], "n": 2}],
        [1],
    )
    (decoder := RecordDecoder(kind)).decode(pa.array([b'{"orderid": 1, "orderId": 2}']))
    (warning,) = shadowed(decoder.kind)
    assert warning == "field orderId is in column orderId__fa237437, not in orderid"


def test_a_stored_name_matches_in_any_case_if_the_type_agrees():
    stored = from_arrow(pa.struct([("ID", pa.int64())]))
    assert decode(['{"id": 1}'], stored) == ([{"ID": 1, "_raw": b'{"id": 1}'}], {})
    assert decode(['{"id": "x"}'], stored) == ([{"id__lower": "x"}], {})
    declared = declare(stored, as_declared(from_arrow(pa.struct([("Id", pa.int64())]))))
    assert decode(['{"id": 1}'], declared) == ([{"ID": 1}], {})


def test_nanoseconds_are_kept_in_the_raw_record():
    ((row,), _) = as_type("timestamp", '"2024-01-01t00:00:00.123456789z"')
    assert row["a"] == datetime(2024, 1, 1, 0, 0, 0, 123456, UTC)
    assert b"123456789" in row["_raw"]


def test_new_keys_are_accepted_up_to_the_limit(monkeypatch):
    monkeypatch.setattr("orderwire.pipeline.decoding.column_limit.TABLE_FIELDS_MAX", 140)
    rows, reasons = decode([json.dumps({f"k{n}": n}) for n in (*range(72), 0)])
    beyond = [{"_raw": b'{"k%d": %d}' % (n, n)} for n in (70, 71)]
    assert (rows, reasons) == ([*({f"k{n}": n} for n in range(70)), *beyond, {"k0": 0}], {})


class Reading(msgspec.Struct):
    at: Annotated[datetime, msgspec.Meta(tz=True)]
    level: float
    unit: Literal["m", "cm"]
    raw: bytes
    counts: dict[str, int]
    either: int | str
    position: tuple[float, float]
    previous: "Reading | None" = None


def test_the_schema_of_a_typed_topic_gives_the_columns():
    at = datetime(2024, 1, 1, tzinfo=UTC)
    reading = Reading(at, 1, "m", b"\xff", {"a": 1}, "x", (1, 2.5))
    kind = of_json(Schema.from_type(Reading))
    ((row,), _) = decode([msgspec.json.encode(reading)], kind)
    assert list(row.values()) == [at, 1.0, "m", b"\xff", [("a", 1)], '"x"', [1.0, 2.5]]
    assert from_arrow(arrow_type(kind)) == kind


def test_a_numpy_array_becomes_a_row():
    np.save(buffer := io.BytesIO(), np.array([[0.5], [2]], np.float32))
    row = {"dtype": "float32", "shape": [2, 1], "values": [0.5, 2.0]}
    assert decode([buffer.getvalue()]) == ([row], {})


NAMES = st.sampled_from(["a", "A", "b"])
VALUES = st.recursive(
    st.sampled_from([None, True, 1, 2**60 + 1, 0.5, "", "é"]),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(NAMES, inner),
    max_leaves=4,
)


def original(value, kind):
    """Undo the mapping to columns, or normalise a JSON value if there is no `kind`."""
    if kind and kind.name == "json" and value is not None:
        return original(json.loads(value), None)
    if isinstance(value, list):
        return [original(each, kind and kind.element) for each in value]
    if not isinstance(value, dict):
        return value
    fields = kind.fields if kind else {name: (name, None) for name in value}
    present = {n: original(value[c], k) for n, (c, k) in fields.items() if value.get(c) is not None}
    return {split_key(name)[0]: each for name, each in present.items()}


@settings(max_examples=60, deadline=None)
@given(st.lists(st.dictionaries(NAMES, VALUES), min_size=1, max_size=4))
def test_every_record_can_be_rebuilt_from_its_row(records):
    values, decoder = list(map(json.dumps, records)), RecordDecoder(EMPTY)
    for _ in range(2):  # after the commit, `[]` may need a stray column
        (decoder := RecordDecoder(settled(decoder.kind))).decode(pa.array(values, pa.binary()))
    rows, reasons = decode(values, settled(decoder.kind))
    assert not reasons
    for row, record in zip(rows, records, strict=True):
        if "_raw" in row:
            assert json.loads(row["_raw"]) == record
        else:
            assert original(row, decoder.kind) == original(record, None)
