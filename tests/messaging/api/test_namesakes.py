"""Participants with one name are different writers."""

from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from discovered import in_a_loop, until
from every_order import take
from polling import DEADLINE_S, NEVER_S
from view_cluster import views

from orderwire import DeltaCausal, Fifo, Participant, SelectiveTotal, Topic, Unordered

pytestmark = pytest.mark.network

ORDERS = {
    "unordered": Unordered(),
    "fifo": Fifo(),
    "causal": DeltaCausal(lifetime_ms=NEVER_S * 1_000),
    "total": SelectiveTotal(group="g"),
}
DIRECT = ["unordered", "fifo", "causal"]


@asynccontextmanager
async def discovered(kind):
    """Yield the order, and a function that starts a participant."""
    async with AsyncExitStack() as stack:
        options = {"domain": "namesakes", "restarted": False}
        if kind == "total":
            options["zookeeper"] = await stack.enter_async_context(views("g"))

        async def start(name):
            return await stack.enter_async_context(Participant(name, **options))

        yield ORDERS[kind], start


async def write_for_another_reader(order, scanner, logger):
    """Leave the scanner with message numbers that a new reader must not see."""
    writer = scanner.writer(Topic("scan/left", order))
    logger.reader("scan/left", order=order)
    await writer.wait_matched(1, DEADLINE_S)
    for _ in range(50):
        writer.write(b"earlier")
    await writer.flush(DEADLINE_S)
    return writer


async def assert_all_arrive(order, scanner, reader):
    writer = scanner.writer(Topic("scan/right", order))
    await writer.wait_matched(1, DEADLINE_S)
    written = [b"%d" % number for number in range(60)]
    for data in written:
        writer.write(data)
    taken = [await reader.read(DEADLINE_S)]
    while taken[-1].data != written[-1]:
        taken.append(await reader.read(DEADLINE_S))
    assert [(each.data, each.dropped_before) for each in taken] == [(each, 0) for each in written]


@pytest.mark.parametrize("kind", DIRECT)
@in_a_loop
async def test_the_start_of_one_writer_does_not_apply_to_a_later_namesake(kind):
    async with discovered(kind) as (order, start):
        first, logger, panel = await start("scanner"), await start("logger"), await start("panel")
        idle = await write_for_another_reader(order, first, logger)
        reader = panel.reader("scan/*", order=order)
        await idle.wait_matched(2, DEADLINE_S)
        await until(lambda: reader._gate is None or not reader._gate.awaited)
        await assert_all_arrive(order, await start("scanner"), reader)


@pytest.mark.parametrize("kind", [*DIRECT, "total"])
@in_a_loop
async def test_a_reader_does_not_take_a_namesake_for_its_own_participant(kind):
    async with discovered(kind) as (order, start):
        first, second = await start("scanner"), await start("scanner")
        await write_for_another_reader(order, first, second)
        await assert_all_arrive(order, second, first.reader("scan/*", order=order))


@asynccontextmanager
async def one_of_two_has_a_gap():
    """Yield a reader, the scanner that has lost three samples for it, and both writers."""
    async with discovered("fifo") as (order, start):
        panel, old, new = await start("panel"), await start("scanner"), await start("scanner")
        topic = Topic("scan", order)
        reader, writers = panel.reader(topic), [old.writer(topic), new.writer(topic)]
        for writer in writers:
            await writer.wait_matched(1, DEADLINE_S)
        panel._domains[order.key].channel.on_missed(old.id, 3)
        yield reader, old, *writers


@in_a_loop
async def test_a_gap_is_reported_by_the_writer_that_has_it():
    async with one_of_two_has_a_gap() as (reader, _, lossy, healthy):
        for writer, missing in ((healthy, 0), (lossy, 3)):
            writer.write(b"")
            assert (await reader.read(DEADLINE_S)).dropped_before == missing


@in_a_loop
async def test_the_last_gap_of_a_writer_that_has_left_is_reported_by_its_successor():
    async with one_of_two_has_a_gap() as (reader, old, _, successor):
        incarnation = old._endpoint.session
        await old.close()
        await until(lambda: reader._domain.has_ended(incarnation))
        successor.write_many([b"", b""])
        assert [each.dropped_before for each in await take(reader, 2)] == [3, 0]
