"""Replicated produce throughput, CPU and latency, compared with Apache Kafka and NATS JetStream.

Each system runs alone: three servers on loopback, replication factor 3, min.insync.replicas=2 and
no fsync before an acknowledgement (`--flush none`; the default of Kafka and JetStream). Every
workload is warmed up until its figures settle and a JVM has all but stopped compiling, and is then
measured for --seconds. CPU time covers all servers, including ZooKeeper and Kafka's controllers.

unbatched  three librdkafka producers, one message per request, 64 requests in flight
batched    the same with librdkafka's default batching
latency    one producer, 1,000 messages of 100 bytes per second, acks=all, linger.ms=0; Kafka and
           active-standby are also measured in alternating seconds
spread     batched and unbatched, round-robin over 200 partitions instead of one

JetStream has no batches and acknowledges once a majority has a message. It runs pipelined
publishes in the single-partition acks=all rows.
"""

import argparse
import contextlib
import os
import signal
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import harness
from confluent_kafka import KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewTopic
from peers import prerequisites
from peers.nats_raw import publish
from peers.replicated_nats import jetstream
from peers.steady_state import Window, jit_cpu_s, jit_share, warm_up
from peers.testbed import RunError, free_ports, testbed

from orderwire.aio.launch.cluster import ClusterProcess
from orderwire.broker.replication.settings import Mode

TOPIC = "hot"
SPREAD = "spread"
PARTITIONS = 200
CLIENTS = ("bench-1", "bench-7", "bench-0")
"""Names that lead clients on this machine to brokers 0, 1 and 2 where all have lanes."""
DEPTH = 64
START_SECONDS_MAX = 180.0
WORKLOADS = ("unbatched", "batched", "latency", "spread")
RETENTION = {"retention.bytes": str(256 << 20), "segment.bytes": str(256 << 20)}
"""Bounds the disk use of the hot partition; both systems check it every 30 s."""
JVM_OPTIONS = (
    "-Xms1g",
    "-Xmx1g",
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35",
    "-XX:-UseDynamicNumberOfCompilerThreads",  # so that their CPU time stays readable
)
CLUSTER_ID = "b3JkZXJ3aXJlLWJlbmNoMQ"
PROPERTIES = """process.roles=broker,controller
node.id={number}
controller.quorum.voters={voters}
listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}
advertised.listeners=PLAINTEXT://127.0.0.1:{port}
controller.listener.names=CONTROLLER
listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT
log.dirs={folder}
offsets.topic.replication.factor=3
min.insync.replicas=2
log.retention.check.interval.ms=30000
log.segment.delete.delay.ms=0
"""


class Fleet:
    """Three servers: where they are, and what CPU they have taken."""

    def __init__(self, bootstrap: str, pids: list[int]) -> None:
        self.bootstrap = bootstrap
        self.pids = pids

    def cpu_s(self) -> float:
        """Of all three."""
        return harness.cpu_s_of(self.pids)


def produce(
    fleet: Fleet,
    count: int,
    size: int,
    acks: str,
    *,
    batched: bool,
    names: Sequence[str] = CLIENTS,
    partitions: int = 1,
) -> int:
    """Write `count` messages from these producers, to one partition or to so many in turn.

    Returns when all are acknowledged.
    """
    producers = Producers(fleet, size, acks, batched, partitions, names)
    producers.send(count)
    producers.flush()
    return count


class Producers:
    """Producers that write as fast as the brokers acknowledge."""

    def __init__(
        self,
        fleet: Fleet,
        size: int,
        acks: str,
        batched: bool,
        partitions: int,
        names: Sequence[str] = CLIENTS,
    ) -> None:
        errors: list[object] = []
        settings: dict[str, Any] = {
            "bootstrap.servers": fleet.bootstrap,
            "acks": acks,
            "queue.buffering.max.messages": 50_000 if batched else 4 * DEPTH,
            "log_level": 0,
            "delivery.report.only.error": True,
            "on_delivery": lambda error, _: errors.append(error),
        }
        if not batched:
            settings |= {"batch.num.messages": 1, "linger.ms": 0, "max.in.flight": DEPTH}
        self._producers = [Producer({**settings, "client.id": name}) for name in names]
        self._errors = errors
        self._payload = os.urandom(size)
        self._partitions = partitions

    def send(self, count: int) -> None:
        producers, partitions = self._producers, self._partitions
        topic = TOPIC if partitions == 1 else SPREAD
        for number in range(count):
            producer = producers[number % len(producers)]
            partition = number // len(producers) % partitions
            while True:
                try:
                    producer.produce(topic, self._payload, partition=partition)
                    break
                except BufferError:
                    producer.poll(0.001)
        for producer in producers:
            producer.poll(0)

    def flush(self) -> None:
        unacknowledged = sum(producer.flush(120) for producer in self._producers)
        if unacknowledged or self._errors:
            raise RunError(f"{unacknowledged} messages timed out; errors: {self._errors[:3]}")

    def run(self, seconds: float) -> tuple[int, list[float]]:
        step = PARTITIONS * len(self._producers)
        count, end = 0, time.monotonic() + seconds
        while not count or time.monotonic() < end:
            self.send(step)
            count += step
        self.flush()
        return count, []


