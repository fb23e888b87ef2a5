"""Retention that counts from a record's arrival, on real files."""

import os
import time

import pytest
from broker_harness.compacted import compact
from broker_harness.logs import batch
from msgspec.structs import replace

from orderwire.broker.log import DiskStorage, LogConfig, MemoryStorage, PartitionLog
from orderwire.broker.wire.records import KafkaRecord, build_batch

DAY_MS = 86_400_000
CONFIG = LogConfig(retention_ms=7 * DAY_MS, segment_bytes=1_024, retains_from_arrival=True)
VALUE = bytes(600)


@pytest.fixture
def now_ms():
    return time.time_ns() // 1_000_000


def assert_expires_a_week_after(log, arrival_ms):
    log.maintain(arrival_ms + 6 * DAY_MS)
    assert log.start_offset == 0
    log.maintain(arrival_ms + 8 * DAY_MS)
    assert log.start_offset == log.end_offset > 0


def date_files(directory, time_ms):
    for path in directory.glob("*.log"):
        os.utime(path, (time_ms / 1_000,) * 2)


@pytest.mark.parametrize("stop", ["close", "sync"])
def test_old_records_and_their_producer_survive_rolls_a_restart_and_a_copy(tmp_path, now_ms, stop):
    log = PartitionLog.open(DiskStorage(tmp_path), CONFIG, now_ms)
    for sequence in range(3):
        log.append(batch(VALUE, at_ms=40_000, producer=(7, 0, sequence)), 0, now_ms)
    assert (log.maintain(now_ms), log.segment_count) == (0, 3)
    getattr(log, stop)()
    log = PartitionLog.open(DiskStorage(tmp_path), CONFIG, now_ms)
    replica = PartitionLog.open(MemoryStorage(), CONFIG, now_ms)
    while replica.end_offset < 3:
        replica.append_placed(log.copy(replica.end_offset, 1 << 20, 3), now_ms)
    for each in log, replica:
        each.maintain(now_ms)
        assert each.append(batch(VALUE, at_ms=40_000, producer=(7, 0, 2)), 0, now_ms).duplicate
        assert each.offset_for_time(0).timestamp == 40_000
        assert_expires_a_week_after(each, now_ms)


def test_compaction_keeps_the_arrival_time_across_a_restart(tmp_path, now_ms):
    config, arrival_ms = replace(CONFIG, cleanup_policy="compact,delete"), now_ms - 5 * DAY_MS
    log = PartitionLog.open(DiskStorage(tmp_path), config, arrival_ms)
    for _ in range(4):
        log.append(build_batch([KafkaRecord(VALUE, key=b"k", timestamp=40_000)]), 0, arrival_ms)
    log.sync()
    date_files(tmp_path, arrival_ms)
    assert compact(log, 4, now_ms)
    log.close()
    log = PartitionLog.open(DiskStorage(tmp_path), config, now_ms)
    assert_expires_a_week_after(log, arrival_ms)


@pytest.mark.parametrize("corrected", [True, False])
def test_records_survive_a_broker_that_booted_in_the_past(tmp_path, now_ms, corrected):
    boot_ms = now_ms - 30 * DAY_MS if corrected else 40_000
    log = PartitionLog.open(DiskStorage(tmp_path), CONFIG, boot_ms)
    log.append(batch(at_ms=boot_ms), 0, boot_ms)
    date_files(tmp_path, boot_ms)
    if corrected:
        log.config = replace(CONFIG, clock_offset_ms=now_ms - boot_ms)
        log.clock_stepped()
    log.maintain(boot_ms)
    log.close()
    assert_expires_a_week_after(PartitionLog.open(DiskStorage(tmp_path), CONFIG, now_ms), now_ms)


@pytest.mark.parametrize("from_arrival", [True, False])
@pytest.mark.parametrize("error_ms", [365 * DAY_MS, -365 * DAY_MS])
def test_retention_follows_the_corrected_clock_of_a_broker(
    tmp_path, now_ms, from_arrival, error_ms
):
    log = PartitionLog.open(DiskStorage(tmp_path), CONFIG, now_ms)
    log.append(batch(at_ms=now_ms), 0, now_ms)
    log.close()
    config = replace(CONFIG, retains_from_arrival=from_arrival, clock_offset_ms=-error_ms)
    log = PartitionLog.open(DiskStorage(tmp_path), config, now_ms + 3 * DAY_MS + error_ms)
    assert_expires_a_week_after(log, now_ms + error_ms)
