"""The configuration of a topic: which keys exist, what they may hold, what they are by default."""

from collections.abc import Callable, Mapping
from enum import IntEnum

import msgspec

from orderwire.broker.error_codes import ErrorCode

INT64_MAX = (1 << 63) - 1


class Refusal(msgspec.Struct, frozen=True):
    """Why a request was not carried out, for the client to read."""

    error: ErrorCode
    message: str


def needs_upgrade(feature: str, error: ErrorCode = ErrorCode.INVALID_REQUEST) -> Refusal:
    """Refuse a feature during a rolling upgrade."""
    return Refusal(error, f"{feature} is unavailable until every broker is upgraded from 0.1.0")


class ConfigType(IntEnum):
    """Kafka's numbers for the type of a configuration value."""

    BOOLEAN = 1
    STRING = 2
    INT = 3
    LONG = 5
    DOUBLE = 6
    LIST = 7


class ConfigSource(IntEnum):
    """Kafka's numbers for where a value comes from."""

    TOPIC = 1
    STATIC_BROKER = 4
    DEFAULT = 5


class ConfigKey(msgspec.Struct, frozen=True):
    """One key that a topic may set."""

    name: str
    kind: ConfigType
    default: str
    documentation: str
    refuse: Callable[[str], str | None]
    """Returns why a value is refused, or None."""


def _between(lowest: int, highest: int) -> Callable[[str], str | None]:
    def refuse(value: str) -> str | None:
        try:
            number = int(value)
        except ValueError:
            return f"{value!r} is not an integer"
        if lowest <= number <= highest:
            return None
        return f"{number} is outside {lowest} … {highest}"

    return refuse


def _one_of(*allowed: str) -> Callable[[str], str | None]:
    def refuse(value: str) -> str | None:
        if value in allowed:
            return None
        return f"{value!r} is not supported; supported: {', '.join(allowed)}"

    return refuse


def _ratio(value: str) -> str | None:
    try:
        number = float(value)
    except ValueError:
        return f"{value!r} is not a number"
    return None if 0 <= number <= 1 else f"{value} is outside 0 … 1"


def _cleanup_policy(value: str) -> str | None:
    if {each.strip() for each in value.split(",")} <= {"compact", "delete"}:
        return None
    return f"{value!r} is not supported; supported: delete, compact, or both with a comma"


_LONG_FROM_MINUS_1 = _between(-1, INT64_MAX)

