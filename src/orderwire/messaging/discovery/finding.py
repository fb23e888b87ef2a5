"""The discovery methods of a participant."""

from orderwire.base import LocalProtocolError
from orderwire.messaging.discovery.backbone import GatewayState
from orderwire.messaging.discovery.core.maps import EndpointData
from orderwire.messaging.discovery.discovering import Discovering
from orderwire.messaging.discovery.peers import Peer
from orderwire.messaging.discovery.settling import ANNOUNCEMENTS_S
from orderwire.messaging.matching import Matching
from orderwire.messaging.members import GroupMembers
from orderwire.messaging.samples import DiscoveryCounters
from orderwire.messaging.transport.endpoint import Endpoint


class DiscoveryReports:
    """The part of `Participant` that reports what discovery has found."""

    name: str
    """Name of this participant."""
    _members: GroupMembers | Discovering
    _matching: Matching | None

    def _opened(self) -> Endpoint:
        raise NotImplementedError

    def peers(self) -> list[Peer]:
        """List the other discovered participants.

        Returns:
            The members of this discovery domain, ordered by id, then a `ForeignPeer` for each known
            participant of another domain.

        Raises:
            LocalProtocolError: This participant uses static membership.
        """
        self._opened()
        others = self._require_discovery()
        own, foreign = sorted(others.peers.items()), sorted(others.foreign.peers.items())
        return [*(peer for _, peer in own), *(peer for _, peer in foreign)]

    def shared_topics(self, peer: Peer) -> list[str]:
        """Return the topics that this participant writes and a peer reads, or vice versa.

        Args:
            peer: An entry of `peers`.
        """
        own = self._require_discovery().offers
        return peer.offers_to(own).shared_with(own)

    @property
    def gateway(self) -> GatewayState | None:
        """Gateway status, or `None` if this participant is not a gateway candidate."""
        self._opened()
        members = self._members
        if not isinstance(members, Discovering) or members.backbones is None:
            return None
        return members.backbones.state

    @property
    def listens(self) -> str:
        """The advertised discovery address, usable as a seed.

        Raises:
            LocalProtocolError: This participant uses static membership.
        """
        self._opened()
        return self._require_discovery().listens

    @property
    def endpoints(self) -> tuple[EndpointData, ...]:
        """The writers and readers that this participant advertises.

        Raises:
            LocalProtocolError: This participant uses static membership.
        """
        self._opened()
        return self._require_discovery().endpoints

    @property
    def discovery_counters(self) -> DiscoveryCounters:
        """Traffic and error counters of discovery.

        Raises:
            LocalProtocolError: This participant uses static membership.
        """
        endpoint = self._opened()
        return self._require_discovery().counters(endpoint.unknown + endpoint.connections.unknown)

    @property
    def matching(self) -> Matching:
        """Internal: the writers and readers of this participant and its connected peers."""
        self._opened()
        assert self._matching is not None
        return self._matching

    async def connect_to_all(self) -> None:
        """Internal: connect to every member, for a diagnosis of the network, and wait for that."""
        members = self._members
        if isinstance(members, Discovering):
            members.connector.reasons.append(lambda peer: True)
            members.connector.update_all()
        await self.matching.wait_known(lambda: members.present, ANNOUNCEMENTS_S)

    async def connect_to_readers(self, *topics: str) -> None:
        """Internal: learn the present and future readers of these topics, without a writer."""
        if (seeking := self.matching.seeking) is None:
            await self.connect_to_all()
            return
        for topic in topics:
            seeking.seek_readers(topic)
        await seeking.wait_connected(self._members.present)

    def _require_discovery(self) -> Discovering:
        if not isinstance(self._members, Discovering):
            raise LocalProtocolError(
                f"{self.name!r} uses a static member list and has no discovery; create it with "
                "domain='…'"
            )
        return self._members
