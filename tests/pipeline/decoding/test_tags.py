"""The rows of a tag table, for each shape of payload."""

import io
import json
import struct
from datetime import UTC, datetime, timedelta

import numpy as np
import pytest
from lake_harness import device_payloads, reference_plant
from lake_harness.reference_plant import Row
from lake_harness.tag_rows import RECORDED, records_of, row_maker, rows_by_offset
from registry_harness import sparkplug

from orderwire.pipeline.decoding.encodings.framing import SchemaReference
from orderwire.pipeline.decoding.formats.tags.readings import LEAVES_MAX
from orderwire.pipeline.decoding.options import PayloadOptions
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.source.options import parse_options
from orderwire.records.records import PREFIX_HEADER, SCHEMA_HEADER
from orderwire.records.schema_topic import reference
from orderwire.records.schemas import Schema

AT = datetime(2026, 3, 2, 8, tzinfo=UTC)
LATER = AT + timedelta(seconds=1)
S, MS, ISO = int(AT.timestamp()), int(AT.timestamp()) * 1_000, "2026-03-02T08:00:00Z"


def rows(payload, topic="t", headers=None, recorded=RECORDED, **options):
    if isinstance(payload, dict | list):
        payload = json.dumps(payload)
    records = records_of([(topic, payload)], headers, recorded)
    return rows_by_offset(row_maker(records, **options), [records])[0]


def numbers(payload, **options):
    return [(row.tag, row.number) for row in rows(payload, **options)]


def test_the_reference_plant_has_its_published_values():
    messages = list(reference_plant.messages(rounds=2, start=AT))
    records = records_of(messages, recorded=AT + timedelta(seconds=2))
    found = rows_by_offset(row_maker(records, **reference_plant.SETTINGS), [records])
    assert list(found.values()) == [each.rows for each in messages]
    (table,) = row_maker(records, **reference_plant.SETTINGS).decode(records)
    assert table["topic"].to_pylist() == [each.stored_topic for each in messages for _ in each.rows]
    assert len({each.topic for each in messages}) == 2_000


def test_devices_that_disagree_on_names_and_types_keep_their_own():
    records = records_of(device_payloads.messages())
    (table,) = row_maker(records).decode(records)

    def series(topic, tag, column="number"):
        return [r[column] for r in table.to_pylist() if (r["topic"], r["tag"]) == (topic, tag)]

    assert series("zigbee2mqtt/plug", "power") == [*device_payloads.PLUG_WATTS]
    assert series("tele/pump/STATE", "POWER", "text") == ["ON", "OFF"] * 2
    assert series("shellies/shelly1pm-0A1B2C/relay/0/power", "value") == [41.5, 118.25, 7, 41.5]
    level = "uplink_message.decoded_payload.level"
    assert series("v3/yard@ttn/devices/tank/up", level) == [100, 99, None, 97]


@pytest.mark.parametrize(
    ("sent", "number", "text"),
    [
        ("21.50", 21.5, None),
        ("-1E3", -1_000, None),
        ("0.30000000000000004", 0.1 + 0.2, None),
        ("0.12345678901234567890", 0.12345678901234568, "0.12345678901234567890"),
        ("9007199254740992", 2**53, None),
        ("9007199254740993", 2**53, "9007199254740993"),
        ("1152921504606847000", 2**60, "1152921504606847000"),
        ("1e999", None, "1e999"),
        ("1e-99999999999999999999", 0, "1e-99999999999999999999"),
        pytest.param("9" * 5_000, None, "9" * 5_000, id="digits"),
        ('"99.9930"', 99.993, "99.9930"),
        ('" +5 "', 5, " +5 "),
        ('"1_000"', None, "1_000"),
        ('"23,5"', None, "23,5"),
        ("true", 1, "true"),
        ('"False"', 0, "False"),
        ("null", None, None),
        *((word, None, word) for word in ("nan", "NaN", "-Infinity", "inf", "-nan(ind)")),
        ("[]", None, "[]"),
        ("{ }", None, "{}"),
        ('""', None, ""),
        (r'"a\"\u0000\ud83d\ude00"', None, 'a"\0😀'),
        (r'"\ud800"', None, r"\ud800"),
    ],
)
def test_a_value_is_the_same_bare_and_in_an_object(sent, number, text):
    assert rows(sent) == [Row("value", number, text)]
    assert rows(f'{{"a": {sent}, "b": 1}}') == [Row("a", number, text), Row("b", 1)]


