"""The frames of a local link, through a Unix socket with a slot, into a Δ-causal host."""

import asyncio
import functools
import socket
import struct
from types import SimpleNamespace

from fuzzing.datagrams import CLOCK, NOW, WAY, Ignoring, Offline
from orderwire.base import RemoteProtocolError
from orderwire.messaging.causal.core import bursts
from orderwire.messaging.causal.core.catalog import algorithm
from orderwire.messaging.causal.core.pdu import Delivered, Multicast
from orderwire.messaging.causal.core.settings import OrderingSettings
from orderwire.messaging.transport import frames, shared_memory
from orderwire.messaging.transport.channel import Channel
from orderwire.messaging.transport.host import ChannelHost
from orderwire.messaging.transport.link import Link
from orderwire.messaging.transport.local_link import DATA, RELEASE, RETIRE, SHARED, SLOT
from orderwire.messaging.transport.local_links import LocalLinks
from orderwire.messaging.transport.local_socket import HEADER
from orderwire.net.turn import LoopTurn

SETTINGS = OrderingSettings(members=2, lifetime_ns=10**9)
JANG = algorithm("bounded-jang")


def _burst():
    builder = bursts.BurstBuilder(1)
    builder.start(0, 0, 0)
    builder.add(b"\2", bytes(70_000), b"key", None, None, 0, False)
    return b"".join(builder.finish())


PAYLOAD = _burst()


class Loop:
    """Takes the place of the event loop. Nothing that is scheduled runs."""

    log_dispatcher = None

    def __getattr__(self, name):
        return lambda *_, **__: Ignoring()

    def call_exception_handler(self, context):
        raise context["exception"]


@functools.cache
def sealed_slot():
    with shared_memory._new_slot(len(PAYLOAD)) as slot:
        slot.write(PAYLOAD)
        return slot.descriptor


def frame(kind, content):
    return HEADER.pack(len(content) + 1, kind) + content


def datagram(number, payload):
    (send, *_) = JANG.create(1, SETTINGS).submit(Multicast(payload, 1), NOW)
    return frames.data_head(WAY, number, NOW, 1, frames.LONG) + send.pdu.control + payload


def seeds():
    slot = struct.pack("<Q", 7)
    shared = frame(SHARED, slot + struct.pack("<II", 0, len(PAYLOAD)) + datagram(0, b""))
    yield frame(DATA, datagram(0, b"\2\0\0\1x"))
    yield frame(DATA, datagram(3, b"\2\0\0\1x")) + frame(DATA, frames.data_datagram(WAY, 9, 0, []))
    yield frame(SLOT, slot) + shared + frame(RETIRE, slot)
    yield frame(RELEASE, struct.pack("<Q?", 0, True)) + frame(RELEASE, struct.pack("<Q?", 1, False))


def parse(data):
    asyncio._set_running_loop(Loop())
    try:
        _parse(data)
    finally:
        asyncio._set_running_loop(None)


def _parse(data):
    link = Link(0, 1, WAY.target, Ignoring(), monotonic_ns=lambda: NOW)
    link.set_peer_session(WAY.session)
    endpoint, problems = Offline(link), []
    channel = endpoint._channels[0] = Channel(endpoint, 0, SETTINGS.lifetime_ns)
    channel.join(link, 1_400)

    def on_indication(indication):
        try:
            if isinstance(indication, Delivered):
                bursts.messages_of(indication.payload, indication.stamp)
        except RemoteProtocolError as error:
            problems.append(error)

    host = ChannelHost(
        JANG.create(0, SETTINGS), JANG.codec(0, SETTINGS), channel, CLOCK, on_indication
    )
    links = LocalLinks(
        SimpleNamespace(name_of=lambda _: problems.append("closed") if not link.local else ""),
        {1: link},
        LoopTurn(),
        CLOCK.now,
        dispatch=endpoint._predictor.receive_local,
        drained=lambda: None,
        watch=endpoint.watch,
    )
    ours, theirs = socket.socketpair()
    with ours, theirs:
        links._attach(1, ours)
        for _ in range(2 if data[4:5] == bytes([RELEASE]) else 0):
            link.local._send_shared(b"", links.pool.place(b"", PAYLOAD, [link.local]))
        socket.send_fds(theirs, [data], [sealed_slot()] if data[4:5] == bytes([SLOT]) else [])
        links.disconnect(link)
        links.close()
    if problems or link.malformed or host.malformed:
        raise RemoteProtocolError("malformed frame")
