"""A robot on Cyclone DDS or a plant on MQTT, as a process that knows nothing of Orderwire's API.

It publishes numbered messages, listens to its own topics, and polls its bridge's HTTP port. The
arguments are the site, the round's folder, a DDS domain and that port's address. Each line of input
is a command:

| Command | Publishes |
|---|---|
| `start`, `stop` | Small messages at 20 Hz, or fewer for a camera; nothing |
| `idle` | Nothing, and the next `start` waits until the device is connected |
| `flood` | Large messages on the site's first topic, beside the small ones |
| `trickle` | Small messages at 1 Hz, except on the first topic |
| `send BYTES` | One message of random text on the first topic |
| `bulk` | 7 MB of large messages on the first topic |
| `as STYLE` | Later MQTT messages as `retained`, `expiring`, `qos0` or `usual` |
| `advertise` | From a new DDS writer of a new topic, without waiting for a reader |
| `alarm` | One message on the trigger topic |
| `poison` | Messages that must not stop the others |
"""

import base64
import http.client
import itertools
import json
import re
import sys
import threading
import time
import zlib
from abc import ABC, abstractmethod
from collections import Counter
from pathlib import Path
from random import Random
from typing import Any

from orderwire_lab.chaos.edge import ros
from orderwire_lab.chaos.edge.host_clock import open_clock
from orderwire_lab.chaos.edge.plan import (
    ALARM,
    BLACK_BOX,
    CAMERA,
    EVENTS,
    MQTT_PORT,
    PLANT,
    REFUSED,
    TOPICS,
)
from orderwire_lab.chaos.journal import Journal

TICK_S = 0.05
_POLL_S = 0.5
_BURST = 3
"""Small messages that are sent together, which costs the bridges less processor time."""
_SMALL_BYTES = 200
"""Makes a backlog of some seconds span many blocks of a spool."""
_FLOOD_BYTES = {CAMERA: 900 << 10, TOPICS[PLANT][0]: 20 << 10}
_KEPT_BYTES = {"start": 8 << 10, "flood": 50 << 10}
"""By command, the size of a kept frame. A flood fills the ring in about 2 s."""
_BULK_MESSAGES = 8
"""Fewer than the history of the camera's writer."""
_BULK_BYTES = 900_000
_EXPIRY_S = 2
_BROKEN = "broken"
_MATCHED_EVENTS = 10
_SERIES = {
    "forwarded": 'bridge_messages_total{direction="in",event="forwarded"',
    "kept": 'bridge_messages_total{direction="in",event="kept"',
    "dropped": 'bridge_dropped_messages_total{direction="in"',
    "connected": 'bridge_connected{side="(?!orderwire)',
    "unstored": "bridge_unstored_messages",
    "spooled": "spool_samples",
}


class SitePublisher:
    """A simulated publisher, which records each message before it is published."""

    def __init__(self, site: str, folder: Path) -> None:
        self.site = site
        self.journal = Journal(folder, site)
        self.round_name = folder.name
        self.numbers: Counter[str] = Counter()
        """By topic, the number of its next message."""

    def message(self, topic: str, filling: str, fate: str = "row") -> tuple[str, str]:
        """Return the id and the text of a topic's next message."""
        name = f"{self.round_name}/{self.site} {topic} {self.numbers[topic]}"
        self.numbers[topic] += 1
        text = f"{name} {filling}"
        content = {"crc": zlib.crc32(text.encode()), "bytes": len(text)}
        self.journal.record(
            "publish", id=name, topic=topic, fate=fate, wall_ns=time.time_ns(), **content
        )
        return name, text

    def undecodable(self, topic: str, value: bytes) -> None:
        """Record a message that must become a dead letter."""
        self.journal.record("undecodable", topic=topic, crc=zlib.crc32(value))


class SiteDevice(SitePublisher, ABC):
    """The publisher of a site's regular messages."""

    @abstractmethod
    def reaches_bridge(self) -> bool:
        """Return whether messages would reach the bridge."""

    @abstractmethod
    def publish(self, topic: str, filling: str) -> None:
        """Send the next message."""

    @abstractmethod
    def poison(self) -> None:
        """Send messages that must not stop the others."""

    def listen(self) -> None:
        """Record the messages that have come back."""


def is_matched(writer: Any) -> bool:
    """Return whether a DDS writer has matched any reader.

    Listing the matches instead would raise IndexError if a reader matched during the call.
    """
    return bool(writer.get_publication_matched_status().current_count)


