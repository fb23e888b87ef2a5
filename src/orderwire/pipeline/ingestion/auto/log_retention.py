"""Whether the log may delete records while they wait for a commit."""

import logging
import math
import time
from collections.abc import Collection, Mapping

from orderwire.pipeline.ingestion.auto.lookahead import WaitingRecords
from orderwire.pipeline.log.kafka_client import KafkaClient

_LOG = logging.getLogger(__name__)
REFRESH_S = 60.0
WAITING_SHARE = 0.1
"""Waiting uses at most this share of a topic's retention. The rest is left for outages."""
OVERHEAD_BYTES = 1_024
"""A generous estimate of a record's key and headers."""


class LogRetention:
    """The settings of the Kafka topics that have waiting records."""

    def __init__(self, client: KafkaClient) -> None:
        self._client = client
        self._settings: dict[str, Mapping[str, str]] = {}
        """Empty for a topic whose settings cannot be read."""
        self._refresh_at = -math.inf
        self._has_warned = False

    def refresh(self, topics: Collection[str]) -> None:
        """Read the settings that are unknown or old. Call this before the other methods."""
        if time.monotonic() >= self._refresh_at:
            self._refresh_at = time.monotonic() + REFRESH_S
            self._settings = {}
        missing = [topic for topic in topics if topic not in self._settings]
        found = self._client.topic_settings(missing)
        for topic in missing:
            self._settings[topic] = found.get(topic, {})
            if topic not in found and not self._has_warned:
                self._has_warned = True
                _LOG.warning(
                    "committing more often, because the retention of topic %s cannot be read; "
                    "grant this user DescribeConfigs on it",
                    topic,
                )

    def is_unpredictable(self, topics: Collection[str]) -> bool:
        """Return whether a topic is compacted, or its settings are unknown."""
        policies = (self._settings[topic].get("cleanup.policy") for topic in topics)
        return any(policy is None or "compact" in policy for policy in policies)

    def is_near(self, waiting: Mapping[str, WaitingRecords], waited_s: float) -> bool:
        """Return whether the records of a topic have used their share of its retention."""
        for topic, records in waiting.items():
            settings = self._settings[topic]
            size_bytes = records.size_bytes + records.records * OVERHEAD_BYTES
            if size_bytes >= WAITING_SHARE * _limit(settings, "retention.bytes"):
                return True
            if waited_s >= WAITING_SHARE * _lifetime_s(settings, records):
                return True
        return False


def _limit(settings: Mapping[str, str], key: str) -> float:
    value = int(settings.get(key, -1))
    deletes = "delete" in settings.get("cleanup.policy", "")
    return value if deletes and value >= 0 else math.inf


def _lifetime_s(settings: Mapping[str, str], records: WaitingRecords) -> float:
    """Return the seconds for which the log keeps these waiting records.

    Where timestamps count, a backlog or a slow clock shortens the retention.
    """
    retention_s = _limit(settings, "retention.ms") / 1_000
    if settings.get("orderwire.retention.from") == "arrival" or records.oldest_ms < 0:
        return retention_s
    age_s = time.time() - records.oldest_ms / 1_000
    return retention_s - max(0, age_s)
