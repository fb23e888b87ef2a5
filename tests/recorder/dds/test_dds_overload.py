"""A bridge that gets too little CPU time keeps reading, and raises no false alarm."""

import pytest
from bridge_harness.dds import cdr, matched, string_topic, texts
from polling import DEADLINE_S
from view_cluster import until

pytestmark = pytest.mark.needs("root")


SLOW_WRITES = """
import pathlib, time
from orderwire.participant import Writer

def write(*arguments, write=Writer.write, **options):
    if pathlib.Path(__file__).with_name("slow").exists():
        time.sleep(0.05)
    return write(*arguments, **options)

Writer.write = write
"""
"""A `sitecustomize` module: each write blocks the event loop while the file `slow` exists."""
LATE_CHECK = """
import math, pathlib, time
from orderwire.recorder.dds.incoming import Incoming
from orderwire.recorder.dds.outgoing import DdsOutgoing

folder = pathlib.Path(__file__).parent

def check(self, now_s, *more, check={side}.check):
    if (folder / "due").exists():
        (folder / "due").rename(folder / "checking")
        while {is_matched}:
            time.sleep(0.01)
        check(self, time.monotonic() + 1, *more)
    elif (folder / "checking").exists():
        check(self, time.monotonic() + 2, *more)
        (folder / "checked").touch()

{side}.check = check
"""
"""Delays an endpoint's first check until it has left, before the bridge has taken that event."""
IS_MATCHED = {
    "Incoming": "any(map(self._node.matched_writers, self._readers.by_id))",
    "DdsOutgoing": "any(self._node.matched_readers(s.entity.id) for s in self._senders('chat'))",
}


@pytest.mark.parametrize("history", ["keep-last", "keep-all"])
def test_samples_wait_in_the_backlog_while_writing_is_slow(dds, bridge, ana, tmp_path, history):
    (tmp_path / "sitecustomize.py").write_text(SLOW_WRITES)
    reader = ana.reader(string_topic("chat"))
    running = bridge("ros2", "--in=/chat", env={"PYTHONPATH": str(tmp_path)})
    expected = [str(number) for number in range(3_000)]
    policies = [dds.policy.History.KeepLast(len(expected))] if history == "keep-last" else []
    writer = matched(dds.writer("rt/chat", *policies))
    writer.write(dds.types.String("first"))
    assert texts(reader, 1) == ["first"]
    (tmp_path / "slow").touch()
    for text in expected:
        writer.write(dds.types.String(text))
    running.wait_for("stalled for 3 s: incoming messages wait")
    forwarded = running.count("in")
    until(lambda: running.count("in") > forwarded and running.metric("pending_messages"))
    (tmp_path / "slow").unlink()
    assert texts(reader, len(expected)) == expected
    assert running.stop() == 0


@pytest.mark.parametrize("side", IS_MATCHED)
def test_an_endpoint_that_leaves_during_its_check_is_compatible(dds, bridge, ana, tmp_path, side):
    module = LATE_CHECK.format(side=side, is_matched=IS_MATCHED[side])
    (tmp_path / "sitecustomize.py").write_text(module)
    option = "--in=/chat" if side == "Incoming" else "--out=/chat"
    running = bridge("ros2", option, env={"PYTHONPATH": str(tmp_path)})
    if side == "Incoming":
        endpoint = matched(dds.writer("rt/chat"))
        endpoint.write(dds.types.String("hello"))
        until(lambda: running.count("in"))
    else:
        endpoint = dds.reader("rt/chat")
        writer = ana.writer(string_topic("chat"))
        writer.wait_matched(timeout_s=DEADLINE_S)
        until(lambda: writer.write(cdr("hello")) and endpoint.read())
    (tmp_path / "due").touch()
    until((tmp_path / "checking").exists)
    endpoint.__del__()
    until((tmp_path / "checked").exists)
    assert running.metric("incompatible_total") == 0


def test_an_incompatible_writer_that_stays_is_reported(dds, bridge):
    running = bridge("ros2", "--in=/chat")
    writer = dds.writer("rt/chat", dds.policy.LatencyBudget(10**9))
    running.wait_for("cannot read a writer of 'rt/chat' because of its latency budget")
    assert writer.get_publication_matched_status().total_count == 0
    assert running.metric("incompatible_total") == 1
