"""The main job as a whole: from MQTT devices to a readable Delta table.

200 devices publish JSON readings with QoS 1 to Mosquitto, at a fixed total rate.

ours    `orderwire up` on the files of `orderwire init plant`, without gauges, metrics and the SQL
        port, which the others do not have
spark   paho and confluent-kafka into Apache Kafka, then Structured Streaming with Spark's Kafka
        connector and from_json into delta-spark. It has Orderwire's tuning: the same JVM flags and
        Spark settings, and zstd batches of the same interval. It also has one shuffle partition
        and one for Delta's snapshot
script  paho and deltalake in one process, without a log, a spool or Spark

The systems run one after the other with the same trigger. CPU time and memory (the proportional
set size) cover all processes of a system under steady load, but not Mosquitto or the devices.
The delay lasts from a publish to the commit of its row. A lost or doubled row fails the run.
Needs root, Mosquitto, iproute2 and Maven.
"""

import json
import os
import shlex
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pyarrow.dataset as ds
from confluent_kafka.admin import AdminClient, NewTopic
from deltalake import DeltaTable
from harness import arguments, at_least, report
from peers.plant_node import TOPIC

from orderwire.net.child_process import kill_group, log_tail, reap, spawn
from orderwire.pipeline.spark.session import SessionSettings, spark_settings
from orderwire.spool.batches import INTERVAL_S
from orderwire_lab.chaos.namespaces import Namespace, program

sys.path.append(str(Path(__file__).parents[1] / "tests/support"))
from apache_kafka import running_kafka
from maven import connector_jars, delta_jars, kafka_jars
from process_harness.set_ups import configure, init_plant

RATES = (1_000, 5_000, 10_000, 15_000)
DEVICES = 200
MQTT = "127.0.0.1", 1883
MOSQUITTO = f"""listener {MQTT[1]} {MQTT[0]}
allow_anonymous true
max_queued_messages 0
max_inflight_messages 0
"""
KAFKA_SETTINGS = ("log.cleaner.backoff.ms=15000",)
"""Kafka's default. The tests' broker has a shorter pause, and a small buffer for the cleaner."""
DELTA_SETTINGS = {
    "spark.sql.extensions": "io.delta.sql.DeltaSparkSessionExtension",
    "spark.sql.catalog.spark_catalog": "org.apache.spark.sql.delta.catalog.DeltaCatalog",
    "spark.databricks.delta.snapshotPartitions": "1",
}
ORDERWIRE = (sys.executable, "-m", "orderwire")
NODE = (sys.executable, str(Path(__file__).parent / "peers/plant_node.py"))
START_S, STALL_S, STOP_S = 300, 90, 30
"""The longest waits for the first row, for each further commit, and for a process to end."""
LATE_S = 0.5
"""Devices that fall further behind their schedule have not sustained the rate."""
GROWTH_MAX = 0.05
"""Seconds by which the delay may grow per second."""
COLUMNS = {
    "cpu_percent": "CPU (% of a core)",
    "memory_mib": "Memory (MiB)",
    "p50_s": "Median delay (s)",
    "p99_s": "p99 delay (s)",
}

Result = dict[str, Any]


class RunError(Exception):
    """A system has failed, or has lost or doubled rows."""


class Site:
    """The folder and the processes of one run. The processes end with `stack`."""

    def __init__(self, stack: ExitStack, trigger_s: int) -> None:
        self.stack, self.trigger_s = stack, trigger_s
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.table, self.log = self.folder / "lake/plant", self.folder / "log"
        os.environ["ORDERWIRE_RUNTIME_DIR"] = os.environ["XDG_STATE_HOME"] = str(self.folder)
        os.environ["SPARK_LOCAL_IP"] = "127.0.0.1"
        self._started: list[subprocess.Popen[bytes]] = []
        (self.folder / "mosquitto.conf").write_text(MOSQUITTO)
        self.start(program("mosquitto") or "mosquitto", "-c", "mosquitto.conf")
        self._uncounted = set(psutil.Process().children(recursive=True))

    def start(self, *command: object) -> None:
        process = spawn([*map(str, command)], self.log, cwd=self.folder)
        self._started.append(process)
        self.stack.callback(kill_group, process.pid)
        self.stack.callback(reap, process, STOP_S)
        self.stack.callback(process.send_signal, signal.SIGTERM)

    def check_running(self) -> None:
        if any(process.poll() is not None for process in self._started):
            raise RunError(f"a process has ended:\n{log_tail(self.log)}")

    def usage(self) -> tuple[dict[psutil.Process, float], int]:
        """Return the CPU time of each process with its ended children, and the memory of all."""
        cpu_s, memory = {}, 0
        for process in set(psutil.Process().children(recursive=True)) - self._uncounted:
            with suppress(psutil.NoSuchProcess):
                cpu_s[process] = sum(process.cpu_times()[:4])
                memory += process.memory_full_info().pss
        return cpu_s, memory


