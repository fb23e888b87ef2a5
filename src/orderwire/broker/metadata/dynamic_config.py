"""Broker settings and client quotas that change at run time.

They form one JSON document: `dynamic.json` on a standalone broker, and a znode in a cluster.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Literal, TypeAlias

import msgspec

from orderwire.base import Instant, OrderwireError, parsed
from orderwire.broker.log.storage import Storage, StorageError
from orderwire.broker.metadata.topic_config import (
    INT64_MAX,
    TOPIC_KEYS,
    ConfigKey,
    ConfigSource,
    ConfigType,
    Refusal,
    Support,
    between,
    parse_configs,
)
from orderwire.kafka.error_codes import ErrorCode

DYNAMIC_FILE = "dynamic.json"
DOCUMENT_BYTES_MAX = 512 << 10
"""Fits a znode, and holds about 5,000 quota entities."""
ALL_BROKERS = ""
"""The resource name of the cluster-wide defaults."""

BROKER_KEYS: Mapping[str, ConfigKey] = {
    key.name: key
    for key in (
        *(
            msgspec.structs.replace(key, name=key.synonym, synonym=None)
            for key in TOPIC_KEYS.values()
            if key.synonym is not None
        ),
        ConfigKey(
            "leader.replication.throttled.rate",
            ConfigType.LONG,
            str(INT64_MAX),
            "Bytes per second that a leader sends to throttled replicas outside the ISR.",
            between(0),
        ),
        ConfigKey(
            "follower.replication.throttled.rate",
            ConfigType.LONG,
            str(INT64_MAX),
            "Bytes per second that a broker receives for throttled replicas outside the ISR.",
            between(0),
        ),
        ConfigKey(
            "replica.alter.log.dirs.io.max.bytes.per.second",
            ConfigType.LONG,
            str(INT64_MAX),
            "A broker has one data directory, so replicas never move between directories.",
            between(0),
            support=Support.NO_EFFECT,
        ),
    )
}
"""Every broker setting that can change at run time."""


class DynamicConfigDamaged(OrderwireError):
    """The stored broker settings and quotas cannot be read."""


class Quota(msgspec.Struct, frozen=True):
    """The limits of one entity."""

    entity: dict[str, str | None]
    """A name for `user`, `client-id` or both; None is the default."""
    limits: dict[str, float]


class Document(msgspec.Struct, frozen=True):
    """The stored form."""

    version: Literal[1] = 1
    brokers: dict[str, dict[str, str]] = {}
    """Settings by broker id, or under ALL_BROKERS."""
    quotas: list[Quota] = []


Change: TypeAlias = Callable[[Document], Document | Refusal]
"""Runs again if another broker changed the document first."""
Done: TypeAlias = Callable[[Refusal | None], None]


def decode_document(data: bytes | None, where: str) -> Document:
    """Parse a stored document; None is an empty one. Raises DynamicConfigDamaged."""
    if data is None:
        return Document()
    what = f"{where} is corrupt or from a newer release"
    document = parsed(msgspec.json.Decoder(Document).decode, data, what, DynamicConfigDamaged)
    for configs in document.brokers.values():
        known = {name: value for name, value in configs.items() if name in BROKER_KEYS}
        if isinstance(refusal := parse_configs(known, BROKER_KEYS), Refusal):
            raise DynamicConfigDamaged(f"{what}: {refusal.message}")
    return document


def encode_change(change: Change, document: Document) -> bytes | Refusal:
    """Apply a change and encode the result."""
    changed = change(document)
    if isinstance(changed, Refusal):
        return changed
    data = msgspec.json.encode(changed)
    if len(data) <= DOCUMENT_BYTES_MAX:
        return data
    message = (
        f"broker settings and quotas would take {len(data)} bytes, and the limit is"
        f" {DOCUMENT_BYTES_MAX}; replace individual quotas with a default"
    )
    return Refusal(ErrorCode.POLICY_VIOLATION, message)


class DynamicConfig:
    """The current document, as one broker sees it."""

    def __init__(self, files: Storage, node_id: int, changed: Callable[[Instant], None]) -> None:
        """Load the document from `files`. Raises DynamicConfigDamaged."""
        self.document = decode_document(files.read_file(DYNAMIC_FILE), DYNAMIC_FILE)
        self.shared: Callable[[Change, Done], None] | None = None
        """Changes a cluster's document, in place of the file. It must call `take` before `done`."""
        self._files = files
        self._changed = changed
        self._scopes = {
            ConfigSource.DYNAMIC_BROKER: str(node_id),
            ConfigSource.DYNAMIC_DEFAULT_BROKER: ALL_BROKERS,
        }

    def values(self, name: str) -> list[tuple[str, ConfigSource]]:
        """Return the values set for a key on this broker, highest precedence first."""
        brokers = self.document.brokers
        return [
            (brokers[scope][name], source)
            for source, scope in self._scopes.items()
            if name in brokers.get(scope, ())
        ]

    def value(self, name: str, broker_id: int) -> str:
        """Return the dynamic value of a key on any broker, or the key's built-in default."""
        for scope in (str(broker_id), ALL_BROKERS):
            if name in (configs := self.document.brokers.get(scope, {})):
                return configs[name]
        return BROKER_KEYS[name].default

    def take(self, document: Document, now: Instant) -> None:
        """Put a stored document into effect."""
        self.document = document
        self._changed(now)

    def step(
        self, change: Change, now: Instant, *, dry_run: bool
    ) -> Callable[[Done], None] | Refusal | None:
        """Store a change durably and put it into effect; in a cluster, return what does so."""
        if self.shared is not None and not dry_run:
            return partial(self.shared, change)
        data = encode_change(change, self.document)
        if isinstance(data, Refusal):
            return data
        if dry_run:
            return None
        try:
            self._files.replace_file(DYNAMIC_FILE, data)
        except StorageError as error:
            return Refusal(ErrorCode.KAFKA_STORAGE_ERROR, str(error))
        self.take(decode_document(data, DYNAMIC_FILE), now)
        return None
