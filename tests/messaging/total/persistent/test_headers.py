"""A member that neither reads nor logs a durable topic gets only its headers."""

import asyncio

import pytest
from broker_harness.persistent_topics import asynchronous, data, persistent, take
from discovered import until
from polling import DEADLINE_S
from service_harness.total_log import crash, domain_of, members, settled, stop_appending, values

from orderwire import Persistent, Topic, TransientLocal

pytestmark = pytest.mark.network
each_durability = pytest.mark.parametrize(
    "durability", [TransientLocal(depth=1_000), Persistent()], ids=["transient", "persistent"]
)


async def started(group):
    people = [await group.start(name) for name in "abc"]
    for each in people:
        each.reader("unrelated", order=group.order)
    await until(lambda: all(len(domain_of(it)._seats.participants) == 3 for it in people))
    return people


def payload(number, size=10_000):
    return (b"%d" % number).ljust(size)


def from_the_start(durability):
    return {"start": "earliest"} if isinstance(durability, Persistent) else {}


@each_durability
@asynchronous
async def test_a_writer_without_the_bodies_keeps_the_order(
    orderwire_broker, name, zookeeper, durability
):
    async with members(orderwire_broker, name, zookeeper) as group:
        topic = Topic(name, group.order, durability=durability)
        a, b, c = await started(group)
        live, large, small = a.reader(topic), b.writer(topic), c.writer(topic)
        await large.wait_matched(1, DEADLINE_S)
        received, original = [], domain_of(c)._take

        def measure(group, message, position):
            received.append(len(message.payload))
            original(group, message, position)

        domain_of(c)._take = measure
        written = []
        for number, size in enumerate([10_000, 500, 500, 5, 100_000] * 4):
            written.append(large.write(payload(number, size)).number)
            if number % 3 == 0:
                small.write(b"small %d" % number)
                await asyncio.sleep(0.005)
        agreed = await take(live, 27)
        assert [each.number for each in agreed if each.source == "b"] == written
        for each in c, b:
            await each.flush(DEADLINE_S)
        await until(lambda: len({domain_of(each)._position for each in (a, b, c)}) == 1)
        assert max(received) < 400
        late = c.reader(topic, **from_the_start(durability))
        assert await data(late, 27) == [each.data for each in agreed]


@each_durability
@asynchronous
async def test_a_reader_that_opens_during_writes_misses_nothing(
    orderwire_broker, name, zookeeper, durability
):
    async with members(orderwire_broker, name, zookeeper) as group:
        topic = Topic(name, group.order, durability=durability)
        a, b, c = await started(group)
        writer, readers = b.writer(topic), []
        for number in range(100):
            writer.write(payload(number))
            await asyncio.sleep(0)
            if number in (20, 60):
                readers.append((c if readers else a).reader(topic, **from_the_start(durability)))
        for reader in readers:
            assert await data(reader, 100) == list(map(payload, range(100)))


@asynchronous
async def test_an_unread_persistent_sample_has_a_second_holder(orderwire_broker, name, zookeeper):
    async with members(orderwire_broker, name, zookeeper) as group:
        a, b, c = await started(group)
        writer = b.writer(persistent(name, group.order))
        await writer.flush(DEADLINE_S)
        stop_appending(b)
        assert writer.write(payload(0)).members == 2
        await until(lambda: a.counters.delivered or c.counters.delivered)
        await crash(b)
        await settled(a, c)
        assert await values(orderwire_broker, name) == [payload(0)]
