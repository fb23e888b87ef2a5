"""Congestion control with random loss, jitter and competing flows, on virtual time."""

import asyncio
import statistics
from random import Random

import pytest
from simulated_network import Link, simulate

from orderwire import DeltaCausal, Topic, Unordered

CAUSAL = DeltaCausal(lifetime_ms=250)


class Cubic:
    """A bulk TCP flow through a link's drop-tail queue, with the window of RFC 9438."""

    SEGMENT_BYTES, BETA, C = 3_000, 0.7, 0.2  # two TCP segments per event

    def __init__(self, link):
        self.link, self.loop = link, asyncio.get_running_loop()
        self.window, self.peak, self.reno = 5, 0, 0
        self.flight = self.delivered = self.reduced_at = 0
        self.running = True
        self._send()

    def _send(self):
        link, now = self.link, self.loop.time()
        while self.running and self.flight < self.window:
            self.flight += 1
            lost = link.free_at - now > link.queue_ms / 1e3
            at = link.arrival(now, 0 if lost else self.SEGMENT_BYTES)
            link.datagrams_free_at = link.free_at
            at += link.random.uniform(0, 0.002)  # in phase with the queue, it never loses
            self.loop.call_at(at + link.delay_ms / 1e3, self._acknowledged, now, lost)

    def _acknowledged(self, sent_at, lost):
        now = self.loop.time()
        self.flight -= 1
        self.delivered += 0 if lost else self.SEGMENT_BYTES
        if lost and sent_at > self.reduced_at:
            self.peak, self.reduced_at = self.window, now
            self.window = self.reno = max(1, self.BETA * self.window)
        elif not self.peak:
            self.window += 1
        elif not lost:
            plateau_s = (self.peak * (1 - self.BETA) / self.C) ** (1 / 3)
            cubic = self.peak + self.C * (now - self.reduced_at - plateau_s) ** 3
            self.reno += 0.26 / self.window
            self.window += min(0.5, max(0, max(cubic, self.reno) - self.window) / self.window)
        self._send()


async def connect(topic, source, *sinks):
    """Return a matched writer, and one list for the samples of all sinks."""
    samples = []
    for sink in sinks:
        sink.reader(topic, callback=samples.append)
    writer = source.writer(topic)
    await writer.wait_matched(len(sinks))
    await asyncio.sleep(0.5)
    return writer, samples


