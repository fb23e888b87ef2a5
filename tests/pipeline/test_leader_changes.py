"""Clients that know a partition's former leader find the next one."""

from contextlib import closing

import pytest
from apache_kafka import ApacheCluster
from confluent_kafka import Producer
from kafka_cluster import OrderwireCluster
from polling import DEADLINE_S

from orderwire.pipeline.log.kafka_client import REQUEST_SECONDS_MAX, KafkaClient
from orderwire.pipeline.log.offsets import TopicPartition
from orderwire.records.status.follower import StatusFollower
from orderwire.records.status.topics import status_topic

TOPIC = status_topic("fleet/r1")


@pytest.mark.parametrize(
    "kind", [OrderwireCluster, pytest.param(ApacheCluster, marks=pytest.mark.needs("maven"))]
)
def test_status_and_watermarks_are_read_while_the_former_leader_is_down(kind, tmp_path):
    where = TopicPartition(TOPIC, 0)
    with (
        kind(tmp_path, 3, logins=False) as brokers,
        closing(StatusFollower(brokers.config())) as follower,
        closing(KafkaClient(brokers.config().items())) as client,
    ):
        brokers.create_topics(TOPIC)

        def append_and_read(count):
            producer = Producer(brokers.config() | {"enable.idempotence": True, "log_level": 0})
            producer.produce(TOPIC, b"unknown", b"run", 0)
            assert producer.flush(DEADLINE_S) == 0
            follower.read(REQUEST_SECONDS_MAX)
            assert follower.unreadable == {}
            assert follower.fold.topics[TOPIC].position == count
            assert client.bounds([where])[where].high == count

        append_and_read(1)
        metadata = brokers.admin.list_topics(timeout=DEADLINE_S)
        brokers.stop(metadata.topics[TOPIC].partitions[0].leader)
        append_and_read(2)
