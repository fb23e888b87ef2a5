"""One member's UDP socket and TCP listener, and the dispatch of their input to links."""

import asyncio
import contextlib
import socket
import struct
import time
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import Self

from orderwire.base import NS_PER_S, Instant, LocalProtocolError, ProcessId, RemoteProtocolError
from orderwire.messaging.transport import frames, local_pairing
from orderwire.messaging.transport.binding import EndpointSettings, bind, predicts
from orderwire.messaging.transport.channel import Channel
from orderwire.messaging.transport.congestion import NEVER
from orderwire.messaging.transport.connections import Connections
from orderwire.messaging.transport.frames import HEAD, HEAD_BYTES, DatagramKind, Way
from orderwire.messaging.transport.link import WINDOW_BYTES_MAX, Lane, Link
from orderwire.messaging.transport.liveness import LivenessTimer
from orderwire.messaging.transport.local_links import LocalLinks
from orderwire.messaging.transport.path import Path
from orderwire.messaging.transport.pausing import Pausing
from orderwire.messaging.transport.prediction.receiving import ReceivePredictor
from orderwire.messaging.transport.presence import LinkPresence
from orderwire.messaging.transport.segments import SegmentRun
from orderwire.messaging.transport.stream import TOKEN_BYTES, PeerStream, StreamHello
from orderwire.net.accepting import accept_no_more, turns
from orderwire.net.addresses import is_assigned, is_loopback, join_address, looked_up, unmapped
from orderwire.net.allocator import retain_freed_memory
from orderwire.net.clock import GroupClock
from orderwire.net.datagram import (
    Address,
    DatagramSocket,
    as_received,
    datagram_bytes,
    open_multicast_socket,
    send_multicasts_on,
)
from orderwire.net.impairment import DrawnFates, Fates, Impairer, Impairment
from orderwire.net.tls import Credentials
from orderwire.net.turn import LoopTurn

CHANNELS_MAX = 0xFFFF
TAIL_PROBE_S = 0.003
"""Delay of `Link.probe_tails`, so that probes do not compete with the messages and replies."""
KEEPALIVE_S = 15.0
"""Interval of the datagrams that keep a NAT's mapping or a firewall's state alive."""
_FIRST_SIGNAL = int(DatagramKind.PROBE)
_LIVENESS_MARK = 0
"""A MARK with this number is a liveness probe."""
_NOT_LOCAL = False
"""The predictor's `is_local` argument."""
_KEEPALIVE = struct.Struct(f"<4sH{TOKEN_BYTES}s")
"""Member id and `StreamHello.token`, which identify the sending port. The shortest header."""
_KEEPALIVE_MAGIC = b"\xffOWH"


