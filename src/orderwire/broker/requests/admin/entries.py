"""The settings of topics, brokers and loggers, as DescribeConfigs lists them."""

from collections.abc import Iterator, Sequence

import msgspec

from orderwire.base import NS_PER_MS
from orderwire.broker.metadata.dynamic_config import ALL_BROKERS, BROKER_KEYS
from orderwire.broker.metadata.topic_config import TOPIC_KEYS, ConfigKey, ConfigSource, ConfigType
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.retention_clock import SINCE_RESTORE_KEY
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.state import BrokerState

_Synonym = tuple[str, str, ConfigSource]
_TOPIC_KEY_OF = {key.synonym: name for name, key in TOPIC_KEYS.items()}


class ConfigEntry(msgspec.Struct, frozen=True):
    """One setting of one resource."""

    name: str
    synonyms: Sequence[_Synonym]
    """Every value that is set, highest precedence first."""
    kind: ConfigType = ConfigType.STRING
    documentation: str | None = None
    read_only: bool = False


def topic_entries(broker: BrokerState, topic: KafkaTopic) -> Iterator[ConfigEntry]:
    """List a topic's settings."""
    for name, key in TOPIC_KEYS.items():
        synonyms = [
            (name if source is ConfigSource.TOPIC else key.synonym or name, value, source)
            for value, source in broker.topics.config_values(topic, name)
        ]
        yield ConfigEntry(name, synonyms, key.kind, key.documentation)


def default_entries(broker: BrokerState) -> Iterator[ConfigEntry]:
    """List the cluster-wide defaults that have been set."""
    configs = broker.dynamic.document.brokers.get(ALL_BROKERS, {})
    for name, key in BROKER_KEYS.items():
        if name in configs:
            yield _entry(key, [(configs[name], ConfigSource.DYNAMIC_DEFAULT_BROKER)])


def broker_entries(broker: BrokerState) -> Iterator[ConfigEntry]:
    """List this broker's settings."""
    yield from static_entries(broker.settings, standalone=broker.replicas is None)
    uptime = broker.retention_clock.uptime
    if uptime is not None and uptime.since_restore_ms is not None:
        value = SINCE_RESTORE_KEY, str(uptime.since_restore_ms), ConfigSource.STATIC_BROKER
        documentation = "Time since the data was restored. Retention treats no record as older."
        yield ConfigEntry(
            SINCE_RESTORE_KEY, [value], ConfigType.LONG, documentation, read_only=True
        )
    for name, key in BROKER_KEYS.items():
        if name in _TOPIC_KEY_OF:
            yield _entry(key, broker.topics.config_values(None, _TOPIC_KEY_OF[name]))
        else:
            yield _entry(key, [*broker.dynamic.values(name), (key.default, ConfigSource.DEFAULT)])
    for name, key in TOPIC_KEYS.items():
        if name.startswith("orderwire."):
            entry = _entry(
                msgspec.structs.replace(key, name=f"log.{name}"),
                broker.topics.config_values(None, name),
            )
            yield msgspec.structs.replace(entry, read_only=True)


def _entry(key: ConfigKey, values: list[tuple[str, ConfigSource]]) -> ConfigEntry:
    return ConfigEntry(
        key.name, [(key.name, *each) for each in values], key.kind, key.documentation
    )


def static_entries(settings: BrokerSettings, *, standalone: bool) -> Iterator[ConfigEntry]:
    """List the settings that change only with a restart."""
    rows: dict[str, tuple[bool | int | str, str]] = {
        "broker.id": (settings.node_id, "The broker's id (--node-id)."),
        "node.id": (settings.node_id, "The same as broker.id."),
        "orderwire.flush": (settings.flush.value, "When a write is acknowledged (--flush)."),
        "auto.create.topics.enable": (
            settings.topics.auto_create,
            "Whether unknown topics are created on first use (--auto-create).",
        ),
        "delete.topic.enable": (True, "Topics can always be deleted, subject to ACLs."),
        "num.partitions": (
            settings.topics.default_partitions,
            "Default number of partitions per topic (--partitions).",
        ),
        "default.replication.factor": (
            1 if standalone else settings.replication,
            "Default replication factor (--replication).",
        ),
        "group.initial.rebalance.delay.ms": (
            settings.groups.initial_rebalance_delay_ns // NS_PER_MS,
            "Delay before an empty group's first rebalance (--rebalance-delay-ms).",
        ),
        "offsets.retention.minutes": (
            settings.groups.offsets_retention_ns // (60_000 * NS_PER_MS),
            "Retention time for an empty group's offsets, except those of a Position "
            "(--offsets-retention-minutes).",
        ),
    }
    kinds = {bool: ConfigType.BOOLEAN, int: ConfigType.INT, str: ConfigType.STRING}
    for name, (value, documentation) in rows.items():
        synonyms = [(name, str(value).lower(), ConfigSource.STATIC_BROKER)]
        yield ConfigEntry(name, synonyms, kinds[type(value)], documentation, read_only=True)


def logger_entries(broker: BrokerState) -> Iterator[ConfigEntry]:
    """List the effective level of each logger."""
    for name, level in ({} if broker.loggers is None else broker.loggers.levels()).items():
        yield ConfigEntry(name, [(name, level, ConfigSource.DYNAMIC_BROKER_LOGGER)])
