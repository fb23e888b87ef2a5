"""A backlog of small messages on a near network path travels in large bursts over TCP."""

import asyncio
import sys

import pytest
from certificates import Authority
from discovered import in_a_loop, until
from every_order import take
from loopback import free_members
from polling import DEADLINE_S

from orderwire import (
    BufferFullError,
    DeltaCausal,
    EndpointSettings,
    Participant,
    Topic,
    Unordered,
)
from orderwire.messaging.transport import congestion
from orderwire.messaging.transport.outbound import WAITING_BYTES_MAX
from orderwire.messaging.transport.packet import LARGE_BYTES
from orderwire.messaging.transport.stream import PeerStream
from orderwire.net.tcp_congestion import TcpController

pytestmark = pytest.mark.network

OPTIONS = {"restarted": False, "settings": EndpointSettings(local=False, datagram_bytes_max=1_472)}


@pytest.fixture(autouse=True)
def bursts_do_not_depend_on_speed(monkeypatch):
    monkeypatch.setattr("orderwire.messaging.bursts.sending.SPAN_NS_MAX", 10**9)
    monkeypatch.setattr(PeerStream, "is_near", True)


def lane_of(participant):
    (lane,) = participant._endpoint.link(1).lanes.values()
    return lane


@pytest.mark.parametrize("encrypted", [False, True])
@in_a_loop
async def test_a_flood_is_streamed_and_a_later_message_does_not_overtake_it(encrypted, tmp_path):
    members, topic = free_members("ana", "ben"), Topic("t", Unordered())
    ca = Authority(tmp_path, "test") if encrypted else None
    ana, ben = (
        Participant(name, members=members, credentials=ca and ca.credentials(name), **OPTIONS)
        for name in members
    )
    async with ana, ben:
        reader, writer = ben.reader(topic), ana.writer(topic)
        await writer.wait_matched(1, DEADLINE_S)
        writer.write(b"first")
        await reader.read(DEADLINE_S)
        written = [b"%4d" % number * 256 for number in range(4_000)]
        writer.write_many(written)
        writer.write(b"last")
        assert await writer.flush(DEADLINE_S) == {}
        assert [each.data for each in await take(reader, 4_001)] == [*written, b"last"]
        out = lane_of(ana).outbound
        assert out.next_number < 4_000 * 1_024 // (2 * LARGE_BYTES) < out.stream.sent


@pytest.mark.parametrize(("fast", "near"), [(True, True), (True, False), (False, True)])
@in_a_loop
async def test_only_a_fast_stream_on_a_near_path_leaves_bbr(fast, near, monkeypatch):
    asked = []
    monkeypatch.setattr(PeerStream, "is_near", near)
    monkeypatch.setattr(congestion, "FAST_BYTES", 1 if fast else sys.maxsize)
    monkeypatch.setattr(TcpController, "compete", lambda _, competes: asked.append(competes))
    members, topic = free_members("ana", "ben"), Topic("t", Unordered())
    async with (
        Participant("ana", members=members, **OPTIONS) as ana,
        Participant("ben", members=members, **OPTIONS) as ben,
    ):
        ben.reader(topic)
        writer = ana.writer(topic)
        await writer.wait_matched(1, DEADLINE_S)
        writer.write(bytes(2 * LARGE_BYTES))
        await until(lambda: asked)
        assert asked[0] == (fast and near)


@pytest.mark.parametrize("lifetime_ms", [50, 60_000])
@in_a_loop
async def test_only_a_long_lifetime_allows_large_bursts(lifetime_ms):
    members, topic = free_members("ana", "ben"), Topic("t", Unordered(lifetime_ms=lifetime_ms))
    async with (
        Participant("ana", members=members, **OPTIONS) as ana,
        Participant("ben", members=members, **OPTIONS) as ben,
    ):
        ben.reader(topic)
        await ana.writer(topic).wait_matched(1, DEADLINE_S)
        channel = lane_of(ana).receiver
        assert (channel.fit > LARGE_BYTES) == (lifetime_ms > 50)
        lane_of(ana).repairing_until = sys.maxsize  # as after a lost datagram
        assert channel.fit < LARGE_BYTES


@pytest.mark.parametrize("local", [False, True])
@in_a_loop
async def test_large_bursts_stop_a_blocking_writer_before_anything_is_dropped(local):
    """A burst is no large message: those are dropped at their own limit, and pass the writer's."""
    members = free_members("ana", "ben")
    topic = Topic("t", DeltaCausal(lifetime_ms=600_000), slow_member="block")
    options = {"restarted": False} if local else OPTIONS
    async with (
        Participant("ana", members=members, **options) as ana,
        Participant("ben", members=members, **options) as ben,
    ):
        reader, writer = ben.reader(topic), ana.writer(topic)
        await writer.wait_matched(1, DEADLINE_S)
        written = 0
        with pytest.raises(BufferFullError):  # noqa: PT012 - the reader gets no turn meanwhile
            while written < 3 * WAITING_BYTES_MAX // 4_096:
                writer.write(bytes(4_096))
                written += 1
        assert await writer.flush(DEADLINE_S) == {}
        async with asyncio.timeout(DEADLINE_S):
            assert [(await anext(reader)).number for _ in range(written)] == list(range(written))
