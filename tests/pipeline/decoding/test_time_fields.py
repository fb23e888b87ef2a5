"""A payload's own time becomes `_time`, and dates with dots are read."""

import io
import json
from collections import Counter
from datetime import UTC, date, datetime, timedelta
from random import Random

import fastavro
import msgspec
import numpy as np
import pyarrow as pa
import pytest
from pyspark.sql import types

from orderwire.pipeline.decoding import assembly
from orderwire.pipeline.decoding.encodings.framing import SchemaReference
from orderwire.pipeline.decoding.encodings.payloads import PayloadDecoder, SchemaGroup
from orderwire.pipeline.decoding.encodings.readers import reader_of
from orderwire.pipeline.decoding.formats.csv import Csv
from orderwire.pipeline.decoding.kinds import Kind
from orderwire.pipeline.decoding.notes import NoteKind, Remark
from orderwire.pipeline.decoding.options import PayloadOptions
from orderwire.pipeline.decoding.plan import Decoding
from orderwire.pipeline.decoding.records import RECORD
from orderwire.pipeline.decoding.rows import RowMaker
from orderwire.pipeline.decoding.time_fields import MISSING, parse_time, parse_times
from orderwire.pipeline.errors import OptionError
from orderwire.records.schemas import Schema

TIMESTAMP, DOUBLE, STRING = types.TimestampType(), types.DoubleType(), types.StringType()
BERLIN = "Europe/Berlin"


def utc(text):
    return datetime.fromisoformat(text).replace(tzinfo=UTC)


RECORDED, NOON = utc("2024-12-01 00:00"), utc("2024-07-01 12:00")
EXACT = NOON + timedelta(microseconds=123_456)
SPELLINGS = {
    '"2024-07-01T12:00:00Z"': NOON,
    '"2024-07-01T14:00:00+02:00"': NOON,
    '"2024-07-01T14:00:00+0200"': NOON,
    '"2024-07-01T12:00:00.123456789Z"': EXACT,
    '"2024-07-01T14:00:00"': NOON,
    '" 2024-07-01 14:00 "': NOON,
    '"2024-07-01T08:00[America/New_York]"': NOON,
    '"20240701T120000Z"': NOON,
    '"01.07.2024 14:00:00,123456"': EXACT,
    "1719835200": NOON,
    "1719835200.12": NOON + timedelta(milliseconds=120),
    "1719835200.123456789": EXACT,
    "1719835200123.456": EXACT,
    "1719835200123456": EXACT,
    "1719835200123456999": EXACT,
    "1.7198352E12": NOON,
    '"1719835200000"': NOON,
    '"1719835200.123456"': EXACT,
}
ABSURD = [
    *("0", "-1719835200", "86400", "17198352000", "4294967295", "1e400", "9" * 40, "true", "nan"),
    *('"1970-01-01T00:00:07"', '"2000-01-01T00:00:00Z"', '"0001-01-01T00:00:00+05:00"'),
    *('"2024-12-02T02:00:00Z"', '"9999-12-31T23:59:59"', '"2024-02-30T12:00:00Z"', '"soon"'),
    *('"01/07/2024"', '{"sec":1}', "[1719835200]"),
]


def declared(fields=None, **options):
    schema = fields and types.StructType([types.StructField(*each) for each in fields.items()])
    payload = PayloadOptions(schema=schema, **options)
    payload.check()
    return assembly.declarations(payload)


def decode(payloads, kind, recorded=RECORDED, **options):
    """Return the rows of one batch, and the notes about their times."""
    record = {"topic": "t", "partition": 0, "timestamp_ms": int(recorded.timestamp() * 1000)}
    records = [record | {"offset": n, "value": each} for n, each in enumerate(payloads)]
    maker = RowMaker(Decoding(kind=kind, **options))
    (rows,) = maker.decode(pa.RecordBatch.from_pylist(records, RECORD))
    notes = maker.notes
    ours = (NoteKind.NO_TIME, NoteKind.WRONG_TIME, NoteKind.UNSURE_TIME)
    return rows, Counter({note: n for note, n in notes.items() if note.kind in ours})


def times(*arguments, **options):
    rows, notes = decode(*arguments, **options)
    return rows["_time"].to_pylist(), notes


@pytest.mark.parametrize(("value", "expected"), SPELLINGS.items())
def test_each_spelling(value, expected):
    kind = declared(time_field="ts", time_zone=BERLIN)
    assert times([f'{{"ts":{value}}}'] * 64, kind) == ([expected] * 64, {})


