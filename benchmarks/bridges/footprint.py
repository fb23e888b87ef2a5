"""What a recording costs: bytes on the link, bytes and files on the server, and CPU time.

robot  40 ROS 2 topics of a small mobile robot: 395 messages per second, and no camera.
plant  200 MQTT devices, each with a JSON reading every 10 s.

All parts have the settings of `orderwire init` and the source's guide, so the robot is enrolled
and uses TLS. The server's CPU time is that of `up` and all its children, while its metrics
are scraped. The link's bytes include both directions and TCP/IP. The baseline is one MCAP file with
zstd that has the same messages. A missing or repeated message fails the run.

The warm-up outlasts the early commits of a new source. `--seconds` must be a multiple of the time
between commits. A table's files are merged only after many commits, so the run ends by timing one
merge. The totals include the resulting estimate, which `of_which_merges` shows.

Needs root, iproute2, nftables, curl and Mosquitto. Prints one JSON object, and exits with
status 1 if it lists `problems`.

`idle_link.py` measures an idle robot's link, and `robot_cpu.py` a large robot's CPU time.
"""

import argparse
import contextlib
import json
import math
import os
import re
import subprocess
import sys
import tempfile
import time
import tomllib
from collections import Counter
from pathlib import Path

sys.path += [str(Path(__file__).parents[1]), str(Path(__file__).parents[2] / "tests/support")]

import harness
import psutil
from bridge_harness.small_sources import play, small_plant, small_robot
from broker_harness.monitoring import Scrape
from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition
from deltalake import DeltaTable
from mcap.writer import Writer
from paho.mqtt.client import CallbackAPIVersion, Client
from polling import Poller
from process_harness.set_ups import add_robot, configure, init_plant, init_server

from orderwire.pipeline import Lake, optimize
from orderwire.pipeline.ingestion.auto.trigger import WAIT_MAX_S
from orderwire.pipeline.maintenance.compaction import TIER_FILES_MAX, file_rows, merge_task
from orderwire.pipeline.maintenance.jobs import STEP_BYTES, STEP_ROWS, stored_file
from orderwire_lab.chaos.namespaces import Namespace, program

ORDERWIRE = sys.executable, "-m", "orderwire"
BROKER = "127.0.0.1:9092"
SERVER_METRICS = "127.0.0.1:9100"
COMMIT_PERIODS_S = {"robot": WAIT_MAX_S, "plant": 10}
SCRAPE_S = 15
"""As in the prometheus.yml of `init`."""
BRIDGE_GROUP = 4242
"""A group id that marks the bridge's connections."""
COUNTERS = (
    "add table ip link",
    "add chain ip link out { type filter hook output priority 0; }",
    f"add rule ip link out tcp dport 9092 meta skgid {BRIDGE_GROUP} ct mark set 1 counter",
    "add rule ip link out tcp sport 9092 ct mark 1 counter",
)
PLANT_TAGS = 4
"""The rows of each message."""
START_S = 3
DAY_S = 86_400
until = Poller(seconds=600, interval_s=0.5).blocking


def stop(process):
    process.terminate()
    try:
        process.wait(90)
    except subprocess.TimeoutExpired:
        process.kill()


def cpu_s(process):
    top = psutil.Process(process.pid)
    total = 0
    for each in top, *top.children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            total += sum(each.cpu_times()[:4])
    return total


def link_bytes():
    entries = json.loads(subprocess.check_output([program("nft"), "-j", "list", "ruleset"]))
    rules = [each["rule"] for each in entries["nftables"] if "rule" in each]
    return sum(rule["expr"][-1]["counter"]["bytes"] for rule in rules)


