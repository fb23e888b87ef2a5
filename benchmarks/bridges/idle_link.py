"""The bytes on the link of an enrolled robot that has nothing to record.

The server and the bridge have the fleet guide's settings, with TLS and kept topics, but no ingest.
The bridge first records 40 topics and uploads a camera's window, so that all its clients have
connected. The count has every IP packet between the two hosts, in both directions.

Some costs recur only every 10 minutes, such as the reconnection after a broker has closed an idle
connection. A run that is shorter than the default can miss them, and its result states that.
Afterwards, `fleet fetch` must work. Needs root, iproute2 and nftables. Prints one JSON object.
"""

import argparse
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path += [str(Path(__file__).parents[1]), str(Path(__file__).parents[2] / "tests/support")]

import harness
from bridge_harness.small_sources import play, small_robot
from broker_harness.monitoring import Scrape
from namespaces import INTERFACE, network
from polling import Poller
from process_harness.set_ups import (
    add_robot,
    await_ready,
    configure,
    init_server,
    orderwire,
    use_state_directories,
)
from process_harness.systemd_unit import Unit
from robot_harness.deployment import BRIDGE_METRICS, ROBOT, SERVER_METRICS
from snippets import ROOT

CYCLE_S = 600
"""The longest period of any traffic."""
SETTLE_S = 25
"""After the last upload, the bridge needs this long to reach its idle intervals."""
DAY_S = 86_400
until = Poller(seconds=300, interval_s=0.5).blocking


def start_server(stack, folder, address):
    init_server(folder, address)
    use_state_directories(folder)
    configure(folder / "up.toml", {"ingest": None})
    Unit(stack, folder, "up")
    await_ready(folder / "up.toml")
    add_robot(folder, folder, domain=0)
    use_state_directories(folder)


def record(stack, folder):
    """Return the publishers, which must stay alive."""
    Unit(stack, folder, "bridge")
    publishers = small_robot()
    list(play(publishers, 3))
    subprocess.run([sys.executable, ROOT / "examples/ros2/overheat.py"], check=True)
    return publishers


def start_counting(robot, server_address):
    robot.run(
        "nft -f -",
        "add table inet link",
        "add chain inet link in { type filter hook input priority 0; }",
        "add chain inet link out { type filter hook output priority 0; }",
        f"add rule inet link in ip saddr {server_address} counter",
        f"add rule inet link out ip daddr {server_address} tcp flags syn counter",
        f"add rule inet link out ip daddr {server_address} counter accept",
        f"add rule inet link out oifname {INTERFACE} counter",
    )


def counters(robot):
    entries = json.loads(robot.run("nft -j list table inet link"))["nftables"]
    parts = [part for each in entries if "rule" in each for part in each["rule"]["expr"]]
    return [part["counter"] for part in parts if "counter" in part]


def fetch(folder, address, start_s, end_s):
    """Request a window, and return how long it took until the robot had uploaded it."""
    window = f"--start={round(start_s * 1_000)}", f"--end={round(end_s * 1_000)}"
    access = f"--address={address}:9092", f"--client-config={folder / 'admin.properties'}"
    began = time.monotonic()
    done = orderwire("fleet", "fetch", ROBOT, *window, *access, "--json", check=False)
    if not done.stdout or json.loads(done.stdout)["state"] != "finished":
        sys.exit(f"fleet fetch has failed: {done.stdout}{done.stderr}")
    return time.monotonic() - began


def stay_online(seconds):
    end = time.monotonic() + seconds
    while (left_s := end - time.monotonic()) > 0:
        if not Scrape(SERVER_METRICS)("fleet_source_up", source=ROBOT):
            sys.exit("the server does not list the idle robot as online")
        time.sleep(min(left_s, 10))


def measure(seconds=2 * CYCLE_S):
    """Return the traffic during this many seconds. Setting up takes about two minutes more."""
    with contextlib.ExitStack() as stack:
        stack.enter_context(contextlib.redirect_stdout(sys.stderr))
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        server, robot = stack.enter_context(network(2))
        with server.entered():
            start_server(stack, folder, server.address)
        with robot.entered():
            _publishers = record(stack, folder)
            window = time.time() - 10, time.time()
            until(lambda: not Scrape(BRIDGE_METRICS)("spool_samples"), "the upload does not end")
        with server.entered():
            fetch(folder, server.address, *window)
            time.sleep(SETTLE_S)
            start_counting(robot, server.address)
            stay_online(seconds)
            received, connections, sent, local = counters(robot)
            fetch_s = fetch(folder, server.address, *window)
    bytes_per_s = (sent["bytes"] + received["bytes"]) / seconds
    return {
        "seconds": seconds,
        "includes_slow_cycles": seconds >= CYCLE_S,
        "link_bytes_per_second": round(bytes_per_s, 1),
        "link_mb_per_day": round(bytes_per_s * DAY_S / 1e6, 2),
        "packets": sent["packets"] + received["packets"],
        "new_connections": connections["packets"],
        "local_multicast_bytes_per_second": round(local["bytes"] / seconds, 1),
        "fetch_seconds": round(fetch_s, 1),
    }


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--seconds", type=harness.at_least(1), default=2 * CYCLE_S, help="default %(default)s"
    )
    options = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("the network namespaces need root")
    print(json.dumps({"machine": harness.machine()} | measure(options.seconds)))


if __name__ == "__main__":
    main()
