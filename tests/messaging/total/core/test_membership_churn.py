"""Members that join, leave and restart, again and again, under drawn schedules."""

from collections import Counter

import pytest
from msgspec.structs import replace
from sweeps import scaled

from orderwire.audit.verdict import Verdict
from orderwire.trace.events import Event, EventKind
from orderwire_lab.sim.causal.run import CausalRun, simulate
from orderwire_lab.sim.causal.scenario import Scenario
from orderwire_lab.sim.causal.scenarios import SCENARIOS
from orderwire_lab.sim.causal.swarm import drawn

CHURN = SCENARIOS["swarm-churn"]
RUNS = scaled(500, sweep=10_000)
STEP = 50
"""Runs per test."""


def cross_incarnation_deliveries(events: list[Event]) -> list[str]:
    """Return every delivery of what belongs to another life, from the definition.

    A process that has lived before is handed nothing that was sent before its present life began.
    None is handed anything of a life of the sender earlier than one it was handed something of.
    """
    life: Counter[int] = Counter()
    began_ns: dict[int, int] = {}
    sent: dict[tuple[int, int], tuple[int, int]] = {}
    newest: dict[tuple[int, int], int] = {}
    found = []
    for event in events:
        process = event.process
        if event.kind is EventKind.START:
            life[process] += 1
            began_ns[process] = event.time_ns
            newest = {ends: of for ends, of in newest.items() if ends[0] != process}
        elif event.kind is EventKind.SEND:
            sent[process, event.number] = (life[process], event.time_ns)
        elif event.kind is EventKind.DELIVER and event.source != process:
            of, sent_ns = sent[event.source, event.number]
            what = f"{event.source}/{event.number} at {process}, {event.time_ns} ns"
            if life[process] > 1 and sent_ns < began_ns[process]:
                found.append(f"{what}: sent before the life of {process} began")
            if of < newest.get((process, event.source), 0):
                found.append(f"{what}: of an earlier life of {event.source}")
            newest[process, event.source] = of
    return found


def churned(seed: int, scenario: Scenario = CHURN) -> CausalRun:
    run = simulate(scenario, seed)
    assert run.verdict is Verdict.VALID, f"{run.judgement.why()}\n{run.replay_line}"
    found = cross_incarnation_deliveries(run.events)
    assert not found, f"{found[:3]}\n{run.replay_line}"
    return run


@pytest.mark.parametrize("first", range(0, RUNS, STEP))
def test_order_holds_and_no_incarnation_gets_the_messages_of_another(first: int) -> None:
    probes: Counter[str] = Counter()
    delivered = stale = 0
    for seed in range(first, first + STEP):
        run = churned(seed)
        probes += run.probes
        delivered += sum(event.kind is EventKind.DELIVER for event in run.events)
        stale += run.counts.stale
    assert delivered > 100 * STEP
    assert stale > STEP
    for probe in ("joined", "restarted", "crashed"):
        assert probes[f"sim: process {probe}"] > STEP // 4, probes


@pytest.mark.parametrize("bound", [{"floor_cap": 1}, {"tag_bytes_max": 16}])
def test_bounded_tags_keep_order_under_churn(bound: dict[str, int]) -> None:
    bounded = replace(CHURN, settings=replace(CHURN.settings, **bound))
    for seed in range(60):
        churned(seed, bounded)


def test_without_quarantine_order_breaks() -> None:
    """A restarted process that sends at once overtakes what its earlier life had caused."""
    found: Counter[str] = Counter()
    for seed in range(400):
        run = simulate(_without_quarantine(seed), seed)
        for check in run.judgement.checks:
            found[check.id] += bool(check.violations)
        if found["causal-order"]:
            break
    assert found["causal-order"], found


def _without_quarantine(seed: int) -> Scenario:
    scenario = drawn(CHURN, seed)
    return replace(scenario, faults=replace(scenario.faults, quarantine=False))


def test_datagrams_without_an_incarnation_reach_the_wrong_one() -> None:
    for seed in range(40):
        scenario = drawn(CHURN, seed)
        network = replace(scenario.network, incarnations=False)
        if cross_incarnation_deliveries(simulate(replace(scenario, network=network), seed).events):
            return
    raise AssertionError("the check finds nothing where there must be something")
