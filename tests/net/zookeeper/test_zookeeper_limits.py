"""The ZooKeeper client against request limits, protected parents and unresponsive servers."""

import asyncio
import contextlib
import socket
from collections.abc import Iterator

import pytest

from orderwire.base import NS_PER_S
from orderwire.base.znodes import Create
from orderwire.broker.cluster.zookeeper_protection import replace_user
from orderwire.net.zookeeper.access import ZookeeperAccess
from orderwire.net.zookeeper.client import ClientSettings, ZkSession, ZookeeperClient
from orderwire.net.zookeeper.errors import ZookeeperRefused
from orderwire.net.zookeeper.server import managed_zookeeper

pytestmark = pytest.mark.network

PATIENT = ClientSettings(session_ns=60 * NS_PER_S, reply_ns=30 * NS_PER_S)


@pytest.fixture(scope="module")
def zookeeper() -> Iterator[str]:
    with managed_zookeeper() as server:
        yield server.address


def test_oversized_requests_are_refused_without_losing_the_connection(zookeeper: str) -> None:
    largest = 1_048_575 - 20 - len("/big")  # Header, two lengths and a version.
    states: list[ZkSession] = []

    async def run() -> None:
        async with ZookeeperClient(zookeeper, PATIENT, on_session=states.append) as client:
            await client.create("/big")
            await client.set("/big", bytes(largest))
            for request in (
                lambda: client.set("/big", bytes(largest + 1)),
                lambda: client.create("/other", bytes(largest)),
                lambda: client.multi(*(Create(f"/big/{n}", bytes(11_000)) for n in range(100))),
                lambda: client.exists("/" + "x" * (1 << 20)),
            ):
                with pytest.raises(ZookeeperRefused, match=r"not sent.*jute\.maxbuffer"):
                    await request()
            assert len((await client.get("/big")).data) == largest

    asyncio.run(run())
    assert states == [ZkSession.CONNECTED]


def test_chroot_needs_no_permission_on_its_ancestors(zookeeper: str) -> None:
    owner, team = ZookeeperAccess(digest="owner:one"), ZookeeperAccess(digest="team:two")

    async def run() -> None:
        async with ZookeeperClient(zookeeper, PATIENT, access=owner) as admin:
            await admin.ensure("/shared/teams")
            admin._kazoo.default_acl = None
            await admin.create("/shared/teams/a")
        async with ZookeeperClient(f"{zookeeper}/shared/teams/a", PATIENT, access=team) as client:
            await client.ensure("/")
            await client.ensure("/x/y", b"data")
            assert (await client.get("/x/y")).data == b"data"
        async with ZookeeperClient(f"{zookeeper}/shared/teams/b", PATIENT, access=team) as client:
            with pytest.raises(ZookeeperRefused, match="/shared/teams/b"):
                await client.ensure("/x")

    asyncio.run(run())


def test_a_user_is_replaced_on_its_own_znodes_and_on_shared_ones(zookeeper: str) -> None:
    old, new = "plant:old", "plant:new"

    def client(users: str) -> ZookeeperClient:
        return ZookeeperClient(f"{zookeeper}/plant", PATIENT, access=ZookeeperAccess(digest=users))

    async def run() -> None:
        async with client(old) as before, client(f"{old}\n{new}") as both, client(new) as after:
            await before.ensure("/a/b", b"old")
            await both.ensure("/a/b/c", b"both")
            await replace_user(both, old, new)
            for path in ("/", "/a", "/a/b", "/a/b/c"):
                await after.get(path)
                with pytest.raises(ZookeeperRefused):
                    await before.get(path)

    asyncio.run(run())


def test_session_survives_servers_that_drop_connection_attempts(
    zookeeper: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("random.shuffle", lambda hosts: None)

    async def run(unresponsive: str) -> None:
        servers = ",".join([zookeeper, unresponsive, unresponsive, *[zookeeper] * 7])
        states: asyncio.Queue[ZkSession] = asyncio.Queue()
        async with ZookeeperClient(servers, on_session=states.put_nowait) as client:
            assert await states.get() is ZkSession.CONNECTED
            await client.create("/alive", ephemeral=True)
            client.hang_up()
            assert await states.get() is ZkSession.SUSPENDED
            assert await states.get() is ZkSession.CONNECTED
            assert await client.exists("/alive")

    with contextlib.ExitStack() as stack:  # A listener with a full backlog ignores SYNs.
        full = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        stack.enter_context(socket.create_connection(full.getsockname()))
        asyncio.run(run(f"127.0.0.1:{full.getsockname()[1]}"))
