"""The relay of a 1C channel, which totally orders the PDUs of all members. [S003:sec.2]

It gives every PDU the next channel number, CSN, and sends it to all members, its sender too: whole
to its destinations, and only the header to the others. A member misses PDUs only while it is not
connected.  ST decides without a leader, but it orders through this one process: when it dies, a
relay of another incarnation follows with the next view.
"""

import asyncio
import errno
import ipaddress
import logging
import secrets
import socket
import time
from collections import Counter
from typing import Self

import msgspec

from orderwire.base import (
    GROUP_SIZE_MAX,
    NS_PER_MS,
    NS_PER_S,
    Instant,
    LocalProtocolError,
    ProcessId,
    RemoteProtocolError,
    stream,
)
from orderwire.messaging.total.sockets.acknowledgements import Acknowledgements
from orderwire.messaging.total.sockets.admission import PING, why_no_member
from orderwire.messaging.total.sockets.batch import PduBatch, Repeater
from orderwire.messaging.total.sockets.frames import (
    DOWN_HEAD_BYTES,
    DROPPED,
    PDU_BYTES_MAX,
    UP_HEAD_BYTES,
    VERSION,
    RelayCall,
    RelayRefusal,
    RelayRoster,
    RelayWelcome,
    decode_join,
    decode_up,
    encode_down,
    encode_refused,
    encode_welcome,
)
from orderwire.messaging.total.sockets.pdus import (
    BACKLOG_BYTES_MAX,
    PDU_HEAD_BYTES,
    RELAY_ID,
    Resequencer,
    common_destinations,
    cut_for,
    encode_pdu,
    framed_pdus,
    read_route,
    with_route,
)
from orderwire.messaging.total.sockets.transport import (
    RelayEndpoint,
    batch_bytes,
)
from orderwire.messaging.transport.binding import EndpointSettings, listen_on
from orderwire.messaging.transport.stream import PeerStream, StreamKind
from orderwire.net.addresses import PORT_MAX
from orderwire.net.datagram import DATAGRAM_BYTES_MAX, Address, open_socket
from orderwire.net.identity import Identity
from orderwire.net.tls import Credentials

_LOG = logging.getLogger(__name__)

DATAGRAM_BYTES_MIN = 256
RECEIVE_BYTES_MIN = 2_304
RECEIVE_BYTES_MAX = 1 << 30
_PORT_TRIES = 16


class RelaySettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A relay's settings. Raises LocalProtocolError."""

    multicast: Address | None = None
    """The multicast group and port to which the relay sends; None for unicast."""
    multicast_interface: str = "127.0.0.1"
    datagram_bytes_max: int | None = None
    """None: the largest size that the path carries unfragmented."""
    repeats: bool = True
    """Whether, after a loss, each datagram also carries the PDUs of the previous one."""
    repeat_ns: int = 2 * NS_PER_MS
    """The last datagram is resent after this delay, unless another has followed."""
    loss: float = 0.0
    """Share of all datagrams, up and down, that is dropped above the transport, for tests."""
    seed: int = 0
    """Random seed for the simulated loss. Each member has its own random streams."""
    receive_bytes: int | None = None
    """SO_RCVBUF; None: the kernel's maximum."""
    members_max: int = 256
    silence_ns: int = 10 * NS_PER_S
    """A member that does not respond for this long is disconnected."""

    def __post_init__(self) -> None:
        """Validate the settings."""
        if not 0.0 <= self.loss < 1.0:
            raise LocalProtocolError(f"loss={self.loss!r}, expected 0 to less than 1")
        refuse_datagram_bytes(self.datagram_bytes_max)
        if not 1 <= self.members_max <= GROUP_SIZE_MAX:
            raise LocalProtocolError(f"members_max={self.members_max}, expected 1 to 4096")
        refuse_receive_bytes(self.receive_bytes)
        refuse_multicast_interface(self.multicast_interface)
        if self.multicast is not None:
            host, port = self.multicast
            if not (_is_ipv4(host) and ipaddress.IPv4Address(host).is_multicast):
                raise LocalProtocolError(
                    f"{host!r} is not a multicast address, expected 224.0.0.0 to 239.255.255.255"
                )
            if not 0 < port <= PORT_MAX:
                raise LocalProtocolError(f"multicast group {host} needs a port: 1 to {PORT_MAX}")


