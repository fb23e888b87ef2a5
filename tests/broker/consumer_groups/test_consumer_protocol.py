"""Groups with `group.protocol=consumer`, through the requests of a broker without sockets."""

from random import Random

import pytest
from broker_harness.nodes import Node

from orderwire.base import NS_PER_S
from orderwire.broker.consumer_groups.group_model import GroupSettings, by_topic
from orderwire.broker.flush import Flush
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.security.acls import Operation
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.wire.records import KafkaRecord, build_batch
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated import consumer_protocol as embedded
from orderwire.kafka.generated import offset_commit, offset_delete, offset_fetch
from orderwire.kafka.generated.consumer_group_describe import ConsumerGroupDescribeRequest
from orderwire.kafka.generated.consumer_group_heartbeat import (
    ConsumerGroupHeartbeatRequest,
    TopicPartitions,
)
from orderwire.kafka.generated.create_partitions import (
    CreatePartitionsRequest,
    CreatePartitionsTopic,
)
from orderwire.kafka.generated.delete_topics import DeleteTopicsRequest, DeleteTopicState
from orderwire.kafka.generated.describe_groups import DescribeGroupsRequest
from orderwire.kafka.generated.heartbeat import HeartbeatRequest
from orderwire.kafka.generated.join_group import JoinGroupRequest, JoinGroupRequestProtocol
from orderwire.kafka.generated.list_groups import ListGroupsRequest
from orderwire.kafka.generated.sync_group import SyncGroupRequest, SyncGroupRequestAssignment


class World:
    def __init__(self, **settings):
        groups = GroupSettings(initial_rebalance_delay_ns=0, **settings)
        self.node = Node(BrokerSettings(flush=Flush.NONE, groups=groups))
        self.topic_id = self.node.create("t", 4)
        self.node.produce("t", build_batch([KafkaRecord(b"")] * 7))

    def call_api(self, key, version, body):
        return self.node.call_api(key, version, body)

    def restart(self):
        node = self.node
        self.node = Node(node.broker.settings, node.files, node.logs, node.now)
        self.node.broker.chance.seed(node.broker.chance.random())  # other member ids

    def describe(self):
        request = ConsumerGroupDescribeRequest(["g"], include_authorized_operations=True)
        return self.call_api(ApiKey.CONSUMER_GROUP_DESCRIBE, 1, request).groups[0]

    def listed(self, **filters):
        found = self.call_api(ApiKey.LIST_GROUPS, 5, ListGroupsRequest(**filters)).groups
        return [(each.group_type, each.group_state) for each in found]

    def commit(self, member_id, epoch):
        partitions = [offset_commit.OffsetCommitRequestPartition(0, 7, -1, "")]
        topics = [offset_commit.OffsetCommitRequestTopic("t", partitions)]
        request = offset_commit.OffsetCommitRequest("g", epoch, member_id, topics=topics)
        return self.call_api(ApiKey.OFFSET_COMMIT, 9, request).topics[0].partitions[0].error_code

    def fetch(self, member_id=None, epoch=-1):
        topics = [offset_fetch.OffsetFetchRequestTopics("t", [0])]
        group = offset_fetch.OffsetFetchRequestGroup("g", member_id, epoch, topics)
        request = offset_fetch.OffsetFetchRequest(groups=[group])
        (found,) = self.call_api(ApiKey.OFFSET_FETCH, 9, request).groups
        return -found.error_code or found.topics[0].partitions[0].committed_offset

    def delete_offset(self):
        partitions = [offset_delete.OffsetDeleteRequestPartition(0)]
        topics = [offset_delete.OffsetDeleteRequestTopic("t", partitions)]
        done = self.call_api(
            ApiKey.OFFSET_DELETE, 0, offset_delete.OffsetDeleteRequest("g", topics)
        )
        return done.error_code or done.topics[0].partitions[0].error_code


