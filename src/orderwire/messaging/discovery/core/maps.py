"""The MAP: a participant's announcement of its data and all its endpoints. [S002:sec.3]

The protocol carries MAPs and `MapDelta`s as versioned bytes; `map_codec` encodes them.
"""

from collections.abc import Iterable
from enum import IntEnum
from itertools import pairwise
from operator import attrgetter
from typing import Annotated, TypeAlias

import msgspec

from orderwire.base import LocalProtocolError, RemoteProtocolError
from orderwire.messaging.discovery.core.messages import Count, Id, Text

ENDPOINTS_MAX = 65_536
"""Endpoints per participant."""
KEY_MAX = (1 << 32) - 1
PAIRS_MAX = 64
"""Entries in one list of addresses, properties or QoS policies."""
TEXT_MAX = 255
"""Characters in a name. Must equal the limit of `messages.Text`."""
VALUE_MAX = 512
"""Characters in a value."""
FOREIGN_MAX = 65_536
"""Participants of other domains in one gateway's MAP."""
PATTERN_MARK = "*"
"""A reader's topic that contains this character is a pattern."""

Key = Annotated[int, msgspec.Meta(ge=0, le=KEY_MAX)]
Value = Annotated[str, msgspec.Meta(max_length=VALUE_MAX)]
Pairs: TypeAlias = Annotated[tuple[tuple[Text, Value], ...], msgspec.Meta(max_length=PAIRS_MAX)]
"""(name, value) pairs, in the order given."""


class EndpointKind(IntEnum):
    """Whether an endpoint subscribes or publishes."""

    READER = 0
    WRITER = 1

    @property
    def opposite(self) -> "EndpointKind":
        """The kind that this kind matches."""
        return EndpointKind(1 - self)


