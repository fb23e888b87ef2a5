"""Participants behind bottlenecks, black holes and outages, on virtual time."""

import asyncio
import logging
import statistics
from functools import partial
from random import Random

import pytest
from simulated_network import Link, simulate

from orderwire import (
    BufferFullError,
    DeltaCausal,
    Fifo,
    LocalProtocolError,
    MessagesDroppedError,
    Published,
    SelectiveTotal,
    Topic,
    Unordered,
)
from orderwire.messaging.transport import channel
from orderwire.messaging.writer import write_with_backpressure

CAUSAL = DeltaCausal(lifetime_ms=250)


async def connect(topic, source, *sinks):
    """Return a matched writer, and for each sink the list of its samples."""
    received = [[] for _ in sinks]
    for sink, samples in zip(sinks, received, strict=True):
        sink.reader(topic, callback=samples.append)
    writer = source.writer(topic)
    await writer.wait_matched(len(sinks))
    await asyncio.sleep(0.5)
    return writer, *received


async def publish(writer, numbers, size, per_s, burst=1):
    for number in numbers:
        writer.write(number.to_bytes(4).ljust(size))
        if number % burst == 0:
            await asyncio.sleep(burst / per_s)


def numbers(samples):
    return [int.from_bytes(sample.data[:4]) for sample in samples]


def assert_gaps_are_exact(samples):
    expected = 0
    for number, sample in zip(numbers(samples), samples, strict=True):
        assert sample.dropped_before == number - expected
        expected = number + 1


