"""Settings of topics and brokers: parsing, precedence, and their effect on the log."""

from pathlib import Path

import pytest
from broker_harness.nodes import START, Node, decode, fetch_request

from orderwire.base import NS_PER_MS
from orderwire.broker.log import MemoryStorage, TimedOffset
from orderwire.broker.metadata.dynamic_config import DynamicConfigDamaged
from orderwire.broker.metadata.topic_config import ConfigSource, Refusal, parse_configs
from orderwire.broker.metadata.topics import TopicSettings
from orderwire.broker.replies import Outcome
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.wire.batch import COMPRESSION_MASK, read_header
from orderwire.broker.wire.compression import Compression
from orderwire.broker.wire.records import KafkaRecord, build_batch, read_records
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated import describe_configs as describe
from orderwire.kafka.generated import incremental_alter_configs as incremental
from orderwire.kafka.generated import produce as wire

TOPIC, BROKER = 2, 4
SET, DELETE, APPEND, SUBTRACT = range(4)
NOW_MS = START // NS_PER_MS


@pytest.fixture
def node():
    node = Node(BrokerSettings(topics=TopicSettings(configs={"max.message.bytes": "90000"})))
    node.create("t")
    return node


def alter(node, configs, kind=TOPIC, name="t", operation=SET, validate_only=False):
    edits = [incremental.AlterableConfig(key, operation, value) for key, value in configs.items()]
    resources = [incremental.AlterConfigsResource(kind, name, edits)]
    request = incremental.IncrementalAlterConfigsRequest(resources, validate_only)
    return node.call_api(ApiKey.INCREMENTAL_ALTER_CONFIGS, 1, request).responses[0].error_code


def values(node, key):
    resources = [describe.DescribeConfigsResource(TOPIC, "t", [key])]
    response = node.call_api(
        ApiKey.DESCRIBE_CONFIGS, 4, describe.DescribeConfigsRequest(resources, True)
    )
    return [(each.value, each.source) for each in response.results[0].configs[0].synonyms]


def produce(node, batch, topic="t"):
    data = [wire.TopicProduceData(topic, partition_data=[wire.PartitionProduceData(0, batch)])]
    token, done = node.send(ApiKey.PRODUCE, 9, wire.ProduceRequest(None, -1, 1000, data))
    node.commit()
    done = node.late.pop(token) if done is Outcome.BUSY else done
    return decode(ApiKey.PRODUCE, 9, done).responses[0].partition_responses[0]


def batch(size=100, count=1, **options):
    return build_batch([KafkaRecord(bytes(size), timestamp=NOW_MS)] * count, **options)


@pytest.mark.parametrize(
    ("key", "given", "stored"),
    [
        ("unclean.leader.election.enable", " False ", "false"),
        ("retention.ms", "+007", "7"),
        ("retention.ms", "1_000", None),
        ("retention.ms", "٣", None),
        ("retention.ms", str(1 << 63), None),
        ("min.cleanable.dirty.ratio", "1e-1", "0.1"),
        ("min.cleanable.dirty.ratio", "nan", None),
        ("cleanup.policy", " compact , delete", "compact,delete"),
        ("cleanup.policy", "Compact", None),
        ("cleanup.policy", "", None),
        ("compression.gzip.level", "0", None),
        ("leader.replication.throttled.replicas", "0:1, 1:2", "0:1,1:2"),
        ("leader.replication.throttled.replicas", "*,0:1", None),
        ("remote.storage.enable", "TRUE", None),
    ],
)
def test_values_are_parsed_as_in_kafka(key, given, stored):
    parsed = parse_configs({key: given})
    if stored is None:
        assert isinstance(parsed, Refusal)
        assert key in parsed.message
    else:
        assert parsed == {key: stored}


def test_lists_are_appended_to_and_subtracted_from(node):
    key = "follower.replication.throttled.replicas"
    assert alter(node, {key: "0:1, 0:2", "cleanup.policy": "compact"}, operation=APPEND) == 0
    assert alter(node, {key: "0:2,0:3"}, operation=APPEND) == 0
    assert alter(node, {key: "0:1,9:9"}, operation=SUBTRACT) == 0
    assert node.broker.topics.get("t").configs == {
        key: "0:2,0:3",
        "cleanup.policy": "delete,compact",
    }
    assert alter(node, {"retention.ms": "1"}, operation=APPEND) == ErrorCode.INVALID_CONFIG