@pytest.mark.parametrize(
    ("payload", "expected"),
    [
        (None, Row("value", None, "")),
        (b"21.5\r\n", Row("value", 21.5)),
        (b" true", Row("value", 1, "true")),
        (b"21.5\0", Row("value", 21.5)),
        (b'\xef\xbb\xbf{"a":1}\0\0', Row("a", 1)),
        ('{"a":1}'.encode("utf-16"), Row("a", 1)),
        (b'{"a":"x\0\0"}', Row("a", None, "x\0\0")),
        *((each, Row("value", bytes=each)) for each in (b"\0", b"BH\0\0", b"\x08\x01", b"\xb0C")),
        *(
            (each, Row("value", None, each))
            for each in ('{"a":1,}', '{"a":1}{"a":2}', "1,2", "a=1 b=2", "# a=1", "m a=1\nm b")
        ),
    ],
)
def test_an_odd_payload_is_one_row(payload, expected):
    assert rows(payload) == [expected]


def test_different_places_have_different_tags():
    payload = r'{"a":{"b":0},"a.b":1,"c":[2],"c[0]":3,"":4,"\ud800":5,"d":6,"d":7,"d#2":8,"D":9}'
    tags = ["a.b", '["a.b"]', "c[0]", '["c[0]"]', '[""]', r'["\ud800"]', "d", "d#3", "d#2", "D"]
    assert numbers(payload) == list(zip(tags, range(10), strict=True))
    assert numbers("[20.1, NaN]") == [("value[0]", 20.1), ("value[1]", None)]


def test_what_exceeds_a_limit_stays_json():
    assert len(rows([0] * 127)) == 127
    waveform = "[" + "1.50," * 127 + "NaN]"
    assert rows(f'{{"w":{waveform},"a":1}}') == [Row("w", None, waveform), Row("a", 1)]
    long_key = f'{{"{"k" * 1_025}":[1,2]}}'
    assert rows(long_key[:-1] + ',"a":1}') == [Row("a", 1), Row("value", None, long_key)]
    leaves = {f"k{number}": 0 for number in range(LEAVES_MAX)}
    assert len(rows(leaves)) == LEAVES_MAX
    leaves["ts"] = S
    assert rows(leaves, time_field=("ts",)) == [Row("value", None, json.dumps(leaves), AT)]
    for whole in (json.dumps({"k" * 1_000: [[0] * 100] * 9}), json.dumps({"a": "x" * 8_000_000})):
        assert rows(whole) == [Row("value", None, whole)]
    for depth in (65, 900, 100_000):
        nested = "[" * depth + "1" + "]" * depth
        assert rows(nested) == [Row("value", None, nested)]


@pytest.mark.parametrize("stated", [S, MS, f"{MS}000", MS * 10**6, ISO, "2.3.2026 9:00"])
@pytest.mark.parametrize("word", ["plain", 'with "quotes"'])
def test_the_first_usable_time_field_has_no_row(stated, word):
    payload = {"unset": 12, "ahead": S + 200_000, "p": {"ts": stated}, "w": word, "other": S + 1}
    options = {"time_field": ("unset", "ahead", "p.ts", "other"), "time_zone": "Europe/Berlin"}
    found = [(row.tag, row.time) for row in rows(payload, **options)]
    assert found == [("unset", AT), ("ahead", AT), ("w", AT), ("other", AT)]


def test_a_payload_that_is_only_a_time_keeps_its_row():
    assert rows({"a.b": S}, time_field=("a.b",)) == [Row('["a.b"]', S, None, AT)]