class PacedProducer:
    """Measures milliseconds from `produce` to the acknowledgement, at 1,000 messages per second."""

    def __init__(self, fleet: Fleet) -> None:
        self._producer = Producer(
            {
                "bootstrap.servers": fleet.bootstrap,
                "acks": "all",
                "linger.ms": 0,
                # Kafka serves one request per connection at a time. Without this limit, the Java
                # client's default, requests would queue at a slow broker instead of being batched.
                "max.in.flight": 5,
                "client.id": "bench-0",
                "log_level": 0,
            }
        )

    def run(self, seconds: float) -> tuple[int, list[float]]:
        count, payload = max(1, round(seconds * 1_000)), os.urandom(100)
        latencies_ms: list[float] = []

        def acknowledged(error: object, message: Any) -> None:
            if error is None:
                latencies_ms.append(message.latency() * 1e3)

        def send() -> None:
            start = time.monotonic()
            for number in range(count):
                time.sleep(max(0.0, start + number / 1_000 - time.monotonic()))
                self._producer.produce(TOPIC, payload, partition=0, on_delivery=acknowledged)

        # Pacing with poll() would spin: its timeout has a resolution of one millisecond.
        sender = threading.Thread(target=send, daemon=True)
        sender.start()
        while sender.is_alive():
            self._producer.poll(0.01)
        self._producer.flush(60)
        if len(latencies_ms) != count:
            raise RunError(f"only {len(latencies_ms)} of {count} messages were acknowledged")
        return count, latencies_ms


def publish_for(address: tuple[str, int], size: int, seconds: float) -> tuple[int, list[float]]:
    """Publish to JetStream."""
    count, end = 0, time.monotonic() + seconds
    while not count or time.monotonic() < end:
        count += publish(address, TOPIC, 100 * DEPTH, size, DEPTH)
    return count, []


@contextlib.contextmanager
def orderwire(mode: Mode) -> Iterator[Fleet]:
    """Our cluster."""
    with (
        tempfile.TemporaryDirectory() as folder,
        ClusterProcess.start(
            Path(folder), "--flush=none", "--topic-config=min.insync.replicas=2", mode=mode
        ) as cluster,
    ):
        assert cluster.server is not None
        yield Fleet(
            cluster.bootstrap, [cluster.server.pid, *(each.pid for each in cluster.brokers)]
        )


@contextlib.contextmanager
def kafka(version: str | None, jars: Path | None) -> Iterator[Fleet]:
    """Apache Kafka, three nodes that are brokers and controllers."""
    if jars is None:
        download = ["mvn", "-q", "-B", "-f", "kafka.xml", "dependency:copy-dependencies"]
        download += [f"-Dkafka.version={version}", "-DoutputDirectory=lib"]
        jars = prerequisites.build(["kafka.xml"], download) / "lib"
    with testbed(0) as bed:
        folder = bed.folder
        java = ["java", *JVM_OPTIONS, "-cp", f"{jars}/*"]
        tool = [*java, "kafka.tools.StorageTool"]
        ports = free_ports(6)
        voters = ",".join(f"{n + 1}@127.0.0.1:{ports[n + 3]}" for n in range(3))
        pids = []
        for number in range(3):
            properties = folder / f"{number}.properties"
            properties.write_text(
                PROPERTIES.format(
                    number=number + 1,
                    voters=voters,
                    port=ports[number],
                    controller=ports[number + 3],
                    folder=folder / f"data-{number}",
                )
            )
            bed.start(0, *tool, "format", "-t", CLUSTER_ID, "-c", properties).wait()
            pids.append(bed.start(0, *java, "kafka.Kafka", properties).process.pid)
        yield Fleet(",".join(f"127.0.0.1:{port}" for port in ports[:3]), pids)


