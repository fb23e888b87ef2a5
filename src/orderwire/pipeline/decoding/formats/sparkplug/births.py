"""Which birth message defined the metrics of a record.

A Sparkplug data message may give a metric only an alias, and no data type. Both are defined by the
last birth that its node or device sent before it; `order` decides what "before" means. A device's
birth ends with its death or with the node's next birth. A node's death ends only the session with
the same `bdSeq`, because the will of an old connection can arrive after the new birth.

If no birth is in effect, `Lifecycle.birth_of` returns a `Birth` without metrics, whose `problem`
explains why.

A birth may also have been lost in a gap of the node's `seq`. After a gap, an alias counts if the
next birth confirms it. Until that arrives, it counts only if the gap lacks no NBIRTH's number: the
specification lets a node change its metrics only with a new session.
"""

import hashlib
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, NamedTuple

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire.pipeline.decoding.formats.sparkplug.order import WINDOW_NS, Arrival, precedes
from orderwire.pipeline.decoding.formats.sparkplug.payloads import parse
from orderwire.pipeline.decoding.values import UndecodableError
from orderwire.records.bridged import is_retained
from orderwire.records.records import HEADER, correction_of, decode_header
from orderwire.records.sparkplug import (
    MODULUS,
    NEAR,
    ORDER_HEADER,
    REORDER_S,
    SKIPPED_HEADER,
    SparkplugOrder,
)

NAMESPACE = "spBv1.0"
LIFECYCLE = ("NBIRTH", "NDEATH", "DBIRTH", "DDEATH")
_MESSAGE_TYPES = (*LIFECYCLE, "NDATA", "DDATA", "NCMD", "DCMD")

UNCOUNTED = -1
"""The `skipped` of a message before which the bridge did not know the node's `seq`."""
_AT = attrgetter("at")


class TopicLevels(NamedTuple):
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


def origin_of(topic: str) -> TopicLevels | None:
    """Parse a topic's name; None if it is not Sparkplug's."""
    before, namespace, rest = f"/{topic}".rpartition(f"/{NAMESPACE}/")
    prefix = (before + namespace).strip("/")
    match rest.split("/") if namespace else ():
        case ["STATE", host]:
            return TopicLevels(prefix, None, "STATE", host, None)
        case [group, kind, node] if kind in _MESSAGE_TYPES and kind.startswith("N"):
            return TopicLevels(prefix, group, kind, node, None)
        case [group, kind, node, device] if kind in _MESSAGE_TYPES and kind.startswith("D"):
            return TopicLevels(prefix, group, kind, node, device)
    return None


def arrival(header: bytes | None, timestamp_ms: int | None, sent_ms: int) -> Arrival:
    """Return a record's place in the order of arrival, given its `HEADER`."""
    if decoded := decode_header(header):
        # The group time keeps its order when a clock that was ahead is set back.
        return decoded.stamp - min(0, correction_of(header)), decoded.number, sent_ms
    return (timestamp_ms or 0) * NS_PER_MS, 0, sent_ms


class MetricDefinition(msgspec.Struct, frozen=True, array_like=True):
    """A metric in a birth message."""

    template: str
    """The name of the template instance that it is a member of, or ""."""
    name: str
    alias: int | None
    datatype: int
    properties: dict[str, int]
    """The data types of its properties."""
    parameters: dict[str, int] = {}
    """The data types of a template's parameters."""
    reference: str = ""
    """For a template instance, the name of its definition."""
    is_definition: bool = False


class NodeEvent(msgspec.Struct, frozen=True, array_like=True):
    """A birth or a death, or the record that is compared with these."""

    at: Arrival
    session: int | None = None
    """The metric `bdSeq`, which ties a node's death to its birth."""
    metrics: str = ""
    """The key in `BirthHistory.metrics`. Empty for a birth that is unreadable or was deleted."""
    seq: int | None = None
    order: str | None = None
    """The bridge's `SparkplugOrder`."""
    skipped: int = 0
    """How many numbers were missing before it when it arrived, or `UNCOUNTED`."""
    is_retained: bool = False


class SeqGap(NamedTuple):
    """Messages of a node that never arrived."""

    at: Arrival
    """Of the message that followed them."""
    may_hide_session: bool
    """Whether one of them can have been an NBIRTH."""


def event_at(
    payload: Any, headers: Mapping[str, bytes | None], timestamp_ms: int | None
) -> NodeEvent:
    """Return what places a record among the messages of its node."""
    seq = payload.seq % MODULUS if payload.HasField("seq") else None
    order = (headers.get(ORDER_HEADER) or b"").decode(errors="replace") or None
    at = arrival(headers.get(HEADER), timestamp_ms, payload.timestamp)
    count = (headers.get(SKIPPED_HEADER) or b"0")[:3]
    skipped = int(count) if count.isdigit() else UNCOUNTED
    return NodeEvent(at, None, "", seq, order, skipped, is_retained(headers))


