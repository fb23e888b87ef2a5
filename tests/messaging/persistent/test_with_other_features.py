"""Persistent topics with `TransientLocal` readers, discovery and wrong clocks."""

import asyncio
import time
from datetime import UTC, datetime

import pytest
from discovered import domain, in_a_loop, until
from every_order import group, take
from loopback import free_members
from polling import DEADLINE_S

from orderwire import Fifo, Participant, Persistent, Topic, TransientLocal
from orderwire.net.clock import GroupClock

YEAR_NS = 365 * 86_400 * 10**9


@pytest.mark.parametrize("kind", ["fifo", "causal", "total"])
@in_a_loop
async def test_a_transient_local_reader_gets_the_last_values(kind, orderwire_broker, name):
    async with group(kind, brokers=orderwire_broker) as (order, ana, ben):
        topic = Topic(name, order, durability=Persistent(history_depth=2))
        first, second = ana.writer(topic), ana.writer(topic)
        live = ben.reader(name, order=order)
        await first.wait_matched(1, DEADLINE_S)
        for index in range(8):
            first.write(b"%d" % index, key=b"%d" % (index % 2))
        first.close()
        await take(live, 8)
        reader = ben.reader(name, order=order, durability=TransientLocal())
        samples = await take(reader, 4)
        second.write(b"8")
        second.close()
        ana.writer(topic).write_many([b"9", b"10"])
        samples += await take(reader, 3)
        assert [(int(s.data), s.replayed) for s in samples] == [(n, n < 8) for n in range(4, 11)]
        await ana.flush(DEADLINE_S)


@in_a_loop
async def test_the_first_write_reaches_a_discovered_live_reader(orderwire_broker, name):
    async with domain("d") as address:
        options = {"domain": "d", "bootstrap": address, "brokers": orderwire_broker}
        async with Participant("ana", **options) as ana, Participant("ben", **options) as ben:
            reader = ben.reader(name, order=Fifo())
            await until(lambda: any(peer.map.endpoints for peer in ana.peers()))
            assert ana.writer(Topic(name, Fifo(), durability=Persistent())).write(b"x")
            assert (await reader.read(DEADLINE_S)).data == b"x"
            await ana.flush(DEADLINE_S)


@in_a_loop
async def test_a_member_that_was_years_ahead_does_not_postdate_records(orderwire_broker, name):
    members, topic = free_members("ana", "ben"), Topic(name, Fifo(), durability=Persistent())
    ahead = GroupClock(wall_ns=lambda: time.time_ns() + 5 * YEAR_NS)
    untrusted = {"clock": GroupClock(), "brokers": orderwire_broker}
    async with Participant("ana", members=members, **untrusted) as ana:
        async with Participant("ben", members=members, clock=ahead) as ben:
            ben.reader("own", order=Fifo())
            ben.writer(Topic("own", Fifo())).write(b"establishes its time")
            await until(lambda: ana.now_ns() > time.time_ns() + YEAR_NS)
        writer = ana.writer(topic)
        writer.write(b"before")
        await writer.flush(DEADLINE_S)
        await asyncio.sleep(0.002)  # record timestamps are in milliseconds
        start, latest = datetime.now(UTC), ana.reader(topic)
        writer.write(b"after")
        await writer.flush(DEADLINE_S)
        for reader in (latest, ana.reader(topic, start=start)):
            assert (await reader.read(DEADLINE_S)).data == b"after"


@in_a_loop
async def test_a_reader_without_an_order_replays_the_log_and_continues_live(orderwire_broker, name):
    async with group("causal", brokers=orderwire_broker) as (order, ana, ben):
        writer = ana.writer(Topic(name, order, durability=Persistent()))
        writer.write(b"old")
        await writer.flush(DEADLINE_S)
        events = []
        reader = ben.reader(name, start="earliest", deadline_ms=50, on_deadline=events.append)
        assert (await reader.read(DEADLINE_S)).data == b"old"
        await writer.wait_matched(1, DEADLINE_S)
        assert [(each.order, each.durability) for each in reader.writers] == [(order, "Persistent")]
        await until(lambda: events and events[-1].silent and reader.silent_topics)
        events.clear()
        writer.write_many([b"new", b"newer"])
        assert [each.data for each in await take(reader, 2)] == [b"new", b"newer"]
        await until(lambda: len(events) >= 2)
        assert ([each.silent for each in events[:2]], reader.pending) == ([False, True], 0)
        await ana.flush(DEADLINE_S)
