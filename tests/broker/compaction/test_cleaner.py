"""The log cleaner of a standalone broker: when it runs, what it keeps, and what stops it."""

import pytest
from broker_harness.compacted import compact, keyed, visible
from broker_harness.logs import NOW_MS, batch, content, open_log
from broker_harness.nodes import Node, decode, fetch_request

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire.broker.compaction.job import Compaction
from orderwire.broker.flush import Flush
from orderwire.broker.log import DiskStorage, LogDamaged, MemoryStorage, StorageFull, TimedOffset
from orderwire.broker.log.compaction_state import COMPACTING, COMPACTION, CompactionState
from orderwire.broker.log.cutting import keep_producers
from orderwire.broker.log.empty import SPAN_MAX, empty_batch
from orderwire.broker.log.segment import PRODUCERS, segment_name
from orderwire.broker.metadata.topics import TopicSettings
from orderwire.broker.replies import Client, Outcome
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.wire.batch import (
    LOG_APPEND_TIME,
    TRANSACTIONAL,
    pack_batch,
    read_header,
    walk,
)
from orderwire.broker.wire.compression import Compression
from orderwire.broker.wire.marker import Marker, build_marker
from orderwire.broker.wire.records import KafkaRecord, build_batch, read_records
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.incremental_alter_configs import (
    AlterableConfig,
    AlterConfigsResource,
    IncrementalAlterConfigsRequest,
)
from orderwire.kafka.parts import FileSlice


