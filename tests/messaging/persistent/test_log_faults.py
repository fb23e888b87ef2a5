"""Persistent topics on a log that refuses, loses or withholds records."""

import asyncio
import functools
from contextlib import closing

import pytest
from broker_harness.cluster_client import in_sync
from broker_harness.persistent_topics import (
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
from confluent_kafka import Consumer, ElectionType, TopicPartition
from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewTopic,
    ResourcePatternType,
    ResourceType,
)
from discovered import until
from loopback import free_members
from polling import DEADLINE_S

from orderwire import Participant, PersistenceError, Position, sync
from orderwire.records.marks import encode_marks
from orderwire.server.broker import BrokerProcess
from orderwire_lab.chaos.cluster_process import ClusterProcess

REFUSING = [("cleanup.policy", "compact"), ("max.message.bytes", "100000")]


def values(brokers, name):
    return [each.value() for each in consume(brokers, name)]


def write_with_one_bad_sample(writer, first, bad, last):
    for number in range(first, last):
        if number == bad:
            writer.write(bytes(200_000))
        else:
            writer.write(b"%d" % number, key="k")


@pytest.mark.parametrize("setting", REFUSING, ids=lambda each: each[0])
@asynchronous
async def test_the_log_ends_before_a_sample_that_the_topic_refuses(brokers, name, setting):
    administer(brokers, "create_topics", NewTopic(name, 1, 1, config=dict([setting])))
    async with Participant("ana", brokers=brokers) as ana:
        write_with_one_bad_sample(ana.writer(persistent(name)), 0, 700, 3_000)
        with pytest.raises(PersistenceError, match="last 2300 samples") as failure:
            await ana.flush(DEADLINE_S)
    assert failure.value.unacknowledged == 2_300
    assert values(brokers, name) == numbers(700)


@pytest.mark.parametrize("bad", [1, 2_500])
@pytest.mark.parametrize("setting", REFUSING, ids=lambda each: each[0])
@asynchronous
async def test_a_refused_batch_leaves_no_hole_and_spares_other_topics(brokers, name, setting, bad):
    async with Participant("ana", brokers=brokers, broker_config={"retries": 1}) as ana:
        refused, *others = (ana.writer(persistent(name + end)) for end in ("", "a", "b"))
        refused.write(b"0", key="k")
        await ana.flush(DEADLINE_S)
        change = ConfigEntry(*setting, incremental_operation=AlterConfigOpType.SET)
        resource = ConfigResource("topic", name, incremental_configs=[change])
        administer(brokers, "incremental_alter_configs", resource)
        admin, asked = AdminClient({"bootstrap.servers": brokers}), ConfigResource("topic", name)
        await until(
            lambda: admin.describe_configs([asked])[asked].result()[setting[0]].value == setting[1]
        )
        others[0].write_many(numbers(5_000))
        write_with_one_bad_sample(refused, 1, bad, 5_000)
        others[1].write_many(numbers(5_000))
        with pytest.raises(PersistenceError, match="none is in the log") as failure:
            await refused.flush(DEADLINE_S)
        for other in others:
            other.write(b"5000")
            await other.flush(DEADLINE_S)
            assert values(brokers, other.topic.name) == numbers(5_001)
        kept = 5_000 - failure.value.unacknowledged
        assert kept <= bad
        assert values(brokers, name) == numbers(kept)
        again = ana.writer(persistent(name))
        again.write_many(numbers(kept, 5_000), key="k")
        await ana.flush(DEADLINE_S)
        assert values(brokers, name) == numbers(5_000)


@asynchronous
async def test_a_reader_counts_a_hole_in_the_log(orderwire_broker, name):
    produce(orderwire_broker, name, [logged(name, 1, each) for each in (3, 4, 9, 10)])
    async with Participant("ana", brokers=orderwire_broker) as ana:
        reader = ana.reader(persistent(name), start="earliest")
        assert sum(each.dropped_before for each in await take(reader, 4)) == 6
        assert reader.counters.lost == 6


@asynchronous
async def test_a_position_of_a_deleted_topic_does_not_apply_to_its_successor(
    orderwire_broker, name, caplog
):
    produce(orderwire_broker, name, [{"value": each} for each in numbers(5)])
    with closing(Consumer({"bootstrap.servers": orderwire_broker, "group.id": name})) as consumer:
        late = TopicPartition(name, 0, 3, encode_marks(3, {}, "AnotherTopicId", {0: 3}))
        consumer.commit(offsets=[late], asynchronous=False)
    async with Participant("ana", brokers=orderwire_broker) as ana:
        assert await data(ana.reader(persistent(name), start=Position(name)), 5) == numbers(5)
    assert "recreated" in caplog.text


@asynchronous
async def test_own_false_skips_nothing_of_a_namesake(orderwire_broker, name):
    topic = persistent(name)
    async with (
        Participant("ana", brokers=orderwire_broker) as one,
        Participant("ana", brokers=orderwire_broker) as two,
    ):
        live = one.reader(topic, own=False)
        for participant, payloads in ((one, [b"own"]), (two, numbers(20))):
            participant.writer(topic).write_many(payloads)
            await participant.flush(DEADLINE_S)
        for reader in (live, one.reader(topic, own=False, start="earliest")):
            assert await data(reader, 20) == numbers(20)


