"""Participants in two network namespaces, with the kernel's rate limits, MTUs and filters."""

import asyncio
import contextlib
import statistics
import time

import pytest
from namespaces import INTERFACE, network
from polling import DEADLINE_S
from protocol_harness.endpoints import run, until

from orderwire import DeltaCausal, Fifo, Participant, Topic
from orderwire.net.datagram import DatagramSocket, open_socket

pytestmark = [pytest.mark.network, pytest.mark.needs("root")]

FIFO = Topic("t", Fifo())


@pytest.fixture
def hosts():
    with network(2) as (near, far), near.entered():
        yield near, far


@contextlib.asynccontextmanager
async def matched(hosts, topic, **options):
    """Yield ana's writer and ben's samples. Ben opens no connection, so one loop serves both."""
    near, far = hosts
    members = {"ana": f"{near.address}:7400", "ben": f"{far.address}:7400"}
    ana, ben = (Participant(name, members=members, insecure=True, **options) for name in members)
    async with contextlib.AsyncExitStack() as stack:
        with far.entered():
            await stack.enter_async_context(ben)
        await stack.enter_async_context(ana)
        samples = []
        ben.reader(topic, callback=samples.append)
        writer = ana.writer(topic)
        await writer.wait_matched(timeout_s=DEADLINE_S)
        yield writer, samples


@pytest.mark.serial
def test_an_overloaded_link_keeps_delivering(hosts):
    hosts[0].limit(20)

    async def test():
        async with matched(hosts, Topic("t", DeltaCausal(lifetime_ms=500))) as (writer, samples):
            began = time.monotonic()
            for index in range(120):
                writer.write(bytes(150_000))
                await asyncio.sleep(began + (index + 1) / 30 - time.monotonic())
            await writer.flush(DEADLINE_S)
            ages = [sample.delay_ms for sample in samples if sample.number >= 60]
            assert len(ages) >= 15  # the link has room for 32
            assert statistics.median(ages) < 450

    run(test())


@pytest.mark.parametrize(
    ("dropped", "logged"),
    [
        ("ip protocol udp ip length > 1280", "member ben; limiting them to 1252 bytes"),
        ("ip protocol udp", "UDP does not reach member ben"),
    ],
)
def test_messages_pass_a_black_hole(hosts, dropped, logged, caplog):
    hosts[1].drop(dropped)
    payloads = [bytes([index]) * 1_300 for index in range(100)]

    async def test():
        async with matched(hosts, FIFO) as (writer, samples):
            for payload in payloads:
                writer.write(payload)
            await until(lambda: [sample.data for sample in samples] == payloads)

    run(test())
    assert logged in caplog.text


def test_a_listed_member_continues_at_a_changed_address(hosts, caplog):
    near = hosts[0]

    async def test():
        async with matched(hosts, FIFO) as (writer, samples):
            near.run(f"ip addr flush dev {INTERFACE}")
            near.run(f"ip addr add 10.77.0.9/24 dev {INTERFACE}")
            await until(lambda: f"no longer has the IP address {near.address}" in caplog.text)
            await until(lambda: writer.write(b"moved") and samples)

    run(test())
    assert "UDP does not reach" not in caplog.text


def test_a_refused_segmented_send_does_not_affect_receiving(hosts):
    async def test():
        udp, offload = open_socket(("127.0.0.1", 0))
        other, _ = open_socket(("127.0.0.1", 0))
        got = []
        one, two = (
            DatagramSocket(
                each,
                offload=offload,
                received=lambda data, *_: got.append(len(data)),
                drained=lambda: None,
                now=time.monotonic_ns,
            )
            for each in (udp, other)
        )
        with contextlib.closing(one), contextlib.closing(two):
            hosts[0].run("ip link set lo mtu 1400")
            one.send([bytes(1_450)] * 2, other.getsockname())
            two.send([bytes(1_000)] * 20, udp.getsockname())
            await until(lambda: sum(got) == 22_900)
            assert sorted(got) == [1_000] * 20 + [1_450] * 2

    run(test())
