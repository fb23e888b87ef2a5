"""A status report that predates a finished move is requested again."""

import asyncio

import pytest
from msgspec.structs import replace

from orderwire.broker.cluster import status
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replication.view import Move

DURING, AFTER = [3, 0, 2, 1], [3, 0, 2]
MOVING = replace(
    KafkaTopic("t", b"t" * 16, 1, {}, (tuple(DURING),)), moves={0: Move(1, (0, 2, 1), tuple(AFTER))}
)
FINISHED = MOVING.with_replicas([tuple(AFTER)], moves={})


@pytest.mark.parametrize(
    ("topic", "late_reports", "shown"),
    [(FINISHED, 2, AFTER), (MOVING, 2, DURING), (FINISHED, 1_000, DURING)],
    ids=["finished", "still moving", "a broker without ZooKeeper"],
)
def test_a_removed_replica_is_not_shown(monkeypatch, topic, late_reports, shown):
    reports = iter([DURING] * late_reports + [AFTER])

    async def ask_status(address, tls):
        return {"partitions": [{"topic": "t", "partition": 0, "replicas": next(reports)}]}

    monkeypatch.setattr(status, "ask_status", ask_status)
    monkeypatch.setattr(status, "_REPEAT_S", 0)
    report = asyncio.run(status.query_current_status("broker", {"t": topic}))
    assert report["partitions"][0]["replicas"] == shown
