"""One TCP stream per peer: admission, reconnection and control messages."""

import asyncio
import errno
import logging
import secrets
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from orderwire.base import LocalProtocolError, ProcessId, RemoteProtocolError
from orderwire.messaging.transport import version
from orderwire.messaging.transport.dialling import MemberDialler
from orderwire.messaging.transport.handshake import Handshakes
from orderwire.messaging.transport.stream import PeerStream, StreamHello, StreamKind
from orderwire.net.addresses import is_assigned, is_loopback, join_address
from orderwire.net.datagram import Address
from orderwire.net.identity import Identity
from orderwire.net.renewal import TlsFiles, files_of
from orderwire.net.security.peer_keys import PeerKeys
from orderwire.net.security.tls_layer import HandshakeError, TlsLayer, TlsRefusals, printable
from orderwire.net.tls import Credentials

_LOG = logging.getLogger(__name__)

CONTROL_BYTES_MAX = 1 << 20
"""Largest control message."""

CONTROL_WAITING_MAX = 65_536
"""Control messages that may be queued for a member without a stream."""

ANONYMOUS_MAX = 64
"""Connections that may be in their handshake at once."""

HELLO_WAIT_S = 5.0
"""The handshake timeout."""

KEYS_LINGER_S = 5.0
"""How long datagrams in flight stay readable after their sender's stream has ended."""

CROSSING_S = 2.0
"""Within this time of a handshake, a connection from the higher id is a simultaneous open."""

ADDRESS_CHECK_S = 0.5
"""How often a member checks that its host still has the addresses that its streams use."""

_UNREACHABLE = (errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EADDRNOTAVAIL)


