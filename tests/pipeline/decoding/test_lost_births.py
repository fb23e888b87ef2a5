"""Sparkplug data never gets the names of an outdated birth, when the bridge sees `seq` skip."""

import json
from dataclasses import replace
from itertools import count

import pytest
from lake_harness.memory_client import MemoryClient
from msgspec import structs
from registry_harness.sparkplug import metric, payload

from orderwire.pipeline.decoding import assembly
from orderwire.pipeline.decoding.formats.base import RefusedRecords
from orderwire.pipeline.decoding.options import PayloadOptions
from orderwire.pipeline.decoding.records import RECORD
from orderwire.pipeline.decoding.rows import RowMaker
from orderwire.pipeline.log.arrow import record_batches
from orderwire.pipeline.log.offsets import TopicPartition
from orderwire.recorder.mqtt.packets import MqttMessage
from orderwire.recorder.mqtt.sparkplug import NodeSequences
from orderwire.recorder.report import Report
from orderwire.records.names import kafka_name

START_MS = 1_772_438_400_001
DEAD = "dead letter"


class Node:
    """An edge node whose metrics all have alias 1, and the log that its bridge writes."""

    def __init__(self, folder, payload_format, is_shared):
        self.folder, self.payload_format, self.is_shared = folder, payload_format, is_shared
        self.client, self.clock, self.seq = MemoryClient(), count(START_MS, 10), 0
        self.values = count()
        self.restart_bridge()

    def restart_bridge(self):
        self.bridge = NodeSequences(Report(), lambda _: True)

    def make(self, kind, name=None, device=""):
        self.seq = 0 if kind == "NBIRTH" else (self.seq + 1) % 256
        sent = metric(name, 1, 3, 0) if name else metric(None, 1, None, next(self.values))
        content = payload(sent, sent_ms=next(self.clock), seq=self.seq)
        return f"spBv1.0/hall/{kind}/edge/{device}".rstrip("/"), content

    def send(self, *message, **more):
        self.deliver(*self.make(*message, **more))

    def deliver(self, topic, content, is_retained=False):
        now_ms = next(self.clock)
        message = MqttMessage(0, 0, False, False, topic, content)
        message = structs.replace(message, retain=is_retained)
        self.bridge.expire(now_ms / 1_000)
        headers = self.bridge.headers(message, now_ms / 1_000)
        headers |= {"mqtt-retain": b"1"} if is_retained else {}
        self.client.create(log := "plant" if self.is_shared else kafka_name(topic), 1)
        self.client.append(log, 0, content)
        stored = self.client.logs[TopicPartition(log, 0)]
        own = {"label": topic.encode(), "time_ms": now_ms, "pairs": tuple(headers.items())}
        stored[-1] = structs.replace(stored[-1], **own)

    def idle(self, seconds):
        self.clock = count(next(self.clock) + seconds * 1_000, 10)

    def names(self):
        """Decode the log. Return the name of each logged value of data, in their order."""
        options = PayloadOptions(payload_format=self.payload_format)
        plan = assembly.without_table(options, assembly.schema_sources(options, {}))
        topics = self.client.topics()
        shared = topics if self.is_shared else []
        contexts = plan.format.read_contexts(self.client, self.folder, topics, shared)
        maker = RowMaker(replace(plan, shared=self.is_shared, contexts=contexts))
        found = []
        for topic in topics:
            log = self.client.logs[TopicPartition(topic, 0)]
            data = [each for each in log if b"DATA/" in each.label]
            for batch in record_batches(topic, 0, data, RECORD) if data else ():
                for piece in maker.decode(batch):
                    found += self._named(piece)
        return [name for _, name in sorted(found)]

    def _named(self, piece):
        if isinstance(piece, RefusedRecords):
            assert all("request a rebirth" in each for each in piece.reasons)
            return [(each, DEAD) for each in piece.records["timestamp_ms"].to_pylist()]
        rows = piece.to_pylist()
        return [(row["_timestamp_ms"], row.get("tag") or row["name"]) for row in rows]


@pytest.fixture(params=["tags", "sparkplug"])
def payload_format(request):
    return request.param


@pytest.fixture(params=["shared", "apart"])
def node(request, tmp_path, payload_format):
    return Node(tmp_path, payload_format, request.param == "shared")


@pytest.mark.parametrize("is_bridge_killed", [False, True])
@pytest.mark.parametrize("before", [1, 5])
def test_data_after_a_lost_birth_is_dead_until_the_next_one(node, before, is_bridge_killed):
    node.send("NBIRTH", "heat")
    for _ in range(before):
        node.send("NDATA")
    assert node.names() == ["heat"] * before
    node.idle(60)
    node.make("NBIRTH", "flow")
    if is_bridge_killed:
        node.restart_bridge()
    node.send("NDATA")
    assert node.names()[before:] == [DEAD]
    node.idle(60)
    node.send("NDATA")
    assert node.names()[before:] == [DEAD, DEAD]
    node.send("NBIRTH", "flow")
    node.send("NDATA")
    assert node.names() == [*["heat"] * before, DEAD, DEAD, "flow"]


def test_the_gap_may_show_in_the_topic_of_another_device(node):
    node.send("NBIRTH", "load")
    for device in "pump", "fan":
        node.send("DBIRTH", device, device)
        node.send("DDATA", device=device)
    node.make("NBIRTH", "other")
    node.make("DBIRTH", "other", "pump")
    node.send("DBIRTH", "valve", "fan")
    node.idle(60)
    for device in "pump", "fan":
        node.send("DDATA", device=device)
    node.send("NDATA")
    assert node.names() == ["pump", "fan", DEAD, "valve", DEAD]


def test_a_birth_with_the_same_aliases_revives_the_dead_letters(node):
    node.send("NBIRTH", "heat")
    for _ in range(254):
        node.send("NDATA")
    node.make("NDATA")
    node.make("NDATA")
    node.send("NDATA")
    assert node.names()[-2:] == ["heat", DEAD]
    node.idle(60)
    node.send("NBIRTH", "heat")
    assert node.names() == ["heat"] * 255


def test_lost_data_spoils_no_names_unless_the_next_birth_has_others(node):
    node.send("NBIRTH", "load")
    node.send("DBIRTH", "heat", "pump")
    node.send("DDATA", device="pump")
    node.make("DDATA", device="pump")
    node.send("DDATA", device="pump")
    assert node.names() == ["heat", "heat"]
    node.idle(60)
    node.send("DBIRTH", "flow", "pump")
    assert node.names() == ["heat", DEAD]


def test_a_killed_bridge_that_missed_nothing_spoils_no_names(node):
    node.deliver(*node.make("NBIRTH", "heat"), is_retained=True)
    node.send("NDATA")
    node.restart_bridge()
    node.send("NDATA")
    assert node.names() == ["heat", "heat"]


def test_late_messages_are_no_gap_and_are_not_saved_for_long(node):
    node.send("NBIRTH", "load")
    node.send("DBIRTH", "heat", "pump")
    for _ in range(300):
        late = node.make("NDATA")
        node.send("DDATA", device="pump")
        node.deliver(*late)
        node.idle(3)
    assert node.names() == node.names() == ["heat", "load"] * 300
    saved = [json.loads(each.read_bytes()) for each in node.folder.rglob("*.json")]
    histories = [each for file in saved for each in (file, *file.get("topics", {}).values())]
    assert sum(len(each["events"]) for each in histories) < 20