class Member:
    """A consumer that adopts each assignment at once and confirms it with its next heartbeat."""

    def __init__(self, world, member_id, **fields):
        self.world, self.member_id, self.epoch, self.owned = world, member_id, 0, set()
        self.fields = {"rebalance_timeout_ms": 20_000, "subscribed_topic_names": ["t"]} | fields

    def send(self, *, full=False, **changes):
        fields = {
            "group_id": "g",
            "member_id": self.member_id,
            "member_epoch": self.epoch,
            "instance_id": self.fields.get("instance_id"),
            "topic_partitions": [TopicPartitions(*each) for each in by_topic(self.owned)],
        }
        fields |= (self.fields if full or not self.epoch else {}) | changes
        request = ConsumerGroupHeartbeatRequest(**fields)
        return self.world.call_api(ApiKey.CONSUMER_GROUP_HEARTBEAT, 1, request)

    def beat(self, **changes):
        response = self.send(**changes)
        self.epoch = max(response.member_epoch, 0)
        if not self.epoch:
            self.owned = set()
        elif response.assignment is not None:
            topics = response.assignment.topic_partitions
            self.owned = {(bytes(each.topic_id), i) for each in topics for i in each.partitions}
        return response.error_code


class Classic:
    """A cooperative classic consumer. As a leader it takes all four partitions."""

    def __init__(self, world, protocol_type="consumer", user_data=None):
        self.world, self.protocol_type, self.user_data = world, protocol_type, user_data
        self.member_id, self.epoch, self.owned = "", -1, set()
        self.instance_id = None

    def beat(self):
        request = HeartbeatRequest("g", self.epoch, self.member_id)
        error = self.world.call_api(ApiKey.HEARTBEAT, 4, request).error_code
        return self.join() if error else error

    def join(self):
        owned = [embedded.TopicPartition("t", [index for _, index in self.owned])]
        subscription = embedded.ConsumerProtocolSubscription(["t"], None, owned)
        metadata = b"\0\1" + embedded.encode_consumer_protocol_subscription(subscription, 1)
        request = JoinGroupRequest(
            "g", 30_000, 20_000, self.member_id, self.instance_id, self.protocol_type,
            [JoinGroupRequestProtocol("sticky", metadata)],
        )  # fmt: skip
        joined = self.world.call_api(
            ApiKey.JOIN_GROUP, 3 if self.instance_id is None else 5, request
        )
        if joined.error_code:
            return joined.error_code
        self.member_id, self.epoch = joined.member_id, joined.generation_id
        self.leads = joined.leader == self.member_id
        everything = [embedded.TopicPartition("t", [0, 1, 2, 3])]
        assignment = embedded.ConsumerProtocolAssignment(everything, self.user_data)
        data = bytes(2) + embedded.encode_consumer_protocol_assignment(assignment, 0)
        given = [SyncGroupRequestAssignment(self.member_id, data)] * self.leads
        request = SyncGroupRequest("g", self.epoch, self.member_id, assignments=given)
        synced = self.world.call_api(ApiKey.SYNC_GROUP, 3, request)
        if synced.error_code == ErrorCode.REBALANCE_IN_PROGRESS:
            return self.join()
        received, _ = embedded.decode_consumer_protocol_assignment(synced.assignment, 2, 0)
        topics = received.assigned_partitions
        self.owned = {(self.world.topic_id, i) for each in topics for i in each.partitions}
        return synced.error_code


def assert_exclusive(members):
    owned = [each for member in members for each in member.owned]
    assert len(owned) == len(set(owned))


def settle(*members):
    """Let members converge, and return how many partitions each one owns."""
    for member in members * 5:
        assert member.beat() == ErrorCode.NONE
        assert_exclusive(members)
    return [len(member.owned) for member in members]


@pytest.fixture
def world():
    return World()


def test_a_partition_moves_only_after_its_owner_confirms_the_revocation(world):
    a, b = Member(world, "a"), Member(world, "b")
    assert settle(a) == [4]
    assert a.send().heartbeat_interval_ms == 5_000
    b.beat()
    assert (b.epoch, b.owned, b.send().heartbeat_interval_ms) == (2, set(), 250)
    a.beat()
    assert (a.epoch, len(a.owned)) == (1, 2)
    world.restart()
    a.beat(topic_partitions=None)
    b.beat()
    assert (a.epoch, b.owned) == (1, set())
    assert world.listed() == [("consumer", "Reconciling")]
    assert world.commit("a", 1) == ErrorCode.NONE, "the last commit of revoked partitions"
    assert settle(a, b) == [2, 2]
    assert world.listed(types_filter=["Consumer"], states_filter=["stable"]) == [
        ("consumer", "Stable")
    ]
    assert world.listed(types_filter=["classic"]) == []
    b.beat(member_epoch=-1)
    assert world.describe().group_state == "Assigning"
    assert settle(a) == [4]