class Endpoint:
    """One member's transport. Create it with `await Endpoint.open(...)`."""

    def __init__(
        self,
        me: ProcessId,
        clock: GroupClock,
        settings: EndpointSettings,
        server: asyncio.Server | None,
        udp: socket.socket,
        offload: bool,
        impairment: Impairment | Fates | None,
    ) -> None:
        self.me = me
        self.clock = clock
        self.session = time.time_ns()
        """This incarnation: larger than earlier ones, unless the clock was set back."""
        self.started: Instant = clock.now()
        """When this incarnation began."""
        self.settings = settings
        self.address: Address = udp.getsockname()[:2]
        self._udp_host = self.address[0]
        self.unknown = 0
        """Datagrams dropped for an unknown source address."""
        self.rejected: Counter[str] = Counter()
        """With credentials: datagrams dropped as "altered", "replayed" or "foreign"."""
        self.overhead_bytes = 0
        """What encryption adds to each datagram."""
        self.multicasts = settings.multicast is not None
        self.is_impaired = impairment is not None
        """Whether datagrams get simulated faults, which other paths would avoid."""
        self.predicts = predicts(settings)
        """Whether header prediction is on."""
        self.on_authenticated: Callable[[ProcessId], None] = lambda peer: None
        """Called in each handshake, before the messages that are queued for the peer are sent."""
        self._loop = asyncio.get_running_loop()
        self._server = server
        self.connections = Connections(
            me,
            self.session,
            self.address[0],
            silence_s=settings.silence_s,
            known=lambda peer: self._links[peer].first_session,
            is_over=self._is_superseded,
            welcome=self._on_handshake,
            parted=self._on_disconnected,
            data=self._over_stream,
            settled=self._end_batch,
        )
        self._turn = LoopTurn()
        self._udp = DatagramSocket(
            udp,
            offload=offload,
            received=self._received,
            drained=self._end_batch,
            now=clock.now,
            merged=self._merged,
            turn=self._turn,
        )
        self.shorten_drain = self._turn.shorten
        self.call_soon = self._turn.call_soon
        """Schedules an application callback for a message that has just been received."""
        self._group: DatagramSocket | None = None
        self._impairer: Impairer | None = None
        if impairment is not None:
            fates = DrawnFates(impairment, me) if isinstance(impairment, Impairment) else impairment
            self._impairer = Impairer(fates, self._send_now, clock.monotonic_ns)
        self._links: dict[ProcessId, Link] = {}
        self._by_address: dict[Address, Link] = {}
        self._addresses: dict[ProcessId, Address] = {}
        """Where each member's datagrams come from and go to. Port 0 if that is unknown."""
        self._listed: dict[ProcessId, Address] = {}
        self._dialled: set[ProcessId] = set()
        """Remote members that this one dialled. They get keepalives, as a NAT may lie between."""
        self._keepalive: asyncio.TimerHandle | None = None
        self.connections.locate = self._choose_address
        self._paths: dict[ProcessId, Path] = {}
        self._channels: dict[int, Channel] = {}
        self._timers: dict[ProcessId, tuple[int, asyncio.TimerHandle]] = {}
        """By peer, its link's deadline in nanoseconds, and the timer for it."""
        self._pausing = Pausing(
            self._channels,
            clock.now,
            dispatch=self._dispatch_streamed,
            touched=self._touch,
            drained=self._end_batch,
        )
        self._presence = LinkPresence(
            self.session,
            clock,
            self._links,
            self._channels,
            read_all=self._udp.read_all,
            watch=self.watch,
            end_backlogs=self._pausing.end,
        )
        acknowledge = partial(self._turn.after_reader, self._acknowledge_local)
        self._predictor = ReceivePredictor(
            clock,
            dispatch=self._dispatch_local,
            touched=self._touch,
            polled=partial(self._turn.call_soon, acknowledge),
            failed=self.callback_failed,
        )
        self._local = LocalLinks(
            self.connections,
            self._links,
            self._turn,
            clock.now,
            dispatch=self._predictor.receive_local if self.predicts else self._dispatch_local,
            drained=self._end_batch,
            watch=self.watch,
        )
        self.pool = self._local.pool
        self._static: set[ProcessId] = set()
        """Members from a list, whose liveness neither discovery nor a relay watches."""
        self._liveness = LivenessTimer(
            settings.silence_ns, clock.now, self._probe_liveness, self._on_unresponsive
        )
        self.connections.on_read = self._on_stream_read
        self._dirty: dict[Lane, None] = {}
        """The lanes that the next `_flush` sends. `_dirty_groups` has the multicast channels."""
        self._dirty_groups: dict[Channel, None] = {}
        self._flushing = False
        """Whether `_flush` is scheduled."""
        self._probing = False
        """Whether `_probe_tails` is scheduled."""
        self._touched: dict[Lane, None] = {}
        """The lanes that have had input in the current batch."""
        self._closing = False

    @classmethod
    async def open(
        cls,
        me: ProcessId,
        addresses: Mapping[ProcessId, Address],
        *,
        clock: GroupClock | None = None,
        settings: EndpointSettings | None = None,
        impairment: Impairment | Fates | None = None,
        credentials: Credentials | None = None,
    ) -> Self:
        """Bind the member's own address (port 0: any free port) and connect to the others."""
        settings = settings or EndpointSettings()
        retain_freed_memory(2 * WINDOW_BYTES_MAX)
        owner: list[Endpoint] = []
        server, udp, offload = await bind(
            addresses[me],
            offload=settings.offload,
            stream=lambda: owner[0].connections.protocol(),
        )
        endpoint = cls(me, clock or GroupClock(), settings, server, udp, offload, impairment)
        owner.append(endpoint)
        try:
            if settings.multicast is not None:
                endpoint._join_group(udp, settings.multicast)
            elif settings.local and impairment is None and local_pairing.is_available():
                endpoint._local.enable()
            if credentials is not None:
                endpoint._encrypt(credentials)
            for peer in sorted(addresses):
                if peer != me:
                    await endpoint.add_peer(peer, addresses[peer])
        except BaseException:
            await endpoint.close()
            raise
        return endpoint

    def _encrypt(self, credentials: Credentials) -> None:
        from orderwire.net.security.keyring import Keyring  # imports cryptography

        identity = credentials.identity
        group = self.settings.multicast
        keyring = Keyring(identity, self._received, self._end_batch, self.rejected, group)
        self.connections.credentials = credentials
        self.connections.keys.keyring = keyring
        self.overhead_bytes = keyring.overhead_bytes
        keyring.on_plaintext = self._take_plaintext
        for udp in (self._udp, self._group):
            if udp is not None:
                udp.encrypt(keyring.protect, keyring.receive, partial(keyring.merged, self._merged))

    def _join_group(self, udp: socket.socket, group: Address) -> None:
        interface = self.settings.multicast_interface
        if udp.family != socket.AF_INET:
            raise OSError(f"multicast needs an IPv4 address, not {self.address[0]}")
        send_multicasts_on(udp, interface)
        self._group = DatagramSocket(
            open_multicast_socket(group, interface, offload=self._udp.offload),
            offload=self._udp.offload,
            received=self._received,
            drained=self._end_batch,
            now=self.clock.now,
        )

    async def add_peer(self, peer: ProcessId, address: Address) -> None:
        """Add a static member by host name and connect to it.

        A removed member may be added again, at any address; its link survives, to recognise a
        restart. Raises LocalProtocolError for a known member, and OSError for an unknown host.
        """
        self.add_peer_at(peer, (await looked_up(join_address(*address)))[1])
        self._static.add(peer)

    def add_peer_at(self, peer: ProcessId, resolved: Address, ticket: bytes | None = None) -> None:
        """Add a member by numeric address; see `Connections.add`. Raises LocalProtocolError."""
        if peer in self._addresses or peer == self.me:
            raise LocalProtocolError(f"process {peer} is already known")
        link = self._links.get(peer) or self._new_link(peer)
        self._listed[peer] = resolved
        address = as_received(self._udp_host, resolved)
        holder = self._by_address.get(address or resolved)
        # Members behind different NATs may have the same private address.
        self._set_address(peer, None if holder and self.is_connected(holder.peer) else address)
        limit = self.settings.datagram_bytes_max
        self._paths[peer] = Path(
            partial(self.name_of, peer),
            lambda: (limit or datagram_bytes(self._addresses[peer])) - self.overhead_bytes,
            self.overhead_bytes,
            partial(self._probe, link),
            partial(self._resize, link),
        )
        self._paths[peer].moved(has_udp=self._addresses[peer][1] != 0)
        for channel in self._channels.values():
            if channel.number not in link.lanes:
                channel.join(link, self._fit(peer))
        link.ping(self.clock.now())
        self.connections.add(peer, resolved, ticket)

    def _set_address(self, peer: ProcessId, address: Address | None) -> None:
        """Set a member's UDP address, taking it from any other. None leaves only the stream."""
        address = address or (f"0.0.{peer >> 8}.{peer & 0xFF}", 0)
        link = self._links[peer]
        old = self._addresses.get(peer)
        if address == old:
            return
        if (holder := self._by_address.get(address)) is not None:
            self._set_address(holder.peer, None)
        if old is not None:
            del self._by_address[old]
        self._addresses[peer] = address
        self._by_address[address] = link
        self.connections.keys.move(peer, address)
        if peer in self._paths:
            self._paths[peer].moved(has_udp=address[1] != 0)

    def _choose_address(self, peer: ProcessId, stream: PeerStream) -> None:
        """Send datagrams only to a host that has completed a handshake."""
        listed = self._listed[peer]
        direct = stream.host == listed[0] and not stream.tunnelled
        if not (stream.tunnelled or is_loopback(self._udp_host) or is_assigned(self._udp_host)):
            with contextlib.suppress(OSError):  # the stream then carries everything
                self._udp.rebind((stream.local_host, self.address[1]))
                self._udp_host = stream.local_host
        self._set_address(peer, as_received(self._udp_host, listed) if direct else None)
        self._links[peer].is_near = direct and stream.is_near
        self._dialled.discard(peer)
        if direct and stream.dialled is not None and not is_loopback(stream.host):
            self._dialled.add(peer)
            self._send_keepalive(peer)
            if self._keepalive is None:
                self._keepalive = self._loop.call_later(KEEPALIVE_S, self._on_keepalive_timer)

    def _send_keepalive(self, peer: ProcessId) -> None:
        if peer in self._dialled and self.is_connected(peer) and self._addresses[peer][1]:
            token = self.connections.handshakes.tokens[peer]
            keepalive = _KEEPALIVE.pack(_KEEPALIVE_MAGIC, self.me, token)
            self._udp.send_unprotected([keepalive], self._addresses[peer])

    def _on_keepalive_timer(self) -> None:
        self._keepalive = self._loop.call_later(KEEPALIVE_S, self._on_keepalive_timer)
        for peer in self._dialled:
            self._send_keepalive(peer)

    def _take_plaintext(self, data: memoryview, address: Address, _: Instant) -> bool:
        """Learn a member's port behind a NAT from a keepalive; return whether this was one."""
        if len(data) != _KEEPALIVE.size:
            return False
        magic, peer, token = _KEEPALIVE.unpack(data)
        if magic != _KEEPALIVE_MAGIC or peer not in self._addresses or not address[1]:
            return False
        if not self.connections.is_from(peer, token, unmapped(address[0])):
            return False
        self._set_address(peer, address)
        return True

    def remove_peer(self, peer: ProcessId) -> None:
        """Disconnect a departed or replaced member. Raises LocalProtocolError if it is unknown."""
        if peer not in self._addresses:
            raise LocalProtocolError(f"process {peer} is not a peer")
        link = self._links[peer]
        self._local.disconnect(link)
        self._presence.on_removed(link)
        self.connections.remove(peer)
        self._paths.pop(peer).reset()
        self._static.discard(peer)
        self._liveness.forget(link)
        self._dialled.discard(peer)
        del self._by_address[self._addresses.pop(peer)], self._listed[peer]

    def discard(self, peer: ProcessId) -> None:
        """Drop and count all messages that a member has not acknowledged."""
        if not self._links[peer].peer_session:  # so no later message needs to wait for them
            self._links[peer].reset(0)
        for channel in self._channels.values():
            if peer in channel.lanes:
                channel.abandon(peer)

    def _new_link(self, peer: ProcessId) -> Link:
        link = self._links[peer] = Link(
            self.me,
            peer,
            self.session,
            self,
            monotonic_ns=self.clock.monotonic_ns,
            receive_window=min(
                WINDOW_BYTES_MAX, self._udp.receive_bytes // max(2, len(self._links) + 1)
            ),
            silence_ns=self.settings.silence_ns,
        )
        return link

    @property
    def sends(self) -> int:
        """The number of system calls that have sent datagrams."""
        return self._udp.calls

    @property
    def peers(self) -> list[ProcessId]:
        """The current peers, connected or not, ascending."""
        return sorted(self._addresses)

    @property
    def restarted(self) -> bool:
        """Whether a peer's handshake has named an earlier incarnation of this member."""
        return self._presence.restarted

    @property
    def has_met_all(self) -> bool:
        """Whether every peer has completed a handshake."""
        return all(self._links[peer].peer_session for peer in self._addresses)

    def _is_superseded(self, peer: ProcessId, session: int) -> bool:
        """Whether a handshake comes from an incarnation that a later one has replaced.

        An unseen, lower session is refused only while the later incarnation is connected.
        Otherwise the peer may have restarted after its clock was set back.
        """
        link = self._links[peer]
        return session in link.former or (
            session < link.peer_session and self.connections.is_connected(peer)
        )

    def name_of(self, peer: ProcessId) -> str:
        """Return a member's name, or its id if the endpoint has no participant."""
        return self.connections.name_of(peer)

    def link(self, peer: ProcessId) -> Link:
        """Return the link to a member."""
        return self._links[peer]

    def channel(self, number: int, lifetime_ns: int | None = None) -> Channel:
        """Open a channel. All members that use it must give the same number.

        See `Channel` for the lifetime. Raises LocalProtocolError for an invalid or used number.
        """
        if not 0 <= number <= CHANNELS_MAX:
            raise LocalProtocolError(f"channel {number}, expected 0 to {CHANNELS_MAX}")
        if number in self._channels:
            raise LocalProtocolError(f"channel {number} is already open")
        channel = self._channels[number] = Channel(self, number, lifetime_ns)
        for peer in self.peers:
            channel.join(self._links[peer], self._fit(peer))
        return channel

    def _fit(self, peer: ProcessId) -> int:
        return self._paths[peer].datagram_bytes - HEAD_BYTES - frames.COUNTS.size

    def _resize(self, link: Link) -> None:
        link.has_udp = self._paths[link.peer].limit > 0
        for lane in link.lanes.values():
            self._channels[lane.channel].resize(lane, self._fit(link.peer))

    def _probe(self, link: Link, check: int, size: int) -> None:
        """Send a path probe. It tests the real network, so it bypasses any impairment."""
        if self._closing or not self.is_connected(link.peer):
            return
        probe = frames.signal(DatagramKind.PROBE, self._way(link), check, size)
        if size:
            self._send_keepalive(link.peer)
            self._send_now(link.peer, [probe.ljust(size, b"\0")])
        else:
            self.over_stream(link.peer, probe)

    def _way(self, link: Link, channel: int = 0) -> Way:
        return Way(self.me, self.session, link.peer_session, channel)

    def _on_handshake(self, peer: ProcessId, hello: StreamHello) -> None:
        self.on_authenticated(peer)
        self._presence.on_handshake(peer, hello)
        self._paths[peer].reset()
        self._paths[peer].use(0)
        if peer in self._static:
            self._liveness.watch(self._links[peer])

    def _on_stream_read(self, peer: ProcessId, stream: PeerStream) -> None:
        self._links[peer].last_received_at = self.clock.now()
        if self._turn.left_ns < 0:
            self._turn.throttle(stream)

    def _probe_liveness(self, link: Link, again: bool) -> None:
        if again:  # TCP may be backing off after an outage
            ping = frames.ping_datagram(
                DatagramKind.PING, self.me, self.session, self.clock.monotonic_ns()
            )
            self.datagrams(link.peer, [ping])
        else:
            self.over_stream(
                link.peer, frames.signal(DatagramKind.MARK, self._way(link), _LIVENESS_MARK)
            )

    def _on_unresponsive(self, link: Link) -> None:
        self.connections.report_unreachable(link.peer)
        self.connections.cut(link.peer)
        self._presence.on_unresponsive(link)

    def _on_disconnected(self, peer: ProcessId) -> None:
        self._local.disconnect(self._links[peer])
        self._liveness.forget(self._links[peer])
        self._presence.on_disconnected(peer, closed=not self.connections.is_unreachable(peer))

    # Callbacks.

    def on_control(self, callback: Callable[[ProcessId, memoryview], None]) -> None:
        """Set the receiver of control messages. Their data is valid until it returns."""
        self.connections.on_control = callback

    def on_connected(self, callback: Callable[[ProcessId], None]) -> None:
        """Set the callback for each completed handshake, including reconnections."""
        self.connections.on_connected = callback

    def on_disconnected(self, callback: Callable[[ProcessId], None]) -> None:
        """Set the callback for a stream that has ended. Reconnection is automatic."""
        self.connections.on_disconnected = callback

    def on_restarted(self, callback: Callable[[ProcessId], None]) -> None:
        """Set the callback for a member that has connected as a new incarnation."""
        self._presence.on_restarted = callback

    def callback_failed(self, error: Exception) -> None:
        """Report a callback's exception to the event loop, so that its batch can continue."""
        self._loop.call_exception_handler(
            {"message": "a receiver's callback failed", "exception": error}
        )

    # Control messages.

    def is_connected(self, peer: ProcessId) -> bool:
        """Whether this member has a stream that has completed its handshake."""
        return self.connections.is_connected(peer)

    def send_control(self, to: ProcessId, data: bytes) -> None:
        """Send a small message over the stream, reliably and in order while that is connected.

        Messages are queued while there is no stream. Those in flight when it breaks are lost, so
        send the state again from `on_connected`.
        """
        self.connections.send_control(to, data)

    def acknowledge(self) -> None:
        """Acknowledge everything received so far, over the streams."""
        for link in self._links.values():
            link.acknowledge_over_stream()

    async def close(self) -> None:
        """Send what the windows allow, discard the rest, and close the sockets.

        To wait for acknowledgements, `await channel.drain(empty=True)` first.
        """
        if self._closing:
            return
        self._flush()
        for link in self._links.values():
            link.acknowledge_over_stream()
            link.close()
        self._closing = True
        self._local.close()
        await self.connections.close()
        self._presence.close()
        self._liveness.close()
        if self._keepalive is not None:
            self._keepalive.cancel()
        for path in self._paths.values():
            path.reset()
        for _, timer in self._timers.values():
            timer.cancel()
        for channel in self._channels.values():
            channel.close()
        if self._impairer is not None:
            self._impairer.close()
        if self._group is not None:
            self._group.close()
        self._udp.close()
        # Let the transports finish closing, or their sockets are left to the garbage collector.
        await (turns() if self._server is None else accept_no_more(self._server))

    # Sending, for channels and links.

    def schedule(self, lane: Lane) -> None:
        """Pack and send this lane's PDUs in the next event-loop iteration."""
        self._dirty[lane] = None
        if not self._flushing:
            self._flushing = True
            self._loop.call_soon(self._flush)

    def schedule_group(self, channel: Channel) -> None:
        """Pack and send this channel's multicast in the next event-loop iteration."""
        self._dirty_groups[channel] = None
        if not self._flushing:
            self._flushing = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flushing = False
        if self._closing:
            return
        for channel in list(self._dirty_groups):
            channel.flush_group()
        self._dirty_groups.clear()
        dirty = self._dirty
        self._dirty = {}
        now = self.clock.now()
        for lane in dirty:
            self._channels[lane.channel].seal(lane)
            lane.link.pump(lane, now)
            self.watch(lane.link, now)

    def watch(self, link: Link, now: Instant) -> None:
        """Arm the link's timer after a send, unless it fires early enough already."""
        armed = self._timers.get(link.peer)
        if armed is None or link.wake_at < armed[0]:
            self._arm(link, now)
        if link.tails and not self._probing:
            self._probing = True
            self._loop.call_later(TAIL_PROBE_S, self._probe_tails)

    def replay(self, lanes: list[Lane]) -> None:
        """Process what these lanes have received while they were paused."""
        if not self._closing:
            self._pausing.replay(lanes)

    def _probe_tails(self) -> None:
        self._probing = False
        if not self._closing:
            for link in self._links.values():
                link.probe_tails()

    def datagrams(self, to: ProcessId, data: list[bytes]) -> None:
        """Send datagrams by the peer's local link, UDP or stream. A removed peer gets none."""
        path = self._paths.get(to)
        if path is None:
            return
        if (local := self._links[to].local) is not None:
            local.send_signals(data)
            return
        size = len(data[0]) if len(data) == 1 else max(map(len, data), default=0)
        if size > path.unchecked:
            path.use(size)
            for datagram in data:
                if len(datagram) > path.limit:
                    self.over_stream(to, datagram)
            data = [datagram for datagram in data if len(datagram) <= path.limit]
        if self._impairer is not None:
            self._impairer.datagrams(to, data)
        else:
            self._udp.send(data, self._addresses[to])

    def _send_now(self, to: ProcessId, data: list[bytes]) -> None:
        if not self._closing and to in self._addresses and self._addresses[to][1]:
            self._udp.send(data, self._addresses[to])

    def multicast(self, data: bytes) -> None:
        """Send this datagram to the group."""
        group = self.settings.multicast
        assert group is not None
        if self._impairer is None:
            self._udp.send([data], group)
            return
        for peer in self.peers:  # simulate independent loss per destination
            self._impairer.datagrams(peer, [data])

    def over_stream(self, to: ProcessId, data: bytes, body: bytes | memoryview = b"") -> bool:
        """Send a datagram's content over the stream to a peer."""
        return self.connections.send_data(to, data, body)

    # Receiving.

    def _received(self, data: memoryview, address: Address, arrived: Instant) -> None:
        link = self._by_address.get(address)
        if link is None:
            # This member's own multicasts are looped back.
            if address != self.address and not self._take_plaintext(data, address, arrived):
                self.unknown += 1
            return
        link.last_received_at = arrived
        if self.predicts and self._predictor.receive(link, data, arrived, _NOT_LOCAL):
            return
        try:
            self._dispatch(link, data, arrived)
        except (RemoteProtocolError, struct.error):
            link.malformed += not self._take_plaintext(data, address, arrived)

    def _merged(
        self, buffer: bytes | bytearray, end: int, stride: int, address: Address, arrived: Instant
    ) -> None:
        link = self._by_address.get(address)
        at = 0
        while at < end:
            taken = 1
            if link is None or buffer[at] != frames.SEGMENT:
                self._received(memoryview(buffer)[at : min(end, at + stride)], address, arrived)
            else:
                link.last_received_at = arrived
                try:
                    taken = self._segments(link, buffer, at, end, stride, arrived)
                except RemoteProtocolError:
                    link.malformed += 1
            at += taken * stride

    def _segments(
        self, link: Link, buffer: bytes | bytearray, at: int, end: int, stride: int, now: Instant
    ) -> int:
        """Process the consecutive segments of one PDU, and return their number."""
        run = SegmentRun(buffer, at, end, stride)
        _, flags, source, number, _, session, target, first, last = HEAD.unpack_from(buffer, at)
        if source != link.peer:
            raise RemoteProtocolError(f"process {source} at the address of {link.peer}")
        link.trip.unanswered = 0
        lane = link.lanes.get(number)
        if session != link.peer_session or target != self.session:
            link.stale += len(run.parts)
        elif lane is None or not self._channels[number].attached:
            link.unclaimed += len(run.parts)
        elif lane.paused and not self._pausing.replaying:
            for start in range(at, at + stride * len(run.parts), stride):
                self._pausing.defer(lane, bytes(buffer[start : min(end, start + stride)]), now)
        else:
            self._touched[lane] = None
            link.on_segments(lane, flags, first, last, run, now)
        return len(run.parts)

    def _dispatch(self, link: Link, data: memoryview, arrived: Instant) -> None:
        kind, flags, source, number, count, session, target, first, last = HEAD.unpack_from(data)
        if source != link.peer:
            raise RemoteProtocolError(f"process {source} at the address of {link.peer}")
        if kind >= _FIRST_SIGNAL:
            if session == link.peer_session and target == self.session:
                self._on_signal(link, kind, number, first, last, data, arrived)
            return
        link.trip.unanswered = 0
        if kind == frames.DATA and session == link.peer_session and target == self.session:
            lane = link.lanes.get(number)
            if lane is not None and self._channels[number].attached:
                if lane.paused and self._pausing.defer(lane, data, arrived):
                    return
                link.on_data(lane, flags, count, first, last, data, HEAD_BYTES, arrived)
                self._touched[lane] = None
                return
        if kind == frames.SEGMENT:
            self._segments(link, bytes(data), 0, len(data), len(data), arrived)
            return
        if kind == DatagramKind.PING:
            link.on_ping(first)
            self.connections.dial_now(link.peer)
            return
        if kind == DatagramKind.PONG:
            link.on_pong(first)
            return
        if session != link.peer_session or (
            target != self.session and kind != DatagramKind.MULTICAST
        ):
            link.stale += 1
            return
        lane = link.lanes.get(number)
        if lane is None:
            link.unclaimed += 1
            return
        if kind == DatagramKind.REPORT:
            report = frames.parse_report(data, count, first, last)
            link.on_report(lane, report, arrived)
            self.watch(link, arrived)
            return
        if not self._channels[number].attached:
            link.unclaimed += 1
            return
        if kind == DatagramKind.MULTICAST:
            if lane.paused and self._pausing.defer(lane, data, arrived):
                return
            mine, at = frames.multicast_first(data, first, self.me, self.session)
            if mine is None:
                return
            first = mine
        elif kind == DatagramKind.GONE:
            link.on_gone(lane, frames.parse_gone(data, count))
            self._touched[lane] = None
            return
        else:
            raise RemoteProtocolError(f"unknown datagram kind {kind:#x}")
        link.on_data(lane, flags, count, first, last, data, at, arrived)
        self._touched[lane] = None

    def _on_signal(
        self,
        link: Link,
        kind: int,
        number: int,
        first: int,
        last: int,
        data: memoryview,
        now: Instant,
    ) -> None:
        """Process a datagram that concerns the path, the stream or skipped samples."""
        peer = link.peer
        lane = link.lanes.get(number)
        streamed = kind == DatagramKind.FRAGMENT or (kind == DatagramKind.MARK and first)
        if streamed and lane is not None and lane.paused and self._pausing.defer(lane, data, now):
            return
        if kind in (DatagramKind.PROBE, DatagramKind.MARK):
            response = DatagramKind.PROBED if kind == DatagramKind.PROBE else DatagramKind.ECHO
            self.over_stream(peer, frames.signal(response, self._way(link, number), first, last))
        elif kind == DatagramKind.PROBED:
            if peer in self._paths:
                self._paths[peer].acknowledged(first, last)
        elif kind > DatagramKind.SKIPPED:
            raise RemoteProtocolError(f"unknown datagram kind {kind:#x}")
        elif kind == DatagramKind.ECHO and not first:
            pass  # it answers a liveness probe, and does not show that datagrams arrive
        elif lane is None:
            link.unclaimed += 1
        elif kind == DatagramKind.ECHO:
            link.trip.unanswered = 0
            lane.outbound.stream.acknowledge(first, now)
            flows = (each.outbound.stream.flow for each in link.lanes.values())
            competes = any(flow.competes(now) or (link.is_near and flow.is_fast) for flow in flows)
            self.connections.compete(peer, competes)
            link.pump(lane, now)
            lane.receiver.has_room()
            self.watch(link, now)
        elif kind == DatagramKind.SKIPPED:
            (stamp,) = frames.STAMP.unpack_from(data, HEAD_BYTES)
            self._channels[number].on_skipped(peer, first, last, stamp)
        elif whole := lane.reassembly.add(first, last, data[HEAD_BYTES:]):
            if whole[0] != DatagramKind.DATA:
                raise RemoteProtocolError(f"fragmented datagram of kind {whole[0]:#x}")
            self._dispatch(link, whole, now)

    def _dispatch_local(self, link: Link, data: memoryview) -> None:
        link.last_received_at = self.clock.now()
        self._dispatch_streamed(link, data)

    def _acknowledge_local(self) -> None:
        """Send the reports that members on this host have requested."""
        for link in self._links.values():
            if link.local is not None:
                for lane in link.lanes.values():
                    if lane.report_now:
                        link.after_batch(lane, self.clock.now())

    def _touch(self, lane: Lane) -> None:
        self._touched[lane] = None

    def _end_batch(self) -> None:
        if not self._touched:
            return
        touched = self._touched
        self._touched = {}
        now = self.clock.now()
        channels: dict[int, None] = {}
        for lane in touched:
            channels[lane.way.channel] = None
            link = lane.link
            link.after_batch(lane, now)
            if lane.inbound.gaps or lane.inbound.assemblies:
                self._arm(link, now)
        for number in channels:
            self._channels[number].settle()

    # Timers: one per link.

    def _arm(self, link: Link, now: Instant) -> None:
        due = link.next_due(now)
        link.wake_at = NEVER
        if due is None or self._closing:
            return
        armed = self._timers.get(link.peer)
        if armed is not None:
            if armed[0] <= due:
                return
            armed[1].cancel()
        wait_s = max(0, due - now) / NS_PER_S
        handle = self._loop.call_later(wait_s, self._on_timer, link, due)
        self._timers[link.peer] = (due, handle)

    def _on_timer(self, link: Link, due: int) -> None:
        del self._timers[link.peer]
        now = Instant(max(self.clock.now(), due))
        lost = [lane.counters.lost for lane in link.lanes.values()]
        link.on_timer(now)
        for lane, before in zip(link.lanes.values(), lost, strict=True):
            if lane.counters.lost != before:
                self._channels[lane.channel].settle()
        if link.is_unresponsive(now):
            self._on_unresponsive(link)
        self._arm(link, now)

    def _over_stream(self, peer: ProcessId, content: memoryview) -> None:
        link = self._links[peer]
        if content and content[0] == DatagramKind.PROBE:
            # Earlier probes may wait in the socket of a busy process.
            probe = memoryview(bytes(content))
            self._udp.after_backlog(peer, lambda: self._dispatch_streamed(link, probe))
        else:
            self._dispatch_streamed(link, content)

    def _dispatch_streamed(self, link: Link, content: memoryview) -> None:
        try:
            self._dispatch(link, content, self.clock.now())
        except (RemoteProtocolError, struct.error):
            link.malformed += 1
