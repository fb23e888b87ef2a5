"""Pure functions for federating domains: gateway selection and the merging of foreign entries.

A gateway announces other domains' participants in its own MAP (`Map.foreign`), which reuses the
MAP's delivery, repair and expiry. A domain's gateways announce the same participants, so merging is
commutative, associative and idempotent. [FDP/1 5]
"""

from collections.abc import Iterable

import msgspec

from orderwire.base import RemoteProtocolError
from orderwire.messaging.discovery.core.map_codec import decode_map, encode_map
from orderwire.messaging.discovery.core.maps import (
    PAIRS_MAX,
    VALUE_MAX,
    EndpointData,
    ForeignData,
    Map,
    ParticipantData,
)
from orderwire.messaging.discovery.core.messages import MapRecord

GATEWAYS = 2
"""Default number of gateways per domain."""
GATEWAY_PROPERTY = "gateway"
"""The participant property that marks a gateway candidate."""

ENTRANCE_PROPERTY = "entrance"
"""The property, added by a gateway on export, that specifies how to join a participant's domain."""

_encode = msgspec.msgpack.Encoder().encode


def is_willing(whole: Map) -> bool:
    """Whether a participant is a gateway candidate."""
    return whole.participant.property(GATEWAY_PROPERTY) is not None


def gateways(willing: Iterable[int], count: int = GATEWAYS) -> tuple[int, ...]:
    """Select the live candidates with the lowest ids. Equal views agree without an election."""
    return tuple(sorted(willing)[:count])


def with_entrance(participant: ParticipantData, entrance: str) -> ParticipantData:
    """Add `ENTRANCE_PROPERTY` for export, unless it is empty or would exceed a limit."""
    if not entrance or len(entrance) > VALUE_MAX or len(participant.properties) == PAIRS_MAX:
        return participant
    properties = (*participant.properties, (ENTRANCE_PROPERTY, entrance))
    return msgspec.structs.replace(participant, properties=properties)


def backbone_guid(domain: str, identity: int) -> str:
    """Return a gateway's GUID on the backbone. With seeds, it is hashed to its backbone id."""
    return f"{domain}/{identity}"


def own_version(whole: Map, record: MapRecord) -> int:
    """Return a MAP's version, not counting changes of its foreign entries."""
    return whole.own_ver or record.ver


def merged(entries: Iterable[ForeignData]) -> tuple[ForeignData, ...]:
    """Return one entry per foreign participant: the newest, or the union of equal versions.

    At equal versions, a valid MAP wins over a malformed one.
    """
    newest: dict[tuple[str, int], ForeignData] = {}
    for entry in entries:
        known = newest.get(entry.origin)
        if known is None:
            newest[entry.origin] = entry
        elif known != entry:
            newest[entry.origin] = _merged(known, entry)
    return tuple(newest[origin] for origin in sorted(newest))


def _merged(one: ForeignData, other: ForeignData) -> ForeignData:
    if (one.inc, one.ver) != (other.inc, other.ver):
        return max(one, other, key=lambda each: (each.inc, each.ver))
    maps = [_decoded(one.map), _decoded(other.map)]
    if maps[0] is None or maps[1] is None:
        return max(one, other, key=lambda each: (_decoded(each.map) is not None, each.map))
    endpoints: dict[int, EndpointData] = {}
    for endpoint in (*maps[0].endpoints, *maps[1].endpoints):
        endpoints[endpoint.key] = max(endpoint, endpoints.get(endpoint.key, endpoint), key=_encode)
    participant = max(maps[0].participant, maps[1].participant, key=_encode)
    union = tuple(endpoints[key] for key in sorted(endpoints))
    return ForeignData(one.domain, one.id, one.inc, one.ver, encode_map(Map(participant, union)))


def _decoded(data: bytes) -> Map | None:
    try:
        return decode_map(data)
    except RemoteProtocolError:
        return None
