"""A takeover fences the stream of a writer that has left, unless a spool may continue it."""

import asyncio

import pytest
from broker_harness.cluster_client import delivery_error
from broker_harness.persistent_topics import data, logged, numbers
from confluent_kafka import KafkaError, Producer
from polling import DEADLINE_S
from service_harness.total_log import crash, service, settled, stop_appending, values

pytestmark = pytest.mark.network


@pytest.mark.parametrize(
    ("has_spool", "refusal"),
    [(False, KafkaError.POLICY_VIOLATION), (True, None)],
    ids=["memory", "spool"],
)
def test_only_a_writer_without_a_spool_is_fenced(
    orderwire_broker, name, zookeeper, tmp_path, has_spool, refusal
):
    async def take_over():
        client = {"spool": tmp_path if has_spool else None}
        async with service(orderwire_broker, name, zookeeper, client=client) as group:
            stream = group.writer._stream.id
            stop_appending(group.client)
            group.writer.write_many(numbers(3))
            for reader in group.readers:
                assert await data(reader, 3) == numbers(3)
            await crash(group.client)
            await settled(group.a, group.b)
            assert await values(orderwire_broker, name) == numbers(3)
            return stream

    record = logged(name, asyncio.run(take_over()), 4)
    # A request that was already on its way. A new upload would claim the stream first.
    producer = Producer({"bootstrap.servers": orderwire_broker, "log_level": 0})
    error = delivery_error(producer, name, DEADLINE_S, partition=0, **record)
    assert (error and error.code()) == refusal
