"""Whole brokers keep I1–I14 under seeded faults, and the audit catches a bug in each feature."""

import pytest
from cluster_simulator.scenario import simulate
from msgspec.structs import replace
from sweeps import swept

from orderwire.broker.compaction.rewriting import CompactionPass
from orderwire.broker.log.compaction_state import CompactionFile
from orderwire.broker.log.transactions import TransactionIndex
from orderwire.broker.replication.settings import Mode
from orderwire.broker.transactions.coordinator import TransactionCoordinator
from orderwire.broker.transactions.model import TxnState

MODES = pytest.mark.parametrize(
    "mode",
    [Mode.ACTIVE_STANDBY, Mode.ACTIVE_ACTIVE, Mode.ACTIVE_ACTIVE_LANES, None],
    ids=lambda mode: mode.value if mode else "standalone",
)


def check(mode, seed):
    outcome = simulate(mode, seed)
    replay = f"python -m cluster_simulator.scenario {mode.value if mode else 'standalone'} {seed}"
    assert outcome.problems == [], f"PYTHONPATH=tests/support {replay}"
    return outcome.counts


@MODES
def test_features_keep_their_guarantees_under_faults(mode):
    counts = check(mode, 1)
    exercised = ["values", "tombstones"]
    exercised += ["reassigned"] if mode else []
    exercised += ["committed", "aborted"] if mode in (None, Mode.ACTIVE_STANDBY) else []
    assert all(counts[each] for each in exercised), counts
    assert any(counts[each] for each in ("crash", "all", "stop")), "no broker restarted"
    for seed in swept(range(2, 100)):
        check(mode, seed)


def test_a_seed_repeats_its_run():
    """It needs a clean stop, which iterates over sets of connections and tasks."""
    runs = ((seed, simulate(Mode.ACTIVE_STANDBY, seed, seconds=5)) for seed in range(22, 54))
    seed, first = next(each for each in runs if each[1].counts["stop"])
    assert simulate(Mode.ACTIVE_STANDBY, seed, seconds=5) == first


def read_past_open_transactions(patch):
    patch.setattr(TransactionIndex, "stable_end", lambda _, high_watermark: high_watermark)


def abort_prepared_commits_after_a_restart(patch):
    replay = TransactionCoordinator.replay

    def mutant(self, key, transaction):
        if transaction is not None and transaction.state is TxnState.PREPARE_COMMIT:
            transaction = replace(transaction, state=TxnState.PREPARE_ABORT)
        replay(self, key, transaction)

    patch.setattr(TransactionCoordinator, "replay", mutant)


def let_aborted_values_replace_others(patch):
    is_aborted, build_map = CompactionPass._is_aborted, CompactionPass.map

    def mutant(self, chunk):
        self._is_aborted = lambda _: False
        build_map(self, chunk)
        self._is_aborted = lambda header: is_aborted(self, header)

    patch.setattr(CompactionPass, "map", mutant)


def catch_up_past_expired_tombstones(patch):
    patch.setattr(CompactionFile, "accept_copy", lambda *_, **__: None)


def drop_old_replicas_before_the_switch(patch):
    patch.setattr("orderwire.broker.replica_manager.maintenance.may_finish", lambda *_: True)


@pytest.mark.parametrize(
    ("mutate", "mode", "features", "invariant", "first"),
    [
        (read_past_open_transactions, None, ["transactions"], "I11", 0),
        (abort_prepared_commits_after_a_restart, Mode.ACTIVE_STANDBY, ["transactions"], "I12", 9),
        (let_aborted_values_replace_others, None, ["transactions", "compaction"], "I13", 0),
        (catch_up_past_expired_tombstones, Mode.ACTIVE_STANDBY, ["compaction"], "I14", 7),
        (drop_old_replicas_before_the_switch, Mode.ACTIVE_STANDBY, ["reassignment"], "I8", 8),
    ],
)
def test_a_mutant_is_caught(monkeypatch, mutate, mode, features, invariant, first):
    """The search begins with `first`, a seed that is known to expose the mutant."""
    mutate(monkeypatch)
    seeds = [*range(first, 40), *range(first)]
    problems = (each for seed in seeds for each in simulate(mode, seed, features).problems)
    assert any(each.startswith(f"{invariant}:") for each in problems)
