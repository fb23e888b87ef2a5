"""A leader waits longer only for members that have opened the replica and still acknowledge."""

import pytest
from broker_harness.replicated_world import ID, World

from orderwire.broker.replication.standby.messages import Here, Stored

ACKNOWLEDGEMENT = Stored(3, 1, 0, 0)


@pytest.fixture
def world():
    world = World("active-standby", partitions=2)
    for peer in (1, 2):
        world.broker.replicas.connected(peer, world.now)
    return world


def receive(world, index, source, message):
    world.now += 1
    world.broker.replicas.receive(ID, index, source, message, world.now)
    return world.now


def progress(world):
    """Wake partition 0, and return the time of the progress that its replica is notified of."""
    replica, reports, due = world.replica, [], [world.now + 1]
    replica.next_deadline = lambda: due[0] if due else None
    replica.congested = lambda at: reports.append(at) or []
    replica.wake = lambda _: due.clear() or []
    world.tell()
    world.wait(ns=1)
    assert not due
    return reports


def test_acknowledgements_of_another_partition_count(world):
    for peer in (1, 2):
        receive(world, 0, peer, Here(3))
    first = receive(world, 1, 1, ACKNOWLEDGEMENT)
    receive(world, 1, 2, Here(3))
    assert progress(world) == [], "broker 2 may have a stalled disk"
    receive(world, 1, 2, ACKNOWLEDGEMENT)
    assert progress(world) == [first]


def test_a_member_that_is_recovering_the_partition_gets_no_extension(world):
    for peer in (1, 2):
        receive(world, 0, peer, ACKNOWLEDGEMENT)
    world.broker.replicas.disconnected(2, world.now)
    assert progress(world)
    world.broker.replicas.connected(2, world.now)
    receive(world, 1, 2, ACKNOWLEDGEMENT)
    assert progress(world) == []
