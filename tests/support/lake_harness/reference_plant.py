"""The reference plant: 2,000 MQTT topics with every payload shape, and the rows that each means.

The payloads follow each system's documentation, with invented values. The rows are written out by
each device, without the decoder. They are what the device meant.
"""

import json
import re
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, timezone
from itertools import count, cycle
from random import Random
from typing import NamedTuple
from zoneinfo import ZoneInfo

from registry_harness import sparkplug

SETTINGS = {"time_zone": "Europe/Berlin"}
"""What `init plant` writes on a machine in this zone."""
NAMED_TIME = SETTINGS | {"time_field": ("Time",)}
"""For rounds that are over five minutes old, whose records cannot confirm Tasmota's local time."""
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class Row(NamedTuple):
    tag: str
    number: float | None = None
    text: str | None = None
    time: datetime | None = None
    """None stands for the time of the record."""
    quality: str | None = None
    bytes: "bytes | None" = None


class Message(NamedTuple):
    topic: str
    payload: bytes
    qos: int
    retain: bool
    rows: list[Row]

    @property
    def stored_topic(self):
        """The topic of its rows. A Sparkplug metric has one, also for the value in its birth."""
        return re.sub(r"^(spBv1\.0/[^/]+/[ND])BIRTH/", r"\1DATA/", self.topic)


class _Turn(NamedTuple):
    """A device's turn to publish."""

    device: int
    round: int
    """From 0, when the device appears."""
    at: datetime
    random: Random

    def value(self, low=0, high=100):
        return round(self.random.uniform(low, high), 2)

    def before(self, ms):
        return self.at - timedelta(milliseconds=ms)


def messages(topics=2_000, rounds=3, seed=0, start=None) -> Iterator[Message]:
    """Yield the messages of `in_rounds`, in the order of publication."""
    for published in in_rounds(topics, rounds, seed, start):
        yield from published


def in_rounds(topics=2_000, rounds=3, seed=0, start=None, period_s=1) -> list[list[Message]]:
    """Return the messages of exactly this many topics, for each round.

    The devices' clocks advance by `period_s` per round, from `start` or until now. Every seventh
    device appears in the second half. From 100 topics on, there is every kind of device.
    """
    start = start or datetime.fromtimestamp(int(time.time()) - rounds * period_s, UTC)
    random, seen = Random(seed), set()
    by_round = [[] for _ in range(rounds)]
    for device, kind in zip(count(), cycle(KINDS)):
        first = rounds // 2 if device % 7 == 6 else 0
        qos = 0 if kind is _sparkplug else random.randrange(2)
        retain = kind is not _sparkplug and random.random() < 0.2
        for number in range(first, rounds):
            at = start + timedelta(seconds=number * period_s)
            turn = _Turn(device, number - first, at, random)
            for topic, payload, rows in kind(turn):
                if topic in seen or len(seen) < topics:
                    seen.add(topic)
                    by_round[number].append(Message(topic, _encoded(payload), qos, retain, rows))
        if len(seen) == topics:
            break
    return by_round


def _encoded(payload):
    if isinstance(payload, bytes):
        return payload
    return (payload if isinstance(payload, str) else json.dumps(payload)).encode()


def _ms(at):
    return (at - _EPOCH) // timedelta(milliseconds=1)


def _iso(at):
    return at.strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def _local(at, offset=""):
    return at.astimezone(ZoneInfo(SETTINGS["time_zone"])).strftime(f"%Y-%m-%dT%H:%M:%S{offset}")


def _rows(values, at=None):
    """Take numbers, booleans, nulls and words by their tags."""
    rows = []
    for tag, value in values.items():
        if isinstance(value, bool):
            rows.append(Row(tag, float(value), str(value).lower(), at))
        elif isinstance(value, str):
            rows.append(Row(tag, None, value, at))
        else:
            rows.append(Row(tag, value, None, at))
    return rows


def _bare(topic, value):
    return topic, value, _rows({"value": value})


