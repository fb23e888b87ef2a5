"""When a broker takes its replicas off a bad disk, and what the others do about it."""

from types import SimpleNamespace

import pytest
from broker_harness.replicated_world import ALL, ID, World
from msgspec.structs import replace

from orderwire.broker.metadata.cluster import Question
from orderwire.broker.replica_manager.disk_health import (
    FULL_GRACE_NS,
    RECOVERED_GRACE_NS,
    DiskState,
)
from orderwire.broker.replica_manager.suspended_replicas import LEADERLESS_NS
from orderwire.broker.replication.effects import Evict, ReportEvent, Resign


class Disks(World):
    def __init__(self, *states, **options):
        super().__init__("active-standby", **options)
        self.effects, self.breaks = [], []
        self.cluster.carry_out = lambda _topic, _index, effect: self.effects.append(effect)
        self.cluster.break_links = lambda: self.breaks.append(self.now)
        self.manager = self.broker.replicas
        topic = self.broker.topics.get("t")
        configs = topic.configs | {"min.insync.replicas": "2"}
        self.broker.topic_changed(replace(topic, configs=configs), self.now)
        for other in ALL[1:]:
            self.manager.connected(other, self.now)
        self.manager.disks_changed(dict(enumerate(states)), self.now)

    def hang(self):
        self.manager.own_disk_changed(DiskState.HUNG, self.now)

    def check(self, after_ns=0, *, full=False):
        self.now += after_ns
        self.manager.check_space(self.now, full=full)

    def requests(self):
        return [each for each in self.effects if not isinstance(each, ReportEvent)]

    @property
    def is_open(self):
        return self.broker.partition("t", 0) is not None


def test_a_hung_leader_resigns_notifies_the_others_and_reopens_when_it_recovers():
    world = Disks("ok", "ok", "ok")
    world.hang()
    assert not world.is_open
    assert world.requests() == [Resign(3)]
    assert world.cluster.answer(Question.OFFLINE, 0) == [1, 2]
    world.check()
    assert world.requests() == [Resign(3)] * 2, "the first may have been lost"
    world.manager.disconnected(1, world.now)
    world.manager.connected(1, world.now)
    assert world.cluster.answer(Question.OFFLINE, 0) == [1]
    assert not world.breaks
    world.manager.own_disk_changed(DiskState.OK, world.now)
    world.check()
    world.manager.lost.links_broken(world.now)
    assert world.is_open


@pytest.mark.parametrize(
    "others", [("ok", "slow"), ("slow", "slow"), ("ok", "full"), ("hung", "hung"), ("ok",)]
)
def test_a_hung_leader_stays_unless_the_others_can_accept_writes(others):
    world = Disks("ok", *others)
    world.hang()
    assert world.is_open
    assert world.requests() == []


def test_disks_that_recover_one_after_the_other_cause_no_election():
    world = Disks("hung", "hung", "hung")
    world.hang()
    world.manager.disks_changed({0: "hung", 1: "ok", 2: "ok"}, world.now)
    world.check(RECOVERED_GRACE_NS - 1)
    assert world.is_open
    world.check(1)
    assert world.requests() == [Resign(3)]


def test_a_hung_leader_stays_while_no_successor_can_be_elected():
    world = Disks("ok", "ok", "ok")
    world.cluster.sure = False
    world.hang()
    assert world.is_open


def test_a_replica_returns_for_good_if_the_others_elect_no_leader():
    world = Disks("ok", "ok", "ok")
    world.hang()
    world.cluster.of = replace(world.cluster.of, original=None)
    world.check()
    assert not world.breaks
    world.check(LEADERLESS_NS)
    world.manager.lost.links_broken(world.now)
    world.check()
    assert world.is_open


def test_a_full_leader_resigns_after_the_grace_period():
    world = Disks("ok", "ok", "ok")
    world.broker.space = SimpleNamespace(full=object(), exhausted=False)
    world.check(full=True)
    world.check(FULL_GRACE_NS - 1, full=True)
    assert world.is_open
    world.check(1, full=True)
    assert world.requests() == [Resign(3)]


@pytest.mark.parametrize(
    ("states", "expected"),
    [(("ok", "hung", "ok"), [Evict(1)]), (("ok", "slow", "ok"), []), (("slow", "hung", "ok"), [])],
)
def test_followers_remove_a_hung_leader(states, expected):
    assert Disks(*states, original=1).requests() == expected


def test_an_offline_replica_is_ignored_until_the_next_connection():
    world = Disks("ok", "ok", "ok")
    heard = world.replica.heard
    heard.clear()
    world.manager.peer_closed(ID, 0, 2, world.now)
    world.manager.receive(ID, 0, 2, Resign(0), world.now)
    assert heard == [("disconnected", 2)]
    world.manager.disconnected(2, world.now)
    world.manager.connected(2, world.now)
    world.manager.receive(ID, 0, 2, Resign(0), world.now)
    assert heard[-2:] == [("connected", 2), (Resign(0), 2)]


def test_a_hung_broker_does_not_delay_a_first_election():
    world = Disks("ok", "ok", "ok", is_read=False)
    world.hang()
    world.cluster.is_read = True
    world.cluster.of = replace(world.cluster.of, epoch=-1, original=None)
    world.check()
    assert not world.is_open
    assert world.cluster.answer(Question.OFFLINE, 0) == [1, 2]
