"""Persistent readers and writers continue after an exclusion, and the log keeps one order."""

import asyncio
import random
import time

import pytest
from broker_harness.persistent_topics import asynchronous, data, numbers, persistent
from discovered import until
from msgspec.structs import replace
from polling import DEADLINE_S
from service_harness.total_log import (
    SOLE_VOTER,
    domain_of,
    exclude,
    service,
    settled,
    stop_appending,
    values,
)
from service_harness.voter_groups import ORDER, VOTERS, names_in_view, people

from orderwire import MembershipLostError, Topic, TransientLocal, UnknownOrderError
from orderwire.messaging.persistent import agreed
from orderwire.net.clock import GroupClock
from orderwire.records.past import Past

pytestmark = pytest.mark.network


def keep_out(participant):
    """Make attempts to rejoin time out; return the failed ones, and a function that ends this."""
    domain, attempts = domain_of(participant), []

    async def time_out():
        attempts.append(None)
        raise TimeoutError("no response")

    domain._enter = time_out
    return attempts, lambda: delattr(domain, "_enter")


@asynchronous
async def test_a_replica_catches_up_and_rejoins_after_any_outage(orderwire_broker, name, zookeeper):
    async with service(orderwire_broker, name, zookeeper) as group:
        reader, own = group.readers[1], group.b.writer(group.topic)
        losing = asyncio.create_task(group.b.lost())
        attempts, admit = keep_out(group.b)
        await exclude(group.b)
        own.write(b"written outside")
        group.writer.write_many(numbers(10))
        assert await data(reader, 10) == numbers(10)
        await until(lambda: len(attempts) > 1)
        admit()
        await own.wait_matched(2, DEADLINE_S)
        await group.b.flush(DEADLINE_S)
        assert await data(reader, 1) == [b"written outside"]
        assert await data(group.readers[0], 11) == [*numbers(10), b"written outside"]
        assert not losing.done()
        losing.cancel()


@pytest.mark.parametrize("spool", [False, True])
@asynchronous
async def test_a_write_in_doubt_is_reported_and_a_new_writer_works(
    orderwire_broker, name, zookeeper, spool, tmp_path
):
    async with service(
        orderwire_broker, name, zookeeper, client={"spool": tmp_path if spool else None}
    ) as group:
        client, writer = group.client, group.writer
        flushing = asyncio.create_task(writer.flush(DEADLINE_S))
        writer.write(b"never sent")
        await exclude(client)
        for wait in flushing, writer.flush(), writer.drain(), client.lost(), client.flush():
            with pytest.raises(MembershipLostError, match="was excluded"):
                await wait
        client.writer(group.topic).write(b"next")
        with pytest.raises(MembershipLostError):
            writer.write(b"refused")
        await client.flush(DEADLINE_S)
        assert await data(group.readers[0], 1) == [b"next"]
        assert await values(orderwire_broker, name) == [b"next"]


@asynchronous
async def test_only_the_volatile_endpoints_are_lost(orderwire_broker, name, zookeeper):
    async with service(orderwire_broker, name, zookeeper) as group:
        quotes = Topic("quotes", group.order)
        reader, writer = group.client.reader(quotes), group.client.writer(quotes)
        await exclude(group.client)
        group.writer.write(b"continues")
        await group.writer.drain()
        await group.writer.flush(DEADLINE_S)
        group.client.writer(quotes)
        for wait in reader.read(DEADLINE_S), writer.flush():
            with pytest.raises(MembershipLostError):
                await wait


@pytest.mark.parametrize("spool", [False, True])
@asynchronous
async def test_repeated_exclusions_leave_nothing_behind(
    orderwire_broker, name, zookeeper, spool, tmp_path
):
    async with service(
        orderwire_broker, name, zookeeper, client={"spool": tmp_path if spool else None}
    ) as group:
        for payload in numbers(5):
            await exclude(group.client)
            group.writer.write(payload)
            await group.writer.flush(DEADLINE_S)
        assert await data(group.readers[1], 5) == numbers(5)
        endpoints = group.client._persistent
        appender = endpoints._appender
        kept = [list(group.client._domains), endpoints._keepers, appender._guards]
        assert list(map(len, kept)) == [1, 1, 1]
        assert not group.writer._former_streams
        await until(lambda: len(appender._backlogs if spool else appender.streams) == 1)
        await until(lambda: len(domain_of(group.a).log.held.streams) == 1)


@pytest.mark.parametrize("everybody", [False, True])
@asynchronous
async def test_last_values_outlast_an_exclusion(orderwire_broker, name, zookeeper, everybody):
    async def values_of(reader, count):
        return [(it.key, it.data) for it in [await reader.read(DEADLINE_S) for _ in range(count)]]

    async with service(orderwire_broker, name, zookeeper) as group:
        last_values = replace(group.topic, durability=TransientLocal())
        running, other = group.b.reader(last_values), group.a.writer(group.topic)
        await running.wait_matched(2, DEADLINE_S)
        members = group.client, group.a, group.b
        written = [(b"kept", b"0"), (b"own", b"1"), (b"shared", b"2")]
        written += [(b"own", b"3"), (b"shared", b"4")]
        for key, value in written:
            if value in (b"3", b"4"):
                await exclude(*(members if everybody else members[:1]))
            writer = other if value == b"4" else group.writer
            writer.write(value, key=key)
            await writer.flush(DEADLINE_S)
            await settled(*members)
        for member in group.client, await group.start("late"):
            late = member.reader(last_values)
            latest = dict(await values_of(late, 4))
            assert latest == {b"kept": b"0", b"own": b"3", b"shared": b"4"}
        if not everybody:
            group.writer.write(b"5")
            assert await values_of(running, 6) == [*written, (None, b"5")]


