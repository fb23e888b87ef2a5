"""Total order between network namespaces, with the kernel's rate limits and filters."""

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from namespaces import INTERFACE, network
from polling import DEADLINE_S

from orderwire import TotalGroup, TotalGroupSettings
from orderwire.aio.total.relay import ChannelRelay

pytestmark = pytest.mark.network

SIZE, COUNT = 40_000, 50


def traffic(host, direction):
    (link,) = json.loads(host.run(f"ip -s -j link show {INTERFACE}"))
    return link["stats64"][direction]["bytes"]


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