@asynchronous
async def test_a_warning_names_a_restarted_writer_that_waits_for_the_log(tmp_path, caplog):
    address, topic = free_members("log")["log"], persistent("t")
    start = functools.partial(BrokerProcess.start, tmp_path / "data", listen=address)
    async with Participant("ben", brokers=address) as ben:
        with start():
            reader = ben.reader(topic)
            async with Participant("ana", brokers=address) as ana:
                ana.writer(topic).write(b"old")
            assert await data(reader, 1) == [b"old"]
        async with Participant("ana", brokers=address) as ana:
            writer = ana.writer(topic)
            await writer.wait_matched(1, DEADLINE_S)
            writer.write(b"new")
            await until(lambda: "samples of 'ana' on 't' wait for brokers" in caplog.text)
            with await asyncio.to_thread(start):
                assert await data(reader, 1) == [b"new"]
                await writer.flush(DEADLINE_S)


def test_a_reader_without_a_position_needs_no_group(tmp_path):
    users, topic = tmp_path / "users", persistent("t")
    users.touch(0o600)
    users.write_text("root=secret-word\nguest=secret-word\n")
    options = [f"--users={users}", "--sasl=SCRAM-SHA-256", "--authorize", "--super-user=User:root"]

    def login(user):
        config = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "SCRAM-SHA-256"}
        return config | {"sasl.username": user, "sasl.password": "secret-word"}

    with BrokerProcess.start(tmp_path / "data", *options) as broker:
        admin = AdminClient({"bootstrap.servers": broker.address, **login("root")})
        subject = ResourceType.TOPIC, "t", ResourcePatternType.LITERAL, "User:guest", "*"
        rule = AclBinding(*subject, AclOperation.READ, AclPermissionType.ALLOW)
        admin.create_acls([rule])[rule].result(DEADLINE_S)
        with sync.Participant("root", brokers=broker.address, broker_config=login("root")) as root:
            root.writer(topic).write(b"guarded")
        with sync.Participant("ben", brokers=broker.address, broker_config=login("guest")) as ben:
            reader = ben.reader(topic, start="earliest")
            with pytest.raises(PersistenceError, match="position 'billing'"):
                ben.reader(topic, start=Position("billing")).take(DEADLINE_S)
            reader.wait_replayed(DEADLINE_S)
            assert reader.take(DEADLINE_S).data == b"guarded"


@asynchronous
async def test_readers_and_positions_follow_an_unclean_election(tmp_path, caplog):
    topic, place = persistent("t"), TopicPartition("t", 0)

    async def append(payloads):
        async with Participant("ana", brokers=brokers, members=free_members("ana")) as ana:
            ana.writer(topic).write_many(payloads[::2])
            await ana.flush(DEADLINE_S)
        records = [{"value": each} for each in payloads[1::2]]
        await asyncio.to_thread(produce, brokers, "t", records)
        return payloads[::2] + payloads[1::2]

    with ClusterProcess.start(tmp_path, session_ms=2_000) as cluster:
        brokers = cluster.bootstrap
        config = {"min.insync.replicas": "1"}
        new = NewTopic("t", 1, replica_assignment=[[0, 1]], config=config)
        administer(brokers, "create_topics", new)
        await until(lambda: in_sync(brokers, "t") == [0, 1])
        old = await append(numbers(50))
        cluster.brokers[1].stop()
        old += await append(numbers(50, 150))
        async with Participant("ben", brokers=brokers) as ben:
            running, at_the_end = ben.reader(topic, start="earliest"), ben.reader(topic)
            with closing(ben.reader(topic, start=Position("p"))) as stopped:
                assert await data(stopped, 150) == await data(running, 150) == old
                await stopped.commit(DEADLINE_S)
            await at_the_end.wait_replayed(DEADLINE_S)
            paused = ben.reader(topic, start="earliest")
            await take(paused, 150)
            paused._tail.fetch = lambda now: False
            cluster.brokers[0].kill()
            await asyncio.to_thread(cluster.restart, 1)
            admin = AdminClient({"bootstrap.servers": cluster.brokers[1].address})
            await until(
                lambda: admin.elect_leaders(ElectionType.UNCLEAN, [place]).result()[place] is None
            )
            await asyncio.to_thread(cluster.restart, 0)
            later = await append(numbers(1_000, 1_300))
            del paused._tail.fetch
            for reader in (running, at_the_end, paused, ben.reader(topic, start=Position("p"))):
                assert await data(reader, 300) == later
                assert reader.counters.lost == 0
    assert "t[0] has lost its records from offset" in caplog.text


@pytest.mark.xfail(
    strict=True,
    raises=TimeoutError,
    reason="librdkafka 2.16 forgets the brokers that it has learned once it has lost all of them",
)
@asynchronous
async def test_a_writer_that_was_given_a_dead_broker_reconnects_to_the_others(tmp_path):
    with ClusterProcess.start(tmp_path, session_ms=2_000) as cluster:
        administer(cluster.bootstrap, "create_topics", NewTopic("t", 1, replica_assignment=[[1]]))
        first = cluster.brokers[0].address
        async with Participant("ana", brokers=first, members=free_members("ana")) as ana:
            writer = ana.writer(persistent("t"))
            writer.write(b"before")
            await ana.flush()
            for broker in cluster.brokers:
                broker.kill()
            writer.write(b"after")
            await until(lambda: ana._brokers.disconnections)
            await asyncio.to_thread(cluster.restart, 1)
            await asyncio.to_thread(produce, cluster.bootstrap, "t", [{"value": b"other"}])
            try:
                await ana.flush(5)  # expires
            finally:  # nothing is lost in either case
                await asyncio.to_thread(cluster.restart, 0)
                await ana.flush()
                assert sorted(values(cluster.bootstrap, "t")) == [b"after", b"before", b"other"]
