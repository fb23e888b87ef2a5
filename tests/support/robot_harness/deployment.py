"""A server and one enrolled robot's bridge, set up as in the fleet guide."""

import json
import re
import resource
import subprocess
import sys
import time
from datetime import UTC, datetime

from broker_harness.monitoring import Scrape
from polling import DEADLINE_S, Poller
from process_harness.fleet_guide import commands, run
from process_harness.systemd_unit import Unit

from orderwire.bridges.recording import START_S

ROBOT = "fleet/r1"
BROKER = "127.0.0.1:9092"
SERVER_METRICS = "127.0.0.1:9100"
BRIDGE_METRICS = "127.0.0.1:9101"
BRIDGE_BYTES_MAX = 2 << 30
"""In place of the unit's MemoryMax, which needs systemd."""


def orderwire(*arguments):
    command = [sys.executable, "-m", "orderwire", *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)


def lake_gaps(lake):
    return orderwire("lake", "gaps", "--lake", lake, "--json")


def _remove_setting(file, key):
    file.write_text(re.sub(f"(?m)^{key} =.*", "", file.read_text()))


class Deployment:
    """Use it in the robot's network namespace. The services end with `stack`."""

    def __init__(self, stack, folder, *, limits_upload=True, ingests=True):
        (folder / "keys").mkdir(parents=True)
        _, credentials, await_ready = commands("Run the server permanently", folder)
        enrol, _ = commands("Add a robot", folder)
        if not limits_upload:
            _remove_setting(folder / "bridge.toml", "upload-kbit")
        if not ingests:
            _remove_setting(folder / "up.toml", "ingest")
        run(credentials)
        self.server = Unit(stack, folder, "up")
        run(await_ready)
        run(enrol)
        self.bridge = Unit(stack, folder, "bridge")
        resource.prlimit(self.bridge.process.pid, resource.RLIMIT_DATA, (BRIDGE_BYTES_MAX,) * 2)
        self.lake = self.server.state / "lake"
        self.login = folder / "admin.properties"
        self._until(lambda: Scrape(SERVER_METRICS)("fleet_source_up", source=ROBOT), "no status")
        time.sleep(START_S)  # until then, a missed sample postpones the start of the account

    def wait_for_upload(self, seconds=DEADLINE_S):
        def is_empty():
            scrape = Scrape(BRIDGE_METRICS)
            names = "bridge_pending_messages", "bridge_unstored_messages", "spool_samples"
            return not any(map(scrape, names))

        self._until(is_empty, "the bridge has a backlog", seconds)

    def wait_for_ingest(self, seconds=DEADLINE_S):
        """Wait until the lake accounts for the time until now. Return the run of `lake gaps`."""
        now = datetime.now(UTC)
        self._request_empty_window()

        def settled():
            done = lake_gaps(self.lake)
            account = json.loads(done.stdout)
            ends = [
                datetime.fromisoformat(each["end"]) for each in account["coverage"] if each["end"]
            ]
            is_pending = any(gap["state"] == "pending" for gap in account["gaps"])
            return ends and max(ends) > now and not is_pending and done

        def has_records():
            scrape = Scrape(SERVER_METRICS)
            stored = scrape.values("ingest_rows_total") + scrape.values("ingest_dead_letters_total")
            return stored and not scrape("fleet_ingest_lag_records")

        self._until(has_records, "the ingest lags", seconds)
        return self._until(settled, "samples are pending", seconds)

    def _request_empty_window(self):
        """A window makes the ingest commit the records that would wait for five minutes."""
        window = "--start", "2025-01-01T00:00:00", "--end", "2025-01-01T00:00:01"
        access = "--address", BROKER, "--client-config", self.login
        done = orderwire("fleet", "fetch", ROBOT, "--no-wait", *window, *access)
        assert done.returncode == 0, done.stderr

    def record(self, file, start_ns, end_ns):
        window = "--start", start_ns // 10**6, "--end", end_ns // 10**6
        access = "--address", BROKER, "--client-config", self.login
        return orderwire("record", file, "--robot", ROBOT, *window, *access)

    def _until(self, condition, what, seconds=DEADLINE_S):
        def checked():
            for unit in self.server, self.bridge:
                assert unit.process.poll() is None, f"a service has ended: see {unit.journal}"
            return condition()

        return Poller(seconds=seconds, interval_s=2).blocking(checked, what)
