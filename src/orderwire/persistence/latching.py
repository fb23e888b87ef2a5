"""Which bridged messages are latched: they stay valid until their writer sends another."""

from collections.abc import Mapping

from orderwire.persistence.records import DDS_SAMPLE_HEADER

RETAINED = ""
"""Stands in for the writer of retained MQTT messages, of which a topic has one at a time."""
_RETAIN_HEADER = "mqtt-retain"
_EXPIRING = "rosout"
"""ROS 2's log is transient-local, but its messages have a lifespan of seconds."""
_WRITER_BYTES_MAX = 64


def is_retained(headers: Mapping[str, bytes | None]) -> bool:
    """Return whether a sample is a bridged MQTT message with the retain flag."""
    return headers.get(_RETAIN_HEADER) == b"1"


def is_latched(key: bytes | None, headers: Mapping[str, bytes | None]) -> bool:
    """Return whether it is retained, or from a transient-local DDS writer, which has a key."""
    return is_retained(headers) or (key is not None and DDS_SAMPLE_HEADER in headers)


def latched_writer(
    topic: str, key: bytes | None, headers: Mapping[str, bytes | None]
) -> str | None:
    """Return a DDS writer's GUID or `RETAINED`, if later windows need this sample."""
    if not is_latched(key, headers) or topic.rpartition("/")[2] == _EXPIRING:
        return None
    if key is None or is_retained(headers):
        return RETAINED
    return key[:_WRITER_BYTES_MAX].decode(errors="replace")
