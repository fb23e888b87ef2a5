"""`__consumer_offsets` on a standalone broker: its records, migration, snapshots and failures."""

from pathlib import Path
from random import Random

import msgspec
import pytest
from broker_harness.group_journal import write_journal, write_snapshot
from broker_harness.nodes import START, Node, decode
from released import unpack

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire.broker import internal_topics
from orderwire.broker.cluster.recovery_files import StoppedDirectory
from orderwire.broker.consumer_groups import group_model as model
from orderwire.broker.consumer_groups.journal import GroupJournal
from orderwire.broker.consumer_groups.log_records import decode_record, encode_record
from orderwire.broker.flush import Flush
from orderwire.broker.log import MemoryStorage
from orderwire.broker.metadata.cluster import GROUPS_TOPIC, group_partition
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.transactions.service import TransactionService
from orderwire.broker.wire.records import KafkaRecord, build_batch, read_records
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated import offset_commit, offset_fetch
from orderwire.kafka.generated.delete_groups import DeleteGroupsRequest
from orderwire.kafka.generated.join_group import JoinGroupRequest, JoinGroupRequestProtocol
from orderwire.kafka.generated.list_groups import ListGroupsRequest
from orderwire.kafka.generated.metadata import MetadataRequest, MetadataRequestTopic
from orderwire.kafka.generated.sync_group import SyncGroupRequest
from orderwire_lab.sim.faulty_storage import FaultyStorage

FIXTURE = Path(__file__).parents[1] / "data" / "consumer-offsets-1.log"
COMMITTED = model.CommittedOffset(5, 2, "é", START)
RECORDS = [
    model.OffsetRecord("g", "t", 1, COMMITTED),
    model.OffsetRecord("g", "t", 1, model.CommittedOffset(5, -1, "", START, START + NS_PER_S)),
    model.OffsetDeleted("g", "t", 1),
    model.GroupDeleted("g"),
    model.PendingRecord("g", "t", 1, (model.PendingOffset(9, 1, COMMITTED),)),
    model.ProducerRecord(9, 1, 3, START),
    model.ConsumerGroupRecord("g", 2, 1, START),
    model.ConsumerMember("g", "m", topics=frozenset("t"), assigned=frozenset({(bytes(16), 1)})),
    model.ConsumerRemoved("g", "m"),
]


@pytest.fixture(autouse=True)
def markers_come_from_the_test(monkeypatch):
    """Otherwise a restart aborts pending offsets that the transaction coordinator does not know."""
    monkeypatch.setattr(TransactionService, "abort_orphans", lambda *_: None)


def start(flush=Flush.GROUP):
    """A broker with 1,000 records in `t`, whose offsets topic is on a faulty disk."""
    node = Node(BrokerSettings(flush=flush), FaultyStorage())
    node.create("t")
    node.produce("t", build_batch([KafkaRecord(b"")] * 1_000))
    node.commit()
    topic = internal_topics.standalone_topic(GROUPS_TOPIC, node.broker.cluster_id)
    disk = node.logs[topic.topic_id, 0] = FaultyStorage()
    return node, disk


def restart(node, power_failure=None):
    logs = {
        key: log.after_crash(power_failure) if power_failure and hasattr(log, "disk") else log
        for key, log in node.logs.items()
    }
    return Node(node.broker.settings, node.files, logs, node.now)


def commit(node, offset, group="g"):
    partitions = [offset_commit.OffsetCommitRequestPartition(0, offset, -1, "m")]
    topics = [offset_commit.OffsetCommitRequestTopic("t", partitions)]
    done = node.call_api(
        ApiKey.OFFSET_COMMIT, 8, offset_commit.OffsetCommitRequest(group, topics=topics)
    )
    return done.topics[0].partitions[0].error_code


def fetch(node, group="g", *, stable=False):
    topics = [offset_fetch.OffsetFetchRequestTopic("t", [0])]
    request = offset_fetch.OffsetFetchRequest(group, topics, require_stable=stable)
    (found,) = node.call_api(ApiKey.OFFSET_FETCH, 7, request).topics[0].partitions
    return -found.error_code or found.committed_offset


def test_stored_records_decode_and_both_formats_round_trip():
    assert [decode_record(each) for each in read_records(FIXTURE.read_bytes())] == RECORDS
    for record in [*RECORDS, model.OffsetRecord("g" * 40_000, "t", 1, COMMITTED)]:
        assert decode_record(encode_record(record)) == record
    for record in RECORDS[:4]:
        assert decode_record(KafkaRecord(msgspec.msgpack.encode(record))) == record


def test_stored_offsets_with_topic_ids_decode():
    stored = read_records(FIXTURE.with_name("consumer-offsets-2.log").read_bytes())
    assert [decode_record(each).committed for each in stored] == [
        model.CommittedOffset(5, 2, "é", START, None, b"i" * 16, beyond_end)
        for beyond_end in (False, True)
    ]


