"""Members connect only when they share a topic, and lose nothing that a full mesh would give."""

import asyncio
import contextlib
import time

import msgspec
import pytest
from discovered import in_a_loop, until
from polling import DEADLINE_S, NEVER_S
from ways_of_joining import PLAIN, SECURED, Servers

from orderwire import (
    DeltaCausal,
    Fifo,
    NoRespondersError,
    Participant,
    Persistent,
    SelectiveTotal,
    Topic,
    TransientLocal,
    sync,
)
from orderwire.base import GROUP_SIZE_MAX
from orderwire.messaging.discovery import connector, first_writes
from orderwire.messaging.discovery.first_writes import permission_properties
from orderwire.messaging.routing import control_plane
from orderwire.messaging.transport.binding import EndpointSettings
from orderwire.messaging.transport.dialling import MemberDialler
from orderwire.net.clock import GroupClock
from orderwire.net.identity import Identity

pytestmark = pytest.mark.network

every_way = pytest.mark.parametrize("setup", [*PLAIN, *SECURED])
every_secured_way = pytest.mark.parametrize("setup", SECURED)
LASTING = DeltaCausal(lifetime_ms=NEVER_S * 1_000)
HOUR_NS = 3_600 * 10**9


class Position(msgspec.Struct):
    x: int


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        yield Servers(tmp_path_factory.mktemp("servers"), stack)


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    """No wait for a running member ends because the machine is slow."""
    monkeypatch.setattr("orderwire.messaging.participant.CONNECT_S", NEVER_S)
    monkeypatch.setattr("orderwire.messaging.participant.LINGER_S", NEVER_S)
    monkeypatch.setattr("orderwire.messaging.discovery.seeking.CONNECT_S", NEVER_S)
    monkeypatch.setattr("orderwire.messaging.discovery.seeking.HANDSHAKE_S", NEVER_S)
    monkeypatch.setattr(first_writes, "HANDSHAKE_S", NEVER_S)
    monkeypatch.setattr("orderwire.messaging.discovery.settling.ANNOUNCEMENTS_S", NEVER_S)


@pytest.fixture
def dialled(monkeypatch):
    """The pairs of member ids between which a data connection was ever requested."""
    pairs, start = set(), MemberDialler.start

    def record(self, peer, **options):
        if GROUP_SIZE_MAX not in (self._me, peer):  # the id of a relay
            pairs.add(frozenset((self._me, peer)))
        start(self, peer, **options)

    monkeypatch.setattr(MemberDialler, "start", record)
    return pairs


def pairs_of(*pairs):
    return {frozenset((one.id, other.id)) for one, other in pairs}


async def announced(member, *others):
    """Wait until the others have this member's present announcement."""

    def version(holder):
        entry = holder._members._core.roster.entries.get(member.id)
        return entry and entry.map and entry.map.ver

    await until(lambda: not member._members.is_announcing)
    own = member._members._core.own.map.ver
    await until(lambda: all(version(each) == own for each in others))


async def data(reader, count):
    return [(await reader.read(DEADLINE_S)).data for _ in range(count)]


@every_way
@in_a_loop
async def test_only_members_with_a_common_topic_connect(servers, setup, dialled):
    async with servers.joining(setup) as create, contextlib.AsyncExitStack() as stack:
        ring = [await stack.enter_async_context(create(f"p{at}")) for at in range(5)]
        writers = [each.writer(Topic(each.name, LASTING)) for each in ring]
        for at, each in enumerate(ring):
            each.reader(Topic(ring[at - 1].name, LASTING))
        for writer in writers:
            await writer.wait_matched(1, DEADLINE_S)
        await until(lambda: all(len(each.peers()) == 4 for each in ring))
        assert dialled == pairs_of(*((each, ring[at - 1]) for at, each in enumerate(ring)))


