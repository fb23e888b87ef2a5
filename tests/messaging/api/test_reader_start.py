"""A reader's sequence begins after the last sample that was not sent to its member."""

from contextlib import contextmanager

import pytest
from discovered import in_a_loop, until
from every_order import every_order, group, learn
from polling import DEADLINE_S
from view_cluster import views

from orderwire import Participant, SelectiveTotal, Topic
from orderwire.messaging.routing import gate
from orderwire.messaging.total.group_domain import GroupDomain

pytestmark = pytest.mark.network


@contextmanager
def delayed(owner, method):
    """Postpone the calls of a method until the block ends, as a slow link would. Yields them."""
    calls, original = [], getattr(owner, method)
    setattr(owner, method, lambda *arguments: calls.append(arguments))
    try:
        yield calls
    finally:
        setattr(owner, method, original)
    for arguments in calls:
        original(*arguments)


@contextmanager
def in_flight(participant, order):
    """Keep a domain's messages from a participant until the block ends."""
    domain = participant._domains[order.key]
    if isinstance(domain, GroupDomain):
        with delayed(domain, "_take"):
            yield
    else:
        domain.channel.pause(-1)
        yield
        domain.channel.resume(-1)


async def read_to_end(reader):
    taken = []
    while (sample := await reader.read(DEADLINE_S)).data != b"end":
        assert sample.dropped_before == 0
        taken.append(sample.data)
    return taken


async def reopen(order, writing, reading, open_reader):
    """Write a sample for a reader, one for none, and one for the next. Return what that takes."""
    first, writer = open_reader(), writing.writer(Topic("map/updates", order))
    await writer.wait_matched(1, DEADLINE_S)
    with in_flight(reading, order):
        writer.write(b"for the closed reader")
        first.close()
        await until(lambda: writer.write(b"for the closed reader") is None)
        second = open_reader()
        await writer.wait_matched(1, DEADLINE_S)
        writer.write_many([b"first", b"end"])
    taken = await read_to_end(second)
    assert await writer.flush(DEADLINE_S) == {}
    second.close()
    await until(lambda: not writer.matched)
    return taken


@every_order
@in_a_loop
async def test_a_reopened_reader_starts_after_the_gap(kind):
    async with group(kind) as (order, ana, ben):
        for open_reader in (
            lambda: ben.reader("map/updates", order=order),
            lambda: ben.reader("map/*", order=order, deadline_ms=1e6),
            lambda: ben.reader("**"),
        ):
            assert await reopen(order, ana, ben, open_reader) == [b"first"]
        assert await reopen(order, ben, ben, lambda: ben.reader("**", order=order)) == [b"first"]
        assert ben.matching.starts.gates == {order.key: {}}


@every_order
@in_a_loop
async def test_a_reader_that_is_replaced_without_a_gap_gets_the_next_write(kind):
    async with group(kind) as (order, ana, ben):
        topic = Topic("t", order)
        first, writer = ben.reader(topic), ana.writer(topic)
        await writer.wait_matched(1, DEADLINE_S)
        first.close()
        second = ben.reader(topic)
        writer.write_many([b"first", b"end"])
        assert await read_to_end(second) == [b"first"]


@every_order
@in_a_loop
async def test_samples_of_short_lived_writers_that_overtake_the_response(kind):
    async with group(kind) as (order, ana, ben):
        topic = Topic("t", order)

        def publish(data):
            writer = ana.writer(topic)
            written = writer.write(data)
            writer.close()
            return written

        first, writer = ben.reader(topic), ana.writer(topic)
        await writer.wait_matched(1, DEADLINE_S)
        writer.close()
        with delayed(ana.matching.starts, "_send"):
            with in_flight(ben, order):
                assert publish(b"for the closed reader") is not None
                first.close()
                await learn(ana, ben)
                assert publish(b"skipped") is None
                second = ben.reader(topic)
                await learn(ana, ben)
                publish(b"first")
                publish(b"end")
            await until(lambda: ben._domains[order.key].counters.delivered == 3)
            assert second.pending == 0 or kind == "voters"  # there the group carries it too
        assert await read_to_end(second) == [b"first"]


