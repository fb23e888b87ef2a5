"""Access to the fixtures of a release, and the readers shared by their capture and their tests."""

import contextlib
import dataclasses
import hashlib
import json
import lzma
import multiprocessing
import re
import subprocess
import sys
import tarfile
import time
import urllib.error
import urllib.parse
import urllib.request
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest
from bag_harness import TEXT, text
from click.testing import CliRunner
from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition, admin
from public_interface import json_keys

from orderwire import DeltaCausal, Fifo, Topic, sync
from orderwire.aio.launch.broker import BrokerProcess
from orderwire.aio.launch.cluster import ClusterProcess
from orderwire.aio.security.authority import Authority
from orderwire.broker.replication.settings import Mode
from orderwire.cli.main import main

FIXTURES = Path(__file__).parents[1] / "compat"
COMMITS = {"0.1.0": "69ff7de", "0.2.0": "2e32016b", "0.3.0": "2b146da0", "0.4.0": "1935c058"}
RELEASES = tuple(COMMITS)
DEPLOYMENTS = ("standalone", *(mode.value for mode in Mode))
TIMEOUT_S = 90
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


def check_out(release, folder):
    """Unpack a release from the git history, and return the folder that holds its package."""
    command = ["git", "archive", COMMITS[release], "src", "pyproject.toml"]
    archive = subprocess.run(command, cwd=FIXTURES.parents[1], capture_output=True)
    assert archive.returncode == 0, f"{COMMITS[release]} is missing; run `git fetch --unshallow`"
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder / "src"


def expected(name, release="0.1.0"):
    return json.loads(lzma.decompress((FIXTURES / release / f"{name}.json.xz").read_bytes()))


