"""The work of matching and closing grows in proportion to the number of endpoints."""

import asyncio
import sys
from contextlib import contextmanager

import pytest
from discovered import domain, in_a_loop
from every_order import group
from loopback import free_members
from polling import DEADLINE_S

from orderwire import Fifo, Participant, Topic, TransientLocal
from orderwire.messaging.matching import Matching

pytestmark = pytest.mark.network
SHAPES = {
    "topics": ("plant/{}/state", "plant/{}/state"),
    "readers of one topic": ("plant/state", "plant/state"),
    "patterns": ("plant/{}/state", "plant/{}/*"),
    "leading wildcards": ("plant/{}/state", "**/{}/state"),
}


@contextmanager
def counted_calls(counts):
    """Append the number of function calls that the block makes."""
    calls = 0

    def count(frame, event, argument):
        nonlocal calls
        calls += event in ("call", "c_call")

    sys.setprofile(count)
    try:
        yield
    finally:
        sys.setprofile(None)
        counts.append(calls)


async def work(count, name, pattern):
    """Return the calls that it takes to match, and to close."""
    counts = []
    async with (
        domain("default") as server,
        Participant("ana", bootstrap=server) as ana,
        Participant("ben", bootstrap=server) as ben,
    ):
        ben.reader("connects", order=Fifo())
        await ana.writer(Topic("connects", Fifo())).wait_matched(1, DEADLINE_S)
        with counted_calls(counts):
            writers = [ana.writer(Topic(name.format(n), Fifo())) for n in range(count)]
            readers = [ben.reader(pattern.format(n), order=Fifo()) for n in range(count)]
            for each in (*writers, *readers):
                await each.wait_matched(1, DEADLINE_S)
        with counted_calls(counts):
            await asyncio.gather(ben.close(), ana.close())
    return counts


@pytest.mark.parametrize("shape", SHAPES)
@in_a_loop
async def test_ten_times_the_endpoints_take_ten_times_the_work(shape):
    small, large = await work(40, *SHAPES[shape]), await work(400, *SHAPES[shape])
    assert all(more < 15 * less for less, more in zip(small, large, strict=True)), (small, large)


async def topics_of_one_reader(count, ana, ben):
    reader = ben.reader("t/*", order=Fifo(), durability=TransientLocal())
    for n in range(count):
        ana.writer(Topic(f"t/{n}", Fifo(), durability=TransientLocal())).write(b"x")
    await reader.wait_matched(count, DEADLINE_S)


async def keys_of_a_history(count, ana, ben):
    writer = ana.writer(Topic("t", Fifo(), durability=TransientLocal()))
    for key in range(count):
        writer.write(b"x", key=str(key))
    reader = ben.reader(writer.topic)
    for _ in range(count):
        await reader.read(DEADLINE_S)


async def pending_requests(count, ana, ben):
    async def echo(request):
        return request.data

    ben.responder("echo", echo)
    await ana.wait_responders("echo", 1, DEADLINE_S)
    await asyncio.gather(*(ana.request("echo", timeout_s=DEADLINE_S) for _ in range(count)))


@pytest.mark.parametrize("use", [topics_of_one_reader, keys_of_a_history, pending_requests])
@in_a_loop
async def test_other_work_grows_linearly(use):
    counts = []
    for count in (50, 500):
        async with group() as (_, ana, ben):
            await ana.matching.wait_known(lambda: [ben.id], DEADLINE_S)
            with counted_calls(counts):
                await use(count, ana, ben)
    assert counts[1] < 15 * counts[0]


def test_ten_times_the_members_take_ten_times_the_work():
    counts = []
    for members in (20, 200):
        names = [str(each) for each in range(members)]
        queue = []
        matchings = [
            Matching(me, names, "", lambda to, data, me=me, q=queue: q.append((me, to, data)))
            for me in range(members)
        ]
        outlets = [matchings[0].declare(f"t/{n}", "fifo") for n in range(10)]
        for me in range(1, members):
            matchings[me].subscribe("t/*", "fifo")
        with counted_calls(counts):
            for me in range(1, members):
                matchings[0].connected(me)
                matchings[me].connected(0)
            for source, to, data in queue:
                matchings[to].control(source, data)
            outlets.append(late := matchings[0].declare("t/late", "fifo"))
            assert late.destinations.bit_count() == members - 1
            for me in range(1, members):
                matchings[0].forget(me)
        assert not any(each.destinations for each in outlets)
    assert counts[1] < 12 * counts[0]


@in_a_loop
async def test_ten_thousand_topics_each_deliver_after_matching():
    members, topics = free_members("ana", "ben"), [Topic(f"t/{n}", Fifo()) for n in range(10_000)]
    async with Participant("ana", members=members) as ana:
        writers = [ana.writer(topic) for topic in topics]
        async with Participant("ben", members=members) as ben:
            readers = [ben.reader(topic) for topic in topics]
            for writer in writers:
                await writer.wait_matched(1, DEADLINE_S)
                writer.write(writer.topic.name.encode())
                await writer.drain()
            for topic, reader in zip(topics, readers, strict=True):
                assert (await reader.read(DEADLINE_S)).data == topic.name.encode()