@pytest.mark.parametrize("hour", [0, 1])
def test_the_record_decides_a_repeated_local_time(hour):
    at = datetime(2025, 10, 26, hour, 30, tzinfo=UTC)
    payload = {"ts": "2025-10-26 02:30:00", "values": {"a": 1}}
    recorded = at + timedelta(seconds=2)
    assert rows(payload, recorded=recorded, time_zone="Europe/Berlin") == [Row("a", 1, None, at)]


def test_a_decimal_comma_and_a_charset_leave_other_devices_alone():
    options = {"decimal_comma": True, "charset": "cp1252"}
    assert rows("1.234,5", **options) == [Row("value", 1_234.5, "1.234,5")]
    assert rows("1.234", **options) == [Row("value", 1.234)]
    for encoding in ("cp1252", "utf-8", "utf-8-sig"):
        assert numbers('{"°C":"23,5"}'.encode(encoding), **options) == [("°C", 23.5)]
    assert rows(b"\xff\xd8\0\x10", **options) == [Row("value", bytes=b"\xff\xd8\0\x10")]


@pytest.mark.parametrize(("mark", "quality"), [(b"1", "replayed"), (b"superseded", "superseded")])
def test_a_replayed_value_is_marked_and_has_only_its_own_time(mark, quality):
    bad = {"values": [{"id": "a", "v": 1, "q": False}]}
    payloads = ["143", "OFF", json.dumps({"ts": S, "a": 1}), json.dumps(bad)]
    records = records_of([("t", each) for each in payloads], {"mqtt-replayed": mark})
    (table,) = row_maker(records, time_field=("ts",)).decode(records)
    assert table["quality"].to_pylist() == [quality] * 3 + ["bad"]
    assert table["_time"].to_pylist() == [None, None, AT, None]


@pytest.mark.parametrize("prefix", ["", "north/"])
def test_a_topic_is_spelt_as_it_was_published(prefix):
    long = "Halle 1/" + "x" * 300
    topics = [prefix + each for each in ("Living room", "/a//b/", "50%20/*", "a~b", long)]
    headers = {"mqtt-topic": long.encode(), PREFIX_HEADER: b"north"}
    records = records_of([(each, "1") for each in topics], headers)
    assert row_maker(records).decode(records)[0]["topic"].to_pylist() == topics


def test_kepware_keeps_repeats_odd_items_and_unusable_times():
    first = {"id": "a", "v": 1, "q": True, "t": MS}
    values = [first, first | {"v": 2}, {"id": "b", "v": [3], "q": 24, "t": 7}, {"id": None, "v": 4}]
    assert rows({"timestamp": MS + 1_000, "values": values}) == [
        Row("a", 1, None, AT),
        Row("a#2", 2, None, AT),
        Row("b[0]", 3, None, LATER, "24"),
        Row("b.t", 7, None, LATER),
        Row("values[3].id", None, None, LATER),
        Row("values[3].v", 4, None, LATER),
    ]


def test_a_setting_describes_a_further_list():
    points = [
        {"meta": {"id": 40_001}, "val": 1, "at": MS, "q": 0},
        {"meta": {"id": "flow", "unit": "l"}, "val": "2.0", "q": "Stale"},
    ]
    shape = "path=data.points,name=meta.id,value=val,time=at,quality=q,good=0|Fine"
    payload = {"sent": S + 1, "data": {"points": points}, "rssi": -60}
    assert rows(payload, tag_list=(shape,), time_field=("sent",)) == [
        Row("40001", 1, None, AT),
        Row("flow", 2, "2.0", LATER, "Stale"),
        Row("flow.meta.unit", None, "l", LATER),
        Row("rssi", -60, None, LATER),
    ]
    assert numbers({"data": {"points": [5]}}, tag_list=(shape,)) == [("data.points[0]", 5)]
    assert numbers({"k": "a", "x": 1}, tag_list=(shape, "name=k,value=x")) == [("a", 1)]


def test_a_payload_may_have_several_lists():
    payload = {"analog": [{"k": "a", "x": 1}], "digital": [{"k": "b", "x": 0}], "rssi": -60}
    shapes = "path=analog,name=k,value=x", "path=digital,name=k,value=x"
    assert numbers(payload, tag_list=shapes) == [("a", 1), ("b", 0), ("rssi", -60)]


