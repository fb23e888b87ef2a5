"""Distributed Kafka Connect, which keeps its state in compacted topics."""

import json
from contextlib import contextmanager
from urllib.request import ProxyHandler, Request, build_opener

import pytest
from apache_kafka import java
from broker_harness.cluster_client import until
from broker_harness.transactional import read
from loopback import free_members
from polling import DEADLINE_S

from orderwire.net.child_process import reap, spawn
from orderwire.server.broker import BrokerProcess

WORKER = """
bootstrap.servers={broker}
listeners=http://{rest}
group.id=connect
key.converter=org.apache.kafka.connect.storage.StringConverter
value.converter=org.apache.kafka.connect.storage.StringConverter
plugin.discovery=service_load
offset.flush.interval.ms=100
offset.storage.partitions=1
status.storage.partitions=1
scheduled.rebalance.max.delay.ms=0
"""
STORES = "".join(
    f"{store}.storage.topic=connect-{store}\n{store}.storage.replication.factor=1\n"
    f"{store}.storage.max.compaction.lag.ms=100\n"
    for store in ("config", "offset", "status")
)


@contextmanager
def worker(folder, broker):
    """Run a worker until it is stopped in order; yield its REST address."""
    rest = free_members("rest")["rest"]
    settings = folder / "worker.properties"
    settings.write_text(WORKER.format(broker=broker, rest=rest) + STORES)
    main = "org.apache.kafka.connect.cli.ConnectDistributed"
    command = [*java("connect-runtime", "connect-file"), main, str(settings)]
    process = spawn(command, folder / "connect.log")
    try:
        yield rest
        process.terminate()
        process.wait(DEADLINE_S)
    finally:
        reap(process)


def configured(rest, name, config):
    """Create a connector; return False while the worker is not ready."""
    url = f"http://{rest}/connectors/{name}/config"
    headers = {"Content-Type": "application/json"}
    request = Request(url, json.dumps(config).encode(), headers, method="PUT")
    try:
        build_opener(ProxyHandler({})).open(request, timeout=DEADLINE_S).close()
    except OSError as error:
        if hasattr(error, "close"):
            error.close()
        return False
    return True


@pytest.mark.needs("maven")
def test_connect_copies_a_file_and_resumes_from_compacted_offsets(tmp_path):
    source, sink = tmp_path / "source.txt", tmp_path / "sink.txt"
    source.touch()
    sink.touch()

    def copy(numbers):
        with source.open("a") as file:
            file.writelines(f"line {number}\n" for number in numbers)
        until(lambda: sink.stat().st_size >= source.stat().st_size, "lines are missing")

    def only_the_last_offset_is_stored():
        (values,) = read(broker.address, "connect-offset", 1)
        return [json.loads(value) for value in values] == [{"position": source.stat().st_size}]

    connectors = {
        "in": {"connector.class": "FileStreamSource", "file": str(source), "topic": "lines"},
        "out": {"connector.class": "FileStreamSink", "file": str(sink), "topics": "lines"},
    }
    with BrokerProcess.start(tmp_path / "data", "--cleaner-interval-ms=100") as broker:
        with worker(tmp_path, broker.address) as rest:
            for item in connectors.items():
                until(lambda item=item: configured(rest, *item), "no connector")
            for start in (0, 500):
                copy(range(start, start + 500))
                until(only_the_last_offset_is_stored, "the offsets are not compacted")
        with worker(tmp_path, broker.address):
            copy(range(1_000, 1_500))
    assert sink.read_text() == source.read_text()
