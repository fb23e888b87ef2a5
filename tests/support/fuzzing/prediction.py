"""Up to four datagrams through header prediction to a reader. The first byte selects the order.

Each PDU also goes to a core without prediction, which must agree.
"""

import asyncio
from types import SimpleNamespace

from order_harness.prediction import ALGORITHMS, Pair

from fuzzing.datagrams import CLOCK, NOW, SEPARATOR, WAY, Ignoring, Offline
from fuzzing.local_frames import Loop
from orderwire.base import RemoteProtocolError, ms
from orderwire.messaging.bursts.holes import HoleCheck
from orderwire.messaging.bursts.lone import LoneReceiver
from orderwire.messaging.causal.core.bursts import BurstBuilder
from orderwire.messaging.causal.core.settings import OrderingSettings
from orderwire.messaging.samples import Counters
from orderwire.messaging.subscriptions import name_prefix
from orderwire.messaging.transport import frames
from orderwire.messaging.transport.channel import Channel
from orderwire.messaging.transport.host import ChannelHost
from orderwire.messaging.transport.link import Link
from orderwire.records.samples import encode_headers

SETTINGS = OrderingSettings(members=3, lifetime_ns=10**9, tick_ns=1_000)
ROUTE = "topic", (Ignoring(),), None
SAMPLES = [
    (b"\2", b"x", None, None, None),
    (name_prefix("topic", 0) + b"\2", b"x", b"key", encode_headers({"a": b"b"}), b"meta"),
]


def seeds():
    for index, name in enumerate(ALGORITHMS):
        for sample, flags in zip(SAMPLES, (0, frames.LONG | frames.COUNTED), strict=True):
            builder, sender, datagrams = BurstBuilder(1), Pair(name, 1, SETTINGS), []
            builder.start(0, 0, 0)
            builder.add(*sample, 0, False)
            payload = b"".join(builder.finish())
            for number, destinations in enumerate((0b001, 0b101, 0b001)):
                pdu = sender.send(destinations, NOW - ms(9 - number))[0][1][:-1] + payload
                head = frames.data_head(WAY, number, NOW, 1, flags)
                datagrams.append(head + pdu if flags else frames.data_body([pdu], head))
            yield (seed := bytes([index]) + SEPARATOR.join(datagrams))
            assert parse(seed) >= 2, "the seed does not reach the predicted delivery"


def parse(data):
    asyncio._set_running_loop(Loop())
    try:
        return _parse(ALGORITHMS[data[0] % len(ALGORITHMS)], data[1:].split(SEPARATOR, 3))
    finally:
        asyncio._set_running_loop(None)


def _parse(name, datagrams):
    link = Link(0, 1, WAY.target, Ignoring(), monotonic_ns=lambda: NOW)
    link.set_peer_session(WAY.session)
    endpoint = Offline(link)
    channel = endpoint._channels[0] = Channel(endpoint, 0, SETTINGS.lifetime_ns)
    channel.join(link, 1_400)
    member, compared, counters = Pair(name, 0, SETTINGS), Pair(name, 0, SETTINGS), Counters()
    host = ChannelHost(member.fast, member.codec, channel, CLOCK, lambda _: None)
    domain = SimpleNamespace(clock=CLOCK, members="abc", _counters=counters, coalescer=Ignoring())
    domain.holes = HoleCheck(channel._lanes, lambda _: None, lambda: True, lambda *_: None)
    holding = SimpleNamespace(readers=set())
    receiver = LoneReceiver(
        member.predictor, host, domain, {1: {1: ROUTE}}, (), holding, lambda *_: ROUTE, None
    )

    def on_pdu(source, pdu, arrived):
        receiver.on_pdu(source, pdu, arrived)
        compared.receive(source, bytes(pdu), arrived)

    channel.on_pdu = on_pdu
    for datagram in datagrams:
        endpoint._received(memoryview(datagram), "peer", NOW)
    if link.malformed or host.malformed:
        raise RemoteProtocolError("malformed datagram")
    return counters.delivered