def test_epochs_fence_heartbeats_commits_and_fetches(world):
    a, b = Member(world, "a"), Member(world, "b")
    assert settle(a, b) == [2, 2]
    assert world.commit("a", a.epoch - 1) == ErrorCode.STALE_MEMBER_EPOCH
    assert world.commit("x", a.epoch) == world.commit("", -1) == ErrorCode.UNKNOWN_MEMBER_ID
    assert world.commit("a", a.epoch) == ErrorCode.NONE
    assert world.fetch("a", a.epoch - 1) == -ErrorCode.STALE_MEMBER_EPOCH
    assert world.fetch("a", a.epoch) == world.fetch() == 7
    assert a.send(member_epoch=a.epoch - 1).member_epoch == a.epoch, "a response was lost"
    assert a.beat(member_epoch=a.epoch + 1) == ErrorCode.FENCED_MEMBER_EPOCH
    assert settle(a, b) == [2, 2]


@pytest.mark.parametrize("timeout", ["session", "rebalance"])
def test_timeouts_release_partitions(world, timeout):
    a, b = Member(world, "a"), Member(world, "b")
    settle(a)
    for _ in range(44 if timeout == "session" else 19):
        b.beat()
        if timeout == "rebalance":
            assert a.send().error_code == ErrorCode.NONE  # it never confirms the revocation
        world.node.advance(NS_PER_S)
    b.beat()
    assert not b.owned
    world.node.advance(NS_PER_S)
    assert settle(b) == [4]
    assert a.beat() == ErrorCode.UNKNOWN_MEMBER_ID


def test_a_static_member_returns_without_a_rebalance(world):
    a, b = Member(world, "a", instance_id="i"), Member(world, "b")
    settle(a, b)
    owned, epoch = a.owned, a.epoch
    successor = Member(world, "a2", instance_id="i")
    assert successor.beat() == ErrorCode.UNRELEASED_INSTANCE_ID
    assert a.beat(member_epoch=-2) == ErrorCode.NONE
    world.restart()
    assert settle(b) == [2]
    assert settle(successor, b) == [2, 2]
    assert (successor.owned, successor.epoch, b.epoch) == (owned, epoch, epoch)
    assert a.beat(member_epoch=epoch) == ErrorCode.FENCED_INSTANCE_ID
    successor.beat(member_epoch=-2)
    for _ in range(3):
        world.node.advance(15 * NS_PER_S)
        b.beat()
    assert len(b.owned) == 4


@pytest.mark.parametrize(
    "subscription",
    [
        {"subscribed_topic_names": ["t", "u"]},
        {"subscribed_topic_names": [], "subscribed_topic_regex": "t|u|_[a-z]*"},
    ],
)
def test_topics_are_created_grown_and_deleted(world, subscription):
    a, b = (Member(world, name, **subscription) for name in "ab")
    world.node.create("tt")
    assert settle(a, b) == [2, 2]
    epoch = a.epoch
    world.node.create("unrelated")
    world.restart()
    assert (settle(a, b), a.epoch) == ([2, 2], epoch)
    world.node.create("u", 2)
    assert settle(a, b) == [3, 3]
    world.call_api(
        ApiKey.CREATE_PARTITIONS, 3, CreatePartitionsRequest([CreatePartitionsTopic("u", 6, None)])
    )
    assert settle(a, b) == [5, 5]
    world.call_api(ApiKey.DELETE_TOPICS, 6, DeleteTopicsRequest([DeleteTopicState("t")]))
    assert settle(a, b) == [3, 3]


