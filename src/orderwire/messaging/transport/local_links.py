"""Moves an endpoint's links between the network and local sockets.  Decision 0143."""

import logging
import socket
from collections.abc import Callable, Mapping
from functools import partial
from operator import attrgetter

from orderwire.base import Instant, ProcessId, RemoteProtocolError
from orderwire.messaging.transport import version
from orderwire.messaging.transport.connections import Connections
from orderwire.messaging.transport.link import Link
from orderwire.messaging.transport.local_link import LocalLink
from orderwire.messaging.transport.local_pairing import Pairing
from orderwire.messaging.transport.shared_memory import Pool
from orderwire.net.turn import LoopTurn

_LOG = logging.getLogger(__name__)


class LocalLinks:
    """A local link lasts no longer than the stream that has authenticated its member.

    `dispatch` processes a datagram, `drained` ends a batch, and `watch` arms a link's timer.
    """

    def __init__(
        self,
        connections: Connections,
        links: Mapping[ProcessId, Link],
        turn: LoopTurn,
        now: Callable[[], Instant],
        *,
        dispatch: Callable[[Link, memoryview], bool | None],
        drained: Callable[[], None],
        watch: Callable[[Link, Instant], None],
    ) -> None:
        self.pool = Pool()
        self._connections, self._links, self._turn, self._now = connections, links, turn, now
        self._dispatch, self._drained, self._watch = dispatch, drained, watch
        self._pairing = Pairing(self._attach)
        self._closing = False

    def enable(self) -> None:
        """Offer local links in future handshakes."""
        connections = self._connections
        connections.handshakes.features |= version.LOCAL_LINK
        connections.invite, connections.on_invited = self._pairing.invite, self._pairing.join

    def _attach(self, peer: ProcessId, connected: socket.socket) -> None:
        link = self._links[peer]
        if link.local is not None:
            connected.close()
            return
        link.local = LocalLink(
            connected,
            self.pool,
            self._turn,
            received=partial(self._dispatch, link),
            drained=self._drained,
            acknowledge=lambda: link.acknowledge(self._now()),
            unblocked=partial(self._pump, link),
            closed=partial(self._detach, link),
        )
        link.limit_local_queue()
        _LOG.debug("local link to member %s", self._connections.name_of(peer))
        self._pump(link)

    def _detach(self, link: Link, error: RemoteProtocolError | None) -> None:
        link.local = None
        if error is not None:
            name = self._connections.name_of(link.peer)
            _LOG.warning("local link to member %s failed, using the network: %s", name, error)
        for lane in link.lanes.values():
            lane.outbound.end_steady()  # a heartbeat reveals what the socket has lost
        link.wake_at = 0
        self._pump(link)

    def _pump(self, link: Link) -> None:
        """Serve the lanes round-robin, because the first may fill the socket again."""
        if not self._closing:
            now = self._now()
            for lane in sorted(link.lanes.values(), key=attrgetter("served_at")):
                if link.local is not None and not link.local.socket.unsent:
                    lane.served_at = now if lane.outbound.queue else 0
                link.pump(lane, now)
                lane.receiver.has_room()
            self._watch(link, now)

    def disconnect(self, link: Link) -> None:
        """Process what a member has sent before its stream ended, and close its socket."""
        self._pairing.withdraw(link.peer)
        if link.local is not None:
            link.local.socket.read_all()

    def close(self) -> None:
        """Close all sockets and free the pool."""
        self._closing = True
        self._pairing.close()
        for link in self._links.values():
            if link.local is not None:
                link.local.socket.close()
        self.pool.close()
