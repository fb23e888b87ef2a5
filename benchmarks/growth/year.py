"""What a lake costs after a year, compared with its cost after a day.

`lake_harness.aged_lakes` builds both lakes. The figures are CPU time:

- `batch`: the mean of 100 batches with their merges and checkpoint, plus a batch's share of one
  day's vacuums and expiry, for which the clock is advanced.
- `restart`: a new ingest until it has committed one batch and visited its tables.
- `gaps`: `find_gaps` for all time.
- `query`: opening a table and aggregating one hour in Spark.
- `*_command`: the same as a new process, including the start of Python and the JVM.

The first two run their tasks in this process, so that Spark's fixed cost hides no growth. Opening a
table costs more with each commit since its checkpoint, so both lakes are halfway between two.
`open_200_mib` is the memory that 200 such tables take in a driver.
"""

import json
import multiprocessing
import os
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from unittest.mock import patch

import psutil

from orderwire.pipeline import Lake, find_gaps, spark_session
from orderwire.server.broker import BrokerProcess

sys.path += [str(Path(__file__).parents[1]), str(Path(__file__).parents[2] / "tests/support")]
from harness import arguments, at_least, cpu_s_of, machine
from lake_harness.aged_lakes import DAY_S, FLEET, HOUR_S, KEEP_DAYS, PLANT, Site

BATCHES = 100
"""One interval between checkpoints."""
POLL_S = 600
OPEN_TABLES = 200
WORKLOADS = {"fleet": FLEET, "plant": PLANT}


def cpu_ms(action, clock=time.process_time):
    began = clock()
    action()
    return 1_000 * (clock() - began)


def until_halfway(site):
    lake = Lake(site.root)
    yield from site.batches(3)
    while lake.version(site.tables[0]) % BATCHES not in range(45, 50):
        yield from site.batches(1)


def restart(site):
    site.follow(site.batches(1))


def gaps(site):
    report = find_gaps(Lake(site.root))
    assert {gap.state for gap in report.gaps} <= {"stopped"}, report.gaps
    assert report.coverage
    assert not report.warnings, report.warnings


def one_hour(site):
    start_s = int(site.end_s) - 12 * HOUR_S
    return (
        f"_time >= timestamp_seconds({start_s}) AND _time < timestamp_seconds({start_s + HOUR_S})"
    )


def query(spark, site):
    rows = Lake(site.root).read(spark, site.tables[0]).where(one_hour(site))
    count, _ = rows.selectExpr("count(*)", "avg(level)").first()
    assert count * len(site.tables) == site.workload.sources * site.workload.topics, count


@contextmanager
def adjustable_clocks():
    """Yield a function that advances this process's clocks."""
    steps_s = []

    def shifted(clock, unit):
        return lambda: clock() + unit * sum(steps_s)

    with ExitStack() as patches:
        for name, unit in (("time", 1), ("monotonic", 1), ("time_ns", 10**9)):
            patches.enter_context(patch.object(time, name, shifted(getattr(time, name), unit)))
        yield steps_s.append


