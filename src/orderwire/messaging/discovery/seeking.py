"""Connects to the members whose readers a participant needs without having a writer for them.

Those are the readers of a written pattern's topics, the responders of a service that it calls, and
the readers from which a command learns their order.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Collection

from orderwire.base import ProcessId
from orderwire.base.caches import remember
from orderwire.messaging.control import PERSISTENT, TRANSIENT_LOCAL
from orderwire.messaging.discovery.discovering import Discovering
from orderwire.messaging.discovery.peers import Peer
from orderwire.messaging.matching import Matching
from orderwire.messaging.subscriptions import REQUESTS_DOMAIN

CONNECT_S = 2.0
"""How long a participant waits for a running member before it continues without it."""
HANDSHAKE_S = 10.0
"""How long messages and requests wait for a member's connection to open."""
SERVICES_MAX = 256
"""The latest services that were called. Their new responders are connected before the next call."""
_POLL_S = 0.05
_RESPONDERS = (REQUESTS_DOMAIN,)


class Seeking:
    """Finds readers and responders in the announcements of members that are not connected."""

    def __init__(self, discovering: Discovering, matching: Matching) -> None:
        self._discovering = discovering
        self._connector = discovering.connector
        self._matching = matching
        self._topics: set[str] = set()
        """The topics that were passed to `seek_readers`."""
        self._services: OrderedDict[str, None] = OrderedDict()
        """The services that were called, with the most recent last."""
        self._responding: dict[ProcessId, int] = {}
        """The incarnation of each member with such a responder. It stays connected, because a
        responder still answers after it has closed."""
        self._loop = asyncio.get_running_loop()
        self._connector.reasons.append(self._is_sought)

    def unknown(
        self, topic: str, domains: Collection[str] | None = None, durability: int = PERSISTENT
    ) -> list[Peer]:
        """Return the members that announce such a reader, and have not yet confirmed their readers.

        The arguments are those of `AnnouncedReaders.may_match`.
        """
        table = self._discovering.table
        return [
            peer
            for member, peer in self._discovering.peers.items()
            if peer.address is not None
            and not self._matching.is_known(member)
            and table.readers_of(peer).may_match(topic, domains, durability)
        ]

    def has_unknown_live_readers(self, pattern: str) -> bool:
        """Whether such a member may read a topic of a pattern without replaying the log."""
        return bool(self.unknown(pattern, durability=TRANSIENT_LOCAL))

    def seek_readers(self, topic: str) -> None:
        """Connect to all present and future readers of a topic, in any order."""
        self._topics.add(topic)
        self._connector.update_all()

    def seek_responders(self, service: str) -> None:
        """Connect to the responders of a service."""
        if service in self._services:
            self._services.move_to_end(service)
            return
        remember(self._services, service, None, SERVICES_MAX)
        for peer in list(self._discovering.peers.values()):
            if peer.address is not None and self._responds(peer, (service,)):
                self._connector.update(peer)

    def awaits_responders(self, service: str) -> bool:
        """Whether the connection to a responder of a service is about to open."""
        table, peers = self._discovering.table, self._discovering.peers
        return any(
            table.readers_of(peers[member]).may_match(service, _RESPONDERS)
            for member in self._opening(HANDSHAKE_S)
        )

    def is_connecting(self) -> bool:
        """Whether a connection is about to open, or the next announcement may need one."""
        return self._discovering.is_announcing or bool(self._opening(CONNECT_S))

    async def wait_connected(self, members: Collection[ProcessId]) -> None:
        """Wait until these members have confirmed their readers, or have had `CONNECT_S`."""

        def are_known() -> bool:
            return self._opening(CONNECT_S).isdisjoint(members)

        while not are_known():
            await self._matching.wait_until(are_known, _POLL_S)

    def _opening(self, within_s: float) -> set[ProcessId]:
        """Return the members that were found this recently, and have never listed their readers."""
        since = self._loop.time() - within_s
        return {
            member
            for member, found_at in self._connector.connected.items()
            if found_at > since and not self._matching.was_known(member)
        }

    def _is_sought(self, peer: Peer) -> bool:
        if self._services and self._responds(peer, self._services):
            return True
        topics = self._topics | self._discovering.announced_offers.written_patterns
        return bool(topics) and any(map(self._discovering.table.readers_of(peer).may_match, topics))

    def _responds(self, peer: Peer, services: Collection[str]) -> bool:
        if self._responding.get(peer.id) != peer.inc:
            readers = self._discovering.table.readers_of(peer)
            if not any(readers.may_match(each, _RESPONDERS) for each in services):
                return False
            self._responding[peer.id] = peer.inc
        return True
