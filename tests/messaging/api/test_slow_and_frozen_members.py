"""A holding reader and a frozen writer, with the blocking API in real processes."""

import contextlib
import json
import signal
import subprocess
import sys
import threading
import time
from queue import Queue

import pytest
from loopback import free_members
from polling import DEADLINE_S

from orderwire import EndpointSettings, Fifo, Overflow, Topic
from orderwire.sync import Participant

FAILURE_TIMEOUT_S = 3
TOPIC = Topic("t", Fifo())
WRITER = f"""
import json, sys
from orderwire import EndpointSettings, Fifo, Topic
from orderwire.sync import Participant

members, count, size = json.loads(sys.argv[1])
settings = EndpointSettings(silence_s={FAILURE_TIMEOUT_S})
with Participant("ana", members=members, settings=settings) as ana:
    writer = ana.writer(Topic("t", Fifo()))
    writer.wait_matched()
    for number in range(count):
        writer.write(number.to_bytes(4).ljust(size))
    print(writer.flush(), flush=True)
    sys.stdin.read()
"""


@contextlib.contextmanager
def writer_and_member(count, size):
    members = free_members("ana", "ben")
    command = [sys.executable, "-c", WRITER, json.dumps([members, count, size])]
    with (
        Participant(
            "ben", members=members, settings=EndpointSettings(silence_s=FAILURE_TIMEOUT_S)
        ) as ben,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as ana,
    ):
        try:
            yield ana, ben
        finally:
            ana.kill()


@pytest.mark.parametrize(("count", "size"), [(200_000, 64), (100, 300_000)])
def test_a_flood_waits_for_a_callback_that_pauses_beyond_the_timeout(count, size):
    numbers, queued, done = [], [], threading.Event()

    def receive(sample):
        numbers.append(int.from_bytes(sample.data[:4]))
        if len(numbers) == count // 10:
            time.sleep(1.5 * FAILURE_TIMEOUT_S)
            queued.append(reader.counters.delivered - len(numbers))
        if numbers[-1] == count - 1:
            done.set()

    with writer_and_member(count, size) as (ana, ben):
        reader = ben.reader(
            TOPIC, callback=receive, overflow=Overflow.HOLD, queue_bytes_max=1 << 20
        )
        assert done.wait(DEADLINE_S)
        assert ana.stdout.readline() == "{}\n"
    assert numbers == list(range(count))
    assert 1 << 19 <= queued[0] * size <= 2 << 20


def test_a_stopped_writer_is_reported_to_a_member_that_sends_nothing():
    states = Queue()
    with writer_and_member(1, 4) as (ana, ben):
        reader = ben.reader(TOPIC, on_writer=lambda event: states.put(event.reason))
        assert states.get(timeout=DEADLINE_S) == "matched"
        assert ana.stdout.readline() == "{}\n"
        time.sleep(1.5 * FAILURE_TIMEOUT_S)
        assert states.empty()
        ana.send_signal(signal.SIGSTOP)
        assert states.get(timeout=DEADLINE_S) == "disconnected"
        assert not reader.writers
        assert not ben.connected
        ana.send_signal(signal.SIGCONT)
        assert states.get(timeout=DEADLINE_S) == "matched"
