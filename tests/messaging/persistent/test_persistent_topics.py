"""Persistent topics with real participants, brokers and Kafka clients."""

import asyncio
import dataclasses
import functools
import subprocess
import sys
import time
from contextlib import AsyncExitStack, closing
from datetime import UTC, datetime

import pytest
from broker_harness.persistent_topics import (
    FIFO,
    administer,
    asynchronous,
    consume,
    data,
    logged,
    numbers,
    persistent,
    produce,
    take,
)
from certificates import Authority
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import NewTopic
from discovered import until
from loopback import free_members
from polling import DEADLINE_S
from view_cluster import views

from orderwire import (
    BufferFullError,
    DeltaCausal,
    Fifo,
    Impairment,
    LocalProtocolError,
    MessageTooLargeError,
    Participant,
    PersistenceError,
    Persistent,
    Position,
    SelectiveTotal,
    Topic,
    sync,
)
from orderwire.base.errors import TopicRecreatedError
from orderwire.messaging.persistent import endpoints, tail
from orderwire.messaging.persistent.reader import yield_while_busy
from orderwire.records.entries import MergeLimits
from orderwire.records.records import (
    HEADER,
    decode_header,
)
from orderwire.records.schema_topic import LogSchemas
from orderwire.server.broker import BrokerProcess
from orderwire.spool.failures import AppendDeniedError, LoginRejectedError
from orderwire.spool.upload import appender


@asynchronous
async def test_a_write_without_readers_reaches_late_readers_and_kafka_clients(brokers):
    orders = Topic("plant/orders", order=Fifo(), durability=Persistent())
    async with Participant("ana", brokers=brokers) as ana:
        writer = ana.writer(orders)
        writer.write(b"open", key=b"valve-7", headers={"by": "ana"})
        await writer.flush()
        (record,) = consume(brokers, "plant.orders")
        reader = ana.reader(orders, start="earliest")
        written = writer.write(b"close")
        old, new = await take(reader, 2)
    assert (record.key(), record.value(), record.headers()[1]) == (
        b"valve-7",
        b"open",
        ("by", b"ana"),
    )
    assert (old.data, old.key, old.headers, old.source) == (
        b"open",
        b"valve-7",
        {"by": b"ana"},
        "ana",
    )
    assert (old.replayed, new.replayed, new.data) == (True, False, b"close")
    _, last = consume(brokers, "plant.orders")  # closing has flushed it
    header = decode_header(last.headers()[0][1])
    assert (header.sequence, header.number, header.stamp) == (2, written.number, written.stamp)


@asynchronous
async def test_a_late_reader_with_a_small_queue_catches_up_and_goes_live(brokers, name):
    topic = persistent(name)
    async with (
        Participant("ana", brokers=brokers) as ana,
        Participant("ben", brokers=brokers) as ben,
    ):
        writer = ana.writer(topic)
        writer.write_many(numbers(500))
        reader = ben.reader(topic, start="earliest", queue_samples_max=7)
        await writer.wait_matched(1, DEADLINE_S)
        writer.write_many(numbers(500, 1_000))
        await until(lambda: reader.pending == 7)
        assert await data(reader, 1_000) == numbers(1_000)
        for payload in numbers(1_000, 2_000):
            writer.write(payload)
            sample = await reader.read(DEADLINE_S)
            assert sample.data == payload
            if not sample.replayed:
                break
        assert not sample.replayed


@asynchronous
async def test_samples_lost_on_the_network_come_from_the_log(orderwire_broker, name):
    topic, loss = persistent(name, Fifo(lifetime_ms=5)), Impairment(loss_ratio=0.7)
    async with (
        Participant("ana", brokers=orderwire_broker, impairment=loss) as ana,
        Participant("ben", brokers=orderwire_broker) as ben,
    ):
        writer, reader = ana.writer(topic), ben.reader(topic, start="earliest")
        await writer.wait_matched(1, DEADLINE_S)
        for payload in numbers(100):
            writer.write(payload)
            await asyncio.sleep(0.001)
        samples = await take(reader, 100)
        assert [(s.data, s.dropped_before) for s in samples] == [(n, 0) for n in numbers(100)]
        assert any(each.replayed for each in samples)
        await writer.flush()
        await ana.close(linger_s=0)


