"""The Kafka topics of status records. Each has one partition.

A stable source has its own topic, so that ACLs can reserve it. All others share one.
"""

from orderwire.records.names import kafka_name, topic_name

COMMON_TOPIC = "_orderwire_status"
_PREFIX = f"{COMMON_TOPIC}."
_LENGTH_MAX = 249

_CONFIG = {
    "cleanup.policy": "compact,delete",
    "message.timestamp.type": "LogAppendTime",
    "segment.bytes": str(1 << 20),
    "segment.ms": "600000",  # the active segment is not compacted, and a new reader reads all of it
    # By the dirty ratio alone, ever more small segments would wait as the compacted part grows.
    "max.compaction.lag.ms": "86400000",
}
_OWN_RETENTION = {"retention.ms": "-1", "retention.bytes": str(32 << 20)}
_COMMON_RETENTION = {"retention.ms": str(30 * 86_400_000), "retention.bytes": str(128 << 20)}


def status_topic(source: str) -> str:
    """Return a stable source's Kafka topic: the common one if its name does not fit."""
    kafka_topic = _PREFIX + kafka_name(source)
    fits = len(kafka_topic) <= _LENGTH_MAX and source_of(kafka_topic) == source
    return kafka_topic if fits else COMMON_TOPIC


def source_of(kafka_topic: str) -> str | None:
    """Return the stable source that owns this Kafka topic, if there is one."""
    if not kafka_topic.startswith(_PREFIX):
        return None
    return topic_name(kafka_topic.removeprefix(_PREFIX)) or None


def is_status_topic(kafka_topic: str) -> bool:
    """Return whether this Kafka topic holds status records."""
    return kafka_topic == COMMON_TOPIC or source_of(kafka_topic) is not None


def topic_config(kafka_topic: str) -> dict[str, str]:
    """Return the settings with which a status topic is created."""
    return _CONFIG | (_COMMON_RETENTION if kafka_topic == COMMON_TOPIC else _OWN_RETENTION)