def batch_ms(site):
    """It moves the lake a day into the future, so it is measured last."""
    marks = []

    def steps(advance):
        yield from site.batches(2)
        marks.append(time.process_time())
        for elapsed_s in range(POLL_S, DAY_S + 1, POLL_S):
            advance(POLL_S)
            if elapsed_s % (DAY_S // 4) == 0:  # only a commit trims the account
                site.write()
            yield
        marks.append(time.process_time())
        yield from site.batches(BATCHES)
        marks.append(time.process_time())

    with adjustable_clocks() as advance:
        site.follow(steps(advance))
    batch_s = (marks[2] - marks[1]) / BATCHES
    daily_s = marks[1] - marks[0] - 4 * batch_s
    return 1_000 * (batch_s + daily_s / site.workload.batches_per_day)


def command_ms(site, *words):
    """Include the descendants, also a JVM that outlives the command."""
    command = [sys.executable, "-m", "orderwire", *words, f"--lake={site.root}"]
    used_s = {}
    with psutil.Popen(command, stdout=subprocess.DEVNULL) as process:
        while process.status() != psutil.STATUS_ZOMBIE:
            time.sleep(0.1)
            for each in (process, *process.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    used_s[each.pid] = sum(each.cpu_times()[:2])
        assert process.wait() == 0, command
    return 1_000 * sum(used_s.values())


def restart_command_ms(site):
    site.write()
    into = "--table-per=topic" if site.workload.is_fleet else "--table=plant"
    source = f"--bootstrap={site.servers}", f"--topic={site.name}"
    return command_ms(site, "ingest", *source, into, f"--keep-days={KEEP_DAYS}")


def query_command_ms(site):
    text = f"SELECT count(*), avg(level) FROM {site.tables[0]} WHERE {one_hour(site)}"
    return command_ms(site, "lake", "sql", text)


def open_tables_mib(root, table):
    """Run this in a new process."""
    Lake(root).rows(table)
    before = psutil.Process().memory_info().rss
    lakes = [Lake(root) for _ in range(OPEN_TABLES)]
    for lake in lakes:
        lake.rows(table)
    return (psutil.Process().memory_info().rss - before) / 2**20


def memory_mib(site):
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        return pool.apply(open_tables_mib, (site.root, site.tables[0]))


def shape(site):
    lake, table = Lake(site.root), site.tables[0]
    folder = lake.path(table)
    live = len(lake.files(table))
    log = os.listdir(folder / "_delta_log")
    checkpoints = sum(name.endswith(".parquet") for name in log)
    parquet = sum(name.endswith(".parquet") for *_, names in os.walk(folder) for name in names)
    return {
        "version": lake.version(table),
        "log_entries": sum(name.endswith(".json") for name in log),
        "checkpoints": checkpoints,
        "live_files": live,
        "replaced_files": parquet - checkpoints - live,
    }


def check_builder(site):
    """Compare what the first day has per batch with what real batches add."""
    built, count = site.census(), 57  # three cycles of merging
    site.follow(site.batches(3))
    before = site.census()
    site.follow(site.batches(count))
    real = site.census() - before
    rates = {k: (built[k] / site.workload.batches_per_day, real[k] / count) for k in built}
    return {kind: {"built": round(a, 2), "real": round(b, 2)} for kind, (a, b) in rates.items()}


def measure(sites, options):
    results = {}

    def compare(name, figure, repeats=1):
        rounds = [[figure(site) for site in sites] for _ in range(repeats)]
        day, year = map(statistics.median, zip(*rounds, strict=True))
        results[name] = {
            "day": round(day, 1),
            "year": round(year, 1),
            "ratio": round(year / day, 2),
        }
        print(name, results[name], file=sys.stderr)

    compare("restart_ms", lambda site: cpu_ms(partial(restart, site)), options.repeats)
    compare("gaps_ms", lambda site: cpu_ms(partial(gaps, site)), options.repeats)
    if not options.quick:
        compare("gaps_command_ms", lambda site: command_ms(site, "lake", "gaps"))
        compare("restart_command_ms", restart_command_ms)
        compare("query_command_ms", query_command_ms)
        with spark_session() as spark:
            clock = partial(cpu_s_of, [os.getpid(), spark._jvm.ProcessHandle.current().pid()])
            for site in 5 * sites:
                query(spark, site)
            compare("query_ms", lambda site: cpu_ms(partial(query, spark, site), clock), 9)
        if sites[0].workload.is_fleet:
            results["open_200_mib"] = round(memory_mib(sites[1]))
    compare("batch_ms", batch_ms)
    return results


def main():
    parser = arguments(__doc__, repeats=5)
    parser.add_argument("--workload", choices=WORKLOADS, default="fleet")
    parser.add_argument("--sources", type=at_least(1), default=1, help="robots or bridges")
    parser.add_argument("--topics", type=at_least(1), default=3, help="per source")
    parser.add_argument("--files-per-day", type=int, choices=range(1, 25), default=1, metavar="N")
    options = parser.parse_args()
    chosen = {name: getattr(options, name) for name in ("sources", "topics", "files_per_day")}
    workload = replace(WORKLOADS[options.workload], **chosen)
    with ExitStack() as held:
        sites = []
        for days in (1, KEEP_DAYS + 1):
            folder = Path(held.enter_context(tempfile.TemporaryDirectory()))
            broker = held.enter_context(BrokerProcess.start(folder / "broker"))
            site = Site(broker.address, folder / "lake", workload, days)
            sites.append(held.enter_context(closing(site)))
        results = {"workload": asdict(workload), "per_batch": check_builder(sites[0])}
        for site in sites:
            site.follow(until_halfway(site))
        results["table"] = {"day": shape(sites[0]), "year": shape(sites[1])}
        print(results, file=sys.stderr)
        results |= measure(sites, options)
    print(json.dumps({"machine": machine(), **results}, indent=None if options.json else 2))
    if any(abs(each["built"] / each["real"] - 1) > 0.1 for each in results["per_batch"].values()):
        sys.exit("the built history differs from real batches; update lake_harness.aged_logs")


if __name__ == "__main__":
    main()
