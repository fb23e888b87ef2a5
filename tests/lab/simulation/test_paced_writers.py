"""The default `slow_member` policy with a healthy reader and a viewer, on virtual time."""

import asyncio

import pytest
from simulated_network import Link, simulate

from orderwire import BufferFullError, Fifo, MessagesDroppedError, Topic
from orderwire.messaging.flow import pace
from orderwire.messaging.transport import channel

TOPIC = Topic("t", Fifo())
FRAME = bytes(300_000)


@pytest.fixture(autouse=True)
def one_frame_overflows_a_send_buffer(monkeypatch):
    monkeypatch.setattr(channel, "FULL_BYTES", 128 << 10)
    monkeypatch.setattr(channel, "WAITING_BYTES_MAX", 256 << 10)


@pytest.fixture(autouse=True)
def work_takes_no_virtual_time(monkeypatch):
    monkeypatch.setattr(pace, "_usage", lambda now: pace._Usage(now, 0, 0, 0, 0, 0))


async def connect(source, *sinks):
    readers = [each.reader(TOPIC) for each in sinks]
    writer = source.writer(TOPIC)
    await writer.wait_matched(len(sinks))
    return writer, *readers


async def film(writer, periods, cameras=1):
    """Write ten times per second, and return the seconds spent waiting for buffer space."""
    loop, waited_s = asyncio.get_running_loop(), 0
    for _ in range(periods):
        began = loop.time()
        for _ in range(cameras):
            while True:
                try:
                    writer.write(FRAME)
                    break
                except BufferFullError:
                    await writer.drain()
        waited_s += loop.time() - began
        await asyncio.sleep(0.1)
    return waited_s


@pytest.mark.parametrize("fault", [("stalled", True), ("megabits", 2)], ids=str)
@pytest.mark.parametrize(("cameras", "own"), [(1, False), (4, False), (1, True)])
def test_a_viewer_does_not_delay_a_camera(cameras, own, fault):
    link = Link()

    async def scenario(ana, ben, cem):
        writer, healthy, viewer = await connect(ana, ana if own else ben, cem)
        await film(writer, 2, cameras)
        setattr(link, *fault)
        assert await film(writer, 8, cameras) == 0
        assert healthy.pending == 10 * cameras
        link.stalled = False
        with pytest.raises(MessagesDroppedError) as dropped:
            await writer.flush()
        assert dropped.value.counts == {"cem": 10 * cameras - viewer.pending}

    simulate(scenario, {"ana": Link(), "ben": Link(), "cem": link})


def test_a_camera_continues_when_one_of_its_stopped_readers_does():
    network = {"ana": Link(), "ben": Link(), "cem": Link()}

    async def scenario(ana, ben, cem):
        writer, healthy, _ = await connect(ana, ben, cem)
        network["ben"].stalled = network["cem"].stalled = True
        asyncio.get_running_loop().call_later(1, setattr, network["ben"], "stalled", False)
        assert 0.5 < await film(writer, 10) < 1.5
        assert healthy.pending == 10

    simulate(scenario, network)


def test_a_camera_that_begins_to_flood_waits_for_the_slower_reader(monkeypatch):
    monkeypatch.setattr(pace, "BURST_BYTES_MAX", 5 * len(FRAME))

    async def scenario(ana, ben, cem):
        writer, fast, slow = await connect(ana, ben, cem)
        await film(writer, 5)
        assert await film(writer, 1, 20) > 0.5
        assert (await writer.flush(), fast.pending, slow.pending) == ({}, 25, 25)

    simulate(scenario, {"ana": Link(), "ben": Link(), "cem": Link(megabits=50)})
