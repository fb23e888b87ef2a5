"""Faults that come in the middle of work, and bits that flip in a stored log.  [S004:4.5, 9.10]

Drawn at any time, a fault rarely meets anything: clients are done in a tenth of the span.  Here
each waits for the k-th event of a kind: a request, a copy, a round, an election, a change of the
in-sync set, a fetch, a sync.
"""

from collections import Counter

import pytest
from broker_harness.replication_cores import CORES
from broker_harness.replication_shapes import aimed_run, random_run, run_and_check
from sweeps import scaled, swept

from orderwire.audit.replicated.invariants import Acknowledged, CommitEvent, LogStart
from orderwire.broker.replication.settings import Mode
from orderwire_lab.sim.replication.moments import KINDS
from orderwire_lab.sim.replication.run import (
    ReplicationFaults,
    ReplicationRun,
    ReplicationRunSettings,
)

RUNS = scaled(3, sweep=100)


MODES = list(Mode)
NAMES = [mode.value for mode in MODES]


def run_and_count_faults(mode: Mode, seeds: range) -> Counter[str]:
    """Faults of these lives: how many, how many met work, and what."""
    seen: Counter[str] = Counter()
    for seed in seeds:
        outcome = run_and_check(CORES[mode], aimed_run(seed, mode), seed)
        seen["faults"] += len(outcome.faults)
        seen["met"] += outcome.met
        seen["lives"] += outcome.met > 0
        for _, work in outcome.faults:
            seen.update(work)
    return seen


@pytest.mark.paper("S004:I8")
@pytest.mark.parametrize("mode", MODES, ids=NAMES)
@pytest.mark.parametrize("first", range(0, 3 * RUNS, RUNS))
def test_guarantees_hold_under_targeted_faults(mode: Mode, first: int) -> None:
    seen = run_and_count_faults(mode, range(first, first + RUNS))
    assert seen["met"] >= scaled(0.7, sweep=0.8) * seen["faults"], seen
    assert seen["lives"] == RUNS
    assert seen.keys() >= set(swept(KINDS))


@pytest.mark.parametrize("seed", [41, 264])
def test_lanes_copy_a_range_once_if_a_slow_link_repeats_the_request(seed: int) -> None:
    mode = Mode.ACTIVE_ACTIVE_LANES
    outcome = run_and_check(CORES[mode], aimed_run(seed, mode), seed)
    assert {"slow_spans", "partings"} <= {fault for fault, work in outcome.faults if work}


def test_a_republished_orphan_is_not_mistaken_for_a_deleted_one() -> None:
    """The log start passes its old offset before the new one is committed."""
    mode, faults = Mode.ACTIVE_ACTIVE, ReplicationFaults(deletions=4, partings=2, torn_crashes=1)
    offsets, committed, passed = {}, set(), set()
    for event in run_and_check(CORES[mode], aimed_run(49, mode, faults=faults), 49).history:
        match event:
            case Acknowledged(messages, _, offset):
                offsets |= dict.fromkeys(messages, offset)
            case CommitEvent(batches=batches):
                committed.update(name for batch in batches for name in batch.messages)
            case LogStart(start):
                passed |= {name for name, at in offsets.items() if at < start} - committed
    assert passed & committed, "this seed no longer reaches the case"


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="active-active violates I8 here")
@pytest.mark.parametrize(
    ("seed", "options"),
    [
        pytest.param(242, {}, id="the ISR stays at one replica"),
        pytest.param(
            92,
            {"faults": ReplicationFaults(deletions=4, partings=2, torn_crashes=1)},
            id="an acks=1 message is never committed",
        ),
    ],
)
def test_active_active_settles_after_these_faults(
    seed: int, options: dict[str, ReplicationFaults]
) -> None:
    mode = Mode.ACTIVE_ACTIVE
    run_and_check(CORES[mode], aimed_run(seed, mode, **options), seed)


def flips(seed: int, mode: Mode) -> ReplicationRunSettings:
    """One log at a time is damaged; crashes may come before anybody has noticed."""
    return aimed_run(seed, mode, faults=ReplicationFaults(flips=3, crashes=2, deletions=1))


def damaged(mode: Mode, seeds: range) -> Counter[str]:
    """How often a bit flipped, a replica was given up, and a log set aside at the end."""
    seen: Counter[str] = Counter()
    for seed in seeds:
        run = ReplicationRun(CORES[mode], flips(seed, mode), seed)
        given_up = run.world.give_up

        def counted(*arguments: object, given_up: object = given_up) -> None:
            seen["given up"] += 1
            given_up(*arguments)  # type: ignore[operator]

        run.world.give_up = counted  # type: ignore[method-assign]
        outcome = run.run()
        said = f"seed {seed}: {outcome.breaches[:3]}"
        assert not outcome.breaches, said
        assert outcome.settled_ns is not None, f"seed {seed}: not whole in time"
        assert not outcome.unsent, f"seed {seed}: {outcome.unsent} batches were never answered"
        seen["flips"] += sum(name == "flips" for name, _ in outcome.faults)
        seen["aside"] += sum(
            any(name.startswith("aside-") for name in broker.storage.disk.files)
            for broker in run.world.brokers
        )
    return seen


@pytest.mark.paper("S004:9.10")
@pytest.mark.parametrize("mode", MODES, ids=NAMES)
def test_flipped_bits_are_found_not_served_and_repaired(mode: Mode) -> None:
    seen = damaged(mode, range(scaled(3, sweep=300)))
    assert seen["flips"] >= 6
    assert seen["given up"] > scaled(0, sweep=300)
    assert seen["aside"]


def test_faults_at_random_times_rarely_hit_work_in_progress() -> None:
    """What the aim is there for."""
    faults = met = 0
    for seed in range(10):
        mode = MODES[seed % len(MODES)]
        outcome = run_and_check(CORES[mode], random_run(seed, mode), seed)
        faults += len(outcome.faults)
        met += outcome.met
    assert met < 0.4 * faults


def test_the_same_seed_targets_the_same_faults() -> None:
    mode = Mode.ACTIVE_ACTIVE
    first, second = (run_and_check(CORES[mode], aimed_run(3, mode), 3) for _ in range(2))
    assert first.history == second.history
    assert first.faults == second.faults