@every_way
@in_a_loop
async def test_a_program_that_writes_once_reaches_the_running_readers(servers, setup):
    topics = [Topic("t/causal", LASTING), Topic("t/fifo", Fifo())]
    topics.append(Topic("t/kept", Fifo(), durability=TransientLocal()))
    async with servers.joining(setup) as create, create("ben") as ben, create("cat") as cat:
        readers, following = [ben.reader(each) for each in topics], cat.reader("t/*")
        await announced(ben, cat)
        await announced(cat, ben)
        async with create("ana") as ana:
            assert not ana.connected
            for topic in topics[:2]:
                assert ana.writer(topic).write(topic.name.encode()).members == 2
            ana.writer(topics[2]).write(b"t/kept")
        for topic, reader in zip(topics, readers, strict=True):
            assert await data(reader, 1) == [topic.name.encode()]
        assert sorted(await data(following, 3)) == [each.name.encode() for each in topics]
        assert (ana.counters.unsent, ana.counters.unconfirmed) == (0, 0)


@every_secured_way
@in_a_loop
async def test_a_first_write_reaches_only_the_readers_that_may_read_it(servers, setup):
    async with (
        servers.joining(setup) as create,
        create("ben") as ben,
        create("eve", Identity("eve", subscribe=("public/*",))) as eve,
    ):
        everything, restricted = ben.reader("**", order=Fifo()), eve.reader("**", order=Fifo())
        await announced(eve, ben)
        await announced(ben, eve)
        async with create("ana") as ana:
            for name, destinations in ("secret/a", 1), ("public/a", 2):
                written = ana.writer(Topic(name, Fifo())).write(name.encode())
                assert written.members == destinations
            assert await ana.flush(DEADLINE_S) == {}
        assert await data(everything, 2) == [b"secret/a", b"public/a"]
        assert await data(restricted, 1) == [b"public/a"]
        assert (eve.counters.delivered, eve.counters.unclaimed) == (1, 0)


@every_secured_way
@in_a_loop
async def test_no_sample_leaves_for_a_member_that_overstates_its_permissions(
    servers, setup, monkeypatch
):
    claims = permission_properties(Identity())
    monkeypatch.setattr(control_plane, "permission_properties", lambda identity: claims)
    async with (
        servers.joining(setup) as create,
        create("eve", Identity("eve", subscribe=("public/*",))) as eve,
    ):
        reader = eve.reader("**", order=Fifo())
        await announced(eve)
        async with create("ana") as ana:
            secret = ana.writer(Topic("secret/a", Fifo()))
            assert secret.write(b"secret") is not None
            assert await ana.flush(DEADLINE_S) == {"eve": 1}
            assert secret.write(b"secret") is None
            public = ana.writer(Topic("public/a", Fifo()))
            await public.wait_matched(1, DEADLINE_S)
            public.write(b"public")
            assert await data(reader, 1) == [b"public"]
            lanes = eve._endpoint.link(ana.id).lanes.values()
            assert sum(lane.counters.received for lane in lanes) == 1


def test_many_permissions_fit_an_announcement():
    patterns = tuple(f"site/{index:04}/{'x' * 200}/*" for index in range(500))
    properties = permission_properties(Identity(subscribe=patterns))
    claimed = "".join(value for _, value in properties).split()
    assert (len(properties), claimed) == (16, list(patterns[:32]))


@in_a_loop
async def test_a_sample_for_a_member_that_left_does_not_reach_the_next_holder_of_its_id(
    monkeypatch,
):
    topic = Topic("t", Fifo(lifetime_ms=NEVER_S * 1_000))
    async with Participant("ana", wish=0) as ana:
        async with Participant("ben", wish=1) as ben:
            ben.reader(topic)
            await announced(ben, ana)
            with monkeypatch.context() as patch:
                patch.setattr(MemberDialler, "start", lambda *_, **__: None)
                writer = ana.writer(topic)
                assert writer.write(b"for ben") is not None
                await announced(ana, ben)
        await until(lambda: not ana.peers())
        assert await ana.flush(DEADLINE_S) == {"ben": 1}
        async with Participant("cat", wish=1) as cat:
            reader = cat.reader(topic)
            await writer.wait_matched(1, DEADLINE_S)
            writer.write(b"for cat")
            sample = await reader.read(DEADLINE_S)
            assert (sample.data, sample.dropped_before) == (b"for cat", 0)


