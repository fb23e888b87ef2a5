"""Persistent readers report the records that the only copy of a log has lost to corruption."""

import asyncio
import subprocess
import sys
import time
from datetime import UTC, datetime, timedelta

import pytest
from broker_harness.corruption import flip
from broker_harness.persistent_topics import (
    administer,
    asynchronous,
    consume,
    persistent,
    produce,
    take,
)
from confluent_kafka import KafkaError, KafkaException, Producer
from confluent_kafka.admin import NewTopic
from discovered import until
from polling import DEADLINE_S

from orderwire import Participant, PersistenceError, Position
from orderwire.messaging.persistent.fetching import Fetcher
from orderwire.records.names import ALIASES_TOPIC
from orderwire.records.records import HEADER, RecordHeader, encode_header
from orderwire.server.broker import BrokerProcess

SIZE = 10
CORRUPT = {
    "first": [0],
    "middle": [1],
    "last": [2],
    "whole": [0, 1, 2],
    "plain": [1],
    "compacted": [1],
    "transactions": [1],
    "harmless": [],
    "live": [2],
}
"""Topic → which of its three batches are lost."""
YESTERDAY = datetime.now(UTC) - timedelta(days=1)


def payloads(topic, batch):
    return [b"<%s %d.%d>" % (topic.encode(), batch, each) for each in range(SIZE)]


def append(producer, topic, batch):
    for sequence, value in enumerate(payloads(topic, batch), batch * SIZE + 1):
        header = RecordHeader(1, 7, sequence, topic, topic, "ana", time.time_ns())
        headers = {} if topic == "plain" else {HEADER: encode_header(header)}
        producer.produce(topic, value, value, partition=0, headers=headers)
    assert producer.flush(DEADLINE_S) == 0


def fill(address):
    config = {"bootstrap.servers": address, "linger.ms": 20_000, "batch.num.messages": SIZE}
    plain, atomic = Producer(config), Producer(config | {"transactional.id": "line"})
    for topic in [*CORRUPT, "unrepaired"]:
        policy = {"cleanup.policy": "compact" if topic == "compacted" else "delete"}
        administer(address, "create_topics", NewTopic(topic, 1, 1, config=policy))
    for topic in [*CORRUPT, "unrepaired"]:
        plain.list_topics(topic, DEADLINE_S)
        atomic.list_topics(topic, DEADLINE_S)
    atomic.init_transactions(DEADLINE_S)
    for batch in range(3):
        for topic in {*CORRUPT, "unrepaired"} - {"transactions", "harmless"}:
            append(plain, topic, batch)
        for number, end in (batch, atomic.commit_transaction), (9, atomic.abort_transaction):
            atomic.begin_transaction()
            append(atomic, "transactions", number)
            append(atomic, "harmless", number)
            end(DEADLINE_S)


def corrupt(folder, topic, batch):
    corrupt_text(folder, payloads(topic, batch)[0])


def corrupt_text(folder, text):
    (segment,) = [each for each in folder.rglob("*.log") if text in each.read_bytes()]
    flip(segment, segment.read_bytes().index(text))


def repair(folder):
    command = [sys.executable, "-m", "orderwire", "log", "repair", "--data", folder]
    subprocess.run(command, check=True, timeout=DEADLINE_S)


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    folder = tmp_path_factory.mktemp("corrupt") / "data"
    with BrokerProcess.start(folder, tied=True) as broker:
        fill(broker.address)
        produce(broker.address, ALIASES_TOPIC, [{"key": payloads("alias", 0)[0], "value": "plain"}])
    corrupt(folder, "alias", 0)
    for topic, batches in CORRUPT.items():
        for batch in batches:
            corrupt(folder, topic, batch)
    repair(folder)
    corrupt(folder, "unrepaired", 1)
    with BrokerProcess.start(folder, tied=True) as broker:
        yield broker.address


def expected(topic):
    """Return each readable payload with its `dropped_before`, and the number of lost samples."""
    samples, missing = [], 0
    for batch in range(3):
        for value in payloads(topic, batch):
            if batch in CORRUPT[topic]:
                missing += 1
            else:
                samples.append((value, missing))
                missing = 0
    return samples, SIZE * len(CORRUPT[topic])


async def replay(reader):
    await reader.wait_replayed(DEADLINE_S)
    lost = reader.counters.lost
    return [(each.data, each.dropped_before) for each in await take(reader, reader.pending)], lost


