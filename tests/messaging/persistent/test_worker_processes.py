"""Worker processes that end without closing their participant lose no persistent sample."""

import subprocess
import sys

import pytest
from polling import DEADLINE_S

from orderwire import Fifo, Persistent, Topic
from orderwire.sync import Participant

ALONE = {"w": "127.0.0.1:0"}

PROGRAM = f"""
import multiprocessing, os, sys
from concurrent.futures import ProcessPoolExecutor
import orderwire as ow

def work(brokers, name):
    participant = ow.sync.Participant("w", members={ALONE}, brokers=brokers)
    writer = participant.writer(ow.Topic(name, ow.Fifo(), durability=ow.Persistent()))
    writer.write(b"last")

if __name__ == "__main__":
    method, kind, *arguments = sys.argv[1:]
    context = multiprocessing.get_context(method)
    if kind == "pool":
        with context.Pool(1) as pool:
            pool.apply(work, arguments)
    elif kind == "executor":
        with ProcessPoolExecutor(1, context) as pool:
            pool.submit(work, *arguments).result()
    elif kind == "parent":
        work(*arguments)
        if os.fork() == 0:
            sys.exit(0)
        assert os.wait()[1] == 0
    else:
        context.Process(target=work, args=arguments).start()
"""


def run(tmp_path, *arguments):
    (script := tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, "-W", "ignore::DeprecationWarning", script, *arguments]
    return subprocess.run(
        command, capture_output=True, text=True, timeout=DEADLINE_S, check=True
    ).stderr


@pytest.mark.parametrize(
    ("method", "kind"),
    [("fork", "process"), ("fork", "pool")]
    + [case.split() for case in ("fork executor", "fork parent", "forkserver pool", "spawn pool")],
)
def test_an_unclosed_participant_flushes(orderwire_broker, name, tmp_path, method, kind):
    assert "lost" not in run(tmp_path, method, kind, orderwire_broker, name)
    with Participant("w", members=ALONE, brokers=orderwire_broker) as participant:
        reader = participant.reader(Topic(name, Fifo(), durability=Persistent()), start="earliest")
        reader.wait_replayed(DEADLINE_S)
        assert reader.pending == 1
