"""A filling disk: warnings, refusing the largest topics, and freeing space inside a segment."""

import itertools
import os
from contextlib import suppress
from random import Random
from types import SimpleNamespace

import pytest
from broker_harness.logs import NOW_MS, batch, open_log
from broker_harness.nodes import Node

from orderwire.base import NS_PER_S
from orderwire.broker.compaction.trimming import SegmentTrimming, is_trimmable
from orderwire.broker.log import MemoryStorage, StorageFull
from orderwire.broker.log.model import UNLIMITED
from orderwire.broker.log.space import DiskSpace
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.wire.records import read_records
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated import delete_records
from orderwire.kafka.generated import incremental_alter_configs as alter
from orderwire_lab.sim.faulty_storage import FaultyStorage, PowerFailure

KIB, MIB = 1 << 10, 1 << 20


def value(offset):
    return b"%10240d" % offset


def write(node, topic, count):
    for _ in range(count):
        offset = node.broker.partition(topic, 0).log.end_offset
        assert node.produce(topic, batch(value(offset), at_ms=NOW_MS)).error_code == 0
    node.commit()


def stored_bytes(node):
    return sum(each.open(name).size for each in node.logs.values() for name in each.names())


def run(node, seconds):
    """Let time pass, with the group commits that the cleaner waits for."""
    for _ in range(10 * seconds):
        node.advance(NS_PER_S // 10)
        node.commit()


def values(log):
    found = []
    while data := log.copy(log.start_offset + len(found), MIB):
        first = log.start_offset + len(found)
        found += [each.value for each in read_records(data) if each.offset >= first]
    return found


def limit(node, topic, size):
    entry = alter.AlterableConfig("retention.bytes", 0, str(size))
    request = alter.IncrementalAlterConfigsRequest([alter.AlterConfigsResource(2, topic, [entry])])
    assert node.call_api(ApiKey.INCREMENTAL_ALTER_CONFIGS, 1, request).responses[0].error_code == 0


def test_a_lower_size_limit_frees_the_active_segment_at_once_and_keeps_the_newest_records():
    node = Node(BrokerSettings())
    node.create("t")
    write(node, "t", 200)
    limit(node, "t", 200 * KIB)
    run(node, 2)
    assert values(node.broker.partition("t", 0).log) == [value(n) for n in range(180, 200)]
    assert stored_bytes(node) < 210 * KIB


def test_a_size_limit_holds_below_the_segment_size_without_copying():
    node = Node(BrokerSettings())
    node.create("t")
    limit(node, "t", 400 * KIB)
    for _ in range(30):
        write(node, "t", 6)
        node.advance(node.broker.settings.retention_check_ns)
    assert 400 * KIB <= node.broker.partition("t", 0).log.size_bytes <= 600 * KIB
    assert node.broker.cleaner.status()["bytes_read"] == 0


@pytest.mark.parametrize(("before", "kept"), [(60, 40), (100, 0), (10, 100)])
def test_deleted_records_leave_the_disk_if_they_are_worth_a_copy(before, kept):
    node = Node(BrokerSettings())
    node.create("t")
    write(node, "t", 100)
    asked = delete_records.DeleteRecordsTopic(
        "t", [delete_records.DeleteRecordsPartition(0, before)]
    )
    node.call_api(ApiKey.DELETE_RECORDS, 2, delete_records.DeleteRecordsRequest([asked], 1_000))
    run(node, 2)
    assert stored_bytes(node) // len(value(0)) == kept
    write(node, "t", 1)
    assert values(node.broker.partition("t", 0).log) == [value(n) for n in range(before, 101)]


def mostly_deleted(storage):
    """Return a log of three epochs, whose producer 7 has only deleted batches."""
    log = open_log(storage)
    log.append(batch(value(0), producer=(7, 0, 0)), 0, NOW_MS)
    for offset in range(1, 30):
        log.append(batch(value(offset)), offset // 12, NOW_MS)
    log.sync()
    log.delete_records(20, NOW_MS)
    return log


@pytest.mark.parametrize("has_snapshot", [True, False])
def test_a_power_failure_at_any_step_of_a_trimming_loses_nothing(has_snapshot):
    for step in itertools.count():
        log = mostly_deleted(storage := FaultyStorage())
        job = SegmentTrimming(log, log.end_offset, lambda: UNLIMITED)
        if not has_snapshot:
            storage.remove(f"{30:020}.producers")
        storage.disk.crash_at_step = storage.disk.steps + step // 4  # with four seeds each
        with suppress(PowerFailure):
            while work := job.step(NOW_MS):
                work()
        later = open_log(storage.after_crash(Random(step)))
        assert values(later) == [value(n) for n in range(20, 30)]
        assert later.epoch_end(1) == (1, 24)
        assert later.append(batch(value(0), producer=(7, 0, 0)), 2, NOW_MS).duplicate
        if storage.disk.steps < storage.disk.crash_at_step:
            break
    assert later.size_bytes < 11 * len(value(0))
    assert not is_trimmable(later)


def test_a_trimming_waits_for_the_high_watermark_and_for_space():
    log = mostly_deleted(MemoryStorage())
    assert not SegmentTrimming(log, 29, lambda: UNLIMITED).is_due
    job = SegmentTrimming(log, 30, lambda: 50 * KIB)
    job.step(NOW_MS)()
    with pytest.raises(StorageFull, match="51200 are spare; delete more records"):
        job.step(NOW_MS)


@pytest.fixture
def disk(tmp_path, monkeypatch):
    """A broker whose logs share 8 MiB with `other` bytes of other files."""
    disk = SimpleNamespace(node=Node(BrokerSettings()), total=8 * MIB, other=0, reports=[])

    def statvfs(_):
        free = disk.total - disk.other - stored_bytes(disk.node)
        return SimpleNamespace(f_blocks=disk.total, f_frsize=1, f_bavail=free, f_files=0)

    def check(seconds=1):
        for _ in range(seconds):
            run(disk.node, 1)
            disk.node.broker.check_space(disk.node.now)

    monkeypatch.setattr(os, "statvfs", statvfs)
    disk.node.broker.space, disk.check = DiskSpace(tmp_path), check
    disk.node.broker.disk_usage.report_to(disk.reports.append)
    for topic in "camera", "odom":
        disk.node.create(topic)
    return disk


def test_the_largest_topic_is_named_early_and_refused_first(disk):
    node = disk.node
    write(node, "odom", 2)
    write(node, "camera", 500)
    disk.check()
    assert not disk.reports
    write(node, "camera", 50)
    disk.check(3)
    (warning,) = disk.reports
    assert warning.startswith("the disk will soon be full (2.6 MiB of 8.0 MiB free in ")
    assert "Largest topics: camera (5.4 MiB), odom (20.1 KiB)" in warning
    assert "`orderwire topic alter camera --config retention.bytes=N`" in warning
    assert warning in node.broker.warnings.pending.values()

    while not (refused := node.produce("camera", batch(value(0), at_ms=NOW_MS))).error_code:
        pass
    assert refused.error_code == ErrorCode.KAFKA_STORAGE_ERROR
    assert "disk is full for its largest topics" in refused.error_message
    write(node, "odom", 20)
    disk.check()
    assert "are refused" in disk.reports[-1]
    assert node.broker.partition("camera", 0).log.start_offset == 0

    limit(node, "camera", MIB)
    disk.check(8)
    assert disk.reports[-1].endswith("has enough free space again")
    write(node, "camera", 1)


def test_large_batches_do_not_take_the_space_of_the_other_topics(disk):
    write(disk.node, "camera", 590)
    disk.check()
    large = batch(bytes(500 * KIB), at_ms=NOW_MS)
    errors = [disk.node.produce("camera", large).error_code for _ in range(3)]
    assert errors == [0, 0, ErrorCode.KAFKA_STORAGE_ERROR]
    write(disk.node, "odom", 1)


def test_small_logs_on_a_large_disk_with_other_files_cause_no_warning(disk):
    disk.total, disk.other = 1_000 << 30, 990 << 30
    write(disk.node, "camera", 10)
    disk.check()
    assert not disk.reports
    disk.other = disk.total - 500 * MIB
    disk.check()
    assert "will soon be full" in disk.reports[0]
    write(disk.node, "camera", 10)
