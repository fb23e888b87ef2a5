"""The streams between one member and the others: who is who, dialling, control messages."""

import asyncio
import errno
import logging
import secrets
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from orderwire.aio.net.addresses import is_assigned, is_loopback, join_address
from orderwire.aio.net.datagram import Address
from orderwire.aio.net.identity import Identity
from orderwire.aio.net.tls import Credentials
from orderwire.aio.pubsub import version
from orderwire.aio.pubsub.dialling import Dialler
from orderwire.aio.pubsub.stream import NO_TOKEN, TOKEN_BYTES, FrameKind, Hello, Stream
from orderwire.aio.security.tls_layer import HandshakeError, Refusals, TlsLayer, printable
from orderwire.kernel import LocalProtocolError, ProcessId, RemoteProtocolError

if TYPE_CHECKING:
    from orderwire.aio.security.keyring import Keyring

_LOG = logging.getLogger(__name__)

CONTROL_BYTES_MAX = 1 << 20
"""Largest control message."""

CONTROL_WAITING_MAX = 65_536
"""Control messages that may wait for a member that is not connected yet."""

ANONYMOUS_MAX = 64
"""Connections that have not said who they are."""

HELLO_WAIT_S = 5.0
"""How long a connection may take to say who it is."""

KEYS_LINGER_S = 5.0
"""How long datagrams in flight stay readable after their sender's stream has ended."""

CROSSING_S = 2.0
"""A connection from the higher id within this time of a handshake has only crossed it."""

ADDRESS_CHECK_S = 0.5
"""How often a member checks that its host still has the addresses that its streams use."""

_UNREACHABLE = (errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EADDRNOTAVAIL)
_LEGACY_PROBE_EVERY = 4


