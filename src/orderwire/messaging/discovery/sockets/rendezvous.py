"""A member's connection to a rendezvous server, for peers that it cannot reach directly.

Every bootstrap server and seed is such a server, on its discovery port. It forwards discovery
messages between the members that are attached to it, and joins two outbound connections into a
tunnel for their data. A member keeps its first discovery address as its name, also behind a NAT
and after its host has changed address. Decision 0140.
"""

import asyncio
import contextlib
import secrets
import socket
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Annotated, Protocol, TypeAlias

import msgspec

from orderwire.base import RemoteProtocolError, parsed
from orderwire.base.backoff import Backoff
from orderwire.messaging.discovery.core.effects import Address
from orderwire.messaging.discovery.sockets.faults import LinkRefusal
from orderwire.messaging.discovery.sockets.frames import FrameKind, SendQueue, frame
from orderwire.messaging.discovery.sockets.settings import TransportSettings, seconds
from orderwire.messaging.discovery.sockets.stream import DiscoveryStream
from orderwire.net.addresses import split_address

VERSION = 1
TICKET_BYTES = 16
TUNNEL_S = 5.0
"""How long both ends have to connect to a tunnel."""
INVITATIONS_MAX = 1_024
"""Tunnels that a member is connecting to at a time."""
SERVER = ""
"""In place of a member's address: the rendezvous server itself."""
_PAUSE_MIN_S, _PAUSE_MAX_S, _PAUSE_REFUSED_S = 0.05, 1.0, 5.0

_Text = Annotated[str, msgspec.Meta(max_length=255)]
_Secret = Annotated[bytes, msgspec.Meta(max_length=TICKET_BYTES)]


class RendezvousAttach(msgspec.Struct, frozen=True, array_like=True):
    """A member's first frame."""

    version: int
    domain: _Text
    address: _Text
    nonce: int
    """As in its direct handshakes."""
    secret: _Secret
    """Known only to the server, which lets its holder take over the address from anywhere."""


class RendezvousAttached(msgspec.Struct, frozen=True, array_like=True):
    """The server's first frame."""

    address: _Text
    """The server's own discovery address."""
    source: _Text
    """The host from which it sees the member connect."""


