"""Sensors that share a topic have separate tags, and no other series is split."""

import json

import pytest
from lake_harness.tag_rows import records_of, row_maker

from orderwire.pipeline.decoding.formats.tags.bulk import TagBulkReader
from orderwire.pipeline.erasure.fields import Match

NEXUS = {"model": "Nexus-TH", "id": 71, "channel": 1}
BEACON = {"id": "A4:C1:38:0A:1B:2C", "model": "LYWSD03MMC"}
SHARED = [
    ("rtl_433/pi/events", NEXUS, "{channel=1,id=71,model=Nexus-TH}"),
    ("rtl_433/pi/events", NEXUS | {"channel": "A"}, "{channel=A,id=71,model=Nexus-TH}"),
    ("rtl_433/pi/events", NEXUS | {"id": "71"}, "{channel=1,id=71,model=Nexus-TH}"),
    ("home/omg/RTL_433toMQTT", {"model": "Acurite-606TX", "id": 5}, "{id=5,model=Acurite-606TX}"),
    ("radio", {"model": "A,b=c}", "channel": 2}, r"{channel=2,model=A\,b\=c\}}"),
    ("home/omg/BTtoMQTT", BEACON, "{id=A4:C1:38:0A:1B:2C,model=LYWSD03MMC}"),
    ("lora/uplink", {"devEUI": "24e124136b502217"}, "{devEUI=24e124136b502217}"),
    ("hall/sensors", {"device_id": "t-7"}, "{device_id=t-7}"),
]
OWN = [
    ("home/omg/RTL_433toMQTT/Nexus-TH/1/71", NEXUS),
    ("home/omg/BTtoMQTT/A4C1380A1B2C", BEACON),
    ("shellyplus1pm-a8032ab12345/status/switch:0", {"id": 0}),
    ("line/events", {"id": 4711, "serial": 7001}),
    ("line/events", {"id": "0b9f2c1e-7d58-4c5e-9a41-3f6d2b8e1a07", "model": "Golf"}),
    ("plant/boiler", {"device_id": "esp-01"}),
    ("devices/esp-01/telemetry", {"deviceId": "ESP-01"}),
    ("rtl_433/pi/events", {"model": None, "id": True}),
]


@pytest.fixture(autouse=True, params=["in bulk", "singly"])
def path(request, monkeypatch):
    if request.param == "singly":
        monkeypatch.setattr(TagBulkReader, "read", lambda *_: None)


def decoded(messages):
    records = records_of([(topic, json.dumps(payload)) for topic, payload in messages])
    (table,) = row_maker(records).decode(records)
    return table


def test_only_the_names_of_sensors_on_a_shared_topic_become_labels():
    messages = [(topic, names | {"c": 21}) for topic, names, *_ in (*SHARED, *OWN)]
    expected = [f"c{labels}" for *_, labels in SHARED]
    expected += [tag for _, names in OWN for tag in (*names, "c")]
    assert decoded(messages)["tag"].to_pylist() == expected


def test_nested_and_lone_fields():
    zigbee = {"device": {"model": "WSDCGQ11LM", "id": 3}, "c": 21}
    messages = [("zigbee2mqtt/sensors", zigbee), ("domoticz/out", {"idx": 7, "nvalue": 1})]
    messages += [("events", NEXUS), ("events", NEXUS | {"wind": {"m_s": [3]}})]
    assert decoded(messages)["tag"].to_pylist() == [
        *("device.model", "device.id", "c", "nvalue{idx=7}", *NEXUS),
        "wind.m_s[0]{channel=1,id=71,model=Nexus-TH}",
    ]


@pytest.mark.parametrize("field", [("id", "71"), ("code", "A17")])
def test_an_erasure_finds_a_sensor_by_its_name_or_by_a_reading(field):
    messages = [("events", NEXUS | {"code": "A17"}), ("events", NEXUS | {"id": 9, "code": "B2"})]
    assert Match(*field).in_readings(decoded(messages)).tolist() == [True, False]
