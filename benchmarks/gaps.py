"""The share of an ingest's time that the lake's account takes, and the time of `find_gaps`.

robots   1,000 bridges with a Kafka topic and a status topic each, into a fleet's table
mqtt     one bridge with 100,000 topics in a shared Kafka topic, into a typed table
spread   the same in four partitions
raw      as mqtt, into raw_messages

Each case ingests a backlog, and then follows batches of 1,000 records with new status records. One
sample in 10,007 is left out, and must be reported. Tasks run in this process, so that the account's
functions can be timed; Spark's overhead would lower their share.
"""

import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from harness import arguments, report

from orderwire.pipeline import Lake, Progress, TopicSource, ingest_fleet, ingest_table
from orderwire.pipeline.account.lakes import find_gaps
from orderwire.pipeline.account.ledger import AccountLedger
from orderwire.pipeline.ingestion.builtin import follow_ingest
from orderwire.pipeline.ingestion.status_watch import StatusWatch
from orderwire.pipeline.sequences.numbering import Collector
from orderwire.records.records import RecordHeader, SpreadHeader, StreamSpread, encode_header
from orderwire.records.status import records as status
from orderwire.records.status.topics import status_topic
from orderwire.server.broker import BrokerProcess

CASES = ("robots", "mqtt", "spread", "raw")
ROBOTS, MQTT_TOPICS, BACKLOG, BATCH, LOSS_PERIOD = 1_000, 100_000, 500_000, 1_000, 10_007
ACCOUNT = {
    Collector: ("add", "parcels"),
    AccountLedger: ("account_after",),
    StatusWatch: ("__init__", "read", "save"),
}


class Bridges:
    """Logs what bridges would."""

    def __init__(self, servers: str, count: int, partitions: int) -> None:
        self.partitions, self.written, self.began_ns = partitions, 0, time.time_ns()
        self.names = [f"fleet/r{number}" for number in range(count)]
        self.logs = [f"fleet.r{number}.heat" for number in range(count)]
        self.topics = [f"{name}/heat" for name in self.names]
        if count == 1:
            self.topics = [f"{self.names[0]}/** in {self.logs[0]}"]
        settings = {"bootstrap.servers": servers, "log_level": 0}
        admin, self.producer = AdminClient(settings), Producer(settings)
        new = [NewTopic(log, partitions, 1) for log in self.logs]
        new += [NewTopic(status_topic(name), 1, 1) for name in self.names]
        for created in admin.create_topics(new).values():
            created.result()

    def write(self, count: int) -> None:
        for number in range(self.written, self.written + count):
            if (number + 1) % LOSS_PERIOD == 0:
                self.producer.flush()
                continue
            before, robot = divmod(number, len(self.names))
            name, log = self.names[robot], self.logs[robot]
            fields = 2**62 + robot, before + 1, self.topics[robot], log, "bridge", time.time_ns()
            header = RecordHeader(1, *fields)
            if self.partitions > 1:
                header = SpreadHeader(2, *fields, spread=StreamSpread(1, 0, self.partitions, 0))
            headers = {"orderwire": encode_header(header), "orderwire-prefix": name}
            key = f"{name}/device{number % MQTT_TOPICS}"
            self.producer.produce(log, b'{"celsius": %d.5}' % number, key, headers=headers)
        self.written += count
        assert self.producer.flush(120) == 0
        self.announce()

    def announce(self) -> None:
        last, times = self.written // len(self.names), (self.began_ns, time.time_ns())
        for robot, name in enumerate(self.names):
            names = self.topics[robot], self.logs[robot]
            stream = status.StreamStatus(2**62 + robot, *names, last, last, last, *times)
            identity = status.RunIdentity("bridge", "mqtt", (f"{name}/**",))
            page = status.Page(robot, last, 0, (stream,), (), identity)
            for record in (page, status.RunHeartbeat(robot, last, "running", *times, last)):
                value, key = status.encode_status(record), status.status_key(record)
                self.producer.produce(status_topic(name), value, key)
        assert self.producer.flush(120) == 0


class Stopwatch:
    """Adds up the wall-clock time within some methods."""

    def __init__(self) -> None:
        self.seconds = 0.0

    def timed(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*given: Any) -> Any:
            began, before = time.perf_counter(), self.seconds
            result = method(*given)
            self.seconds = before + time.perf_counter() - began
            return result

        return call


def follow(case: str, servers: str, lake: Lake, **options: Any) -> None:
    def parallelize(items: list[Any], _: int) -> Any:
        return SimpleNamespace(
            map=lambda task: SimpleNamespace(collect=lambda: [*map(task, items)])
        )

    context = SimpleNamespace(
        master="local[2]", defaultParallelism=2, environment={}, parallelize=parallelize
    )
    spark: Any = SimpleNamespace(_jsc=None, sparkContext=context)
    given, options["topics"] = (spark, TopicSource(bootstrap=servers), lake), ["fleet/**"]
    if case == "raw":
        follow_ingest(*given, every="1 millisecond", **options)
    elif case == "robots":
        ingest_fleet(*given, interval_s=1e-6, **options)
    else:
        ingest_table(*given, table="plant", interval_s=1e-6, **options)


def measure(case: str, servers: str, folder: Path, scale: int, batches: int) -> dict[str, float]:
    bridges = Bridges(
        servers, ROBOTS // scale if case == "robots" else 1, 4 if case == "spread" else 1
    )
    bridges.write(BACKLOG // scale)
    stop, watch, began = Event(), Stopwatch(), time.perf_counter()
    total_s, account_s = [], []

    def after_poll(progress: Progress) -> None:
        nonlocal began
        if progress.lag_records:
            return
        total_s.append(time.perf_counter() - began)
        account_s.append(watch.seconds)
        if len(total_s) > batches:
            stop.set()
        else:
            bridges.write(BATCH)
        began, watch.seconds = time.perf_counter(), 0.0

    with ExitStack() as held:
        for owner, names in ACCOUNT.items():
            for name in names:
                held.enter_context(patch.object(owner, name, watch.timed(getattr(owner, name))))
        follow(case, servers, Lake(folder), stop=stop, on_progress=after_poll)
    began = time.perf_counter()
    found = find_gaps(Lake(folder))
    query_s = time.perf_counter() - began
    assert sum(gap.count or 0 for gap in found.gaps) == bridges.written // LOSS_PERIOD
    return {
        "backlog_s": total_s[0],
        "backlog_share": account_s[0] / total_s[0],
        "batch_s": sum(total_s[1:]) / batches,
        "batch_share": sum(account_s[1:]) / sum(total_s[1:]),
        "find_gaps_s": query_s,
    }


def main() -> None:
    parser = arguments(__doc__, repeats=35)
    parser.add_argument("--case", choices=CASES, action="append")
    given, results = parser.parse_args(), {}
    for case in given.case or CASES:
        with (
            tempfile.TemporaryDirectory() as scratch,
            BrokerProcess.start(Path(scratch, "log")) as broker,
        ):
            scale = 20 if given.quick else 1
            found = measure(case, broker.address, Path(scratch, "lake"), scale, given.repeats)
        results[case] = {name: round(value, 3) for name, value in found.items()}
    report("gaps", ours=results, rivals={}, ratios={}, repeats=given.repeats, as_json=given.json)


if __name__ == "__main__":
    main()
