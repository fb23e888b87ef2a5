"""Dispatches a participant's connection events and control messages."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from functools import partial

from orderwire.base import ProcessId, RemoteProtocolError
from orderwire.messaging.clocks import READING_PREFIX, Clocks
from orderwire.messaging.control import DURABILITIES
from orderwire.messaging.discovery.core.maps import EndpointData, EndpointKind
from orderwire.messaging.discovery.discovering import Discovering
from orderwire.messaging.discovery.first_writes import FirstWrites, permission_properties
from orderwire.messaging.discovery.peers import Peer
from orderwire.messaging.discovery.seeking import Seeking
from orderwire.messaging.discovery.sponsors import Sponsors
from orderwire.messaging.matching import Matching
from orderwire.messaging.members import GroupMembers
from orderwire.messaging.permissions import Permissions
from orderwire.messaging.quiet import VACANCY_PREFIX, Quiet
from orderwire.messaging.total.hub.links import HUB_PREFIX, HubLinks
from orderwire.messaging.total.voting import VOTING_PREFIX, VotingGroups
from orderwire.messaging.transport.endpoint import Endpoint
from orderwire.messaging.transport.version import INCOMPLETE, IncompleteVersionError
from orderwire.net.identity import Identity

_LOG = logging.getLogger("orderwire.messaging.participant")


class ControlPlane:
    """Passes peers' events to the clocks, the matching, the restart wait and `on_member`."""

    def __init__(
        self, restarted: bool | None, on_member: Callable[[str, bool], None] | None
    ) -> None:
        self._restarted = restarted
        self._on_member = on_member
        self._permissions: Permissions | None = None
        self.first_writes: FirstWrites | None = None
        """None with a static member list, as is `sponsors`."""
        self.sponsors: Sponsors | None = None
        self._reached: dict[ProcessId, str] = {}
        """The names of the members that were last reported as reachable."""
        self._opening: dict[ProcessId, asyncio.TimerHandle] = {}
        """With discovery: the timeout of each member's first handshake."""
        self.malformed = 0
        """The number of invalid control messages."""

    def open(
        self,
        endpoint: Endpoint,
        members: GroupMembers | Discovering,
        matching: Matching,
        clocks: Clocks,
    ) -> None:
        """Receive the endpoint's events. The caller closes `quiet` and `voting`."""
        self._endpoint = endpoint
        self._members = members
        self._matching = matching
        self._clocks = clocks
        matching.incarnations[endpoint.me] = endpoint.session
        self.quiet = Quiet(endpoint, matching, self._restarted, clocks.skew_ns)
        self.voting = VotingGroups(endpoint, members)
        self.hub_links = HubLinks(endpoint, members.names)
        matching.connection_failures = self._connection_failures
        clocks.on_refused = matching.revoke
        endpoint.connections.name_of = members.names.__getitem__
        endpoint.on_connected(self._connected)
        endpoint.on_disconnected(self._disconnected)
        endpoint.on_control(self._control)

    def enforce_permissions(self, me: ProcessId, identity: Identity) -> None:
        """Match only the writers and readers that the members' certificates allow."""
        self._permissions = allowed = Permissions(
            me, identity, self._endpoint.connections.identities
        )
        self._matching.table.may_read = allowed.may_read
        self._matching.table.may_write = allowed.may_write

    def renumber(self, me: ProcessId) -> None:
        """Take another member id, before there is any peer."""
        if self._permissions is not None:
            self._permissions.renumber(me)

    def advertise(
        self, discovering: Discovering, settle: Callable[[], Awaitable[None]], stack: AsyncExitStack
    ) -> None:
        """Advertise the data address, writers and readers through discovery."""
        endpoint = self._endpoint
        matching = self._matching
        discovering.list_endpoints = self._endpoints_offered
        discovering.is_in_use = matching.shares_topics
        discovering.on_goodbye = matching.close_readers
        discovering.expiries.endpoint = endpoint
        matching.seeking = seeking = Seeking(discovering, matching)
        self.first_writes = FirstWrites(discovering, endpoint, matching, seeking, settle)
        stack.callback(self.first_writes.close)
        self.quiet.witnesses = tuple
        self.quiet.awaits_sponsor = True
        self.sponsors = Sponsors(discovering, self._clocks, self.quiet)
        stack.callback(self.sponsors.close)
        discovering.on_ready = partial(self._follow, discovering)
        stack.callback(self._stop_following, discovering)
        if (credentials := endpoint.connections.credentials) is not None:
            discovering.add_properties(*permission_properties(credentials.identity))
        discovering.offer_tunnels(endpoint)
        discovering.tell_address(endpoint.address)

    def _follow(self, discovering: Discovering) -> None:
        """React to the present members and to later announcements."""
        assert self.sponsors is not None
        discovering.table.on_announced = self._announced
        discovering.table.on_departed = self._departed
        self.sponsors.start()
        for peer in list(discovering.peers.values()):
            self._announced(peer)

    def _stop_following(self, discovering: Discovering) -> None:
        discovering.table.on_announced = discovering.table.on_departed = lambda peer: None
        for peer in list(self._opening):
            self._stop_awaiting(peer)

    def found(self, peer: ProcessId) -> None:
        """Report a member as unreachable unless the connection that it now needs opens in time."""
        self._opening[peer] = asyncio.get_running_loop().call_later(
            self._endpoint.settings.silence_s, self._notify_member_change, peer, False
        )

    def lost(self, peer: ProcessId) -> None:
        """Take note that a member has gone, or needs no connection any more."""
        self._stop_awaiting(peer)
        if self.first_writes is not None:
            self.first_writes.lost(peer)

    def _stop_awaiting(self, peer: ProcessId) -> None:
        if (timer := self._opening.pop(peer, None)) is not None:
            timer.cancel()

    def _announced(self, peer: Peer) -> None:
        assert self.sponsors is not None
        self.sponsors.announced(peer)
        self._matching.wake()
        if peer.address is not None and not self._needs_connection(peer.id):
            self._notify_member_change(peer.id, reachable=True)

    def _departed(self, peer: Peer) -> None:
        assert self.sponsors is not None
        self.quiet.departed(peer.id)
        self.quiet.met()
        self.sponsors.departed(peer)
        self._notify_member_change(peer.id, reachable=False)

    def _needs_connection(self, peer: ProcessId) -> bool:
        """Whether a member's data connection shows if it is reachable. Otherwise discovery does."""
        members = self._members
        return not isinstance(members, Discovering) or members.connector.is_needed(peer)

    def _connection_failures(self) -> list[str]:
        connections = self._endpoint.connections
        failures = [*connections.incompatible.values(), *connections.refusals.recent()]
        failures += [*connections.failures(), *self._clocks.refused.values()]
        if isinstance(self._members, Discovering):
            failures += self._members.connection_failures()
        return failures

    def _endpoints_offered(self) -> Iterator[EndpointData]:
        assert self.first_writes is not None
        for each in self._matching.offers() + self.first_writes.offers():
            kind = EndpointKind.READER if each.reads else EndpointKind.WRITER
            durability = (("durability", DURABILITIES[each.requested]),) if each.requested else ()
            yield EndpointData(
                each.key, kind, each.topic, qos=(("order", each.domain), *durability)
            )

    def _connected(self, peer: ProcessId) -> None:
        self._stop_awaiting(peer)
        self._clocks.connected(peer)
        if self._permissions is not None and self._permissions.changed(peer):
            self._matching.revoke(peer)
        if isinstance(self._members, Discovering):
            self.quiet.send_vacancy(peer)
        self._matching.connected(peer, self._endpoint.link(peer).peer_session)
        if self.first_writes is not None:
            self.first_writes.connected(peer)
        self.quiet.met()
        self.voting.connected(peer)
        self.hub_links.reset(peer)
        self._notify_member_change(peer, reachable=True)

    def _disconnected(self, peer: ProcessId) -> None:
        self._clocks.disconnected(peer)
        self._matching.disconnected(peer)
        self.voting.disconnected(peer)
        self.hub_links.reset(peer)
        if self._needs_connection(peer):
            self._notify_member_change(peer, reachable=False)

    def _notify_member_change(self, peer: ProcessId, reachable: bool) -> None:
        if reachable == (peer in self._reached):
            return
        if reachable:
            name = self._reached[peer] = self._members.names[peer]
        else:  # its id may have been reassigned
            name = self._reached.pop(peer)
        if self._on_member is not None:
            try:
                self._on_member(name, reachable)
            except Exception:
                _LOG.exception("on_member(%r, %s) failed", name, reachable)

    def _control(self, peer: ProcessId, data: memoryview) -> None:
        handshakes = self._endpoint.connections.handshakes
        if peer in handshakes.incompatible:
            return
        try:
            if data[:1] == READING_PREFIX:
                self._clocks.receive(peer, data)
            elif data[:1] == VACANCY_PREFIX:
                self.quiet.receive_vacancy(peer, data)
            elif data[:1] == VOTING_PREFIX:
                self.voting.receive(peer, data)
            elif data[:1] == HUB_PREFIX:
                self.hub_links.receive(peer, data)
            elif peer not in self._clocks.refused:
                self._matching.control(peer, data)
        except IncompleteVersionError:
            handshakes.refuse(peer, INCOMPLETE)
        except RemoteProtocolError as error:
            self.malformed += 1
            _LOG.error("invalid control message from %s: %s", self._members.names[peer], error)
