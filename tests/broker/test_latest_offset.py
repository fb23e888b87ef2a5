"""The end of a partition, as clients see it, never decreases after an election or a restart."""

from typing import Any

import pytest
from broker_harness.logs import batch
from broker_harness.nodes import decode, fetch_request
from broker_harness.replicated_world import ALL, World

from orderwire.base import ms
from orderwire.broker.replication.effects import Advance
from orderwire.broker.replication.view import PartitionView
from orderwire.broker.requests.offsets import EARLIEST, LATEST, MAX_TIMESTAMP
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.list_offsets import (
    ListOffsetsPartition,
    ListOffsetsRequest,
    ListOffsetsTopic,
)

MODES = ["active-standby", "active-active", "active-active-lanes"]


def listed(world: World, timestamp: int) -> Any:
    topic = ListOffsetsTopic("t", [ListOffsetsPartition(0, -1, timestamp)])
    _, reply = world.send(ApiKey.LIST_OFFSETS, 7, ListOffsetsRequest(-1, 0, [topic]))
    return decode(ApiKey.LIST_OFFSETS, 7, reply).topics[0].partitions[0]


@pytest.mark.parametrize("timestamp", [LATEST, MAX_TIMESTAMP, 0])
def test_new_leader_withholds_offsets_until_its_high_watermark_is_current(timestamp: int) -> None:
    world = World("active-standby")
    world.replica.fill(3)
    assert listed(world, LATEST).offset == 0  # uncommitted records of the leader's own epoch
    world.replica.view = PartitionView(4, ALL[0], ALL, 6, ALL)
    assert listed(world, timestamp).error_code == ErrorCode.LEADER_NOT_AVAILABLE
    assert listed(world, EARLIEST).offset == 0
    world.tell(Advance(3))
    assert listed(world, timestamp).error_code == ErrorCode.NONE
    assert listed(world, LATEST).offset == 3


def fetched(reply):
    return decode(ApiKey.FETCH, 10, reply).responses[0].partitions


def start_fetch(world, *places):
    return world.send(ApiKey.FETCH, 10, fetch_request("t", places, wait_ms=100))


def after(event, mode, leader=0):
    """Return a broker that has three records, and knows of only one that it is committed."""
    world = World(mode, leader, partitions=2, records_on_disk=3 if event == "restart" else 0)
    if event != "restart":
        world.replica.fill(3)
    if event == "election":
        world.replica.view = PartitionView(4, ALL[leader], ALL, 6, ALL)
    if event == "loss of the leader":
        world.replica.view = PartitionView(3, None, ALL, 5, ALL)
    world.tell(Advance(1))
    return world


@pytest.mark.parametrize("leader", [0, 1])
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("event", ["restart", "election", "loss of the leader"])
def test_a_stale_high_watermark_is_not_reported_as_the_end(event, mode, leader):
    world = after(event, mode, leader)
    assert listed(world, LATEST).error_code != ErrorCode.NONE
    assert fetched(start_fetch(world, (0, 0))[1])[0].records

    token, _ = start_fetch(world, (0, 1))
    world.wait(ms(100))
    assert fetched(world.late[token])[0].error_code == ErrorCode.NOT_LEADER_OR_FOLLOWER
    assert world.late[token].delay_ns > 0

    token, _ = start_fetch(world, (0, 1))
    world.tell(Advance(3))
    assert fetched(world.late[token])[0].records

    token, _ = start_fetch(world, (0, 3))
    world.wait(ms(100))
    (end,) = fetched(world.late[token])
    assert (end.error_code, end.high_watermark) == (ErrorCode.NONE, 3)


def test_a_stale_partition_neither_ends_nor_delays_the_records_of_another():
    world = after("restart", "active-standby")
    world.replicas[1].fill(1)
    world.tell(Advance(1), index=1)
    _, reply = start_fetch(world, (0, 1), (1, 0))
    stale, other = fetched(reply)
    assert stale.error_code == ErrorCode.NOT_LEADER_OR_FOLLOWER
    assert other.records
    assert reply.delay_ns == 0


@pytest.mark.parametrize("leader", [0, 1])
@pytest.mark.parametrize("mode", MODES)
def test_records_that_are_being_replicated_cause_no_error(mode, leader):
    world = after("write", mode, leader)
    token, _ = start_fetch(world, (0, 1))
    world.wait(ms(100))
    (end,) = fetched(world.late[token])
    assert (end.error_code, end.high_watermark) == (ErrorCode.NONE, 1)


def test_truncated_records_do_not_withhold_the_end():
    world = after("restart", "active-standby")
    world.replica.view = PartitionView(4, ALL[0], ALL, 6, ALL)
    world.replica.log.truncate(1, 0)
    world.replica.log.append(batch(b"new"), 4, 0)
    assert listed(world, LATEST).offset == 1
