"""Participants of other discovery domains, as reported by our domain's gateways.

They are not members of our group, because ids and samples stay within one domain. Gateways report
their identities, their data addresses and the topics that may match here. This module also probes
whether those addresses are reachable. Decision 0021.
"""

import asyncio
import logging
from collections.abc import Hashable

from orderwire.base import LocalProtocolError, ProcessId, RemoteProtocolError
from orderwire.messaging.discovery.core.domains import merged
from orderwire.messaging.discovery.core.map_codec import decode_map
from orderwire.messaging.discovery.core.maps import ForeignData
from orderwire.messaging.discovery.peers import ForeignPeer, Offers, address_of
from orderwire.net.addresses import is_wildcard
from orderwire.net.datagram import Address

_LOG = logging.getLogger(__name__)

LOOK_S = 10.0
"""Interval between probes of the foreign peers that share a topic with us."""
CALL_S = 1.0
"""Timeout of a probe."""
CALLS_MAX = 16
"""Limit on concurrent probes."""
CALLED_MAX = 1_024
"""Limit on the number of peers that are probed."""


class Foreigners:
    """Merges the foreign participants that our domain's gateways report."""

    def __init__(self) -> None:
        self.peers: dict[tuple[str, int], ForeignPeer] = {}
        """By domain and id."""
        self.malformed = 0
        """Invalid entries, counted once per version."""
        self._local: Address | None = None
        self._by_gateway: dict[Hashable, tuple[ForeignData, ...]] = {}
        self._entries: dict[tuple[str, int], ForeignData] = {}
        self._offers = Offers(())
        self._probing: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()

    def call_from(self, host: str) -> None:
        """Probe from this host, to which our data sockets are bound."""
        self._local = None if is_wildcard(host) else (host, 0)

    def tell(self, gateway: Hashable, entries: tuple[ForeignData, ...]) -> None:
        """Replace a gateway's entries. Pass an empty tuple when it has left."""
        if self._by_gateway.get(gateway, ()) == entries:
            return
        if entries:
            self._by_gateway[gateway] = entries
        else:
            del self._by_gateway[gateway]
        every = merged(each for reported in self._by_gateway.values() for each in reported)
        now = {each.origin: each for each in every}
        for origin in self._entries.keys() - now.keys():
            self.peers.pop(origin, None)
        for origin, entry in now.items():
            if self._entries.get(origin) != entry:
                self._update_peer(entry)
        self._entries = now
        self._start_probing()

    def offer(self, offers: Offers) -> None:
        """Set the local topics, which determine the peers to probe."""
        self._offers = offers
        self._start_probing()

    def close(self) -> None:
        """Stop probing."""
        if self._probing is not None:
            self._probing.cancel()

    def _update_peer(self, entry: ForeignData) -> None:
        before = self.peers.pop(entry.origin, None)
        try:
            whole = decode_map(entry.map)
            address, offers = address_of(whole), Offers(whole.endpoints)
        except (RemoteProtocolError, LocalProtocolError) as error:
            self.malformed += 1
            _LOG.warning(
                "invalid announcement of participant %d in domain %s: %s",
                entry.id,
                entry.domain,
                error,
            )
            return
        peer = ForeignPeer(ProcessId(entry.id), entry.inc, whole, "", address, offers, entry.domain)
        if before is not None and (before.inc, before.address) == (entry.inc, address):
            peer.reachable = before.reachable
        self.peers[entry.origin] = peer

    def _peers_to_probe(self) -> list[ForeignPeer]:
        """Return the peers to probe, and clear `reachable` of those that need no probe."""
        found = []
        for _, peer in sorted(self.peers.items()):
            if peer.address is not None and peer.offers.meets(self._offers):
                found.append(peer)
            else:
                peer.reachable = None
        return found[:CALLED_MAX]

    def _start_probing(self) -> None:
        if not self._peers_to_probe():
            return
        self._changed.set()
        if self._probing is None:
            self._probing = asyncio.get_running_loop().create_task(self._probe_all())

    async def _probe_all(self) -> None:
        """Probe new peers at once, and all peers periodically."""
        slots = asyncio.Semaphore(CALLS_MAX)

        async def probe(peer: ForeignPeer) -> None:
            assert peer.address is not None
            async with slots:
                peer.reachable = await self._is_reachable(peer.address)

        while peers := self._peers_to_probe():
            self._changed.clear()
            fresh = [each for each in peers if each.reachable is None]
            await asyncio.gather(*(probe(each) for each in fresh or peers))
            try:
                async with asyncio.timeout(LOOK_S):
                    await self._changed.wait()
            except TimeoutError:
                pass
        self._probing = None

    async def _is_reachable(self, address: Address) -> bool:
        """Whether the address accepts a TCP connection. No data is sent."""
        try:
            async with asyncio.timeout(CALL_S):
                _, writer = await asyncio.open_connection(*address, local_addr=self._local)
        except (OSError, TimeoutError):
            return False
        writer.transport.abort()
        return True
