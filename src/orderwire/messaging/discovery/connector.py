"""Decides which discovered peers need a data connection.

Two members connect while one reads what the other writes. Both see that in their announcements.
A member that needs another for a further reason *seeks* it, and names it in its announcement,
because a connection opens only if both sides expect it.
"""

import asyncio
from collections.abc import Callable, Mapping

from orderwire.base import ProcessId
from orderwire.messaging.discovery.announcer import Announcer
from orderwire.messaging.discovery.peers import WANTS, Peer, name_checksum

LINGER_S = 0.5
"""How long a connection outlasts the last shared topic, since MAPs lag behind the matching."""


class Connector:
    """Calls `found` and `lost` alternately for each peer, as a connection is needed or not.

    Each peer is in one of these states:

    - *Unconnected*, until `connect` calls `found`. `update` does so if either side needs the other.
    - *Connected*, until `update` finds that neither does.
    - *Lingering* for `LINGER_S`, and again while the connection is in use or an announcement is
      scheduled. It is connected again if it is needed meanwhile, and otherwise disconnected.

    `disconnect` calls `lost` in the last two states.
    """

    def __init__(
        self,
        name: str,
        peers: Mapping[ProcessId, Peer],
        local: Announcer,
        found: Callable[[Peer], None],
        lost: Callable[[ProcessId], None],
        is_in_use: Callable[[ProcessId], bool],
    ) -> None:
        self._checksum = name_checksum(name)
        self._peers, self._local = peers, local
        self._found, self._lost, self._is_in_use = found, lost, is_in_use
        self._loop = asyncio.get_running_loop()
        self.connected: dict[ProcessId, float] = {}
        """When each peer was reported by `found`, until `lost`. The handshake may be unfinished."""
        self.lingering: dict[ProcessId, asyncio.TimerHandle] = {}
        """Timers of the connected peers that stopped sharing topics with us."""
        self.reasons: list[Callable[[Peer], bool]] = []
        """Each returns whether a peer is sought. Call `update` when its result changes."""
        self.names: set[str] = set()
        """Members with these names are sought even before they start."""
        self._sought: dict[ProcessId, Peer] = {}
        """The peers for which one of `reasons` held at their last update."""

    def update(self, peer: Peer) -> None:
        """Connect to a peer if either side needs it; otherwise start to close the connection."""
        if peer.address is None or self._local.address is None:
            self.disconnect(peer.id)
            return
        self._set_sought(peer, any(reason(peer) for reason in self.reasons))
        if self._is_wanted(peer):
            self.connect(peer)
        elif peer.id in self.connected and peer.id not in self.lingering:
            self.lingering[peer.id] = self._loop.call_later(LINGER_S, self._on_lingered, peer.id)

    def update_all(self) -> None:
        """Call `update` for every peer."""
        for peer in list(self._peers.values()):
            self.update(peer)

    def connect(self, peer: Peer) -> None:
        """Connect to a peer, which must have a data address."""
        self._stop_lingering(peer.id)
        if peer.id not in self.connected:
            self.connected[peer.id] = self._loop.time()
            self._found(peer)

    def disconnect(self, member: ProcessId) -> None:
        """Close the connection to a peer immediately, if there is one."""
        self._stop_lingering(member)
        self._sought.pop(member, None)  # the next announcement omits it
        if self.connected.pop(member, None) is not None:
            self._lost(member)

    def reconnect(self, member: ProcessId) -> None:
        """Drop the messages queued for a member and start connecting again."""
        self.disconnect(member)
        if member in self._peers:
            self.update(self._peers[member])

    def is_needed(self, member: ProcessId) -> bool:
        """Whether a peer should be connected, and that connection is not about to close."""
        return member in self.connected and member not in self.lingering

    def list_wanted(self) -> None:
        """Pass the sought members to the announcer."""
        self._local.wanted = self.names | {peer.name for peer in self._sought.values()}

    def _set_sought(self, peer: Peer, is_sought: bool) -> None:
        if is_sought != (peer.id in self._sought):
            self._local.schedule()
        if is_sought:
            self._sought[peer.id] = peer
        else:
            self._sought.pop(peer.id, None)

    def _is_wanted(self, peer: Peer) -> bool:
        if peer.id in self._sought or peer.offers.meets(self._local.offers):
            return True
        properties = peer.known.participant.properties
        is_named = any(key == WANTS and self._checksum in value for key, value in properties)
        return is_named or peer.name in self.names

    def _stop_lingering(self, member: ProcessId) -> None:
        if (timer := self.lingering.pop(member, None)) is not None:
            timer.cancel()

    def _on_lingered(self, member: ProcessId) -> None:
        del self.lingering[member]
        peer = self._peers[member]
        # A scheduled announcement may add a shared topic.
        if self._local.timer is not None or self._is_wanted(peer) or self._is_in_use(member):
            self.update(peer)
        else:
            self.disconnect(member)
