"""What each batch of an ingest costs on a Spark cluster with S3, for `reference_fleet.py`.

A batch lasts from its first Spark job until its last commit. Spark's event log has the times of the
jobs. All else is sampled, so times are precise to about half a second.
"""

import json
import re
import time
from bisect import bisect
from collections import defaultdict
from contextlib import suppress
from statistics import median
from threading import Thread
from typing import NamedTuple

import numpy as np
import psutil
from broker_harness.monitoring import get
from reference_robot import Usage

SAMPLE_S = 0.4
_COMMIT = re.compile(r"PUT .*/_delta_log/\d+\.json")
_ROWS = re.compile(r"(?m)^orderwire_ingest_rows_total\S* (\S+)")


class Sample(NamedTuple):
    """Totals since the ingest's start."""

    time_s: float
    requests: int
    commits: int
    rows: float
    python_s: float
    driver_s: float
    executors_s: float


class Batch(NamedTuple):
    rows: float
    seconds: float
    outside_jobs_s: float
    requests: float
    python_s: float
    jvm_s: float
    executors_s: float


class Meter:
    """Watches one run of the ingest, from now until its end."""

    def __init__(self, site):
        self._site, self._events = site, site.spark_events
        self._samples = []
        site.proxy.take()
        self._sampling = Thread(target=self._sample, args=[site.server], daemon=True)
        self._sampling.start()

    def _sample(self, ingest):
        python = psutil.Process(ingest.pid)
        usages = Usage([ingest]), Usage(self._site.spark.workers)
        requests = commits = rows = 0
        with suppress(psutil.NoSuchProcess):
            while ingest.returncode is None:
                time.sleep(SAMPLE_S)
                lines = self._site.proxy.take()
                requests += len(lines)
                commits += sum(bool(_COMMIT.match(line)) for line in lines)
                _, metrics = get(self._site.metrics, "/metrics")
                rows = max(rows, sum(map(float, _ROWS.findall(metrics))))
                for usage in usages:
                    usage.sample()
                cpu_s = sum(python.cpu_times()[:2]), *(usage.cpu_s for usage in usages)
                self._samples.append(Sample(time.time(), requests, commits, rows, *cpu_s))

    def batches(self):
        """Return the batches whose rows the ingest has reported before it ended."""
        self._sampling.join()
        jobs = sorted(self._jobs())
        by_batch = defaultdict(list)
        for start_s, end_s, description in jobs:
            if found := re.search(r"; batch (\d+)", description):
                by_batch[found[1]].append((start_s, end_s))
        starts_s = [each[0] for each in jobs] + [np.inf]
        firsts_s = [own[0][0] for own in by_batch.values()] + [np.inf]
        batches = []
        for own, next_s in zip(by_batch.values(), firsts_s[1:], strict=True):
            start_s, jobs_end_s = own[0][0], own[-1][1]
            commits = self._at(starts_s[bisect(starts_s, own[-1][0])] + SAMPLE_S).commits
            ends_s = (each.time_s for each in self._samples if each.commits >= commits)
            end_s = max(jobs_end_s, next(ends_s) - SAMPLE_S / 2)
            used = Sample(*np.subtract(self._at(end_s + SAMPLE_S / 2), self._at(start_s)))
            rows = self._at(next_s + 2 * SAMPLE_S).rows - self._at(start_s + 2 * SAMPLE_S).rows
            outside_s = end_s - start_s - sum(end - start for start, end in own)
            cpu_s = used.python_s, used.driver_s - used.python_s, used.executors_s
            batches.append(Batch(rows, end_s - start_s, outside_s, used.requests, *cpu_s))
        return [each for each in batches if each.rows]

    def _at(self, time_s):
        """Return the last sample by then."""
        return self._samples[max(0, bisect(self._samples, (time_s, np.inf)) - 1)]

    def _jobs(self):
        started = {}
        [log] = self._events.glob("app-*")
        for event in map(json.loads, log.read_text().splitlines()):
            if event["Event"] == "SparkListenerJobStart":
                started[event["Job ID"]] = event
            elif event["Event"] == "SparkListenerJobEnd":
                start = started.pop(event["Job ID"])
                description = start["Properties"].get("spark.job.description", "")
                yield start["Submission Time"] / 1e3, event["Completion Time"] / 1e3, description


def print_batches(following, catching_up):
    """The first batches also create the tables, and load the executors' code."""
    print("\n| Batch | Rows | s | s outside Spark's jobs | S3 requests ", end="")
    print("| CPU s: driver's Python | Driver's JVM | Executors |")
    print("|---|--:|--:|--:|--:|--:|--:|--:|")
    largest = max(catching_up, key=lambda each: each.rows)
    rows = [(str(number), each) for number, each in enumerate(following, 1)]
    rows.append(("Median", Batch(*map(median, zip(*following, strict=True)))))
    for name, each in [*rows, ("The backlog", largest)]:
        times = f"{each.seconds:.1f} | {each.outside_jobs_s:.1f}"
        cpu = f"{each.python_s:.1f} | {each.jvm_s:.1f} | {each.executors_s:.1f}"
        print(f"| {name} | {each.rows:,.0f} | {times} | {each.requests:,.0f} | {cpu} |")
    driver_s = largest.python_s + largest.jvm_s
    share = driver_s / (driver_s + largest.executors_s)
    print(f"\nthe driver's share of the backlog's CPU time: {share:.0%}")