class BirthHistory(msgspec.Struct):
    """The events of one topic, also those that the broker has deleted since they were read."""

    version: int = 1
    topic_id: str | None = None
    ends: dict[int, int] = {}
    """The next offset to read, per partition."""
    events: list[NodeEvent] = []
    """In the order of arrival."""
    metrics: dict[str, list[MetricDefinition]] = {}
    """By digest, because most births repeat the previous one."""
    reads_latin1: bool = False
    """False if release 0.4.0 saved it, to which a birth with such text was unreadable."""
    reads_parameters: bool = False
    """False if release 0.5.0 or earlier saved it, without the types of template parameters."""
    last_seq: int | None = None
    """For a topic of data, whose events are only those that `seq_gaps` needs."""

    def event_of(self, value: bytes, headers: Any, timestamp_ms: int) -> NodeEvent:
        """Describe a record, and add its metrics. Its headers are pairs or a mapping."""
        named = dict(headers)
        try:
            payload, _ = parse(value)
        except UndecodableError:
            return NodeEvent(arrival(named.get(HEADER), timestamp_ms, 0))
        defined = list(_definitions(payload.metrics, ""))
        digest = hashlib.sha256(msgspec.json.encode(defined)).hexdigest()[:32]
        self.metrics[digest] = defined
        sessions = (each.long or each.int for each in payload.metrics if each.name == "bdSeq")
        event = event_at(payload, named, timestamp_ms)
        return msgspec.structs.replace(event, session=next(sessions, None), metrics=digest)

    def count_before(self, message: NodeEvent) -> int:
        """Return how many events were sent before a message. One topic keeps its order."""
        arrived_ns = message.at[0]
        count = bisect_left(self.events, (arrived_ns + WINDOW_NS + 1,), key=_AT)
        while count and not self.precedes(count - 1, message):
            count -= 1
        return count

    def precedes(self, index: int, message: NodeEvent) -> bool:
        """Return whether an event was sent before a message."""
        event = self.events[index]
        # A clock that stands still, or counts whole seconds, gives equal times to distant messages.
        is_fine = event.at[2] % 1_000 and event.at[2] != self.events[index - 1].at[2]
        if index == 0 and event.at <= message.at and message.order is None:
            return True  # no earlier event could describe the message
        return precedes(event, message, trusts_seq=bool(is_fine) or index == 0)

    def between(self, after: Arrival, before: Arrival) -> list[NodeEvent]:
        """Return the events that arrived strictly between two times."""
        start = bisect_right(self.events, after, key=_AT)
        return self.events[start : bisect_left(self.events, before, key=_AT)]


def _definitions(metrics: Iterable[Any], template: str) -> Iterator[MetricDefinition]:
    for each in metrics:
        if each.name:
            name = f"{template}/{each.name}" if template else each.name
            listed = zip(each.properties.keys, each.properties.values, strict=False)
            types = {key: value.datatype for key, value in listed}
            alias = each.alias if each.HasField("alias") else None
            own = each.template
            parameters = {parameter.name: parameter.datatype for parameter in own.parameters}
            yield MetricDefinition(
                *(template, name, alias, each.datatype, types),
                *(parameters, own.template_ref, own.is_definition),
            )
            if not own.is_definition:
                yield from _definitions(own.metrics, name)


@dataclass
class Birth:
    """The metrics that a record may refer to."""

    problem: str
    """Why an alias or a name is not among them."""
    sent_ms: int | None = None
    by_name: dict[str, MetricDefinition] = field(default_factory=dict)
    by_alias: dict[tuple[str, int], MetricDefinition | None] = field(default_factory=dict)
    """By template instance and alias; None if several metrics have it."""
    templates: dict[str, MetricDefinition] = field(default_factory=dict)
    """The template definitions of the node's birth."""

    def define(self, metrics: Iterable[MetricDefinition]) -> None:
        """Add the metrics of a birth message."""
        for each in metrics:
            if each.is_definition:
                continue
            self.by_name[each.name] = each
            if each.alias is not None:
                key = each.template, each.alias
                self.by_alias[key] = None if key in self.by_alias else each

    def keep_aliases_of(self, later: Iterable[MetricDefinition]) -> None:
        """Forget the aliases that a later birth does not give to the same metrics."""
        confirmed = {(each.name, each.alias, each.datatype) for each in later}
        for key, each in self.by_alias.items():
            if each and (each.name, each.alias, each.datatype) not in confirmed:
                self.by_alias[key] = None
        self.problem = (
            "a birth may be among the node's lost messages; request a rebirth from the node, and "
            "then pass --retry-dead-letters"
        )

    def parameter_types(self, instance: MetricDefinition | None, reference: str) -> dict[str, int]:
        """Return the data types of a template instance's parameters."""
        template = self.templates.get(reference or (instance.reference if instance else ""))
        sources = (each.parameters.items() for each in (template, instance) if each)
        return {name: number for pairs in sources for name, number in pairs if number}


