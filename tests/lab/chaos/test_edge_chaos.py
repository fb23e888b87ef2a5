"""What devices publish reaches its table, or is reported, in `orderwire chaos --workload edge`."""

import json

import pytest
from bridge_harness.processes import program
from click.testing import CliRunner

from orderwire.cli.main import main
from orderwire_lab.chaos.edge.plan import (
    FAULTS,
    INCIDENT_FAULTS,
    MQTT_STOP_FAULTS,
    ROBOT_FAULTS,
    SILENT_FAULTS,
    VIEWER_FAULTS,
    WINDOW_FAULTS,
)
from orderwire_lab.chaos.network import obstacle

pytestmark = [pytest.mark.serial, pytest.mark.network, pytest.mark.needs("mosquitto")]

COVERAGE_FAULTS = ("stall-bridge", "restart-bridge", "new-publisher", "restore-log")
"""They show whether the lake's account reaches from the publisher to the table."""
SILENT = [f"--fault={kind}" for kind in SILENT_FAULTS]
COVERAGE = [f"--fault={kind}" for kind in COVERAGE_FAULTS]
OTHERS = SILENT_FAULTS + COVERAGE_FAULTS + WINDOW_FAULTS + VIEWER_FAULTS + MQTT_STOP_FAULTS
OTHERS += ("lose-sessions", *ROBOT_FAULTS, *INCIDENT_FAULTS)
REPORTED = [f"--fault={kind}" for kind in FAULTS if kind not in OTHERS]
MOVING = {"change-address", "small-buffers", "respawn-driver", "lose-sessions"}
BOOTING = {"boot-offline", "busy-node", "second-failure"}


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


@pytest.mark.parametrize(
    ("options", "faults", "positive", "exact"),
    [
        pytest.param(
            ["--seed=62", *REPORTED],
            {"full-spool", "kill-bridge", "poison"},
            ["in_tables", "missing", "reported_lost", "lost_in_gaps", "unknown_gaps"],
            {},
            id="a full spool, a kill and poison",
        ),
        pytest.param(
            ["--fault=trigger", "--fault=fetch"],
            {"trigger", "fetch"},
            ["rows_of_windows"],
            {"duplicates": 0},
            id="a trigger and a fetch",
        ),
        pytest.param(
            ["--fault=cut-uplink"],
            {"cut-uplink"},
            ["in_tables"],
            {"missing": 0, "lost_in_gaps": 0, "unknown_gaps": 0},
            id="an outage without loss",
        ),
        pytest.param(
            ["--seed=6709", "--first-round=8", *REPORTED],
            {"wrong-clock", "corrupt-spool", "slow-uplink", "busy-fleet"},
            ["bytes_on_return"],
            {"clock_steps": 2, "corrupt_files": 1},
            id="a clock of 1970, corruption, a slow uplink and a busy fleet",
        ),
        pytest.param(
            ["--fault=restore-log"],
            {"restore-log"},
            ["lost_in_restores"],
            {"duplicates": 0},
            id="a restored log",
        ),
        pytest.param(
            ["--seed=2960", "--first-round=4", *COVERAGE],
            {"stall-bridge", "new-publisher"},
            ["lost_in_short_queues", "unknown_gaps"],
            {},
            id="stalls and a new publisher",
        ),
        pytest.param(
            [
                "--seed=45",
                "--fault=holding-viewer",
                "--fault=frozen-viewer",
                "--fault=mqtt-trusted",
            ],
            {"holding-viewer", "frozen-viewer", "mqtt-trusted"},
            ["missed_by_viewers", "trusted_stops"],
            {"missing": 0, "unknown_gaps": 0},
            id="slow viewers and a trusted MQTT server",
        ),
        pytest.param(
            ["--fault=mqtt-acl"],
            {"mqtt-acl"},
            ["lost_by_mosquitto", "unknown_gaps"],
            {"trusted_stops": 0},
            id="an MQTT server that loses a stop's messages",
        ),
        pytest.param(
            ["--seed=110", *(f"--fault={kind}" for kind in MOVING)],
            MOVING,
            ["got_without_address", "lost_by_mosquitto"],
            {"saved_windows": 1},
            id="another address, small buffers, a driver that respawns and lost sessions",
        ),
        pytest.param(
            ["--seed=9", *(f"--fault={kind}" for kind in BOOTING)],
            BOOTING,
            ["got_without_address", "rows_of_windows"],
            {"saved_windows": 3, "lost_in_gaps": 0},
            id="no network at boot, a node that never spins and a second failure",
        ),
    ],
)
def test_a_round_of_reported_faults_is_valid(tmp_path, options, faults, positive, exact):
    report = valid_round(tmp_path, *options)
    assert report["faults"].keys() == faults
    counts = report["exercised"]
    assert [name for name in positive if counts[name] <= 0] == []
    assert {name: counts[name] for name in exact} == exact


def test_the_lake_reports_the_losses_that_no_component_notices(tmp_path):
    counts = valid_round(tmp_path, "--seed=10", *SILENT)["exercised"]
    for name in "lost_with_spools", "removed_by_proxy", "deleted_rows":
        assert counts[name] > 0
    assert counts["lost_in_gaps"] >= counts["removed_by_proxy"]
