"""Keeps a Kafka client from waiting for a stopped broker while others respond.

librdkafka sends most admin requests to the broker that the last metadata named as the controller,
and Apache Kafka names a random one. If that broker stops, the client dials it without a pause until
its routine refresh, five minutes later. Any new metadata redirects the requests that wait.

It also repeats a metadata request only at the broker to which it first sent it.
"""

from collections.abc import Collection
from concurrent.futures import Future, wait
from contextlib import suppress
from typing import Any

LOOKUP_S = 0.25
"""A request is overdue after this long. Each lookup doubles the time until the next one."""
_FIRST_ATTEMPT_SHARE = 0.2
"""Of a listing's timeout. The second attempt has the rest, which a slow link may need."""


def list_topics(client: Any, timeout_s: float, topic: str | None = None) -> Any:
    """Return the metadata of all topics or one. It blocks, and raises KafkaException."""
    from confluent_kafka import KafkaException

    first_s = timeout_s * _FIRST_ATTEMPT_SHARE
    try:
        return client.list_topics(topic, timeout=first_s)
    except KafkaException as error:
        if error.args[0].name() not in ("_TIMED_OUT", "_TRANSPORT"):
            raise
    return client.list_topics(topic, timeout=timeout_s - first_s)


def look_up_controller(admin: Any) -> None:
    """Request metadata from any connected broker, without waiting for the response."""
    from confluent_kafka import KafkaException

    with suppress(KafkaException):
        admin.list_topics(timeout=0)


def await_responses(admin: Any, futures: Collection[Future[Any]]) -> None:
    """Block until these requests have ended, and look up the controller while they are overdue."""
    pause_s = LOOKUP_S
    while wait(futures, pause_s).not_done:
        look_up_controller(admin)
        pause_s *= 2
