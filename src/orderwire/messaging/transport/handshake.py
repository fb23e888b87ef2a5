"""The HELLO exchange: the version check, and proof that a connection is a given member's."""

import logging
import secrets
from collections.abc import Callable, Mapping

from orderwire.base import ProcessId, RemoteProtocolError
from orderwire.messaging.transport import version
from orderwire.messaging.transport.stream import (
    NO_TOKEN,
    TOKEN_BYTES,
    PeerStream,
    StreamHello,
    StreamKind,
)
from orderwire.net.datagram import Address

_LOG = logging.getLogger("orderwire.messaging.transport.connections")


class Handshakes:
    """One endpoint's handshake state. `known(peer)` returns the value of `StreamHello.known`."""

    def __init__(
        self,
        me: ProcessId,
        session: int,
        addresses: Mapping[ProcessId, Address],
        known: Callable[[ProcessId], int],
        name_of: Callable[[ProcessId], str],
    ) -> None:
        self.features = 0
        """The optional extensions that this member has enabled."""
        self.shared_features: dict[ProcessId, int] = {}
        """Those that each member had enabled too, in its last handshake."""
        self.incompatible: dict[ProcessId, str] = {}
        """The members that use another wire version, each with an explanation."""
        self.tickets: dict[ProcessId, bytes] = {}
        self.issued: dict[ProcessId, bytes] = {}
        self.tokens: dict[ProcessId, bytes] = {}
        """The `StreamHello.token` sent to each member, and the one received from it."""
        self._me, self._session, self._addresses = me, session, addresses
        self._known, self._name_of = known, name_of
        self._warned: set[ProcessId] = set()
        """Members logged as connecting from a wrong address since their last handshake."""

    def renumber(self, me: ProcessId) -> None:
        """Take another member id, before there is any peer."""
        self._me = me

    def add(self, peer: ProcessId, ticket: bytes | None) -> None:
        """Issue a new token for a member."""
        self.issued[peer] = secrets.token_bytes(TOKEN_BYTES)
        if ticket is not None:
            self.tickets[peer] = ticket

    def remove(self, peer: ProcessId) -> None:
        """Forget what a member has presented, because its id may be reused."""
        for each in (self.incompatible, self.tickets, self.tokens):
            each.pop(peer, None)

    def send_hello(self, stream: PeerStream, to: ProcessId) -> None:
        """Send this member's HELLO."""
        tokens = self.issued[to], self.tokens.get(to, NO_TOKEN), self.tickets.get(to, NO_TOKEN)
        hello = StreamHello(self._me, self._session, self._known(to), self.features, *tokens)
        stream.send(StreamKind.HELLO, hello.encode())

    def read_hello(self, stream: PeerStream, content: memoryview) -> StreamHello:
        """Parse a HELLO. Raises RemoteProtocolError; both sides log a difference in versions."""
        other = version.other_version(content)
        if other is None:
            return StreamHello.decode(content)
        peer, theirs = other
        known = self._addresses.get(peer)
        if known is not None and (stream.dialled == peer or stream.host == known[0]):
            self.refuse(peer, theirs)
            if stream.dialled is None:
                self.send_hello(stream, peer)
        raise RemoteProtocolError(f"handshake of wire version {theirs}")

    def refuse(self, peer: ProcessId, theirs: str) -> None:
        """List a member as `incompatible` until its next successful handshake, and log it once."""
        if peer not in self.incompatible:
            self.incompatible[peer] = version.refusal(self._name_of(peer), theirs)
            _LOG.error("%s", self.incompatible[peer])

    def verify(self, stream: PeerStream, peer: ProcessId, hello: StreamHello) -> None:
        """Raise RemoteProtocolError unless a ticket, a token or its address identifies `peer`."""
        known, ticket = self._addresses.get(peer), self.tickets.get(peer, NO_TOKEN)
        if NO_TOKEN in (ticket, hello.ticket):
            proven = peer in self.issued and hello.returned == self.issued[peer]
        elif not (proven := hello.ticket == ticket):
            known = None  # the same id in another discovery domain, or in another incarnation
        if known is None or stream.dialled not in (None, peer):
            raise RemoteProtocolError(f"handshake of process {peer}: no such member")
        if not proven and (stream.tunnelled or stream.host != known[0]):
            why = f"connects from {stream.host}, which is not its address in the member list"
            if peer not in self._warned:
                self._warned.add(peer)
                name = self._name_of(peer)
                _LOG.warning("refusing member %s, which %s (%s)", name, why, known[0])
            advice = "correct the list, or use discovery, which works through NAT"
            stream.send(StreamKind.REFUSED, f"it {why}; {advice}".encode())
            raise RemoteProtocolError(f"process {peer} {why}")

    def complete(self, peer: ProcessId, hello: StreamHello) -> None:
        """Record a successful handshake."""
        self.shared_features[peer] = self.features & hello.features
        self.tokens[peer] = hello.token
        self._warned.discard(peer)
        self.incompatible.pop(peer, None)