@in_a_loop
async def test_a_first_write_does_not_wait_for_a_reader_that_requires_more_durability():
    async with Participant("ben") as ben:
        ben.reader(Topic("t", Fifo(), durability=TransientLocal()))
        async with Participant("ana") as ana:
            assert ana.writer(Topic("t", Fifo())).write(b"volatile") is None


@pytest.mark.parametrize("setup", ["local", "bootstrap tls"])
@in_a_loop
async def test_a_response_to_a_first_write_reaches_its_writer(servers, setup):
    questions, answers = Topic("questions", Fifo()), Topic("answers", Fifo())
    async with servers.joining(setup) as create, create("ben") as ben:
        answering = ben.writer(answers)
        answering.write(b"to nobody")
        ben.reader(questions, callback=lambda sample: answering.write(sample.data))
        async with create("ana") as ana:
            delayed = []
            control = ben._endpoint.connections.on_control
            ben._endpoint.on_control(lambda peer, message: delayed.append((peer, bytes(message))))
            reader = ana.reader(answers)
            ana.writer(questions).write(b"why")
            assert await data(reader, 1) == [b"why"]
            ben._endpoint.on_control(control)
            for peer, message in delayed:
                control(peer, memoryview(message))


@in_a_loop
async def test_a_first_write_just_after_the_connection_has_opened():
    written = []
    async with Participant("ben") as ben:
        reader = ben.reader("t")
        async with Participant("ana") as ana:
            writer = ana.writer(Topic("t", Fifo()))
            ana.matching.on_known = lambda member: written.append(writer.write(b"first"))
            await until(lambda: written)
            assert written != [None]
        assert await data(reader, 1) == [b"first"]


@pytest.mark.parametrize("setup", ["local", "bootstrap tls"])
@pytest.mark.parametrize("order", [Fifo(), LASTING])
@in_a_loop
async def test_a_writer_that_closes_before_its_connection_opens_is_still_described(
    servers, setup, order
):
    async with servers.joining(setup) as create, create("ben") as ben:
        following = ben.reader("t/*")
        async with create("ana") as ana:
            writer = ana.writer(Topic("t/typed", order, type=Position))
            writer.write(Position(7))
            writer.close()
            assert await ana.flush(DEADLINE_S) == {}
        sample = await following.read(DEADLINE_S)
        assert sample.schema.decode(sample.data) == {"x": 7}


@pytest.mark.parametrize("order", [Fifo(), LASTING])
@in_a_loop
async def test_a_running_reader_of_last_values_gets_every_early_sample(order):
    topic = Topic("t", order, durability=TransientLocal(depth=1))
    async with Participant("ben") as ben:
        reader = ben.reader(topic)
        async with Participant("ana") as ana:
            writer = ana.writer(topic)
            for number in range(5):
                writer.write(b"%d" % number)
            await writer.wait_matched(1, DEADLINE_S)
            writer.write(b"5")
            samples = [await reader.read(DEADLINE_S)]
            while samples[-1].data != b"5":
                samples.append(await reader.read(DEADLINE_S))
        assert [(int(it.data), it.dropped_before) for it in samples] == [(n, 0) for n in range(6)]


@in_a_loop
async def test_samples_that_overflow_while_the_connection_opens_are_reported_to_the_reader():
    topic, count = Topic("t", Fifo(), slow_member="drop"), 500
    async with Participant("ben") as ben:
        reader = ben.reader(topic)
        async with Participant("ana") as ana:
            writer = ana.writer(topic)
            for _ in range(count):
                writer.write(bytes(50_000))
            missed = (await ana.flush(DEADLINE_S))["ben"]
            writer.write(b"last")
            samples = [await reader.read(DEADLINE_S) for _ in range(count - missed + 1)]
        assert (samples[-1].data, sum(it.dropped_before for it in samples)) == (b"last", missed)


@in_a_loop
async def test_a_first_write_that_expires_before_its_connection_opens_is_reported(
    monkeypatch, caplog
):
    topic = Topic("t", DeltaCausal(lifetime_ms=20))
    monkeypatch.setattr(MemberDialler, "start", lambda *_, **__: None)
    async with Participant("ben") as ben:
        ben.reader(topic)
        async with Participant("ana") as ana:
            assert ana.writer(topic).write(b"too late") is not None
    assert ana.counters.unsent == 1
    assert "1 samples for ben expired or were dropped before its connection" in caplog.text


