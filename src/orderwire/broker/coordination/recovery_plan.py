"""Merge the brokers' directory records and what is left in ZooKeeper into one set of metadata."""

from collections.abc import Mapping, Sequence
from typing import Literal

import msgspec
from msgspec.structs import replace

from orderwire.broker.coordination.directory import DirectoryRecord, PartitionState
from orderwire.broker.coordination.recovery import (
    RecoveryRefused,
    ReplicaSummary,
    rebuild_partition,
)
from orderwire.broker.metadata.topics import (
    INTERNAL_CONFIGS,
    INTERNAL_TOPICS,
    KafkaTopic,
    name_error,
)
from orderwire.broker.replication.settings import Mode
from orderwire.broker.replication.view import BrokerId, Move

PRODUCER_ID_GAP = 1_000_000_000
"""Producer ids skipped by a recovery. A reused id would make new records look like duplicates."""
_NO_RETENTION = {"retention.ms": "-1", "retention.bytes": "-1"}


class DirectorySummary(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that recovery needs from one data directory."""

    version: Literal[1] = 1
    path: str
    node_id: BrokerId
    record: DirectoryRecord
    replicas: dict[str, dict[int, ReplicaSummary]]
    """By topic id and partition."""
    hints: dict[str, KafkaTopic] = {}
    """Topics that are missing from the record but were identified from other files."""


class RecoveryPlan(msgspec.Struct, frozen=True):
    """The metadata to write, and what the operator needs to know about it."""

    metadata: DirectoryRecord
    records: dict[str, int]
    """Offsets stored for each topic id."""
    warnings: list[str]


def plan_recovery(
    directories: Sequence[DirectorySummary],
    zookeeper: DirectoryRecord,
    checkpoints: Mapping[str, int],
    *,
    names: Mapping[str, str],
    lost_brokers: Sequence[int] = (),
) -> RecoveryPlan:
    """Plan a recovery. `names` maps topic ids to names. Raises RecoveryRefused."""
    cluster_id = _cluster_id(directories, zookeeper)
    saved = [each.record for each in directories if each.record.directory_id]

    def history(record: DirectoryRecord) -> tuple[int, bool]:
        # What ZooKeeper has lost outranks whatever was written to it after a restore.
        return record.generation, record.checkpoint > checkpoints.get(record.directory_id, 0)

    sources = sorted([*saved, zookeeper], key=lambda each: (history(each), each.revision))[::-1]
    deleted = dict.fromkeys(key for source in sources for key in source.deleted)
    metadata = DirectoryRecord(
        cluster_id=cluster_id,
        generation=sources[0].generation + 1,
        deleted=list(deleted),
        security=sources[0].security,
        next_producer_id=max(each.next_producer_id for each in sources) + PRODUCER_ID_GAP,
    )
    plan = RecoveryPlan(metadata, {}, [])
    if not saved:
        plan.warnings.append(
            "these directories hold no copy of users and ACLs, so only those now in ZooKeeper"
            " remain; review them before clients connect"
        )
    known = {key: topic.name for each in saved for key, topic in each.topics.items()}
    for key in sorted((known.keys() & zookeeper.deleted) - {k for e in saved for k in e.deleted}):
        plan.warnings.append(
            f"ZooKeeper records the deletion of {known[key]}, so the brokers will delete its logs;"
            " to restore it from a backup, recover into an unused folder such as HOST:PORT/restored"
        )
    keys = [key for source in sources for key in reversed(source.topics)]
    keys += [key for each in directories for key in each.replicas]
    if unknown := sorted(set(names) - set(keys)):
        raise RecoveryRefused(f"no topic has the id {unknown[0]!r}; --dry-run lists the ids")
    taken: set[str] = set()
    for key in dict.fromkeys(key for key in keys if key not in deleted):
        topic = _merge_topic(key, sources, directories)
        name = names.get(key, topic.name)
        if name in taken and key not in names:
            name = f"{name[:200]}-recovered-{key}"
            plan.warnings.append(f"two topics are named {topic.name}; one becomes {name}")
        if (error := name_error(name)) or name in taken:
            raise RecoveryRefused(error or f"topic name {name!r} is in use; choose another")
        taken.add(name)
        topic = replace(topic, name=name)
        is_recorded = any(key in each.topics for each in saved)
        if not is_recorded and name in INTERNAL_TOPICS:
            topic = replace(topic, configs=topic.configs | INTERNAL_CONFIGS)
        elif not is_recorded:
            topic = replace(topic, configs=topic.configs | _NO_RETENTION)
            mode = topic.configs.get("orderwire.mode", Mode.ACTIVE_STANDBY.value)
            plan.warnings.append(
                f"no directory records the settings of {name}, so it runs as {mode} with retention"
                f" turned off; to rename it, run again with --topic-name {key}=NAME"
            )
        metadata.topics[key], metadata.partitions[key], plan.records[key] = topic, {}, 0
        for index in range(topic.partitions):
            states = [
                (history(source), state)
                for source in sources
                if (state := source.partitions.get(key, {}).get(index))
            ]
            states.sort(key=lambda pair: (pair[0], pair[1].position))
            _plan_partition(plan, topic, index, [state for _, state in states], directories)
    needed = {b for topic in metadata.topics.values() for row in topic.replicas for b in row}
    if missing := sorted(needed - {each.node_id for each in directories} - set(lost_brokers)):
        raise RecoveryRefused(
            f"brokers {missing} hold replicas and may have the newest records; add their"
            f" directories, or pass --lost-broker {missing[0]} if that disk is gone for good"
        )
    return plan


def _cluster_id(directories: Sequence[DirectorySummary], zookeeper: DirectoryRecord) -> str:
    paths: dict[int, str] = {}
    for each in directories:
        if each.node_id in paths:
            raise RecoveryRefused(
                f"{paths[each.node_id]} and {each.path} both belong to broker {each.node_id};"
                " pass one directory per broker"
            )
        paths[each.node_id] = each.path
    owners = {each.record.cluster_id: each.path for each in directories}
    owners.setdefault(zookeeper.cluster_id, "ZooKeeper")
    owners.pop("", None)
    if len(owners) != 1:
        found = ", ".join(f"{place} has {cluster}" for cluster, place in owners.items())
        raise RecoveryRefused(
            f"expected one cluster id, but {found or 'found none'}; pass the directories of one"
            " cluster, and either its ZooKeeper or an unused folder such as HOST:PORT/recovered"
        )
    return next(iter(owners))


def _merge_topic(
    key: str, sources: Sequence[DirectoryRecord], directories: Sequence[DirectorySummary]
) -> KafkaTopic:
    """Return the newest description, extended by every partition and replica found elsewhere."""
    versions = [source.topics[key] for source in sources if key in source.topics]
    versions = versions or [each.hints[key] for each in directories if key in each.hints]
    rows: dict[int, list[int]] = {}
    for version in versions:
        for index, brokers in enumerate(version.replicas):
            older = version.revision < versions[0].revision
            removed = versions[0].removed.get(index, ()) if older else ()
            rows.setdefault(index, []).extend(each for each in brokers if each not in removed)
    mode = Mode.ACTIVE_STANDBY
    for each in directories:
        for index, log in each.replicas.get(key, {}).items():
            rows.setdefault(index, []).append(each.node_id)
            mode = log.mode if mode is Mode.ACTIVE_STANDBY else mode
    if absent := sorted(set(range(len(rows))) - set(rows)):
        raise RecoveryRefused(
            f"no directory has topics/{key}/{absent[0]}; add the missing broker's directory, or"
            " create that folder in one of them to continue with an empty partition"
        )
    topic = versions[0] if versions else KafkaTopic(f"recovered-{key}", bytes.fromhex(key), 0)
    if not topic.replicas:
        topic = replace(topic, configs=topic.configs | {"orderwire.mode": mode.value})
    replicas = tuple(tuple(dict.fromkeys(rows[index])) for index in range(len(rows)))
    merged = replace(topic, partitions=len(replicas), replicas=replicas)
    revision = max((version.revision for version in versions), default=0)
    return _resume_moves(merged, topic, revision + 1) if revision else merged


def _resume_moves(merged: KafkaTopic, newest: KafkaTopic, revision: int) -> KafkaTopic:
    """Start the unfinished moves again, and move off the former replicas that still have a log.

    Such a log is deleted only after a leader has confirmed that the other replicas are in sync.
    """
    moves, removed = {}, {}
    for index, members in enumerate(merged.replicas):
        former = set(newest.removed.get(index, ()))
        if index in newest.moves:
            moves[index] = replace(newest.moves[index], id=revision)
        elif former.intersection(members):
            moves[index] = Move(revision, members, newest.replicas[index])
        if gone := former.difference(members):
            removed[index] = tuple(sorted(gone))
    return replace(merged, revision=revision, moves=moves, removed=removed)


def _plan_partition(
    plan: RecoveryPlan,
    topic: KafkaTopic,
    index: int,
    states: Sequence[PartitionState],
    directories: Sequence[DirectorySummary],
) -> None:
    """Add one partition to the plan. `states` has the preferred state last."""
    key = topic.topic_id.hex()
    holders = [each for each in directories if index in each.replicas.get(key, {})]
    logs = {each.node_id: each.replicas[key][index] for each in holders}
    state = PartitionState(-1, 0, tuple(sorted(map(BrokerId, topic.replicas[index]))))
    if states:
        state = replace(states[-1], epoch=max(each.epoch for each in states))
    saved = any(index in each.record.partitions.get(key, {}) for each in directories)
    if not set(state.isr) <= set(topic.replicas[index]):  # The state predates a reassignment.
        state, saved = replace(state, isr=tuple(sorted(map(BrokerId, topic.target(index))))), False
    trusted = saved and all(each.record.directory_id for each in holders)
    try:
        state = rebuild_partition(state, logs, trust_isr=trusted)
    except RecoveryRefused as error:
        raise RecoveryRefused(
            f"the replicas of {topic.name}-{index} have diverged: {error}. Move"
            f" topics/{key}/{index} out of the data directories whose version you do not want,"
            " and run this again"
        ) from None
    members = [logs[broker] for broker in state.isr if broker in logs]
    if state.epoch >= 0 and not state.unclean and not any(log.complete for log in members):
        plan.warnings.append(
            f"{topic.name}-{index} has no intact in-sync replica among brokers {list(state.isr)};"
            " it stays offline until an unclean leader election"
        )
    plan.metadata.partitions[key][index] = state
    plan.records[key] += max((log.end - log.start for log in members), default=0)
