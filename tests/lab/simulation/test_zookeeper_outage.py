"""Leaders serve without ZooKeeper under their followers' lease, and never after a successor."""

import pytest
from cluster_simulator.outage import LongOutage, Outages
from cluster_simulator.scenario import simulate
from sweeps import swept

from orderwire.broker.replication.settings import Mode

every_mode = pytest.mark.parametrize("mode", Mode, ids=lambda mode: mode.value)
LEASES = "orderwire.broker.replica_manager.leases.Leases"


def problems(mode, seed, seconds=15):
    return simulate(mode, seed, ["transactions"], seconds, kind=Outages).problems


@pytest.mark.parametrize("mode", Mode, ids=lambda mode: mode.value)
def test_every_kind_of_request_is_served_throughout_an_outage(mode):
    seconds = LongOutage.START_S + LongOutage.LENGTH_S + 2
    outcome = simulate(mode, 0, [], seconds, kind=LongOutage)
    assert outcome.problems == []
    assert not [line for line in outcome.timeline if "Deposed" in line]


@every_mode
@pytest.mark.parametrize("seed", [0, *swept(range(1, 100))])
def test_no_stale_leader_serves_when_zookeeper_returns_for_some_brokers(mode, seed):
    outcome = simulate(mode, seed, ["transactions"], 8, kind=Outages)
    assert outcome.problems == []
    if seed == 0:  # in the sweep, some outages are too short
        assert any("probed-0: Deposed" in line for line in outcome.timeline)


def lead_without_confirmation(patch):
    patch.setattr(f"{LEASES}.holds", lambda *_: True)


def contend_despite_a_promise(patch):
    patch.setattr(f"{LEASES}.postpones", lambda *_: False)


@pytest.mark.parametrize(
    ("mutate", "first"), [(lead_without_confirmation, 1), (contend_despite_a_promise, 0)]
)
def test_a_mutant_is_caught(monkeypatch, mutate, first):
    """The search begins with `first`, a seed that is known to expose the mutant."""
    mutate(monkeypatch)
    seeds = [*range(first, 40), *range(first)]
    found = (each for seed in seeds for each in problems(Mode.ACTIVE_STANDBY, seed, 8))
    assert any(each.startswith("stale leader") and "acks=1" in each for each in found)
