"""Which of several connections is used, seen by a peer that does only what it is told."""

import asyncio
import struct

import msgspec
import pytest
from protocol_harness.discovery_net import DOMAIN, RawPeer, RecordingPeer, in_virtual_time, until

from orderwire.messaging.discovery.sockets.frames import DiscoveryHello, FrameKind, frame

pytestmark = pytest.mark.network

PORT = 9
PEER = f"127.0.0.1:{PORT}"
"""Larger than all addresses that the kernel gives: the place chooses."""

MESSAGE = frame(FrameKind.MESSAGE, b"m")
BYE = frame(FrameKind.BYE)
BYE_ACK = frame(FrameKind.BYE_ACK)


async def call(
    place: RecordingPeer, *, turn: int = 1, nonce: int = 5, acks: bool = False
) -> RawPeer:
    peer = await RawPeer.call(place)
    peer.send(peer.hello(place, port=PORT, turn=turn, nonce=nonce, acknowledges_bye=acks))
    return peer


async def chosen(peer: RawPeer) -> None:
    assert [(await peer.frame())[0] for _ in range(2)] == [FrameKind.HELLO, FrameKind.CHOSEN]


async def close(place: RecordingPeer, *peers: RawPeer) -> None:
    for peer in peers:
        await peer.close()
    await until(lambda: place.transport.open_sockets == 0)
    await place.transport.close()


def test_a_second_connection_of_the_same_attempt_is_closed_silently() -> None:
    async def work() -> None:
        place = await RecordingPeer.open()
        first = await call(place)
        await chosen(first)
        second = await call(place)
        assert await second.rest() == b""
        first.send(MESSAGE)
        await until(lambda: place.messages() == [b"m"])
        assert place.unreachable == []
        await close(place, first, second)

    in_virtual_time(work)


@pytest.mark.parametrize("change", [{"turn": 2}, {"nonce": 6}])
def test_a_later_attempt_or_process_replaces_the_connection_and_gets_whole_messages(
    change: dict[str, int],
) -> None:
    async def work() -> None:
        place = await RecordingPeer.open()
        first = await call(place)
        await chosen(first)
        long = bytes(8 << 20)
        place.post(PEER, b"before")
        place.post(PEER, long)  # It does not fit into what the kernel takes.
        assert await first.frame() == (FrameKind.MESSAGE, b"before")
        second = await call(place, **change)
        await chosen(second)
        assert place.unreachable == [PEER]
        size = 0
        while size < len(long):
            size += len(await second.piece())
        assert size == len(long)
        second.send(MESSAGE)
        await until(lambda: place.messages() == [b"m"])
        await close(place, first, second)

    in_virtual_time(work)


def test_a_connection_of_an_older_attempt_is_closed() -> None:
    async def work() -> None:
        place = await RecordingPeer.open()
        first = await call(place, turn=2)
        await chosen(first)
        second = await call(place, turn=1)
        assert await second.rest() == b""
        assert place.unreachable == []
        await close(place, first, second)

    in_virtual_time(work)


def test_messages_of_a_closing_connection_precede_those_of_the_next() -> None:
    async def work() -> None:
        place = await RecordingPeer.open()
        first = await call(place)
        await chosen(first)
        (link,) = place.transport._links.values()
        link.leave()
        assert (await first.frame())[0] is FrameKind.BYE
        second = await call(place, turn=2)
        await until(lambda: len(link.candidates) == 1)
        first.send(MESSAGE + BYE)
        await chosen(second)
        assert place.messages() == [b"m"]
        assert place.unreachable == []
        await close(place, first, second)

    in_virtual_time(work)


def test_a_late_connection_of_the_same_attempt_is_not_kept_for_after_bye() -> None:
    """The peer closed it on CHOSEN, so messages sent on it would be lost."""

    async def work() -> None:
        place = await RecordingPeer.open()
        first = await call(place)
        await chosen(first)
        place.transport._links[PEER].leave()
        late = await call(place)
        assert await late.rest() == b""
        first.send(BYE)
        await close(place, first, late)
        assert (place.unreachable, place.refused) == ([], 0)

    in_virtual_time(work)


def test_a_connection_is_not_closed_inside_resume_writing() -> None:
    """asyncio would then report its loss twice, and log an AttributeError."""

    async def work() -> None:
        place = await RecordingPeer.open()
        peer = await call(place)
        await chosen(peer)
        stream = place.transport._links[PEER].chosen
        assert stream is not None
        stream.pause_writing()
        place.post(PEER, b"m")
        peer.send(BYE)
        await until(lambda: stream.got_bye)
        stream.resume_writing()
        was_open = stream.open
        assert await peer.rest() == MESSAGE + BYE
        await close(place, peer)
        assert was_open

    in_virtual_time(work)


