"""Topic settings: their keys, valid values and defaults."""

import re
from collections.abc import Callable, Mapping
from enum import Enum, IntEnum

import msgspec

from orderwire.kafka.error_codes import ErrorCode

INT64_MAX = (1 << 63) - 1
INT32_MAX = (1 << 31) - 1
VALUE_CHARACTERS_MAX = (1 << 15) - 1
"""The longest string in the older versions of Kafka's protocol."""
IMMUTABLE = ("orderwire.mode", "orderwire.coordination")
"""Settings on which all replicas of a topic must agree from its first record."""
RECORD_FORMAT = ("cleanup.policy", "compression.type", "message.timestamp.type")
"""Settings that change stored records."""
_INTEGER = re.compile(r"[+-]?[0-9]{1,30}")
_DECIMAL = re.compile(r"[+-]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][+-]?[0-9]+)?")
_REPLICA = re.compile(r"[0-9]{1,10}:[0-9]{1,10}")


class Refusal(msgspec.Struct, frozen=True):
    """The error code and message with which a request is refused."""

    error: ErrorCode
    message: str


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
    DYNAMIC_BROKER = 2
    DYNAMIC_DEFAULT_BROKER = 3
    STATIC_BROKER = 4
    DEFAULT = 5
    DYNAMIC_BROKER_LOGGER = 6


class Support(Enum):
    """What the broker does with a setting."""

    HONOURED = "Honoured"
    NO_EFFECT = "No effect"
    REFUSED = "Refused"


class ConfigKey(msgspec.Struct, frozen=True):
    """One setting of topics or brokers."""

    name: str
    kind: ConfigType
    default: str
    documentation: str
    refuse: Callable[[str], str | None]
    """Returns why a trimmed value is refused, or None."""
    synonym: str | None = None
    """The broker setting that supplies the default."""
    support: Support = Support.HONOURED


def between(lowest: int, highest: int = INT64_MAX) -> Callable[[str], str | None]:
    """Return a check for integers in an inclusive range."""

    def refuse(value: str) -> str | None:
        if not _INTEGER.fullmatch(value):
            return f"{value!r} is not an integer"
        if lowest <= int(value) <= highest:
            return None
        return f"{value} is outside {lowest} … {highest}"

    return refuse


def list_items(value: str) -> list[str]:
    """Split the value of a list setting."""
    return [item for part in value.split(",") if (item := part.strip())]


def _one_of(*allowed: str) -> Callable[[str], str | None]:
    def refuse(value: str) -> str | None:
        if value in allowed:
            return None
        return f"{value!r} is not supported; supported: {', '.join(allowed)}"

    return refuse


def _boolean(value: str) -> str | None:
    return _one_of("true", "false")(value.lower())


def _ratio(value: str) -> str | None:
    if not _DECIMAL.fullmatch(value):
        return f"{value!r} is not a number"
    return None if 0 <= float(value) <= 1 else f"{value} is outside 0 … 1"


def _cleanup_policy(value: str) -> str | None:
    if {item.strip() for item in value.split(",")} <= {"delete", "compact"}:
        return None
    return f"{value!r} is not supported; supported: delete, compact, or both with a comma"


def _gzip_level(value: str) -> str | None:
    return None if value == "-1" else between(1, 9)(value)


def _replicas(value: str) -> str | None:
    items = list_items(value)
    if items == ["*"] or all(map(_REPLICA.fullmatch, items)):
        return None
    return f"{value!r} is neither * nor a list of PARTITION:BROKER pairs"


def _no_tiered_storage(value: str) -> str | None:
    if value.lower() == "true":
        return "tiered storage is not supported; limit disk use with retention.bytes"
    return _boolean(value)


_CANONICAL: Mapping[ConfigType, Callable[[str], object]] = {
    ConfigType.BOOLEAN: str.lower,
    ConfigType.STRING: str,
    ConfigType.INT: int,
    ConfigType.LONG: int,
    ConfigType.DOUBLE: float,
    ConfigType.LIST: lambda value: ",".join(list_items(value)),
}
_TIERED_ONLY = "Applies only to tiered storage, which cannot be enabled."

