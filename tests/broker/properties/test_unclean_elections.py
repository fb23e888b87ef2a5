"""The whole in-sync set is gone, and another replica is put in its place: what was committed behind
its S is lost, and told; all else holds.  [S004:4.8]
"""

import msgspec
import pytest
from broker_harness.replication_cores import CORES
from broker_harness.replication_shapes import random_run, run_and_check
from sweeps import scaled

from orderwire.audit.replicated.invariants import Batch, CommitEvent, LossEvent, judge
from orderwire.broker.replication.leadership import Leadership
from orderwire.broker.replication.settings import Mode
from orderwire_lab.sim.replication.run import (
    ReplicationFaults,
    ReplicationRunSettings,
    run_replication,
)

RUNS = scaled(5, sweep=250)


MODES = list(Mode)
NAMES = [mode.value for mode in MODES]


def with_isr_losses(seed: int, mode: Mode) -> ReplicationRunSettings:
    """As drawn, with the in-sync set gone one to three times.

    Of orphans that several have, whoever comes later finds the name of who was earlier in the log,
    if that is not deleted: then it is there twice.  [0044]
    """
    drawn = random_run(seed, mode, replicas=(2, 3, 3, 4))
    faults = ReplicationFaults() if seed % 3 == 0 else drawn.faults
    if mode is Mode.ACTIVE_ACTIVE:
        faults = msgspec.structs.replace(faults, deletions=0)
    return msgspec.structs.replace(
        drawn,
        world=msgspec.structs.replace(drawn.world, acks_one_durable=False),
        faults=msgspec.structs.replace(faults, ruins=1 + seed % 3),
        acks_one_lost=True,
    )


@pytest.mark.parametrize("mode", MODES, ids=NAMES)
@pytest.mark.parametrize("first", [0, RUNS])
def test_an_uncleanly_elected_leader_reports_the_loss_and_continues(mode: Mode, first: int) -> None:
    told = 0
    for seed in range(first, first + RUNS):
        outcome = run_and_check(CORES[mode], with_isr_losses(seed, mode), seed)
        told += sum(isinstance(event, LossEvent) and event.unclean for event in outcome.history)
    assert told


@pytest.mark.parametrize("mode", MODES, ids=NAMES)
def test_an_unreported_loss_is_detected(mode: Mode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Leadership, "record_loss", lambda *_: (True, []))
    found: set[str] = set()
    for seed in range(10):
        outcome = run_replication(CORES[mode], with_isr_losses(seed, mode), seed)
        found |= {breach.invariant for breach in outcome.breaches}
    assert "I2" in found


def test_only_an_unclean_election_may_lose_records_of_an_in_sync_replica() -> None:
    first, second = (Batch(at, at, 0, at, (), seal=True) for at in range(2))
    committed = CommitEvent(0, 1, 0, 2, (first, second))
    again = CommitEvent(1, 1, 1, 2, (msgspec.structs.replace(second, epoch=1),))
    lost = LossEvent(1, 1, 1, 1, (second,))
    assert {each.invariant for each in judge([committed, lost])} == {"I6"}
    assert not judge([committed, msgspec.structs.replace(lost, unclean=True), again])
