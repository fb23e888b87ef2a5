"""Gaps in the sequence numbers of Sparkplug nodes."""

import math
import random

import pytest
from registry_harness.sparkplug import metric, payload
from registry_harness.sparkplug_sessions import REORDERINGS, delayed, sessions, shuffled

from orderwire.recorder.adapter import Selection
from orderwire.recorder.mqtt.packets import MqttMessage
from orderwire.recorder.mqtt.sparkplug import FILE, NodeSequences
from orderwire.recorder.mqtt.subscription import MqttSubscription
from orderwire.recorder.report import Report
from orderwire.records.sparkplug import REORDER_S


class Node:
    def __init__(self, pattern="spBv1.0/**"):
        self.report = Report()
        subscription = MqttSubscription(Selection([pattern]), self.report, lasts=False)
        self.sequences = NodeSequences(self.report, subscription.receives_all)

    def send(self, kind, seq, name="edge", retain=False):
        topic = f"spBv1.0/hall/{kind}/{name}" + "/pump" * kind.startswith("D")
        data = payload(metric("x" * 200, value=3), sent_ms=1_710_000_000_123, seq=seq)
        return self.sequences.check(MqttMessage(0, 0, retain, False, topic, data), 0)

    def receive(self, sent, step_s=0.005):
        for at, each in enumerate(sent):
            self.sequences.check(each.as_mqtt(), at * step_s)
            self.sequences.expire(at * step_s)
        return self.lost()

    def lost(self, now_s=math.inf):
        self.sequences.expire(now_s)
        return self.report.dropped["in", "lost"]


@pytest.mark.parametrize(
    ("numbers", "lost"),
    [
        ([n % 256 for n in range(1, 600)], 0),
        ([1, 2, 5, 6], 2),
        ([*range(1, 255), 1], 1),  # or only an NBIRTH is lost
        ([*range(1, 254), 0], 2),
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


@pytest.mark.parametrize("step_ms", [1, 0])
@pytest.mark.parametrize("case", REORDERINGS)
def test_reordering_around_a_birth_is_no_loss_and_hides_none(case, step_ms, caplog):
    lengths, delays = REORDERINGS[case]
    arriving = delayed(sent := sessions(*lengths, step_ms=step_ms), delays)
    assert (Node().receive(arriving), caplog.messages) == (0, [])
    assert Node().receive(each for each in arriving if each not in sent[-4:-2]) == 2


def test_shuffled_sessions_have_exactly_their_losses():
    for seed in range(60):
        rng = random.Random(seed)
        sent = sessions(*(rng.choice([0, 1, 5, 40, 254, 255, 256, 300]) for _ in range(3)))
        # A loss at the end of a session leaves no gap.
        inner = [sent[at] for at in range(len(sent) - 1) if sent[at].name and sent[at + 1].name]
        lost = set(rng.sample(inner, min(len(inner), seed % 4)))
        arriving = [each for each in shuffled(sent, rng, 12) if each not in lost]
        assert Node().receive(arriving) == len(lost), seed


@pytest.mark.parametrize("set_back_ms", [30_000, -3_600_000])
def test_a_clock_that_is_set_at_a_rebirth_is_no_loss(set_back_ms):
    for delays in ({}, {22: 4, 23: 4}):
        assert Node().receive(delayed(sessions(20, 20, set_back_ms=set_back_ms), delays)) == 0


def test_a_message_may_be_overtaken_by_more_than_all_numbers():
    assert Node().receive(delayed(sessions(900), {6: 700}), step_s=0.001) == 0


def test_a_lost_birth_and_a_message_after_its_timeout_count_once():
    sent = sessions(50, 20)
    assert Node().receive(sent[:52] + sent[53:]) == 1
    assert Node().receive(delayed(sent, {6: 30}), step_s=0.1) == 1


@pytest.mark.parametrize(("birth", "bound"), [(0, 4), (1, 1)])
def test_a_missed_birth_does_not_inflate_the_lower_bound(birth, bound):
    node = Node()
    node.send("NBIRTH", birth)
    for number in range(birth + 1, 229):
        node.send("NDATA", number)
    node.sequences.check(
        MqttMessage(0, 0, False, False, "spBv1.0/hall/NDATA/edge", payload(seq=birth + 4)), 60
    )
    assert node.lost() == bound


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
