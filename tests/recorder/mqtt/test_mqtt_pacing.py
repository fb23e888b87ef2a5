"""How often the MQTT bridge syncs its spool, with a simulated server and virtual time."""

import math
import random
from collections import deque

import pytest

from orderwire.recorder.mqtt.pacing import Pacer

SECONDS, SYNC_S = 30, 0.002


def simulate(times, window, interval_s):
    """Return the syncs per second, and the longest time that the server queued a message."""
    pacer, queue = Pacer(interval_s), deque(times)
    now = longest = syncs = 0
    while queue:
        until = math.inf
        for _ in range(window):
            if not queue or queue[0] > until:
                break
            now = max(now, queue[0])
            longest = max(longest, now - queue.popleft())
            pacer.add(100, now)
            until = now + pacer.delay_s(now)
        pacer.end_batch(until)
        now, syncs = until + SYNC_S, syncs + 1
    return syncs / SECONDS, longest


def evenly(rate):
    return [n / rate for n in range(SECONDS * rate)]


def traffic(shape):
    """Twenty topics at 10 Hz."""
    if shape == "random":
        rng = random.Random(1)
        return sorted(rng.uniform(0, SECONDS) for _ in range(SECONDS * 200))
    return evenly(200) if shape == "even" else [t + n / 1e4 for t in evenly(10) for n in range(20)]


@pytest.mark.parametrize("shape", ["even", "random", "bursts"])
@pytest.mark.parametrize(
    ("window", "interval_s", "needed"),
    [(4_096, 0.1, 10), (20, 0.1, 10), (4_096, 1, 1), (20, 1, 10)],
)
def test_messages_share_syncs(shape, window, interval_s, needed):
    syncs, _ = simulate(traffic(shape), window, interval_s)
    assert syncs <= 1.2 * needed


@pytest.mark.parametrize("interval_s", [0.1, 1])
@pytest.mark.parametrize("window", [1, 20])
def test_a_small_window_keeps_its_throughput(window, interval_s):
    rate = int(0.8 * window / SYNC_S)
    _, longest_s = simulate(evenly(rate)[:20_000], window, interval_s)
    assert longest_s * rate < 500  # half of Mosquitto's default queue


@pytest.mark.parametrize(
    ("rate", "batch_s", "pauses"), [(20, 0.1, False), (1_000, 0.1, True), (10_000, 0.002, False)]
)
def test_reads_are_delayed_only_in_a_fast_flow_with_a_large_window(rate, batch_s, pauses):
    pacer = Pacer(0.1)
    pacer.end_batch(-batch_s)
    pacer.end_batch(0)
    delays = [pacer.read_pause_s(1, number / rate) for number in range(50)]
    assert (delays[0], delays[-1] > 0) == (0, pauses)
