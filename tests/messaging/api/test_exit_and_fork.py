"""What a process that forks, exits or is interrupted does with its open participants."""

import signal
import subprocess
import sys

import pytest
from loopback import free_members
from polling import DEADLINE_S

from orderwire import Fifo, Topic
from orderwire.sync import Participant

pytestmark = pytest.mark.network
PRELUDE = """
import asyncio, multiprocessing, os, socket, sys, threading, time
import orderwire as ow
NEWS = ow.Topic("news", ow.Fifo())
ALONE = {"ana": "127.0.0.1:0"}
"""


def command(code):
    return [sys.executable, "-W", "ignore::DeprecationWarning", "-c", PRELUDE + code]


def python(code):
    done = subprocess.run(command(code), capture_output=True, text=True, timeout=DEADLINE_S)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    return done


def test_a_child_releases_descriptors_and_leaves_its_parent_working():
    python("""
def descriptors():
    links = {}
    for name in os.listdir("/proc/self/fd"):
        if os.path.exists(path := f"/proc/self/fd/{name}"):
            links[name] = os.readlink(path)
    return set(links.values()) - {os.devnull}

own = socket.socket()
before = descriptors()
domain = f"fork-{os.getpid()}"
with ow.sync.Participant("ana", domain=domain, http="127.0.0.1:0") as ana:
    with ow.sync.Participant("ben", domain=domain) as ben:
        reader, writer = ben.reader(NEWS), ana.writer(NEWS)
        writer.wait_matched()
        if os.fork() == 0:
            assert descriptors() == before, descriptors() ^ before
            sys.exit(0)
        assert os.wait()[1] == 0
        writer.write(b"still here")
        assert reader.take().data == b"still here"
""")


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
        assert len(reader.take(DEADLINE_S).data) == 8 << 20


def test_a_participant_whose_loop_has_ended_reports_the_possible_loss():
    done = python("""
async def main():
    ana = await ow.Participant("ana", members=ALONE).__aenter__()
    ana.reader(NEWS)
    ana.writer(NEWS).write(b"x")

asyncio.run(main())
""")
    assert "ana was not closed, and its last messages may be lost" in done.stderr


@pytest.mark.parametrize(
    "start",
    [
        "ana.reader(NEWS, callback=stuck); ana.writer(NEWS).write(b''); time.sleep(600)",
        "ana.responder('job', stuck); ana.request('job', timeout_s=600)",
    ],
    ids=["callback", "handler"],
)
def test_ctrl_c_ends_a_program_whose_callback_sleeps(start):
    code = f"""
import signal
signal.signal(signal.SIGINT, signal.default_int_handler)

def stuck(sample):
    print("stuck", flush=True)
    time.sleep(600)

with ow.sync.Participant("ana", members=ALONE) as ana:
    {start}
"""
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command(code), **pipes) as program:
        try:
            assert program.stdout.readline() == "stuck\n"
            program.send_signal(signal.SIGINT)
            assert "KeyboardInterrupt" in program.communicate(timeout=DEADLINE_S)[1]
        finally:
            program.kill()


def test_a_blocking_write_keeps_a_native_librarys_signal_handler():
    done = python("""
import faulthandler, signal
signal.signal(signal.SIGUSR1, lambda *_: print("Python's handler"))
faulthandler.register(signal.SIGUSR1, chain=True)
with ow.sync.Participant("ana", members=ALONE) as ana:
    ana.reader(NEWS)
    ana.writer(NEWS).write(b"x")
    signal.raise_signal(signal.SIGUSR1)
""")
    assert done.stdout == "Python's handler\n"
    assert "most recent call first" in done.stderr
