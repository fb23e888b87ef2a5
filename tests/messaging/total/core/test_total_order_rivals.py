"""Every total-order protocol of the catalog in drawn groups: what it promises holds."""

import pytest
from sweeps import scaled

from orderwire.base import LocalProtocolError
from orderwire_lab.baselines.total.catalog import ALGORITHMS, Promises, algorithm
from orderwire_lab.sim.total.run import GENERATORS, run


@pytest.mark.parametrize("generator", GENERATORS)
@pytest.mark.parametrize("name", ALGORITHMS)
def test_declared_guarantees_hold(name: str, generator: str) -> None:
    entry = ALGORITHMS[name]
    for seed in range(scaled(12, sweep=500)):
        plan = GENERATORS[generator](seed)
        outcome = run(plan, seed, entry.create, promises=entry.promises)
        assert outcome.violations == (), f"{name}, {generator}, seed {seed}"


NOT_GUARANTEED = {
    "source-sp": ("O2", Promises()),
    "sequencer-pb": ("O3", Promises(bounded=False)),
    "sequencer-bb": ("O3", Promises(bounded=False)),
    "totem-agreed": ("O3", Promises(bounded=False, rests=False)),
}


@pytest.mark.parametrize("name", NOT_GUARANTEED)
def test_undeclared_guarantees_do_not_hold(name: str) -> None:
    promise, everything = NOT_GUARANTEED[name]
    for seed in range(40):
        outcome = run(GENERATORS["mixed"](seed), seed, algorithm(name).create, promises=everything)
        if any(violation.startswith(promise) for violation in outcome.violations):
            return
    pytest.fail(f"{name} keeps {promise} in 40 runs")


def test_an_unknown_name_is_refused() -> None:
    with pytest.raises(LocalProtocolError, match="expected one of tachikawa-st, total-to"):
        algorithm("zab")
