"""The services of `init` record an enrolled robot, under the restrictions of their unit."""

import subprocess
import sys
from contextlib import ExitStack

import pytest
from broker_harness.monitoring import Scrape
from namespaces import network
from polling import DEADLINE_S, Poller
from process_harness.set_ups import (
    add_robot,
    await_ready,
    configure,
    init_server,
    orderwire,
    use_state_directories,
)
from process_harness.systemd_unit import Unit
from snippets import ROOT

from orderwire.pipeline import Lake

METRICS = "127.0.0.1:9100"
until = Poller(interval_s=0.2).blocking


@pytest.mark.needs("root")
@pytest.mark.parametrize("ingests", [False, True])
def test_the_server_records_an_enrolled_robot(tmp_path, ingests):
    folder = tmp_path / "site"
    with network(1) as [host], host.entered(), ExitStack() as stack:
        init_server(folder)
        use_state_directories(folder)
        if not ingests:  # this saves the start of Spark
            configure(folder / "up.toml", {"ingest": None})
        up = Unit(stack, folder, "up")
        await_ready(folder / "up.toml")
        add_robot(folder, folder)
        use_state_directories(folder)
        bridge = Unit(stack, folder, "bridge")
        drive = sys.executable, ROOT / "examples/ros2/drive.py", "1", "0"
        subprocess.run(drive, check=True, timeout=DEADLINE_S)
        until(lambda: Scrape(METRICS)("fleet_samples_total", source="fleet/r1") == 100)
        if ingests:
            until(lambda: Scrape(METRICS)("ingest_rows_total", table="position") == 100)
            assert Lake(up.state / "lake").rows("position") == 100
        assert Scrape(METRICS)("certificate_remaining_seconds") > 0
        assert bridge.stop() == 0
        assert "revoked" in orderwire("fleet", "revoke", "fleet/r1", "--server", folder).stdout
        assert up.stop() == 0
