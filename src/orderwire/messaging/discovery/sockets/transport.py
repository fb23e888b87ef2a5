"""Carries discovery messages over TCP or TLS, and bounds the resources that peers can use."""

import asyncio
import contextlib
import ipaddress
import logging
import secrets
import socket
import ssl
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import lru_cache, partial
from itertools import count
from typing import Self

from orderwire.base import LocalProtocolError, RemoteProtocolError
from orderwire.base.caches import trim
from orderwire.messaging.discovery.core.effects import Address
from orderwire.messaging.discovery.sockets.dialling import DialSession, DiscoveryDialler
from orderwire.messaging.discovery.sockets.faults import (
    LinkFault,
    LinkRefusal,
    PeerFault,
    Reason,
    fault_of,
    other_domain,
)
from orderwire.messaging.discovery.sockets.frames import VERSION, DiscoveryHello, FrameKind
from orderwire.messaging.discovery.sockets.hub import RendezvousHub
from orderwire.messaging.discovery.sockets.link import DiscoveryLink
from orderwire.messaging.discovery.sockets.listener import BoundedCounter, DiscoveryListener
from orderwire.messaging.discovery.sockets.rendezvous import SERVER, Rendezvous
from orderwire.messaging.discovery.sockets.securing import secure
from orderwire.messaging.discovery.sockets.settings import TransportSettings, seconds
from orderwire.messaging.discovery.sockets.stream import DiscoveryStream
from orderwire.net.addresses import (
    advertised,
    family_of,
    is_assigned,
    is_bindable,
    is_loopback,
    is_wildcard,
    join_address,
    looked_up,
    source_for,
    split_address,
)
from orderwire.net.connecting import attach_connected, connect_socket
from orderwire.net.fork import close_on_fork
from orderwire.net.security.tls_layer import SAME_CA, TlsRefusals, explain
from orderwire.net.tls import Credentials

_LOG = logging.getLogger(__name__)

_TICK_S = 1.0
"""Interval between checks of the connections' timeouts."""
DIVERT_S = 0.5
"""Messages go through a rendezvous server if a host has not accepted a connection by then."""
ATTACH_S = 1.0
"""How long joining waits for a rendezvous server."""
_RELAYED_MAX = 65_536
_CERTIFICATE_REFUSED = (
    "it closed the connection after the TLS handshake, so it probably rejects this member's "
    "certificate as revoked, expired or from another CA"
)