@pytest.mark.parametrize(
    "shape", ["name=a", "name=a,value=", "name=a,value=b,unit=c", "name=a,name=b", "name=a[0]"]
)
def test_a_wrong_list_is_refused(shape):
    with pytest.raises(OptionError, match=r"invalid tag list .* write it like"):
        rows("1", tag_list=(shape,))


def test_lists_are_an_option_of_the_tag_table():
    with pytest.raises(OptionError, match="--tag-list needs --format tags"):
        PayloadOptions(tag_list=("name=a,value=b",)).check()
    given = {"kafka.bootstrap.servers": "localhost:9092", "subscribe": "t", "decode": "tags"}
    options = parse_options(given | {"tagList": "name=a,value=b;name=c,value=d"})
    assert options.decode.tag_list == ("name=a,value=b", "name=c,value=d")


@pytest.mark.parametrize(
    ("field", "time", "quality"),
    [
        (5, AT, "Uncertain (0x40000000)"),
        ({"Type": 6, "Body": 5}, AT, "Uncertain (0x40000000)"),
        ({"UaType": 6, "Value": 5, "Status": {"Symbol": "GoodClamped"}}, AT, None),
        ({"Value": {"Type": 6, "Body": 5}, "StatusCode": 0x80310000}, AT, "Bad (0x80310000)"),
        ({"Value": 5, "ServerTimestamp": LATER.isoformat()}, LATER, None),
    ],
)
def test_opc_ua_fields_in_each_encoding_and_layout(field, time, quality):
    data_set = {"DataSetWriterName": "Pump", "Timestamp": ISO, "Status": 2**30}
    data_set["Payload"] = {"DB1.Flow": field}
    for payload in (data_set, [data_set], {"Messages": data_set}, [{"Messages": [data_set]}]):
        assert rows(payload)[0] == Row("Pump.DB1.Flow", 5, None, time, quality)


def test_a_bad_data_set_has_no_good_fields():
    payload = {"Status": {"Symbol": "Bad"}, "Payload": {"a": {"Value": 5, "SourceTimestamp": ISO}}}
    assert rows(payload) == [Row("a", 5, None, AT, "Bad")]


def test_opc_ua_without_headers_and_without_fields():
    assert rows({"Flow": {"Value": 5, "SourceTimestamp": ISO}}) == [Row("Flow", 5, None, AT)]
    data_sets = [{"DataSetWriterId": 3, "SequenceNumber": 9}]
    keep_alive = {"MessageId": "a", "MessageType": "ua-data", "Messages": data_sets}
    assert rows(keep_alive)[0] == Row("Messages.3.SequenceNumber", 9)


def test_senml_applies_its_bases_and_relative_times():
    pack = [
        {"bn": "a/", "bv": 0.1},
        {"n": "x", "v": 0.2, "t": -3_600},
        {"bn": "b", "bt": S, "bs": 10, "bu": "W", "t": 1, "s": 5},
    ]
    assert rows(pack) == [
        Row("a/x", 0.3, None, AT),
        Row("b.s", 15, None, LATER),
        Row("b.u", None, "W", LATER),
    ]
    assert numbers([{"n": 1, "v": 2}]) == [("value[0].n", 1), ("value[0].v", 2)]


def test_a_replayed_senml_pack_has_no_time_to_count_from():
    pack = json.dumps([{"n": "x", "v": 1, "t": -60}])
    records = records_of([("t", pack)], {"mqtt-replayed": b"1"})
    (table,) = row_maker(records).decode(records)
    assert table.select(["tag", "number", "_time"]).to_pylist() == [
        {"tag": "x", "number": 1, "_time": None},
        {"tag": "x.t", "number": -60, "_time": None},
    ]


def test_thingsboard_samples_need_no_time_on_the_gateways_topic():
    payload = {"A": [{"values": {"x": 1}}], "B": [{"x": 2}]}
    assert numbers(payload, topic="v1/gateway/telemetry") == [("A.x", 1), ("B.x", 2)]
    assert numbers(payload) == [("A[0].values.x", 1), ("B[0].x", 2)]


