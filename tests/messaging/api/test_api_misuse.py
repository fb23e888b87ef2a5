"""The asyncio API with other threads, failing callbacks and readers that are not read."""

import asyncio
import gc
import threading
import weakref
from contextlib import asynccontextmanager

import pytest
from discovered import domain, in_a_loop, until
from loopback import free_members
from polling import DEADLINE_S

from orderwire import Fifo, LocalProtocolError, Overflow, Participant, Topic
from orderwire.net.clock import GroupClock

pytestmark = pytest.mark.network

NEWS = Topic("news", Fifo())
ALONE = {"ana": "127.0.0.1:0"}


@asynccontextmanager
async def connected(**options):
    members = free_members("ana", "ben")
    async with (
        Participant("ana", members=members) as ana,
        Participant("ben", members=members) as ben,
    ):
        writer, reader = ana.writer(NEWS), ben.reader(NEWS, **options)
        await writer.wait_matched(timeout_s=DEADLINE_S)
        yield ana, writer, reader


@in_a_loop
async def test_calls_from_another_thread_are_refused():
    async with connected() as (ana, writer, reader):
        for call in (
            lambda: writer.write(b"no"),
            lambda: writer.write_many([b"no"]),
            lambda: ana.writer(NEWS),
            lambda: ana.reader(NEWS),
            lambda: asyncio.run(writer.flush()),
            lambda: asyncio.run(anext(reader)),
            lambda: asyncio.run(ana.close()),
            writer.close,
            reader.close,
            reader.read_nowait,
        ):
            with pytest.raises(LocalProtocolError, match="another thread"):
                await asyncio.to_thread(call)
        with pytest.raises(LocalProtocolError, match="deadlock"):
            writer.write_threadsafe(b"no")
        await asyncio.to_thread(writer.write_threadsafe, b"yes")
        assert (await reader.read(DEADLINE_S)).data == b"yes"


@in_a_loop
async def test_write_many_takes_an_iterator():
    async with connected() as (_, writer, reader):
        assert writer.write_many(map(str.encode, "abc"))
        assert [(await reader.read(DEADLINE_S)).data for _ in "abc"] == [b"a", b"b", b"c"]


@pytest.mark.parametrize("failure", [ValueError, asyncio.CancelledError])
@pytest.mark.parametrize("async_handler", [False, True])
@pytest.mark.parametrize("kind", ["plain", "async", "lambda", "plain thread", "lambda thread"])
def test_delivery_continues_after_callback_and_handler_fail(kind, async_handler, failure, caplog):
    seen = []

    def handle(sample):
        if sample.data == b"x":
            raise failure
        seen.append(sample.data)

    async def handle_later(sample):
        await asyncio.sleep(0)
        handle(sample)

    def on_error(error, sample):
        seen.append("error")
        raise error

    async def on_error_later(error, sample):
        on_error(error, sample)

    async def test():
        callbacks = {"plain": handle, "async": handle_later, "lambda": lambda s: handle_later(s)}
        async with connected(
            callback=callbacks[kind.split()[0]],
            on_error=on_error_later if async_handler else on_error,
            in_thread="thread" in kind,
        ) as (_, writer, reader):
            writer.write_many([b"1", b"x", b"2", b"3"])
            await until(lambda: len(seen) == 4)
            assert reader.counters.failed == 1

    asyncio.run(test())
    assert seen == [b"1", "error", b"2", b"3"]
    assert "on_error of the reader" in caplog.text


@in_a_loop
async def test_a_closed_reader_is_freed_and_its_queue_reported():
    drops = []
    async with Participant("ana", members=ALONE, on_drop=drops.append) as ana:
        reader = ana.reader(NEWS)
        ana.writer(NEWS).write_many([b"1", b"2"])
        await reader.read(DEADLINE_S)
        reader.close()
        await ana.drain(DEADLINE_S)
        reference = weakref.ref(reader)
        del reader
        gc.collect()
        assert reference() is None
    assert [(drop.reason, drop.count) for drop in drops] == [("abandoned", 1)]


@in_a_loop
async def test_expired_samples_are_freed_without_being_read():
    now = 10**9
    clock = GroupClock(wall_ns=lambda: now, monotonic_ns=lambda: now)
    topic = Topic("frames", Fifo(lifetime_ms=100))
    resume = threading.Event()
    async with Participant("ana", members=ALONE, clock=clock) as ana:
        idle = ana.reader(topic)
        blocked = ana.reader(topic, callback=lambda _: resume.wait(DEADLINE_S), in_thread=True)
        ana.writer(topic).write_many([b"1", b"2", b"3"])
        await until(lambda: blocked.counters.handed_over == 1)
        now *= 2
        await until(lambda: idle.pending == blocked.pending == 0)
        resume.set()
        assert (idle.counters.expired, blocked.counters.expired) == (3, 2)


@pytest.mark.parametrize(
    ("overflow", "kept"), [(Overflow.DROP_OLDEST, [9]), (Overflow.DROP_NEWEST, [4, 6])]
)
def test_a_queue_is_bounded_in_bytes(overflow, kept):
    async def test():
        async with connected(queue_bytes_max=10, overflow=overflow) as (_, writer, reader):
            for sizes, expected in (([4, 6, 9], kept), ([50], [50]), ([5, 5], [5, 5])):
                writer.write_many(map(bytes, sizes))
                await until(lambda: reader.pending)
                assert [len(each.data) for each in iter(reader.read_nowait, None)] == expected
            assert reader.counters.dropped == 3 - len(kept)

    asyncio.run(test())


@in_a_loop
async def test_a_reader_acknowledges_before_it_leaves_the_discovery_domain():
    async with domain("d") as at, Participant("ana", domain="d", bootstrap=at) as ana:
        writer = ana.writer(NEWS)
        async with Participant("ben", domain="d", bootstrap=at) as ben:
            reader = ben.reader(NEWS)
            await writer.wait_matched(timeout_s=DEADLINE_S)
            writer.write(b"last")
            await reader.read(DEADLINE_S)
        await writer.flush(DEADLINE_S)
    assert ana.counters.unconfirmed == 0
