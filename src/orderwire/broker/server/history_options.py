"""Options of the replication history. Every broker imports them, so they need no large library."""

from collections.abc import Mapping

import msgspec

HISTORY_TOPIC = "__orderwire_history"
"""The default topic."""


class HistoryOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Where a broker publishes its replication history."""

    topic: str = HISTORY_TOPIC
    client: Mapping[str, str] = {}
    """Kafka client properties for the broker's own listener, such as TLS and SASL settings."""