@asynchronous
async def test_start_at_a_time_or_at_the_end(brokers, name):
    topic = persistent(name)
    async with Participant("ana", brokers=brokers) as ana:
        writer, first = ana.writer(topic), ana.reader(topic)
        writer.write(b"0")
        await writer.flush()
        start = datetime.fromtimestamp(writer.write(b"1").stamp / 1e9 - 2e-6, UTC)
        await writer.flush()
        timed, latest = ana.reader(topic, start=start), ana.reader(topic)
        await latest.wait_replayed(DEADLINE_S)
        writer.write(b"2")
        for skipped, reader in enumerate((first, timed, latest)):
            assert await data(reader, 3 - skipped) == numbers(skipped, 3)


def test_a_position_survives_restarts_of_reader_and_writer(brokers, name):
    topic, got = persistent(name), []
    for run in range(3):
        with sync.Participant("ana", brokers=brokers) as ana:
            reader = ana.reader(topic, start=Position(name))
            reader.wait_replayed(DEADLINE_S)
            ana.writer(topic).write_many(numbers(4 * run, 4 * run + 4))
            got += [reader.take(DEADLINE_S).data for _ in range(3)]
            reader.commit(DEADLINE_S)
            reader.take(DEADLINE_S)
    assert got == numbers(9)


@asynchronous
async def test_a_pattern_finds_escaped_long_and_overridden_topics(brokers, name):
    topics = [persistent(f"{name}/{end}") for end in ("a/b", "a.b", "a_b", "ü" * 100)]
    topics.append(persistent(f"{name}/own", kafka_topic=f"legacy_{name}"))
    async with Participant("ana", brokers=brokers) as ana:
        ana.writer(persistent(f"other{name}")).write(b"")
        for topic in topics * 2:
            ana.writer(topic).write(b"")
        await ana.flush()
        reader = ana.reader(f"{name}/**", order=FIFO, start="earliest")
        assert [each.topic for each in await take(reader, 10)] == [t.name for t in topics] * 2


@pytest.mark.parametrize("through_volatile", [False, True])
@asynchronous
async def test_an_effect_that_is_logged_first_is_replayed_after_its_cause(
    orderwire_broker, name, monkeypatch, through_volatile
):
    monkeypatch.setattr(appender, "LINGER_S", 3_600)
    topic = persistent(name, DeltaCausal(lifetime_ms=60_000))
    signal = Topic("signal", topic.order)
    options = {"brokers": orderwire_broker, "restarted": False}
    async with Participant("ana", **options) as ana, Participant("ben", **options) as ben:
        asks, signals = ana.writer(topic), ana.writer(signal)
        live = ben.reader(signal if through_volatile else topic)
        await (signals if through_volatile else asks).wait_matched(1, DEADLINE_S)
        asks.write(b"question")
        signals.write(b"")
        await live.read(DEADLINE_S)
        ben.writer(topic).write(b"answer")
        await ben.flush()
        await ana.flush()
        assert [each.value() for each in consume(orderwire_broker, name)] == [
            b"answer",
            b"question",
        ]
        assert await data(ben.reader(topic, start="earliest"), 2) == [b"question", b"answer"]


@asynchronous
async def test_an_expired_sample_is_delivered_as_replayed(orderwire_broker, name):
    topic = persistent(name, Fifo(lifetime_ms=20))
    async with Participant("ana", brokers=orderwire_broker) as ana:
        reader = ana.reader(topic)
        ana.writer(topic).write(b"old")
        await asyncio.sleep(0.05)
        sample = await reader.read(DEADLINE_S)
        assert (sample.data, sample.replayed, reader.counters.expired) == (b"old", True, 0)


@asynchronous
async def test_a_lost_cause_times_out_and_a_late_one_is_counted(brokers, name):
    produce(brokers, name, [logged(name, 1, 1), logged(name, 2, 1, (1, 2))])
    async with Participant("ana", brokers=brokers) as ana:
        reader = ana.reader(persistent(name, cause_timeout_ms=1), start="earliest")
        assert [(s.data, s.dropped_before) for s in await take(reader, 2)] == [
            (b"1.1", 0),
            (b"2.1", 1),
        ]
        produce(brokers, name, [logged(name, 1, 1), logged(name, 1, 2)])
        assert await data(reader, 1) == [b"1.2"]
        assert (reader.counters.lost, reader.counters.out_of_order) == (1, 1)


