"""The broker validates the records of a batch and their timestamps."""

import pytest
from broker_harness.logs import NOW_MS, batch
from broker_harness.nodes import Node
from broker_harness.raw_batches import altered

from orderwire.broker.flush import Flush
from orderwire.broker.log import LogAppended, MemoryStorage, PartitionLog, validation
from orderwire.broker.metadata.cluster import GROUPS_TOPIC
from orderwire.broker.metadata.topics import KafkaTopic, TopicSettings
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.wire.batch import HEADER_BYTES, LOG_APPEND_TIME
from orderwire.broker.wire.compression import Compression
from orderwire.broker.wire.records import KafkaRecord, build_batch
from orderwire.kafka.error_codes import ErrorCode

every_codec = pytest.mark.parametrize("codec", Compression, ids=lambda codec: codec.name)


def broker(configs=None):
    node = Node(BrokerSettings(flush=Flush.NONE, topics=TopicSettings(configs=configs or {})))
    node.create("t")
    return node


def timed(codec, *times, **options):
    records = [KafkaRecord(b"v", timestamp=at_ms) for at_ms in times]
    return build_batch(records, compression=codec, leader_epoch=0, **options)


@every_codec
@pytest.mark.parametrize("claimed", [-1, NOW_MS, NOW_MS * 1000])
def test_max_timestamp_is_taken_from_the_records(codec, claimed):
    node, good = broker(), timed(codec, NOW_MS, NOW_MS + 9, NOW_MS - 9)
    assert node.produce("t", altered(good, max_timestamp=claimed)).error_code == 0
    assert bytes(node.fetch("t").records) == good


@every_codec
@pytest.mark.parametrize(
    ("configs", "limit", "step"),
    [
        ({}, NOW_MS + 3_600_000, 1),
        ({"message.timestamp.after.max.ms": "5"}, NOW_MS + 5, 1),
        ({"message.timestamp.before.max.ms": "5"}, NOW_MS - 5, -1),
    ],
)
def test_every_record_must_be_within_the_limits(codec, configs, limit, step):
    node = broker(configs)
    hidden = altered(timed(codec, NOW_MS, limit + step, -1), max_timestamp=NOW_MS)
    refused = node.produce("t", hidden)
    assert refused.error_code == ErrorCode.INVALID_TIMESTAMP
    assert str(limit + step) in refused.error_message
    assert node.produce("t", timed(codec, NOW_MS, limit, -1)).base_offset == 0


@every_codec
def test_malformed_batches_are_refused(codec):
    node, good = broker(), timed(codec, NOW_MS, NOW_MS)
    for bad in (
        altered(good, b"neither compressed nor a record"),
        altered(good, good[HEADER_BYTES:] + b"trailing bytes"),
        altered(good, count=3, last_offset_delta=2),
        altered(good, count=1, last_offset_delta=0),
        altered(good, attributes=5),
        altered(good, producer_id=7),
        altered(timed(codec, NOW_MS, first_delta=4), last_offset_delta=0),
        *(altered(good, good[HEADER_BYTES:end]) for end in range(HEADER_BYTES, len(good))),
    ):
        assert node.produce("t", batch() + bad).error_code == ErrorCode.INVALID_RECORD, bad
    marked = altered(good, attributes=codec | LOG_APPEND_TIME)
    assert node.produce("t", marked).error_code == ErrorCode.INVALID_TIMESTAMP
    assert node.produce("t", good).base_offset == 0


@pytest.mark.parametrize("codec", list(Compression)[1:])
def test_the_batches_of_a_request_share_the_decompression_limit(codec, monkeypatch):
    monkeypatch.setattr(validation, "UNPACKED_BYTES_MAX", 1 << 20)
    node, large = broker(), build_batch([KafkaRecord(bytes(600_000))], compression=codec)
    assert node.produce("t", large + large).error_code == ErrorCode.MESSAGE_TOO_LARGE
    assert node.produce("t", large).base_offset == 0


def test_the_limits_follow_the_system_clock_after_a_suspend():
    node = broker({"message.timestamp.before.max.ms": "60000"})
    tomorrow = NOW_MS + 86_400_000
    node.broker.follow_wall_clock(tomorrow * 1_000_000, node.now)
    assert node.produce("t", batch(at_ms=tomorrow)).error_code == 0
    assert node.produce("t", batch(at_ms=NOW_MS)).error_code == ErrorCode.INVALID_TIMESTAMP


@pytest.mark.parametrize("step_ms", [-86_400_000, 86_400_000])
def test_group_records_are_accepted_after_a_clock_step(step_ms):
    node = broker({"message.timestamp.before.max.ms": "60000"})
    node.broker.follow_wall_clock((NOW_MS + step_ms) * 1_000_000, node.now)
    config = node.broker.log_config(KafkaTopic(GROUPS_TOPIC, bytes(16), 1))
    log = PartitionLog.open(MemoryStorage(), config, NOW_MS)
    assert isinstance(log.append(batch(at_ms=NOW_MS), 0, NOW_MS), LogAppended)


def test_a_fetch_of_zstd_batches_is_limited_by_their_decompressed_size():
    node = broker()
    blank_map = [KafkaRecord(bytes(8 << 20), timestamp=NOW_MS)]
    packed = build_batch(blank_map, compression=Compression.ZSTD, leader_epoch=0)
    for _ in range(6):
        assert node.produce("t", packed).error_code == 0
    assert len(node.fetch("t").records) == 4 * len(packed)
