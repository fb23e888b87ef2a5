"""Discovered participants, and the matching of their topics with ours."""

import ipaddress
import zlib
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache

import msgspec

from orderwire.base import LocalProtocolError, ProcessId, RemoteProtocolError
from orderwire.base.names import overlap
from orderwire.base.patterns import Pattern
from orderwire.messaging.control import DURABILITIES, PERSISTENT, VOLATILE
from orderwire.messaging.discovery.core.domains import ENTRANCE_PROPERTY
from orderwire.messaging.discovery.core.interest import Listed
from orderwire.messaging.discovery.core.map_codec import decode, partial
from orderwire.messaging.discovery.core.maps import (
    PATTERN_MARK,
    EndpointData,
    EndpointKind,
    Map,
    ParticipantData,
)
from orderwire.messaging.discovery.core.messages import MapRecord
from orderwire.messaging.discovery.core.summaries import (
    Summary,
    decode_summary,
    topic_hash,
    unpack_hashes,
)
from orderwire.messaging.routing.topic_index import NameIndex, PatternIndex
from orderwire.messaging.subscriptions import REQUESTS_DOMAIN
from orderwire.net.addresses import split_address
from orderwire.net.datagram import Address

LEVEL = "/"
"""The separator of a topic name's levels."""
DATA = "data"
"""The key of the data sockets' address in a MAP."""
OBSERVER = ("role", "observer")
"""The MAP property of a web console, which has no data address and is not listed as a peer."""
FOLLOWS = "follows"
"""A MAP property of a web console: a pattern whose samples it shows live. It may be repeated."""
ORDERS = "orders"
"""The MAP property with a checksum of each order that a member reads, which summaries omit."""
ORDERS_MAX = 56
WANTS = "wants"
"""A MAP property with the `name_checksum` of each member that its owner needs a connection to,
although their endpoints do not show it. It may be repeated, or empty. Only observers, and members
whose version is `INCOMPLETE`, lack it."""
_RANKS = {name: rank for rank, name in enumerate(DURABILITIES)}


def is_responder(endpoint: EndpointData) -> bool:
    """Whether an endpoint answers requests. It is announced as a reader, but not listed as one."""
    return ("order", REQUESTS_DOMAIN) in endpoint.qos


def name_checksum(name: str) -> str:
    """Return five characters for a member's name. A collision costs one needless connection."""
    return f"{zlib.crc32(name.encode()):08x}"[:5]


class Offers:
    """The topics that a member writes, and the topics and patterns that it reads."""

    def __init__(self, endpoints: Iterable[EndpointData]) -> None:
        """Raises LocalProtocolError for an invalid pattern."""
        self.writes: set[str] = set()
        self.written_patterns: set[str] = set()
        """The part of `writes` whose samples name their topics."""
        self.reads: set[str] = set()
        self.patterns: set[str] = set()
        self._by_topic: PatternIndex[None] = PatternIndex()
        for each in endpoints:
            if each.kind is EndpointKind.WRITER:
                self.writes.add(each.topic)
                if "*" in each.topic:
                    self.written_patterns.add(each.topic)
            elif is_responder(each):
                continue
            elif "*" in each.topic:
                self.patterns.add(each.topic)
                self._by_topic.add(each.topic, None)
            else:
                self.reads.add(each.topic)

    def has_pattern_for(self, name: str) -> bool:
        """Whether a pattern of this member's readers matches a topic."""
        return any(True for _ in self._by_topic.matching(name))

    def wants_of(self, other: "Offers") -> bool:
        """Whether this member reads anything that the other one writes."""
        if not self.reads.isdisjoint(other.writes):
            return True
        return bool(self.patterns) and any(map(self.has_pattern_for, other.writes))

    def meets(self, other: "Offers") -> bool:
        """Whether one of the two reads what the other writes."""
        return self.wants_of(other) or other.wants_of(self)

    def shared_with(self, other: "Offers") -> list[str]:
        """Return the topics that one of the two reads and the other writes, ascending."""
        return sorted(self._read_of(other) | other._read_of(self))

    def _read_of(self, other: "Offers") -> set[str]:
        meant = set(filter(self.has_pattern_for, other.writes))
        return meant | (self.reads & other.writes)


