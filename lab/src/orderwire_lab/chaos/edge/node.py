"""A further ROS 2 node of a robot, as a process that knows nothing of Orderwire's API.

It has the arguments of `device`, and leaves DDS in order at the end of its input. Each line of that
is a command:

| Command | Effect |
|---|---|
| `subscribe` | From now on, it records each message that it gets from the device. |
| `join` | It records what a late subscriber of the latched topic gets. |
| `calibrate NUMBER` | It publishes this message of the latched topic. |
| `film` | It publishes large frames with best effort. |
| `watch`, `bark` | It offers an alarm of a type that it never describes; it raises that alarm. |
| `diagnose NAME=LEVEL...` | It publishes one message with these diagnostics. |
"""

import sys
import threading
import time
import zlib
from pathlib import Path
from typing import Any

from cyclonedds import domain, pub, sub, topic
from cyclonedds.qos import Policy, Qos

from orderwire_lab.chaos.edge import ros
from orderwire_lab.chaos.edge.device import TICK_S, SitePublisher, is_matched
from orderwire_lab.chaos.edge.history import id_of
from orderwire_lab.chaos.edge.plan import CALIBRATION, CAMERA, DIAGNOSTICS, RAW, TOPICS, WATCHDOG

_RELIABLE = Policy.Reliability.Reliable(10**7)
_DEPTH = 1_000
_MATCH_S = 1.0
"""The other side of a match may follow this much later."""
_FRAMES = 5
_FRAME_BYTES = 3_000_000
_FRAME_S = 0.2
_TYPE_HASH = b"typehash=RIHS01_" + b"5a" * 32 + b";"
_SERVICE = "type_description_interfaces::srv::dds_::GetTypeDescription"


class RosNode(SitePublisher):
    """Each public method is a command."""

    def __init__(self, site: str, folder: Path, dds_domain: int) -> None:
        super().__init__(site, folder)
        self._participant = domain.DomainParticipant(dds_domain)
        self._string = ros.declare(ros.STRING, data=str)
        self._writers: dict[str, Any] = {}
        self._service: list[Any] = []

    def _reader(self, name: str, kind: Any, *policies: Any) -> Any:
        subject = topic.Topic(self._participant, name, kind)
        chosen = Qos(_RELIABLE, Policy.History.KeepLast(_DEPTH), *policies)
        return sub.DataReader(self._participant, subject, chosen)

    def _writer(self, name: str, kind: Any, *policies: Any) -> Any:
        """Return a topic's writer, once it has a reader."""
        if name not in self._writers:
            subject = topic.Topic(self._participant, f"rt/{name}", kind)
            self._writers[name] = pub.DataWriter(self._participant, subject, Qos(*policies))
            while not is_matched(self._writers[name]):
                time.sleep(TICK_S)
            time.sleep(_MATCH_S)
        return self._writers[name]

    def subscribe(self) -> None:
        """Return when each topic of the device has delivered a message."""
        for name in TOPICS[self.site]:
            kind = ros.image_type() if name == CAMERA else self._string
            reader = self._reader(f"rt/{name}", kind)
            while not reader.read():
                time.sleep(TICK_S)
            threading.Thread(target=self._keep_taking, args=[reader], daemon=True).start()

    def _keep_taking(self, reader: Any) -> None:
        while True:
            for text in _texts(reader):
                self.journal.record("received", id=id_of(text), crc=zlib.crc32(text.encode()))
            time.sleep(_FRAME_S)

    def join(self) -> None:
        """Wait for a first latched message, and then for any others."""
        reader = self._reader(f"rt/{CALIBRATION}", self._string, Policy.Durability.TransientLocal)
        while not reader.read():
            time.sleep(TICK_S)
        time.sleep(_MATCH_S)
        self.journal.record("joined", ids=[id_of(text) for text in _texts(reader)])

    def calibrate(self, number: str) -> None:
        """Publish the only message of this incarnation of a driver."""
        self.numbers[CALIBRATION] = int(number)
        writer = self._writer(
            CALIBRATION, self._string, _RELIABLE, Policy.Durability.TransientLocal
        )
        writer.write(self._string(self.message(CALIBRATION, "", "window")[1]))
        time.sleep(_MATCH_S)

    def film(self) -> None:
        """Publish frames that are far larger than a default receive buffer."""
        kind = ros.image_type()
        writer = self._writer(RAW, kind, Policy.Reliability.BestEffort)
        for _ in range(_FRAMES):
            writer.write(kind(0, 0, "", "", self.message(RAW, "x" * _FRAME_BYTES, "frame")[1]))
            time.sleep(_FRAME_S)

    def watch(self) -> None:
        """Offer the service for type descriptions, but never answer, like a node without `spin`."""
        request = ros.declare(f"{_SERVICE}_Request_", type_name=str, type_hash=str, sources=bool)
        response = ros.declare(f"{_SERVICE}_Response_", successful=bool)
        replies = topic.Topic(self._participant, "rr/watchdog/get_type_descriptionReply", response)
        self._service = [
            self._reader("rq/watchdog/get_type_descriptionRequest", request),
            pub.DataWriter(self._participant, replies, Qos(_RELIABLE)),
        ]
        kind = ros.declare("site_msgs::msg::dds_::Alarm_", data=str)
        self._writer(WATCHDOG, kind, _RELIABLE, Policy.Userdata(_TYPE_HASH))

    def bark(self) -> None:
        """Raise the alarm. Without a definition it must become a dead letter."""
        writer = self._writers[WATCHDOG]
        text = self.round_name.ljust(len(self.round_name) | 3)  # so that CDR needs no padding
        sample = writer.topic.data_type(text)
        self.undecodable(WATCHDOG, sample.serialize())
        writer.write(sample)

    def diagnose(self, *items: str) -> None:
        """Publish the levels of some components. The frame id has the message's text."""
        array, status = ros.diagnostic_types()
        writer = self._writer(DIAGNOSTICS, array, _RELIABLE, Policy.History.KeepLast(_DEPTH))
        levels = dict(each.split("=") for each in items)
        statuses = [status(int(level), name, "", "", 0) for name, level in levels.items()]
        _, text = self.message(DIAGNOSTICS, "", "window")
        writer.write(writer.topic.data_type(0, 0, text, statuses))


def _texts(reader: Any) -> list[str]:
    return [each.data for each in reader.take(_DEPTH) if each.sample_info.valid_data]


def main() -> None:
    """Execute commands until the end of input."""
    node = RosNode(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]))
    for line in sys.stdin:
        verb, *arguments = line.split()
        getattr(node, verb)(*arguments)
        node.journal.record("done", command=line.strip())


if __name__ == "__main__":
    main()
