"""A session outlasts an outage, but not a server that has lost its data."""

import asyncio
import shutil
import socket

import pytest

from orderwire.base import NS_PER_MS
from orderwire.net.zookeeper.client import ClientSettings, ZkSession, ZookeeperClient
from orderwire.net.zookeeper.server import managed_zookeeper


@pytest.mark.network
def test_a_session_is_abandoned_only_when_the_server_refuses_it(tmp_path):
    settings = ClientSettings(give_up_ns=1, retry_max_ns=200 * NS_PER_MS, outlasts_outage=True)

    async def work():
        states = asyncio.Queue()
        async with (
            managed_zookeeper(tmp_path) as server,
            ZookeeperClient(server.address, settings, on_session=states.put_nowait) as client,
        ):
            for number in range(50):
                await client.create(f"/{number}")
            await asyncio.to_thread(server.kill)
            await asyncio.to_thread(server.start)
            expected = [ZkSession.CONNECTED, ZkSession.SUSPENDED, ZkSession.CONNECTED]
            assert [await states.get() for _ in expected] == expected
            await asyncio.to_thread(server.kill)
            for folder in list(tmp_path.rglob("version-2")):
                shutil.rmtree(folder)
            await asyncio.to_thread(server.start)
            expected = [ZkSession.SUSPENDED, ZkSession.LOST, ZkSession.CONNECTED]
            assert [await states.get() for _ in expected] == expected

    asyncio.run(work())


def ignore_a_reconnection(port):
    """Return the connection of a client that asks to resume its session, without responding."""
    with socket.create_server(("127.0.0.1", port)) as listener:
        while True:
            connection, _ = listener.accept()
            session_id = connection.recv(28, socket.MSG_WAITALL)[20:]
            if any(session_id):
                return connection
            connection.close()


@pytest.mark.network
def test_a_session_survives_a_connection_that_a_starting_server_ignores(tmp_path):
    settings = ClientSettings(
        session_ns=15_000 * NS_PER_MS,
        give_up_ns=1,
        retry_max_ns=200 * NS_PER_MS,
        outlasts_outage=True,
    )

    async def work():
        states = asyncio.Queue()
        async with (
            managed_zookeeper(tmp_path) as server,
            ZookeeperClient(server.address, settings, on_session=states.put_nowait) as client,
        ):
            await client.create("/a")
            port = int(server.address.rpartition(":")[2])
            await asyncio.to_thread(server.kill)
            with await asyncio.to_thread(ignore_a_reconnection, port):
                await asyncio.to_thread(server.start)
                expected = [ZkSession.CONNECTED, ZkSession.SUSPENDED, ZkSession.CONNECTED]
                assert [await states.get() for _ in expected] == expected

    asyncio.run(work())