@asynchronous
async def test_a_cause_beyond_the_readers_memory_is_found(brokers, name, monkeypatch):
    monkeypatch.setattr(endpoints, "MergeLimits", functools.partial(MergeLimits, stream_bytes=1))
    monkeypatch.setattr(tail, "PARTITION_BYTES_MAX", 10_000)
    effects = [logged(name, 2, each, (1, 1)) for each in range(1, 1_500)]
    produce(brokers, name, [*effects, logged(name, 1, 1)])
    async with Participant("ana", brokers=brokers) as ana:
        reader = ana.reader(persistent(name), start="earliest")
        assert await data(reader, 1_500) == [b"1.1", *(each["value"] for each in effects)]


@asynchronous
async def test_plain_records_arrive_in_partition_order(brokers, name):
    administer(brokers, "create_topics", NewTopic(name, 3, 1))
    headers = [{}, {HEADER: b"\xff"}, {"empty": None}, logged("copied", 1, 1)["headers"]]
    records = [
        {
            "value": b"%d" % n,
            "partition": n % 3,
            "timestamp": int(time.time() - n) * 1_000,
            "headers": headers[n % 4],
        }
        for n in range(60)
    ]
    produce(brokers, name, records[:30])
    async with Participant("ana", brokers=brokers) as ana:
        reader = ana.reader(persistent(name), start="earliest")
        samples = await take(reader, 30)
        produce(brokers, name, records[30:])
        samples += await take(reader, 30)
    for n in range(3):
        assert [s.data for s in samples if s.source == f"kafka:{name}:{n}"] == numbers(n, 60, 3)


@dataclasses.dataclass
class Reading:
    bar: float


@asynchronous
async def test_a_typed_topic_logs_json_with_its_schema_and_reads_tombstones(brokers, name):
    topic = Topic(name, FIFO, type=Reading, durability=Persistent())
    async with Participant("ana", brokers=brokers) as ana:
        ana.writer(topic).write(Reading(1.5))
        await ana.flush()
        (record,) = consume(brokers, name)
        produce(brokers, name, [{"key": b"gone", "value": None}])
        value, tombstone = await take(ana.reader(topic, start="earliest"), 2)
    assert record.value() == b'{"bar":1.5}'
    schema = LogSchemas({"bootstrap.servers": brokers}).of(record.headers())
    assert schema == topic.schema
    assert b'"required":["bar"]' in schema.definition
    assert (value.data, value.headers, value.tombstone) == (Reading(1.5), {}, False)
    assert (tombstone.data, tombstone.key, tombstone.tombstone) == (None, b"gone", True)


@asynchronous
async def test_retention_passing_a_position_is_reported(brokers, name):
    topic, drops = persistent(name), []
    async with Participant("ana", brokers=brokers, on_drop=drops.append) as ana:
        ana.writer(topic).write_many(numbers(10))
        await ana.flush()
        with closing(ana.reader(topic, start=Position(name))) as reader:
            await take(reader, 2)
            await reader.commit()
        administer(brokers, "delete_records", TopicPartition(name, 0, 7))
        sample = await ana.reader(topic, start=Position(name)).read(DEADLINE_S)
    assert (sample.data, sample.dropped_before) == (b"7", 5)
    assert [each.count for each in drops if each.reason == "lost"] == [5]


@pytest.mark.parametrize("retention", [False, True])
@asynchronous
async def test_causes_before_the_start_are_neither_awaited_nor_lost(brokers, name, retention):
    topic = persistent(name, cause_timeout_ms=3_600_000)
    finished = [(2**62 + each, 1) for each in range(300)]  # more than a position lists
    produce(
        brokers, name, [*(logged(name, *each) for each in finished), logged(name, 1, 1, *finished)]
    )
    async with Participant("ana", brokers=brokers) as ana:
        if retention:
            administer(brokers, "delete_records", TopicPartition(name, 0, 300))
        else:
            with closing(ana.reader(topic, start=Position(name))) as reader:
                for _ in range(3):
                    await take(reader, 100)
                    await reader.commit()
        sample = await ana.reader(topic, start=Position(name)).read(DEADLINE_S)
    assert (sample.data, sample.dropped_before) == (b"1.1", 0)


