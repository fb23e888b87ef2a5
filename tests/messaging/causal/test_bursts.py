"""The burst format, and the numbers and timestamps that cores give to bursts."""

import random

import pytest

from orderwire.base import Indicate, RemoteProtocolError
from orderwire.messaging.causal.core.bursts import (
    BURST_SAMPLES_MAX,
    BurstBuilder,
    BurstCursor,
    messages_of,
    split,
)
from orderwire.messaging.causal.core.catalog import ALGORITHMS
from orderwire.messaging.causal.core.pdu import Burst, Delivered, DiscardReason, Multicast
from orderwire.messaging.causal.core.settings import OrderingSettings

START = 1_800_000_000_000_000_000


def build(times, number=0, stamp=START):
    builder = BurstBuilder(1_000)
    builder.start(number, stamp, 60_000)
    for index, now in enumerate(times):
        builder.add(b"\x02", b"x" * (index % 5), None, None, None, START + now, False)
    return Burst(b"".join(builder.finish()), 0b10, len(times), builder.stamp)


def test_each_message_keeps_its_number_timestamp_and_deadline():
    burst = build([0, 300, 5_400, 5_900])
    whole = Delivered(0, 7, burst.stamp, START + 10_001, burst.payload, 0b10, 11)
    parts = [each[0] for each in split(whole, messages_of(burst.payload, burst.stamp), 10_000)]
    assert [part.number for part in parts] == [7, 8, 9, 10]
    assert [part.stamp - START for part in parts] == [0, 1, 5_000, 5_001]
    assert parts[0].reason is DiscardReason.LATE
    assert [part.payload for part in parts[1:]] == [b"x", b"xx", b"xxx"]
    assert sum(part.control_bytes for part in parts) == 11


def test_timestamps_do_not_outrun_the_clock_at_ten_million_messages_per_second():
    times = range(0, 100 * BURST_SAMPLES_MAX, 100)
    assert build(times).stamp - START - times[-1] <= 1_000


@pytest.mark.parametrize("view", [bytes, memoryview])
@pytest.mark.parametrize("seed", range(5))
def test_any_mix_of_fields_is_read_as_it_was_written(seed, view):
    rng, builder, written = random.Random(seed), BurstBuilder(1_000), []
    builder.start(0, START, 1 << 20)
    topics, index, place = [b"\0", b"\2", b"\x81\0name"], -1, 0
    for at in range(200):
        optional = [rng.choice([None, b"", rng.randbytes(200)]) for _ in range(3)]
        fields = rng.choice(topics), rng.randbytes(rng.choice([0, 127, 128, 17_000])), *optional
        shared = at > 0 and rng.random() < 0.3
        builder.add(*fields, START + 400 * at, shared)
        index, place = (index, place + 1) if shared else (index + 1, 0)
        written.append((*fields, builder.stamp, index, place))
    cursor, read = BurstCursor(view(b"".join(builder.finish())), builder.stamp), []
    while cursor.advance():
        fields = cursor.topic, cursor.data(), cursor.key, cursor.headers, cursor.meta
        read.append((*fields, cursor.stamp, cursor.index, cursor.place))
    assert read == written


@pytest.mark.parametrize("room", [120, 1_200, 60_000])
@pytest.mark.parametrize("size", [0, 3, 70])
def test_a_burst_fills_but_does_not_exceed_its_size_limit(room, size):
    builder = BurstBuilder(1_000)
    builder.start(0, START, room)
    while builder.fits(1, size + 1):
        builder.add(b"\x02", bytes(size), None, None, None, START, False)
    samples, length = builder.samples, len(b"".join(builder.finish()))
    assert length <= room
    assert samples == BURST_SAMPLES_MAX or length > room - size - 30


@pytest.mark.parametrize("name", [name for name, entry in ALGORITHMS.items() if entry.bursts])
def test_a_core_continues_after_the_last_message(name):
    core = ALGORITHMS[name].create(0, OrderingSettings(members=2, lifetime_ns=10**9))

    def submit(command):
        (sent,) = [e.indication for e in core.submit(command, START) if isinstance(e, Indicate)]
        return sent.number, sent.stamp - START

    assert submit(Multicast(b"", 0b10)) == (0, 0)
    assert submit(build([0] * 3, *core.upcoming(START))) == (1, 2_000)
    assert submit(Multicast(b"", 0b10)) == (4, 3_000)


def test_a_truncated_or_extended_burst_is_rejected():
    burst = build(range(0, 9_000, 1_500))
    for payload in (*(burst.payload[:n] for n in range(len(burst.payload))), burst.payload * 2):
        with pytest.raises(RemoteProtocolError):
            messages_of(payload, burst.stamp)
    with pytest.raises(RemoteProtocolError, match="older than its timestamp"):
        messages_of(burst.payload, 1)


def test_the_all_to_all_path_of_bounded_jang_sends_the_same_pdus(monkeypatch):
    def run():
        rng, sent, flying = random.Random(2), [], []
        settings = OrderingSettings(members=4, lifetime_ns=200_000)
        cores = [ALGORITHMS["bounded-jang"].create(me, settings) for me in range(4)]
        for now in range(START, START + 5_000_000, 5_000):
            me, to = rng.randrange(4), 0b1111 if rng.random() < 0.8 else rng.randrange(1, 16)
            sent.append(cores[me].submit(Multicast(b"x", to), now))
            flying += [(me, each) for each in sent[-1] if not isinstance(each, Indicate)]
            while len(flying) > 5:
                source, send = flying.pop(rng.randrange(len(flying)))
                cores[send.to].receive(source, send.pdu, now)
        return sent

    fast = run()
    monkeypatch.setattr(
        "orderwire.messaging.causal.core.bounded_jang._shared_by_all", lambda *_: False
    )
    assert fast == run()
