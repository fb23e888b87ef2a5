"""eProsima/Fast-DDS 5019: the wall clock was set back, and a reader dropped every sample since.

The wall clock of each process is set by an hour in the middle of a run, both ways.
"""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from field import Field, field, start
from loopback import free_members
from polling import DEADLINE_S

from orderwire import DeltaCausal, Fifo, Order, Unordered

pytestmark = pytest.mark.network

ORDERS: dict[str, Order] = {
    "Δ-causal": DeltaCausal(lifetime_ms=DEADLINE_S * 1_000),
    "fifo": Fifo(lifetime_ms=DEADLINE_S * 1_000),
    "unordered": Unordered(lifetime_ms=DEADLINE_S * 1_000),
}
COUNT = 50
GAP_MS = 4
SECOND_NS = 1_000_000_000


async def converse(members: dict[str, Field], steps: dict[str, float]) -> None:
    """Let all write on topics of their own, which all others read; clocks are set half-way."""
    for name, member in members.items():
        for kind, order in ORDERS.items():
            more = {"gap_ms": GAP_MS, "step": steps.get(name, 0)} if kind == "Δ-causal" else {}
            topic = f"{name}/{kind}"
            member.send_command(
                "write", order, topic=topic, count=COUNT, readers=len(members) - 1, **more
            )
    for member in members.values():
        for _ in ORDERS:
            await member.answer()


async def read_all(reader: Field, writers: list[str]) -> None:
    for name in writers:
        for kind, order in ORDERS.items():
            await reader.do("read", order, topic=f"{name}/{kind}", by="callback")


async def assert_all_received(
    members: dict[str, Field], counts: dict[tuple[str, str], int]
) -> None:
    """Nothing was dropped, and all came in time; `counts`: reader, writer → messages of a topic."""
    for member in members.values():
        await member.do("drain")
    for me, member in members.items():
        told = await member.tell()
        assert told.drops == []
        assert sorted(told.connected) == sorted(set(members) - {me})
        for other in told.connected:
            for kind in ORDERS:
                heard = told.heard[f"{other}/{kind}"]
                assert len(heard) == counts[me, other]
                if kind != "unordered":
                    assert heard == sorted(heard, key=lambda each: each[1])
                # Nothing from the future, nothing an hour late.
                assert all(-SECOND_NS < age < DEADLINE_S * SECOND_NS for *_, age in heard)


def test_5019_a_wall_clock_that_is_set_loses_and_delays_nothing(tmp_path: Path) -> None:
    async def test() -> None:
        async with field("ana", "ben", wall=0, runtime=tmp_path) as (ana, ben):
            members = {"ana": ana, "ben": ben}
            await read_all(ana, ["ben"])
            await read_all(ben, ["ana"])
            settings = [{}, {"ana": -1}, {"ben": 1}, {"ana": 1, "ben": -2}]
            for steps in settings:
                await converse(members, steps)
            count = len(settings) * COUNT
            await assert_all_received(members, {("ana", "ben"): count, ("ben", "ana"): count})

    asyncio.run(asyncio.wait_for(test(), DEADLINE_S))


@pytest.mark.parametrize("hours", [-1, 1])
def test_5019_a_member_that_starts_after_the_clock_was_set_has_no_offset(
    hours: int, tmp_path: Path
) -> None:
    """All members are on one machine, whose clock is set between the starts of two of them."""

    async def test() -> None:
        addresses = free_members("ana", "ben")
        async with AsyncExitStack() as stack:
            members = {
                name: await start(stack, name, addresses, wall=wall, runtime=tmp_path)
                for name, wall in (("ana", 0), ("ben", hours))
            }
            for name, other in (("ana", "ben"), ("ben", "ana")):
                await read_all(members[name], [other])
            await converse(members, {})
            await assert_all_received(members, {("ana", "ben"): COUNT, ("ben", "ana"): COUNT})

    asyncio.run(asyncio.wait_for(test(), DEADLINE_S))
