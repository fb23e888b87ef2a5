"""Frames on three connections to a rendezvous server, and on one from a server to a member.

An input is a sequence of a byte that selects the connection, a length byte, and that many bytes.
"""

import asyncio
from io import BytesIO
from types import SimpleNamespace

import msgspec

from orderwire.base import RemoteProtocolError
from orderwire.messaging.discovery.sockets.faults import LinkRefusal, Reason
from orderwire.messaging.discovery.sockets.frames import FrameKind, FrameSplitter, frame
from orderwire.messaging.discovery.sockets.hub import RendezvousHub
from orderwire.messaging.discovery.sockets.rendezvous import (
    SERVER,
    VERSION,
    Absent,
    Forward,
    Rendezvous,
    RendezvousAttach,
    RendezvousAttached,
    Ticket,
    TunnelRequest,
    decode,
)
from orderwire.messaging.discovery.sockets.settings import TransportSettings
from orderwire.messaging.discovery.sockets.stream import DiscoveryStream
from orderwire.net.deployment import DEFAULT_DOMAIN

HUB, ANA, BEN, DIRECT = (f"192.0.2.{host}:7" for host in (9, 0, 1, 8))
TO_MEMBER = 3
SETTINGS = TransportSettings()


def seeds():
    def step(connection, message):
        kind = (
            FrameKind.ATTACH
            if isinstance(message, RendezvousAttach | RendezvousAttached)
            else FrameKind.MESSAGE
        )
        return raw(connection, frame(kind, msgspec.msgpack.encode(message)))

    def raw(connection, data):
        return bytes([connection, len(data)]) + data

    def attach(connection, address, domain=DEFAULT_DOMAIN):
        return step(connection, RendezvousAttach(VERSION, domain, address, 5, b"secret"))

    both = attach(0, ANA) + attach(1, BEN)
    yield (
        both
        + step(0, Forward(BEN, b"a"))
        + step(1, Forward(SERVER, b"b"))
        + step(1, TunnelRequest(ANA, 1))
    )
    yield (
        both + attach(2, ANA) + step(1, Forward(ANA, b"moved")) + step(2, TunnelRequest(DIRECT, 2))
    )
    yield both + attach(2, BEN, "other") + step(2, Forward(ANA, b"absent"))
    attached = step(TO_MEMBER, RendezvousAttached(HUB, "192.0.2.0"))
    for message in Forward(BEN, b"a"), Absent(SERVER), Ticket(0, b"t" * 16), Ticket(1, b""):
        yield attached + step(TO_MEMBER, message)
    yield raw(TO_MEMBER, frame(FrameKind.REFUSED, LinkRefusal(Reason.IN_USE, "why").encode()))


def _ignore(*_, **__):
    pass


class Wire:
    """A transport without a socket."""

    setsockopt = set_write_buffer_limits = abort = _ignore

    def __init__(self, host):
        self.written = bytearray()
        self.write = self.written.extend
        self.get_extra_info = {"peername": (host, 1), "socket": self}.get

    def get_write_buffer_size(self):
        return 0


class Peers:
    """Owns the streams, as the discovery transport does."""

    stream_opened = stream_fed = _ignore

    def __init__(self):
        self.errors = []
        self.hub = RendezvousHub(HUB, DEFAULT_DOMAIN, SETTINGS, _ignore, {SERVER: 1, DIRECT: 2}.get)
        owner = SimpleNamespace(
            address=ANA,
            settings=SETTINGS,
            on_tunnel=None,
            connect_socket=lambda *_, **__: asyncio.Future(),
            forwarded=_ignore,
            is_absent=_ignore,
            was_refused=_ignore,
        )
        self.member = Rendezvous(owner, HUB, is_member=True)
        self.wires = [Wire(f"192.0.2.{host}") for host in range(TO_MEMBER + 1)]
        self.streams = [
            DiscoveryStream(self, float, dialled=dialled, message_bytes_max=1_000, silence_s=10)
            for dialled in [None] * TO_MEMBER + [HUB]
        ]
        for stream, wire in zip(self.streams, self.wires, strict=True):
            stream.connection_made(wire)

    def stream_frame(self, stream, kind, content):
        if stream.dialled:
            self.member.stream_frame(stream, kind, content)
        elif stream in self.hub.members:
            self.hub.take(stream, kind, content)
        elif kind is FrameKind.ATTACH:
            self.hub.attach(stream, content)
        else:
            raise RemoteProtocolError("not a rendezvous connection")

    def stream_closed(self, stream, error):
        self.errors.append(error)
        self.hub.detach(stream)


def _check_responses(written):
    """A member must accept whatever the server sends, or one member could disconnect another."""
    try:
        for kind, content in FrameSplitter(SETTINGS.message_bytes_max).feed(bytes(written)):
            if kind is FrameKind.ATTACH:
                msgspec.msgpack.decode(content, type=RendezvousAttached)
            elif kind is not FrameKind.REFUSED:
                assert not isinstance(decode(kind, content), TunnelRequest)
    except RemoteProtocolError as error:
        raise AssertionError("the server sent an invalid frame") from error


async def _run(data):
    peers, script = Peers(), BytesIO(data)
    try:
        while len(header := script.read(2)) == 2:
            peers.streams[header[0] % len(peers.streams)].data_received(script.read(header[1]))
        names = {(each.domain, each.address) for each in peers.hub.members.values()}
        assert len(names) == len(peers.hub.members), "two members have one address"
        for wire in peers.wires[:TO_MEMBER]:
            _check_responses(wire.written)
    finally:
        await peers.hub.close()
        await peers.member.close()
    if peers.errors:
        raise peers.errors[0]


def parse(data):
    asyncio.run(_run(data))