def make_topic(fleet: Fleet, partitions: int = 1) -> None:
    """Create a topic with three replicas, once three brokers are running."""
    admin = AdminClient({"bootstrap.servers": fleet.bootstrap, "log_level": 0})
    until = time.monotonic() + START_SECONDS_MAX
    while True:
        with contextlib.suppress(KafkaException):
            if len(admin.list_topics(timeout=5).brokers) == 3:
                break
        if time.monotonic() > until:
            raise RunError(f"three brokers did not start within {START_SECONDS_MAX:g} s")
        time.sleep(0.5)
    topic = NewTopic(TOPIC if partitions == 1 else SPREAD, partitions, 3, config=RETENTION)
    admin.create_topics([topic], operation_timeout=60)[topic.topic].result(60)
    produce(fleet, 1_000, 100, "all", batched=True, partitions=partitions)


def rows(options: argparse.Namespace) -> dict[str, tuple[int, str, bool, int]]:
    """Return the throughput rows: name → size, acks, batched, partitions."""
    found = {}
    for kind in ("unbatched", "batched"):
        for size, acks in product(options.sizes, options.acks) if kind in options.workloads else ():
            found[f"{size} B, acks={acks}, {kind}"] = (size, acks, kind == "batched", 1)
    for kind in ("unbatched", "batched") if "spread" in options.workloads else ():
        found[f"100 B, acks=all, {kind}, spread"] = (100, "all", kind == "batched", PARTITIONS)
    return found


Workload = Callable[[float], tuple[int, list[float]]]
"""Runs for some seconds; returns the number of acknowledged messages and any latencies."""


def workloads(
    system: str, options: argparse.Namespace
) -> Generator[tuple[str, list[int], Workload], None, None]:
    """Start a system and yield each row's name, the servers' process ids and the workload."""
    if system == "jetstream":
        with jetstream(free_ports(6)) as nats:
            for row, (size, acks, _, partitions) in rows(options).items():
                if acks == "all" and partitions == 1:
                    yield row, nats.pids, partial(publish_for, nats.address, size)
        return
    servers = (
        kafka(options.kafka, options.kafka_jars) if system == "kafka" else orderwire(Mode(system))
    )
    with servers as fleet:

        def throughput(batched: bool, partitions: int) -> Iterator[tuple[str, list[int], Workload]]:
            for row, settings in rows(options).items():
                if settings[2:] == (batched, partitions):
                    yield row, fleet.pids, Producers(fleet, *settings).run

        make_topic(fleet)
        yield from throughput(False, 1)  # first, because these rows warm a JVM fastest
        if "latency" in options.workloads:
            yield "latency", fleet.pids, PacedProducer(fleet).run
        yield from throughput(True, 1)
        if "spread" in options.workloads:  # last, because idle partitions slow Kafka's replication
            make_topic(fleet, PARTITIONS)
            yield from throughput(False, PARTITIONS)
            yield from throughput(True, PARTITIONS)


def window(pids: list[int], workload: Workload, seconds: float) -> Window:
    wall, cpu, jit = time.perf_counter(), harness.cpu_s_of(pids), jit_cpu_s(pids)
    units, latencies_ms = workload(seconds)
    measured = Window(
        units=units,
        wall_s=time.perf_counter() - wall,
        cpu_s=harness.cpu_s_of(pids) - cpu,
        jit_cpu_s=jit_cpu_s(pids) - jit,
        latencies_ms=latencies_ms,
    )
    print(f"  {measured.describe()}", file=sys.stderr)
    return measured


def alternating_latency(pids: list[int], workload: Workload, seconds: int) -> dict[str, float]:
    """Measure a running Kafka and a new active-standby cluster in turn, one second each.

    A virtual machine's wake-up latency drifts within minutes by more than these two differ.
    """
    with orderwire(Mode.ACTIVE_STANDBY) as fleet:
        make_topic(fleet)
        ours = partial(window, fleet.pids, PacedProducer(fleet).run)
        ours(2)  # warm-up
        pairs = [
            (ours(1).median_ms(), window(pids, workload, 1).median_ms()) for _ in range(seconds)
        ]
    return {
        "active-standby_p50_ms": round(statistics.median(each for each, _ in pairs), 3),
        "kafka_p50_ms": round(statistics.median(each for _, each in pairs), 3),
        "ratio": round(statistics.median(first / second for first, second in pairs), 3),
    }