def _zigbee2mqtt(turn):
    state = {"temperature": turn.value(15, 25), "battery": None, "occupancy": turn.round % 2 == 0}
    payload = state | {"update": {"state": "idle"}}
    yield f"zigbee2mqtt/Living room {turn.device}", payload, _rows(state | {"update.state": "idle"})
    yield _bare(f"zigbee2mqtt/Küche {turn.device} 100%/availability", "online")


def _tasmota(turn):
    total, first, second = 140 + turn.round, turn.value(), turn.value()
    payload = {"Time": _local(turn.at), "ENERGY": {"Total": total, "Power": [first, second]}}
    values = {"ENERGY.Total": total, "ENERGY.Power[0]": first, "ENERGY.Power[1]": second}
    yield f"tele/plug{turn.device}/SENSOR", payload, _rows(values, turn.at)
    yield _bare(f"stat/plug{turn.device}/POWER", ("ON", "OFF")[turn.round % 2])
    unset = {"Time": "1970-01-01T00:00:09", "Heap": 25}
    yield f"tele/plug{turn.device}/STATE", unset, _rows(unset)


def _shelly(turn):
    watts = turn.value()
    yield f"shellies/shelly1pm-{turn.device}/relay/0/power", f"{watts:.2f}", [Row("value", watts)]
    yield _bare(f"shellies/shelly1pm-{turn.device}/online", True)
    sent = turn.at.timestamp() + 0.25
    payload = {"method": "NotifyStatus", "params": {"ts": sent, "switch:0": {"apower": watts}}}
    values = {"method": "NotifyStatus", "params.switch:0.apower": watts}
    yield f"shellyplus1pm-{turn.device}/events/rpc", payload, _rows(values, turn.before(-250))


def _things_stack(turn):
    level, at = turn.value(), turn.at.replace(microsecond=123_456)
    uplink = {"decoded_payload": {"level": level}, "settings": {"frequency": "868300000"}}
    payload = {"received_at": _iso(at).replace("Z", "789Z"), "uplink_message": uplink}
    rows = [
        Row("uplink_message.decoded_payload.level", level, None, at),
        Row("uplink_message.settings.frequency", 868_300_000, "868300000", at),
    ]
    yield f"v3/yard@ttn/devices/tank{turn.device}/up", payload, rows


def _home_assistant(turn):
    entity = f"homeassistant/sensor/hall_{turn.device}"
    if turn.round == 0:
        config = {"unit_of_measurement": "°C", "value_template": '{{ value_json["t"] }}'}
        payload = config | {"device": {"identifiers": ["hall"], "connections": []}}
        values = config | {"device.identifiers[0]": "hall", "device.connections": "[]"}
        yield f"{entity}/config", payload, _rows(values)
    yield _bare(f"{entity}/state", "unavailable" if turn.round == 1 else turn.value())
    yield f"{entity}/friendly_name", '"Hall"', [Row("value", None, "Hall")]


def _esphome(turn):
    yield _bare(f"esp{turn.device}/sensor/outside/state", "nan" if turn.round % 2 else turn.value())
    yield _bare(f"esp{turn.device}/debug", "\x1b[0;36m[D][dht:048]: Got Temperature=21.5°C\x1b[0m")


def _rtl_433(turn):
    """It runs with `-M time:iso:tz`."""
    for model, number, channel in ("Nexus-TH", 71, 1), ("Nexus-TH", 71, 2), ("LaCrosse-TX", 9, 1):
        name = {"model": model, "id": number, "channel": channel}
        state = {"battery_ok": 1, "temperature_C": turn.value(-20, 30)}
        labels = f"{{channel={channel},id={number},model={model}}}"
        rows = _rows({key + labels: value for key, value in state.items()}, turn.at)
        yield (
            f"rtl_433/pi{turn.device}/events",
            {"time": _local(turn.at, "%z")} | name | state,
            rows,
        )
    yield _bare(f"rtl_433/pi{turn.device}/devices/Nexus-TH/1/71/humidity", turn.value())


