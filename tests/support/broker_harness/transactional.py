"""Transactional producers and their readers, through confluent-kafka."""

import time
from contextlib import closing

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from polling import DEADLINE_S


def client(address, **settings):
    """Client settings; underscores in the names stand for dots."""
    given = {name.replace("_", "."): value for name, value in settings.items()}
    return {"bootstrap.servers": address, "log_level": 0, "retry.backoff.ms": 20} | given


def create(address, topic, partitions=3, **config):
    admin = AdminClient(client(address))
    admin.create_topics([NewTopic(topic, partitions, config=config)])[topic].result(DEADLINE_S)
    return topic


def producer(address, transactional_id, **settings):
    made = Producer(client(address, transactional_id=transactional_id, **settings))
    made.list_topics(timeout=DEADLINE_S)  # without a connection, librdkafka waits 0.5 s
    made.init_transactions(DEADLINE_S)
    return made


def begin(writer, topic, value, partitions=3):
    """Open a transaction with this value in each partition."""
    writer.list_topics(topic, DEADLINE_S)
    writer.begin_transaction()
    for index in range(partitions):
        writer.produce(topic, value, partition=index)
    assert writer.flush(DEADLINE_S) == 0


def read(address, topic, partitions=3, isolation="read_committed"):
    """Return each partition's values, up to its last stable offset or high watermark."""
    settings = client(
        address,
        group_id="reader",
        enable_auto_commit=False,
        enable_partition_eof=True,
        isolation_level=isolation,
        fetch_wait_max_ms=20,
    )
    values, ended = [[] for _ in range(partitions)], set()
    deadline = time.monotonic() + DEADLINE_S
    with closing(Consumer(settings)) as consumer:
        consumer.list_topics(topic, DEADLINE_S)
        consumer.assign([TopicPartition(topic, i, OFFSET_BEGINNING) for i in range(partitions)])
        while len(ended) < partitions:
            assert time.monotonic() < deadline, f"read only {values}"
            message = consumer.poll(0.1)
            if message is not None and message.error() is None:
                values[message.partition()].append(message.value())
            elif message is not None and message.error().code() == KafkaError._PARTITION_EOF:
                ended.add(message.partition())
    return values