class Concern:
    """A filter for the topics of another member that may match these offers."""

    def __init__(self, offers: Offers) -> None:
        self._offers = offers
        self._names = offers.reads | offers.writes
        self._required: dict[str, list[list[str]]] = {}
        """The literal levels of each name and pattern, by the first of them; `""` for none."""
        for text in (*self._names, *offers.patterns):
            levels = [each for each in text.split(LEVEL) if PATTERN_MARK not in each]
            self._required.setdefault(levels[0] if levels else "", []).append(levels)

    @cached_property
    def _writes(self) -> NameIndex[None]:
        index: NameIndex[None] = NameIndex()
        for name in self._offers.writes:
            index.add(name, None)
        return index

    def topic(self, topic: str) -> bool:
        """Whether endpoints of this topic, or readers of this pattern, may match ours."""
        if topic in self._names or (self._offers.patterns and self._offers.has_pattern_for(topic)):
            return True
        return PATTERN_MARK in topic and bool(_pattern(topic) and self._writes.matching(topic))

    def levels(self, separator: str, levels: list[str]) -> bool:
        """Whether a topic built from these levels may match. It has no false negatives."""
        if not self._required:
            return False
        joined = "".join(levels)
        if separator != LEVEL or PATTERN_MARK in joined or LEVEL in joined:
            return True
        if "" not in self._required and self._required.keys().isdisjoint(levels):
            return False
        there = set(levels)
        return any(
            there.issuperset(required)
            for first in self._required.keys() & (there | {""})
            for required in self._required[first]
        )


def orders_property(endpoints: Iterable[EndpointData]) -> tuple[str, str]:
    """Return the `ORDERS` property of a member with these endpoints."""
    policies = {each.qos for each in endpoints if each.kind is EndpointKind.READER}
    checksums = sorted({_checksum(dict(qos).get("order", "")) for qos in policies})
    return ORDERS, " ".join(checksums[:ORDERS_MAX])


def _checksum(domain: str) -> str:
    return f"{zlib.crc32(domain.encode()):x}"


class AnnouncedReaders:
    """All readers in a member's announcement, whether or not they concern this participant."""

    def __init__(self, announced: MapRecord | Summary) -> None:
        self.announced = announced
        self._hashes: frozenset[int] = frozenset()
        """From a summary: the `topic_hash` of each endpoint."""
        self._orders: list[str] = []
        """From a summary: the checksums in its `ORDERS` property."""
        self._by_topic: PatternIndex[tuple[str | None, int]] = PatternIndex()
        """Each reader's ordering domain, if it is announced, and durability."""
        self._topics: set[str] = set()
        with suppress(RemoteProtocolError, LocalProtocolError):
            if isinstance(announced, Summary):
                if announced.participant is not None:
                    self._orders = (announced.participant.property(ORDERS) or "").split()
                self._hashes = frozenset(unpack_hashes(announced.hashes))
                for pattern in announced.patterns:
                    self._by_topic.add(pattern, (None, VOLATILE))
                return
            for each in decode(announced).endpoints:
                if each.kind is EndpointKind.READER:
                    qos = dict(each.qos)
                    durability = _RANKS.get(qos.get("durability", ""), VOLATILE)
                    self._by_topic.add(each.topic, (qos.get("order"), durability))
                    self._topics.add(each.topic)

    def may_match(
        self, topic: str, domains: Collection[str] | None = None, durability: int = PERSISTENT
    ) -> bool:
        """Whether one of them may match a writer of this topic or pattern, and this durability.

        `domains` restricts the readers to these ordering domains.
        """
        if isinstance(self.announced, Summary):
            return self._may_match_summary(topic, domains)
        names = [each for each in self._topics if overlap(each, topic)] if "*" in topic else [topic]
        return any(
            (domain != REQUESTS_DOMAIN if domains is None else domain in domains)
            and requested <= durability
            for name in names
            for domain, requested in self._by_topic.matching(name)
        )

    def _may_match_summary(self, topic: str, domains: Collection[str] | None) -> bool:
        # A member acknowledges messages only in the ordering domains that it uses.
        if domains is not None and not any(_checksum(each) in self._orders for each in domains):
            return False
        if "*" in topic:  # hashes cannot be matched with a pattern
            return bool(self._orders)
        if topic_hash(EndpointKind.READER, topic) in self._hashes:
            return True
        return any(True for _ in self._by_topic.matching(topic))


