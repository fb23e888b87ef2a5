"""A tag table shows which publisher a value is from, and whether it is a current reading."""

import json
from datetime import UTC, datetime, timedelta

import pytest
from lake_harness.tag_rows import records_of, row_maker
from registry_harness import sparkplug

AT = datetime(2026, 3, 2, 8, tzinfo=UTC)
MS = int(AT.timestamp()) * 1_000
HISTORICAL = sparkplug.field(5, 1)


def stored(messages, *columns):
    records = records_of(messages)
    (table,) = row_maker(records).decode(records)
    return [tuple(row[name] for name in columns) for row in table.to_pylist()]


def celsius(value, time_ms, more=b""):
    return sparkplug.metric(
        "celsius", None, 3, value, sparkplug.INT, sparkplug.field(3, time_ms) + more
    )


def with_property(name, number):
    field = sparkplug.field
    return field(9, field(1, name) + field(2, field(1, 3) + field(3, number)))


def test_a_historical_value_is_marked_and_keeps_its_own_time():
    payload = sparkplug.payload(
        celsius(96, MS),
        celsius(40, MS - 3_600_000, HISTORICAL + with_property("engHigh", 120)),
        celsius(0, MS - 7_200_000, HISTORICAL + with_property("Quality", 0)),
        sent_ms=MS,
    )
    earlier = AT - timedelta(hours=1)
    messages = [("spBv1.0/hall/DDATA/edge/pump", payload)]
    assert stored(messages, "tag", "number", "_time", "quality") == [
        ("celsius", 96, AT, None),
        ("celsius", 40, earlier, "replayed"),
        ("celsius.properties.engHigh", 120, earlier, "replayed"),
        ("celsius", 0, AT - timedelta(hours=2), "BAD"),
    ]


def test_a_historical_value_from_an_unset_clock_does_not_get_the_present_time():
    payload = sparkplug.payload(celsius(40, 5_000, HISTORICAL), sent_ms=MS)
    messages = [("spBv1.0/hall/NDATA/edge", payload), ("other", "1")]
    found = stored(messages, "tag", "_time")
    assert [tag for tag, time in found if time is None] == ["celsius", "celsius.timestamp"]


@pytest.mark.parametrize("topic", ["spBv1.0/hall/NCMD/edge", "spBv1.0/hall/DCMD/edge/pump"])
def test_a_command_is_no_reading(topic):
    payload = sparkplug.payload(celsius(500, MS, with_property("engHigh", 120)), sent_ms=MS)
    assert stored([(topic, payload)], "number", "_time", "quality") == [
        (500, AT, "command"),
        (120, AT, "command"),
    ]


def network(publisher, messages):
    header = {"MessageId": "m", "MessageType": "ua-data", "PublisherId": publisher}
    return header | {"Messages": messages}


def data_set(value, **more):
    return {"DataSetWriterId": 1, "SequenceNumber": 7, "Payload": {"T": value}} | more


LAYOUTS = {
    "both headers": (lambda id_, value: network(id_, [data_set(value)]), "1.T"),
    "single data set": (lambda id_, value: network(id_, data_set(value)), "1.T"),
    "network header": (lambda id_, value: network(id_, [{"T": value}]), "T"),
    "network header, single": (lambda id_, value: network(id_, {"T": {"Value": value}}), "T"),
    "data set header": (lambda id_, value: data_set(value, PublisherId=id_), "1.T"),
    "data set headers": (lambda id_, value: [data_set(value, PublisherId=id_)], "1.T"),
    "no writer": (lambda id_, value: {"PublisherId": id_, "Payload": {"T": value}}, "T"),
    "only inside": (lambda id_, value: {"Messages": [data_set(value, PublisherId=id_)]}, "1.T"),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_opc_ua_publishers_on_one_topic_share_no_tag(layout):
    message, tag = LAYOUTS[layout]
    messages = [("opc", json.dumps(message(*each))) for each in (("plc1", 20), (2234, 80))]
    rows = stored(messages, "tag", "number")
    assert {(f"plc1.{tag}", 20), (f"2234.{tag}", 80)} <= set(rows)
    assert len(dict(rows)) == len(rows)


@pytest.mark.parametrize("topic", ["opcua/json/data/plc1", "north/opcua/json/data/plc1/plc2/pump"])
def test_the_publisher_that_owns_a_topic_is_not_in_its_tags(topic):
    messages = [
        (topic, json.dumps(network(name, [data_set(value)])))
        for name, value in (("plc1", 20), ("plc2", 80))
    ]
    assert {("1.T", 20), ("plc2.1.T", 80)} <= set(stored(messages, "tag", "number"))
