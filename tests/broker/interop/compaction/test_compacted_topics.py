"""Compacted topics on real brokers: compared with Apache Kafka, and replicated under faults."""

import shutil
import time
from contextlib import closing
from random import Random

import pytest
from apache_kafka import running_kafka
from broker_harness.cluster_client import in_sync, make_topic, until
from broker_harness.compacted import table, visible
from broker_harness.logs import open_log
from broker_harness.transactional import client, create, producer
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition
from polling import DEADLINE_S

from orderwire.broker.log import DiskStorage
from orderwire.broker.replication.settings import Mode
from orderwire.server.broker import BrokerProcess
from orderwire_lab.chaos.cluster_process import ClusterProcess

QUICK = ["--cleaner-interval-ms=100", "--cleaner-keys=20"]
COMPACT = {"cleanup.policy": "compact", "segment.ms": "1", "min.cleanable.dirty.ratio": "0"}


def write(writer, topic, *pairs):
    """Send "key=value" strings, of which a key alone is a tombstone; return the error codes."""
    errors = []
    for pair in pairs:
        key, equals, value = pair.partition("=")
        writer.produce(
            topic, value if equals else None, key or None, on_delivery=lambda e, _: errors.append(e)
        )
    assert writer.flush(DEADLINE_S) == 0
    time.sleep(0.002)  # the next batch starts a segment
    return [error.code() for error in errors if error]


def read(address, topic):
    """Return {offset: "key=value"}, including any aborted records."""
    settings = {"enable_partition_eof": True, "isolation_level": "read_uncommitted"}
    found = {}
    with closing(Consumer(client(address, group_id="g", fetch_wait_max_ms=20, **settings))) as c:
        c.list_topics(topic, DEADLINE_S)
        c.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
        while (message := c.poll(DEADLINE_S)).error() is None:
            value = "" if message.value() is None else f"={message.value().decode()}"
            found[message.offset()] = message.key().decode() + value
        assert message.error().code() == KafkaError._PARTITION_EOF
    return found


def survivors(address, delete_retention_ms):
    """Run the same steps on any broker, and return what compaction leaves."""
    config = COMPACT | {"delete.retention.ms": str(delete_retention_ms)}
    topic = create(address, f"same-{delete_retention_ms}", 1, **config)
    random = Random(1)
    for codec in ("none", "gzip", "snappy", "lz4", "zstd"):
        writer = Producer(client(address, compression_type=codec, enable_idempotence=True))
        for number in range(4):
            values = random.choices(["", f"={codec * 30}{number}"], [1, 3], k=25)
            assert not write(writer, topic, *(f"k{random.randrange(80)}{v}" for v in values))
    assert write(Producer(client(address)), topic, "=no key") == [KafkaError.INVALID_RECORD]
    transactional = producer(address, topic)
    for commit in (True, False):
        transactional.begin_transaction()
        assert not write(transactional, topic, f"k1=commit {commit}", f"only {commit}=1")
        (transactional.commit_transaction if commit else transactional.abort_transaction)(
            DEADLINE_S
        )

    def remaining():
        # Kafka rolls a segment and removes tombstones only when new records arrive.
        assert not write(writer, topic, "filler=1")
        return {at: pair for at, pair in read(address, topic).items() if pair != "filler=1"}

    def is_compacted():
        pairs = remaining().values()
        obsolete = len(pairs) > len({pair.partition("=")[0] for pair in pairs})
        return not obsolete and (delete_retention_ms > 0 or all("=" in pair for pair in pairs))

    until(is_compacted, "obsolete records remain")
    return remaining()


@pytest.mark.needs("maven")
def test_the_same_records_survive_as_on_kafka(tmp_path):
    with BrokerProcess.start(tmp_path / "orderwire", *QUICK) as broker:
        ours = [survivors(broker.address, ms) for ms in (3_600_000, 0)]
    with running_kafka(tmp_path) as address:
        assert ours == [survivors(address, ms) for ms in (3_600_000, 0)]
    assert 40 < len(ours[1]) < len(ours[0]) < 90


def test_returning_replicas_do_not_bring_back_deleted_keys(tmp_path):
    """One broker misses the deletions until their tombstones expire; another loses its logs."""
    topics = [mode.value for mode in Mode]
    config = COMPACT | {"delete.retention.ms": "200", "max.compaction.lag.ms": "200"}
    with ClusterProcess.start(tmp_path, *QUICK) as cluster:
        address = cluster.bootstrap
        writer = Producer(client(address, enable_idempotence=True))

        def wait_for_all_replicas():
            until(lambda: all(len(in_sync(address, t)) == 3 for t in topics), "out of sync")

        for topic in topics:
            make_topic(address, topic, **config, **{"orderwire.mode": topic})
            assert not write(writer, topic, "kept=1", "deleted=1", "changed=1")
        wait_for_all_replicas()
        cluster.brokers[2].stop()
        for topic in topics:
            assert not write(writer, topic, "deleted", "changed=2")
        for topic in topics:
            until(lambda t=topic: list(read(address, t)) == [0, 4], "the tombstone remains")
        cluster.restart(2)
        wait_for_all_replicas()
        cluster.brokers[1].stop()
        for folder in (tmp_path / "broker-1" / "topics").glob("*/*/"):
            shutil.rmtree(folder)
        for topic in topics:
            assert not write(writer, topic, "new=1")
        cluster.restart(1)
        wait_for_all_replicas()
    logs = [broker.log.read_text() for broker in cluster.brokers]
    assert "again from its leader" in logs[2]
    assert not any("Traceback" in text or "corrupt" in text for text in logs)
    folders = [path.parent for path in tmp_path.glob("broker-*/topics/*/0/compaction")]
    assert len(folders) == 9
    for folder in folders:
        found = table(visible(open_log(DiskStorage(folder))))
        assert found == {"kept": (0, "1"), "changed": (4, "2"), "new": (5, "1")}, folder
