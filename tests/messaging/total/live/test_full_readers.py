"""A full reader delays only the messages that must wait for it."""

import asyncio

import pytest
from discovered import in_a_loop, until
from polling import DEADLINE_S
from service_harness.voter_groups import ORDER, people

from orderwire import (
    BufferFullError,
    Topic,
    TotalGroup,
    TotalGroupSettings,
    TransientLocal,
    Volatile,
)
from orderwire.messaging.total.sockets.relay import ChannelRelay
from orderwire.net.addresses import join_address

pytestmark = pytest.mark.network

ORDERS = Topic("book/orders", ORDER)


async def write_until_held(writer):
    written = 0
    while True:
        try:
            writer.write(b"%08d" % written + bytes(10_000))
            written += 1
            await writer.flush(DEADLINE_S)
        except BufferFullError as error:
            return written, error.members


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr("orderwire.messaging.total.holding.EXCESS_BYTES", 100_000)
    monkeypatch.setattr("orderwire.messaging.total.holding.STALLED_S", 0.05)
    monkeypatch.setattr("orderwire.messaging.total.group.FULL_CHECK_S", 0.05)


@pytest.mark.parametrize("durability", [Volatile(), TransientLocal()], ids=["volatile", "durable"])
@in_a_loop
async def test_a_stuck_viewer_holds_only_its_topic_and_is_named(durability, caplog):
    quotes = Topic("book/quotes", ORDER, durability=durability)
    async with people("viewer", "late") as group:
        (a, b, c), viewer = await group.voters(), await group.start("viewer")
        stuck = viewer.reader(quotes, queue_samples_max=5)
        readers = [each.reader(ORDERS) for each in (b, c, viewer)]
        quoting = a.writer(quotes)
        await quoting.wait_matched(1, DEADLINE_S)
        written, holders = await write_until_held(quoting)
        assert holders == ("viewer",)
        draining = asyncio.ensure_future(quoting.drain())

        late = await group.start("late")
        for each in (a, b, late):
            writer = each.writer(ORDERS)
            await writer.wait_matched(len(readers), DEADLINE_S)
            await writer.drain()
            writer.write(b"order")
            assert [(await reader.read(DEADLINE_S)).source for reader in readers] == [each.name] * 3
        await until(lambda: "'viewer' of group 'group' has a full reader of 'book/q" in caplog.text)
        assert (await write_until_held(late.writer(quotes)))[1] == ("viewer",)

        assert not draining.done()
        assert [int((await stuck.read(DEADLINE_S)).data[:8]) for _ in range(written)] == [
            *range(written)
        ]
        while not draining.done():
            stuck.read_nowait()
            await asyncio.sleep(0.001)
        assert quoting.write(b"again").members >= 1


@pytest.mark.parametrize("closes", ["reader", "participant"])
@in_a_loop
async def test_closing_the_full_reader_releases_its_writers(closes):
    async with people() as group:
        a, b, c = await group.voters()
        writer, stuck = a.writer(ORDERS), c.reader(ORDERS, queue_samples_max=5)
        b.writer(ORDERS)
        await writer.wait_matched(1, DEADLINE_S)
        await write_until_held(writer)
        if closes == "reader":
            stuck.close()
        else:
            await c.close(linger_s=0)
        await asyncio.wait_for(writer.drain(), DEADLINE_S)
        writer.write(b"again")


@in_a_loop
async def test_a_member_without_buffers_delays_no_message_between_others(caplog):
    relay = await ChannelRelay.open(("127.0.0.1", 0))
    at, settings = join_address(*relay.address), TotalGroupSettings(buffers=6, linger_ns=0)
    quoting, other, stuck = groups = await asyncio.gather(
        *(TotalGroup.join(at, me=me, members=3, settings=settings) for me in range(3))
    )
    try:
        for _ in range(20):
            await quoting.write(bytes(10_000), [stuck.me])
        await until(lambda: other._member.core._buffers[stuck.me] < len(groups))
        await other.write(b"order", [quoting.me])
        assert (await asyncio.wait_for(anext(aiter(quoting)), DEADLINE_S)).payload == b"order"
        await until(lambda: "member 2 of a total-order group does not read" in caplog.text)
    finally:
        await asyncio.gather(*(each.close(wait_s=0) for each in groups))
        await relay.close()
