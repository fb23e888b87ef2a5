"""What a broker serves while its ZooKeeper session is in doubt."""

import pytest
from broker_harness.replicated_world import ALL, ID, World
from msgspec.structs import replace

from orderwire.broker.replica_manager.leases import LEASE_NS, PROMISE_NS, RENEW_NS, read_claims
from orderwire.broker.replication.effects import ChangeIsr, Elect
from orderwire.kafka.error_codes import ErrorCode


class Outage(World):
    def __init__(self, states=("ok", "ok", "ok"), isr=ALL, configs=(), **options):
        super().__init__("active-standby", **options)
        self.asked, self.effects = {}, []
        self.cluster.ask = lambda to, *rest: self.asked.update({to: rest[-2:]})
        self.cluster.carry_out = lambda _topic, _index, effect: self.effects.append(effect)
        self.cluster.now = lambda: self.now
        self.cluster.sure = False
        self.replica.view = replace(self.replica.view, isr=isr)
        topic = self.partition.of
        self.broker.topic_changed(replace(topic, configs=topic.configs | dict(configs)), self.now)
        self.manager = self.broker.replicas
        self.manager.disks_changed(dict(enumerate(states)), self.now)
        self.manager.session_in_doubt(True)
        self.wait(0)

    def grant(self, *followers):
        for each in followers or list(self.asked):
            done, detail = self.asked.pop(each)
            done(len(read_claims(detail)))

    @property
    def confirmed(self):
        return self.manager.is_confirmed(self.partition)


def test_a_lease_needs_every_in_sync_replica_and_counts_from_the_request():
    world = Outage()
    world.grant(1)
    assert not world.confirmed
    world.now += LEASE_NS - 1
    world.grant(2)
    assert world.confirmed
    world.now += 1  # as after a pause: no timer has run yet
    assert not world.confirmed


def test_a_broken_connection_ends_a_lease():
    world = Outage()
    world.grant()
    world.manager.disconnected(2, world.now)
    assert not world.confirmed


def test_a_replica_that_may_have_joined_the_isr_must_promise_too():
    world = Outage(isr=ALL[:2])
    world.grant()
    assert world.confirmed
    world.tell(ChangeIsr(ALL, 5, 3))
    assert not world.confirmed
    world.wait(RENEW_NS)
    world.grant()
    assert world.confirmed


@pytest.mark.parametrize(
    "options",
    [
        {"configs": {"orderwire.coordination": "zookeeper"}},
        {"configs": {"unclean.leader.election.enable": "true"}, "isr": ALL[:2]},
    ],
)
def test_no_lease_where_promises_are_not_enough(options):
    world = Outage(**options)
    assert 2 not in world.asked
    world.grant()
    assert not world.confirmed


def test_one_refused_partition_does_not_cost_the_others_their_lease():
    world = Outage(partitions=2)
    world.asked.pop(1)[0](0)
    world.wait(0)
    world.grant()
    assert not world.confirmed
    assert world.manager.is_confirmed(world.broker.partition("t", 1))


def test_a_leader_does_not_resign_for_an_election_that_cannot_be_held():
    world = Outage()
    world.grant()
    world.manager.connected(1, world.now)
    world.replica.view = replace(world.replica.view, preferred=1)
    refused = world.manager.questions.hand_over(world.partition, world.now)
    assert refused.error is ErrorCode.PREFERRED_LEADER_NOT_AVAILABLE
    assert world.replica.given == []


@pytest.mark.parametrize(
    ("epoch", "original", "granted"), [(3, 1, 1), (2, None, 1), (3, None, 0), (4, 1, 0), (4, 2, 0)]
)
def test_a_follower_grants_only_an_epoch_that_has_not_ended(epoch, original, granted):
    world = Outage(original=1)
    world.cluster.of = replace(world.cluster.of, epoch=epoch, original=original)
    assert world.manager.leases.grant(1, [(ID, 0, 3, True)], world.now) == granted
    assert world.confirmed == bool(granted)


def test_a_follower_contends_when_its_promise_has_ended():
    world = Outage(original=1)
    world.manager.leases.grant(1, [(ID, 0, 3, False)], world.now)
    assert not world.confirmed, "its leader has no lease yet"
    world.tell(Elect(3))
    world.wait(PROMISE_NS - 1)
    assert world.effects == []
    world.wait(ns=1)
    assert world.effects == [Elect(3)]
