"""Consecutive writes share a PDU, and behave like separate messages."""

import asyncio
import random
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from functools import wraps
from pathlib import Path

import pytest
from loopback import free_members
from polling import DEADLINE_S, NEVER_S
from protocol_harness.endpoints import until

from orderwire import (
    ClosedError,
    DeltaCausal,
    EndpointSettings,
    Fifo,
    Impairment,
    LocalProtocolError,
    Participant,
    Published,
    Topic,
    Trace,
    Unordered,
)
from orderwire.audit.batch.audit import audit
from orderwire.audit.batch.source import TableSource
from orderwire.audit.verdict import Verdict
from orderwire.messaging.causal.core.pdu import Delivered
from orderwire.messaging.transport.frames import DatagramKind
from orderwire.messaging.transport.streaming import Reassembly
from orderwire.trace import MemorySink
from orderwire_lab.sim.causal.replay import replay_inputs

pytestmark = pytest.mark.network

CAUSAL = DeltaCausal(lifetime_ms=NEVER_S * 1_000)
TOPIC = Topic("t/a", order=Fifo())


def on_loop(test):
    @wraps(test)
    def run(**arguments):
        asyncio.run(asyncio.wait_for(test(**arguments), DEADLINE_S))

    return run


@asynccontextmanager
async def group(*names, **settings):
    members = free_members(*names)
    async with AsyncExitStack() as stack:
        yield [
            await stack.enter_async_context(
                Participant(name, members=members, restarted=False, **settings)
            )
            for name in names
        ]


@asynccontextmanager
async def pair(**settings):
    async with group("ana", "ben", **settings) as (ana, ben):
        reader, writer = ben.reader(TOPIC), ana.writer(TOPIC)
        await writer.wait_matched()
        yield ana, writer, reader


@pytest.mark.parametrize("order", [Unordered(), Fifo(), CAUSAL], ids=lambda order: order.label)
@pytest.mark.parametrize("topics", [1, 2])
@on_loop
async def test_results_samples_and_counters_are_per_message(order, topics):
    async with group("ana", "ben") as (ana, ben):
        reader = ben.reader("t/*", order=order)
        writers = [ana.writer(Topic(f"t/{n}", order=order)) for n in range(topics)]
        for writer in writers:
            await writer.wait_matched()
        written = [writers[n % topics].write(b"%04d" % n) for n in range(2_000)]
        counters = ana.counters
        assert (counters.written, counters.copies, counters.payload_bytes) == (2_000, 2_000, 8_000)
        samples = sorted([await reader.read() for _ in written], key=lambda each: each.stamp)
        assert [(each.topic, each.data, each.number, each.place) for each in samples] == [
            (f"t/{n % topics}", b"%04d" % n, n, 0) for n in range(2_000)
        ]
        assert [(s.number, s.stamp) for s in samples] == [(w.number, w.stamp) for w in written]
        assert len({each.stamp for each in written}) == 2_000
        assert ben.counters.delivered == reader.counters.handed_over == 2_000
        assert 0 < ana.counters.control_bytes < 4_000  # a PDU's header alone takes ten bytes


class LosesFirstLarge:
    """Loses the first datagram with many messages to each member."""

    def __init__(self):
        self.hit = set()

    def fate(self, to, data):
        if len(data) < 500 or to in self.hit:
            return (0,)
        self.hit.add(to)
        return ()


@pytest.mark.parametrize(
    "order", [Unordered(), Fifo(), CAUSAL, Published(algorithm="jang-delta")], ids=repr
)
@on_loop
async def test_topics_with_different_readers_share_a_burst(order, monkeypatch):
    monkeypatch.setattr("orderwire.messaging.bursts.sending.SPAN_NS_MAX", 3 * 10**9)
    monkeypatch.setattr("orderwire.messaging.bursts.sending.LONE_AFTER_NS", 60 * 10**9)
    rng, names = random.Random(4), ("ana", "ben", "carl")
    audiences = ["b", "c", "bc", "a", "ac"]
    async with group(*names, impairment=LosesFirstLarge()) as members:
        ana, expected = members[0], {name: [] for name in names}
        readers = {each.name: [each.reader(f"{each.name[0]}/*", order=order)] for each in members}
        readers["carl"].append(members[2].reader("*/c", order=order))
        writers = [ana.writer(Topic(f"{each[0]}/{each[1:] or 'x'}", order)) for each in audiences]
        for writer, audience in zip(writers, audiences, strict=True):
            await writer.wait_matched(len(audience))
        copies = 0
        for count in range(1_000):
            at, data = rng.randrange(len(writers)), b"%d" % count
            batch = [data] * rng.choice((1, 1, 1, 3))
            writer = writers[at]
            (written,) = writer.write_many(batch) if batch[1:] else [writer.write(data, key=data)]
            copies += written.members
            for name in names:
                if name[0] in audiences[at]:
                    expected[name] += [
                        (written.number, written.stamp, data, n) for n in range(len(batch))
                    ]
        assert await ana.flush(DEADLINE_S) == {}
        assert ana.counters.retransmitted > 0
        assert (ana.counters.written, ana.counters.copies) == (1_000, copies)
        assert ana.counters.control_bytes < 3_000  # a PDU's header alone takes ten bytes
        for member in members:
            samples = [s for each in readers[member.name] for s in iter(each.read_nowait, None)]
            assert (
                sorted((s.number, s.stamp, s.data, s.place) for s in samples)
                == expected[member.name]
            )
            assert member.counters.unclaimed == 0


