"""What librdkafka reports for invalid records, and for a deletion without a timeout."""

import time

import pytest
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from orderwire.broker.log import LogConfig
from orderwire.broker.log.validation import Validator
from orderwire.broker.wire.batch import HEADER_BYTES
from orderwire.broker.wire.records import KafkaRecord, build_batch
from orderwire.server.broker import BrokerProcess

OTHER = "_INVALID_DIFFERENT_RECORD"


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    broker = BrokerProcess.start(tmp_path_factory.mktemp("broker"), tied=True)
    try:
        settings = {"bootstrap.servers": broker.address}
        admin = AdminClient(settings)
        topics = [NewTopic("keyed", 1, config={"cleanup.policy": "compact"}), NewTopic("plain", 1)]
        for created in admin.create_topics(topics).values():
            created.result()
        yield settings
    finally:
        broker.kill()


def errors_of_batch(client, topic, records):
    names = []

    def delivered(error, _):
        names.append(error and error.name())

    producer = Producer(client | {"linger.ms": 60_000, "batch.num.messages": len(records)})
    producer.list_topics(topic)
    for record in records:
        producer.produce(topic, b"v" * 200, partition=0, on_delivery=delivered, **record)
    while len(names) < len(records):
        producer.poll(1)
    return names


@pytest.mark.parametrize("codec", ["none", "lz4"])
@pytest.mark.parametrize("keyless", [{0, 50, 99}, set(range(100))])
def test_only_the_records_without_a_key_are_invalid(client, codec, keyless):
    records = [{"key": None if number in keyless else b""} for number in range(100)]
    names = errors_of_batch(client | {"compression.type": codec}, "keyed", records)
    assert names == ["INVALID_RECORD" if number in keyless else OTHER for number in range(100)]


def test_only_the_records_from_the_future_are_invalid(client):
    valid = {"key": b"k"}
    future = valid | {"timestamp": int(time.time() + 86_400) * 1_000}
    names = errors_of_batch(client, "keyed", [valid, future, valid, future])
    assert names == [OTHER, "INVALID_RECORD", OTHER, "INVALID_RECORD"]
    assert errors_of_batch(client, "keyed", [future] * 3) == ["INVALID_TIMESTAMP"] * 3


def test_a_single_invalid_record_is_named():
    # librdkafka gives the whole batch one error code in this case, whatever the response says.
    batch = build_batch([KafkaRecord(b"", key) for key in (b"a", None, b"c")])
    validator = Validator(LogConfig(cleanup_policy="compact"), 0)
    ((index, fault),) = validator.check(bytes(batch[HEADER_BYTES:]), 0, 3, 0).record_errors
    assert index == 1
    assert "has no key" in fault


def test_a_deletion_without_a_timeout_returns_the_new_start(client):
    assert errors_of_batch(client, "plain", [{}] * 10) == [None] * 10
    admin = AdminClient(client)
    for offset in range(1, 10):
        before = TopicPartition("plain", 0, offset)
        (deleted,) = admin.delete_records([before], operation_timeout=0.0001).values()
        assert deleted.result().low_watermark == offset