class Connections:
    """The streams of one endpoint.

    `known(peer)` returns `StreamHello.known`, and `is_over(peer, session)` whether an incarnation
    has been replaced. `welcome(peer, hello)` follows each handshake, and `parted(peer)` the end of
    that stream. `data(peer, content)` gets streamed datagrams, and `settled()` follows each read.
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
        welcome: Callable[[ProcessId, StreamHello], None],
        parted: Callable[[ProcessId], None],
        data: Callable[[ProcessId, memoryview], None],
        settled: Callable[[], None],
    ) -> None:
        self.unknown = 0
        """Connections closed because of an unknown peer, a wrong address or too many handshakes."""
        self.malformed: dict[ProcessId, int] = {}
        """Streams closed because of a protocol error, by member."""
        self.on_control: Callable[[ProcessId, memoryview], None] | None = None
        self.on_connected: Callable[[ProcessId], None] | None = None
        self.on_disconnected: Callable[[ProcessId], None] | None = None
        self.on_statistics: Callable[[Identity | None, bytes], bytes] | None = None
        self.screen: Callable[[PeerStream, int, memoryview], bool] | None = None
        """Gets the first frame of each stream, and returns whether it has handled it."""
        self.name_of: Callable[[ProcessId], str] = str
        self._credentials: Credentials | None = None
        self._files: TlsFiles | None = None
        self.keys = PeerKeys()
        self.identities: dict[ProcessId, Identity] = {}
        """From the certificate that last authenticated under each id."""
        self.refusals = TlsRefusals()
        self._me = me
        self._lost_host = ""
        """The address that this host lost last."""
        self.locate: Callable[[ProcessId, PeerStream], None] = lambda peer, stream: None
        """Called in each handshake, to choose the address for the member's datagrams."""
        self.on_read: Callable[[ProcessId, PeerStream], None] = lambda peer, stream: None
        """Called after each read from a member's stream."""
        self.invite: Callable[[ProcessId, PeerStream, str], None] = lambda peer, stream, host: None
        self.on_invited: Callable[[ProcessId, memoryview], None] = lambda peer, invitation: None
        """The two sides of pairing for a local link. The lower id invites."""
        self.silence_s = silence_s
        """The timeout of TCP's own failure detection."""
        self._is_superseded = is_over
        self._on_handshake = welcome
        self._on_stream_ended = parted
        self._on_data = data
        self._end_batch = settled
        self._loop = asyncio.get_running_loop()
        self._addresses: dict[ProcessId, Address] = {}
        self._streams: dict[ProcessId, PeerStream] = {}
        self._handshaking: dict[PeerStream, asyncio.TimerHandle] = {}
        self._queued_control: dict[ProcessId, deque[bytes]] = {}
        self.dialler = MemberDialler(
            me, local_host, self._addresses, self._is_wanted, self.protocol
        )
        self._connected_at: dict[ProcessId, float] = {}
        self.handshakes = Handshakes(
            me, session, self._addresses, known, lambda peer: self.name_of(peer)
        )
        self.incompatible = self.handshakes.incompatible
        self._address_timer: asyncio.TimerHandle | None = None
        self._unreachable: set[ProcessId] = set()
        """Members whose outage was logged, until they connect again."""
        self._closing = False

    @property
    def credentials(self) -> Credentials | None:
        """Set it once, before the first connection."""
        return self._credentials

    @credentials.setter
    def credentials(self, credentials: Credentials) -> None:
        self._credentials, self._files = credentials, files_of(credentials.server)
        if self._files is not None:
            self._files.on_renewed.append(self._on_renewed)
            self.handshakes.features |= version.RENEWAL

    def _on_renewed(self) -> None:
        """Any thread may notice the new files."""
        with suppress(RuntimeError):  # the loop has closed
            self._loop.call_soon_threadsafe(lambda: self._send_certificate(list(self._streams)))

    def _send_certificate(self, peers: list[ProcessId]) -> None:
        """Send a certificate that may be newer than the one in these members' TLS handshakes."""
        if self._files is not None and self._files.server.renewed is not None:
            for peer in peers:
                if self.handshakes.shared_features[peer] & version.RENEWAL:
                    self._streams[peer].send(StreamKind.CERTIFICATE, self._files.contents.pem)

    def renumber(self, me: ProcessId) -> None:
        """Take another member id, before there is any peer."""
        self._me = me
        self.dialler.renumber(me)
        self.handshakes.renumber(me)

    def add(self, peer: ProcessId, address: Address, ticket: bytes | None = None) -> None:
        """Add a member and connect. With the same `ticket`, it may connect from any address."""
        self._addresses[peer] = address
        self.handshakes.add(peer, ticket)
        self._connect(peer)

    def _connect(self, peer: ProcessId) -> None:
        if self._is_wanted(peer):
            reverses = peer in self.handshakes.tickets or bool(self._lost_host)
            self.dialler.start(peer, reverses=reverses)

    def _is_wanted(self, peer: ProcessId) -> bool:
        return peer in self._addresses and peer not in self._streams and not self._closing

    def remove(self, peer: ProcessId) -> None:
        """Close a member's stream, and refuse it until it is added again."""
        self.keys.remove(peer)
        self.dialler.stop(peer)
        del self._addresses[peer]
        self._queued_control.pop(peer, None)
        self.handshakes.remove(peer)
        if (stream := self._streams.get(peer)) is not None:
            stream.close()

    def is_from(self, peer: ProcessId, token: bytes, host: str) -> bool:
        """Whether a datagram has a member's token and comes from the host of its stream."""
        stream = self._streams.get(peer)
        return (
            stream is not None
            and not stream.tunnelled
            and stream.host == host
            and secrets.compare_digest(token, self.handshakes.issued[peer])
        )

    def failures(self) -> list[str]:
        """Describe up to three members whose address does not accept connections."""
        failures = list(self.dialler.failures.items())[:3]
        return [f"cannot connect to member {self.name_of(peer)} at {why}" for peer, why in failures]

    def is_connected(self, peer: ProcessId) -> bool:
        """Whether this member has a stream that has completed its handshake."""
        return peer in self._streams

    def is_tunnelled(self, peer: ProcessId) -> bool:
        """Whether the stream to this member passes through a rendezvous server."""
        return peer in self._streams and self._streams[peer].tunnelled

    def is_unreachable(self, peer: ProcessId) -> bool:
        """Whether this member has stopped responding since it last connected."""
        return peer in self._unreachable

    def send_data(self, to: ProcessId, data: bytes, body: bytes | memoryview = b"") -> bool:
        """Send a datagram over the stream; return False if there is none."""
        stream = self._streams.get(to)
        return stream is not None and stream.send(StreamKind.DATA, data, body)

    def compete(self, to: ProcessId, competes: bool) -> None:
        """Let the stream to a peer compete with other traffic for the path, or stop that."""
        stream = self._streams.get(to)
        if stream is not None and stream.controller is not None:
            stream.controller.compete(competes)

    def send_control(self, to: ProcessId, data: bytes) -> None:
        """Send a control message, or queue it until the member connects."""
        if to not in self._addresses:
            raise LocalProtocolError(
                f"process {to} is not a peer, expected one of {sorted(self._addresses)}"
            )
        if len(data) > CONTROL_BYTES_MAX:
            raise LocalProtocolError(
                f"control message of {len(data)} bytes is larger than "
                f"CONTROL_BYTES_MAX = {CONTROL_BYTES_MAX}"
            )
        if (stream := self._streams.get(to)) is not None:
            stream.send(StreamKind.CONTROL, data)
            return
        waiting = self._queued_control.setdefault(to, deque())
        if len(waiting) >= CONTROL_WAITING_MAX:
            raise LocalProtocolError(
                f"control queue full: {CONTROL_WAITING_MAX} messages queued for process {to}"
            )
        waiting.append(data)

    async def close(self) -> None:
        """Stop dialling, and close each stream once its output is flushed."""
        self._closing = True
        if self._files is not None and self._on_renewed in self._files.on_renewed:
            self._files.on_renewed.remove(self._on_renewed)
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
        stream = PeerStream(self, dialled=dialled, silence_s=self.silence_s)
        stream.tunnelled = tunnelled
        if self.credentials is None:
            return stream
        return TlsLayer(stream, self.credentials, server=dialled is None)

    def dial_now(self, peer: ProcessId) -> None:
        """Skip the reconnection delay: a ping has shown that the member runs and knows this one."""
        if peer not in self.incompatible:
            self.dialler.hurry(peer)

    def _is_in_handshake(self, peer: ProcessId) -> bool:
        """Whether an outgoing connection to this member is in its handshake."""
        return any(stream.dialled == peer for stream in self._handshaking)

    def stream_opened(self, stream: PeerStream) -> None:
        """Start the handshake timeout. The side that dialled sends its HELLO first."""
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
        if peer is not None:
            self.handshakes.send_hello(stream, peer)

    def stream_frame(self, stream: PeerStream, kind: int, content: memoryview) -> None:
        """Dispatch a frame. The first must be a HELLO or a one-off request."""
        if stream.peer is None:
            self._on_first_frame(stream, kind, content)
            return
        peer = ProcessId(stream.peer)
        if kind == StreamKind.CONTROL:
            if self.on_control is not None:
                try:
                    self.on_control(peer, content)
                except Exception as error:
                    self._loop.call_exception_handler(
                        {"message": "a control callback failed", "exception": error}
                    )
        elif kind == StreamKind.DATA:
            self._on_data(peer, content)
        elif kind == StreamKind.KEY and self.keys.keyring is not None:
            self.keys.add_key(peer, content)
        elif kind == StreamKind.CERTIFICATE and self._files is not None:
            self._files.add_peer_renewal(bytes(content))
        elif kind == StreamKind.LOCAL and self._may_pair(peer):
            if self._streams.get(peer) is stream and stream.open:
                self.on_invited(peer, content)
        else:
            raise RemoteProtocolError(f"unexpected frame of kind {kind} after the handshake")

    def _may_pair(self, peer: ProcessId) -> bool:
        return bool(self.handshakes.shared_features[peer] & version.LOCAL_LINK)

    def _on_first_frame(self, stream: PeerStream, kind: int, content: memoryview) -> None:
        if self.screen is not None and self.screen(stream, kind, content):
            return
        if kind == StreamKind.STATISTICS and self.on_statistics is not None:
            if stream.open:
                response = self.on_statistics(stream.identity, bytes(content))
                stream.send(StreamKind.STATISTICS, response)
                stream.close()
            return
        if kind == StreamKind.REFUSED and stream.dialled is not None:
            raise HandshakeError(f"it refused this participant: {printable(content)}")
        if kind != StreamKind.HELLO:
            raise RemoteProtocolError(f"first frame is of kind {kind}, expected HELLO")
        hello = self.handshakes.read_hello(stream, content)
        peer = ProcessId(hello.source)
        self._admit(stream, peer, hello)
        identity = stream.identity
        self._handshaking.pop(stream).cancel()
        stream.peer = peer
        if stream.dialled is None:
            # Respond only after admission, so that the peer may take a HELLO as acceptance.
            self.handshakes.send_hello(stream, peer)
        old = self._streams.pop(peer, None)
        if old is not None:
            old.abort()
            self._notify_disconnected(peer)
        self._streams[peer] = stream
        self.handshakes.complete(peer, hello)
        self._unreachable.discard(peer)
        self.dialler.stop(peer)
        self._connected_at[peer] = self._loop.time()
        if self._address_timer is None and not is_loopback(stream.local_host):
            self._address_timer = self._loop.call_later(ADDRESS_CHECK_S, self._check_addresses)
        self.locate(peer, stream)
        if self.keys.keyring is not None:
            assert identity is not None
            self.identities[peer] = identity
            self.keys.connect(peer, identity, partial(stream.send, StreamKind.KEY))
            self._send_certificate([peer])
        self._on_handshake(peer, hello)
        if self._may_pair(peer) and self._me < peer:
            self.invite(peer, stream, self._addresses[peer][0])
        for data in self._queued_control.pop(peer, ()):
            stream.send(StreamKind.CONTROL, data)
        if self.on_connected is not None:
            self.on_connected(peer)

    def _admit(self, stream: PeerStream, peer: ProcessId, hello: StreamHello) -> None:
        """Raise RemoteProtocolError unless this handshake may become the member's stream."""
        try:
            self.handshakes.verify(stream, peer, hello)
        except RemoteProtocolError:
            self.unknown += 1
            raise
        name, identity = self.name_of(peer), stream.identity
        if identity is not None and not identity.allows_name(name):
            why = f"its certificate is for {identity.name!r}"
            stream.send(StreamKind.REFUSED, f"its id is that of {name!r}, but {why}".encode())
            raise HandshakeError(f"the peer claims to be {name!r}, but {why}")
        if self._is_superseded(peer, hello.session):
            raise RemoteProtocolError(f"handshake from a stale incarnation of process {peer}")
        if stream.dialled is None and self._me < peer:  # the lower id resolves a simultaneous open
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

    def stream_batch(self, stream: PeerStream) -> None:
        """End the batch of frames from one read."""
        if stream.peer is not None:
            self.on_read(ProcessId(stream.peer), stream)
        self._end_batch()

    def stream_closed(self, stream: PeerStream, error: Exception | None) -> None:
        """Reconnect, unless the endpoint is closing or the stream was replaced."""
        timer = self._handshaking.pop(stream, None)
        if timer is not None:
            timer.cancel()
        if stream.peer is None:
            if timer is not None:  # otherwise `stream_opened` has refused it
                self._report_handshake(stream, error)
            if stream.dialled is not None:
                self.dialler.was_refused(stream.dialled)
            return
        peer = ProcessId(stream.peer)
        if stream.failed is not None:
            self.malformed[peer] = self.malformed.get(peer, 0) + 1
            _LOG.warning("stream of member %s closed: %s", self.name_of(peer), stream.failed)
        if self._streams.get(peer) is stream:
            del self._streams[peer]
            if isinstance(error, HandshakeError):
                self.keys.discard(peer)
            elif not self._closing:
                self.keys.discard_later(peer, KEYS_LINGER_S)
            if not self._closing:
                if isinstance(error, OSError) and error.errno in _UNREACHABLE:
                    self.report_unreachable(peer)
                self._notify_disconnected(peer)
            self._connect(peer)

    def _report_handshake(self, stream: PeerStream, error: Exception | None) -> None:
        if not isinstance(error, HandshakeError) or self._closing:
            return
        peer = stream.dialled
        if peer is None:
            self.refusals.add(f"a peer at {stream.host}", str(error))
        elif self.dialler.refused.get(peer):  # the first failure may be a member shutting down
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

    def leave_tunnel(self, peer: ProcessId) -> None:
        """Reconnect to a silent member if its stream has a third host, which may have failed."""
        if self.is_tunnelled(peer):
            self.cut(peer)

    def cut(self, peer: ProcessId) -> None:
        """Abort a member's stream. It reconnects as after any other failure."""
        if (stream := self._streams.get(peer)) is not None:
            stream.abort()
