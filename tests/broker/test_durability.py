"""What the broker syncs and when, and what it does after a failed write."""

import os
from random import Random

import pytest
from broker_harness.logs import NOW_MS, batch, everything, open_log, placed
from broker_harness.nodes import Node

from orderwire.base import ms
from orderwire.broker.flush import Flush
from orderwire.broker.log import DiskStorage, MemoryStorage, StorageError
from orderwire.broker.log.memory import MemoryFile
from orderwire.broker.metadata.producer_ids import ProducerIds
from orderwire.broker.metadata.topics import KafkaTopic, TopicSettings
from orderwire.broker.repair import opening
from orderwire.broker.replication.lanes.lane import LaneFiles
from orderwire.broker.replication.lanes.messages import CutRecord
from orderwire.broker.replication.lanes.store import LaneStore
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.storage.files import BrokerFiles
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.produce import (
    PartitionProduceData,
    ProduceRequest,
    TopicProduceData,
)
from orderwire_lab.sim.faulty_storage import FaultyStorage


def unflushed(configs):
    node = Node(BrokerSettings(flush=Flush.NONE, topics=TopicSettings(configs=configs)))
    node.create("t")
    return node, node.broker.partition("t", 0).log


def fail(*_):
    raise StorageError("No space left on device")


@pytest.mark.parametrize(
    ("configs", "synced"),
    [
        ({}, [0, 0, 0, 0]),
        ({"flush.messages": "2"}, [0, 2, 2, 4]),
        ({"flush.ms": "0"}, [1, 2, 3, 4]),
    ],
)
def test_flush_messages_syncs_before_the_acknowledgement(configs, synced):
    node, log = unflushed(configs)
    for expected in synced:
        before = log.synced_offset
        data = [TopicProduceData("t", partition_data=[PartitionProduceData(0, batch())])]
        _, done = node.send(ApiKey.PRODUCE, 9, ProduceRequest(None, -1, 1000, data))
        assert log.synced_offset == before, "a thread syncs"
        assert done.durable == (expected > before), "and the runtime holds the response until then"
        node.commit()
        assert log.synced_offset == expected


def test_flush_ms_counts_from_the_oldest_unsynced_record():
    node, log = unflushed({"flush.ms": "100"})
    for expected in (0, 2, 2, 4):
        node.produce("t", batch())
        node.advance(ms(50))
        node.commit()
        assert log.synced_offset == expected


def test_flush_messages_covers_the_cuts_of_lanes():
    storage = FaultyStorage()
    store = LaneStore(0, storage, open_log(storage, flush_messages=1), NOW_MS, waits_for_disk=False)
    store.copy_in(placed(0, 0), NOW_MS)
    store.log.sync()
    store.take_record(CutRecord(0, 1, 1, (), 0))
    assert store.log.must_flush
    (work := store.begin_sync()).run()
    store.end_sync(work, None)
    assert not store.log.must_flush
    assert store.log.synced_offset == 1
    assert store.cuts.file.durable == store.cuts.file.content


def test_trimming_a_lane_frees_only_committed_records():
    storage = MemoryStorage()
    lane = LaneFiles(storage, 0)
    lane.begin(0)
    start = lane.append(batch())
    end = lane.end
    lane.trim()
    assert lane.read(start, 1000) == (start, batch())
    lane.reclaim(end)
    lane.trim()
    assert [file.size for file in storage.files.values()] == [0]
    assert lane.append(batch()) == end


def test_every_new_directory_is_synced_in_its_parent(tmp_path, monkeypatch):
    synced = set()
    monkeypatch.setattr(os, "fsync", lambda file: synced.add(os.fstat(file).st_ino))
    files = BrokerFiles(tmp_path / "var" / "data")
    files.storage_of(KafkaTopic("t", bytes(16), 1), 0)
    files.close()
    assert {path.parent.stat().st_ino for path in tmp_path.rglob("*") if path.is_dir()} <= synced


def test_a_log_works_without_fdatasync(tmp_path, monkeypatch):
    monkeypatch.delattr(os, "fdatasync", raising=False)
    log = open_log(DiskStorage(tmp_path))
    log.append(batch(b"a"), 0, NOW_MS)
    log.close()
    assert everything(open_log(DiskStorage(tmp_path))) == [(0, b"a")]


def test_a_later_batch_does_not_overtake_one_that_the_disk_refused(monkeypatch):
    node, _ = unflushed({})
    first, second = (batch(producer=(7, 0, sequence)) for sequence in range(2))
    with monkeypatch.context() as full:
        full.setattr(MemoryFile, "append", fail)
        assert node.produce("t", first).error_code == ErrorCode.KAFKA_STORAGE_ERROR
    assert node.produce("t", second).error_code == ErrorCode.KAFKA_STORAGE_ERROR
    assert [node.produce("t", each).base_offset for each in (first, second)] == [0, 1]


def test_producer_ids_are_not_reused_after_a_failed_write(monkeypatch):
    storage = MemoryStorage()
    _, ids = ProducerIds.open(storage, Random(1))
    with monkeypatch.context() as full:
        full.setattr(storage, "replace_file", fail)
        with pytest.raises(StorageError):
            ids.take()
    assert ids.take() < ProducerIds.open(storage, Random(1))[1].take()


def test_losing_the_start_and_checkpoint_files_deletes_no_segment(tmp_path):
    log = open_log(DiskStorage(tmp_path), segment_bytes=100)
    for _ in range(3):
        log.append(batch(), 0, NOW_MS)
    log.delete_records(1, NOW_MS)
    log.sync()
    segments = {path.read_bytes() for path in tmp_path.glob("*.log")}
    for name in ("start", "checkpoint"):
        (tmp_path / name).unlink()
    log = opening.open_log(DiskStorage(tmp_path), log.config, NOW_MS)
    assert {log.copy(offset, 1) for offset in (1, 2)} == segments
