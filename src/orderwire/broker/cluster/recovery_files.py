"""Read a stopped broker's data directory for recovery, and convert a standalone one."""

import contextlib
import re
import secrets
import time
from pathlib import Path
from random import SystemRandom
from urllib.parse import quote

import msgspec
from msgspec.structs import replace

from orderwire.base import NS_PER_MS, RemoteProtocolError, parsed
from orderwire.base.parsing import UNREADABLE
from orderwire.broker.cluster.dynamic_config import DYNAMIC_PATH
from orderwire.broker.consumer_groups.group_model import DurableRecord, GroupDeleted, OffsetDeleted
from orderwire.broker.consumer_groups.journal import GroupJournal
from orderwire.broker.consumer_groups.log_records import decode_record, encode_record
from orderwire.broker.coordination.directory import RECORD_VERSION, DirectoryRecord, PartitionState
from orderwire.broker.coordination.layout import CONFIG, USERS
from orderwire.broker.coordination.recovery import RecoveryRefused, summarize_replica
from orderwire.broker.coordination.recovery_plan import DirectorySummary
from orderwire.broker.internal_topics import standalone_topic
from orderwire.broker.log import DiskStorage, LogConfig, MemoryStorage, PartitionLog, Refused
from orderwire.broker.metadata.cluster import GROUPS_TOPIC, group_partition
from orderwire.broker.metadata.dynamic_config import DYNAMIC_FILE
from orderwire.broker.metadata.topics import (
    INTERNAL_CONFIGS,
    INTERNAL_TOPICS,
    KafkaTopic,
    TopicSettings,
    TopicStore,
)
from orderwire.broker.replication.durable_state import DurableState
from orderwire.broker.replication.settings import Mode
from orderwire.broker.replication.view import BrokerId
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.storage.files import (
    is_standalone,
    partition_directories,
    read_record,
    write_record,
)
from orderwire.broker.wire.records import build_batch, read_records
from orderwire.kafka.codec import MALFORMED

_SAMPLE_BYTES = 2 << 20
"""How much of a segment is read to recognise the offsets topic."""


class _BrokerFile(msgspec.Struct):
    cluster_id: str
    next_producer_id: int


class _SecurityFile(msgspec.Struct):
    secret: bytes
    users: dict[str, msgspec.Raw]
    rules: msgspec.Raw