class _Member:
    """One admission of a member, which lasts for one connection."""

    def __init__(
        self, call: RelayCall, identity: Identity, settings: RelaySettings, counters: Counter[str]
    ) -> None:
        self.holder = (call.member, call.incarnation, identity)
        self.admitted_ns = time.monotonic_ns()
        self.pdus = Resequencer(counters)
        self.loss = stream(settings.seed, f"channel/up/{call.member}")


class ChannelRelay:
    """One relay. `counters` counts its activity, and its drops by reason."""

    def __init__(
        self,
        udp: socket.socket,
        settings: RelaySettings,
        incarnation: int,
        *,
        credentials: Credentials | None = None,
        offload: bool = False,
    ) -> None:
        """Serve on a bound socket, and on the same TCP port.  Raises OSError."""
        self.settings = settings
        self.incarnation = incarnation
        host, port = udp.getsockname()[:2]
        self.address: Address = (host, port)
        self.counters: Counter[str] = Counter()
        self.reuses_ids = False
        """Whether a newer incarnation may reuse an id. This requires membership views."""
        self.datagram_bytes = batch_bytes(host, settings.datagram_bytes_max)
        self._members: dict[ProcessId, _Member] = {}
        """The connected members."""
        self._admitted: dict[ProcessId, _Member] = {}
        """The members that are about to connect."""
        self._holders: dict[int, tuple[int, int, Identity]] = {}
        """The newest incarnation and certificate of every id that was ever admitted."""
        self._loop = asyncio.get_running_loop()
        self._batch = self._new_batch()
        self._acknowledgements = Acknowledgements(lambda: self._batch.flush())
        self._repeater = Repeater(self._loop, settings.repeat_ns, lambda: self._batch.repeat())
        self._listener = listen_on(self.address)
        try:
            transport = EndpointSettings(
                offload=offload,
                datagram_bytes_max=settings.datagram_bytes_max,
                multicast=settings.multicast,
                multicast_interface=settings.multicast_interface,
                silence_s=settings.silence_ns / NS_PER_S,
            )
            endpoint = RelayEndpoint(RELAY_ID, udp, transport, credentials, self.counters)
        except BaseException:
            self._listener.close()
            raise
        udp.close()
        self._endpoint = endpoint
        endpoint.connections.screen = self._screen
        endpoint.connections.name_of = self._name_of
        endpoint.on_connected(self._connected)
        endpoint.on_disconnected(self._disconnected)
        endpoint.pdus.attach(self._received, lambda *_: None, self._settle)
        self._listening = self._loop.create_task(endpoint.listen(self._listener))
        self._sweep()

    def _new_batch(self) -> PduBatch:
        incarnation = self.incarnation
        return PduBatch(
            lambda first: encode_down(incarnation, first),
            self._send_all,
            head_bytes=DOWN_HEAD_BYTES,
            bytes_max=self.datagram_bytes,
            repeats=self.settings.repeats,
            is_lossy=lambda: self.settings.loss > 0 or self._endpoint.is_lossy(),
            burst_bytes=lambda: self._endpoint.burst_bytes(),
        )

    def renew(self, incarnation: int) -> None:
        """Restart as a new incarnation without members."""
        self.incarnation = incarnation
        self._members.clear()
        self._admitted.clear()
        self._holders.clear()
        self._batch = self._new_batch()
        for peer in self._endpoint.peers:
            self._endpoint.remove_peer(peer)

    @classmethod
    async def open(
        cls,
        address: Address,
        settings: RelaySettings | None = None,
        *,
        incarnation: int | None = None,
        credentials: Credentials | None = None,
    ) -> Self:
        """Bind a relay to this UDP and TCP address; port 0 selects a free port.

        `incarnation`: greater than that of every relay before it; None: derived from the clock.
        With `credentials` it encrypts.
        """
        settings = settings or RelaySettings()
        incarnation = new_incarnation() if incarnation is None else incarnation
        if credentials is not None and credentials.identity.restricted:
            raise LocalProtocolError(
                f"the certificate of {credentials.identity.name!r} restricts its topics, but a "
                "relay forwards all of them; create one without --publish and --subscribe"
            )
        for left in reversed(range(_PORT_TRIES)):
            udp, offload = open_socket(address)
            try:
                with udp:
                    limit_receive_buffer(udp, settings.receive_bytes)
                    relay = cls(
                        udp, settings, incarnation, credentials=credentials, offload=offload
                    )
                break
            except OSError as error:  # a free UDP port may be taken on TCP
                if address[1] or not left or error.errno != errno.EADDRINUSE:
                    raise
        return relay

    @property
    def present(self) -> int:
        """Bit mask of the connected members."""
        return sum(1 << member for member in self._members)

    @property
    def next_csn(self) -> int:
        """The number of the next PDU."""
        return self._batch.next_number

    @property
    def send_errors(self) -> int:
        """The number of datagrams that the kernel refused to send."""
        return self._endpoint.send_errors

    async def close(self) -> None:
        """Send the queued PDUs and close the sockets."""
        self._sweep_timer.cancel()
        self._flush()
        self._members.clear()
        self._repeater.stop()
        await self._listening
        await self._endpoint.close()

    # ------------------------------------------------------------------ admitting

    def _screen(self, connection: PeerStream, kind: int, content: memoryview) -> bool:
        """Respond to a connection that begins with a ping or a request for admission."""
        if kind != StreamKind.JOIN:
            return False
        if content == PING:
            connection.send(StreamKind.JOIN, PING)
            return True
        if connection.open:
            connection.send(StreamKind.JOIN, self._admit(connection, content))
        connection.close()
        return True

    def _admit(self, connection: PeerStream, hello: memoryview) -> bytes:
        """Return the response to a HELLO.  Raises RemoteProtocolError."""
        call, version, port = decode_join(hello)
        identity = connection.identity or Identity()
        if why := self._objection(call, version, identity):
            self.counters["refused"] += 1
            self._endpoint.connections.refusals.add(f"a member at {connection.host}", why)
            return encode_refused(RelayRefusal(self.incarnation, why))
        settings = self.settings
        endpoint = self._endpoint
        peer = ProcessId(call.member)
        if call.relay in (0, self.incarnation):
            member = self._admitted[peer] = _Member(call, identity, settings, self.counters)
            self._holders[peer] = member.holder
            self._members.pop(peer, None)
            if peer in endpoint.peers:
                endpoint.connections.cut(peer)
                endpoint.remove_peer(peer)
            endpoint.add_peer_at(peer, (connection.host, port))
        return encode_welcome(
            RelayWelcome(
                self.incarnation, settings.multicast, settings.loss, settings.seed, self.present
            )
        )

    def _objection(self, call: RelayCall, version: int, identity: Identity) -> str:
        _, newest, holder = self._holders.get(call.member, (0, call.incarnation, identity))
        others = (self._members.keys() | self._admitted.keys()) - {call.member}
        if version != VERSION:
            return (
                f"it uses relay protocol {version}, the relay {VERSION}; upgrade the one that runs "
                "the older release of Orderwire"
            )
        if why := why_no_member(identity):
            return why
        if len(msgspec.msgpack.encode(identity)) > PDU_BYTES_MAX:
            return f"the permissions in its certificate exceed {PDU_BYTES_MAX} bytes"
        if call.incarnation < newest:
            return f"a newer incarnation of process {call.member} is connected"
        if call.incarnation > newest and not self.reuses_ids:
            return f"process {call.member} cannot rejoin a fixed group after a restart"
        if call.incarnation == newest and identity != holder:
            return f"process {call.member} is connected with another certificate"
        if len(others) >= self.settings.members_max:
            return f"the limit of {len(others)} members is reached"
        return ""

    def _name_of(self, peer: ProcessId) -> str:
        return self._holders[peer][2].qualify(str(peer)) if peer in self._holders else str(peer)

    def _connected(self, peer: ProcessId) -> None:
        member = self._admitted.pop(peer, None)
        endpoint = self._endpoint
        identity = endpoint.connections.identities.get(peer, Identity())
        if member is None or identity != member.holder[2]:
            endpoint.remove_peer(peer)
            return
        _LOG.info("member %d connected", peer)
        self._flush()
        self._members[peer] = member
        endpoint.send_control(peer, self._roster(list(self._holders.values())))
        self._announce([member.holder])

    def _disconnected(self, peer: ProcessId) -> None:
        endpoint = self._endpoint
        endpoint.read_all()  # its last PDUs
        if self._members.pop(peer, None) is not None:
            if endpoint.connections.is_unreachable(peer):
                self.counters["gone silent"] += 1
            endpoint.remove_peer(peer)

    def _roster(self, holders: list[tuple[int, int, Identity]]) -> bytes:
        present = self.present
        mask = present.to_bytes((present.bit_length() + 7) // 8, "little")
        return msgspec.msgpack.encode(RelayRoster(self.next_csn, mask, holders))

    def _announce(self, holders: list[tuple[int, int, Identity]]) -> None:
        """Send a roster in the channel's order, so that it precedes the PDUs of a new member."""
        self._batch.add(encode_pdu(RELAY_ID, with_route(self._roster(holders))))
        self._flush()

    def _sweep(self) -> None:
        """Forget admissions that were not used, and reset connections that cannot keep up."""
        endpoint = self._endpoint
        now = time.monotonic_ns()
        for peer, member in list(self._admitted.items()):
            if now - member.admitted_ns > self.settings.silence_ns:
                del self._admitted[peer]
                endpoint.remove_peer(peer)
        for peer in self._members:
            if endpoint.backlog_bytes(peer) > BACKLOG_BYTES_MAX:
                endpoint.connections.cut(peer)
        self._sweep_timer: asyncio.TimerHandle = self._loop.call_later(
            self.settings.silence_ns / 4 / NS_PER_S, self._sweep
        )

    # ------------------------------------------------------------------ relaying

    def _received(self, peer: ProcessId, view: memoryview, _: Instant) -> None:
        member = self._members.get(peer)
        if member is None:
            self.counters["from nobody here"] += 1
            return
        try:
            data = bytes(view)
            framed = framed_pdus(data, UP_HEAD_BYTES, peer)
            loss = self.settings.loss
            lost = loss > 0 and member.loss.random() < loss
            member.pdus.add(decode_up(data).first, data, framed, lost=lost)
        except RemoteProtocolError as error:
            self.counters["malformed"] += 1
            _LOG.warning("resetting the connection of member %d: %s", peer, error)
            self._endpoint.connections.cut(peer)
            return
        if lost:
            self.counters["lost on purpose"] += 1
            self._endpoint.send_control(peer, DROPPED)
            return
        for _number, _source, pdu in member.pdus.ready():
            self._batch.add(pdu)
            self._acknowledgements.received(peer, read_route(pdu, PDU_HEAD_BYTES, len(pdu))[0])

    def _settle(self) -> None:
        if self._batch:
            self._acknowledgements.settle()

    def _flush(self) -> None:
        self._acknowledgements.send()

    def _send_all(self, datagram: bytes) -> None:
        self.counters["datagrams"] += 1
        endpoint = self._endpoint
        members = self._members
        batch = self._batch
        channel = endpoint.pdus
        whole = common_destinations(datagram, DOWN_HEAD_BYTES)
        others = [peer for peer in members if not whole >> peer & 1]
        multicasts = self.settings.multicast is not None and not others
        if multicasts and channel.peers == sorted(members):  # a broadcast also goes to former peers
            channel.broadcast(datagram)
            channel.flush()
        else:
            cut = cut_for(datagram, DOWN_HEAD_BYTES, others) if others else {}
            for peer in members:
                endpoint.send(peer, cut.get(peer, datagram), not batch.overflowing, batch.repeating)
        if batch.last_datagram:
            self._repeater.sent()


def limit_receive_buffer(udp: socket.socket, size: int | None) -> None:
    """Make a socket's receive buffer this large, within what the kernel allows."""
    if size is not None:
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, size)


