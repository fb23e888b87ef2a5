"""Total order without a server, on real sockets."""

import asyncio

import pytest
from discovered import domain, in_a_loop, until
from msgspec.structs import replace
from polling import DEADLINE_S
from service_harness.voter_groups import (
    ORDER,
    VOTERS,
    domain_of,
    names_in_view,
    names_of_members,
    node_of,
    people,
)

from orderwire import LocalProtocolError, MembershipLostError, SelectiveTotal, Topic
from orderwire.messaging.routing.order_keys import order_from_key

pytestmark = pytest.mark.network

TOPIC = Topic("book/orders", ORDER)


async def take(reader, count):
    return [(await reader.read(DEADLINE_S)).data for _ in range(count)]


async def all_agree(writing, readers, topic=TOPIC):
    writers = [each.writer(topic) for each in writing]
    for writer in writers:
        await writer.wait_matched(len(readers), DEADLINE_S)
    sent = []
    for number in range(5):
        for index, writer in enumerate(writers):
            sent.append(b"%d %d" % (index, number))
            writer.write(sent[-1])
        await asyncio.sleep(0)
    first, *others = [await take(each, len(sent)) for each in readers]
    assert sorted(first) == sorted(sent)
    assert others == [first] * len(others)


@pytest.mark.parametrize("found", ["listed", "local", "bootstrap", "interest"])
@in_a_loop
async def test_voters_and_a_client_agree_with_any_discovery(found):
    async with domain("d") as server:
        options = {
            "listed": {},
            "local": {"domain": "d"},
            "bootstrap": {"domain": "d", "bootstrap": server},
            "interest": {"domain": "d", "bootstrap": server, "interest_only": True},
        }[found]
        async with people("client", **options) as group:
            client = await group.start("client")
            client.writer(TOPIC)
            a, b, c = await group.voters()
            c.reader("unrelated", order=ORDER)
            await all_agree([client, a], [a.reader(TOPIC), b.reader(TOPIC)])


@in_a_loop
async def test_founding_needs_all_voters():
    async with people() as group:
        a, b = await group.start("a"), await group.start("b")
        b.reader(TOPIC)
        await until(lambda: a.connected)
        writer = a.writer(Topic(TOPIC.name, replace(ORDER, enter_ms=1_000)))
        with pytest.raises(MembershipLostError, match=r"needs all voters .* from .*'c'"):
            await writer.wait_matched(1, DEADLINE_S)


@in_a_loop
async def test_a_rolling_restart_keeps_the_group():
    async with people("client") as group:
        voters, client = await group.voters(), await group.start("client")
        for each in voters:
            each.reader("unrelated", order=ORDER)
        reader = client.reader(TOPIC)
        await all_agree([client], [reader])
        hosts = {node_of(voters[0]).view.host}
        for old in voters:
            await old.close()
            await all_agree([client], [reader])
            await all_agree([new := await group.start(old.name)], [reader])
            await until(lambda new=new: names_in_view(new) == [*VOTERS])
            hosts.add(node_of(new).view.host)
        assert len(hosts) > 1


@in_a_loop
async def test_a_minority_delivers_nothing_and_all_voters_can_found_the_group_again():
    topic = Topic(TOPIC.name, replace(ORDER, session_ms=1_000))
    async with people() as group:
        a, b, c = await group.voters()
        reader, writer = a.reader(topic), a.writer(topic)
        await all_agree([a, b, c], [reader], topic)
        await b.close()
        await c.close()
        assert writer.write(b"only to the relay's host").members == 1
        b, c = await group.start("b"), await group.start("c")
        readers = [b.reader(topic), c.reader(topic)]
        with pytest.raises(MembershipLostError, match="was excluded"):
            await reader.read(DEADLINE_S)
        await all_agree([a, b, c], [*readers, a.reader(topic)], topic)


@in_a_loop
async def test_a_reader_without_an_order_joins_as_a_client():
    async with people("viewer") as group:
        voters, viewer = await group.voters(), await group.start("viewer")
        await all_agree(voters, [viewer.reader("book/*")])
        assert names_of_members(viewer) == [*VOTERS, "viewer"]
        assert names_in_view(voters[0]) == [*VOTERS]


@in_a_loop
async def test_readers_wait_for_a_late_voter(caplog):
    topic = Topic(TOPIC.name, replace(ORDER, enter_ms=1_000))
    async with people("client") as group:
        early = [await group.start(name) for name in ("a", "b", "client")]
        readers = [each.reader(topic) for each in early]
        await until(lambda: all(f"{it.name!r} could not join" in caplog.text for it in early))
        assert "'c': not connected" in caplog.text
        await all_agree([await group.start("c")], readers)  # it may take longer to join


@in_a_loop
async def test_the_first_view_waits_for_enough_members():
    topic = Topic(TOPIC.name, replace(ORDER, least=4))
    async with people("client") as group:
        voters = await group.voters()
        readers = [each.reader(topic) for each in voters]
        await until(lambda: "fewer than 4 members" in domain_of(voters[0]).unready())
        await all_agree([await group.start("client")], readers, topic)


@in_a_loop
async def test_a_second_voter_of_one_name_waits_for_the_first_to_leave():
    async with people(domain="d") as group:
        a, b, c = await group.voters()
        reader = c.reader(TOPIC)
        await all_agree([a, b], [reader])
        second = await group.start("a")
        second.writer(TOPIC)
        await until(lambda: second._control.voting._nodes)
        await until(lambda: "another voter is named 'a'" in node_of(second).lacking())
        await all_agree([a, b], [reader])
        assert names_in_view(second) == []
        await a.close()
        await all_agree([second, b], [reader])


@in_a_loop
async def test_a_sole_voter_is_a_group():
    topic = Topic("t", SelectiveTotal(voters=["a"]))
    async with people() as group:
        a = await group.start("a")
        await all_agree([a], [a.reader(topic)], topic)
        with pytest.raises(LocalProtocolError, match=r"voters \['x'\] are not in members="):
            a.writer(Topic("t", SelectiveTotal(voters=["a", "x"], group="other")))


@pytest.mark.parametrize("voters", [("c", "a", "b"), ["None"], {"a,b=c)/+", "é d"}, range(3)])
def test_the_key_names_the_voters(voters):
    order = SelectiveTotal(voters=voters)
    assert order.voters == tuple(sorted(map(str, voters)))
    assert order_from_key(order.key) == order
    assert (order.session_ms, SelectiveTotal().session_ms) == (1_200, 4_000)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"voters": "abc"}, "must be names"),
        ({"voters": 3}, "must be names"),
        ({"voters": ("a", "")}, "names of participants"),
        ({"voters": ("a", "a")}, "different names"),
        ({"voters": range(10)}, "at most 9"),
        ({"voters": ["é" * 100]}, "too long"),
        ({"voters": VOTERS, "zookeeper": "127.0.0.1:1"}, "only one of them"),
        ({"voters": VOTERS, "relay_port": 70_000}, "0 to 65535"),
        ({"relay_port": 7_500}, "without voters="),
    ],
)
def test_invalid_voters_are_refused(options, message):
    with pytest.raises(LocalProtocolError, match=message):
        SelectiveTotal(**options)
