"""A member's end of a 1C channel: it keeps a connection to the relay and restores its order."""

import asyncio
import contextlib
import logging
import socket
from collections import Counter, deque
from collections.abc import Callable, Hashable
from typing import Self

import msgspec

from orderwire.base import (
    NS_PER_MS,
    NS_PER_S,
    Instant,
    LocalProtocolError,
    ProcessId,
    RemoteProtocolError,
    stream,
)
from orderwire.base.backoff import Backoff
from orderwire.base.caches import trim
from orderwire.messaging.total.sockets.admission import (
    TIMEOUT_S,
    RelayRefusedError,
    join,
)
from orderwire.messaging.total.sockets.batch import PduBatch, Repeater
from orderwire.messaging.total.sockets.frames import (
    DOWN_HEAD_BYTES,
    DROPPED,
    PDU_BYTES_MAX,
    UP_HEAD_BYTES,
    RelayCall,
    RelayRoster,
    RelayWelcome,
    Up,
    decode_down,
    decode_roster,
    encode_up,
)
from orderwire.messaging.total.sockets.pdus import (
    RELAY_ID,
    Resequencer,
    decode_pdus,
    encode_pdu,
    read_route,
    with_route,
)
from orderwire.messaging.total.sockets.relay import limit_receive_buffer
from orderwire.messaging.total.sockets.transport import RelayEndpoint, batch_bytes
from orderwire.messaging.transport.binding import EndpointSettings
from orderwire.net.addresses import join_address
from orderwire.net.datagram import Address, open_socket
from orderwire.net.identity import Identity
from orderwire.net.tls import Credentials

_LOG = logging.getLogger(__name__)

STALLED_S = 1.0
"""A member pauses when the relay has owed it a PDU and sent none for this long."""
_INCARNATIONS_MAX = 16


