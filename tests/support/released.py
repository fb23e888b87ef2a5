"""Access to the fixtures of a release, and the readers shared by their capture and their tests."""

import contextlib
import dataclasses
import hashlib
import json
import lzma
import multiprocessing
import subprocess
import sys
import tarfile
import time
import urllib.request
from concurrent.futures import ProcessPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest import mock

from click.testing import CliRunner
from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition, admin
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from lake_harness.inline_spark import inline_spark
from polling import DEADLINE_S

from orderwire import DeltaCausal, Fifo
from orderwire.broker.replication.settings import Mode
from orderwire.cli.main import main
from orderwire.net.security.authority import Authority
from orderwire.server.broker import BrokerProcess
from orderwire_lab.chaos.cluster_process import ClusterProcess

FIXTURES = Path(__file__).parents[1] / "compat"
CAPTURED_IN = Path("/srv/fixture")
"""Logs, tables and settings store absolute paths, so every capture uses this folder."""
COMMITS = {
    "0.1.0": "69ff7de",
    "0.2.0": "2e32016b",
    "0.3.0": "2b146da0",
    "0.4.0": "1935c058",
    "0.5.0": "99adb1c4",
    "0.6.0": "0dbb9951",
    "0.7.0": "8bac7573",
    "0.8.0": "af9cdbef",
}
RELEASES = tuple(COMMITS)
DEPLOYMENTS = ("standalone", *(mode.value for mode in Mode))
CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
CHAOS = ("chaos", "--rounds=1", "--partitions=1", "--fault=kill-original", "--engine=local")
TRANSACTIONAL = ("standalone", "active-standby")
PLANT = {"plant/orders": Fifo(), "plant/heat": DeltaCausal(lifetime_ms=5_000)}
"""The persistent topics of the `up` fixture, and their orders."""
TYPED = ("--topic=sales", "--table=sales", "--format=json")
SCHEMA = "id long, price decimal(9,2), at timestamp, labels map<string,string>"

TABLES = {"widened": (), "partitioned": ("--partition-by=site",), "upserted": ("--upsert",)}
"""The topics and tables of the `tables` fixture, and the options of their first ingest."""


@dataclasses.dataclass
class Reading:
    """The type of the topic `plant/readings` in the `partitions` fixture."""

    number: int
    unit: str


def check_out(release, folder, *more):
    """Unpack a release from the git history, and return the folder that holds its package.

    `more` are further paths of the repository.
    """
    command = ["git", "archive", COMMITS[release], "src", "pyproject.toml", *more]
    archive = subprocess.run(command, cwd=FIXTURES.parents[1], capture_output=True)
    assert archive.returncode == 0, f"{COMMITS[release]} is missing; run `git fetch --unshallow`"
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder / "src"


def releases_with(name):
    """The releases that have this fixture, newest first. An unchanged format is captured once."""
    return [each for each in reversed(RELEASES) if (FIXTURES / each / f"{name}.json.xz").exists()]


def expected(name, release="0.1.0"):
    return json.loads(lzma.decompress((FIXTURES / release / f"{name}.json.xz").read_bytes()))


def unpack(name, folder, release="0.1.0"):
    with tarfile.open(FIXTURES / release / f"{name}.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(folder)
    return folder / name


def unpack_hosts(folder, release, name="hosts"):
    """Unpack the fixture `hosts` or `grown`, with an internal certificate that is valid today."""
    hosts, authority = unpack(name, folder, release), Authority.create(folder / "authority")
    cert, key = authority.issue("internal")
    renewed = {"cert": cert.read_text(), "key": key.read_text(), "ca": authority.ca.read_text()}
    for path in hosts.glob("*/hosts.json"):
        record = json.loads(path.read_text())
        record["secrets"] |= renewed
        path.write_text(json.dumps(record))
    return hosts


def remove_logs(folder):
    """Process logs and generated configuration name local paths."""
    for path in (*folder.glob("*.log"), *folder.glob("zookeeper*/*")):
        if path.is_file():
            path.unlink()


def redate(folder, name):
    """Sign a certificate again, unchanged except that it is valid today."""
    path, now = folder / f"{name}.pem", datetime.now(UTC)
    old = x509.load_pem_x509_certificate(path.read_bytes())
    valid = now - timedelta(days=1), now + timedelta(days=365)
    builder = x509.CertificateBuilder(
        old.issuer, old.subject, old.public_key(), old.serial_number, *valid, list(old.extensions)
    )
    key = serialization.load_pem_private_key((folder / "ca.key").read_bytes(), None)
    path.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))


