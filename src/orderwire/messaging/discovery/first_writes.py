"""Lets short-lived writers reach discovered readers when members connect only on demand.

Two members share a connection only while one reads what the other writes. A first write is
therefore queued on the link before it is connected, and a closed writer stays announced until its
messages have arrived.

With credentials, an announcement is only a claim, as are the permissions that it lists. No queued
message can leave before the handshake, which supplies the keys. If the handshake's certificate
does not allow all their topics, the whole queue is dropped and counted.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from orderwire.base import ProcessId
from orderwire.messaging.control import VOLATILE
from orderwire.messaging.discovery.core.maps import VALUE_MAX
from orderwire.messaging.discovery.discovering import Discovering
from orderwire.messaging.discovery.peers import Peer
from orderwire.messaging.discovery.seeking import HANDSHAKE_S, Seeking
from orderwire.messaging.matching import Matching, Offer
from orderwire.messaging.permissions import allows
from orderwire.messaging.routing.outlet import Outlet
from orderwire.messaging.subscriptions import ANY_DOMAIN
from orderwire.messaging.transport.endpoint import Endpoint
from orderwire.net.identity import Identity

_LOG = logging.getLogger(__name__)

ANNOUNCED_MIN_S = 0.25
ANNOUNCED_MAX_S = 30.0
"""Bounds on how long a closed writer stays announced."""
ANNOUNCED_MAX = 16
"""Closed writers that stay announced, per set of destinations."""
OPENING_LINGERS = 3
"""Closing waits this many times its `linger_s` for a connection that holds up a first write."""
_POLL_S = 0.05
MAY_READ = "may-read"
"""A MAP property with patterns that the member's certificate allows it to read, one per line."""
_MAY_READ_MAX = 16


def permission_properties(identity: Identity) -> list[tuple[str, str]]:
    """Return the `MAY_READ` properties. Patterns beyond their 8 KiB are left out."""
    values = [""]
    for pattern in identity.subscribe:
        if len(values[-1]) + len(pattern) >= VALUE_MAX:
            values.append("")
        values[-1] += f"{pattern}\n"
    return [(MAY_READ, each) for each in values if len(each) <= VALUE_MAX][:_MAY_READ_MAX]


