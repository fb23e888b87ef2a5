"""Orderwire's own consumers of the log, on a compacted topic."""

import subprocess
import sys
from contextlib import closing

import pytest
from broker_harness.cluster_client import until
from broker_harness.transactional import client, create, read
from confluent_kafka import Producer
from polling import DEADLINE_S

from orderwire import OrderwireError, Persistent, Topic, Unordered, sync
from orderwire.pipeline.log.client import ReadLimits
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.pipeline.log.offsets import OffsetRange
from orderwire.pipeline.log.topic_probe import NativeProbe
from orderwire.server.broker import BrokerProcess

COMPACT = {"cleanup.policy": "compact", "max.compaction.lag.ms": "1", "delete.retention.ms": "0"}


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    folder = tmp_path_factory.mktemp("compacted") / "data"
    with BrokerProcess.start(folder, "--cleaner-interval-ms=50") as broker:
        yield broker.address


def test_ranges_that_begin_or_end_in_removed_offsets_are_read(address):
    topic = create(address, "ranges", 1, **COMPACT)
    writer = Producer(client(address))
    for key, value in [("a", "1"), ("a", "2"), ("b", "3"), ("b", "4"), ("c", "5"), ("c", None)]:
        writer.produce(topic, value, key)
        assert writer.flush(DEADLINE_S) == 0
    until(lambda: read(address, topic, 1) == [[b"2", b"4"]], "not compacted")
    settings = {"bootstrap.servers": address}
    with closing(KafkaClient(settings.items())) as source:  # the Spark source and ingest
        for start, end, expected in [(0, 6, [1, 3]), (0, 1, []), (2, 5, [3]), (4, 6, [])]:
            chunks = source.read(OffsetRange(topic, 0, start, end), ReadLimits(stuck_ms=20_000))
            assert [record.offset() for chunk in chunks for record in chunk] == expected
    with closing(NativeProbe(topic, settings)) as probe:  # how ingest detects another topic
        assert [at for at in range(6) if probe.digest(0, at)] == [1, 3]
    command = [sys.executable, "-m", "orderwire", "topic", "read", topic, "--bootstrap", address]
    assert subprocess.check_output(command, timeout=DEADLINE_S) == b"24"


def test_a_persistent_topic_replays_last_values_and_reports_a_missing_key(address):
    topic = Topic(
        create(address, "state", 1, **COMPACT), order=Unordered(), durability=Persistent()
    )
    with sync.Participant("ana", brokers=address) as ana:
        writer = ana.writer(topic)
        for number, key in enumerate("abbbc"):
            writer.write(b"%d" % number, key=key)
        writer.flush()
        until(lambda: read(address, "state", 1) == [[b"0", b"3", b"4"]], "not compacted")
        reader = ana.reader(topic, start="earliest")
        assert [reader.take(DEADLINE_S).data for _ in range(3)] == [b"0", b"3", b"4"]
        writer.write(b"no key")
        with pytest.raises(OrderwireError, match="key"):
            writer.flush()
