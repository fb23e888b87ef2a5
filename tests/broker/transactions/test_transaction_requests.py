"""Transactions at a broker without sockets: races, power failures and ACLs."""

from pathlib import Path
from random import Random
from types import SimpleNamespace
from zipfile import ZipFile

import pytest
from broker_harness.nodes import Node, decode, fetch_request
from broker_harness.replicated_world import World
from msgspec import msgpack
from msgspec.structs import replace

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire.broker.flush import Flush
from orderwire.broker.log import MemoryStorage, Refused
from orderwire.broker.metadata.cluster import Question
from orderwire.broker.replies import Reply
from orderwire.broker.security.acls import (
    Binding,
    Operation,
    PatternType,
    Permission,
    ResourceType,
)
from orderwire.broker.security.guard import Guard, SecuritySettings
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.transactions.model import EPOCH_MAX, Transaction
from orderwire.broker.wire.batch import TRANSACTIONAL
from orderwire.broker.wire.marker import Marker
from orderwire.broker.wire.records import KafkaRecord, build_batch
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated import add_partitions_to_txn as adding
from orderwire.kafka.generated import describe_producers, produce, write_txn_markers
from orderwire.kafka.generated.add_offsets_to_txn import AddOffsetsToTxnRequest
from orderwire.kafka.generated.api_versions import ApiVersionsRequest
from orderwire.kafka.generated.describe_transactions import DescribeTransactionsRequest
from orderwire.kafka.generated.end_txn import EndTxnRequest
from orderwire.kafka.generated.find_coordinator import FindCoordinatorRequest
from orderwire.kafka.generated.init_producer_id import InitProducerIdRequest
from orderwire.kafka.generated.list_transactions import ListTransactionsRequest
from orderwire.kafka.generated.txn_offset_commit import (
    TxnOffsetCommitRequest,
    TxnOffsetCommitRequestPartition,
    TxnOffsetCommitRequestTopic,
)
from orderwire_lab.sim.faulty_storage import FaultyStorage, PowerFailure


class Disks(dict):
    """Gives every partition a disk that can lose unsynced data."""

    def setdefault(self, key, default):
        return super().setdefault(key, FaultyStorage())