def test_topic_then_broker_then_cluster_then_static_then_default(node):
    assert alter(node, {"message.max.bytes": "500"}, BROKER, "", validate_only=True) == 0
    assert produce(node, batch(600)).error_code == 0
    assert alter(node, {"message.max.bytes": "500"}, BROKER, "") == 0
    assert produce(node, batch(600)).error_code == ErrorCode.MESSAGE_TOO_LARGE
    assert alter(node, {"message.max.bytes": "700"}, BROKER, "1") == 0
    assert produce(node, batch(600)).error_code == 0
    assert alter(node, {"max.message.bytes": "800"}) == 0
    found = values(node, "max.message.bytes")
    assert found == [("800", 1), ("700", 2), ("500", 3), ("90000", 4), ("1048588", 5)]
    assert alter(node, {"message.max.bytes": None}, BROKER, "1", DELETE) == 0
    assert values(Node(node.broker.settings, node.files, node.logs), "max.message.bytes") == [
        each for each in found if each[1] != ConfigSource.DYNAMIC_BROKER
    ]


@pytest.mark.parametrize(
    ("name", "configs", "error"),
    [
        ("", {"log.retention.ms": "1", "num.io.threads": "4"}, ErrorCode.INVALID_REQUEST),
        ("", {"log.retention.ms": "1", "log.roll.ms": "soon"}, ErrorCode.INVALID_CONFIG),
        ("2", {"log.retention.ms": "1"}, ErrorCode.INVALID_REQUEST),
    ],
)
def test_a_refused_change_changes_nothing(node, name, configs, error):
    assert alter(node, configs, BROKER, name) == error
    assert values(node, "retention.ms") == [("604800000", ConfigSource.DEFAULT)]


def test_stored_version_1_opens_and_a_later_one_is_refused():
    files, data = MemoryStorage(), (Path(__file__).parents[1] / "data/dynamic-v1.json").read_bytes()
    files.replace_file("dynamic.json", data)
    node = Node(BrokerSettings(), files)
    node.create("t")
    assert values(node, "max.message.bytes")[:2] == [("3000", 2), ("2000", 3)]
    assert node.broker.quotas.active
    files.replace_file("dynamic.json", data.replace(b'"version":1', b'"version":2'))
    with pytest.raises(DynamicConfigDamaged, match="newer release"):
        Node(BrokerSettings(), files)


@pytest.mark.parametrize("target", ["uncompressed", "gzip", "snappy", "lz4", "zstd"])
def test_every_codec_is_converted(node, target):
    alter(node, {"compression.type": target}, BROKER, "")
    for codec in Compression:  # the first one also creates the topic
        offset = produce(node, batch(100, 3, compression=codec), "new").base_offset
        data = node.fetch("new", offset).records
        stored = Compression(read_header(data).attributes & COMPRESSION_MASK)
        assert stored.name.lower() == target.replace("uncompressed", "none")
        assert [(one.value, one.timestamp) for one in read_records(data)] == [
            (bytes(100), NOW_MS)
        ] * 3


@pytest.mark.parametrize(
    ("codec", "low", "high"), [("gzip", 1, 9), ("lz4", 1, 17), ("zstd", -100, 19)]
)
def test_levels_are_applied(node, codec, low, high):
    text = b" ".join(b"%d" % (number**3 % 1009) for number in range(10_000))
    sizes = []
    for level in (low, high):
        alter(node, {"compression.type": codec, f"compression.{codec}.level": str(level)})
        offset = produce(node, build_batch([KafkaRecord(text, timestamp=NOW_MS)])).base_offset
        sizes.append(len(node.fetch("t", offset).records))
    assert sizes[0] > sizes[1]


