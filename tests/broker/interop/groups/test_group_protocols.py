"""Both group protocols with confluent-kafka and Kafka's tools; Apache Kafka is the reference."""

import json
import time
from contextlib import ExitStack, closing

import pytest
from apache_kafka import running_kafka, tool
from broker_harness.kafka_raw import RawClient
from broker_harness.transactional import client, create, producer
from confluent_kafka import (
    Consumer,
    ConsumerGroupState,
    ConsumerGroupTopicPartitions,
    ConsumerGroupType,
    KafkaError,
    KafkaException,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, NewPartitions
from polling import DEADLINE_S

from orderwire.kafka.apis import ApiKey
from orderwire.kafka.generated.delete_topics import DeleteTopicsRequest
from orderwire.server.broker import BrokerProcess
from orderwire_lab.chaos.cluster_process import ClusterProcess

OPTIONS = ("--group-consumer-heartbeat-interval-ms=100", "--rebalance-delay-ms=0")
OFFSETS = "__consumer_offsets"
KAFKA = ("group.consumer.heartbeat.interval.ms=100", "group.consumer.min.heartbeat.interval.ms=100")


@pytest.fixture(scope="module")
def standalone(tmp_path_factory):
    with BrokerProcess.start(tmp_path_factory.mktemp("broker") / "data", *OPTIONS) as process:
        yield process.address
    assert "Traceback" not in process.log.read_text()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ClusterProcess.start(tmp_path_factory.mktemp("cluster"), *OPTIONS) as processes:
        yield processes
    assert not any("Traceback" in one.log.read_text() for one in processes.brokers)


@pytest.fixture(scope="module")
def kafka(tmp_path_factory):
    with running_kafka(tmp_path_factory.mktemp("kafka"), *KAFKA) as address:
        yield address


@pytest.fixture(
    scope="module",
    params=[
        "standalone",
        "cluster",
        pytest.param("kafka", marks=pytest.mark.needs("maven")),
    ],
)
def address(request):
    server = request.getfixturevalue(request.param)
    return server if isinstance(server, str) else server.address


class Group(ExitStack):
    """Consumers of the topic with the group's name. No partition may ever have two owners."""

    def __init__(self, address, name):
        super().__init__()
        self.address, self.name = address, create(address, name, 4)
        self.admin = AdminClient(client(address))
        self.members, self.values, self.errors, self.revocations = [], [], [], 0

    def join(self, protocol="consumer", topic=None, **settings):
        # Even with Kafka, a member that has yet to poll its first assignment can apply it after
        # the coordinator has given a part to a newer member.
        self.until(lambda: all(self.shares()))
        if protocol == "classic":
            settings["heartbeat_interval_ms"] = 100
        settings |= {"auto_offset_reset": "earliest", "fetch_wait_max_ms": 20}
        made = Consumer(
            client(self.address, group_id=self.name, group_protocol=protocol, **settings)
        )
        made.subscribe([topic or self.name], on_revoke=self._revoked)
        self.members.append(made)
        self.callback(made.close)
        return made

    def _revoked(self, *_):
        self.revocations += 1

    def leave(self, member):
        self.members.remove(member)
        member.close()

    def shares(self):
        owned = [{(p.topic, p.partition) for p in each.assignment()} for each in self.members]
        assert sum(map(len, owned)) == len(set().union(*owned))
        return [len(each) for each in owned]

    def until(self, done):
        deadline = time.monotonic() + DEADLINE_S
        while not done():
            assert time.monotonic() < deadline, (self.shares(), self.values, self.errors)
            for member in self.members:
                if (message := member.poll(0.01)) is not None and message.error():
                    self.errors.append(message.error())
                elif message is not None:
                    self.values.append(message.value())
                self.shares()

    def settle(self, *shares):
        self.until(lambda: self.shares() == list(shares))

    def transfer(self, value):
        """Write a value to each partition, and check that the group reads nothing else."""
        writer = Producer(client(self.address))
        for index in range(4):
            writer.produce(self.name, value, partition=index)
        assert writer.flush(DEADLINE_S) == 0
        self.until(lambda: self.values.count(value) >= 4)
        assert self.values == [value] * 4
        self.values.clear()

    def describe(self):
        return self.admin.describe_consumer_groups([self.name])[self.name].result(DEADLINE_S)


def test_members_share_partitions_and_take_over_at_the_committed_offsets(address):
    with Group(address, "share") as group:
        first, _ = group.join(), group.join()
        group.settle(2, 2)
        group.transfer(b"one")
        group.until(lambda: group.describe().state == ConsumerGroupState.STABLE)
        described = group.describe()
        assert (described.type, described.partition_assignor) == (
            ConsumerGroupType.CONSUMER,
            "uniform",
        )
        assert [len(each.target_assignment.topic_partitions) for each in described.members] == [
            2,
            2,
        ]
        listed = group.admin.list_consumer_groups(types={ConsumerGroupType.CONSUMER})
        assert "share" in [each.group_id for each in listed.result(DEADLINE_S).valid]
        group.leave(first)
        group.transfer(b"two")
        assert group.errors == []


def test_a_pattern_follows_created_grown_and_deleted_topics(address):
    with Group(address, "match") as group:
        group.join(topic="^match.*", group_remote_assignor="range")
        group.settle(4)
        create(address, "match-too", 1)
        group.settle(5)
        group.admin.create_partitions([NewPartitions("match-too", 3)])["match-too"].result(
            DEADLINE_S
        )
        group.settle(7)
        group.admin.delete_topics(["match"])["match"].result(DEADLINE_S)
        group.settle(3)
        assert group.describe().partition_assignor == "range"


def test_a_static_member_restarts_without_disturbing_the_others(address):
    with Group(address, "static") as group:
        group.join()
        static = group.join(group_instance_id="one")
        group.settle(2, 2)
        group.leave(static)
        revocations = group.revocations
        group.join(group_instance_id="one")
        group.settle(2, 2)
        assert group.revocations == revocations
        group.join(group_instance_id="one")
        group.until(lambda: group.errors)
        assert "instance" in group.errors[0].str()


@pytest.mark.parametrize("strategy", ["range", "cooperative-sticky"])
def test_a_group_changes_protocol_while_it_runs(address, strategy):
    with Group(address, f"migrate-{strategy}") as group:
        old = group.join("classic", partition_assignment_strategy=strategy)
        group.transfer(b"classic")
        new = group.join()
        group.settle(2, 2)
        group.transfer(b"mixed")
        group.leave(old)
        group.transfer(b"consumer")
        group.join("classic", partition_assignment_strategy=strategy)
        group.settle(2, 2)
        group.leave(new)
        group.transfer(b"classic again")
        group.until(lambda: group.describe().type == ConsumerGroupType.CLASSIC)


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_a_transaction_commits_offsets_only_for_a_current_member(address, protocol):
    with Group(address, f"atomic-{protocol}") as group:
        member = group.join(protocol, enable_auto_commit=False)
        group.transfer(b"one")
        writer, offsets = producer(address, group.name), [TopicPartition(group.name, 0, 1)]
        writer.begin_transaction()
        writer.send_offsets_to_transaction(offsets, outdated := member.consumer_group_metadata())
        asked = [ConsumerGroupTopicPartitions(group.name, [TopicPartition(group.name, 0)])]
        pending = group.admin.list_consumer_group_offsets(asked)[group.name].result(DEADLINE_S)
        assert pending.topic_partitions[0].offset < 0
        writer.commit_transaction()
        assert member.committed(offsets, DEADLINE_S)[0].offset == 1
        group.join(protocol)
        group.settle(2, 2)
        # Kafka accepts an earlier epoch for a partition that the member has kept (KIP-1251).
        lost = min({*range(4)} - {each.partition for each in member.assignment()})
        writer.begin_transaction()
        with pytest.raises(KafkaException) as refused:
            writer.send_offsets_to_transaction([TopicPartition(group.name, lost, 1)], outdated)
        assert refused.value.args[0].code() == KafkaError.ILLEGAL_GENERATION
        writer.abort_transaction()


def test_members_keep_their_partitions_when_the_coordinator_is_killed(cluster):
    with Group(cluster.address, "failover") as group:
        first, _ = group.join(), group.join()
        group.settle(2, 2)
        group.transfer(b"before")
        before, revocations = group.describe(), group.revocations
        index = [each.address for each in cluster.brokers].index(
            f"{before.coordinator.host}:{before.coordinator.port}"
        )
        cluster.brokers[index].kill()
        group.transfer(b"after")
        after = group.describe()
        assert after.coordinator.id != before.coordinator.id
        assert [m.member_id for m in after.members] == [m.member_id for m in before.members]
        assert group.revocations == revocations
        group.leave(first)
        group.transfer(b"alone")
        cluster.restart(index)


def test_offsets_end_with_a_topic_that_is_deleted_while_the_coordinator_is_down(cluster):
    address, name = cluster.address, "recreated"
    admin, place = AdminClient(client(address)), TopicPartition(create(address, name, 1), 0, 100)
    with closing(Consumer(client(address, group_id=name))) as consumer:
        consumer.commit(offsets=[place], asynchronous=False)
    node = admin.describe_consumer_groups([name])[name].result(DEADLINE_S).coordinator
    index = [each.address for each in cluster.brokers].index(f"{node.host}:{node.port}")
    cluster.brokers[index].kill()
    with RawClient(cluster.brokers[index - 1].address) as raw:
        deletion = DeleteTopicsRequest(topic_names=[name], timeout_ms=DEADLINE_S * 1_000)
        assert raw.call_api(ApiKey.DELETE_TOPICS, 5, deletion).responses[0].error_code == 0
    cluster.restart(index)
    create(address, name, 1)
    with closing(Consumer(client(address, group_id=name))) as consumer:
        assert consumer.committed([TopicPartition(name, 0)], DEADLINE_S)[0].offset < 0


@pytest.mark.needs("maven")
def test_kafkas_tools(standalone):
    def rows(*arguments):
        output = tool("consumer.group.ConsumerGroupCommand", standalone, *arguments)
        return [line.split() for line in output.splitlines() if line.startswith("tool-")]

    names = ["tool-classic", "tool-consumer"]
    both = [f"--group={name}" for name in names]
    with Group(standalone, names[0]) as classic, Group(standalone, names[1]) as modern:
        for group in (classic, modern):
            member = group.join(group.name.removeprefix("tool-"))
            group.transfer(b"one")
            member.commit(asynchronous=False)
        assert sorted(rows("--list", "--type", "--state")) == [
            ["tool-classic", "Classic", "Stable"],
            ["tool-consumer", "Consumer", "Stable"],
        ]
        listed = tool("GroupsCommand", standalone, "--list").split()
        assert [listed[listed.index(name) + 1] for name in names] == ["Classic", "Consumer"]
        assert [row[3:6] for row in rows("--describe", *both)] == [["1", "1", "0"]] * 8
        assert [row[-1] for row in rows("--describe", "--members", *both)] == ["4", "4"]
        states = [row[-3:] for row in rows("--describe", "--state", *both)]
        assert states == [["range", "Stable", "1"], ["uniform", "Stable", "1"]]
    reset = rows("--reset-offsets", "--to-earliest", "--all-topics", "--execute", *both)
    assert [row[-1] for row in reset] == ["0"] * 8
    for name in names:
        rows("--delete-offsets", f"--group={name}", f"--topic={name}:0")
    assert sorted(row[2:4] for row in rows("--describe", *both)) == [[p, "0"] for p in "112233"]
    rows("--delete", *both)
    assert not [
        each
        for each in classic.admin.list_consumer_groups().result().valid
        if each.group_id in names
    ]


@pytest.mark.needs("maven")
def test_kafkas_formatter_reads_the_offsets_topic(standalone):
    with Group(standalone, "lag") as group:
        member = group.join()
        group.transfer(b"one")
        group.leave(member)
        group.admin.delete_consumer_groups(["lag"])["lag"].result(DEADLINE_S)
        end = group.join().get_watermark_offsets(TopicPartition(OFFSETS, 0), DEADLINE_S)[1]
    options = [f"--topic={OFFSETS}", "--partition=0", "--offset=earliest", f"--max-messages={end}"]
    formatter = "--formatter=org.apache.kafka.tools.consumer.OffsetsMessageFormatter"
    output = tool("consumer.ConsoleConsumer", standalone, *options, formatter)
    records = json.loads(f"[{output.replace('}{', '},{')}]")
    key = {"group": "lag", "topic": "lag", "partition": 0}
    values = [each["value"] for each in records if each["key"]["data"] == key]
    assert [value and value["data"]["offset"] for value in values][-2:] == [1, None]
