"""Runs a short program with two blocking participants, `ana` and `ben`, in a new process."""

import os
import subprocess
import sys

from polling import DEADLINE_S

HANG_S = int(os.environ.get("ORDERWIRE_TEST_HANG_S", DEADLINE_S - 20))
"""After this long, a program prints the stacks of its threads and fails, before its test does."""

PRELUDE = f"""
import faulthandler
faulthandler.dump_traceback_later({HANG_S}, exit=True)
import asyncio, contextlib, gc, logging, os, queue, random, signal, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
import orderwire
from orderwire import BufferFullError, ClosedError, Fifo, LocalProtocolError, Topic
from orderwire.sync import Participant

signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
DEADLINE_S = {DEADLINE_S}
DOMAIN = f"program-{{os.getpid()}}"

def connect(source, destination, topic, **options):
    topic = Topic(topic, Fifo()) if isinstance(topic, str) else topic
    reader, writer = destination.reader(topic, **options), source.writer(topic)
    writer.wait_matched()
    return writer, reader

ana, ben = Participant("ana", domain=DOMAIN), Participant("ben", domain=DOMAIN)
"""


def run_program(code: str, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run the code, and check that it succeeds without printing a traceback."""
    command = [sys.executable, "-c", f"{PRELUDE}{code}\nana.close(), ben.close()"]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=2 * HANG_S, env=os.environ | environment
    )
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr, done.stderr
    return done