class StoppedDirectory:
    """A data directory that the caller has locked. Only `prepare` writes to it."""

    def __init__(self, path: Path, node_id: int | None, replication: int) -> None:
        """`replication` is the replication factor that a standalone broker's topics grow to."""
        self.path = path
        record = read_record(path)
        self.standalone = record is None and is_standalone(path)
        me = self._node_id(record, node_id)
        file = path / "broker.json"
        decode = msgspec.json.Decoder(_BrokerFile).decode
        own = parsed(decode, file.read_bytes(), f"{file} is corrupt", RecoveryRefused)
        self.own_cluster_id = own.cluster_id
        """The id that the broker reports when it runs standalone."""
        topics = list(TopicStore(DiskStorage(path), TopicSettings(), SystemRandom()))
        if self.standalone:
            record = self._first_record(own, topics, me, replication)
        self.summary = DirectorySummary(
            path=str(path),
            node_id=me,
            record=record or DirectoryRecord(cluster_id=""),
            replicas={},
            hints={topic.topic_id.hex(): topic for topic in topics},
        )
        self.unreplicated: set[Path] = set()
        """Partitions written by a standalone broker, which `prepare` turns into replicas."""
        stored = partition_directories(path)
        if self.standalone:  # The offsets topic has no directories yet.
            for key, states in self.summary.record.partitions.items():
                wanted = {index: path / "topics" / key / str(index) for index in states}
                stored.setdefault(key, {}).update(wanted)
        for key, partitions in stored.items():
            self._read_topic(key, partitions)

    def _node_id(self, record: DirectoryRecord | None, given: int | None) -> BrokerId:
        recorded = None if record is None else record.node_id
        if None not in (recorded, given) and recorded != given:
            raise RecoveryRefused(
                f"{self.path} belongs to broker {recorded}, not --node-id {given}"
            )
        named = re.fullmatch(r"broker-([0-9]{1,9})", self.path.name)
        default = BrokerSettings().node_id if self.standalone else None
        for node_id in (recorded, given, int(named[1]) if named else default):
            if node_id is not None:
                return BrokerId(node_id)
        raise RecoveryRefused(
            f"{self.path} does not record its node id; pass one --node-id for each --data"
        )

    def _read_topic(self, key: str, partitions: dict[int, Path]) -> None:
        summary = self.summary
        for index, path in partitions.items():
            log = summarize_replica(DiskStorage(path) if path.exists() else MemoryStorage())
            if self.standalone or (log.end and not any(path.glob(f"{DurableState.NAME}*"))):
                self.unreplicated.add(path)
                log = replace(log, complete=True)
            summary.replicas.setdefault(key, {})[index] = log
        unnamed = key not in summary.record.topics and key not in summary.hints
        if unnamed and any(map(_holds_group_records, partitions.values())):
            summary.hints[key] = KafkaTopic(GROUPS_TOPIC, bytes.fromhex(key), 0, INTERNAL_CONFIGS)

    def _first_record(
        self, own: _BrokerFile, topics: list[KafkaTopic], me: BrokerId, replication: int
    ) -> DirectoryRecord:
        """Describe a standalone broker as a cluster of one, keeping its cluster and topic ids."""
        for topic in topics:
            if topic.name in INTERNAL_TOPICS and (
                topic.topic_id != standalone_topic(topic.name, own.cluster_id).topic_id
            ):
                raise RecoveryRefused(
                    f"{self.path} has a client's topic named {topic.name}, which is reserved; start"
                    " the standalone broker once to rename it"
                )
        record = DirectoryRecord(
            version=RECORD_VERSION,
            cluster_id=own.cluster_id,
            node_id=me,
            directory_id=secrets.token_hex(16),
            checkpoint=1,
            next_producer_id=own.next_producer_id,
        )
        if not any(topic.name == GROUPS_TOPIC for topic in topics):
            # A fixed id lets an interrupted conversion be repeated.
            groups = standalone_topic(GROUPS_TOPIC, own.cluster_id)
            topics = [*topics, replace(groups, partitions=BrokerSettings().group_partitions)]
        for topic in topics:
            key, count = topic.topic_id.hex(), topic.partitions
            configs = topic.configs | {"orderwire.mode": Mode.ACTIVE_STANDBY.value}
            record.topics[key] = replace(
                topic, configs=configs, replicas=((me,),) * count, replication=replication
            )
            record.partitions[key] = dict.fromkeys(range(count), PartitionState(0, 0, (me,)))
        if (file := self.path / "security.json").exists():
            decode = msgspec.json.Decoder(_SecurityFile).decode
            found = parsed(decode, file.read_bytes(), f"{file} is corrupt", RecoveryRefused)
            record.security = {
                f"{CONFIG}/secret": found.secret,
                f"{CONFIG}/acls": bytes(found.rules),
                **{f"{USERS}/{quote(n, safe='')}": bytes(v) for n, v in found.users.items()},
            }
        if (file := self.path / DYNAMIC_FILE).exists():
            record.security[DYNAMIC_PATH] = file.read_bytes()
        return record

    def prepare(self) -> None:
        """Make standalone logs usable as replicas. The record, written last, commits this."""
        for path in sorted(self.unreplicated):
            _adopt(path, [])
        if not self.standalone:
            return
        record = self.summary.record
        key, topic = next(each for each in record.topics.items() if each[1].name == GROUPS_TOPIC)
        shards: dict[int, list[DurableRecord]] = {}
        for each in GroupJournal(DiskStorage(self.path)).recover():
            shards.setdefault(group_partition(each.group_id, topic.partitions), []).append(each)
        for index, records in shards.items():
            _adopt(self.path / "topics" / key / str(index), records)
        write_record(self.path, record)


def _adopt(path: Path, records: list[DurableRecord]) -> None:
    """Append group records to a log, and mark the whole log as committed."""
    storage, now_ms = DiskStorage(path), time.time_ns() // NS_PER_MS
    config = LogConfig(max_message_bytes=int(INTERNAL_CONFIGS["max.message.bytes"]))
    with contextlib.closing(PartitionLog.open(storage, config, now_ms, cuts_damage=False)) as log:
        for record in records:
            batch = build_batch([replace(encode_record(record), timestamp=now_ms)])
            if isinstance(result := log.append(batch, 0, now_ms), Refused):
                raise RecoveryRefused(f"cannot copy group {record.group_id!r}: {result.message}")
    state = DurableState(storage)
    state.note_high_watermark(log.end_offset)
    state.clear_blank()


def _holds_group_records(partition: Path) -> bool:
    for segment in sorted(partition.glob("*.log"))[:1]:
        with (
            segment.open("rb") as file,
            contextlib.suppress(RemoteProtocolError, *UNREADABLE, *MALFORMED),
        ):
            for record in read_records(file.read(_SAMPLE_BYTES)):
                # Another topic's key could resemble that of a tombstone.
                if not isinstance(decode_record(record), GroupDeleted | OffsetDeleted):
                    return True
    return False
