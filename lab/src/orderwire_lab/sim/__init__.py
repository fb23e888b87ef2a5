"""A deterministic simulator that runs the protocol cores in virtual time under seeded faults.

`simulate(scenario, seed)` simulates causal ordering; equal arguments give identical runs.
`engine` is independent of any protocol, and each protocol family has its own subpackage.
"""

from orderwire_lab.sim.causal.diagram import space_time
from orderwire_lab.sim.causal.run import CausalRun, simulate
from orderwire_lab.sim.causal.scenario import Scenario, read_scenario
from orderwire_lab.sim.causal.scenarios import SCENARIOS, find_scenario

__all__ = [
    "SCENARIOS",
    "CausalRun",
    "Scenario",
    "find_scenario",
    "read_scenario",
    "simulate",
    "space_time",
]
