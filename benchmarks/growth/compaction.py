"""CPU time and memory of log compaction, compared with Apache Kafka; prints a Markdown table.

Each broker gets distinct 16-byte keys with 50-byte values in batches of 10,000, and one repeated
key. The topic then becomes compacted. The run ends when the repeated key's first value is gone.
The median of three topics counts. Kafka first compacts another one, to warm its JVM.
"""

import argparse
import contextlib
import socket
import struct
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewTopic,
)
from stored_data import LIMIT_S, client, results, until

from orderwire.aio.child_process import reap, spawn
from orderwire.aio.launch.broker import BrokerProcess
from orderwire.broker.wire.apis import ApiKey
from orderwire.broker.wire.batch import HEADER_BYTES, pack_batch, read_header
from orderwire.broker.wire.generated import produce
from orderwire.broker.wire.records import Record, build_batch

sys.path.insert(1, str(Path(__file__).parents[1]))
from peers import prerequisites
from peers.broker_servers import PRODUCE_VERSION, frame

BATCH_KEYS = 10_000
_PROPERTIES = """
process.roles=broker,controller
node.id=1
controller.quorum.voters=1@{controller}
controller.listener.names=CONTROLLER
listeners=PLAINTEXT://{broker},CONTROLLER://{controller}
log.dirs={folder}/data
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
log.cleaner.backoff.ms=200
"""


@contextlib.contextmanager
def kafka(folder: Path, version: str) -> Iterator[tuple[str, int]]:
    """Run one node with the default cleaner buffer; yield its address and process id."""
    download = ["mvn", "-q", "-B", "-f", "kafka.xml", "dependency:copy-dependencies"]
    download += [f"-Dkafka.version={version}", "-DoutputDirectory=lib"]
    java = ["java", "-Xmx1g", "-cp", f"{prerequisites.build(['kafka.xml'], download)}/lib/*"]
    with socket.create_server(("127.0.0.1", 0)) as a, socket.create_server(("127.0.0.1", 0)) as b:
        broker, controller = (f"127.0.0.1:{each.getsockname()[1]}" for each in (a, b))
    settings, log = folder / "server.properties", folder / "kafka.log"
    settings.write_text(_PROPERTIES.format(folder=folder, broker=broker, controller=controller))
    storage = ["kafka.tools.StorageTool", "format", "-t", "b3JkZXJ3aXJlLWJlbmNoIQ", "-c"]
    spawn([*java, *storage, str(settings)], log).wait()
    process = spawn([*java, "kafka.Kafka", str(settings)], log)
    try:
        AdminClient(client(broker)).list_topics(timeout=LIMIT_S)
        yield broker, process.pid
    finally:
        reap(process)


def batches(keys: int) -> Iterator[bytes | bytearray]:
    """Yield the records. The last key repeats the first."""
    now_ms = int(time.time() * 1000)
    model = build_batch([Record(b"v" * 50, b"--------%08d" % n, now_ms) for n in range(BATCH_KEYS)])
    header, body = read_header(model), bytes(model[HEADER_BYTES:])
    for number in range(keys // BATCH_KEYS):
        yield pack_batch(header, body.replace(b"--------", b"%08d" % number))
    yield build_batch([Record(b"v" * 50, b"0" * 16, now_ms)])


def append(address: str, topic: str, records: bytes | bytearray) -> bool:
    """Send one batch; return whether it was accepted."""
    data = [produce.TopicProduceData(topic, b"", [produce.PartitionProduceData(0, records)])]
    body = produce.encode_produce_request(
        produce.ProduceRequest(None, 1, 30_000, data), PRODUCE_VERSION
    )
    host, port = address.split(":")
    with socket.create_connection((host, int(port))) as peer, peer.makefile("rb") as responses:
        peer.sendall(frame(ApiKey.PRODUCE, PRODUCE_VERSION, 0, body))
        found = memoryview(responses.read(struct.unpack(">i", responses.read(4))[0]))
    response, _ = produce.decode_produce_response(found, 4, PRODUCE_VERSION)
    return not response.responses[0].partition_responses[0].error_code


def compact(address: str, pid: int, topic: str, keys: int) -> tuple[float, int]:
    """Return the broker's CPU seconds and largest resident size during the compaction."""
    admin, process = AdminClient(client(address)), psutil.Process(pid)
    results(admin.create_topics([NewTopic(topic, 1, 1)]))
    for records in batches(keys):
        until(lambda records=records: append(address, topic, records))
    settings = {"group.id": "bench", "max.partition.fetch.bytes": 1, "queued.min.messages": 1}
    consumer = Consumer(client(address, **settings))

    def is_compacted() -> bool:
        time.sleep(0.5)
        consumer.assign([TopicPartition(topic, 0, 0)])
        first = consumer.poll(5)
        consumer.unassign()
        return first is not None and (first.offset() or 0) > 0

    sizes, done = [process.memory_info().rss], threading.Event()

    def sample() -> None:
        while not done.wait(0.05):
            sizes.append(process.memory_info().rss)

    entries = [
        ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET)
        for name, value in (("cleanup.policy", "compact"), ("max.compaction.lag.ms", "1"))
    ]
    resource = ConfigResource("topic", topic, incremental_configs=entries)
    threading.Thread(target=sample, daemon=True).start()
    before = sum(process.cpu_times()[:2])
    results(admin.incremental_alter_configs([resource]))
    time.sleep(0.2)
    assert append(address, topic, build_batch([Record(b"", b"end", int(time.time() * 1000))]))
    until(is_compacted)  # Kafka closed the active segment only because of that last record
    cpu_s = sum(process.cpu_times()[:2]) - before
    done.set()
    consumer.close()
    return cpu_s, max(sizes)


def report(name: str, address: str, pid: int, keys: int) -> None:
    """Print the median of three runs."""
    cpu_s, size = sorted(compact(address, pid, f"measured-{run}", keys) for run in range(3))[1]
    print(f"| {name} | {keys:,} | {cpu_s:.2f} | {size >> 20:,} |", flush=True)


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, nargs="+", default=(1_000_000, 10_000_000))
    parser.add_argument("--kafka", metavar="VERSION", help="also Kafka, with the first --keys")
    options = parser.parse_args()
    print("| Broker | Keys | CPU (s) | Largest resident size (MiB) |\n|---|--:|--:|--:|")
    for keys in options.keys:
        with (
            tempfile.TemporaryDirectory() as folder,
            BrokerProcess.start(Path(folder, "data"), "--cleaner-interval-ms=200") as broker,
        ):
            report("Orderwire", broker.address, broker.pid, keys)
    if options.kafka:
        with tempfile.TemporaryDirectory() as folder, kafka(Path(folder), options.kafka) as node:
            compact(*node, "warm-up", options.keys[0])
            report(f"Kafka {options.kafka}", *node, options.keys[0])


if __name__ == "__main__":
    main()
