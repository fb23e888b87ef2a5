"""Which birth message defined the metrics of a record.

Births, deaths and data are separate topics, so they are put in the order of their arrival.
"""

import hashlib
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, NamedTuple

import msgspec

from orderwire.kernel import NS_PER_MS
from orderwire.persistence.records import HEADER, correction_of, decode_header
from orderwire.pipeline.typed.sparkplug.payloads import parse
from orderwire.pipeline.typed.values import UndecodableError

NAMESPACE = "spBv1.0"
LIFECYCLE = ("NBIRTH", "NDEATH", "DBIRTH", "DDEATH")
_MESSAGE_TYPES = (*LIFECYCLE, "NDATA", "DDATA", "NCMD", "DCMD")

Arrival = tuple[int, int, int]
"""The log's time in nanoseconds, the number within a bridge's burst, and the payload's time."""
_AT = attrgetter("at")


class Origin(NamedTuple):
    """The levels of a Sparkplug topic, as Orderwire spells them."""

    prefix: str
    """Up to and including the namespace."""
    group: str | None
    message_type: str
    node: str
    """For `STATE`, the host application."""
    device: str | None

    def sibling(self, message_type: str) -> str:
        """Return the topic of another message type of this node or device."""
        device = self.device if message_type.startswith("D") else None
        return "/".join(filter(None, (self.prefix, self.group, message_type, self.node, device)))


def origin_of(topic: str) -> Origin | None:
    """Parse a topic's name; None if it is not Sparkplug's."""
    before, namespace, rest = f"/{topic}".rpartition(f"/{NAMESPACE}/")
    prefix = (before + namespace).strip("/")
    match rest.split("/") if namespace else ():
        case ["STATE", host]:
            return Origin(prefix, None, "STATE", host, None)
        case [group, kind, node] if kind in _MESSAGE_TYPES and kind.startswith("N"):
            return Origin(prefix, group, kind, node, None)
        case [group, kind, node, device] if kind in _MESSAGE_TYPES and kind.startswith("D"):
            return Origin(prefix, group, kind, node, device)
    return None


def arrival(header: bytes | None, timestamp_ms: int | None, sent_ms: int) -> Arrival:
    """Return a record's place in the order of arrival, given its `HEADER`."""
    if decoded := decode_header(header):
        # The group time keeps its order when a clock that was ahead is set back.
        return decoded.stamp - min(0, correction_of(header)), decoded.number, sent_ms
    return (timestamp_ms or 0) * NS_PER_MS, 0, sent_ms


class Definition(msgspec.Struct, frozen=True, array_like=True):
    """A metric in a birth message."""

    template: str
    """The name of the template instance that it is a member of, or ""."""
    name: str
    alias: int | None
    datatype: int
    properties: dict[str, int]
    """The data types of its properties."""


class Event(msgspec.Struct, frozen=True, array_like=True):
    """A birth or a death."""

    at: Arrival
    session: int | None = None
    """The metric `bdSeq`, which ties a node's death to its birth."""
    metrics: str = ""
    """The key in `History.metrics`. Empty for a birth that is unreadable or was deleted."""


class History(msgspec.Struct):
    """The events of one topic, also those that the broker has deleted since they were read."""

    version: int = 1
    topic_id: str | None = None
    ends: dict[int, int] = {}
    """The next offset to read, per partition."""
    events: list[Event] = []
    """In the order of arrival."""
    metrics: dict[str, list[Definition]] = {}
    """By digest, because most births repeat the previous one."""
    reads_latin1: bool = False
    """False if release 0.4.0 saved it, to which a birth with such text was unreadable."""

    def event_of(self, value: bytes, headers: Iterable[Any], timestamp_ms: int) -> Event:
        """Describe a record, and add its metrics."""
        header = dict(headers).get(HEADER)
        try:
            payload, _ = parse(value)
        except UndecodableError:
            return Event(arrival(header, timestamp_ms, 0))
        defined = list(_definitions(payload.metrics, ""))
        digest = hashlib.sha256(msgspec.json.encode(defined)).hexdigest()[:32]
        self.metrics[digest] = defined
        sessions = (each.long or each.int for each in payload.metrics if each.name == "bdSeq")
        return Event(arrival(header, timestamp_ms, payload.timestamp), next(sessions, None), digest)

    def last(self, at: Arrival) -> Event | None:
        """Return the last event up to this time."""
        count = bisect_right(self.events, at, key=_AT)
        return self.events[count - 1] if count else None

    def between(self, after: Arrival, before: Arrival) -> list[Event]:
        """Return the events strictly between two times."""
        start = bisect_right(self.events, after, key=_AT)
        return self.events[start : bisect_left(self.events, before, key=_AT)]