@pytest.mark.parametrize(
    ("limit", "value", "memberships", "kept", "evicted"),
    [
        ("keeper.FORMER_MAX", 2, ["ab", "c", "d", "e"], "cde", 2),
        ("history.PERSISTENT_BYTES_MAX", 1_100, ["ab", "acd"], "cd", 3),
    ],
    ids=["memberships", "bytes"],
)
@asynchronous
async def test_last_values_of_former_memberships_are_evicted_first_and_counted(
    orderwire_broker, name, zookeeper, monkeypatch, limit, value, memberships, kept, evicted
):
    monkeypatch.setattr(f"orderwire.messaging.transient.{limit}", value)
    async with service(orderwire_broker, name, zookeeper) as group:
        for keys in memberships:
            await exclude(group.client)
            for key in keys:
                group.writer.write(b"", key=key.encode())
            await group.writer.flush(DEADLINE_S)
            await settled(group.client, group.a, group.b)
        late = group.client.reader(replace(group.topic, durability=TransientLocal()))
        assert [(await late.read(DEADLINE_S)).key.decode() for _ in kept] == list(kept)
        assert group.writer.evicted == evicted
        await exclude(group.client)
        assert group.writer.evicted >= evicted


@asynchronous
async def test_a_voter_keeps_joining_without_readers():
    async with people() as group:
        a, b, c = await group.voters()
        writer = a.writer(Topic("t", replace(ORDER, enter_ms=1_000)))
        with pytest.raises(MembershipLostError, match="needs all voters"):
            await writer.wait_matched(1, DEADLINE_S)
        for each in b, c:
            each.reader("t", order=ORDER)
        await until(lambda: names_in_view(a) == [*VOTERS] and domain_of(b)._group)
        former = domain_of(b)._group
        await exclude(b)
        await until(lambda: domain_of(b)._group not in (None, former))


@asynchronous
async def test_the_order_continues_when_all_members_rejoin(orderwire_broker, name, zookeeper):
    async with service(orderwire_broker, name, zookeeper) as group:
        writer = group.a.writer(group.topic)
        stop_appending(group.client)
        group.writer.write(b"0")
        for reader in group.readers:
            await data(reader, 1)
        await until(lambda: group.writer._stream.ordered)
        await exclude(group.a, group.b, group.client)
        writer.write(b"1")
        await writer.flush(DEADLINE_S)
        await settled(group.a, group.b, group.client)
        late = (await group.start("late")).reader(group.topic, start="earliest")
        assert await data(late, 2) == numbers(2)
        assert [await data(each, 1) for each in group.readers] == [[b"1"]] * 2
        assert sorted(await values(orderwire_broker, name)) == numbers(2)


@asynchronous
async def test_a_new_group_with_a_slow_clock_follows_the_log(orderwire_broker, name):
    topics = [persistent(f"{name}/{each}", SOLE_VOTER) for each in "xy"]
    for run, voter in enumerate("ab"):
        clock = GroupClock(origin_ns=time.time_ns() - time.monotonic_ns() - run * 600 * 10**9)
        order = replace(SOLE_VOTER, voters=(voter,))
        async with people(brokers=orderwire_broker) as group:
            member = await group.start(voter, clock=clock)
            writers = [member.writer(persistent(each.name, order)) for each in topics]
            writers[run].write(b"%d" % run)
            await member.flush(DEADLINE_S)
            replay = member.reader(f"{name}/*", order=order, start="earliest")
            assert await data(replay, run + 1) == numbers(run + 1)


@asynchronous
async def test_a_replica_learns_that_a_new_group_has_missed_its_samples(
    orderwire_broker, name, zookeeper, monkeypatch
):
    monkeypatch.setattr("orderwire.messaging.total.durable.takeovers.ALONE_OWN_S", 3_600)
    monkeypatch.setattr("orderwire.messaging.total.durable.takeovers.ALONE_S", 3_600)
    async with service(orderwire_broker, name, zookeeper) as group:
        await group.client.close()
        writer, reader = group.b.writer(group.topic), group.readers[1]
        stop_appending(group.b)
        writer.write(b"old")
        await data(reader, 1)
        _, admit = keep_out(group.b)
        await exclude(group.a, group.b)
        await group.a.close(linger_s=0)
        founder = await group.start("a")
        founder.writer(group.topic).write(b"new")
        await founder.flush(DEADLINE_S)
        admit()
        # The reader may find the new sample in the log before its member has rejoined.
        with pytest.raises(
            (MembershipLostError, UnknownOrderError), match=r"founded again|follows"
        ):
            await data(reader, 2)
        await writer.flush(DEADLINE_S)


def test_pasts_merge_into_the_order_of_delivery():
    rng = random.Random(1)
    for _ in range(200):
        past, states = Past(), []
        for position in range(1, 30):
            past.add(rng.randint(1, 8), position, "t", position)
            states.append(past.causes())
        earlier, later = rng.choice(states), states[-1]
        assert agreed.merged(earlier, later) == agreed.merged(later, earlier) == later
        assert agreed.merged(later[3:], later) == agreed.merged(later, later[3:]) == later
