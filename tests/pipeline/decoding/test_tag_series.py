"""A tag is one series: it has the same name in each message, and no other reading shares it."""

import json
from datetime import UTC, datetime, timedelta

import pytest
from lake_harness.reference_plant import Row
from lake_harness.tag_rows import records_of, row_maker, rows_by_offset

AT, ISO = datetime(2026, 3, 2, 8, tzinfo=UTC), "2026-03-02T08:00:00Z"
LATER = AT + timedelta(seconds=1)
BAD = {"Symbol": "BadSensorFailure", "Code": 0x808C0000}


def rows(payload, topic="t"):
    records = records_of([(topic, json.dumps(payload))])
    return rows_by_offset(row_maker(records), [records])[0]


def test_opc_publishers_samples_are_named_by_server_and_node():
    def sample(server, node, **value):
        return {"NodeId": node, "EndpointUrl": server, "Value": value}

    flow = sample("opc.tcp://a/", "s=Flow", Value=1, SourceTimestamp=ISO)
    batch = [
        flow | {"DisplayName": "Flow"},
        sample("opc.tcp://b/", "s=Flow", Value=2, SourceTimestamp=LATER.isoformat()),
        sample("opc.tcp://a/", "s=Level", StatusCode=BAD) | {"Timestamp": ISO},
    ]
    assert rows(batch) == [
        Row("opc.tcp://a/.s=Flow", 1, None, AT),
        Row("opc.tcp://a/.s=Flow.DisplayName", None, "Flow"),
        Row("opc.tcp://b/.s=Flow", 2, None, LATER),
        Row("opc.tcp://a/.s=Level", None, None, AT, "BadSensorFailure"),
        Row("opc.tcp://a/.s=Level.Timestamp", None, ISO, AT),
    ]
    assert rows(flow) == [Row("opc.tcp://a/.s=Flow", 1, None, AT)]
    event = sample("opc.tcp://a/", "i=2253", Severity=500)
    assert rows(event) == [Row("opc.tcp://a/.i=2253.Severity", 500)]
    del flow["EndpointUrl"]
    assert rows(flow) == [Row("s=Flow", 1, None, AT)]
    assert rows(flow | {"NodeId": None}) == [Row("NodeId"), Row("Value", 1, None, AT)]
    assert rows({"NodeId": 4, "Value": {"a": 1}}) == [Row("NodeId", 4), Row("Value.a", 1)]


def test_opc_ua_has_the_same_tags_without_its_headers():
    keep_alive = {"DataSetWriterId": 3, "SequenceNumber": 9, "MessageType": "ua-keepalive"}
    for payload in (keep_alive, [keep_alive]):
        assert rows(payload)[0] == Row("Messages.3.SequenceNumber", 9)
    field = {"UaType": 11, "Value": 5}
    assert rows({"Flow": field}) == [Row("Flow", 5)]
    assert rows({"Flow": field | {"Status": BAD}}) == [Row("Flow", 5, quality="BadSensorFailure")]


def test_a_bad_field_that_explains_its_data_sets_status_spoils_no_other():
    fields = {"a": {"Value": 5, "SourceTimestamp": ISO}, "b": {"StatusCode": BAD}}
    assert rows({"DataSetWriterId": 1, "Status": BAD["Code"], "Payload": fields}) == [
        Row("1.a", 5, None, AT),
        Row("1.b", quality="BadSensorFailure"),
    ]


def test_a_status_that_is_not_a_quality_keeps_its_row():
    fields = {
        "Valve": {"Value": 4, "Status": 3},
        "Flow": {"Value": 5, "StatusCode": {"Symbol": "GoodLocalOverride"}},
        "Level": {"Value": 6, "StatusCode": 0, "Status": "Good"},
    }
    assert rows({"DataSetWriterId": 1, "Status": 0, "Payload": fields}) == [
        Row("1.Valve", 4),
        Row("1.Valve.Status", 3),
        Row("1.Flow", 5),
        Row("1.Flow.StatusCode.Symbol", None, "GoodLocalOverride"),
        Row("1.Level", 6),
    ]


def test_senml_records_of_one_name_differ_by_their_units():
    start = AT.timestamp()
    pack = [
        {"bn": "buoy", "bt": start, "bu": "Cel", "v": 11},
        {"u": "lat", "v": 54},
        {"u": "%EL", "t": 1, "v": 80},
    ]
    expected = [
        Row("buoy", 11, None, AT),
        Row("buoy.u", None, "Cel", AT),
        Row("buoy{u=lat}", 54, None, AT),
        Row("buoy{u=%EL}", 80, None, LATER),
    ]
    assert rows(pack) == expected
    assert rows([{"bn": "buoy", "bt": start, "bu": "Cel"}, pack[2]]) == expected[3:]
    resolved = [{"n": "buoy", "t": start, "u": "Cel", "v": 11}, {"n": "buoy", "t": start} | pack[1]]
    assert rows(resolved) == expected[:3]