def _victron(turn):
    portal = f"c0619ab{turn.device:05}"
    paths = {"Serial": portal, "Dc/Battery/Voltage": turn.value() / 7, "Dc/Pv/Power": None}
    for path, value in paths.items():
        yield f"N/{portal}/system/0/{path}", {"value": value}, _rows({"value": value})
    yield _bare(f"N/{portal}/tank/20/Level", "")  # the device has disappeared


def _opendtu(turn):
    inverter = f"solar/1161{turn.device:08}"
    yield _bare(f"{inverter}/0/power", turn.value(0, 700))
    yield f"{inverter}/device/hwversion", "01.00", [Row("value", 1, "01.00")]


def _chirpstack(turn):
    eui, moisture = f"a840{turn.device:012x}", turn.value()
    flat = {"fCnt": turn.round, "data": "DPQA"}
    payload = {"time": turn.at.isoformat()} | flat
    payload |= {"deviceInfo": {"devEui": eui, "tags": {}}, "object": {"moisture": moisture}}
    payload["rxInfo"] = [{"rssi": -97}, {"rssi": -110}]
    values = flat | {"deviceInfo.devEui": eui, "deviceInfo.tags": "{}", "object.moisture": moisture}
    values |= {"rxInfo[0].rssi": -97, "rxInfo[1].rssi": -110}
    yield f"application/fields/device/{eui}/event/up", payload, _rows(values, turn.at)


def _meter(turn):
    volts, serial = f"{turn.value(98, 102):.4f}", 2**63 + 2 * turn.device + 1
    rows = [Row("volts", float(volts), volts), Row("serial", float(serial), str(serial))]
    yield f"plant/meter{turn.device}", {"volts": volts, "serial": serial}, rows
    yield f"/plant//meter{turn.device}", f'"{volts}"', [Row("value", float(volts), volts)]
    # A gateway forwards a reading of two hours ago, with its own offset and its uptime.
    read = turn.before(7_200_000)
    stated = read.astimezone(timezone(timedelta(hours=5, minutes=30))).isoformat()
    values = {"kwh": 900 + turn.round, "ts": 86_400_000 + turn.round}
    yield f"plant/remote{turn.device}", {"timestamp": stated} | values, _rows(values, read)


def _kepware(turn):
    old, new = turn.value(), turn.value()
    values = [
        {"id": "Line.Press.Running", "v": True, "q": True, "t": _ms(turn.before(900))},
        {"id": "Line.Press.Speed", "v": old, "q": True, "t": _ms(turn.before(500))},
        {"id": "Line.Press.Speed", "v": new, "q": False, "t": _ms(turn.at)},
    ]
    rows = [
        Row("Line.Press.Running", 1, "true", turn.before(900)),
        Row("Line.Press.Speed", old, None, turn.before(500)),
        Row("Line.Press.Speed", new, None, turn.at, "bad"),
    ]
    yield f"iotgateway/{turn.device}", {"timestamp": _ms(turn.at), "values": values}, rows


def _opc_ua(turn):
    flow, other, measured = turn.value(), turn.value(), turn.before(250)
    failure = {"Code": 0x808C0000, "Symbol": "BadSensorFailure"}
    fields = {
        "Flow": {"Value": flow, "SourceTimestamp": _iso(measured)},
        "Level": {"Status": failure, "SourceTimestamp": _iso(measured)},
    }
    data_sets = [
        {"DataSetWriterId": 1, "Payload": fields},
        {"DataSetWriterId": 2, "Timestamp": _iso(turn.at), "Payload": {"Flow": other}},
    ]
    header = {"MessageId": f"m{turn.round}", "MessageType": "ua-data"}
    rows = [
        Row("1.Flow", flow, None, measured),
        Row("1.Level", None, None, measured, "BadSensorFailure"),
        Row("2.Flow", other, None, turn.at),
        *_rows(header),
    ]
    yield f"opcua/json/data/plc{turn.device}", header | {"Messages": data_sets}, rows


