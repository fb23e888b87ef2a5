"""The mapping between topic names and Kafka topic names.

Kafka treats `.` and `_` as equal, so mapped names never contain `_`. A slash becomes a dot. ASCII
letters and digits stay, as does a hyphen between two of them. Any other byte becomes `--` and two
hex digits.

A writer of a pattern appends many topics to one Kafka topic. Its records and causes have a *shared
name*, such as `plant/** in devices`, in place of a topic, and each key begins with the topic.
"""

import hashlib
import re
from collections.abc import Container

from orderwire.base import LocalProtocolError
from orderwire.base.names import EMPTY, NAME_BYTES_MAX, escape, is_name
from orderwire.base.names import topic_name as bridged_name

ALIASES_TOPIC = "_orderwire_aliases"
"""Lists the mappings that `topic_name` cannot reverse. Key: topic name; value: Kafka topic."""
CLOCK_TOPIC = "_orderwire_clock"
"""Writers append an empty record to it to read the brokers' clock."""
GROUPS_PREFIX = "_orderwire_group_"
"""Begins the Kafka topic and the transactional id of each group with voters."""

_LENGTH_MAX = 249
_ESCAPED = re.compile(rb"[^A-Za-z0-9/-]|(?<![A-Za-z0-9])-|-(?![A-Za-z0-9])")
_WILDCARDS = {"+": "*", "#": "**", "*": "*", "**": "**"}


def kafka_name(topic: str) -> str:
    """Return the default Kafka topic of a topic. A name that is too long ends in a digest."""
    escaped = _ESCAPED.sub(lambda match: b"--%02x" % match[0][0], topic.encode())
    name = escaped.decode().replace("/", ".")
    if len(name) <= _LENGTH_MAX:
        return name
    suffix = "--x" + hashlib.sha256(topic.encode()).hexdigest()[:32]
    return name[: _LENGTH_MAX - len(suffix)] + suffix


def any_name(name: str, existing: Container[str] = ()) -> str:
    """Return the Kafka topic that a user means by either name, `shop/orders` or `shop.orders`.

    A name such as `joint_states` is valid as both, so the Kafka topics that exist decide.
    """
    mapped = kafka_name(name)
    return mapped if "/" in name or (mapped in existing and name not in existing) else name


def topic_name(kafka_topic: str) -> str | None:
    """Return the topic that maps to this Kafka topic, if its name shows that."""
    escaped = kafka_topic.replace(".", "/").encode()
    raw = re.sub(rb"--([0-9a-f]{2})", lambda match: bytes([int(match[1], 16)]), escaped)
    topic = raw.decode(errors="replace")
    return topic if kafka_name(topic) == kafka_topic else None


def spellings(pattern: str) -> set[str]:
    """Return the Orderwire spellings of a name or pattern in Kafka, Orderwire, MQTT or ROS 2."""
    levels = [_WILDCARDS.get(level) or escape(level) or EMPTY for level in pattern.split("/")]
    if pattern.startswith("/"):
        return {"/".join(levels), "/".join(levels[1:])}
    if not _WILDCARDS.keys().isdisjoint(pattern.split("/")):
        return {"/".join(levels)}
    if is_name(pattern):
        return {pattern, topic_name(pattern) or pattern}
    return {"/".join(levels), bridged_name(pattern)}


def shared_name(pattern: str, kafka_topic: str, schema_name: str | None) -> str:
    """Return the name of a pattern writer's stream. Raises `LocalProtocolError`."""
    if len(name := f"{pattern} in {kafka_topic}") > NAME_BYTES_MAX:
        raise LocalProtocolError(
            f"pattern {pattern!r} and Kafka topic {kafka_topic!r} have more than "
            f"{NAME_BYTES_MAX - len(' in ')} characters together; shorten one"
        )
    return name if schema_name is None else f"{name} as {schema_name}"[:NAME_BYTES_MAX]


def parse_shared(name: str) -> tuple[str, str] | None:
    """Return the pattern and the Kafka topic of a shared name, or `None` for a topic."""
    words = name.split(" ") if "*" in name else ()
    return (words[0], words[2]) if len(words) > 2 else None


def split_key(key: bytes | None) -> tuple[str, bytes | None]:
    """Return the topic in a shared record's key, or "" if it has none, and the sample's own key."""
    encoded, has_key, own = (key or b"").partition(b" ")
    name = encoded.decode(errors="surrogateescape")
    return name if is_name(name) else "", own if has_key else None
