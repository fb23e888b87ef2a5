"""Members stay in the ISR while their responses are queued behind data, but not indefinitely."""

import pytest
from broker_harness import replication_lanes
from broker_harness.replication_cores import CORES
from broker_harness.replication_lanes import Side, batch

from orderwire.base import NS_PER_S
from orderwire.broker.replication.leadership import CONGESTION_MAX_NS
from orderwire.broker.replication.settings import Mode

pytestmark = pytest.mark.paper("S004:R5")


@pytest.fixture(params=Mode, ids=lambda mode: mode.value)
def side(request, monkeypatch):
    monkeypatch.setattr(replication_lanes, "lane_replica", CORES[request.param])
    side = Side()
    side.settle()
    side.held = {(0, 2)}
    side.produce(0, batch("late"))
    return side


def congest(side, seconds):
    for _ in range(seconds):
        for replica in side.replicas:
            replica.congested(side.now)
        side.settle(NS_PER_S)


def test_a_member_behind_a_congested_link_stays_in_sync(side):
    congest(side, 10)
    assert side.znodes.isr == (0, 1, 2)
    side.held = set()
    side.settle()
    assert side.offset(side.token) == 0


def test_it_is_removed_one_timeout_after_the_link_has_stopped_moving(side):
    congest(side, 5)
    side.settle(NS_PER_S)
    assert side.znodes.isr == (0, 1)


def test_it_is_removed_if_the_congestion_lasts(side):
    congest(side, CONGESTION_MAX_NS // NS_PER_S + 3)
    assert side.znodes.isr == (0, 1)
