"""Lone messages of real participants take the predicted path, unless that is turned off."""

import itertools
import sys
import threading

import pytest
from certificates import Authority
from loopback import free_members
from polling import DEADLINE_S, Poller

from orderwire import DeltaCausal, EndpointSettings, Fifo, Topic, Unordered, sync
from orderwire._compiled import why_interpreted
from orderwire.messaging.transport.shared_memory import HELD_SLOTS_MAX
from orderwire.net.clock import GroupClock

pytestmark = pytest.mark.network

CAUSAL = DeltaCausal(lifetime_ms=600_000)
DIRECT_WRITES, WRITES_MAX = 50, 5_000


@pytest.fixture(autouse=True)
def every_write_is_lone(monkeypatch):
    monkeypatch.setattr("orderwire.messaging.bursts.sending.LONE_AFTER_NS", 0)


def group(*more, ca=None, **settings):
    """Each reading advances their clock, so a busy machine does not look like a long path."""
    tick = itertools.count(10**9, 2_000).__next__
    clock = GroupClock(monotonic_ns=tick, wall_ns=lambda: 17 * 10**17 + tick())
    names = "ana", "ben", *more
    options = {"members": free_members(*names), "settings": EndpointSettings(**settings)}
    options |= {"clock": clock, "restarted": False}
    return [sync.Participant(n, credentials=ca and ca.credentials(n), **options) for n in names]


def predicted(participant):
    return sum(domain.predicted for domain in participant._inner._domains)


@pytest.mark.skipif(bool(why_interpreted()), reason="interpreted writes always postpone signals")
@pytest.mark.parametrize("local", [True, False])
@pytest.mark.parametrize("order", [CAUSAL, Fifo(), Unordered()], ids=lambda order: order.label)
def test_a_direct_send_runs_no_bytecode_in_which_a_signal_handler_could_run(order, local):
    ana, ben = group(local=local)
    with ana, ben:
        topic, direct, exposed, calls = Topic("t", order), 0, [], []
        writer, reader = ana.writer(topic), ben.reader(topic)
        writer.wait_matched(1, DEADLINE_S)
        loop, counters = ana._owner.loop, writer._inner._domain._counters

        def profile(frame, event, _):
            if event == "call" and "orderwire" in frame.f_globals["__name__"]:
                calls.append(name := frame.f_code.co_qualname)
                if loop.is_inside() and not loop.has_guest and "_wait_for_lock" not in str(calls):
                    exposed.append(name)

        for number in range(WRITES_MAX):
            calls.clear()
            sys.setprofile(profile)
            try:
                written = writer.write(b"x", key=b"k")
            finally:
                sys.setprofile(None)
            direct += not calls and counters.written == number + 1
            sample = reader.take(DEADLINE_S)
            assert (sample.number, sample.stamp, sample.key) == (number, written.stamp, b"k")
            if direct == DIRECT_WRITES:
                break
        assert set(exposed) <= {"SharedLoop._wake"}
        assert direct == DIRECT_WRITES


def interpreted_calls(function, *arguments):
    calls = []

    def profile(frame, event, _):
        if event == "call" and "orderwire" in frame.f_globals["__name__"]:
            calls.append(frame.f_code.co_qualname)

    sys.setprofile(profile)
    try:
        function(*arguments)
    finally:
        sys.setprofile(None)
    return calls


@pytest.mark.skipif(bool(why_interpreted()), reason="interpreted writes always postpone signals")
def test_topics_with_different_readers_are_sent_directly():
    ana, ben, cai = group("cai")
    with ana, ben, cai:
        topics, direct = [Topic(name, CAUSAL) for name in ("left", "right")], 0
        writers = [ana.writer(topic) for topic in topics]
        readers = ben.reader(topics[0]), cai.reader(topics[1])
        for writer in writers:
            writer.wait_matched(1, DEADLINE_S)
        for number in range(WRITES_MAX):
            direct += not interpreted_calls(writers[number % 2].write, b"x")
            assert readers[number % 2].take(DEADLINE_S).number == number
            if direct == DIRECT_WRITES:
                break
        assert direct == DIRECT_WRITES


