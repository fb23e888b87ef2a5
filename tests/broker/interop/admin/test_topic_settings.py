"""Timestamps, recompression, AlterConfigs and quotas, standalone and in every replication mode."""

import asyncio
import time
import uuid

import pytest
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.admin import config_resource as resources
from broker_harness.kafka_raw import PASSES, RawClient, fetch_errors, produce_errors
from broker_harness.nodes import fetch_request
from confluent_kafka import TIMESTAMP_LOG_APPEND_TIME, Consumer, Producer, TopicPartition
from confluent_kafka.admin import AclOperation, AdminClient, ConfigResource, NewTopic
from polling import DEADLINE_S, Poller

from orderwire.broker.wire.batch import COMPRESSION_MASK, LOG_APPEND_TIME, TRANSACTIONAL, walk
from orderwire.broker.wire.compression import Compression
from orderwire.broker.wire.records import KafkaRecord, build_batch, read_records
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.generated import alter_client_quotas as quotas
from orderwire.kafka.generated.metadata import MetadataRequest, MetadataRequestTopic
from orderwire.kafka.generated.produce import (
    PartitionProduceData,
    ProduceRequest,
    TopicProduceData,
)


@pytest.fixture
def admin(broker):
    return AdminClient({"bootstrap.servers": broker.address})


def create(admin, **configs):
    name = f"t-{uuid.uuid4().hex}"
    config = {key.replace("_", "."): value for key, value in configs.items()}
    admin.create_topics([NewTopic(name, 1, config=config)])[name].result(DEADLINE_S)
    return name


def leader(broker, topic):
    with RawClient(broker.address) as raw:
        found = raw.call_api(
            ApiKey.METADATA, 12, MetadataRequest([MetadataRequestTopic(name=topic)])
        )
    [node] = [
        one for one in found.brokers if one.node_id == found.topics[0].partitions[0].leader_id
    ]
    return RawClient(f"{node.host}:{node.port}")


def produce_request(topic, batch, acks=-1):
    data = TopicProduceData(topic, partition_data=[PartitionProduceData(0, batch)])
    return ProduceRequest(None, acks, 30_000, [data])


def stored(raw, topic, count):
    """Return the stored batches once they hold this many records."""
    deadline = time.monotonic() + DEADLINE_S
    while True:
        response = raw.call_with_retries(
            ApiKey.FETCH, 10, fetch_request(topic, [(0, 0)]), fetch_errors
        )
        data = bytes(response.responses[0].partitions[0].records)
        if len(list(read_records(data))) >= count or time.monotonic() > deadline:
            return data


@pytest.mark.parametrize("acks", ["1", "all"])
def test_log_append_time_reaches_producer_and_consumer(broker, admin, acks):
    topic = create(admin, message_timestamp_type="LogAppendTime")
    producer = Producer(
        {"bootstrap.servers": broker.address, "acks": acks, "batch.num.messages": 1}
    )
    reported, start_ms = {}, time.time() * 1000

    def delivered(error, message):
        reported[message.value()] = error or message.timestamp()

    for number in range(50):  # a timestamp that CreateTime would refuse
        producer.produce(topic, b"%d" % number, timestamp=1 << 60, on_delivery=delivered)
    assert producer.flush(DEADLINE_S) == 0
    consumer = Consumer(
        {"bootstrap.servers": broker.address, "group.id": topic, "check.crcs": True}
    )
    consumer.assign([TopicPartition(topic, 0, 0)])
    consumed = {each.value(): each.timestamp() for each in consumer.consume(50, DEADLINE_S)}
    found = consumer.offsets_for_times([TopicPartition(topic, 0, int(start_ms) - 5000)], DEADLINE_S)
    consumer.close()
    assert len(consumed) == 50
    assert consumed == reported
    assert found[0].offset == 0
    for kind, timestamp in consumed.values():
        assert kind == TIMESTAMP_LOG_APPEND_TIME
        assert start_ms - 5000 < timestamp < time.time() * 1000 + 5000


@pytest.mark.parametrize("acks", [0, -1])
def test_pipelined_batches_are_converted_in_order(broker, admin, acks):
    topic = create(admin, compression_type="zstd", message_timestamp_type="LogAppendTime")
    values = [b"%d" % number * 200 for number in range(30)]
    batches = [
        build_batch([KafkaRecord(value)], compression=Compression(number % 5))
        for number, value in enumerate(values)
    ]
    with leader(broker, topic) as raw:
        raw.call_with_retries(ApiKey.PRODUCE, 9, produce_request(topic, batches[0]), produce_errors)
        requests = [produce_request(topic, batch, acks) for batch in batches[1:]]
        raw.send(b"".join(raw.frame(ApiKey.PRODUCE, 9, request) for request in requests))
        for _ in requests if acks else ():
            assert produce_errors(raw.response(ApiKey.PRODUCE, 9)) == [0]
    with leader(broker, topic) as raw:  # with acks=0 the producer left without waiting
        data = stored(raw, topic, len(values))
    assert [record.value for record in read_records(data)] == values
    flags = {header.attributes & (COMPRESSION_MASK | LOG_APPEND_TIME) for _, header in walk(data)}
    assert flags == {Compression.ZSTD | LOG_APPEND_TIME}