def test_a_peer_that_disconnects_after_bye_with_unread_messages_is_unreachable() -> None:
    async def work() -> None:
        place = await RecordingPeer.open()
        peer = await call(place)
        await chosen(peer)
        place.post(PEER, bytes(16 << 20))
        peer.send(BYE)
        (link,) = place.transport._links.values()
        await until(lambda: link.chosen is not None and link.chosen.got_bye)
        await peer.close()
        await until(lambda: place.unreachable == [PEER])
        assert place.transport.dropped == {PEER: 1}
        await close(place)

    in_virtual_time(work)


def test_a_disconnection_after_a_completed_bye_is_not_reported() -> None:
    async def work() -> None:
        place = await RecordingPeer.open()
        peer = await call(place)
        await chosen(peer)
        peer.send(BYE)
        assert (await peer.frame())[0] is FrameKind.BYE
        await peer.close()
        await until(lambda: not place.transport._links)
        assert place.unreachable == []
        await close(place)

    in_virtual_time(work)


@pytest.mark.parametrize(
    ("posts", "last_frames", "reports"),
    [(True, b"", 1), (True, BYE_ACK, 0), (False, b"", 0)],
    ids=["unconfirmed", "confirmed", "nothing sent"],
)
def test_a_break_after_bye_is_reported_only_with_unconfirmed_messages(
    posts: bool, last_frames: bytes, reports: int
) -> None:
    async def work() -> None:
        place = await RecordingPeer.open()
        peer = await call(place, acks=True)
        await chosen(peer)
        if posts:
            place.post(PEER, b"m")
            assert await peer.frame() == (FrameKind.MESSAGE, b"m")
        peer.send(BYE)
        assert [(await peer.frame())[0] for _ in range(2)] == [FrameKind.BYE_ACK, FrameKind.BYE]
        peer.send(last_frames)
        await close(place, peer)
        assert (place.unreachable, place.refused) == ([PEER] * reports, 0)

    in_virtual_time(work)


@pytest.mark.parametrize("last_frame", [FrameKind.BYE, FrameKind.END])
def test_a_peer_that_never_acknowledges_bye_is_reported_once(last_frame: FrameKind) -> None:
    async def work() -> None:
        place = await RecordingPeer.open()
        peer = await call(place, acks=True)
        await chosen(peer)
        place.post(PEER, b"m")
        await peer.frame()
        peer.send(frame(last_frame))
        assert await peer.rest() == BYE_ACK + BYE
        await close(place, peer)
        assert place.unreachable == [PEER]

    in_virtual_time(work)


def test_a_peer_of_an_older_release_neither_gets_nor_owes_an_acknowledgement() -> None:
    async def work() -> None:
        place = await RecordingPeer.open()
        peer = await RawPeer.call(place)
        fields = [1, DOMAIN, PEER, place.address, 5, 1]
        peer.send(frame(FrameKind.HELLO, b"OWD1" + msgspec.msgpack.encode(fields)))
        await chosen(peer)
        place.post(PEER, b"m")
        await peer.frame()
        peer.send(BYE)
        assert await peer.rest() == BYE
        await close(place, peer)
        assert (place.unreachable, place.refused) == ([], 0)

    in_virtual_time(work)


@pytest.mark.parametrize(
    ("acks", "leaves", "count"),
    [(True, False, 1), (True, True, 2), (False, True, 1)],
    ids=["before BYE", "twice", "not negotiated"],
)
def test_an_unexpected_acknowledgement_is_refused(acks: bool, leaves: bool, count: int) -> None:
    async def work() -> None:
        place = await RecordingPeer.open()
        peer = await call(place, acks=acks)
        await chosen(peer)
        if leaves:
            place.transport._links[PEER].leave()
        peer.send(BYE_ACK * count)
        await peer.rest()
        assert "unexpected BYE_ACK" in place.transport.last_failure
        assert (place.unreachable, place.refused) == ([PEER], 1)
        await close(place, peer)

    in_virtual_time(work)


def test_each_reconnection_has_a_higher_attempt_number() -> None:
    async def work() -> None:
        place = await RecordingPeer.open()
        turns = []

        async def read_hello(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            length, _ = struct.unpack("<HB", await reader.readexactly(3))
            turns.append(DiscoveryHello.decode(await reader.readexactly(length)).turn)
            writer.transport.abort()

        server = await asyncio.start_server(read_hello, "127.0.0.1", 0)
        host, port = server.sockets[0].getsockname()
        for count in range(1, 4):
            place.post(f"{host}:{port}", b"m")
            await until(lambda: len(place.unreachable) == count)  # noqa: B023
        assert len(turns) == 3
        assert turns == sorted(set(turns))
        server.close()
        await close(place)

    in_virtual_time(work)


def test_the_larger_side_may_not_choose() -> None:
    async def work() -> None:
        place = await RecordingPeer.open()
        peer = await call(place)
        peer.send(frame(FrameKind.CHOSEN))
        await until(lambda: place.refused == 1)
        await close(place, peer)

    in_virtual_time(work)