@pytest.mark.parametrize("value", ABSURD)
def test_an_absurd_value_is_counted_and_leaves_the_records_time(value):
    payloads = [f'{{"ts":{value}}}', '{"ts":"2024-07-01T12:00:00Z"}']
    kind = declared(time_field="ts", time_zone=BERLIN)
    assert times(payloads, kind) == ([RECORDED, NOON], {Remark(NoteKind.WRONG_TIME, "ts"): 1})


def test_a_missing_value_is_counted_but_not_a_tombstone():
    payloads = ['{"ts":null}', '{"ts":""}', '{"a":{"ts":1719835200}}', "21.5", None]
    assert times(payloads, declared(time_field="ts")) == (
        [RECORDED] * 5,
        {Remark(NoteKind.NO_TIME, "ts"): 4},
    )


@pytest.mark.parametrize(
    "fields", [None, {"ts": DOUBLE}, {"ts": STRING}, {"ts": TIMESTAMP}, {"other": STRING}]
)
@pytest.mark.parametrize("step", [1, -1])
def test_neither_the_column_nor_other_records_matter(fields, step):
    kind = declared(fields, time_field="ts", time_zone=BERLIN, bad_fields="null")
    cases = [*SPELLINGS.items(), *((value, RECORDED) for value in ABSURD)][::step]
    payloads = [f'{{"ts":{value}}}' for value, _ in cases]
    found, notes = times(payloads, kind, declared_only="other" in (fields or ()))
    assert found == [expected for _, expected in cases]
    assert notes == {Remark(NoteKind.WRONG_TIME, "ts"): len(ABSURD)}


def test_mixed_devices_have_their_own_fields():
    payloads = [
        {"Time": "2024-07-01T14:00:00", "ENERGY": {"Power": 26}},
        {"linkquality": 80, "last_seen": "2024-07-01T12:00:00.000Z"},
        {"linkquality": 80, "last_seen": 1719835200000},
        {"received_at": "2024-07-01T12:00:00.000000123Z", "uplink_message": {"f_cnt": 1}},
        {"method": "NotifyStatus", "params": {"ts": 1719835200.00, "switch:0": {"id": 0}}},
        {"params.ts": 1719835200},
        {"Time": "1970-01-01T00:00:03", "last_seen": 1719835200},
        {"Time": "2024-07-01T14:00:00", "last_seen": 1700000000},
        {"method": "Reboot", "params": [1719835200]},
    ]
    names = ["Time", "last_seen", "received_at", "params.ts"]
    found, notes = times(map(json.dumps, payloads), declared(time_field=names, time_zone=BERLIN))
    assert found == [NOON] * 8 + [RECORDED]
    assert notes == {Remark(NoteKind.NO_TIME, " or ".join(names)): 1}


@pytest.mark.parametrize("fields", [None, {"ts": TIMESTAMP}])
@pytest.mark.parametrize(
    ("local", "recorded", "expected"),
    [
        ("2024-10-27T02:30:00", "2024-10-27 00:30:02", "2024-10-27 00:30"),
        ("2024-10-27T02:30:00", "2024-10-27 01:10", "2024-10-27 00:30"),
        ("2024-10-27T02:30:00", "2024-10-27 01:29", "2024-10-27 01:30"),
        ("2024-10-27T02:30:00", "2024-10-27 01:30:02", "2024-10-27 01:30"),
        ("2024-10-27T02:30:00", "2024-12-01 00:00", "2024-10-27 00:30"),
        ("2024-03-31T02:30:00", "2024-03-31 01:30", "2024-03-31 01:30"),
    ],
)
def test_the_records_time_decides_the_repeated_hour(fields, local, recorded, expected):
    kind = declared(fields, time_field="ts", time_zone=BERLIN)
    found = times([json.dumps({"ts": local})], kind, utc(recorded))
    assert found == ([utc(expected)], {Remark(NoteKind.UNSURE_TIME, "ts"): 1})


def test_a_recorder_whose_clock_is_unset_does_not_overrule_the_payload():
    assert times(['{"ts":1719835200}'], declared(time_field="ts"), utc("1970-01-02"))[0] == [NOON]


def test_the_stored_declaration_keeps_its_meaning():
    content = b'{"name":"struct","notation":{"time_fields":["a.ts"],"time_zone":"+02:00"}}'
    kind = msgspec.json.decode(content, type=Kind)
    assert times(['{"a":{"ts":"2024-07-01T14:00:00"}}'], kind) == ([NOON], {})


def test_csv_and_avro():
    kind = declared({"ts": STRING, "v": DOUBLE}, time_field="ts", payload_format="csv")
    assert times(["1719835200,1\n2024-07-01 12:00,2"], kind, format=Csv)[0] == [NOON] * 2
    millis = {"type": "long", "logicalType": "timestamp-millis"}
    record = {"type": "record", "name": "R", "fields": [{"name": "ts", "type": millis}]}
    schemas = {
        SchemaReference("value", None): Schema("R", "avro", "avro", json.dumps([record]).encode())
    }
    options = {"schemas": schemas, "value_framing": "unframed"}
    fastavro.schemaless_writer(payload := io.BytesIO(), record, {"ts": NOON})
    assert times([payload.getvalue()], declared(time_field="ts"), **options)[0] == [NOON]


