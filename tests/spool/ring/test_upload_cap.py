"""The cap and the priorities of a spool's uploads: in virtual time, and behind a proxy."""

import math
import os
import sys
import time
from collections import deque

import pytest
from broker_harness.persistent_topics import asynchronous, persistent
from polling import DEADLINE_S
from spool_harness.counting_proxy import proxied_broker

from orderwire import Participant
from orderwire.spool import sockets, uplink

RATE = 250_000
STEP_S = 0.05
FRAME = 6_000_000


class FakeStream:
    compression_ratio = 1

    def __init__(self, size, count, is_background, wire_ratio):
        self.size, self.is_background, self.wire_ratio = size, is_background, wire_ratio
        self.sizes = deque([size] * count)
        self.produced = self.acknowledged = 0
        self.topic, self.failure, self.producer = "topic", "", None

    @property
    def in_flight(self):
        return self.produced - self.acknowledged

    def produce(self, count):
        self.produced += count
        self.producer.queue += [[self, self.size * self.wire_ratio] for _ in range(count)]


class FakeSocket:
    """Also the producer of its size class."""

    peer = b"broker"

    def __init__(self, marker):
        self.marker = self.identity = marker
        self.queue, self.sent, self.rate = deque(), 0, math.inf

    def traffic(self):
        return sockets.Traffic(self.sent, bool(self.queue), 0.05, self.sent, len(self.queue), 1_400)

    def pace(self, bytes_per_s):
        self.rate = bytes_per_s

    def reset_on_close(self):
        pass

    def limit_sending(self, size):
        pass

    def limit_unsent(self, size):
        pass

    def send(self, size):
        """Return how many of that many bytes it had."""
        left = size
        while self.queue and left > 0:
            stream, remaining = record = self.queue[0]
            record[1], left = remaining - left, max(0, left - remaining)
            if record[1] <= 0:
                self.queue.popleft()
                stream.sizes.popleft()
                stream.acknowledged += 1
        self.sent += size - left
        return size - left


class Link:
    """Connections share it equally. Another client sends a fifth of `RATE` if `has_overhead`."""

    def __init__(self, monkeypatch, *, is_capped, has_overhead=False):
        self.uplink, self.now, self.streams = uplink.Uplink(60), 1_000.0, []
        self.speed, self.has_overhead = 1e9 if is_capped else RATE, has_overhead
        if is_capped:
            self.uplink.limit(RATE)
        self.sockets = {each: FakeSocket(each.marker) for each in self.uplink.classes}
        self.sockets["other"] = FakeSocket(1)
        monkeypatch.setattr(sockets, "sockets_where", lambda it: filter(it, self.sockets.values()))
        monkeypatch.setattr(uplink, "IS_LINUX", True)

    def add(self, size, count=1, *, is_background=False, wire_ratio=1):
        self.streams.append(FakeStream(size, count, is_background, wire_ratio))
        return self.streams[-1]

    def step(self):
        self.now += STEP_S
        self.uplink.collect(self.now)
        if round(self.now / STEP_S) % 5 == 0:
            self.uplink.watch(self.now)
            assert not any(list(each.too_slow(self.now)) for each in self.uplink.large)
        for stream in (each for each in self.streams if each.sizes):
            size_class = self.uplink.class_for(stream)
            stream.producer = self.sockets[size_class]
            self.uplink.produce(stream, size_class, self.now)
        self.sockets["other"].sent += self.has_overhead * STEP_S * RATE / 5
        busy = sorted((it for it in self.sockets.values() if it.queue), key=lambda it: it.rate)
        left = self.speed * STEP_S
        for at, each in enumerate(busy):
            left -= each.send(min(each.rate * STEP_S, left / (len(busy) - at)))

    def rate(self, seconds):
        before = sum(each.sent for each in self.sockets.values())
        for _ in range(round(seconds / STEP_S)):
            self.step()
        return (sum(each.sent for each in self.sockets.values()) - before) / seconds

    def seconds_for(self, stream):
        began = self.now
        while stream.sizes and self.now < began + 200:
            self.step()
        return self.now - began


@pytest.mark.parametrize("is_background", [False, True])
@pytest.mark.parametrize(
    ("sizes", "wire_ratio"),
    [([500], 0.5), ([10_000], 0.05), ([100_000], 1), ([FRAME], 1), ([1_000, 50_000, FRAME], 1)],
)
def test_a_backlog_and_other_clients_together_send_at_the_cap(
    monkeypatch, sizes, wire_ratio, is_background
):
    link = Link(monkeypatch, is_capped=True, has_overhead=True)
    for size in sizes:
        link.add(size, 50_000, is_background=is_background, wire_ratio=wire_ratio)
    for _ in range(3):
        assert link.rate(10) == pytest.approx(RATE, rel=0.1)
        assert link.uplink.progress_at > link.now - 1


