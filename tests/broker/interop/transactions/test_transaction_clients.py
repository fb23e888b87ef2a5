"""Clients' transactions have the same outcomes on Orderwire and on Apache Kafka."""

import asyncio
import subprocess
from contextlib import closing
from pathlib import Path

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka import TopicPartition as AioPartition
from aiokafka.errors import ProducerFenced
from apache_kafka import java
from broker_harness.cluster_client import until
from broker_harness.transactional import begin, client, create, producer, read
from click.testing import CliRunner
from confluent_kafka import Consumer, IsolationLevel, KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec
from polling import DEADLINE_S

from orderwire.cli.main import main


def latest(address, topic, isolation):
    admin = AdminClient(client(address))
    asked = {TopicPartition(topic, 0): OffsetSpec.latest()}
    (found,) = admin.list_offsets(asked, isolation_level=isolation).values()
    return found.result(DEADLINE_S).offset


def settled(address, topic):
    """Wait for the markers, which Kafka writes after its response."""
    until(
        lambda: len({latest(address, topic, level) for level in IsolationLevel}) == 1,
        "a transaction stays open",
    )


def eventually_reads(address, topic, values):
    until(lambda: read(address, topic) == [values] * 3, f"{topic} does not hold {values}")


def test_readers_see_committed_transactions_only(address):
    topic = create(address, "isolation")
    first, second = producer(address, "first"), producer(address, "second")
    begin(first, topic, b"committed")
    first.commit_transaction(DEADLINE_S)
    begin(first, topic, b"aborted")
    first.abort_transaction(DEADLINE_S)
    begin(first, topic, b"open")
    begin(second, topic, b"blocked")
    second.commit_transaction(DEADLINE_S)
    assert read(address, topic) == [[b"committed"]] * 3
    everything = [b"committed", b"aborted", b"open", b"blocked"]
    assert read(address, topic, isolation="read_uncommitted") == [everything] * 3
    assert latest(address, topic, IsolationLevel.READ_COMMITTED) == 4
    printed = CliRunner().invoke(main, ["topic", "read", topic, "--bootstrap", address])
    assert (printed.exit_code, printed.stdout_bytes) == (0, b"committed" * 3)
    first.commit_transaction(DEADLINE_S)
    eventually_reads(address, topic, [b"committed", b"open", b"blocked"])


def test_a_successor_fences_its_predecessor(address):
    topic = create(address, "fencing")
    old = producer(address, "fencing")
    begin(old, topic, b"old")
    new = producer(address, "fencing")
    begin(new, topic, b"new")
    with pytest.raises(KafkaException) as fenced:
        old.commit_transaction(DEADLINE_S)
    assert fenced.value.args[0].code() == KafkaError._FENCED
    new.commit_transaction(DEADLINE_S)
    eventually_reads(address, topic, [b"new"])


def test_a_transaction_that_times_out_is_aborted(address):
    topic = create(address, "timeout")
    with pytest.raises(KafkaException) as refused:
        producer(address, "timeout", transaction_timeout_ms=900_001)
    assert refused.value.args[0].code() == KafkaError.INVALID_TRANSACTION_TIMEOUT
    slow = producer(address, "timeout", transaction_timeout_ms=3_000)
    begin(slow, topic, b"late")
    settled(address, topic)
    with pytest.raises(KafkaException) as fenced:
        slow.commit_transaction(DEADLINE_S)
    assert fenced.value.args[0].code() == KafkaError._FENCED
    assert read(address, topic) == [[]] * 3


def test_offsets_commit_with_their_transaction(address):
    topic = create(address, "offsets")
    writer = producer(address, "offsets")
    with closing(Consumer(client(address, group_id="offsets"))) as consumer:
        for offset, end in ((1, writer.commit_transaction), (2, writer.abort_transaction)):
            begin(writer, topic, b"v")
            position, group = TopicPartition(topic, 0, offset), consumer.consumer_group_metadata()
            writer.send_offsets_to_transaction([position], group, DEADLINE_S)
            end(DEADLINE_S)
            assert consumer.committed([TopicPartition(topic, 0)], DEADLINE_S)[0].offset == 1


def test_aiokafka(address):
    topic = create(address, "aiokafka-transactions", 1)
    place = AioPartition(topic, 0)
    settings = {"bootstrap_servers": address, "retry_backoff_ms": 20}

    async def run():
        async with AIOKafkaProducer(**settings, transactional_id="aio") as old:
            async with old.transaction():
                await old.send_and_wait(topic, b"first")
                await old.send_offsets_to_transaction({place: 1}, "aio")
            await old.begin_transaction()
            await old.send_and_wait(topic, b"aborted")
            await old.send_offsets_to_transaction({place: 2}, "aio")
            await old.abort_transaction()
            await old.begin_transaction()
            await old.send_and_wait(topic, b"fenced")
            async with AIOKafkaProducer(**settings, transactional_id="aio") as new:
                with pytest.raises(ProducerFenced):
                    await old.commit_transaction()
                async with new.transaction():
                    await new.send_and_wait(topic, b"last")
        async with AIOKafkaConsumer(
            **settings, group_id="aio", enable_auto_commit=False, isolation_level="read_committed"
        ) as consumer:
            consumer.assign([place])
            assert await consumer.committed(place) == 1
            consumer.seek(place, 0)
            assert [(await consumer.getone()).value for _ in range(2)] == [b"first", b"last"]

    asyncio.run(asyncio.wait_for(run(), DEADLINE_S))


@pytest.mark.needs("maven")
def test_java(address):
    source = Path(__file__).parents[1] / "clients" / "JavaTransactions.java"
    command = [*java("kafka-clients"), source, address, create(address, "java-transactions", 1)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    expected = ["ProducerFencedException", "offset 1", "0 committed", "6 last"]
    assert done.stdout.splitlines() == expected, done.stderr
