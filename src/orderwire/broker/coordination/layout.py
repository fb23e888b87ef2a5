"""The paths and data formats of a cluster's znodes.  [S004:4.6]

Everything is below `/orderwire`, in the chroot of the ensemble's address:
`brokers/<id>` · `topics/<name>/<index>/{epoch,original,isr,syncStart,syncEnd,lost,lock/<id>}` ·
`config/acls` · `config/users/<name>` · `cluster_id` · `producer_ids` · `deleted/<topic id>` ·
`checkpoints/<directory id>` · `generation` · `recovering`.
"""

import re
from itertools import pairwise
from typing import TypeVar

import msgspec

from orderwire.base import parsed
from orderwire.base.znodes import Malformed
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replication.view import BrokerId, Loss, Move

ROOT = "/orderwire"
BROKERS = f"{ROOT}/brokers"
TOPICS = f"{ROOT}/topics"
CONFIG = f"{ROOT}/config"
USERS = f"{CONFIG}/users"
DECOMMISSIONED = "decommissioned-"
"""With a broker id, names an empty znode in `CONFIG`: that broker gets no new replicas."""
CLUSTER_ID = f"{ROOT}/cluster_id"
PRODUCER_IDS = f"{ROOT}/producer_ids"
DELETED = f"{ROOT}/deleted"
CHECKPOINTS = f"{ROOT}/checkpoints"
GENERATION = f"{ROOT}/generation"
RECOVERING = f"{ROOT}/recovering"
FOLDERS = (BROKERS, TOPICS, USERS, DELETED)
"""The parent znodes, which must be created first."""
PROTOCOL_VERSION = 2
"""All brokers of a cluster must have the same. Raise it only when their protocol changes."""
BROKER_ID_MAX = (1 << 31) - 1
REPLICAS_MAX = 128
"""The most replicas of one partition."""
_NUMBER = re.compile(rb"-1|0|[1-9][0-9]{0,18}")
_TOPIC_ID_BYTES = 16

_Data = TypeVar("_Data")


class BrokerData(msgspec.Struct, frozen=True):
    """A live broker, in its `brokers/<id>`."""

    host: str
    """The host that is advertised to clients."""
    port: int
    internal: str
    """The HOST:PORT to which other brokers connect."""
    incarnation: str
    """New at every start of a process."""
    listeners: dict[str, str] = {}
    """Further listeners for clients by name, as HOST:PORT."""
    protocol_version: int = msgspec.field(default=PROTOCOL_VERSION, name="level")
    rack: str | None = None
    disk: str = "ok"
    """Its `DiskState`."""


class _Versioned(msgspec.Struct):
    """The part of a registration that identifies its protocol."""

    level: int = 0
    disk: str | None = None

    @property
    def version(self) -> int:
        """Version 2 includes the disk's state, so a registration without it is older."""
        return min(self.level, 1) if self.disk is None else self.level


class ProtocolMismatch(Malformed):
    """A registered broker has another `PROTOCOL_VERSION`."""


class OriginalData(msgspec.Struct, frozen=True):
    """A partition's leader, as stored in the ephemeral znode `original`."""

    id: BrokerId
    incarnation: str
    epoch: int


class IsrData(msgspec.Struct, frozen=True, omit_defaults=True):
    """The in-sync replicas (ISR), and the epoch in which it was written."""

    epoch: int
    isr: tuple[BrokerId, ...]
    unclean: bool = False
    """Whether an unclean election chose this ISR, and its loss is not recorded yet."""
    switched: int = 0
    """Id of the last reassignment that the ISR has switched to."""


class TopicData(msgspec.Struct, frozen=True, omit_defaults=True):
    """The content of `topics/<name>`."""

    topic_id: str
    """Hexadecimal."""
    partitions: int
    configs: dict[str, str]
    replicas: tuple[tuple[BrokerId, ...], ...]
    """The brokers of each partition, preferred leader first."""
    replication: int = 0
    """The replication factor to reach as brokers join; 0 keeps the current replicas."""
    revision: int = 0
    """This field and the next two are absent until the first reassignment; see `KafkaTopic`."""
    moves: dict[int, Move] = {}
    removed: dict[int, tuple[int, ...]] = {}


class LostData(msgspec.Struct, frozen=True):
    """The content of `lost`: each loss of committed offsets, oldest first. [S004:4.8]"""

    losses: tuple[Loss, ...]


class SyncMark(msgspec.Struct, frozen=True):
    """The content of `syncStart` or `syncEnd`."""

    offset: int
    epoch: int
    round: int

    def encode(self) -> bytes:
        """Write `<offset>,<epoch>,<round>`."""
        return f"{self.offset},{self.epoch},{self.round}".encode("ascii")

    @classmethod
    def decode(cls, path: str, data: bytes) -> "SyncMark":
        """Raises Malformed."""
        parts = data[:100].split(b",")
        if len(parts) != 3:
            raise Malformed(f"{path} holds {data[:100]!r}; expected offset,epoch,round")
        return cls(*(decode_number(path, part) for part in parts))


