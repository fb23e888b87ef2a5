"""The fleet guide's services record an enrolled robot, under the restrictions of their unit."""

import tarfile
from contextlib import ExitStack

import pytest
from broker_harness.monitoring import Scrape
from namespaces import network
from polling import Poller
from process_harness.fleet_guide import commands, run
from process_harness.systemd_unit import TEMPLATE, Unit
from snippets import ROOT

from orderwire.pipeline import Lake

METRICS = "127.0.0.1:9100"
until = Poller(interval_s=0.2).blocking


@pytest.mark.needs("root")
@pytest.mark.parametrize("ingests", [False, True])
def test_the_server_records_an_enrolled_robot(tmp_path, ingests):
    folder = tmp_path / "site"
    (folder / "keys").mkdir(parents=True)
    install, credentials, await_ready = commands("Run the server permanently", folder)
    enrol, _ = commands("Add a robot", folder)
    [copy_rules] = commands("Get alerts", folder)
    revoke, back_up = commands("Operate", folder)
    assert str(TEMPLATE.relative_to(ROOT)) in install
    if not ingests:  # this saves the start of Spark
        settings = folder / "up.toml"
        settings.write_text(settings.read_text().replace('ingest = ["ingest.toml"]', ""))

    with network(1) as [host], host.entered(), ExitStack() as stack:
        run(credentials)
        up = Unit(stack, folder, "up")
        run(await_ready)
        run(enrol)
        bridge = Unit(stack, folder, "bridge")
        run("python examples/ros2/drive.py 1 0")
        until(lambda: Scrape(METRICS)("fleet_samples_total", source="fleet/r1") == 100)
        if ingests:
            until(lambda: Scrape(METRICS)("ingest_rows_total", table="position") == 100)
            assert Lake(up.state / "lake").rows("position") == 100
        assert Scrape(METRICS)("certificate_remaining_seconds") > 0
        assert bridge.stop() == 0
        run(revoke)
        assert up.stop() == 0

    run(f"{copy_rules}promtool check config {folder}/prometheus.yml")
    run(back_up)
    with tarfile.open(tmp_path / "orderwire-backup.tar.gz") as backup:
        names = {f"/{name}" for name in backup.getnames()}
    assert {f"{folder}/keys/ca.key", f"{up.state}/data"} <= names