def arguments() -> argparse.Namespace:
    modes = [mode.value for mode in Mode]
    parser = harness.arguments(__doc__, repeats=3)
    parser.add_argument("--kafka", metavar="VERSION", help="Kafka from Maven Central, e.g. 4.1.1")
    parser.add_argument("--kafka-jars", metavar="FOLDER", type=Path, help="Kafka from these jars")
    parser.add_argument("--no-jetstream", action="store_true", help="skip NATS JetStream")
    parser.add_argument(
        "--modes", nargs="*", choices=modes, default=modes, help="replication modes"
    )
    parser.add_argument(
        "--workloads", nargs="+", choices=WORKLOADS, default=WORKLOADS, help="default: all"
    )
    parser.add_argument(
        "--sizes",
        nargs="+",
        type=harness.at_least(1),
        default=[100, 1_024],
        help="message sizes in bytes",
    )
    parser.add_argument(
        "--acks", nargs="+", choices=["1", "all"], default=["1", "all"], help="default: both"
    )
    parser.add_argument(
        "--seconds",
        type=harness.at_least(1),
        default=30,
        help="measured time per row, split over the repeats (default %(default)s)",
    )
    parser.add_argument(
        "--warm-up-max",
        type=harness.at_least(0),
        default=300,
        metavar="SECONDS",
        help="warm-up limit per row; beyond it the row is marked unsettled (default %(default)s)",
    )
    options = parser.parse_args()
    if options.quick:
        options.seconds, options.warm_up_max = 1, 0
    return options


def main() -> None:
    options = arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the servers, delete their data
    missing = {"kafka": None if options.kafka_jars else prerequisites.missing("kafka")}
    if not (options.kafka or options.kafka_jars):
        missing["kafka"] = "pass --kafka VERSION to download it from Maven Central"
    if not options.no_jetstream:
        missing["jetstream"] = prerequisites.missing("jetstream")
    rivals = [name for name, why in missing.items() if why is None]
    runs: dict[str, dict[str, list[harness.Measured]]] = {}
    delays: dict[str, dict[str, float]] = {}
    warm_ups: dict[str, dict[str, Any]] = {}
    for system in (*options.modes, *rivals):
        with contextlib.closing(workloads(system, options)) as started:
            for row, pids, workload in started:
                print(f"{system}, {row}: warming up", file=sys.stderr)
                os.sync()  # the previous row may have left gigabytes to write back
                run = partial(window, pids, workload)
                settled, warm_up_s = warm_up(run, options.warm_up_max, jvm=system == "kafka")
                print(
                    f"{system}, {row}: measuring, {'settled' if settled else 'NOT settled'}",
                    file=sys.stderr,
                )
                windows = [run(options.seconds / options.repeats) for _ in range(options.repeats)]
                warm_ups.setdefault(system, {})[row] = {
                    "settled": settled,
                    "seconds": round(warm_up_s, 1),
                    "measured_jit_share": round(jit_share(windows), 3),
                }
                if times := sorted(each for part in windows for each in part.latencies_ms):
                    delays[system] = {
                        "p50_ms": round(statistics.median(times), 3),
                        "p99_ms": round(times[len(times) * 99 // 100], 3),
                    }
                    if system == "kafka" and Mode.ACTIVE_STANDBY.value in options.modes:
                        turns = 2 * options.seconds
                        delays["alternating"] = alternating_latency(pids, workload, turns)
                else:
                    runs.setdefault(row, {})[system] = list(windows)
    summary = {
        system: {
            row: harness.summarise(found[system]) for row, found in runs.items() if system in found
        }
        for system in (*options.modes, *rivals)
    }
    lanes, standby = Mode.ACTIVE_ACTIVE_LANES.value, Mode.ACTIVE_STANDBY.value
    ratios: dict[str, float] = {}
    for row, found in runs.items():
        if lanes in found and standby in found:
            ratios[f"rate of lanes over standby, {row}"] = harness.median_ratio(
                found[lanes], found[standby], harness.units_per_s
            )
        for rival in rivals:
            for mode in options.modes:
                if rival in found:
                    ratios[f"CPU of {mode} over {rival}, {row}"] = harness.median_ratio(
                        found[rival], found[mode], harness.units_per_cpu_s
                    )
    harness.report(
        "replicated",
        ours={mode: summary[mode] for mode in options.modes} | {"latency": delays},
        rivals={name: {"missing": why} if why else summary[name] for name, why in missing.items()},
        ratios=ratios,
        repeats=options.repeats,
        as_json=options.json,
        measured_s=options.seconds,
        warm_up=warm_ups,
        targets={"latency_p50_ms": 3.0, "cpu_over_kafka": 1.0, "lanes_over_standby": 1.5},
    )


if __name__ == "__main__":
    main()
