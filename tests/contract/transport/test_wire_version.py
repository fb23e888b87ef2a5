"""A member of another wire version is refused by name, whichever side connects."""

import asyncio
import contextlib
import struct

import pytest
from discovered import in_a_loop
from loopback import free_members

from orderwire import Fifo, Participant, Topic
from orderwire.aio.net.addresses import split_address
from orderwire.aio.pubsub.local_pairing import is_available
from orderwire.aio.pubsub.stream import Hello
from orderwire.aio.pubsub.version import LEGACY_REFUSAL, LOCAL_LINK, WIRE_VERSION, Offer

pytestmark = pytest.mark.network

LATER = Offer(WIRE_VERSION, 6, 0b101)


def hello(magic, member):
    content = struct.pack("<4sHQQ", magic, member, 12345, 0)
    if magic > b"OWS3":
        content += struct.pack("<HQ", 9, 0)
    return struct.pack("<IB", len(content) + 1, 0) + content


@pytest.mark.parametrize(("version", "response"), [(2, LEGACY_REFUSAL), (3, b"OWS4"), (5, b"OWS4")])
@in_a_loop
async def test_a_member_that_connects_is_refused(version, response, caplog):
    members = free_members("ana", "ben")
    async with Participant("ben", members=members) as ben:
        for first in (True, False):
            reader, writer = await asyncio.open_connection(*split_address(members["ben"]))
            with contextlib.closing(writer):
                writer.write(hello(b"OWS%d" % version, 0))
                assert (response in await reader.read()) == first
        assert ben.connected == ()
    assert caplog.text.count(f"member ana is refused: it uses wire version {version}") == 1
    assert ("(Orderwire 0.2.0)" in caplog.text) == (version == 3)


@pytest.mark.parametrize("later", ["ana", "ben"])
@in_a_loop
async def test_a_later_release_works_with_this_one(later, monkeypatch):
    """It offers more versions and features, and appends fields to its hello."""
    encode = Hello.encode
    monkeypatch.setattr(
        Hello, "encode", lambda self: encode(self) + b"new field" * (self.offer == LATER)
    )
    members, topic = free_members("ana", "ben"), Topic("t", Fifo())
    async with Participant("ana", members=members) as ana:
        if later == "ana":
            ana._endpoint.connections.handshakes.offer = LATER
        async with Participant("ben", members=members) as ben:
            if later == "ben":
                ben._endpoint.connections.handshakes.offer = LATER
                ben._endpoint.connections.cut(ana.id)
            reader, writer = ben.reader(topic), ana.writer(topic)
            await writer.wait_matched()
            writer.write(b"understood")
            assert (await reader.read()).data == b"understood"
            features = LATER.features & LOCAL_LINK if is_available() else 0
            for one, other in ((ana, ben), (ben, ana)):
                assert one._endpoint.connections.handshakes.agreements == {
                    other.id: (WIRE_VERSION, features)
                }


def test_members_use_the_newest_version_and_the_features_that_both_have():
    assert LATER.agree(Offer(5, 9, 0b110)) == Offer(5, 9, 0b110).agree(LATER) == (6, 0b100)
    assert LATER.agree(Offer(7, 9)) is None


@in_a_loop
async def test_a_listener_of_release_0_1_0_is_recognised(caplog):
    members, responses = free_members("ana", "ben"), asyncio.Queue()

    async def released(reader, writer):
        with contextlib.closing(writer):
            if b"OWS2" in await reader.read(100):
                writer.write(hello(b"OWS2", 1))
                responses.put_nowait(await reader.read())
                server.close()

    server = await asyncio.start_server(released, *split_address(members["ben"]))
    async with server, Participant("ana", members=members):
        assert LEGACY_REFUSAL in await responses.get()
    assert "member ben is refused: it uses wire version 2 (Orderwire 0.1.0)" in caplog.text
