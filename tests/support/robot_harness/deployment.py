"""A server and one enrolled robot's bridge, as `orderwire init` and the fleet guide set them up."""

import json
import resource
import time
from contextlib import nullcontext
from datetime import UTC, datetime

from broker_harness.monitoring import Scrape, get
from polling import DEADLINE_S, Poller
from process_harness.set_ups import (
    add_robot,
    await_ready,
    configure,
    init_server,
    orderwire,
    settings,
    use_state_directories,
)
from process_harness.systemd_unit import Unit

from orderwire.recorder.recording import START_S

ROBOT = "fleet/r1"
LOCALHOST = "127.0.0.1"
BROKER = f"{LOCALHOST}:9092"
SERVER_METRICS = "127.0.0.1:9100"
BRIDGE_METRICS = "127.0.0.1:9101"
BRIDGE_BYTES_MAX = 2 << 30
"""In place of the unit's MemoryMax, which needs systemd."""
_EMPTY_WINDOW_NS = 1_735_689_600 * 10**9, 1_735_689_601 * 10**9
"""A window makes the ingest commit the records that would wait for five minutes."""


def lake_gaps(lake):
    return orderwire("lake", "gaps", "--lake", lake, "--json", check=False)


class Site:
    """The server, and the settings of a bridge that has not started yet.

    Use it in the server's network namespace. `hosts` are the server's and the robot's, if they
    differ. The services end with `stack`.
    """

    def __init__(self, stack, folder, hosts=None, *, limits_upload=True, ingests=True):
        self._stack = stack
        self._folder = folder
        self._on_robot = hosts[1].entered if hosts else nullcontext
        address = hosts[0].address if hosts else LOCALHOST
        init_server(folder, address)
        use_state_directories(folder)
        if not ingests:
            configure(folder / "up.toml", {"ingest": None})
        self.server = Unit(stack, folder, "up")
        self.bridge = None
        self.until(lambda: "ready, with data in" in self.server.journal.read_text(), "no broker")
        add_robot(folder, folder, ROBOT)
        use_state_directories(folder)
        if not limits_upload:
            configure(folder / "bridge.toml", {"upload-kbit": None})
        self.bridge_metrics = BRIDGE_METRICS
        self.lake = self.server.state / "lake"
        self.login = folder / "admin.properties"
        self._access = "--address", f"{address}:9092", "--client-config", self.login

    def wait_for_server(self):
        """Its ingest starts more slowly than its broker, and a bridge can start meanwhile."""
        await_ready(self._folder / "up.toml")

    def configure_bridge(self, metrics, conditions):
        """Move the bridge's metrics to another address, and add conditions to the guide's."""
        file = self._folder / "bridge.toml"
        upload_when = [*conditions, *settings(file)["upload-when"]]
        configure(file, {"http": metrics, "upload-when": upload_when})
        self.bridge_metrics = metrics

    def start_bridge(self, **variables):
        with self._on_robot():
            self.bridge = Unit(self._stack, self._folder, "bridge", **variables)
        resource.prlimit(self.bridge.process.pid, resource.RLIMIT_DATA, (BRIDGE_BYTES_MAX,) * 2)
        self.until(lambda: "connected to" in self.bridge.journal.read_text(), "no connection")
        time.sleep(START_S)  # until then, a missed sample postpones the start of the account

    def scrape_bridge(self):
        with self._on_robot():
            return Scrape(self.bridge_metrics)

    def probe_bridge(self):
        """Return the status and text of /readyz; the status 0 if nothing listens."""
        with self._on_robot():
            return get(self.bridge_metrics, "/readyz")

    def wait_for_upload(self, seconds=DEADLINE_S):
        def is_empty():
            scrape = self.scrape_bridge()
            names = "bridge_pending_messages", "bridge_unstored_messages", "spool_samples"
            return not any(map(scrape, names))

        self.until(is_empty, "the bridge has a backlog", seconds)

    def wait_for_ingest(self, seconds=DEADLINE_S):
        """Wait until the lake accounts for the time until now. Return the run of `lake gaps`."""
        now = datetime.now(UTC)
        self.fetch(*_EMPTY_WINDOW_NS)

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

        self.until(has_records, "the ingest lags", seconds)
        return self.until(settled, "samples are pending", seconds)

    def fetch(self, start_ns, end_ns):
        window = "--start", start_ns // 10**6, "--end", end_ns // 10**6
        orderwire("fleet", "fetch", ROBOT, "--no-wait", *window, *self._access)

    def record(self, file, start_ns, end_ns):
        window = "--start", start_ns // 10**6, "--end", end_ns // 10**6
        return orderwire(
            "record", file, "--robot", ROBOT, "--json", *window, *self._access, check=False
        )

    def until(self, condition, what, seconds=DEADLINE_S):
        def checked():
            for unit in filter(None, (self.server, self.bridge)):
                assert unit.process.poll() is None, f"a service has ended: see {unit.journal}"
            return condition()

        return Poller(seconds=seconds, interval_s=0.1, interval_max_s=2).blocking(checked, what)


class Deployment(Site):
    """A site whose bridge runs, in the robot's network namespace."""

    def __init__(self, stack, folder, **options):
        super().__init__(stack, folder, **options)
        self.start_bridge()
        self.wait_for_server()
        self.until(lambda: Scrape(SERVER_METRICS)("fleet_source_up", source=ROBOT), "no status")
