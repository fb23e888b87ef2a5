"""A long-running participant keeps nothing of restarted peers, closed readers and connections."""

import asyncio
import gc
import ssl
import weakref
from collections import Counter
from pathlib import Path
from types import FunctionType, ModuleType

import pytest
from certificates import Authority
from discovered import domain, in_a_loop, until
from loopback import free_members
from polling import DEADLINE_S

from orderwire import Fifo, Participant, Topic, TransientLocal, Unordered
from orderwire.messaging import subscriptions
from orderwire.messaging.causal.core import unordered
from orderwire.messaging.discovery.core import broadcasting, timers
from orderwire.messaging.routing import senders
from orderwire.messaging.transport import connections, link

pytestmark = pytest.mark.network

TOPICS = [Topic("t/fifo", Fifo()), Topic("t/unordered", Unordered())]
KEPT = Topic("kept", Fifo(), durability=TransientLocal())
RESTARTS = 8
WINDOWS_MAX = 24


def held_by(root: object) -> Counter[str]:
    """Count the reachable objects by type. `gc.get_objects` omits those that hold only numbers."""
    loop = asyncio.get_running_loop()  # it also has the timers of the server and of closed peers
    unvisited = [root]
    found = {id(each): each for each in [loop, *unvisited]}
    while unvisited:
        holder = unvisited.pop()
        is_function = isinstance(holder, FunctionType)  # its globals are not the participant's
        for each in holder.__closure__ or () if is_function else gc.get_referents(holder):
            if id(each) not in found and not isinstance(each, type | ModuleType):
                found[id(each)] = each
                unvisited.append(each)
    owners = [getattr(each._callback, "__self__", loop) for each in loop._scheduled]
    own_timers = sum(each is not loop and id(each) in found for each in owners)
    return Counter(type(each).__qualname__ for each in found.values()) + Counter(timers=own_timers)


async def restart(ana: Participant, bootstrap: str) -> None:
    """Let a peer come and go, and meanwhile open and close readers."""
    async with Participant("ben", bootstrap=bootstrap, restarted=False) as ben:
        readers = [ana.reader("t/*"), ana.reader(TOPICS[0]), ana.reader(KEPT)]
        for topic, count in (TOPICS[0], 3), (TOPICS[1], 2), (KEPT, 1):
            writer = ben.writer(topic)
            await writer.wait_matched(count, DEADLINE_S)
            writer.write(b"sample")
        for reader in readers:
            await reader.read(DEADLINE_S)
            reader.close()
        await ben.wait_responders("echo", 1, DEADLINE_S)
        await ben.request("echo", timeout_s=DEADLINE_S)
    await until(lambda: not ana.peers() and not ana.connected)


@in_a_loop
async def test_objects_do_not_accumulate_with_restarts_and_readers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # State per member id and bounded caches reach their limits during the first window.
    monkeypatch.setattr(broadcasting, "DUPLICATES_MAX", 8)
    monkeypatch.setattr(timers, "SLACK", 0)
    monkeypatch.setattr(senders, "FORMER_MAX", 2)
    monkeypatch.setattr(link, "FORMER_MAX", 2)
    monkeypatch.setattr(subscriptions, "CLOSED_MAX", 8)
    monkeypatch.setattr(unordered, "STAMPS_REMEMBERED", 1)
    async with (
        domain("default", id_space=4) as bootstrap,
        Participant("ana", bootstrap=bootstrap, on_drop=lambda drop: None) as ana,
    ):
        ana.reader("t/*", callback=lambda sample: None, on_writer=lambda event: None)
        ana.responder("echo", lambda request: request.data)
        held: Counter[str] = Counter()
        for _ in range(WINDOWS_MAX):  # a leak shows in every window, and pending timers in some
            for _ in range(RESTARTS):
                await restart(ana, bootstrap)
            before, held = held, held_by(ana)
            if not (grown := {name: n for name, n in (held - before).items() if n >= RESTARTS}):
                break
        assert grown == {}


@in_a_loop
async def test_an_idle_tls_connection_has_no_buffer_and_is_freed_when_it_closes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "HELLO_WAIT_S", 3_600.0)
    authority, members = Authority(tmp_path, "plant"), free_members("ana", "ben")
    client = ssl.create_default_context(cafile=authority.ca)
    client.load_cert_chain(*authority.issue("ben"))
    host, port = members["ana"].rsplit(":", 1)
    async with Participant("ana", members=members, credentials=authority.credentials("ana")) as ana:
        handshaking = ana._endpoint.connections._handshaking
        gc.disable()
        try:
            _, writer = await asyncio.open_connection(host, int(port), ssl=client)
            await until(lambda: any(each.identity for each in handshaking))
            (stream,) = [weakref.ref(each) for each in handshaking if each.identity]
            assert len(stream()._buffer._view) == 0
            writer.close()
            await until(lambda: stream() is None)
        finally:
            gc.enable()