@asynchronous
async def test_a_deleted_topic_is_skipped_and_a_recreated_one_raises(orderwire_broker, name):
    brokers, gone = orderwire_broker, f"{name}.gone"
    for log in (name, gone):
        produce(brokers, log, [{"value": b"old"}])
    async with Participant("ana", brokers=brokers) as ana:
        options = {"durability": Persistent(cause_timeout_ms=1), "start": Position(name)}
        reader = ana.reader(f"{name}/**", order=FIFO, **options)
        await reader.wait_replayed(DEADLINE_S)
        administer(brokers, "delete_topics", gone)
        produce(brokers, name, [logged(name, 1, 1, (2, 1))])
        assert await data(reader, 3) == [b"old", b"old", b"1.1"]
        await reader.commit(DEADLINE_S)
        produce(brokers, gone, [{"value": each} for each in numbers(3)])
        with pytest.raises(TopicRecreatedError, match="recreated"):
            await take(reader, 4)


@asynchronous
async def test_a_topic_that_is_never_created_does_not_block_commits(
    orderwire_broker, name, monkeypatch
):
    monkeypatch.setattr(tail, "CREATION_SEARCHES", 1)
    produce(orderwire_broker, name, [{"value": each} for each in numbers(2)])
    async with Participant("ana", brokers=orderwire_broker) as ana:
        with closing(ana.reader(f"{name}/**", order=FIFO, start=Position(name))) as reader:
            await reader.wait_replayed(DEADLINE_S)
            ana.writer(persistent(f"{name}/refused", replicas=9)).write(b"only live")
            with pytest.raises(PersistenceError):
                await ana.flush()
            await until(lambda: reader.pending == 3)
            await take(reader, 1)
            await reader.commit(DEADLINE_S)
        assert await data(ana.reader(persistent(name), start=Position(name)), 1) == [b"1"]


NEVER_CLOSES = """
import sys, threading
from orderwire import Fifo, Persistent, Position, Topic, sync

topic = Topic(sys.argv[2], Fifo(), durability=Persistent())
ana = sync.Participant("ana", brokers=sys.argv[1])
reader, writer = ana.reader(topic, start=Position(topic.name)), ana.writer(topic)

def work():
    threading.main_thread().join()
    sample = reader.take()
    reader.commit()
    writer.write(sample.data * 2)

threading.Thread(target=work).start()
"""


def test_a_reader_outlives_the_main_thread_and_exit_flushes(orderwire_broker, name):
    produce(orderwire_broker, name, [{"value": b"x"}])
    command = [sys.executable, "-c", NEVER_CLOSES, orderwire_broker, name]
    subprocess.run(command, check=True, timeout=DEADLINE_S)
    assert [each.value() for each in consume(orderwire_broker, name)] == [b"x", b"xx"]


def test_a_read_timeout_names_unreachable_brokers():
    address = free_members("log")["log"]
    with (
        sync.Participant("ana", brokers=address) as ana,
        pytest.raises(TimeoutError, match=address),
    ):
        ana.reader(persistent("t"), start="earliest").take(0.01)


@asynchronous
async def test_a_record_that_is_too_large_is_refused_before_live_delivery(brokers, name):
    administer(brokers, "create_topics", NewTopic(name, 1, 1, config={"max.message.bytes": "2000"}))
    async with Participant("ana", brokers=brokers) as ana:
        writer, reader = ana.writer(persistent(name)), ana.reader(persistent(name))
        await writer.flush()
        with pytest.raises(MessageTooLargeError, match="at most 2000"):
            writer.write_many([b"small", bytes(2_000)])
        with pytest.raises(LocalProtocolError, match="reserved"):
            writer.write(b"", headers={HEADER: b""})
        writer.write_many([bytes(1_500)] * 5)
        await writer.flush()
        assert await data(reader, 5) == [bytes(1_500)] * 5


@asynchronous
async def test_camera_frames_are_logged_and_replayed(brokers, name):
    topic = persistent(name, record_bytes_max=32 << 20)
    frames = [bytes([n]) * size for n, size in enumerate((6_000_000, 10, 25_000_000, 6_000_000))]
    async with Participant("ana", brokers=brokers) as ana:
        writer = ana.writer(topic)
        for frame in frames:
            writer.write(frame)
        with pytest.raises(MessageTooLargeError, match="record_bytes_max"):
            writer.write(bytes(32 << 20))
        await writer.flush()
    async with Participant("ben", brokers=brokers) as ben:
        assert await data(ben.reader(persistent(name), start="earliest"), 4) == frames