def start(deployment, folder, *options):
    options += ("--sasl=SCRAM-SHA-256", "--authorize", "--super-user=User:root")
    if deployment == "standalone":
        return BrokerProcess.start(folder, *options)
    return ClusterProcess.start(folder, *options, mode=Mode(deployment))


def login(address, user):
    return {
        "bootstrap.servers": address,
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "SCRAM-SHA-256",
        "sasl.username": user,
        "sasl.password": f"{user}-password",
        "log_level": 0,
    }


def results(futures):
    return [future.result(DEADLINE_S) for future in futures.values()]


def produce(client, codec):
    """Write ten records to each of the two partitions of `orders`."""
    errors = []
    producer = Producer({**client, "enable.idempotence": True, "compression.type": codec})
    for number in range(20):
        producer.produce(
            "orders",
            f"{codec} {number} " * 20,
            key=f"key-{number}",
            partition=number % 2,
            headers={"codec": codec},
            timestamp=1_700_000_000_000 + number,
            on_delivery=lambda error, _: errors.append(error),
        )
    producer.flush(DEADLINE_S)
    assert errors == [None] * 20


def records(client, count, topic="orders"):
    """Read a topic until `count` records and the end of its two partitions have arrived."""
    settings = {"group.id": "billing", "enable.auto.commit": False, "enable.partition.eof": True}
    rows, ended = [], set()
    deadline = time.monotonic() + DEADLINE_S
    with contextlib.closing(Consumer(client | settings)) as consumer:
        consumer.assign([TopicPartition(topic, partition, 0) for partition in (0, 1)])
        while len(rows) < count or len(ended) < 2:
            assert time.monotonic() < deadline, f"{len(rows)} of {count} records arrived"
            if (record := consumer.poll(0.2)) is None:
                continue
            if record.error() is None:
                content = (record.timestamp(), record.key(), record.value(), record.headers())
                rows.append([record.partition(), record.offset(), repr(content)])
            elif record.error().code() == KafkaError._PARTITION_EOF:
                ended.add(record.partition())
    return sorted(rows)


def stored_records(address, topic):
    """The records of a topic, as a plain Kafka consumer sees them."""
    settings = {"bootstrap.servers": address, "group.id": "g", "enable.partition.eof": True}
    settings |= {"enable.auto.commit": False, "fetch.wait.max.ms": 10}
    with contextlib.closing(Consumer(settings)) as consumer:
        partitions = consumer.list_topics(topic, DEADLINE_S).topics[topic].partitions
        consumer.assign([TopicPartition(topic, partition, 0) for partition in partitions])
        for _ in partitions:
            while (record := consumer.poll(DEADLINE_S)).error() is None:
                yield record


def fields(record):
    """The arguments with which a producer would write this record."""
    return {
        "partition": record.partition(),
        "timestamp": record.timestamp()[1],
        "key": record.key(),
        "value": record.value(),
        "headers": record.headers(),
    }


def log_content(address):
    """The records of every topic that is not internal, by partition and offset."""
    client = admin.AdminClient({"bootstrap.servers": address})
    content = {}
    for topic in client.list_topics(timeout=DEADLINE_S).topics:
        if not topic.startswith("_"):
            found = sorted(stored_records(address, topic), key=lambda each: each.partition())
            content[topic] = [repr(fields(record)) for record in found]
    return content


def offsets(client, group):
    with contextlib.closing(Consumer(client | {"group.id": group})) as consumer:
        found = consumer.committed([TopicPartition("orders", p) for p in (0, 1)], DEADLINE_S)
    return [partition.offset for partition in found]


def produce_json(address, topic, *rows):
    """Write (key, value) pairs to partition 0. A value is JSON, or None for a tombstone."""
    producer = Producer({"bootstrap.servers": address, "log_level": 0})
    for key, value in rows:
        producer.produce(topic, value and json.dumps(value), key, 0)
    assert producer.flush(DEADLINE_S) == 0


