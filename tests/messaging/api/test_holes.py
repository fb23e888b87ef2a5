"""Samples that a layer drops without a report appear in `dropped_before`, and nothing else does."""

import asyncio
from contextlib import contextmanager

import pytest
from discovered import in_a_loop, until
from every_order import every_order, group, take
from polling import DEADLINE_S

from orderwire import EndpointSettings, Topic
from orderwire.messaging.total.group_domain import GroupDomain
from orderwire.messaging.transport.congestion import NEVER

pytestmark = pytest.mark.network

DIRECT = ["unordered", "fifo", "causal", "published"]
LOST = b"dropped silently"


@contextmanager
def dropping(owner, method, is_dropped):
    """Make a method ignore some calls. Yields them."""
    dropped, original = [], getattr(owner, method)

    def call(*arguments):
        return dropped.append(arguments) if is_dropped(*arguments) else original(*arguments)

    setattr(owner, method, call)
    yield dropped
    setattr(owner, method, original)


def dropping_after_the_core(domain):
    if isinstance(domain, GroupDomain):
        return dropping(domain, "_take", lambda _, message, __: LOST in message.payload)
    domain._deliver_fully_until(NEVER)
    return dropping(domain, "_delivered", lambda burst: LOST in bytes(burst.payload))


async def matched(order, ana, ben):
    """Return a reader that has taken one sample, its writer and its ordering domain."""
    reader, writer = ben.reader(Topic("t", order)), ana.writer(Topic("t", order))
    await writer.wait_matched(1, DEADLINE_S)
    assert await gaps_of_next(reader, writer, 1) == [0]
    return reader, writer, ben._domains[order.key]


async def gaps_of_next(reader, writer, count):
    gaps = []
    for _ in range(count):
        await asyncio.sleep(0.002)  # so that the message is sent alone
        writer.write(b"next")
        gaps.append((await reader.read(DEADLINE_S)).dropped_before)
    return gaps


@every_order
@in_a_loop
async def test_a_burst_that_is_dropped_after_the_core(kind, caplog):
    async with group(kind) as (order, ana, ben):
        reader, writer, domain = await matched(order, ana, ben)
        with dropping_after_the_core(domain) as dropped:
            for _ in range(3):
                writer.write(LOST)
            await writer.flush(DEADLINE_S)
            await until(lambda: dropped)
            assert await gaps_of_next(reader, writer, 2) == [3, 0]
        assert ben.counters.lost == 3
        assert "3 samples from ana are missing" in caplog.text


@pytest.mark.parametrize("predicted", [True, False])
@pytest.mark.parametrize("local", [True, False])
@in_a_loop
async def test_a_pdu_that_the_transport_acknowledges_and_drops(predicted, local):
    async with group("unordered", settings=EndpointSettings(local=local)) as (order, ana, ben):
        reader, writer, domain = await matched(order, ana, ben)
        if not predicted:
            domain.channel.on_pdu = domain._host.on_pdu
        with dropping(domain.channel, "on_pdu", lambda _, pdu, __: LOST in bytes(pdu)):
            writer.write_many([LOST] * 5)
            assert await writer.flush(DEADLINE_S) == {}
        before = domain.predicted
        assert await gaps_of_next(reader, writer, 3) == [5, 0, 0]
        assert (domain.predicted > before) == predicted


@pytest.mark.parametrize("kind", DIRECT)
@in_a_loop
async def test_samples_whose_route_is_missing(kind):
    async with group(kind) as (order, ana, ben):
        reader, writer, domain = await matched(order, ana, ben)
        routes = domain._routes.pop(ana.id)
        writer.write_many([LOST, LOST])
        await until(lambda: ben.counters.unclaimed)
        domain._routes[ana.id] = routes
        assert await gaps_of_next(reader, writer, 2) == [2, 0]


@pytest.mark.parametrize("kind", DIRECT[1:])
@in_a_loop
async def test_a_hole_between_messages_that_arrive_together_is_marked_at_its_position(kind):
    async with group(kind) as (order, ana, ben):
        reader, writer, domain = await matched(order, ana, ben)
        with dropping_after_the_core(domain):
            domain.channel.pause(-1)
            for data in (b"before", LOST, b"after", b"last"):
                writer.write(data)
                ana._domains[order.key].coalescer.flush()
            await until(lambda: domain.channel.lanes[ana.id].backlog.size)
            domain.channel.resume(-1)
            await until(lambda: domain.counters.lost and reader.pending == 3)
        assert [each.dropped_before for each in await take(reader, 3)] == [0, 1, 0]


@every_order
@in_a_loop
async def test_messages_for_other_members_and_closed_readers_are_no_hole(kind):
    async with group(kind, "carl") as (order, ana, ben, carl):
        carl.reader("other", order=order)
        closing = ben.reader("closing", order=order)
        others = [ana.writer(Topic(name, order)) for name in ("other", "closing")]
        for each in others:
            await each.wait_matched(1, DEADLINE_S)
        others[0].write(b"before the reader")
        reader, writer, _ = await matched(order, ana, ben)
        closing.close()
        for _ in range(50):
            for each in (*others, writer):
                each.write(b"mixed")
        assert {each.dropped_before for each in await take(reader, 50)} == {0}
        assert await gaps_of_next(reader, writer, 2) == [0, 0]
        assert ben.counters.lost == 0


@in_a_loop
async def test_an_overtaken_unordered_message_is_no_hole():
    async with group("unordered", settings=EndpointSettings(local=False)) as (order, ana, ben):
        reader, writer, _ = await matched(order, ana, ben)
        with dropping(ana._endpoint.link(ben.id), "_pump_stream", lambda *_: True):
            writer.write(bytes(1 << 20))
            assert await gaps_of_next(reader, writer, 3) == [0, 0, 0]
        assert len((await reader.read(DEADLINE_S)).data) == 1 << 20
        assert await gaps_of_next(reader, writer, 2) == [0, 0]


@in_a_loop
async def test_a_late_message_that_the_core_reports_is_counted_once():
    async with group("unordered") as (order, ana, ben):
        reader, writer, domain = await matched(order, ana, ben)
        domain.channel.on_pdu = domain._host.on_pdu
        domain._core._clock.is_late = lambda stamp: True
        writer.write_many([b"late"] * 4)
        await until(lambda: ben.counters.late)
        del domain._core._clock.is_late
        assert await gaps_of_next(reader, writer, 3) == [4, 0, 0]
        assert ben.counters.lost == 0
