"""The Kafka topics of an enrolled source, such as the robot `fleet/r1`.

ACLs protect Kafka topics, but not the names inside records. So the name of such a Kafka topic
states its owner, and readers believe only the names below the owner's prefix. Each key begins with
the sample's topic, as in a shared Kafka topic.
"""

from functools import lru_cache

from orderwire.base import LocalProtocolError
from orderwire.records.names import kafka_name, parse_shared, topic_name

SAMPLES_PREFIX = "orderwire_source."
"""No topic maps to a Kafka topic with an underscore."""
FORBIDDEN_NAME = "forbidden_name"
"""The reason of a dead letter or a gap for a name outside the owner's prefix."""


def samples_topic(source: str) -> str:
    """Return the Kafka topic of a source's samples."""
    return SAMPLES_PREFIX + kafka_name(source)


def alias_of(source: str) -> str:
    """Return the shared name that covers all of a source's samples."""
    return f"{source}/** in {samples_topic(source)}"


@lru_cache(4_096)
def owner_of(kafka_topic: str | None) -> str | None:
    """Return the source for which a Kafka topic is reserved, if there is one."""
    if kafka_topic is None or not kafka_topic.startswith(SAMPLES_PREFIX):
        return None
    return topic_name(kafka_topic.removeprefix(SAMPLES_PREFIX)) or None


def is_own(source: str, name: str) -> bool:
    """Return whether a topic, a pattern or a shared name lies below a source's prefix."""
    return name.startswith(f"{source}/")


def believed_stream_name(source: str, name: str) -> str:
    """Return the shared name of a stream in a source's Kafka topic, given the one it claims."""
    return name if is_own(source, name) and parse_shared(name) else alias_of(source)


def covering_alias(name: str) -> str:
    """Return the alias that covers a stream's name: its owner's, or else the name itself."""
    shared = parse_shared(name)
    owner = None if shared is None else owner_of(shared[1])
    return name if owner is None else alias_of(owner)


def check_writer(topic: str, kafka_topic: str | None) -> None:
    """Raise LocalProtocolError if readers would not believe this writer's samples."""
    owner = owner_of(kafka_topic)
    if owner is not None and not (is_own(owner, topic) and "*" in topic):
        raise LocalProtocolError(
            f"Kafka topic {kafka_topic!r} is reserved for patterns below {owner!r}, not for "
            f"{topic!r}; give a bridge --prefix {owner}, or write to '{owner}/**' with each "
            "sample's topic as key="
        )