@pytest.mark.parametrize("is_capped", [False, True])
@pytest.mark.parametrize("window_size", [1_000, FRAME])
@pytest.mark.parametrize(("size", "count"), [(100, 1), (1_000_000, 1), (10_000, 1_000)])
def test_ordinary_streams_go_first_and_a_window_gets_the_rest(
    monkeypatch, is_capped, window_size, size, count
):
    link = Link(monkeypatch, is_capped=is_capped)
    alone_s = link.seconds_for(link.add(size, count))
    link.add(window_size, 50_000, is_background=True)
    link.rate(3)
    assert link.seconds_for(link.add(size, count)) < 1.15 * alone_s + 2 * STEP_S
    assert link.rate(10) > 0.9 * RATE


@pytest.mark.parametrize("speed", [0.95 * RATE, RATE / 2])
def test_ordinary_streams_also_go_first_on_a_link_below_the_cap(monkeypatch, speed):
    link = Link(monkeypatch, is_capped=True)
    link.speed = speed
    link.add(FRAME, is_background=True)
    link.rate(3)
    assert link.seconds_for(link.add(10_000, 500)) < 1.2 * 5_000_000 / speed


def test_a_backlog_leaves_a_live_stream_its_share_of_the_cap(monkeypatch):
    link = Link(monkeypatch, is_capped=True)
    link.add(16_000, 10_000)
    link.rate(5)
    assert link.seconds_for(link.add(100)) < 0.3
    assert link.seconds_for(link.add(500, RATE // 500)) < 2.5


def test_a_stream_whose_broker_stalls_does_not_block_windows(monkeypatch):
    link = Link(monkeypatch, is_capped=True)
    link.sockets[link.uplink.classes[0]].send = lambda _: 0
    link.add(1_000, 1_000)
    link.add(100_000, 1_000, is_background=True)
    assert link.rate(10) > 0.9 * RATE


def test_an_unpaced_burst_is_repaid_without_a_stall(monkeypatch):
    monkeypatch.setattr(FakeSocket, "pace", lambda *_: None)
    link = Link(monkeypatch, is_capped=True)
    frames = link.add(FRAME, 2, is_background=True)
    link.rate(20)
    assert (frames.acknowledged, link.uplink.progress_at) == (1, link.now)
    assert link.seconds_for(link.add(100)) < 0.3


def test_fast_acknowledgements_are_not_taken_for_compression(monkeypatch):
    link = Link(monkeypatch, is_capped=True)
    stream, small = link.add(1_000, 10_000), link.uplink.classes[0]
    stream.producer = link.sockets[small]
    stream.producer.sent = 200  # the handshake
    for _ in range(20):  # round trips between two readings of the socket
        link.uplink.collect(link.now)
        link.uplink.produce(stream, small, link.now)
        stream.producer.send(FRAME)
    assert 0.2 * RATE < stream.producer.sent < 0.3 * RATE


def test_small_records_that_a_stalled_producer_has_queued_keep_to_the_cap(monkeypatch):
    link = Link(monkeypatch, is_capped=True)
    link.add(1_000, 10_000)
    link.rate(5)
    speed, link.speed = link.speed, 0
    link.rate(0.5)
    link.speed = speed
    assert RATE < link.rate(0.2) < 1.11 * RATE


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux paces a connection")
@asynchronous
async def test_neither_a_large_record_nor_small_ones_exceed_the_cap(tmp_path):
    rate, unpaced_bytes = 2_000_000, 10 * 65_536
    async with (
        proxied_broker(tmp_path / "log") as proxy,
        Participant("robot", brokers=proxy.address, spool=tmp_path / "spool") as robot,
    ):
        writer = robot.writer(persistent("data", record_bytes_max=8 << 20))
        robot._persistent.spool._uplink.limit(rate)
        # After the first large record, its connection exists however slow the machine is.
        for size, count in (300_000, 1), (FRAME, 1), (4_000, 1_000):
            proxy.arrivals.clear()
            began, total = time.monotonic(), 0
            writer.write_many([os.urandom(size)] * count)
            await writer.flush(DEADLINE_S)
            for at, arrived in proxy.arrivals:
                total += arrived
                assert total < 1.1 * rate * (at - began) + unpaced_bytes
            assert total > size * count