class DiscoveryTransport:
    """One process's endpoint in a discovery domain. Create it with `open`.

    Messages to one address arrive at most once and in order, except that urgent ones may overtake.
    After `unreachable(address)` is called, earlier messages to that address may have been lost.
    """

    def __init__(
        self,
        listener: socket.socket,
        address: Address,
        source: str,
        domain: str,
        settings: TransportSettings,
        credentials: Credentials | None,
    ) -> None:
        self.source = source
        """The local host of our outgoing connections and data sockets.

        It is a wildcard if we serve all interfaces, or if the advertised address belongs to a NAT.
        """
        self.address = address
        """The advertised address, which also identifies this process to its peers."""
        self.domain = domain
        self.settings = settings
        self.dropped = BoundedCounter()
        """Messages that were posted and never written, by address."""
        self.last_failure = ""
        """The address and reason of the latest failure."""
        self.closing = False
        context = None if credentials is None else credentials.server
        self._listener = DiscoveryListener(listener, lambda: self._stream(None), settings, context)
        self._credentials = credentials
        self._untrusted = TlsRefusals()
        self.nonce = secrets.randbits(64)
        self.hub = RendezvousHub(address, domain, settings, self._from_attached, self._nonce_of)
        self._listener.enter_tunnel = self.hub.enter
        self.rendezvous: list[Rendezvous] = []
        self.on_tunnel: Callable[[socket.socket], Awaitable[object]] | None = None
        """Takes our end of a tunnel that another member has requested."""
        self.on_refused: Callable[[Address, LinkRefusal], None] | None = None
        """Called when the bootstrap server or a seed refuses us."""
        self._contacts: Sequence[Address] = ()
        self._contacts_are_members = False
        self._relayed: dict[Address, tuple[RendezvousHub | Rendezvous, float]] = {}
        """For each address that cannot be reached directly: its route, and its time of last use."""
        self.next_turn = count(1).__next__
        self._loop = asyncio.get_running_loop()
        self._dialler = DiscoveryDialler(
            self._connect,
            connect_s=seconds(settings.connect_ns),
            attempt_s=seconds(settings.attempt_ns),
            attempts_max=settings.attempts_max,
            half_open_max=settings.half_open_max,
            waiting_max=settings.dialling_max,
        )
        self._links: dict[Address, DiscoveryLink] = {}
        self._streams: set[DiscoveryStream] = set()
        self._dirty: dict[DiscoveryLink, None] = {}
        self._held_bytes = 0
        self._waiting_bytes = 0
        """An upper bound on the bytes in all send queues."""
        self._ticker: asyncio.TimerHandle | None = None
        self._link_ended = asyncio.Event()
        self._message: Callable[[Address, bytes | bytearray], None] | None = None
        self._unreachable: Callable[[Address], None] | None = None

    @classmethod
    async def open(
        cls,
        address: Address,
        *,
        domain: str,
        settings: TransportSettings | None = None,
        credentials: Credentials | None = None,
        advertise: Address | None = None,
        insecure: bool = False,
        named: Callable[[], Awaitable[str]] | None = None,
    ) -> Self:
        """Bind an address; port 0 is any free port.  Nothing is accepted before `start`.

        `advertise` is the address for peers, a host with or without a port. A wildcard `address`
        needs that, or else serves all interfaces under the host that `named()` returns. An address
        other than loopback requires `credentials` or `insecure`.
        Raises LocalProtocolError, and OSError when the address cannot be bound.
        """
        host, _ = split_address(address)
        if not (is_loopback(host) or credentials is not None or insecure):
            raise LocalProtocolError(
                f"{address} is reachable from other machines, and without TLS this listener "
                "neither encrypts nor authenticates: listen on 127.0.0.1, pass credentials=, or "
                "pass insecure=True if you trust this network"
            )
        if not 0 < len(domain.encode()) <= 255:
            raise LocalProtocolError(f"domain {domain!r} must have 1 to 255 bytes")
        family, where = await looked_up(address)
        listener = socket.socket(family, socket.SOCK_STREAM)
        try:
            close_on_fork(listener)
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.setblocking(False)
            if where[0] == "::":
                listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
            listener.bind(where)
            bound_host, bound_port = listener.getsockname()[:2]
            is_any = ipaddress.ip_address(bound_host).is_unspecified
            source = bound_host
            if advertise is not None:
                known_as = await advertised(advertise, bound_port)
                host, _ = split_address(known_as)
                if is_any and is_bindable(host):
                    source = host
            elif is_any and named is not None:
                known_as = join_address(await named(), bound_port)
            elif is_any:
                raise LocalProtocolError(
                    f"peers cannot connect to the wildcard address {address}; set advertise to a "
                    "reachable address"
                )
            else:
                known_as = join_address(bound_host, bound_port)
            settings = settings or TransportSettings()
            return cls(listener, known_as, source, domain, settings, credentials)
        except BaseException:
            listener.close()
            raise

    def start(
        self,
        message: Callable[[Address, bytes | bytearray], None],
        unreachable: Callable[[Address], None],
    ) -> None:
        """Set the callbacks and start accepting connections."""
        self._message = message
        self._unreachable = unreachable
        self._listener.start()

    async def attach(
        self, contacts: Sequence[Address], *, members: bool, now: bool = False
    ) -> None:
        """Use the bootstrap server or the seeds (`members`) to reach peers indirectly.

        Unless `now`, a process on loopback waits until a contact turns out to serve other networks.
        """
        self._contacts = contacts
        self._contacts_are_members = members
        if contacts and (now or not is_loopback(self.source)):
            self._attach()
            await asyncio.wait([each.tried for each in self.rendezvous], timeout=ATTACH_S)

    def _attach(self) -> None:
        if not self.rendezvous and not self.closing:
            members = self._contacts_are_members
            self.rendezvous = [Rendezvous(self, each, is_member=members) for each in self._contacts]
            self._tick_later()

    async def open_tunnel(self, to: Address) -> socket.socket:
        """Return a connection to this member through a rendezvous server. Raises OSError."""
        for each in self.rendezvous:
            with contextlib.suppress(OSError):
                return await each.open_tunnel(to)
        raise ConnectionError(f"no rendezvous server leads to {to}")

    def _route_to(self, to: Address) -> RendezvousHub | Rendezvous | None:
        """Return an indirect route that may lead to an address."""
        attached = [each for each in self.rendezvous if each.stream is not None]
        for each in attached:
            if to in (each.contact, each.name):
                return each
        if self.hub.has(to):
            return self.hub
        return attached[0] if attached and to not in self._contacts else None

    def _post_indirectly(self, to: Address, message: bytes) -> bool:
        """Forward a message if a direct connection is known to fail."""
        via, used = self._relayed.pop(to, (None, 0.0))
        if via is None or self._loop.time() - used > seconds(self.settings.idle_ns):
            via = self._route_to(to) if self.rendezvous else None
            if not isinstance(via, Rendezvous) or to in self._links:
                return False
            if not (via.is_translated or (via.is_alias and to == via.contact)):
                return False
        if not via.forward(to, message):
            return False
        self._relay(to, via)
        return True

    def _relay(self, address: Address, via: RendezvousHub | Rendezvous) -> None:
        trim(self._relayed, _RELAYED_MAX - 1)
        self._relayed[address] = via, self._loop.time()

    def _divert(self, link: DiscoveryLink) -> bool:
        if (via := self._route_to(link.address)) is None:
            return False
        self._move_queue(link, via)
        return True

    def _move_queue(self, link: DiscoveryLink, via: RendezvousHub | Rendezvous) -> None:
        messages = link.outgoing.take_whole()
        link.abort()
        self._relay(link.address, via)
        for message in messages:
            via.forward(link.address, message)

    def _divert_if_slow(self, link: DiscoveryLink, session: DialSession) -> None:
        if not (session.ended or session.established or link.has_candidates):
            self._divert(link)

    def forwarded(self, via: RendezvousHub | Rendezvous, source: Address, message: bytes) -> None:
        """Receive a forwarded message, whose sender no longer tries to connect directly."""
        if (link := self._links.get(source)) is not None:
            was_connected = link.chosen is not None
            self._move_queue(link, via)
            if was_connected:
                self._report_unreachable(source)
        self._relay(source, via)
        if self._message is not None and not self.closing:
            self._message(source, message)

    def _from_attached(self, source: Address, message: bytes) -> None:
        self.forwarded(self.hub, source, message)

    def _nonce_of(self, address: Address) -> int | None:
        if address == SERVER:
            return self.nonce
        link = self._links.get(address)
        return link.chosen.hello.nonce if link and link.chosen and link.chosen.hello else None

    def is_absent(self, address: Address) -> None:
        """Report an address as unreachable, because a rendezvous server does not know it either."""
        self._relayed.pop(address, None)
        self.dropped.note(address)
        self._report_unreachable(address)

    def was_refused(self, address: Address, refusal: LinkRefusal) -> None:
        """React to a refusal by the bootstrap server or a seed."""
        if address in self._contacts:
            if refusal.reason is Reason.ADDRESS:
                self._attach()
            if self.on_refused is not None:
                self.on_refused(address, refusal)

    def post(self, to: Address, message: bytes, *, urgent: bool = False) -> None:
        """Send a message, connecting first if necessary.

        An invalid address is reported through `unreachable`, not raised. Raises LocalProtocolError
        if the message is too large.
        """
        if len(message) > self.settings.message_bytes_max:
            raise LocalProtocolError(
                f"message of {len(message)} bytes to {to} is too large; at most "
                f"{self.settings.message_bytes_max}"
            )
        if self.closing:
            self.dropped.note(to)
            return
        if to == self.address:
            self.dropped.note(to)
            self._loop.call_soon(self._report_unreachable, to)
            return
        if (self._relayed or self.rendezvous) and self._post_indirectly(to, message):
            return
        link = self._link(to)
        link.post(message, urgent=urgent)
        self._waiting_bytes += len(message)
        if (
            link.outgoing.waiting_bytes > self.settings.waiting_bytes_max
            or self._waiting_bytes > self.settings.waiting_total_bytes_max
        ):
            self._trim_queues(link)

    def _trim_queues(self, link: DiscoveryLink) -> None:
        settings = self.settings
        while link.outgoing.waiting_bytes > settings.waiting_bytes_max:
            if not link.outgoing.drop_oldest():
                break
            self.dropped.note(link.address)
        waiting = {each: each.outgoing.waiting_bytes for each in self._links.values()}
        while sum(waiting.values()) > settings.waiting_total_bytes_max:
            largest = max(waiting, key=waiting.__getitem__)
            if not largest.outgoing.drop_oldest():
                break
            self.dropped.note(largest.address)
            waiting[largest] = largest.outgoing.waiting_bytes
        self._waiting_bytes = sum(waiting.values())

    @property
    def refusals(self) -> BoundedCounter:
        """Connections refused or closed because of a peer's error, by host."""
        return self._listener.refusals

    def connection_failures(self) -> list[str]:
        """Describe the last failed connection in each direction."""
        failures = {"to": self.last_failure, "from": self._listener.last_refusal}
        return [f"discovery connection failed {way} {why}" for way, why in failures.items() if why]

    @property
    def faults(self) -> Counter[LinkFault]:
        """Connections refused or closed because of a peer's error, by category."""
        return self._listener.faults

    @property
    def connections(self) -> list[Address]:
        """The directly connected addresses, in ascending order."""
        return sorted(each.address for each in self._links.values() if each.chosen)

    @property
    def open_sockets(self) -> int:
        """Number of connections that are open or being opened, whether chosen or not."""
        return len(self._streams) + len(self._listener.tasks) + self._dialler.half_open

    @property
    def held_bytes(self) -> int:
        """Buffered bytes of all incomplete incoming messages."""
        return self._held_bytes

    async def close(self) -> None:
        """Flush the queues, send END and close. Links that outlast `close_ns` are aborted."""
        if self.closing:
            return
        self.closing = True
        await self._listener.close()
        for link in list(self._links.values()):
            self.dirty(link)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds(self.settings.close_ns)):
                while self._links:
                    self._link_ended.clear()
                    await self._link_ended.wait()
        for link in list(self._links.values()):
            self._count_dropped(link, len(link.outgoing))
            link.abort()
        self._links.clear()
        for stream in list(self._streams):
            if stream.open:
                stream.abort()
        await self._dialler.close()
        await asyncio.gather(self.hub.close(), *(each.close() for each in self.rendezvous))
        if self._ticker is not None:
            self._ticker.cancel()
        # Wait for `connection_lost`, or the sockets are left to the garbage collector.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds(self.settings.close_ns)):
                while self._streams:
                    await asyncio.sleep(0)

    # Connecting and accepting.

    def _link(self, address: Address) -> DiscoveryLink:
        link = self._links.get(address)
        if link is None:
            link = self._links[address] = DiscoveryLink(self, self.address, address)
            link.divert = self._divert
        return link

    def _stream(self, dialled: Address | None) -> DiscoveryStream:
        return DiscoveryStream(
            self,
            self._loop.time,
            dialled=dialled,
            message_bytes_max=self.settings.message_bytes_max,
            silence_s=seconds(self.settings.silence_ns),
        )

    async def _connect(self, address: Address, established: Callable[[], None]) -> None:
        task = asyncio.current_task()
        assert task is not None

        def create_stream() -> DiscoveryStream:
            stream = self._stream(address)
            stream.attempt = task
            return stream

        called = await self.connect_socket(address)
        established()
        await self.start_stream(address, called, create_stream)

    async def connect_socket(self, address: Address, *, any_source: bool = False) -> socket.socket:
        """Open a TCP connection. Raises OSError."""
        try:
            host, port = _numeric(address)
        except LocalProtocolError as error:  # The address came from a peer, not from the caller.
            raise OSError(str(error)) from None
        source = source_for(self.source, host)
        binds = source and (is_loopback(source[0]) or not any_source)
        return await connect_socket(family_of(host), (host, port), source if binds else None)

    async def start_stream(
        self, address: Address, called: socket.socket, make: Callable[[], DiscoveryStream]
    ) -> None:
        """Run the TLS handshake, if any, and attach the stream. Raises OSError."""
        attach = partial(attach_connected, connected=called)
        try:
            await secure(attach, make, self._credentials, seconds(self.settings.hello_ns))
        except ssl.SSLError as error:
            self._untrusted.add(address, explain(error))
            if error.errno == ssl.SSL_ERROR_SSL:
                self.was_refused(address, LinkRefusal(Reason.PERMANENT, explain(error)))
            raise OSError(explain(error)) from error
        except ConnectionResetError as error:
            raise ConnectionResetError(explain(error)) from error

    # Stream callbacks.

    def stream_opened(self, stream: DiscoveryStream) -> None:
        """Register a connection. The side that opened it sends the first HELLO."""
        self._streams.add(stream)
        self._tick_later()
        if stream.dialled is None:
            self._listener.opened(stream)
            return
        link = self._links.get(stream.dialled)
        if link is None or link.session is None or stream.attempt not in link.session.attempts:
            stream.abort()
            return
        del link.session.attempts[stream.attempt]
        link.joined(stream)

    def stream_frame(
        self, stream: DiscoveryStream, kind: FrameKind, content: bytes | bytearray
    ) -> None:
        """Take one frame.  Raises RemoteProtocolError."""
        if stream in self.hub.members:
            self.hub.take(stream, kind, content)
            return
        if stream.hello is None:
            self._take_first(stream, kind, content)
            return
        assert stream.peer is not None
        link = self._links.get(stream.peer)
        if link is None:
            raise RemoteProtocolError(
                f"unexpected {kind.name} from {stream.peer} after the link closed"
            )
        if kind is FrameKind.MESSAGE:
            if link.chosen is not stream or stream.got_bye:
                raise RemoteProtocolError(
                    f"a message from {stream.peer} on a connection that is not the chosen one"
                )
            if self._message is not None:
                self._message(link.address, content)
        elif kind is FrameKind.CHOSEN:
            link.told(stream)
        elif kind in (FrameKind.BYE, FrameKind.END):
            link.bye(stream, ends=kind is FrameKind.END)
        elif kind is FrameKind.BYE_ACK:
            link.acknowledged(stream)
        else:
            raise RemoteProtocolError(
                f"unexpected {kind.name} from {stream.peer} after the handshake"
            )

    def _take_first(
        self, stream: DiscoveryStream, kind: FrameKind, content: bytes | bytearray
    ) -> None:
        if kind is FrameKind.REFUSED and stream.dialled is not None:
            refusal = LinkRefusal.decode(content)
            self.was_refused(stream.dialled, refusal)
            self.stream_closed(stream, refusal)
            stream.abort()
        elif kind is FrameKind.ATTACH and stream.dialled is None:
            self.hub.attach(stream, content)
            self._listener.known(stream)
        else:
            self._take_hello(stream, DiscoveryHello.decode(bytes(content)))

    def _take_hello(self, stream: DiscoveryStream, hello: DiscoveryHello) -> None:
        if hello.domain != self.domain:
            raise other_domain(hello.domain, self.domain)
        if hello.to != self.address:
            why = f"the peer connected to {hello.to}, but the advertised address is {self.address}"
            told = LinkRefusal(Reason.ADDRESS, f"{hello.to} is not the address that it advertises")
            raise PeerFault(LinkFault.STRANGER, why, told)
        if hello.address == self.address or hello.nonce == self.nonce:
            raise PeerFault(LinkFault.STRANGER, "the peer claims this participant's identity")
        if stream.dialled is not None:
            if hello.address != stream.dialled:
                raise PeerFault(
                    LinkFault.STRANGER,
                    f"the peer at {stream.dialled} advertises a different address, {hello.address}",
                )
        else:
            try:
                host, _ = _numeric(hello.address)
            except LocalProtocolError as error:
                raise PeerFault(LinkFault.STRANGER, str(error)) from None
            if host != stream.source:
                why = f"advertises {hello.address} but connects from another host, {stream.source}"
                told = LinkRefusal(Reason.ADDRESS, f"this member {why}")
                raise PeerFault(LinkFault.STRANGER, f"the peer {why}", told)
            self._listener.known(stream)
        stream.hello = hello
        self._relayed.pop(hello.address, None)
        self._link(hello.address).greeted(stream)

    def stream_fed(self, stream: DiscoveryStream) -> None:
        """Account for the stream's incomplete message, and enforce `held_bytes_max`."""
        held = stream.held_bytes
        self._held_bytes += held - stream.counted_bytes
        stream.counted_bytes = held
        if self._held_bytes > self.settings.held_bytes_max:
            why = f"reassembly buffer full: {self._held_bytes} bytes of incomplete messages"
            self._cut(stream, LinkFault.OVERSIZED, why)

    def stream_ready(self, stream: DiscoveryStream) -> None:
        """Resume writing."""
        link = self._links.get(stream.peer or "")
        if link is not None and link.chosen is stream:
            link.pump()

    def stream_closed(self, stream: DiscoveryStream, error: Exception | None) -> None:
        """Unregister a connection, and notify its link."""
        if stream not in self._streams:
            return
        self._streams.discard(stream)
        self._held_bytes -= stream.counted_bytes
        if stream.dialled is None:
            self._listener.gone(stream)
            self.hub.detach(stream)
        told = error.told if isinstance(error, PeerFault) else None
        # On a wildcard or with attached members, peers come by other addresses and then attach.
        serves_many = is_wildcard(self.source) or bool(self.rendezvous)
        is_expected = serves_many and told is not None and told.reason is Reason.ADDRESS
        if isinstance(error, RemoteProtocolError) and not is_expected:
            self._listener.refuse(stream.source, fault_of(error), str(error))
        link = self._links.get(stream.peer or "")
        if link is not None:
            why = str(error or "") or "the other side closed the connection"
            if stream.hello is None and not isinstance(error, RemoteProtocolError | LinkRefusal):
                why = f"{why}; check the domain name, and that {SAME_CA}"
                if self._credentials is not None:
                    why = _CERTIFICATE_REFUSED
            link.lost(stream, why)

    def _cut(self, stream: DiscoveryStream, fault: LinkFault, why: str) -> None:
        """Close a connection because of a peer's error."""
        self.stream_closed(stream, PeerFault(fault, why))
        stream.abort()

    # Link callbacks.

    def greet(self, stream: DiscoveryStream, link: DiscoveryLink) -> None:
        """Send HELLO on this connection, unless it was sent already."""
        if not stream.greeted:
            stream.greeted = True
            fields = VERSION, self.domain, self.address, link.address, self.nonce, link.turn
            stream.send(FrameKind.HELLO, DiscoveryHello(*fields, acknowledges_bye=True).encode())

    def dial(self, link: DiscoveryLink, session: DialSession) -> None:
        """Start connecting, or queue the session if too many attempts are in flight."""
        self._dialler.dial(link, session)
        if self.rendezvous or self.hub.members:  # `call_soon` lets a pending result go first
            check = partial(self._divert_if_slow, link, session)
            session.timers.append(self._loop.call_later(DIVERT_S, self._loop.call_soon, check))

    def dirty(self, link: DiscoveryLink) -> None:
        """Flush the link in the next event-loop iteration, so that its messages share a write."""
        if not self._dirty:
            self._loop.call_soon(self._flush)
        self._dirty[link] = None

    def _flush(self) -> None:
        dirty = self._dirty
        self._dirty = {}
        for link in dirty:
            link.pump()

    def failed(self, link: DiscoveryLink, why: str, dropped: int) -> None:
        """Report that an address is unreachable."""
        self._count_dropped(link, dropped)
        self.last_failure = f"{link.address}: {why}"
        _LOG.debug("%s is unreachable: %s", link.address, why)
        self._report_unreachable(link.address)

    def _count_dropped(self, link: DiscoveryLink, count: int) -> None:
        if count:
            self.dropped.note(link.address, count)

    def _report_unreachable(self, address: Address) -> None:
        if self._unreachable is not None and not self.closing:
            self._unreachable(address)

    def ended(self, link: DiscoveryLink) -> None:
        """Remove an idle link."""
        if self._links.get(link.address) is link:
            del self._links[link.address]
            self._link_ended.set()

    # Time limits.

    def _tick_later(self) -> None:
        if self._ticker is None:
            self._ticker = self._loop.call_later(_TICK_S, self._tick)

    def _tick(self) -> None:
        self._ticker = None
        now = self._loop.time()
        for stream in list(self._streams):
            if stream.open:
                self._check_timeouts(stream, now)
        self._check_addresses()
        if self._streams or self.rendezvous:
            self._tick_later()

    def _check_addresses(self) -> None:
        """End the connections from an address that this host has lost, sooner than TCP would."""
        streams = [*self._streams, *(each.stream for each in self.rendezvous if each.stream)]
        for host in {stream.local_host for stream in streams}:
            if not (is_loopback(host) or is_assigned(host)):
                for stream in streams:
                    if stream.local_host == host:
                        stream.abort()

    def _check_timeouts(self, stream: DiscoveryStream, now: float) -> None:
        settings = self.settings
        link = self._links.get(stream.peer or "")
        if stream not in self.hub.members and (link is None or link.chosen is not stream):
            if now - stream.opened > seconds(settings.hello_ns):
                self._cut(stream, LinkFault.SILENT, "handshake timed out")
            return
        held = stream.held_bytes
        if held:
            granted_s = seconds(settings.frame_ns) + held / settings.frame_bytes_per_s_min
            if now - stream.begun > granted_s:
                self._cut(
                    stream, LinkFault.SLOW, f"receive timed out after {held} bytes of a message"
                )
                return
        if stream.stuck_s(now) > seconds(settings.stuck_ns):
            self._cut(
                stream, LinkFault.SLOW, f"send timed out with {stream.unsent_bytes} bytes unsent"
            )
        elif stream.said_bye:
            if now - stream.used > seconds(settings.hello_ns):
                self._cut(stream, LinkFault.SILENT, "timed out waiting for a response to BYE")
        elif now - stream.used > seconds(settings.idle_ns) and link and not link.outgoing:
            link.leave()


@lru_cache(4_096)
def _numeric(address: Address) -> tuple[str, int]:
    """Return host and port. Host names are refused, so that a peer cannot cause DNS lookups.

    Raises LocalProtocolError.
    """
    host, port = split_address(address)
    try:
        ipaddress.ip_address(host)
    except ValueError:
        raise LocalProtocolError(
            f"address {address!r} must have a numeric host, as in 127.0.0.1:7400"
        ) from None
    return host, port
