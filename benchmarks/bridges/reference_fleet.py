"""Record the reference fleet on one core, and compare every row with what the robots published.

20 enrolled robots upload 8,000 messages per second on 200 topics. `orderwire up` has the fleet
guide's settings, and all its processes share one core. The robots and this program share another.
The exit status is 1 if the server misses a target, if a row is missing, repeated or wrong, or if
`lake gaps` lists a loss. Needs about 500 MB of disk space per minute.
"""

import argparse
import contextlib
import os
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from statistics import median

import psutil

sys.path += [str(Path(__file__).parents[1]), str(Path(__file__).parents[2] / "tests/support")]

import harness
from broker_harness.monitoring import Scrape
from confluent_kafka import OFFSET_END, Consumer, TopicPartition
from deltalake import DeltaTable
from fleet_harness import checker
from fleet_harness.site import Site
from fleet_harness.traffic import ALARMED, ROBOTS, Journal, feeds
from polling import Poller
from reference_robot import Usage
from robot_harness.checker import table_name
from robot_harness.layout import E_STOP

from orderwire.persistence.enrolled import samples_topic

SAMPLE_S = 0.5
SCRAPE_S = 10
ALARM_INTERVAL_S = 47
ALARM_DELAY_MAX_S = 30
LAG_MAX_S = 60
LATE_MAX_S = 10
"""Robots that fall further behind their schedule have not offered the full load."""
MEMORY_MAX_MIB = 2048
DRAIN_S = 600
DAY_S = 86_400


class Arrivals:
    """Samples the ends of the logs that get alarms, to tell when a record has reached its log."""

    def __init__(self, site):
        self._client = Consumer(site.login | {"bootstrap.servers": site.address, "group.id": "g"})
        self._ends = {samples_topic(ROBOTS[robot]): [(time.time(), 0)] for robot in ALARMED}

    def sample(self):
        asked_s = time.time()
        latest = [TopicPartition(topic, 0, OFFSET_END) for topic in self._ends]
        for each in self._client.offsets_for_times(latest, DRAIN_S):
            self._ends[each.topic].append((asked_s, each.offset))

    def earliest_s(self, topic, offset):
        """Return the last time at which the log lacked this record."""
        return max(time_s for time_s, end in self._ends[topic] if 0 <= end <= offset)

    def close(self):
        self._client.close()


class Run:
    """Watches the server while the robots publish."""

    def __init__(self, site, rate, core):
        self._site = site
        self._arrivals = Arrivals(site)
        self._start_ns = site.start_robots(rate, core)
        planned = feeds(Journal(self._start_ns, rate))
        self._uploaded = [each for each in planned if not each.is_kept]
        self._hertz = sum(each.hertz * len(each.robots) for each in self._uploaded)
        self._scrape_at_s = SCRAPE_S
        self._commits = 0
        self._alarms = 0
        self.waiting_alarms_ns = []
        self.alarm_delays_s = []
        self.upload_delays_s = []
        self.lags_s = []
        self.usages = {"server": Usage([site.server])}
        for child in psutil.Process(site.server.pid).children():
            if "orderwire" in (words := child.cmdline()):
                self.usages[f"server: {words[words.index('orderwire') + 1]}"] = Usage([child])
        self.usages["robots"] = Usage([site.robots])

    @property
    def elapsed_s(self):
        return time.time() - self._start_ns / 1e9

    def watch(self, seconds, *, has_alarms):
        """The last alarm leaves enough time for the upload of its window."""
        alarm_at_s = self.elapsed_s
        end_s = self.elapsed_s + seconds
        while self.elapsed_s < end_s:
            if has_alarms and alarm_at_s <= min(self.elapsed_s, end_s - ALARM_DELAY_MAX_S):
                self.waiting_alarms_ns.append(self._site.press_e_stop(self._alarms % len(ALARMED)))
                self._alarms += 1
                alarm_at_s += ALARM_INTERVAL_S
            time.sleep(SAMPLE_S)
            self.usages["server"].sample()
            self._arrivals.sample()
            self._find_alarms()
            if self.elapsed_s >= self._scrape_at_s:
                self._print_progress()
                self._scrape_at_s += SCRAPE_S

    def finish(self):
        """Stop the robots, and the server once it has their rows. Return their journal."""
        self._site.press_e_stop(self._alarms % len(ALARMED))  # the last rows need not wait then
        journal = self._site.stop_robots()

        def has_rows():
            self._find_alarms()
            return self._lag_s(journal.end_ns) <= 0

        Poller(seconds=DRAIN_S, interval_s=2).blocking(has_rows, "the tables lack rows")
        self._arrivals.close()
        self._site.stop_server(DRAIN_S)
        return journal

    def totals(self):
        totals = disk_usage(self._site)
        for name, usage in self.usages.items():
            usage.sample()
            totals[name] = usage.cpu_s
        totals["seconds"] = self.elapsed_s
        return totals

    def _find_alarms(self):
        table = self._site.lake / table_name(E_STOP)
        commits = len(list(table.glob("_delta_log/*.json")))
        if commits == self._commits or not self.waiting_alarms_ns:
            return
        self._commits = commits
        rows = checker.read_table(table, ["data", "_time", "_topic", "_offset"])
        alarms = rows.filter(rows["data"])
        times_us = alarms["_time"].cast("int64").to_pylist()
        found = dict(zip(times_us, alarms.to_pylist(), strict=True))
        for time_ns in list(self.waiting_alarms_ns):
            if row := found.get(time_ns // 1_000):
                self.waiting_alarms_ns.remove(time_ns)
                logged_s = self._arrivals.earliest_s(row["_topic"], row["_offset"])
                self.upload_delays_s.append(logged_s - time_ns / 1e9)
                self.alarm_delays_s.append(time.time() - logged_s)

    def _lag_s(self, now_ns):
        rows = Scrape(self._site.metrics)("ingest_rows_total") or 0
        published = sum(each.counts(now_ns).sum() for each in self._uploaded)
        return (published - rows) / self._hertz

    def _print_progress(self):
        self.lags_s.append(self._lag_s(time.time_ns()))
        for usage in self.usages.values():
            usage.sample()
        server = self.usages["server"]
        print(
            f"{self.elapsed_s:4.0f} s: lag {self.lags_s[-1]:3.0f} s, "
            f"CPU time {server.cpu_s:3.0f} s, {server.mib[-1]} MiB"
        )


def disk_usage(site):
    used = Counter()
    for path in site.data.glob("*/**/*.log"):
        used["log bytes"] += min(path.stat().st_size, path.stat().st_blocks * 512)
    for folder, folders, files in os.walk(site.lake):
        for name in folders + files:
            with contextlib.suppress(FileNotFoundError):
                used["lake bytes"] += Path(folder, name).stat().st_blocks * 512
                used["lake inodes"] += 1
    return used


def record(folder, options):
    """Return the lake, the robots' journal and whether the server has met its targets."""
    server_core, own_core, *_ = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {own_core})
    with contextlib.ExitStack() as stack:
        site = Site(stack, folder, core=server_core)
        run = Run(site, options.rate, own_core)
        run.watch(options.warm_up, has_alarms=False)
        before = run.totals()
        run.lags_s.clear()
        run.watch(options.seconds, has_alarms=True)
        used = run.totals()
        used.subtract(before)
        print_usage(run, used)
        journal = run.finish()
    return site.lake, journal, check_targets(run, journal)