def test_a_refused_append_fails_flush_write_and_close(brokers, name):
    with sync.Participant("ana", brokers=brokers) as ana:
        writer = ana.writer(persistent(name, replicas=9))
        for call in (writer.flush, lambda: writer.write(b"")):
            with pytest.raises(PersistenceError, match=r"(?i)replica"):
                call()

    async def never_flush():
        async with Participant("ana", brokers=brokers) as ana:
            ana.writer(persistent(name, replicas=9)).write(b"")

    with pytest.raises(PersistenceError, match="1 samples are unacknowledged"):
        asyncio.run(never_flush())


@asynchronous
async def test_invalid_arguments(orderwire_broker):
    async with Participant("ana") as ana:
        for call, message in [
            (lambda: ana.writer(persistent("t")), "brokers="),
            (lambda: ana.reader(persistent("t")), "brokers="),
            (lambda: ana.reader(persistent("t"), start="first"), "'earliest'"),
            (lambda: ana.reader(Topic("t", FIFO), start="earliest"), "needs a log"),
            (lambda: Participant("b", brokers="localhost"), "HOST:PORT"),
            (lambda: Participant("b", broker_config={"acks": 1}), "remove acks"),
            (lambda: Persistent(kafka_topic="a/b"), "ASCII"),
            (lambda: Position(""), "printable"),
        ]:
            with pytest.raises(LocalProtocolError, match=message):
                call()
        with pytest.raises(LocalProtocolError, match="Position"):
            await ana.reader(Topic("t", FIFO)).commit()
    async with Participant("ana", brokers=orderwire_broker, broker_config={"typo": 1}) as ana:
        with pytest.raises(LocalProtocolError, match="typo"):
            ana.writer(persistent("t"))


