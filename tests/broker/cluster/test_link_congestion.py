"""A link reports a queue that moves, and neither an idle nor a stalled peer."""

import asyncio
import socket

import pytest
from polling import DEADLINE_S

from orderwire.broker.cluster import link as link_module
from orderwire.broker.cluster.frames import (
    VERSION,
    ClusterHello,
    LinkFrameKind,
    hello_frame,
    plain_frame,
)
from orderwire.broker.cluster.link import ReplicationLink


async def connect(reports, received=lambda *_: None):
    hello = ClusterHello(VERSION, "c", 1, "i", 1, 2)
    greeted = asyncio.Event()
    link = ReplicationLink(
        hello=hello,
        greeted=lambda *_: greeted.set(),
        received=received,
        settled=lambda: None,
        ended=lambda *_: None,
        congested=reports.append,
    )
    with socket.create_server(("127.0.0.1", 0)) as server:
        await asyncio.get_running_loop().create_connection(lambda: link, *server.getsockname())
        peer, _ = server.accept()
    peer.sendall(hello_frame(hello))
    peer.setblocking(False)
    await greeted.wait()
    return link, peer


@pytest.mark.parametrize(
    ("size", "read", "congested"), [(64, 8, True), (64, 0, False), (1, 1, False)]
)
def test_sending(size, read, congested):
    """Sizes are in MiB."""

    async def work():
        reports = []
        link, peer = await connect(reports)
        with peer:
            link.send(bytes(size << 20))
            link.flush()
            link._tick()
            reports.clear()
            left = read << 20
            while left > 0:
                left -= len(await asyncio.get_running_loop().sock_recv(peer, 1 << 20))
            link._tick()
            while reports and not congested:  # until the socket's buffers are full
                reports.clear()
                link._tick()
            link.close("done")
        return bool(reports)

    assert asyncio.run(work()) is congested


def test_a_link_is_saturated_while_it_has_a_queue_at_consecutive_pings(monkeypatch):
    async def work():
        reports = []
        link, peer = await connect([])
        link._saturated = lambda _: reports.append(step)
        with peer:
            for step, queued in enumerate([20_000, 0, 20_000, 30_000, 20_000, 100]):  # noqa: B007
                monkeypatch.setattr(link_module, "_queued_bytes", lambda _, queued=queued: queued)
                link._tick()
            link.close("done")
        return reports

    assert asyncio.run(work()) == [3, 4]


@pytest.mark.parametrize(
    ("kind", "congested"), [(LinkFrameKind.LANES, True), (LinkFrameKind.PING, False)]
)
def test_receiving_without_pings(kind, congested):
    async def work():
        reports = []
        link, peer = await connect(reports)
        with peer:
            link._pinged_at -= 2
            frame = plain_frame(kind)
            link.get_buffer(-1)[: len(frame)] = frame
            link.buffer_updated(len(frame))
            link._tick()
            link.close("done")
        return bool(reports)

    assert asyncio.run(work()) is congested


def test_a_backlog_of_frames_is_processed_in_order_between_other_callbacks(monkeypatch):
    monkeypatch.setattr(link_module, "TURN_S", -1)
    count = 300

    async def work():
        loop, events, done = asyncio.get_running_loop(), [], asyncio.Event()

        def received(_link, _kind, content):
            events.append(int(bytes(content)))
            loop.call_soon(done.set if events[-1] == count - 1 else lambda: events.append(None))

        link, peer = await connect([], received)
        with peer:
            frames = [plain_frame(LinkFrameKind.LANES, b"%2000d" % each) for each in range(count)]
            await loop.sock_sendall(peer, b"".join(frames))
            await asyncio.wait_for(done.wait(), DEADLINE_S)
            link.close("done")
        return events

    events = asyncio.run(work())
    assert events[::2] == list(range(count))
    assert events[1::2] == [None] * (count - 1)