@pytest.mark.parametrize("is_dead", [False, True])
@in_a_loop
async def test_closing_waits_longer_for_a_reader_that_may_only_be_paused(monkeypatch, is_dead):
    starts, start = [], MemberDialler.start
    monkeypatch.setattr(MemberDialler, "start", lambda *given, **more: starts.append((given, more)))
    monkeypatch.setattr(first_writes, "OPENING_LINGERS", NEVER_S * 100)
    async with Participant("ben") as ben, Participant("ana") as ana:
        reader = ben.reader(topic := Topic("t", LASTING))
        await announced(ben, ana)
        ana.writer(topic).write(b"once")
        closing = asyncio.create_task(ana.close(linger_s=0.2))
        assert not (await asyncio.wait([closing], timeout=0.5))[0]
        if is_dead:
            ana._endpoint.connections.dialler.failures[ben.id] = "Connection refused"
        else:
            for given, more in starts:
                start(*given, **more)
            assert await data(reader, 1) == [b"once"]
        await closing
    assert ana.counters.unsent == is_dead


def test_a_blocking_writer_is_connected_to_the_running_readers():
    topic = Topic("t", DeltaCausal(lifetime_ms=20))
    with sync.Participant("ben") as ben:
        ben.reader(topic)
        with sync.Participant("ana") as ana:
            ana.writer(topic)
            assert ana.connected == ("ben",)


@pytest.mark.parametrize("setup", ["local", "bootstrap", "bootstrap tls", "address", "zookeeper"])
@in_a_loop
async def test_a_restart_is_noticed_by_a_member_that_never_connected(servers, setup, dialled):
    """Cat joins after the first Ana has left, and only Ben, who has left too, saw that."""
    topic = Topic("t", LASTING)
    async with servers.joining(setup) as create, contextlib.AsyncExitStack() as stack:
        async with create("ben", wish=21) as ben:
            async with create("ana", wish=25):
                await until(ben.peers)
            await until(lambda: not ben.peers())
            cat = await stack.enter_async_context(create("cat", wish=22))
        cat.reader(topic)
        await until(lambda: not cat.peers())
        assert not dialled
        for wish, is_held in (25, True), (26, False):
            async with create("ana", wish=wish) as ana:
                assert ana.id == wish
                assert (ana.writer(topic).write(b"first") is None) == is_held
        await stack.aclose()


@in_a_loop
async def test_a_newcomer_asks_another_member_if_its_sponsor_is_silent():
    topic = Topic("t", LASTING)
    async with Participant("ben", wish=1) as ben, Participant("cat", wish=2) as cat:
        ben.reader(topic)
        await announced(ben, cat)
        asked = []
        cat._members.on_note = asked.append
        async with Participant("ana", wish=3) as ana:
            assert asked
            assert ana.writer(topic).write(b"first") is not None


@pytest.mark.parametrize("offset_ns", [-HOUR_NS, HOUR_NS])
@in_a_loop
async def test_a_wrong_clock_adopts_the_group_time_without_a_connection(offset_ns, dialled):
    topic = Topic("t", DeltaCausal(lifetime_ms=600_000))
    wrong = GroupClock(wall_ns=lambda: time.time_ns() + offset_ns)
    async with Participant("ben") as ben:
        reader = ben.reader(topic)
        async with Participant("ana", clock=wrong) as ana:
            assert not dialled
            assert abs(ana.now_ns() - time.time_ns()) < HOUR_NS // 10
            wall_time = ana._clocks.wall_time
            await until(
                lambda: abs(wall_time.origin_ns() - ben._clocks.wall_time.origin_ns()) < 1e9
            )
            ana.writer(topic).write(b"in time")
        assert await data(reader, 1) == [b"in time"]
        assert abs(ben.now_ns() - time.time_ns()) < HOUR_NS // 10


