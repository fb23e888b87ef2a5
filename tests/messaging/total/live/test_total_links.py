"""What total order sends on near, lossy and narrow links."""

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from namespaces import INTERFACE, network
from polling import DEADLINE_S
from total_groups import fixed_group

from orderwire import TotalGroup, TotalGroupSettings
from orderwire.messaging.total.sockets.relay import ChannelRelay, RelaySettings
from orderwire.messaging.total.sockets.transport import RelayEndpoint

pytestmark = pytest.mark.network

SIZE, COUNT = 40_000, 50


def traffic(host, direction):
    (link,) = json.loads(host.run(f"ip -s -j link show {INTERFACE}"))
    return link["stats64"][direction]["bytes"]


@pytest.mark.parametrize("lossy", [False, True])
def test_a_backlog_uses_the_stream_of_a_near_path_without_loss(lossy, monkeypatch):
    monkeypatch.setattr(RelayEndpoint, "is_lossy", lambda _: lossy)
    monkeypatch.setattr("orderwire.messaging.transport.stream.PeerStream.is_near", True)
    monkeypatch.setattr("orderwire.messaging.transport.link.Link._prefers_stream", lambda *_: False)
    payloads = [number.to_bytes(200) for number in range(1_000)]
    settings = TotalGroupSettings(datagram_bytes_max=1_400, linger_ns=0)

    async def exchange(group):
        for payload in payloads:
            await group.write(payload)
        messages = aiter(group)
        return [await anext(messages) for _ in range(2 * len(payloads))]

    async def main():
        async with fixed_group(2, RelaySettings(datagram_bytes_max=1_400), settings) as both:
            relay, groups = both
            first, second = await asyncio.gather(*map(exchange, groups))
            assert first == second
            assert [each.payload for each in first if each.source == 1] == payloads
            senders = relay._endpoint, groups[0]._port._connection.endpoint
            return [lane.outbound.stream.sent for e in senders for lane in e.pdus.lanes.values()]

    streamed = asyncio.run(asyncio.wait_for(main(), DEADLINE_S))
    assert max(streamed) == 0 if lossy else min(streamed) > 100_000


@pytest.mark.needs("root")
def test_a_narrow_link_carries_a_message_once_and_only_to_its_destinations():
    payloads = [bytes([number]) * SIZE for number in range(COUNT)]
    received, done = [], threading.Event()

    async def member(me, relay_host):
        relay = await ChannelRelay.open((relay_host, 7500)) if me == 1 else None
        settings = TotalGroupSettings(insecure=True, linger_ns=0)
        group = await TotalGroup.join(f"{relay_host}:7500", me=me, members=3, settings=settings)
        if me == 0:
            for payload in payloads:
                await group.write(payload, [1])
        elif me == 1:
            async for message in group:
                received.append(message.payload)
                if len(received) == COUNT:
                    done.set()
                    break
        await asyncio.to_thread(done.wait)
        await group.close(wait_s=0)
        if relay is not None:
            await relay.close()

    with network(3) as hosts, ThreadPoolExecutor(3) as pool:
        hosts[0].limit(10)

        def run(me):
            with hosts[me].entered():
                asyncio.run(asyncio.wait_for(member(me, hosts[1].address), DEADLINE_S))

        try:
            list(pool.map(run, range(3)))
        finally:
            done.set()
        assert received == payloads
        assert traffic(hosts[0], "tx") < 1.5 * SIZE * COUNT
        assert traffic(hosts[2], "rx") < 0.3 * SIZE * COUNT
