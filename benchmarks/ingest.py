"""Typed ingest against Spark's Kafka connector, and how ingest and audit scale.

connector  the connector's batch source, from_json and plain Parquet; keeps keys and headers
typed      ingest_table with the same schema, including its checks and Delta commits
formats    the same pair for JSON with 17-digit floats and decimals, and for Avro and Protobuf in
           Confluent's framing, against from_avro and from_protobuf; at the smaller size only
audit      the Spark audit of a synthetic trace in Parquet
read       format("orderwire") and format("kafka") into Spark's noop sink

All run in one warm local[2] session, at 10⁶ and 10⁷ records. CPU time covers the JVM, the Python
workers and the driver, but not the broker. Driver memory is the peak resident size of the Python
driver, and the JVM's live heap afterwards. The larger size runs once. Needs Maven.
"""

import io
import json
import random
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path

import fastavro
import pyarrow.dataset as ds
import pyspark
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from harness import arguments, cpu_s_of, report
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.avro.functions import from_avro
from pyspark.sql.protobuf.functions import from_protobuf

from audit import FAULTS, children_cpu_s, make_trace
from orderwire.pipeline.analysis.audit.jobs import audit_files
from orderwire.pipeline.decoding.encodings import proto_files
from orderwire.pipeline.ingestion.topic_source import TopicSource
from orderwire.pipeline.ingestion.typed.ingest import ingest_table
from orderwire.pipeline.spark.session import SessionSettings, spark_session
from orderwire.pipeline.storage.lake import Lake
from orderwire.records.schemas.protobuf import message_class
from orderwire.server.broker import BrokerProcess
from orderwire_lab.generators.synthetic import SyntheticSettings

sys.path.append(str(Path(__file__).parents[1] / "tests/support"))
from maven import connector_jars, resolve_jars

SIZES = (1_000_000, 10_000_000)
QUICK_SIZES = (20_000, 200_000)
PARTITIONS = 4
WARM_UP_RUNS = 1
SCHEMA = "id long, item string, quantity int, price double, paid boolean, to struct<city: string>"
ORDER = b'{"id":%d,"item":"item-%d","quantity":%d,"price":%.2f,"paid":true,"to":{"city":"city-%d"}}'
NUMBERS_SCHEMA = "id long, item string, x double, y double, weight float, price decimal(12, 4)"
NUMBERS = b'{"id":%d,"item":"item-%d","x":%r,"y":%r,"weight":%.3f,"price":%.4f}'
AVRO = """{"type": "record", "name": "Order", "fields": [
    {"name": "id", "type": "long"}, {"name": "item", "type": "string"},
    {"name": "quantity", "type": "int"}, {"name": "price", "type": "double"},
    {"name": "paid", "type": "boolean"},
    {"name": "at", "type": {"type": "long", "logicalType": "timestamp-millis"}},
    {"name": "to", "type": ["null",
        {"type": "record", "name": "Place", "fields": [{"name": "city", "type": "string"}]}]}]}"""
PROTO = """syntax = "proto3"; import "google/protobuf/timestamp.proto";
    message Order { int64 id = 1; string item = 2; int32 quantity = 3; double price = 4;
        bool paid = 5; google.protobuf.Timestamp at = 6; Place to = 7; }
    message Place { string city = 1; }"""
FRAME = (1).to_bytes(5)
FORMATS = {
    "json": "JSON",
    "numbers": "JSON with floats and decimals",
    "avro": "Avro",
    "protobuf": "Protobuf",
}
SCALED = {
    "read orderwire": 'Read, `format("orderwire")`',
    "read kafka": "Read, connector",
    "typed json": "Typed ingest",
    "connector json": "Connector, `from_json` and plain Parquet",
    "audit": "Audit of a synthetic trace in Parquet",
}


def values(kind: str, size: int) -> Iterator[bytes]:
    chance, avro = random.Random(1).random, fastavro.parse_schema(json.loads(AVRO))
    message = kind == "protobuf" and message_class("Order", proto_files.from_texts({"o": PROTO}))
    for n in range(size):
        item, price, city = n * 7919 % 5003, n * 104729 % 99991 / 100, n % 211
        if kind == "json":
            yield ORDER % (n, item, n % 9, price, city)
            continue
        if kind == "numbers":
            yield NUMBERS % (n, item, chance() * 180, chance() * 90, chance() * 50, chance() * 1e6)
            continue
        order = {"id": n, "item": f"item-{item}", "quantity": n % 9, "price": price, "paid": True}
        order["to"], second = {"city": f"city-{city}"}, 1_700_000_000 + n
        if message:
            yield FRAME + b"\0" + message(**order, at={"seconds": second}).SerializeToString()
        else:
            fastavro.schemaless_writer(content := io.BytesIO(), avro, order | {"at": second * 1000})
            yield FRAME + content.getvalue()


