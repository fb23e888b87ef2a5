"""Names and patterns in the notations of Kafka, Orderwire, MQTT and ROS 2."""

import pytest
from lake_harness.memory_client import MemoryClient, MemoryMessage

from orderwire.base.names import topic_name
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.ingestion import topic_source
from orderwire.pipeline.log.offsets import TopicPartition
from orderwire.records.names import ALIASES_TOPIC, kafka_name

LONG = "num/" + "ж" * 40 + "/temp"
PUBLISHED = [
    *("a/b", "a.b", "/a/b", "/c/d", "imu/data", "hall 1/temp", "joint_states", "50%/x/"),
    *("num", "num/1", "num/2/temp", LONG, "$SYS/load"),
]


def stored(published):
    return kafka_name(topic_name(published))


@pytest.fixture
def source(monkeypatch):
    client = MemoryClient()
    for topic in (*map(stored, PUBLISHED), "plain_topic", ALIASES_TOPIC):
        client.create(topic, 1)
    client.append(ALIASES_TOPIC, 0, b"")
    alias = MemoryMessage(0, stored(LONG).encode(), LONG.encode())
    client.logs[TopicPartition(ALIASES_TOPIC, 0)] = [alias]
    monkeypatch.setattr(topic_source, "KafkaClient", lambda _: client)
    return topic_source.TopicSource(bootstrap="127.0.0.1:0")


@pytest.mark.parametrize("name", sorted(set(PUBLISHED) - {"a.b", "/a/b"}))
def test_a_topic_is_found_by_each_of_its_names(source, name, caplog):
    for given in (name, topic_name(name), stored(name)):
        assert source.kafka_topic(given) == stored(name)
    assert ("ambiguous" in caplog.text) == (name == "a/b")  # its Kafka name, a.b


def test_an_ambiguous_name_is_reported(source, caplog):
    assert source.kafka_topic("a.b") == stored("a/b")
    assert (
        f"which stores 'a/b'. For the topic that was published as 'a.b', name {stored('a.b')}"
        in caplog.text
    )
    assert source.kafka_topic("/imu/data") == "imu.data"
    assert "as the ROS 2 topic 'imu/data'" in caplog.text
    with pytest.raises(OptionError, match=r"choose 'a/b' for the first or '%/a/b'"):
        source.kafka_topic("/a/b")


@pytest.mark.parametrize(
    ("pattern", "matched"),
    [
        ("num/#", ["num", "num/1", "num/2/temp", LONG]),
        ("num/+", ["num/1"]),
        ("num/+/temp", ["num/2/temp", LONG]),
        ("+/temp", ["hall 1/temp"]),
        ("hall 1/*", ["hall 1/temp"]),
        ("hall \\d/.*", ["hall 1/temp"]),
        ("/#", ["/a/b", "/c/d"]),
        ("+/+/d", ["/c/d"]),
        ("50%/+/+", ["50%/x/"]),
        ("/imu/*", ["imu/data"]),
        ("+/load", []),
        ("$SYS/#", ["$SYS/load"]),
        ("num\\.\\d+", ["num/1"]),
    ],
)
def test_patterns(source, pattern, matched):
    assert source.matching(pattern) == sorted(map(stored, matched))


def test_a_name_with_a_wildcard_is_a_pattern(source):
    assert source.select(["num/#", "plain_topic", "num/1"]) == (["plain_topic", "num.1"], ["num/#"])
