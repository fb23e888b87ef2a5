"""What devices publish reaches its table, or is reported, in `orderwire chaos --workload edge`."""

import json

import pytest
from bridge_harness.processes import program
from click.testing import CliRunner

from orderwire.chaos.edge.plan import FAULTS, SILENT_FAULTS
from orderwire.chaos.pubsub.network import obstacle
from orderwire.cli.main import main

pytestmark = [pytest.mark.serial, pytest.mark.network, pytest.mark.timeout(600)]

SILENT = [f"--fault={kind}" for kind in SILENT_FAULTS]
REPORTED = [f"--fault={kind}" for kind in FAULTS if kind not in SILENT_FAULTS]


def valid_round(folder, *options):
    program("mosquitto")
    if problem := obstacle():
        pytest.skip(problem)
    common = ["--workload=edge", "--rounds=1", "--json", f"--data={folder}"]
    done = CliRunner().invoke(main, ["chaos", *common, *options])
    assert done.exit_code == 0, done.output
    report = json.loads(done.stdout)
    assert report["verdict"] == "VALID"
    return report


@pytest.mark.extended
def test_a_round_with_a_full_spool_a_kill_and_poison_is_valid(tmp_path):
    report = valid_round(tmp_path, "--seed=62", *REPORTED)
    assert report["faults"].keys() >= {"full-spool", "kill-bridge", "poison"}
    for name in "in_tables", "missing", "reported_lost", "lost_in_gaps", "unknown_gaps":
        assert report["exercised"][name] > 0


def test_the_lake_reports_the_losses_that_no_component_notices(tmp_path):
    counts = valid_round(tmp_path, "--seed=10", *SILENT)["exercised"]
    for name in "lost_with_spools", "removed_by_proxy", "deleted_rows":
        assert counts[name] > 0
    assert counts["lost_in_gaps"] >= counts["removed_by_proxy"]


def test_an_outage_without_loss_leaves_no_gap(tmp_path):
    counts = valid_round(tmp_path, "--fault=cut-uplink")["exercised"]
    assert (counts["missing"], counts["lost_in_gaps"], counts["unknown_gaps"]) == (0, 0, 0)


def test_a_round_with_a_clock_of_1970_corruption_a_slow_uplink_and_a_busy_fleet_is_valid(tmp_path):
    report = valid_round(tmp_path, "--seed=6709", "--first-round=8", *REPORTED)
    assert report["faults"].keys() == {"wrong-clock", "corrupt-spool", "slow-uplink", "busy-fleet"}
    counts = report["exercised"]
    assert (counts["clock_steps"], counts["corrupt_files"]) == (2, 1)
    assert counts["bytes_on_return"] > 0