def start_ours(site: Site) -> None:
    init_plant(site.folder, f"mqtt://{MQTT[0]}:{MQTT[1]}")
    configure(site.folder / "ingest.toml", {"trigger": f"{site.trigger_s}s"})
    configure(site.folder / "up.toml", dict.fromkeys(("gauge", "http", "sql")))
    site.start(*ORDERWIRE, "up", "--config=up.toml")


def start_spark(site: Site) -> None:
    (site.folder / "tmp").mkdir()
    session = SessionSettings(shuffle_partitions=1, more=DELTA_SETTINGS)
    settings = spark_settings(session, site.folder)
    settings["spark.master"] = session.master
    settings["spark.driver.extraClassPath"] = os.pathsep.join(connector_jars() + delta_jars())
    flags = shlex.split(settings["spark.driver.extraJavaOptions"])
    jvm = [flag for flag in flags if flag.startswith("-X")]
    jvm += [f"-Xmx{session.memory_mib}m", "-XX:+IgnoreUnrecognizedVMOptions"]
    brokers = site.stack.enter_context(running_kafka(site.folder, *KAFKA_SETTINGS, jvm=jvm))
    admin = AdminClient({"bootstrap.servers": brokers})
    admin.create_topics([NewTopic(TOPIC)])[TOPIC].result()
    site.start(*NODE, "forward", brokers, round(1_000 * INTERVAL_S))
    site.start(*NODE, "stream", site.trigger_s, site.table, brokers, json.dumps(settings))


def start_script(site: Site) -> None:
    site.start(*NODE, "script", site.trigger_s, site.table)


SYSTEMS: dict[str, Callable[[Site], None]] = {
    "ours": start_ours,
    "spark": start_spark,
    "script": start_script,
}


