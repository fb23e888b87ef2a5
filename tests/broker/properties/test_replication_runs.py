"""Every protocol under drawn clients, delays and faults: safe always, whole within 20 s after.

[S004:4.5] Faults: crashes (between two writes too), power failures, sessions that end or seem to,
links and processes that stand still, slow members, moves of the log's start; 2 to 5 replicas.
"""

import pytest
from broker_harness.replication_cores import CORES
from broker_harness.replication_shapes import random_run, run_and_check
from sweeps import scaled

from orderwire.broker.replication.settings import Mode

MODES = list(Mode)
NAMES = [mode.value for mode in MODES]


@pytest.mark.paper("S004:I8")
@pytest.mark.parametrize("mode", MODES, ids=NAMES)
@pytest.mark.parametrize("block", range(scaled(4, sweep=840)))
def test_guarantees_hold(mode: Mode, block: int) -> None:
    for seed in range(block * 12, block * 12 + 12):
        run_and_check(CORES[mode], random_run(seed, mode), seed)