class Site:
    """A source, its bridge and a server. Create it inside a network namespace."""

    def __init__(self, stack, folder, source, *, has_lake):
        self._stack = stack
        self._folder = folder
        self._source = source
        self._has_lake = has_lake
        self._output = stack.enter_context((folder / "output.txt").open("a"))
        self._login = {}
        self.lake = folder / "lake"
        self.publishers = self._start_robot() if source == "robot" else self._start_plant()
        bridge = tomllib.loads((folder / "bridge.toml").read_text())
        self._kafka_topic = bridge["kafka-topic"]
        prefix = f"{bridge['prefix']}/" if "prefix" in bridge else ""
        self._keys = {f"{prefix}{each.topic}".encode() for each in self.publishers}
        time.sleep(START_S)  # the bridge may match a publisher later than the publisher matches it

    def _start_robot(self):
        init_server(self._folder)
        self._start_server()
        add_robot(self._folder, self._folder, domain=0)
        lines = (self._folder / "admin.properties").read_text().split()
        self._login = dict(line.split("=", 1) for line in lines)
        self._start_bridge()
        return small_robot()

    def _start_plant(self):
        self._start(program("mosquitto"))
        self._wait_for_output(r"mosquitto version \S+ running")
        init_plant(self._folder, "mqtt://127.0.0.1")
        configure(self._folder / "up.toml", {"bridge": None})  # as with --systemd
        self._start_server()
        self._start_bridge()
        self._wait_for_output("connected to .*:1883")
        client = Client(CallbackAPIVersion.VERSION2)
        client.connect("127.0.0.1")
        client.loop_start()
        self._stack.callback(client.disconnect)
        return small_plant(client)

    def _start_server(self):
        if not self._has_lake:
            configure(self._folder / "up.toml", dict.fromkeys(("ingest", "sql")))
        self._server = self._start(*ORDERWIRE, "up", "--config=up.toml")
        curl = "curl", "-sf", "-o", os.devnull

        def is_ready():
            if self._server.poll() is not None:
                sys.exit(f"up has ended:\n{Path(self._output.name).read_text()}")
            return not subprocess.call([*curl, f"{SERVER_METRICS}/readyz"])

        until(is_ready, "up is not ready")
        scrape = f"{' '.join(curl)} {SERVER_METRICS}/metrics"
        self._start("sh", "-c", f"while sleep {SCRAPE_S}; do {scrape}; done")

    def _start_bridge(self):
        command = *ORDERWIRE, "bridge", "--config=bridge.toml"
        self._bridge = self._start(*command, group=BRIDGE_GROUP)

    def _start(self, *command, group=None):
        process = subprocess.Popen(
            command, cwd=self._folder, stdout=self._output, stderr=self._output, group=group
        )
        self._stack.callback(stop, process)
        return process

    def _wait_for_output(self, pattern):
        path = Path(self._output.name)
        until(lambda: re.search(pattern, path.read_text()), f"no {pattern!r} in {path}")

    def cpu_s(self):
        return Counter(server=cpu_s(self._server), bridge=cpu_s(self._bridge))

    def usage(self):
        """Return the totals so far. Those of the tables lack the messages that wait."""
        segments = [path.stat() for path in self._folder.glob("data/*/**/*.log")]
        usage = Counter(
            link=link_bytes(),
            log=sum(min(each.st_size, each.st_blocks * 512) for each in segments),
            commits=Scrape(SERVER_METRICS)("ingest_batches_total") or 0,
            table=self.table_bytes(),
            rows=self._rows(),
        )
        for path in self.lake.rglob("*"):
            with contextlib.suppress(FileNotFoundError):
                usage.update(inodes=1, lake_disk=path.stat().st_blocks * 512)
                usage.update(data_files=path.suffix == ".parquet")
        return usage

    def finish(self, messages):
        """Stop the server, and check that it has stored this many messages."""
        missing = f"not all {messages} messages are stored"
        until(lambda: self._records() >= messages, missing)
        if self._has_lake and self._source == "plant":
            until(lambda: self._rows() >= messages, missing)
        records = self._records()
        stop(self._bridge)
        stop(self._server)  # a fleet's ingest then commits what waits
        stored = self._rows() if self._has_lake else records
        if stored != messages:
            sys.exit(f"{messages} messages were published, but {stored} are stored")

    def table_bytes(self):
        return sum(self._file_totals("size_bytes").values())

    def _records(self):
        return sum(1 for _ in self.records())

    def records(self):
        """Yield the publishers' records in the log."""
        settings = {"bootstrap.servers": BROKER, "group.id": "count", "enable.partition.eof": True}
        settings |= {"enable.auto.commit": False, "fetch.wait.max.ms": 10, "log_level": 0}
        with contextlib.closing(Consumer(settings | self._login)) as consumer:
            consumer.assign([TopicPartition(self._kafka_topic, 0, OFFSET_BEGINNING)])
            while (record := consumer.poll(10)) is not None and record.error() is None:
                if record.key() in self._keys:
                    yield record

    def _rows(self):
        """Return the messages in the tables."""
        totals = self._file_totals("num_records")
        rows = sum(rows for name, rows in totals.items() if not name.endswith("dead_letters"))
        return rows / PLANT_TAGS if self._source == "plant" else rows

    def _file_totals(self, column):
        """Return by table the sum of a property of its current files."""
        commits = self._folder.glob("lake/[!_]*/_delta_log/0*.json")
        return {
            table.name: sum(DeltaTable(table).get_add_actions()[column].to_pylist())
            for table in {commit.parents[1] for commit in commits}
        }


