"""A gateway's cache of other domains' participants, and its expiry rules.

A remote gateway *confirms* its response while it is a backbone member and has no newer summary.
Confirmed entries never expire. Afterwards, an entry expires `expire_ns` after its latest evidence:
the time in the response or, if later, `fail_ns` before confirmation ended, since the gateway would
have removed a dead member by then. A departed gateway's entries are dropped early once another
gateway of its domain has a confirmed response.
"""

from typing import TypeAlias

from orderwire.base import NS_PER_MS, Instant, probe
from orderwire.messaging.discovery.core.asking import Response
from orderwire.messaging.discovery.core.domains import merged
from orderwire.messaging.discovery.core.map_codec import decode_map, encode_map
from orderwire.messaging.discovery.core.maps import FOREIGN_MAX, ForeignData, Map
from orderwire.messaging.discovery.core.messages import Detail
from orderwire.messaging.discovery.core.summaries import Interests

FOREIGN_BYTES_MAX = 4 << 20
"""Total size of reported entries. The excess, last in order of origin, is omitted."""

GatewayKey: TypeAlias = tuple[str, int, int]
"""A remote gateway's backbone, id and incarnation."""


class _CachedResponse:
    def __init__(self, domain: str, entries: list[tuple[Detail, Map, int]]) -> None:
        self.domain = domain
        self.entries = entries
        """Each detail, its decoded MAP, and the local time of its evidence."""
        self.confirmed_until: Instant | None = None
        """When confirmation ended; None while the response is confirmed."""
        self.ended = False
        """Whether its gateway has left or expired. Implies that `confirmed_until` is set."""


class ForeignCache:
    """The latest response of each remote gateway."""

    def __init__(self, expire_ns: int, fail_ns: int) -> None:
        self._expire_ns = expire_ns
        self._fail_ns = fail_ns
        self._responses: dict[GatewayKey, _CachedResponse] = {}

    def put(self, key: GatewayKey, domain: str, held: Response) -> None:
        """Store a response as confirmed. Raises RemoteProtocolError if a MAP is malformed."""
        entries = [
            (entry, decode_map(entry.map), held.at_ns - entry.age_ms * NS_PER_MS)
            for entry in held.entries
        ]
        self._responses[key] = _CachedResponse(domain, entries)

    def confirm(self, key: GatewayKey) -> None:
        """Mark a gateway's response as confirmed."""
        response = self._responses.get(key)
        if response is not None:
            response.confirmed_until = None
            self._drop_superseded(response.domain)

    def mark_stale(self, key: GatewayKey, since: Instant) -> None:
        """Mark a gateway's response as unconfirmed from `since`, unless it already is."""
        response = self._responses.get(key)
        if response is not None and response.confirmed_until is None:
            response.confirmed_until = since

    def end(self, key: GatewayKey, since: Instant) -> None:
        """Record that a gateway has been absent from `since`."""
        self.mark_stale(key, since)
        response = self._responses.get(key)
        if response is not None:
            response.ended = True
            self._drop_superseded(response.domain)

    def _drop_superseded(self, domain: str) -> None:
        """Drop the responses of a domain's departed gateways if another's is confirmed."""
        of_domain = {key: each for key, each in self._responses.items() if each.domain == domain}
        if any(each.confirmed_until is None for each in of_domain.values()):
            for key, each in of_domain.items():
                if each.ended:
                    del self._responses[key]

    def remove(self, key: GatewayKey) -> None:
        """Drop a gateway's response."""
        self._responses.pop(key, None)

    def drop(self, backbone: str) -> None:
        """Drop all responses received on a backbone."""
        for key in [each for each in self._responses if each[0] == backbone]:
            del self._responses[key]

    def report(
        self, interests: Interests, now: Instant
    ) -> tuple[tuple[ForeignData, ...], Instant | None]:
        """Expire entries; return those that match local interests, and the next expiry time."""
        soonest: int | None = None
        found: list[ForeignData] = []
        for key, response in list(self._responses.items()):
            kept = []
            for entry in response.entries:
                if response.confirmed_until is not None:
                    evidence = max(entry[2], response.confirmed_until - self._fail_ns)
                    until = evidence + self._expire_ns
                    if until <= now:
                        probe("gateway: foreign entry forgotten")
                        continue
                    soonest = until if soonest is None else min(until, soonest)
                kept.append(entry)
            response.entries = kept
            if not kept and response.confirmed_until is not None:
                del self._responses[key]
            for detail, whole, _ in kept:
                matching = tuple(
                    each for each in whole.endpoints if interests.is_match(each.kind, each.topic)
                )
                if matching:
                    data = encode_map(Map(whole.participant, matching))
                    found.append(
                        ForeignData(response.domain, detail.id, detail.inc, detail.ver, data)
                    )
        due = None if soonest is None else Instant(soonest)
        return self._limited(merged(found)), due

    def _limited(self, entries: tuple[ForeignData, ...]) -> tuple[ForeignData, ...]:
        room = FOREIGN_BYTES_MAX
        for count, entry in enumerate(entries):
            room -= len(entry.map)
            if room < 0 or count == FOREIGN_MAX:
                return entries[:count]
        return entries