def test_transactional_batches_are_converted(broker, admin):
    topic = create(admin, compression_type="gzip", orderwire_mode="active-standby")
    producer = Producer({"bootstrap.servers": broker.address, "transactional.id": topic})
    producer.init_transactions(DEADLINE_S)
    producer.begin_transaction()
    producer.produce(topic, b"committed")
    producer.commit_transaction(DEADLINE_S)
    with leader(broker, topic) as raw:
        data = stored(raw, topic, 1)
    assert next(read_records(data)).value == b"committed"
    assert next(walk(data))[1].attributes == Compression.GZIP | TRANSACTIONAL


def test_alter_configs_of_aiokafka_replaces_all_settings(broker, admin):
    topic = create(admin, segment_ms="1000000", orderwire_hole_timeout_ms="5")

    async def alter():
        kind = resources.ConfigResourceType.TOPIC
        client = AIOKafkaAdminClient(bootstrap_servers=broker.address)
        await client.start()
        try:
            return await client.alter_configs(
                [resources.ConfigResource(kind, topic, {"retention.ms": "7000000"})]
            )
        finally:
            await client.close()

    assert asyncio.run(alter())[0].resources[0][0] == 0
    deadline = time.monotonic() + DEADLINE_S
    while True:
        [described] = admin.describe_configs([ConfigResource("topic", topic)]).values()
        own = {name: one.value for name, one in described.result().items() if one.source == 1}
        if "retention.ms" in own or time.monotonic() > deadline:
            break
    own.pop("orderwire.mode", None)
    assert own == {"retention.ms": "7000000", "orderwire.hole.timeout.ms": "5"}


def test_authorized_operations_need_no_authorizer(admin):
    described = admin.describe_cluster(include_authorized_operations=True).result(DEADLINE_S)
    assert AclOperation.ALTER_CONFIGS in described.authorized_operations
    assert len(described.authorized_operations) == 7


def set_quota(raw, client_id, key, value):
    entity = [quotas.EntityData("client-id", client_id)]
    entry = quotas.EntryData(entity, [quotas.OpData(key, value or 0, remove=value is None)])
    response = raw.call_api(ApiKey.ALTER_CLIENT_QUOTAS, 1, quotas.AlterClientQuotasRequest([entry]))
    assert response.entries[0].error_code == 0


@pytest.mark.parametrize("key", ["producer_byte_rate", "consumer_byte_rate"])
def test_exceeding_a_quota_mutes_the_connection(broker, admin, key):
    topic = create(admin, retention_ms="-1")  # the record is dated 1970
    write = produce_request(topic, build_batch([KafkaRecord(bytes(104_000))]))

    def timed_request():
        """Return a response, and the time until the next request on the connection is answered."""
        start = time.monotonic()
        raw.send(
            raw.frame(api, 9, body, topic) + raw.frame(ApiKey.METADATA, 9, MetadataRequest([]))
        )
        response = raw.response(api, 9)
        raw.response(ApiKey.METADATA, 9)
        if api == ApiKey.FETCH and not PASSES.isdisjoint(fetch_errors(response)):
            return None  # clients repeat it, and a few bytes exceed no quota
        return response, time.monotonic() - start

    with leader(broker, topic) as raw:
        written = raw.call_with_retries(ApiKey.PRODUCE, 9, write, produce_errors)
        assert list(produce_errors(written)) == [0]
        # A failed attempt can leave a seal at offset 0, which a limited fetch would return alone.
        read = fetch_request(topic, [(0, written.responses[0].partition_responses[0].base_offset)])
        api, body = (ApiKey.PRODUCE, write) if key.startswith("producer") else (ApiKey.FETCH, read)
        stored(raw, topic, 1)
        set_quota(raw, topic, key, 10_000)  # a burst of 100,000 bytes, then 0.4 s of debt
        assert raw.call_api(api, 9, body).throttle_time_ms == 0  # another client id
        first, seconds = Poller().blocking(timed_request)
        if api == ApiKey.FETCH:  # a produce response may have spent the time waiting for replicas
            found = first.responses[0].partitions[0]
            assert len(found.records) > 104_000, (found.error_code, found.high_watermark)
            assert first.throttle_time_ms >= 400
        assert first.throttle_time_ms < 450
        assert seconds >= 0.4
        set_quota(raw, topic, key, None)
        raw.send(raw.frame(api, 9, body, topic))
        assert raw.response(api, 9).throttle_time_ms == 0


def test_a_real_producer_is_held_to_its_rate(broker, admin):
    topic = create(admin)
    with leader(broker, topic) as raw:
        set_quota(raw, "raw", "producer_byte_rate", 100_000)
        try:
            throttles, start = [], time.monotonic()
            options = {"client.id": "raw", "batch.size": 20_000, "throttle_cb": throttles.append}
            producer = Producer({"bootstrap.servers": broker.address, **options})
            for _ in range(110):
                producer.produce(topic, bytes(10_000))
            assert producer.flush(DEADLINE_S) == 0
        finally:
            set_quota(raw, "raw", "producer_byte_rate", None)
    assert time.monotonic() - start > 0.8
    assert len(throttles) > 0
