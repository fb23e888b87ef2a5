"""The hosts of `orderwire up --hosts` without their services: only the exchange of records."""

import asyncio
import socket
from contextlib import AsyncExitStack, ExitStack

from polling import DEADLINE_S, NEVER_S

from orderwire import Credentials
from orderwire.net.security.authority import Authority
from orderwire.server import host_exchange
from orderwire.server.host_exchange import EXCHANGE_OFFSET, HostExchange
from orderwire.server.host_record import read_host_record


async def close(server):
    """asyncio leaks a connection that it has accepted in the iteration before `close`."""
    asyncio.get_running_loop().remove_reader(server.sockets[0].fileno())
    await asyncio.sleep(0)
    server.close()


class Hosts:
    """Three hosts on loopback, and three further addresses."""

    def __init__(self, folder, tls):
        self.folder, self.running, self.following = folder, {}, {}
        with ExitStack() as stack:
            free = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(6)]
            ports = [each.getsockname()[1] - EXCHANGE_OFFSET for each in free]
        self.addresses = tuple(sorted(f"127.0.0.1:{port}" for port in ports))
        self.hosts, self.spare = self.addresses[:3], self.addresses[3]
        self.authority = Authority.create(folder / "keys")
        self.server = self.issue("server") if tls else None

    def issue(self, name, authority=None, **options):
        authority = authority or self.authority
        cert, key = authority.issue(name, **options)
        return Credentials.load(cert=cert, key=key, ca=authority.ca)

    async def start(self, index, disk, *, hosts=None, credentials=..., **options):
        """Return a task that ends when the host has joined."""
        (data := self.folder / disk).mkdir(exist_ok=True)
        credentials = self.server if credentials is ... else credentials
        exchange = HostExchange(
            data, hosts or self.hosts, self.addresses[index], credentials, **options
        )
        await self.stop(index)
        stack = self.running[index] = AsyncExitStack()
        stack.push_async_callback(close, await exchange.listen("127.0.0.1"))

        async def follow():
            await joined
            await exchange.follow()

        joined = asyncio.create_task(exchange.join())
        following = self.following[index] = asyncio.create_task(follow())
        stack.push_async_callback(asyncio.gather, following, return_exceptions=True)
        stack.callback(following.cancel)
        return joined

    async def stop(self, *indexes):
        for index in indexes:
            await self.running.pop(index, AsyncExitStack()).aclose()

    async def found(self, disks="abc"):
        await asyncio.gather(*[await self.start(*each) for each in enumerate(disks)])

    def record(self, disk):
        return read_host_record(self.folder / disk)

    def may_vote_empty(self, disk):
        return (self.folder / disk / "ensemble/initialize").exists()


def runner(tmp_path, monkeypatch, tls=True):
    """Return a function that runs `scenario(hosts)`."""
    monkeypatch.setattr(host_exchange, "POLL_S", 0.02)
    monkeypatch.setattr(host_exchange, "STARTING_POLL_S", 0.02)
    monkeypatch.setattr(host_exchange, "RESPONSE_S", NEVER_S)

    async def bounded(scenario):
        hosts = Hosts(tmp_path, tls)
        try:
            await asyncio.wait_for(scenario(hosts), DEADLINE_S)
        finally:
            await hosts.stop(*list(hosts.running))
            while others := asyncio.all_tasks() - {asyncio.current_task()}:
                await asyncio.wait(others)  # the listeners' connections, whose peers have gone

    return lambda scenario: asyncio.run(bounded(scenario))


async def logged(caplog, text):
    while text not in caplog.text:
        await asyncio.sleep(0.01)