def unpack(name, folder, release="0.1.0"):
    with tarfile.open(FIXTURES / release / f"{name}.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(folder)
    return folder / name


def unpack_hosts(folder, release):
    """Unpack the fixture `hosts`, with an internal certificate that is valid today."""
    hosts, authority = unpack("hosts", folder, release), Authority.create(folder / "authority")
    cert, key = authority.issue("internal")
    renewed = {"cert": cert.read_text(), "key": key.read_text(), "ca": authority.ca.read_text()}
    for path in hosts.glob("*/hosts.json"):
        record = json.loads(path.read_text())
        record["secrets"] |= renewed
        path.write_text(json.dumps(record))
    return hosts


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
    return [future.result(TIMEOUT_S) for future in futures.values()]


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
    producer.flush(TIMEOUT_S)
    assert errors == [None] * 20


def records(client, count, topic="orders"):
    """Read a topic until `count` records and the end of its two partitions have arrived."""
    settings = {"group.id": "billing", "enable.auto.commit": False, "enable.partition.eof": True}
    rows, ended = [], set()
    deadline = time.monotonic() + TIMEOUT_S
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
        partitions = consumer.list_topics(topic, 30).topics[topic].partitions
        consumer.assign([TopicPartition(topic, partition, 0) for partition in partitions])
        for _ in partitions:
            while (record := consumer.poll(30)).error() is None:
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
    for topic in client.list_topics(timeout=TIMEOUT_S).topics:
        if not topic.startswith("_"):
            found = sorted(stored_records(address, topic), key=lambda each: each.partition())
            content[topic] = [repr(fields(record)) for record in found]
    return content


def offsets(client, group):
    with contextlib.closing(Consumer(client | {"group.id": group})) as consumer:
        found = consumer.committed([TopicPartition("orders", p) for p in (0, 1)], TIMEOUT_S)
    return [partition.offset for partition in found]


def produce_json(address, topic, *rows):
    """Write (key, value) pairs to partition 0. A value is JSON, or None for a tombstone."""
    producer = Producer({"bootstrap.servers": address, "log_level": 0})
    for key, value in rows:
        producer.produce(topic, value and json.dumps(value), key, 0)
    assert producer.flush(TIMEOUT_S) == 0


def transaction(client, name, value):
    """Return the producer of an open transaction that wrote to both partitions of `payments`."""
    producer = Producer(client | {"transactional.id": name, "transaction.timeout.ms": 900_000})
    producer.init_transactions(TIMEOUT_S)
    producer.begin_transaction()
    for partition in (0, 1):
        producer.produce("payments", value, partition=partition, timestamp=1_700_000_000_000)
    assert producer.flush(TIMEOUT_S) == 0
    return producer


def broker_content(address):
    """Everything that clients can see of a fixture's deployment."""
    rows = records(login(address, "reader"), 20 * len(CODECS))
    root = admin.AdminClient(login(address, "root"))
    metadata = root.list_topics(timeout=TIMEOUT_S)
    everything = admin.AclBindingFilter("ANY", None, "ANY", None, None, "ANY", "ANY")
    (configs,) = results(root.describe_configs([admin.ConfigResource("TOPIC", "orders")]))
    return {
        "cluster": metadata.cluster_id,
        "topics": {n: len(t.partitions) for n, t in metadata.topics.items() if n[0] != "_"},
        "configs": [configs[k].value for k in ("retention.ms", "segment.bytes", "orderwire.mode")],
        "records": rows,
        "offsets": offsets(login(address, "reader"), "billing"),
        "users": sorted(root.describe_user_scram_credentials().result(TIMEOUT_S)),
        "acls": sorted(
            [rule.principal, rule.restype.name, rule.name, rule.operation.name]
            for rule in root.describe_acls(everything).result(TIMEOUT_S)
        ),
    }


def digest(table, columns=None):
    """Row count and an order-independent hash of these columns of an Arrow table."""
    columns = columns or table.column_names
    rows = sorted(map(repr, table.select(columns).to_pylist()))
    checksum = hashlib.sha256("\n".join(rows).encode()).hexdigest()
    return {"columns": columns, "rows": len(rows), "sha256": checksum}


def run(*arguments, stdin=None):
    """Run a command in this process and return the JSON documents that it prints."""
    result = CliRunner().invoke(main, [*map(str, arguments), "--json"], stdin)
    assert result.exit_code == 0, (arguments, result.output, result.exception)
    return [json.loads(line) for line in result.stdout.splitlines()]


def spawn(*arguments):
    command = [sys.executable, "-m", "orderwire", *map(str, arguments), "--json"]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def finish(process, stdin=""):
    """Wait for a spawned command and return the JSON documents that it has not yet delivered."""
    with process:
        try:
            output, _ = process.communicate(stdin, 3 * TIMEOUT_S)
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
    from orderwire.pipeline import session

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


def offline_outputs(files):
    yield "audit", run("audit", files / "trace.parquet", "--waiting")
    yield "sim list", run("sim", "list")
    yield "sim run", run("sim", "run", "s000-small")
    yield "sim run --seeds", run("sim", "run", "s000-small", "--seeds=2")
    yield "sim replay", run("sim", "replay", "s000-small", "--seed=1")
    yield "vectors", run("vectors", FIXTURES.parent / "vectors/causal/lost-cover.json")
    yield "lab list", run("lab", "list")


def broker_outputs(files):
    with serving("broker", "--data", files / "new", "--listen=127.0.0.1:0") as broker:
        for action in ("create t", "write t", "list", "describe t", "read t", "delete t"):
            words = ["topic", *action.split(), "--bootstrap", broker[0]["listen"]]
            yield f"topic {action}", run(*words, stdin="line\n")
    yield "broker", broker


def pubsub_outputs(files):
    with serving("bootstrap", "--listen=127.0.0.1:0", "--state", files / "state") as server:
        join = ("--bootstrap", server[0]["listen"], "--order=fifo")
        reader = spawn("participant", "--me=a", *join, "--read=chat/*", "--count=3")
        recorder = spawn("record", files / "copy.arrow", "--me=b", *join, "--count=3")
        replay = spawn("replay", files / "recording.arrow", "--me=c", *join, "--wait-readers=2")
        try:
            yield "replay", finish(replay)
            yield "record", finish(recorder)
            samples = finish(reader)
        finally:
            reader.kill()
            recorder.kill()
    yield "participant", samples
    yield "bootstrap", server


def cluster_outputs(files):
    with serving("zookeeper", "--port=0") as zookeeper:
        ensemble = f"--zookeeper={zookeeper[0]['listen']}"
        with serving("cluster", "up", "--replicas=1", ensemble) as cluster:
            run("topic", "write", "t", "--bootstrap", cluster[0]["bootstrap"], stdin="line\n")
            yield "cluster status", run("cluster", "status", ensemble, "--topic=t")
        with serving("channel", "--listen=127.0.0.1:0", ensemble) as relay:
            pass
    yield from {"zookeeper": zookeeper, "cluster up": cluster, "channel": relay}.items()


def spark_outputs(files):
    with spark_commands() as run_on_spark:
        yield "metrics", run_on_spark("metrics", files / "trace.parquet")
        yield "count", run_on_spark("count", files / "lake", "--topic=lines")


def lake_outputs(files):
    for action in ("status", "optimize", "vacuum", "repair"):
        yield f"lake {action}", run("lake", action, "--lake", files / "lake")


def get(url):
    with urllib.request.urlopen(url, timeout=TIMEOUT_S) as response:
        return response.read()


def console_outputs(url, trace):
    """The console's routes, while `up_outputs` has a reader, a record and a group."""
    for page in ("", "plotly.js", "static/index.html", "api/messages/value?topic=t&start=offset"):
        yield "GET", {page.replace("/", " "): get(url + page)}
    for table in ("live/endpoints", "cluster/positions"):
        deadline = time.monotonic() + TIMEOUT_S
        while not json.loads(get(f"{url}api/{table}"))["rows"]:
            assert time.monotonic() < deadline, f"{table} stays empty"
            time.sleep(0.1)
    tables = {
        "live": ("participants", "endpoints", "topics", "mismatches"),
        "cluster": ("brokers", "topics", "partitions", "groups", "positions"),
    }
    routes = [*tables, *(f"{source}/{table}" for source in tables for table in tables[source])]
    routes += ["messages?topic=t", "audit/sources", "audit?source=", "audit/violations?source="]
    routes += ["messages/causality?topic=t&at=0", "cluster/settings?topic=t"]
    for route in routes:
        source = urllib.parse.quote(str(trace)) if route.endswith("=") else ""
        yield f"GET api/{route}", json.loads(get(f"{url}api/{route}{source}"))
    with pytest.raises(urllib.error.HTTPError) as refused:  # a valid trace has no diagram
        get(f"{url}api/audit/diagram?check=O1&source={urllib.parse.quote(str(trace))}")
    with refused.value as response:
        refusal = json.load(response)
    assert refusal["error"] != "Not Found", "the route is missing"
    yield "GET api/audit/diagram", refusal


def live_outputs(url, address):
    """What `sub`, `doctor` and the console show of a running writer with a schema."""
    with sync.Participant("robot", address=address) as robot:
        writer = robot.writer(Topic("text", Fifo(), schema=TEXT))
        deadline = time.monotonic() + TIMEOUT_S
        while not (page := json.loads(get(f"{url}api/messages/live?topic=text")))["rows"]:
            assert time.monotonic() < deadline, "the console shows no sample"
            writer.write(text(1), key="k", headers={"h": "v"})
            time.sleep(0.1)
        yield "GET api/messages/live", page
        reader = spawn("sub", "text", "--address", address, "--count=1")
        while reader.poll() is None and time.monotonic() < deadline:
            writer.write(text(2))
            time.sleep(0.1)
        yield "sub schema", finish(reader, None)
        yield "doctor", run("doctor", "--address", address)


def up_outputs(files):
    trace = files / "trace.parquet"
    options = ("--listen=127.0.0.1:0", "--web=127.0.0.1:0", "--http=127.0.0.1:0", "--replicas=1")
    with serving("up", "--data", files / "up", *options, f"--web-option=--audit={trace}") as up:
        address = ("--address", up[0]["address"])
        message = ("pub", "t", "m", "--key=k", "-Hh=v", "--durability=persistent", *address)
        yield "pub", finish(spawn(*message))  # before the reader starts, so that it is replayed
        reader = spawn("sub", "t", *address, "--position=p", "--count=2")
        try:
            yield from console_outputs(up[0]["web"], trace)
            finish(spawn(*message))
            yield "sub", finish(reader)
        finally:
            reader.kill()
        yield from live_outputs(up[0]["web"], up[0]["address"])
        for route in ("healthz", "readyz"):
            yield "GET", {route: get(f"http://{up[0]['http']}/{route}")}
        metrics = get(f"http://{up[0]['http']}/metrics").decode()
        yield "GET metrics", dict.fromkeys(re.findall(r"^# TYPE (orderwire_\w+)", metrics, re.M))
    yield "up", up


def scaling_outputs(files):
    with serving("zookeeper", "--port=0") as zookeeper:
        ensemble, data = f"--zookeeper={zookeeper[0]['listen']}", f"--data={files / 'cluster'}"
        with serving("cluster", "up", "--replicas=1", ensemble, data) as cluster:
            run("topic", "write", "t", "--bootstrap", cluster[0]["bootstrap"], stdin="line\n")
            yield "cluster rebalance", finish(spawn("cluster", "rebalance", ensemble, "--dry-run"))
        plan = spawn("cluster", "recover", f"{ensemble}/new", data, "--dry-run")
        yield "cluster recover", finish(plan)


OUTPUTS = (
    offline_outputs,
    broker_outputs,
    pubsub_outputs,
    lake_outputs,
    cluster_outputs,
    spark_outputs,
    up_outputs,
    scaling_outputs,
)


def output_keys(outputs, files):
    return sorted(key for name, printed in outputs(files) for key in json_keys(printed, name))