def produce(servers: str, kind: str, size: int) -> None:
    topic, settings = f"{kind}-{size}", {"bootstrap.servers": servers, "log_level": 0}
    admin = AdminClient(settings)
    admin.create_topics([NewTopic(topic, PARTITIONS, 1)])[topic].result()
    producer = Producer(settings | {"linger.ms": 50, "delivery.report.only.error": True})
    for n, value in enumerate(values(kind, size)):
        producer.produce(topic, value, b"%d" % n, n % PARTITIONS)
        if n % 50_000 == 0:
            producer.flush()
    producer.flush()


def records_of(
    spark: SparkSession, servers: str, source: str, topic: str, **more: str
) -> DataFrame:
    options = {"kafka.bootstrap.servers": servers, "subscribe": topic}
    return spark.read.format(source).options(**options, **more).load()


def read(spark: SparkSession, servers: str, source: str, size: int) -> None:
    records_of(spark, servers, source, f"json-{size}").write.format("noop").mode("append").save()


def decoded(kind: str, folder: Path) -> Column:
    if kind == "avro":
        return from_avro(F.expr("substring(value, 6)"), AVRO)
    if kind == "protobuf":
        same = {"emit.default.values": "true"}  # as Orderwire does
        return from_protobuf(
            F.expr("substring(value, 7)"), "Order", str(folder / "protobuf.desc"), same
        )
    return F.from_json(F.col("value").cast("string"), SCHEMA if kind == "json" else NUMBERS_SCHEMA)


def connector(spark: SparkSession, servers: str, out: Path, kind: str, size: int) -> None:
    records = records_of(spark, servers, "kafka", f"{kind}-{size}", includeHeaders="true")
    parsed = records.withColumn("value", decoded(kind, out.parent))
    kept = ("topic", "partition", "offset", "timestamp", "key", "headers")
    parsed.select("value.*", *kept).write.parquet(str(out))
    assert ds.dataset(out).count_rows() == size


def typed(spark: SparkSession, servers: str, out: Path, kind: str, size: int) -> None:
    options = {
        "json": {"schema": SCHEMA},
        "numbers": {"schema": NUMBERS_SCHEMA},
        "avro": {"schema_file": out.with_name("avro.avsc")},
        "protobuf": {"schema_file": out.with_name("protobuf.desc")},
    }[kind]
    source, topic = TopicSource(bootstrap=servers), f"{kind}-{size}"
    added = ingest_table(spark, source, Lake(out), topics=topic, table="orders", **options)
    assert (added.rows, added.dead_letters) == (size, 0)


def jars() -> list[str]:
    names = (f"org.apache.spark:spark-{n}_2.13:{pyspark.__version__}" for n in ("avro", "protobuf"))
    return connector_jars() + [jar for n in names for jar in resolve_jars(n, ["*:*"])]


def audit(spark: SparkSession, folder: Path, size: int) -> None:
    with audit_files(spark, [str(folder / f"{size}.parquet")]) as found:
        assert abs(found.report.runs[0].events / size - 1) < 0.05


def measured(spark: SparkSession, broker_pid: int, work: Callable[[], None]) -> dict[str, float]:
    def cpu_s() -> float:
        return time.process_time() + children_cpu_s() - cpu_s_of([broker_pid])

    Path("/proc/self/clear_refs").write_text("5")  # resets the peak resident size
    cpu, wall = cpu_s(), time.perf_counter()
    work()
    cost = {"wall_s": time.perf_counter() - wall, "cpu_s": cpu_s() - cpu}
    peak_kib = int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])
    jvm = spark._jvm.java.lang.Runtime.getRuntime()
    jvm.gc()
    heap = jvm.totalMemory() - jvm.freeMemory()
    return cost | {"driver_peak_mib": peak_kib / 2**10, "live_heap_mib": heap / 2**20}


def ratio(above: dict[str, float], below: dict[str, float]) -> dict[str, float]:
    return {key: round(above[key] / below[key], 2) for key in above}