class SiteRobot(SiteDevice):
    """A ROS 2 node: reliable, keep-last and volatile."""

    def __init__(self, site: str, folder: Path, dds_domain: int) -> None:
        from cyclonedds import core, domain, idl, pub, qos, sub, topic

        super().__init__(site, folder)

        self._types = dict.fromkeys(TOPICS[site], ros.declare(ros.STRING, data=str)) | {
            CAMERA: ros.image_type(),
            _BROKEN: ros.declare(ros.STRING, data=idl.types.uint64),
        }
        if site == BLACK_BOX:
            self._types[ALARM] = self._types["odom"]
        self._clock = open_clock(folder / site / "clock")
        self._refusal = core.DDSException
        node = domain.DomainParticipant(dds_domain)
        policy = qos.Policy
        self._node = node
        self._writers: dict[str, Any] = {}
        self._readers: list[Any] = []
        for name, kind in self._types.items():
            subject = topic.Topic(node, f"rt/{name}", kind)
            chosen = qos.Qos(
                policy.Reliability.Reliable(10**7),
                policy.History.KeepLast(10 if name == CAMERA else 1_000),
                policy.IgnoreLocal.Participant,
            )
            self._writers[name] = pub.DataWriter(node, subject, chosen)
            self._readers.append(sub.DataReader(node, subject, chosen))

    def reaches_bridge(self) -> bool:
        """See `SiteDevice.reaches_bridge`."""
        return all(is_matched(each) for each in self._writers.values())

    def publish(self, topic: str, filling: str) -> None:
        """See `SiteDevice.publish`."""
        is_conditional = self.site == BLACK_BOX and topic in (CAMERA, ALARM)
        name, text = self.message(topic, filling, "window" if is_conditional else "row")
        fields = (0, 0, "", "", text) if topic == CAMERA else (text,)
        try:
            self._write(topic, self._types[topic](*fields))
        except self._refusal:  # too much is unacknowledged
            self.journal.record("rejected", id=name)

    def poison(self) -> None:
        """Send a string whose length exceeds its sample."""
        sample = self._types[_BROKEN](0xFFFF_FFF0 + (zlib.crc32(self.round_name.encode()) << 32))
        self.undecodable(_BROKEN, sample.serialize())
        self._write(_BROKEN, sample)

    def advertise(self) -> None:
        """Publish from the moment that a writer exists, until it has had a reader for a while."""
        from cyclonedds import pub, topic

        kind = self._types[EVENTS] = self._types["odom"]
        subject = topic.Topic(self._node, f"rt/{EVENTS}", kind)
        writer = pub.DataWriter(self._node, subject, self._writers["odom"].get_qos())
        self._writers[EVENTS] = writer
        matched = 0
        while matched < _MATCHED_EVENTS:
            self.publish(EVENTS, "")
            matched += is_matched(writer)
            time.sleep(TICK_S)

    def _write(self, topic: str, sample: object) -> None:
        self._writers[topic].write(sample, timestamp=time.time_ns() + self._clock.error_ns)

    def listen(self) -> None:
        """See `SiteDevice.listen`."""
        for sample in itertools.chain.from_iterable(each.take(256) for each in self._readers):
            if sample.sample_info.valid_data:
                self.journal.record("returned", id=str(sample.data)[:60])


class Plant(SiteDevice):
    """An MQTT 5 client that publishes at QoS 1, and again after a reconnection."""

    def __init__(self, site: str, folder: Path) -> None:
        from paho.mqtt import client as paho
        from paho.mqtt.enums import CallbackAPIVersion
        from paho.mqtt.subscribeoptions import SubscribeOptions

        super().__init__(site, folder)
        client: Any = paho.Client(CallbackAPIVersion.VERSION2, protocol=paho.MQTTv5)
        self._client = client
        self.style = "usual"
        self._unacknowledged: dict[str, Any] = {}
        own = SubscribeOptions(qos=1, noLocal=True)
        client.on_connect = lambda *_: client.subscribe("line/#", options=own)
        client.on_message = lambda _client, _data, message: self.journal.record(
            "returned", id=str(message.payload[:60])
        )
        client.reconnect_delay_set(min_delay=1, max_delay=1)
        client.connect_async("127.0.0.1", MQTT_PORT)
        client.loop_start()

    def reaches_bridge(self) -> bool:
        """See `SiteDevice.reaches_bridge`."""
        return bool(self._client.is_connected())

    def publish(self, topic: str, filling: str, site_name: str = "", fate: str = "row") -> None:
        """See `SiteDevice.publish`."""
        from paho.mqtt.packettypes import PacketTypes
        from paho.mqtt.properties import Properties

        name, text = self.message(topic, filling, fate)
        properties: Any = Properties(PacketTypes.PUBLISH)  # type: ignore[no-untyped-call]
        if site_name:
            properties.UserProperty = "site", site_name
        if self.style == "expiring":
            properties.MessageExpiryInterval = _EXPIRY_S
        qos = 0 if self.style == "qos0" else 1
        retain = self.style == "retained"
        payload = json.dumps({"data": text})
        self._unacknowledged[name] = self._client.publish(topic, payload, qos, retain, properties)

    def poison(self) -> None:
        """Send a byte order mark, an oversized property, invalid JSON, and to a refused topic."""
        topic = TOPICS[PLANT][0]
        value = b"\xff{" + self.round_name.encode()
        self.publish(topic, filling="", site_name="\ufeffHall 1")
        self.publish(topic, filling="", site_name="x" * 20_000, fate="dropped")
        self.undecodable(topic, value)
        self._client.publish(topic, value, qos=1)
        self.publish(REFUSED, filling="")

    def listen(self) -> None:
        """Record the server's acknowledgements. A callback records the returned messages."""
        for name in [name for name, sent in self._unacknowledged.items() if sent._published]:
            del self._unacknowledged[name]
            self.journal.record("acknowledged", id=name)


