"""Carries the view services of groups with voters over a participant's own connections.

    VOTING_PREFIX · digest of the version, the order and the participants (8) · message

Any kind of discovery therefore finds the voters, and TLS authenticates their names. Voters ignore a
message with another digest.
"""

from collections.abc import Iterable
from pathlib import Path

from orderwire.base import LocalProtocolError, ProcessId, RemoteProtocolError
from orderwire.messaging.discovery.discovering import Discovering
from orderwire.messaging.members import GroupMembers
from orderwire.messaging.qos import SelectiveTotal
from orderwire.messaging.total.core.voting.messages import Message, decode, encode
from orderwire.messaging.total.core.voting.service import Disconnected, VotingSettings
from orderwire.messaging.total.payload import digest
from orderwire.messaging.total.sockets.admission import why_no_member
from orderwire.messaging.total.sockets.relay import ChannelRelay
from orderwire.messaging.total.sockets.voter_file import VoterFile
from orderwire.messaging.total.sockets.voting import VotingNode
from orderwire.messaging.transport.endpoint import Endpoint
from orderwire.net.addresses import join_address
from orderwire.net.identity import Identity

VOTING_PREFIX = b"\xc2"
_VERSION = 2
_HEADER_BYTES = 9


class _Links:
    """The connections of one group. See `VoterLinks`."""

    def __init__(
        self, endpoint: Endpoint, members: GroupMembers | Discovering, order: SelectiveTotal
    ):
        self.host = endpoint.address[0]
        self.credentials = endpoint.connections.credentials
        self.header = VOTING_PREFIX + digest(f"{_VERSION}\n{order.key}", members.group)
        self._endpoint = endpoint
        self._members = members
        self._order = order

    def voters(self) -> list[ProcessId]:
        names = self._members.names
        return [peer for peer in self._endpoint.peers if names[peer] in self._order.voters]

    def host_of(self, peer: ProcessId) -> str:
        return self._endpoint._listed[peer][0]

    def send(self, peers: Iterable[ProcessId], message: Message) -> None:
        data = self.header + encode(message)
        endpoint = self._endpoint
        for peer in peers:
            if endpoint.is_connected(peer) and peer in endpoint._listed:
                endpoint.send_control(peer, data)

    def suspect(self, name: str) -> None:
        for peer in self.voters():
            if self._members.names[peer] == name:
                self._endpoint.connections.leave_tunnel(peer)


class VotingGroups:
    """A participant's nodes, one for each group in which it is a voter."""

    def __init__(self, endpoint: Endpoint, members: GroupMembers | Discovering) -> None:
        self.directory: Path | None = None
        """Where the nodes keep their state; None if they keep it only in memory."""
        self._endpoint = endpoint
        self._members = members
        self._links: dict[str, _Links] = {}
        """By `SelectiveTotal.key`, also of the groups in which it is a client."""
        self._files: dict[str, VoterFile] = {}
        """By `SelectiveTotal.key`."""
        self._nodes: dict[bytes, VotingNode] = {}
        """By the header of their messages."""

    @property
    def nodes(self) -> list[VotingNode]:
        """The nodes that have been started."""
        return list(self._nodes.values())

    def check(self, order: SelectiveTotal, name: str) -> None:
        """Raise LocalProtocolError if this participant cannot join the group, or use its state."""
        members = self._members
        credentials = self._endpoint.connections.credentials
        if isinstance(members, GroupMembers) and (
            unknown := set(order.voters) - set(members.names)
        ):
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
        if name in order.voters and self.directory is not None and order.key not in self._files:
            self._files[order.key] = VoterFile(self.directory, order.group, (name, order.voters))
        if order.key not in self._links:
            self._links[order.key] = _Links(self._endpoint, members, order)
            if isinstance(members, Discovering):  # it may share no topic with them
                members.seek_names(order.voters)

    async def node(self, order: SelectiveTotal, name: str) -> VotingNode:
        """Return a voter's node, started if need be. Call `check` first. Raises OSError."""
        links = self._links[order.key]
        if links.header not in self._nodes:
            address = links.host, order.relay_port
            relay = await ChannelRelay.open(address, credentials=links.credentials)
            relay.reuses_ids = True
            settings = VotingSettings(
                name=name,
                voters=order.voters,
                session_ns=order.session_ns,
                relay=join_address(*relay.address),
            )
            file = self._files.get(order.key)
            self._nodes[links.header] = VotingNode(order.group, settings, links, relay, file)
        return self._nodes[links.header]

    def connected(self, peer: ProcessId) -> None:
        """Send a voter that has connected the state of each node, ahead of the next heartbeat."""
        for node in self._nodes.values():
            if self._members.names[peer] in node.settings.voters:
                node.send_heartbeat([peer])

    def disconnected(self, peer: ProcessId) -> None:
        """Suspect a peer soon, because its process has probably ended."""
        for node in self._nodes.values():
            node.submit(Disconnected(peer))

    def receive(self, peer: ProcessId, data: memoryview) -> None:
        """Take a control message with `VOTING_PREFIX`. Raises RemoteProtocolError."""
        node = self._nodes.get(bytes(data[:_HEADER_BYTES]))
        if node is None or peer not in self._endpoint._listed:
            return  # this participant has not joined that group yet, or the peer was removed
        message = decode(data[_HEADER_BYTES:])
        name = message.sender.name
        identity = self._endpoint.connections.identities.get(peer, Identity())
        if name != self._members.names[peer] or not identity.allows_name(name):
            raise RemoteProtocolError(f"it claims to be {name!r} in group {node.group!r}")
        if identity.restricted:
            raise RemoteProtocolError(f"its certificate does not allow its role in {node.group!r}")
        node.receive(peer, message)

    async def close(self) -> None:
        """Stop all nodes, after their members have left."""
        try:
            while self._nodes:
                await self._nodes.popitem()[1].close()
        finally:
            while self._files:
                self._files.popitem()[1].close()
