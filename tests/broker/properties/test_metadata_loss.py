"""Simulated partitions keep their acknowledged records when ZooKeeper loses its data."""

from contextlib import suppress

import pytest
from broker_harness.replication_cores import CORES
from broker_harness.replication_shapes import aimed_run, run_and_check
from msgspec.structs import replace

from orderwire.base import RemoteProtocolError
from orderwire.broker.coordination.directory import DirectoryRecord
from orderwire.broker.replication.settings import Mode
from orderwire_lab.sim.replication.run import ReplicationFaults, run_replication

OTHERS = ReplicationFaults(crashes=2, power_failures=1, partings=2, expiries=1, deletions=1)
SEEDS = [range(2), range(2, 12)]


@pytest.mark.parametrize("seeds", SEEDS, ids=str)
@pytest.mark.parametrize("fault", ["zookeeper_wipes", "zookeeper_restores"])
@pytest.mark.parametrize("mode", Mode)
def test_recovery_keeps_every_guarantee(mode: Mode, fault: str, seeds: range) -> None:
    for seed in seeds:
        settings = aimed_run(seed, mode, faults=replace(OTHERS, **{fault: 2}))
        assert fault in dict(run_and_check(CORES[mode], settings, seed).faults)


def test_accepting_a_restored_zookeeper_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DirectoryRecord, "mismatch", lambda *_: None)
    mode, faults = Mode.ACTIVE_STANDBY, replace(OTHERS, zookeeper_restores=3)

    def violations(seed):
        with suppress(RemoteProtocolError):  # a follower may refuse the repeated epoch first
            return run_replication(CORES[mode], aimed_run(seed, mode, faults=faults), seed).breaches

    assert any(map(violations, range(40)))
