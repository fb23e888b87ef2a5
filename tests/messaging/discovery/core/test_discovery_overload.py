"""Participants on an overloaded host do not add load by their timeouts. [FDP/1 R20]"""

from functools import partial

import pytest
from protocol_harness.discovery_runs import MS, S, exact_within, random_delay

from orderwire.messaging.discovery.core.commands import Ended
from orderwire.messaging.discovery.core.messages import Join, Sync
from orderwire.messaging.discovery.core.settings import PATIENCE_NS_MAX, BootstrapSettings
from orderwire.messaging.discovery.domain_settings import LIVE_SETTINGS
from orderwire_lab.sim.discovery.world import SERVER, DiscoveryWorld

MEMBERS = 32
NOTICED_NS = LIVE_SETTINGS.fail_ns * 5 // 4


class LoadedWorld(DiscoveryWorld):
    """Every timer is `late_ns` late, and messages take up to twice as long."""

    def __init__(self, late_ns):
        self.late_ns = late_ns
        thousandths = random_delay(0, 1, 2_000)

        def delay_ns(source, to):
            return MS + self.late_ns * thousandths(source, to) // 1_000

        super().__init__(LIVE_SETTINGS, BootstrapSettings(), 0, delay_ns, record=True)
        self.ended = []
        self.listeners.append(self._note)
        self.server_up()
        for at in range(MEMBERS):
            self.start(f"p{at}", b"%d" % at)

    def _note(self, now, address, indication):
        if isinstance(indication, Ended):
            self.ended.append(indication.id)

    def _fire(self, process, due):
        self.at(self.world.now_ns + self.late_ns, partial(super()._fire, process, due))

    def run_for(self, duration_ns):
        self.run(self.world.now_ns + duration_ns)

    def count(self, kind):
        return sum(isinstance(each.message, kind) for each in self.posted)


def test_a_start_under_load_repeats_no_joins_and_expires_nobody():
    world = LoadedWorld(late_ns=2_500 * MS)
    world.run_for(60 * S)
    assert world.count(Join) <= MEMBERS * (MEMBERS - 1)
    assert world.ended == []
    assert world.faults_of_views() == []


@pytest.mark.parametrize(
    ("late_ns", "crashes", "within_ns"),
    [
        (10 * MS, 8, NOTICED_NS),
        (100 * MS, 2, NOTICED_NS + S),
        (S // 2, 1, 3 * NOTICED_NS),
        (200 * MS, 8, 3 * NOTICED_NS),
    ],
    ids=["idle", "few under light load", "one under heavy load", "many under load"],
)
def test_crashes_are_still_noticed(late_ns, crashes, within_ns):
    world = LoadedWorld(late_ns)
    assert exact_within(world, 10 * S, 500 * MS) is not None
    crashed = {world.nodes()[f"p{at}"].id for at in range(crashes)}
    for at in range(crashes):
        world.crash(f"p{at}", silent=True)
    world.run_for(within_ns)
    assert world.faults_of_views() == []
    assert set(world.ended) == crashed


def test_a_crash_is_noticed_under_lasting_load():
    world = LoadedWorld(late_ns=0)
    assert exact_within(world, 10 * S, 500 * MS) is not None
    world.late_ns = 3 * S
    world.run_for(30 * S)
    crashed = world.nodes()["p0"].id
    world.crash("p0", silent=True)
    world.run_for(PATIENCE_NS_MAX + 3 * NOTICED_NS)
    assert not any(crashed in each.live() for each in world.nodes().values())
    assert set(world.ended) == {crashed}


def test_a_member_that_has_expired_everybody_does_not_connect_to_everybody():
    world = LoadedWorld(late_ns=0)
    assert exact_within(world, 10 * S, 500 * MS) is not None
    world.partition({"p0"})
    world.run_for(NOTICED_NS)
    assert world.nodes()["p0"].live() == {}
    world.heal()
    world.posted.clear()
    assert exact_within(world, 10 * S, 500 * MS) is not None
    posted = [each for each in world.posted if each.source == "p0" and each.to != SERVER]
    assert len({each.to for each in posted if isinstance(each.message, Sync)}) <= MEMBERS // 3
