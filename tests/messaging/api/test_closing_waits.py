"""Waits end when their endpoint or participant closes, and a write keeps no buffer."""

import asyncio
import contextlib
import gc
import threading

import pytest
from discovered import in_a_loop
from loopback import free_members
from polling import DEADLINE_S

from orderwire import BufferFullError, ClosedError, Fifo, Participant, Topic, TransientLocal, sync

pytestmark = pytest.mark.network

NEWS = Topic("news", Fifo())


@pytest.fixture
def members():
    return free_members("ana", "ben")


@pytest.fixture
def fill(members):
    """Fills a writer's buffer for good: `ben` stops reading its sockets at the first sample."""
    stuck, resume = threading.Event(), threading.Event()

    async def fill(writer):
        await writer.wait_matched(timeout_s=DEADLINE_S)
        writer.write(b"")
        assert await asyncio.to_thread(stuck.wait, DEADLINE_S)
        with contextlib.suppress(BufferFullError):
            while True:
                writer.write(bytes(32 << 20))  # far more than the sockets can still take
                await asyncio.sleep(0)

    with sync.Participant("ben", members=members) as ben:
        ben.reader(NEWS, callback=lambda _: (stuck.set(), resume.wait()), in_thread=False)
        yield fill
        resume.set()


async def outcomes(waits, close):
    tasks = {name: asyncio.ensure_future(wait) for name, wait in waits.items()}
    await asyncio.sleep(0.01)
    assert [name for name, task in tasks.items() if task.done()] == []
    await close()
    await asyncio.wait(tasks.values(), timeout=DEADLINE_S)
    assert [name for name, task in tasks.items() if not task.done() or task.cancelling()] == []
    return {name: type(task.exception()) for name, task in tasks.items()}


@in_a_loop
async def test_closing_a_participant_ends_every_wait(members, fill):
    async with Participant("ana", members=members) as ana:
        writer, reader = ana.writer(NEWS), ana.reader("other", order=Fifo())
        durable = ana.writer(Topic("state", Fifo(), durability=TransientLocal()))
        ana.responder("slow", lambda _: asyncio.Event().wait())
        await fill(writer)
        waits = {
            "writer.wait_matched": writer.wait_matched(2),
            "writer.drain": writer.drain(),
            "writer.flush": writer.flush(),
            "durable.flush": durable.flush(),
            "reader.wait_matched": reader.wait_matched(),
            "reader.read": reader.read(),
            "flush": ana.flush(),
            "drain": ana.drain(),
            "lost": ana.lost(),
            "request": ana.request("slow", timeout_s=None),
            "wait_responders": ana.wait_responders("none"),
        }
        ended = await outcomes(waits, lambda: ana.close(linger_s=0))
        assert ended == dict.fromkeys(waits, ClosedError)


@in_a_loop
async def test_closing_an_endpoint_ends_only_its_own_waits(members, fill):
    async with Participant("ana", members=members) as ana:
        writer, twin, reader = ana.writer(NEWS), ana.writer(NEWS), ana.reader("x", order=Fifo())
        await fill(writer)
        others = [asyncio.ensure_future(each) for each in (twin.wait_matched(2), writer.flush())]

        async def close():
            writer.close()
            reader.close()

        waits = {
            "writer.wait_matched": writer.wait_matched(2),
            "writer.drain": writer.drain(),
            "write_threadsafe": asyncio.to_thread(writer.write_threadsafe, bytes(4 << 20)),
            "reader.wait_matched": reader.wait_matched(),
        }
        assert await outcomes(waits, close) == dict.fromkeys(waits, ClosedError)
        with pytest.raises(ClosedError):
            await reader.wait_matched(timeout_s=DEADLINE_S)
        assert [each.cancel() for each in others] == [True, True]
        await ana.close(linger_s=0)
        assert [each.cancelled() for each in others] == [True, True]


@pytest.fixture
def no_collector():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.parametrize("many", [False, True])
def test_a_blocking_write_keeps_no_view_of_its_buffer(no_collector, many):
    members, buffer = free_members("ana", "ben"), bytearray(3 << 20)
    with (
        sync.Participant("ana", members=members) as ana,
        sync.Participant("ben", members=members) as ben,
    ):
        ben.reader(NEWS, callback=lambda _: None)
        writer = ana.writer(NEWS)
        writer.wait_matched(timeout_s=DEADLINE_S)
        waits, drain = [], writer._inner.drain
        writer._inner.drain = lambda: waits.append(None) or drain()
        while len(waits) < 3:
            if many:
                writer.write_many([memoryview(buffer)])
            else:
                writer.write(memoryview(buffer))
            buffer.append(0)


@in_a_loop
async def test_a_refused_write_keeps_no_view_of_its_buffer(no_collector, members, fill):
    async with Participant("ana", members=members) as ana:
        await fill(writer := ana.writer(NEWS))
        buffer = bytearray(4 << 20)
        for write in (writer.write, writer.write_many):
            with contextlib.suppress(BufferFullError):
                write(memoryview(buffer) if write == writer.write else [memoryview(buffer)])
                pytest.fail("the buffer has space")
            buffer.append(0)
        await ana.close(linger_s=0)
