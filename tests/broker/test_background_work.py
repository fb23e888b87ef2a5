"""Recovery and syncs run in threads, and only their own partition or group waits for them."""

import pytest
from broker_harness.logs import NOW_MS, batch, open_log
from broker_harness.nodes import START, Node, decode, fetch_request
from broker_harness.replicated_world import World, produce, produced

from orderwire.broker.consumer_groups import group_model as model
from orderwire.broker.log import LogAppended, MemoryStorage
from orderwire.broker.log import partition as partition_module
from orderwire.broker.log.segment import INDEX, LOG, Segment
from orderwire.broker.metadata.topics import TopicSettings
from orderwire.broker.replication.effects import Answer
from orderwire.broker.requests import fetch, groups
from orderwire.broker.settings import BrokerSettings
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.list_groups import ListGroupsRequest
from orderwire.kafka.generated.metadata import MetadataRequest, MetadataRequestTopic


class Threads:
    """Jobs that run when the test says so."""

    def __init__(self):
        self.jobs = []

    def __call__(self, job, then, now):
        self.jobs.append((job, then))

    def finish(self, node, keep=lambda job: False):
        while ready := [each for each in self.jobs if not keep(each[0])]:
            self.jobs.remove(ready[0])
            ready[0][1](ready[0][0](), node.now)
        node.advance(0)


def of_slow(job):
    return job.args[0].name == "slow"


@pytest.fixture
def recovering():
    """A restarted broker whose topic `slow` is still being recovered, and has lost a record."""
    node = Node(BrokerSettings())
    ids = {name: node.create(name) for name in ("slow", "quick")}
    node.broker.shards.open_standalone(node.now)
    for name, offset in (("slow", 2), ("quick", 1)):
        node.produce(name, batch(producer=(7, 0, 0)))
        committed = model.CommittedOffset(offset, -1, "", START, None, ids[name])
        node.broker.apply([model.Persist(model.OffsetRecord(f"of-{name}", name, 0, committed))])
    node.commit()
    threads = Threads()
    node = Node(node.broker.settings, node.files, node.logs, node.now, aside=threads)
    assert node.broker.coordinator("of-quick") is ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
    node.broker.opening.start(node.now)
    threads.finish(node, keep=of_slow)
    return node, threads


def test_only_the_recovering_partition_waits(recovering):
    node, threads = recovering
    assert node.produce("quick", batch()).base_offset == 1
    asked = MetadataRequest([MetadataRequestTopic(name=name) for name in ("slow", "quick")])
    topics = node.call_api(ApiKey.METADATA, 9, asked).topics
    assert [each.partitions[0].leader_id < 0 for each in topics] == [True, False]
    assert node.fetch("slow").error_code == ErrorCode.NOT_LEADER_OR_FOLLOWER
    assert node.produce("slow", batch(producer=(8, 0, 0))).error_code
    threads.finish(node)
    assert node.produce("slow", batch(producer=(8, 0, 1))).error_code, "it would overtake the first"
    assert node.produce("slow", batch(producer=(8, 0, 0))).base_offset == 1


def test_a_group_waits_until_its_offsets_are_checked_against_the_recovered_log(recovering):
    node, threads = recovering
    assert not isinstance(node.broker.coordinator("of-quick"), ErrorCode)
    assert node.broker.coordinator("of-slow") is ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
    job, then = threads.jobs.pop()
    then(job(), node.now)
    node.produce("slow", batch(b"new", b"newer"))
    node.advance(0)
    records = node.broker.coordinator("of-slow").groups.records_of("of-slow")
    assert [it.committed.offset for it in records if isinstance(it, model.OffsetRecord)] == [1]


def test_a_long_list_of_groups_is_built_in_steps(recovering, monkeypatch):
    node, threads = recovering
    threads.finish(node)
    monkeypatch.setattr(groups, "LISTED_PER_STEP", 1)
    token, _ = node.send(ApiKey.LIST_GROUPS, 5, ListGroupsRequest())
    assert token not in node.late
    threads.finish(node)
    node.collect()
    listed = decode(ApiKey.LIST_GROUPS, 5, node.late[token]).groups
    assert {each.group_id for each in listed} == {"of-slow", "of-quick"}


def test_a_deleted_topics_files_outlive_their_recovery(recovering):
    node, threads = recovering
    node.broker.topic_gone(node.broker.topics.get("slow").topic_id, node.now)
    assert node.removed == []
    threads.finish(node)
    assert node.removed == ["slow"]
    assert not isinstance(node.broker.coordinator("of-slow"), ErrorCode)