def test_line_protocol_keeps_its_series_apart():
    lines = [
        "# a comment",
        rf'air\ in,z=1,a=x\ y on=T,say="a \"b\", c=1",big=18446744073709551615u {S}',
        rf"air\ in,a=x\ y\,z\=1 on=false {MS}",
        "air low=-1.5e1,n=-3i 12",
    ]
    assert rows("\r\n".join(lines)) == [
        Row("air in.on{a=x y,z=1}", 1, "true", AT),
        Row("air in.say{a=x y,z=1}", None, 'a "b", c=1', AT),
        Row("air in.big{a=x y,z=1}", 2**64, "18446744073709551615", AT),
        Row(r"air in.on{a=x y\,z\=1}", 0, "false", AT),
        Row("air.low", -15),
        Row("air.n", -3),
        Row("air.time", 12),
    ]


def test_sparkplug_metrics_keep_their_time_quality_and_digits():
    field, metric = sparkplug.field, sparkplug.metric
    stale = field(9, field(1, "Quality") + field(2, field(1, 3) + field(3, 500)))
    payload = sparkplug.payload(
        metric("a", None, 9, 12.1, sparkplug.FLOAT, field(3, MS + 1_000) + stale),
        metric("b", None, 8, 2**64 - 1, sparkplug.LONG),
        metric("c", None, 10, float("nan"), sparkplug.DOUBLE),
        metric("d", None, 17, b"\xff", sparkplug.BYTES),
        metric("e", None, 22, b"\1\xff", sparkplug.BYTES),
        metric("f", None, 99, 1),
        sent_ms=MS,
    )
    assert rows(payload, "north/spBv1.0/hall/NDATA/edge") == [
        Row("a", 12.1, None, LATER, "STALE"),
        Row("b", 2**64, str(2**64 - 1), AT),
        Row("c", None, "NaN", AT),
        Row("d", None, None, AT, None, b"\xff"),
        Row("e", None, "[1,-1]", AT),
        Row("f", None, None, AT),
        Row("(payload)", bytes=payload),
    ]


def test_other_messages_in_sparkplugs_namespace():
    will = sparkplug.payload(sparkplug.metric("bdSeq", None, 4, 3), sent_ms=MS)
    assert rows(will, "spBv1.0/hall/NDEATH/edge") == [Row("bdSeq", 3)]
    death = sparkplug.payload(sent_ms=MS)
    assert rows(death, "spBv1.0/hall/DDEATH/edge/pump") == [Row("value", None, None, AT)]
    state = {"online": True, "timestamp": MS}
    assert rows(state, "spBv1.0/STATE/scada") == [Row("online", 1, "true", AT)]
    assert rows("ONLINE", "spBv1.0/STATE/scada") == [Row("value", None, "ONLINE")]
    assert numbers({"a": 1}, topic="spBv1.0/hall/NDATA/edge") == [("a", 1)]


def typed_rows(payload, schema):
    schemas = {SchemaReference("log", schema.id): schema}
    return rows(payload, headers={SCHEMA_HEADER: reference(schema)}, schemas=schemas)


def test_a_message_with_a_schema_has_its_leaves_or_else_its_bytes():
    definition = f"Time stamp\nuint8[2] data\n{'=' * 80}\nMSG: demo/Time\nint32 sec\nuint32 nanosec"
    schema = Schema("demo/msg/Blob", "cdr", "ros2msg", definition.encode())
    payload = b"\0\1\0\0" + struct.pack("<iI", S, 0) + b"\xff\0"
    assert typed_rows(payload, schema) == [
        Row("stamp.sec", S, None, AT),
        Row("stamp.nanosec", 0, None, AT),
        Row("data", None, None, AT, None, b"\xff\0"),
    ]
    assert typed_rows(payload[:9], schema) == [Row("value", bytes=payload[:9])]
    np.save(saved := io.BytesIO(), np.array([1.5]))
    assert 1.5 in [row.number for row in typed_rows(saved.getvalue(), Schema("", "npy"))]
