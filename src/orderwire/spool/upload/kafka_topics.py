"""Creates the Kafka topics of persistent topics, and reads the settings that concern a writer."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, NamedTuple

from orderwire.records.durability import RECORD_BYTES_DEFAULT, Persistent
from orderwire.records.names import CLOCK_TOPIC, GROUPS_PREFIX
from orderwire.records.schema_topic import is_schemas_topic
from orderwire.records.status.topics import is_status_topic, topic_config
from orderwire.spool.upload.brokers import (
    REQUEST_S,
    RETRY_S,
    AdminWait,
    Brokers,
    answered,
    is_denied,
    kafka,
)

_LOG = logging.getLogger(__name__)

RETENTION_FROM = "orderwire.retention.from"
REFUSALS = {
    "_AUTHENTICATION",
    "TOPIC_EXCEPTION",
    "INVALID_REPLICATION_FACTOR",
    "INVALID_PARTITIONS",
    "INVALID_CONFIG",
    "INVALID_REQUEST",
    "POLICY_VIOLATION",
}
"""Errors of admin requests that a retry would not cure."""
_UNKNOWN_SETTING = {"INVALID_CONFIG", "INVALID_REQUEST", "POLICY_VIOLATION"}
_POLL_S = 0.005
_MODE = "orderwire.mode"
_SIZE_LIMIT = "max.message.bytes"
_TOPIC_SOURCE = 1
"""Kafka's DYNAMIC_TOPIC_CONFIG."""
_UNLIMITED = 2**63 - 1
_DEFAULT_RETENTION_MS = 604_800_000


class TopicPolicy(NamedTuple):
    """What a Kafka topic does with the records that it is sent."""

    record_bytes_max: int
    compacted: bool
    has_lanes: bool
    expiry_ms: int | None
    """The retention, if it counts from the timestamp that the writer sets."""
    age_max_ms: int
    """Older timestamps are refused."""


async def request(brokers: Brokers, admin: Any, call: Any, subject: Any) -> Any:
    """Call a method of an admin client for one subject. Raises KafkaException."""
    (future,) = call([subject], request_timeout=5 * REQUEST_S).values()
    wait = AdminWait(brokers)
    while not future.done():  # a callback could outlive the event loop
        wait.poll(admin)
        if brokers.rejection is not None:
            raise kafka().KafkaException(brokers.rejection)
        await asyncio.sleep(_POLL_S)
    return answered(future.result())