@pytest.mark.parametrize("local", [False, True])
@on_loop
async def test_a_lone_message_is_sent_before_write_returns(local, monkeypatch):
    monkeypatch.delenv("ORDERWIRE_LOCAL_LINK", raising=False)
    async with pair(settings=EndpointSettings(local=local)) as (ana, writer, reader):
        link = ana._endpoint.link(1)
        await until(lambda: (link.local is not None) == local)
        before = ana._endpoint.sends
        writer.write(b"now")
        assert [
            lane.outbound.next_to_send for lane in link.lanes.values() if lane.outbound.sent_packets
        ] == [1]
        assert not link.local.socket.unsent if local else ana._endpoint.sends > before
        assert (await reader.read()).data == b"now"


@on_loop
async def test_an_open_burst_does_not_bypass_the_writers_checks():
    async with pair() as (ana, writer, reader):
        for _ in range(3):
            writer.write(b"x")
        with ThreadPoolExecutor(1) as pool, pytest.raises(LocalProtocolError, match="thread"):
            pool.submit(writer.write, b"x").result()
        local, reused = ana.reader(TOPIC), bytearray(b"y")
        assert writer.write(reused).number == local.read_nowait().number == 3
        reused[0] = 0
        local.close()
        writer.write(type("Subclass", (bytes,), {})(b"z"))
        writer.close()
        with pytest.raises(ClosedError):
            writer.write(b"x")
        await ana.close()
        assert b"".join([(await reader.read()).data for _ in range(5)]) == b"xxxyz"


@on_loop
async def test_a_failed_deferred_send_is_raised_and_counted(monkeypatch):
    def fail(*_, **__):
        raise MemoryError("no buffer")

    monkeypatch.setattr("orderwire.messaging.bursts.sending.SPAN_NS_MAX", 4 * 10**9)
    monkeypatch.setattr("orderwire.messaging.bursts.sending.LONE_AFTER_NS", 60 * 10**9)
    async with pair() as (ana, writer, reader):
        writer.write(b"first")
        with monkeypatch.context() as broken:
            broken.setattr(writer._domain._host, "submit", fail)
            writer.write(b"a")
            writer.write(b"b")
            writer._domain.coalescer.flush()
        with pytest.raises(LocalProtocolError, match=r"2 messages .* could not be sent: no buffer"):
            await writer.flush()
        assert ana.counters.unconfirmed == 2
        writer.write(b"last")
        assert [(await reader.read()).data for _ in range(2)] == [b"first", b"last"]


@pytest.mark.parametrize("order", [CAUSAL, Published(algorithm="jang-delta")], ids=["Δ", "plain"])
@pytest.mark.parametrize("traced", [False, True])
@on_loop
async def test_answers_follow_questions_and_the_run_audits_and_replays(order, traced, tmp_path):
    sink, rng, count = MemorySink(), random.Random(3), 300
    question, answer = (Topic(f"t/{name}", order=order) for name in "qa")
    async with group(
        *("ana", "ben", "carl"),
        impairment=Impairment(seed=5, delay_ms=1, jitter_mean_ms=3, loss_ratio=0.1),
        trace=Trace(run="r", sink=sink) if traced else None,
        record=tmp_path,
    ) as (ana, ben, carl):
        asking, answering = ana.writer(question), ben.writer(answer)
        ben.reader(question, callback=lambda sample: answering.write(sample.data, key="k"))
        ana.reader(question)
        reader = carl.reader("t/*", order=order)
        await asking.wait_matched(3)
        await answering.wait_matched()
        for number in range(count):
            asking.write(b"%d" % number)
            if rng.random() < 0.1:
                await asyncio.sleep(0.001)
        samples = [await reader.read() for _ in range(2 * count)]
        assert ana.counters.retransmitted + ben.counters.retransmitted > 0
    asked = {}
    for each in samples:
        if each.topic == "t/q":
            asked[each.data] = each.stamp
        else:
            assert asked[each.data] < each.stamp
    assert [(each.number, each.stamp) for each in deliveries(*tmp_path.glob("carl-*"))] == [
        (each.number, each.stamp) for each in samples
    ]
    if traced:
        assert audit(TableSource(sink.table()))[0].verdict is Verdict.VALID