class Peer(msgspec.Struct):
    """A discovered participant, as described by its announcement (MAP)."""

    id: ProcessId
    """Member id in its discovery domain."""
    inc: int
    """Incarnation number, which distinguishes successive holders of an id."""
    known: Map
    """The decoded part of its announcement: participant data and potentially matching endpoints."""
    listens: str
    """Its discovery address; empty for participants of other domains."""
    address: Address | None
    """The `(host, port)` of its data sockets, or `None` until advertised."""
    offers: Offers
    """The topics that the endpoints in `known` write and read."""
    domain: str
    """Name of its discovery domain."""
    record: MapRecord | None = None
    """The encoded announcement, if it may contain more than `known`."""

    @property
    def name(self) -> str:
        """The participant's name."""
        return self.known.participant.name

    def offers_to(self, other: Offers) -> Offers:
        """Return this peer's topics that may match another participant's.

        Args:
            other: The other participant's topics.
        """
        if self.record is None:
            return self.offers
        concern = Concern(other)
        try:
            return Offers(partial(self.record, concern.topic, concern.levels).endpoints)
        except (RemoteProtocolError, LocalProtocolError):
            return self.offers

    @property
    def map(self) -> Map:
        """The full announcement, decoded on access; `known` if decoding fails.

        For a `ForeignPeer`, or with `interest_only`, it contains only matching endpoints.
        """
        try:
            whole = self.known if self.record is None else decode(self.record)
        except RemoteProtocolError:
            whole = self.known
        listed = tuple(each for each in whole.endpoints if not is_responder(each))
        return msgspec.structs.replace(whole, endpoints=listed)


def read_peer(
    identity: ProcessId,
    inc: int,
    record: MapRecord,
    listens: str,
    domain: str,
    concern: Concern,
) -> Peer:
    """Decode the potentially matching part of a MAP.

    Raises RemoteProtocolError, LocalProtocolError.
    """
    known = partial(record, concern.topic, concern.levels)
    address, offers = address_of(known), Offers(known.endpoints)
    return Peer(identity, inc, known, listens, address, offers, domain, record)


def read_summary(listed: Listed, known: tuple[EndpointData, ...], domain: str) -> Peer:
    """Build a peer from its summary and its `known` endpoints. Raises RemoteProtocolError."""
    whole = Map(listed.summary.participant or ParticipantData(""), known)
    address, offers = address_of(whole), Offers(known)
    return Peer(ProcessId(listed.id), listed.inc, whole, listed.addr, address, offers, domain)


def is_observer(announced: MapRecord | Summary) -> bool:
    """Whether a MAP or summary is that of a web console."""
    if isinstance(announced, Summary):
        return announced.participant is not None and OBSERVER in announced.participant.properties
    with suppress(RemoteProtocolError):
        return OBSERVER in partial(announced, lambda _: False).participant.properties
    with suppress(RemoteProtocolError):
        return is_observer(decode_summary(announced))
    return False


class ForeignPeer(Peer):
    """A participant of another discovery domain, advertised by a gateway.

    Only topics that may match in the local domain are listed. Samples do not cross domains; use
    `entrance` to join the peer's domain.
    """

    reachable: bool | None = None
    """Whether the latest connection probe of its data address succeeded.

    `None` if it has not been probed. Peers without a data address or a shared topic never are.
    """

    @property
    def entrance(self) -> dict[str, str | tuple[str, ...]]:
        """Keyword arguments for joining its domain; empty if its gateway advertises none.

        Use them as `Participant("name", **peer.entrance)`, adding credentials if required.
        """
        kind, _, where = (self.known.participant.property(ENTRANCE_PROPERTY) or "").partition(" ")
        if kind not in ENTRANCES or not where:
            return {}
        return {"domain": self.domain, kind: tuple(where.split(",")) if kind == "seeds" else where}


ENTRANCES = ("bootstrap", "seeds", "zookeeper")
"""The arguments of `Participant` that an entrance can name."""


def entrance_text(bootstrap: str | None, seeds: Sequence[str], zookeeper: str | None) -> str:
    """Encode the property that `ForeignPeer.entrance` parses. Exactly one argument is set."""
    given = (bootstrap, ",".join(seeds), zookeeper)
    return next(f"{kind} {where}" for kind, where in zip(ENTRANCES, given, strict=True) if where)


def address_of(whole: Map) -> Address | None:
    """Return a member's data address, if it has one. Raises RemoteProtocolError."""
    text = dict(whole.participant.addresses).get(DATA)
    return None if text is None else _data_address(text)


@lru_cache(4_096)
def _data_address(text: str) -> Address:
    try:
        host, port = split_address(text)
        numeric = str(ipaddress.ip_address(host))
        if not port:
            raise ValueError(port)
    except (ValueError, LocalProtocolError):
        raise RemoteProtocolError(
            f"data address {text!r}, expected an IP address and a port"
        ) from None
    return numeric, port


def means(pattern: str, topic: str) -> bool:
    """Whether a pattern matches a topic. Implements `core.summaries.Matches`."""
    parsed = _pattern(pattern)
    return parsed is not None and parsed.matches(topic)


@lru_cache(4_096)
def _pattern(text: str) -> Pattern | None:
    try:
        return Pattern(text)
    except LocalProtocolError:  # A peer's invalid pattern matches nothing.
        return None
