"""Clients are outside the view: they cost the others nothing, and continue at any voter."""

import asyncio

import pytest
from broker_harness.persistent_topics import data, numbers
from discovered import in_a_loop, until
from msgspec.structs import replace
from polling import DEADLINE_S
from service_harness.voter_groups import (
    ORDER,
    VOTERS,
    crash_voter,
    domain_of,
    names_in_view,
    names_of_members,
    node_of,
    people,
    voter_of,
)

from orderwire import BufferFullError, MemberChange, MembershipLostError, Topic, TransientLocal
from orderwire.messaging.total.hub.messages import Submit

pytestmark = pytest.mark.network

TOPIC = Topic("book/orders", ORDER)
IMPATIENT = Topic(TOPIC.name, replace(ORDER, session_ms=1_200))


async def serving(group, topic=TOPIC):
    voters = await group.voters()
    for each in voters:
        each.reader("unrelated", order=topic.order)
    await until(lambda: not any(domain_of(each).unready() for each in voters))
    return voters


def stall(client):
    """Let a client neither receive nor send. Returns the function that ends this."""
    links, postponed = domain_of(client)._links, []
    links.receive = lambda *arguments: postponed.append(arguments)
    links.send = lambda peer, frame: None

    def resume():
        del links.receive, links.send
        for arguments in postponed:
            links.receive(*arguments)

    return resume


@in_a_loop
async def test_a_stalled_client_delays_no_message_and_then_gets_all():
    async with people("stalled", "late") as group:
        a, b, _ = await serving(group)
        stalled = await group.start("stalled")
        behind, reader, writer = stalled.reader(TOPIC), b.reader(TOPIC), a.writer(TOPIC)
        await writer.wait_matched(2, DEADLINE_S)
        view = node_of(a).view.number
        resume = stall(stalled)
        late = (await group.start("late")).writer(TOPIC)
        await late.wait_matched(2, DEADLINE_S)
        for number, payload in enumerate(numbers(20)):
            (late if number % 2 else writer).write(payload)
            assert await data(reader, 1) == [payload]
        await writer.flush(DEADLINE_S)
        assert not behind.pending
        resume()
        assert await data(behind, 20) == numbers(20)
        assert (node_of(a).view.number, names_in_view(a)) == (view, [*VOTERS])


@in_a_loop
async def test_an_idle_client_is_sent_nothing_for_the_messages_of_others():
    async with people("idle") as group:
        a, b, _ = await serving(group)
        idle = await group.start("idle")
        idle.reader("other", order=ORDER)
        reader, writer = b.reader(TOPIC), a.writer(TOPIC)
        await writer.wait_matched(1, DEADLINE_S)
        await until(lambda: len(names_of_members(idle)) == 4)
        writer.write(b"after the announcements")
        await data(reader, 1)
        (session,) = (
            each
            for each in domain_of(b)._hub._sessions.state.clients.values()
            if each.name == "idle"
        )
        before = session.first + len(session.items)
        for payload in numbers(50):
            writer.write(payload)
            assert await data(reader, 1) == [payload]
        assert session.first + len(session.items) == before


@pytest.mark.parametrize("size", [10, 100_000], ids=["small", "fragmented"])
@in_a_loop
async def test_clients_continue_at_another_voter_without_a_gap_or_a_repeat(size):
    payloads = [each.ljust(size) for each in numbers(240)]
    async with people("ana", "ben") as group:
        voters = {each.name: each for each in await serving(group)}
        ana, ben = await group.start("ana"), await group.start("ben")
        readers, writer = [each.reader(TOPIC) for each in (ana, ben)], ana.writer(TOPIC)
        await writer.wait_matched(2, DEADLINE_S)
        for turn, client in enumerate([ana, ben, ana, ben]):
            await until(lambda client=client: voter_of(client))
            victim = voter_of(client)
            for number, payload in enumerate(payloads[60 * turn :][:60]):
                await writer.drain()
                writer.write(payload)
                await asyncio.sleep(0)
                if number == 30:
                    await crash_voter(voters[victim])
            voters[victim] = await group.start(victim)
            voters[victim].reader("unrelated", order=ORDER)
            await until(lambda victim=victim: not domain_of(voters[victim]).unready())
        await writer.flush(DEADLINE_S)
        for reader in readers:
            assert await data(reader, len(payloads)) == payloads
        writer.write(b"end")
        assert [await data(each, 1) for each in readers] == [[b"end"]] * 2


@in_a_loop
async def test_a_client_leaves_a_voter_that_does_not_respond():
    async with people("client") as group:
        voters = {each.name: each for each in await serving(group)}
        client = await group.start("client")
        reader = client.reader(IMPATIENT)
        await until(lambda: voter_of(client))
        deaf = voters.pop(voter_of(client))
        writer = voters.popitem()[1].writer(TOPIC)
        await writer.wait_matched(1, DEADLINE_S)
        stall(deaf)
        writer.write_many(numbers(5))
        assert await data(reader, 5) == numbers(5)


@in_a_loop
async def test_voters_and_clients_leave_the_tunnels_of_a_failed_host():
    async with people("ana") as group:
        everybody = [*await serving(group, IMPATIENT), ana := await group.start("ana")]
        reader, writer = ana.reader(IMPATIENT), ana.writer(IMPATIENT)
        await until(lambda: voter_of(ana))
        connections = [each._endpoint.connections for each in everybody]
        await until(lambda: all(len(each._streams) == 3 for each in connections))
        for stream in [stream for each in connections for stream in each._streams.values()]:
            stream.tunnelled = True
            stream.send = lambda *arguments: True
        writer.write(b"0")
        assert await data(reader, 1) == numbers(1)


