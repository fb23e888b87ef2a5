"""Persistent topics that are spread over several partitions."""

import asyncio
import json
import re
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest
from broker_harness.persistent_topics import (
    administer,
    asynchronous,
    consume,
    data,
    numbers,
    persistent,
    produce,
    take,
)
from confluent_kafka import TopicPartition, murmur2
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewPartitions,
    NewTopic,
)
from discovered import until
from polling import DEADLINE_S

from orderwire import (
    DeltaCausal,
    LocalProtocolError,
    Participant,
    PersistenceError,
    Persistent,
    Position,
)
from orderwire.records.records import (
    HEADER,
    SpreadHeader,
    StreamSpread,
    decode_header,
    encode_header,
)
from orderwire.server.broker import BrokerProcess
from orderwire.spool.upload import appender
from orderwire_lab.chaos.cluster_process import ClusterProcess

SET = AlterConfigOpType.SET
STORED = json.loads((Path(__file__).parent / "format-3.json").read_text())


def write(writer, first, last):
    for number in range(first, last):
        writer.write(b"%d" % number, key=b"k%d" % (number % 23))


def logged(name, sequence, partition, index):
    spread = StreamSpread(index, 0, 2, 0)
    header = SpreadHeader(2, 1, sequence, name, name, "w", sequence, spread=spread)
    headers = {HEADER: encode_header(header)}
    return {"value": b"%d" % sequence, "partition": partition, "headers": headers}


def test_the_stored_header_is_read_and_written_unchanged():
    header = decode_header(STORED["header"].encode())
    assert (header.sequence, header.spread) == (9, StreamSpread(3, 6, 4, 250))
    assert encode_header(header).decode() == STORED["header"]


@pytest.mark.parametrize(
    "options", [{"partitions": each} for each in (0, True, 2.0, 10_001)] + [{"mode": "lanes"}]
)
def test_invalid_options_are_refused(options):
    with pytest.raises(LocalProtocolError, match=f"{next(iter(options))}="):
        Persistent(**options)


@asynchronous
async def test_keys_go_where_the_java_client_puts_them(brokers, name):
    expected = {bytes.fromhex(key): each % 7 for key, each in STORED["java_hashes"].items()}
    async with Participant("ana", brokers=brokers) as ana:
        writer = ana.writer(persistent(name, partitions=7))
        for key in expected:
            writer.write(b"", key=key)
        writer.write_many([bytes(4_000)] * 40)
        await writer.flush(DEADLINE_S)
    logs = [consume(brokers, name, number) for number in range(7)]
    records = [each for log in logs for each in log]
    assert {it.key(): it.partition() for it in records if it.key() is not None} == expected
    assert len({each.partition() for each in records if each.key() is None}) == 7


@asynchronous
async def test_readers_keep_the_order_while_partitions_are_added(brokers, name, monkeypatch):
    monkeypatch.setattr(appender, "PARTITIONS_S", 0.02)
    topic = persistent(name, partitions=1)
    async with Participant("ana", brokers=brokers) as ana, Participant("bo", brokers=brokers) as bo:
        writer, live = ana.writer(topic), ana.reader(topic)
        early = bo.reader(topic, start="earliest")
        for step, count in enumerate((1, 2, 5)):
            if step:
                administer(brokers, "create_partitions", NewPartitions(name, count))
            write(writer, step * 1_000, step * 1_000 + 500)
            await until(lambda count=count: writer._stream.router.partitions == count)
            write(writer, step * 1_000 + 500, step * 1_000 + 1_000)
            await writer.flush(DEADLINE_S)
        late = bo.reader(persistent(name), start="earliest")
        await late.wait_replayed(DEADLINE_S)
        write(writer, 3_000, 3_100)
        for reader in (live, early, late):
            assert await data(reader, 3_100) == numbers(3_100)
            assert (reader.counters.lost, reader.counters.out_of_order) == (0, 0)
        await writer.flush(DEADLINE_S)
    counts = [len(consume(brokers, name, number)) for number in range(5)]
    assert (sum(counts), all(counts)) == (3_100, True)


