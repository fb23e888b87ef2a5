"""Failure detection between static members that send nothing, on virtual time."""

import asyncio

import pytest
from simulated_network import Link, simulate

from orderwire import Fifo, Topic

TOPIC = Topic("t", Fifo())


async def watch(ana, ben):
    """Return a reader at ben of ana's writer, and the list of its writer's states."""
    states = []
    reader = ben.reader(TOPIC, on_writer=lambda event: states.append(event.reason))
    await ana.writer(TOPIC).wait_matched()
    await asyncio.sleep(1)
    return reader, states


@pytest.mark.parametrize("frozen_at_s", [0, 0.7, 1.4, 33.3])
def test_a_frozen_writer_is_reported_in_time_and_again_when_it_continues(frozen_at_s):
    link = Link()

    async def scenario(ana, ben):
        reader, states = await watch(ana, ben)
        await asyncio.sleep(frozen_at_s)
        link.stalled = True
        await asyncio.sleep(7)
        assert states == ["matched"]
        await asyncio.sleep(3.01)
        assert states == ["matched", "disconnected"]
        assert not reader.writers
        assert not ben.connected
        link.stalled = False
        await asyncio.sleep(5)
        assert states == ["matched", "disconnected", "matched"]
        assert reader.writers
        assert list(ben.connected) == ["ana"]

    simulate(scenario, {"ana": link, "ben": Link()})


@pytest.mark.parametrize("faults", [{}, {"loss": 0.7}, {"mtu": 0}, {"delay_ms": 900}], ids=str)
def test_an_idle_member_stays_connected(faults):
    links = {"ana": Link(), "ben": Link()}

    async def scenario(ana, ben):
        _, states = await watch(ana, ben)
        await asyncio.sleep(20)
        for link in links.values():
            vars(link).update(faults)
        before = links["ana"].streamed_bytes
        await asyncio.sleep(100)
        assert states == ["matched"]
        assert links["ana"].streamed_bytes - before < 100 * 170  # mostly clock measurements

    simulate(scenario, links)


def test_a_member_does_not_blame_its_peers_for_its_own_pause(caplog):
    async def scenario(ana, ben):
        _, states = await watch(ana, ben)
        for step in range(20):
            asyncio.get_running_loop().advance(15)
            await asyncio.sleep(0.1 + step / 7)
        assert states == ["matched"]

    simulate(scenario, {"ana": Link(), "ben": Link()})
    assert "unresponsive" not in caplog.text