@in_a_loop
async def test_all_members_see_clients_come_and_go_at_the_same_positions():
    async with people("viewer", "closing", "frozen") as group:
        a, b, _ = await serving(group, IMPATIENT)
        viewer = await group.start("viewer")
        readers = [each.reader(IMPATIENT) for each in (b, viewer)]
        writer = a.writer(IMPATIENT)
        await writer.wait_matched(2, DEADLINE_S)
        await until(lambda: all(len(names_of_members(each)) == 4 for each in (b, viewer)))
        streams = [each.events() for each in readers]

        async def write():
            while True:
                writer.write(b"")
                await asyncio.sleep(0.01)

        writing = asyncio.create_task(write())
        closing, frozen = await group.start("closing"), await group.start("frozen")
        lost = [each.reader("other", order=IMPATIENT.order) for each in (closing, frozen)][1]
        await until(lambda: len(names_of_members(b)) == 6)
        await closing.close()
        resume = stall(frozen)

        async def until_both_have_left(events):
            seen = []
            while seen[-1:] != [MemberChange("frozen", entered=False)]:
                event = await anext(events)
                seen.append(event if isinstance(event, MemberChange) else event.number)
            return seen

        one, other = [await until_both_have_left(each) for each in streams]
        writing.cancel()
        assert one == other
        assert sum(isinstance(each, MemberChange) for each in one) == 4
        resume()
        with pytest.raises(MembershipLostError, match="did not respond in time"):
            await lost.read(DEADLINE_S)


@pytest.mark.parametrize("topic", [TOPIC, Topic(TOPIC.name, ORDER, durability=TransientLocal())])
@pytest.mark.parametrize("joins_first", ["writer", "reader"])
@in_a_loop
async def test_clients_that_join_together_leave_no_gap_in_a_writers_samples(topic, joins_first):
    def postpone_messages(client):
        links, postponed = domain_of(client)._links, []
        send = links.send

        def send_others(peer, frame):
            postponed.append((peer, frame)) if isinstance(frame, Submit) else send(peer, frame)

        def resume():
            del links.send
            for arguments in postponed:
                send(*arguments)

        links.send = send_others
        return resume

    async with people("ana", "ben") as group:
        a, *_ = await serving(group)
        first = a.reader(TOPIC)
        ana, ben = await group.start("ana"), await group.start("ben")
        if joins_first == "reader":
            reader = ben.reader(TOPIC)
            greet = postpone_messages(ben)
            await until(lambda: domain_of(ben)._view)
        writer = ana.writer(topic)
        write = postpone_messages(ana)
        writer.write(b"0")
        await until(lambda: "a" in names_of_members(ana))
        if joins_first == "writer":
            reader = ben.reader(TOPIC)
            greet = postpone_messages(ben)
            await until(lambda: domain_of(ben)._view)
        writer.write(b"1")
        write()
        while (await first.read(DEADLINE_S)).data != b"1":
            pass
        greet()
        await until(lambda: "ben" in names_of_members(ana))
        await writer.wait_matched(2, DEADLINE_S)
        writer.write(b"2")
        received = []
        while b"2" not in received:
            received.append((await reader.read(DEADLINE_S)).data)
        assert received == numbers(3)[-len(received) :]


@in_a_loop
async def test_a_reader_that_is_far_behind_makes_only_its_writers_wait(monkeypatch):
    monkeypatch.setattr("orderwire.messaging.total.hub.sessions.BEHIND_BYTES", 1 << 20)
    other = Topic("book/quotes", ORDER)
    async with people("slow") as group:
        a, b, c = await serving(group)
        slow = await group.start("slow")
        reader, writer = slow.reader(TOPIC), a.writer(TOPIC)
        await writer.wait_matched(1, DEADLINE_S)
        resume = stall(slow)
        written = 0
        while not (domain_of(a)._group._paused_by and not domain_of(a)._group.room):
            try:
                writer.write(b"%08d" % written + bytes(20_000))
                written += 1
            except BufferFullError:
                await asyncio.sleep(0.001)
        assert written < 500
        quotes, quoting = c.reader(other), b.writer(other)
        await quoting.wait_matched(1, DEADLINE_S)
        quoting.write(b"passes")
        assert await data(quotes, 1) == [b"passes"]
        resume()
        assert [int(each[:8]) for each in await data(reader, written)] == list(range(written))
        await writer.flush(DEADLINE_S)


@in_a_loop
async def test_the_hubs_forget_what_clients_have_read_and_the_clients_that_have_left():
    async with people("client") as group:
        a, b, _ = await serving(group)
        writer = a.writer(TOPIC)
        for _ in range(3):
            client = await group.start("client")
            reader = client.reader(TOPIC)
            await until(lambda client=client: voter_of(client))
            await writer.wait_matched(1, DEADLINE_S)
            writer.write_many(numbers(100))
            await data(reader, 100)
            await client.close()
            await until(lambda: not writer.matched)
        state = domain_of(b)._hub._sessions.state
        await until(lambda: [each.size for each in state.clients.values()] == [0, 0, 0])
        assert not state.quarantine


@in_a_loop
async def test_a_client_is_not_ready_without_a_majority():
    async with people("client") as group:
        a, b, c = await serving(group, IMPATIENT)
        client = await group.start("client")
        client.reader(IMPATIENT)
        await until(lambda: not domain_of(client).unready())
        await asyncio.gather(crash_voter(b), crash_voter(c))
        for each in a, client:
            await until(lambda each=each: "a majority" in domain_of(each).unready())