def test_an_expensive_pattern_is_matched_over_several_heartbeats(world):
    for number in range(40):
        name = f"{number:02}" + "a" * 240
        world.node.broker.topics.take(KafkaTopic(name, name[:16].encode(), 1))
    a = Member(world, "a", subscribed_topic_regex=r"\d+(a+)+b|(a?){900}c|39a+")
    a.beat()
    assert (len(a.owned), a.send().heartbeat_interval_ms) == (4, 250)
    assert [settle(a) for _ in range(4)][-1] == [5]


@pytest.mark.parametrize(
    ("fields", "error", "message"),
    [
        ({"server_assignor": "mine"}, ErrorCode.UNSUPPORTED_ASSIGNOR, "uniform or range"),
        ({"subscribed_topic_regex": "(t"}, ErrorCode.INVALID_REGULAR_EXPRESSION, "missing )"),
        ({"subscribed_topic_regex": "t" * 9_000}, ErrorCode.INVALID_REGULAR_EXPRESSION, "8192"),
        ({"subscribed_topic_regex": ".{999}" * 9}, ErrorCode.INVALID_REGULAR_EXPRESSION, "10000"),
        ({"subscribed_topic_regex": r"\pL" * 5}, ErrorCode.INVALID_REGULAR_EXPRESSION, "than 4"),
        ({"subscribed_topic_names": None}, ErrorCode.INVALID_REQUEST, "a subscription"),
        ({"member_id": ""}, ErrorCode.INVALID_REQUEST, "member id"),
        ({"member_epoch": -2}, ErrorCode.INVALID_REQUEST, "epoch -2"),
        ({}, ErrorCode.GROUP_MAX_SIZE_REACHED, "limit of 1 members"),
        ({"group_id": "other"}, ErrorCode.GROUP_MAX_SIZE_REACHED, "limit of 1 groups"),
    ],
)
def test_refusals_name_the_problem_and_change_nothing(fields, error, message):
    world = World(group_members_max=1, groups_max=1)
    settle(Member(world, "a"))
    response = Member(world, "b").send(**fields)
    assert response.error_code == error
    assert message in response.error_message
    assert world.listed() == [("consumer", "Stable")]


class Denials:
    def __init__(self, *denied):
        self.denied = denied

    def permits(self, principal, host, operation, kind, name):
        return (operation, name) not in self.denied


def test_acls(world):
    secret = world.node.create("t-secret")
    a = Member(world, "a", subscribed_topic_regex="t.*")
    assert settle(a) == [5]
    world.node.broker.guard = Denials((Operation.DESCRIBE, "t-secret"), (Operation.DELETE, "g"))
    assert world.describe().error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED
    assert settle(a) == [4]
    assert (secret, 0) not in a.owned
    classic = world.call_api(ApiKey.DESCRIBE_GROUPS, 5, DescribeGroupsRequest(["g"], True)).groups[
        0
    ]
    for described in (classic, world.describe()):
        permitted = {each for each in Operation if described.authorized_operations >> each & 1}
        assert permitted & {Operation.READ, Operation.DELETE} == {Operation.READ}
    refused = a.send(subscribed_topic_names=["t-secret"])
    assert refused.error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED
    assert world.delete_offset() == ErrorCode.GROUP_AUTHORIZATION_FAILED
    world.node.broker.guard = Denials((Operation.READ, "t"), (Operation.READ, "g"))
    assert a.send().error_code == ErrorCode.GROUP_AUTHORIZATION_FAILED
    assert world.delete_offset() == ErrorCode.TOPIC_AUTHORIZATION_FAILED


def test_offsets_of_subscribed_topics_cannot_be_deleted(world):
    assert world.delete_offset() == ErrorCode.GROUP_ID_NOT_FOUND
    classic, modern = Classic(world), Member(world, "a")
    classic.join()
    world.commit(classic.member_id, classic.epoch)
    assert world.delete_offset() == ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC
    settle(modern)
    world.node.advance(30 * NS_PER_S)
    assert world.delete_offset() == ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC
    modern.beat(subscribed_topic_names=["other"])
    assert (world.fetch(), world.delete_offset()) == (7, ErrorCode.NONE)
    world.restart()
    assert world.fetch() == -1