class Session:
    """The producer with the transactional id x, and the topic t with two partitions."""

    def __init__(self, flush=Flush.GROUP):
        self.settings = BrokerSettings(flush=flush)
        self.node = Node(self.settings, logs=Disks())
        self.node.create("t", 2)
        self.steps_left = -1
        answer = self.init()
        self.producer = answer.producer_id, answer.producer_epoch

    def settle(self):
        for _ in range(4):
            for step in (lambda: self.node.advance(0), self.node.commit):
                self.steps_left -= 1
                if self.steps_left == 0:
                    raise PowerFailure
                step()

    def call_api(self, key, version, body):
        token, done = self.node.send(key, version, body)
        self.settle()
        return decode(key, version, done if isinstance(done, Reply) else self.node.late.pop(token))

    def restart(self, seed):
        node, rng = self.node, Random(seed)
        logs = Disks({key: disk.after_crash(rng) for key, disk in node.logs.items()})
        self.node, self.steps_left = Node(self.settings, node.files, logs, node.now), -1
        self.settle()

    def init(self):
        return self.call_api(ApiKey.INIT_PRODUCER_ID, 4, InitProducerIdRequest("x", 10_000))

    def add(self, *indexes, topic="t"):
        topics = [adding.AddPartitionsToTxnTopic(topic, indexes)]
        body = adding.AddPartitionsToTxnRequest("x", *self.producer, topics)
        (result,) = self.call_api(
            ApiKey.ADD_PARTITIONS_TO_TXN, 3, body
        ).results_by_topic_v3_and_below
        return [each.partition_error_code for each in result.results_by_partition]

    def write_request(self, index, sequence=0, transactional_id="x"):
        batch = build_batch(
            [KafkaRecord(b"v", timestamp=self.node.now // NS_PER_MS)],
            attributes=TRANSACTIONAL,
            producer_id=self.producer[0],
            producer_epoch=self.producer[1],
            base_sequence=sequence,
        )
        data = produce.TopicProduceData("t", b"", [produce.PartitionProduceData(index, batch)])
        return produce.ProduceRequest(transactional_id, -1, 1_000, [data])

    def write(self, *arguments):
        answer = self.call_api(ApiKey.PRODUCE, 9, self.write_request(*arguments))
        return answer.responses[0].partition_responses[0].error_code

    def end(self, commit, version=3):
        body = EndTxnRequest("x", *self.producer, commit)
        return self.call_api(ApiKey.END_TXN, version, body).error_code

    def abort_by_marker(self, epoch=0, commit=False, coordinator=0):
        topics = [write_txn_markers.WritableTxnMarkerTopic("t", [0])]
        marker = write_txn_markers.WritableTxnMarker(
            self.producer[0], epoch, commit, topics, coordinator
        )
        body = write_txn_markers.WriteTxnMarkersRequest([marker])
        (result,) = self.call_api(ApiKey.WRITE_TXN_MARKERS, 1, body).markers
        return result.topics[0].partitions[0].error_code

    def outcome(self, index):
        """What a read_committed consumer learns of the partition's only transaction."""
        body = replace(fetch_request("t", [(index, 0)]), isolation_level=1)
        (found,) = self.node.call_api(ApiKey.FETCH, 12, body).responses[0].partitions
        if found.last_stable_offset < found.high_watermark:
            assert not found.records
            return "open"
        return "aborted" if found.aborted_transactions else "committed"


class EpochSession(Session):
    """A producer of `transaction.version` 2."""

    def write(self, *arguments):
        answer = self.call_api(ApiKey.PRODUCE, 12, self.write_request(*arguments))
        return answer.responses[0].partition_responses[0].error_code

    def end(self, commit, producer=None):
        body = EndTxnRequest("x", *(producer or self.producer), commit)
        answer = self.call_api(ApiKey.END_TXN, 5, body)
        if not answer.error_code:
            self.producer = answer.producer_id, answer.producer_epoch
        return answer.error_code


def opened(flush=Flush.GROUP):
    session = Session(flush)
    assert session.add(0, 1) == [session.write(0), session.write(1)] == [0, 0]
    return session


def test_a_write_outside_the_transaction_is_refused():
    session = Session()
    assert session.write(0) == ErrorCode.INVALID_TXN_STATE
    session.add(0)
    assert session.write(1) == session.write(0, 0, None) == ErrorCode.INVALID_TXN_STATE
    assert session.write(0, 0, "other") == ErrorCode.INVALID_PRODUCER_ID_MAPPING
    assert session.write(0) == session.write(0) == session.end(commit=True) == ErrorCode.NONE
    assert session.write(0, 1) == ErrorCode.INVALID_TXN_STATE
    assert session.node.broker.partition("t", 0).log.end_offset == 2


def test_a_marker_that_overtakes_a_verification_cancels_the_write(monkeypatch):
    session = Session()
    session.add(0)
    calls, delayed = session.node.broker.transactions.calls, []
    expect = calls.expect

    def delay(then, now):
        done = expect(then, now)
        return lambda result: delayed.append(lambda: done(result))

    with monkeypatch.context() as patch:
        patch.setattr(calls, "expect", delay)
        token, _ = session.node.send(ApiKey.PRODUCE, 9, session.write_request(0))
    assert session.end(commit=False) == ErrorCode.NONE
    delayed.pop()()
    session.settle()
    answer = decode(ApiKey.PRODUCE, 9, session.node.late[token])
    assert answer.responses[0].partition_responses[0].error_code == ErrorCode.KAFKA_STORAGE_ERROR
    assert session.outcome(0) != "open"


def test_partitions_are_added_all_or_none():
    session = Session()
    assert session.add(0, 9) == [
        ErrorCode.OPERATION_NOT_ATTEMPTED,
        ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    ]
    assert session.add(0, topic="__transaction_state") == [ErrorCode.TOPIC_AUTHORIZATION_FAILED]
    assert session.end(commit=True) == ErrorCode.INVALID_TXN_STATE


def test_a_timeout_aborts_and_fences():
    session = opened()
    session.node.advance(10 * NS_PER_S)
    session.settle()
    assert [session.outcome(0), session.outcome(1)] == ["aborted"] * 2
    assert session.write(0, 1) == session.end(True, version=1) == ErrorCode.INVALID_PRODUCER_EPOCH
    assert session.end(commit=True) == ErrorCode.PRODUCER_FENCED
    counters = session.node.broker.transactions.counters
    assert (counters.timed_out, counters.aborted, counters.committed) == (1, 1, 0)


def test_a_power_failure_during_a_commit_leaves_all_or_nothing():
    seen = set()
    for seed in range(40):
        session = opened()
        session.steps_left = 1 + seed % 8
        with pytest.raises(PowerFailure):
            session.end(commit=True)
        answered = bool(session.node.late)
        session.restart(seed)
        (outcome,) = {session.outcome(0), session.outcome(1)}
        assert outcome == "committed" or not answered
        seen.add(outcome)
        assert session.end(commit=True) == ErrorCode.NONE
        assert [session.outcome(0), session.outcome(1)] == ["committed"] * 2
    assert seen == {"open", "committed"}


def test_a_transaction_whose_record_was_lost_is_aborted_at_startup():
    session = opened(Flush.NONE)
    for index in range(2):
        session.node.broker.partition("t", index).log.sync()
    del session.node.logs[session.node.broker.topics.get("__transaction_state").topic_id, 0]
    session.restart(0)
    assert [session.outcome(0), session.outcome(1)] == ["aborted"] * 2


def test_stored_transactions_of_version_1_can_be_continued():
    """The fixture has an aborted transaction in both partitions, then an open one in the first."""
    session, files, logs = Session(), MemoryStorage(), Disks()
    with ZipFile(Path(__file__).with_name("standalone-v1.zip")) as archive:
        for path in archive.namelist():
            folder, name = path.split("/")
            topic_id, _, index = folder.partition("-")
            disk = logs.setdefault((bytes.fromhex(topic_id), int(index)), None) if index else files
            disk.replace_file(name, archive.read(path))
    session.node = Node(session.settings, files, logs)
    log = session.node.broker.partition("t", 0).log
    assert (log.recovery.clean, log.last_stable_offset(3), session.outcome(1)) == (
        True,
        2,
        "aborted",
    )
    assert session.end(commit=True) == ErrorCode.NONE
    assert log.last_stable_offset(4) == 4


def test_a_deleted_topic_does_not_block_a_commit():
    session = opened()
    broker = session.node.broker
    broker.topic_gone(broker.topics.get("t").topic_id, session.node.now)
    assert session.end(commit=True) == ErrorCode.NONE
    assert broker.transactions.open_count == 0


def test_an_operator_can_only_abort_and_only_in_the_current_epoch():
    session = opened()
    assert session.abort_by_marker(commit=True) == ErrorCode.INVALID_REQUEST
    assert session.abort_by_marker(epoch=5) == ErrorCode.INVALID_PRODUCER_EPOCH
    assert session.abort_by_marker() == ErrorCode.NONE
    assert [session.outcome(0), session.outcome(1)] == ["aborted", "open"]


def test_an_operators_marker_does_not_fence_the_coordinator():
    session = opened()
    assert session.abort_by_marker(coordinator=99) == session.end(commit=False) == ErrorCode.NONE
    assert session.add(0) == [session.write(0, 1)] == [session.end(commit=True)] == [0]
    assert session.outcome(0) != "open"


def test_transactions_are_listed_by_state_producer_and_duration():
    session = opened()
    session.node.advance(2 * NS_PER_S)

    def listed(*filters):
        answer = session.call_api(ApiKey.LIST_TRANSACTIONS, 1, ListTransactionsRequest(*filters))
        return [each.transactional_id for each in answer.transaction_states]

    assert listed() == listed(["Ongoing"], [session.producer[0]], 1_000) == ["x"]
    assert listed(["Empty"]) == listed([], [99]) == listed([], [], 3_000) == []


def test_every_request_checks_its_acl():
    session = opened()
    guard = session.node.broker.guard = Guard(SecuritySettings(authorize=True), b"", Random(0))
    denied = ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED

    def allow(kind, name):
        rule = PatternType.LITERAL, "User:*", "*", Operation.WRITE, Permission.ALLOW
        guard.told_rules([Binding(kind, name, *rule)])

    def add_offsets():
        body = AddOffsetsToTxnRequest("x", *session.producer, "g")
        return session.call_api(ApiKey.ADD_OFFSETS_TO_TXN, 3, body).error_code

    def describe():
        body = DescribeTransactionsRequest(["x"])
        return session.call_api(ApiKey.DESCRIBE_TRANSACTIONS, 0, body).transaction_states[0]

    allow(ResourceType.TOPIC, "t")
    found = session.call_api(ApiKey.FIND_COORDINATOR, 3, FindCoordinatorRequest("x", 1))
    assert found.error_code == session.init().error_code == describe().error_code == denied
    assert session.add(0) == [denied]
    assert session.write(0, 1) == add_offsets() == session.end(commit=True) == denied
    assert session.write(0, 1, None) == denied
    listed = session.call_api(ApiKey.LIST_TRANSACTIONS, 1, ListTransactionsRequest())
    assert not listed.transaction_states
    assert session.abort_by_marker() == ErrorCode.CLUSTER_AUTHORIZATION_FAILED

    allow(ResourceType.TRANSACTIONAL_ID, "x")
    assert session.add(0) == [session.write(0, 1)] == [ErrorCode.TOPIC_AUTHORIZATION_FAILED]
    assert add_offsets() == ErrorCode.GROUP_AUTHORIZATION_FAILED
    assert (describe().transaction_state, describe().topics) == ("Ongoing", [])
    body = describe_producers.DescribeProducersRequest([describe_producers.TopicRequest("t", [0])])
    (topic,) = session.call_api(ApiKey.DESCRIBE_PRODUCERS, 0, body).topics
    assert topic.partitions[0].error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED
    assert session.end(commit=True) == ErrorCode.NONE


def test_a_marker_for_another_leader_epoch_is_not_written():
    world, results = World("active-standby"), []
    partition, detail = world.partition, msgpack.encode(Marker(1, 0, True, 0))
    for epoch, written in ((partition.leader_epoch - 1, 0), (partition.leader_epoch, 1)):
        world.broker.transactions.answer(
            Question.WRITE_MARKER, partition, epoch, detail, results.append, world.now
        )
        assert len(world.replica.asked) == written
    assert [each.error for each in results] == [ErrorCode.NOT_LEADER_OR_FOLLOWER]


@pytest.mark.parametrize("exhausted", [False, True])
def test_a_marker_may_use_the_reserve_of_a_full_disk(exhausted):
    world, results = World("active-standby"), []
    full = Refused(ErrorCode.KAFKA_STORAGE_ERROR, "the disk is full")
    world.broker.space = SimpleNamespace(full=full, refusal=lambda _: full, exhausted=exhausted)
    markers = world.broker.transactions.markers
    markers.write(Marker(1, 0, True, 0), world.partition, results.append, world.now)
    assert (results, len(world.replica.asked)) == (([full], 0) if exhausted else ([], 1))


def test_offsets_may_be_retried_at_a_broker_that_has_no_zookeeper_session_yet():
    world = World("active-standby")
    world.cluster.sure = False
    topics = [TxnOffsetCommitRequestTopic("t", [TxnOffsetCommitRequestPartition(0, 1)])]
    body = TxnOffsetCommitRequest("x", "g", 1, 0, topics=topics)
    _, reply = world.send(ApiKey.TXN_OFFSET_COMMIT, 3, body)
    (topic,) = decode(ApiKey.TXN_OFFSET_COMMIT, 3, reply).topics
    assert topic.partitions[0].error_code == ErrorCode.COORDINATOR_NOT_AVAILABLE


def test_a_snapshot_keeps_an_open_transaction(monkeypatch):
    monkeypatch.setattr("orderwire.broker.internal_topics.SNAPSHOT_FROM_BYTES", 1_000)
    session = opened()
    for number in range(30):
        session.call_api(
            ApiKey.INIT_PRODUCER_ID, 4, InitProducerIdRequest(f"id-{number % 3}", 1_000)
        )
    assert session.node.broker.partition("__transaction_state", 0).log.start_offset > 2
    session.restart(0)
    assert session.end(commit=True) == ErrorCode.NONE
    assert [session.outcome(0), session.outcome(1)] == ["committed"] * 2


@pytest.mark.parametrize("commit", [False, True])
def test_each_transaction_of_version_2_has_its_own_epoch(commit):
    session = EpochSession()
    first, late_write = session.producer, session.write_request(1)
    assert session.write(0) == session.end(commit) == ErrorCode.NONE
    session.restart(0)
    assert session.end(not commit, first) == ErrorCode.INVALID_TXN_STATE
    assert session.end(commit, first) == ErrorCode.NONE
    assert session.producer == (first[0], first[1] + 1)
    assert session.outcome(0) == ("committed" if commit else "aborted")
    assert session.write(0) == ErrorCode.NONE
    assert session.end(commit, first) == ErrorCode.PRODUCER_FENCED
    (topic,) = session.call_api(ApiKey.PRODUCE, 12, late_write).responses
    assert topic.partition_responses[0].error_code == ErrorCode.INVALID_PRODUCER_EPOCH
    assert session.node.broker.partition("t", 0).log.last_stable_offset(3) == 2
    assert session.node.broker.partition("t", 1).log.end_offset == 0


def test_aborting_an_empty_transaction_fences_a_write_in_flight():
    session = EpochSession()
    late_write = session.write_request(0)
    assert session.end(commit=True) == ErrorCode.INVALID_TXN_STATE
    assert session.end(commit=False) == ErrorCode.NONE
    session.call_api(ApiKey.PRODUCE, 12, late_write)
    assert session.node.broker.partition("t", 0).log.end_offset == 0
    assert session.node.broker.transactions.open_count == 0


def test_a_second_batch_cannot_overtake_the_first():
    session = EpochSession()
    assert session.write(0, 1) == ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER
    assert session.write(0, 0) == session.write(0, 1) == ErrorCode.NONE


def test_a_producer_of_version_2_continues_after_a_timeout_unless_it_was_replaced():
    session = EpochSession()
    for replaced in (False, True):
        assert session.write(0) == ErrorCode.NONE
        session.node.advance(10 * NS_PER_S)
        session.settle()
        assert session.write(0, 1) == ErrorCode.INVALID_PRODUCER_EPOCH
        assert session.end(commit=True) == ErrorCode.INVALID_TXN_STATE
        if replaced:
            session.init()
        assert session.end(commit=False) == (ErrorCode.PRODUCER_FENCED if replaced else 0)


def test_the_last_epoch_commits_and_continues_with_a_new_producer_id():
    session = EpochSession()
    session.producer = last = session.producer[0], EPOCH_MAX
    session.node.broker.transactions.of("x").coordinator.replay(
        "x", Transaction(1, last, 10_000, session.node.now // NS_PER_MS)
    )
    assert session.write(0) == ErrorCode.NONE
    assert session.end(commit=True) == ErrorCode.CONCURRENT_TRANSACTIONS
    assert session.end(commit=True) == ErrorCode.NONE
    renewed = session.producer
    assert session.end(True, last) == ErrorCode.NONE
    assert session.producer == renewed
    assert renewed[0] != last[0]
    assert session.write(0) == session.end(commit=True) == ErrorCode.NONE
    assert session.outcome(0) == "committed"


def test_a_producer_id_is_retired_if_its_coordinator_lost_epochs():
    session = EpochSession()
    rules = session.node.broker.transactions.of("x").coordinator
    first, backup = session.producer, rules.get("x")
    for _ in range(5):
        assert session.write(0) == session.end(commit=True) == ErrorCode.NONE
    rules.replay("x", backup)
    session.producer = first
    assert session.write(0) == ErrorCode.INVALID_PRODUCER_EPOCH
    assert session.end(commit=False) == ErrorCode.CONCURRENT_TRANSACTIONS
    assert session.end(commit=False) == session.write(0) == session.end(commit=True) == 0


def test_a_forbidden_write_does_not_add_its_partition():
    session = EpochSession()
    guard = session.node.broker.guard = Guard(SecuritySettings(authorize=True), b"", Random(0))
    rule = PatternType.LITERAL, "User:*", "*", Operation.WRITE, Permission.ALLOW
    guard.told_rules([Binding(ResourceType.TRANSACTIONAL_ID, "x", *rule)])
    assert session.write(0) == ErrorCode.TOPIC_AUTHORIZATION_FAILED
    assert session.node.broker.transactions.open_count == 0


def test_version_2_is_advertised():
    _, reply = World("active-standby").send(ApiKey.API_VERSIONS, 3, ApiVersionsRequest("test", "1"))
    answer = decode(ApiKey.API_VERSIONS, 3, reply)
    (feature,) = answer.finalized_features
    assert (feature.name, feature.max_version_level) == ("transaction.version", 2)
    assert answer.finalized_features_epoch == 2
