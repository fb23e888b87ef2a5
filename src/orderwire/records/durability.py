"""Durability as a quality of service: which samples a late reader can still receive."""

import os
import re
from datetime import datetime
from pathlib import Path
from typing import Literal, TypeAlias

import msgspec

from orderwire.base import LocalProtocolError

PARTITIONS_MAX = 10_000
RECORD_BYTES_DEFAULT = 1 << 20
RECORD_BYTES_LIMIT = 64 << 20
SMALL_RECORD_BYTES_MAX = 16 << 10
"""A spool uploads larger records on other connections, so that they delay no small ones."""
SPOOL_BYTES_DEFAULT = 10 << 30
SPOOL_BYTES_MIN = 1 << 20
SPOOL_SYNC_MS_DEFAULT = 100
SPOOL_SYNC_MS_MIN = 50
SPOOL_SYNC_MS_MAX = 10_000
MODES = ("active-standby", "active-active", "active-active-lanes")


class Durability(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag=True):
    """Base class of `Volatile`, `TransientLocal` and `Persistent`.

    Constructors raise `LocalProtocolError` for invalid values.
    """


class Volatile(Durability, frozen=True):
    """Samples reach only the readers that are matched when they are written. The default."""


class TransientLocal(Durability, frozen=True):
    """A late reader first receives each running writer's latest samples. No broker is needed."""

    depth: int = 1
    """Number of samples that a writer keeps per key."""

    def __post_init__(self) -> None:
        _require_positive("depth", self.depth)


class Persistent(Durability, frozen=True, kw_only=True):
    """Samples reach live readers peer to peer and are also appended to a Kafka topic.

    Readers can replay that topic, and fill gaps from it. Requires `Participant(brokers=...)`.
    """

    kafka_topic: str | None = None
    """Name of the Kafka topic. By default `plant/orders` is stored in `plant.orders`. It is
    required if the topic's name is a pattern."""
    replicas: int | None = None
    """Replication factor if the Kafka topic has to be created; `None` for the broker's default."""
    retention_ms: int | None = None
    """`retention.ms` if it has to be created: -1 for no limit, `None` for the broker's default."""
    cause_timeout_ms: int = 5_000
    """How long a reader holds a sample whose cause is not in the log, while the log is up."""
    history_depth: int = 1
    """Samples per key that a writer also keeps in memory, for `TransientLocal` readers."""
    partitions: int | None = None
    """Spread the samples by key over all partitions of the Kafka topic, and create at least this
    many. With `None`, writers append only to partition 0."""
    mode: str | None = None
    """Replication mode if the Kafka topic has to be created, such as `"active-active-lanes"`;
    `None` for the broker's default, or for `"active-standby"` with `SelectiveTotal`. Apache Kafka
    accepts only `None`."""
    record_causes: bool = True
    """If false, the log keeps each writer's order within this topic, but only timestamps order it
    against other topics. Records then stay small when thousands of topics are interleaved. It has
    no effect with `SelectiveTotal`."""
    record_bytes_max: int = RECORD_BYTES_DEFAULT
    """Size limit of a record with its key and headers, from 1 MiB to 64 MiB. A higher value than
    the default becomes `max.message.bytes` if the Kafka topic has to be created."""

    def __post_init__(self) -> None:
        _require_positive("cause_timeout_ms", self.cause_timeout_ms)
        _require_positive("history_depth", self.history_depth)
        name = self.kafka_topic
        if name is not None and (
            not isinstance(name, str)
            or not re.fullmatch(r"[A-Za-z0-9._-]{1,249}", name)
            or name in (".", "..")
        ):
            raise LocalProtocolError(
                f"kafka_topic={name!r} must be 1 to 249 ASCII letters, digits, '.', '_' or '-'"
            )
        if self.replicas is not None:
            _require_positive("replicas", self.replicas)
        if self.partitions is not None:
            _require_positive("partitions", self.partitions)
            if self.partitions > PARTITIONS_MAX:
                raise LocalProtocolError(
                    f"partitions={self.partitions} exceeds the limit of {PARTITIONS_MAX}"
                )
        size = self.record_bytes_max
        if type(size) is not int or not RECORD_BYTES_DEFAULT <= size <= RECORD_BYTES_LIMIT:
            raise LocalProtocolError(
                f"record_bytes_max={size!r} must be a whole number from {RECORD_BYTES_DEFAULT} to "
                f"{RECORD_BYTES_LIMIT}"
            )
        if self.mode is not None and self.mode not in MODES:
            raise LocalProtocolError(f"mode={self.mode!r} must be one of {', '.join(MODES)}")
        if self.retention_ms not in (None, -1):
            _require_positive("retention_ms", self.retention_ms)


