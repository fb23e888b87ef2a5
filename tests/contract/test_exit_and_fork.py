"""What a process that forks, exits or is interrupted does with its open participants."""

import subprocess
import sys

import pytest
from loopback import free_members

from orderwire import Fifo, Topic
from orderwire.sync import Participant

pytestmark = pytest.mark.network
WAIT_S = 60
PRELUDE = """
import asyncio, multiprocessing, os, socket, sys, threading, time
import orderwire as ow
NEWS = ow.Topic("news", ow.Fifo())
ALONE = {"ana": "127.0.0.1:0"}
"""


def command(code):
    return [sys.executable, "-W", "ignore::DeprecationWarning", "-c", PRELUDE + code]


def python(code):
    done = subprocess.run(command(code), capture_output=True, text=True, timeout=WAIT_S)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    return done


def test_a_worker_flushes_what_its_threads_write_after_it_returned():
    members = free_members("ana", "ben")
    with Participant("ben", members=members) as ben:
        reader = ben.reader(Topic("news", Fifo()))
        python(f"""
def work():
    writer = ow.sync.Participant("ana", members={members}).writer(NEWS)
    writer.wait_matched()
    late = lambda: (threading.main_thread().join(), writer.write(bytes(8 << 20)))
    threading.Thread(target=late).start()

multiprocessing.get_context("fork").Process(target=work).start()
""")
        assert len(reader.take(WAIT_S).data) == 8 << 20


def test_a_participant_whose_loop_has_ended_reports_the_possible_loss():
    done = python("""
async def main():
    ana = await ow.Participant("ana", members=ALONE).__aenter__()
    ana.reader(NEWS)
    ana.writer(NEWS).write(b"x")

asyncio.run(main())
""")
    assert "ana was not closed, and its last messages may be lost" in done.stderr
