"""Audit CPU time per event, in one process and on Spark, from 10⁵ to 10⁷ events.

kernel       all checks on slices that are already in memory
one_process  the same, reading the Parquet file slice by slice
spark        the default plan, in which each task reads its own slice
shuffled     the plan for tables that are not backed by files

Spark's CPU time covers the JVM, the Python workers and the driver in a warm session; the first
audit of the session is reported separately. Discovery traces are measured in the same way. All
engines must find the same violations.

--scaling times the `WORKLOADS` on Spark at two sizes, and checks the smaller against one process.
Tasks count their rows in a Spark accumulator, because Spark's input metrics miss what Python reads
and count a block of rows as one record. Shuffle bytes and result sizes are from Spark's event log.
--cluster times them with one and two executors on the cluster of tests/pipeline/cluster.
"""

import logging
import os
import re
import runpy
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from logging.handlers import BufferingHandler
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from harness import arguments, report
from pyspark.sql import SparkSession

from orderwire.audit.batch.audit import AuditOptions, audit, plan_run
from orderwire.audit.batch.source import ParquetSource, settings_of
from orderwire.audit.external.audit import audit_events
from orderwire.audit.external.log import EventLog, LogFormat
from orderwire.audit.external.reader import EventFile
from orderwire.audit.kernels.slices import audit_slice
from orderwire.audit.kernels.survey import SURVEYED, survey
from orderwire.audit.report import AuditReport
from orderwire.pipeline.analysis.audit.external import audit_on_spark
from orderwire.pipeline.analysis.audit.jobs import audit_files, audit_frame
from orderwire.pipeline.spark.session import SessionSettings, spark_session
from orderwire.trace.schema import arrow_schema, spark_ddl
from orderwire_lab.generators.discovery_synthetic import (
    DomainFaults,
    SyntheticDomain,
    synthetic_domain_batches,
)
from orderwire_lab.generators.group_synthetic import (
    GroupTraceSettings,
    synthetic_group,
    synthetic_group_batches,
)
from orderwire_lab.generators.synthetic import (
    SyntheticFaults,
    SyntheticSettings,
    synthetic_batches,
    synthetic_table,
)

SIZES = (100_000, 1_000_000, 2_000_000, 10_000_000)
QUICK_SIZES = (20_000, 100_000)
MEMBERS = (5, 20, 100, 200)
PARTICIPANTS = (128, 256, 512)
QUICK_PARTICIPANTS = (32, 64)
HEARTBEATS = 2
"""Of each participant: most events of a domain are broadcasts that say nothing new."""
DOMAIN_FAULTS = DomainFaults(unheard=0.0001, outdated=0.0001, immortal=0.001)
MEMBERS_EVENTS = 400_000
WARM_EVENTS = 500_000
"""The session's first audit, told by itself: enough events for a worker on each core."""
SHUFFLED_EVENTS_MAX = 1_000_000
ROW_GROUP_EVENTS = 131_072
FAULTS = SyntheticFaults(delayed=0.0001, lost=0.001, vanished=0.00001, late=0.001, doubled=0.00001)
WORKLOADS = ("causal", "skewed", "total", "log", "chain")
CHAIN_MESSAGES = 100_000
LOG_PROCESSES = 50
LOG_DELAY_SENDS = 200
WARM_SPLIT_EVENTS = 100_000
TARGETS = {
    "kernel_us_per_event_max": 2.0,
    "spark_cpu_over_one_process_max": 1.5,
    "doubling_cpu_max": 2.2,
}
_TICKS_PER_S = os.sysconf("SC_CLK_TCK")


class Cost(msgspec.Struct, frozen=True, kw_only=True):
    """One audit of one trace."""

    wall_s: float
    cpu_s: float
    driver_s: float
    """Of it, this process."""


def make_trace(
    path: Path, settings: SyntheticSettings | SyntheticDomain | GroupTraceSettings
) -> None:
    """Write a trace in the order of time."""
    match settings:
        case SyntheticSettings():
            batches = synthetic_batches(settings)
        case SyntheticDomain():
            batches = synthetic_domain_batches(settings)
        case GroupTraceSettings():
            batches = synthetic_group_batches(settings)
    with pq.ParquetWriter(path, arrow_schema(), compression="zstd") as writer:
        for batch in batches:
            writer.write_table(pa.Table.from_batches([batch]), row_group_size=ROW_GROUP_EVENTS)


