"""Logs that were written without validation are searchable and expire.

The archives hold 60 records, at NOW_MS + offset, in batches of every codec, most with
maxTimestamp -1. Record 60 has a timestamp in microseconds. Commit 69ff7de wrote version 0;
version 1 is that log after it was opened, appended to and closed.
"""

import os
import shutil
from pathlib import Path

import pytest
from broker_harness.logs import NOW_MS, batch, open_log

from orderwire.broker.log import DiskStorage, MemoryStorage

HOUR_MS = 3_600_000


@pytest.fixture(params=["v0", "v0 clean", "v0 clean checkpoint", "v1", "v1 clean"])
def stored(request, tmp_path):
    version, *lost = request.param.split()
    shutil.unpack_archive(Path(__file__).with_name(f"unvalidated-{version}.zip"), tmp_path)
    for name in lost:
        (tmp_path / name).unlink()
    for path in tmp_path.iterdir():
        os.utime(path, (NOW_MS // 1000, NOW_MS // 1000))
    return tmp_path


def found(log, count=60):
    return [log.offset_for_time(NOW_MS + offset).offset for offset in range(count)]


def test_every_record_is_found_by_time_and_segments_do_not_change(stored):
    before = {path: path.read_bytes() for path in stored.glob("*.log")}
    for _ in range(2):
        log = open_log(DiskStorage(stored), index_interval_bytes=100)
        assert found(log) == list(range(60))
        log.close()
    assert {path: path.read_bytes() for path in stored.glob("*.log")} == before


def test_a_replica_finds_them_too_after_copying_and_truncating(stored):
    log, replica = open_log(DiskStorage(stored)), open_log(MemoryStorage())
    while replica.end_offset < 60:
        replica.append_placed(log.copy(replica.end_offset, 1 << 20, 60), NOW_MS)
    assert found(replica) == list(range(60))
    replica.truncate(50, NOW_MS)
    assert replica.newest_record().offset == 49


def test_they_expire_on_time_counted_from_before_the_restart(stored):
    config = {"retention_ms": 5000, "timestamp_after_max_ms": HOUR_MS}
    log = open_log(DiskStorage(stored), NOW_MS + 4000, **config)
    assert log.maintain(NOW_MS + 5000) == 0
    log.maintain(NOW_MS + 5100)
    assert log.start_offset == log.end_offset


def test_records_without_a_timestamp_expire_by_their_append_time():
    log = open_log(MemoryStorage(), retention_ms=5000)
    log.append(batch(at_ms=-1), 0, NOW_MS + 1000)
    assert log.maintain(NOW_MS + 6000) == 0
    assert log.maintain(NOW_MS + 6001) == 1
