"""Recorders that log numbered samples and status records, and lose exactly what a test wants."""

import json
import time
from itertools import count

from confluent_kafka.admin import NewTopic
from polling import DEADLINE_S

from orderwire.records.names import kafka_name
from orderwire.records.records import RecordHeader, SpreadHeader, StreamSpread, encode_header
from orderwire.records.status.records import (
    Continuity,
    Page,
    RunHeartbeat,
    RunIdentity,
    StreamStatus,
    encode_status,
    status_key,
)
from orderwire.records.status.topics import status_topic

SECOND = 10**9
EPOCH = 1_700_000_000 * SECOND
_IDS = count(time.time_ns())


def at(seconds):
    return EPOCH + int(seconds * SECOND)


def totals(report):
    """Return all rows, dead letters, lost and pending samples."""
    parts = [(each.rows, each.dead_letters, each.lost, each.pending) for each in report.coverage]
    assert [each.announced for each in report.coverage] == list(map(sum, parts))
    return tuple(map(sum, zip((0, 0, 0, 0), *parts, strict=True)))


def located(report):
    """Return the gaps, except the one that a recorder gets for never announcing its samples."""
    silent = {each.source for each in report.coverage if not each.has_status}
    return [g for g in report.gaps if g.reason != "status_missing" or g.source not in silent]


def listed(report):
    """Return each `located` gap's state, count and reason, and its start and end in seconds."""

    def seconds(time_ns):
        return None if time_ns is None else (time_ns - EPOCH) // SECOND

    return [
        (g.state, g.count, g.reason, seconds(g.start_ns), seconds(g.end_ns))
        for g in located(report)
    ]


class Recorder:
    """One run of a bridge with one stream. Sample n has the time `at(began + n)`."""

    def __init__(self, plant, robot="r1", *, began=0, shared=False, partitions=1, config=None):
        self.plant, self.began, self.partitions, self.shared = plant, began, partitions, shared
        self.source, self.stream, self.serial = f"{plant.site}/{robot}", next(_IDS), 0
        self.participant = "bridge"
        self.topic = f"{self.source}/heat"
        self.kafka_topic = f"{plant.site}.all" if shared else kafka_name(self.topic)
        if shared:
            self.topic = f"{self.source}/** in {self.kafka_topic}"
        self.create(self.kafka_topic, partitions, config or {})

    def create(self, topic, partitions, config):
        if topic not in self.plant.topics:
            new = NewTopic(topic, partitions, 1, config={"retention.ms": "-1", **config})
            self.plant.admin.create_topics([new])[topic].result(DEADLINE_S)
            self.plant.producer.list_topics(topic, DEADLINE_S)
            self.plant.logs[topic, 0] = []

    def write(self, *numbers, **options):
        self.send(*numbers, **options)
        assert self.plant.producer.flush(DEADLINE_S) == 0

    def send(self, *numbers, value=None, partition=0, sensor="heat", dds=None):
        """`dds` is the DDS writer's number of the first of these samples."""
        producer = self.plant.producer
        for number in numbers:
            stamp = at(self.began + number)
            fields = self.stream, number, self.topic, self.kafka_topic, self.participant, stamp
            header = RecordHeader(1, *fields)
            if self.partitions > 1:
                header = SpreadHeader(2, *fields, spread=StreamSpread(1, 0, self.partitions, 0))
            headers = {"orderwire": encode_header(header), "orderwire-prefix": self.source}
            if dds is not None:
                headers["dds-sample"] = f"{sensor.encode().hex():0>32}:{dds + number - numbers[0]}"
            key = f"{self.source}/{sensor}" if self.shared else str(number % 2)
            payload = value or json.dumps({"n": number})
            producer.produce(self.kafka_topic, payload, key, partition, headers=headers)

    def progress(self, last, acknowledged=None):
        done = last if acknowledged is None else acknowledged
        times = at(self.began + 1), at(self.began + last)
        return StreamStatus(self.stream, self.topic, self.kafka_topic, last, done, last, *times)

    def announce(
        self,
        last,
        acknowledged=None,
        *,
        state="running",
        until=None,
        drops=(),
        others=(),
        interval_ms=10**12,
        kind="ros2",
        assumptions=(),
        windows=(),
        **continuity,
    ):
        self.serial += 1
        shared = self.kafka_topic if self.shared else ""
        identity = RunIdentity("bridge", kind, (f"{self.source}/**",), shared, spool=1)
        streams = (self.progress(last, acknowledged), *others)
        page = Page(
            self.stream,
            self.serial,
            0,
            streams,
            tuple(drops),
            identity,
            windows=tuple(windows),
            assumptions=assumptions,
        )
        times = at(self.began), at(self.began + (until or last))
        beat = RunHeartbeat(
            self.stream,
            self.serial,
            state,
            *times,
            self.serial,
            interval_ms=interval_ms,
            continuity=Continuity(**continuity),
        )
        self.create(topic := status_topic(self.source), 1, {})
        for record in (page, beat):
            self.plant.producer.produce(topic, encode_status(record), status_key(record), 0)
        assert self.plant.producer.flush(DEADLINE_S) == 0
