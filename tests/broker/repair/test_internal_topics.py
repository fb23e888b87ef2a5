"""Damage to the coordinators' topics never resets a group or commits half of a transaction."""

from copy import deepcopy

import pytest
from broker_harness.lost_markers import damage, stored_batches
from broker_harness.nodes import Node, decode

from orderwire.base import NS_PER_MS
from orderwire.broker import internal_topics
from orderwire.broker.health import offline_partitions
from orderwire.broker.log import LogConfig
from orderwire.broker.repair import opening
from orderwire.broker.replies import Reply
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.transactions.markers import MarkerWriter
from orderwire.broker.wire.batch import TRANSACTIONAL
from orderwire.broker.wire.records import KafkaRecord, build_batch
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated import add_partitions_to_txn as adding
from orderwire.kafka.generated import offset_commit, offset_fetch, produce
from orderwire.kafka.generated.end_txn import EndTxnRequest
from orderwire.kafka.generated.init_producer_id import InitProducerIdRequest

OFFSETS, STATE = "__consumer_offsets", "__transaction_state"
GROUPS = [f"station-{number}" for number in range(12)]
UNKNOWN = "POLICY_VIOLATION"


@pytest.fixture(autouse=True)
def small_snapshots(monkeypatch):
    monkeypatch.setattr(internal_topics, "SNAPSHOT_FROM_BYTES", 4_000)
    monkeypatch.setattr(internal_topics, "SNAPSHOT_PART_BYTES", 600)


