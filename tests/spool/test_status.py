"""The status records of real participants."""

import asyncio
import os
import shutil
import subprocess
import sys
import time
from contextlib import closing
from functools import partial
from unittest.mock import Mock

import pytest
from broker_harness.persistent_topics import (
    administer,
    asynchronous,
    consume,
    numbers,
    persistent,
    produce,
)
from broker_harness.status import drops, progress, source_when, states
from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ConfigResource,
    NewTopic,
    ResourcePatternType,
    ResourceType,
)
from discovered import until
from loopback import free_members
from polling import DEADLINE_S

from orderwire import Fifo, Participant, PersistenceError, sync
from orderwire.net.clock import GroupClock
from orderwire.records.records import HEADER, decode_header
from orderwire.records.status.fold import StatusFold, TopicStatus
from orderwire.records.status.follower import StatusFollower
from orderwire.records.status.records import RunHeartbeat, decode_status, encode_status
from orderwire.records.status.topics import status_topic
from orderwire.server.broker import BrokerProcess
from orderwire.spool import watch
from orderwire.spool.status import reporter

awaited_source = partial(asyncio.to_thread, source_when)
UNCLOSED = """
import sys
from orderwire import Fifo, Persistent, Topic, sync
ana = sync.Participant(sys.argv[2], brokers=sys.argv[1])
ana.writer(Topic(sys.argv[2], Fifo(), durability=Persistent())).write(b"last")
"""
KEEP_FOREVER = {"retention.ms": "-1"}


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr(reporter, "INTERVAL_S", 0.05)
    monkeypatch.setattr(reporter, "IDLE_S", 0.1)
    monkeypatch.setattr(reporter, "STOP_S", DEADLINE_S)
    monkeypatch.setattr(watch, "PROBE_S", 0.05)


@pytest.fixture
def robot(name):
    """A name that does not look generated."""
    return f"robot-{name[:6]}"


@pytest.fixture
def unused_address():
    return free_members("log")["log"]


def stamps(brokers, name):
    return [decode_header(dict(each.headers())[HEADER]).stamp for each in consume(brokers, name)]


async def record(robot, brokers, spool, name, payloads):
    async with Participant(robot, brokers=brokers, spool=spool) as participant:
        writer = participant.writer(persistent(name))
        for payload in payloads:
            writer.write(payload)


@pytest.mark.parametrize("has_spool", [False, True])
@asynchronous
async def test_a_run_reports_its_streams_from_start_to_stop(
    brokers, name, robot, tmp_path, has_spool
):
    async with Participant(robot, brokers=brokers, spool=tmp_path if has_spool else None) as ana:
        writer = ana.writer(persistent(name))
        source = await awaited_source(
            brokers, robot, lambda source: source.runs[0].heartbeat.clock_offset_ms is not None
        )
        assert (states(source), progress(source)) == (["running"], [(0, 0, 0)])
        writer.write_many(numbers(7))
    source = source_when(brokers, robot)
    assert (states(source), progress(source)) == (["stopped"], [(7, 7, 7)])
    assert (source.is_stable, source.uncovered(), drops(source)) == (has_spool, [], [])
    (run,), (stream,), times = source.runs, source.streams().values(), stamps(brokers, name)
    assert run.heartbeat.started_ns <= stream.first_ns <= times[0]
    assert times[-1] == stream.last_ns <= run.covered_ns
    assert (stream.topic, run.heartbeat.written, run.heartbeat.backlog.samples) == (name, 7, 0)
    assert abs(run.heartbeat.clock_offset_ms) <= 1_001
    admin = AdminClient({"bootstrap.servers": brokers})
    assert (status_topic(robot) in admin.list_topics(timeout=DEADLINE_S).topics) == has_spool
    if has_spool:
        (found,) = admin.describe_configs([ConfigResource("topic", status_topic(robot))]).values()
        config = {key: entry.value for key, entry in found.result(DEADLINE_S).items()}
        assert (config["cleanup.policy"], config["retention.ms"]) == ("compact,delete", "-1")


@asynchronous
async def test_a_generated_name_gets_no_topic_and_patterns_match_no_status(
    orderwire_broker, name, tmp_path
):
    await record(f"worker-{name}", orderwire_broker, tmp_path, name, [b"only"])
    assert not source_when(orderwire_broker, f"worker-{name}").is_stable
    async with Participant("ben", brokers=orderwire_broker) as ben:
        reader = ben.reader("**", order=Fifo(), start="earliest")
        await reader.wait_replayed(DEADLINE_S)
        reader.close()
        topics = {sample.topic async for sample in reader}
    assert name in topics
    assert not any("status" in topic for topic in topics)


