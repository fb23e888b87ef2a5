"""One day of the reference robot, with all its disruptions. The server is behind the robot's Wi-Fi.

The first boot has no network, and Linux's default socket buffers, which a 1080p camera overruns.
After the second boot, with the remedy, the whole robot drives through `Disruptions.drive`.
The folder then has the evidence: the `Day`, the nodes' journal, the lake and the saved windows.
"""

import json
import math
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import msgspec
from namespaces import INTERFACE, network
from polling import DEADLINE_S
from robot_harness import jazzy, layout
from robot_harness.checker import AFTER_NS, DELAY_NS
from robot_harness.deployment import Site
from robot_harness.evidence import Day, Probe, SavedWindow
from robot_harness.robot import SUBSCRIBERS, Robot

VPN_ADDRESS = "10.88.0.2"
"""Has the bridge's metrics. It is only a local route, so that DDS cannot fall back on it."""
DEFAULT_BUFFERS = '<Internal><SocketReceiveBufferSize max="208KiB"/></Internal>'
CONDITIONS = (
    f"{layout.DIAGNOSTICS}.status[:].level >= 2",
    f"{layout.STATUS}.status_list[:].status == 6",
)
"""The examples of the reference on kept topics."""
DIAGNOSES = ("gps=2 motor=0", "gps=0 motor=2", "gps=2", "motor=2", "gps=2", "gps=0 motor=0")
"""The motor fails as the GPS recovers. Then the GPS fails again, with one item per message."""
ROUND_S_MAX = 400
PROBE_S = 0.5


class Wifi:
    def __init__(self, host, outages):
        self._host = host
        self._outages = outages
        self._network, _, number = host.address.rpartition(".")
        self._number = int(number)
        self._lost_ns = None

    def lose_address(self):
        self._lost_ns = time.time_ns()
        self._host.run(f"ip address flush dev {INTERFACE}")

    def get_another_address(self):
        self._number += 1
        self._host.run(f"ip address add {self._network}.{self._number}/24 dev {INTERFACE}")
        self._host.run(f"ip route replace 224.0.0.0/4 dev {INTERFACE}")
        self._outages.append((self._lost_ns, time.time_ns()))


