"""A member that cannot join learns why, and an unauthenticated one learns nothing else."""

import asyncio

import msgspec
import pytest
from certificates import Authority
from discovered import domain, in_a_loop
from virtual_members import virtually

from orderwire import Credentials, Fifo, Participant, Topic
from orderwire.messaging.discovery.sockets import rendezvous, transport
from orderwire.messaging.discovery.sockets.frames import FrameKind, frame
from orderwire.messaging.discovery.sockets.transport import DiscoveryTransport


async def refusal(**options) -> str:
    with pytest.raises(ConnectionRefusedError) as raised:
        async with Participant("ana", **{"domain": "plant"} | options):
            pass
    assert isinstance(raised.value, TimeoutError)
    return str(raised.value)


@in_a_loop
async def test_another_domain_or_version(monkeypatch):
    async with domain("hidden") as address:
        why = await refusal(bootstrap=address)
        assert "serves another domain than 'plant'" in why
        assert "hidden" not in why
        monkeypatch.setattr(transport, "VERSION", 9)
        assert "protocol 1, not 9; upgrade" in await refusal(bootstrap=address, domain="hidden")


@in_a_loop
async def test_another_domain_through_the_rendezvous_server():
    async with domain("default") as address:
        options = {"listen": "0.0.0.0:0", "advertise": "192.0.2.1", "insecure": True}
        assert "serves another domain" in await refusal(bootstrap=address, **options)


@virtually
async def test_the_address_of_another_server():
    async with domain("plant") as address:
        with pytest.raises(TimeoutError, match="another server listens there"):
            async with Participant("ana", address=address, join_s=2.5):
                pass


@in_a_loop
async def test_a_member_that_every_seed_refuses_does_not_start_alone():
    async with Participant("seed", seeds=["127.0.0.1:1"], domain="hidden") as seed:
        assert "serves another domain" in await refusal(seeds=[seed.listens])


@virtually
async def test_tls_against_plaintext_and_another_ca(tmp_path):
    ours, theirs = Authority(tmp_path, "ours"), Authority(tmp_path, "theirs")
    async with domain("plant") as address:
        assert "does not use TLS" in await refusal(
            bootstrap=address, credentials=ours.credentials("ana")
        )
    async with domain("plant", credentials=ours.credentials("server")) as address:
        assert "it requires TLS" in await refusal(bootstrap=address, domain="other")
        foreign = theirs.credentials("ana")
        assert "is not trusted" in await refusal(bootstrap=address, credentials=foreign)
        trusting = Credentials(foreign.server, foreign.client)
        trusting.client.load_verify_locations(ours.ca)
        with pytest.raises(TimeoutError, match="rejects this member's certificate"):
            async with Participant(
                "ana", domain="plant", bootstrap=address, credentials=trusting, join_s=1.5
            ):
                pass


@in_a_loop
async def test_only_its_holder_takes_over_an_attached_address():
    server = await DiscoveryTransport.open("127.0.0.1:0", domain="plant")
    server.start(lambda *_: None, lambda _: None)
    host, port = server.address.split(":")
    writers = []

    async def first_frame(sent: bytes) -> bytes | None:
        reader, writer = await asyncio.open_connection(host, port)
        writers.append(writer)
        writer.write(sent)
        return (await reader.read(3))[2:] or None

    def attach(secret: bytes, address: str = "172.17.0.2:7400") -> bytes:
        message = rendezvous.RendezvousAttach(rendezvous.VERSION, "plant", address, 1, secret)
        return frame(FrameKind.ATTACH, msgspec.msgpack.encode(message))

    accepted, refused = bytes([FrameKind.ATTACH]), bytes([FrameKind.REFUSED])
    try:
        assert await first_frame(attach(b"mine")) == accepted
        assert await first_frame(attach(b"guess")) == refused
        assert await first_frame(attach(b"mine")) == accepted
        assert len(server.hub.members) == 1
        assert await first_frame(frame(FrameKind.TUNNEL, bytes(16))) is None
    finally:
        for writer in writers:
            writer.close()
        await server.close()


@in_a_loop
async def test_a_listed_member_learns_that_it_connects_from_another_address():
    async with Participant("ben", members={"ben": "127.0.0.1:0"}) as probe:
        port = probe._endpoint.address[1]
    known = {"ana": f"127.0.0.2:{port}", "ben": f"127.0.0.1:{port}"}
    async with (
        Participant("ben", members=known),
        Participant("ana", members=known | {"ana": f"127.0.0.3:{port}"}) as ana,
    ):
        writer = ana.writer(Topic("t", Fifo()))
        while True:
            with pytest.raises(TimeoutError) as raised:
                await writer.wait_matched(1, 0.05)
            if "connects from 127.0.0.3, which is not its address" in str(raised.value):
                break
