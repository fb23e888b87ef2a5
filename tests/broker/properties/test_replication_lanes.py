"""Lanes in the simulated world under drawn faults.  [S004:4.5]"""

import pytest
from broker_harness.replication_lanes import lane_replica
from broker_harness.replication_shapes import random_run, run_and_check
from sweeps import swept

from orderwire.base import NS_PER_MS
from orderwire.broker.replication.settings import Mode, ReplicationSettings
from orderwire_lab.sim.replication.clients import ProducerSettings, WorldSettings
from orderwire_lab.sim.replication.run import ReplicationFaults, ReplicationRunSettings

LANES = Mode.ACTIVE_ACTIVE_LANES


def under_load(
    *, acks: int = -1, idempotent: bool = True, replicas: int = 3
) -> ReplicationRunSettings:
    """Producers at every replica for as long as the faults last."""
    return ReplicationRunSettings(
        world=WorldSettings(
            replicas=replicas,
            producers=tuple(
                ProducerSettings(
                    acks=acks,
                    idempotent=idempotent,
                    batches=(1, 2) * 100,
                    in_flight_max=3,
                    any_replica=True,
                    home=home,
                )
                for home in range(3)
            ),
            consumers=1,
        ),
        replication=ReplicationSettings(
            min_insync_replicas=1, round_timeout_ns=60 * NS_PER_MS, message_bytes_max=400
        ),
        faults=ReplicationFaults(crashes=4, expiries=3, partings=4, pauses=3, link_breaks=3),
    )


@pytest.mark.parametrize("seed", [*range(12), *swept(range(1_000, 1_500))])
def test_random_runs(seed: int) -> None:
    run_and_check(lane_replica, random_run(seed, LANES), seed)


@pytest.mark.parametrize("acks", [1, -1])
@pytest.mark.parametrize("seed", [0, 1, *swept(range(100, 130))])
def test_faults_under_load(seed: int, acks: int) -> None:
    settings = under_load(acks=acks, idempotent=acks == -1, replicas=2 + seed % 3)
    outcome = run_and_check(lane_replica, settings, seed)
    assert not outcome.refused
    assert outcome.elections > 2