@pytest.mark.skipif(sys.platform != "linux", reason="local links need Linux")
@pytest.mark.parametrize(
    ("order", "size", "zero_copy"),
    [(CAUSAL, 64 << 10, False), (Fifo(), 300_000, True), (Unordered(), 3 << 20, False)],
)
def test_frames_in_shared_memory_are_predicted_and_their_slots_are_returned(
    order, size, zero_copy, monkeypatch
):
    monkeypatch.delenv("ORDERWIRE_LOCAL_LINK", raising=False)
    ana, ben = group()
    with ana, ben:
        topic, buffer, direct = Topic("t", order), bytearray(size), 0
        writer, reader = ana.writer(topic), ben.reader(topic, zero_copy=zero_copy)
        writer.wait_matched(1, DEADLINE_S)
        link = ana._inner._endpoint.link(ben.id)
        while link.local is None:
            writer.write(b"")
            reader.take(DEADLINE_S)
        for number in range(WRITES_MAX):
            buffer[:] = bytes([number % 256]) * size
            sent, received = predicted(ana), predicted(ben)
            calls = interpreted_calls(writer.write, buffer)
            data = reader.take(DEADLINE_S).data
            assert (data == buffer, type(data)) == (True, memoryview if zero_copy else bytes)
            del data
            if (predicted(ana), predicted(ben)) == (sent + 1, received + 1):
                direct += not calls or bool(why_interpreted())
            if direct == 10:
                break
        assert direct == 10
        assert writer.flush(DEADLINE_S, strict=True) == {}
        Poller().blocking(lambda: not link.local.borrowed)
        assert len(ana._inner._endpoint.pool._slots) <= HELD_SLOTS_MAX


@pytest.mark.skipif(sys.platform != "linux", reason="local links need Linux")
def test_a_direct_send_that_fills_the_socket_is_completed(monkeypatch):
    monkeypatch.delenv("ORDERWIRE_LOCAL_LINK", raising=False)
    ana, ben = group()
    with ana, ben:
        topic, stopped, resume = Topic("t", Fifo()), threading.Event(), threading.Event()
        writer, reader = ana.writer(topic), ben.reader(topic)
        writer.wait_matched(1, DEADLINE_S)
        link = ana._inner._endpoint.link(ben.id)
        while link.local is None:
            writer.write(b"")
            reader.take(DEADLINE_S)
        link.local.socket.shorten_queue()
        ben._owner.post(lambda: stopped.set() or resume.wait(DEADLINE_S))
        assert stopped.wait(DEADLINE_S)
        sent = []
        while not link.local.socket.unsent:
            sent.append(bytes([len(sent)]) * 50_000)
            writer.write(sent[-1])
        assert not writer._inner._domain.channel.predictor.blocked
        resume.set()
        assert [reader.take(DEADLINE_S).data for _ in sent] == sent


def test_encrypted_datagrams_are_predicted(tmp_path):
    ana, ben = group(ca=Authority(tmp_path, "test"), local=False)
    with ana, ben:
        writer, reader = ana.writer(Topic("t", CAUSAL)), ben.reader(Topic("t", CAUSAL))
        writer.wait_matched(1, DEADLINE_S)
        for number in range(20):
            writer.write(b"x")
            assert reader.take(DEADLINE_S).number == number
        assert (predicted(ana), predicted(ben) > 0) == (20, True)


@pytest.mark.parametrize(
    ("setting", "variable", "is_on"), [(True, "", True), (False, "", False), (True, "0", False)]
)
def test_it_can_be_turned_off(setting, variable, is_on, monkeypatch):
    monkeypatch.setenv("ORDERWIRE_PREDICTION", variable)
    ana, ben = group(prediction=setting)
    with ana, ben:
        writer, reader = ana.writer(Topic("t", CAUSAL)), ben.reader(Topic("t", CAUSAL))
        writer.wait_matched(1, DEADLINE_S)
        for number in range(20):
            writer.write(b"x")
            assert reader.take(DEADLINE_S).number == number
        assert (predicted(ana), predicted(ben) > 0) == (20 * is_on, is_on)
