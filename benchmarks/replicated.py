"""Throughput, latency and CPU time of the three replication modes and of Apache Kafka.

Each system runs alone as three brokers with replication factor 3 and min.insync.replicas=2. Each
broker has a network namespace, whose link carries both its client and its replication traffic.
Needs root and iproute2, and Java 17 and Maven for Kafka.

Systems:
  none       Orderwire with --flush none: no fsync before an acknowledgement, as in Kafka
  group      Orderwire with its default, --flush group; unlimited links only
  kafka      Apache Kafka, after a warm-up
  jetstream  NATS JetStream on loopback; the unbatched acks=all rows of `cost` only

Parts:
  latency    one producer, 1,000 messages of 100 bytes per second
  users      producers that wait for the response to each request, by link speed
  backlog    producers that keep limited links full
  cost       CPU time per message with and without batching
  spread     the same over 200 partitions instead of one

Every result is saved at once. A later run with the same --results replaces only what it measures.
"""

import argparse
import itertools
import json
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import harness
from peers import prerequisites
from peers.nats_raw import publish
from peers.replicated_nats import jetstream
from peers.testbed import RunError, free_ports
from replicas import clusters, report, workloads
from replicas.workloads import DEPTH, Figures, Workload

from orderwire.broker.replication.settings import Mode

SYSTEMS = ("none", "group", "kafka", "jetstream")
PARTS = ("latency", "users", "backlog", "cost", "spread")
SIZES = {"100 B": 100, "1 KiB": 1_024}
PARTITIONS = 200
WARM_JIT_SHARE = 0.1
"""Kafka is warm once JIT compilation takes less of its CPU time in every workload."""
Point = tuple[str, str, int, Workload]
"""Part, row, link speed in Mbit/s or 0, and workload."""


def points(options: argparse.Namespace, *, durable: bool) -> Iterator[Point]:
    yield "latency", "first", 0, partial(workloads.latency, False)
    yield "latency", "second", 0, partial(workloads.latency, True)
    for megabits in [0] if durable else options.megabits:
        for count in options.producers:
            work = partial(workloads.users, count, partitions=options.partitions)
            yield "users", str(count), megabits, work
        for count in (1, 3) if megabits else ():
            yield "backlog", str(count), megabits, partial(workloads.backlog, count, megabits)
    for kind, size, acks in itertools.product(("unbatched", "batched"), SIZES, ("1", "all")):
        if (size, acks) == ("1 KiB", "all") or not durable:
            work = partial(workloads.cost, SIZES[size], acks, kind == "batched", 1)
            yield "cost", f"{size}, acks={acks}, {kind}", 0, work
    if not durable:  # last, because idle partitions slow Kafka's replication
        work = partial(workloads.cost, 100, "all", True, PARTITIONS)
        yield "spread", f"100 B, acks=all, batched, {PARTITIONS} partitions", 0, work


def warm_up(cluster: clusters.Cluster, seconds: int) -> None:
    """Run each kind of request in turn, until the JVMs have compiled their paths or time is up."""
    kinds = [
        partial(workloads.cost, 100, "all", False, 1),
        partial(workloads.users, 16),
        partial(workloads.cost, 1_024, "1", False, 1),
        partial(workloads.cost, 1_024, "1", True, 1),
        partial(workloads.cost, 100, "all", True, 1),
        partial(workloads.latency, False),
    ]
    end = time.monotonic() + seconds
    shares: list[float] = []
    for work in itertools.cycle(kinds):
        is_warm = len(shares) >= len(kinds) and max(shares[-len(kinds) :]) < WARM_JIT_SHARE
        if is_warm or time.monotonic() >= end:
            return
        with cluster.topic(None) as topic:
            figures = work(cluster, topic, min(4, seconds))
        print("warm-up", figures, file=sys.stderr)
        shares.append(figures.get("jit", 0))


