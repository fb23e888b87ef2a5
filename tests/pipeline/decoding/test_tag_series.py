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
