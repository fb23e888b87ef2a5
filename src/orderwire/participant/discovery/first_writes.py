"""Lets short-lived writers reach discovered readers when members connect only on demand.

Two members share a connection only while one reads what the other writes. A first write is
therefore queued on the link before it is connected, and a closed writer stays announced until its
messages have arrived.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from orderwire.aio.pubsub.endpoint import Endpoint
from orderwire.kernel import ProcessId
from orderwire.participant.discovery.discovering import Discovering
from orderwire.participant.discovery.peers import Peer
from orderwire.participant.matching import Matching
from orderwire.participant.routing.outlet import Outlet

HANDSHAKE_S = 10.0
"""Messages for a member that has not connected by then are dropped and counted."""
ANNOUNCED_MIN_S = 0.25
ANNOUNCED_MAX_S = 30.0
"""Bounds on how long a closed writer stays announced."""
ANNOUNCED_MAX = 16
"""Closed writers that stay announced, per set of destinations."""


class FirstWrites:
    """Opens and keeps the connections that one participant's writers need."""

    def __init__(
        self,
        discovering: Discovering,
        endpoint: Endpoint,
        matching: Matching,
        flush: Callable[[], Awaitable[None]],
        *,
        secured: bool,
    ) -> None:
        """`secured`: a member's permissions are unknown until it connects, so nothing is queued."""
        self._discovering = discovering
        self._endpoint = endpoint
        self._matching = matching
        self._flush = flush
        self._linked: dict[ProcessId, str] = {}
        """GUID of the participant that each link was last connected to."""
        self._awaited: dict[ProcessId, tuple[str, float]] = {}
        """GUID and handshake deadline of members that have messages queued."""
        self._closed: dict[tuple[int, int], Outlet] = {}
        self._withdrawing = False
        self._tasks: set[asyncio.Task[None]] = set()
        self._loop = asyncio.get_running_loop()
        matching.on_withdrawn = self._withdrawn
        if not secured:
            matching.on_first_write = self._first_write

    def connected(self, member: ProcessId) -> None:
        """Note that a member has completed its handshake."""
        self._awaited.pop(member, None)
        if (peer := self._discovering.peers.get(member)) is not None:
            self._linked[member] = peer.known.participant.guid

    def offers(self) -> list[tuple[int, bool, str, str]]:
        """Return the closed writers that stay announced, as `Matching.offers` does."""
        return [(2 * each.number, False, each.name, each.domain) for each in self._closed.values()]

    def close(self) -> None:
        """Stop all waits."""
        self._matching.on_first_write = self._matching.on_withdrawn = None
        for task in self._tasks:
            task.cancel()

    def _first_write(self, outlet: Outlet) -> None:
        discovering = self._discovering
        for member, peer in list(discovering.peers.items()):
            if (
                not self._matching.is_known(member)
                and peer.address is not None
                and discovering.table.readers_of(peer).may_match(outlet.name, outlet.domain)
                and not self._is_gone(peer, outlet)
            ):
                discovering.connector.connect(peer)
                if self._await(peer):
                    outlet.expect(member)

    def _is_gone(self, peer: Peer, outlet: Outlet) -> bool:
        """Whether a member has disconnected, and is counted as absent or has been restarted."""
        if (
            self._endpoint.is_connected(peer.id)
            or peer.id not in self._discovering.connector.connected
            or self._linked.get(peer.id) != peer.known.participant.guid
        ):
            return False
        absences = self._matching.absences.get(outlet.domain)
        if absences is not None and absences.is_absent(peer.id, outlet):
            return True
        others = self._discovering.peers.values()
        return any(each.name == peer.name and each.inc > peer.inc for each in others)

    def _await(self, peer: Peer) -> bool:
        """Prepare the link for queued messages; return false if the member is unreachable."""
        if self._endpoint.is_connected(peer.id):
            return True
        guid = peer.known.participant.guid
        if self._linked.get(peer.id, guid) != guid:
            # Reset the link to the id's previous owner now: the handshake would drop its queue.
            del self._linked[peer.id]
            self._endpoint.link(peer.id).greet(0)
        awaited = self._awaited.get(peer.id)
        if awaited is None or awaited[0] != guid:
            awaited = self._awaited[peer.id] = guid, self._loop.time() + HANDSHAKE_S
            self._spawn(self._time_out(peer.id, awaited))
        return self._loop.time() < awaited[1]

    async def _time_out(self, member: ProcessId, awaited: tuple[str, float]) -> None:
        await asyncio.sleep(HANDSHAKE_S)
        if self._awaited.get(member) is awaited:
            self._discovering.connector.reconnect(member)

    def _withdrawn(self, outlet: Outlet) -> None:
        if outlet.written and outlet.destinations & ~(1 << self._endpoint.me):
            self._closed[outlet.destinations, outlet.number % ANNOUNCED_MAX] = outlet
            if not self._withdrawing:
                self._withdrawing = True
                self._spawn(self._withdraw())

    async def _withdraw(self) -> None:
        while closed := set(self._closed.values()):
            await asyncio.sleep(ANNOUNCED_MIN_S)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(ANNOUNCED_MAX_S):
                    await self._flush()
            self._closed = {key: each for key, each in self._closed.items() if each not in closed}
            if self._matching.on_offers is not None:
                self._matching.on_offers()
        self._withdrawing = False

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