@dataclass
class Lifecycle:
    """The births and deaths of one node or device."""

    origin: TopicLevels
    histories: dict[str, BirthHistory]
    """By message type."""
    gaps: Sequence[SeqGap] = ()
    """Those of the node, in order."""
    _latest: tuple[tuple[NodeEvent, str | None], Birth] | None = None
    """The birth that was last looked up, kept because consecutive records mostly share one."""

    def __post_init__(self) -> None:
        self._hiding_gaps = [each for each in self.gaps if each.may_hide_session]

    def birth_of(self, record: NodeEvent) -> Birth:
        """Return the birth that was in effect when a record was sent."""
        is_command = self.origin.message_type.endswith("CMD")
        if is_command:  # its number and time are those of a host application
            record = NodeEvent(record.at)
        kind = "NBIRTH" if self.origin.device is None else "DBIRTH"
        nodes, births = self.histories["NBIRTH"], self.histories[kind]
        sessions = self._session_of(record)
        count = sessions if births is nodes else births.count_before(record)
        while (
            births is not nodes and count and self._session_of(births.events[count - 1]) > sessions
        ):
            count -= 1
        if not count:
            return Birth(f"no {kind} precedes the record; request a rebirth from the node")
        if not (event := births.events[count - 1]).metrics:
            return Birth(f"the last {kind} is unreadable, or the broker has deleted it")
        is_tied = event.at == record.at and None in (event.seq, record.seq)
        if is_tied and count > 1 and births.events[count - 2].metrics != event.metrics:
            return Birth(f"a {kind} with other metrics has the same times as the record")
        node = nodes.events[sessions - 1] if sessions else None
        if not is_command and (end := self._end(count - 1, sessions, record)):
            return Birth(f"no {kind} followed the last {end}; request a rebirth from the node")
        confirming = None if is_command else self._confirming(births, count, record)
        if self._latest is None or self._latest[0] != (event, confirming):
            birth = Birth(f"the last {kind} does not define it, or does so twice", event.at[2])
            for each in nodes.metrics.get(node.metrics, ()) if node else ():
                if each.is_definition:
                    birth.templates[each.name] = each
            birth.define(births.metrics[event.metrics])
            if confirming is not None:
                birth.keep_aliases_of(births.metrics.get(confirming, []))
            self._latest = (event, confirming), birth
        return self._latest[1]

    def _confirming(self, births: BirthHistory, count: int, record: NodeEvent) -> str | None:
        """Return the key of the metrics that must confirm a record's aliases, if it follows a gap.

        It is empty if no birth can confirm them yet. `count` births precede the record.
        """
        following = births.events[count].metrics if count < len(births.events) else ""
        gaps = self.gaps if following else self._hiding_gaps
        first = bisect_right(gaps, births.events[count - 1].at, key=_AT)
        return following if first < len(gaps) and gaps[first].at <= record.at else None

    def _session_of(self, message: NodeEvent) -> int:
        """Return how many NBIRTH messages were sent before a message."""
        nodes = self.histories["NBIRTH"]
        count = nodes.count_before(message)
        if message.order == SparkplugOrder.OLD:
            return min(count, max(0, bisect_right(nodes.events, message.at, key=_AT) - 1))
        return count

    def _end(self, index: int, sessions: int, record: NodeEvent) -> str | None:
        """Return the type of a message that has made a birth obsolete before a record."""
        nodes = self.histories["NBIRTH"].events
        if self.origin.device is None:
            birth = nodes[index]
        else:
            birth, deaths = self.histories["DBIRTH"].events[index], self.histories["DDEATH"]
            if deaths.events and deaths.count_before(birth) < deaths.count_before(record):
                return "DDEATH"
            if self._session_of(birth) < sessions:
                return "NBIRTH"
        # The will of an earlier connection can arrive after the new birth.
        node = nodes[sessions - 1] if sessions else NodeEvent(record.at)
        for death in self.histories["NDEATH"].between(birth.at, record.at):
            is_own = None in (node.session, death.session) or node.session == death.session
            if is_own and not _was_overtaken(record, death, node):
                return "NDEATH"
        return None


def _was_overtaken(record: NodeEvent, will: NodeEvent, birth: NodeEvent) -> bool:
    """Return whether a record after a will continues its session, and not one without a birth."""
    if record.seq is None or record.at[0] - will.at[0] > REORDER_S * NS_PER_S:
        return False
    if birth.order is not None and record.order != SparkplugOrder.EARLY:
        return True
    return birth.order is None and record.seq >= NEAR


def lifecycle_of(
    origin: TopicLevels, histories: Mapping[str, BirthHistory], gaps: Sequence[SeqGap]
) -> Lifecycle:
    """Return the births and deaths that concern a topic, given histories by their topics."""
    kinds = () if origin.group is None else LIFECYCLE if origin.device else LIFECYCLE[:2]
    own = {kind: histories.get(origin.sibling(kind)) or BirthHistory() for kind in kinds}
    return Lifecycle(origin, own, gaps)
