"""A member of a view receives every message, or is excluded and told so."""

import asyncio
import threading
from collections.abc import Iterator
from functools import partial

import pytest
from discovered import in_a_loop, until
from polling import DEADLINE_S, NEVER_S
from view_cluster import QUICK, start_relay

from orderwire import MembershipLostError, Participant, SelectiveTotal, Topic, TotalGroup
from orderwire.base import ms
from orderwire.net.zookeeper.server import managed_zookeeper

pytestmark = pytest.mark.network


@pytest.fixture(scope="module")
def ensemble() -> Iterator[str]:
    with managed_zookeeper(settings=QUICK) as server:
        yield server.address


@pytest.fixture
def order(ensemble, request):
    group = request.node.name[-40:]
    relay = start_relay(ensemble, group)
    yield SelectiveTotal(group=group, zookeeper=ensemble, least=3, session_ms=2000)
    relay.end()


def participant(name, order):
    return Participant(name, domain=order.group, zookeeper=order.zookeeper)


@in_a_loop
async def test_a_member_with_a_blocked_event_loop_is_excluded(order):
    topic, blocked, resume = Topic("t", order), threading.Event(), threading.Event()
    received = []

    async def stall():
        async with participant("carl", order) as carl:
            async for sample in carl.reader(topic):
                received.append(int(sample.data))
                blocked.set()
                resume.wait(NEVER_S)

    async with participant("ana", order) as ana, participant("ben", order) as ben:
        carl = asyncio.ensure_future(asyncio.to_thread(asyncio.run, stall()))
        writer, reader = ana.writer(topic), ben.reader(topic)
        try:
            await writer.wait_matched(2, DEADLINE_S)
            writer.write(b"0")
            await until(blocked.is_set)
            for number in range(1, 20):
                writer.write(b"%d" % number)
            assert [int((await reader.read(DEADLINE_S)).data) for _ in range(20)] == list(range(20))
        finally:
            resume.set()
        with pytest.raises(MembershipLostError, match="did not respond"):
            await carl
    assert received == list(range(len(received)))


@in_a_loop
async def test_a_member_that_discovery_has_dropped_misses_nothing(order):
    async with (
        participant("ana", order) as ana,
        participant("ben", order) as ben,
        participant("carl", order) as carl,
    ):
        writer, reader = ana.writer(Topic("t/old", order)), ben.reader("t/*", order=order)
        other = carl.reader("u", order=order)
        await writer.wait_matched(1, DEADLINE_S)
        writer.write(b"before")
        assert (await reader.read(DEADLINE_S)).data == b"before"
        ana._lost(ben.id)  # what discovery calls after a cut between these two
        await until(lambda: "ana" not in ben.connected)
        assert writer.write(b"old topic").members == 1
        assert ana.writer(Topic("t/new", order)).write(b"new topic").members == 1
        assert [(await reader.read(DEADLINE_S)).data for _ in range(2)] == [
            b"old topic",
            b"new topic",
        ]

        late, later = ben.reader("v", order=order), ana.writer(Topic("v", order))
        await until(lambda: later.write(b"new reader") is not None)
        assert (await late.read(DEADLINE_S)).data == b"new reader"
        reader.close()
        await until(lambda: writer.write(b"closed reader") is None)
        assert other.read_nowait() is None


@in_a_loop
async def test_a_member_that_cannot_receive_expels_no_other(order):
    enter = partial(TotalGroup.enter, order.zookeeper, order.group, least=3, session_ns=ms(2000))
    deaf, *others = groups = await asyncio.gather(enter(), enter(), enter())
    try:
        await asyncio.gather(*(each.settled() for each in groups))
        deaf._port._connection.endpoint.pdus.detach()  # it still sends
        for each in groups:
            await each.write(b"to all")
        await until(lambda: deaf.excluded and all(len(each.members) == 2 for each in others))
        assert "did not respond" in deaf.excluded
        for each in others:
            messages = aiter(each)
            senders = {(await anext(messages)).source for _ in groups}
            assert senders == {group.me for group in groups}
    finally:
        await asyncio.gather(*(each.close(wait_s=1) for each in groups))


@in_a_loop
async def test_a_new_reader_misses_nothing_while_the_direct_connection_lags(order, monkeypatch):
    topic = Topic("t", order)
    async with (
        participant("ana", order) as ana,
        participant("ben", order) as ben,
        participant("carl", order) as carl,
    ):
        writer = ana.writer(topic)
        others = [each.reader("u", order=order) for each in (ben, carl)]
        await ana.writer(Topic("u", order)).wait_matched(len(others), DEADLINE_S)
        monkeypatch.setattr(ben.matching, "_send", lambda *_: None)  # as in TCP's backoff
        reader = ben.reader(topic)
        await until(lambda: writer._domain._interests.mask("t", 0))
        assert writer.write(b"first") is not None
        assert (await reader.read(DEADLINE_S)).data == b"first"
        monkeypatch.undo()
        reader.close()
        await until(lambda: writer.write(b"unread") is None)


@in_a_loop
async def test_the_death_of_most_members_ends_no_other(order):
    enter = partial(TotalGroup.enter, order.zookeeper, order.group, least=5, session_ns=ms(20_000))
    groups = await asyncio.gather(*(enter() for _ in range(5)))
    replicas, clients = groups[:2], groups[2:]
    try:
        for each in clients:
            each._end()
        for each in clients:  # the sessions end without a record of a clean leave
            await each._views.close()
        await replicas[0].write(b"after")
        for each in replicas:
            assert (await anext(aiter(each))).payload == b"after"
        for _ in range(3):
            await (await enter()).close()
        records = replicas[0]._views._state.znodes
        dead = {f"unanimous-{each._own.incarnation}" for each in clients}
        await until(lambda: dead.isdisjoint(records))
        assert f"unanimous-{replicas[1]._own.incarnation}" in records
    finally:
        await asyncio.gather(*(each.close(wait_s=1) for each in replicas))
