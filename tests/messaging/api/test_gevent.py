"""Participants in a process that gevent has patched."""

import subprocess
import sys

import pytest
from polling import DEADLINE_S

pytestmark = pytest.mark.network

PROGRAM = """
from gevent import monkey
monkey.patch_all({options})
import asyncio, os, orderwire

async def main():
    topic, domain = orderwire.Topic("t", orderwire.Fifo()), str(os.getpid())
    async with orderwire.Participant("ana", domain=domain) as ana:
        reader = ana.reader(topic)
        ana.writer(topic).write(b"delivered")
        print((await reader.read()).data.decode())

try:
    orderwire.sync.Participant("ben")
except orderwire.LocalProtocolError as error:
    print(error)
asyncio.run(main())
"""


@pytest.mark.parametrize("options", ["", "thread=False"])
def test_the_blocking_api_is_refused_with_a_remedy_that_works(options):
    pytest.importorskip("gevent")
    command = [sys.executable, "-c", PROGRAM.format(options=options)]
    refusal, sample = subprocess.check_output(command, text=True, timeout=DEADLINE_S).splitlines()
    assert "gevent has patched" in refusal
    assert sample == "delivered"