def test_a_program_that_ends_without_closing_has_stopped(orderwire_broker, name):
    subprocess.run([sys.executable, "-c", UNCLOSED, orderwire_broker, name], check=True)
    source = source_when(orderwire_broker, name)
    assert (states(source), progress(source)) == (["stopped"], [(1, 1, 1)])


@asynchronous
async def test_the_runs_of_an_outage_reach_the_log_in_order(
    orderwire_broker, unused_address, name, robot, tmp_path
):
    spool, image = tmp_path / "spool", tmp_path / "image"
    async with Participant(robot, brokers=unused_address, spool=spool) as ana:
        ana.writer(persistent(name)).write_many(numbers(5))
        await ana.flush_spool()
        await until(lambda: any(spool.glob("*.status")))
        await ana._persistent.spool.disk.call(shutil.copytree, spool, image)  # as a kill leaves it
    shutil.rmtree(spool)
    image.rename(spool)
    await record(robot, unused_address, spool, name, numbers(3))
    (spool / "0000000007.status").write_bytes(b"corrupt")
    await record(robot, orderwire_broker, spool, name, numbers(1))
    source = source_when(orderwire_broker, robot)
    assert states(source) == ["killed", "stopped", "stopped"]
    assert progress(source) == [(5, 5, 5), (3, 3, 3), (1, 1, 1)]
    killed, offline, _ = source.runs
    assert source.uncovered() == [
        (killed, killed.covered_ns, offline.heartbeat.started_ns, "killed", None)
    ]
    backlog = offline.heartbeat.backlog
    assert (backlog.samples, backlog.oldest_ns) == (8, stamps(orderwire_broker, name)[0])
    assert [each.name for each in spool.iterdir()] == ["cluster"]


@asynchronous
async def test_a_blocked_backlog_is_pending_until_its_spool_is_deleted(
    orderwire_broker, name, robot, tmp_path
):
    needs_keys = NewTopic(name, 1, config={"cleanup.policy": "compact"})
    administer(orderwire_broker, "create_topics", needs_keys)
    await record(robot, orderwire_broker, tmp_path, name, numbers(4))
    for held in 4, 0:
        await record(robot, orderwire_broker, tmp_path, f"{name}/other", numbers(1))
        assert progress(source_when(orderwire_broker, robot))[0] == (4, 0, held)
        shutil.rmtree(tmp_path)


@asynchronous
async def test_holes_have_their_numbers_and_reasons(
    orderwire_broker, unused_address, name, robot, tmp_path
):
    small = NewTopic(name, 1, config={"max.message.bytes": "5000"})
    administer(orderwire_broker, "create_topics", small)
    await record(
        robot, unused_address, tmp_path, name, [b"1", b"to be flipped", b"3", bytes(9_000), b"5"]
    )
    segment = tmp_path / "spool.db"
    segment.write_bytes(segment.read_bytes().replace(b"to be flipped", b"TO BE FLIPPED"))
    with pytest.raises(PersistenceError, match="2 spooled samples were dropped"):
        await record(robot, orderwire_broker, tmp_path, name, [])
    corrupt, large = drops(source_when(orderwire_broker, robot))
    assert (corrupt.reason, corrupt.count, corrupt.first, corrupt.last) == (
        "spool_corrupt",
        1,
        2,
        2,
    )
    assert (large.reason, large.count, large.first, large.last) == ("too_large", 1, 4, 4)
    assert [corrupt.start_ns, corrupt.end_ns] == stamps(orderwire_broker, name)[:2]

    with pytest.raises(PersistenceError, match="the last 2 samples are unacknowledged"):
        await record(name, orderwire_broker, None, name, [b"1", os.urandom(9_000), b"3"])
    source = source_when(orderwire_broker, name)
    (failed,) = drops(source)
    assert (failed.reason, failed.count, failed.first, failed.last) == ("append_failed", 2, 2, 3)
    assert progress(source) == [(3, 1, 1)]


@pytest.mark.parametrize("error_s", [-1_600_000_000, 30 * 3_600])
@asynchronous
async def test_a_corrected_clock_corrects_the_whole_run(brokers, name, error_s):
    errors_ns, began_ns = [error_s * 10**9], time.time_ns()
    clock = GroupClock(wall_ns=lambda: time.time_ns() + errors_ns[-1])
    async with Participant(name, brokers=brokers, clock=clock) as ana:
        ana.writer(persistent(name))
        source = await awaited_source(
            brokers, name, lambda source: source.runs[0].heartbeat.clock_offset_ms
        )
        assert source.runs[0].heartbeat.clock_offset_ms == pytest.approx(error_s * 1e3, abs=1_100)
        errors_ns.append(0)
    (run,) = source_when(brokers, name).runs
    assert began_ns <= run.heartbeat.started_ns <= run.streams()[0].first_ns <= time.time_ns()