def _definitions(metrics: Iterable[Any], template: str) -> Iterator[Definition]:
    for each in metrics:
        if each.name and not each.template.is_definition:
            name = f"{template}/{each.name}" if template else each.name
            listed = zip(each.properties.keys, each.properties.values, strict=False)
            types = {key: value.datatype for key, value in listed}
            alias = each.alias if each.HasField("alias") else None
            yield Definition(template, name, alias, each.datatype, types)
            yield from _definitions(each.template.metrics, name)


@dataclass
class Birth:
    """The metrics that a record may refer to."""

    problem: str
    """Why an alias or a name is not among them."""
    sent_ms: int | None = None
    by_name: dict[str, Definition] = field(default_factory=dict)
    by_alias: dict[tuple[str, int], Definition | None] = field(default_factory=dict)
    """By template instance and alias; None if several metrics have it."""


@dataclass
class Lifecycle:
    """The births and deaths of one node or device."""

    origin: Origin
    histories: dict[str, History]
    """By message type."""
    _latest: tuple[Event, Birth] | None = None

    def birth_at(self, at: Arrival) -> Birth:
        """Return the birth that was in effect when a record arrived."""
        kind = "NBIRTH" if self.origin.device is None else "DBIRTH"
        births = self.histories[kind]
        if (event := births.last(at)) is None:
            return Birth(f"no {kind} precedes the record; request a rebirth from the node")
        if not event.metrics:
            return Birth(f"the last {kind} is unreadable, or the broker has deleted it")
        if event.at == at:
            earlier = births.last((*at[:2], at[2] - 1))
            if earlier and earlier.metrics != event.metrics:
                return Birth(f"a {kind} with other metrics has the same times as the record")
        if not self.origin.message_type.endswith("CMD") and (end := self._end(event, at)):
            return Birth(f"no {kind} followed the last {end}; request a rebirth from the node")
        if self._latest is None or self._latest[0] is not event:
            birth = Birth(f"the last {kind} does not define it, or does so twice", event.at[2])
            for each in births.metrics[event.metrics]:
                birth.by_name[each.name] = each
                if each.alias is not None:
                    key = each.template, each.alias
                    birth.by_alias[key] = None if key in birth.by_alias else each
            self._latest = event, birth
        return self._latest[1]

    def _end(self, birth: Event, at: Arrival) -> str | None:
        """Return the type of a message that has made a birth obsolete."""
        for kind in () if self.origin.device is None else ("DDEATH", "NBIRTH"):
            if self.histories[kind].between(birth.at, at):
                return kind
        # The will of an earlier connection can arrive after the new birth.
        session = (self.histories["NBIRTH"].last(at) or Event(at)).session
        for death in self.histories["NDEATH"].between(birth.at, at):
            if None in (session, death.session) or session == death.session:
                return "NDEATH"
        return None


def lifecycle_of(topic: str, history_of: Callable[[str], History]) -> Lifecycle | None:
    """Return the births and deaths that concern a topic; None if it is not Sparkplug's."""
    if (origin := origin_of(topic)) is None:
        return None
    kinds = () if origin.group is None else LIFECYCLE if origin.device else LIFECYCLE[:2]
    return Lifecycle(origin, {kind: history_of(origin.sibling(kind)) for kind in kinds})