def test_clients_read_kafkas_records_and_cannot_write_any():
    node, _ = start()
    commit(node, 7)
    node.call_api(ApiKey.DELETE_GROUPS, 2, DeleteGroupsRequest(["g"]))
    node.commit()
    key = b"\0\1\0\1g\0\1t\0\0\0\0"
    value = b"\0\4" + (7).to_bytes(8) + b"\xff" * 4 + b"\2m" + (START // NS_PER_MS).to_bytes(8)
    value += b"\1\0\x10" + node.broker.topics.get("t").topic_id
    stored = [(r.key, r.value) for r in read_records(bytes(node.fetch(GROUPS_TOPIC).records))]
    assert stored == [(key, value), (key, None), (b"\0\2\0\1g", None)]
    refused = node.produce(GROUPS_TOPIC, build_batch([KafkaRecord(value, key)]))
    assert refused.error_code == ErrorCode.INVALID_TOPIC_EXCEPTION


def test_an_offset_ends_with_its_topic_even_if_the_coordinator_missed_the_deletion():
    node, disk = start()
    commit(node, 100)
    node.commit()
    disk.disk.room_bytes = 0
    assert commit(node, 101) == ErrorCode.NOT_COORDINATOR
    node.broker.topic_gone(node.broker.topics.get("t").topic_id, node.now)
    disk.disk.room_bytes = None
    node.create("t")
    node.produce("t", build_batch([KafkaRecord(b"")] * 150))
    node.advance(internal_topics.RELOAD_NS)
    assert fetch(node) == fetch(restart(node)) == -1


def test_an_offset_that_was_committed_beyond_the_end_survives_restarts():
    node, _ = start()
    commit(node, 5_000)
    node.commit()
    assert fetch(restart(restart(node, Random(0)))) == 5_000


def test_an_offset_of_lost_records_is_lowered_with_a_warning():
    node, _ = start()
    commit(node, 900)
    node.commit()
    del node.logs[node.broker.topics.get("t").topic_id, 0]
    node = restart(node)
    assert fetch(node) == 0
    assert "t-0 lost records" in node.broker.warnings.pending["offset lowered"]


def test_an_earlier_releases_offset_beyond_the_end_survives_a_clean_stop():
    node, _ = start()
    commit(node, 1)
    old = model.OffsetRecord("g", "t", 0, model.CommittedOffset(5_000, -1, "", START))
    node.broker.apply([model.Persist(old)])
    node.broker.close(node.now)
    assert fetch(restart(restart(node))) == 5_000


def test_metadata_marks_the_topic_as_internal_and_resolves_ids_as_java_sends_them():
    node, _ = start()
    commit(node, 7)
    asked = [MetadataRequestTopic(each.topic_id, "") for each in node.broker.topics]
    found = node.call_api(ApiKey.METADATA, 12, MetadataRequest(asked)).topics
    assert [(each.name, each.is_internal) for each in found] == [(GROUPS_TOPIC, True), ("t", False)]


def test_a_released_journal_is_imported_once_even_if_the_disk_is_full_at_first():
    node, disk = start()
    journal = GroupJournal(node.files)
    write_snapshot(node.files, [model.OffsetRecord("g", "t", 0, COMMITTED)])
    write_journal(node.files, [model.OffsetRecord("h", "t", 0, COMMITTED)], number=1)
    disk.disk.room_bytes = 100
    node = restart(node)
    assert (fetch(node), journal.exists) == (-ErrorCode.COORDINATOR_LOAD_IN_PROGRESS, True)
    listed = node.call_api(ApiKey.LIST_GROUPS, 4, ListGroupsRequest())
    assert listed.error_code == ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
    disk.disk.room_bytes = None
    node.advance(internal_topics.RELOAD_NS)
    assert not [name for name in node.files.names() if name.startswith("groups")]
    node = restart(node, Random(0))
    assert (fetch(node), fetch(node, "h")) == (5, 5)


def test_an_imported_journal_is_removed_from_a_full_disk():
    node, _ = start()
    commit(node, 1)
    write_snapshot(node.files, [model.OffsetRecord("g", "t", 0, COMMITTED)])
    node.files.disk.room_bytes = 0
    node = restart(node)
    assert fetch(node) == 5
    assert (commit(node, 9), fetch(restart(node))) == (ErrorCode.NONE, 9)


def test_cluster_recover_converts_a_released_journal(tmp_path):
    (journal,) = unpack("standalone", tmp_path).rglob("groups-0.journal")
    directory = StoppedDirectory(journal.parent, None, 3)
    directory.prepare()
    topics = directory.summary.record.topics
    key = next(key for key, topic in topics.items() if topic.name == GROUPS_TOPIC)
    index = group_partition("billing", topics[key].partitions)
    (segment,) = (journal.parent / "topics" / key / str(index)).glob("*.log")
    stored = map(decode_record, read_records(segment.read_bytes()))
    assert {each.partition: each.committed.offset for each in stored} == {0: 7, 1: 31}


def test_a_clients_topic_with_the_reserved_name_is_renamed():
    node, _ = start()
    topic = KafkaTopic(GROUPS_TOPIC, b"\1" * 16, 1)
    node.broker.topics.take(topic)
    node.logs[topic.topic_id, 0] = MemoryStorage()
    node.broker.open_partitions(topic, node.now)
    node.broker.partition(GROUPS_TOPIC, 0).log.append(build_batch([KafkaRecord(b"mine")]), 0, 0)
    node = restart(restart(node))
    renamed = node.fetch(f"{GROUPS_TOPIC}-{topic.topic_id.hex()}")
    assert [each.value for each in read_records(bytes(renamed.records))] == [b"mine"]
    assert (commit(node, 3), fetch(node)) == (ErrorCode.NONE, 3)


def test_a_commit_that_does_not_fit_is_refused_and_forgotten():
    node, disk = start()
    commit(node, 1)
    node.commit()
    disk.disk.room_bytes = 0
    assert commit(node, 2) == ErrorCode.NOT_COORDINATOR
    node.advance(internal_topics.RELOAD_NS)
    assert fetch(node) == 1
    disk.disk.room_bytes = None
    assert (commit(node, 3), fetch(node)) == (ErrorCode.NONE, 3)


@pytest.mark.parametrize("flush", [Flush.NONE, Flush.GROUP])
def test_snapshots_trim_the_log_and_survive_power_failures(flush, monkeypatch):
    monkeypatch.setattr(internal_topics, "SNAPSHOT_FROM_BYTES", 1_500)
    monkeypatch.setattr(internal_topics, "SNAPSHOT_PART_BYTES", 60)
    node, _ = start(flush)
    chance = Random(2)
    commit(node, 1, "idle")
    pend(node, 9, 2, "idle")
    node.broker.partition(GROUPS_TOPIC, 0).log.sync()
    for offset in range(300):
        commit(node, offset, f"g{offset % 7}")
        node.commit()
        if chance.random() < 0.1:
            node = restart(node, chance)
            assert fetch(node, "idle") == 1
            assert flush is Flush.NONE or fetch(node, f"g{offset % 7}") == offset
    log = node.broker.partition(GROUPS_TOPIC, 0).log
    assert log.end_offset - log.start_offset < 60
    node = restart(node)
    assert end(node, 9, epoch=0) == ErrorCode.INVALID_PRODUCER_EPOCH
    assert (end(node, 9), fetch(node, "idle")) == (ErrorCode.NONE, 2)


def test_a_late_sync_does_not_reveal_an_assignment_before_it_is_durable():
    node, _ = start()
    join = JoinGroupRequest("g", 9_000, 9_000, "", None, "c", [JoinGroupRequestProtocol("p", b"")])
    tokens = [node.send(ApiKey.JOIN_GROUP, 3, join)[0] for _ in range(2)]
    node.advance(NS_PER_S)
    for token in tokens:  # the leader is first
        joined = decode(ApiKey.JOIN_GROUP, 3, node.late[token])
        sync, _ = node.send(ApiKey.SYNC_GROUP, 3, SyncGroupRequest("g", 1, joined.member_id))
        assert decode(ApiKey.SYNC_GROUP, 3, node.late[sync]).error_code == ErrorCode.NONE
        assert node.late[sync].durable


def pend(node, producer_id, offset, group="g"):
    shard = node.broker.coordinator(group)
    offsets = {("t", 0): model.CommittedOffset(offset, -1, "", node.now)}
    shard.apply(shard.groups.commit(group, "", offsets, node.now, (producer_id, 1))[1], node.now)


def end(node, producer_id, *, commits=True, epoch=1, coordinator=4):
    shard = node.broker.coordinator("g")
    return shard.end_transaction(producer_id, epoch, commits, node.now, coordinator)


def test_pending_offsets_wait_for_their_marker_and_the_latest_request_wins():
    node, _ = start()
    commit(node, 1)
    for producer_id in (10, 11, 12, 13):
        pend(node, producer_id, producer_id)
    node = restart(node)
    assert (fetch(node), fetch(node, stable=True)) == (1, -ErrorCode.UNSTABLE_OFFSET_COMMIT)
    assert [(end(node, each), fetch(node))[1] for each in (10, 12, 11)] == [10, 12, 12]
    assert end(node, 13, commits=False) == ErrorCode.NONE
    assert fetch(restart(node), stable=True) == 12
    pend(node, 13, 20)
    assert end(node, 13, coordinator=3) == ErrorCode.TRANSACTION_COORDINATOR_FENCED
    commit(node, 30)
    end(node, 13)
    assert fetch(restart(node), stable=True) == 30


def test_a_marker_is_reported_once_it_is_on_disk():
    node, _ = start()
    commit(node, 1)
    pend(node, 10, 2)
    end(node, 10)
    reported = []
    node.broker.coordinator("g").when_durable(reported.append, None, node.now)
    assert reported == []
    node.commit()
    assert reported == [node.now]
    assert fetch(restart(node, Random(0)), stable=True) == 2
