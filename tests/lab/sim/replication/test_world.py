"""The world of replicas, with a replica as simple as can be."""

import pytest
from broker_harness.replication_crude import CrudeReplica

from orderwire.audit.replicated.invariants import by_invariant
from orderwire.base import Instant
from orderwire.broker.replication.effects import Effects
from orderwire.kafka.parts import Buffer
from orderwire_lab.sim.replication.clients import ProducerSettings, WorldSettings
from orderwire_lab.sim.replication.run import (
    ReplicationFaults,
    ReplicationRunSettings,
    run_replication,
)

CLIENTS = (
    ProducerSettings(batches=(1, 2) * 5, in_flight_max=3),
    ProducerSettings(batches=(1,) * 10, acks=1, idempotent=False),
)


def settings(**faults: int) -> ReplicationRunSettings:
    return ReplicationRunSettings(
        world=WorldSettings(producers=CLIENTS), faults=ReplicationFaults(**faults)
    )


@pytest.mark.parametrize("seed", range(20))
def test_a_partition_without_faults_converges(seed: int) -> None:
    outcome = run_replication(CrudeReplica, settings(), seed)
    assert outcome.breaches == []
    assert outcome.settled_ns is not None
    assert outcome.committed == outcome.acknowledged == 25
    assert not outcome.unsent


@pytest.mark.parametrize("seed", range(20))
def test_broken_links_violate_no_guarantee(seed: int) -> None:
    outcome = run_replication(CrudeReplica, settings(link_breaks=4, client_breaks=2), seed)
    assert by_invariant(outcome.breaches).keys() <= {"I8"}  # it is too simple to come back always


def test_the_same_seed_is_the_same_run() -> None:
    first, second = (
        run_replication(CrudeReplica, settings(link_breaks=3), 7).history for _ in range(2)
    )
    assert first == second


class Hasty(CrudeReplica):
    """Answers before anybody else has it."""

    def produce(
        self, token: int, connection: int, records: Buffer, acks: int, now: Instant
    ) -> Effects:
        return super().produce(token, connection, records, 1, now)


def test_a_replica_that_acknowledges_too_early_is_detected() -> None:
    found = by_invariant(run_replication(Hasty, settings(), 1).breaches)
    assert found.keys() == {"I1"}