TOPIC_KEYS: Mapping[str, ConfigKey] = {
    key.name: key
    for key in (
        ConfigKey(
            "cleanup.policy",
            ConfigType.LIST,
            "delete",
            "delete: apply retention. compact: keep each key's last record. Or compact,delete.",
            _cleanup_policy,
        ),
        ConfigKey(
            "delete.retention.ms",
            ConfigType.LONG,
            "86400000",
            "How long a tombstone or transaction marker stays after it is first compacted.",
            _between(0, INT64_MAX),
        ),
        ConfigKey(
            "max.compaction.lag.ms",
            ConfigType.LONG,
            str(INT64_MAX),
            "Age at which a record is compacted regardless of min.cleanable.dirty.ratio.",
            _between(1, INT64_MAX),
        ),
        ConfigKey(
            "min.cleanable.dirty.ratio",
            ConfigType.DOUBLE,
            "0.5",
            "Share of a partition's bytes that must be uncompacted before compaction starts.",
            _ratio,
        ),
        ConfigKey(
            "min.compaction.lag.ms",
            ConfigType.LONG,
            "0",
            "Age below which a record is not compacted.",
            _between(0, INT64_MAX),
        ),
        ConfigKey(
            "compression.type",
            ConfigType.STRING,
            "producer",
            "Batches keep the producer's compression.",
            _one_of("producer"),
        ),
        ConfigKey(
            "flush.messages",
            ConfigType.LONG,
            str(INT64_MAX),
            "With --flush none: sync a partition once this many records are unsynced.",
            _between(1, INT64_MAX),
        ),
        ConfigKey(
            "flush.ms",
            ConfigType.LONG,
            str(INT64_MAX),
            "With --flush none: sync a partition this many milliseconds after a write.",
            _between(0, INT64_MAX),
        ),
        ConfigKey(
            "max.message.bytes",
            ConfigType.INT,
            "1048588",
            "Largest record batch, in bytes.",
            _between(1, (1 << 31) - 1),
        ),
        ConfigKey(
            "message.timestamp.after.max.ms",
            ConfigType.LONG,
            "3600000",
            "How far a record's timestamp may be ahead of the broker's clock, in milliseconds.",
            _between(0, INT64_MAX),
        ),
        ConfigKey(
            "message.timestamp.before.max.ms",
            ConfigType.LONG,
            str(INT64_MAX),
            "How far a record's timestamp may be behind the broker's clock, in milliseconds.",
            _between(0, INT64_MAX),
        ),
        ConfigKey(
            "message.timestamp.type",
            ConfigType.STRING,
            "CreateTime",
            "Record timestamps are set by the producer.",
            _one_of("CreateTime"),
        ),
        ConfigKey(
            "min.insync.replicas",
            ConfigType.INT,
            "1",
            "Minimum ISR size for a produce with acks=all.",
            _between(1, (1 << 15) - 1),
        ),
        ConfigKey(
            "retention.bytes",
            ConfigType.LONG,
            "-1",
            "Partition size above which the oldest segment is deleted; -1 for no limit.",
            _LONG_FROM_MINUS_1,
        ),
        ConfigKey(
            "retention.ms",
            ConfigType.LONG,
            "604800000",
            "Segment retention time in milliseconds; -1 for no limit.",
            _LONG_FROM_MINUS_1,
        ),
        ConfigKey(
            "segment.bytes",
            ConfigType.INT,
            "1073741824",
            "Size in bytes at which the log rolls a new segment.",
            _between(1_024, (1 << 31) - 1),
        ),
        ConfigKey(
            "segment.ms",
            ConfigType.LONG,
            "604800000",
            "Age in milliseconds at which the log rolls a new segment.",
            _between(1, INT64_MAX),
        ),
        ConfigKey(
            "orderwire.mode",
            ConfigType.STRING,
            "active-standby",
            "Replication mode: active-standby, active-active or active-active-lanes. Immutable.",
            _one_of("active-standby", "active-active", "active-active-lanes"),
        ),
        ConfigKey(
            "orderwire.sync.interval.ms",
            ConfigType.LONG,
            "1000",
            "Active-active: maximum interval between synchronisation rounds while work is pending.",
            _between(1, 3_600_000),
        ),
        ConfigKey(
            "orderwire.sync.on.fetch",
            ConfigType.BOOLEAN,
            "true",
            "Active-active: whether a waiting fetch triggers a synchronisation round.",
            _one_of("true", "false"),
        ),
        ConfigKey(
            "orderwire.eager.copy",
            ConfigType.BOOLEAN,
            "true",
            "Active-active: whether batches are replicated before a round requests them.",
            _one_of("true", "false"),
        ),
        ConfigKey(
            "orderwire.round.timeout.ms",
            ConfigType.LONG,
            "2000",
            "Timeout after which an unresponsive replica is removed from the ISR.",
            _between(10, 3_600_000),
        ),
        ConfigKey(
            "orderwire.hole.policy",
            ConfigType.STRING,
            "seal",
            "Active-active: seal offsets that no in-sync replica holds, or wait for a replica "
            "that may hold them.",
            _one_of("seal", "wait"),
        ),
        ConfigKey(
            "orderwire.hole.timeout.ms",
            ConfigType.LONG,
            "0",
            "Active-active: how long to wait before sealing an offset gap.",
            _between(0, 3_600_000),
        ),
        ConfigKey(
            "orderwire.orphan.policy",
            ConfigType.STRING,
            "republish",
            "Active-active: republish, quarantine or drop batches whose offsets were committed "
            "without them.",
            _one_of("republish", "quarantine", "drop"),
        ),
        ConfigKey(
            "orderwire.distribution",
            ConfigType.STRING,
            "session",
            "Active-active: choose the replica that stores a batch per producer session or per "
            "request.",
            _one_of("session", "request"),
        ),
        ConfigKey(
            "orderwire.coordination",
            ConfigType.STRING,
            "rpc",
            "Active-active: run rounds over RPC, or through znodes as published. Immutable.",
            _one_of("rpc", "zookeeper"),
        ),
        # Kept and shown because clients set them; they choose nothing here.
        ConfigKey(
            "file.delete.delay.ms",
            ConfigType.LONG,
            "60000",
            "Stored but unused: files are deleted immediately, and reads in progress complete.",
            _between(0, INT64_MAX),
        ),
        ConfigKey(
            "unclean.leader.election.enable",
            ConfigType.BOOLEAN,
            "false",
            "Whether to elect an out-of-sync replica automatically when the ISR is unavailable. "
            "Records that it lacks are lost.",
            _one_of("true", "false"),
        ),
    )
}
"""Every key that a topic may set, by name."""


def check_configs(configs: Mapping[str, str]) -> Refusal | None:
    """Return why these settings are refused, or None when all may be set."""
    for name, value in configs.items():
        key = TOPIC_KEYS.get(name)
        if key is None:
            return Refusal(ErrorCode.INVALID_CONFIG, f"unknown topic config name: {name}")
        why = key.refuse(value)
        if why is not None:
            return Refusal(ErrorCode.INVALID_CONFIG, f"invalid value for {name}: {why}")
    return None
