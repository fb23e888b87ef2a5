"""Partition reassignment between broker processes, with a real ZooKeeper and Kafka clients."""

import json
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

import pytest
from apache_kafka import tool
from broker_harness.cluster_client import QUIET, Acked, make, read_all, until
from broker_harness.reassigning import Reassigning
from click.testing import CliRunner
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import NewTopic
from polling import DEADLINE_S

from orderwire.broker.replication.settings import Mode
from orderwire.cli.cluster import command
from orderwire.kafka.error_codes import ErrorCode
from orderwire_lab.chaos.cluster_process import ClusterProcess

pytestmark = pytest.mark.network
every_mode = pytest.mark.parametrize("mode", [mode.value for mode in Mode])


@pytest.fixture(scope="module")
def running(tmp_path_factory) -> Iterator[Reassigning]:
    folder = tmp_path_factory.mktemp("cluster")
    with ClusterProcess.start(folder, replicas=4) as processes:
        yield Reassigning(processes, folder)


@pytest.fixture
def cluster(running) -> Reassigning:
    running.start_all()
    return running


def create(cluster, name, replicas, mode="active-standby", **config):
    config["orderwire.mode"] = mode
    make(cluster.bootstrap, NewTopic(name, 1, replica_assignment=[replicas], config=config))
    return name


@contextmanager
def traffic(cluster, topic, **settings) -> Iterator[Acked]:
    """Produce throughout the block, then read every acknowledged record back at its offset."""
    writer = Acked(cluster.bootstrap, topic, **(settings or {"enable.idempotence": True}))
    writer.send(50)
    writer.flush()
    stop = threading.Event()

    def write():
        while not stop.wait(0.005):
            writer.send(1)

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield writer
    finally:
        stop.set()
        thread.join()
    writer.send(1)
    writer.flush()
    assert writer.errors == []
    # Without idempotence, a retry may store a record twice.
    found = read_all(cluster.bootstrap, topic, max(writer.at) + 1 if settings else writer.sent)
    writer.assert_all_in(found)


@every_mode
def test_replicas_move_and_change_in_number_under_traffic(cluster, mode):
    topic = create(cluster, f"move-{mode}", [0, 1], mode)
    with traffic(cluster, topic):
        for target in ([2, 3], [3, 0, 1, 2], [1], [0], [0, 2, 1], [1, 0, 2]):
            cluster.move(topic, target)
            if mode != Mode.ACTIVE_ACTIVE_LANES.value:  # There, each client has its own leader.
                until(lambda t=target: cluster.partition(topic).leader_id == t[0], "no new leader")


@every_mode
def test_a_move_keeps_what_only_the_old_replicas_had_acknowledged(cluster, mode):
    topic = create(cluster, f"acks-{mode}", [0, 1], mode)
    with traffic(cluster, topic, acks=1):
        for target in ([2, 3], [0], [1, 2]):
            cluster.move(topic, target)


@every_mode
def test_a_dead_broker_is_replaced_and_deletes_its_log_when_it_returns(cluster, mode):
    topic = create(cluster, f"dead-{mode}", [0, 1, 2], mode)
    with traffic(cluster, topic):
        cluster.processes.brokers[0].kill()
        assert cluster.alter(topic, [3, 1, 2]) == ErrorCode.NONE
        cluster.processes.brokers[1].kill()  # Now the first live broker, which finishes moves.
        cluster.processes.restart(1)
        cluster.wait_for(topic, [3, 1, 2])
        assert 0 in cluster.holders(topic)
        cluster.processes.restart(0)
        until(lambda: cluster.holders(topic) == {1, 2, 3}, "the old log is still there")


@every_mode
def test_a_move_in_progress_is_replaced_and_cancelled(cluster, mode):
    topic = create(cluster, f"cancel-{mode}", [0, 1], mode)
    with traffic(cluster, topic):
        with cluster.frozen(3):
            assert cluster.alter(topic, [3, 1]) == ErrorCode.NONE
            assert cluster.listed(topic) == [([3, 1, 0], [3], [0])]
            assert cluster.alter(topic, [2, 3]) == ErrorCode.NONE
            assert cluster.listed(topic) == [([2, 3, 1, 0], [2, 3], [0, 1])]
            until(lambda: 2 in cluster.partition(topic).isr_nodes, "broker 2 is not in sync")
            assert cluster.alter(topic, None) == ErrorCode.NONE
        cluster.wait_for(topic, [0, 1])
        assert cluster.alter(topic, None) == ErrorCode.NO_REASSIGNMENT_IN_PROGRESS
        until(lambda: cluster.holders(topic) == {0, 1}, "the new logs are still there")


def test_a_cancellation_keeps_the_replica_that_writes_depend_on(cluster):
    topic = create(cluster, "needed", [0, 1], **{"min.insync.replicas": "2"})
    with cluster.frozen(3):
        assert cluster.alter(topic, [2, 3]) == ErrorCode.NONE
        until(lambda: 2 in cluster.partition(topic).isr_nodes, "broker 2 is not in sync")
        cluster.processes.brokers[1].kill()
        until(lambda: set(cluster.partition(topic).isr_nodes) == {0, 2}, "broker 1 is in sync")
        assert cluster.alter(topic, None) == ErrorCode.NONE
    with traffic(cluster, topic):
        assert cluster.listed(topic)
    cluster.processes.restart(1)
    cluster.wait_for(topic, [0, 1])