def _senml(turn):
    base, old, new = f"urn:dev:mac:{turn.device:016x}:", turn.value(), turn.value()
    pack = [
        {"bn": base, "bt": turn.at.timestamp(), "n": "current", "t": -0.5, "v": old},
        {"n": "current", "u": "A", "v": new},
        {"n": "open", "vb": False},
    ]
    latest = {f"{base}current": new, f"{base}current.u": "A", f"{base}open": False}
    rows = [Row(f"{base}current", old, None, turn.before(500)), *_rows(latest, turn.at)]
    yield f"senml/{turn.device}", pack, rows


def _thingsboard(turn):
    samples = {turn.before(400): turn.value(), turn.at: turn.value()}
    payload = {"Oven A": [{"ts": _ms(at), "values": {"heat": v}} for at, v in samples.items()]}
    rows = [Row("Oven A.heat", value, None, at) for at, value in samples.items()]
    yield f"site{turn.device}/v1/gateway/telemetry", payload, rows


def _sparkplug(turn):
    def sent(kind, seq, metric):
        topic = f"spBv1.0/hall/{kind}/edge{turn.device}" + "/pump" * kind.startswith("D")
        return topic, sparkplug.payload(metric, sent_ms=_ms(turn.at), seq=seq % 256)

    if turn.round == 0:
        session = sparkplug.metric("bdSeq", None, 4, 0, sparkplug.LONG)
        yield *sent("NBIRTH", 0, session), [Row("bdSeq", 0, None, turn.at)]
        defined = sparkplug.metric("Motor/Speed", 7, 10, 0.0, sparkplug.DOUBLE)
        yield *sent("DBIRTH", 1, defined), [Row("Motor/Speed", 0, None, turn.at)]
    speed = turn.value()
    by_alias = sparkplug.metric(None, 7, None, speed, sparkplug.DOUBLE)
    yield *sent("DDATA", turn.round + 2, by_alias), [Row("Motor/Speed", speed, None, turn.at)]


def _telegraf(turn):
    lines, values = "", {}
    for core in ("cpu0", "cpu1"):
        idle = turn.value()
        lines += f"cpu,host=edge,cpu={core} idle={idle},tasks=7i {_ms(turn.at)}000000\n"
        values[f"cpu.idle{{cpu={core},host=edge}}"] = idle
        values[f"cpu.tasks{{cpu={core},host=edge}}"] = 7
    yield f"telegraf/edge{turn.device}/cpu", lines, _rows(values, turn.at)


def _changing_keys(turn):
    hours = (turn.at + timedelta(days=turn.round, hours=hour) for hour in range(12))
    watts = {f"{hour:%Y-%m-%d %H:00:00}": turn.value() for hour in hours}
    rows = [Row(f"watts.{hour}", value) for hour, value in watts.items()]
    yield f"forecast/roof{turn.device}", {"watts": watts}, rows
    address, delay = f"192.0.2.{turn.round % 256}", turn.value()
    yield f"ping/{turn.device}", {"ms": {address: delay}}, [Row(f'ms["{address}"]', delay)]


def _undivided(turn):
    samples = [turn.value(-1, 1) for _ in range(256)]
    values = {"rms": 0.58, "samples": json.dumps(samples, separators=(",", ":"))}
    yield f"plant/bearing{turn.device}", {"rms": 0.58, "samples": samples}, _rows(values)
    jpeg = b"\xff\xd8\xff\xe0\0\x10JFIF\0" + turn.random.randbytes(200) + b"\xff\xd9"
    yield f"frigate/door{turn.device}/person/snapshot", jpeg, [Row("value", bytes=jpeg)]
    yield _bare(f"plant/truncated{turn.device}", '{"celsius": 21.5, "ba')


KINDS = (
    *(_zigbee2mqtt, _tasmota, _shelly, _things_stack, _home_assistant, _esphome, _rtl_433),
    *(_victron, _opendtu, _chirpstack, _meter, _kepware, _opc_ua, _senml, _thingsboard),
    *(_sparkplug, _telegraf, _changing_keys, _undivided),
)
