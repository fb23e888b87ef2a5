"""Power failures of all replicas at once, where nobody waits for a disk: S goes back, and is told.

[S004:4.8] Each disk keeps another part of what was not synced.  What is lost was to be expected;
that the partition elects, serves and agrees again, and that no S goes back without being told, was
not.
"""

import msgspec
import pytest
from broker_harness.replication_cores import CORES
from broker_harness.replication_shapes import random_run, run_and_check
from sweeps import scaled

from orderwire.audit.replicated.invariants import (
    Batch,
    CommitEvent,
    DeliveryEvent,
    Event,
    LossEvent,
    Requested,
    RoundEnd,
    WentBack,
    judge,
)
from orderwire.broker.flush import Flush
from orderwire.broker.replication.settings import Mode
from orderwire_lab.sim.replication.run import ReplicationFaults, ReplicationRunSettings

RUNS = scaled(5, sweep=550)


MODES = list(Mode)
NAMES = [mode.value for mode in MODES]


def with_total_power_failures(seed: int, mode: Mode) -> ReplicationRunSettings:
    """As drawn, with the power failing everywhere one to three times."""
    drawn = random_run(seed, mode, replicas=(2, 3, 3, 4))
    faults = ReplicationFaults() if seed % 3 == 0 else drawn.faults
    return msgspec.structs.replace(
        drawn,
        world=msgspec.structs.replace(drawn.world, acks_one_durable=False),
        replication=msgspec.structs.replace(drawn.replication, flush=Flush.NONE),
        faults=msgspec.structs.replace(
            faults, power_failures=0, deletions=0, blackouts=1 + seed % 3
        ),
        acks_one_lost=True,
    )


@pytest.mark.parametrize("mode", MODES, ids=NAMES)
@pytest.mark.parametrize("first", [0, RUNS])
def test_a_total_power_failure_is_reported_and_the_partition_continues(
    mode: Mode, first: int
) -> None:
    told = 0
    for seed in range(first, first + RUNS):
        outcome = run_and_check(CORES[mode], with_total_power_failures(seed, mode), seed)
        told += sum(isinstance(event, LossEvent) for event in outcome.history)
    assert told


@pytest.mark.parametrize("seed", [44, 48, 127, 152])
def test_lanes_whose_files_lost_different_parts_continue(seed: int) -> None:
    """44: half of a copied log is nobody's to be lost; 127: one that is not told yet still serves.

    48, 152: what a start finds noted of S counts from the first view on.
    """
    mode = Mode.ACTIVE_ACTIVE_LANES
    outcome = run_and_check(CORES[mode], with_total_power_failures(seed, mode), seed)
    assert any(isinstance(event, LossEvent) for event in outcome.history)


def batch(first: int, epoch: int = 0) -> Batch:
    return Batch(first, first, epoch, first, (), seal=True)


def test_only_a_reported_loss_lowers_sync_start() -> None:
    committed = CommitEvent(0, 1, 0, 3, (batch(0), batch(1), batch(2)))
    again = CommitEvent(0, 1, 2, 3, (batch(2, epoch=1),))
    lost = LossEvent(1, 0, 2, 3, (batch(0), batch(1)))
    back = WentBack(0, 1, 2)
    assert not judge([committed, RoundEnd(0, 3, 3), lost, back, RoundEnd(1, 2, 2), again])
    assert {each.invariant for each in judge([committed, back])} == {"I6"}
    assert {each.invariant for each in judge([committed, again])} == {"I2"}
    said = [committed, RoundEnd(0, 3, 3), RoundEnd(1, 2, 2)]
    assert {each.invariant for each in judge(said)} == {"I6"}


def test_records_of_an_in_sync_replica_are_not_lost() -> None:
    committed = CommitEvent(0, 1, 0, 2, (batch(0), batch(1)))
    assert {each.invariant for each in judge([committed, LossEvent(1, 0, 1, 2, (batch(1),))])} == {
        "I6"
    }


def broken(*events: Event) -> set[str]:
    return {each.invariant for each in judge(events)}


def test_only_a_replica_unaware_of_a_loss_may_serve_lost_records() -> None:
    kept = Batch(0, 0, 0, 0, ("a",))
    gone = Batch(1, 1, 0, 1, ("b",))
    before: list[Event] = [
        Requested("p", ("a", "b"), acks=1),
        *(CommitEvent(broker, 1, 0, 2, (kept, gone)) for broker in (0, 1)),
    ]
    lost = LossEvent(1, 0, 1, 2)
    served = DeliveryEvent("c", 1, 1, 2, 2, ((1, "b"),))
    assert not broken(*before, lost, served)
    other = DeliveryEvent("c", 1, 1, 2, 2, ((1, "x"),))
    assert broken(*before, lost, other) == {"I3"}
    told = WentBack(1, 1, 1)
    assert broken(*before, lost, told, served) == {"I3"}
    anew = CommitEvent(1, 2, 0, 1, (kept,))
    assert broken(*before, lost, anew, served) == {"I3"}
