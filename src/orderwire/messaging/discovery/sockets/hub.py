"""The server side of `rendezvous`: it forwards discovery messages and joins tunnels.

It opens no connections, and sends only on those that members have opened. A tunnel carries the
members' own handshake and TLS, so the server cannot read encrypted data.
"""

import asyncio
import contextlib
import logging
import secrets
import socket
from collections.abc import Callable

import msgspec

from orderwire.base import LocalProtocolError, RemoteProtocolError, parsed
from orderwire.messaging.discovery.core.effects import Address
from orderwire.messaging.discovery.sockets.faults import (
    LinkFault,
    LinkRefusal,
    PeerFault,
    Reason,
    other_domain,
)
from orderwire.messaging.discovery.sockets.frames import FrameKind
from orderwire.messaging.discovery.sockets.rendezvous import (
    SERVER,
    TICKET_BYTES,
    TUNNEL_S,
    VERSION,
    Absent,
    Forward,
    Message,
    RendezvousAttach,
    RendezvousAttached,
    Ticket,
    TunnelRequest,
    decode,
    send,
)
from orderwire.messaging.discovery.sockets.settings import TransportSettings, seconds
from orderwire.messaging.discovery.sockets.stream import DiscoveryStream
from orderwire.net.addresses import split_address
from orderwire.net.deployment import DEFAULT_DOMAIN
from orderwire.net.fork import close_on_fork
from orderwire.net.keepalive import watch_silence

_LOG = logging.getLogger(__name__)

TUNNELS_MAX = 4_096
_CHUNK_BYTES = 128 << 10
_decode_attach = msgspec.msgpack.Decoder(RendezvousAttach).decode


