"""A dynamic total-order group continues when its members leave."""

import asyncio

import pytest
from discovered import in_a_loop
from polling import DEADLINE_S
from view_cluster import views

from orderwire import Participant, SelectiveTotal, Topic, TotalGroup

pytestmark = pytest.mark.network


@in_a_loop
async def test_one_member_admits_a_succession_of_writers() -> None:
    async with views("group") as zookeeper, Participant("ben") as ben:
        topic = Topic("bids", SelectiveTotal(zookeeper=zookeeper))
        reader = ben.reader(topic)
        await ben.writer(topic).wait_matched(1, DEADLINE_S)
        for index in range(4):
            async with Participant("ana") as ana:
                writer = ana.writer(topic)
                if index % 2:
                    await writer.wait_matched(1, DEADLINE_S)
                writer.write(b"%d" % index)
                await writer.flush(DEADLINE_S)
            assert (await reader.read(DEADLINE_S)).data == b"%d" % index


async def cancel_after(turns, coroutine):
    task = asyncio.create_task(coroutine)
    for _ in range(turns):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


@in_a_loop
async def test_a_member_whose_closing_is_cancelled_does_not_block_the_group() -> None:
    async with views("g") as zookeeper:
        for turns in range(1, 6):
            group = await TotalGroup.enter(zookeeper, "g")
            assert group.members == (group.me,)
            await cancel_after(turns, group.close(wait_s=0))
            assert not group._views.scope.live


@in_a_loop
async def test_a_member_that_is_cancelled_as_it_gives_up_joining_leaves(monkeypatch) -> None:
    async def cancelled(group):
        abandoned.append(group)
        await abandon(group)
        raise asyncio.CancelledError

    abandon, abandoned = TotalGroup._abandon, []
    monkeypatch.setattr(TotalGroup, "_abandon", cancelled)
    async with views("g") as zookeeper:
        with pytest.raises(asyncio.CancelledError):
            await TotalGroup.enter(zookeeper, "g", least=2, wait_s=1)
        assert not abandoned[0]._views.scope.live