def test_conversion_hides_no_invalid_batch(node, monkeypatch):
    alter(node, {"compression.type": "gzip"})
    corrupt = batch()
    corrupt[-5] ^= 1
    assert produce(node, batch() + corrupt).error_code == ErrorCode.CORRUPT_MESSAGE
    assert produce(node, batch() + b"x").error_code == ErrorCode.CORRUPT_MESSAGE
    assert produce(node, batch(100_000)).error_code == ErrorCode.MESSAGE_TOO_LARGE
    alter(node, {"compression.type": "uncompressed"})
    large = batch(100_000, compression=Compression.ZSTD)
    assert produce(node, large).error_code == ErrorCode.MESSAGE_TOO_LARGE
    monkeypatch.setattr("orderwire.broker.log.validation.UNPACKED_BYTES_MAX", 1_000)
    small = batch(600, compression=Compression.ZSTD)
    assert produce(node, small + small).error_code == ErrorCode.MESSAGE_TOO_LARGE
    assert node.broker.partition("t", 0).log.end_offset == 0


def test_a_retry_gets_the_append_time_of_its_first_attempt(node):
    alter(node, {"message.timestamp.type": "LogAppendTime", "compression.type": "lz4"})
    node.broker.follow_wall_clock(node.now + 60_000 * NS_PER_MS, node.now)
    for _ in range(2):
        answer = produce(node, batch(producer_id=7, producer_epoch=0, base_sequence=0))
        assert (answer.base_offset, answer.log_append_time_ms) == (0, NOW_MS + 60_000)
        node.advance(5 * NS_PER_MS)


@pytest.mark.parametrize("skew_ms", [-10_000_000, 10_000_000])
def test_lookup_by_time_uses_the_append_time_also_after_recovery(node, skew_ms):
    alter(node, {"message.timestamp.type": "LogAppendTime"})
    for _ in range(2):
        produce(node, build_batch([KafkaRecord(b"x", timestamp=NOW_MS + skew_ms)]))
        node.advance(5 * NS_PER_MS)
    for each in (node, Node(node.broker.settings, node.files, node.logs)):
        log = each.broker.partition("t", 0).log
        assert log.offset_for_time(NOW_MS + 1) == log.newest_record() == TimedOffset(NOW_MS + 5, 1)
        assert log.offset_for_time(NOW_MS + 6) is None


def test_jitter_spreads_the_rolls_of_partitions(node):
    rolled_at = {}
    for number in range(10):
        node.create(f"j{number}")
        alter(node, {"segment.ms": "100", "segment.jitter.ms": "50"}, name=f"j{number}")
    for age in range(0, 101, 5):
        for number in range(10):
            produce(node, batch(number), f"j{number}")
            if node.broker.partition(f"j{number}", 0).log.segment_count > 1:
                rolled_at.setdefault(number, age)
        node.advance(5 * NS_PER_MS)
    assert len(rolled_at) == 10
    assert min(rolled_at.values()) >= 50
    assert len(set(rolled_at.values())) > 3


def test_index_settings_bound_a_segment_and_a_fetch_does_not_wait_at_its_end(node):
    alter(node, {"index.interval.bytes": "200", "segment.index.bytes": "16"})
    for _ in range(3):
        produce(node, batch())
    assert node.broker.partition("t", 0).log.segment_count == 2
    _, older = node.send(ApiKey.FETCH, 12, fetch_request("t", [(0, 0)], wait_ms=500, min_bytes=400))
    assert (
        len(list(read_records(decode(ApiKey.FETCH, 12, older).responses[0].partitions[0].records)))
        == 2
    )
    _, last = node.send(ApiKey.FETCH, 12, fetch_request("t", [(0, 2)], wait_ms=500, min_bytes=400))
    assert last is Outcome.PARKED


def test_an_internal_topic_accepts_only_replication_throttles(node):
    node.broker.shards.open_standalone(START)
    name = "__consumer_offsets"
    assert alter(node, {"leader.replication.throttled.replicas": "0:1"}, name=name) == 0
    assert alter(node, {"retention.ms": "1"}, name=name) == ErrorCode.INVALID_TOPIC_EXCEPTION
