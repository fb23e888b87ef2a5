"""A member of another wire version is refused by name, whichever side connects."""

import asyncio
import contextlib
import struct

import pytest
from discovered import in_a_loop, until
from loopback import free_members
from polling import DEADLINE_S

from orderwire import Fifo, Participant, SelectiveTotal, Topic
from orderwire.messaging import matching
from orderwire.messaging.control import Declarations
from orderwire.messaging.discovery import announcer
from orderwire.messaging.total.membership import ViewMembership
from orderwire.messaging.total.sockets.relay import ChannelRelay
from orderwire.messaging.transport.stream import StreamHello
from orderwire.messaging.transport.version import MAGIC
from orderwire.net.addresses import join_address, split_address

pytestmark = pytest.mark.network

TOPIC = Topic("t", Fifo())
INCOMPLETE = "4 in an incomplete form (Orderwire 0.7.0 or earlier)"


def refusal(name, version):
    return (
        f"member {name} is refused: it uses wire version {version}, and this participant uses "
        "version 4; upgrade the one that runs the older release"
    )


def hello(version, member, incarnation=12_345):
    content = struct.pack("<4sHQQ", b"OWS%d" % version, member, incarnation, 0)
    return struct.pack("<IB", len(content) + 1, 0) + content


async def exchange(address, request):
    reader, writer = await asyncio.open_connection(*split_address(address))
    with contextlib.closing(writer):
        writer.write(request)
        return await reader.read()


@pytest.mark.parametrize("version", [3, 5])
@in_a_loop
async def test_a_member_that_connects_is_refused_and_learns_this_version(version, caplog):
    members = free_members("ana", "ben")
    async with Participant("ben", members=members) as ben:
        for _ in range(2):
            assert MAGIC in await exchange(members["ben"], hello(version, 0))
        assert ben.connected == ()
        with pytest.raises(TimeoutError) as error:
            await ben.writer(TOPIC).wait_matched(1, 0)
    assert refusal("ana", version) in str(error.value)
    assert caplog.text.count(refusal("ana", version)) == 1


@in_a_loop
async def test_a_member_that_listens_is_refused(caplog):
    async def respond(reader, writer):
        with contextlib.closing(writer):
            await reader.read(100)
            writer.write(hello(5, 1))
            await reader.read()

    members = free_members("ana", "ben")
    server = await asyncio.start_server(respond, *split_address(members["ben"]))
    async with server, Participant("ana", members=members) as ana:
        await until(lambda: refusal("ben", 5) in caplog.text)
        assert ana.connected == ()
        server.close()


@in_a_loop
async def test_a_probe_is_not_taken_for_a_member_of_another_version(caplog):
    members = free_members("ana", "ben")
    async with Participant("ben", members=members):
        assert await exchange(members["ben"], hello(2, 0, incarnation=1)) == b""
    assert "is refused" not in caplog.text


@in_a_loop
async def test_a_handshake_may_have_further_features_and_fields(monkeypatch):
    encode = StreamHello.encode
    monkeypatch.setattr(StreamHello, "encode", lambda self: encode(self) + b"new field")
    members = free_members("ana", "ben")
    async with Participant("ana", members=members) as ana:
        handshakes = ana._endpoint.connections.handshakes
        handshakes.features = 0b100
        async with Participant("ben", members=members) as ben:
            reader, writer = ben.reader(TOPIC), ana.writer(TOPIC)
            await writer.wait_matched(1, DEADLINE_S)
            writer.write(b"understood")
            assert (await reader.read(DEADLINE_S)).data == b"understood"
            assert handshakes.shared_features == {ben.id: 0}


@in_a_loop
async def test_an_announcement_of_the_incomplete_version_makes_no_peer(monkeypatch, caplog):
    with monkeypatch.context() as patch:
        patch.setattr(announcer, "WANTS", "unknown")
        async with Participant("ana") as ana, Participant("ben") as ben:
            ana.reader(TOPIC)
            await until(lambda: refusal("ana", INCOMPLETE) in caplog.text)
            with pytest.raises(TimeoutError) as error:
                await ben.writer(TOPIC).wait_matched(1, 0)
            assert refusal("ana", INCOMPLETE) in str(error.value)
            assert not ben._members.peers
            await ana.close()
            await until(lambda: not ben._members.table.incompatible)
    assert caplog.text.count(refusal("ana", INCOMPLETE)) == 1


@in_a_loop
async def test_a_state_of_the_incomplete_version_matches_nothing(monkeypatch, caplog):
    monkeypatch.setattr(
        matching, "Declarations", lambda *fields, is_complete: Declarations(*fields)
    )
    members = free_members("ana", "ben")
    async with (
        Participant("ana", members=members) as ana,
        Participant("ben", members=members) as ben,
    ):
        ana.reader(TOPIC)
        await until(lambda: refusal("ana", INCOMPLETE) in caplog.text)
        with pytest.raises(TimeoutError) as error:
            await ben.writer(TOPIC).wait_matched(1, 0)
        assert refusal("ana", INCOMPLETE) in str(error.value)
        assert not ben.matching.is_known(ana.id)


@in_a_loop
async def test_a_greeting_of_the_incomplete_version_gets_no_seat(monkeypatch, caplog):
    features = ViewMembership._own_features
    monkeypatch.setattr(
        ViewMembership, "_own_features", lambda self: features(self) if self._me else [-1]
    )
    members, relay = free_members("ana", "ben"), await ChannelRelay.open(("127.0.0.1", 0))
    topic = Topic("t", SelectiveTotal(relay=join_address(*relay.address)))
    async with (
        contextlib.AsyncExitStack() as stack,
        Participant("ana", members=members) as ana,
        Participant("ben", members=members) as ben,
    ):
        stack.push_async_callback(relay.close)
        ana.reader(topic)
        seats = ben.reader(topic)._domain._seats
        await until(lambda: seats.at(ben.id) and refusal("ana", INCOMPLETE) in caplog.text)
        assert seats.at(ana.id) is None