@asynchronous
async def test_idle_streams_are_sent_again_only_if_the_topic_is_deleted(
    orderwire_broker, name, robot, tmp_path
):
    async with Participant(robot, brokers=orderwire_broker, spool=tmp_path) as ana:
        ana.writer(persistent(name))
        await awaited_source(orderwire_broker, robot, lambda source: source.runs[0].offset > 8)
        for each in consume(orderwire_broker, status_topic(robot))[6:]:
            assert isinstance(decode_status(each.value()), RunHeartbeat)
            assert len(each.value()) < 64
        administer(orderwire_broker, "delete_topics", status_topic(robot))
        assert progress(await awaited_source(orderwire_broker, robot)) == [(0, 0, 0)]


def test_a_follower_resumes_and_notices_a_recreated_topic(orderwire_broker, robot):
    topic, config = status_topic(robot), {"bootstrap.servers": orderwire_broker}

    def log(*runs):
        heartbeats = [RunHeartbeat(run, 1, "running", 1, 2, 0) for run in runs]
        records = [{"value": encode_status(each), "timestamp": each.run} for each in heartbeats]
        produce(orderwire_broker, topic, records)

    def create():
        administer(orderwire_broker, "create_topics", NewTopic(topic, 1, config=KEEP_FOREVER))

    create()
    log(1, 2)
    with closing(StatusFollower(config)) as first:
        assert topic in first.read(DEADLINE_S)
        assert topic not in first.read(DEADLINE_S)
    runs = first.fold.topics[topic].runs
    runs.clear()
    log(3)
    with closing(StatusFollower(config, first.fold)) as second:
        second.read(DEADLINE_S)
        assert list(runs) == [3]
        administer(orderwire_broker, "delete_topics", topic)
        create()
        log(4, 5, 6, 7)
        second.read(DEADLINE_S)
    assert (list(runs), second.unreadable) == ([3, 4, 5, 6, 7], {})


def test_a_follower_does_not_read_past_runs_again_after_compaction(orderwire_broker, robot):
    def compacted(*arguments):
        return [each for each in consumer.consume(*arguments) if each.offset() != 2]

    topic, config = status_topic(robot), {"bootstrap.servers": orderwire_broker}
    administer(orderwire_broker, "create_topics", NewTopic(topic, 1, config=KEEP_FOREVER))
    heartbeats = [RunHeartbeat(run, 1, "running", 1, 2, 0) for run in (1, 2, 3, 4)]
    records = [{"value": encode_status(each), "timestamp": 10 * each.run} for each in heartbeats]
    produce(orderwire_broker, topic, records)
    fold = StatusFold({topic: TopicStatus(position=3, logged_ms=30)})
    with closing(StatusFollower(config, fold)) as follower:
        consumer = follower._reader.consumer
        follower._reader.consumer = Mock(wraps=consumer, consume=compacted, poll=lambda _: None)
        follower.read(DEADLINE_S)
    assert list(fold.topics[topic].runs) == [4]


def test_acls_reserve_a_status_topic_and_need_no_describe_configs(tmp_path, caplog):
    users = tmp_path / "users"
    users.touch(0o600)
    users.write_text("root=secret-word\nr1=secret-word\n")
    options = [f"--users={users}", "--sasl=SCRAM-SHA-256", "--authorize", "--super-user=User:root"]

    def login(user):
        config = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "SCRAM-SHA-256"}
        return config | {"sasl.username": user, "sasl.password": "secret-word"}

    with BrokerProcess.start(tmp_path / "data", *options) as broker:
        admin = AdminClient({"bootstrap.servers": broker.address, **login("root")})
        for topic in "data", "_orderwire_aliases", status_topic("r1"):
            subject = ResourceType.TOPIC, topic, ResourcePatternType.LITERAL, "User:r1", "*"
            for operation in AclOperation.CREATE, AclOperation.WRITE:
                rule = AclBinding(*subject, operation, AclPermissionType.ALLOW)
                admin.create_acls([rule])[rule].result(DEADLINE_S)
        for robot in "r1", "r2":
            access = {"brokers": broker.address, "broker_config": login("r1")}
            with sync.Participant(robot, spool=tmp_path / robot, **access) as participant:
                participant.writer(persistent("pose", kafka_topic="data")).write(b"recorded")
                participant.flush(DEADLINE_S)
        assert progress(source_when(broker.address, "r1", config=login("root"))) == [(1, 1, 1)]
        assert status_topic("r2") not in admin.list_topics(timeout=DEADLINE_S).topics
    (warning,) = [each for each in caplog.messages if "status records" in each]
    assert status_topic("r2") in warning