class Devices:
    """An MQTT 3.1.1 publisher that takes little of the CPU time that the systems need.

    Readings are numbered from 1. Those that `probe` sends have the number 0.
    """

    def __init__(self, site: Site) -> None:
        self.sent = 0
        while (link := socket.socket()).connect_ex(MQTT):
            link.close()
            site.check_running()
            time.sleep(0.05)
        self._link = link
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        link.sendall(b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x00\x00\x01d")  # CONNECT
        threading.Thread(target=self._discard_acknowledgements, daemon=True).start()

    def close(self) -> None:
        self._link.close()

    def probe(self) -> None:
        self._link.sendall(self._packet(0, time.time()))

    def publish(self, rate: int, seconds: float) -> float:
        """Return the longest time for which a reading was overdue."""
        start, first, late_s = time.monotonic(), self.sent, 0.0
        while (done := self.sent - first) < (total := int(rate * seconds)):
            time.sleep(0.001)
            due, now = first + min(total, int((time.monotonic() - start) * rate)), time.time()
            numbers = range(self.sent + 1, due + 1)
            self._link.sendall(b"".join(self._packet(n, now) for n in numbers))
            self.sent = due
            late_s = max(late_s, time.monotonic() - start - (done + 1) / rate)
        return late_s

    @staticmethod
    def _packet(n: int, now: float) -> bytes:
        topic = b"plant/line%d/device%03d" % (n % 4, n % DEVICES)
        values = n, now, 60 + n * 7919 % 3000 / 100, 1 + n * 104729 % 900 / 1000
        body = b'{"n":%d,"sent":%.6f,"celsius":%.2f,"bar":%.3f,"state":"run"}' % values
        rest = len(topic).to_bytes(2) + topic + (n % 65535 + 1).to_bytes(2) + body
        return b"\x32" + len(rest).to_bytes(1, signed=True) + rest  # PUBLISH, under 128 bytes

    def _discard_acknowledgements(self) -> None:
        with suppress(OSError):
            while self._link.recv(1 << 16):
                pass


def field_values(rows: ds.Dataset, name: str) -> np.ndarray:
    """Return a field of all messages, from a wide table or a tag table."""
    if "tag" in rows.schema.names:
        return rows.to_table(["number"], ds.field("tag") == name)["number"].to_numpy()
    return rows.to_table([name])[name].to_numpy()


class Commits:
    """Follows a table's log, and keeps the number, publish time and delay of each row."""

    def __init__(self, table: Path) -> None:
        self._table, self._version = table, 0
        self.rows: list[np.ndarray] = []
        """An array with those three columns for each commit that has added rows."""

    def poll(self) -> bool:
        """Return whether there are new rows."""
        before = len(self.rows)
        while (commit := self._table / f"_delta_log/{self._version:020}.json").exists():
            readable = commit.stat().st_ctime  # of the link or rename that has published it
            actions = [json.loads(line) for line in commit.read_text().splitlines()]
            added = [each["add"] for each in actions if each.get("add", {}).get("dataChange")]
            rows = ds.dataset([str(self._table / each["path"]) for each in added])
            if rows.count_rows():
                numbers, sent = field_values(rows, "n"), field_values(rows, "sent")
                self.rows.append(np.column_stack([numbers, sent, readable - sent]))
            self._version += 1
        return len(self.rows) > before

    def between(self, first: int, last: int) -> list[np.ndarray]:
        """Return each commit's rows with numbers after `first` and up to `last`."""
        chosen = (rows[(rows[:, 0] > first) & (rows[:, 0] <= last)] for rows in self.rows)
        return [rows for rows in chosen if len(rows)]

    def await_all(self, site: Site, sent: int) -> None:
        deadline = time.monotonic() + STALL_S
        while (missing := sent - sum(map(len, self.between(0, sent)))) > 0:
            site.check_running()
            if self.poll():
                deadline = time.monotonic() + STALL_S
            elif time.monotonic() > deadline:
                raise RunError(f"{missing} of {sent} rows are lost:\n{log_tail(site.log)}")
            else:
                time.sleep(0.1)


def keeps_up(commits: Sequence[np.ndarray], trigger_s: float) -> bool:
    """Judge by the oldest row of each commit: a backlog makes its delay grow, or keeps it long."""
    sent = [rows[:, 1].min() for rows in commits]
    delays = [rows[:, 2].max() for rows in commits]
    if max(delays[-2:]) <= 1.5 * trigger_s:
        return True
    if len(set(sent)) < 3 or max(delays[-2:]) > 5 * trigger_s:
        return False
    # The load has ended during the last commit, which is therefore early.
    return statistics.linear_regression(sent[:-1], delays[:-1]).slope <= GROWTH_MAX


def check_each_once(numbers: np.ndarray, sent: int) -> None:
    counts = np.bincount(numbers, minlength=sent + 1)[1:]
    lost, doubled = (counts == 0).sum(), (counts > 1).sum()
    if lost or doubled:
        raise RunError(f"of {sent} readings, {lost} are lost and {doubled} are doubled")


def at_rate(site: Site, devices: Devices, commits: Commits, rate: int, seconds: int) -> Result:
    devices.publish(rate, site.trigger_s)  # so that the first batch is a full one
    (before, _), first, start = site.usage(), devices.sent, time.monotonic()
    late_s = devices.publish(rate, seconds)
    (after, memory), elapsed_s = site.usage(), time.monotonic() - start
    commits.await_all(site, devices.sent)
    rows = commits.between(first, devices.sent)
    delays = np.concatenate(rows)[:, 2]
    cpu_s = sum(after[process] - before.get(process, 0) for process in after)
    behind = {"devices": late_s > LATE_S, "system": not keeps_up(rows, site.trigger_s)}
    return {
        "cpu_percent": round(100 * cpu_s / elapsed_s, 1),
        "memory_mib": memory >> 20,
        "p50_s": round(float(np.median(delays)), 2),
        "p99_s": round(float(np.percentile(delays, 99)), 2),
        "sent": devices.sent - first,
        "rows": len(delays),
        "behind": [name for name, is_behind in behind.items() if is_behind],
    }


def measure(
    system: str, rates: Sequence[int], seconds: int, warm_up_s: int, trigger_s: int
) -> dict[int, Result]:
    with ExitStack() as stack:
        network = Namespace(stack, RunError)
        network.run("ip link set lo up")
        stack.enter_context(network.entered())
        site = Site(stack, trigger_s)
        devices, commits = stack.enter_context(closing(Devices(site))), Commits(site.table)
        SYSTEMS[system](site)
        deadline = time.monotonic() + START_S
        while not commits.poll():
            site.check_running()
            if time.monotonic() > deadline:
                raise RunError(f"no row after {START_S} s:\n{log_tail(site.log)}")
            devices.probe()
            time.sleep(0.2)
        devices.publish(statistics.median_low(rates), warm_up_s)
        commits.await_all(site, devices.sent)
        results = {}
        for rate in rates:
            results[rate] = at_rate(site, devices, commits, rate, seconds)
            print(f"{system} at {rate}: {results[rate]}", file=sys.stderr)
        stored = ds.dataset(DeltaTable(site.table).file_uris())
        check_each_once(field_values(stored, "n").astype(np.int64), devices.sent)
        return results


def summary(runs: Sequence[Result]) -> Result:
    """Return the medians. A rate is sustained only if every run has sustained it."""
    medians = {key: statistics.median(run[key] for run in runs) for key in COLUMNS}
    totals = {key: sum(run[key] for run in runs) for key in ("sent", "rows")}
    return medians | totals | {"behind": sorted({name for run in runs for name in run["behind"]})}


def ratios_of(results: dict[str, dict[int, Result]]) -> dict[str, dict[int, Result]]:
    def ratio(ours: Result, theirs: Result) -> Result:
        figures = {key: round(ours[key] / theirs[key], 2) for key in COLUMNS}
        return figures | {"both_sustained": not ours["behind"] and not theirs["behind"]}

    return {
        f"ours / {name}": {rate: ratio(results["ours"][rate], own[rate]) for rate in own}
        for name, own in results.items()
        if name != "ours" and "ours" in results
    }


def tables(results: dict[str, dict[int, Result]], rates: Sequence[int]) -> Iterator[str]:
    """Yield the results as Markdown."""

    def line(*cells: object) -> str:
        return "| " + " | ".join(map(str, cells)) + " |"

    yield line("Messages per second", "System", *COLUMNS.values(), "Sent", "Rows", "Sustained")
    yield "|--:|---|--:|--:|--:|--:|--:|--:|---|"
    for rate in rates:
        for name, own in results.items():
            figures = (f"{own[rate][key]:,}" for key in (*COLUMNS, "sent", "rows"))
            behind = " and the ".join(own[rate]["behind"])
            yield line(f"{rate:,}", name, *figures, f"Not by the {behind}" if behind else "Yes")
    if ratios := ratios_of(results):
        titles = (title.partition(" (")[0] for title in COLUMNS.values())
        yield "\n" + line("Messages per second", "Ratio", *titles, "Both sustained")
        yield "|--:|---|--:|--:|--:|--:|---|"
        for name, own in ratios.items():
            for rate, ratio in own.items():
                sustained = "Yes" if ratio["both_sustained"] else "No"
                yield line(f"{rate:,}", name, *(ratio[key] for key in COLUMNS), sustained)


def main() -> None:
    parser = arguments(__doc__, repeats=1)
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--rates", nargs="+", type=at_least(1), help="messages per second")
    parser.add_argument("--seconds", type=at_least(1), help="per rate; a multiple of the trigger")
    parser.add_argument("--warm-up", type=at_least(0), help="seconds at the median rate")
    parser.add_argument("--trigger", type=at_least(1), default=2, help="seconds between batches")
    given = parser.parse_args()
    rates, seconds, warm_up_s = ((200,), 4, 0) if given.quick else (RATES, 16, 20)
    rates, seconds = given.rates or rates, given.seconds or seconds
    warm_up_s = warm_up_s if given.warm_up is None else given.warm_up
    if "spark" in given.systems:  # Maven has no route out of the namespace
        kafka_jars("kafka_2.13"), connector_jars(), delta_jars()
    runs: dict[str, list[dict[int, Result]]] = {name: [] for name in given.systems}
    for name in list(runs) * given.repeats:
        try:
            runs[name].append(measure(name, rates, seconds, warm_up_s, given.trigger))
        except RunError as error:
            sys.exit(f"{name}: {error}")
    results = {
        name: {rate: summary([run[rate] for run in own]) for rate in rates}
        for name, own in runs.items()
    }
    print(*tables(results, rates), sep="\n", file=sys.stderr if given.json else sys.stdout)
    if given.json:
        ratios, ours = ratios_of(results), results.pop("ours", {})
        report(
            "plant", ours=ours, rivals=results, ratios=ratios, repeats=given.repeats, as_json=True
        )


if __name__ == "__main__":
    main()
