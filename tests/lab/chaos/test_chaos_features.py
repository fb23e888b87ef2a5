"""`orderwire chaos` exercises and audits compaction, transactions, reassignment and bad disks."""

import json
import subprocess
import sys

import pytest
from click.testing import CliRunner

from orderwire.cli.main import main


@pytest.mark.network
def test_every_invariant_is_examined_and_valid(tmp_path):
    faults = [f"--fault={each}" for each in ("move-kill", "move-cancel", "kill-coordinator")]
    options = ["--mode=active-standby", "--rounds=4", "--seed=1", "--engine=local", "--json"]
    # Transactions need a separate process; see `broker_harness.chaos_process`.
    command = [sys.executable, "-m", "orderwire", "chaos", *options, *faults, f"--data={tmp_path}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    valid = {check["id"] for check in report["checks"] if check["verdict"] == "VALID"}
    assert valid == {f"I{number}" for number in range(1, 15)}
    exercised = report["exercised"]
    assert exercised["compaction"]["values_removed"]
    assert exercised["transactions"]["committed"]
    assert exercised["reassignment"]["moved"]


@pytest.mark.serial
@pytest.mark.network
@pytest.mark.parametrize(
    "mode",
    [
        "active-active",
        "active-standby",
        "active-active-lanes",
    ],
)
def test_bad_disks_cost_only_the_records_without_an_intact_copy(tmp_path, mode):
    faults = ("corrupt-same", "shorten-apart", "no-space")
    options = [f"--mode={mode}", "--rounds=3", "--seed=9", "--engine=local", "--pause-ms=200"]
    options += ["--no-compaction", "--no-transactions", "--json", f"--data={tmp_path}"]
    done = CliRunner().invoke(main, ["chaos", *options, *(f"--fault={each}" for each in faults)])
    assert done.exit_code == 0, done.output
    report = json.loads(done.stdout)
    assert report["faults"] == dict.fromkeys(faults, 1)
    disks = report["exercised"]["disks"]
    assert 0 < disks["records_lost"] <= disks["records_destroyed"]


@pytest.mark.network
@pytest.mark.parametrize(
    ("mode", "fault", "number", "exercised"),
    [
        ("standalone", "corrupt-one", 7, "repairs"),
        ("standalone", "corrupt-one", 25, "trims"),
        ("active-standby", "corrupt-same", 7, "repairs"),
        ("active-active", "lag-no-space", 1, "rounds_plain"),
    ],
    ids=["marker", "offsets-snapshot", "replicated-transactions", "lagging-replica"],
)
def test_a_round_of_the_disks_workload_is_valid(tmp_path, mode, fault, number, exercised):
    options = [f"--mode={mode}", f"--fault={fault}", f"--first-round={number}", "--rounds=1"]
    options += ["--workload=disks", "--session-ms=6000", "--json", f"--data={tmp_path}"]
    done = CliRunner().invoke(main, ["chaos", *options])
    assert done.exit_code == 0, done.output
    assert json.loads(done.stdout)["exercised"][exercised] == 1


def test_only_the_disks_workload_runs_standalone():
    done = CliRunner().invoke(main, ["chaos", "--mode=standalone"])
    assert done.exit_code == 2
    assert "needs --workload disks" in done.output


def test_transactions_are_refused_in_a_mode_without_them():
    done = CliRunner().invoke(main, ["chaos", "--mode=active-active", "--transactions"])
    assert done.exit_code == 2
    assert "use --mode active-standby" in done.output
