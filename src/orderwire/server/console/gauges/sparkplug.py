"""Which readings of Sparkplug metrics are current.

A metric's first value is in a birth, and its changes follow in another topic. It ends with the next
birth or death of its device or node. These topics may be read in any order, so each keeps its own
latest reading or event, and they are compared only when the gauges are exported.
"""

import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from orderwire.base import NS_PER_MS
from orderwire.pipeline.decoding.formats.sparkplug.order import precedes
from orderwire.server.console.gauges.state import GaugeReading, NodePlace

_TOPIC = re.compile(r"((?:.*/)?spBv1\.0/[^/]+)/(N(?=\w+/[^/]+$)|D(?=\w+/[^/]+/[^/]+$))(\w+)/(.+)")
_KINDS = ("BIRTH", "DATA", "DEATH", "CMD")
EVENTS_MAX = 4
"""Per topic. The will of an earlier session may follow that of the last one."""
_UNUSED_MS_MAX = 3_600_000
"""How long the events that concern no series are kept."""


class NodeTopic(NamedTuple):
    """The topic of an edge node or of a device."""

    group: str
    """With the levels before it."""
    level: str
    """`N` or `D`."""
    kind: str
    name: str
    """`NODE` or `NODE/DEVICE`."""

    @classmethod
    def parse(cls, topic: str) -> "NodeTopic | None":
        """Return None for any other topic."""
        found = _TOPIC.fullmatch(topic)
        return cls(*found.groups()) if found and found[3] in _KINDS else None

    def sibling(self, kind: str) -> str:
        """Return another topic of the same node or device."""
        return f"{self.group}/{self.level}{kind}/{self.name}"

    def lifecycle(self) -> set[str]:
        """Return the topics whose messages end the values of this node or device."""
        node = self._replace(level="N", name=self.name.partition("/")[0])
        return {each.sibling(kind) for each in (self, node) for kind in ("BIRTH", "DEATH")}


def series_topic(topic: str) -> str:
    """Return the label of a topic's series. A birth's metrics have that of their changes."""
    parsed = NodeTopic.parse(topic)
    return parsed.sibling("DATA") if parsed and parsed.kind == "BIRTH" else topic


class NodeSessions:
    """The latest births and deaths. One thread updates them, and any may call `merged`."""

    def __init__(self, events: dict[str, list[NodePlace]]) -> None:
        self.events = events
        """By topic, in the order of its records."""

    def add(self, topic: str, places: Iterable[NodePlace]) -> None:
        """Take the next births or deaths of a topic."""
        self.events[topic] = [*self.events.get(topic, ()), *places][-EVENTS_MAX:]

    def merged(self, readings: Iterable[GaugeReading]) -> Iterator[tuple[GaugeReading, bool]]:
        """Yield the latest reading of each series, and whether it is still current."""
        latest: dict[tuple[str, str], tuple[NodeTopic, GaugeReading]] = {}
        for reading in readings:
            topic = NodeTopic.parse(reading.topic)
            if topic is None or topic.kind == "DEATH":
                yield reading, True
                continue
            key = topic.sibling("DATA"), reading.field
            if other := latest.get(key):
                birth, data = (reading, other[1]) if topic.kind == "BIRTH" else (other[1], reading)
                reading = data if _is_before(_place(birth), _place(data)) else birth
            latest[key] = topic, reading
        ends = {topic: list(self._ends(topic)) for topic in {each for each, _ in latest.values()}}
        for (label, _), (topic, reading) in latest.items():
            place = _place(reading)
            is_current = all(_is_before(event, place) for event in ends[topic])
            yield replace(reading, topic=label), is_current

    def _ends(self, topic: NodeTopic) -> Iterator[NodePlace]:
        """Yield the events that have ended all earlier values of a node or device."""
        for name in topic.lifecycle():
            events = self.events.get(name, [])
            parsed = NodeTopic.parse(name)
            assert parsed is not None
            if (parsed.level, parsed.kind) == ("N", "DEATH"):
                # The will of an earlier connection can arrive after the new birth.
                births = self.events.get(parsed.sibling("BIRTH"))
                own = births[-1].session if births else None
                events = [it for it in events if own is None or it.session in (own, None)]
            yield from events[-1:]

    def expire(self, topics: Iterable[str], now_ms: int) -> None:
        """Forget the older events that concern none of these topics."""
        used = {
            name
            for topic in filter(None, map(NodeTopic.parse, topics))
            for name in topic.lifecycle()
        }
        for name, events in list(self.events.items()):
            if name not in used and now_ms - events[-1].read_ms > _UNUSED_MS_MAX:
                del self.events[name]


def _place(reading: GaugeReading) -> NodePlace:
    """Release 0.7.0 saved only a reading's timestamp."""
    return reading.place or NodePlace(((reading.timestamp_ms + 1) * NS_PER_MS, 0, 0))


def _is_before(event: NodePlace, message: NodePlace) -> bool:
    """Return whether a birth or a death was sent before a message, or is that message."""
    if event.partition and (event.partition, event.read_ms) == (message.partition, message.read_ms):
        is_logged_first = event.offset <= message.offset
        if is_logged_first != (event.at <= message.at):  # the writer's clock was set back
            return is_logged_first
    return precedes(event, message, trusts_seq=False)
