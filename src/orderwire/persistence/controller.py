"""Keeps an admin client from waiting for a stopped broker while others respond.

librdkafka sends most admin requests to the broker that the last metadata named as the controller,
and Apache Kafka names a random one. If that broker stops, the client dials it without a pause until
its routine refresh, five minutes later. Any new metadata redirects the requests that wait.
"""

from collections.abc import Collection
from concurrent.futures import Future, wait
from contextlib import suppress
from typing import Any

LOOKUP_S = 0.25
"""A request is overdue after this long. Each lookup doubles the time until the next one."""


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