class KafkaTopics:
    """Its requests are retried until the brokers respond."""

    def __init__(
        self, admin: Callable[[], Any], request: Callable[[Any, Any], Awaitable[Any]]
    ) -> None:
        """`request` calls a method of the admin client for one subject, and returns its result."""
        self._admin, self._request = admin, request
        self._knows_arrival = True
        """False once the brokers have refused a new topic with `RETENTION_FROM`."""
        self._limits: dict[str, str] = {}
        """The size limits that topics have had of their own."""

    async def ensure(
        self, name: str, durability: Persistent, *, needs_transactions: bool = False
    ) -> TopicPolicy:
        """Create a topic if it is missing. Raises KafkaException if the brokers refuse."""
        extensions = {RETENTION_FROM: "arrival"}
        if needs_transactions:  # the brokers' default mode may have none
            extensions[_MODE] = "active-standby"
        missing = False
        while True:
            try:
                if missing:
                    await self._create(name, durability, extensions)
                return await self._describe(name, durability)
            except kafka().KafkaException as failure:
                error = failure.args[0]
                if error.name() in REFUSALS or (missing and is_denied(error)):
                    raise
                if is_denied(error):  # the right to write does not include DescribeConfigs
                    await self._create_if_allowed(name, durability, extensions)
                    return _settings(new_topic_config(name, durability), durability)
                missing = not missing and error.name() == "UNKNOWN_TOPIC_OR_PART"
                self._admin().poll(0)
                await asyncio.sleep(0 if missing else RETRY_S)

    async def _create_if_allowed(
        self, name: str, durability: Persistent, extensions: dict[str, str]
    ) -> None:
        """Try to create a topic that may exist. If it is still missing, the append reports that."""
        while True:
            try:
                await self._create(name, durability, extensions)
                return
            except kafka().KafkaException as failure:
                error = failure.args[0]
                if is_denied(error) or error.name() in {"TOPIC_ALREADY_EXISTS", *REFUSALS}:
                    return
            await asyncio.sleep(RETRY_S)

    async def _create(self, name: str, durability: Persistent, extensions: dict[str, str]) -> None:
        """Create a topic, with the `extensions` if the brokers know such settings."""

        async def create(config: dict[str, str]) -> None:
            shape = durability.partitions or 1, durability.replicas or -1
            topic = kafka().admin.NewTopic(name, *shape, config=config)
            await self._request(self._admin().create_topics, topic)

        config = new_topic_config(name, durability)
        if self._knows_arrival:
            try:
                await create(extensions | config)
                return
            except kafka().KafkaException as failure:
                if failure.args[0].name() not in _UNKNOWN_SETTING:
                    raise
        await create(config)
        self._knows_arrival = False

    async def _describe(self, name: str, durability: Persistent) -> TopicPolicy:
        admin = kafka().admin
        resource = admin.ConfigResource("topic", name)
        found = await self._request(self._admin().describe_configs, resource)
        config = {key: entry.value for key, entry in found.items() if entry.value is not None}
        # Another client may have created the topic, or recreated it.
        own = {key for key, entry in found.items() if entry.source == _TOPIC_SOURCE}
        wanted = {RETENTION_FROM: "arrival"}
        if _SIZE_LIMIT in own:
            self._limits[name] = config[_SIZE_LIMIT]
        elif name in self._limits and int(self._limits[name]) > int(config[_SIZE_LIMIT]):
            wanted[_SIZE_LIMIT] = self._limits[name]
        for key, value in wanted.items():
            if key in config and key not in own and await self._set(name, key, value):
                config[key] = value
        return _settings(config, durability)

    async def _set(self, name: str, key: str, value: str) -> bool:
        """Change a topic's setting; return whether that was possible."""
        admin = kafka().admin
        entry = admin.ConfigEntry(key, value, incremental_operation=admin.AlterConfigOpType.SET)
        resource = admin.ConfigResource("topic", name, incremental_configs=[entry])
        try:
            await self._request(self._admin().incremental_alter_configs, resource)
        except kafka().KafkaException as failure:
            _LOG.info("cannot set %s of %r: %s", key, name, failure.args[0].str())
            return False
        return True


def new_topic_config(name: str, durability: Persistent) -> dict[str, str]:
    """Return the settings with which a Kafka topic is created."""
    config = {}
    if is_status_topic(name):
        config = topic_config(name)
    elif is_schemas_topic(name):
        config = {"cleanup.policy": "compact"}
    elif name.startswith(GROUPS_PREFIX):  # its last record is all that matters
        config = {"cleanup.policy": "compact", "segment.bytes": str(16 << 20)}
    elif name == CLOCK_TOPIC:
        config = {"cleanup.policy": "delete", "message.timestamp.type": "LogAppendTime"}
    if durability.retention_ms is not None:
        config["retention.ms"] = str(durability.retention_ms)
    if durability.record_bytes_max > RECORD_BYTES_DEFAULT:
        config[_SIZE_LIMIT] = str(durability.record_bytes_max)
    if durability.mode is not None:
        config[_MODE] = durability.mode
    return config


def _settings(config: Mapping[str, str], durability: Persistent) -> TopicPolicy:
    policy = config.get("cleanup.policy", "delete")
    retention_ms = int(config.get("retention.ms", _DEFAULT_RETENTION_MS))
    expires_by_timestamp = (
        "delete" in policy
        and retention_ms >= 0
        and config.get(RETENTION_FROM) != "arrival"
        and config.get("message.timestamp.type") != "LogAppendTime"
    )
    size = int(config.get(_SIZE_LIMIT, _UNLIMITED))
    return TopicPolicy(
        record_bytes_max=min(size, durability.record_bytes_max),
        compacted="compact" in policy,
        has_lanes=config.get(_MODE) == "active-active-lanes",
        expiry_ms=retention_ms if expires_by_timestamp else None,
        age_max_ms=int(config.get("message.timestamp.before.max.ms", _UNLIMITED)),
    )
