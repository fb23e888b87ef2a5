"""A standing `TransientLocal` reader ends with the last value of every key."""

import asyncio
import sys

import pytest
from discovered import in_a_loop, until
from every_order import every_order, group, take
from polling import DEADLINE_S
from virtual_members import virtually

from orderwire import DeltaCausal, Fifo, Impairment, Overflow, Topic, TransientLocal, Unordered

pytestmark = pytest.mark.network
EXPIRING = [Unordered(lifetime_ms=200), Fifo(lifetime_ms=200), DeltaCausal(lifetime_ms=200)]


class Outage:
    """Drops every datagram while `down` is set."""

    down = False

    def fate(self, to, data):
        return () if self.down else (0,)


def write(writer, count, keys, first=0):
    """Write ascending numbers; return the last one of each key."""
    for number in range(first, first + count):
        writer.write(b"%d" % number, key=b"%d" % (number % keys))
    return {b"%d" % (number % keys): number for number in range(first, first + count)}


async def read_until(reader, last):
    """Read until every key has its last value, checking that none repeats or goes back."""
    seen, samples, due = {}, [], set(last.items())
    while due:
        samples.append(sample := await reader.read(DEADLINE_S))
        assert int(sample.data) > seen.get(sample.key, -1)
        seen[sample.key] = int(sample.data)
        due.discard((sample.key, int(sample.data)))
    return samples


async def matched(writing, reading, order, depth=1, **options):
    topic = Topic("t", order, durability=TransientLocal(depth))
    writer, reader = writing.writer(topic), reading.reader(topic, **options)
    await writer.wait_matched(1, DEADLINE_S)
    writer.write(b"0", key="first")
    await reader.read(DEADLINE_S)
    return writer, reader


@pytest.mark.parametrize("depth", [1, 2])
@virtually
async def test_last_values_outlive_their_lifetime_in_the_queue(depth):
    async with group() as (_, ana, _):
        writer, reader = await matched(ana, ana, DeltaCausal(lifetime_ms=50), depth)
        write(writer, 9, 3)
        await until(lambda: reader.counters.expired == 9 - 3 * depth)
        assert [(int(s.data), s.replayed) for s in await take(reader, 3 * depth)] == [
            (number, True) for number in range(9 - 3 * depth, 9)
        ]


@every_order
@pytest.mark.parametrize("overflow", [Overflow.DROP_OLDEST, Overflow.DROP_NEWEST])
@in_a_loop
async def test_last_values_survive_a_full_queue(kind, overflow):
    async with group(kind) as (order, ana, ben):
        options = {"queue_samples_max": 4, "overflow": overflow}
        writer, reader = await matched(ana, ben, order, **options)
        last = write(writer, 100, 30)
        await until(lambda: reader.counters.dropped == 96)
        for each in (reader, ben.reader(writer.topic, **options)):
            await read_until(each, last)


@pytest.mark.parametrize("order", EXPIRING, ids=lambda order: order.algorithm)
@virtually
async def test_last_values_that_were_lost_on_the_network_are_repaired(order):
    async with group(impairment=(link := Outage())) as (_, ana, ben):
        writer, reader = await matched(ana, ben, order)
        link.down = True
        last = write(writer, 10, 4)
        assert [each.replayed for each in await read_until(reader, last)] == [True] * 4
        assert reader.counters.lost == 6


@pytest.mark.parametrize("order", [Unordered(), *EXPIRING], ids=repr)
@virtually
async def test_no_key_goes_back_under_loss_and_reordering(order):
    network = Impairment(loss_ratio=0.3, jitter_mean_ms=40)
    async with group(impairment=network) as (_, ana, ben):
        writer, reader = await matched(ana, ben, order)
        last = {}
        for first in range(0, 200, 2):
            last |= write(writer, 2, 7, first)
            await asyncio.sleep(0.001)
        await read_until(reader, last)
        assert ana.counters.retransmitted > 0


@virtually
async def test_a_repair_does_not_replace_another_writers_newer_value():
    async with group(impairment=(link := Outage())) as (_, ana, ben):
        writer, reader = await matched(ana, ben, EXPIRING[1])
        link.down = True
        writer.write(b"older", key="shared")
        writer.write(b"last", key="own")
        await asyncio.sleep(0.01)
        ben.writer(writer.topic).write(b"newer", key="shared")
        assert [each.data for each in await take(reader, 2)] == [b"newer", b"last"]


@in_a_loop
async def test_samples_replaced_during_a_disconnection_are_counted():
    async with group() as (order, ana, ben):
        writer, reader = await matched(ana, ben, order)
        ana._endpoint.connections._streams[ben.id].abort()
        while writer.matched:
            await asyncio.sleep(0)
        samples = await read_until(reader, write(writer, 10, 4))
        assert (len(samples), reader.counters.lost) == (4, 6)


async def calls_for(keys, depth):
    """Count the calls that write a history and pass it through a small queue."""
    calls = 0

    def count(frame, event, argument):
        nonlocal calls
        calls += 1

    async with group() as (order, ana, ben):
        writer = ana.writer(Topic("t", order, durability=TransientLocal(depth)))
        sys.setprofile(count)
        try:
            last = write(writer, 2 * keys * depth, keys)
            await read_until(ben.reader(writer.topic, queue_samples_max=keys * depth // 2), last)
        finally:
            sys.setprofile(None)
    return calls


@in_a_loop
async def test_work_grows_linearly_with_keys_and_depth():
    assert await calls_for(3_000, 1) < 12 * await calls_for(300, 1)
    assert await calls_for(1, 3_000) < 12 * await calls_for(1, 300)