def tables(costs: dict[str, dict[str, float]], sizes: tuple[int, ...]) -> Iterator[str]:
    """Yield the results as Markdown."""
    yield (
        "| Records | "
        + " | ".join(f"{n}: wall (s) | {n}: CPU (s)" for n in ("Ingest", "Connector"))
        + " |"
    )
    yield "|---|--:|--:|--:|--:|"
    for kind, title in FORMATS.items():
        pair = (costs[f"{job} {kind} {sizes[0]}"] for job in ("typed", "connector"))
        yield f"| {title} | " + " | ".join(f"{c['wall_s']} | {c['cpu_s']}" for c in pair) + " |"
    if len(sizes) > 1:
        yield "\n| Job | " + " | ".join(f"{n:,}: wall (s) | {n:,}: CPU (s)" for n in sizes) + " |"
        yield "|---|--:|--:|--:|--:|"
        for job, title in SCALED.items():
            pair = (costs[f"{job} {size}"] for size in sizes)
            yield f"| {title} | " + " | ".join(f"{c['wall_s']} | {c['cpu_s']}" for c in pair) + " |"


def main() -> None:
    parser = arguments(__doc__, repeats=3)
    parser.add_argument("--formats", action="store_true", help="run only the pairs of formats")
    given = parser.parse_args()
    small, large = QUICK_SIZES if given.quick else SIZES
    sizes = (small,) if given.formats else (small, large)
    runs: dict[str, list[dict[str, float]]] = {}
    with (
        tempfile.TemporaryDirectory() as scratch,
        BrokerProcess.start(Path(scratch, "broker")) as broker,
    ):
        folder, out = Path(scratch), Path(scratch, "out")
        (folder / "avro.avsc").write_text(AVRO)
        (folder / "protobuf.desc").write_bytes(proto_files.from_texts({"order.proto": PROTO}))
        with ProcessPoolExecutor(2, get_context("spawn")) as pool:  # keeps the driver small
            topics = [*(("json", size) for size in sizes[1:]), *((kind, small) for kind in FORMATS)]
            inputs = [pool.submit(produce, broker.address, *topic) for topic in topics]
            for size in () if given.formats else sizes:
                trace = SyntheticSettings(events=size, members=20, faults=FAULTS)
                inputs.append(pool.submit(make_trace, folder / f"{size}.parquet", trace))
            more = {"spark.jars": ",".join(jars())}
            for each in inputs:
                each.result()
        with spark_session(SessionSettings(quick=False, memory_mib=2048, more=more)) as spark:
            jobs = {
                f"{job.__name__} {kind}": partial(job, spark, broker.address, out, kind)
                for kind in FORMATS
                for job in (connector, typed)
            }
            if not given.formats:
                jobs["audit"] = partial(audit, spark, folder)
                for source in ("kafka", "orderwire"):
                    jobs[f"read {source}"] = partial(read, spark, broker.address, source)
            rounds = [*[small] * WARM_UP_RUNS, *sizes[1:], *[small] * given.repeats]
            for index, size in enumerate(rounds):
                for name in jobs if size == small else SCALED:
                    cost = measured(spark, broker.pid, partial(jobs[name], size))
                    shutil.rmtree(out, ignore_errors=True)
                    print(
                        f"{name} {size}: {cost['wall_s']:.1f} s, {cost['cpu_s']:.1f} s CPU",
                        file=sys.stderr,
                    )
                    if index >= WARM_UP_RUNS:
                        runs.setdefault(f"{name} {size}", []).append(cost)
    ours = {
        name: {key: round(statistics.median(run[key] for run in costs), 2) for key in costs[0]}
        for name, costs in runs.items()
    }
    print(*tables(ours, sizes), sep="\n", file=sys.stderr if given.json else sys.stdout)
    rivals, ratios = {}, {}
    for name in list(ours):
        baseline = name.replace("typed", "connector").replace("read orderwire", "read kafka")
        if baseline != name:
            theirs = rivals[baseline] = ours.pop(baseline)
            ratios[f"{name} / {baseline}"] = ratio(ours[name], theirs)
    for name in () if given.formats else ("typed json", "audit"):
        ratios[f"{name} {large} / {small}"] = ratio(
            ours[f"{name} {large}"], ours[f"{name} {small}"]
        )
    report(
        "ingest", ours=ours, rivals=rivals, ratios=ratios, repeats=given.repeats, as_json=given.json
    )


if __name__ == "__main__":
    main()