def children_cpu_s() -> float:
    """CPU of all processes below this one, their finished children included."""
    parents: dict[int, list[int]] = {}
    cpu: dict[int, int] = {}
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        try:
            fields = (entry / "stat").read_text().rpartition(")")[2].split()
        except OSError:
            continue
        parents.setdefault(int(fields[1]), []).append(int(entry.name))
        cpu[int(entry.name)] = sum(int(value) for value in fields[11:15])
    total, todo = 0, list(parents.get(os.getpid(), ()))
    while todo:
        process = todo.pop()
        total += cpu[process]
        todo += parents.get(process, ())
    return total / _TICKS_PER_S


def measured(work: Callable[[], AuditReport]) -> tuple[Cost, AuditReport]:
    """Run an audit; CPU of this process and of all below it."""
    wall, own, below = time.perf_counter(), time.process_time(), children_cpu_s()
    found = work()
    driver_s = time.process_time() - own
    below_s = children_cpu_s() - below
    wall_s = time.perf_counter() - wall
    return Cost(wall_s=wall_s, cpu_s=driver_s + below_s, driver_s=driver_s), found


def kernel_cpu_s(path: Path) -> float:
    """CPU of the kernels alone: all slices of a trace, each read before its time is taken."""
    source = ParquetSource([str(path)])
    (surveyed,) = survey(source.batches(SURVEYED, None)).values()
    settings, _ = settings_of(source.starts(), surveyed.run_id)
    assert settings is not None
    total = 0.0
    for piece in plan_run(surveyed, settings):
        table = source.read(piece.run_id, piece.view_low, piece.view_high)
        before = time.process_time()
        audit_slice(table, piece, settings)
        total += time.process_time() - before
    return total


def one_process(path: Path) -> AuditReport:
    """Audit without an engine."""
    return audit(ParquetSource([str(path)]))[0]


def on_spark(spark: SparkSession, path: Path) -> AuditReport:
    """Audit in the default shape."""
    with audit_files(spark, [str(path)]) as found:
        return found.report


def shuffled(spark: SparkSession, path: Path) -> AuditReport:
    """Audit in the shape for tables without files."""
    frame = spark.read.schema(spark_ddl()).parquet(str(path))
    with audit_frame(frame) as found:
        return found.report


def compare(
    spark: SparkSession, path: Path, repeats: int, *, ordered: bool
) -> tuple[dict[str, Any], dict[str, float]]:
    """Audit one trace with every contestant, in turn; kernels alone where it is of order."""
    events = pq.read_metadata(path).num_rows
    contestants: dict[str, Callable[[], AuditReport]] = {
        "one_process": lambda: one_process(path),
        "spark": lambda: on_spark(spark, path),
    }
    if events <= SHUFFLED_EVENTS_MAX:
        contestants["shuffled"] = lambda: shuffled(spark, path)
    costs: dict[str, list[Cost]] = {name: [] for name in contestants}
    kernels, reports = [], []
    for _ in range(repeats):
        for name, work in contestants.items():
            cost, found = measured(work)
            costs[name].append(cost)
            reports.append(found)
        if ordered:
            kernels.append(kernel_cpu_s(path))
    assert all(found == reports[0] for found in reports), "the engines found different violations"
    count = reports[0].runs[0].events
    row: dict[str, Any] = {
        "events": count,
        "violations": {check.id: check.violations for check in reports[0].checks},
    }
    if kernels:
        row["kernel_us_per_event"] = round(1e6 * statistics.median(kernels) / count, 3)
    for name, runs in costs.items():
        cpu = statistics.median(run.cpu_s for run in runs)
        row[name] = {
            "cpu_s": round(cpu, 2),
            "cpu_us_per_event": round(1e6 * cpu / count, 3),
            "driver_cpu_s": round(statistics.median(run.driver_s for run in runs), 2),
            "wall_s": round(statistics.median(run.wall_s for run in runs), 2),
        }
    ratios = {
        name: round(
            statistics.median(
                run.cpu_s / base.cpu_s
                for run, base in zip(costs[name], costs["one_process"], strict=True)
            ),
            3,
        )
        for name in costs
        if name != "one_process"
    }
    return row, ratios