@in_a_loop
async def test_an_unset_clock_takes_the_date_from_a_member_that_starts_later(dialled):
    def in_1970():
        start_ns = time.time_ns()
        return GroupClock(wall_ns=lambda: time.time_ns() - start_ns)

    async with Participant("a", clock=in_1970()) as ana, Participant("b", clock=in_1970()) as ben:
        walls = [each._clocks.wall_time for each in (ana, ben)]
        assert not any(each.is_set(each.origin_ns()) for each in walls)
        async with Participant("c", clock=GroupClock()):
            await until(lambda: all(each.is_set(each.origin_ns()) for each in walls))
        assert not dialled


@in_a_loop
async def test_members_without_connections_follow_a_step_of_the_group_time(dialled):
    async with contextlib.AsyncExitStack() as stack:
        members = [
            await stack.enter_async_context(Participant(f"p{at}", clock=GroupClock()))
            for at in range(4)
        ]
        await members.pop(1).close()
        ahead_ns = members[-1]._clocks.catch_up(members[-1].now_ns() + HOUR_NS)
        await until(lambda: all(each.now_ns() > ahead_ns - HOUR_NS // 10 for each in members))
        assert not dialled


@pytest.mark.parametrize("setup", ["local", "interest-only", "address tls"])
@in_a_loop
async def test_on_member_follows_the_members_and_not_their_connections(servers, setup, monkeypatch):
    monkeypatch.setattr(connector, "LINGER_S", 0.01)
    events, topic = [], Topic("t", Fifo())
    async with (
        servers.joining(setup) as create,
        create("early"),
        create("ana", on_member=lambda *event: events.append(event)) as ana,
    ):
        assert events == [("early", True)]
        writer = ana.writer(topic)
        async with create("ben") as ben:
            await until(lambda: ("ben", True) in events)
            reader = ben.reader(topic)
            await writer.wait_matched(1, DEADLINE_S)
            writer.close()
            await until(lambda: not ana.connected and not ben.connected)
            assert [peer.name for peer in ana.peers() if peer.id == ben.id] == ["ben"]
            assert events[1:] == [("ben", True)]
            await ana.writer(topic).wait_matched(1, DEADLINE_S)
            ana._endpoint.connections.cut(ben.id)
            await until(lambda: len(events) == 4)
            reader.close()
        await until(lambda: len(events) == 5)
        assert events[1:] == [("ben", True), ("ben", False)] * 2


@in_a_loop
async def test_a_member_whose_connection_does_not_open_is_reported_and_tried_again(monkeypatch):
    monkeypatch.setattr(connector, "LINGER_S", 0.01)
    events = []
    options = {"on_member": lambda *event: events.append(event)}
    async with (
        Participant("ana", settings=EndpointSettings(silence_s=1), **options) as ana,
        Participant("ben") as ben,
    ):
        reader = ben.reader("t/*", order=Fifo())
        await announced(ben, ana)
        with monkeypatch.context() as patch:
            patch.setattr(first_writes, "HANDSHAKE_S", 0.01)
            patch.setattr(MemberDialler, "start", lambda *_, **__: None)
            writer = ana.writer(Topic("t/a", Fifo()))
            writer.write(b"lost")
            assert await ana.flush(DEADLINE_S) == {"ben": 1}
            await until(lambda: events == [("ben", True), ("ben", False)])
            writer.close()
            await until(lambda: not any(it._members.connector.connected for it in (ana, ben)))
        assert ana.writer(Topic("t/b", Fifo())).write(b"arrives") is not None
        assert await data(reader, 1) == [b"arrives"]
        assert events[2:] == [("ben", True)]


@pytest.mark.parametrize("setup", ["local", "interest-only", "address tls"])
@in_a_loop
async def test_a_caller_connects_only_to_the_responders_of_its_service(servers, setup, dialled):
    async with servers.joining(setup) as create, contextlib.AsyncExitStack() as stack:
        ben, cat, dan = [await stack.enter_async_context(create(it)) for it in ("b", "c", "d")]
        ben.responder("robots/r1/state", lambda request: b"exact")
        cat.responder("robots/*/state", lambda request: b"pattern")
        dan.responder("other", lambda request: b"other")
        dan.reader("robots/r2/**")
        for each in ben, cat, dan:
            await announced(each, *{ben, cat, dan} - {each})
        async with create("ana") as ana:
            replies = await ana.request_all("robots/r1/state", timeout_s=DEADLINE_S)
            assert sorted(each.data for each in replies) == [b"exact", b"pattern"]
            with pytest.raises(NoRespondersError):
                await ana.request("nobody", timeout_s=DEADLINE_S)
            assert dialled == pairs_of((ana, ben), (ana, cat))
            listed = {peer.name: peer.map.endpoints for peer in ana.peers()}
            assert (listed["b"], listed["c"], ben.endpoints) == ((), (), ())


@in_a_loop
async def test_a_request_waits_for_a_responder_that_is_slow_to_connect(monkeypatch):
    monkeypatch.setattr("orderwire.messaging.discovery.seeking.CONNECT_S", 0.0)
    monkeypatch.setattr("orderwire.messaging.services.exchange.ADVERTISEMENT_S", 0.001)
    postponed = []
    async with Participant("ben") as ben:
        ben.responder("slow", lambda request: b"late")
        async with Participant("ana") as ana:
            with monkeypatch.context() as patch:
                patch.setattr(
                    MemberDialler, "start", lambda *call, **how: postponed.append((call, how))
                )
                reply = asyncio.create_task(ana.request("slow", timeout_s=DEADLINE_S))
                await until(lambda: len(postponed) == 2)
            for call, how in postponed:
                MemberDialler.start(*call, **how)
            assert (await reply).data == b"late"


@in_a_loop
async def test_a_closed_responder_stays_connected_until_it_has_answered(monkeypatch):
    monkeypatch.setattr(connector, "LINGER_S", 0.0)
    started, finish = asyncio.Event(), asyncio.Event()

    async def slowly(request):
        started.set()
        await finish.wait()
        return b"late"

    async with Participant("ben") as ben, Participant("ana") as ana:
        responder = ben.responder("slow", slowly)
        await ana.wait_responders("slow", timeout_s=DEADLINE_S)
        reply = asyncio.create_task(ana.request("slow", timeout_s=DEADLINE_S))
        await started.wait()
        responder.close()
        await announced(ben, ana)
        await announced(ana, ben)
        await until(lambda: not any(each._members.connector.lingering for each in (ana, ben)))
        finish.set()
        assert (await reply).data == b"late"


@in_a_loop
async def test_voters_connect_only_to_the_members_of_their_group(dialled):
    order = SelectiveTotal(voters=("v0", "v1", "v2"))
    async with contextlib.AsyncExitStack() as stack:
        names = "bystander", "client", *order.voters
        _, client, *voters = [await stack.enter_async_context(Participant(it)) for it in names]
        for voter in voters:
            stack.push_async_callback(voter.close, linger_s=0)
            voter.reader(Topic(voter.name, order))
        stack.push_async_callback(client.close, linger_s=0)
        own = Topic("own", order)
        reader, writer = client.reader(own), client.writer(own)
        await writer.wait_matched(1, DEADLINE_S)
        writer.write(b"ordered")
        assert await data(reader, 1) == [b"ordered"]
        group = client, *voters
        await until(lambda: all(len(each.connected) == 3 for each in group))
        assert dialled == pairs_of(*((a, b) for a in group for b in group if a is not b))


@pytest.mark.parametrize("setup", ["local", "interest-only", "bootstrap tls"])
@in_a_loop
async def test_a_writer_of_a_pattern_reaches_the_running_readers_of_its_topics(
    servers, setup, dialled, tmp_path
):
    pattern = Topic("plant/**", Fifo(), durability=Persistent(kafka_topic="plant"))
    async with servers.joining(setup) as create, create("ben") as ben, create("cat") as cat:
        reader = ben.reader("*/boiler", order=Fifo())
        cat.writer(Topic("office/door", Fifo()))
        await announced(ben, cat)
        offline = {"spool": tmp_path, "brokers": "127.0.0.1:9", "insecure": True}
        async with create("ana", **offline) as ana:
            ana.writer(pattern).write(b"70", key="plant/boiler")
            assert await data(reader, 1) == [b"70"]
            assert dialled == pairs_of((ana, ben))
            await ana.close(linger_s=0)
