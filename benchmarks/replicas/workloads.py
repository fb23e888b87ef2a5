"""Workloads of librdkafka producers. Every message must be acknowledged."""

import contextlib
import os
import statistics
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import harness
from confluent_kafka import Producer
from peers.testbed import RunError

from replicas.clusters import Cluster

DEPTH = 64
"""Requests in flight per unbatched producer."""
REQUEST_MESSAGES = 16
KIB = 1_024
TIMEOUT_S = 60
WARM_UP_SHARE = 0.25
"""Each workload first runs unmeasured for this share of its time."""
Figures = dict[str, float]
Workload = Callable[[Cluster, str, float], Figures]
"""Writes to a topic for some seconds."""


class Producers:
    """Connected producers of one topic."""

    def __init__(self, cluster: Cluster, topic: str, count: int, settings: dict[str, Any]) -> None:
        errors: list[object] = []

        def delivered(error: object, _: object) -> None:
            if error is not None:
                errors.append(error)

        defaults = {
            "bootstrap.servers": cluster.bootstrap,
            "acks": "all",
            "log_level": 0,
            "retry.backoff.ms": 20,
            "on_delivery": delivered,
        }
        self._errors = errors
        names = ({"client.id": f"producer-{number}"} for number in range(count))
        self.all = [Producer(defaults | name | settings) for name in names]
        for producer in self.all:
            producer.produce(topic, b"", partition=0)
        self.flush()

    def flush(self) -> None:
        waiting = sum(producer.flush(TIMEOUT_S) for producer in self.all)
        if waiting or self._errors:
            raise RunError(f"{waiting} messages timed out; errors: {self._errors[:3]}")


def cost(
    size: int,
    acks: str,
    batched: bool,
    partitions: int,
    cluster: Cluster,
    topic: str,
    seconds: float,
) -> Figures:
    """Write from three producers as fast as the brokers acknowledge."""
    settings: dict[str, Any] = {"acks": acks, "queue.buffering.max.messages": 20_000}
    settings["delivery.report.only.error"] = True
    if not batched:
        settings |= {"batch.num.messages": 1, "linger.ms": 0, "max.in.flight": DEPTH}
        settings["queue.buffering.max.messages"] = 4 * DEPTH
    producers, payload = Producers(cluster, topic, 3, settings), os.urandom(size)

    def run(seconds: float) -> tuple[int, Figures]:
        count, end = 0, time.monotonic() + seconds
        while time.monotonic() < end:
            for number in range(200):
                for producer in producers.all:
                    while True:
                        try:
                            producer.produce(topic, payload, partition=number % partitions)
                            break
                        except BufferError:
                            producer.poll(0.001)
            count += 200 * len(producers.all)
        producers.flush()
        return count, {}

    return measure(cluster.pids, run, seconds, cluster.jvms)


def latency(second: bool, cluster: Cluster, topic: str, seconds: float) -> Figures:
    """Write 1,000 messages of 100 bytes per second from the topic's first or second client."""
    # Kafka serves one request per connection at a time. Without this limit, the Java client's
    # default, requests would queue at a slow broker instead of being batched.
    settings: dict[str, Any] = {"linger.ms": 0, "max.in.flight": 5, "client.id": "paced"}
    if second:  # with lanes, the first client is sent to the leader and the second to a follower
        Producers(cluster, topic, 1, {})
    (producer,) = Producers(cluster, topic, 1, settings).all
    payload = os.urandom(100)

    def run(seconds: float) -> tuple[int, Figures]:
        count = max(1, round(seconds * 1_000))
        latencies: list[float] = []

        def acknowledged(error: object, message: Any) -> None:
            if error is None:
                latencies.append(message.latency())

        def send() -> None:
            start = time.monotonic()
            for number in range(count):
                time.sleep(max(0.0, start + number / 1_000 - time.monotonic()))
                producer.produce(topic, payload, partition=0, on_delivery=acknowledged)

        # Pacing with poll() would spin: its timeout has a resolution of one millisecond.
        sender = threading.Thread(target=send, daemon=True)
        sender.start()
        while sender.is_alive():
            producer.poll(0.01)
        producer.flush(TIMEOUT_S)
        if len(latencies) != count:
            raise RunError(f"only {len(latencies)} of {count} messages were acknowledged")
        return count, _percentiles(latencies)

    return measure(cluster.pids, run, seconds, cluster.jvms)


