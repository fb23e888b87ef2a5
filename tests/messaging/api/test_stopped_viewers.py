"""Blocking writers with a healthy reader and a stopped one, in real threads."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest
from loopback import free_members
from polling import DEADLINE_S

from orderwire import EndpointSettings, Fifo, MessagesDroppedError, Topic
from orderwire.net import datagram
from orderwire.sync import Participant

pytestmark = [pytest.mark.network, pytest.mark.serial]

TOPIC = Topic("t", Fifo())


@pytest.fixture
def group(monkeypatch):
    """Yield a writer, two readers, and a lock that stops the second reader's event loop."""
    monkeypatch.setattr(datagram, "SOCKET_BUFFER_BYTES", 212_992)  # Linux's default limit
    members, settings = free_members("ana", "ben", "cem"), EndpointSettings(silence_s=600)
    with ExitStack() as stack:
        ana, ben, cem = (
            stack.enter_context(Participant(name, members=members, settings=settings))
            for name in members
        )
        healthy, viewer = (
            each.reader(TOPIC, zero_copy=True, queue_bytes_max=1 << 30) for each in (ben, cem)
        )
        writer = ana.writer(TOPIC)
        writer.wait_matched(2, DEADLINE_S)
        yield writer, healthy, viewer, cem._inner._endpoint._loop.lock


@pytest.mark.parametrize(
    ("size", "count", "pause_s"), [(25_000_000, 4, 0.1), (200_000, 150, 0.002)]
)
def test_a_paced_writer_skips_the_viewer(group, size, count, pause_s):
    writer, healthy, viewer, stopped = group
    frame = bytes(size)
    with stopped:
        for _ in range(count):
            began = time.monotonic()
            writer.write(frame, timeout_s=DEADLINE_S)
            assert not healthy.take(DEADLINE_S).dropped_before
            time.sleep(pause_s + time.monotonic() - began)  # idle for half the time, at any load
    with pytest.raises(MessagesDroppedError) as dropped:
        writer.flush(DEADLINE_S)
    assert dropped.value.counts == {"cem": count - viewer.pending}


def test_a_camera_may_write_each_frame_from_another_thread(group):
    writer, healthy, viewer, stopped = group
    with stopped:
        for _ in range(8):
            began = time.monotonic()
            with ThreadPoolExecutor() as pool:
                pool.submit(writer.write, bytes(6_000_000), timeout_s=DEADLINE_S).result()
            assert not healthy.take(DEADLINE_S).dropped_before
            time.sleep(0.03 + time.monotonic() - began)
    with pytest.raises(MessagesDroppedError) as dropped:
        writer.flush(DEADLINE_S)
    assert dropped.value.counts == {"cem": 8 - viewer.pending}


@pytest.mark.parametrize("size", [30_000, 2_000_000])
def test_a_flood_waits_for_the_viewer(group, size):
    writer, healthy, viewer, stopped = group
    frame, written = bytes(size), 0
    with stopped, suppress(TimeoutError):
        while written * size < 100_000_000:
            writer.write(frame, timeout_s=0.1)
            written += 1
    assert written * size < 40_000_000
    assert (writer.flush(DEADLINE_S), healthy.pending, viewer.pending) == ({}, written, written)