def test_a_list_of_timed_samples_has_a_tag_per_field():
    samples = [{"ts": AT.timestamp() * 1_000, "v": 1}, {"ts": LATER.isoformat(), "v": 2}]
    assert rows(samples) == [Row("v", 1, None, AT), Row("v", 2, None, LATER)]
    assert rows(samples[:1]) == rows(samples[0])
    assert rows({"device": "a", "readings": samples, "rssi": -60}, "gateway") == [
        Row("readings.v{device=a}", 1, None, AT),
        Row("readings.v{device=a}", 2, None, LATER),
        Row("rssi{device=a}", -60),
    ]
    assert rows({"timestamp": LATER.isoformat(), "log": samples[:1], "rssi": -60}) == [
        Row("log.v", 1, None, AT),
        Row("rssi", -60, None, LATER),
    ]


def test_samples_of_different_things_do_not_share_a_series():
    def pair(key, second_time):
        return [{key: 7, "ts": ISO, "v": 1}, {key: 8, "ts": second_time.isoformat(), "v": 2}]

    assert rows(pair("sensor_id", LATER), "sensors") == [
        Row("v{sensor_id=7}", 1, None, AT),
        Row("v{sensor_id=8}", 2, None, LATER),
    ]
    for key, at in ("sensor_id", LATER), ("id", LATER), ("tagName", LATER), ("phase", AT):
        found = [row for row in rows(pair(key, at)) if row.tag.endswith("v")]
        assert found == [Row("value[0].v", 1, None, AT), Row("value[1].v", 2, None, at)]


@pytest.mark.parametrize(
    ("name", "times", "quality"),
    [
        ("rxInfo", [ISO], None),
        ("forecast", [ISO, "2026-03-02T10:00:00Z"], None),
        ("forecast", ["2026-03-02 08:00", "2026-03-02 10:00"], None),
        ("laps", [61, 62], None),
        ("log", ["2026-03-02 08:00", "2026-03-02 08:30"], "ambiguous_time"),
        ("log", ["1970-01-01T00:00:09Z", ISO], "ambiguous_time"),
    ],
)
def test_any_other_list_keeps_its_positions_and_is_marked_if_it_is_old(name, times, quality):
    found = rows({name: [{"time": each, "v": 1} for each in times], "n": 1})
    tags = [f"{name}[{index}].{key}" for index in range(len(times)) for key in ("time", "v")]
    expected = [*((tag, None, quality) for tag in tags), ("n", None, None)]
    assert [(row.tag, row.time, row.quality) for row in found] == expected


def test_telegrafs_json_has_the_tags_of_its_line_protocol():
    sent = int(AT.timestamp())
    fields = {"used": 1, "is up": True, "mode": "rw"}
    metrics = [
        {"fields": fields, "name": "disk", "tags": tags, "timestamp": sent}
        for tags in ({"path": "/d1", "host": "a"}, {})
    ]
    rest = f'used=1i,is\\ up=true,mode="rw" {sent}'
    records = records_of([("t", f"disk,path=/d1,host=a {rest}\ndisk {rest}")])
    expected = rows_by_offset(row_maker(records), [records])[0]
    assert expected[0] == Row("disk.used{host=a,path=/d1}", 1, None, AT)
    assert rows({"metrics": metrics}) == rows(metrics[0]) + rows(metrics[1]) == expected
    assert rows(metrics[0] | {"tags": ["a"]})[0] == Row("fields.used", 1, None, AT)


def test_senmls_version_belongs_to_no_sensor():
    expected = [Row("bver", 10), Row("a/x", 1)]
    assert rows([{"bn": "a/", "bver": 10}, {"n": "x", "v": 1}]) == expected
    assert rows([{"bn": "a/", "bver": 10, "n": "x", "v": 1}]) == expected


@pytest.mark.parametrize("topic", ["v1/devices/me/telemetry", "north/v2/t", "v2/t/j"])
def test_a_thingsboard_device_has_the_same_tags_in_each_form(topic):
    values = {"a": 1, "b": 2}
    for payload in (values, [values], [{"a": 1}, {"b": 2}]):
        assert rows(payload, topic) == [Row("a", 1), Row("b", 2)]
    assert rows([values], "dev2/t")[0] == Row("value[0].a", 1)