def play_into_mcap(publishers, seconds, path, encoding):
    """Return the number of messages and the bytes of their payloads."""
    count = size = 0
    with path.open("wb") as file:
        mcap = Writer(file)
        mcap.start()
        channels = {it.topic: mcap.register_channel(it.topic, encoding, 0) for it in publishers}
        for topic, now, data in play(publishers, seconds):
            mcap.add_message(channels[topic], int(now * 1e9), data, int(now * 1e9))
            count += 1
            size += len(data)
        mcap.finish()
    return count, size


def measure(folder, options):
    seconds = options.seconds
    baseline = folder / "baseline.mcap"
    with contextlib.ExitStack() as stack:
        host = Namespace(stack, OSError)
        host.run("ip link set lo up multicast on mtu 1500 gso_max_segs 1")
        host.run("nft -f -", *COUNTERS)
        stack.enter_context(host.entered())
        site = Site(stack, folder, options.source, has_lake=not options.no_lake)
        warm_up = sum(1 for _ in play(site.publishers, options.warm_up))
        before = site.usage()
        before.update(site.cpu_s())
        encoding = "cdr" if options.source == "robot" else "json"
        began = time.monotonic()
        count, payload = play_into_mcap(site.publishers, seconds, baseline, encoding)
        elapsed_s = time.monotonic() - began
        used = site.cpu_s()
        used.update(site.usage())
        site.finish(warm_up + count)
    used.subtract(before)
    used.update(payload=payload, mcap=baseline.stat().st_size)
    parts = "payload", "mcap", "link", "log"
    result = {
        "messages": count,
        "bytes_per_message": {name: round(used[name] / count, 1) for name in parts},
        "link_gb_per_month": round(used["link"] / seconds * 30 * DAY_S / 1e9, 1),
        "log_gb_per_week": round(used["log"] / seconds * 7 * DAY_S / 1e9, 1),
        "cpu_percent": {it: round(100 * used[it] / seconds, 1) for it in ("bridge", "server")},
        "problems": [],
    }
    if elapsed_s > 1.02 * seconds:
        result["problems"].append(f"publishing took {elapsed_s:.0f} s; use an idle machine")
    if not options.no_lake:
        add_lake(result, site, used, count / seconds, warm_up + count)
    return result


