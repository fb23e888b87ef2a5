"""MQTT messages in the shapes that four kinds of device document, with invented values.

In one table, `power` is a number for Zigbee2MQTT and `POWER` a word for Tasmota; `energy` is a
number and `ENERGY` an object; and `temperature` is a number, but an object for a Shelly.
"""

import json
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

Message = tuple[str, bytes]
START = datetime(2026, 3, 2, 8, tzinfo=UTC)
PLUG_WATTS = (9.5, 26, 3.25, 0)
"""The Zigbee plug's `power`, round-robin. Its `state` is `ON` unless that is 0."""
SHELLY_WATTS = (41.5, 118.25, 7)
"""The bare numbers of the first-generation Shelly's `relay/0/power`, round-robin."""


def messages(rounds: int = 4) -> Iterator[Message]:
    """Yield topics and payloads: the devices' start, their readings, and a last will."""
    yield from _encoded(_starts())
    for number in range(rounds):
        at = START + timedelta(seconds=10 * number)
        for device in (_zigbee2mqtt, _tasmota, _shelly_gen1, _shelly_gen2, _things_stack):
            yield from _encoded(device(number, at))
        if number == 0:
            yield from _encoded(zigbee_join())
    yield "tele/pump/LWT", b"Offline"


def _encoded(pairs) -> Iterator[Message]:
    for topic, payload in pairs:
        yield topic, payload if isinstance(payload, bytes) else json.dumps(payload).encode()


def _starts():
    yield "zigbee2mqtt/bridge/state", {"state": "online"}
    info = {"version": "2.1.0", "permit_join": False, "network": {"channel": 15, "pan_id": 4211}}
    yield "zigbee2mqtt/bridge/info", info | {"config": {"devices": {}, "blocklist": []}}
    yield "zigbee2mqtt/bridge/groups", []
    yield "zigbee2mqtt/plug/availability", {"state": "online"}
    yield "zigbee2mqtt/cellar/availability", b"online"  # before version 2
    yield "zigbee2mqtt/plug/get", {"state": "", "power": ""}
    yield "tele/pump/LWT", b"Online"
    yield "shellies/shelly1pm-0A1B2C/online", True
    announce = {"id": "shelly1pm-0A1B2C", "model": "SHSW-PM", "ip": "192.0.2.7", "new_fw": False}
    yield "shellies/announce", announce
    yield "shellyplus1pm-0d1e2f/online", True


def zigbee_join():
    """Yield what Zigbee2MQTT publishes for a new device, including its list of devices."""
    names = {"friendly_name": "plug", "ieee_address": "0x00124b0000aa01f3"}
    yield "zigbee2mqtt/bridge/event", {"type": "device_joined", "data": names}
    exposes = [
        {"type": "binary", "property": "state", "value_on": "ON", "value_off": "OFF"},
        {"type": "binary", "property": "child_lock", "value_on": True, "value_off": False},
        {"type": "numeric", "property": "power", "unit": "W", "access": 5},
    ]
    coordinator = {"friendly_name": "Coordinator", "type": "Coordinator", "definition": None}
    plug = names | {"type": "Router", "definition": {"model": "P1", "exposes": exposes}}
    yield "zigbee2mqtt/bridge/devices", [coordinator, plug]
    yield "zigbee2mqtt/bridge/logging", {"level": "info", "message": "Device 'plug' joined"}


def _zigbee2mqtt(number, _):
    watts = PLUG_WATTS[number % len(PLUG_WATTS)]
    state = "ON" if watts else "OFF"
    yield "zigbee2mqtt/plug", {"state": state, "power": watts, "energy": 1.25 + number / 4}
    climate = {"temperature": 11.5 + number % 8, "humidity": 60, "battery": None}
    yield "zigbee2mqtt/cellar", climate | {"linkquality": 87}
    yield "zigbee2mqtt/cellar/get", {"temperature": "", "humidity": ""}
    yield "zigbee2mqtt/lamp/set", {"state": "TOGGLE", "color": {"x": 0.31, "y": 0.33}}
    yield "zigbee2mqtt/lamp/set/brightness", 128


def _tasmota(number, at):
    time, switch = at.strftime("%Y-%m-%dT%H:%M:%S"), ("ON", "OFF")[number % 2]
    wifi = {"AP": 1, "SSId": "hall", "RSSI": 74, "Signal": -63}
    yield "tele/pump/STATE", {"Time": time, "Uptime": "0T01:10:00", "POWER": switch, "Wifi": wifi}
    energy = {"Total": 12.5, "Power": 240 + number, "Factor": 0.92, "Voltage": 231}
    probe = {"Id": "0316A2791B", "Temperature": 38.5}
    yield "tele/pump/SENSOR", {"Time": time, "ENERGY": energy, "DS18B20": probe, "TempUnit": "C"}
    yield "tele/meter/SENSOR", {"Time": time, "ENERGY": {"Power": [50, 6], "Voltage": 230}}
    yield "stat/pump/RESULT", {"POWER": switch}
    yield "stat/pump/POWER", switch.encode()


def _shelly_gen1(number, _):
    device = "shellies/shelly1pm-0A1B2C"
    yield f"{device}/relay/0", b"on"
    yield f"{device}/relay/0/power", b"%.2f" % SHELLY_WATTS[number % len(SHELLY_WATTS)]
    yield f"{device}/overtemperature", 0
    yield f"{device}/input_event/0", {"event": "", "event_cnt": 0}


def _shelly_gen2(number, at):
    device = "shellyplus1pm-0d1e2f"
    total = {"total": 310.5 + number, "by_minute": [0, 12.5, 0], "minute_ts": int(at.timestamp())}
    status = {"id": 0, "output": True, "apower": 63.5, "aenergy": total}
    yield f"{device}/status/switch:0", status | {"temperature": {"tC": 45.0, "tF": 113.0}}
    params = {"ts": at.timestamp() + 0.25, "switch:0": {"id": 0, "apower": 63.5}}
    header = {"src": device, "dst": f"{device}/events", "method": "NotifyStatus"}
    yield f"{device}/events/rpc", header | {"params": params}


def _things_stack(number, at):
    ids = {"device_id": "tank", "application_ids": {"application_id": "yard"}}
    gateway = {"gateway_ids": {"gateway_id": "roof"}, "rssi": -97, "snr": (7, -3.25)[number % 2]}
    uplink = {
        "f_port": 2,
        "frm_payload": "AGQ=",
        "decoded_payload": {"level": "out of range" if number % 4 == 2 else 100 - number % 50},
        "rx_metadata": [gateway],
        "settings": {"data_rate": {"lora": {"spreading_factor": 9}}, "frequency": "868300000"},
    }
    uplink |= {"f_cnt": number} if number else {}  # zeros are left out
    header = {"end_device_ids": ids, "received_at": at.strftime("%Y-%m-%dT%H:%M:%S.123456789Z")}
    yield "v3/yard@ttn/devices/tank/up", header | {"uplink_message": uplink}