class Position(msgspec.Struct, frozen=True):
    """A named position in the log, for `Participant.reader(start=...)` and `Reader.commit`.

    A position that was never committed is the earliest record. Orderwire's broker keeps it until
    `orderwire position delete`; other brokers expire it if no reader runs for their retention.
    """

    name: str
    """Id of the Kafka consumer group that stores it. Use it for one reader of a topic at a time."""

    def __post_init__(self) -> None:
        name = self.name
        if not isinstance(name, str) or not 0 < len(name) <= 249 or not name.isprintable():
            raise LocalProtocolError(f"Position({name!r}) needs 1 to 249 printable characters")


class SpoolStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a participant's spool; see `Participant.spool`."""

    directory: Path
    """Its absolute path."""
    samples: int
    """Samples that the log has not acknowledged, including those of earlier processes."""
    size_bytes: int
    """Space that they use on disk."""
    bytes_max: int
    """The size limit. The file system's free space may impose a lower one."""
    refused: int
    """Samples whose write raised `SpoolFullError`. Each attempt counts."""
    lost: int
    """Samples that were accepted and can never be uploaded, such as corrupt ones."""
    problems: tuple[str, ...]
    """Why samples cannot be uploaded or stored at present. Empty if all is well."""
    sync_ms: int = SPOOL_SYNC_MS_DEFAULT
    """The interval at which unacknowledged samples are written to disk."""


class SpoolSettings(msgspec.Struct, frozen=True):
    """A participant's spool arguments, with the defaults applied."""

    directory: Path
    bytes_max: int
    sync_ms: int


Start: TypeAlias = Literal["earliest", "latest"] | datetime | Position | str
"""Any other string is a `Sample.token`."""


def spool_settings(
    directory: object, bytes_max: int | None, sync_ms: int | None
) -> SpoolSettings | None:
    """Check a participant's spool arguments. Raises `LocalProtocolError`."""
    if directory is None:
        if bytes_max is not None:
            raise LocalProtocolError("spool_bytes_max= has no effect without spool=")
        if sync_ms is not None:
            raise LocalProtocolError("spool_sync_ms= has no effect without spool=")
        return None
    if not isinstance(directory, str | os.PathLike) or not directory or "\0" in str(directory):
        raise LocalProtocolError(f"spool={directory!r} must be the path of a directory")
    if bytes_max is not None and (type(bytes_max) is not int or bytes_max < SPOOL_BYTES_MIN):
        raise LocalProtocolError(
            f"spool_bytes_max={bytes_max!r} must be a whole number, at least {SPOOL_BYTES_MIN}"
        )
    if sync_ms is not None and (
        type(sync_ms) is not int or not SPOOL_SYNC_MS_MIN <= sync_ms <= SPOOL_SYNC_MS_MAX
    ):
        raise LocalProtocolError(
            f"spool_sync_ms={sync_ms!r} must be a whole number from {SPOOL_SYNC_MS_MIN} to "
            f"{SPOOL_SYNC_MS_MAX}"
        )
    path = Path(os.path.expanduser(directory)).absolute()
    return SpoolSettings(path, bytes_max or SPOOL_BYTES_DEFAULT, sync_ms or SPOOL_SYNC_MS_DEFAULT)


def _require_positive(name: str, value: object) -> None:
    if type(value) is not int or value < 1:
        raise LocalProtocolError(f"{name}={value!r} must be a whole number, at least 1")
