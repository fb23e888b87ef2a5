"""How long unrelated requests wait at brokers that hold much data; prints a Markdown table.

The data is one partition of one-record batches without a checkpoint, the offsets of groups that
each commit 100 partitions, and partitions that a producer keeps busy with acks=all. Each broker
gets an ApiVersions request every 5 ms while it recovers, loads its groups, searches the large
partition by time, deletes half of it, and deletes the topic of the offsets. One broker is also
killed and restarted. In the cluster it first accepts records that it must truncate afterwards.
"""

import argparse
import contextlib
import json
import multiprocessing
import socket
import struct
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
from confluent_kafka import (
    Consumer,
    ConsumerGroupTopicPartitions,
    KafkaException,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, NewTopic, OffsetSpec

from orderwire.aio.launch.broker import BrokerProcess
from orderwire.aio.launch.cluster import ClusterProcess

GROUP_PARTITIONS = 100
LIMIT_S = 300
ROWS = {
    "listen_s": "Listens after (s)",
    "served_s": "Serves all data after the first start (s)",
    "recovery_wait_ms": "Longest wait until then (ms)",
    "load_wait_ms": "Longest wait under load (ms)",
    "crash_wait_ms": "Longest wait after a crash under load (ms)",
    "deletion_wait_ms": "Longest wait during deletions under load (ms)",
    "isr_exits": "Healthy replicas that left an ISR",
}
_API_VERSIONS = struct.pack(">ihhih", 10, 18, 0, 0, -1)


def client(address: str, **more: Any) -> dict[str, Any]:
    """Return the settings of a quiet client that reconnects quickly."""
    return {"bootstrap.servers": address, "log_level": 0, "reconnect.backoff.max.ms": 200, **more}


def until(condition: Callable[[], Any]) -> None:
    """Retry until a condition holds."""
    end = time.monotonic() + LIMIT_S
    while time.monotonic() < end:
        with contextlib.suppress(KafkaException):
            if condition():
                return
        time.sleep(0.2)
    raise TimeoutError(f"not reached within {LIMIT_S} s")


def results(futures: Any) -> list[Any]:
    """Wait for an admin request."""
    return [each.result() for each in futures.values()]


class Probe(threading.Thread):
    """Measures the longest response time of one broker."""

    def __init__(self, address: str) -> None:
        super().__init__(daemon=True)
        host, port = address.rsplit(":", 1)
        self._peer = socket.create_connection((host, int(port)))
        self._stopped = threading.Event()
        self._worst_s = 0.0
        self.start()

    def run(self) -> None:
        """Send requests until `stop`."""
        with self._peer, self._peer.makefile("rb") as responses:
            while not self._stopped.wait(0.005):
                began = time.perf_counter()
                self._peer.sendall(_API_VERSIONS)
                responses.read(struct.unpack(">i", responses.read(4))[0])
                self._worst_s = max(self._worst_s, time.perf_counter() - began)

    def stop(self) -> float:
        """Return the longest wait in seconds."""
        assert self.is_alive(), "the broker closed the connection"
        self._stopped.set()
        self.join()
        return self._worst_s


def keep_busy(address: str, partitions: int, rate: int) -> None:
    """Write to all partitions round-robin, until this process is terminated."""
    producer, began, sent = Producer(client(address, acks="all")), time.monotonic(), 0
    while True:
        while sent < (time.monotonic() - began) * rate:
            with contextlib.suppress(BufferError):
                producer.produce("busy", bytes(100), partition=sent % partitions)
            sent += 1
        producer.poll(0.01)


def watch_isr(address: str, seen: "multiprocessing.Queue[tuple[str, int, int]]") -> None:
    """Report the topic, partition and broker whenever a replica has left an ISR."""
    admin, before = AdminClient(client(address)), dict[tuple[str, int], set[int]]()
    while True:
        with contextlib.suppress(KafkaException):
            for name, topic in admin.list_topics(timeout=5).topics.items():
                for index, found in topic.partitions.items():
                    for broker in before.get((name, index), set()) - set(found.isrs):
                        seen.put((name, index, broker))
                    before[name, index] = set(found.isrs)
        time.sleep(1)


def multiply_batch(partition: Path, count: int) -> None:
    """Repeat the only batch of a closed log, and leave the log as after a crash."""
    (segment,) = partition.glob("*.log")
    batch = np.frombuffer(segment.read_bytes(), np.uint8)
    with segment.open("wb") as file:
        for first in range(0, count, 100_000):
            offsets = np.arange(first, min(first + 100_000, count), dtype=">i8")
            batches = np.tile(batch, (len(offsets), 1))
            batches[:, :8] = offsets.view(np.uint8).reshape(-1, 8)  # not under the checksum
            batches.tofile(file)
    for name in ("clean", "checkpoint"):
        (partition / name).unlink(missing_ok=True)


class Scenario:
    """One broker or three, and their data."""

    def __init__(self, folder: Path, cluster: ClusterProcess | None, options: Any) -> None:
        self._folder, self._cluster, self._options = folder, cluster, options
        self.brokers = cluster.brokers if cluster else [self._start("127.0.0.1:0")]
        self.address = ",".join(each.address for each in self.brokers)
        self.admin = AdminClient(client(self.address))
        self._groups = options.offsets // GROUP_PARTITIONS
        self.listen_s = 0.0
        self.wait_ms: dict[str, float] = {}

    def _start(self, address: str) -> BrokerProcess:
        return BrokerProcess.start(
            self._folder / "broker-0", *self._options.broker_option, listen=address, tied=True
        )

    def restart(self, index: int) -> None:
        """Start a broker that has ended."""
        began = time.monotonic()
        if self._cluster:
            self._cluster.restart(index)
        else:
            self.brokers[0] = self._start(self.address)
        self.listen_s = max(self.listen_s, time.monotonic() - began)
        self.admin = AdminClient(client(self.address))  # the old one would not reconnect

    def fill(self) -> None:
        """Store the data, and stop the brokers."""
        sizes = {"large": 1, "read": GROUP_PARTITIONS, "busy": self._options.partitions}
        topics = [NewTopic(name, size, len(self.brokers)) for name, size in sizes.items()]
        results(self.admin.create_topics(topics, request_timeout=LIMIT_S, operation_timeout=60))
        until(self.is_in_sync)
        self.append()
        offsets = [TopicPartition("read", index, 0) for index in range(GROUP_PARTITIONS)]

        def commit(groups: range) -> bool:
            asked = ([ConsumerGroupTopicPartitions(f"g{it}", offsets)] for it in groups)
            done = map(results, list(map(self.admin.alter_consumer_group_offsets, asked)))
            return not any(at.error for (each,) in done for at in each.topic_partitions)

        for first in range(0, self._groups, 100):
            until(lambda first=first: commit(range(first, min(first + 100, self._groups))))
        for broker in self.brokers:
            broker.ask_to_end()
        for broker in self.brokers:
            broker.stop(LIMIT_S)
        for topic in self._folder.glob("broker-*/topics/*"):
            if [each.name for each in topic.iterdir()] == ["0"]:
                (segment, *_) = topic.glob("0/*.log")
                if segment.stat().st_size < 200:  # not the offsets topic of a standalone broker
                    multiply_batch(segment.parent, self._options.batches)

    def append(self) -> None:
        """Write one record to the large partition, after which it has a checkpoint."""
        producer = Producer(client(self.address, **{"enable.idempotence": False}))
        producer.produce("large", bytes(100))
        assert not producer.flush(LIMIT_S)

    def is_in_sync(self) -> bool:
        """Whether every partition has a leader and all its replicas in the ISR."""
        time.sleep(1)  # listing all partitions is itself a load
        topics = self.admin.list_topics(timeout=5).topics.values()
        partitions = [each for topic in topics for each in topic.partitions.values()]
        return all(it.leader >= 0 and len(it.isrs) == len(it.replicas) for it in partitions)

    def _offset(self, spec: Any) -> int:
        self.admin.list_topics("large", 5)  # librdkafka caches that a partition has no leader
        return int(results(self.admin.list_offsets({TopicPartition("large", 0): spec}))[0].offset)

    def _has_groups(self) -> bool:
        # Not the admin client, which can crash when a coordinator moves during its request.
        asked = [TopicPartition("read", index) for index in range(GROUP_PARTITIONS)]
        for group in range(0, self._groups, max(self._groups // 30, 1)):
            settings = client(self.address, **{"group.id": f"g{group}"})
            with contextlib.closing(Consumer(settings)) as consumer:
                assert all(each.offset == 0 for each in consumer.committed(asked, LIMIT_S))
        return True

    def wait_served(self) -> None:
        """Wait until all stored data is available."""
        until(lambda: self._offset(OffsetSpec.latest()) >= self._options.batches)
        until(self.is_in_sync)
        until(self._has_groups)

    @contextlib.contextmanager
    def probing(self, phase: str) -> Iterator[None]:
        """Measure the running brokers."""
        probes = [Probe(each.address) for each in self.brokers if each.is_running]
        yield
        self.wait_ms[phase] = 1e3 * max(each.stop() for each in probes)

    def crash(self) -> int:
        """Kill the leader of the large partition; return its index."""
        if self._cluster is None:
            self.brokers[0].kill()
            return 0
        leader: int = self.admin.list_topics("large", 10).topics["large"].partitions[0].leader
        producer = Producer(client(self.brokers[leader].address, acks=1))
        producer.list_topics("large", 10)
        followers = {0, 1, 2} - {leader}
        for each in followers:
            self._cluster.freeze(each)
        for _ in range(12):
            producer.produce("large", bytes(900_000))
        producer.flush(0.5)
        producer.purge()
        self.brokers[leader].kill()
        for each in followers:
            self._cluster.thaw(each)
        return leader

    def delete(self) -> None:
        """Delete half of the large partition, search the rest, and delete the offsets' topic."""
        half = self._options.batches // 2
        until(lambda: results(self.admin.delete_records([TopicPartition("large", 0, half)])))
        until(lambda: self._offset(OffsetSpec.for_timestamp(1)) == half)
        until(lambda: self._offset(OffsetSpec.max_timestamp()) >= half)
        results(self.admin.delete_topics(["read"]))
        for _ in range(LIMIT_S):  # the brokers remove the offsets in equal steps
            time.sleep(1)
            if len(self.admin.list_consumer_groups().result().valid) <= 0.9 * self._groups:
                return
        raise TimeoutError("the offsets of the deleted topic remain")


def measure(replicas: int, options: Any) -> dict[str, float]:
    """Run the scenario."""
    processes = multiprocessing.get_context("spawn")
    with contextlib.ExitStack() as stack:
        folder, cluster = Path(stack.enter_context(tempfile.TemporaryDirectory())), None
        if replicas > 1:
            cluster = stack.enter_context(ClusterProcess.start(folder, *options.broker_option))
        scenario = Scenario(folder, cluster, options)
        stack.callback(lambda: [each.kill() for each in scenario.brokers])

        def run_aside(function: Callable[..., None], *arguments: Any) -> None:
            process = processes.Process(target=function, args=(scenario.address, *arguments))
            process.start()
            stack.callback(process.terminate)

        scenario.fill()
        began = time.monotonic()
        for index in range(replicas):
            scenario.restart(index)
        with scenario.probing("recovery"):
            scenario.wait_served()
        served_s = time.monotonic() - began
        scenario.append()
        run_aside(keep_busy, options.partitions, options.rate)
        run_aside(watch_isr, left := processes.Queue())
        with scenario.probing("load"):
            time.sleep(options.seconds)
        killed = scenario.crash()
        scenario.restart(killed)
        with scenario.probing("crash"):
            scenario.wait_served()
        with scenario.probing("deletion"):
            scenario.delete()
        changes = [left.get() for _ in range(left.qsize())]
        healthy = len(changes) - len({each for each in changes if each[2] == killed})
    return {
        "listen_s": scenario.listen_s,
        "served_s": served_s,
        **{f"{phase}_wait_ms": wait_ms for phase, wait_ms in scenario.wait_ms.items()},
        "isr_exits": healthy,
    }


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--batches", type=int, default=5_000_000)
    parser.add_argument("--offsets", type=int, default=1_000_000)
    parser.add_argument("--partitions", type=int, default=1_000)
    parser.add_argument("--rate", type=int, default=1_000, help="messages per second in all")
    parser.add_argument("--seconds", type=float, default=10, help="of steady load")
    parser.add_argument("--brokers", type=int, nargs="+", choices=(1, 3), default=(1, 3))
    parser.add_argument("--broker-option", action="append", default=[])
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    found = {count: measure(count, options) for count in options.brokers}
    if options.json:
        print(json.dumps(found))
        return
    print("| Brokers |", " | ".join(map(str, found)), "|\n|---|" + "--:|" * len(found))
    for key, label in ROWS.items():
        digits = 1 if key.endswith("_s") else 0
        print(f"| {label} |", " | ".join(f"{each[key]:.{digits}f}" for each in found.values()), "|")


if __name__ == "__main__":
    main()
