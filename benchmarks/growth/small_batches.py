"""A following ingest over many small batches, with its default maintenance.

Each poll finds --records new records, and the next poll follows at once. The run is reported in
tenths: time per batch, including maintenance; CPU time per batch of the driver, the JVM and the
Python workers; resident memory; the most files in any version; and the size of the Delta log. No
version expires during the run, unless --retain-hours is given.
"""

import json
import os
import random
import sys
import tempfile
import time
from pathlib import Path
from threading import Event

import psutil
from confluent_kafka import Producer

from orderwire.pipeline import Lake, Maintenance, TopicSource, ingest_table, spark_session
from orderwire.server.broker import BrokerProcess

sys.path.insert(1, str(Path(__file__).parents[1]))
from harness import arguments, at_least, machine

TOPIC = TABLE = "readings"
DEVICES = 10


def mib_in(folder):
    files = (Path(root, name) for root, _, names in os.walk(folder) for name in names)
    return round(sum(file.stat().st_size for file in files) / 2**20, 2)


def cpu_s_below(pid):
    """Return the CPU time of a process and all its descendants."""
    root = psutil.Process(pid)
    return sum(sum(each.cpu_times()[:4]) for each in (root, *root.children(recursive=True)))


class Feeder:
    """Measures each batch, and then produces the next one. Its own time does not count."""

    def __init__(self, address, lake, batches, records, jvm_pid):
        self.producer = Producer({"bootstrap.servers": address, "linger.ms": 0})
        self.lake, self.batches, self.records, self.jvm_pid = lake, batches, records, jvm_pid
        self.rng, self.stop = random.Random(1), Event()
        self.sent, self.tenths, self.measured = 0, [], []
        self.spark_cpu_s = cpu_s_below(jvm_pid)
        self.produce()

    def produce(self):
        for number in range(self.sent, self.sent + self.records):
            reading = {"id": number, "device": f"d{number % DEVICES}", "level": self.rng.random()}
            self.producer.produce(TOPIC, json.dumps(reading))
        self.producer.flush()
        self.sent += self.records
        self.began = time.perf_counter(), time.process_time()

    def __call__(self, progress):
        if progress.rows.get(TABLE) != self.sent or self.stop.is_set():
            return
        wall_s, cpu_s = time.perf_counter() - self.began[0], time.process_time() - self.began[1]
        self.measured.append((wall_s, cpu_s, len(self.lake.files(TABLE))))
        if len(self.measured) == self.batches // 10:
            self.finish_tenth()
        if len(self.tenths) == 10:
            self.stop.set()
        else:
            self.produce()

    def finish_tenth(self):
        wall_s, cpu_s, files = zip(*self.measured, strict=True)
        before, self.spark_cpu_s = self.spark_cpu_s, cpu_s_below(self.jvm_pid)
        tenth = {
            "batches": self.sent // self.records,
            "batch_ms": round(1_000 * sum(wall_s) / len(wall_s), 1),
            "cpu_ms": round(1_000 * (sum(cpu_s) + self.spark_cpu_s - before) / len(cpu_s), 1),
            "driver_cpu_ms": round(1_000 * sum(cpu_s) / len(cpu_s), 1),
            "driver_mib": psutil.Process().memory_info().rss >> 20,
            "jvm_mib": psutil.Process(self.jvm_pid).memory_info().rss >> 20,
            "files_max": max(files),
            "log_mib": mib_in(self.lake.path(TABLE) / "_delta_log"),
            "lake_mib": mib_in(self.lake.root),
        }
        print(json.dumps(tenth), file=sys.stderr)
        self.tenths.append(tenth)
        self.measured = []


def main():
    parser = arguments(__doc__, repeats=1)
    parser.add_argument("--batches", type=at_least(10), default=10_000)
    parser.add_argument("--records", type=at_least(1), default=10, help="records per batch")
    parser.add_argument("--retain-hours", type=float)
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as folder,
        BrokerProcess.start(Path(folder, "broker")) as broker,
        spark_session() as spark,
    ):
        lake, jvm_pid = Lake(Path(folder, "lake")), spark._jvm.ProcessHandle.current().pid()
        batches = 30 if options.quick else options.batches
        feeder = Feeder(broker.address, lake, batches, options.records, jvm_pid)
        ingest_table(
            spark,
            TopicSource(bootstrap=broker.address),
            lake,
            topics=TOPIC,
            table=TABLE,
            interval_s=0.001,
            stop=feeder.stop,
            on_progress=feeder,
            maintenance=Maintenance(retain_hours=options.retain_hours),
        )
        feeder.producer.close()
        query = Lake(lake.root).read(spark, TABLE)
        counts = query.selectExpr("count(*)", "count(distinct id)").first()
        assert tuple(counts) == (feeder.sent, feeder.sent), counts
        query_files = len(query.inputFiles())
    ratio = round(feeder.tenths[-1]["batch_ms"] / feeder.tenths[1]["batch_ms"], 2)
    results = {"tenths": feeder.tenths, "last_to_second": ratio, "query_files": query_files}
    print(json.dumps({"machine": machine(), **results}, indent=None if options.json else 2))


if __name__ == "__main__":
    main()
