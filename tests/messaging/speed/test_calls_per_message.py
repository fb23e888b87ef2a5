"""Ordinary programs run the ordering protocol and the link per burst, not per message."""

import asyncio
import sys
import threading
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from loopback import free_members
from polling import DEADLINE_S

import orderwire
from orderwire import DeltaCausal, EndpointSettings, Participant, Topic, Unordered, sync
from orderwire._compiled import MODULES, source_of

pytestmark = pytest.mark.network

CAUSAL = DeltaCausal(lifetime_ms=600_000)
OPTIONS = {"restarted": False, "settings": EndpointSettings(datagram_bytes_max=1_472)}
COUNT = 5_000


@dataclass
class Reading:
    celsius: float


@pytest.fixture(autouse=True)
def bursts_do_not_depend_on_speed(monkeypatch):
    monkeypatch.setattr("orderwire.messaging.bursts.sending.SPAN_NS_MAX", 4 * 10**9)
    monkeypatch.setattr("orderwire.messaging.bursts.sending.LONE_AFTER_NS", 60 * 10**9)
    monkeypatch.setattr("orderwire.messaging.domain.ChannelDomain.burst_bytes", lambda *_: 60_000)


@contextmanager
def counting():
    """Count the calls in all new threads, and in this one, of functions that are not compiled."""
    package, compiled = str(Path(orderwire.__file__).parent), {str(source_of(m)) for m in MODULES}
    calls = Counter()

    def profile(frame, event, _):
        file = frame.f_code.co_filename
        if event == "call" and file.startswith(package) and file not in compiled:
            calls[frame.f_code.co_qualname] += 1

    threading.setprofile(profile)
    sys.setprofile(profile)
    try:
        yield calls
    finally:
        sys.setprofile(None)
        threading.setprofile(None)


CASES = {  # topic options, topics, payload, write options, callback, calls at most
    "unordered": ({"order": Unordered()}, 1, bytes(64), {}, True, 2),
    "causal": ({"order": CAUSAL}, 1, bytes(64), {}, True, 2),
    "1 KiB": ({"order": CAUSAL}, 1, bytes(1_024), {}, True, 12),
    "iterated": ({"order": CAUSAL}, 1, bytes(64), {}, False, 4),
    "keyed": ({"order": CAUSAL}, 1, bytes(64), {"key": "k", "headers": {"unit": "bar"}}, True, 2),
    "typed": ({"order": CAUSAL, "type": Reading}, 1, Reading(81.5), {}, True, 4),
    "ten topics": ({"order": CAUSAL}, 10, bytes(64), {}, True, 2),
}


@pytest.mark.parametrize("case", CASES)
def test_asyncio(case):
    qos, count, data, options, callback, calls_max = CASES[case]
    topics, members = [Topic(f"t/{n}", **qos) for n in range(count)], free_members("ana", "ben")

    async def test():
        async with (
            Participant("ana", members=members, **OPTIONS) as ana,
            Participant("ben", members=members, **OPTIONS) as ben,
        ):
            samples = asyncio.Queue()
            readers = [
                ben.reader(each, callback=samples.put_nowait if callback else None)
                for each in topics
            ]
            writers = [ana.writer(each) for each in topics]
            for writer in writers:
                await writer.wait_matched(1, DEADLINE_S)
            with counting() as calls:
                for number in range(COUNT):
                    writers[number % count].write(data, **options)
                for _ in range(COUNT):
                    sample = await (samples.get() if callback else anext(readers[0]))
            assert sample.data == data
            assert 1 <= calls.total() / COUNT < calls_max, calls.most_common(8)

    asyncio.run(test())


@pytest.mark.parametrize("callback", [False, True])
def test_blocking(callback):
    topic, members = Topic("t", order=CAUSAL), free_members("ana", "ben")
    done = threading.Event()
    with (
        counting() as calls,
        sync.Participant("ana", members=members, **OPTIONS) as ana,
        sync.Participant("ben", members=members, **OPTIONS) as ben,
    ):
        last = (lambda sample: sample.number == COUNT - 1 and done.set()) if callback else None
        reader, writer = ben.reader(topic, callback=last), ana.writer(topic)
        writer.wait_matched(1, DEADLINE_S)
        calls.clear()
        for _ in range(COUNT):
            writer.write(bytes(64))
        if callback:
            assert done.wait(DEADLINE_S)
        else:
            assert [reader.take(DEADLINE_S).number for _ in range(COUNT)] == list(range(COUNT))
        assert calls["LoopThread.run"] == 0
        assert calls["CallbackRunner._serve"] == callback


@pytest.mark.parametrize("order", [Unordered(), CAUSAL], ids=lambda order: order.label)
def test_round_trip(order):
    there, back, members = Topic("there", order), Topic("back", order), free_members("ana", "ben")

    async def test():
        async with (
            Participant("ana", members=members, **OPTIONS) as ana,
            Participant("ben", members=members, **OPTIONS) as ben,
        ):
            writer, reader, echo = ana.writer(there), ana.reader(back), ben.writer(back)
            ben.reader(there, callback=lambda sample: echo.write(sample.data) and None)
            await asyncio.gather(
                writer.wait_matched(1, DEADLINE_S), echo.wait_matched(1, DEADLINE_S)
            )
            with counting() as calls:
                for _ in range(200):
                    writer.write(b"ping")
                    assert (await reader.read()).data == b"ping"
            assert 1 <= calls.total() / 200 < 270, calls.most_common(8)

    asyncio.run(test())
