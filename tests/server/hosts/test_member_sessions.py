"""A total-order member keeps its session when its ZooKeeper server becomes unreachable."""

import asyncio
from contextlib import closing, suppress

import pytest

from orderwire.messaging.total.sockets.views import GroupViews
from orderwire.net.zookeeper.client import ZkSession
from orderwire.net.zookeeper.errors import ZookeeperUnavailable
from orderwire.net.zookeeper.server import managed_zookeeper
from orderwire_lab.chaos.wires import Wires

pytestmark = [pytest.mark.network, pytest.mark.serial]


def test_a_member_that_keeps_sending_requests_moves_to_another_server(monkeypatch):
    """kazoo postpones its own heartbeat with every request, also an unanswered one."""
    monkeypatch.setattr("random.shuffle", lambda hosts: None)

    async def run(server, wires):
        async def request(client):
            with suppress(ZookeeperUnavailable):
                await client.exists("/")

        ensemble = f"{wires.forward('first', server)},{server}"
        views = GroupViews(ensemble, "g")
        try:
            me, client = await views.enter(), views.client
            wires.stall("first")
            async with asyncio.TaskGroup() as requests:
                for _ in range(10):  # for longer than the session timeout
                    requests.create_task(request(client))
                    await asyncio.sleep(0.5)
            assert (client.session, client.sessions_lost) == (ZkSession.CONNECTED, 0)
            assert await client.exists(f"{views.path}/members/{me.process}")
        finally:
            await views.close()

    with managed_zookeeper() as zookeeper, closing(Wires()) as wires:
        asyncio.run(run(zookeeper.address, wires))