def later_merges(lake, name):
    """Estimate the CPU time and the replaced bytes of the merges that await a table's rows.

    This times one merge of copies of its largest file, and counts it once for each round of merges
    until the files are full. Later rounds have larger files, which cost less per row.
    """
    table = lake.snapshot(name)
    path = max(table.files, key=lambda each: table.files[each]["num_records"])
    size, rows = table.files[path]["size_bytes"], table.files[path]["num_records"]
    fitting = min(STEP_BYTES // size, (file_rows(table) or STEP_ROWS) // rows)
    if fitting < 2:
        return Counter()
    rounds = 1 + int(math.log(fitting / 2, TIER_FILES_MAX))
    copies = [stored_file(table, path)] * min(fitting, TIER_FILES_MAX)
    with tempfile.TemporaryDirectory() as folder:
        began = time.process_time()
        merge_task(table)(Path(folder), table.columns, copies)
        file_s = (time.process_time() - began) / len(copies)
    files = lake.rows(name) / rows
    return Counter(cpu_s=rounds * files * file_s, replaced=rounds * files * size)


def add_lake(result, site, used, per_second, all_rows):
    """Merge the tables, and add their figures. `used` is that of the measured commits."""
    if not 0.95 <= used["rows"] / result["messages"] <= 1.05:
        result["problems"].append(
            f"{used['rows']} rows were committed while {result['messages']} messages were "
            "published, which is no steady state; raise --warm-up, or use an idle machine"
        )
    if not used["rows"]:
        return
    lake = Lake(site.lake)
    merges = Counter()
    for name in filter(lake.rows, lake.tables()):
        merges += later_merges(lake, name)
        optimize(lake, name)
    merge_percent = 100 * merges["cpu_s"] / all_rows * per_second
    # A merge adds a data file and a log entry, in place of TIER_FILES_MAX current files.
    merge_inodes = 2 * used["data_files"] / (TIER_FILES_MAX - 1)
    merged_bytes = site.table_bytes() / all_rows
    per_day = per_second * DAY_S / used["rows"]
    history_bytes = used["lake_disk"] - used["table"] + merges["replaced"] * used["rows"] / all_rows
    for name in "table", "lake_disk":
        result["bytes_per_message"][name] = round(used[name] / used["rows"], 1)
    result["bytes_per_message"]["merged_table"] = round(merged_bytes, 1)
    result["cpu_percent"]["server"] = round(result["cpu_percent"]["server"] + merge_percent, 1)
    result["commits"] = round(used["commits"])
    result["tables_gb_per_year"] = round(merged_bytes * per_second * 365 * DAY_S / 1e9, 1)
    result["history_gb_per_week"] = round(history_bytes * per_day * 7 / 1e9, 1)
    result["lake_inodes_per_day"] = round((used["inodes"] + merge_inodes) * per_day)
    result["of_which_merges"] = {
        "cpu_percent": round(merge_percent, 1),
        "lake_inodes_per_day": round(merge_inodes * per_day),
    }


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    seconds = {"type": harness.at_least(1), "metavar": "S", "help": "default %(default)s"}
    parser.add_argument("source", choices=COMMIT_PERIODS_S)
    parser.add_argument("--seconds", default=300, **seconds)
    parser.add_argument("--warm-up", default=90, **seconds)
    parser.add_argument("--no-lake", action="store_true", help="run no ingest")
    parser.add_argument("--keep", type=Path, help="a new folder for the log and the lake")
    options = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("the network namespace needs root")
    period_s = COMMIT_PERIODS_S[options.source]
    if options.seconds % period_s and not options.no_lake:
        parser.error(f"--seconds must be a multiple of {period_s:g}, the time between commits")
    if options.keep and options.keep.exists():
        parser.error(f"{options.keep} exists; pass a new folder")
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(options.keep or scratch).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        os.environ["ORDERWIRE_RUNTIME_DIR"] = os.environ["XDG_STATE_HOME"] = scratch
        os.environ["SPARK_LOCAL_IP"] = "127.0.0.1"
        result = {"machine": harness.machine()} | measure(folder, options)
    print(json.dumps(result))
    sys.exit(1 if result["problems"] else 0)


if __name__ == "__main__":
    main()