def users(count: int, cluster: Cluster, topic: str, seconds: float, partitions: int = 1) -> Figures:
    """Let each producer send one request of 16 KiB and wait for its response, again and again."""
    settings = {"batch.num.messages": REQUEST_MESSAGES, "linger.ms": 1_000}
    producers = Producers(cluster, topic, count, settings)
    payload = os.urandom(KIB)
    cpu_before = [harness.cpu_s_of([pid]) for pid in cluster.pids]
    start = time.monotonic() + WARM_UP_SHARE * seconds
    end = start + seconds

    def use(producer: Producer) -> list[tuple[float, float]]:
        partition = producers.all.index(producer) % partitions
        requests = []
        while (sent := time.monotonic()) < end:
            for _ in range(REQUEST_MESSAGES):
                producer.produce(topic, payload, partition=partition)
            while len(producer):
                if not producer.poll(TIMEOUT_S):
                    raise RunError(f"no response within {TIMEOUT_S} s")
            requests.append((time.monotonic(), sent))
        return requests

    with ThreadPoolExecutor(count) as pool:
        done = sorted(request for requests in pool.map(use, producers.all) for request in requests)
    producers.flush()
    acknowledged = [(at, REQUEST_MESSAGES * number) for number, (at, _) in enumerate(done)]
    figures = _rate(acknowledged, start, end)
    figures |= _percentiles([at - sent for at, sent in done if at >= start])
    processes = zip(cluster.pids, cpu_before, strict=True)
    busiest_s = max(harness.cpu_s_of([pid]) - before for pid, before in processes)
    figures["busiest_us"] = 1e6 * busiest_s / (REQUEST_MESSAGES * len(done))
    return figures


def backlog(count: int, megabits: int, cluster: Cluster, topic: str, seconds: float) -> Figures:
    """Keep one second of the link's capacity unacknowledged, in batches of up to 40 ms."""
    window = megabits * 1_000_000 // 8 // KIB // count
    producers = Producers(cluster, topic, count, {"batch.size": megabits * 1_000_000 // 8 // 25})
    payload = os.urandom(KIB)
    start = time.monotonic() + 2  # the window fills in this time
    end = start + 2 * seconds
    sent = 0
    acknowledged: list[tuple[float, int]] = []
    while (now := time.monotonic()) < end:
        waiting = [producer.flush(0) for producer in producers.all]
        acknowledged.append((now, sent - sum(waiting)))
        for producer, queued in zip(producers.all, waiting, strict=True):
            for _ in range(window - queued):
                producer.produce(topic, payload, partition=0)
                sent += 1
        time.sleep(0.005)
    producers.flush()
    return _rate(acknowledged, start, end)


def measure(
    pids: Sequence[int],
    run: Callable[[float], tuple[int, Figures]],
    seconds: float,
    jvms: Sequence[int] = (),
) -> Figures:
    """Add the rate and the servers' CPU time per message, without the JIT compilers of `jvms`."""
    run(WARM_UP_SHARE * seconds)
    wall, cpu, jit = time.perf_counter(), harness.cpu_s_of(pids), _jit_cpu_s(jvms)
    count, figures = run(seconds)
    wall, cpu = time.perf_counter() - wall, harness.cpu_s_of(pids) - cpu
    jit = _jit_cpu_s(jvms) - jit
    return figures | {"rate": count / wall, "cpu_us": (cpu - jit) / count * 1e6, "jit": jit / cpu}


def _jit_cpu_s(pids: Sequence[int]) -> float:
    """Return the CPU time of the JVM compiler threads in these processes."""
    total_ns = 0
    for pid in pids:
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):  # the thread has exited
                if "CompilerThre" in (thread / "comm").read_text():
                    total_ns += int((thread / "schedstat").read_text().split()[0])
    return total_ns / 1e9


def _rate(acknowledged: list[tuple[float, int]], start: float, end: float) -> Figures:
    """Fit a line to the number of acknowledged messages, which rises in steps."""
    samples = [sample for sample in acknowledged if start <= sample[0] <= end]
    if len(samples) < 2:
        raise RunError("too few acknowledgements for a rate; raise --seconds")
    times, counts = zip(*samples, strict=True)
    return {"rate": statistics.linear_regression(times, counts).slope}


def _percentiles(seconds: list[float]) -> Figures:
    ordered = sorted(seconds)
    return {f"p{share}_ms": 1e3 * ordered[len(ordered) * share // 100] for share in (50, 99)}
