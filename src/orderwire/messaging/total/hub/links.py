"""Carries the frames between clients and hubs over a participant's own connections.

HUB_PREFIX · digest of the order and the participants (8) · frame

Any kind of discovery therefore finds the voters, and TLS authenticates both sides' names.
"""

import asyncio
from collections.abc import Sequence
from typing import Protocol

from orderwire.base import ProcessId, RemoteProtocolError
from orderwire.messaging.total.hub.messages import (
    Attach,
    Busy,
    Items,
    Request,
    Response,
    SessionGone,
    decode_frame,
    encode,
)
from orderwire.messaging.total.sockets.admission import why_no_member
from orderwire.messaging.transport.endpoint import Endpoint
from orderwire.net.identity import Identity

HUB_PREFIX = b"\xc3"
LOCAL = ProcessId(-1)
"""The peer that is this participant itself."""
_HEADER_BYTES = 9


class HubSide(Protocol):
    """Takes the requests of clients."""

    def request(self, peer: ProcessId, request: Request) -> None:
        """Take a frame."""

    def reset(self, peer: ProcessId) -> None:
        """Handle the end of a connection, with which frames may have been lost."""


class ClientSide(Protocol):
    """Takes the responses of hubs."""

    def response(self, response: Response) -> None:
        """Take a frame."""

    def reset(self, peer: ProcessId) -> None:
        """Handle the beginning or end of a connection."""


class GroupLinks:
    """The connections of one group."""

    def __init__(
        self, endpoint: Endpoint, names: Sequence[str], voters: Sequence[str], header: bytes
    ) -> None:
        self.hub: HubSide | None = None
        """None unless this participant runs a hub of the group."""
        self.client: ClientSide | None = None
        """None while this participant has no session."""
        self._endpoint = endpoint
        self._names = names
        self._voters = voters
        self._header = header
        self._loop = asyncio.get_running_loop()

    def voters(self) -> list[ProcessId]:
        """Return the connected peers that have a voter's name."""
        peers = [each for each in self._endpoint.peers if self._names[each] in self._voters]
        return [each for each in peers if self._endpoint.is_connected(each)]

    def name_of(self, peer: ProcessId) -> str:
        """Return a peer's name."""
        return self._names[self._endpoint.me if peer == LOCAL else peer]

    def identity_of(self, peer: ProcessId) -> Identity:
        """Return what a peer's certificate allows."""
        connections = self._endpoint.connections
        if peer != LOCAL:
            return connections.identities.get(peer, Identity())
        return Identity() if connections.credentials is None else connections.credentials.identity

    def send(self, peer: ProcessId, frame: Request | Response) -> None:
        """Send a frame. It is lost if the peer is not connected."""
        if peer == LOCAL:
            self._loop.call_soon(self._dispatch, peer, frame)
        elif self._endpoint.is_connected(peer) and peer in self._endpoint._listed:
            self._endpoint.send_control(peer, self._header + encode(frame))

    def suspect(self, peer: ProcessId) -> None:
        """Leave all tunnels if a silent voter is behind one, since they may share a host."""
        connections = self._endpoint.connections
        for each in self.voters() if connections.is_tunnelled(peer) else ():
            connections.leave_tunnel(each)

    def receive(self, peer: ProcessId, frame: Request | Response) -> None:
        """Check a peer's frame and pass it on. Raises RemoteProtocolError."""
        name = self._names[peer]
        identity = self.identity_of(peer)
        if isinstance(frame, Items | Busy | SessionGone):
            is_allowed = name in self._voters and not identity.restricted
        else:
            is_allowed = not why_no_member(identity)
        if not (is_allowed and identity.allows_name(name)):
            raise RemoteProtocolError("its name or certificate does not allow its role in a group")
        self._dispatch(peer, frame)

    def _dispatch(self, peer: ProcessId, frame: Request | Response) -> None:
        if isinstance(frame, Items | Busy | SessionGone):
            if self.client is not None:
                self.client.response(frame)
        elif self.hub is not None:
            self.hub.request(peer, frame)


class HubLinks:
    """The connections of all groups of a participant."""

    def __init__(self, endpoint: Endpoint, names: Sequence[str]) -> None:
        self._endpoint = endpoint
        self._names = names
        self._groups: dict[bytes, GroupLinks] = {}

    def of(self, digest: bytes, voters: Sequence[str]) -> GroupLinks:
        """Return the connections of the group with this digest."""
        header = HUB_PREFIX + digest
        if header not in self._groups:
            self._groups[header] = GroupLinks(self._endpoint, self._names, voters, header)
        return self._groups[header]

    def reset(self, peer: ProcessId) -> None:
        """Handle the beginning or end of a connection."""
        for links in self._groups.values():
            for side in links.hub, links.client:
                if side is not None:
                    side.reset(peer)

    def receive(self, peer: ProcessId, data: memoryview) -> None:
        """Take a control message with `HUB_PREFIX`. Raises RemoteProtocolError."""
        header = bytes(data[:_HEADER_BYTES])
        frame = decode_frame(data[_HEADER_BYTES:])
        if (links := self._groups.get(header)) is not None:
            links.receive(peer, frame)
        elif isinstance(frame, Attach):
            why = "it has no writer or reader in this order"
            unused = GroupLinks(self._endpoint, self._names, (), header)
            unused.send(peer, Busy(frame.session, frame.turn, why))