class Topic:
    """A compacted topic in which each batch gets its own segment."""

    def __init__(self, settings=None, **config):
        defaults = {"cleanup.policy": "compact", "segment.ms": "1"}
        defaults["min.cleanable.dirty.ratio"] = "0"
        topics = TopicSettings(configs=defaults)
        self.node = Node(
            BrokerSettings(topics=topics, cleaner_interval_ns=NS_PER_S, **settings or {})
        )
        self.node.create("t")
        self.broker = self.node.broker
        self.log = self.broker.partition("t", 0).log
        self.configure(**config)

    def configure(self, **config):
        changes = [AlterableConfig(k.replace("_", "."), 0, str(v)) for k, v in config.items()]
        request = IncrementalAlterConfigsRequest([AlterConfigsResource(2, "t", changes)])
        (response,) = self.node.call_api(ApiKey.INCREMENTAL_ALTER_CONFIGS, 1, request).responses
        assert response.error_code == 0, response.error_message

    def write(self, *batches):
        for pairs in batches:
            records = keyed(*pairs.split(), at_ms=self.node.now // NS_PER_MS)
            assert self.node.produce("t", records).error_code == 0
            self.node.commit()
            self.node.advance(NS_PER_MS)

    def after(self, seconds):
        self.node.advance(seconds * NS_PER_S)
        return visible(self.log)


def closed_log(storage, *batches, **config):
    log = open_log(storage, cleanup_policy="compact", min_cleanable_dirty_ratio=0, **config)
    for each in batches:
        log.append_placed(each, NOW_MS) if isinstance(each, bytes) else log.append(each, 0, NOW_MS)
    log.roll_if_older(NOW_MS)
    log.sync()
    return log


def test_last_values_keep_their_offsets_and_tombstones_expire():
    topic = Topic(delete_retention_ms=10_000)
    topic.write("a=1 b=1 c=1", "a=2 b", "c=2")
    assert topic.after(9) == {2: "c=1", 3: "a=2", 4: "b", 5: "c=2"}
    assert topic.after(4) == {2: "c=1", 3: "a=2", 5: "c=2"}
    assert (topic.log.start_offset, topic.log.segment_count) == (0, 2)
    passes = topic.broker.cleaner.status()["passes"]
    topic.after(100)
    assert topic.broker.cleaner.status()["passes"] == passes == 2


def test_a_small_map_takes_several_passes_even_inside_a_batch():
    topic = Topic({"cleaner_keys_max": 2})
    long = "k" * 100
    topic.write(f"a=1 b=1 c=1 {long}1=1 {long}2=1 a=2", f"c=2 {long}1=2", "end=1")
    assert list(topic.after(2)) == [1, 4, 5, 6, 7, 8]
    assert topic.broker.cleaner.status()["passes"] == 4


@pytest.mark.parametrize("other_is_small", [False, True])
def test_a_large_log_does_not_starve_another(monkeypatch, other_is_small):
    monkeypatch.setattr("orderwire.broker.compaction.cleaner._SMALL_BYTES", 500 * other_is_small)
    topic = Topic({"cleaner_keys_max": 1_000 if other_is_small else 10})
    node = topic.node
    node.create("u")
    topic.write(*(f"k{number}=1" for number in range(100)))
    for pairs in ("a=1", "a=2", "end=1"):
        node.produce("u", keyed(pairs, at_ms=node.now // NS_PER_MS))
        node.commit()
        node.advance(NS_PER_MS)
    node.now += NS_PER_S
    while list(visible(topic.broker.partition("u", 0).log)) != [1, 2]:
        topic.broker.wake(node.now)
    assert topic.log.compaction.state.cleaned <= 10
    topic.after(2)
    assert topic.log.compaction.state.cleaned == 99


def test_young_records_wait_for_the_minimum_lag():
    topic = Topic(min_compaction_lag_ms=10_000)
    topic.write("a=1", "a=2", "end=1")
    assert list(topic.after(9)) == [0, 1, 2]
    assert list(topic.after(3)) == [1, 2]


def test_the_maximum_lag_overrides_the_dirty_ratio_and_the_active_segment():
    topic = Topic(min_cleanable_dirty_ratio=0.5)
    topic.write("big=" + "x" * 1_000, "a=1")
    topic.after(2)
    topic.write("a=2", "a=3")
    assert list(topic.after(5)) == [0, 1, 2, 3]
    topic.configure(max_compaction_lag_ms=10_000)
    assert list(topic.after(3)) == [0, 1, 2, 3]
    assert list(topic.after(4)) == [0, 3]


@pytest.mark.parametrize(("policy", "left"), [("compact", [1, 2]), ("compact,delete", [])])
def test_retention_applies_only_with_delete(policy, left):
    topic = Topic(cleanup_policy=policy, retention_ms=10_000)
    topic.write("a=1", "a=2", "b=1")
    assert list(topic.after(2)) == [1, 2]
    assert list(topic.after(60)) == left


def test_the_policy_changes_on_a_live_topic():
    topic = Topic(cleanup_policy="delete")
    keyless = batch(b"v", at_ms=topic.node.now // NS_PER_MS)
    assert topic.node.produce("t", keyless).error_code == 0
    topic.write("a=1", "a=2", "a=3")
    assert list(topic.after(2)) == [0, 1, 2, 3]
    topic.configure(cleanup_policy="compact")
    refused = topic.node.produce("t", keyless)
    assert refused.error_code == ErrorCode.INVALID_RECORD
    assert "has no key" in refused.error_message
    assert list(topic.after(2)) == [2, 3]
    topic.configure(cleanup_policy="delete")
    topic.write("a=4", "a=5")
    assert list(topic.after(2)) == [2, 3, 4, 5]


def test_unsynced_records_are_synced_before_they_replace_others():
    topic = Topic({"flush": Flush.NONE})
    topic.write("a=1", "a=2", "end=1")
    assert list(topic.after(2)) == [0, 1, 2]
    assert topic.node.commit() is not None
    assert list(topic.after(1)) == [1, 2]


def test_corruption_is_reported_instead_of_rewritten():
    topic = Topic({"scrub_bytes_per_s": 0})
    topic.write("a=1 b=1", "a=2", "end=1")
    topic.log.closed_segments[0].file.content[-2] ^= 1
    topic.node.advance(5 * NS_PER_S)
    ((partition, reason),) = topic.broker.take_damages()
    log = topic.broker.partition(partition.topic, 0).log
    assert log.repaired == reason
    assert [(hole.start, hole.end) for hole in log.damaged_ranges] == [(0, 2)]
    assert not log.compaction.state.swaps
    assert topic.broker.cleaner.status()["failures"] == 1


@pytest.mark.parametrize("steps", range(1, 16, 2))
def test_a_topic_is_deleted_while_the_worker_runs(steps):
    topic = Topic()
    topic.write("a=1", "a=2", "end=1")

    def run_job(job, then, now):
        nonlocal steps
        steps -= 1
        if steps == 0:
            topic.broker.topic_gone(topic.broker.topics.get("t").topic_id, now)
        then(job(), now)

    topic.broker.aside = run_job
    topic.node.advance(3 * NS_PER_S)
    assert steps == 0
    assert topic.broker.cleaner.status()["failures"] == 0


def test_the_scrub_restarts_a_segment_that_was_replaced():
    topic = Topic({"scrub_bytes_per_s": 1 << 30}, cleanup_policy="delete")
    topic.write(*["a=" + "x" * 200_000] * 2, "b=" + "x" * 600_000, "end=1")
    topic.configure(cleanup_policy="compact")
    scrub, now = topic.broker.scrub, topic.node.now + NS_PER_S
    while not scrub.passes:
        scrub.wake(now)
        if piece := scrub.take():
            found = piece.run()
            assert found.fault is None
            scrub.done(piece, found, now)
            if found.offset == 2:
                compact(topic.log, topic.log.end_offset, now // NS_PER_MS)
        now += NS_PER_S
    assert list(visible(topic.log)) == [1, 2, 3]


def test_a_fetch_in_flight_keeps_reading_the_replaced_file(tmp_path):
    log = closed_log(DiskStorage(tmp_path), keyed("a=" + "x" * 100_000), keyed("a=2"))
    part = log.read(0, 1 << 20)
    assert isinstance(part, FileSlice)
    assert compact(log, log.end_offset, NOW_MS)
    assert [each.offset for each in read_records(part.read())] == [0, 1]
    assert [each.offset for each in read_records(content(log.read(0, 1)))] == [1]
    assert sum(path.stat().st_size for path in tmp_path.glob("*.log")) < 200


def test_output_that_exceeds_the_spare_space_is_discarded():
    log = closed_log(MemoryStorage(), keyed("a=1"), keyed("a=" + "x" * 1_000))
    job = Compaction(log, log.end_offset, NOW_MS, spare_bytes=lambda: 500)
    with pytest.raises(StorageFull, match="more than 500 free bytes"):
        [work() for work in iter(lambda: job.step(NOW_MS), None)]
    job.close()
    assert COMPACTING not in log.storage.names()
    assert list(visible(log)) == [0, 1]


@pytest.mark.parametrize("codec", list(Compression))
def test_survivors_keep_codec_headers_and_timestamps(codec):
    records = [
        KafkaRecord(b"1", b"a", NOW_MS + 9),
        KafkaRecord(b"", b"", NOW_MS + 1, (("h", b"v"), ("n", None)), offset=1),
        KafkaRecord(b"2", b"a", NOW_MS + 2, offset=2),
    ]
    log = closed_log(MemoryStorage(), build_batch(records, compression=codec))
    assert compact(log, log.end_offset, NOW_MS)
    data = content(log.read(0, 1))
    assert list(read_records(data)) == records[1:]
    assert read_header(data).attributes == codec
    log.check(1 << 20)
    assert log.offset_for_time(0) == TimedOffset(NOW_MS + 1, 1)
    assert log.newest_record() == TimedOffset(NOW_MS + 2, 2)


def test_consumers_get_empty_batches_only_at_the_end_of_the_log():
    batches = ["a=1 b=1 b=2 c=1", "c=2", "c=3", "c=4", "d=1", "d"]
    written = [keyed(*pairs.split(), producer=(n, 0, 0)) for n, pairs in enumerate(batches)]
    log = closed_log(MemoryStorage(), *written, delete_retention_ms=0)
    assert compact(log, log.end_offset, NOW_MS)
    assert compact(log, log.end_offset, NOW_MS)  # the tombstone expires

    def fetched(offset):
        return [(each.base_offset, each.count) for _, each in walk(log.read(offset, 1 << 20))]

    assert fetched(0) == fetched(2) == [(0, 2), (6, 1)]
    assert fetched(3) == fetched(4) == [(6, 1)]
    assert fetched(7) == [(8, 0)]


def test_a_repeated_fetch_of_an_empty_batch_waits_for_a_record():
    topic = Topic(max_compaction_lag_ms=1, delete_retention_ms=0)
    node = topic.node
    node.client = Client("10.0.0.1", "here", 9092)
    topic.write("a=1", "b=1", "b")
    assert topic.after(5) == {0: "a=1"}
    assert read_header(node.fetch("t", 1, wait_ms=500).records).count == 0
    token, outcome = node.send(ApiKey.FETCH, 12, fetch_request("t", [(0, 1)], wait_ms=500))
    assert outcome is Outcome.PARKED
    assert token not in node.late
    topic.write("c=1")
    (answer,) = decode(ApiKey.FETCH, 12, node.late[token]).responses[0].partitions
    assert [record.offset for record in read_records(answer.records)] == [3]


def test_a_rewritten_batch_keeps_its_append_time():
    log = closed_log(MemoryStorage(), keyed("a=1", "a=2", at_ms=5), log_append_time=True)
    assert compact(log, log.end_offset, NOW_MS)
    header = next(log.batches(0))
    assert (header.count, header.attributes, header.max_timestamp) == (1, LOG_APPEND_TIME, NOW_MS)


def test_a_malformed_batch_stays_and_replaces_nothing():
    valid = keyed("a=2", "b=2", base_offset=1, leader_epoch=0)
    malformed = pack_batch(read_header(valid), bytes(valid[61:-3]))
    log = closed_log(MemoryStorage(), keyed("a=1"), malformed, keyed("b=3"))
    before = log.copy(0, 1 << 20)
    assert compact(log, log.end_offset, NOW_MS)
    assert log.copy(0, 1 << 20) == before


def test_fillers_stay_within_an_epoch_and_the_limit_of_a_batch():
    ends = [SPAN_MAX - 10, SPAN_MAX + 10, SPAN_MAX + 20, SPAN_MAX + 30]
    spans = zip([0, *ends], ends, [0, 0, 0, 1], strict=False)
    log = closed_log(
        MemoryStorage(), *(empty_batch(a, b - 1, epoch, (7, 0, -1)) for a, b, epoch in spans)
    )
    assert compact(log, log.end_offset, NOW_MS)
    assert [each.last_offset + 1 for each in log.batches(0)] == [ends[0], *ends[2:]]
    assert log.truncate(5, NOW_MS) == 5


def test_the_state_file_of_version_1_is_read_and_a_corrupt_one_refused():
    storage = MemoryStorage()
    closed_log(storage, keyed("a=1", "a=2")).close()
    stored = bytes.fromhex("3e9d94d69a0102029192cf0000018bcfe5680002010100c2c003")
    storage.replace_file(COMPACTION, stored)
    expected = CompactionState(1, 2, 2, ((NOW_MS, 2),), 1, 1, 0, False, None, 3)
    assert open_log(storage).compaction.state == expected
    storage.replace_file(COMPACTION, stored[:-1])
    with pytest.raises(LogDamaged, match="compaction fails its checksum"):
        open_log(storage)


def test_merging_keeps_the_only_snapshot_that_shows_a_purged_marker():
    storage = MemoryStorage()
    log = closed_log(storage, segment_bytes=1_000, delete_retention_ms=0)

    def write_segment(records):
        log.producers.transactions.verdict = 9, 0
        log.append(records, 0, NOW_MS, internal=True)
        log.roll_if_older(NOW_MS)
        log.sync()

    write_segment(keyed("a=" + "x" * 900, producer=(9, 0, 0), attributes=TRANSACTIONAL))
    write_segment(build_marker(Marker(9, 0, True, 0), NOW_MS))
    for _ in range(2):
        assert compact(log, log.end_offset, NOW_MS)
    assert log.compaction.state.purged == 2
    write_segment(keyed("b=1"))
    storage.remove(segment_name(3, PRODUCERS))  # not written on a full disk
    assert compact(log, log.end_offset, NOW_MS)
    assert list(visible(open_log(storage))) == [0, 2]


def test_the_worker_and_retention_secure_the_same_snapshot_at_once(tmp_path, monkeypatch):
    log = closed_log(DiskStorage(tmp_path), keyed("a=1"))
    worker = [lambda: keep_producers(log.storage, 1)]
    monkeypatch.setattr("orderwire.broker.log.file.sync_data", lambda _: worker and worker.pop()())
    assert log.delete_records(1, NOW_MS) == 1
    assert not worker


def test_a_loss_during_a_swap_leaves_the_swap_to_be_completed():
    storage = MemoryStorage()
    log = closed_log(storage, keyed("a=1"), keyed("a=2"), segment_bytes=1_000)
    job = Compaction(log, log.end_offset, NOW_MS)
    while log.compaction.state.swap is None:
        job.step(NOW_MS)()
    log.compaction.truncating(1, everywhere=True)
    assert list(visible(open_log(storage))) == [1]
