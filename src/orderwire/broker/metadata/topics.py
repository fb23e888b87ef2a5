"""The store of topics: their names, ids, partition counts and settings.

They share one small file, which each change replaces atomically before it is acknowledged.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from random import Random
from typing import Any

import msgspec

from orderwire.base.errors import OrderwireError
from orderwire.base.parsing import UNREADABLE
from orderwire.broker.log.space import DiskSpace
from orderwire.broker.log.storage import Storage
from orderwire.broker.metadata import checked_json
from orderwire.broker.metadata.topic_config import (
    RECORD_FORMAT,
    TOPIC_KEYS,
    ConfigSource,
    Refusal,
    conflict,
    parse_configs,
)
from orderwire.broker.replication.view import Move
from orderwire.kafka.error_codes import ErrorCode

TOPIC_NAME_CHARACTERS_MAX = 249
_NAME = re.compile(r"[a-zA-Z0-9._-]+")
_FILE = "topics.json"
_VERSION = 1
_GROUPS_TOPIC = "__consumer_offsets"
INTERNAL_TOPICS = frozenset({_GROUPS_TOPIC, "__transaction_state"})
"""Written only by coordinators."""
INTERNAL_CONFIGS = {
    "orderwire.mode": "active-standby",
    "cleanup.policy": "delete",
    "retention.ms": "-1",
    "retention.bytes": "-1",
    "max.message.bytes": str(64 << 20),
    "segment.bytes": str(8 << 20),
}
"""The settings of an internal topic. Stored topics are recognised by them, so they must stay."""


class TopicsDamaged(OrderwireError):
    """`topics.json` is corrupt or has an unknown version."""


class TopicSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A broker's defaults and limits for topics."""

    auto_create: bool = True
    """Whether Metadata and Produce requests create missing topics."""
    default_partitions: int = 1
    """The default number of partitions of a new topic."""
    partitions_max: int = 10_000
    """The most partitions in one topic."""
    partitions_total_max: int = 100_000
    """The most partitions in all topics together."""
    configs: dict[str, str] = {}
    """Topic settings that apply where a topic has none of its own."""


class KafkaTopic(msgspec.Struct, frozen=True, omit_defaults=True):
    """One topic."""

    name: str
    topic_id: bytes
    """Sixteen bytes. A topic that is recreated under the same name gets a new id."""
    partitions: int
    configs: dict[str, str] = {}
    """The topic's own settings, which override the broker's defaults."""
    replicas: tuple[tuple[int, ...], ...] = ()
    """The brokers of each partition, preferred leader first. Empty on a standalone broker."""
    replication: int = 0
    """The replication factor to reach as brokers join; 0 keeps the current replicas."""
    revision: int = 0
    """Counts the changes of `replicas` since the first reassignment."""
    moves: dict[int, Move] = {}
    """Reassignments in progress, by partition. `replicas` lists both old and new brokers."""
    removed: dict[int, tuple[int, ...]] = {}
    """Former replicas, by partition: the only brokers that may delete its log."""

    @property
    def is_internal(self) -> bool:
        """Whether coordinators own the topic. In 0.1.0 clients could use `__transaction_state`."""
        return self.name in INTERNAL_TOPICS and (
            self.name == _GROUPS_TOPIC or INTERNAL_CONFIGS.items() <= self.configs.items()
        )

    def target(self, index: int) -> tuple[int, ...]:
        """Return a partition's replicas as they will be when its move, if any, has finished."""
        return self.moves[index].target if index in self.moves else self.replicas[index]

    def assigned(self, index: int) -> tuple[int, ...]:
        """Return a partition's replicas as they were before its move, if any."""
        return self.moves[index].origin if index in self.moves else self.replicas[index]

    def adding(self, index: int) -> list[int]:
        """Return the brokers that a partition is moving to."""
        return sorted(set(self.target(index)) - set(self.assigned(index)))

    def removing(self, index: int) -> list[int]:
        """Return the brokers that a partition is leaving."""
        return sorted(set(self.replicas[index]) - set(self.target(index)))

    def with_replicas(self, replicas: Sequence[tuple[int, ...]], **changes: Any) -> "KafkaTopic":
        """Return the next revision, with other replicas for the existing partitions."""
        removed = {
            index: tuple(sorted(gone))
            for index, (old, new) in enumerate(zip(self.replicas, replicas, strict=True))
            if (gone := {*self.removed.get(index, ()), *old} - set(new))
        }
        return msgspec.structs.replace(
            self, replicas=tuple(replicas), revision=self.revision + 1, removed=removed, **changes
        )


class _Kept(msgspec.Struct, frozen=True):
    version: int
    topics: list[KafkaTopic]


