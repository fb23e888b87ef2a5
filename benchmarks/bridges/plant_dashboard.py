"""The CPU time of a dashboard on the reference plant, and the memory of the plant guide's set-up.

The plant's 2,000 topics each get a message every 10 s, and the set-up is that of `orderwire init`.
The table starts with a week of history: a reading of each numeric tag every 10 minutes, and of the
charted tags every 10 s. Each of 40 panels has one tag's means of the last day, per five minutes.

Each round waits for a commit of the ingest, sends all panels at once, and then sends them again.
InfluxDB gets the same numbers, and its answers must be equal. CPU time is that of the server alone.
Memory is the highest proportional set size after a round, with a chart of the Tables page open.
The set-up includes Mosquitto, but not Prometheus. Finally, new services get one panel each.

Needs root, iproute2, curl, Mosquitto and InfluxDB 1.
"""

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from statistics import median

import footprint
import harness
import numpy as np
import psutil
import pyarrow as pa
import pyarrow.compute as pc
import pymysql
from deltalake import DeltaTable
from lake_harness.reference_plant import in_rounds
from lake_harness.sql_service import fetch
from loopback import free_members
from plant_day import influx, is_compacted, start_influx
from plant_harness.checker import are_equal
from plant_harness.dashboard import DAY_S, INTERVAL_S, PANELS, Dashboard, charted_series, means
from plant_harness.site import Site, connect, until, wait
from polling import Poller
from web_harness.console import Api

from orderwire.pipeline import Lake
from orderwire.pipeline.decoding.formats.tags.columns import STORED
from orderwire.pipeline.storage.parts import PartWriter
from orderwire_lab.chaos.namespaces import Namespace

PERIOD_S, SLOW_PERIOD_S = 10, 600
NEW_SERVICES = 3


def history(periods_s, start_s, end_s):
    """Return sorted rows for these series, each of which has a period."""
    random, series = np.random.default_rng(start_s), sorted(periods_s)
    seconds = [np.arange(start_s, end_s - 1, periods_s[each]) for each in series]
    index = np.repeat(np.arange(len(series)), list(map(len, seconds)))
    times_ms = np.concatenate(seconds) * 1_000 + random.integers(0, 500, len(index))
    topics, tags = (pa.array(names).take(index) for names in zip(*series, strict=True))
    given = {
        "_time": pa.array(times_ms * 1_000, STORED.field("_time").type),
        "topic": topics,
        "tag": tags,
        "number": (index % 100 + random.normal(0, 3, len(index))).round(1),
        "_timestamp_ms": times_ms,
    }
    return pa.table({each.name: pa.nulls(len(index), each.type) for each in STORED} | given)


def write_day(rows, day, folder):
    writer = PartWriter(folder, prefix=f"day-{day}", compact=True)
    for batch in rows.to_batches(1 << 16):
        writer.write(pa.table(batch))
    return [folder / name for name in writer.close()]


def write_points(rows):
    """Give InfluxDB the numbers of these rows, each in the series of its topic and tag."""
    rows = rows.filter(pc.field("number").is_valid() & pc.field("_time").is_valid())
    topics, tags = (
        pc.replace_substring_regex(rows[name].cast(pa.string()), "([ ,=])", r"\\\1")
        for name in ("topic", "tag")
    )
    numbers, times = rows["number"].cast(pa.string()), rows["_time"].cast(pa.int64())
    parts = "plant,topic=", topics, ",tag=", tags, " number=", numbers, " ", times.cast(pa.string())
    lines = pc.binary_join_element_wise(*parts, "")
    for at in range(0, len(lines), 50_000):
        influx("write", "\n".join(lines[at : at + 50_000].to_pylist()).encode(), precision="u")


