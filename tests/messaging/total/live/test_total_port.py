"""The connection between a member and its relay."""

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest
from discovered import in_a_loop, until
from total_groups import DeliveryLog, fixed_group, run_until_delivered

from orderwire.base import ms
from orderwire.messaging.discovery.sockets.host import monotonic_now
from orderwire.messaging.total.sockets.pdus import (
    RELAY_ID,
)
from orderwire.messaging.total.sockets.port import ChannelPort, PortSettings
from orderwire.messaging.total.sockets.relay import ChannelRelay, RelaySettings

pytestmark = pytest.mark.network


@asynccontextmanager
async def ports(count, relay_settings=None, wanted=None, **settings):
    """Yield a relay of incarnation 3 and its ports, each with the list `found` of its PDUs."""
    relay = await ChannelRelay.open(("127.0.0.1", 0), relay_settings, incarnation=3)
    opened = []
    for me in range(count):
        found = []
        port = ChannelPort.open(
            ("127.0.0.1", 0),
            me,
            1,
            PortSettings(**settings),
            received=lambda source, pdu, *_, found=found: found.append(pdu),
            drained=lambda: None,
            told=lambda: None,
            now=monotonic_now,
        )
        port.found = found
        port.use(relay.address, wanted)
        opened.append(port)
    try:
        await until(lambda: all(each.relay or each.refused for each in opened))
        yield relay, *opened
    finally:
        for port in opened:
            port.close()
            await port.closed()
        await relay.close()


@in_a_loop
async def test_a_member_that_is_no_destination_receives_only_the_header():
    async with ports(3) as (_, sender, destination, other):
        pdus = [b"header" + bytes(size) for size in (10, 40_000, 10, 1_000)]
        for pdu in pdus:
            sender.send(pdu, 1 << destination.me, len(b"header"))
        sender.send(b"to all")
        sender.flush()
        await until(lambda: all(len(each.found) == 5 for each in (sender, destination, other)))
        assert destination.found == [*pdus, b"to all"]
        assert sender.found == other.found == [b"header"] * 4 + [b"to all"]


@pytest.mark.parametrize("loss", [0.0, 1e-9])
@in_a_loop
async def test_a_repetition_is_dropped_until_the_relay_has_returned_the_original(loss):
    async with ports(1, RelaySettings(loss=loss)) as (_, port):
        for rounds in (1, 2):
            for _ in range(10):
                port.send(b"again", key="k")
            port.send(b"end")
            port.flush()
            await until(lambda: port.found.count(b"end") == rounds)  # noqa: B023
            assert port.found == [b"again", b"end"] * rounds


@in_a_loop
async def test_a_simulated_loss_in_either_direction_allows_one_repetition():
    settings = RelaySettings(loss=0.3, seed=1, repeats=False)
    async with ports(1, settings, repeats=False) as (relay, port):
        pdus = [b"%d" % number for number in range(20)]
        for pdu in pdus:
            while pdu not in port.found:
                port.send(pdu, key=pdu)
                port.flush()
                await asyncio.sleep(0)
        assert port.found == pdus
        assert relay.counters["lost on purpose"] > 0
        assert port.counters["lost on purpose"] > 0


@in_a_loop
async def test_a_member_sends_no_copy_of_what_the_relay_has_returned():
    async with ports(1, repeat_ns=ms(600_000)) as (relay, port):
        port._connection.endpoint.is_lossy = lambda: True
        for pdu in (b"a", b"b"):
            port.send(pdu)
            port.flush()
        await until(lambda: port.found == [b"a", b"b"])
        assert relay.counters["copies"] == 1
        port.send(b"c")
        port.flush()
        await until(lambda: port.found == [b"a", b"b", b"c"])
        assert relay.counters["copies"] == 1


@in_a_loop
async def test_only_a_datagram_without_a_copy_is_followed_by_a_probe():
    async with ports(1, datagram_bytes_max=1_000) as (_, port):
        endpoint = port._connection.endpoint
        endpoint.is_lossy = lambda: True
        lane = endpoint.link(RELAY_ID).lanes[endpoint.pdus.number]
        lane.repairing_until = endpoint.clock.now() + ms(600_000)
        lane.link._heartbeat_datagram = probe = Mock(wraps=lane.link._heartbeat_datagram)
        for size, probes in ((10, 0), (700, 1)):
            port.send(bytes(size))
            port.flush()
            assert probe.call_count == probes


@in_a_loop
async def test_a_group_recovers_what_broken_connections_lost():
    async with fixed_group(3) as (relay, groups):
        told = DeliveryLog(3)
        running = asyncio.create_task(run_until_delivered(groups, told, 300, seed=1))
        for member in (1, 2):
            await until(lambda: len(told.sent[0]) > 20 * member)  # noqa: B023
            relay._endpoint.connections.cut(member)
        await running
        assert told.logs().service() == "ST"
        assert told.logs().is_acyclic()
        assert groups[0].counters()["epoch"] > 0


@in_a_loop
async def test_a_renewed_relay_serves_only_members_that_name_its_new_incarnation():
    async with ports(2, wanted=3) as (relay, port, behind):
        relay.renew(4)
        assert relay.present == 0
        port.use(relay.address, 4)
        await until(lambda: port.relay and behind.counters["of another relay"])
        port.send(b"a")
        port.flush()
        await until(lambda: port.found == [b"a"])
        assert (relay.present, behind.found, behind.replaced) == (1, [], None)


@pytest.mark.parametrize("incarnation", [2, 4])
@in_a_loop
async def test_a_fixed_group_is_notified_that_its_relay_restarted(incarnation):
    async with ports(1) as (relay, port):
        relay.renew(incarnation)
        await until(lambda: port.replaced)
        assert "restarted" in port.replaced


@in_a_loop
async def test_an_unresponsive_relay_is_logged_once(caplog):
    async with ports(1, wanted=3, silence_ns=ms(100), hello_ns=ms(20)) as (relay, port):
        relay.renew(4)
        await until(lambda: "has not responded for" in caplog.text)
        attempts = port.counters["of another relay"]
        await until(lambda: port.counters["of another relay"] > attempts + 3)
        assert port.is_stalled
        relay.renew(3)
        await until(lambda: "is responding again" in caplog.text)
        assert caplog.text.count("has not responded for") == 1


@in_a_loop
async def test_multicasts_that_cannot_be_received_are_reported():
    multicast = RelaySettings(multicast=("239.77.1.2", 7_501))
    async with ports(1, multicast, multicast_interface="203.0.113.1") as (_, port):
        assert "interface 203.0.113.1" in port.refused
        assert port.relay is None


@in_a_loop
async def test_a_malformed_datagram_resets_only_its_connection():
    async with ports(2) as (relay, faulty, other):
        faulty._connection.endpoint.pdus.send(4_096, bytes(30))
        await until(lambda: relay.counters["malformed"])
        other.send(b"a")
        other.flush()
        await until(lambda: other.found == [b"a"])


@in_a_loop
async def test_a_member_of_another_version_is_refused_on_both_sides(monkeypatch, caplog):
    monkeypatch.setattr("orderwire.messaging.total.sockets.frames.VERSION", 3)
    why = "it uses relay protocol 3, the relay 2; upgrade the one that runs the older release"
    async with ports(1) as (_, port):
        assert why in port.refused
    assert f"a member at 127.0.0.1: {why}" in caplog.text
