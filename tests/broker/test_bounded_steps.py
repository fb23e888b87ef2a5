"""Work that grows with the stored data is done in steps of bounded size."""

from random import Random

import pytest
from broker_harness.logs import NOW_MS, batch, open_log
from broker_harness.nodes import START, Node

from orderwire.base import NS_PER_S
from orderwire.broker import internal_topics
from orderwire.broker import node as node_module
from orderwire.broker.consumer_groups import coordinator
from orderwire.broker.consumer_groups import group_model as model
from orderwire.broker.coordinators import Shard
from orderwire.broker.log import MemoryStorage, PartitionLog, producer_history
from orderwire.broker.log.segment import Segment
from orderwire.broker.metadata.cluster import GROUPS_TOPIC
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.wire.batch import TRANSACTIONAL
from orderwire.broker.wire.marker import Marker, build_marker
from orderwire.broker.wire.records import KafkaRecord, build_batch
from orderwire.kafka.error_codes import ErrorCode

GROUPS, PARTITIONS, STEP = 40, 10, 30


def count_calls(monkeypatch, owner, name):
    calls, original = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *a: calls.append(None) or original(*a))
    return calls


def fill(log, count):
    """Append batches of idempotent and transactional producers; the same ones for any count."""
    rng, sequences = Random(1), [0] * 4
    for _ in range(count):
        producer = rng.randrange(4)
        if producer >= 2 and rng.random() < 0.2:
            made = build_marker(Marker(producer, 0, rng.random() < 0.5, 0), NOW_MS)
        else:
            made = build_batch(
                [KafkaRecord(b"v", timestamp=NOW_MS)],
                attributes=TRANSACTIONAL * (producer >= 2),
                producer_id=producer,
                producer_epoch=0,
                base_sequence=sequences[producer],
            )
            sequences[producer] += 1
        log.producers.transactions.verdict = producer, 0
        log.append(made, 0, NOW_MS, internal=True)
    return log


@pytest.mark.parametrize("restart", [None, "clean", "crash", "checkpoint"])
def test_a_truncation_replays_few_batches_and_restores_the_producers(monkeypatch, restart):
    monkeypatch.setattr(producer_history, "SNAPSHOT_BATCHES", 20)
    monkeypatch.setattr(producer_history, "_BYTES_PER_BATCH", 1_000)
    storage = MemoryStorage()
    log = fill(open_log(storage, recovery_bytes=1), 1_000)
    if restart == "clean":
        log.close()
    if restart == "checkpoint":
        log.sync()
    if restart:
        log = open_log(storage)
    headers = count_calls(monkeypatch, Segment, "_checked")
    for end in (992, 905):
        headers.clear()
        log.truncate(end, NOW_MS)
        assert len(headers) < 200, "two searches from an index entry, and 20 batches"
        expected = fill(open_log(MemoryStorage()), end).producers
        assert log.producers.to_bytes(end) == expected.to_bytes(end)


def test_a_truncation_discards_the_snapshots_of_what_it_drops(monkeypatch):
    monkeypatch.setattr(producer_history, "SNAPSHOT_BATCHES", 2)
    log = fill(open_log(MemoryStorage()), 100)
    log.truncate(0, NOW_MS)
    for _ in range(100):
        log.append(batch(), 0, NOW_MS)
    for end in range(99, 0, -7):
        log.truncate(end, NOW_MS)
        assert not log.producers


@pytest.fixture
def node(monkeypatch):
    """A broker at which every group has committed every partition of t."""
    monkeypatch.setattr(internal_topics, "REPLAY_RECORDS", STEP)
    monkeypatch.setattr(coordinator, "SWEEP_OFFSETS", STEP)
    node = Node(BrokerSettings())
    committed = model.CommittedOffset(0, -1, "", START, None, node.create("t", PARTITIONS))
    node.broker.shards.open_standalone(node.now)
    places = [(f"g{group}", "t", index) for group in range(GROUPS) for index in range(PARTITIONS)]
    node.broker.apply([model.Persist(model.OffsetRecord(*each, committed)) for each in places])
    node.commit()
    return node


def restart(node):
    return Node(node.broker.settings, node.files, node.logs, node.now)


def stored(node):
    groups = node.broker.coordinator("g0").groups
    return sum(isinstance(each, model.OffsetRecord) for each in groups.records())


def largest_step(node, measure):
    """Wake the broker until nothing is due, and return the most that one wake added."""
    largest = 0
    while node.broker.next_deadline() <= node.now:
        before = measure()
        node.broker.wake(node.now)
        largest = max(largest, measure() - before)
    return largest


def test_groups_load_in_steps_while_producers_are_served(node, monkeypatch):
    replayed = count_calls(monkeypatch, Shard, "replay")
    node = restart(node)
    assert len(replayed) == STEP
    assert node.broker.coordinator("g0") is ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
    assert node.produce("t", batch()).error_code == ErrorCode.NONE
    assert largest_step(node, lambda: len(replayed)) == STEP
    assert stored(node) == GROUPS * PARTITIONS


def test_a_slow_load_does_not_use_up_the_members_sessions(node):
    member = model.MemberRecord(
        member_id="m",
        instance_id=None,
        client_id="",
        client_host="",
        session_timeout_ns=10 * NS_PER_S,
        rebalance_timeout_ns=10 * NS_PER_S,
        protocols=(("p", b""),),
        assignment=b"",
    )
    group = model.GroupRecord(
        group_id="live",
        generation=1,
        protocol_type="c",
        protocol_name="p",
        leader="m",
        members=(member,),
        since=START,
    )
    filler = [model.Persist(model.GroupDeleted("other"))] * 2 * STEP
    node.broker.apply([model.Persist(group), *filler])
    node = restart(node)
    while len(node.broker.shards._shards[0].groups.ids()) <= GROUPS:
        node.broker.wake(node.now)
    node.now += 20 * NS_PER_S
    node.advance(NS_PER_S)
    assert node.broker.coordinator("live").groups.describe("live").state == "Stable"


@pytest.mark.parametrize("cause", ["deletion", "deletion while loading", "expiry"])
def test_offsets_are_deleted_in_steps(node, cause):
    node = restart(node)
    if cause != "deletion while loading":
        node.advance(0)
    log = node.broker.partition(GROUPS_TOPIC, 0).log
    before = log.end_offset
    if cause == "expiry":
        node.now += node.broker.settings.groups.offsets_retention_ns
    else:
        node.broker.topic_gone(node.broker.topics.get("t").topic_id, node.now)
    assert log.end_offset - before < 2 * STEP
    assert largest_step(node, lambda: log.end_offset) < 2 * STEP
    assert stored(node) == 0


def test_retention_checks_partitions_in_steps(node, monkeypatch):
    monkeypatch.setattr(node_module, "_RETENTION_CHECKS_PER_WAKE", 3)
    checked = count_calls(monkeypatch, PartitionLog, "plan_retention")
    node.now += node.broker.settings.retention_check_ns
    assert largest_step(node, lambda: len(checked)) == 3
    assert len(checked) == PARTITIONS + 1


def test_a_standalone_brokers_partitions_share_the_batches_to_scan_at_startup(node, monkeypatch):
    monkeypatch.setattr(node_module, "_STARTUP_BATCHES", 50)
    monkeypatch.setattr(node_module, "_RECOVERY_BATCHES_MIN", 1)
    for _ in range(30):
        for index in range(PARTITIONS):
            node.produce("t", batch(), index)
        node.commit()
    logs = [restart(node).broker.partition("t", index).log for index in range(PARTITIONS)]
    assert 0 < sum(log.recovery.scanned_bytes for log in logs) <= 50 * len(batch())
