"""Readers that follow their writers' order, deadlines, and writers that appear and are lost."""

import asyncio
import queue
from typing import Any

import pytest
from discovered import domain, in_a_loop, until
from every_order import every_order, group, learn, take
from loopback import free_members
from polling import DEADLINE_S, NEVER_S
from virtual_members import virtually

from orderwire import (
    DeadlineEvent,
    DeltaCausal,
    Fifo,
    Participant,
    Topic,
    TransientLocal,
    Volatile,
    sync,
)

CAUSAL = DeltaCausal(lifetime_ms=NEVER_S * 1_000)


@every_order
@in_a_loop
async def test_a_reader_without_an_order_gets_the_first_sample_of_every_order(kind: str) -> None:
    async with group(kind) as (order, ana, ben):
        if kind == "total":  # only a member's own settings name the relay of a fixed group
            ben.writer(Topic("other", order))
        reader = ben.reader("t/*", decode=int)
        await learn(ana, ben)
        ana.writer(Topic("t/a", order)).write(b"1")
        assert ((await reader.read(DEADLINE_S)).data, reader.order) == (1, order)
        ana.writer(Topic("t/b", CAUSAL)).write_many([b"2", b"3"])
        assert [each.data for each in await take(reader, 2)] == [2, 3]
        assert [(each.topic, each.order) for each in reader.writers] == [
            ("t/a", order),
            ("t/b", CAUSAL),
        ]
        assert (reader.matched, reader.incompatible, reader.counters.handed_over) == (2, [], 3)
        reader.close()
        assert [each async for each in reader] == []


@in_a_loop
async def test_a_following_reader_takes_histories_where_they_are_kept(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with group() as (order, ana, ben):
        ana.writer(Topic("t/kept", CAUSAL, durability=TransientLocal())).write(b"old")
        live = ana.writer(Topic("t/live", order))
        received: asyncio.Queue[Any] = asyncio.Queue()
        ben.reader("t/*", durability=TransientLocal(), callback=received.put)
        assert (await received.get()).data == b"old"
        await live.wait_matched(1, DEADLINE_S)
        live.write(b"new")
        assert (await received.get()).data == b"new"
    assert "no match" not in caplog.text


@virtually
async def test_a_following_reader_keeps_each_order_s_lifetime_and_queue_limit() -> None:
    async with Participant("ana", members=free_members("ana"), restarted=False) as ana:
        reader = ana.reader("*", queue_samples_max=2)
        ana.writer(Topic("brief", Fifo(lifetime_ms=200))).write(b"stale")
        writer = ana.writer(Topic("lasting", Fifo()))
        for data in (b"1", b"2", b"3"):
            writer.write(data)
        await until(lambda: reader.counters.expired == 1)
        samples = await take(reader, 2)
        assert [(each.data, each.dropped_before) for each in samples] == [(b"2", 1), (b"3", 0)]


@in_a_loop
async def test_a_mismatch_is_logged_for_each_topic_although_another_reader_matches(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with group() as (order, ana, ben):
        ben.reader("**")
        ben.reader("t/*", order=CAUSAL)
        for name in ("t/a", "t/b", "t/a"):
            writer = ana.writer(Topic(name, order))
            await writer.wait_matched(1, DEADLINE_S)
            writer.close()
    assert sum(each.startswith("no match") for each in caplog.messages) == 4


@every_order
@pytest.mark.parametrize("durability", [Volatile(), TransientLocal()], ids=["volatile", "kept"])
@in_a_loop
async def test_events_for_writers_and_deadlines(kind: str, durability: Any) -> None:
    async with group(kind) as (order, ana, ben):
        writers: asyncio.Queue[Any] = asyncio.Queue()
        deadlines: asyncio.Queue[Any] = asyncio.Queue()
        reader = ben.reader(
            "t/*",
            order=order,
            durability=durability,
            deadline_ms=30,
            on_deadline=deadlines.put_nowait,
            on_writer=writers.put,
        )

        async def next_writer() -> tuple[str, str, str]:
            event = await writers.get()
            return event.source, event.topic, event.reason

        async def next_deadline() -> tuple[str, bool]:
            event = await deadlines.get()
            assert event.elapsed_ms >= 30
            return event.topic, event.silent

        first = ana.writer(Topic("t/a", order, durability=durability))
        assert await next_writer() == ("ana", "t/a", "matched")
        assert await next_deadline() == ("t/a", True)
        await first.wait_matched(1, DEADLINE_S)
        first.write(b"x")
        assert [await next_deadline(), await next_deadline()] == [("t/a", False), ("t/a", True)]
        assert reader.silent_topics == ["t/a"]
        first.close()
        assert await next_writer() == ("ana", "t/a", "closed")
        ana.writer(Topic("t/b", order, durability=durability))
        assert await next_writer() == ("ana", "t/b", "matched")
        ana._endpoint.remove_peer(ben.id)
        assert await next_writer() == ("ana", "t/b", "disconnected")
        assert reader.writers == []
        await ana._endpoint.add_peer(ben.id, ana._members.addresses[ben.id])
        assert await next_writer() == ("ana", "t/b", "matched")


@virtually
async def test_a_busy_topic_does_not_hide_a_silent_one() -> None:
    async with group() as (order, ana, ben):
        events: list[DeadlineEvent] = []
        ben.reader("t/*", deadline_ms=1_000, on_deadline=events.append)
        busy, _ = ana.writer(Topic("t/busy", order)), ana.writer(Topic("t/silent", order))
        while not events:
            busy.write(b"x")
            await asyncio.sleep(0.01)
        assert [each.topic for each in events] == ["t/silent"]


@in_a_loop
async def test_a_participant_that_leaves_closes_its_writers() -> None:
    async with domain("d") as address, Participant("ben", domain="d", bootstrap=address) as ben:
        events: asyncio.Queue[Any] = asyncio.Queue()
        ben.reader("t", on_writer=events.put)
        async with Participant("ana", domain="d", bootstrap=address) as ana:
            ana.writer(Topic("t", CAUSAL))
            assert (await events.get()).alive
        assert (await events.get()).reason == "closed"


def test_blocking_handlers_may_write_and_a_topic_that_never_starts_is_reported() -> None:
    members = free_members("ana", "ben")
    with (
        sync.Participant("ana", members=members, restarted=False) as ana,
        sync.Participant("ben", members=members, restarted=False) as ben,
    ):
        alarms, writer = ana.reader("alarms"), ben.writer(Topic("alarms", CAUSAL))
        writer.wait_matched(1, DEADLINE_S)
        samples: queue.Queue[Any] = queue.Queue()
        reader = ben.reader(
            "heat",
            callback=samples.put,
            deadline_ms=20,
            on_deadline=lambda event: writer.write(f"{event.topic} {event.silent}".encode()),
        )
        assert alarms.take(DEADLINE_S).data == b"heat True"
        heat = ana.writer(Topic("heat", Fifo(lifetime_ms=50_000)))
        heat.wait_matched(1, DEADLINE_S)
        heat.write(b"81")
        assert (samples.get(timeout=DEADLINE_S).data, alarms.take(DEADLINE_S).data) == (
            b"81",
            b"heat False",
        )
        assert [each.source for each in reader.writers] == ["ana"]