async def publish(writer, size, per_s, seconds, mark=0):
    """Write at a steady rate; return the number of messages."""
    burst = max(1, per_s // 500)
    count = round(per_s * seconds) // burst
    for _ in range(count):
        for _ in range(burst):
            writer.write(bytes([mark]) * size)
        await asyncio.sleep(burst / per_s)
    return count * burst


async def fade(link, fade_ms):
    """Lose all datagrams for a tenth of the time, in bursts of this mean length."""
    loss = link.loss
    while fade_ms:
        await asyncio.sleep(link.random.expovariate(1e3 / (9 * fade_ms)))
        link.loss = 1
        await asyncio.sleep(link.random.uniform(0, 2e-3 * fade_ms))
        link.loss = loss


def over_idle_link(seed, size, per_s, fade_ms=0, lifetime_ms=800, **faults):
    """Return the number of messages that are missing after 3 s, and the median delay."""
    links = {name: Link(**faults, random=Random(f"{name}{seed}")) for name in ("ana", "ben")}

    async def scenario(ana, ben):
        writer, samples = await connect(Topic("t", Unordered(lifetime_ms=lifetime_ms)), ana, ben)
        fading = asyncio.gather(*(fade(link, fade_ms) for link in links.values()))
        count = await publish(writer, size, per_s, 3)
        await asyncio.sleep(1)
        fading.cancel()
        await asyncio.wait([fading])
        fading.exception()
        assert links["ben"].losses or not faults.get("loss")
        return count - len(samples), statistics.median(sample.delay_ms for sample in samples)

    return simulate(scenario, links)


def compete_with_cubic(size, head_start_s=0, offered=1.2, order=CAUSAL, seconds=5, **faults):
    """Return the shares of the link that arrive in time and that TCP gets, and the median delay."""
    link = Link(**{"megabits": 20, **faults})
    capacity = link.megabits * 1e6 / 8
    per_s = round(offered * capacity / size)

    async def scenario(ana, ben):
        writer, samples = await connect(Topic("video", order), ana, ben)
        tcp = Cubic(link)
        await asyncio.sleep(head_start_s)
        await publish(writer, size, per_s, 1)
        tcp.delivered = 0
        await publish(writer, size, per_s, seconds, mark=1)
        tcp.running, tcp_share = False, tcp.delivered / seconds / capacity
        await asyncio.sleep(0.3)
        delays = [sample.delay_ms for sample in samples if sample.data[0]]
        return len(delays) * size / seconds / capacity, tcp_share, statistics.median(delays or [0])

    return simulate(scenario, {"ana": Link(delay_ms=link.delay_ms), "ben": link})


JITTERY = {"loss": 0.1, "delay_ms": 15, "jitter_ms": 15}


@pytest.mark.parametrize(
    ("seed", "size", "per_s", "faults"),
    [
        (0, 1_000, 500, {**JITTERY, "loss": 0.2}),
        (2, 1_000, 1_000, JITTERY),
        (0, 1_000, 500, {"delay_ms": 15, "jitter_ms": 5, "fade_ms": 20}),
        (1, 1_000, 500, {"delay_ms": 15, "fade_ms": 60}),
        (0, 1_000, 500, {"loss": 0.1, "delay_ms": 2, "jitter_ms": 4}),
        (0, 1_000, 500, {"loss": 0.05, "delay_ms": 40, "jitter_ms": 25}),
        (0, 5_000, 100, JITTERY),
        (0, 1_200, 2_000, {**JITTERY, "loss": 0.05, "jitter_ms": 8}),
    ],
    ids=str,
)
def test_an_idle_lossy_link_delivers_everything(seed, size, per_s, faults):
    missing, delay_ms = over_idle_link(seed, size, per_s, **faults)
    assert missing == 0
    assert delay_ms < 1.5 * (faults["delay_ms"] + faults.get("jitter_ms", 0))


@pytest.mark.parametrize(
    ("size", "faults"),
    [
        (1_200, {"megabits": 5}),
        (20_000, {}),
        (100_000, {"delay_ms": 15}),
        (1_200, {"head_start_s": 2}),
    ],
    ids=str,
)
def test_frames_and_a_bulk_tcp_flow_share_the_link(size, faults):
    in_time, tcp, _ = compete_with_cubic(size, **faults)
    assert in_time > 0.3
    assert tcp > 0.3


async def queue_ms(link, writer, size, per_s, seconds):
    """Publish, and return the median length of the link's queue."""
    loop, lengths = asyncio.get_running_loop(), []
    for _ in range(10 * seconds):
        await publish(writer, size, per_s, 0.1)
        lengths.append(1e3 * (link.free_at - loop.time()))
    return statistics.median(lengths)


def test_the_queue_shrinks_again_when_the_tcp_flow_ends():
    link = Link(megabits=5, queue_ms=100)

    async def scenario(ana, ben):
        writer, _ = await connect(Topic("video", CAUSAL), ana, ben)
        tcp = Cubic(link)
        await publish(writer, 1_200, 600, 3)
        tcp.running = False
        await publish(writer, 1_200, 600, 4)
        assert await queue_ms(link, writer, 1_200, 600, 1) < 35

    simulate(scenario, {"ana": Link(), "ben": link})


def test_flows_behind_one_bottleneck_do_not_compete_with_each_other():
    link = Link(megabits=6, queue_ms=500)

    async def scenario(ana, *sinks):
        writer, _ = await connect(Topic("video", CAUSAL), ana, *sinks)
        assert await queue_ms(link, writer, 1_200, 250, 5) < 60

    simulate(scenario, {"ana": Link(), "ben": link, "cem": link, "dan": link})


def test_an_overloaded_shallow_queue_is_not_taken_for_random_loss():
    link = Link(megabits=5, queue_ms=5, delay_ms=15)

    async def scenario(ana, ben):
        writer, samples = await connect(Topic("video", CAUSAL), ana, ben)
        count = await publish(writer, 1_200, 625, 4)
        assert len(samples) > 0.55 * count
        assert link.overflows < 0.9 * count

    simulate(scenario, {"ana": Link(delay_ms=15), "ben": link})