class Broker(Node):
    """A broker with the topic t, which finishes its background work after each request."""

    def __init__(self, files=None, logs=None):
        super().__init__(BrokerSettings(), files, logs)
        if files is None:
            self.create("t", 2)
        self.settle()

    def settle(self):
        for _ in range(8):
            self.advance(0)
            self.commit()

    def call_api(self, key, version, body):
        token, done = self.send(key, version, body)
        self.settle()
        return decode(key, version, done if isinstance(done, Reply) else self.late.pop(token))

    def log(self, topic, index=0):
        return self.broker.partition(topic, index).log

    def restarted(self, topic, damaged=slice(0), bit=500):
        self.log(topic).close()
        logs = deepcopy(self.logs)
        storage = logs[self.broker.topics.get(topic).topic_id, 0]
        for batch in stored_batches(storage)[damaged]:
            damage(storage, batch, bit)
        return Broker(deepcopy(self.files), logs)

    def with_each_batch_damaged(self, topic, count=1):
        for first in range(len(stored_batches(self.log(topic).storage))):
            yield self.restarted(topic, slice(first, first + count))

    def set_offset(self, group, offset):
        partitions = [offset_commit.OffsetCommitRequestPartition(0, offset)]
        topics = [offset_commit.OffsetCommitRequestTopic("t", partitions=partitions)]
        request = offset_commit.OffsetCommitRequest(group, topics=topics)
        assert (
            not self.call_api(ApiKey.OFFSET_COMMIT, 8, request).topics[0].partitions[0].error_code
        )

    def offset(self, group):
        topics = [offset_fetch.OffsetFetchRequestTopic("t", [0])]
        found = self.call_api(
            ApiKey.OFFSET_FETCH, 7, offset_fetch.OffsetFetchRequest(group, topics)
        )
        if found.error_code:
            return ErrorCode(found.error_code).name
        return found.topics[0].partitions[0].committed_offset

    def init(self, key="x"):
        found = self.call_api(ApiKey.INIT_PRODUCER_ID, 4, InitProducerIdRequest(key, 10_000))
        assert not found.error_code
        return found.producer_id, found.producer_epoch

    def write(self, producer, index, sequence=0):
        topics = [adding.AddPartitionsToTxnTopic("t", [index])]
        added = adding.AddPartitionsToTxnRequest("x", *producer, topics)
        self.call_api(ApiKey.ADD_PARTITIONS_TO_TXN, 3, added)
        batch = build_batch(
            [KafkaRecord(b"v", timestamp=self.now // NS_PER_MS)],
            attributes=TRANSACTIONAL,
            producer_id=producer[0],
            producer_epoch=producer[1],
            base_sequence=sequence,
        )
        data = produce.TopicProduceData("t", b"", [produce.PartitionProduceData(index, batch)])
        found = self.call_api(ApiKey.PRODUCE, 9, produce.ProduceRequest("x", -1, 1_000, [data]))
        return found.responses[0].partition_responses[0].base_offset

    def commits(self, producer):
        return not self.call_api(ApiKey.END_TXN, 3, EndTxnRequest("x", *producer, True)).error_code

    def is_visible(self, index, offset):
        log = self.log("t", index)
        assert log.last_stable_offset(log.end_offset) == log.end_offset
        return not log.aborted_transactions(offset, offset + 1)


def trimmed():
    broker = Broker()
    for offset in (10, 20):
        for group in GROUPS:
            broker.set_offset(group, offset)
    while not broker.log(OFFSETS).start_offset:
        broker.set_offset("busy", 1)
    return broker


def test_one_damaged_batch_of_a_snapshot_loses_no_offset():
    for broker in trimmed().with_each_batch_damaged(OFFSETS):
        assert [broker.offset(group) for group in [*GROUPS, "new"]] == [20] * len(GROUPS) + [-1]
        assert not list(offline_partitions(broker.broker))
        broker.set_offset("busy", 2)
        assert not broker.log(OFFSETS).damaged_ranges  # a new snapshot has both copies


@pytest.mark.parametrize("count", [2, 3])
def test_more_damage_to_a_snapshot_gives_the_offset_or_an_error(count):
    brokers = trimmed().with_each_batch_damaged(OFFSETS, count)
    assert {broker.offset(group) for broker in brokers for group in GROUPS} == {20, UNKNOWN}


def test_a_lost_commit_gives_the_previous_one_or_an_error():
    whole = Broker()
    for group, offset in [("twice", 1), ("once", 5), ("twice", 2)]:
        whole.set_offset(group, offset)
    brokers = whole.with_each_batch_damaged(OFFSETS)
    found = [(broker.offset("once"), broker.offset("twice")) for broker in brokers]
    assert found == [(5, 2), (UNKNOWN, 2), (5, 1)]


def test_an_offset_stays_unknown_until_it_is_set_or_the_loss_is_accepted():
    broker = Broker()
    for group in GROUPS[:2]:
        broker.set_offset(group, 5)
    broker = broker.restarted(OFFSETS, slice(2))
    for offset in range(60):  # enough for a snapshot
        broker.set_offset(GROUPS[0], offset)
    broker.log(OFFSETS).storage.remove("holes")
    broker = broker.restarted(OFFSETS)
    assert [broker.offset(group) for group in GROUPS[:2]] == [59, UNKNOWN]
    assert GROUPS[1] in broker.broker.warnings.pending["unknown group offset"]
    assert list(offline_partitions(broker.broker)) == [(OFFSETS, 0)]
    opening.accept_losses(broker.log(OFFSETS).storage, LogConfig(), 0, [], only_copy=True)
    broker = broker.restarted(OFFSETS)
    assert [broker.offset(group) for group in GROUPS[:2]] == [59, -1]
    broker.set_offset(GROUPS[0], 60)
    assert broker.log(OFFSETS).start_offset > 60


def test_one_damaged_batch_of_a_snapshot_loses_no_transaction():
    whole = Broker()
    producer = whole.init()
    whole.write(producer, 0)
    while not whole.log(STATE).start_offset:
        whole.init("busy")
    for broker in whole.with_each_batch_damaged(STATE):
        assert broker.commits(producer)
        assert broker.is_visible(0, 0)


@pytest.mark.parametrize("count", [1, 2, 3, 4, 6, 8])
def test_a_transaction_with_lost_state_commits_wholly_or_fails(count):
    whole = Broker()
    producer = whole.init()
    whole.write(producer, 0)
    assert whole.commits(producer)
    offsets = [whole.write(producer, 0, 1), whole.write(producer, 1)]
    outcomes = set()
    for broker in whole.with_each_batch_damaged(STATE, count):
        committed = broker.commits(producer)
        assert not list(offline_partitions(broker.broker))
        outcomes.add(committed)
        assert [broker.is_visible(*each) for each in enumerate(offsets)] == [committed] * 2
        successor = broker.init()
        offset = broker.write(successor, 1)
        assert broker.commits(successor)
        assert broker.is_visible(0, 0)
        assert broker.is_visible(1, offset)
    assert outcomes == ({True} if count == 1 else {True, False})


def half_committed(monkeypatch, lost):
    """Restart after a commit has reached t-0 but not t-1, without some batches of the state."""
    broker, send = Broker(), MarkerWriter.send
    producer = broker.init()
    for index in (0, 1):
        broker.write(producer, index)

    def only_to_the_first(markers, marker, name, index, *more):
        if index == 0:
            send(markers, marker, name, index, *more)

    with monkeypatch.context() as patch:
        patch.setattr(MarkerWriter, "send", only_to_the_first)
        broker.send(ApiKey.END_TXN, 3, EndTxnRequest("x", *producer, True))
        broker.settle()
        broker.init("other")
        broker.init("other")
    return broker.restarted(STATE, lost), producer[0]


def warnings_of(broker):
    return "\n".join(broker.broker.warnings.pending.values())


@pytest.mark.parametrize("lost", [slice(6, 8), slice(8, 12)], ids=["decision", "later"])
def test_a_transaction_with_a_lost_outcome_is_named(monkeypatch, lost):
    broker, producer_id = half_committed(monkeypatch, lost)
    named = f"may have been committed: 'x' (producer {producer_id}) in t-0, t-1"
    assert named in warnings_of(broker)


def test_a_commit_whose_decision_is_lost_is_not_split(monkeypatch):
    broker, _ = half_committed(monkeypatch, slice(6, 8))
    assert broker.is_visible(0, 0)
    assert broker.is_visible(1, 0)


def test_every_partition_of_an_aborted_orphan_is_named():
    broker = Broker()
    producer = broker.init()
    for index in (0, 1):
        broker.write(producer, index)
    warnings = warnings_of(broker.restarted(STATE, slice(2, 6)))
    for index in (0, 1):
        assert f"producer {producer[0]} in t-{index} from offset 0" in warnings


def test_a_fenced_producer_stays_fenced_if_its_successors_record_is_lost():
    broker = Broker()
    zombie = broker.init()
    broker.init()
    broker = broker.restarted(STATE, slice(2, 4))
    assert broker.write(zombie, 0) == -1