@asynchronous
async def test_an_existing_topic_and_its_position_continue_with_more_partitions(
    orderwire_broker, name
):
    async with Participant("ana", brokers=orderwire_broker) as ana:
        write(ana.writer(persistent(name)), 0, 300)
    for first, last in ((0, 100), (100, 450), (450, 451), (451, 700)):
        async with Participant("ana", brokers=orderwire_broker) as ana:
            reader = ana.reader(persistent(name), start=Position(name))
            if first == 100:
                write(ana.writer(persistent(name, partitions=4)), 300, 700)
            assert await data(reader, last - first) == numbers(first, last)
            await reader.commit(DEADLINE_S)
            assert reader.counters.lost == 0
    assert consume(orderwire_broker, name, 3)


@asynchronous
async def test_causes_and_a_start_time_hold_across_partitions(orderwire_broker, name):
    topics = [
        persistent(f"{name}/{end}", DeltaCausal(lifetime_ms=1_000), partitions=3) for end in "ab"
    ]
    async with Participant("ana", brokers=orderwire_broker) as ana:
        writers = [ana.writer(each) for each in topics]
        for number in range(600):
            if number == 400:
                await asyncio.sleep(0.05)
                middle = datetime.now(UTC)
                await asyncio.sleep(0.05)
            write(writers[number // 3 % 2], number, number + 1)
    async with Participant("bo", brokers=orderwire_broker) as bo:
        for start, first in (("earliest", 0), (middle, 400)):
            reader = bo.reader(f"{name}/*", order=DeltaCausal(lifetime_ms=1_000), start=start)
            assert await data(reader, 600 - first) == numbers(first, 600)


@asynchronous
async def test_a_record_that_follows_its_timeout_is_delivered_after_a_restart(
    orderwire_broker, name
):
    administer(orderwire_broker, "create_topics", NewTopic(name, 2, 1))
    produce(orderwire_broker, name, [logged(name, 1, 0, 1), logged(name, 3, 0, 2)])
    topic = persistent(name, cause_timeout_ms=1)
    async with Participant("ana", brokers=orderwire_broker) as ana:
        with closing(ana.reader(topic, start=Position(name))) as reader:
            assert [each.dropped_before for each in await take(reader, 2)] == [0, 1]
            await reader.commit(DEADLINE_S)
        produce(orderwire_broker, name, [logged(name, 2, 1, 1), logged(name, 4, 0, 3)])
        reader = ana.reader(topic, start=Position(name))
        assert (await data(reader, 2), reader.counters.out_of_order) == ([b"2", b"4"], 1)


@asynchronous
async def test_a_trimmed_partition_delays_no_replay(orderwire_broker, name):
    topic = persistent(name, partitions=3, cause_timeout_ms=1_000_000)
    async with Participant("ana", brokers=orderwire_broker) as ana:
        write(ana.writer(topic), 0, 500)
        await ana.flush(DEADLINE_S)
        gone = [each.value() for each in consume(orderwire_broker, name, 1)[:100]]
        administer(orderwire_broker, "delete_records", TopicPartition(name, 1, 100))
        reader = ana.reader(topic, start="earliest")
        assert await data(reader, 400) == [each for each in numbers(500) if each not in gone]
        assert reader.counters.lost == 0


@asynchronous
async def test_a_compacted_topic_keeps_its_partitions(orderwire_broker, name, caplog):
    compacted = NewTopic(name, 2, 1, config={"cleanup.policy": "compact"})
    administer(orderwire_broker, "create_topics", compacted)
    async with Participant("ana", brokers=orderwire_broker) as ana:
        write(ana.writer(persistent(name, partitions=4)), 0, 50)
    assert "keeps 2 of the 4 partitions" in caplog.text
    assert sum(len(consume(orderwire_broker, name, number)) for number in range(2)) == 50


@asynchronous
async def test_a_compacted_topic_replays_last_values_and_tombstones(tmp_path, name):
    config = {"cleanup.policy": "compact", "max.compaction.lag.ms": "1"}
    topic = persistent(name, partitions=3, cause_timeout_ms=200)
    with BrokerProcess.start(tmp_path / "data", "--cleaner-interval-ms=100", tied=True) as broker:
        administer(broker.address, "create_topics", NewTopic(name, 3, 1, config=config))
        for author, first, last in (("ana", 0, 2_000), ("bo", 2_000, 2_010)):
            async with Participant(author, brokers=broker.address) as participant:
                write(participant.writer(topic), first, last)
        await asyncio.sleep(0.01)
        produce(broker.address, name, [{"key": b"k0", "partition": murmur2(b"k0", 3)}])
        await until(lambda: sum(len(consume(broker.address, name, n)) for n in range(3)) == 23)
        async with Participant("cy", brokers=broker.address) as cy:
            reader = cy.reader(topic, start="earliest")
            *values, tombstone = await take(reader, 23)
            assert [each.data for each in values] == numbers(1_987, 2_001) + numbers(2_002, 2_010)
            assert (tombstone.key, tombstone.tombstone, reader.counters.lost) == (b"k0", True, 0)


@asynchronous
async def test_a_refused_batch_fails_one_stream_and_duplicates_nothing(orderwire_broker, name):
    async with Participant("ana", brokers=orderwire_broker) as ana:
        refused, other = (ana.writer(persistent(name + end, partitions=3)) for end in ("", "a"))
        await ana.flush(DEADLINE_S)
        limit = ConfigEntry("max.message.bytes", "100000", incremental_operation=SET)
        resource = ConfigResource("topic", name, incremental_configs=[limit])
        administer(orderwire_broker, "incremental_alter_configs", resource)
        write(other, 0, 3_000)
        write(refused, 0, 500)
        refused.write(bytes(200_000), key=b"k0")
        write(refused, 501, 1_000)
        with pytest.raises(PersistenceError) as failure:
            await refused.flush(DEADLINE_S)
        await other.flush(DEADLINE_S)

    def stored(topic):
        logs = (consume(orderwire_broker, topic, number) for number in range(3))
        return sorted(int(each.value()) for log in logs for each in log)

    kept, found = 1_000 - failure.value.unacknowledged, stored(name)
    doubtful = re.search(r"the first (\d+) of them may be", str(failure.value))
    assert found[:kept] == list(range(kept))
    assert found[-1] < kept + (int(doubtful[1]) if doubtful else 0)
    assert stored(name + "a") == list(range(3_000))


@asynchronous
async def test_a_gap_does_not_time_out_while_its_partition_refuses_appends(tmp_path, name):
    topic = persistent(name, partitions=2, cause_timeout_ms=100)
    config = {"min.insync.replicas": "2"}
    with ClusterProcess.start(tmp_path, session_ms=4_000) as cluster:
        placed = NewTopic(name, 2, replica_assignment=[[0, 1], [1, 2]], config=config)
        administer(cluster.bootstrap, "create_topics", placed)
        produce(cluster.bootstrap, name, [logged(name, 1, 0, 1), logged(name, 3, 0, 2)])
        cluster.brokers[2].stop()
        admin = AdminClient({"bootstrap.servers": cluster.brokers[1].address, "log_level": 0})
        await until(lambda: 2 not in admin.list_topics(name, DEADLINE_S).brokers)
        async with Participant("ana", brokers=cluster.bootstrap) as ana:
            reader = ana.reader(topic, start="earliest")
            assert await data(reader, 1) == [b"1"]
            with pytest.raises(TimeoutError):
                await reader.read(2)
            cluster.restart(2)
            assert await data(reader, 1) == [b"3"]


@asynchronous
async def test_lanes_and_partitions_survive_the_loss_of_a_broker(tmp_path, name):
    topic = persistent(name, partitions=3, mode="active-active-lanes", cause_timeout_ms=600_000)
    with ClusterProcess.start(tmp_path, session_ms=4_000) as cluster:
        async with Participant("ana", brokers=cluster.bootstrap) as ana:
            writer = ana.writer(topic)
            write(writer, 0, 1_000)
            await writer.flush(DEADLINE_S)
            admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
            (found,) = admin.describe_configs([ConfigResource("topic", name)]).values()
            assert found.result(DEADLINE_S)["orderwire.mode"].value == "active-active-lanes"
            assert writer._stream.producer.client_id.startswith("orderwire-")
            async with Participant("bo", brokers=cluster.bootstrap) as bo:
                reader = bo.reader(topic, start="earliest")
                write(writer, 1_000, 3_000)
                await asyncio.sleep(appender.LINGER_S)
                cluster.brokers[1].kill()
                write(writer, 3_000, 4_000)
                assert await data(reader, 4_000) == numbers(4_000)
                assert (reader.counters.lost, reader.counters.out_of_order) == (0, 0)