def by_members(folder: Path, events: int) -> dict[str, float]:
    """Kernel CPU an event for groups of several sizes."""
    found = {}
    for members in MEMBERS:
        path = folder / f"members-{members}.parquet"
        settings = SyntheticSettings(events=events, members=members, faults=FAULTS)
        make_trace(path, settings)
        found[str(members)] = round(1e6 * min(kernel_cpu_s(path) for _ in range(2)) / events, 3)
        path.unlink()
    return found


def write_workload(name: str, rows: int, path: Path) -> None:
    """Write one of the `WORKLOADS` to one Parquet file."""
    if name == "log":
        table = other_systems_log(rows)
    elif name == "total":
        table = synthetic_group(GroupTraceSettings(messages=rows // 13, swapped=20, dropped=10))
    elif name == "chain":  # Each message is delivered everywhere before the next is sent.
        made = GroupTraceSettings(messages=CHAIN_MESSAGES, members=4, destinations=4)
        table = with_local_clocks(synthetic_group(made))
    else:
        table = synthetic_table(SyntheticSettings(events=rows, faults=FAULTS))
        table = with_local_clocks(table) if name == "skewed" else table
    pq.write_table(table, path, ROW_GROUP_EVENTS, compression="zstd")


def with_local_clocks(table: pa.Table) -> pa.Table:
    """Give each process a clock that is up to an hour ahead and up to 100 ppm fast."""
    rng, process = np.random.default_rng(1), table["process"].to_numpy()
    offset, drift = rng.integers(3_600 * 10**9, size=64), rng.uniform(0, 1e-4, 64)
    times = table["time_ns"].to_numpy()
    changed = {
        "time_ns": pa.array(times + offset[process] + (times * drift[process]).astype(np.int64)),
        "detail": pc.replace_substring(table["detail"], '"shared"', '"local"'),
    }
    return pa.table([changed.get(it, table[it]) for it in table.column_names], table.schema)


def other_systems_log(rows: int) -> pa.Table:
    """Random processes send to three others each, and one delivery in 10,000 is delayed."""
    rng, sends = np.random.default_rng(1), rows // 4
    message, hop = np.tile(np.arange(sends), 4), np.repeat(np.arange(4), sends)
    process = rng.integers(LOG_PROCESSES, size=sends)[message] + hop
    process[hop == 3] += rng.integers(LOG_PROCESSES - 3, size=sends)  # not a neighbour
    delay = LOG_DELAY_SENDS * (1.0001 + (rng.random(len(hop)) < 1e-4))
    order = np.argsort(message + (hop > 0) * delay)
    names = pa.array([f"device-{at}" for at in range(LOG_PROCESSES)])
    columns = {
        "time": np.arange(len(order)),
        "process": names.take(process[order] % LOG_PROCESSES),
        "event": pa.array(["send", *["deliver"] * 3]).take(hop[order]),
        "message": pa.array(message[order]).cast(pa.string()),
    }
    return pa.table(columns)


def audit_workload(name: str, path: Path, spark: SparkSession | None = None) -> Any:
    """Return the report of Spark, or of this process."""
    if name != "log":
        return one_process(path) if spark is None else on_spark(spark, path)
    files, check = [EventFile(path, path.name)], partial(audit_events, orders=("causal", "total"))
    return (
        check(EventLog(files))[0]
        if spark is None
        else audit_on_spark(spark, files, LogFormat(), check)
    )


def workload_file(folder: Path, name: str, rows: int) -> Path:
    """Return a workload's file, written by another process so that it costs this one no memory."""
    if not (path := folder / f"{name}-{rows}.parquet").exists():
        with ProcessPoolExecutor(1, get_context("spawn")) as pool:
            pool.submit(write_workload, name, rows, path).result()
    return path


def python_peaks_mib() -> tuple[int, int]:
    """Return the peak memory of this process, and of the largest Python worker below it."""

    def peaks(process: Path) -> Iterator[int]:
        with suppress(OSError, TypeError):
            if (process / "comm").read_text().startswith("python"):
                yield int(re.search(r"VmHWM:\s*(\d+)", (process / "status").read_text())[1]) >> 10
            for children in process.glob("task/*/children"):
                for child in children.read_text().split():
                    yield from peaks(Path("/proc", child))

    own, *workers = peaks(Path("/proc/self"))
    return own, max(workers, default=0)


def task_metrics(event_log: Path) -> dict[str, dict[str, float]]:
    """Return Spark's metrics of the tasks of each job group."""
    groups: dict[int, str] = {}
    tasks: dict[str, list[tuple[int, int, int]]] = {}
    for event in map(msgspec.json.decode, event_log.read_bytes().splitlines()):
        if event["Event"] == "SparkListenerJobStart":
            groups |= dict.fromkeys(
                event["Stage IDs"], event["Properties"].get("spark.jobGroup.id")
            )
        elif event["Event"] == "SparkListenerTaskEnd":
            metrics, stage = event["Task Metrics"], event["Stage ID"]
            read = sum(
                metrics["Shuffle Read Metrics"][f"{it} Bytes Read"] for it in ("Local", "Remote")
            )
            row = read, metrics["Executor Run Time"], metrics["Result Size"]
            tasks.setdefault(groups[stage], []).append(row)
    return {
        group: {
            "tasks": len(rows),
            "task_shuffle_mib_max": round(max(row[0] for row in rows) / 2**20, 1),
            "task_s_max": max(row[1] for row in rows) / 1000,
            "to_driver_mib": round(sum(row[2] for row in rows) / 2**20, 1),
        }
        for group, rows in tasks.items()
    }


def scaling(
    folder: Path, names: list[str], sizes: list[int], master: str, cores: int
) -> dict[str, Any]:
    """Audit each workload once at each size, after a smaller audit to warm the session."""
    files = {
        (name, rows): workload_file(folder, name, rows)
        for name in names
        for rows in (sizes[:1] if name == "chain" else sizes)
    }
    warm = workload_file(folder, "skewed", WARM_SPLIT_EVENTS)
    logged = BufferingHandler(1_000)
    (logger := logging.getLogger("orderwire.pipeline.analysis.audit.spread")).addHandler(logged)
    logger.setLevel(logging.DEBUG)
    found: dict[str, Any] = {}
    with tempfile.TemporaryDirectory() as events:
        more = {"spark.eventLog.enabled": "true", "spark.eventLog.dir": events}
        more |= {"spark.eventLog.compress": "false", "spark.eventLog.rolling.enabled": "false"}
        more |= {"spark.cores.max": str(cores)}
        with spark_session(SessionSettings(master=master, more=more)) as spark:
            with audit_files(spark, [str(warm)], AuditOptions(slice_events=WARM_SPLIT_EVENTS // 5)):
                pass
            for (name, rows), path in files.items():
                spark.sparkContext.setJobGroup(path.stem, path.stem)
                logged.flush()
                cost, result = measured(partial(audit_workload, name, path, spark))
                driver_mib, worker_mib = python_peaks_mib()
                found[path.stem] = {
                    "wall_s": round(cost.wall_s, 1),
                    "task_rows_max": logged.buffer[-1].args[0] if logged.buffer else rows,
                    "driver_mib": driver_mib,
                    "worker_mib": worker_mib,
                    "violations": {check.id: check.violations for check in result.checks},
                }
                print(path.stem, found[path.stem], file=sys.stderr, flush=True)
                if rows < max(sizes):
                    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
                        assert pool.submit(audit_workload, name, path).result() == result, name
        metrics = task_metrics(next(Path(events).iterdir()))
    return {name: row | metrics[name] for name, row in found.items()}


def on_cluster(folder: Path, names: list[str], rows: int) -> dict[str, Any]:
    """Run `scaling` with one executor and with two, of one core each."""
    tests = Path(__file__).absolute().parents[1] / "tests"
    sys.path.append(str(tests / "support"))
    found = {}
    with tempfile.TemporaryDirectory() as scratch, ExitStack() as held:
        cluster = runpy.run_path(str(tests / "pipeline/cluster/conftest.py"))["Cluster"](
            Path(scratch), held
        )
        for cores in (1, 2):
            options = (
                f"--events {rows} --master {cluster.url} --cores {cores} --json --scaling".split()
            )
            script = Path(__file__).absolute()
            driver = cluster.start_driver(
                sys.executable, script, *options, *names, "--folder", folder
            )
            assert driver.wait() == 0, cluster.log()
            printed = (cluster.folder / "driver.log").read_text().splitlines()
            result = next(line for line in reversed(printed) if line.startswith('{"name"'))
            found[f"executors_{cores}"] = msgspec.json.decode(result)["ours"]
            print(cores, found[f"executors_{cores}"], file=sys.stderr, flush=True)
    return found


def main() -> int:
    """Run the benchmark."""
    parser = arguments(__doc__, repeats=3)
    parser.add_argument(
        "--events", type=int, nargs="+", help="sizes; without --scaling, only causal-order traces"
    )
    parser.add_argument("--scaling", nargs="*", choices=WORKLOADS, help="default: all of them")
    parser.add_argument("--cluster", action="store_true", help="with --scaling")
    parser.add_argument("--master", default="local[2]", help="with --scaling")
    parser.add_argument("--cores", type=int, default=2, help="of all executors, with --master")
    parser.add_argument("--folder", type=Path, help="keeps the files of --scaling for another run")
    options = parser.parse_args()
    if options.scaling is not None:
        names, events = options.scaling or [*WORKLOADS], options.events or [10**6, 10**7]
        with tempfile.TemporaryDirectory() as name:
            folder = (options.folder or Path(name)).absolute()
            if options.cluster:
                found = on_cluster(folder, names, max(events))
            else:
                found = scaling(folder, names, events, options.master, options.cores)
        report("audit", ours=found, rivals={}, ratios={}, repeats=1, as_json=options.json)
        return 0
    sizes = options.events or (QUICK_SIZES if options.quick else SIZES)
    domain_sizes = () if options.events else QUICK_PARTICIPANTS if options.quick else PARTICIPANTS
    rows: dict[str, Any] = {}
    ratios: dict[str, float] = {}
    one: dict[int, float] = {}
    settings = SessionSettings(name="orderwire-benchmark")
    with tempfile.TemporaryDirectory() as name, spark_session(settings) as spark:
        folder = Path(name)
        warm = folder / "warm.parquet"
        make_trace(warm, SyntheticSettings(events=WARM_EVENTS))
        first, _ = measured(lambda: on_spark(spark, warm))
        if min(sizes) <= SHUFFLED_EVENTS_MAX:
            shuffled(spark, warm)
        for events in sizes:
            path = folder / f"{events}.parquet"
            make_trace(path, SyntheticSettings(events=events, faults=FAULTS))
            repeats = 1 if events > 2_000_000 else options.repeats
            row, over = compare(spark, path, repeats, ordered=True)
            path.unlink()
            rows[str(events)], one[events] = row, row["one_process"]["cpu_s"]
            ratios |= {f"{k}_cpu_over_one_process_{events}": value for k, value in over.items()}
        members = (
            {}
            if options.events
            else by_members(folder, MEMBERS_EVENTS if not options.quick else 40_000)
        )
        domains: dict[str, Any] = {}
        for participants in domain_sizes:
            path = folder / f"domain-{participants}.parquet"
            settings_of_domain = SyntheticDomain(
                participants=participants, heartbeats=HEARTBEATS, faults=DOMAIN_FAULTS
            )
            make_trace(path, settings_of_domain)
            row, over = compare(spark, path, options.repeats, ordered=False)
            path.unlink()
            domains[str(participants)] = row
            ratios |= {
                f"{k}_cpu_over_one_process_domain_{participants}": value
                for k, value in over.items()
            }
    for events in sizes:
        if 2 * events in one:
            ratios[f"one_process_cpu_doubling_{events}"] = round(one[2 * events] / one[events], 3)
    report(
        "audit",
        ours={
            "by_events": rows,
            "kernel_us_per_event_by_members": members,
            "discovery_by_participants": domains,
            "first_audit_of_a_session": {"events": WARM_EVENTS, **msgspec.to_builtins(first)},
            "targets": TARGETS,
        },
        rivals={},
        ratios=ratios,
        repeats=options.repeats,
        as_json=options.json,
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
