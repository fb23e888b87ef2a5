"""Record the reference fleet on one core, and compare every row with what the robots published.

20 enrolled robots upload 8,000 messages per second on 200 topics. `orderwire up` has the fleet
guide's settings, and all its processes share one core. The robots and this program share another.
The exit status is 1 if the server misses a target, if a row is missing, repeated or wrong, or if
`lake gaps` lists a loss. Needs about 500 MB of disk space per minute.

With --brokers, the fleet runs on a team's own engines instead, which share all cores: three such
brokers, a standalone Spark cluster of two workers, and SeaweedFS with 20 ms per request. That needs
Maven, `weed` and user namespaces. At the end the ingest stops, and restarts for one large batch.
"""

import argparse
import contextlib
import itertools
import os
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

sys.path += [str(Path(__file__).parents[1]), str(Path(__file__).parents[2] / "tests/support")]

import harness
from broker_harness.monitoring import Scrape
from cluster_batches import Meter, print_batches
from confluent_kafka import OFFSET_END, Consumer, KafkaException, TopicPartition
from deltalake.exceptions import TableNotFoundError
from fleet_harness import checker, disruptions
from fleet_harness.own_engines import BROKERS, OwnEngines
from fleet_harness.site import Site
from fleet_harness.traffic import ALARMED, ROBOTS, SCANNING, Journal, feeds
from polling import Poller
from reference_robot import Usage
from robot_harness.checker import table_name
from robot_harness.layout import E_STOP

from orderwire.records.enrolled import samples_topic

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
        settings = {"bootstrap.servers": site.address, "group.id": "g", "log_level": 0}
        self._client = Consumer(site.login | settings)
        self._ends = {samples_topic(ROBOTS[robot]): [(time.time(), 0)] for robot in ALARMED}

    def sample(self):
        asked_s = time.time()
        latest = [TopicPartition(topic, 0, OFFSET_END) for topic in self._ends]
        with contextlib.suppress(KafkaException):  # a broker restarts
            self._client.list_topics(timeout=SAMPLE_S)
            for each in self._client.offsets_for_times(latest, SAMPLE_S):
                self._ends[each.topic].append((asked_s, each.offset))

    def earliest_s(self, topic, offset):
        """Return the last time at which the log lacked this record."""
        return max(time_s for time_s, end in self._ends[topic] if 0 <= end <= offset)

    def close(self):
        self._client.close()