class Deaf(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A simulated outage, in seconds since the port opened, during which it receives nothing."""

    from_s: float
    until_s: float


class PortSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How a member uses the channel."""

    datagram_bytes_max: int | None = None
    """None: the largest size that the path carries unfragmented."""
    multicast_interface: str = "127.0.0.1"
    repeats: bool = True
    """Whether, after a loss, each datagram also carries the PDUs of the previous one."""
    repeat_ns: int = 2 * NS_PER_MS
    """The last datagram is resent after this delay, unless another has followed."""
    hello_ns: int = 1 * NS_PER_S
    """The longest pause between attempts to connect."""
    hello_first_ns: int = 50 * NS_PER_MS
    """The first such pause."""
    silence_ns: int = 5 * NS_PER_S
    """A warning is logged if the relay does not respond for this long."""
    receive_bytes: int | None = None
    """SO_RCVBUF; None: the kernel's maximum."""
    outages: tuple[Deaf, ...] = ()
    credentials: Credentials | None = None
    """Whether a certificate without a name may use an unencrypted relay on another host."""


class _Connection:
    """The state that ends with a connection. What was in flight is lost, and ST recovers it."""

    def __init__(self, port: "ChannelPort", endpoint: RelayEndpoint, welcome: RelayWelcome) -> None:
        settings = port.settings
        loop = asyncio.get_running_loop()
        self.endpoint = endpoint
        self.welcome = welcome
        self.started = asyncio.Event()
        self.ended = asyncio.Event()
        self.down = Resequencer(port.counters, None)
        self.up = PduBatch(
            lambda first: encode_up(Up(welcome.relay, port.me, port.incarnation, first)),
            self._send,
            head_bytes=UP_HEAD_BYTES,
            bytes_max=batch_bytes(port.address[0], settings.datagram_bytes_max),
            repeats=settings.repeats,
            is_lossy=lambda: not self.lossless or endpoint.is_lossy(),
            burst_bytes=endpoint.burst_bytes,
        )
        self.repeater = Repeater(loop, settings.repeat_ns, self.up.repeat)
        self.rng = stream(welcome.seed, f"channel/down/{port.me}")
        self.lossless = not welcome.loss and not settings.outages
        """Whether neither loss nor an outage is simulated."""
        self.in_flight: deque[Hashable] = deque()
        """The key of each own PDU that the relay has not returned yet."""
        self.keys: set[Hashable] = set()

    def forget_in_flight(self) -> None:
        """Allow every PDU to be repeated, because a simulated loss may keep it from returning."""
        self.in_flight.clear()
        self.keys.clear()

    def _send(self, datagram: bytes) -> None:
        self.endpoint.send(RELAY_ID, datagram, not self.up.overflowing, self.up.repeating)
        if self.up.last_datagram:
            self.repeater.sent()


class ChannelPort:
    """One member's sockets.

    `received(source, pdu, csn, arrived)` is called for each received PDU, in channel order, and
    `drained()` after each batch of them. `told()` is called after a roster, a refusal or a relay
    restart.

    States and transitions:

    - *Unused*, until `use` names a relay. A later `use` of another relay makes it join that one.
    - *Joining* (`_connection` is None): it requests admission, and retries even if it is `refused`.
    - *Connecting*, from the relay's welcome until its roster sets `started`, or a timeout.
    - *Connected*, until the connection ends and it joins again. PDUs are sent only in this state.
    - *Replaced* for good, if the relay of a fixed group responds with another incarnation.
    """

    def __init__(
        self,
        udp: socket.socket,
        me: ProcessId,
        incarnation: int,
        settings: PortSettings,
        *,
        received: Callable[[ProcessId, bytes, int, Instant], None],
        drained: Callable[[], None],
        told: Callable[[], None],
        now: Callable[[], Instant],
        offload: bool = False,
    ) -> None:
        self.me = me
        self.incarnation = incarnation
        self.settings = settings
        host, port = udp.getsockname()[:2]
        self.address: Address = (host, port)
        self.counters: Counter[str] = Counter()
        self.present = 0
        """Bit mask of the members that the relay has seen."""
        self.refused: str | None = None
        """The reason why this member cannot use the relay, if any."""
        self.replaced: str | None = None
        """The error message if a fixed group cannot continue because its relay restarted."""
        self.relay: tuple[Address, int] | None = None
        """The relay and its incarnation, once it has responded."""
        self._udp = udp
        self._offload = offload
        self._received = received
        self._drained = drained
        self._on_status = told
        self._now = now
        self._loop = asyncio.get_running_loop()
        self._began_s = self._last_response_s = self._loop.time()
        self._address: Address | None = None
        self._wanted: int | None = None
        """The only relay incarnation to accept; None: the first that responds."""
        self._is_fixed = False
        """Whether no view will ever name another relay."""
        self._connection: _Connection | None = None
        self._task: asyncio.Task[None] | None = None
        self._watch_timer: asyncio.TimerHandle | None = None
        self._relay_unresponsive = False
        """Whether the relay was unresponsive at the last check, which has been logged."""
        self._holders: dict[int, dict[int, Identity]] = {}
        """The certificate of each recent incarnation, by member id and incarnation."""

    def identity(self, member: int, incarnation: int) -> Identity | None:
        """Return what a member may do, or None if the relay has not authenticated it."""
        if self.settings.credentials is None:
            return Identity()
        holders = self._holders.get(member, {})  # a fixed group's view has no real incarnations
        return holders.get(incarnation) or next(reversed(holders.values()), None)

    @classmethod
    def open(
        cls,
        bind: Address,
        me: ProcessId,
        incarnation: int,
        settings: PortSettings | None = None,
        *,
        received: Callable[[ProcessId, bytes, int, Instant], None],
        drained: Callable[[], None],
        told: Callable[[], None],
        now: Callable[[], Instant],
    ) -> Self:
        """Bind this member's socket. Port 0 selects a free port."""
        settings = settings or PortSettings()
        udp, offload = open_socket(bind)
        with contextlib.ExitStack() as stack:
            stack.callback(udp.close)
            limit_receive_buffer(udp, settings.receive_bytes)
            port = cls(
                udp,
                me,
                incarnation,
                settings,
                received=received,
                drained=drained,
                told=told,
                now=now,
                offload=offload,
            )
            stack.pop_all()
        return port

    def use(self, relay: Address, incarnation: int | None = None) -> None:
        """Switch to this relay, and accept only this incarnation of it, if given.

        Unsent PDUs are lost.
        """
        if (self._address, self._wanted) == (relay, incarnation):
            return
        self._address = relay
        self._wanted = incarnation
        self._is_fixed = incarnation is None
        self._stop()
        self.relay = None
        self.present = 0
        self._last_response_s = self._loop.time()
        self._task = self._loop.create_task(self._run(relay, self._task))
        self._watch(relay)

    @property
    def is_stalled(self) -> bool:
        """Whether sending is pointless until the next call of `drained`.

        A member that cannot receive then falls silent too, so that the others can expel it.
        """
        connection = self._connection
        if connection is None or not connection.started.is_set():
            return True
        return bool(connection.in_flight) and self._loop.time() - self._last_response_s > STALLED_S

    def is_in_flight(self, key: Hashable) -> bool:
        """Whether the relay has yet to return a PDU that was sent with this key."""
        return self._connection is not None and key in self._connection.keys

    def send(
        self, pdu: bytes, destinations: int = 0, header_bytes: int = 0, key: Hashable = None
    ) -> None:
        """Queue a PDU for the channel; it is sent by the next `flush` at the latest.

        With `header_bytes`, members other than `destinations` get only that part. A PDU is dropped
        while another with its `key` is in flight, so that repetitions do not fill a slow link.
        It is lost while there is no relay.  Raises LocalProtocolError when it is too large.
        """
        if len(pdu) > PDU_BYTES_MAX:
            raise LocalProtocolError(f"a PDU of {len(pdu)} bytes, at most {PDU_BYTES_MAX}")
        connection = self._connection
        if connection is None or not connection.started.is_set():
            self.counters["unsent"] += 1
            return
        if key is not None:
            if key in connection.keys:
                return
            connection.keys.add(key)
        if not connection.in_flight:
            self._last_response_s = self._loop.time()
        connection.in_flight.append(key)
        connection.up.add(encode_pdu(self.me, with_route(pdu, destinations, header_bytes)))

    def flush(self) -> None:
        """Send the queued PDUs."""
        if (connection := self._connection) is not None:
            connection.up.flush()

    def close(self) -> None:
        """Send the queued PDUs and close the sockets; `closed` waits for that."""
        self.flush()
        self._stop()
        self._udp.close()

    async def closed(self) -> None:
        """Wait until `close` has taken effect."""
        if self._task is not None:
            await asyncio.wait([self._task])

    def _stop(self) -> None:
        self._end(self._connection)
        for each in (self._task, self._watch_timer):
            if each is not None:
                each.cancel()

    def _end(self, connection: _Connection | None) -> None:
        if connection is not None:
            connection.endpoint.pdus.detach()
            connection.repeater.stop()
            connection.ended.set()
            if connection is self._connection:
                self._connection = None

    # ------------------------------------------------------------------ connecting

    async def _run(self, relay: Address, former: asyncio.Task[None] | None) -> None:
        """Stay connected to a relay, and reconnect with a backoff."""
        if former is not None:
            await asyncio.wait([former])  # it reads the same socket
        backoff = Backoff(self.settings.hello_first_ns, self.settings.hello_ns)
        while self.replaced is None:
            try:
                if await self._connect(relay):
                    backoff.reset()
            except RelayRefusedError as error:
                self._refuse(str(error))
            except (OSError, RemoteProtocolError) as error:
                _LOG.debug("no connection with the relay at %s: %r", relay, error)
            await asyncio.sleep(backoff.next() / NS_PER_S)

    def _refuse(self, why: str) -> None:
        if why != self.refused:
            _LOG.error("%s", why)
        self.refused = why
        self._on_status()

    async def _connect(self, relay: Address) -> bool:
        """Join the relay and use one connection until it ends; return whether it connected."""
        call = RelayCall(self._wanted or 0, self.me, self.incarnation)
        credentials = self.settings.credentials
        welcome, identity = await join(relay, self.address, call, credentials)
        if self._wanted not in (None, welcome.relay):
            self.counters["of another relay"] += 1
            if self._is_fixed:
                self.replaced = (
                    f"the relay at {join_address(*relay)} restarted and lost this group's state"
                )
                self._on_status()
            return False
        self._wanted = welcome.relay
        settings = EndpointSettings(
            offload=self._offload,
            datagram_bytes_max=self.settings.datagram_bytes_max,
            multicast=welcome.multicast,
            multicast_interface=self.settings.multicast_interface,
        )
        try:
            endpoint = RelayEndpoint(self.me, self._udp, settings, credentials, self.counters)
        except OSError as error:
            if welcome.multicast is None:
                raise
            raise RelayRefusedError(
                f"cannot receive the relay's multicast datagrams: {error}"
            ) from None
        connection = self._connection = _Connection(self, endpoint, welcome)

        def on_control(_: ProcessId, data: memoryview) -> None:
            if data == DROPPED:
                connection.forget_in_flight()
                self._drained()
            else:
                self._start(connection, relay, identity, data)

        try:
            endpoint.connections.name_of = lambda _: identity.qualify("relay")
            endpoint.on_control(on_control)
            endpoint.on_disconnected(lambda _: self._end(connection))
            endpoint.pdus.attach(self._take, lambda *_: None, self._drained)
            endpoint.add_peer_at(RELAY_ID, relay)
            async with asyncio.timeout(TIMEOUT_S):
                await connection.started.wait()
            await connection.ended.wait()
        finally:
            self._end(connection)
            closing = self._loop.create_task(endpoint.close())
            try:
                await asyncio.shield(closing)
            finally:
                await closing
        return True

    def _start(
        self, connection: _Connection, relay: Address, identity: Identity, data: memoryview
    ) -> None:
        """Handle the roster with which the relay begins a connection."""
        if connection is not self._connection or connection.started.is_set():
            return
        try:
            if connection.endpoint.connections.identities.get(RELAY_ID, identity) != identity:
                raise RemoteProtocolError("it has another certificate than at admission")
            roster = decode_roster(data)
            self.relay = (relay, connection.welcome.relay)
            self.refused = None
            connection.down.next = roster.csn
            connection.started.set()
            self._update(roster)
            self._deliver(connection)
        except RemoteProtocolError as error:
            self._reset(connection, error)
        self._drained()

    def _update(self, roster: RelayRoster) -> None:
        for member, incarnation, identity in roster.holders:
            holders = self._holders.setdefault(member, {})
            holders.setdefault(incarnation, identity)
            trim(holders, _INCARNATIONS_MAX)
        self.present |= int.from_bytes(roster.present, "little")
        self._on_status()

    def _reset(self, connection: _Connection, error: RemoteProtocolError) -> None:
        self.counters["malformed"] += 1
        _LOG.warning("resetting the connection to the relay: %s", error)
        self._end(connection)

    # ------------------------------------------------------------------ receiving

    def _take(self, _: ProcessId, view: memoryview, __: Instant) -> bool:
        """Process a datagram from the relay.

        Returns whether it was only a duplicate, which needs no call of `drained`.
        """
        connection = self._connection
        assert connection is not None
        lost = not connection.lossless and (
            connection.rng.random() < connection.welcome.loss or self._is_in_outage()
        )
        try:
            data = bytes(view)
            pdus = decode_pdus(data, DOWN_HEAD_BYTES)
            lost = lost and all(source != RELAY_ID for source, _begin, _end in pdus)
            first = decode_down(data)[1]
            connection.down.add(first, data, pdus, lost=lost)
            if lost:
                self.counters["lost on purpose"] += 1
                connection.forget_in_flight()
            elif first + len(pdus) <= (connection.down.next or 0):
                return True
            else:
                self._deliver(connection)
        except RemoteProtocolError as error:
            self._reset(connection, error)
        return False

    def _deliver(self, connection: _Connection) -> None:
        self._last_response_s = self._loop.time()
        arrived = self._now()
        for csn, source, routed in connection.down.ready():
            pdu = routed[read_route(routed, 0, len(routed))[1] :]
            if source == RELAY_ID:
                self._update(decode_roster(pdu))
                continue
            if source == self.me and connection.in_flight:
                connection.keys.discard(connection.in_flight.popleft())
                if connection.lossless and not connection.in_flight:
                    # The relay has everything, so copies are of no use.
                    connection.up.forget()
                    connection.repeater.stop()
            self._received(ProcessId(source), pdu, csn, arrived)

    def _is_in_outage(self) -> bool:
        at_s = self._loop.time() - self._began_s
        return any(outage.from_s <= at_s < outage.until_s for outage in self.settings.outages)

    def _watch(self, relay: Address) -> None:
        """Log when the relay stops responding, which blocks the group without any other error."""
        connection = self._connection
        now_s = self._loop.time()
        if connection is not None and connection.started.is_set() and not connection.in_flight:
            self._last_response_s = now_s
        silent_s = now_s - self._last_response_s
        unresponsive = silent_s >= self.settings.silence_ns / NS_PER_S and self.refused is None
        if unresponsive and not self._relay_unresponsive:
            _LOG.warning(
                "the relay at %s has not responded for %.1f s; sending and delivery are blocked. "
                "Check that it runs and that firewalls pass TCP to its port",
                join_address(*relay),
                silent_s,
            )
        elif self._relay_unresponsive and not unresponsive and self.refused is None:
            _LOG.warning("the relay at %s is responding again", join_address(*relay))
        self._relay_unresponsive = unresponsive
        self._watch_timer = self._loop.call_later(
            self.settings.hello_ns / NS_PER_S, self._watch, relay
        )