class Disruptions:
    """Call `boot_without_network`, `boot`, `drive` and `finish`, in this order."""

    def __init__(self, folder, hosts, site, rate):
        self.site = site
        self.robot = Robot(hosts[1], folder / "journal", rate)
        self.day = Day()
        self._folder = folder
        self._server, self._host = hosts
        self._wifi = Wifi(self._host, self.day.outages)
        self._before_drive = None
        (folder / "journal").mkdir()
        (folder / "lake").symlink_to(site.lake)
        site.configure_bridge(f"{VPN_ADDRESS}:9101", CONDITIONS)

    def boot_without_network(self):
        site, robot = self.site, self.robot
        self._wifi.lose_address()
        site.start_bridge(CYCLONEDDS_URI=DEFAULT_BUFFERS)
        site.wait_for_server()
        robot.start("subscriber", "hd_camera")
        self._host.run(f"ip route add local {VPN_ADDRESS} dev lo")
        site.until(lambda: site.probe_bridge()[0], "the metrics have no port")
        self.day.offline_probe = Probe(time.time_ns(), *site.probe_bridge())
        self._wifi.get_another_address()
        self._wait_until_ready()
        start_ns = time.time_ns()
        robot.command("film", ["hd_camera"])
        self.day.filming = start_ns, time.time_ns() + DELAY_NS
        site.fetch(*self.day.filming)
        robot.end("hd_camera")
        robot.shut_down()
        self._stop_bridge()

    def boot(self):
        stopped_ns = time.time_ns()
        self.site.start_bridge()
        self.day.reboot = stopped_ns, time.time_ns()
        self.robot.start("subscriber", "base")
        self.site.until(lambda: self._bridge_count("forwarded"), "nothing is recorded")
        self.robot.start_rest("depth_driver")
        self._wait_until_ready()

    def drive(self, seconds):
        """Spread rounds of all disruptions over this time. In a short drive, they overlap."""
        robot = self.robot
        steps = math.ceil(seconds / ROUND_S_MAX) * [
            self._kill_driver,
            self._update_arm,
            self._wifi.lose_address,
            self._respawn_driver_and_watchdog,
            self._raise_alarm,
            robot.run_tool,
            self._wifi.get_another_address,
            lambda: robot.command("abort", ["navigation"]),
            self._kill_driver,
            self._fail_twice,
            self._press_e_stop,
        ]
        before = self._link_bytes(), self._bridge_count("forwarded")
        start_s = time.monotonic()
        with self._probing():
            for number, step in enumerate(steps, 1):
                step()
                time.sleep(max(0, start_s + seconds * number / len(steps) - time.monotonic()))
            robot.run_tool()
            time.sleep(max(0, (self.day.windows[-1].end_ns + 2 * DELAY_NS - time.time_ns()) / 1e9))
            self._wait_until_ready()
        self._before_drive = before

    def finish(self, seconds=DEADLINE_S):
        """Wait up to this long for the upload and for the ingest, and save the evidence."""
        site, day = self.site, self.day
        self.robot.stop()
        site.wait_for_upload(seconds)
        day.link_bytes = self._link_bytes() - self._before_drive[0]
        day.link_messages = self._bridge_count("forwarded") - self._before_drive[1]
        day.triggers = self._bridge_count("trigger")
        with ThreadPoolExecutor(1) as pool:
            saving = pool.map(self._save, day.windows)
            day.account = json.loads(site.wait_for_ingest(seconds).stdout)
            list(saving)
        day.probes.append(Probe(time.time_ns(), *site.probe_bridge()))
        self.robot.shut_down()
        day.failed_processes = self.robot.failed
        day.ingest_log = (site.server.state / "data/ingest.log").read_text()
        self._stop_bridge()
        (self._folder / "day.json").write_bytes(msgspec.json.encode(day))

    def _update_arm(self):
        """Only a subscriber that starts with the same address can reach the new nodes later."""
        self.robot.update_arm()
        self.robot.replace_subscriber("neighbour")

    def _respawn_driver_and_watchdog(self):
        names = "depth_driver", "watchdog"
        self.robot.end(*(name for name in names if name in self.robot.processes))
        self.robot.start(*names)

    def _kill_driver(self):
        self.day.kills_ns.append(self.robot.kill("depth_driver"))
        self.robot.start("depth_driver")

    def _raise_alarm(self):
        with self._window():
            self.robot.command("alarm", ["watchdog"])

    def _fail_twice(self):
        for levels in DIAGNOSES:
            self.robot.command(f"diagnose {levels}")

    def _press_e_stop(self):
        with self._window():
            self.robot.command("press")
        self.robot.command("release")

    @contextmanager
    def _window(self):
        """Let the late subscribers join at the start of a window around the block's trigger."""
        name = f"window{len(self.day.windows)}"
        self.robot.replace_subscriber("newcomer")
        time.sleep(DELAY_NS / 1e9 / 4)  # what a starting node has latched precedes the window
        start_ns = time.time_ns() // 10**6 * 10**6
        self.robot.command(f"join {name}", SUBSCRIBERS)
        time.sleep(DELAY_NS / 1e9)
        self.day.windows.append(SavedWindow(name, start_ns, time.time_ns() + AFTER_NS - DELAY_NS))
        yield

    def _save(self, window):
        file = self._folder / f"{window.name}.mcap"
        done = self.site.record(file, window.start_ns, window.end_ns)
        assert file.exists(), done.stderr
        window.summary = json.loads(done.stdout)

    def _stop_bridge(self):
        self.day.bridge_statuses.append(self.site.bridge.stop())
        self.day.bridge_logs.append(self.site.bridge.journal.read_text())

    def _wait_until_ready(self):
        self.site.until(lambda: self.site.probe_bridge()[0] == 200, "the bridge is not ready")

    def _bridge_count(self, event):
        return round(self.site.scrape_bridge()("bridge_messages_total", event=event) or 0)

    def _link_bytes(self):
        entries = json.loads(self._server.run("nft -j list counter inet link uplink"))["nftables"]
        return entries[-1]["counter"]["bytes"]

    @contextmanager
    def _probing(self):
        finished = threading.Event()

        def probe():
            while not finished.wait(PROBE_S):
                self.day.probes.append(Probe(time.time_ns(), *self.site.probe_bridge()))

        with ThreadPoolExecutor(1) as pool:
            probing = pool.submit(probe)
            try:
                yield
            finally:
                finished.set()
            probing.result()


@contextmanager
def disruptions(folder, rate, **options):
    """Yield the `Disruptions` of a new site, in the server's namespace."""
    jazzy.install_folder()  # its first use needs the package registry
    with network(2) as hosts, hosts[0].entered(), ExitStack() as stack:
        hosts[0].run(
            "nft -f -",
            "add table inet link",
            "add counter inet link uplink",
            "add chain inet link in { type filter hook input priority 0; }",
            "add chain inet link out { type filter hook output priority 0; }",
            f"add rule inet link in iifname {INTERFACE} tcp dport 9092 counter name uplink",
            f"add rule inet link out oifname {INTERFACE} tcp sport 9092 counter name uplink",
        )
        yield Disruptions(folder, hosts, Site(stack, folder / "site", hosts, **options), rate)
