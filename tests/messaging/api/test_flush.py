"""A flush reports the samples that did not reach a member, and a timeout names what is pending."""

import asyncio
import logging
from contextlib import asynccontextmanager

import pytest
from loopback import free_members
from polling import DEADLINE_S, NEVER_S
from virtual_members import run_virtually

from orderwire import DeltaCausal, Fifo, MessagesDroppedError, Participant, Topic, Unordered

pytestmark = pytest.mark.network


@asynccontextmanager
async def trio(order):
    """Ana writes to Ben and Carl."""
    members, topic = free_members("ana", "ben", "carl"), Topic("t", order=order)
    ana, ben, carl = (Participant(name, members=members, restarted=False) for name in members)
    async with ana, ben, carl:
        writer, _ = ana.writer(topic), (ben.reader(topic), carl.reader(topic))
        await writer.wait_matched(2, DEADLINE_S)
        yield ana, ben, writer


def stop_receiving(participant):
    for domain in participant._domains:
        domain.channel.detach()


@pytest.mark.parametrize(
    "order",
    [Unordered(), Fifo(), DeltaCausal(lifetime_ms=NEVER_S * 1_000)],
    ids=lambda order: order.label,
)
@pytest.mark.parametrize("whole", [False, True], ids=["writer", "participant"])
def test_samples_for_a_member_that_ended_are_reported_once(order, whole, caplog):
    async def test():
        async with trio(order) as (ana, ben, writer):
            flush = ana.flush if whole else writer.flush
            writer.write(b"arrives")
            assert await flush(DEADLINE_S, strict=True) == {}
            stop_receiving(ben)
            for _ in range(3):
                writer.write(b"in flight")
            async with asyncio.timeout(DEADLINE_S):
                while True:  # until Carl has acknowledged
                    with pytest.raises(TimeoutError) as pending:
                        await flush(0.2)
                    if "carl" not in str(pending.value):
                        break
            pending.match(r"after 0\.2 s, .* unacknowledged by ben$")
            await ben._endpoint.close()
            with caplog.at_level(logging.WARNING):
                assert await flush(DEADLINE_S) == {"ben": 3}
            assert "never acknowledged: 3 for ben" in caplog.text
            assert await flush(DEADLINE_S, strict=True) == {}

            writer.write_many([b"never sent"] * 2)
            with pytest.raises(MessagesDroppedError, match="2 for ben") as error:
                await flush(DEADLINE_S, strict=True)
            assert (error.value.members, error.value.counts) == (("ben",), {"ben": 2})

    run_virtually(test)


def test_a_member_that_closed_its_reader_misses_nothing():
    async def test():
        async with trio(Fifo()) as (_, ben, writer):
            await ben.close()
            while writer.matched > 1:
                await asyncio.sleep(0.005)
            writer.write(b"x")
            assert await writer.flush(DEADLINE_S, strict=True) == {}

    asyncio.run(test())


def test_a_drain_that_times_out_names_the_reader():
    async def test():
        async with Participant("me", members={"me": "127.0.0.1:0"}) as me:
            topic = Topic("unread", order=Fifo())
            me.reader(topic)
            me.writer(topic).write(b"x")
            with pytest.raises(TimeoutError, match="reader of 'unread' still has 1 samples"):
                await me.drain(0.01)

    asyncio.run(test())