def print_usage(run, used):
    seconds = used["seconds"]
    print(f"\n| Over {seconds:.0f} s | CPU, % of a core | Peak of the resident sizes, MiB |")
    print("|---|--:|--:|")
    for name, usage in run.usages.items():
        print(f"| {name} | {100 * used[name] / seconds:.0f} | {max(usage.mib)} |")
    print()
    for name in "log bytes", "lake bytes", "lake inodes":
        print(f"new {name} per day: {used[name] / seconds * DAY_S:,.0f}")


def check_targets(run, journal):
    half = len(run.lags_s) // 2
    first_s, second_s = median(run.lags_s[:half]), median(run.lags_s[half:])
    print(f"median lag: {first_s:.0f} s in the first half, {second_s:.0f} s in the second")
    delays_s = run.alarm_delays_s + [float("inf")] * len(run.waiting_alarms_ns)
    uploads_s = [round(each, 1) for each in run.upload_delays_s]
    print(f"from an alarm's publication to the log, s: {uploads_s}")
    print(f"from the log to its row, s: {[round(each, 1) for each in delays_s]}")
    targets = {
        "highest lag, s": (max(run.lags_s), LAG_MAX_S),
        "slowest alarm, s": (max(delays_s), ALARM_DELAY_MAX_S),
        "peak memory, MiB": (max(run.usages["server"].mib), MEMORY_MAX_MIB),
        "longest delay of the robots, s": (journal.late_s, LATE_MAX_S),
    }
    for name, (value, limit) in targets.items():
        print(f"{name}: {value:.0f}, {'within' if value <= limit else 'ABOVE'} {limit}")
    return all(value <= limit for value, limit in targets.values())


def check_rows(lake, journal):
    """Print the comparison, and return whether the recording is right."""
    comparison = checker.compare(journal, checker.read_tables(lake))
    for name, counts in comparison._asdict().items():
        print(f"{name:>10} {counts.total():>10,} in {len(counts)} tables")
    files = [DeltaTable(lake / name).get_add_actions() for name in comparison.rows]
    size = sum(sum(each["size_bytes"].to_pylist()) for each in files)
    print(f"bytes per row in the current files: {size / comparison.rows.total():.0f}")
    print(f"merges: {sum(len(checker.merge_times_s(lake / name)) for name in comparison.rows)}")
    gaps = checker.gap_kinds(lake) - checker.HEALTHY_GAPS
    print(f"lake gaps: {gaps or 'none while the robots ran'}")
    return not (comparison.faults() or gaps)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    seconds = {"metavar": "S", "help": "default %(default)s"}
    parser.add_argument("--seconds", type=harness.at_least(40), default=270, **seconds)
    parser.add_argument("--warm-up", type=harness.at_least(1), default=150, **seconds)
    parser.add_argument("--rate", type=float, default=1, help="a share of the full rate")
    parser.add_argument("--keep", type=Path, help="a new folder for the log and the lake")
    options = parser.parse_args()
    if not 0 < options.rate <= 10:
        parser.error(f"--rate must be above 0 and at most 10, got {options.rate}")
    if options.keep and options.keep.exists():
        parser.error(f"{options.keep} exists; pass a new folder")
    if len(os.sched_getaffinity(0)) < 2:
        parser.error("it needs two cores")
    sys.stdout.reconfigure(line_buffering=True)
    print(f"machine: {harness.machine()}")
    with tempfile.TemporaryDirectory() as scratch:
        lake, journal, meets_targets = record(Path(options.keep or scratch).resolve(), options)
        return check_rows(lake, journal) and meets_targets


if __name__ == "__main__":
    sys.exit(0 if main() else 1)
