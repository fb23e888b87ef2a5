"""The settings that persistent writers give their Kafka topics."""

import pytest
from broker_harness.persistent_topics import administer, asynchronous, consume, persistent
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic
from discovered import until
from polling import DEADLINE_S

from orderwire import Participant

RETENTION_FROM = "orderwire.retention.from"
IMAGE = bytes(2 << 20)


def setting(brokers, name, key):
    admin = AdminClient({"bootstrap.servers": brokers})
    (future,) = admin.describe_configs([ConfigResource("topic", name)]).values()
    return future.result(DEADLINE_S)[key].value


@pytest.mark.parametrize(
    ("existing", "expected"),
    [(None, "arrival"), ({}, "arrival"), ({RETENTION_FROM: "timestamp"}, "timestamp")],
)
@asynchronous
async def test_retention_counts_from_arrival_by_default(orderwire_broker, name, existing, expected):
    if existing is not None:
        administer(orderwire_broker, "create_topics", NewTopic(name, 1, 1, config=existing))
    async with Participant("ana", brokers=orderwire_broker) as ana:
        await ana.writer(persistent(name)).flush(DEADLINE_S)
    assert setting(orderwire_broker, name, RETENTION_FROM) == expected


@pytest.mark.parametrize(
    ("spools", "partitions"),
    [(False, None), (True, None), (False, 2)],
)
@asynchronous
async def test_a_deleted_topic_returns_with_its_settings(
    orderwire_broker, name, tmp_path, spools, partitions
):
    brokers, config = orderwire_broker, {"topic.metadata.propagation.max.ms": 100}
    topic = persistent(name, record_bytes_max=32 << 20, retention_ms=-1, partitions=partitions)
    spool = tmp_path if spools else None
    async with Participant("ana", brokers=brokers, broker_config=config, spool=spool) as ana:
        writer = ana.writer(topic)
        writer.write(b"deleted", key="k")
        await writer.flush(DEADLINE_S)
        administer(brokers, "delete_topics", name)
        writer.write(b"small", key="k")
        writer.write(IMAGE, key="k")
        await writer.flush(DEADLINE_S)
    records = [each for at in range(partitions or 1) for each in consume(brokers, name, at)]
    assert [each.value() for each in records] == [b"small", IMAGE]
    assert setting(brokers, name, "retention.ms") == "-1"


@asynchronous
async def test_a_topic_that_another_client_recreates_regains_its_size_limit(
    orderwire_broker, name, tmp_path
):
    async with Participant("ana", brokers=orderwire_broker, spool=tmp_path) as ana:
        writer = ana.writer(persistent(name, record_bytes_max=32 << 20))
        writer.write(b"deleted")
        await writer.flush(DEADLINE_S)
        administer(orderwire_broker, "delete_topics", name)
        administer(orderwire_broker, "create_topics", NewTopic(name, 1, 1))
        writer.write(IMAGE)
        await until(lambda: not ana.spool.samples)
    assert [each.value() for each in consume(orderwire_broker, name)] == [IMAGE]
