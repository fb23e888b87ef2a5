"""Causal order under unsynchronised clocks, and its recovery from outages."""

import pytest
from msgspec.structs import replace

from orderwire import Published
from orderwire.audit.batch.audit import audit
from orderwire.audit.batch.source import TableSource
from orderwire.audit.verdict import Verdict
from orderwire.base import LocalProtocolError, ms
from orderwire.messaging.causal.core.catalog import ALGORITHMS
from orderwire.messaging.causal.core.clock_sync import ClockSync
from orderwire.messaging.causal.core.recovery import Recovering
from orderwire.trace.schema import table_from_events
from orderwire_lab.sim.causal.run import simulate
from orderwire_lab.sim.causal.scenario import CausalFaults, ClockFault, ClockFaults
from orderwire_lab.sim.causal.scenarios import SCENARIOS
from orderwire_lab.sim.engine.delays import Bimodal
from orderwire_lab.sim.engine.network import NetworkSettings


def works_without_a_lifetime(algorithm):
    try:
        Published(algorithm=algorithm)
    except LocalProtocolError:
        return False
    return True


def verdicts(scenario, seeds=2):
    workload = replace(scenario.workload, messages=80, answers_max=20)
    return {simulate(replace(scenario, workload=workload), seed).verdict for seed in range(seeds)}


@pytest.mark.parametrize("algorithm", ["fifo", "bounded-jang", "rodrigues-deadline"])
def test_order_holds_with_offsets_drift_steps_and_suspend(algorithm):
    run = simulate(replace(SCENARIOS["unsynchronised"], algorithm=algorithm), 1)
    assert run.verdict is Verdict.VALID, run.judgement.why()
    assert {"sim: process suspended", "sim: wall clock stepped"} <= set(run.probes)
    assert {"clocks: group time stepped", "clocks: estimate contradicted"} <= set(run.probes)


def test_catching_up_with_timestamps_is_what_keeps_order_when_estimates_are_poor(monkeypatch):
    base = SCENARIOS["unsynchronised"]
    scenario = replace(
        base,
        network=NetworkSettings(
            delay=Bimodal(near_ns=ms(1), far_ns=ms(80), far_ratio=0.3, spread_ns=ms(5))
        ),
        faults=CausalFaults(
            clocks=ClockFaults(processes=(ClockFault(process=0, drift_ppm=-100_000),), until_ns=0)
        ),
        liveness=replace(base.liveness, rounds=0),
    )
    assert verdicts(scenario) == {Verdict.VALID}
    monkeypatch.setattr(ClockSync, "observe", lambda *_: [])
    assert Verdict.INVALID in verdicts(scenario)


@pytest.mark.parametrize("algorithm", list(filter(works_without_a_lifetime, ALGORITHMS)))
def test_causal_order_without_a_lifetime_recovers_from_an_outage(algorithm):
    scenario = replace(SCENARIOS["outage"], algorithm=algorithm)
    assert verdicts(scenario) == {Verdict.VALID}
    blocked = replace(scenario, settings=replace(scenario.settings, recovery_ns=0))
    assert verdicts(blocked, 1) == {Verdict.INVALID}


def test_recovery_keeps_order_when_it_abandons_messages_that_still_arrive(monkeypatch):
    monkeypatch.setattr(Recovering, "_checks_before_timeout", lambda *_: 0)
    base = SCENARIOS["outage"]
    run = simulate(replace(base, settings=replace(base.settings, recovery_ns=ms(3))), 1)
    assert any(event.reason == "overtaken" for event in run.events)
    assert run.probes["causal: abandoned a lost dependency"]
    assert run.verdict is Verdict.VALID, run.judgement.why()
    _, violations = audit(TableSource(table_from_events(run.events)))
    assert "C2" not in violations.column("check").to_pylist()