@asynchronous
async def test_a_broker_outage_fills_the_buffer_while_live_delivery_continues(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(appender, "BUFFER_SAMPLES_MAX", 50)
    address, topic = free_members("log")["log"], persistent("t")
    start = functools.partial(BrokerProcess.start, tmp_path / "data", listen=address)
    async with AsyncExitStack() as stack:
        broker = stack.enter_context(start())
        ana = await stack.enter_async_context(Participant("ana", brokers=address))
        writer, reader = ana.writer(topic), ana.reader(topic)
        writer.write(b"0")
        await writer.flush()
        broker.kill()
        writer.write_many(numbers(1, 51))
        with pytest.raises(BufferFullError, match="50 samples"):
            writer.write(b"refused")
        with pytest.raises(TimeoutError, match=address):
            await writer.flush(0.05)
        assert await data(reader, 51) == numbers(51)
        broker = stack.enter_context(await asyncio.to_thread(start))
        await writer.drain()
        await writer.flush()
        assert [each.value() for each in consume(address, "t")] == numbers(51)
        produce(address, "t", [{"value": b"plain"}])
        assert await data(reader, 1) == [b"plain"]
        broker.kill()
        writer.write(b"never logged")
        with pytest.raises(PersistenceError, match="1 samples"):
            await ana.close(linger_s=0)


@asynchronous
async def test_replay_has_the_agreed_order_across_views(orderwire_broker, name, monkeypatch):
    monkeypatch.setattr(appender, "LINGER_S", 3_600)
    async with views("group") as zookeeper, AsyncExitStack() as stack:
        order = SelectiveTotal(zookeeper=zookeeper)
        people, writers, agreed = [], [], []
        for member in ("ana", "ben", "carl"):
            joined = await stack.enter_async_context(Participant(member, brokers=orderwire_broker))
            if not people:
                witness = joined.reader(f"{name}/*", order=order)
                live = joined.reader(f"{name}/*", order=order, start="latest")
            people.insert(0, joined)
            writers[:0] = [joined.writer(persistent(f"{name}/{end}", order)) for end in "ab"]
            writers[0].write(b"before joining")
            agreed += await take(witness, 1)
            for payload in numbers(20):
                for writer in writers:
                    writer.write(payload)
                await asyncio.sleep(0)
            agreed += await take(witness, 20 * len(writers))
        for each in people:  # the log gets the last member's samples first
            await each.flush()
        for reader in (
            live,
            *(joined.reader(f"{name}/{end}", order=FIFO, start="earliest") for end in "*a"),
        ):
            expected = [(s.source, s.number) for s in agreed if reader.pattern.matches(s.topic)]
            assert [(s.source, s.number) for s in await take(reader, len(expected))] == expected


@asynchronous
async def test_transaction_markers_and_aborted_records_are_skipped(brokers, name):
    producer = Producer({"bootstrap.servers": brokers, "transactional.id": name})
    producer.init_transactions(DEADLINE_S)
    for n in range(4):
        producer.begin_transaction()
        producer.produce(name, b"%d" % n)
        producer.flush(DEADLINE_S)
        (producer.abort_transaction if n % 2 else producer.commit_transaction)(DEADLINE_S)
    async with Participant("ana", brokers=brokers) as ana:
        reader = ana.reader(persistent(name), start="earliest")
        await reader.wait_replayed(DEADLINE_S)
        ana.writer(persistent(name)).write(b"live")
        assert await data(reader, 3) == [b"0", b"2", b"live"]
        assert reader.counters.lost == 0


@pytest.mark.needs("maven")
@asynchronous
async def test_compaction_gaps_do_not_block_a_replay(apache_kafka, name):
    config = {"cleanup.policy": "compact", "segment.ms": "1", "min.cleanable.dirty.ratio": "0"}
    administer(apache_kafka, "create_topics", NewTopic(name, 1, 1, config=config))
    async with Participant("ana", brokers=apache_kafka) as ana:
        writer = ana.writer(persistent(name))
        for payload, key in zip(numbers(5), "abbbc", strict=True):
            writer.write(payload, key=key)
            await writer.flush()
            await asyncio.sleep(0.01)  # a later timestamp starts a new segment
        await until(lambda: len(consume(apache_kafka, name)) == 3)
        reader = ana.reader(persistent(name), start="earliest")
        assert await data(reader, 3) == [b"0", b"3", b"4"]


def test_tls_sasl_and_access_control(tmp_path):
    authority, users, topic = Authority(tmp_path, "ca"), tmp_path / "users", persistent("t")
    cert, key = authority.issue("broker")
    users.touch(0o600)
    users.write_text("root=secret-word\nguest=secret-word\n")
    options = [f"--tls-cert={cert}", f"--tls-key={key}", f"--users={users}", "--sasl=PLAIN"]
    options += ["--authorize", "--super-user=User:root"]

    def login(user):
        config = {"security.protocol": "SASL_SSL", "ssl.ca.location": str(authority.ca)}
        config |= {"sasl.mechanism": "PLAIN", "sasl.username": user, "sasl.password": "secret-word"}
        return sync.Participant(user, brokers=broker.address, broker_config=config)

    def write(participant):
        participant.writer(topic).write(b"guarded")
        participant.flush(DEADLINE_S)

    with BrokerProcess.start(tmp_path / "data", *options) as broker:
        with login("root") as root:
            write(root)
            assert root.reader(topic, start="earliest").take(DEADLINE_S).data == b"guarded"
        for user, kind, problem in (
            ("guest", AppendDeniedError, "(?i)authoriz"),
            ("unknown", LoginRejectedError, "(?i)authenticat"),
        ):
            with login(user) as refused:
                with pytest.raises(kind, match=problem):
                    write(refused)
                with pytest.raises(PersistenceError, match=problem):
                    refused.reader(topic, start="earliest").take(DEADLINE_S)


@pytest.mark.parametrize(("backlog", "left"), [(0, 0), (5, 0), (50, 40)])
@asynchronous
async def test_a_replay_yields_to_a_busy_loop_for_a_limited_time(backlog, left):
    loop, done = asyncio.get_running_loop(), []

    def receive():  # takes one unit of time per iteration
        if len(done) < backlog:
            done.append(loop.call_soon(receive))

    loop.call_soon(receive)
    await yield_while_busy(done.__len__, 10)
    assert backlog - len(done) == left


@asynchronous
async def test_a_reader_far_behind_ignores_live_samples_until_it_has_caught_up(
    orderwire_broker, name, monkeypatch
):
    monkeypatch.setattr("orderwire.records.merge.BEHIND_RECORDS", 50)
    topic = persistent(name)
    async with Participant("ana", brokers=orderwire_broker) as ana:
        writer = ana.writer(topic)
        writer.write_many(numbers(200))
        await writer.flush(DEADLINE_S)
        reader = ana.reader(topic, start="earliest", queue_samples_max=10)
        await until(lambda: reader._merge.behind)
        for each in numbers(200, 300):
            writer.write(each)
        samples = await take(reader, 300)
        writer.write(b"300")
        samples += await take(reader, 1)
        assert [each.data for each in samples] == numbers(301)
        assert [each.replayed for each in samples] == [True] * 300 + [False]