class RendezvousHub:
    """The members that are attached to one transport.

    Args:
        deliver: Takes a message for the transport's own process.
        nonce_of: Returns the nonce of the process that is directly connected from an address.
    """

    def __init__(
        self,
        address: Address,
        domain: str,
        settings: TransportSettings,
        deliver: Callable[[Address, bytes], None],
        nonce_of: Callable[[Address], int | None],
    ) -> None:
        self.members: dict[DiscoveryStream, RendezvousAttach] = {}
        self.tunnels: set[asyncio.Task[None]] = set()
        self.tunnelled_bytes = 0
        self._address, self._domain, self._settings = address, domain, settings
        self._deliver, self._nonce_of = deliver, nonce_of
        self._loop = asyncio.get_running_loop()
        self._streams: dict[tuple[str, Address], DiscoveryStream] = {}
        self._tickets: dict[bytes, asyncio.Future[socket.socket]] = {}
        self._warned = False

    def attach(self, stream: DiscoveryStream, content: bytes | bytearray) -> None:
        """Take a member's first frame. Raises RemoteProtocolError."""
        member = parsed(_decode_attach, content, "invalid rendezvous handshake")
        if member.version != VERSION:
            raise RemoteProtocolError(f"rendezvous version {member.version}, expected {VERSION}")
        # The default domain's server is that of `orderwire up`, which has other domains too.
        if self._domain not in (member.domain, DEFAULT_DOMAIN):
            raise other_domain(member.domain, self._domain)
        try:
            is_there = split_address(member.address)[0] == stream.source
        except LocalProtocolError as error:
            raise PeerFault(LinkFault.STRANGER, str(error)) from None
        old = self._streams.get((member.domain, member.address))
        if old is not None:
            is_free = secrets.compare_digest(self.members[old].secret, member.secret)
        else:
            is_free = self._nonce_of(member.address) in (None, member.nonce)
            is_free &= member.address != self._address or self._nonce_of(SERVER) == member.nonce
        if not (is_there or is_free):
            why = f"another member already has the address {member.address}"
            raise PeerFault(
                LinkFault.STRANGER, why, LinkRefusal(Reason.IN_USE, f"{why}; use another port")
            )
        if old is not None:
            self.detach(old)
            old.abort()
        self.members[stream] = member
        self._streams[member.domain, member.address] = stream
        stream.send(
            FrameKind.ATTACH,
            msgspec.msgpack.encode(RendezvousAttached(self._address, stream.source)),
        )

    def detach(self, stream: DiscoveryStream) -> None:
        """Forget a connection, if it is a member's."""
        if (member := self.members.pop(stream, None)) is not None:
            del self._streams[member.domain, member.address]

    def has(self, address: Address) -> bool:
        """Whether this member of our own domain is attached."""
        return (self._domain, address) in self._streams

    def forward(self, to: Address, message: bytes) -> bool:
        """Send a message of our own process; return False if the member is not attached."""
        return self._send(self._streams.get((self._domain, to)), Forward(SERVER, message))

    def take(self, stream: DiscoveryStream, kind: FrameKind, content: bytes | bytearray) -> None:
        """Take a frame of an attached member. Raises RemoteProtocolError."""
        member = self.members[stream]
        match decode(kind, content):
            case Forward("", data) if member.domain == self._domain:
                self._deliver(member.address, data)
            case Forward("", _):
                raise other_domain(member.domain, self._domain)
            case Forward(peer, data):
                target = self._streams.get((member.domain, peer))
                if not self._send(target, Forward(member.address, data)):
                    self._send(stream, Absent(peer))
            case TunnelRequest(peer, number):
                self._pair_tunnel_ends(stream, number, self._streams.get((member.domain, peer)))
            case other:
                raise RemoteProtocolError(f"{type(other).__name__} is not for a server")

    def enter(self, ticket: bytes, accepted: socket.socket) -> bool:
        """Use a duplicate of a socket as one end of a tunnel; return False for a wrong ticket."""
        if (end := self._tickets.pop(ticket, None)) is None or end.done():
            return False
        own = accepted.dup()
        close_on_fork(own)
        end.set_result(own)
        return True

    async def close(self) -> None:
        """End all tunnels."""
        await asyncio.sleep(0)  # so that each has started, and releases its sockets
        for task in self.tunnels:
            task.cancel()
        await asyncio.gather(*self.tunnels, return_exceptions=True)

    def _send(self, stream: DiscoveryStream | None, message: Message) -> bool:
        return stream is not None and send(stream, message, self._settings.waiting_bytes_max)

    def _pair_tunnel_ends(
        self, stream: DiscoveryStream, number: int, other: DiscoveryStream | None
    ) -> None:
        if (full := len(self.tunnels) >= TUNNELS_MAX) and not self._warned:
            self._warned = True
            _LOG.warning("refusing tunnels: the limit of %d is reached", TUNNELS_MAX)
        if other is None or full:
            self._send(stream, Ticket(number, b""))
            return
        ends = {secrets.token_bytes(TICKET_BYTES): self._loop.create_future() for _ in range(2)}
        self._tickets |= ends
        first, second = ends
        self._send(stream, Ticket(number, first))
        self._send(other, Ticket(0, second))
        self.tunnels.add(task := self._loop.create_task(self._tunnel(ends)))
        task.add_done_callback(self.tunnels.discard)

    async def _tunnel(self, ends: "dict[bytes, asyncio.Future[socket.socket]]") -> None:
        copying: list[asyncio.Task[None]] = []
        try:
            if not (await asyncio.wait(ends.values(), timeout=TUNNEL_S))[1]:
                one, other = (end.result() for end in ends.values())
                for pair in ((one, other), (other, one)):
                    copying.append(self._loop.create_task(self._copy(*pair)))
                await asyncio.wait(copying, return_when=asyncio.FIRST_COMPLETED)
                await asyncio.wait(copying, timeout=TUNNEL_S)
        finally:
            for task in copying:
                task.cancel()
            await asyncio.gather(*copying, return_exceptions=True)
            for ticket, end in ends.items():
                self._tickets.pop(ticket, None)
                if end.done():
                    end.result().close()

    async def _copy(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            watch_silence(source, seconds(self._settings.silence_ns))
            while data := await self._loop.sock_recv(source, _CHUNK_BYTES):
                await self._loop.sock_sendall(target, data)
                self.tunnelled_bytes += len(data)
                await asyncio.sleep(0)  # neither call yields while its socket is ready
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_WR)