def test_invalid_targets_are_refused_and_change_nothing(cluster):
    topic = create(cluster, "invalid", [0, 1])
    for target in ([], [0, 0], [0, 9], [-1], list(range(200))):
        assert cluster.alter(topic, target) == ErrorCode.INVALID_REPLICA_ASSIGNMENT
    assert cluster.alter(topic, [0], index=1) == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    assert cluster.alter("absent", [0]) == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    assert cluster.alter(topic, [0], resize=False) == ErrorCode.INVALID_REPLICATION_FACTOR
    assert cluster.listed(topic) == []
    assert list(cluster.partition(topic).replica_nodes) == [0, 1]


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_catching_up_is_throttled_in_every_mode_and_producers_are_not(cluster, role):
    throttled = {f"{role}.replication.throttled.replicas": "*"}
    topics = [create(cluster, f"{role}-{m.value}", [0, 1], m.value, **throttled) for m in Mode]
    cluster.set_rate(role, 1_000)
    for topic in topics:
        cluster.fill(topic, 2_000_000)
        assert cluster.alter(topic, [0, 2]) == ErrorCode.NONE
    started = time.monotonic()
    cluster.set_rate(role, 1_500_000)
    for topic in topics:
        cluster.wait_for(topic, [0, 2])
    assert time.monotonic() - started > 2  # 6 MB take 4 s, less the first and last messages.
    cluster.set_rate(role, None)


def test_committed_offsets_move_with_the_internal_topic(cluster):
    place = TopicPartition(create(cluster, "consumed", [0]), 0, 7)

    def consumer():
        return closing(Consumer({"bootstrap.servers": cluster.bootstrap, "group.id": "g", **QUIET}))

    with consumer() as first:
        assert first.committed([place], DEADLINE_S)[0].offset < 0
        first.commit(offsets=[place], asynchronous=False)
    for target in ([0, 1], [2, 3]):
        indexes = range(len(cluster.topic("__consumer_offsets").partitions))
        for index in indexes:
            assert cluster.alter("__consumer_offsets", target, index) == ErrorCode.NONE
        for index in indexes:
            cluster.wait_for("__consumer_offsets", target, index)
    with consumer() as second:
        assert second.committed([place], DEADLINE_S)[0].offset == 7


@pytest.mark.needs("maven")
def test_kafkas_tool_generates_throttles_lists_cancels_and_verifies(cluster, tmp_path):
    topic = create(cluster, "tool", [0, 1])
    cluster.fill(topic, 3_000_000)

    def run(*arguments):
        return tool("reassign.ReassignPartitionsCommand", cluster.bootstrap, *arguments)

    topics, plan = tmp_path / "topics.json", tmp_path / "plan.json"
    topics.write_text(json.dumps({"version": 1, "topics": [{"topic": topic}]}))
    proposal = run("--generate", "--topics-to-move-json-file", topics, "--broker-list", "2,3")
    plan.write_text(proposal.split()[-1])
    target = json.loads(plan.read_text())["partitions"][0]["replicas"]
    with_plan = ("--reassignment-json-file", plan)
    assert "Successfully started" in run("--execute", *with_plan, "--throttle", 1_000)
    assert "adding: 2,3. removing: 0,1" in run("--list")
    assert "Successfully cancelled" in run("--cancel", *with_plan)
    cluster.wait_for(topic, [0, 1])
    run("--execute", *with_plan, "--throttle", 50_000_000)
    cluster.wait_for(topic, target)
    verified = run("--verify", *with_plan)
    assert "tool-0 is completed" in verified
    assert "Clearing topic-level throttles" in verified


def test_a_move_survives_the_loss_of_its_leaders_session(cluster):
    topics = [create(cluster, f"session-{mode.value}", [3, 1], mode.value) for mode in Mode]
    with ExitStack() as stack:
        for topic in topics:
            stack.enter_context(traffic(cluster, topic))
        with cluster.frozen(3):
            for topic in topics:
                assert cluster.alter(topic, [2, 3]) == ErrorCode.NONE
            until(lambda: len(cluster.metadata().brokers) == 3, "the session has not expired")
        for topic in topics:
            cluster.wait_for(topic, [2, 3])


def test_many_new_partitions_start_with_their_preferred_leaders_and_move_together(cluster):
    make(cluster.bootstrap, NewTopic("many", 300, 3, config={"orderwire.mode": "active-active"}))

    def partitions():
        return cluster.topic("many").partitions

    until(lambda: all(each.leader_id >= 0 for each in partitions()), "leaders are missing")
    assert all((p.leader_id, p.leader_epoch) == (p.replica_nodes[0], 0) for p in partitions())
    zookeeper = f"--zookeeper={cluster.processes.zookeeper}"
    result = CliRunner().invoke(
        command, ["decommission", "3", zookeeper, f"--timeout-s={DEADLINE_S}"]
    )
    assert result.exit_code == 0, result.output
    assert all(set(each.replica_nodes) == {0, 1, 2} for each in partitions())
    assert CliRunner().invoke(command, ["decommission", "3", zookeeper, "--undo"]).exit_code == 0