class TopicStore:
    """The topics of one broker."""

    def __init__(
        self,
        files: Storage,
        settings: TopicSettings,
        chance: Random,
        space: DiskSpace | None = None,
    ) -> None:
        static = parse_configs(settings.configs)
        if isinstance(static, Refusal):
            raise ValueError(f"topic defaults of the broker: {static.message}")
        self._static = static
        self.recompresses = False
        """Whether any topic may have a `compression.type`; if not, produce skips the check."""
        self._defaults: dict[str, list[tuple[str, ConfigSource]]] = {}
        self.set_defaults(lambda _: [])
        self._files = files
        self._settings = settings
        self._rng = chance
        self._space = space
        self._by_name: dict[str, KafkaTopic] = {}
        self._by_id: dict[bytes, KafkaTopic] = {}
        self.version = 0
        """Rises with every change."""
        self._load()

    def __iter__(self) -> Iterator[KafkaTopic]:
        return iter([self._by_name[name] for name in sorted(self._by_name)])

    def get(self, name: str) -> KafkaTopic | None:
        """Return the topic of this name."""
        return self._by_name.get(name)

    def by_id(self, topic_id: bytes) -> KafkaTopic | None:
        """Return the topic of this id."""
        return self._by_id.get(topic_id)

    @property
    def auto_create(self) -> bool:
        """Whether missing topics are created on first use."""
        return self._settings.auto_create

    def config(self, topic: KafkaTopic, name: str) -> str:
        """Return the effective value of a topic's setting."""
        value = topic.configs.get(name)
        return self._inherited(topic, name)[0][0] if value is None else value

    def default_config(self, name: str) -> str:
        """Return the broker's value of this key."""
        return self._defaults[name][0][0]

    def config_values(self, topic: KafkaTopic | None, name: str) -> list[tuple[str, ConfigSource]]:
        """Return every value set for a key of a topic or the broker, highest precedence first."""
        if topic is None:
            return self._defaults[name]
        own = [(topic.configs[name], ConfigSource.TOPIC)] if name in topic.configs else []
        return own + self._inherited(topic, name)

    def config_source(self, topic: KafkaTopic | None, name: str) -> ConfigSource:
        """Return the source of a setting's effective value."""
        return self.config_values(topic, name)[0][1]

    def _inherited(self, topic: KafkaTopic, name: str) -> list[tuple[str, ConfigSource]]:
        # Any other mode is stored at creation.  A new default must not reinterpret the files.
        # Nor must it change how the broker's own records are stored.
        if (topic.replicas and name == "orderwire.mode") or (
            topic.is_internal and name in RECORD_FORMAT
        ):
            return self._defaults[name][-1:]
        return self._defaults[name]

    def set_defaults(self, dynamic: Callable[[str], list[tuple[str, ConfigSource]]]) -> bool:
        """Rank dynamic broker settings above the static ones; returns whether any changed."""
        before = self._defaults
        static = {name: [(v, ConfigSource.STATIC_BROKER)] for name, v in self._static.items()}
        self._defaults = {
            name: [
                *(dynamic(key.synonym) if key.synonym else ()),
                *static.get(name, ()),
                (key.default, ConfigSource.DEFAULT),
            ]
            for name, key in TOPIC_KEYS.items()
        }
        self.recompresses |= len(self._defaults["compression.type"]) > 1
        return self._defaults != before

    # -- changes ----------------------------------------------------------------------------

    def create(
        self, name: str, partitions: int, configs: Mapping[str, str], *, dry_run: bool = False
    ) -> KafkaTopic | Refusal:
        """Create a topic. A partition count of -1 means the default."""
        why = name_error(name)
        if why is not None:
            return Refusal(ErrorCode.INVALID_TOPIC_EXCEPTION, why)
        if name in self._by_name:
            return Refusal(ErrorCode.TOPIC_ALREADY_EXISTS, f"topic {name!r} already exists")
        clash = self._colliding(name)
        if clash is not None:
            message = f"topic {name!r} collides with {clash!r}: '.' and '_' are treated as equal"
            return Refusal(ErrorCode.INVALID_TOPIC_EXCEPTION, message)
        count = self._settings.default_partitions if partitions == -1 else partitions
        parsed = parse_configs(configs)
        if isinstance(parsed, Refusal):
            return parsed
        refusal = self._partitions_error(count, count) or conflict(parsed)
        if name != _GROUPS_TOPIC:  # consumers need it in order to read from a full disk
            refusal = refusal or self._space_error(count)
        if refusal is not None:
            return refusal
        topic = KafkaTopic(name, self._new_id(), count, parsed)
        if not dry_run:
            self._put(topic)
        return topic

    def take(self, topic: KafkaTopic) -> None:
        """Store a topic that has already been validated."""
        self._put(topic)

    def delete(self, topic: KafkaTopic) -> None:
        """Forget a topic.  Raises StorageError; then nothing has changed."""
        self._save([kept for kept in self if kept.name != topic.name])
        del self._by_name[topic.name]
        del self._by_id[topic.topic_id]

    def grow(
        self, topic: KafkaTopic, partitions: int, *, dry_run: bool = False
    ) -> KafkaTopic | Refusal:
        """Give a topic more partitions."""
        if partitions <= topic.partitions:
            message = f"topic {topic.name!r} has {topic.partitions} partitions: cannot change to"
            return Refusal(
                ErrorCode.INVALID_PARTITIONS, f"{message} {partitions}; the count can only grow"
            )
        refusal = self._partitions_error(partitions, partitions - topic.partitions)
        refusal = refusal or self._space_error(partitions - topic.partitions)
        if refusal is not None:
            return refusal
        grown = msgspec.structs.replace(topic, partitions=partitions)
        if not dry_run:
            self._put(grown)
        return grown

    def configure(
        self, topic: KafkaTopic, changes: Mapping[str, str | None], *, dry_run: bool = False
    ) -> KafkaTopic | Refusal:
        """Set keys. A value of None resets a key to the broker's default."""
        parsed = parse_configs({k: v for k, v in changes.items() if v is not None})
        if isinstance(parsed, Refusal):
            return parsed
        configs = {k: v for k, v in topic.configs.items() if k not in changes} | parsed
        changed = conflict(configs) or msgspec.structs.replace(topic, configs=configs)
        if isinstance(changed, KafkaTopic) and not dry_run:
            self._put(changed)
        return changed

    def _partitions_error(self, count: int, more: int) -> Refusal | None:
        if not 1 <= count <= self._settings.partitions_max:
            message = f"{count} partitions: expected 1 … {self._settings.partitions_max}"
            return Refusal(ErrorCode.INVALID_PARTITIONS, message)
        return self.room_for(more)

    def _space_error(self, more: int) -> Refusal | None:
        refused = None if self._space is None else self._space.partitions_refusal(more)
        return None if refused is None else Refusal(refused.error, refused.message)

    def room_for(self, more: int) -> Refusal | None:
        """Return a refusal if `more` further partitions would exceed `partitions_total_max`."""
        total = sum(topic.partitions for topic in self._by_name.values()) + more
        if total > self._settings.partitions_total_max:
            message = f"{total} partitions on this broker: its limit is"
            limit = self._settings.partitions_total_max
            return Refusal(ErrorCode.POLICY_VIOLATION, f"{message} {limit}")
        return None

    def _colliding(self, name: str) -> str | None:
        if "." not in name and "_" not in name:
            return None
        folded = name.replace(".", "_")
        return next((o for o in sorted(self._by_name) if o.replace(".", "_") == folded), None)

    def _new_id(self) -> bytes:
        while True:
            topic_id = self._rng.getrandbits(128).to_bytes(16, "big")
            if topic_id not in self._by_id and int.from_bytes(topic_id, "big") > 1:
                return topic_id

    # -- disk -------------------------------------------------------------------------------

    def _put(self, topic: KafkaTopic) -> None:
        self._save([*(kept for kept in self if kept.name != topic.name), topic])
        self._index(topic)

    def _index(self, topic: KafkaTopic) -> None:
        self._by_name[topic.name] = topic
        self._by_id[topic.topic_id] = topic
        self.recompresses |= "compression.type" in topic.configs

    def _save(self, topics: list[KafkaTopic]) -> None:
        self.version += 1
        self._files.replace_file(_FILE, checked_json.encode(_Kept(_VERSION, topics)))

    def _load(self) -> None:
        data = self._files.read_file(_FILE)
        if data is None:
            return
        try:
            kept = msgspec.json.decode(checked_json.verified(data), type=_Kept)
        except (ValueError, *UNREADABLE) as error:
            raise TopicsDamaged(
                f"{_FILE} ({len(data)} bytes) in the data directory is corrupt: {error}. It lists"
                " the topics; their logs are untouched. Correct it, restore it from a backup, or"
                " move it away and rebuild the topics with `orderwire cluster recover`"
            ) from error
        if kept.version != _VERSION:
            raise TopicsDamaged(f"{_FILE} has version {kept.version}; expected {_VERSION}")
        for topic in kept.topics:
            self._index(topic)


def name_error(name: str) -> str | None:
    """Return why a topic name is invalid, or None."""
    if not name or name in (".", ".."):
        return f"topic name {name!r} is not allowed"
    if len(name) > TOPIC_NAME_CHARACTERS_MAX:
        return f"topic name has {len(name)} characters; at most {TOPIC_NAME_CHARACTERS_MAX}"
    if _NAME.fullmatch(name) is None:
        return f"topic name {name!r} may contain only ASCII letters, digits, '.', '_' and '-'"
    return None
