"""The reference service keeps equal books through kills, freezes and partitions."""

import pytest
from service_harness.faults import play_rounds
from service_harness.service import running_service
from sweeps import swept

pytestmark = [pytest.mark.network, pytest.mark.serial]


@pytest.mark.needs("root")
@pytest.mark.parametrize("rounds", [5, *swept([50])])
def test_replicas_and_a_replay_agree_and_the_audit_is_valid(rounds, tmp_path):
    with running_service(tmp_path, rate=30) as service:
        play_rounds(service, rounds, seed=rounds)
        counts = service.finish()
    assert 100 < counts["confirmed"] <= counts["applied"] <= counts["written"]
