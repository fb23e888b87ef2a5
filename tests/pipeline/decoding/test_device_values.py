"""Numbers, times and text as devices write them."""

import json
from datetime import UTC, datetime
from decimal import Decimal

import numpy as np
import pyarrow as pa
import pytest
from pyspark.sql import types

from orderwire.pipeline.decoding import assembly, kinds
from orderwire.pipeline.decoding.encodings.columns import PayloadReader
from orderwire.pipeline.decoding.encodings.payloads import TEXT, PayloadDecoder, SchemaGroup
from orderwire.pipeline.decoding.options import PayloadOptions
from orderwire.pipeline.errors import OptionError

DOUBLE, LONG, STRING = types.DoubleType(), types.LongType(), types.StringType()
TIMESTAMP = types.TimestampType()
JSON = PayloadReader(kinds.EMPTY)


def declared(fields, **options):
    schema = types.StructType([types.StructField(*field) for field in fields.items()])
    payload = PayloadOptions(schema=schema, **options)
    payload.check()
    return assembly.declarations(payload)


def decode(payloads, kind=kinds.EMPTY, reader=JSON, copies=64):
    """Return rows without their nulls, and reasons; singly and in bulk, which must agree."""
    results = []
    for times in (1, copies):
        values = pa.array(payloads * times, pa.binary())
        group = SchemaGroup(reader, np.arange(len(values)))
        table, reasons = PayloadDecoder(kind).decode_groups(values, [group])
        assert len(table) + len(reasons) == len(values)
        rows = table[: len(table) // times].to_pylist()
        rows = [{name: v for name, v in row.items() if v is not None} for row in rows]
        results.append((rows, [why for at, why in sorted(reasons.items()) if at < len(payloads)]))
    assert repr(results[0]) == repr(results[1])
    return results[0]


@pytest.mark.parametrize("word", ["nan", "NAN", "-nan", "-nan(ind)", "inf", "-Inf", "+infinity"])
@pytest.mark.parametrize("quote", ["", '"'])
def test_nan_and_infinity_are_numbers_in_any_spelling(word, quote):
    expected = str(float(word.partition("(")[0]))
    payloads = ['{"B":{"t":20}}', f'{{"A":{{"t":17.6}},"B":{{"t":{quote}{word}{quote}}}}}']
    for step in (1,) if quote else (1, -1):  # quoted, it decides no type
        healthy, failed = decode(payloads[::step])[0][::step]
        assert (healthy["B"], failed["A"]) == ({"t": 20}, {"t": 17.6})
        assert repr(failed["B"]["t"]) == expected
    rows, _ = decode(["1.5", f"{quote}{word}{quote}"])
    assert [repr(row["value"]) for row in rows] == ["1.5", expected]


def test_words_in_strings_stay_as_they_are():
    rows, _ = decode(['{"who":"a: nan, b:,}","t":[inf]}', '{"who":"Nan"}'])
    assert [row["who"] for row in rows] == ["a: nan, b:,}", "Nan"]


@pytest.mark.parametrize(
    ("text", "value"),
    [("ovf", None), ("", None), (" --.- ", None), ("+04.5", 4.5), ("True", True), ("None", None)],
)
def test_a_value_that_is_not_json_leaves_the_other_fields(text, value):
    payload = f'{{"a":1,"t":{text},"b":2,}}'.encode()
    (row,), _ = decode([payload])
    assert (row["a"], row.get("t"), row["b"], row["_raw"]) == (1, value, 2, payload)


@pytest.mark.parametrize(
    ("column", "options", "accepted", "rejected"),
    [
        (DOUBLE, {}, {"9.5": 9.5, " +034.9 ": 34.9, "1E3": 1000}, ["23,5", "", "1_0", "1e400"]),
        (LONG, {}, {"007": 7, "2.0": 2, str(2**63 - 1): 2**63 - 1}, ["2.5", "nan", str(2**63)]),
        (types.BooleanType(), {}, {"ON": True, "false": False, 1: True}, ["open", 2]),
        (
            DOUBLE,
            {"decimal_comma": True},
            {"23,5": 23.5, "-1.234,5": -1234.5, "1 234": 1234, "0.125": 0.125, 1.234: 1.234},
            ["1.234", "1,234.5", "1,2,3", "12.34,5"],
        ),
        (types.DecimalType(7, 3), {"decimal_comma": True}, {"1,234": Decimal("1.234")}, ["1.234"]),
    ],
)
def test_a_declared_type_converts_text(column, options, accepted, rejected):
    kind = declared({"v": column}, **options)
    for given, value in accepted.items():
        assert decode([json.dumps({"v": given})], kind) == ([{"v": value}], [])
    for given in rejected:
        assert decode([json.dumps({"v": given})], kind)[0] == []


@pytest.mark.parametrize("payload", ["23,5", '{"value":23,5,"list":[1,2]}', '{"value":"23,5"}'])
def test_a_decimal_comma_is_read_only_where_it_is_declared(payload):
    _, (reason,) = decode([payload], declared({"value": DOUBLE}))
    assert "--decimal-comma" in reason
    (row,), _ = decode([payload], declared({"value": DOUBLE}, decimal_comma=True))
    assert (row["value"], row.get("list", [1, 2])) == (23.5, [1, 2])


@pytest.mark.parametrize(
    ("charset", "sent_as", "text"),
    [
        ("latin-1", "latin-1", "21 °C"),
        ("Windows-1252", "utf-8", "21 °C"),
        ("Windows-1252", "utf-8-sig", "21 °C"),
        ("cp1252", "utf-16", "21 °C"),
        ("gbk", "gbk", "状态"),  # which is valid UTF-8 too
        ("utf-16-le", "utf-16-le", "ON"),
    ],
)
def test_a_declared_character_set(charset, sent_as, text):
    kind = declared({"value": STRING}, charset=charset)
    assert decode([text.encode(sent_as)], kind, TEXT) == ([{"value": text}], [])
    payload = f'{{"value":"{text}","t":ovf}}'.encode(sent_as)
    assert decode([payload], kind) == ([{"value": text, "_raw": payload}], [])


def test_other_bytes_than_utf_8_name_the_option():
    for reader in (JSON, TEXT):
        _, (reason,) = decode([b'{"value":"\xb0C"}'], declared({"value": STRING}), reader)
        assert "--charset" in reason
    _, (reason,) = decode([b'"\x81"'], declared({}, charset="cp1252"))
    assert reason.startswith("not cp1252 text")


@pytest.mark.parametrize(
    ("zone", "text", "utc", "exact"),
    [
        (None, "2024-07-01T12:00:00+02:00[Europe/Berlin]", "2024-07-01 10:00", True),
        (None, "2024-10-27T02:30+01:00[Europe/Berlin]", "2024-10-27 01:30", True),
        (None, "2024-07-01T12:00Z[UTC]", "2024-07-01 12:00", True),
        ("Europe/Berlin", "2024-07-01T12:00[Asia/Tokyo]", "2024-07-01 03:00", True),
        ("Europe/Berlin", "2024-07-01T12:00:00", "2024-07-01 10:00", True),
        ("Europe/Berlin", "2024-01-01 12:00:00", "2024-01-01 11:00", True),
        ("Europe/Berlin", "2050-07-01T12:00:00", "2050-07-01 10:00", True),
        ("Europe/Berlin", "2024-07-01T12:00:00Z", "2024-07-01 12:00", True),
        ("Europe/Berlin", "2024-10-27T02:30:00", "2024-10-27 00:30", False),
        ("Europe/Berlin", "2024-03-31T02:30:00", "2024-03-31 01:30", False),
        ("-03:30", "2024-07-01T12:00:00", "2024-07-01 15:30", True),
    ],
)
def test_times_in_a_zone(zone, text, utc, exact):
    kind = declared({"at": TIMESTAMP}, **({"time_zone": zone} if zone else {}))
    (row,), _ = decode([json.dumps({"at": text})], kind)
    assert row["at"] == datetime.fromisoformat(utc).replace(tzinfo=UTC)
    assert ("_raw" not in row) == exact


@pytest.mark.parametrize("zone", ["Mars/Olympus", "Europe", "/UTC"])
def test_a_time_with_only_an_unknown_zone_is_rejected(zone):
    assert decode([f'{{"at":"2024-07-01T12:00[{zone}]"}}'], declared({"at": TIMESTAMP}))[0] == []


@pytest.mark.parametrize(
    ("payload", "options", "row"),
    [
        ("007,23.5\r\n", {}, {"id": "007", "t": 23.5}),
        ('\ufeff"a,""b""", 23.5,\0', {}, {"id": 'a,"b"', "t": 23.5}),
        ("id,note,t,\nt,x,1,", {}, {"id": "t", "t": 1, "note": "x"}),
        ("a,", {}, {"id": "a"}),
        ("T,ID\n23.5,a\n\n", {}, {"id": "a", "t": 23.5}),
        ("a;23,5", {"decimal_comma": True}, {"id": "a", "t": 23.5}),
        ("\t23.5", {"csv_delimiter": "tab"}, {"t": 23.5}),
    ],
)
def test_a_line_of_csv(payload, options, row):
    kind = declared({"id": STRING, "t": DOUBLE}, payload_format="csv", **options)
    assert decode([payload], kind) == ([row], [])


@pytest.mark.parametrize(
    ("payload", "expected"),
    [("a,23,5", "3 fields"), ("a;1", "--csv-delimiter"), ('"a,1', "invalid CSV")],
)
def test_csv_that_does_not_match_the_schema_is_rejected(payload, expected):
    kind = declared({"id": STRING, "t": DOUBLE}, payload_format="csv")
    rows, (reason,) = decode([payload, "b,2"], kind)
    assert (rows, expected in reason) == ([{"id": "b", "t": 2}], True)


@pytest.mark.parametrize(
    ("fields", "options", "message"),
    [
        ({"a": STRING}, {"decimal_comma": True}, "declare a field of type"),
        ({"a": STRING}, {"time_zone": "UTC"}, "declare a field of type timestamp"),
        ({"a": TIMESTAMP}, {"time_zone": "Berlin"}, "unknown time zone 'Berlin'"),
        ({}, {"charset": "base64"}, "unknown character set 'base64'"),
        ({}, {"bad_fields": "skip"}, "expected 'reject' or 'null'"),
        ({}, {"payload_format": "csv"}, "needs a schema"),
        ({}, {"csv_delimiter": ";"}, "needs --format csv"),
        ({"a": STRING}, {"payload_format": "csv", "csv_delimiter": ";;"}, "one character"),
        ({}, {"payload_format": "debezium", "charset": "cp1252"}, "takes no"),
    ],
)
def test_unusable_options_are_refused(fields, options, message):
    with pytest.raises(OptionError, match=message):
        declared(fields, **options)


def wide(prefix, count):
    return {f"{prefix}{number}": number for number in range(count)}


@pytest.mark.parametrize(
    "documents",
    [
        [{"clusters": {name: wide("a", 50) for name in wide("c", 40)}}],
        [wide("a", 1_500)],
        [[wide("a", 1_500)]],
        [{name: wide("a", 260)} for name in "abcd"],
    ],
    ids=["nested", "flat", "array", "several"],
)
def test_large_documents_leave_columns_for_other_records(documents):
    payloads = [json.dumps(each) for each in (*documents, *documents, {"temperature": 21.5})]
    (*_, document, reading), reasons = decode(payloads, copies=1)
    assert (reading, reasons) == ({"temperature": 21.5}, [])
    assert json.loads(document["_raw"]) == documents[-1]


def test_a_wide_record_that_fits_gets_all_its_columns():
    record = {"tags": wide("a", 800)}
    assert decode([json.dumps(record)], copies=1) == ([record], [])