@pytest.mark.parametrize(
    "start", ["earliest", YESTERDAY, Position("new")], ids=["all", "day", "new"]
)
@asynchronous
async def test_a_replay_reports_each_loss_where_it_is(log, start):
    topics, drops = sorted(CORRUPT.keys() - {"live"}), []
    async with Participant("ben", brokers=log, on_drop=drops.append) as ben:
        readers = {topic: ben.reader(persistent(topic), start=start) for topic in topics}
        found = {topic: await replay(reader) for topic, reader in readers.items()}
    assert found == {topic: expected(topic) for topic in topics}
    reported = {(each.pattern, each.reason): each.total for each in drops}
    assert reported == {(topic, "lost"): expected(topic)[1] for topic in topics if CORRUPT[topic]}


@asynchronous
async def test_a_loss_at_the_end_is_reported_with_the_next_sample_and_only_once(log):
    topic = persistent("live")
    async with Participant("ben", brokers=log) as ben:
        reader, latest = ben.reader(topic, start=Position("p")), ben.reader(topic)
        assert await replay(reader) == expected("live")
        ben.writer(topic).write_many([b"a", b"b"])
        assert [each.dropped_before for each in await take(reader, 2)] == [SIZE, 0]
        assert [each.dropped_before for each in await take(latest, 2)] == [0, 0]
        await asyncio.gather(ben.flush(DEADLINE_S), reader.commit(DEADLINE_S))
        reader.close()
        assert await replay(ben.reader(topic, start=Position("p"))) == ([], 0)


@asynchronous
async def test_a_gap_is_not_passed_while_the_brokers_fail_to_explain_it(log, monkeypatch):
    def fail_once(fetcher, times):
        monkeypatch.undo()
        raise KafkaException(KafkaError(KafkaError._TIMED_OUT))

    monkeypatch.setattr(Fetcher, "_offsets_for_times", fail_once)
    async with Participant("ben", brokers=log) as ben:
        assert await replay(ben.reader(persistent("plain"), start="earliest")) == expected("plain")


@asynchronous
async def test_a_reader_names_lost_aliases(log):
    async with Participant("ben", brokers=log) as ben:
        reader = ben.reader(persistent("aliased"), start="earliest")
        await reader.wait_replayed(DEADLINE_S)
        with pytest.raises(TimeoutError, match="written with kafka_topic= may be missing"):
            await reader.read(0.01)


@asynchronous
async def test_a_reader_waits_at_unrepaired_records_and_names_them(log, caplog):
    problem = f"is corrupt at offset {SIZE}; restore it"
    async with Participant("ben", brokers=log) as ben:
        reader = ben.reader(persistent("unrepaired"), start="earliest")
        assert [each.data for each in await take(reader, SIZE)] == payloads("unrepaired", 0)
        await until(lambda: problem in caplog.text)
        for wait in reader.read, reader.wait_replayed:
            with pytest.raises(TimeoutError, match=problem):
                await wait(0.01)


@asynchronous
async def test_a_position_whose_commit_is_corrupt_fails(tmp_path):
    position = Position("billing-position")
    with BrokerProcess.start(tmp_path) as broker:
        produce(broker.address, "t", [{"value": b"order"}])
        async with Participant("ben", brokers=broker.address) as ben:
            for start in position, Position("other"):
                reader = ben.reader(persistent("t"), start=start)
                await reader.read(DEADLINE_S)
                await reader.commit(DEADLINE_S)
    corrupt_text(tmp_path, position.name.encode())
    with BrokerProcess.start(tmp_path) as broker:
        async with Participant("ben", brokers=broker.address) as ben:
            with pytest.raises(PersistenceError, match="'billing-position' is unknown"):
                await ben.reader(persistent("t"), start=position).read(DEADLINE_S)


@asynchronous
async def test_compacted_records_around_a_loss_are_not_counted(tmp_path):
    settings = {"cleanup.policy": "compact", "segment.bytes": "1024"}
    settings["min.cleanable.dirty.ratio"] = "0.01"
    with BrokerProcess.start(tmp_path, "--cleaner-interval-ms=100") as broker:
        administer(broker.address, "create_topics", NewTopic("t", 1, 1, config=settings))
        async with Participant("ana", brokers=broker.address) as ana:
            writer = ana.writer(persistent("t"))
            for key in "aaAbCdddef":
                writer.write(key.encode() * 600, key=key)
                await writer.flush(DEADLINE_S)
        await until(lambda: len(consume(broker.address, "t")) == 7)
    corrupt_text(tmp_path, b"b" * 600)
    repair(tmp_path)
    with BrokerProcess.start(tmp_path) as broker:
        async with Participant("ben", brokers=broker.address) as ben:
            samples, lost = await replay(ben.reader(persistent("t"), start="earliest"))
    assert (
        b" ".join(b"%c%d" % (data[0], missing) for data, missing in samples) == b"a0 A0 C1 d0 e0 f0"
    )
    assert lost == 1