@pytest.mark.parametrize(
    ("order", "size", "faults"),
    [
        (CAUSAL, 100_000, {"megabits": 20}),
        (Unordered(lifetime_ms=250), 100_000, {"megabits": 20, "delay_ms": 30}),
        (Fifo(lifetime_ms=250), 20_000, {"megabits": 20}),
        (CAUSAL, 20_000, {"megabits": 20, "queue_ms": 5}),
        (CAUSAL, 60_000, {"megabits": 20, "delay_ms": 20}),
        (CAUSAL, 500_000, {"megabits": 100}),
        (CAUSAL, 1_200, {"megabits": 2, "queue_ms": 2_000}),
        (CAUSAL, 1_000, {"megabits": 20}),
        (CAUSAL, 300, {"megabits": 6}),
        (CAUSAL, 200, {"megabits": 5}),
        (CAUSAL, 3_000, {"megabits": 20}),
        (CAUSAL, 1_200, {"megabits": 5, "loss": 0.02}),
        (Unordered(lifetime_ms=250), 1_200, {"megabits": 10, "queue_ms": 5}),
        (Unordered(lifetime_ms=250), 1_200, {"megabits": 5, "mtu": 0}),
    ],
    ids=str,
)
def test_a_narrow_link_carries_fresh_frames(order, size, faults):
    per_s = round(1.2 * faults["megabits"] * 1e6 / 8 / size)
    count = 3 * per_s

    async def scenario(ana, ben):
        writer, samples = await connect(Topic("video", order), ana, ben)
        await publish(writer, range(count), size, per_s, max(1, per_s // 300))
        await asyncio.sleep(2)
        assert sum(number >= per_s for number in numbers(samples)) >= 0.7 * (count - per_s)
        assert max(sample.delay_ms for sample in samples) <= 250
        assert ana.counters.unsent >= 0.8 * (count - len(samples))
        assert ben.counters.lost + ben.counters.late == count - len(samples)

    simulate(scenario, {"ana": Link(), "ben": Link(**faults)})


def test_waiting_messages_share_datagrams():
    async def scenario(ana, ben):
        writer, samples = await connect(Topic("t", Fifo()), ana, ben)
        await publish(writer, range(2_000), 200, 750)
        await writer.flush()
        assert numbers(samples) == list(range(2_000))
        assert ana._endpoint.sends < 1_400

    simulate(scenario, {"ana": Link(), "ben": Link(megabits=1, queue_ms=2_000)})


@pytest.mark.parametrize("delay_ms", [0.2, 20])
@pytest.mark.parametrize(("size", "burst"), [(1_000, 30), (40_000, 1)])
def test_segments_are_repaired_in_a_few_round_trips(size, burst, delay_ms):
    link = Link(loss=0.02, delay_ms=delay_ms)

    async def scenario(ana, ben):
        writer, samples = await connect(Topic("t", CAUSAL), ana, ben)
        await publish(writer, range(60 * burst), size, 50 * burst, burst)
        await writer.flush()
        assert numbers(samples) == list(range(60 * burst))
        assert max(sample.delay_ms for sample in samples) < 15 + 7 * delay_ms
        assert link.streamed_bytes < 5_000

    simulate(scenario, {"ana": Link(loss=0.02, delay_ms=delay_ms), "ben": link})


@pytest.mark.parametrize("size", [1_000, 60_000])
def test_segments_do_not_flood_a_shallow_queue(size):
    link, count = Link(megabits=10, queue_ms=5), 2_000_000 // size

    async def scenario(ana, ben):
        writer, samples = await connect(Topic("t", Fifo()), ana, ben)
        await publish(writer, range(count), size, 10**8 // size, 100_000 // size)
        await writer.flush(3)
        assert numbers(samples) == list(range(count))
        assert link.overflows < 700  # half of the datagrams

    simulate(scenario, {"ana": Link(), "ben": link})


@pytest.mark.parametrize(
    ("faults", "lifetime_ms", "least", "most"),
    [
        ({"megabits": 10_000}, 2_000, 128 << 10, 512 << 10),
        ({"megabits": 100}, 2_000, 5_000, 12_500),
        ({"megabits": 5}, 2_000, 1_400, 1_420),
        ({"megabits": 10_000, "delay_ms": 20}, 60, 1_400, 1_420),
    ],
    ids=str,
)
def test_a_burst_follows_the_rate_and_the_time_for_repairs(faults, lifetime_ms, least, most):
    async def scenario(ana, ben):
        sender, receiver = (each._endpoint.channel(1, lifetime_ms * 10**6) for each in (ana, ben))
        receiver.attach(lambda *_: None, lambda *_: None, lambda: None)
        await asyncio.sleep(0.5)
        for _ in range(400):
            sender.send(ben.id, bytes(1_400))
        await sender.drain(empty=True)
        assert least <= sender.burst_bytes(1 << ben.id) <= most
        assert sender.burst_bytes(1 << ben.id, lifetime_ns=10**6) <= 1_420
        assert sender.burst_bytes(1 << ana.id) == 0

    simulate(scenario, {"ana": Link(), "ben": Link(**faults)})


def test_the_rate_recovers_when_the_bottleneck_goes():
    link = Link(megabits=5)

    async def scenario(ana, ben):
        writer, samples = await connect(Topic("video", CAUSAL), ana, ben)
        await publish(writer, range(60), 300_000, 30)  # none of these can arrive in time
        link.megabits = 100
        await publish(writer, range(60, 120), 300_000, 30)
        await writer.flush()
        assert numbers(samples)[-45:] == list(range(75, 120))

    simulate(scenario, {"ana": Link(), "ben": link})


@pytest.mark.parametrize(
    ("loss", "seed"), [*((0.1, seed) for seed in range(1, 17)), (0, 12), (0, 13)]
)
def test_random_loss_and_jitter_do_not_throttle(loss, seed):
    async def scenario(ana, ben):
        writer, samples = await connect(Topic("t", Unordered(lifetime_ms=800)), ana, ben)
        await publish(writer, range(1_500), 1_000, 500)
        await asyncio.sleep(1)
        return samples, ana.counters.unsent

    faults = {"loss": loss, "delay_ms": 15, "jitter_ms": 15}
    links = {name: Link(**faults, random=Random(seed)) for name in ("ana", "ben")}
    samples, unsent = simulate(scenario, links)
    assert bool(links["ben"].losses) == bool(loss)
    assert (len(samples), unsent) == (1_500, 0)
    assert sorted(numbers(samples)) == list(range(1_500))
    assert statistics.median(sample.delay_ms for sample in samples) < 40


def test_a_lone_lost_message_is_repaired_in_one_round_trip():
    async def scenario(ana, ben):
        writer, samples = await connect(Topic("t", CAUSAL), ana, ben)
        await publish(writer, range(200), 64, 50)
        repaired = [sample.delay_ms for sample in samples if sample.delay_ms > 0.4]
        assert statistics.median(repaired) < 1

    simulate(scenario, {"ana": Link(), "ben": Link(loss=0.1)})


@pytest.mark.parametrize(("loss", "sends_max"), [(0, 400), (0.02, 750)])
def test_steady_traffic_is_probed_only_while_it_has_losses(loss, sends_max):
    async def scenario(ana, ben):
        writer, samples = await connect(Topic("t", CAUSAL), ana, ben)
        await publish(writer, range(300), 64, 90)
        await writer.flush()
        assert len(samples) == 300
        assert max(sample.delay_ms for sample in samples) < 40
        assert ana._endpoint.sends + ben._endpoint.sends < sends_max
        repaired = [sample.delay_ms for sample in samples if sample.delay_ms > 0.4]
        assert not loss or statistics.median(repaired) < 5

    simulate(scenario, {"ana": Link(), "ben": Link(loss=loss)})


@pytest.fixture
def small_buffers(monkeypatch):
    monkeypatch.setattr(channel, "FULL_BYTES", 1 << 17)
    monkeypatch.setattr(channel, "WAITING_BYTES_MAX", 1 << 18)


@pytest.mark.usefixtures("small_buffers")
@pytest.mark.parametrize("fault", [("stalled", True), ("megabits", 2)], ids=str)
@pytest.mark.parametrize(
    ("order", "size", "per_s"),
    [(Fifo(), 100_000, 30), (Published(algorithm="kshemkalyani-singhal"), 1_200, 500)],
)
def test_a_slow_member_delays_no_other(order, size, per_s, fault, caplog):
    link, count = Link(), 2 * per_s

    async def scenario(ana, ben, cem):
        writer, healthy, slow = await connect(Topic("t", order), ana, ben, cem)
        setattr(link, *fault)
        await publish(writer, range(count), size, per_s)
        link.stalled = False
        with pytest.raises(MessagesDroppedError, match=f": {ana.counters.unsent} for cem"):
            await writer.flush()
        await ana.flush()
        await publish(writer, [count], size, 1)
        assert numbers(healthy) == list(range(count + 1))
        assert max(sample.delay_ms for sample in healthy) < 5
        assert ana.counters.unsent == cem.counters.lost == count + 1 - len(slow) > 0
        assert_gaps_are_exact(slow)

    simulate(scenario, {"ana": Link(), "ben": Link(), "cem": link})
    assert caplog.text.count("member cem is too slow for topic 't'") == 1


@pytest.mark.usefixtures("small_buffers")
def test_each_topic_chooses_to_block_or_drop():
    link = Link()

    async def scenario(ana, ben, cem):
        blocking, *kept = await connect(Topic("a", Fifo(), slow_member="block"), ana, ben, cem)
        dropping, _ = await connect(Topic("b", Fifo(), slow_member="drop"), ana, cem)
        default, _ = await connect(Topic("c", Fifo()), ana, cem)
        unaffected, _ = await connect(Topic("d", Fifo(), slow_member="block"), ana, ben)
        link.stalled = True
        for writer in (blocking, default):
            with pytest.raises(BufferFullError, match=r"Slow members: cem$") as refused:
                await publish(writer, range(100), 20_000, 100)
            assert refused.value.members == ("cem",)
        await publish(dropping, range(20), 20_000, 100)
        assert dropping.write(b"") is None
        assert unaffected.write(b"")
        await asyncio.wait_for(asyncio.gather(dropping.drain(), unaffected.drain()), 0.1)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(blocking.drain(), 1)
        with pytest.raises(LocalProtocolError, match="conflicts with 'block'"):
            ana.writer(Topic("a", Fifo()))
        link.stalled = False
        await blocking.flush()
        assert numbers(kept[0]) == numbers(kept[1]) != []
        assert ana.counters.unsent == cem.counters.lost > 0

    simulate(scenario, {"ana": Link(), "ben": Link(), "cem": link})


@pytest.mark.usefixtures("small_buffers")
def test_a_writer_that_drains_loses_nothing():
    async def scenario(ana, ben, cem):
        writer, fast, slow = await connect(Topic("t", Fifo()), ana, ben, cem)
        for number in range(100):
            await publish(writer, [number], 30_000, 1_000)
            await writer.drain()
        await writer.flush()
        assert numbers(fast) == numbers(slow) == list(range(100))

    simulate(scenario, {"ana": Link(), "ben": Link(), "cem": Link(megabits=10)})


@pytest.mark.usefixtures("small_buffers")
@pytest.mark.parametrize("size", [300, 30_000])
@pytest.mark.parametrize("style", ["blocking", "drain", "sleep"])
def test_a_flood_loses_nothing_to_the_slower_reader(style, size):
    count = 900_000 // size

    async def write(writer, data):
        if style == "blocking":
            return await write_with_backpressure(writer, partial(writer.write, data), None)
        while True:
            try:
                return writer.write(data)
            except BufferFullError:
                await (writer.drain() if style == "drain" else asyncio.sleep(0.01))

    async def scenario(ana, ben, cem):
        writer, fast, slow = await connect(Topic("t", Fifo()), ana, ben, cem)
        for number in range(count):
            await write(writer, number.to_bytes(4).ljust(size))
            if number * size % 15_000 == 0:
                await asyncio.sleep(0.003 if style == "blocking" else 0.0005)
        await writer.flush()
        assert numbers(fast) == numbers(slow) == list(range(count))

    simulate(scenario, {"ana": Link(), "ben": Link(), "cem": Link(megabits=5)})


@pytest.mark.parametrize("key", [None, "k"])
@pytest.mark.parametrize("order", [CAUSAL, Fifo(lifetime_ms=250)], ids=str)
@pytest.mark.parametrize("fault", ["down", "stalled"])
def test_a_missing_batch_counts_each_sample(fault, order, key):
    link = Link()

    async def scenario(ana, ben):
        writer, samples = await connect(Topic("t", order), ana, ben)
        for first in range(0, 100, 10):
            writer.write_many([number.to_bytes(4) for number in range(first, first + 10)], key=key)
            await asyncio.sleep(0.5)
            setattr(link, fault, 20 <= first < 50)
        assert sum(sample.dropped_before for sample in samples) == 100 - len(samples) > 0

    simulate(scenario, {"ana": Link(), "ben": link})


@pytest.mark.parametrize(("order", "policy"), [(Fifo(), "wait"), (SelectiveTotal(), "drop")])
def test_an_impossible_policy_is_refused(order, policy):
    with pytest.raises(LocalProtocolError, match=f"slow_member='{policy}'"):
        Topic("t", order, slow_member=policy)


@pytest.mark.parametrize("fault", ["down", "stalled"])
@pytest.mark.parametrize(
    ("order", "size", "burst"), [(Fifo(), 64, 1), (Unordered(), 70_000, 1), (CAUSAL, 64, 5)]
)
def test_a_reader_learns_the_whole_gap_of_an_outage(order, size, burst, fault, caplog):
    link, drops = Link(), []

    async def scenario(ana, ben):
        writer, samples = await connect(Topic("t", order), ana, ben)
        await publish(writer, range(10), size, 10, burst)
        setattr(link, fault, True)
        await publish(writer, range(10, 210), size, 10, burst)
        setattr(link, fault, False)
        await publish(writer, range(210, 251), size, 10, burst)
        missing = 251 - len(samples)
        assert missing > 50
        assert sum(each.count for each in drops if each.reason in ("lost", "late")) == missing
        assert_gaps_are_exact(samples)

    simulate(scenario, {"ana": Link(), "ben": link}, on_drop=drops.append)
    assert "member ben at 127.0.1.2:7400 is unresponsive" in caplog.text
    assert "not reach" not in caplog.text


@pytest.mark.parametrize("size", [64, 5_000, 100_000])
@pytest.mark.parametrize(
    ("fault", "value", "recovers"),
    [("down", True, True), ("down", True, False), ("stalled", True, True), ("loss", 0.9, True)],
)
def test_flush_counts_the_samples_that_expired_in_flight(fault, value, recovers, size):
    link = Link()

    async def scenario(ana, ben):
        writer, samples = await connect(Topic("t", DeltaCausal(lifetime_ms=50)), ana, ben)
        await publish(writer, range(21), size, 200, 4)
        assert await writer.flush() == {}
        setattr(link, fault, value)
        await publish(writer, range(21, 61), size, 200, 4)
        if recovers:
            setattr(link, fault, 0)
            await publish(writer, range(61, 81), size, 200, 4)
        missed = await writer.flush()
        assert missed.get("ben", 0) == ana.counters.written - len(samples)
        assert missed or (fault, size) == ("loss", 100_000)  # TCP repairs those
        assert await writer.flush() == {}

    simulate(scenario, {"ana": Link(), "ben": link})


def test_flush_does_not_count_samples_that_were_acknowledged_late():
    link = Link()

    async def scenario(ana, ben):
        writer, samples = await connect(Topic("t", DeltaCausal(lifetime_ms=50)), ana, ben)
        link.loss = 1
        await publish(writer, range(40), 64, 200, 4)
        link.loss = 0
        assert (await writer.flush(), len(samples)) == ({}, 40)

    simulate(scenario, {"ana": link, "ben": Link()})


def test_lost_bursts_are_counted_in_samples():
    link, random = Link(loss=0.3, delay_ms=2), Random(1)

    async def scenario(ana, ben):
        writer, samples = await connect(Topic("t", Unordered(lifetime_ms=12)), ana, ben)
        for _ in range(300):
            for _ in range(random.randrange(30)):
                writer.write(bytes(100))
            await asyncio.sleep(0.002)
        link.loss = 0
        await asyncio.sleep(2)
        assert ben.counters.lost + ben.counters.late == ana.counters.written - len(samples) > 0

    simulate(scenario, {"ana": Link(delay_ms=2), "ben": link})


@pytest.mark.parametrize("order", [Fifo(), DeltaCausal(lifetime_ms=2_000)], ids=str)
@pytest.mark.parametrize(
    ("mtu", "size", "logged"),
    [
        (1_280, 1_300, "do not reach member ben; limiting them to 1252 bytes"),
        (600, 200, "do not reach member ben; limiting them to 508 bytes"),
        (0, 64, "UDP does not reach member ben"),
    ],
)
def test_a_black_hole_is_bypassed_until_it_goes(order, mtu, size, logged, caplog):
    caplog.set_level(logging.INFO)
    link = Link()

    async def scenario(ana, ben):
        writer, samples = await connect(Topic("t", order), ana, ben)
        link.mtu = mtu
        await publish(writer, range(150), size, 10, 5)
        assert len(samples) > 140
        link.mtu = 1_500
        await publish(writer, range(150, 180), size, 10, 5)
        streamed = link.streamed_bytes
        await publish(writer, range(180, 200), 1_300, 100)
        assert link.streamed_bytes - streamed < 1_300
        assert numbers(samples) == list(range(200))

    simulate(scenario, {"ana": Link(), "ben": link})
    assert caplog.text.count(logged) == 1
    assert "1472 bytes reach member ben again" in caplog.text
    assert "member ana" not in caplog.text


@pytest.mark.parametrize("size", [9 << 20, 64 << 20])
def test_small_messages_overtake_large_ones(size):
    payload = Random(1).randbytes(1 << 20) * (size >> 20)

    async def scenario(ana, ben):
        bulk, large = await connect(Topic("bulk", Unordered()), ana, ben)
        same, small = await connect(Topic("same", Unordered()), ana, ben)
        other, medium = await connect(Topic("other", Fifo()), ana, ben)
        bulk.write(payload)
        bulk.write(payload)
        for writer, each in ((same, 100), (same, 20_000), (other, 100_000)):
            await publish(writer, range(5), each, 20)
        assert (len(small), len(medium)) == (10, 5)
        assert max(sample.delay_ms for sample in small + medium) < 60
        await bulk.flush()
        assert [sample.data == payload for sample in large] == [True, True]

    simulate(scenario, {"ana": Link(), "ben": Link(megabits=100)})


def test_a_successor_waits_for_a_large_message_however_long_it_takes():
    async def scenario(ana, ben):
        writer, samples = await connect(Topic("t", Fifo()), ana, ben)
        await publish(writer, [0], 4_000_000, 1)
        await publish(writer, [1], 10, 1)
        await writer.flush()
        assert numbers(samples) == [0, 1]
        assert samples[0].delay_ms > 120_000

    simulate(scenario, {"ana": Link(), "ben": Link(megabits=0.25)})


def test_a_transfer_survives_a_sudden_slowdown():
    link = Link(delay_ms=20)

    async def scenario(ana, ben):
        writer, samples = await connect(Topic("t", Fifo()), ana, ben)
        await publish(writer, range(4), 4_000_000, 2)
        link.megabits = 10
        await publish(writer, range(4, 30), 300_000, 5)
        await writer.flush(60)
        assert numbers(samples) == list(range(30))

    simulate(scenario, {"ana": Link(), "ben": link})


def test_messages_survive_a_broken_stream():
    payloads = [Random(size).randbytes(size) for size in (5_000, 1_000_000, 9_000, 10, 200_000)]

    async def scenario(ana, ben):
        writer, samples = await connect(Topic("t", Fifo()), ana, ben)
        for payload in payloads:
            writer.write(payload)
        for pause_s in (0, 0.2):
            await asyncio.sleep(pause_s)
            ana._endpoint.connections.cut(ben.id)
        await writer.flush()
        assert [sample.data for sample in samples] == payloads

    simulate(scenario, {"ana": Link(), "ben": Link(megabits=20)})


@pytest.mark.parametrize("size", [2_000_000, 40_000])
@pytest.mark.parametrize("mtu", [1_500, 0], ids=["udp", "tcp"])
def test_an_urgent_message_in_its_own_ordering_domain_passes_a_backlog(size, mtu):
    async def scenario(ana, ben):
        bulk, images = await connect(Topic("images", Fifo()), ana, ben)
        urgent, alarms = await connect(Topic("alarms", Fifo(domain="urgent")), ana, ben)
        for _ in range(2_000_000 // size):
            bulk.write(bytes(size))
        await asyncio.sleep(0.5)
        urgent.write(b"emergency")
        await ana.flush()
        assert alarms[0].delay_ms < 150
        assert images[-1].delay_ms > 1_500

    simulate(scenario, {"ana": Link(), "ben": Link(megabits=10, mtu=mtu)})