class Connections:
    """One stream to each other member.

    `known(peer)` is the first incarnation of a member that was met, which hellos tell it;
    `is_over(peer, session)` says of one that a later one has taken its place.
    `welcome(peer, hello)` follows each hello, `parted(peer)` the end of each stream that had one,
    `data(peer, content)` gets the datagrams that came over a stream, `settled()` follows each read.
    """

    def __init__(
        self,
        me: ProcessId,
        session: int,
        local_host: str,
        *,
        silence_s: float,
        known: Callable[[ProcessId], int],
        is_over: Callable[[ProcessId, int], bool],
        welcome: Callable[[ProcessId, Hello], None],
        parted: Callable[[ProcessId], None],
        data: Callable[[ProcessId, memoryview], None],
        settled: Callable[[], None],
    ) -> None:
        self.unknown = 0
        """Connections of strangers, closed."""
        self.malformed: dict[ProcessId, int] = {}
        """Streams closed as a peer's fault."""
        self.on_control: Callable[[ProcessId, memoryview], None] | None = None
        self.on_connected: Callable[[ProcessId], None] | None = None
        self.on_disconnected: Callable[[ProcessId], None] | None = None
        self.on_statistics: Callable[[Identity | None, bytes], bytes] | None = None
        self.screen: Callable[[Stream, int, memoryview], bool] | None = None
        """Sees the first frame of each stream, and returns whether it has dealt with it."""
        self.name_of: Callable[[ProcessId], str] = str
        self.incompatible: dict[ProcessId, str] = {}
        """The members that use another wire version, each with an explanation."""
        self.offer = version.Offer()
        self.agreements: dict[ProcessId, version.Agreement] = {}
        """The result of the last handshake with each member."""
        self.credentials: Credentials | None = None
        self.keyring: Keyring | None = None
        """Set together with `credentials`."""
        self.identities: dict[ProcessId, Identity] = {}
        """From the certificate that last authenticated under each id."""
        self.refusals = Refusals()
        self._me = me
        self._session = session
        self._own_host = local_host
        self._lost_host = ""
        """The address that this host lost last."""
        self.locate: Callable[[ProcessId, Stream], None] = lambda peer, stream: None
        """Called in each handshake to `place` the member."""
        self.on_read: Callable[[ProcessId, Stream], None] = lambda peer, stream: None
        """Called after each read from a member's stream."""
        self.invite: Callable[[ProcessId, Stream], None] = lambda peer, stream: None
        self.on_invited: Callable[[ProcessId, memoryview], None] = lambda peer, invitation: None
        """The two sides of pairing for a local link. The lower id invites."""
        self.silence_s = silence_s
        """How long the kernel of a member's host may not answer."""
        self._known = known
        self._is_superseded = is_over
        self._on_handshake = welcome
        self._on_stream_ended = parted
        self._on_data = data
        self._end_batch = settled
        self._loop = asyncio.get_running_loop()
        self._addresses: dict[ProcessId, Address] = {}
        self._streams: dict[ProcessId, Stream] = {}
        self._handshaking: dict[Stream, asyncio.TimerHandle] = {}
        self._queued_control: dict[ProcessId, deque[bytes]] = {}
        self.dialler = Dialler(me, local_host, self._addresses, self._is_wanted, self.protocol)
        self._connected_at: dict[ProcessId, float] = {}
        self._tickets: dict[ProcessId, bytes] = {}
        self._issued: dict[ProcessId, bytes] = {}
        self.tokens: dict[ProcessId, bytes] = {}
        """The `Hello.token` that each member has sent."""
        self._address_timer: asyncio.TimerHandle | None = None
        self._places: dict[ProcessId, Address] = {}
        """The address of each member's datagrams, by which the keyring knows it."""
        self._keyed: dict[Address, ProcessId] = {}
        """The owner of each address's keys. A restarted member may have a new id."""
        self._lingering: dict[ProcessId, asyncio.TimerHandle] = {}
        """Keys expire without a stream, because only a stream checks the member's certificate."""
        self._moved: set[ProcessId] = set()
        self._unreachable: set[ProcessId] = set()
        """These two hold the members that were logged since they last connected."""
        self._closing = False

    def add(self, peer: ProcessId, address: Address, ticket: bytes | None = None) -> None:
        """Learn where this member listens, and connect.

        A member that presents the same `ticket` may connect from any address.
        """
        self._addresses[peer] = address
        self._issued[peer] = secrets.token_bytes(TOKEN_BYTES)
        if ticket is not None:
            self._tickets[peer] = ticket
        self._connect(peer)

    def _connect(self, peer: ProcessId) -> None:
        if self._is_wanted(peer):
            self.dialler.start(peer, reverses=peer in self._tickets or bool(self._lost_host))

    def _is_wanted(self, peer: ProcessId) -> bool:
        return peer in self._addresses and peer not in self._streams and not self._closing

    def remove(self, peer: ProcessId) -> None:
        """Have nothing to do with this member until it is added again."""
        self._discard_keys(peer)
        self.dialler.stop(peer)
        del self._addresses[peer]
        for each in (
            self._queued_control,
            self.incompatible,
            self._tickets,
            self.tokens,
            self._places,
        ):
            each.pop(peer, None)
        stream = self._streams.get(peer)
        if stream is not None:
            stream.close()

    def place(self, peer: ProcessId, address: Address) -> None:
        """Note the address of a member's datagrams; its keys follow it."""
        old, self._places[peer] = self._places.get(peer), address
        if self.keyring is not None and old is not None and self._keyed.get(old) == peer:
            self._keyed[address] = self._keyed.pop(old)
            self.keyring.move(old, address)

    def is_from(self, peer: ProcessId, token: bytes, host: str) -> bool:
        """Whether a datagram has a member's token and comes from the host of its stream."""
        stream = self._streams.get(peer)
        return (
            stream is not None
            and not stream.tunnelled
            and stream.host == host
            and secrets.compare_digest(token, self._issued[peer])
        )

    def failures(self) -> list[str]:
        """Describe up to three members whose address does not accept connections."""
        failures = list(self.dialler.failures.items())[:3]
        return [f"cannot connect to member {self.name_of(peer)} at {why}" for peer, why in failures]

    def _discard_keys(self, peer: ProcessId) -> None:
        if (timer := self._lingering.pop(peer, None)) is not None:
            timer.cancel()
        address = self._places.get(peer)
        if self.keyring is not None and address is not None and self._keyed.get(address) == peer:
            del self._keyed[address]
            self.keyring.detach(address)

    def is_connected(self, peer: ProcessId) -> bool:
        """Whether the stream to this member stands."""
        return peer in self._streams

    def is_tunnelled(self, peer: ProcessId) -> bool:
        """Whether the stream to this member passes through a rendezvous server."""
        return peer in self._streams and self._streams[peer].tunnelled

    def is_unreachable(self, peer: ProcessId) -> bool:
        """Whether this member has stopped responding since it last connected."""
        return peer in self._unreachable

    def send_data(self, to: ProcessId, data: bytes, body: bytes | memoryview = b"") -> bool:
        """Send a datagram's content; False when no stream stands."""
        stream = self._streams.get(to)
        return stream is not None and stream.send(FrameKind.DATA, data, body)

    def compete(self, to: ProcessId, competes: bool) -> None:
        """Let the stream to a peer compete with other traffic for the path, or stop that."""
        stream = self._streams.get(to)
        if stream is not None and stream.controller is not None:
            stream.controller.compete(competes)

    def send_control(self, to: ProcessId, data: bytes) -> None:
        """Send a control message, or let it wait for the first connection."""
        if to not in self._addresses:
            raise LocalProtocolError(
                f"process {to} is not a peer, expected one of {sorted(self._addresses)}"
            )
        if len(data) > CONTROL_BYTES_MAX:
            raise LocalProtocolError(
                f"control message of {len(data)} bytes is larger than "
                f"CONTROL_BYTES_MAX = {CONTROL_BYTES_MAX}"
            )
        stream = self._streams.get(to)
        if stream is not None:
            stream.send(FrameKind.CONTROL, data)
            return
        waiting = self._queued_control.setdefault(to, deque())
        if len(waiting) >= CONTROL_WAITING_MAX:
            raise LocalProtocolError(
                f"control queue full: {CONTROL_WAITING_MAX} messages queued for process {to}"
            )
        waiting.append(data)

    async def close(self) -> None:
        """Stop dialling and close all streams, after what was written has gone out."""
        self._closing = True
        if self._address_timer is not None:
            self._address_timer.cancel()
        await self.dialler.close()
        for stream in [*self._streams.values(), *self._handshaking]:
            stream.close()
        for timer in self._handshaking.values():
            timer.cancel()

    def protocol(
        self, dialled: ProcessId | None = None, tunnelled: bool = False
    ) -> asyncio.BaseProtocol:
        """Return the protocol of a new connection."""
        stream = Stream(self, dialled=dialled, silence_s=self.silence_s)
        stream.tunnelled = tunnelled
        if self.credentials is None:
            return stream
        return TlsLayer(stream, self.credentials, server=dialled is None)

    def dial_now(self, peer: ProcessId) -> None:
        """End the pause before the next attempt, because this member runs and knows us."""
        if peer not in self.incompatible:
            self.dialler.hurry(peer)

    def _is_in_handshake(self, peer: ProcessId) -> bool:
        """Whether a connection that we dialled to this member is in its handshake."""
        return any(stream.dialled == peer for stream in self._handshaking)

    def stream_opened(self, stream: Stream) -> None:
        """Wait to hear who they are; who dials speaks first."""
        peer = stream.dialled
        superfluous = peer is not None and (
            not self._is_wanted(peer) or self._is_in_handshake(peer)
        )
        if self._closing or superfluous:
            stream.abort()
            return
        if len(self._handshaking) >= ANONYMOUS_MAX:
            self.unknown += 1
            stream.abort()
            return
        self._handshaking[stream] = self._loop.call_later(HELLO_WAIT_S, stream.abort)
        if stream.dialled is None:
            return
        if self._probes_legacy(stream.dialled):
            stream.send(FrameKind.HELLO, version.legacy_hello(self._me))
        else:
            self._say_hello(stream, stream.dialled)

    def _probes_legacy(self, peer: ProcessId) -> bool:
        """Whether this attempt tests if a member that keeps closing runs release 0.1.0."""
        if self.credentials is not None or self._me > peer:
            return False
        attempt = self.dialler.refused.get(peer, 0) + 1
        return attempt % _LEGACY_PROBE_EVERY == 0 and peer not in self.incompatible

    def _negotiate(self, stream: Stream, content: memoryview) -> tuple[Hello, version.Agreement]:
        """Parse a hello. Without a common wire version, refuse it and make both sides log that."""
        other = version.other_version(content)
        if other is None:
            hello = Hello.decode(content)
            agreement = self.offer.agree(hello.offer)
            if agreement is not None:
                return hello, agreement
            other = hello.source, hello.offer.oldest
        peer, theirs = ProcessId(other[0]), other[1]
        known, address = self._addresses.get(peer), stream.address
        if known and address and known[0] == address[0] and peer not in self.incompatible:
            self.incompatible[peer] = version.refusal(self.name_of(peer), theirs)
            _LOG.error("%s", self.incompatible[peer])
            if theirs == version.LEGACY_VERSION:
                if stream.dialled is None:
                    stream.send(FrameKind.HELLO, version.legacy_hello(self._me))
                stream.send(FrameKind.CONTROL, version.LEGACY_REFUSAL)
            elif stream.dialled is None:
                self._say_hello(stream, peer)
        raise RemoteProtocolError(f"handshake of wire version {theirs}")

    def _say_hello(self, stream: Stream, to: ProcessId) -> None:
        tokens = self._issued[to], self.tokens.get(to, NO_TOKEN), self._tickets.get(to, NO_TOKEN)
        hello = Hello(self._me, self._session, self._known(to), self.offer, *tokens)
        stream.send(FrameKind.HELLO, hello.encode())

    def stream_frame(self, stream: Stream, kind: int, content: memoryview) -> None:
        """Take a frame; the first must be a member's hello."""
        if stream.peer is None:
            self._on_first_frame(stream, kind, content)
            return
        peer = ProcessId(stream.peer)
        if kind == FrameKind.CONTROL:
            if self.on_control is not None:
                try:
                    self.on_control(peer, content)
                except Exception as error:
                    self._loop.call_exception_handler(
                        {"message": "a control callback failed", "exception": error}
                    )
        elif kind == FrameKind.DATA:
            self._on_data(peer, content)
        elif kind == FrameKind.KEY and self.keyring is not None:
            address = self._places.get(peer)
            if address is not None and self._keyed.get(address) == peer:
                self.keyring.add_key(self.keyring.sessions[address], content)
        elif kind == FrameKind.LOCAL and self.agreements[peer].features & version.LOCAL_LINK:
            if self._streams.get(peer) is stream and stream.open:
                self.on_invited(peer, content)
        else:
            raise RemoteProtocolError(f"unexpected frame of kind {kind} after the handshake")

    def _on_first_frame(self, stream: Stream, kind: int, content: memoryview) -> None:
        if self.screen is not None and self.screen(stream, kind, content):
            return
        if kind == FrameKind.STATISTICS and self.on_statistics is not None:
            if stream.open:
                response = self.on_statistics(stream.identity, bytes(content))
                stream.send(FrameKind.STATISTICS, response)
                stream.close()
            return
        if kind == FrameKind.REFUSED and stream.dialled is not None:
            raise HandshakeError(f"it refused this participant: {printable(content)}")
        if kind != FrameKind.HELLO:
            raise RemoteProtocolError(f"first frame is of kind {kind}, expected HELLO")
        hello, agreement = self._negotiate(stream, content)
        peer = ProcessId(hello.source)
        self._admit(stream, peer, hello)
        identity = stream.identity
        self._handshaking.pop(stream).cancel()
        stream.peer = peer
        if stream.dialled is None:
            # Only now: who hears our hello may rely on being known.
            self._say_hello(stream, peer)
        old = self._streams.pop(peer, None)
        if old is not None:
            old.abort()
            self._notify_disconnected(peer)
        self._streams[peer] = stream
        self.agreements[peer] = agreement
        self._moved.discard(peer)
        self._unreachable.discard(peer)
        self.dialler.stop(peer)
        self.incompatible.pop(peer, None)
        self.tokens[peer] = hello.token
        self._connected_at[peer] = self._loop.time()
        if self._address_timer is None and not is_loopback(stream.local_host):
            self._address_timer = self._loop.call_later(ADDRESS_CHECK_S, self._check_addresses)
        self.locate(peer, stream)
        if self.keyring is not None:
            assert identity is not None
            self.identities[peer] = identity
            if (timer := self._lingering.pop(peer, None)) is not None:
                timer.cancel()
            self._keyed[self._places[peer]] = peer
            self.keyring.connect(self._places[peer], identity, partial(stream.send, FrameKind.KEY))
        self._on_handshake(peer, hello)
        if agreement.features & version.LOCAL_LINK and self._me < peer:
            self.invite(peer, stream)
        for data in self._queued_control.pop(peer, ()):
            stream.send(FrameKind.CONTROL, data)
        if self.on_connected is not None:
            self.on_connected(peer)

    def _admit(self, stream: Stream, peer: ProcessId, hello: Hello) -> None:
        """Raise RemoteProtocolError unless this handshake may become the member's stream."""
        known, ticket = self._addresses.get(peer), self._tickets.get(peer, NO_TOKEN)
        if NO_TOKEN in (ticket, hello.ticket):
            vouched = peer in self._issued and hello.returned == self._issued[peer]
        elif not (vouched := hello.ticket == ticket):
            known = None  # the same id in another domain, or in another incarnation
        if known is None or stream.dialled not in (None, peer):
            self.unknown += 1
            raise RemoteProtocolError(f"handshake of process {peer}: no such member")
        name, identity = self.name_of(peer), stream.identity
        if not vouched and (stream.tunnelled or stream.host != known[0]):
            self.unknown += 1
            why = f"connects from {stream.host}, which is not its address in the member list"
            if peer not in self._moved:
                self._moved.add(peer)
                _LOG.warning("refusing member %s, which %s (%s)", name, why, known[0])
            advice = "correct the list, or use discovery, which works through NAT"
            stream.send(FrameKind.REFUSED, f"it {why}; {advice}".encode())
            raise RemoteProtocolError(f"process {peer} {why}")
        if identity is not None and not identity.allows_name(name):
            why = f"its certificate is for {identity.name!r}"
            stream.send(FrameKind.REFUSED, f"its id is that of {name!r}, but {why}".encode())
            raise HandshakeError(f"the peer claims to be {name!r}, but {why}")
        if self._is_superseded(peer, hello.session):
            raise RemoteProtocolError(f"handshake from a stale incarnation of process {peer}")
        if stream.dialled is None and self._me < peer:  # the lower id decides between two
            recent = self._loop.time() - CROSSING_S
            crossed = peer in self._streams and self._connected_at[peer] > recent
            if crossed or self._is_in_handshake(peer):
                raise RemoteProtocolError(f"process {peer} dialled while it was being dialled")

    def _check_addresses(self) -> None:
        """Reconnect at once where TCP would take `silence_s` to notice a lost address."""
        self._address_timer = self._loop.call_later(ADDRESS_CHECK_S, self._check_addresses)
        for host in {stream.local_host for stream in self._streams.values()}:
            if not is_assigned(host):
                self._lost_host = host
                _LOG.warning("this host no longer has the IP address %s; reconnecting", host)
                for peer, stream in list(self._streams.items()):
                    if stream.local_host == host:
                        self._unreachable.add(peer)
                        stream.abort()

    def stream_batch(self, stream: Stream) -> None:
        """Settle what the frames of this read brought."""
        if stream.peer is not None:
            self.on_read(ProcessId(stream.peer), stream)
        self._end_batch()

    def stream_closed(self, stream: Stream, error: Exception | None) -> None:
        """Connect again unless we are closing or the stream was replaced."""
        timer = self._handshaking.pop(stream, None)
        if timer is not None:
            timer.cancel()
        if stream.peer is None:
            if timer is not None:  # else we have closed it ourselves
                self._report_handshake(stream, error)
            if stream.dialled is not None:
                dialled = stream.dialled
                self.dialler.was_refused(dialled, lambda: self._probes_legacy(dialled))
            return
        peer = ProcessId(stream.peer)
        if stream.failed is not None:
            self.malformed[peer] = self.malformed.get(peer, 0) + 1
            _LOG.warning("stream of member %s closed: %s", self.name_of(peer), stream.failed)
        if self._streams.get(peer) is stream:
            del self._streams[peer]
            if isinstance(error, HandshakeError):
                self._discard_keys(peer)
            elif self.keyring is not None and not self._closing:
                timer = self._loop.call_later(KEYS_LINGER_S, self._discard_keys, peer)
                self._lingering[peer] = timer
            if not self._closing:
                if isinstance(error, OSError) and error.errno in _UNREACHABLE:
                    self.report_unreachable(peer)
                self._notify_disconnected(peer)
            self._connect(peer)

    def _report_handshake(self, stream: Stream, error: Exception | None) -> None:
        if not isinstance(error, HandshakeError) or self._closing:
            return
        peer = stream.dialled
        if peer is None:
            self.refusals.add(f"a peer at {stream.host}", str(error))
        elif self.dialler.refused.get(
            peer
        ):  # the first failure may be a member that is shutting down
            self.refusals.add(f"member {self.name_of(peer)}", str(error))

    def _notify_disconnected(self, peer: ProcessId) -> None:
        self._on_stream_ended(peer)
        if self.on_disconnected is not None:
            self.on_disconnected(peer)

    def report_unreachable(self, peer: ProcessId) -> None:
        """Log that a member stopped responding, with the likely reason, once per outage."""
        if peer in self._unreachable or peer not in self._addresses:
            return
        self._unreachable.add(peer)
        _LOG.warning(
            "member %s at %s is unresponsive and misses messages until it reconnects: it may be "
            "stopped, or its network may be down",
            self.name_of(peer),
            join_address(*self._addresses[peer]),
        )

    def cut(self, peer: ProcessId) -> None:
        """End the stream to a member that does not answer; it is dialled again as always."""
        stream = self._streams.get(peer)
        if stream is not None:
            stream.abort()
