"""Topics in one total order, `SelectiveTotal`, of participants on real sockets.  [S003]"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import pytest
from discovered import domain, in_a_loop, until
from loopback import free_members
from polling import DEADLINE_S
from view_cluster import views

from orderwire import (
    Fifo,
    LocalProtocolError,
    MemberChange,
    Overflow,
    Participant,
    Reader,
    SelectiveTotal,
    Topic,
    TransientLocal,
)
from orderwire.messaging.total.domain import TotalDomain
from orderwire.messaging.total.sockets.relay import ChannelRelay, RelaySettings
from orderwire.net.addresses import join_address

pytestmark = pytest.mark.network

NAMES = ("ana", "ben", "carl")


@asynccontextmanager
async def fixed(*names: str, loss: float = 0.0, **order: Any) -> AsyncIterator[list[Any]]:
    """A relay and participants of a fixed group; yields the order and them."""
    relay = await ChannelRelay.open(("127.0.0.1", 0), RelaySettings(loss=loss, seed=5))
    members = free_members(*names)
    try:
        async with AsyncExitStack() as stack:
            people = [
                await stack.enter_async_context(Participant(name, members=members))
                for name in names
            ]
            yield [SelectiveTotal(relay=join_address(*relay.address), **order), *people]
        assert not loss or relay.counters["lost on purpose"] > 0
    finally:
        await relay.close()


async def take(reader: Reader, count: int) -> list[tuple[str, str, bytes]]:
    """Read so many samples."""
    samples = [await reader.read(timeout_s=DEADLINE_S) for _ in range(count)]
    return [(each.topic, each.source, each.data) for each in samples]


@in_a_loop
async def test_readers_get_their_common_topics_in_the_same_order() -> None:
    """Every topic has its own readers, each message goes to them alone, and losses change nothing.

    Ana reads a and b, Ben b and c, Carl all: what any two share they have in one order.
    """
    wants = {"ana": ("a", "b"), "ben": ("b", "c"), "carl": ("a", "b", "c")}
    async with fixed(*NAMES, loss=0.02) as (order, *people):
        readers = []
        for each in people:
            topics = wants[each.name]
            readers += [
                each.reader(f"book/{'**' if len(topics) == 3 else name}", order=order)
                for name in (topics if len(topics) < 3 else ("*",))
            ]
        writers = {
            (each.name, name): each.writer(Topic(f"book/{name}", order))
            for each in people
            for name in "abc"
        }
        for (_, name), writer in writers.items():
            await writer.wait_matched(sum(name in topics for topics in wants.values()), DEADLINE_S)
        for number in range(60):
            for writer in writers.values():
                writer.write(b"%d" % number)
            await asyncio.sleep(0.001)
        for each in people:
            await each.flush(DEADLINE_S)
        whole = await take(readers[-1], 60 * 9)
        assert {source for _, source, _ in whole} == set(NAMES)
        for reader in readers[:-1]:
            mine = await take(reader, 60 * 3)
            assert mine == [each for each in whole if each[0] == reader.pattern.text]
        assert [reader.read_nowait() for reader in readers] == [None] * len(readers)
        assert [each.counters.delivered for each in people] == [360, 360, 540]


@in_a_loop
async def test_several_samples_share_one_message_and_have_an_index_in_it() -> None:
    async with fixed("ana", "ben") as (order, ana, ben):
        writer, reader = ana.writer(Topic("t", order)), ben.reader("t", order=order)
        await writer.wait_matched(1, DEADLINE_S)
        (written,) = writer.write_many([b"one", b"two"])
        samples = [await reader.read(DEADLINE_S) for _ in range(2)]
        assert [(each.data, each.place) for each in samples] == [(b"one", 0), (b"two", 1)]
        assert {(each.number, each.stamp) for each in samples} == {(written.number, written.stamp)}
        assert all(each.delay_ms >= 0 for each in samples)


@in_a_loop
async def test_a_reader_that_appears_gets_what_is_written_from_then_on() -> None:
    async with fixed("ana", "ben") as (order, ana, ben):
        writer = ana.writer(Topic("t", order))
        ben.writer(Topic("u", order))
        assert writer.write(b"too early") is None
        reader = ben.reader("*", order=order)
        await writer.wait_matched(1, DEADLINE_S)
        writer.write(b"in time")
        assert (await reader.read(DEADLINE_S)).data == b"in time"
        reader.close()
        await until(lambda: not writer.matched)
        assert writer.write(b"too late") is None
        assert ana.counters.unread == 2


@in_a_loop
async def test_membership_changes_are_ordered_and_only_view_members_match() -> None:
    async with fixed("ana", "ben") as (order, ana, ben):
        reader = ana.reader("t", order=order)
        events = reader.events()
        seen = asyncio.ensure_future(anext(events))
        await asyncio.sleep(0.05)
        assert not reader.matched, "Ben is not in the group yet"
        assert not seen.done()
        writer = ben.writer(Topic("t", order))
        await reader.wait_matched(1, DEADLINE_S)
        changes = [await seen, await anext(events)]
        assert sorted(change.member for change in changes) == ["ana", "ben"]
        assert all(isinstance(change, MemberChange) and change.entered for change in changes)
        await writer.wait_matched(1, DEADLINE_S)
        writer.write(b"after both")
        assert (await anext(events)).data == b"after both"
        with pytest.raises(LocalProtocolError, match="requires SelectiveTotal"):
            ana.reader("t", order=Fifo()).events()


@in_a_loop
async def test_a_full_reader_blocks_the_writers_and_misses_nothing() -> None:
    async with fixed("ana", "ben") as (order, ana, ben):
        writer, reader = (
            ana.writer(Topic("t", order)),
            ben.reader("t", order=order, queue_samples_max=8),
        )
        await writer.wait_matched(1, DEADLINE_S)
        written = 0

        async def flood() -> None:
            nonlocal written
            while True:
                writer.write(b"%d" % written + bytes(4_000))
                written += 1
                if not written % 64:
                    await asyncio.sleep(0)

        with pytest.raises(LocalProtocolError, match=r"await writer.drain\(\)"):
            await flood()
        draining = asyncio.ensure_future(writer.drain())
        for number in range(written):
            assert (await reader.read(DEADLINE_S)).data.rstrip(bytes(1)) == b"%d" % number
        await asyncio.wait_for(draining, DEADLINE_S)
        assert reader.counters.dropped == 0


@in_a_loop
async def test_another_order_does_not_match_and_is_named() -> None:
    async with fixed("ana", "ben") as (order, ana, ben):
        writer = ana.writer(Topic("t", order))
        reader = ben.reader("t", order=Fifo())
        ben.reader("t", order=order, own=False)
        await writer.wait_matched(1, DEADLINE_S)
        await until(lambda: bool(reader.incompatible))
        assert "SelectiveTotal(group='group')" in reader.incompatible[0]
        assert (writer.matched, reader.matched) == (1, 0)


@in_a_loop
async def test_invalid_configurations_are_refused() -> None:
    async with fixed("ana", "ben", enter_ms=200) as (order, ana, _):
        writer = ana.writer(Topic("t", order))
        for wrong, sentence in (
            (lambda: writer.write(b"", lifetime_ms=5), "has no effect"),
            (lambda: writer.write(bytes(2**26 + 1)), "at most 67108864"),
            (
                lambda: ana.reader("t", order=Fifo(lifetime_ms=50), overflow=Overflow.HOLD),
                "SelectiveTotal",
            ),
            (lambda: ana.writer(Topic("t", SelectiveTotal())), "already"),
            (lambda: ana.writer(Topic("t", SelectiveTotal(group="g"))), "no membership service"),
        ):
            with pytest.raises(LocalProtocolError, match=sentence):
                wrong()
        # Ben never takes part.
        with pytest.raises(LocalProtocolError, match=r"members \[1\] have not connected to relay"):
            await writer.wait_matched(1, DEADLINE_S)
        with pytest.raises(LocalProtocolError, match="could not join group"):
            writer.write(b"")


@in_a_loop
async def test_discovered_members_need_zookeeper_for_membership_views() -> None:
    async with domain("d") as at, Participant("ana", domain="d", bootstrap=at) as ana:
        with pytest.raises(LocalProtocolError, match="requires a static member list"):
            ana.writer(Topic("t", SelectiveTotal(relay="127.0.0.1:7500")))


@in_a_loop
async def test_datagrams_stay_on_this_machine_by_default() -> None:
    members = free_members("ana")
    async with Participant("ana", members=members) as ana:
        reader = ana.reader("t", order=SelectiveTotal(relay="192.0.2.1:7500"))
        with pytest.raises(LocalProtocolError, match="would leave this host"):
            await reader.read(DEADLINE_S)


@in_a_loop
async def test_an_excluded_member_rejoins_with_new_writers_and_readers() -> None:
    order = SelectiveTotal(group="g", least=3)
    topic = Topic("t", order)
    async with (
        views("g") as at,
        Participant("ana", domain="d", zookeeper=at) as ana,
        Participant("ben", domain="d", zookeeper=at) as ben,
        Participant("carl", domain="d", zookeeper=at) as carl,
    ):
        writer, reader = ana.writer(topic), ben.reader(topic)
        carl.reader("u", order=order)
        changes: list[tuple[str, bool]] = []

        async def watch(watching: Reader) -> None:
            async for event in watching.events():
                if isinstance(event, MemberChange):
                    changes.append((event.member, event.entered))

        watching = asyncio.ensure_future(watch(ana.reader("u", order=order)))
        losing = asyncio.ensure_future(ben.lost())
        await writer.wait_matched(1, DEADLINE_S)
        group = ben._domains[order.key]._group
        group._exclude("the test says so")
        for waiting in (reader.read(DEADLINE_S), losing):
            with pytest.raises(
                LocalProtocolError, match="excluded from group 'g': the test says so"
            ):
                await waiting
        assert reader.closed
        await until(lambda: ("ben", False) in changes)
        again = ben.reader(topic)
        await until(lambda: changes[-1] == ("ben", True))
        await writer.wait_matched(1, DEADLINE_S)
        writer.write(b"once more")
        assert (await again.read(DEADLINE_S)).data == b"once more"
        watching.cancel()


@in_a_loop
async def test_participants_of_another_domain_get_nothing() -> None:
    order = SelectiveTotal(group="g")
    topic = Topic("t", order)
    async with (
        views("g") as at,
        Participant("ana", domain="d", zookeeper=at) as ana,
        Participant("ben", domain="d", zookeeper=at) as ben,
        Participant("eve", domain="e", zookeeper=at) as eve,
    ):
        writer, reader, stranger = ana.writer(topic), ben.reader(topic), eve.reader(topic)
        await writer.wait_matched(1, DEADLINE_S)
        await until(lambda: len(ana._domains[order.key]._rejected_members) == 1)
        written = writer.write(b"ours")
        assert written is not None
        assert written.members == 1
        assert (await reader.read(DEADLINE_S)).data == b"ours"
        assert stranger.read_nowait() is None


@in_a_loop
async def test_consecutive_writes_share_messages_and_keep_their_numbers_and_order() -> None:
    async with fixed("ana", "ben") as (order, ana, ben):
        reader, own = ben.reader("*", order=order), ana.reader("b", order=order)
        writers = [ana.writer(Topic(name, order)) for name in "ab"]
        for count, writer in enumerate(writers, 1):
            await writer.wait_matched(count, DEADLINE_S)
        expected = []
        for index in range(3_000):
            writer = writers[index // 100 % 2]
            data = b"%d" % index + bytes({500: 9_000, 900: 100_000}.get(index, 0))
            extras = {"key": b"k", "headers": {"h": b"%d" % index}} if index % 3 else {}
            if index % 700:
                written = writer.write(data, **extras)
            else:
                (written,) = writer.write_many([data], **extras)
            fields = extras.get("key"), extras.get("headers", {})
            expected.append((writer.topic.name, data, written.number, written.stamp, *fields))
        assert ana._domains[order.key]._group.waiting < 100
        await ana.flush(DEADLINE_S)
        for each, topics in ((reader, "ab"), (own, "b")):
            wanted = [sample for sample in expected if sample[0] in topics]
            samples = [await each.read(DEADLINE_S) for _ in wanted]
            assert [
                (s.topic, s.data, s.number, s.stamp, s.key, dict(s.headers)) for s in samples
            ] == wanted
        assert len({sample[2] for sample in expected}) == 3_000
        assert (ana.counters.written, ben.counters.delivered) == (3_000, 3_000)


@in_a_loop
async def test_a_write_after_drain_is_accepted() -> None:
    async with fixed("ana", "ben") as (order, ana, ben):
        ben.reader("t", order=order, callback=lambda _: None)
        writer = ana.writer(Topic("t", order))
        await writer.wait_matched(1, DEADLINE_S)
        for _ in range(3_000):  # three times the send buffer
            writer.write(bytes(4_000))
            await writer.drain()
        await writer.flush(DEADLINE_S)
        await until(lambda: ben.counters.delivered == 3_000)


@in_a_loop
async def test_a_member_that_got_the_backlog_gets_the_next_samples_before_it_is_known(monkeypatch):
    greeted_by = TotalDomain._on_handshake

    def ignore_ben(self, group, source, greeting):
        if (self._place.name, greeting.name) != ("ana", "ben"):
            greeted_by(self, group, source, greeting)

    monkeypatch.setattr(TotalDomain, "_on_handshake", ignore_ben)
    async with fixed("ana", "ben") as (order, ana, ben):
        connections, delayed = ben._endpoint.connections, []
        connections.send_control = lambda *message: delayed.append(message)
        topic = Topic("book", order)
        own, remote, writer = ana.reader(topic), ben.reader(topic), ana.writer(topic)
        for data in (b"while joining", b"after joining"):
            writer.write(data)
            assert await take(own, 1) == [("book", "ana", data)]
        await until(lambda: ben.counters.delivered == 2)
        del connections.send_control
        for message in delayed:  # the reader begins once Ana has confirmed it
            connections.send_control(*message)
        assert [data for *_, data in await take(remote, 2)] == [b"while joining", b"after joining"]


@in_a_loop
async def test_a_later_member_gets_only_the_durable_part_of_the_backlog(monkeypatch):
    """It would miss the volatile samples between the backlog and its greeting."""
    read, greeted_by, greetings = TotalDomain._read, TotalDomain._on_handshake, []

    async def read_once_ben_has_joined(self, group):
        await until(lambda: len(group.members) == 2)
        await read(self, group)

    def hold_bens_handshake(self, group, source, greeting):
        if (self._place.name, greeting.name) == ("ana", "ben"):
            greetings.append((self, group, source, greeting))
        else:
            greeted_by(self, group, source, greeting)

    monkeypatch.setattr(TotalDomain, "_read", read_once_ben_has_joined)
    monkeypatch.setattr(TotalDomain, "_on_handshake", hold_bens_handshake)
    async with views("group") as zookeeper, Participant("ana") as ana, Participant("ben") as ben:
        order = SelectiveTotal(zookeeper=zookeeper)
        own, writer = ana.reader("book", order=order), ana.writer(Topic("book", order))
        ana.writer(Topic("state", order, durability=TransientLocal())).write(b"durable")
        writer.write(b"while joining")
        await until(lambda: ana._domains[order.key]._group is not None)
        remote = ben.reader("*", order=order)
        await take(own, 1)
        writer.write(b"before the greeting")
        await take(own, 1)
        await until(lambda: bool(greetings))
        greeted_by(*greetings[0])
        await writer.wait_matched(2, DEADLINE_S)
        writer.write(b"matched")
        assert [data for *_, data in await take(remote, 2)] == [b"durable", b"matched"]
