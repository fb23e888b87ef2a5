"""Discovered members that pause, expire or restart, on real sockets and virtual time."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from discovered import domain
from protocol_harness.discovery_net import in_virtual_time, until

from orderwire import Fifo, Overflow, Participant, Topic
from orderwire.net.clock import GroupClock

pytestmark = pytest.mark.network

TOPIC = Topic("t", Fifo())
HOLD = {"overflow": Overflow.HOLD, "queue_samples_max": 1}


def now_ns():
    return asyncio.get_running_loop().now_ns


@pytest.fixture(autouse=True)
def discovery_uses_virtual_time(monkeypatch):
    monkeypatch.setattr("orderwire.messaging.discovery.sockets.host.monotonic_now", now_ns)
    monkeypatch.setattr("discovered.monotonic_now", now_ns)


@asynccontextmanager
async def joining():
    clock = GroupClock(monotonic_ns=now_ns, wall_ns=lambda: 17 * 10**17 + now_ns())
    async with domain("default") as server, AsyncExitStack() as stack, asyncio.timeout(300):

        async def join(name, **options):
            member = Participant(name, bootstrap=server, clock=clock, **options)
            await member.__aenter__()
            stack.push_async_callback(member.close, linger_s=0)
            return member

        yield join


async def kill(member):
    """Close its sockets without a goodbye."""
    await member._members._abort()
    await member._endpoint.close()


async def matched(member, readers=1):
    writer = member.writer(TOPIC)
    await writer.wait_matched(readers)
    return writer


def test_a_pause_of_all_processes_expires_no_member():
    async def test():
        async with joining() as join:
            events = []
            ana = await join("ana", on_member=lambda *event: events.append(event))
            (await join("ben")).reader(TOPIC)
            await matched(ana)
            asyncio.get_running_loop().advance(12)
            await asyncio.sleep(10)
            assert events == [("ben", True)]

    in_virtual_time(test)


@pytest.mark.parametrize("fault", ["pause", "expiry"])
def test_a_held_writer_loses_nothing(fault, monkeypatch):
    async def test():
        async with joining() as join:
            ana, ben = await join("ana"), await join("ben")
            reader, writer = ben.reader(TOPIC, **HOLD), await matched(ana)
            for number in range(14):
                writer.write(bytes([number]) * 1_000_000)
            await asyncio.sleep(1)
            with monkeypatch.context() as patch:
                if fault == "pause":
                    asyncio.get_running_loop().advance(60)
                else:
                    for each in (ana, ben):
                        patch.setattr(each._members._host.transport, "post", lambda *_, **__: None)
                await asyncio.sleep(12)
            assert [(await reader.read(30)).data[0] for _ in range(14)] == list(range(14))
            assert await writer.flush() == {}
            await kill(ben)
            await until(lambda: ana.members == ("ana",), "the killed member is removed")

    in_virtual_time(test)


@pytest.mark.parametrize("options", [{}, HOLD], ids=["default", "hold"])
def test_flush_reports_only_what_a_restarted_reader_has_missed(options):
    async def test():
        async with joining() as join:
            ana, ben = await join("ana"), await join("ben")
            ben.reader("*", order=Fifo(), **options)
            writer = await matched(ana)
            for restart in range(2):
                await kill(ben)
                await until(lambda: not writer.matched, "ben is unmatched")
                writer.write(b"missed")
                ben = await join("ben")
                reader = ben.reader("*", order=Fifo(), **options)
                await writer.wait_matched()
                expected = {"ben": 1}
                for each in (writer, writer, ana.writer(Topic(f"new{restart}", Fifo()))):
                    each.write(b"received")
                    assert (await reader.read(5)).data == b"received"
                    assert await each.flush() == expected
                    expected = {}

    in_virtual_time(test)


def test_a_running_member_of_the_same_name_hides_no_loss():
    async def test():
        async with joining() as join:
            ana, workers = await join("ana"), []
            for count in (1, 2):
                workers.append(await join("worker"))
                workers[-1].reader(TOPIC)
                writer = await matched(ana, count)
            await asyncio.sleep(1)
            await kill(workers[0])
            await until(lambda: writer.matched == 1, "one worker is unmatched")
            writer.write(b"missed")
            assert await writer.flush() == {"worker": 1}

    in_virtual_time(test)


@pytest.mark.parametrize("fault", ["outage", "reset"])
def test_a_new_member_of_the_same_name_while_a_holding_reader_is_away(fault, monkeypatch):
    """A reset looks like an exit, so the new member is taken for its restart until it returns."""

    async def test():
        async with joining() as join:
            ana, away = await join("ana"), await join("worker")
            reader, writer = away.reader(TOPIC, **HOLD), await matched(ana)
            with monkeypatch.context() as patch:
                patch.setattr(away._endpoint.connections, "stream_opened", lambda new: new.abort())
                patch.setattr(away._endpoint.connections, "_connect", lambda _: None)
                if fault == "outage":
                    ana._endpoint.connections.report_unreachable(away.id)
                ana._endpoint.connections.cut(away.id)
                await until(lambda: not writer.matched, "the worker is unmatched")
                writer.write(b"before")
                (await join("worker")).reader(TOPIC)
                await writer.wait_matched()
                writer.write(b"after")
            away._endpoint.connections._connect(ana.id)
            await writer.wait_matched(2)
            writer.write(b"last")
            if fault == "outage":
                samples = [await reader.read(5) for _ in range(3)]
                assert [each.data for each in samples] == [b"before", b"after", b"last"]
                assert await writer.flush() == {}
            else:
                sample = await reader.read(5)
                await asyncio.sleep(1)
                writer.write(b"later")  # a loss may be marked after the gap
                gap = sample.dropped_before + (await reader.read(5)).dropped_before
                assert (sample.data, gap) == (b"last", 2)
                assert await writer.flush() == {"worker": 2}

    in_virtual_time(test)
