"""Keeps an expired peer while a holding reader depends on its connection.

Discovery's timeout may be shorter than the transport's, and removing a peer discards its messages.
"""

import asyncio
from collections.abc import Callable

from orderwire.base import NS_PER_S, ProcessId
from orderwire.messaging.discovery.core.settings import DiscoverySettings
from orderwire.messaging.discovery.peers import Peer
from orderwire.messaging.transport.endpoint import Endpoint

CHECK_NS = NS_PER_S // 2


class Expiries:
    """Calls `remove(id, incarnation)` for an expired peer, once its data link has failed too."""

    def __init__(
        self, settings: DiscoverySettings, remove: Callable[[ProcessId, int], None]
    ) -> None:
        self.endpoint: Endpoint | None = None
        self._settings, self._remove = settings, remove
        self._loop = asyncio.get_running_loop()
        self._timers: dict[ProcessId, tuple[int, asyncio.TimerHandle]] = {}
        """The incarnation and next check of each peer that is kept."""

    def expired(self, peer: Peer) -> None:
        """Remove a peer, now or later."""
        self.revived(peer.id, peer.inc)
        self._check(peer, None, self._settings.fail_ns - self._settings.heartbeat_max_ns)

    def revived(self, member: ProcessId, inc: int) -> None:
        """End the checks, because discovery lists this id again."""
        if member in self._timers:
            kept, timer = self._timers.pop(member)
            timer.cancel()
            if kept != inc:
                self._remove(member, kept)

    def close(self) -> None:
        """Cancel the checks."""
        self.endpoint = None
        for _, timer in self._timers.values():
            timer.cancel()

    def _check(self, peer: Peer, received_at: int | None, quiet_ns: int) -> None:
        """`quiet_ns` counts checks instead of time, which would include a pause of this process."""
        self._timers.pop(peer.id, None)
        endpoint = self.endpoint
        if endpoint is None or peer.id not in endpoint.peers:
            self._remove(peer.id, peer.inc)
            return
        link = endpoint.link(peer.id)
        if received_at not in (None, link.last_received_at):
            quiet_ns = 0
        may_respond = endpoint.is_connected(peer.id) and quiet_ns < endpoint.settings.silence_ns
        if not any(
            lane.awaited or (may_respond and lane.is_lossless) for lane in link.lanes.values()
        ):
            self._remove(peer.id, peer.inc)
            return
        link.ping(endpoint.clock.now())
        timer = self._loop.call_later(
            CHECK_NS / NS_PER_S, self._check, peer, link.last_received_at, quiet_ns + CHECK_NS
        )
        self._timers[peer.id] = peer.inc, timer