def fill(lake, rounds, charted, days):
    """Write a file per day as a merge does, up to the first round. InfluxDB gets the same rows."""
    numeric = ((each.topic, row) for each in rounds[-1] for row in each.rows)
    periods_s = {
        (topic, row.tag): SLOW_PERIOD_S for topic, row in numeric if row.number is not None
    }
    periods_s |= dict.fromkeys(charted, PERIOD_S)
    end_s = int(time.time()) - 60
    for day in range((end_s - days * DAY_S) // DAY_S, end_s // DAY_S + 1):
        start_s = max(day * DAY_S, end_s - days * DAY_S)
        rows = history(periods_s, start_s, min(end_s, (day + 1) * DAY_S))
        write = partial(write_day, rows, datetime.fromtimestamp(start_s, UTC).date())
        lake.append_files("plant", STORED, write, "history", day)
        write_points(rows)


def publish(site, rounds, stop):
    """Publish a tenth of a round per second."""
    due = time.monotonic()
    for messages in rounds:
        size = -(-len(messages) // PERIOD_S)
        for at in range(0, len(messages), size):
            site.publish(messages[at : at + size])
            due += 1
            if stop.wait(due - time.monotonic()):
                return
    raise SystemExit("the plant has run out of messages, so the rounds were too slow")


def influx_means(series, end_s):
    statement = (
        "SELECT mean(number) FROM plant WHERE topic = '{}' AND \"tag\" = '{}' ".format(*series)
        + f"AND time >= {end_s - DAY_S}s AND time <= {end_s}s "
        + f"GROUP BY time({INTERVAL_S}s) fill(none)"
    )
    return json.loads(influx("query", q=statement, epoch="s"))["results"][0]["series"][0]["values"]


def timed(pid, refresh):
    """Return the answers, and the server's CPU time and the real time that they took."""
    cpu_s, began = harness.cpu_s_of([pid]), time.perf_counter()
    answers = refresh()
    return answers, {"cpu_s": harness.cpu_s_of([pid]) - cpu_s, "s": time.perf_counter() - began}


def size_mb(processes):
    """Return the proportional set size that these processes would have alone on the machine.

    Linux's own figure is lower, because this program shares their libraries.
    """
    private, files = 0, Counter()
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            for mapped in process.memory_maps():
                if mapped.path.startswith("/"):
                    private += mapped.anonymous
                    files[mapped.path] = max(files[mapped.path], mapped.rss - mapped.anonymous)
                else:
                    private += mapped.pss
    return (private + files.total()) / 1e6


def memory_mb(site):
    def tree(process):
        return [process, *process.children(recursive=True)]

    trees = {name: tree(process) for name, process in site.children().items()}
    started = (psutil.Process(each.process.pid) for each in (site.up, site.mosquitto))
    trees["all"] = [each for process in started for each in tree(process)]
    sizes = {name: size_mb(trees[name]) for name in ("sql", "ingest", "web", "all")}
    for name in "sql", "all":
        running = (each for each in trees[name] if each.is_running())
        sizes[f"{name}_pss"] = sum(each.memory_full_info().pss for each in running) / 1e6
    return sizes


def measure_rounds(stack, site, influx_pid, charted, repeats):
    """Yield the figures of each round."""
    lake, dashboard = Lake(site.lake), Dashboard(stack, site.connect)
    threads, copied = stack.enter_context(ThreadPoolExecutor(PANELS)), -1
    console, (topic, tag) = Api(f"http://{site.addresses['8092']}/"), charted[0]
    service = site.children()["sql"]
    for _ in range(repeats):
        stored = lake.rows("plant")
        wait(site.up, lambda before=stored: lake.rows("plant") > before)
        end_s = int(time.time())
        ours = partial(dashboard.refresh, [means(each, end_s) for each in charted])
        theirs = partial(threads.map, partial(influx_means, end_s=end_s), charted)
        table = DeltaTable(site.lake / "plant")
        answers, committed = timed(service.pid, ours)
        figures = {"committed": committed, "unchanged": timed(service.pid, ours)[1]}
        offset = pc.field("_offset") > copied
        write_points(new := table.to_pyarrow_dataset().to_table(filter=offset))
        copied = pc.max(new["_offset"]).as_py()
        expected, figures["influxdb"] = timed(influx_pid, lambda ask=theirs: list(ask()))
        for series, found, points in zip(charted, answers, expected, strict=True):
            if not are_equal(found, [(at, float(mean)) for at, mean in points]):
                raise SystemExit(f"{series} has {found}, but InfluxDB has {points}")
        view = {"lake": site.lake, "table": "plant", "topic": topic, "tag": tag, "range": "24h"}
        console.get("tables/history", **view)
        figures["memory_mb"] = memory_mb(site)
        print(json.dumps(figures), file=sys.stderr)
        yield figures


def first_answer(lake, statement):
    """Return the time from the start of a new service to its first answer, and of the query."""

    def connected():
        with contextlib.suppress(pymysql.OperationalError):
            return connect(address)
        if service.poll() is not None:
            raise SystemExit(f"the service has exited with status {service.returncode}")
        return None

    address, began = free_members("sql")["sql"], time.perf_counter()
    options = f"--lake={lake}", f"--listen={address}"
    command = [*footprint.ORDERWIRE, "lake", "serve", *options]
    service = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    try:
        with Poller().blocking(connected) as client:
            asked = time.perf_counter()
            if not fetch(client, statement):
                raise SystemExit("the first answer is empty")
            return {"with_start_s": (now := time.perf_counter()) - began, "query_s": now - asked}
    finally:
        footprint.stop(service)


def summary(rounds, combine=median):
    return {key: round(combine(each[key] for each in rounds), 3) for key in rounds[0]}


def measure(stack, folder, days, repeats):
    influxd = start_influx(stack, folder)
    sample = in_rounds()
    charted, lake = charted_series(sample), Lake(folder / "orderwire/up/lake")
    fill(lake, sample, charted, days)
    until(lambda: is_compacted(folder), "InfluxDB has not compacted its files")
    rows = lake.rows("plant")
    site = Site(stack, folder, hurried=False)
    site.wait_until_ready()
    now = datetime.now(UTC).replace(microsecond=0)
    rounds, stop = (
        in_rounds(rounds=2 * repeats + 6, start=now, period_s=PERIOD_S),
        threading.Event(),
    )
    publishing = stack.enter_context(ThreadPoolExecutor(1)).submit(publish, site, rounds, stop)
    stack.callback(stop.set)
    first, *later = measure_rounds(stack, site, influxd.pid, charted, 1 + repeats)
    statement = means(charted[0], int(time.time()))
    new_services = [first_answer(site.lake, statement) for _ in range(NEW_SERVICES)]
    stop.set()
    publishing.result()
    ours = {name: summary([each[name] for each in later]) for name in ("committed", "unchanged")}
    ours |= {"first_refresh": summary([first["committed"]]), "first_answer": summary(new_services)}
    ours |= {"memory_mb": summary([each["memory_mb"] for each in later], max), "history_rows": rows}
    return ours, summary([each["influxdb"] for each in later])


def main():
    parser = harness.arguments(__doc__, repeats=9)
    given = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("the network namespace needs root")
    days, repeats = (1, 2) if given.quick else (7, given.repeats)
    # The harness prints the services' logs at the end.
    with contextlib.redirect_stdout(sys.stderr), contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        os.environ["ORDERWIRE_RUNTIME_DIR"] = os.environ["XDG_STATE_HOME"] = str(folder)
        host = Namespace(stack, OSError)
        host.run("ip link set lo up")
        stack.enter_context(host.entered())
        ours, theirs = measure(stack, folder, days, repeats)
    harness.report(
        "plant_dashboard",
        ours=ours,
        rivals={"influxdb": theirs},
        ratios={"cpu_s": round(ours["committed"]["cpu_s"] / theirs["cpu_s"], 1)},
        repeats=repeats,
        as_json=given.json,
    )


if __name__ == "__main__":
    main()
