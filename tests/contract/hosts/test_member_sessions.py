"""A total-order member keeps its session when its ZooKeeper server becomes unreachable."""

import asyncio
from contextlib import suppress

import pytest

from orderwire.aio.net.addresses import split_address
from orderwire.aio.total.views import GroupViews
from orderwire.aio.zookeeper.client import Session
from orderwire.aio.zookeeper.errors import ZookeeperUnavailable
from orderwire.aio.zookeeper.server import managed_zookeeper

pytestmark = [pytest.mark.network, pytest.mark.serial]


def test_a_member_that_keeps_sending_requests_moves_to_another_server(monkeypatch):
    """kazoo postpones its own heartbeat with every request, also an unanswered one."""
    monkeypatch.setattr("random.shuffle", lambda hosts: None)

    async def run(server):
        cut, writers = asyncio.Event(), []

        async def copy(reader, writer):
            while (data := await reader.read(65_536)) and not cut.is_set():
                writer.write(data)

        async def forward(reader, writer):
            upstream = await asyncio.open_connection(*split_address(server))
            writers.extend([writer, upstream[1]])
            await asyncio.gather(copy(reader, upstream[1]), copy(upstream[0], writer))

        async def request(client):
            with suppress(ZookeeperUnavailable):
                await client.exists("/")

        proxy = await asyncio.start_server(forward, "127.0.0.1", 0)
        ensemble = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]},{server}"
        views = GroupViews(ensemble, "g", told=lambda _: None, lost=lambda: None)
        try:
            me, client = await views.enter(), views.client
            cut.set()
            async with asyncio.TaskGroup() as requests:
                for _ in range(10):  # for longer than the session timeout
                    requests.create_task(request(client))
                    await asyncio.sleep(0.5)
            assert (client.session, client.sessions_lost) == (Session.CONNECTED, 0)
            assert await client.exists(f"{views.path}/members/{me.process}")
        finally:
            await views.close()
            for each in (proxy, *writers):
                each.close()

    with managed_zookeeper() as zookeeper:
        asyncio.run(run(zookeeper.address))
