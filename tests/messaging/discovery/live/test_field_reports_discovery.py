"""What users of other systems met with discovery does not happen here, on real sockets.

Sources: the issues named at each test.  Those in simulated time are in `properties/`.
"""

import asyncio
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import AsyncExitStack
from typing import Any

import discovery_member
import msgspec
import psutil
import pytest
from discovered import domain, until
from discovery_member import DOMAIN, Member
from loopback import free_members
from polling import DEADLINE_S
from sweeps import scaled, swept
from virtual_members import run_virtually

from orderwire import Participant, Topic, Unordered
from orderwire.base import NS_PER_S, Instant
from orderwire.messaging.discovery.core import entrance, messages
from orderwire.messaging.discovery.core.messages import (
    Full,
    IdReply,
    RequestId,
    Sync,
    SyncReply,
    Update,
)
from orderwire.messaging.discovery.sockets.host import DiscoveryHost
from orderwire.messaging.discovery.sockets.settings import TransportSettings
from orderwire.messaging.discovery.sockets.transport import DiscoveryTransport

pytestmark = pytest.mark.network

MAIN = "from orderwire.cli.main import main; main()"
ORDER = Unordered()


class Sent:
    """What a host posts, by kind: `DiscoveryHost.record`."""

    def __init__(self) -> None:
        self.messages: list[tuple[Any, int]] = []

    def posted(self, now: Instant, message: Any, size_bytes: int) -> None:
        self.messages.append((message, size_bytes))

    def heard(self, now: Instant, message: Any, size_bytes: int) -> None:
        pass


def host_of(member: Participant) -> "DiscoveryHost[Any, Any]":
    return member._members._host  # type: ignore[union-attr, return-value]


def cpu_s(pid: int) -> float:
    times = psutil.Process(pid).cpu_times()
    return times.user + times.system


class Server:
    """`orderwire bootstrap`, a process of its own."""

    def __init__(self, *options: str) -> None:
        order = ["bootstrap", "--listen=127.0.0.1:0", f"--domain={DOMAIN}", "--json", *options]
        self.process = subprocess.Popen(
            [sys.executable, "-c", MAIN, *order], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        )
        assert self.process.stdout is not None
        self.address = msgspec.json.decode(self.process.stdout.readline())["listen"]

    def close(self) -> None:
        assert self.process.stdout is not None
        self.process.stdout.close()
        self.process.kill()
        self.process.wait()


async def request_id(server: str, name: str) -> Any:
    """Request an id as a separate process would, and return the response."""
    transport = await DiscoveryTransport.open("127.0.0.1:0", domain=DOMAIN)
    answer: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    def take(source: str, data: bytes | bytearray) -> None:
        message = messages.decode(data)
        if isinstance(message, IdReply | Full) and not answer.done():
            answer.set_result(message)

    transport.start(take, lambda address: None)
    transport.post(server, messages.encode(RequestId(name, transport.address)))
    try:
        return await asyncio.wait_for(answer, DEADLINE_S)
    finally:
        await transport.close()


def test_a_hundred_and_twenty_eight_at_once_leave_the_server_time_for_a_latecomer() -> None:
    """eProsima/Fast-DDS #5767, #6383: the server was above 100 % of a CPU, and nothing matched.

    The 128 ask for ids, as the server sees it all at once; 16 of them are whole participants.

    https://github.com/eProsima/Fast-DDS/issues/5767
    https://github.com/eProsima/Fast-DDS/issues/6383
    """
    names = [f"m{number:02}" for number in range(16)]

    async def work(server: Server) -> None:
        members = await asyncio.gather(*(Member.open(name, server.address) for name in names))
        try:
            before_s = cpu_s(server.process.pid)
            for member in members:
                member.start()
            others = [
                asyncio.create_task(request_id(server.address, f"n{number}"))
                for number in range(112)
            ]
            await until(lambda: any(each.done() for each in others))
            # From another thread: in this one it would wait for all of them.
            late = await asyncio.to_thread(lambda: asyncio.run(request_id(server.address, "late")))
            answers = [await each for each in others]
            await asyncio.gather(*(each.knows(*names) for each in members))
            ids = {answer.id for answer in (late, *answers)}
            ids |= {each.core.id for each in members}
            assert len(ids) == 129
            used_s = cpu_s(server.process.pid) - before_s
            assert used_s <= 1.0, "an answer is a list: no more than a few ms each"
        finally:
            await asyncio.gather(*(each.crash() for each in members))

    server = Server("--id-space=256")
    try:
        asyncio.run(work(server))
    finally:
        server.close()