def test_a_replica_answers_after_the_sync_that_flush_messages_requires():
    world = World("active-standby")
    log = world.replica.log
    log.config = type(log.config)(flush_messages=1)
    world.replica.begin_sync = lambda now: log.begin_sync()
    world.replica.end_sync = lambda job, now: log.end_sync(job) or []
    world.broker.dirty(world.partition)
    earlier = world.broker.take_commit(world.now)
    token, _ = world.send(ApiKey.PRODUCE, 9, produce())
    log.append(batch(), 0, NOW_MS)
    world.tell(Answer(world.replica.asked[0][0], LogAppended(0, 0)))
    for commit in (earlier, world.broker.take_commit(world.now)):
        assert token not in world.late
        assert log.synced_offset == 0
        commit.run()
        world.broker.committed(commit, world.now)
        world.take()
    assert produced(world.late[token])[0].base_offset == 0


def segments(count):
    storage = MemoryStorage()
    log = open_log(storage, segment_bytes=1)
    for _ in range(count):
        log.append(batch(), 0, NOW_MS)
    return storage, log


def test_retention_syncs_in_a_thread_and_removes_files_in_steps(monkeypatch):
    monkeypatch.setattr(partition_module, "REMOVED_SEGMENTS_MAX", 3)
    configs = {"segment.bytes": "1024", "retention.bytes": "1"}
    node = Node(BrokerSettings(topics=TopicSettings(configs=configs)))
    storage = node.logs[node.create("t"), 0]
    for _ in range(10):
        node.produce("t", batch(bytes(900)))
    node.commit()
    node.broker.aside = threads = Threads()
    node.advance(node.broker.settings.retention_check_ns)
    ((job, then),) = threads.jobs
    stored = job()
    for name in ("replace_file", "sync_directory"):
        monkeypatch.setattr(storage, name, None)
    then(stored, node.now)
    assert node.broker.partition("t", 0).log.start_offset == 9
    assert sum(name.endswith(LOG) for name in storage.names()) == 7
    node.advance(0)
    assert sum(name.endswith(LOG) for name in storage.names()) == 1


@pytest.mark.parametrize("runs_first", [False, True])
def test_a_truncation_withdraws_a_start_that_a_thread_stores(runs_first):
    storage, log = segments(5)
    job = log.store_start(4)
    if runs_first:
        job()
    log.truncate(2, NOW_MS)
    job()
    reopened = open_log(storage)
    assert (reopened.start_offset, reopened.end_offset) == (0, 2)


@pytest.mark.parametrize("content", [None, b"torn"])
def test_lost_indexes_are_rebuilt_when_the_log_opens(monkeypatch, content):
    storage, log = segments(3)
    log.close()
    name = f"{0:020}{INDEX}"
    storage.remove(name) if content is None else storage.write_file(name, content)
    log = open_log(storage)
    monkeypatch.setattr(Segment, "scan", None)
    assert len(log.read(0, 1_000)) == len(batch())


@pytest.mark.parametrize("step_ms", [0, 1])
def test_a_search_by_time_skips_deleted_and_later_batches(monkeypatch, step_ms):
    log = open_log(MemoryStorage(), index_interval_bytes=200)
    for number in range(1_000):
        log.append(batch(at_ms=NOW_MS + number * step_ms), 0, NOW_MS)
    log.delete_records(500, NOW_MS)
    headers, check = [], Segment._checked
    monkeypatch.setattr(Segment, "_checked", lambda *a: headers.append(1) or check(*a))
    assert log.offset_for_time(0).offset == 500
    assert log.newest_record().offset == 500 + 499 * step_ms
    assert len(headers) < 20


def test_a_fetch_verifies_a_bounded_number_of_batches(monkeypatch):
    monkeypatch.setattr(fetch, "CHECKED_BATCHES_MAX", 5)
    node = Node(BrokerSettings())
    node.create("t", 4)
    for index in list(range(4)) * 3:
        node.produce("t", batch(), index)
    node.commit()
    asked = fetch_request("t", [(index, 0) for index in range(4)], wait_ms=500, min_bytes=10_000)
    found = node.call_api(ApiKey.FETCH, 12, asked).responses[0].partitions
    assert [len(each.records) // len(batch()) for each in found] == [3, 3, 0, 0]


def test_a_follower_stores_its_leaders_start_in_a_thread():
    world = World(original=1)
    threads = world.broker.aside = Threads()
    log = world.replica.log
    world.replica.fill(5)
    world.replica.high_watermark = world.partition.high_watermark = 5
    for start in (2, 4):
        log.follow_start(start, NOW_MS)
        world.tell()
    assert (log.start_offset, len(threads.jobs)) == (0, 1)
    for start in (2, 4):
        job, then = threads.jobs.pop()
        result = job()
        assert open_log(world.replica.storage).start_offset == start > log.start_offset
        then(result, world.now)
        assert log.start_offset == start
    assert not threads.jobs


def test_a_truncation_cancels_a_followers_deferred_start():
    world = World(original=1)
    threads = world.broker.aside = Threads()
    log = world.replica.log
    world.replica.fill(5)
    world.replica.high_watermark = world.partition.high_watermark = 5
    log.follow_start(4, NOW_MS)
    world.tell()
    log.truncate(3, NOW_MS)
    job, then = threads.jobs.pop()
    then(job(), world.now)
    assert log.start_offset == open_log(world.replica.storage).start_offset == 0