TOPIC_KEYS: Mapping[str, ConfigKey] = {
    key.name: key
    for key in (
        ConfigKey(
            "cleanup.policy",
            ConfigType.LIST,
            "delete",
            "Delete old segments (delete), keep each key's last record (compact), or both.",
            _cleanup_policy,
            "log.cleanup.policy",
        ),
        ConfigKey(
            "compression.type",
            ConfigType.STRING,
            "producer",
            "Codec of stored batches: uncompressed, gzip, snappy, lz4, zstd, or the producer's.",
            _one_of("producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"),
            "compression.type",
        ),
        ConfigKey(
            "compression.gzip.level",
            ConfigType.INT,
            "-1",
            "Level for recompression with gzip: 1 to 9, or -1 for the codec's default.",
            _gzip_level,
            "compression.gzip.level",
        ),
        ConfigKey(
            "compression.lz4.level",
            ConfigType.INT,
            "9",
            "Level for recompression with lz4: 1 to 17.",
            between(1, 17),
            "compression.lz4.level",
        ),
        ConfigKey(
            "compression.zstd.level",
            ConfigType.INT,
            "3",
            "Level for recompression with zstd: -131072 to 22.",
            between(-131_072, 22),
            "compression.zstd.level",
        ),
        ConfigKey(
            "delete.retention.ms",
            ConfigType.LONG,
            "86400000",
            "How long a tombstone or transaction marker stays after it is first compacted.",
            between(0),
            "log.cleaner.delete.retention.ms",
        ),
        ConfigKey(
            "errors.deadletterqueue.group.enable",
            ConfigType.BOOLEAN,
            "false",
            "Applies only to share groups, which are not supported.",
            _boolean,
            support=Support.NO_EFFECT,
        ),
        ConfigKey(
            "file.delete.delay.ms",
            ConfigType.LONG,
            "60000",
            "Files are deleted immediately, and reads in progress still complete.",
            between(0),
            "log.segment.delete.delay.ms",
            support=Support.NO_EFFECT,
        ),
        ConfigKey(
            "flush.messages",
            ConfigType.LONG,
            str(INT64_MAX),
            "With --flush none: sync a partition once this many records are unsynced.",
            between(1),
            "log.flush.interval.messages",
        ),
        ConfigKey(
            "flush.ms",
            ConfigType.LONG,
            str(INT64_MAX),
            "With --flush none: sync a partition this many milliseconds after a write.",
            between(0),
            "log.flush.interval.ms",
        ),
        ConfigKey(
            "follower.replication.throttled.replicas",
            ConfigType.LIST,
            "",
            "PARTITION:BROKER pairs, or *, that follower.replication.throttled.rate limits.",
            _replicas,
        ),
        ConfigKey(
            "index.interval.bytes",
            ConfigType.INT,
            "4096",
            "Bytes of records between index entries. Values above 65536 act as 65536.",
            between(0, INT32_MAX),
            "log.index.interval.bytes",
        ),
        ConfigKey(
            "leader.replication.throttled.replicas",
            ConfigType.LIST,
            "",
            "PARTITION:BROKER pairs, or *, that leader.replication.throttled.rate limits.",
            _replicas,
        ),
        ConfigKey(
            "local.retention.bytes",
            ConfigType.LONG,
            "-2",
            _TIERED_ONLY,
            between(-2),
            "log.local.retention.bytes",
            support=Support.NO_EFFECT,
        ),
        ConfigKey(
            "local.retention.ms",
            ConfigType.LONG,
            "-2",
            _TIERED_ONLY,
            between(-2),
            "log.local.retention.ms",
            support=Support.NO_EFFECT,
        ),
        ConfigKey(
            "max.compaction.lag.ms",
            ConfigType.LONG,
            str(INT64_MAX),
            "Age in milliseconds at which a record triggers compaction, whatever the dirty ratio.",
            between(1),
            "log.cleaner.max.compaction.lag.ms",
        ),
        ConfigKey(
            "max.decompressed.message.bytes",
            ConfigType.INT,
            "2147483639",
            "Only the default is accepted. The broker has a fixed limit per decompressed batch.",
            _one_of("2147483639"),
            support=Support.REFUSED,
        ),
        ConfigKey(
            "max.message.bytes",
            ConfigType.INT,
            "1048588",
            "Largest record batch in bytes, before and after recompression.",
            between(1, INT32_MAX),
            "message.max.bytes",
        ),
        ConfigKey(
            "message.timestamp.after.max.ms",
            ConfigType.LONG,
            "3600000",
            "How far a record's timestamp may be ahead of the broker's clock, in milliseconds.",
            between(0),
            "log.message.timestamp.after.max.ms",
        ),
        ConfigKey(
            "message.timestamp.before.max.ms",
            ConfigType.LONG,
            str(INT64_MAX),
            "How far a record's timestamp may be behind the broker's clock, in milliseconds.",
            between(0),
            "log.message.timestamp.before.max.ms",
        ),
        ConfigKey(
            "message.timestamp.type",
            ConfigType.STRING,
            "CreateTime",
            "Whether the producer (CreateTime) or the broker (LogAppendTime) sets timestamps.",
            _one_of("CreateTime", "LogAppendTime"),
            "log.message.timestamp.type",
        ),
        ConfigKey(
            "min.cleanable.dirty.ratio",
            ConfigType.DOUBLE,
            "0.5",
            "Share of a log that must be uncompacted before compaction runs.",
            _ratio,
            "log.cleaner.min.cleanable.ratio",
        ),
        ConfigKey(
            "min.compaction.lag.ms",
            ConfigType.LONG,
            "0",
            "Age in milliseconds below which a record is not compacted.",
            between(0),
            "log.cleaner.min.compaction.lag.ms",
        ),
        ConfigKey(
            "min.insync.replicas",
            ConfigType.INT,
            "1",
            "Minimum ISR size for a produce with acks=all.",
            between(1, INT32_MAX),
            "min.insync.replicas",
        ),
        ConfigKey(
            "preallocate",
            ConfigType.BOOLEAN,
            "false",
            "Segment files grow as they are written; Kafka needs this mainly on Windows.",
            _boolean,
            "log.preallocate",
            support=Support.NO_EFFECT,
        ),
        ConfigKey(
            "remote.copy.lag.bytes",
            ConfigType.LONG,
            "-1",
            _TIERED_ONLY,
            between(-1),
            support=Support.NO_EFFECT,
        ),
        ConfigKey(
            "remote.copy.lag.ms",
            ConfigType.LONG,
            "0",
            _TIERED_ONLY,
            between(-1),
            support=Support.NO_EFFECT,
        ),
        ConfigKey(
            "remote.log.copy.disable",
            ConfigType.BOOLEAN,
            "false",
            _TIERED_ONLY,
            _boolean,
            support=Support.NO_EFFECT,
        ),
        ConfigKey(
            "remote.log.delete.on.disable",
            ConfigType.BOOLEAN,
            "false",
            _TIERED_ONLY,
            _boolean,
            support=Support.NO_EFFECT,
        ),
        ConfigKey(
            "remote.storage.enable",
            ConfigType.BOOLEAN,
            "false",
            "Tiered storage is not supported, so only false is accepted.",
            _no_tiered_storage,
            support=Support.REFUSED,
        ),
        ConfigKey(
            "retention.bytes",
            ConfigType.LONG,
            "-1",
            "Partition size above which the oldest records are deleted; -1 for no limit.",
            between(-INT64_MAX - 1),
            "log.retention.bytes",
        ),
        ConfigKey(
            "retention.ms",
            ConfigType.LONG,
            "604800000",
            "Segment retention time in milliseconds; -1 for no limit.",
            between(-1),
            "log.retention.ms",
        ),
        ConfigKey(
            "segment.bytes",
            ConfigType.INT,
            "1073741824",
            "Size in bytes at which the log rolls a new segment; less on a disk below 32 GiB.",
            between(1_024, INT32_MAX),
            "log.segment.bytes",
        ),
        ConfigKey(
            "segment.index.bytes",
            ConfigType.INT,
            "10485760",
            "Limits a segment to one index interval for every 8 of these bytes.",
            between(4, INT32_MAX),
            "log.index.size.max.bytes",
        ),
        ConfigKey(
            "segment.jitter.ms",
            ConfigType.LONG,
            "0",
            "Largest pseudorandom time subtracted from segment.ms for each segment.",
            between(0),
            "log.roll.jitter.ms",
        ),
        ConfigKey(
            "segment.ms",
            ConfigType.LONG,
            "604800000",
            "Age in milliseconds at which the log rolls a new segment.",
            between(1),
            "log.roll.ms",
        ),
        ConfigKey(
            "unclean.leader.election.enable",
            ConfigType.BOOLEAN,
            "false",
            "Whether to elect an out-of-sync replica automatically when the ISR is unavailable. "
            "Records that it lacks are lost.",
            _boolean,
            "unclean.leader.election.enable",
        ),
        ConfigKey(
            "orderwire.retention.from",
            ConfigType.STRING,
            "timestamp",
            "Whether retention.ms and min.compaction.lag.ms count from a record's timestamp or "
            "from its arrival. Persistent writers set arrival, unless the topic has a value.",
            _one_of("timestamp", "arrival"),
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
            between(1, 3_600_000),
        ),
        ConfigKey(
            "orderwire.sync.on.fetch",
            ConfigType.BOOLEAN,
            "true",
            "Active-active: whether a waiting fetch triggers a synchronisation round.",
            _boolean,
        ),
        ConfigKey(
            "orderwire.eager.copy",
            ConfigType.BOOLEAN,
            "true",
            "Active-active: whether batches are replicated before a round requests them.",
            _boolean,
        ),
        ConfigKey(
            "orderwire.round.timeout.ms",
            ConfigType.LONG,
            "2000",
            "Timeout after which an unresponsive replica is removed from the ISR.",
            between(10, 3_600_000),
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
            between(0, 3_600_000),
        ),
        ConfigKey(
            "orderwire.orphan.policy",
            ConfigType.STRING,
            "republish",
            "Active-active: republish, quarantine or drop batches whose offsets were committed "
            "without them. A compacted topic quarantines instead of republishing.",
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
    )
}
"""Every key that a topic may set, by name."""


def parse_configs(
    configs: Mapping[str, str], keys: Mapping[str, ConfigKey] = TOPIC_KEYS
) -> dict[str, str] | Refusal:
    """Return the settings in canonical form, or the reason to refuse them."""
    parsed = {}
    for name, value in configs.items():
        if name not in keys:
            return Refusal(ErrorCode.INVALID_CONFIG, f"unknown topic config name: {name[:200]}")
        key, trimmed = keys[name], value.strip()
        too_long = f"{len(value)} characters; at most {VALUE_CHARACTERS_MAX}"
        why = too_long if len(value) > VALUE_CHARACTERS_MAX else key.refuse(trimmed)
        if why is not None:
            return Refusal(ErrorCode.INVALID_CONFIG, f"invalid value for {name}: {why}"[:1_000])
        parsed[name] = str(_CANONICAL[key.kind](trimmed))
    return parsed


def check_configs(configs: Mapping[str, str]) -> Refusal | None:
    """Return why these settings are refused, or None when all may be set."""
    parsed = parse_configs(configs)
    return parsed if isinstance(parsed, Refusal) else conflict(parsed)


def conflict(configs: Mapping[str, str]) -> Refusal | None:
    """Refuse valid settings that contradict each other."""
    least = int(configs.get("min.compaction.lag.ms", 0))
    most = int(configs.get("max.compaction.lag.ms", INT64_MAX))
    if least <= most:
        return None
    message = f"min.compaction.lag.ms ({least}) must not exceed max.compaction.lag.ms ({most})"
    return Refusal(ErrorCode.INVALID_CONFIG, message)