class ParticipantData(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A participant's own data, as in SPDP. Its id and incarnation are in the header."""

    guid: Text
    name: Text = ""
    addresses: Pairs = ()
    """(purpose, address) pairs, such as `("data", "127.0.0.1:7401")`."""
    properties: Pairs = ()

    def property(self, name: str) -> str | None:
        """Return the value of a property, or None."""
        return dict(self.properties).get(name)


class EndpointData(msgspec.Struct, frozen=True, array_like=True):
    """The data needed to match a writer or reader, as in SEDP."""

    key: Key
    """Unique within one incarnation of the participant."""
    kind: EndpointKind
    topic: Text
    """A topic name or, for a reader, a pattern."""
    type: Text = ""
    qos: Pairs = ()
    """QoS policies, including the ordering domain."""


class ForeignData(msgspec.Struct, frozen=True, array_like=True):
    """A participant of another domain, as a gateway announces it in its own domain."""

    domain: Text
    id: Id
    inc: Count
    ver: Count
    """Version of the participant's MAP in its own domain."""
    map: bytes
    """An encoded MAP of its data and the endpoints that may match in the gateway's domain."""

    @property
    def origin(self) -> tuple[str, int]:
        """Its domain and id, which identify the entry."""
        return self.domain, self.id


class Map(msgspec.Struct, frozen=True):
    """A participant and its endpoints. Create it with `Map.of`, which sorts and validates."""

    participant: ParticipantData
    endpoints: tuple[EndpointData, ...] = ()
    """Sorted by key, without duplicates."""
    foreign: tuple[ForeignData, ...] = ()
    """A gateway's entries from other domains, sorted by origin, without duplicates."""
    own_ver: int = 0
    """A gateway's version excluding changes of `foreign`; 0 means the record's version."""

    @classmethod
    def of(
        cls,
        participant: ParticipantData,
        endpoints: Iterable[EndpointData] = (),
        foreign: Iterable[ForeignData] = (),
        own_ver: int = 0,
    ) -> "Map":
        """Build a MAP. Raises LocalProtocolError for duplicates and exceeded limits."""
        ordered = tuple(sorted(endpoints, key=attrgetter("key")))
        entries = tuple(sorted(foreign, key=attrgetter("origin")))
        _check_participant(participant)
        for endpoint in ordered:
            _check_endpoint(endpoint)
        for what, one, other in (
            *(("endpoint", a.key, b.key) for a, b in pairwise(ordered)),
            *(("entry", a.origin, b.origin) for a, b in pairwise(entries)),
        ):
            if one == other:
                raise LocalProtocolError(
                    f"participant {participant.name!r} has a duplicate {what} {one!r}"
                )
        if len(ordered) > ENDPOINTS_MAX or len(entries) > FOREIGN_MAX:
            raise LocalProtocolError(
                f"{len(ordered)} endpoints and {len(entries)} foreign entries; a MAP has at most"
                f" {ENDPOINTS_MAX} and {FOREIGN_MAX}"
            )
        return cls(participant, ordered, entries, own_ver)


class MapDelta(msgspec.Struct, frozen=True):
    """The difference between two versions of a MAP."""

    participant: ParticipantData | None = None
    """None if unchanged."""
    added: tuple[EndpointData, ...] = ()
    removed: tuple[int, ...] = ()
    """Endpoint keys."""
    changed: tuple[EndpointData, ...] = ()
    """Replacements for existing endpoints with the same keys."""
    foreign: tuple[ForeignData, ...] = ()
    """New or changed foreign entries."""
    foreign_removed: tuple[tuple[str, int], ...] = ()
    """Origins of removed foreign entries."""
    own_ver: int = 0
    """The new MAP's `own_ver`."""


def difference(old: Map, new: Map) -> MapDelta:
    """Return the delta for which `applied(old, delta) == new`."""
    before = {endpoint.key: endpoint for endpoint in old.endpoints}
    after = {endpoint.key for endpoint in new.endpoints}
    old_foreign = {entry.origin: entry for entry in old.foreign}
    kept = {entry.origin for entry in new.foreign}
    return MapDelta(
        participant=None if new.participant == old.participant else new.participant,
        added=tuple(each for each in new.endpoints if each.key not in before),
        removed=tuple(key for key in before if key not in after),
        changed=tuple(each for each in new.endpoints if before.get(each.key, each) != each),
        foreign=tuple(each for each in new.foreign if old_foreign.get(each.origin) != each),
        foreign_removed=tuple(origin for origin in old_foreign if origin not in kept),
        own_ver=new.own_ver,
    )


def applied(old: Map, delta: MapDelta) -> Map:
    """Apply a delta. Raises RemoteProtocolError if it does not fit this MAP or exceeds a limit."""
    endpoints = {endpoint.key: endpoint for endpoint in old.endpoints}
    for key in delta.removed:
        if endpoints.pop(key, None) is None:
            raise RemoteProtocolError(f"delta removes unknown endpoint {key}")
    for endpoint in delta.changed:
        if endpoint.key not in endpoints:
            raise RemoteProtocolError(f"delta changes unknown endpoint {endpoint.key}")
        endpoints[endpoint.key] = endpoint
    for endpoint in delta.added:
        if endpoint.key in endpoints:
            raise RemoteProtocolError(f"delta adds existing endpoint {endpoint.key}")
        endpoints[endpoint.key] = endpoint
    foreign = {entry.origin: entry for entry in old.foreign}
    for origin in delta.foreign_removed:
        if foreign.pop(origin, None) is None:
            raise RemoteProtocolError(f"delta removes unknown foreign entry {origin}")
    foreign.update((entry.origin, entry) for entry in delta.foreign)
    if len(endpoints) > ENDPOINTS_MAX or len(foreign) > FOREIGN_MAX:
        raise RemoteProtocolError(
            f"{len(endpoints)} endpoints and {len(foreign)} foreign entries after a change; a MAP"
            f" has at most {ENDPOINTS_MAX} and {FOREIGN_MAX}"
        )
    return Map(
        delta.participant or old.participant,
        tuple(sorted(endpoints.values(), key=attrgetter("key"))),
        tuple(sorted(foreign.values(), key=attrgetter("origin"))),
        delta.own_ver,
    )


def _check_endpoint(endpoint: EndpointData) -> None:
    if not 0 <= endpoint.key <= KEY_MAX:
        raise LocalProtocolError(f"endpoint key {endpoint.key}, expected 0 … {KEY_MAX}")
    _check_length("topic", endpoint.topic)
    _check_length("type", endpoint.type)
    _check_pairs("qos", endpoint.qos)


def _check_participant(participant: ParticipantData) -> None:
    _check_length("guid", participant.guid)
    _check_length("name", participant.name)
    _check_pairs("addresses", participant.addresses)
    _check_pairs("properties", participant.properties)


def _check_pairs(what: str, pairs: tuple[tuple[str, str], ...]) -> None:
    if len(pairs) > PAIRS_MAX:
        raise LocalProtocolError(f"{len(pairs)} values in {what}; at most {PAIRS_MAX}")
    for name, value in pairs:
        _check_length(f"a name in {what}", name)
        _check_length(name, value, VALUE_MAX)


def _check_length(what: str, text: str, limit: int = TEXT_MAX) -> None:
    if len(text) > limit:
        raise LocalProtocolError(f"{what} {text[:40]!r}… has more than {limit} characters")