def transaction(client, name, value):
    """Return the producer of an open transaction that wrote to both partitions of `payments`."""
    producer = Producer(client | {"transactional.id": name, "transaction.timeout.ms": 900_000})
    producer.init_transactions(DEADLINE_S)
    producer.begin_transaction()
    for partition in (0, 1):
        producer.produce("payments", value, partition=partition, timestamp=1_700_000_000_000)
    assert producer.flush(DEADLINE_S) == 0
    return producer


def broker_content(address):
    """Everything that clients can see of a fixture's deployment."""
    rows = records(login(address, "reader"), 20 * len(CODECS))
    root = admin.AdminClient(login(address, "root"))
    metadata = root.list_topics(timeout=DEADLINE_S)
    everything = admin.AclBindingFilter("ANY", None, "ANY", None, None, "ANY", "ANY")
    (configs,) = results(root.describe_configs([admin.ConfigResource("TOPIC", "orders")]))
    return {
        "cluster": metadata.cluster_id,
        "topics": {n: len(t.partitions) for n, t in metadata.topics.items() if n[0] != "_"},
        "configs": [configs[k].value for k in ("retention.ms", "segment.bytes", "orderwire.mode")],
        "records": rows,
        "offsets": offsets(login(address, "reader"), "billing"),
        "users": sorted(root.describe_user_scram_credentials().result(DEADLINE_S)),
        "acls": sorted(
            [rule.principal, rule.restype.name, rule.name, rule.operation.name]
            for rule in root.describe_acls(everything).result(DEADLINE_S)
        ),
    }


def lake_digests(lake):
    return {name: digest(lake.read_arrow(name)) for name in lake.tables()}


def digest(table, columns=None):
    """Row count and an order-independent hash of these columns of an Arrow table."""
    columns = columns or table.column_names
    rows = sorted(map(repr, table.select(columns).to_pylist()))
    checksum = hashlib.sha256("\n".join(rows).encode()).hexdigest()
    return {"columns": columns, "rows": len(rows), "sha256": checksum}


def run(*arguments, stdin=None, status=0):
    """Run a command in this process and return the JSON documents that it prints."""
    result = CliRunner().invoke(main, [*map(str, arguments), "--json"], stdin)
    assert result.exit_code == status, (arguments, result.output, result.exception)
    return [json.loads(line) for line in result.stdout.splitlines()]


def spawn(*arguments):
    command = [sys.executable, "-m", "orderwire", *map(str, arguments), "--json"]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def finish(process, stdin=""):
    """Wait for a spawned command and return the JSON documents that it has not yet delivered."""
    with process:
        try:
            output, _ = process.communicate(stdin, DEADLINE_S)
        finally:
            process.kill()
    assert process.returncode == 0, process.args
    return [json.loads(line) for line in output.splitlines()]


@contextlib.contextmanager
def serving(*arguments):
    """Run a server. The list holds its first JSON line, and after the block all of them."""
    process, printed = spawn(*arguments), []
    try:
        printed.append(json.loads(process.stdout.readline()))
        yield printed
    finally:
        process.terminate()
        printed += finish(process)


_SPARK = contextlib.ExitStack()


def _share_spark():
    from orderwire.pipeline.spark import session

    spark = _SPARK.enter_context(session.spark_session())
    session.spark_session = lambda _: contextlib.nullcontext(spark)


def _stop_spark():
    _SPARK.close()


@contextlib.contextmanager
def spark_commands():
    """Yield a function like `run`, whose commands share one child process and Spark session."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), _share_spark) as child:
        yield lambda *arguments: child.submit(run, *arguments).result()
        child.submit(_stop_spark).result()


def run_inline(*arguments, status=0):
    """Like `run`, for an ingest whose tasks can run in this process instead of on Spark."""
    from orderwire.pipeline.log.kafka_client import CLIENTS

    session = contextlib.nullcontext(inline_spark())
    with mock.patch("orderwire.pipeline.spark.session.spark_session", return_value=session):
        try:
            return run(*arguments, status=status)
        finally:
            CLIENTS.sweep(0)


def get(url):
    with urllib.request.urlopen(url, timeout=DEADLINE_S) as response:
        return response.read()