def _get(address: str, path: str) -> tuple[int, str]:
    connection = http.client.HTTPConnection(address, timeout=30)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


def _watch_bridge(address: str, journal: Journal) -> None:
    def total(series: str) -> int:
        found = re.findall(rf"^orderwire_{series}\S* (\S+)$", metrics, re.M)
        return int(sum(map(float, found)))

    while True:
        began = time.monotonic()
        try:
            status, text = _get(address, "/readyz")
            _, metrics = _get(address, "/metrics")
        except (OSError, http.client.HTTPException):
            status = 0
            text = ""
            metrics = ""
        counts = {name: total(series) for name, series in _SERIES.items()}
        journal.record("status", began=began, status=status, text=text, **counts)
        time.sleep(_POLL_S)


def _publish_due(device: SiteDevice, mode: str, tick: int) -> None:
    topics = TOPICS[device.site]
    kept_bytes = {CAMERA: _KEPT_BYTES.get(mode, 0)} if device.site == BLACK_BOX else {}
    if mode == "flood":
        for topic in topics:
            device.publish(topic, "x" * (_FLOOD_BYTES | kept_bytes).get(topic, 0))
    elif mode == "start" and tick % _BURST == 0:
        for topic in topics:
            for _ in range(1 if topic == CAMERA else _BURST):
                device.publish(topic, "x" * kept_bytes.get(topic, _SMALL_BYTES))
    elif mode == "trickle" and tick % round(1 / TICK_S) == 0:
        for topic in topics[1:]:
            device.publish(topic, "")


def _act(device: SiteDevice, command: str, tick: int) -> bool:
    """Execute a command, or return False if it names a mode."""
    first_topic = TOPICS[device.site][0]
    verb, _, argument = command.partition(" ")
    if verb == "poison":
        device.poison()
    elif verb == ALARM:
        device.publish(ALARM, "")
    elif verb == "advertise" and isinstance(device, SiteRobot):
        device.advertise()
    elif verb == "as" and isinstance(device, Plant):
        device.style = argument
    elif verb == "send":
        noise = Random(tick).randbytes(int(argument) * 3 // 4)
        device.publish(first_topic, base64.b64encode(noise).decode())
    elif verb == "bulk":
        for _ in range(_BULK_MESSAGES):
            device.publish(first_topic, "x" * _BULK_BYTES)
            time.sleep(TICK_S)
    else:
        return False
    return True


def main() -> None:
    """Publish from `start` to `stop`, and run until the end of input."""
    site = sys.argv[1]
    folder = Path(sys.argv[2])
    dds_domain = int(sys.argv[3])
    device = Plant(site, folder) if site == PLANT else SiteRobot(site, folder, dds_domain)
    commands: list[str] = []

    def read_commands() -> None:
        commands.extend(line.strip() for line in sys.stdin)
        commands.append("exit")

    for work, arguments in (read_commands, ()), (_watch_bridge, [sys.argv[4], device.journal]):
        threading.Thread(target=work, args=arguments, daemon=True).start()
    mode = "idle"
    for tick in itertools.count():
        time.sleep(TICK_S)
        device.listen()
        if commands and (commands[0] != "start" or mode != "idle" or device.reaches_bridge()):
            if (command := commands.pop(0)) == "exit":
                return
            if not _act(device, command, tick):
                mode = command
            device.journal.record("done", command=command)
            continue
        _publish_due(device, mode, tick)


if __name__ == "__main__":
    main()