def measure_cluster(system: str, options: argparse.Namespace, results: report.Results) -> None:
    is_kafka = system == "kafka"
    if is_kafka:
        started = clusters.kafka(options.kafka)
    else:
        started = clusters.orderwire(system, options.brokers_per_host)
    partitions = {"spread": PARTITIONS, "users": options.partitions}
    with started as cluster:
        if is_kafka:
            warm_up(cluster, options.warm_up)
        for part, row, megabits, work in points(options, durable=system == "group"):
            if part not in options.parts or options.rows not in row:
                continue
            cluster.limit_links(megabits)
            # Wake-up latency and the cost of new page cache drift, so the modes take turns and the
            # median turn counts.
            turns = options.repeats if part == "latency" or row.endswith(", batched") else 1
            seconds = options.seconds * (2 if part == "users" and megabits else 1) / min(turns, 2)
            if part == "users" and not megabits:
                turns = options.repeats
            found: dict[str | None, list[Figures]] = {}
            modes = [None] if is_kafka else options.modes
            if row == "second":
                modes = [mode for mode in modes if mode == Mode.ACTIVE_ACTIVE_LANES.value]
            for mode in turns * modes:
                with cluster.topic(mode, partitions.get(part, 1)) as topic:
                    shrinks = cluster.isr_shrinks()
                    figures = work(cluster, topic, seconds)
                    figures["isr_shrinks"] = cluster.isr_shrinks() - shrinks
                found.setdefault(mode, []).append(figures)
                median = sorted(found[mode], key=lambda it: it.get("p50_ms") or it.get("cpu_us", 0))
                key = report.Key(part, row, megabits, mode or system, system == "group")
                results.save(key, median[len(median) // 2])


def measure_jetstream(options: argparse.Namespace, results: report.Results) -> None:
    def run(size: int, seconds: float) -> tuple[int, Figures]:
        count, end = 0, time.monotonic() + seconds
        while time.monotonic() < end:
            count += publish(nats.address, "hot", 100 * DEPTH, size, DEPTH)
        return count, {}

    with jetstream(free_ports(6)) as nats:
        for name, size in SIZES.items():
            key = report.Key("cost", f"{name}, acks=all, unbatched", 0, "jetstream", False)
            results.save(key, workloads.measure(nats.pids, partial(run, size), options.seconds))


def arguments() -> argparse.Namespace:
    modes = [mode.value for mode in Mode]
    parser = harness.arguments(__doc__, repeats=3)
    add = parser.add_argument
    add("--systems", nargs="*", choices=SYSTEMS, default=SYSTEMS, help="none given: only report")
    add("--parts", nargs="+", choices=PARTS, default=PARTS, help="default: all")
    add("--modes", nargs="+", choices=modes, default=modes, help="default: all")
    add("--rows", default="", metavar="TEXT", help="only the rows whose name contains this")
    add("--megabits", nargs="+", type=harness.at_least(0), default=[20, 100, 0], help="0: no limit")
    add("--producers", nargs="+", type=harness.at_least(1), default=[1, 4, 16, 64], help="of users")
    add("--partitions", type=harness.at_least(1), default=1, help="of users (default 1)")
    add("--brokers-per-host", type=harness.at_least(1), default=1, help="of Orderwire (default 1)")
    add("--seconds", type=float, default=2.0, help="measured time per result (default 2)")
    add("--kafka", default="4.1.1", metavar="VERSION", help="from Maven Central (default 4.1.1)")
    add("--warm-up", type=harness.at_least(0), default=420, metavar="SECONDS", help="Kafka's limit")
    add("--results", type=Path, metavar="FILE", help="JSON file that keeps the results")
    add("--chart", type=Path, metavar="FILE", help="draw the users part as SVG or PNG")
    options = parser.parse_args()
    if options.quick:
        options.seconds, options.warm_up, options.repeats = 1.0, 0, 1
    return options


def main() -> None:
    options = arguments()
    results = report.Results(options.results)
    failures = []
    for system in options.systems:
        try:
            if system in ("kafka", "jetstream") and (reason := prerequisites.missing(system)):
                print(f"skipping {system}: {reason}", file=sys.stderr)
            elif system != "jetstream":
                measure_cluster(system, options, results)
            elif "cost" in options.parts:
                measure_jetstream(options, results)
        except RunError as error:
            failures.append(f"{system}: {error}")
    print(json.dumps(results.rows()) if options.json else report.tables(results))
    if options.chart:
        report.draw(results, options.chart)
    sys.exit("\n".join(failures) or None)


if __name__ == "__main__":
    main()
