"""Merging directory records, logs and a stale ZooKeeper into a recovery plan."""

from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from orderwire.broker.coordination.directory import DirectoryRecord, PartitionState, decode_record
from orderwire.broker.coordination.recovery import RecoveryRefused
from orderwire.broker.coordination.recovery_plan import (
    DirectorySummary,
    RecoveryPlan,
    plan_recovery,
)
from orderwire.broker.replication.view import BrokerId, Loss

DATA = Path(__file__).parent / "data"
KEY, DELETED, OTHER = "0a" * 16, "0b" * 16, "0c" * 16
RECORD = decode_record((DATA / "cluster-v2.json").read_bytes(), "fixture")
(LAGGING,) = msgspec.json.decode(
    (DATA / "recovery-summary-v1.json").read_bytes(), type=list[DirectorySummary]
)
TOPIC = RECORD.topics[KEY]
EMPTY = DirectoryRecord(cluster_id="")


def directory(node: int, record: DirectoryRecord = RECORD, **log: Any) -> DirectorySummary:
    replicas = {KEY: {0: replace(LAGGING.replicas[KEY][0], **log)}}
    return DirectorySummary(
        path=f"b{node}", node_id=BrokerId(node), record=record, replicas=replicas
    )


def plan(*found: DirectorySummary, zookeeper: DirectoryRecord = EMPTY, **more: Any) -> RecoveryPlan:
    return plan_recovery(found, zookeeper, {}, **{"names": {}, **more})


def test_the_disks_outrank_a_restored_zookeeper_that_has_moved_on() -> None:
    stale = DirectoryRecord(
        cluster_id="one",
        revision=999,
        topics={
            KEY: replace(TOPIC, configs={"retention.ms": "1"}),
            DELETED: replace(TOPIC, name="deleted", topic_id=bytes.fromhex(DELETED)),
            OTHER: replace(TOPIC, topic_id=bytes.fromhex(OTHER)),
        },
        partitions={KEY: {0: PartitionState(500, 9, (BrokerId(1),))}},
        security={"/orderwire/config/users/removed": b"{}"},
    )
    found = plan(directory(0, end=9), directory(1), zookeeper=stale).metadata
    assert [each.name for each in found.topics.values()] == ["orders", f"orders-recovered-{OTHER}"]
    assert found.topics[KEY].configs == {"retention.ms": "-1"}
    state = found.partitions[KEY][0]
    assert (state.isr, state.losses) == ((0,), (Loss(1, 4, 6, True),))
    assert state.epoch > 500
    assert found.security == {"/orderwire/config/acls": b"[]"}
    assert found.next_producer_id > 2_000


def test_version_1_directories_are_recovered_from_their_logs() -> None:
    found = plan(directory(0, LAGGING.record, end=9), LAGGING, names={KEY: "named"})
    topic = found.metadata.topics[KEY]
    assert (topic.name, topic.replicas) == ("named", ((0, 1),))
    assert topic.configs["orderwire.mode"] == "active-active-lanes"
    assert topic.configs["retention.ms"] == "-1"
    assert found.metadata.partitions[KEY][0].isr == (0,)
    assert "users and ACLs" in found.warnings[0]


def test_a_lost_broker_must_be_named() -> None:
    with pytest.raises(RecoveryRefused, match="--lost-broker 0"):
        plan(directory(1))
    assert "no intact in-sync replica" in plan(directory(1), lost_brokers=[0]).warnings[0]


@pytest.mark.parametrize(
    ("other", "message"),
    [
        (directory(1, end=9, committed=9), "diverged"),
        (directory(1, committed=0, first_batches={2: (0, 78)}), "diverged"),
        (directory(0), "both belong to broker 0"),
        (directory(1, replace(RECORD, cluster_id="two")), "expected one cluster id"),
    ],
)
def test_conflicting_directories_are_refused(other: DirectorySummary, message: str) -> None:
    with pytest.raises(RecoveryRefused, match=message):
        plan(directory(0), other)


@pytest.mark.parametrize(
    ("state", "logs"),
    [
        pytest.param({"isr": (0, 1)}, [{}, {"end": 9, "committed": 9}], id="known commits"),
        pytest.param({"isr": (0, 1)}, [{}, {"end": 9}], id="an outdated high watermark"),
        pytest.param(
            {"isr": (0, 1)},
            [{}, {"end": 9, "committed": 9, "complete": False}],
            id="a replica that is catching up",
        ),
        pytest.param(
            {"isr": (0,), "unclean": True},
            [{}, {"end": 9, "committed": 9}],
            id="an unfinished unclean election",
        ),
    ],
)
def test_a_replica_that_lacks_records_of_another_does_not_stay_in_sync(
    state: dict[str, Any], logs: list[dict[str, Any]]
) -> None:
    record = replace(RECORD, partitions={KEY: {0: replace(RECORD.partitions[KEY][0], **state)}})
    found = plan(*(directory(node, record, **log) for node, log in enumerate(logs)))
    assert found.metadata.partitions[KEY][0].isr == (1,)
