"""What a domain of participants costs on real sockets when nothing happens, and what it tells."""

import asyncio
import json
import signal
import subprocess
import sys
from contextlib import AsyncExitStack
from typing import Any

import pytest
from loopback import free_members
from polling import DEADLINE_S
from virtual_members import run_virtually

from orderwire import DeltaCausal, Participant, Topic
from orderwire.messaging.discovery.core.bootstrap import BootstrapServer
from orderwire.messaging.discovery.core.settings import BootstrapSettings
from orderwire.messaging.discovery.sockets import host as discovery_host
from orderwire.messaging.discovery.sockets.frames import VERSION, DiscoveryHello, FrameKind, frame
from orderwire.messaging.discovery.sockets.host import DiscoveryHost
from orderwire.messaging.discovery.sockets.transport import DiscoveryTransport
from orderwire.net.addresses import split_address

pytestmark = pytest.mark.network

DOMAIN = "upkeep"
MEMBERS = 8
SETTLE_S = 6.0
IDLE_S = 20.0
MAIN = "from orderwire.cli.main import main; main()"


async def server(stack: AsyncExitStack) -> "DiscoveryHost[Any, Any]":
    transport = await DiscoveryTransport.open("127.0.0.1:0", domain=DOMAIN)
    core = BootstrapServer(BootstrapSettings(), discovery_host.monotonic_now(), epoch=1)
    host: DiscoveryHost[Any, Any] = DiscoveryHost(core, transport, lambda indication: None)
    stack.push_async_callback(host.close)
    return host


def test_at_most_three_messages_a_second_and_participant_leases_included() -> None:
    async def work() -> None:
        async with AsyncExitStack() as stack:
            host = await server(stack)
            members = []
            for number in range(MEMBERS):
                member = Participant(f"m{number}", domain=DOMAIN, bootstrap=host.address)
                members.append(await stack.enter_async_context(member))
                topic = Topic(f"topic/{number}", DeltaCausal(lifetime_ms=250))
                member.writer(topic)
                member.reader(f"topic/{(number + 1) % MEMBERS}", order=topic.order)

            def sent() -> int:
                own = sum(each.discovery_counters.sent for each in members)
                return own + host.posted.total()

            async with asyncio.timeout(DEADLINE_S):
                while not all(len(each.peers()) == MEMBERS - 1 for each in members):
                    await asyncio.sleep(0.05)
            await asyncio.sleep(SETTLE_S)
            before, began = sent(), asyncio.get_running_loop().time()
            await asyncio.sleep(IDLE_S)
            took_s = asyncio.get_running_loop().time() - began
            rate = (sent() - before) / took_s / MEMBERS
            assert 0 < rate <= 3.0, rate
            for each in members:
                counters = each.discovery_counters
                assert (counters.malformed, counters.refused) == (0, {}), counters
                assert set(counters.dropped.values()) == {0}, counters

    run_virtually(work)


def test_32_participants_that_start_at_once_open_about_the_connections_of_the_tree(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The tree has 9 per participant. Each end counts, and so do those to the server."""
    opened = []
    on_opened = DiscoveryTransport.stream_opened

    def count(transport, stream):
        opened.append(stream)
        on_opened(transport, stream)

    monkeypatch.setattr(DiscoveryTransport, "stream_opened", count)

    async def work() -> None:
        async with AsyncExitStack() as stack:
            address = (await server(stack)).address
            members = [Participant(f"m{at}", domain=DOMAIN, bootstrap=address) for at in range(32)]
            await asyncio.gather(*map(stack.enter_async_context, members))
            await asyncio.sleep(IDLE_S)
            assert [len(each.peers()) for each in members] == [31] * 32
            assert 9 + 2 <= len(opened) / 32 <= 9 + 2 + 3

    run_virtually(work)


def test_the_command_reports_invalid_peers() -> None:
    """Of another domain, malformed, oversized, slow, silent: each has its count at the end."""

    async def work() -> None:
        async with AsyncExitStack() as stack:
            host = await server(stack)
            (listen,) = free_members("eye").values()
            order = ["participant", "--me=eye", f"--bootstrap={host.address}", "--json"]
            order += [f"--discovery-domain={DOMAIN}", f"--listen={listen}", "--watch"]
            watching = await asyncio.create_subprocess_exec(
                sys.executable, "-c", MAIN, *order, stdout=subprocess.PIPE
            )
            stack.callback(lambda: watching.returncode is None and watching.kill())
            assert watching.stdout is not None
            await asyncio.wait_for(watching.stdout.readline(), DEADLINE_S)
            where = split_address(listen)

            # Ports that come before any free one: whose address is the smaller chooses.
            def hello(port: int, domain: str = DOMAIN) -> bytes:
                said = DiscoveryHello(VERSION, domain, f"127.0.0.1:{port}", listen, port, 1)
                return frame(FrameKind.HELLO, said.encode())

            chosen = frame(FrameKind.CHOSEN)
            huge = frame(FrameKind.FIRST, b"\xff\xff\xff\xff" + bytes(9))
            begun = frame(FrameKind.FIRST, b"\x00\x00\x01\x00" + bytes(9))
            calls = []
            for data in (
                hello(1, "another"),
                b"GET / HTTP/1.1\r\n\r\n" * 9,
                hello(10) + chosen + huge,
                hello(11) + chosen + begun,
                b"",
                hello(12) + chosen + frame(FrameKind.MESSAGE, b"\xc1" * 99),
            ):
                reader, writer = await asyncio.open_connection(*where)
                writer.write(data)
                calls.append((reader, writer))
            for reader, _ in calls[:5]:  # The silent one and the slow one after 10 s.
                await asyncio.wait_for(reader.read(), DEADLINE_S)
                while not reader.at_eof():
                    await asyncio.wait_for(reader.read(1 << 16), DEADLINE_S)
            watching.send_signal(signal.SIGTERM)
            told = (await asyncio.wait_for(watching.stdout.read(), DEADLINE_S)).splitlines()
            assert await watching.wait() == 0
            found = json.loads(told[-1])["discovery"]
            assert found["malformed"] >= 1, found
            kinds = ("stranger", "malformed", "oversized", "slow", "silent")
            assert found["refused"] == dict.fromkeys(kinds, 1), found
            assert found["refused_hosts"] == {"127.0.0.1": 5}
            for _, writer in calls:
                writer.transport.abort()

    asyncio.run(work())