def refuse_datagram_bytes(size: int | None) -> None:
    """Raise LocalProtocolError if the datagram size is out of range."""
    if size is not None and (
        type(size) is not int or not DATAGRAM_BYTES_MIN <= size <= DATAGRAM_BYTES_MAX
    ):
        raise LocalProtocolError(
            f"datagram_bytes_max={size!r}, expected {DATAGRAM_BYTES_MIN} to {DATAGRAM_BYTES_MAX}"
        )


def refuse_receive_bytes(size: int | None) -> None:
    """Raise LocalProtocolError if the SO_RCVBUF size is out of range."""
    if size is not None and (
        type(size) is not int or not RECEIVE_BYTES_MIN <= size <= RECEIVE_BYTES_MAX
    ):
        raise LocalProtocolError(
            f"receive_bytes={size!r}, expected {RECEIVE_BYTES_MIN} to {RECEIVE_BYTES_MAX}"
        )


def refuse_multicast_interface(address: str) -> None:
    """Raise LocalProtocolError unless this is an IPv4 address."""
    if not _is_ipv4(address):
        raise LocalProtocolError(
            f"multicast_interface={address!r} must be the IPv4 address of an interface"
        )


def _is_ipv4(host: str) -> bool:
    try:
        ipaddress.IPv4Address(host)
    except ValueError:
        return False
    return True


def new_incarnation() -> int:
    """Return an incarnation number that grows with time, unless the wall clock is set back."""
    return time.time_ns() & ~0xFFFF | secrets.randbits(16)
