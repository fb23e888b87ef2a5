"""What a recording costs: bytes on the link, bytes and files on the server, and CPU time.

robot  40 ROS 2 topics of a small mobile robot: 395 messages per second, and no camera.
plant  200 MQTT devices, each with a JSON reading every 10 s.

A bridge with default settings and without TLS records the source, and the ingest has the settings
of the source's guide. The link's bytes include both directions and TCP/IP. The baseline is one MCAP
file with zstd that has the same messages. A missing or repeated message fails the run.
Needs root, iproute2, nftables and Mosquitto. Prints one JSON object.

`idle_link.py` measures an idle robot's link, and `robot_cpu.py` a large robot's CPU time.
"""

import argparse
import contextlib
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

sys.path += [str(Path(__file__).parents[1]), str(Path(__file__).parents[2] / "tests/support")]

import harness
import psutil
from bridge_harness.small_sources import play, small_plant, small_robot
from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition
from deltalake import DeltaTable
from mcap.writer import Writer
from paho.mqtt.client import CallbackAPIVersion, Client
from polling import Poller

from orderwire.chaos.namespaces import Namespace, program

ROOT = Path(__file__).parents[2]
ORDERWIRE = sys.executable, "-m", "orderwire"
BROKER = "127.0.0.1:9092"
KAFKA_TOPICS = {"robot": "fleet", "plant": "plant"}
GUIDES = {"robot": "fleets.md", "plant": "plant.md"}
BRIDGES = {
    "robot": ("ros2", "--in=/**", "--prefix=fleet/r1"),
    "plant": ("mqtt", "--url=mqtt://127.0.0.1", "--in=#"),
}
BRIDGE_GROUP = 4242
"""A group id that marks the bridge's connections."""
COUNTERS = (
    "add table ip link",
    "add chain ip link out { type filter hook output priority 0; }",
    f"add rule ip link out tcp dport 9092 meta skgid {BRIDGE_GROUP} ct mark set 1 counter",
    "add rule ip link out tcp sport 9092 ct mark 1 counter",
)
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
        self._has_lake = has_lake
        self._output = stack.enter_context((folder / "output.txt").open("a"))
        ingest = [f"--ingest={self._write_settings(source)}"] if has_lake else []
        self._server = self._start(*ORDERWIRE, "up", "--data=up", f"--listen={BROKER}", *ingest)
        if source == "plant":
            self._start(program("mosquitto"))
            self._wait_for_output(r"mosquitto version \S+ running")
        log = f"--brokers={BROKER}", f"--kafka-topic={KAFKA_TOPICS[source]}"
        bridge = "bridge", *BRIDGES[source], "--durability=persistent", *log
        self._bridge = self._start(*ORDERWIRE, *bridge, group=BRIDGE_GROUP)
        self.publishers = small_robot() if source == "robot" else self._connect_plant()
        self._kafka_topic = KAFKA_TOPICS[source]
        prefix = "fleet/r1/" if source == "robot" else ""
        self._keys = {f"{prefix}{each.topic}".encode() for each in self.publishers}
        time.sleep(START_S)  # the bridge may match a publisher later than the publisher matches it

    def _write_settings(self, source):
        guide = (ROOT / "docs/guides" / GUIDES[source]).read_text()
        settings = re.search(r'ingest.toml"\n(.*?)```', guide, re.DOTALL)[1]
        settings = re.sub(r"(?m)^(lake|client-config) *=.*\n", "", settings)
        path = self._folder / "ingest.toml"
        path.write_text(f'lake = "lake"\n{settings}')
        return path

    def _start(self, *command, group=None):
        process = subprocess.Popen(
            command, cwd=self._folder, stdout=self._output, stderr=self._output, group=group
        )
        self._stack.callback(stop, process)
        return process

    def _wait_for_output(self, pattern):
        path = Path(self._output.name)
        until(lambda: re.search(pattern, path.read_text()), f"no {pattern!r} in {path}")

    def _connect_plant(self):
        self._wait_for_output("connected to .*:1883")
        client = Client(CallbackAPIVersion.VERSION2)
        client.connect("127.0.0.1")
        client.loop_start()
        self._stack.callback(client.disconnect)
        return small_plant(client)

    def usage_after(self, messages):
        """Wait until this many messages are stored, and return the totals so far."""
        count = self._rows if self._has_lake else self._records
        until(lambda: count() >= messages, f"not all {messages} messages are stored")
        segments = [path.stat() for path in self._folder.glob("up/*/**/*.log")]
        usage = Counter(
            server=cpu_s(self._server),
            bridge=cpu_s(self._bridge),
            link=link_bytes(),
            log=sum(min(each.st_size, each.st_blocks * 512) for each in segments),
            table=sum(self._file_totals("size_bytes").values()),
        )
        for path in (self._folder / "lake").rglob("*"):
            with contextlib.suppress(FileNotFoundError):
                usage.update(inodes=1, lake_disk=path.stat().st_blocks * 512)
        if (stored := count()) != messages:
            sys.exit(f"{messages} messages were published, but {stored} are stored")
        return usage

    def _records(self):
        settings = {"bootstrap.servers": BROKER, "group.id": "count", "enable.partition.eof": True}
        settings |= {"enable.auto.commit": False, "fetch.wait.max.ms": 10, "log_level": 0}
        count = 0
        with contextlib.closing(Consumer(settings)) as consumer:
            consumer.assign([TopicPartition(self._kafka_topic, 0, OFFSET_BEGINNING)])
            while (record := consumer.poll(10)) is not None and record.error() is None:
                count += record.key() in self._keys
        return count

    def _rows(self):
        totals = self._file_totals("num_records")
        return sum(rows for name, rows in totals.items() if not name.endswith("dead_letters"))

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
        before = site.usage_after(warm_up)
        encoding = "cdr" if options.source == "robot" else "json"
        count, payload = play_into_mcap(site.publishers, seconds, baseline, encoding)
        used = site.usage_after(warm_up + count)
    used.subtract(before)
    used.update(payload=payload, mcap=baseline.stat().st_size)
    parts = ["payload", "mcap", "link", "log"] + ([] if options.no_lake else ["table", "lake_disk"])
    result = {
        "messages": count,
        "bytes_per_message": {name: round(used[name] / count, 1) for name in parts},
        "link_gb_per_month": round(used["link"] / seconds * 30 * DAY_S / 1e9, 1),
        "cpu_percent": {it: round(100 * used[it] / seconds, 1) for it in ("bridge", "server")},
    }
    if not options.no_lake:
        result["lake_inodes_per_day"] = round(used["inodes"] / seconds * DAY_S)
    return result


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    seconds = {"type": harness.at_least(1), "metavar": "S", "help": "default %(default)s"}
    parser.add_argument("source", choices=BRIDGES)
    parser.add_argument("--seconds", default=300, **seconds)
    parser.add_argument("--warm-up", default=20, **seconds)
    parser.add_argument("--no-lake", action="store_true", help="run no ingest")
    parser.add_argument("--keep", type=Path, help="a new folder for the log and the lake")
    options = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("the network namespace needs root")
    if options.keep and options.keep.exists():
        parser.error(f"{options.keep} exists; pass a new folder")
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(options.keep or scratch).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        os.environ["ORDERWIRE_RUNTIME_DIR"] = os.environ["XDG_STATE_HOME"] = scratch
        os.environ["SPARK_LOCAL_IP"] = "127.0.0.1"
        print(json.dumps({"machine": harness.machine()} | measure(folder, options)))


if __name__ == "__main__":
    main()
