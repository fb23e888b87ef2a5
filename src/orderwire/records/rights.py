"""Distinguishes a Kafka topic that may not be read from an absent one, and names the remedy.

Brokers leave both out of their listings. A request by name is denied only for the first.
"""

import re
from collections.abc import Collection
from typing import Any

from orderwire.records.enrolled import SAMPLES_PREFIX
from orderwire.records.stopped_brokers import await_responses

INTERNAL_PREFIX = "_orderwire_"
DENIED = "TOPIC_AUTHORIZATION_FAILED"
"""The name of Kafka's error."""
RECHECK_S = 60
"""A topic can appear and be denied between two listings, so readers also ask at this interval."""
VALID_NAME = re.compile(r"[A-Za-z0-9._-]{1,249}")


def hidden_topics(admin: Any, topics: Collection[str], timeout_s: float) -> set[str]:
    """Return the topics that a client has no right to, even if absent. Raises KafkaException."""
    from confluent_kafka import TopicCollection

    if not (names := sorted(filter(VALID_NAME.fullmatch, topics))):
        return set()
    futures = admin.describe_topics(
        TopicCollection(names), include_authorized_operations=True, request_timeout=timeout_s
    )
    await_responses(admin, futures.values())
    failures = {name: each.exception() for name, each in futures.items() if each.exception()}
    for failure in failures.values():
        if failure.args[0].code() < 0:  # not from a broker
            raise failure
    return {name for name, failure in failures.items() if failure.args[0].name() == DENIED}


def read_remedy(topic: str) -> str:
    """Return the advice for a client that may not read a topic."""
    remedy = "grant this user an ACL with the Read operation on it"
    for prefix in (INTERNAL_PREFIX, SAMPLES_PREFIX):
        if topic.startswith(prefix):
            return f"{remedy}, or on the topics with the prefix {prefix!r}"
    return remedy