def test_the_partition_is_the_day_of_the_rows_time():
    payloads, options = ['{"ts":1719835200}', "{}"], {"partition_by": ("_date",)}
    days = decode(payloads, declared(time_field="ts"), **options)[0]["_date"].to_pylist()
    assert days == [NOON.date(), RECORDED.date()]
    assert decode(payloads, declared(), **options)[0]["_date"].to_pylist() == [RECORDED.date()] * 2


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"time_field": ["ts", ""]}, "time field ''"),
        ({"time_field": "ts", "payload_format": "sparkplug"}, "takes no"),
        ({"time_zone": BERLIN}, "or name one with --time-field"),
    ],
)
def test_invalid_options(options, message):
    with pytest.raises(OptionError, match=message):
        declared(**options)


def stored(text, column, **options):
    """Return the value of a declared column, or the dead letter's reason."""
    values = pa.array([json.dumps({"at": text})] * 64, pa.binary())
    group = SchemaGroup(reader_of(Schema("", "json")), np.arange(len(values)))
    decoder = PayloadDecoder(declared({"at": column}, **options))
    rows, reasons = decoder.decode_groups(values, [group])
    return reasons.get(0) or rows["at"][0].as_py()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("31.01.2024", "2024-01-31"),
        ("01.02.2024", "2024-02-01"),
        ("1. 2. 2024", "2024-02-01"),
        ("2024/1/31", "2024-01-31"),
        ("2024.02.01.", "2024-02-01"),
        ("31.01.2024 8:15", "2024-01-31 08:15"),
        ("31.1.2024, 08:15:30,25", "2024-01-31 08:15:30.25"),
        ("31.01.2024 08:15:30 +01:00", "2024-01-31 07:15:30"),
    ],
)
def test_dates_whose_form_fixes_the_order(text, expected):
    assert stored(text, TIMESTAMP) == stored(text, TIMESTAMP, epoch_unit="s") == utc(expected)
    if ":" in text:
        assert "does not fit" in stored(text, types.DateType())
    else:
        assert stored(text, types.DateType()) == date.fromisoformat(expected)


@pytest.mark.parametrize(
    "text", ["01/02/2024", "31/01/2024", "01-02-2024", "01.31.2024", "31.01.24", "1.2.2024 8:15 PM"]
)
def test_the_order_of_day_and_month_is_never_guessed(text):
    for column in (TIMESTAMP, types.DateType()):
        assert "day.month.year with dots" in stored(text, column)


def random_time(rng):
    """Spell a time near a change of the clocks, and sometimes damage one character."""
    at = datetime(*rng.choice([(2024, 3, 31), (2024, 10, 27)])) + timedelta(hours=4 * rng.random())
    fraction = rng.choice(["", f"{rng.choice('..,')}{rng.randrange(10 ** rng.randrange(1, 12))}"])
    if rng.random() < 0.4:
        whole = rng.randrange(10 ** rng.choice([1, 9, 10, 11, 13, 16, 19]))
        exponent = rng.choice(["", "", "e3", "E+09", "e12"])
        text = f"{rng.choice(['', '', '+', '00'])}{whole}{fraction}{exponent}"
    else:
        form = rng.choice(["%Y-%m-%dT%H:%M:%S", "%Y-%m-%d %H:%M:%S", "%d.%m.%Y %H:%M:%S"])
        text = f"{at:{form}}{fraction}{rng.choice(['', '', 'Z', '+02:00', '-0330', '+01'])}"
    if rng.random() < 0.2:
        where = rng.randrange(len(text))
        text = text[:where] + rng.choice("0123456789:-T") + text[where + 1 :]
    return text


@pytest.mark.parametrize("zone", ["", BERLIN, "-03:00"])
def test_arrow_reads_times_by_the_rules_for_a_single_one(zone):
    rng, read = Random(zone), []
    for _ in range(100):  # Arrow refuses a whole array for one impossible date
        texts = [random_time(rng) for _ in range(20)]
        recorded = [1_729_987_200_000_000 + rng.randrange(10**10) for _ in texts]
        times = parse_times(pa.array(texts), zone).chosen(np.array(recorded)).tolist()
        for text, at, time in zip(texts, recorded, times, strict=True):
            assert time == parse_time(text, zone).chosen(at), text
        read += times
    assert 100 < read.count(MISSING) < 1_000
