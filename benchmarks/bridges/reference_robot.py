"""Record the reference robot at its full rate through all its disruptions, and check the result.

The robot's 25 rclpy nodes, a subscriber, the bridge and the server share this machine. The services
have the fleet guide's settings, except for `upload-kbit`, which 2,000 messages per second nearly
use up. The exit status is 1 if a rule of `robot_harness.verdict` is broken.
Needs root for the network namespaces, and about 400 MB of disk space per minute.
"""

import argparse
import contextlib
import os
import statistics
import sys
import tempfile
import threading
import time
from collections import Counter
from pathlib import Path

import psutil

sys.path += [str(Path(__file__).parents[1]), str(Path(__file__).parents[2] / "tests/support")]

import harness
from broker_harness.monitoring import Scrape
from robot_harness import checker, health, layout, receipts
from robot_harness.day import disruptions
from robot_harness.deployment import SERVER_METRICS
from robot_harness.verdict import RULES, Verdict

from orderwire.pipeline.spark.session import SessionSettings, spark_session

SAMPLE_S = 2
PROGRESS_S = 60
DRAIN_S = 1800
MINUTES_MIN = 0.5
"""The disruptions need this long."""
FRAME_BYTES = 320 * 240
"""The frames are random, so they take this much of the link."""


class Usage:
    """The CPU time and resident memory of some processes and their descendants."""

    def __init__(self, processes):
        self.mib = []
        self._processes = processes
        self._cpu_s = {}
        self.sample()
        self._before_s = sum(self._cpu_s.values())

    @property
    def cpu_s(self):
        return sum(self._cpu_s.values()) - self._before_s

    def quarters(self):
        """Return the median memory in each quarter of the time, which shows whether it grows."""
        size = len(self.mib)
        parts = (self.mib[size * n // 4 : size * (n + 1) // 4] or self.mib for n in range(4))
        return [round(statistics.median(each)) for each in parts]

    def sample(self):
        total = 0
        for process in list(self._processes):
            with contextlib.suppress(psutil.NoSuchProcess):
                root = psutil.Process(process.pid)
                cpu_s = 0.0
                for each in root, *root.children(recursive=True):
                    with contextlib.suppress(psutil.NoSuchProcess):
                        cpu_s += sum(each.cpu_times()[:4])  # with the children that have ended
                        total += each.memory_info().rss
                self._cpu_s[root.pid] = cpu_s
        self.mib.append(total >> 20)


def watch(site, usages, finished):
    start_s = time.monotonic()
    next_s = PROGRESS_S
    while not finished.wait(SAMPLE_S):
        for usage in usages.values():
            usage.sample()
        if time.monotonic() - start_s >= next_s:
            memory = ", ".join(f"{name} {usage.mib[-1]} MiB" for name, usage in usages.items())
            print(f"{next_s:5} s: {memory}; {backlogs(site)}")
            next_s += PROGRESS_S


def backlogs(site):
    try:
        bridge = site.scrape_bridge()
        server = Scrape(SERVER_METRICS)
    except (OSError, AssertionError) as error:
        return f"no metrics: {error}"
    figures = {
        "forwarded": bridge("bridge_messages_total", event="forwarded"),
        "dropped": bridge("bridge_dropped_messages_total"),
        "spooled": bridge("spool_samples"),
        "rows": server("ingest_rows_total"),
    }
    return ", ".join(f"{value or 0:,.0f} {name}" for name, value in figures.items())


@contextlib.contextmanager
def measured(site, usages):
    """Print the usage during the block, even if it fails."""
    finished = threading.Event()
    watcher = threading.Thread(target=watch, args=(site, usages, finished))
    start_s = time.monotonic()
    watcher.start()
    try:
        yield
    finally:
        finished.set()
        watcher.join()
        seconds = time.monotonic() - start_s
        print(f"\n| Over {seconds:.0f} s | CPU, % of a core | Start, MiB | Peak, MiB | Quarters |")
        print("|---|--:|--:|--:|--:|")
        for name, usage in usages.items():
            usage.sample()
            memory = f"{usage.mib[0]} | {max(usage.mib)} | {usage.quarters()}"
            print(f"| {name} | {100 * usage.cpu_s / seconds:.0f} | {memory} |")


def record(folder, seconds):
    with disruptions(folder, rate=1, limits_upload=False) as day:
        day.boot_without_network()
        day.boot()
        site = day.site
        usages = {
            "bridge": Usage([site.bridge.process]),
            "server": Usage([site.server.process]),
            "robot and subscriber": Usage(day.robot.processes.values()),
        }
        with measured(site, usages):
            day.drive(seconds)
        end_s = time.monotonic()
        day.finish(DRAIN_S)
        print(f"\nuploaded and ingested {time.monotonic() - end_s:.0f} s after the end")


def print_losses(verdict):
    day = verdict.day
    print(f"{'subscriber':>10} {sum(1 for _ in receipts.received(verdict.journal)):>10,}")
    for name, counts in verdict.comparison._asdict().items():
        topics = "" if name in ("published", "rows") else dict(counts.most_common(5)) or ""
        print(f"{name:>10} {counts.total():>10,} {topics}")
    reasons = Counter()
    for gap in day.account["gaps"]:
        unit = "intervals" if gap["count"] is None else "samples"
        reasons[f"{gap['state']} {unit} ({gap['reason'][:20]})"] += gap["count"] or 1
    print(f"lake gaps: {dict(reasons)}")
    outages_s = [round((end_ns - start_ns) / 1e9) for start_ns, end_ns in day.outages[1:]]
    recoveries_s = [round(each, 1) for each in health.recoveries_s(day)]
    print(f"seconds without an address: {outages_s}; then until /readyz passed: {recoveries_s}")
    print(f"failures: {len(checker.failures(verdict.journal))}; kills: {len(day.kills_ns)}")


def print_link(verdict):
    day = verdict.day
    frame_bytes = FRAME_BYTES * verdict.comparison.rows[layout.FRAMES]
    per_message = (day.link_bytes - frame_bytes) / day.link_messages
    print(
        f"link: {day.link_bytes:,} bytes, of which {frame_bytes:,} are the windows' frames; "
        f"the rest is {per_message:.0f} for each of {day.link_messages:,} messages"
    )


def check(folder):
    """Print the comparison, and return whether the recording is right."""
    settings = SessionSettings(quick=False, memory_mib=3072, shuffle_partitions=8)
    with spark_session(settings) as spark:
        verdict = Verdict(spark, folder)
    print_losses(verdict)
    print_link(verdict)
    is_right = True
    for rule, text in RULES.items():
        faults = rule(verdict)
        print(f"FAILED: {text}: {faults}" if faults else f"ok: {text}")
        is_right &= not faults
    return is_right


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=20, help="default %(default)s")
    parser.add_argument("--folder", type=Path, help="a new folder for the data, which is kept")
    parser.add_argument("--check", type=Path, metavar="FOLDER", help="only check an earlier run")
    options = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    if options.check:
        if not (options.check / "day.json").exists():
            parser.error(f"{options.check} has no day.json; pass the folder of an earlier run")
        return check(options.check.resolve())
    if not options.minutes >= MINUTES_MIN:
        parser.error(f"--minutes must be at least {MINUTES_MIN}, got {options.minutes}")
    if options.folder and options.folder.exists():
        parser.error(f"{options.folder} exists; pass a new folder")
    if os.geteuid() != 0:
        parser.error("the network namespaces need root")
    folder = Path(options.folder or tempfile.mkdtemp(prefix="orderwire-robot-")).resolve()
    print(f"machine: {harness.machine()}")
    print(f"recording into {folder}, with the fleet guide's settings but without upload-kbit")
    record(folder, 60 * options.minutes)
    return check(folder)


if __name__ == "__main__":
    sys.exit(0 if main() else 1)
