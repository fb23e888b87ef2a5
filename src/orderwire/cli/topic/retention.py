"""Warns the user of `orderwire topic` that a restore keeps records beyond a topic's settings."""

import math
import shlex
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from orderwire.broker.retention_clock import HOLD_MS, SINCE_RESTORE_KEY
from orderwire.cli.shell.output import progress
from orderwire.records.stopped_brokers import list_topics

AGE_KEYS = frozenset({"cleanup.policy", "retention.ms", "delete.retention.ms"})
"""The settings that decide at which age a record is deleted."""
_REQUEST_S = 5.0
_MINUTE_MS = 60_000


def warn_of_restore(
    admin: Any, topic: str, configs: Mapping[str, str], *, is_new: bool = False
) -> None:
    """Warn about each age limit in `configs` that a broker does not apply yet."""
    policy = configs.get("cleanup.policy", "delete")
    limits = {
        key: limit_ms
        for key, needs in (("retention.ms", "delete"), ("delete.retention.ms", "compact"))
        if needs in policy and (limit_ms := int(configs.get(key, -1))) >= 0
    }
    if not limits or not (restores := _restores(admin)):
        return
    since_ms, broker = min(restores)
    for key, limit_ms in limits.items():
        delay_ms = max(HOLD_MS, limit_ms) - since_ms
        if delay_ms <= (limit_ms if is_new else 0):
            continue
        cause = "was restored or moved" if since_ms < HOLD_MS else "was restored, moved or added"
        message = (
            f"warning: {key} deletes nothing on broker {broker} for another {_span(delay_ms)}, "
            f"because its data directory {cause}. That restarts the age of every record, and holds "
            f"retention for at least {_span(HOLD_MS)}. The hold ends by itself."
        )
        if key == "retention.ms":
            message += (
                f" To free space now, run `orderwire topic delete-records {shlex.quote(topic)} "
                "--before TIME`, or lower retention.bytes."
            )
        progress(message)


def _restores(admin: Any) -> list[tuple[int, int]]:
    """Return the time since each restore with its broker, as far as this user may see them."""
    from confluent_kafka import KafkaException
    from confluent_kafka.admin import ConfigResource  # type: ignore[attr-defined]

    futures = {}
    found = []
    with suppress(KafkaException):
        for broker in list_topics(admin, _REQUEST_S).brokers:
            resource = ConfigResource("broker", str(broker))  # only one fits in a request
            futures[broker] = admin.describe_configs([resource], request_timeout=_REQUEST_S)[
                resource
            ]
    for broker, future in futures.items():
        with suppress(KafkaException):
            if (entry := future.result().get(SINCE_RESTORE_KEY)) is not None:
                found.append((int(entry.value), broker))
    return found


def _span(milliseconds: int) -> str:
    minutes = math.ceil(milliseconds / _MINUTE_MS)
    return f"{minutes} min" if minutes < 120 else f"{math.ceil(minutes / 60)} h"