@pytest.mark.parametrize("limit", [{"queue_samples_max": 150}, {"queue_bytes_max": 450}], ids=str)
@on_loop
async def test_queue_limits_count_the_samples_of_a_burst(limit):
    async with group("ana", "ben") as (ana, ben):
        reader, writer = ben.reader(TOPIC, **limit), ana.writer(TOPIC)
        await writer.wait_matched()
        for first, pending, oldest in ((0, 100, 0), (100, 150, 50)):
            for number in range(first, first + 100):
                writer.write(b"%03d" % number)
            await writer.flush()
            assert reader.pending == pending
            assert [reader.read_nowait().number for _ in range(2)] == [oldest, oldest + 1]
        assert reader.counters.dropped == 48


@on_loop
async def test_a_participant_that_floods_still_receives():
    async with group("ana", "ben") as (ana, ben):
        stop, numbers = Topic("t/stop", order=Fifo()), []
        ben.reader(TOPIC, callback=lambda sample: numbers.append(sample.number))
        stopped, stopping, writer = ana.reader(stop), ben.writer(stop), ana.writer(TOPIC)
        await writer.wait_matched()
        await stopping.wait_matched()
        while not stopped.pending:
            last = [writer.write(b"x") for _ in range(32)][-1]
            if len(numbers) > 3_000:
                stopping.write(b"")
            await asyncio.sleep(0)
        await writer.flush()
        await ben.drain()
    assert numbers == list(range(last.number + 1))


@on_loop
async def test_a_path_probe_does_not_flush_the_socket_into_a_readers_queue():
    async with group("ana", "ben") as (ana, ben):
        reader = ben.reader(TOPIC, callback=lambda _: None, queue_samples_max=1_000)
        writer = ana.writer(TOPIC)
        await writer.wait_matched()
        for _ in range(5):
            writer.write_many([bytes(40)] * 500)
        ben._endpoint._over_stream(ana.id, memoryview(bytes([DatagramKind.PROBE]).ljust(40, b"\0")))
        assert reader.pending == reader.counters.dropped == 0


def test_a_held_large_message_survives_the_next_one():
    reassembly = Reassembly()
    held = reassembly.add(0, 4, memoryview(b"held"))[1:]
    buffer = weakref.ref(reassembly.add(0, 4, memoryview(b"next")).obj)
    assert reassembly.add(0, 4, memoryview(b"last")).obj is buffer()
    assert held == b"eld"


@on_loop
async def test_large_messages_keep_their_order_and_arrive_as_bytes():
    large = random.Random(1).randbytes(1_200_000)
    messages = [(b"a", None), (b"b", None), (large, None), (large[::-1], b"k"), (b"c", None)]
    async with pair() as (_, writer, reader):
        for data, key in messages:
            writer.write(data, key=key)
        samples = [await reader.read() for _ in messages]
    assert [(each.data, each.key) for each in samples] == messages
    assert {type(each.data) for each in samples} == {bytes}


def deliveries(path):
    replayed = replay_inputs(path.read_bytes().splitlines())
    return [each for _, each in replayed.indications if isinstance(each, Delivered)]


def test_a_stored_recording_with_a_burst_replays():
    found = deliveries(Path(__file__).with_name("inputs-v2.jsonl"))
    assert [(each.number, each.payload[1:]) for each in found] == [(n, b"%d" % n) for n in range(5)]
    found = deliveries(Path(__file__).with_name("inputs-v3.jsonl"))
    assert [(each.number, each.payload) for each in found] == [
        *enumerate((b"0", b"1", b"23", b"4"))
    ]


@pytest.mark.parametrize("order", [Fifo(), CAUSAL], ids=lambda order: order.label)
@on_loop
async def test_messages_that_fill_a_datagram_keep_their_order_among_bursts(order):
    rng, topic = random.Random(2), Topic("t", order=order)
    messages = [rng.randbytes(rng.choice((8, 1_024))) for _ in range(300)]
    async with group(
        *("ana", "ben", "carl"),
        settings=EndpointSettings(datagram_bytes_max=1_472),
        impairment=Impairment(seed=1, loss_ratio=0.1),
    ) as members:
        readers, writer = [each.reader(topic) for each in members], members[0].writer(topic)
        await writer.wait_matched(3)
        expected = [(writer.write(data).stamp, n, data) for n, data in enumerate(messages)]
        for reader in readers:
            samples = [await reader.read() for _ in messages]
            assert [(each.stamp, each.number, each.data) for each in samples] == expected
        assert members[0].counters.retransmitted > 0
