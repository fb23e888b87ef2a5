"""The messages of a Sparkplug node that is born several times, as a cluster may deliver them."""

from collections import defaultdict, deque
from typing import NamedTuple

from registry_harness.sparkplug import LONG, metric, payload

from orderwire.recorder.mqtt.packets import MqttMessage

START_MS = 1_710_000_000_123


class Sent(NamedTuple):
    kind: str
    data: bytes
    name: str | None
    """The name of the one metric of a data message, whose value is its position."""

    def as_mqtt(self):
        topic = f"spBv1.0/hall/{self.kind}/edge" + "/pump" * self.kind.startswith("D")
        return MqttMessage(0, 0, False, False, topic, self.data)


def sessions(*lengths, step_ms=1, set_back_ms=0):
    """Each session has an NBIRTH, a DBIRTH and this much data, and its own name for alias 1."""
    sent = []
    for session, length in enumerate(lengths):
        data = ("NDATA" if n % 5 == 4 else "DDATA" for n in range(length))
        for seq, kind in enumerate(["NBIRTH", "DBIRTH", *data]):
            name, is_birth = f"{kind[0]}{session}", kind.endswith("BIRTH")
            metrics = [metric(name, 1, 3, 0) if is_birth else metric(None, 1, None, len(sent))]
            metrics += [metric("bdSeq", None, 4, session, LONG)] * (kind == "NBIRTH")
            sent_ms = START_MS + step_ms * len(sent) - set_back_ms * session
            content = payload(*metrics, sent_ms=sent_ms, seq=seq % 256)
            sent.append(Sent(kind, content, None if is_birth else name))
    return sent


def delayed(sent, delays):
    """Deliver the message at each position in `delays` this many positions later."""
    order = sorted(range(len(sent)), key=lambda at: at + delays.get(at, -0.5) + 0.5)
    return [sent[at] for at in order]


def shuffled(sent, rng, depth):
    """Delay each message by up to `depth` positions, but keep the order within each topic."""
    topics = defaultdict(deque)
    for each in sent:
        topics[each.kind].append(each)
    mixed = delayed(sent, {at: rng.uniform(0, depth) for at in range(len(sent))})
    return [topics[each.kind].popleft() for each in mixed]


REORDERINGS = {
    "in-order": ((20, 20), {}),
    "device-first": ((50,), {0: 1}),
    "data-first": ((50,), {0: 9, 1: 9}),
    "device-first-again": ((20, 20), {22: 1}),
    "three-overtake": ((50, 20), {52: 4, 53: 4}),
    "three-overtake-a-short-session": ((3, 20), {5: 4, 6: 4}),
    "sixty-overtake": ((100, 70), {102: 61, 103: 61}),
    "overtake-the-device": ((20, 20), {23: 3}),
    "overtake-at-the-wrap": ((254, 20), {256: 4, 257: 4}),
    "old-data-last": ((9, 20), {9: 3, 10: 3}),
    "old-data-between": ((50, 20), {51: 2, 52: 2}),
}
"""The lengths of the sessions, and the delays."""