class Forward(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A discovery message. `peer` is its destination, or from the server its source."""

    peer: _Text
    data: bytes


class Absent(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The destination of a `Forward` is not attached."""

    peer: _Text


class TunnelRequest(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Requests a tunnel to a member."""

    peer: _Text
    number: Annotated[int, msgspec.Meta(ge=1)]


class Ticket(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Admits one connection to a tunnel; empty if there is none. `number` is 0 for the invitee."""

    number: int
    ticket: _Secret


Message: TypeAlias = Forward | Absent | TunnelRequest | Ticket
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)
_decode_attached = msgspec.msgpack.Decoder(RendezvousAttached).decode


def decode(kind: FrameKind, content: bytes | bytearray) -> Message:
    """Parse a frame that follows the first. Raises RemoteProtocolError."""
    if kind is not FrameKind.MESSAGE:
        raise RemoteProtocolError(f"unexpected {kind.name} on a rendezvous connection")
    return parsed(_decoder.decode, content, "invalid rendezvous message")


def send(stream: DiscoveryStream, message: Message, waiting_bytes_max: int) -> bool:
    """Write a message, or return False. A connection with too large a backlog is cut."""
    if stream.unsent_bytes > waiting_bytes_max:
        stream.abort()
    if stream.open:
        outgoing = SendQueue()
        outgoing.add(msgspec.msgpack.encode(message))
        while outgoing:
            stream.write(outgoing.take(waiting_bytes_max))
    return stream.open


class RendezvousOwner(Protocol):
    """The transport, as a rendezvous client uses it."""

    address: Address
    domain: str
    nonce: int
    settings: TransportSettings
    on_tunnel: Callable[[socket.socket], Awaitable[object]] | None

    async def connect_socket(self, address: Address, *, any_source: bool = False) -> socket.socket:
        """Open a TCP connection. Raises OSError."""

    async def start_stream(
        self, address: Address, called: socket.socket, make: Callable[[], DiscoveryStream]
    ) -> None:
        """Run the TLS handshake, if any, and attach the stream. Raises OSError."""

    def forwarded(self, via: "Rendezvous", source: Address, message: bytes) -> None:
        """Take a discovery message."""

    def is_absent(self, address: Address) -> None:
        """Note that a forwarded message had no destination."""

    def was_refused(self, address: Address, refusal: LinkRefusal) -> None:
        """Note why a server has closed the connection."""


class Rendezvous:
    """Stays attached to the server at `contact`. `is_member`: it is a seed, with its own name."""

    def __init__(self, owner: RendezvousOwner, contact: Address, *, is_member: bool) -> None:
        self.contact = self.name = contact
        """`name` is the source of the server's own messages."""
        self.stream: DiscoveryStream | None = None
        """Set while attached."""
        self.is_translated = False
        """Whether the server sees another host than the one in our address."""
        self.is_alias = False
        """Whether `contact` is not the server's discovery address."""
        self.failure = ""
        """Why the server has refused us."""
        self._owner, self._is_member = owner, is_member
        self._loop = asyncio.get_running_loop()
        self.tried: asyncio.Future[None] = self._loop.create_future()
        """Done once the first attempt has succeeded or failed."""
        self._secret = secrets.token_bytes(TICKET_BYTES)
        self._any_source = False
        """Alternates after failures: our address may be on an interface that no longer works."""
        self._changed = asyncio.Event()
        self._numbers = count(1)
        self._requests: dict[int, asyncio.Future[bytes]] = {}
        self._tasks = {self._loop.create_task(self._run())}

    def forward(self, to: Address, message: bytes) -> bool:
        """Send a discovery message through the server; return False if it is not attached."""
        return self._send(Forward(SERVER if to in (self.contact, self.name) else to, message))

    async def open_tunnel(self, to: Address) -> socket.socket:
        """Return a socket whose other end is at this member. Raises OSError."""
        number = next(self._numbers)
        response = self._requests[number] = self._loop.create_future()
        try:
            async with asyncio.timeout(TUNNEL_S):
                if not (self._send(TunnelRequest(to, number)) and (ticket := await response)):
                    raise ConnectionError(f"{self.contact} offers no tunnel to {to}")
                return await self._enter(ticket)
        finally:
            del self._requests[number]

    async def close(self) -> None:
        """Detach, after what was written has gone out."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _send(self, message: Message) -> bool:
        limit = self._owner.settings.waiting_bytes_max
        return self.stream is not None and send(self.stream, message, limit)

    async def _enter(self, ticket: bytes) -> socket.socket:
        tunnel = await self._owner.connect_socket(self.contact, any_source=self._any_source)
        try:
            tunnel.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            tunnel.send(frame(FrameKind.TUNNEL, ticket))
        except OSError:
            tunnel.close()
            raise
        return tunnel

    async def _accept(self, ticket: bytes) -> None:
        with contextlib.suppress(OSError):
            async with asyncio.timeout(TUNNEL_S):
                if (accept := self._owner.on_tunnel) is not None:
                    await accept(await self._enter(ticket))

    async def _run(self) -> None:
        backoff = Backoff(_PAUSE_MIN_S, _PAUSE_MAX_S)
        while True:
            try:
                if await self._attach():
                    backoff.reset()
                else:
                    backoff.increase(_PAUSE_REFUSED_S)
            except OSError:  # a direct connection fails likewise, and reports it
                self._any_source = not self._any_source
                backoff.increase()
            self._have_tried()
            await asyncio.sleep(backoff.delay)

    def _have_tried(self) -> None:
        if not self.tried.done():
            self.tried.set_result(None)

    async def _attach(self) -> bool:
        """Use one connection until it ends; return whether the server accepted it."""
        owner, settings = self._owner, self._owner.settings
        stream = DiscoveryStream(
            self,
            self._loop.time,
            dialled=self.contact,
            message_bytes_max=settings.message_bytes_max,
            silence_s=seconds(settings.silence_ns),
        )
        try:
            async with asyncio.timeout(seconds(settings.connect_ns)):
                called = await owner.connect_socket(self.contact, any_source=self._any_source)
            await owner.start_stream(self.contact, called, lambda: stream)
            async with asyncio.timeout(seconds(settings.hello_ns)):
                await self._until(lambda: stream.peer is not None or not stream.open)
            await self._until(lambda: not stream.open)
        finally:
            self.stream = None
            stream.abort()
        return stream.peer is not None

    async def _until(self, holds: Callable[[], bool]) -> None:
        while not holds():
            self._changed.clear()
            await self._changed.wait()

    def stream_opened(self, stream: DiscoveryStream) -> None:
        """Request to be attached."""
        owner = self._owner
        attach = RendezvousAttach(VERSION, owner.domain, owner.address, owner.nonce, self._secret)
        stream.send(FrameKind.ATTACH, msgspec.msgpack.encode(attach))

    def stream_frame(
        self, stream: DiscoveryStream, kind: FrameKind, content: bytes | bytearray
    ) -> None:
        """Take a frame of the server. Raises RemoteProtocolError."""
        if kind is FrameKind.REFUSED:
            refusal = LinkRefusal.decode(content)
            self.failure = str(refusal)
            self._owner.was_refused(self.contact, refusal)
            stream.abort()
            return
        if stream.peer is None:
            self._take_first(stream, content)
            return
        match decode(kind, content):
            case Forward(peer, data):
                self._owner.forwarded(self, peer or self.name, data)
            case Absent(peer):
                self._owner.is_absent(peer or self.name)
            case Ticket(0, ticket) if len(self._tasks) <= INVITATIONS_MAX:
                self._tasks.add(task := self._loop.create_task(self._accept(ticket)))
                task.add_done_callback(self._tasks.discard)
            case Ticket(number, ticket):
                if (response := self._requests.get(number)) and not response.done():
                    response.set_result(ticket)

    def _take_first(self, stream: DiscoveryStream, content: bytes | bytearray) -> None:
        attached = parsed(_decode_attached, content, "invalid rendezvous handshake")
        self.is_translated = attached.source != split_address(self._owner.address)[0]
        self.is_alias = attached.address != self.contact
        self.name = attached.address if self._is_member else self.contact
        self.stream, self.failure, stream.peer = stream, "", self.contact
        self._changed.set()
        self._have_tried()

    def stream_fed(self, stream: DiscoveryStream) -> None:
        """Nothing to do: one message at most is incomplete."""

    def stream_ready(self, stream: DiscoveryStream) -> None:
        """Nothing to do: messages are written at once."""

    def stream_closed(self, stream: DiscoveryStream, error: Exception | None) -> None:
        """Attach again."""
        self._changed.set()