class Run:
    """Watches the server while the robots publish."""

    def __init__(self, site, rate, core=None, alarmed=ALARMED):
        self._site = site
        self._alarmed = itertools.cycle(alarmed)
        self._arrivals = Arrivals(site)
        self._start_ns = site.start_robots(rate, core)
        planned = feeds(Journal(self._start_ns, rate))
        self._uploaded = [each for each in planned if not each.is_kept]
        self._hertz = sum(each.hertz * len(each.robots) for each in self._uploaded)
        self._scrape_at_s = SCRAPE_S
        self._version = None
        self.waiting_alarms_ns = []
        self.alarms_s = []
        """When each alarm reached the log, and when its row appeared."""
        self.upload_delays_s = []
        self.lags_s = []
        programs = site.programs() | {"robots": [site.robots]}
        self.usages = {name: Usage(processes) for name, processes in programs.items()}
        self.server = next(iter(self.usages.values()))

    @property
    def elapsed_s(self):
        return time.time() - self._start_ns / 1e9

    def watch(self, seconds, *, has_alarms):
        """The last alarm leaves enough time for the upload of its window."""
        alarm_at_s = self.elapsed_s
        end_s = self.elapsed_s + seconds
        while self.elapsed_s < end_s:
            if has_alarms and alarm_at_s <= min(self.elapsed_s, end_s - ALARM_DELAY_MAX_S):
                self.waiting_alarms_ns.append(self._site.press_e_stop(next(self._alarmed)))
                alarm_at_s += ALARM_INTERVAL_S
            time.sleep(SAMPLE_S)
            self.server.sample()
            self._arrivals.sample()
            self._find_alarms()
            if self.elapsed_s >= self._scrape_at_s:
                self._print_progress()
                self._scrape_at_s += SCRAPE_S

    def finish(self):
        """Stop the robots, and the server once it has their rows. Return their journal."""
        self._site.press_e_stop(next(self._alarmed))  # the last rows need not wait then
        journal = self._site.stop_robots()

        def has_rows():
            self._find_alarms()
            return self._lag_s(journal.end_ns) <= 0

        Poller(seconds=DRAIN_S, interval_s=2).blocking(has_rows, "the tables lack rows")
        self._arrivals.close()
        self._site.stop_server(DRAIN_S)
        return journal

    def finish_with_backlog(self, seconds):
        """Let the robots publish without an ingest. Return their journal and its next batches."""
        site = self._site
        end_s = self.elapsed_s + DRAIN_S
        while self.waiting_alarms_ns and self.elapsed_s < end_s:
            self.watch(SAMPLE_S, has_alarms=False)
        self._arrivals.close()
        site.stop_server(DRAIN_S)
        time.sleep(seconds)
        journal = site.stop_robots()
        site.start_ingest()
        meter = Meter(site)
        site.await_ready("ingest")
        site.until(lambda: Scrape(site.metrics)("ingest_lag_records") == 0, "the backlog remains")
        time.sleep(2 * SAMPLE_S)  # for the meter's sample of its rows
        site.stop_server(DRAIN_S)
        return journal, meter.batches()

    def totals(self):
        totals = Counter()
        for name, usage in self.usages.items():
            usage.sample()
            totals[name] = usage.cpu_s
        totals["seconds"] = self.elapsed_s
        return totals

    def _find_alarms(self):
        if not self.waiting_alarms_ns:
            return
        try:
            version = checker.open_table(self._site.lake / table_name(E_STOP)).version()
        except TableNotFoundError:
            return
        if version == self._version:
            return
        self._version = version
        found = checker.alarm_rows(self._site.lake)
        for time_ns in list(self.waiting_alarms_ns):
            if row := found.get(time_ns // 1_000):
                self.waiting_alarms_ns.remove(time_ns)
                logged_s = self._arrivals.earliest_s(row["_topic"], row["_offset"])
                self.upload_delays_s.append(logged_s - time_ns / 1e9)
                self.alarms_s.append((logged_s, time.time()))

    def _lag_s(self, now_ns):
        rows = Scrape(self._site.metrics)("ingest_rows_total") or 0
        published = sum(each.counts(now_ns).sum() for each in self._uploaded)
        return (published - rows) / self._hertz

    def _print_progress(self):
        self.lags_s.append(self._lag_s(time.time_ns()))
        for usage in self.usages.values():
            usage.sample()
        print(
            f"{self.elapsed_s:4.0f} s: lag {self.lags_s[-1]:3.0f} s, "
            f"CPU time {self.server.cpu_s:3.0f} s, {self.server.mib[-1]} MiB"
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
    """Return whether the server has met its targets, and the recording is right."""
    server_core, own_core, *_ = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {own_core})
    with contextlib.ExitStack() as stack:
        site = Site(stack, folder, core=server_core)
        run = Run(site, options.rate, own_core)
        run.watch(options.warm_up, has_alarms=False)
        before = run.totals() + disk_usage(site)
        run.lags_s.clear()
        run.watch(options.seconds, has_alarms=True)
        used = run.totals() + disk_usage(site)
        used.subtract(before)
        print_usage(run, used)
        for name in "log bytes", "lake bytes", "lake inodes":
            print(f"new {name} per day: {used[name] / used['seconds'] * DAY_S:,.0f}")
        journal = run.finish()
    memory = {"peak memory, MiB": (max(run.server.mib), MEMORY_MAX_MIB)}
    return check(run, site.lake, journal, lag_target(run) | memory)


def record_on_own_engines(folder, options):
    """Like `record`. Disruptions hold messages back, so the lag is no target then."""
    with contextlib.ExitStack() as stack:
        pool = stack.enter_context(ThreadPoolExecutor(1))
        choices = {"allows_without_acl": options.allow_without_acl, "is_disrupted": options.disrupt}
        site = OwnEngines(stack, folder, options.brokers, **choices)
        meter = Meter(site)
        site.await_ready("ingest", "console")
        run = Run(site, options.rate, alarmed=[SCANNING] if options.disrupt else ALARMED)
        run.watch(options.warm_up, has_alarms=False)
        before = run.totals()
        run.lags_s.clear()
        disrupting = options.disrupt and pool.submit(disruptions.disrupt, site)
        run.watch(options.seconds, has_alarms=True)
        while disrupting and not disrupting.done():
            run.watch(SAMPLE_S, has_alarms=False)
        if disrupting:
            disrupting.result()
        print_usage(run, run.totals() - before)
        journal, catching_up = run.finish_with_backlog(options.backlog)
        print_batches(meter.batches(), catching_up)
        return check(run, site.lake, journal, {} if options.disrupt else lag_target(run))


def print_usage(run, used):
    seconds = used["seconds"]
    print(f"\n| Over {seconds:.0f} s | CPU, % of a core | Peak of the resident sizes, MiB |")
    print("|---|--:|--:|")
    for name, usage in run.usages.items():
        print(f"| {name} | {100 * used[name] / seconds:.0f} | {max(usage.mib)} |")
    print()


def lag_target(run):
    half = len(run.lags_s) // 2
    first_s, second_s = median(run.lags_s[:half]), median(run.lags_s[half:])
    print(f"median lag: {first_s:.0f} s in the first half, {second_s:.0f} s in the second")
    return {"highest lag, s": (max(run.lags_s), LAG_MAX_S)}


def check(run, lake, journal, targets):
    """Print the comparison and the alarms' delays. Return whether all is right, and in time."""
    comparison = checker.compare(journal, checker.read_tables(lake))
    merges_s = [each for name in comparison.rows for each in checker.merge_times_s(lake / name)]
    print(f"merges: {len(merges_s)}")
    is_right = check_rows(lake, journal, comparison)
    return check_targets(run, journal, merges_s, targets) and is_right


def check_targets(run, journal, merges_s, targets):
    delays_s = [row_s - logged_s for logged_s, row_s in run.alarms_s]
    during_merges_s = [
        round(row_s - logged_s, 1)
        for logged_s, row_s in run.alarms_s
        if any(logged_s <= each <= row_s for each in merges_s)
    ]
    uploads_s = [round(each, 1) for each in run.upload_delays_s]
    print(f"from an alarm's publication to the log, s: {uploads_s}")
    delays_s += [float("inf")] * len(run.waiting_alarms_ns)
    print(f"from the log to its row, s: {[round(each, 1) for each in delays_s]}")
    print(f"of those, while tables were merged: {during_merges_s}")
    targets |= {
        "slowest alarm, s": (max(delays_s), ALARM_DELAY_MAX_S),
        "longest delay of the robots, s": (journal.late_s, LATE_MAX_S),
    }
    for name, (value, limit) in targets.items():
        print(f"{name}: {value:.0f}, {'within' if value <= limit else 'ABOVE'} {limit}")
    return all(value <= limit for value, limit in targets.values())


def check_rows(lake, journal, comparison):
    for name, counts in comparison._asdict().items():
        print(f"{name:>10} {counts.total():>10,} in {len(counts)} tables")
    files = [checker.open_table(lake / name).get_add_actions() for name in comparison.rows]
    size = sum(sum(each["size_bytes"].to_pylist()) for each in files)
    print(f"bytes per row in the current files: {size / comparison.rows.total():.0f}")
    if journal.revoked_ns:
        losses = disruptions.losses(lake)
        print(f"lake gaps: {losses}")
        return not comparison.faults() and losses == disruptions.LOSSES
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
    own = parser.add_argument_group("a team's own engines")
    own.add_argument("--brokers", choices=BROKERS, help="the kind of the three brokers")
    own.add_argument("--allow-without-acl", action="store_true", help="the authoriser's default")
    own.add_argument("--disrupt", action="store_true", help="add all disruptions after the warm-up")
    own.add_argument("--backlog", type=harness.at_least(1), default=120, **seconds)
    options = parser.parse_args()
    if (options.allow_without_acl or options.disrupt) and not options.brokers:
        parser.error("--allow-without-acl and --disrupt need --brokers")
    if not 0 < options.rate <= 10:
        parser.error(f"--rate must be above 0 and at most 10, got {options.rate}")
    if options.keep and options.keep.exists():
        parser.error(f"{options.keep} exists; pass a new folder")
    if len(os.sched_getaffinity(0)) < 2:
        parser.error("it needs two cores")
    sys.stdout.reconfigure(line_buffering=True)
    print(f"machine: {harness.machine()}")
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(options.keep or scratch).resolve()
        return (record_on_own_engines if options.brokers else record)(folder, options)


if __name__ == "__main__":
    sys.exit(0 if main() else 1)