def test_a_surplus_participant_learns_the_id_limit_at_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """eProsima/Fast-DDS #6359: only the first 100 ever appeared, and nobody said so.

    https://github.com/eProsima/Fast-DDS/issues/6359
    """

    async def work() -> None:
        async with AsyncExitStack() as stack:
            at = await stack.enter_async_context(domain("full", id_space=2))
            for name in ("ana", "ben"):
                await stack.enter_async_context(Participant(name, domain="full", bootstrap=at))
            third = Participant("carl", domain="full", bootstrap=at, join_s=3)
            opening = asyncio.create_task(third.__aenter__())
            await until(lambda: "all 2 ids are in use" in caplog.text)
            assert not opening.done()
            with pytest.raises(TimeoutError, match="all 2 ids are in use"):
                await opening

    run_virtually(work)


async def settled(stack: AsyncExitStack, count: int, at: str, endpoints: int) -> list[Participant]:
    """Open participants with so many endpoints each, and wait until all know all."""
    members = [
        await stack.enter_async_context(Participant(f"m{number}", domain="field", bootstrap=at))
        for number in range(count)
    ]
    for number, member in enumerate(members):
        for topic in range(endpoints // 2):
            member.writer(Topic(f"{number}/topic/{topic}", order=ORDER))
            member.reader(f"{(number + 1) % count}/topic/{topic}", order=ORDER)

    def known() -> bool:
        return all(
            len(each.peers()) == count - 1
            and all(len(peer.map.endpoints) == endpoints for peer in each.peers())
            for each in members
        )

    await until(known)
    await asyncio.sleep(3)
    return members


def test_a_new_endpoint_costs_one_record_per_peer_and_no_later_traffic() -> None:
    """eclipse-cyclonedds/cyclonedds #2306: 50 to 100 MB/s a process at each change of a system.

    https://github.com/eclipse-cyclonedds/cyclonedds/issues/2306
    """
    count = 12

    async def work() -> None:
        async with AsyncExitStack() as stack:
            at = await stack.enter_async_context(domain("field"))
            members = await settled(stack, count, at, endpoints=40)
            sent = Sent()
            for member in members:
                host_of(member).record = sent
            members[0].writer(Topic("one/more", order=ORDER))
            await asyncio.sleep(2)
            assert all(
                any(end.topic == "one/more" for peer in each.peers() for end in peer.map.endpoints)
                for each in members[1:]
            )
            updates = [size for message, size in sent.messages if isinstance(message, Update)]
            (record,) = {m.delta for m, _ in sent.messages if isinstance(m, Update)}
            told = Counter(type(message).__name__ for message, _ in sent.messages)
            upkeep = ("Sync", "SyncReply", "Renew")
            rest = sum(size for m, size in sent.messages if type(m).__name__ not in upkeep)
            print(f"record of {len(record)} bytes, {len(updates)} updates, {rest} bytes, {told}")
            assert len(record) <= 200
            assert len(updates) <= 2 * (count - 1)
            assert rest <= 2 * (count - 1) * (len(record) + 100)
            sent.messages.clear()
            await asyncio.sleep(2)
            assert {type(m).__name__ for m, _ in sent.messages} <= set(upkeep)
            assert not any(m.want for m, _ in sent.messages if isinstance(m, SyncReply))
            per_row = 60
            assert all(s <= per_row * (count + 1) for m, s in sent.messages if isinstance(m, Sync))

    run_virtually(work)


def test_memory_is_bounded_while_one_reads_nothing() -> None:
    """eclipse-cyclonedds/cyclonedds #2306: one process grew to 45 GB.

    https://github.com/eclipse-cyclonedds/cyclonedds/issues/2306
    """
    limit, each = 4 << 20, 200_000

    async def work(server: Server) -> None:
        stuck = await asyncio.create_subprocess_exec(
            sys.executable,
            discovery_member.__file__,
            server.address,
            "127.0.0.1:0",
            "stuck",
            stdout=subprocess.PIPE,
        )
        limits = TransportSettings(waiting_bytes_max=limit, stuck_ns=30 * NS_PER_S)
        members = [await Member.open(name, server.address, limits=limits) for name in "ab"]
        try:
            for member in members:
                member.start()
            await asyncio.gather(*(member.knows("a", "b", "stuck") for member in members))
            stuck.send_signal(signal.SIGSTOP)
            before, waiting = 0, 0
            for number in range(300):
                if number == 60:  # As much as may wait, and what an allocator keeps.
                    before = _resident_bytes()
                text = f"{number:0{each}}"
                members[0].change(text)
                await until(lambda text=text: text in members[1].known())  # type: ignore[misc]
                links = members[0].host.transport._links.values()
                waiting = max([waiting, *(link.outgoing.waiting_bytes for link in links)])
            grown = _resident_bytes() - before
            print(f"{waiting} bytes waited, the process grew by {grown}")
            assert waiting > each, "it was not stuck"
            assert waiting <= limit
            assert grown <= 6 * limit, "of 48 MB that were told"
            assert members[0].host.transport.dropped.total() > 0
        finally:
            stuck.kill()
            await stuck.wait()
            await asyncio.gather(*(member.crash() for member in members))

    server = Server()
    try:
        asyncio.run(work(server))
    finally:
        server.close()


def _resident_bytes() -> int:
    return psutil.Process().memory_info().rss


def idle(count: int, seconds: float) -> tuple[float, float, float]:
    """Return CPU ms, messages and bytes of discovery a second and participant."""

    async def work() -> tuple[float, float, float]:
        async with AsyncExitStack() as stack:
            at = await stack.enter_async_context(domain("field", id_space=64))
            members = await settled(stack, count, at, endpoints=10)
            sent = Sent()
            for member in members:
                host_of(member).record = sent
            used, began = time.process_time(), time.monotonic()
            await asyncio.sleep(seconds)
            used, took = time.process_time() - used, time.monotonic() - began
            size = sum(size for _, size in sent.messages)
            per = took * count
            return used * 1e3 / per, len(sent.messages) / per, size / per

    return asyncio.run(work())


CPU_MS_MAX, MESSAGES_MAX, ROW_BYTES = 25.0, 3.0, 60


def check_idle(count: int, seconds: float) -> None:
    cpu_ms, messages_a_s, bytes_a_s = idle(count, seconds)
    print(f"{count}: {cpu_ms:.1f} ms of CPU, {messages_a_s:.2f} messages, {bytes_a_s:.0f} bytes")
    assert cpu_ms <= CPU_MS_MAX
    assert messages_a_s <= MESSAGES_MAX
    assert bytes_a_s <= MESSAGES_MAX * ROW_BYTES * (count + 1)


@pytest.mark.parametrize("count", [8, *swept([16, 32])])
def test_idle_participants_cost_little(count: int) -> None:
    """eProsima/Fast-DDS #3163, #5519: CPU and memory rise although nothing is sent.

    https://github.com/eProsima/Fast-DDS/issues/3163
    https://github.com/eProsima/Fast-DDS/issues/5519
    """
    check_idle(count, scaled(5.0, sweep=60.0))


def test_id_collisions_without_a_server_are_resolved_before_an_id_is_used(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """All draw the same ids in turn, so that whoever starts at once beside others loses some."""
    monkeypatch.setattr(entrance, "drawn_id", lambda guid, attempt, id_space: attempt % id_space)
    addresses = free_members(*(f"m{number}" for number in range(10)))
    seeds = list(addresses.values())[:3]

    async def work() -> None:
        async with AsyncExitStack() as stack:
            members = [
                Participant(name, domain="field", seeds=seeds, listen=address)
                for name, address in addresses.items()
            ]
            await asyncio.gather(*(stack.enter_async_context(each) for each in members))
            await until(lambda: all(len(each.peers()) == 9 for each in members))
            await asyncio.sleep(2)
            assert len({each.id for each in members}) == 10
            for each in members:
                each.writer(Topic("t", order=ORDER))  # It raises when the id is lost.
                others = {peer.id: peer.name for peer in each.peers()}
                assert others == {peer.id: peer.name for peer in members if peer is not each}

    run_virtually(work)
