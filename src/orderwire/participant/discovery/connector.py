"""Decides which discovered peers need a data connection."""

import asyncio
from collections.abc import Callable, Mapping

from orderwire.kernel import ProcessId
from orderwire.participant.discovery.announcer import CONNECT_ALL, Announcer
from orderwire.participant.discovery.peers import Peer

LINGER_S = 0.5
"""How long a connection outlasts the last shared topic, since MAPs lag behind the matching."""


class Connector:
    """Calls `found` and `lost` alternately for each peer, as a connection is needed or not."""

    def __init__(
        self,
        peers: Mapping[ProcessId, Peer],
        local: Announcer,
        found: Callable[[Peer], None],
        lost: Callable[[ProcessId], None],
        is_in_use: Callable[[ProcessId], bool],
    ) -> None:
        self._peers, self._local = peers, local
        self._found, self._lost, self._is_in_use = found, lost, is_in_use
        self._loop = asyncio.get_running_loop()
        self.connected: set[ProcessId] = set()
        """Peers reported by `found` and not yet by `lost`. The handshake may be unfinished."""
        self.lingering: dict[ProcessId, asyncio.TimerHandle] = {}
        """Timers of the connected peers that stopped sharing topics with us."""

    def update(self, peer: Peer) -> None:
        """Connect to a peer if either side needs it; otherwise start to close the connection."""
        if peer.address is None or self._local.address is None:
            self.disconnect(peer.id)
        elif self._is_wanted(peer):
            self.connect(peer)
        elif peer.id in self.connected and peer.id not in self.lingering:
            self.lingering[peer.id] = self._loop.call_later(LINGER_S, self._on_lingered, peer.id)

    def connect(self, peer: Peer) -> None:
        """Connect to a peer, which must have a data address."""
        if peer.id not in self.connected:
            self.connected.add(peer.id)
            self._found(peer)

    def disconnect(self, member: ProcessId) -> None:
        """Close the connection to a peer immediately, if there is one."""
        if (timer := self.lingering.pop(member, None)) is not None:
            timer.cancel()
        if member in self.connected:
            self.connected.discard(member)
            self._lost(member)

    def reconnect(self, member: ProcessId) -> None:
        """Drop the messages queued for a member and start connecting again."""
        self.disconnect(member)
        if member in self._peers:
            self.update(self._peers[member])

    def _is_wanted(self, peer: Peer) -> bool:
        always = self._local.connects_all or CONNECT_ALL in peer.known.participant.properties
        return always or peer.offers.meets(self._local.offers)

    def _on_lingered(self, member: ProcessId) -> None:
        del self.lingering[member]
        peer = self._peers[member]
        # A scheduled announcement may add a shared topic.
        if self._local.timer is not None or self._is_wanted(peer) or self._is_in_use(member):
            self.update(peer)
        else:
            self.disconnect(member)
