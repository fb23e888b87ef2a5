"""A thread that waits for a sample reads the sockets itself, and leaves nothing unread."""

import os
import selectors
import socket
import sys
import threading

import pytest
from loopback import free_members
from polling import DEADLINE_S, Poller

from orderwire import EndpointSettings, Fifo, Topic, sync
from orderwire.messaging.reader import Reader

pytestmark = [
    pytest.mark.network,
    pytest.mark.skipif(sys.platform != "linux", reason="needs epoll"),
]

WANTED, OTHER = Topic("wanted", Fifo()), Topic("other", Fifo())


@pytest.fixture(params=[False, True], ids=["network", "local"])
def pair(request, monkeypatch):
    monkeypatch.delenv("ORDERWIRE_LOCAL_LINK", raising=False)
    # A heartbeat would make the loop read what a guest has left.
    monkeypatch.setattr("orderwire.messaging.transport.local_link.HEARTBEAT_PAUSE_NS", 10**12)
    options = {"members": free_members("ana", "ben"), "restarted": False}
    options["settings"] = EndpointSettings(local=request.param)
    with sync.Participant("ana", **options) as ana, sync.Participant("ben", **options) as ben:
        until(lambda: bool(ana._inner._endpoint.link(1).local) == request.param)
        yield ana, ben


until = Poller(interval_s=0.001).blocking


def is_polling(participant):
    return participant._owner.loop.guest_input.sleeper is not None


def writer_of(participant, topic):
    writer = participant.writer(topic)
    writer.wait_matched(1, DEADLINE_S)
    return writer


def test_a_callback_thread_receives_its_own_samples(pair, monkeypatch):
    ana, ben = pair
    receivers, taken, put = [], [], Reader.put

    def record(self, samples):
        receivers.append(threading.current_thread().name)
        put(self, samples)

    monkeypatch.setattr(Reader, "put", record)
    ben.reader(WANTED, callback=taken.append)
    writer = writer_of(ana, WANTED)
    while "orderwire-reader" not in receivers:  # the loop reads while the thread is not waiting
        assert len(taken) < 1_000
        writer.write(b"x")
        until(lambda: len(taken) == ana.counters.written and is_polling(ben))


def test_input_that_a_guest_leaves_is_read_by_the_loop(pair):
    ana, ben = pair
    wanted, other = ben.reader(WANTED), ben.reader(OTHER)
    first, second = writer_of(ana, WANTED), writer_of(ana, OTHER)
    guest = threading.Thread(target=wanted.take, args=(DEADLINE_S,))
    guest.start()
    until(lambda: is_polling(ben))
    first.write(b"ends the wait")
    second.write_many([bytes(1_000)] * 2_000 + [bytes(200_000)] * 3)
    guest.join()
    until(lambda: other.pending == 2_003)


def test_a_loop_callback_stays_on_the_loop_while_a_guest_reads(pair):
    ana, ben = pair
    threads, wanted = [], ben.reader(WANTED)
    ben.reader(OTHER, callback=lambda _: threads.append(threading.get_ident()), in_thread=False)
    first, second = writer_of(ana, WANTED), writer_of(ana, OTHER)
    guest = threading.Thread(target=wanted.take, args=(DEADLINE_S,))
    guest.start()
    until(lambda: is_polling(ben))
    second.write(b"x")
    until(lambda: threads)
    first.write(b"x")
    guest.join()
    assert threads == [ben._background._thread.ident]


def test_closing_wakes_all_waiting_threads_and_frees_the_descriptors():
    before = len(os.listdir("/proc/self/fd"))
    with sync.Participant("ana", members=free_members("ana")) as ana:
        guests = [threading.Thread(target=list, args=(ana.reader(WANTED),)) for _ in range(3)]
        for guest in guests:
            guest.start()
        until(lambda: is_polling(ana))
    for guest in guests:
        guest.join(DEADLINE_S)
        assert not guest.is_alive()
    assert len(os.listdir("/proc/self/fd")) <= before


def test_a_guest_may_close_a_socket_whose_event_the_loop_has_received(monkeypatch):
    """As when a peer exits: the guest reads the end of the stream while the loop waits to run."""
    ours, theirs = socket.socketpair()
    theirs.close()
    select = selectors.DefaultSelector.select
    reported, handled = threading.Event(), threading.Event()

    def watch(self, timeout=None):
        events = select(self, timeout)
        if any(key.fileobj is ours for key, _ in events):
            reported.set()
        return events

    def handle():
        reported.clear()
        handled.set()

    def close():
        assert reported.wait(DEADLINE_S)
        loop.remove_reader(ours)
        ours.close()

    monkeypatch.setattr(selectors.DefaultSelector, "select", watch)
    with sync.Participant("ana", members=free_members("ana"), restarted=False) as ana:
        loop = ana._owner.loop
        loop.visit(loop.add_reader, ours, handle)
        assert handled.wait(DEADLINE_S)
        loop.visit(close)
        assert ana.flush(DEADLINE_S) == {}


def test_a_thread_that_sleeps_again_at_once_is_woken_only_once():
    """Waking releases the GIL, so the thread may empty the queue before the waker continues."""

    class Quick:
        wakes = 0

        def wake(self):
            self.wakes += 1
            if self.wakes < 100:
                sleepers.append(self)

    with sync.Participant("ana", members=free_members("ana"), restarted=False) as ana:
        reader, thread = ana.reader(WANTED), Quick()
        sleepers = reader._inner._sleepers
        sleepers.append(thread)
        writer_of(ana, WANTED).write(b"x")
        ana.flush(DEADLINE_S)
        assert (reader.pending, thread.wakes) == (1, 1)