NO_SYNC = SyncMark(-1, -1, 0)
"""The initial mark, before anything is committed."""


class PartitionPaths:
    """The znodes of one partition."""

    __slots__ = ("epoch", "isr", "lock", "lost", "me", "original", "sync_end", "sync_start")

    def __init__(self, topic: str, index: int) -> None:
        self.me = f"{topic_path(topic)}/{index}"
        self.epoch = f"{self.me}/epoch"
        self.original = f"{self.me}/original"
        self.isr = f"{self.me}/isr"
        self.sync_start = f"{self.me}/syncStart"
        self.lost = f"{self.me}/lost"
        self.sync_end = f"{self.me}/syncEnd"
        self.lock = f"{self.me}/lock"

    def lock_of(self, broker: BrokerId) -> str:
        """Return the path of the znode with which a broker requests a round."""
        return f"{self.lock}/{broker}"


def topic_path(name: str) -> str:
    """A topic's znode."""
    return f"{TOPICS}/{name}"


def broker_path(broker: BrokerId) -> str:
    """Return the path of a broker's ephemeral registration."""
    return f"{BROKERS}/{broker}"


def encode(data: msgspec.Struct) -> bytes:
    """Encode a znode's content as JSON."""
    return msgspec.json.encode(data)


def decode(kind: type[_Data], path: str, data: bytes) -> _Data:
    """Decode a znode's JSON content. Raises Malformed."""
    what = f"{path} holds {data[:100]!r}"
    return parsed(msgspec.json.Decoder(kind).decode, data, what, Malformed)


def decode_number(path: str, data: bytes) -> int:
    """Decode an integer of at least −1. Raises Malformed."""
    if _NUMBER.fullmatch(data) is None:
        raise Malformed(f"{path} holds {data[:100]!r}; expected a number of at least -1")
    return int(data)


def decode_broker_id(path: str, name: str) -> BrokerId:
    """Decode a broker id from a znode's name. Raises Malformed."""
    number = decode_number(path, name.encode())
    if not 0 <= number <= BROKER_ID_MAX:
        raise Malformed(f"{path} is not a valid broker id")
    return BrokerId(number)


def decode_broker(path: str, data: bytes) -> BrokerData:
    """Decode a broker's registration. Raises Malformed, or its subclass ProtocolMismatch."""
    if (version := decode(_Versioned, path, data).version) != PROTOCOL_VERSION:
        raise ProtocolMismatch(
            f"broker {path.rpartition('/')[2]} has protocol version {version}, but this release has"
            f" {PROTOCOL_VERSION}; stop all brokers, and start them all with the same release"
        )
    return decode(BrokerData, path, data)


def decode_isr(path: str, data: bytes) -> IsrData:
    """Decode an ISR, which must be ascending and not empty. Raises Malformed."""
    found = decode(IsrData, path, data)
    _check_brokers(path, found.isr)
    return found


def encode_topic(topic: KafkaTopic) -> bytes:
    """Write a topic for its znode."""
    replicas = tuple(tuple(map(BrokerId, brokers)) for brokers in topic.replicas)
    return encode(
        TopicData(
            topic.topic_id.hex(),
            topic.partitions,
            topic.configs,
            replicas,
            topic.replication,
            topic.revision,
            topic.moves,
            topic.removed,
        )
    )


def decode_topic(name: str, data: bytes) -> KafkaTopic:
    """Read a topic from its znode.  Raises Malformed."""
    path = topic_path(name)
    found = decode(TopicData, path, data)
    topic_id = parsed(bytes.fromhex, found.topic_id, f"{path} has topic_id", Malformed)
    if len(topic_id) != _TOPIC_ID_BYTES or not len(found.replicas) == found.partitions > 0:
        raise Malformed(
            f"{path}: a topic has an id of 16 bytes, one partition or more, and replicas for each"
        )
    if not 0 <= found.replication <= REPLICAS_MAX:
        raise Malformed(
            f"{path}: replication factor {found.replication}; expected 0 … {REPLICAS_MAX}"
        )
    for brokers in found.replicas:
        _check_brokers(path, tuple(sorted(brokers)))
    rows = dict(enumerate(map(set, found.replicas)))
    for index, move in found.moves.items():
        listed = {*move.origin, *move.target} <= rows.get(index, set())
        if not (listed and move.origin and move.target and 0 < move.id <= found.revision):
            raise Malformed(f"{path}: partition {index} has an invalid reassignment {move}")
    for index, former in found.removed.items():
        if index not in rows or rows[index].intersection(former):
            raise Malformed(f"{path}: partition {index} has invalid former replicas {former}")
    return KafkaTopic(name, topic_id, *msgspec.structs.astuple(found)[1:])


def _check_brokers(path: str, brokers: tuple[BrokerId, ...]) -> None:
    ascending = all(one < other for one, other in pairwise(brokers))
    if not (ascending and 0 < len(brokers) <= REPLICAS_MAX and brokers[0] >= 0):
        raise Malformed(f"{path}: brokers {brokers}; expected 1 … {REPLICAS_MAX}, ascending")
