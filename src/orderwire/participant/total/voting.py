"""Carries the view services of groups with voters over a participant's own connections.

    VOTING_PREFIX · digest of the order and the participants (8) · message

Any kind of discovery therefore finds the voters, and TLS authenticates their names. Only voters and
the peers that have written to them get such messages, so older releases never do.
"""

from collections.abc import Iterable, Sequence

from orderwire.aio.net.addresses import join_address
from orderwire.aio.net.identity import Identity
from orderwire.aio.pubsub.endpoint import Endpoint
from orderwire.aio.total.admission import why_no_member
from orderwire.aio.total.relay import ChannelRelay
from orderwire.aio.total.voting import VotingNode
from orderwire.kernel import LocalProtocolError, ProcessId, RemoteProtocolError
from orderwire.ordering.total.voting.messages import Message, decode, encode
from orderwire.ordering.total.voting.service import Disconnected, VotingSettings
from orderwire.participant.discovery.discovering import Discovering
from orderwire.participant.members import Members
from orderwire.participant.qos import SelectiveTotal
from orderwire.participant.total.payload import digest

VOTING_PREFIX = b"\xc2"
_HEAD_BYTES = 9


class _Links:
    """The connections of one group. See `Links`."""

    def __init__(
        self, endpoint: Endpoint, names: Sequence[str], voters: tuple[str, ...], head: bytes
    ) -> None:
        self.host = endpoint.address[0]
        self.credentials = endpoint.connections.credentials
        self._endpoint = endpoint
        self._names = names
        self._voters = voters
        self._head = head

    def voters(self) -> list[ProcessId]:
        return [peer for peer in self._endpoint.peers if self._names[peer] in self._voters]

    def host_of(self, peer: ProcessId) -> str:
        return self._endpoint._listed[peer][0]

    def send(self, peers: Iterable[ProcessId], message: Message) -> None:
        endpoint = self._endpoint
        data = self._head + encode(message)
        for peer in peers:
            if endpoint.is_connected(peer) and peer in endpoint._listed:
                endpoint.send_control(peer, data)


class VotingGroups:
    """A participant's nodes, one for each group with voters that it has joined."""

    def __init__(self, endpoint: Endpoint, members: Members | Discovering) -> None:
        self._endpoint = endpoint
        self._members = members
        self._nodes: dict[bytes, VotingNode] = {}

    def check(self, order: SelectiveTotal, name: str) -> None:
        """Raise LocalProtocolError if this participant could never join the group."""
        members = self._members
        credentials = self._endpoint.connections.credentials
        if isinstance(members, Members) and (unknown := set(order.voters) - set(members.names)):
            raise LocalProtocolError(
                f"the voters {sorted(unknown)} are not in members=, which lists "
                f"{', '.join(members.names)}; add them there, or correct voters="
            )
        identity = Identity() if credentials is None else credentials.identity
        if identity.restricted and name in order.voters:
            raise LocalProtocolError(
                f"the certificate of voter {name!r} restricts its topics, but a voter relays all "
                "of them; create one without --publish and --subscribe"
            )
        if why := why_no_member(identity):
            raise LocalProtocolError(why)

    async def node(self, order: SelectiveTotal, name: str) -> VotingNode:
        """Return the node of a group, started if need be. Raises OSError."""
        head = VOTING_PREFIX + digest(order.key, self._members.group)
        if head not in self._nodes:
            links = _Links(self._endpoint, self._members.names, order.voters, head)
            relay = None
            if name in order.voters:
                address = links.host, order.relay_port
                relay = await ChannelRelay.open(address, credentials=links.credentials)
                relay.reuses_ids = True
                if isinstance(self._members, Discovering):  # a client may share no topic with it
                    self._members.connect_to_all()
            settings = VotingSettings(
                name=name,
                voters=order.voters,
                session_ns=order.session_ns,
                relay="" if relay is None else join_address(*relay.address),
                least=order.least,
            )
            self._nodes[head] = VotingNode(order.group, settings, links, relay)
        return self._nodes[head]

    def connected(self, peer: ProcessId) -> None:
        """Send a voter that has connected the state of each node, ahead of the next heartbeat."""
        for node in self._nodes.values():
            if self._members.names[peer] in node.settings.voters:
                node.links.send([peer], node.core.heartbeat())

    def disconnected(self, peer: ProcessId) -> None:
        """Suspect a peer soon, because its process has probably ended."""
        for node in self._nodes.values():
            node.submit(Disconnected(peer))

    def receive(self, peer: ProcessId, data: memoryview) -> None:
        """Take a control message with `VOTING_PREFIX`. Raises RemoteProtocolError."""
        node = self._nodes.get(bytes(data[:_HEAD_BYTES]))
        if node is None or peer not in self._endpoint._listed:
            return  # this participant has not joined that group yet, or the peer was removed
        message = decode(data[_HEAD_BYTES:])
        name = message.sender.name
        identity = self._endpoint.connections.identities.get(peer, Identity())
        if name != self._members.names[peer] or not identity.allows_name(name):
            raise RemoteProtocolError(f"it claims to be {name!r} in group {node.group!r}")
        if why_no_member(identity) or (identity.restricted and name in node.settings.voters):
            raise RemoteProtocolError(f"its certificate does not allow its role in {node.group!r}")
        node.receive(peer, message)

    async def close(self) -> None:
        """Stop all nodes, after their members have left."""
        while self._nodes:
            await self._nodes.popitem()[1].close()
