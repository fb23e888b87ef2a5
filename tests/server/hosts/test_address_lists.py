"""Looking up a deployment on several hosts."""

import asyncio
import socket
from contextlib import asynccontextmanager, closing

import msgspec
import pytest
from msgspec.structs import replace
from polling import DEADLINE_S
from virtual_members import run_virtually

from orderwire import Credentials
from orderwire.net.deployment import PortResponder, Ports, resolve
from orderwire.net.security.authority import Authority

pytestmark = pytest.mark.network

HOSTS = ("a:9092", "b:9092", "c:9192")
PORTS = Ports(brokers=[9092], bootstrap=9103, zookeeper=9104, version=2, hosts=HOSTS)


def credentials(folder):
    authority = Authority.create(folder)
    cert, key = authority.issue("server")
    return Credentials.load(cert=cert, key=key, ca=authority.ca)


@asynccontextmanager
async def host(tls):
    """Yield the address of a host whose UDP responses name other hosts, as a forged one would."""

    async def respond(reader, writer):
        await reader.read(8)
        writer.write(msgspec.json.encode(PORTS))
        await reader.read()
        writer.transport.abort()

    responder = PortResponder()
    responder.ports = replace(PORTS, hosts=("forged:9092",))
    with closing(await asyncio.start_server(respond, "127.0.0.1", 0, ssl=tls)) as server:
        where = server.sockets[0].getsockname()
        loop = asyncio.get_running_loop()
        transport, _ = await loop.create_datagram_endpoint(lambda: responder, where)
        with closing(transport):
            yield f"127.0.0.1:{where[1]}"
    while others := asyncio.all_tasks() - {asyncio.current_task()}:
        await asyncio.wait(others)


@pytest.mark.parametrize("secured", [False, True])
def test_any_entry_leads_to_all_hosts(tmp_path, secured):
    own = credentials(tmp_path) if secured else None

    async def run(silent):
        async with host(own and own.server) as address:
            found = await resolve(
                f"{silent},{address}", DEADLINE_S, all_hosts=True, tls=own and own.client
            )
            assert (found.hosts, found.zookeeper) == (HOSTS, "a:9104,b:9104,c:9204")
            assert (await resolve(address, DEADLINE_S)).hosts == ("127.0.0.1:9092",)

    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        asyncio.run(run(f"127.0.0.1:{silent.getsockname()[1]}"))


def test_hosts_are_not_taken_from_an_untrusted_server(tmp_path):
    own, foreign = credentials(tmp_path / "own"), credentials(tmp_path / "foreign")

    async def run():
        async with host(foreign.server) as address:
            with pytest.raises(TimeoutError, match="its certificate is not trusted"):
                await resolve(address, 1, all_hosts=True, tls=own.client)

    run_virtually(run)
