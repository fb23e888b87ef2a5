"""Gaps in the sequence numbers of Sparkplug nodes."""

import math

import pytest
from registry_harness.sparkplug import metric, payload

from orderwire.bridges.adapter import Selection
from orderwire.bridges.mqtt.packets import Message
from orderwire.bridges.mqtt.sparkplug import FILE, REORDER_S, Sequences
from orderwire.bridges.mqtt.subscription import Subscription
from orderwire.bridges.report import Report


class Node:
    def __init__(self, pattern="spBv1.0/**"):
        self.report = Report()
        subscription = Subscription(Selection([pattern]), self.report, lasts=False)
        self.sequences = Sequences(self.report, subscription.receives_all)

    def send(self, kind, seq, name="edge", retain=False):
        topic = f"spBv1.0/hall/{kind}/{name}" + "/pump" * kind.startswith("D")
        data = payload(metric("x" * 200, value=3), sent_ms=1_710_000_000_123, seq=seq)
        return self.sequences.check(Message(0, 0, retain, False, topic, data), 0)

    def lost(self, now_s=math.inf):
        self.sequences.expire(now_s)
        return self.report.dropped["in", "lost"]


@pytest.mark.parametrize(
    ("numbers", "lost"),
    [
        ([n % 256 for n in range(1, 600)], 0),
        ([1, 2, 5, 6], 2),
        ([*range(1, 255), 1], 2),
        ([1, 3, 2, 4], 0),
        ([1, 1, 2], 0),
        ([1, None, 3], 0),
        ([1, 202, 203], 200),
        ([n % 256 for n in range(1, 600) if n != 7], 1),
        ([n % 256 for n in range(1, 600) if n % 256 != 7], 3),
    ],
)
def test_only_missing_numbers_count_as_lost(numbers, lost):
    node = Node()
    node.send("NBIRTH", 0)
    for at, number in enumerate(numbers):
        node.send(("NDATA", "DBIRTH", "DDATA", "DDEATH")[at % 4], number)
        node.send("NDATA", at % 256, name="other")
        node.send("NCMD", 99)
    assert node.lost(REORDER_S) == lost


def test_a_rebirth_and_an_old_retained_birth_are_no_loss():
    node = Node()
    node.send("NBIRTH", 0, retain=True)
    headers = [node.send("NDATA", 40), node.send("NBIRTH", 0), node.send("NDATA", 1)]
    assert (headers, node.lost()) == ([b"unknown", None, None], 0)


@pytest.mark.parametrize("pattern", ["spBv1.0/*/NDATA/**", "$share/g/spBv1.0/**"])
def test_a_part_of_a_node_is_not_checked(pattern, caplog):
    node = Node(pattern)
    assert (node.send("NDATA", 1), node.send("NDATA", 5), node.lost()) == (None, None, 0)
    assert "go unnoticed" in caplog.text


def test_saved_numbers_serve_one_run_and_may_be_corrupt(tmp_path, caplog):
    def restart(seq):
        node = Node()
        node.sequences.load(tmp_path)
        return node.send("NDATA", seq)

    (tmp_path / FILE).write_text('{"last":{"spBv1.0/hall/edge":4},"version":1}')
    assert (restart(8), restart(9)) == (b"3", b"unknown")
    (tmp_path / FILE).write_bytes(bytes(40))
    assert restart(10) == b"unknown"
    assert "ignoring the Sparkplug sequence numbers" in caplog.text