class FirstWrites:
    """Opens and keeps the connections that one participant's writers need."""

    def __init__(
        self,
        discovering: Discovering,
        endpoint: Endpoint,
        matching: Matching,
        seeking: Seeking,
        flush: Callable[[], Awaitable[None]],
    ) -> None:
        self._seeking = seeking
        self._is_secured = endpoint.connections.credentials is not None
        self._discovering = discovering
        self._endpoint = endpoint
        self._matching = matching
        self._flush = flush
        self._linked: dict[ProcessId, str] = {}
        """GUID of the participant that each link was last connected to."""
        self._awaited: dict[ProcessId, tuple[str, float]] = {}
        """GUID and handshake deadline of members that have messages queued."""
        self._queued: dict[ProcessId, set[Outlet]] = {}
        """The topics of the messages that wait for a member's handshake."""
        self._dropped: dict[ProcessId, tuple[str, int]] = {}
        """The name of such a member, and its link's count of drops before those messages."""
        self._closed: dict[tuple[int, int], Outlet] = {}
        """The closed writers that stay announced, by destinations and number modulo
        `ANNOUNCED_MAX`."""
        self._withdrawing = False
        """Whether the task that empties `_closed` is running."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._loop = asyncio.get_running_loop()
        matching.on_withdrawn = self._withdrawn
        matching.on_first_write = self._first_write
        endpoint.on_authenticated = self._verify

    def connected(self, member: ProcessId) -> None:
        """Note a member's handshake. Its messages may overtake the list of its readers.

        A response to such a message must reach it, so its announced readers count from now on.
        """
        self._awaited.pop(member, None)
        self._report_drops(member)
        for outlet in self._queued.pop(member, ()):
            if not outlet.writers:
                self._matching.declare_closed(member, outlet)
        if (peer := self._discovering.peers.get(member)) is None:
            return
        self._linked[member] = peer.known.participant.guid
        for outlet in self._matching.outlets():
            if outlet.written and outlet.durability == VOLATILE and not outlet.is_read_by(member):
                readers = self._discovering.table.readers_of(peer)
                if (
                    readers.may_match(outlet.name, (outlet.domain, ANY_DOMAIN), VOLATILE)
                    and self._may_read(peer, outlet)
                    and not self._is_absent(member, outlet)
                ):
                    outlet.expect(member)

    def lost(self, member: ProcessId) -> None:
        """Drop what waits for a member's handshake, because another may get its id."""
        self._awaited.pop(member, None)
        if self._queued.pop(member, None):
            self._endpoint.discard(member)
            self._report_drops(member)

    async def wait_connected(self, outlet: Outlet) -> None:
        """Give the connections to a topic's announced readers a moment to open."""
        await self._seeking.wait_connected([peer.id for peer in self._connect(outlet)])

    async def linger(self, linger_s: float) -> None:
        """Wait while messages are queued for a member that may yet respond, as after a pause."""
        deadline = self._loop.time() + OPENING_LINGERS * linger_s
        unreachable = self._endpoint.connections.dialler.failures
        while self._queued.keys() - unreachable and self._loop.time() < deadline:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_POLL_S):
                    await self._flush()
                return

    def offers(self) -> list[Offer]:
        """Return the closed writers that stay announced, as `Matching.offers` does."""
        return [Offer(2 * it.number, False, it.name, it.domain) for it in self._closed.values()]

    def close(self) -> None:
        """Stop all waits."""
        self._matching.on_first_write = self._matching.on_withdrawn = None
        for task in self._tasks:
            task.cancel()
        for member in list(self._dropped):
            self._report_drops(member)

    def _first_write(self, outlet: Outlet) -> None:
        for peer in self._connect(outlet):
            if "*" not in outlet.name and self._await(peer):
                if not self._is_linked(peer):
                    self._queued.setdefault(peer.id, set()).add(outlet)
                    self._dropped.setdefault(peer.id, (peer.name, self._count_drops(peer.id)))
                outlet.expect(peer.id)

    def _connect(self, outlet: Outlet) -> list[Peer]:
        """Connect to the members that announce a reader and have not confirmed it; return them."""
        domains = outlet.domain, ANY_DOMAIN
        peers = [
            peer
            for peer in self._seeking.unknown(outlet.name, domains, outlet.durability)
            if ("*" in outlet.name or self._may_read(peer, outlet))
            and not self._is_gone(peer, outlet)
        ]
        for peer in peers:
            self._discovering.connector.connect(peer)
        added = self._endpoint.peers  # a participant that is closing adds none
        return [peer for peer in peers if peer.id in added]

    def _is_linked(self, peer: Peer) -> bool:
        """Whether this very participant is connected, and not an earlier holder of its id."""
        is_same = self._linked.get(peer.id) == peer.known.participant.guid
        return is_same and self._endpoint.is_connected(peer.id)

    def _may_read(self, peer: Peer, outlet: Outlet) -> bool:
        """Whether a member may read a topic, or claims so before its handshake."""
        if not self._is_secured or self._is_linked(peer):
            return self._matching.table.may_read(peer.id, outlet.name)
        claims = (value for key, value in peer.known.participant.properties if key == MAY_READ)
        return allows(tuple("".join(claims).split("\n")[:-1]), outlet.name)

    def _verify(self, member: ProcessId) -> None:
        """Check the queued messages against a member's certificate, before any of them leaves."""
        may_read = self._matching.table.may_read
        if denied := [it for it in self._queued.get(member, ()) if not may_read(member, it.name)]:
            for outlet in denied:
                outlet.set_readers(member, 0)
            self._endpoint.discard(member)

    def _count_drops(self, member: ProcessId) -> int:
        return sum(lane.outbound.dropped for lane in self._endpoint.link(member).lanes.values())

    def _report_drops(self, member: ProcessId) -> None:
        if member in self._dropped:
            name, before = self._dropped.pop(member)
            if count := self._count_drops(member) - before:
                _LOG.warning(
                    "%d samples for %s expired or were dropped before its connection opened; await "
                    "wait_matched() before the first write",
                    count,
                    name,
                )

    def _is_gone(self, peer: Peer, outlet: Outlet) -> bool:
        """Whether a member has disconnected, and is counted as absent or has been restarted."""
        if (
            self._endpoint.is_connected(peer.id)
            or peer.id not in self._discovering.connector.connected
            or self._linked.get(peer.id) != peer.known.participant.guid
        ):
            return False
        if self._is_absent(peer.id, outlet):
            return True
        others = self._discovering.peers.values()
        return any(each.name == peer.name and each.inc > peer.inc for each in others)

    def _is_absent(self, member: ProcessId, outlet: Outlet) -> bool:
        absences = self._matching.absences.get(outlet.domain)
        return absences is not None and absences.is_absent(member, outlet)

    def _await(self, peer: Peer) -> bool:
        """Prepare the link for queued messages; return false if the member is unreachable."""
        if self._is_linked(peer):
            return True
        guid = peer.known.participant.guid
        if self._linked.get(peer.id, guid) != guid:
            # Reset the link to the id's previous owner now: the handshake would drop its queue.
            del self._linked[peer.id]
            self._endpoint.link(peer.id).set_peer_session(0)
        awaited = self._awaited.get(peer.id)
        if awaited is None or awaited[0] != guid:
            awaited = self._awaited[peer.id] = guid, self._loop.time() + HANDSHAKE_S
            self._spawn(self._time_out(peer.id, awaited))
        return self._loop.time() < awaited[1]

    async def _time_out(self, member: ProcessId, awaited: tuple[str, float]) -> None:
        await asyncio.sleep(HANDSHAKE_S)
        if self._awaited.get(member) is awaited:
            self._discovering.connector.reconnect(member)
            self._awaited[member] = awaited  # no further message waits for this connection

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