@pytest.mark.parametrize(("kind", "expected"), [("fifo", "ben ana"), ("causal", "ana ben")])
@in_a_loop
async def test_other_sources_wait_for_a_response_only_if_the_order_demands_it(kind, expected):
    async with group(kind) as (order, ana, ben):
        topic = Topic("t", order)
        await learn(ben, ana)
        ben.reader(topic).close()
        with delayed(ana.matching.starts, "_send"):
            reader, writer = ben.reader(topic), ana.writer(topic)
            await writer.wait_matched(1, DEADLINE_S)
            writer.write(b"cause")
            await until(lambda: ben._domains[order.key].counters.delivered)
            ben.writer(topic).write(b"effect")
        assert [(await reader.read(DEADLINE_S)).source for _ in range(2)] == expected.split()


@pytest.mark.parametrize("limit", ["HELD_NS_MAX", "HELD_SAMPLES_MAX", "HELD_BYTES_MAX"])
@in_a_loop
async def test_samples_that_wait_too_long_for_a_response_are_reported(limit, monkeypatch):
    monkeypatch.setattr(gate, limit, 1)
    async with group() as (order, ana, ben):
        topic = Topic("t", order)
        await learn(ben, ana)
        ben.reader(topic).close()
        with delayed(ana.matching.starts, "_send"):
            reader, writer = ben.reader(topic), ana.writer(topic)
            await writer.wait_matched(1, DEADLINE_S)
            writer.write_many([b"one", b"two"])
            await until(lambda: reader.counters.dropped)
        await learn(ben, ana)
        writer.write(b"three")
        sample = await reader.read(DEADLINE_S)
        assert (sample.data, sample.dropped_before) == (b"three", 2)


@in_a_loop
async def test_an_unordered_reader_does_not_start_with_an_overtaken_sample():
    async with group("unordered") as (order, ana, ben):
        topic = Topic("t", order)
        first, writer = ben.reader(topic), ana.writer(topic)
        await writer.wait_matched(1, DEADLINE_S)
        domain = ben._domains[order.key]
        with delayed(domain, "_delivered") as calls:
            writer.write_many([b"overtaken", b"overtaken"])
            await until(lambda: calls)
            overtaken = calls.pop()
        writer.write(b"before the second reader")
        await first.read(DEADLINE_S)
        second = ben.reader(topic)
        domain._delivered(*overtaken)
        writer.write_many([b"first", b"end"])
        assert await read_to_end(second) == [b"first"]


@in_a_loop
async def test_readers_of_a_zookeeper_group_without_a_direct_connection():
    order = SelectiveTotal(group="g")
    topic = Topic("t", order)
    async with (
        views("g") as at,
        Participant("ana", domain="d", zookeeper=at) as ana,
        Participant("ben", domain="d", zookeeper=at) as ben,
        Participant("carl", domain="d", zookeeper=at) as carl,
    ):
        carl.reader(topic)
        await carl.writer(topic).wait_matched(1, DEADLINE_S)
        ben.reader("own", order=order)
        await ben.writer(Topic("own", order)).wait_matched(1, DEADLINE_S)
        await learn(ana, carl)
        await learn(ana, ben)
        with delayed(ana.matching, "_apply"):
            with in_flight(ben, order):
                writer = ana.writer(topic)
                writer.write(b"for the whole group, while joining")
                domain = ana._domains[order.key]
                await until(lambda: len(domain._seats.participants) == 3)
                assert writer.write(b"only for Carl").members == 1
                reader = ben.reader(topic)
                await until(lambda: writer.write(b"first").members == 2)
                writer.write(b"end")
            assert await read_to_end(reader) == [b"first"]
        assert await reopen(order, ana, ben, lambda: ben.reader("map/*")) == [b"first"]
        assert ana.counters.malformed == ben.counters.malformed == 0


@every_order
@in_a_loop
async def test_a_pattern_reader_has_no_gap_across_the_topics_of_a_participant(kind):
    async with group(kind) as (order, ana, ben):
        ben.reader("book/bids", order=order)
        bids, asks = (ana.writer(Topic(f"book/{side}", order)) for side in ("bids", "asks"))
        await bids.wait_matched(1, DEADLINE_S)
        with in_flight(ben, order):
            bids.write(b"for the other reader")
            assert asks.write(b"skipped") is None
            reader = ben.reader("book/*", order=order)
            await asks.wait_matched(1, DEADLINE_S)
            bids.write(b"first")
            asks.write(b"end")
        assert await read_to_end(reader) == [b"first"]
