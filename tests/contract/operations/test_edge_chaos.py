"""What devices publish reaches its table, or is reported, in `orderwire chaos --workload edge`."""

import json

import pytest
from bridge_harness.processes import program
from click.testing import CliRunner

from orderwire.chaos.pubsub.network import obstacle
from orderwire.cli.main import main


@pytest.mark.extended
@pytest.mark.serial
@pytest.mark.network
@pytest.mark.timeout(600)
def test_a_round_with_a_full_spool_a_kill_and_poison_is_valid(tmp_path):
    program("mosquitto")
    if problem := obstacle():
        pytest.skip(problem)
    options = ["--workload=edge", "--rounds=1", "--seed=62", "--json", f"--data={tmp_path}"]
    done = CliRunner().invoke(main, ["chaos", *options])
    assert done.exit_code == 0, done.output
    report = json.loads(done.stdout)
    assert report["verdict"] == "VALID"
    assert report["faults"].keys() >= {"full-spool", "kill-bridge", "poison"}
    assert all(report["exercised"][name] for name in ("in_tables", "missing", "reported_lost"))