def test_a_running_group_migrates_in_both_directions(world):
    old, new = Classic(world), Member(world, "new")
    assert settle(old) == [4]
    world.commit(old.member_id, old.epoch)
    new.beat()
    world.restart()
    assert (new.beat(), new.owned) == (ErrorCode.NONE, set())
    assert settle(old, new) == [2, 2]
    assert [member.member_type for member in world.describe().members] == [0, 1]
    described = world.call_api(ApiKey.DESCRIBE_GROUPS, 5, DescribeGroupsRequest(["g"])).groups[0]
    assert (described.group_state, len(described.members)) == ("Stable", 2)
    assert world.commit(old.member_id, old.epoch - 1) == ErrorCode.ILLEGAL_GENERATION
    assert Classic(world, "connect").join() == ErrorCode.INCONSISTENT_GROUP_PROTOCOL
    new.beat(member_epoch=-1)
    assert (settle(old), old.leads) == ([4], True)
    world.restart()
    assert (world.listed(), world.fetch()) == ([("classic", "Stable")], 7)


@pytest.mark.parametrize("kind", [{"protocol_type": "connect"}, {"user_data": b"custom"}])
def test_other_classic_groups_convert_only_when_empty(world, kind):
    old, new = Classic(world, **kind), Member(world, "new")
    old.join()
    assert "stop them first" in new.send().error_message
    assert settle(old) == [4]
    world.node.advance(30 * NS_PER_S)
    assert settle(new) == [4]
    new.beat(member_epoch=-1)
    assert settle(Classic(world, **kind)) == [4]


@pytest.mark.parametrize("seed", range(12))
def test_no_partition_has_two_owners_under_churn_lost_responses_and_restarts(world, seed):
    chance = Random(seed)
    world.node.create("u", 7)
    members = [Member(world, "anchor", subscribed_topic_names=["t", "u"])]
    members[0].beat()
    unsure, restarts = set(), 0
    for step in range(250):
        member, action = chance.choice(members), chance.random()
        topics = chance.sample(["t", "u"], chance.randint(1, 2))
        if action < 0.06:
            assignor = chance.choice([None, "range", "uniform"])
            fields = {"subscribed_topic_names": topics, "server_assignor": assignor}
            members.append(Member(world, f"m{step}", **fields))
        elif action < 0.08:
            members.append(Classic(world))
        elif action < 0.1:
            world.restart()
            restarts += 1
        elif isinstance(member, Classic):
            assert member.beat() == ErrorCode.NONE
        elif action < 0.15 and member is not members[0]:
            member.beat(member_epoch=-1)
            members.remove(member)
        elif action < 0.3:
            if member is not members[0]:
                member.fields["subscribed_topic_names"] = topics
            member.send(full=True)
            unsure.add(member)
        else:
            member.beat(full=member in unsure)
            unsure.discard(member)
        assert_exclusive(members)
    for member in [each for each in members if each in unsure]:
        member.beat(full=True)
    assert restarts
    assert sum(settle(*members)) == 11
    assert world.describe().group_state == "Stable"


def test_an_empty_instance_id_is_not_taken_over_by_a_dynamic_member(world):
    a, old, b = Member(world, "a"), Classic(world), Member(world, "b")
    old.instance_id = ""
    assert settle(a, old) == [2, 2]
    b.beat()
    assert_exclusive([a, old, b])
    assert sorted(settle(a, old, b)) == [1, 1, 2]


@pytest.mark.parametrize(
    "field", ["group_id", "member_id", "instance_id", "subscribed_topic_names"]
)
def test_a_name_that_older_responses_cannot_hold_is_refused(world, field):
    name = "é" * 16_384
    response = Member(world, "a").send(**{field: [name] if field.endswith("names") else name})
    world.call_api(ApiKey.LIST_GROUPS, 2, ListGroupsRequest())
    world.call_api(ApiKey.DESCRIBE_GROUPS, 4, DescribeGroupsRequest(["g"]))
    assert response.error_code == ErrorCode.INVALID_REQUEST
