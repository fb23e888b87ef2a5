"""The pipeline's commands on a standalone Spark cluster, with the lake on S3.

The reference fleet is here too, so that it shares the cluster.
"""

import gzip
import json
import re
import sys
import time
import uuid
from collections import defaultdict
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
import pytest
from bag_harness import TEXT, text, write_mcap
from broker_harness.persistent_topics import logged, produce
from confluent_kafka import Producer
from fleet_harness import checker, traffic
from fleet_harness.site import Site
from lake_filters import append
from maven import s3a_jars
from polling import DEADLINE_S
from process_harness.jvms import extra_class_path
from registry_harness.producers import framed_avro, record
from registry_harness.server import RegistryServer
from web_harness.lakes import tag_rows

from orderwire.audit.batch.audit import audit
from orderwire.audit.batch.source import TableSource
from orderwire.base.tabular.locations import files_under, put
from orderwire.net.child_process import kill_group
from orderwire.pipeline import TopicSource, ingest_fleet
from orderwire.pipeline.journal.fleet_layout import POSITION, home_of
from orderwire.pipeline.journal.journal import CommitJournal
from orderwire.pipeline.storage.lake import Lake
from orderwire.records.enrolled import samples_topic
from orderwire.records.records import SCHEMA_HEADER
from orderwire.records.schema_topic import SCHEMAS_TOPIC, encode_schema, reference
from orderwire.records.schemas import Schema
from orderwire.trace.publish import TopicSink
from orderwire.trace.reader import write_trace
from orderwire_lab.generators.synthetic import (
    SyntheticFaults,
    SyntheticSettings,
    synthetic_table,
)

pytestmark = pytest.mark.spark
DRIVERS = Path(__file__).with_name("drivers.py")
RECORDS = 300
BAD = range(7, RECORDS, 25)
FLEET_RATE = 0.1
FEW_ROWS = {
    "spark.sql.codegen.wholeStage": "false",
    "spark.sql.codegen.factoryMode": "NO_CODEGEN",
    "spark.sql.ui.explainMode": "simple",
    "spark.locality.wait": "0",
    "spark.log.level": "WARN",
}
"""Each executor would take longer to compile a query than to run it."""


@pytest.fixture(scope="module")
def trace():
    return synthetic_table(
        SyntheticSettings(events=600, members=5, faults=SyntheticFaults(doubled=0.02))
    )


@pytest.fixture(scope="module")
def lake(bucket):
    return Lake(bucket / "cluster-lake")


@pytest.fixture(scope="module")
def orders(servers, new_topic):
    topic = new_topic("orders", 2)
    producer = Producer({"bootstrap.servers": servers, "log_level": 0})
    for number in range(RECORDS):  # a number with a leading zero is not JSON
        value = f"{number:04}\n" if number in BAD else f'{{"id":{number}}}\n'
        producer.produce(topic, value, str(number), partition=number % 2)
    assert producer.flush(DEADLINE_S) == 0
    return topic


@pytest.mark.needs("root", "seaweedfs")
def test_killing_a_worker_and_the_driver_leaves_every_record_once(
    cluster, bucket, lake, servers, orders
):
    gates = bucket / "gates"
    arguments = ("gated_ingest", cluster.url, servers, orders, lake.root, gates)
    driver = cluster.start_driver(sys.executable, DRIVERS, *arguments)

    def until(condition):
        while not condition():
            assert driver.poll() is None, cluster.log()
            time.sleep(0.3)

    until(lambda: len(files_under(gates)) == 2)  # each worker runs one task
    cluster.replace_worker(cluster.workers[0])
    for gate in ("0.0", "1.0", "0.50"):
        put(gates / f"{gate}.open", b"open", sync=False)
    until(lambda: files_under(lake.root / "orders/data/ingest/1"))
    kill_group(driver.pid)
    assert lake.rows("orders") + lake.rows("orders_dead_letters") == 100
    line = f"ingest --bootstrap {servers} --topic {orders} --table orders --lake {lake.root}"
    again = cluster.start_driver("orderwire", *line.split(), "--master", cluster.url)
    assert again.wait() == 0, cluster.log()
    good = lake.read_arrow("orders")["id"].to_pylist()
    bad = sorted(map(int, lake.read_arrow("orders_dead_letters")["value"].to_pylist()))
    assert (sorted(good + bad), bad) == ([*range(RECORDS)], [*BAD])


@pytest.mark.needs("root", "seaweedfs")
def test_workers_without_the_libraries_decode_widen_and_upsert(cluster, lake, servers, new_topic):
    topic, ros = new_topic("encoded", 1), Schema.from_ros2("std_msgs/msg/Float64")
    proto = 'syntax = "proto3"; message M { int64 data = 1; }'
    producer = Producer({"bootstrap.servers": servers, "log_level": 0})
    producer.produce(SCHEMAS_TOPIC, encode_schema(ros), ros.id, partition=0)
    with RegistryServer() as registry:
        for key in "abc":
            producer.produce(topic, framed_avro(registry, record(data="int"), {"data": 1}), key)
        producer.produce(topic, registry.register("m", proto, "PROTOBUF") + b"\0\x08\x02", "a")
        producer.produce(
            topic, ros.encode({"data": 0.5}), "d", headers={SCHEMA_HEADER: reference(ros)}
        )
        producer.produce(topic, None, "b")
        assert producer.flush(DEADLINE_S) == 0
        line = f"ingest --address {servers} --topic {topic} --table encoded --lake {lake.root} "
        line += f"--schema-registry {registry.url} --upsert --partition-by _date --rows-max 3"
        driver = cluster.start_driver("orderwire", *line.split(), "--master", cluster.url)
        assert driver.wait() == 0, cluster.log()
    rows = lake.read_arrow("encoded").to_pylist()
    assert {row["_key"]: row["data"] for row in rows} == {b"a": 2, b"c": 1, b"d": 0.5}


@pytest.mark.needs("root", "seaweedfs")
def test_an_ingest_has_a_ui_names_its_jobs_and_follows_spark_defaults(
    cluster, lake, servers, orders, tmp_path
):
    (events := tmp_path / "events").mkdir()
    defaults = {
        "spark.master": cluster.url,
        "spark.cores.max": "1",
        "spark.executor.memory": "600m",
        "spark.eventLog.enabled": "true",
        "spark.eventLog.dir": str(events),
        "spark.eventLog.compress": "false",
        "spark.eventLog.rolling.enabled": "false",
    }
    (tmp_path / "spark-defaults.conf").write_text("\n".join(map(" ".join, defaults.items())))
    line = f"ingest --address {servers} --topic {orders} --table named --lake {lake.root} --follow"
    variables = (f"SPARK_CONF_DIR={tmp_path}", "SPARK_LOCAL_IP=127.0.0.1")
    driver = cluster.start_driver("env", *variables, "orderwire", *line.split())
    while "named" not in lake.tables() or not lake.rows("named"):
        assert driver.poll() is None, cluster.log()
        time.sleep(0.3)
    address = re.findall(r"UI is at http://\S+:(\d+)", (cluster.folder / "driver.log").read_text())
    with closing(HTTPConnection("127.0.0.1", int(address[-1]))) as ui:
        ui.request("GET", "/api/v1/applications")
        assert [each["name"] for each in json.load(ui.getresponse())] == ["orderwire-ingest"]
    driver.terminate()
    assert driver.wait() == 0, cluster.log()

    logged_events = defaultdict(list)
    for event in map(json.loads, next(events.glob("app-*")).read_text().splitlines()):
        logged_events[event["Event"].removeprefix("SparkListener")].append(event)
    assert defaults.items() <= logged_events["EnvironmentUpdate"][0]["Spark Properties"].items()
    assert len(logged_events["ExecutorAdded"]) == 1
    *checks, job = (it["Properties"]["spark.job.description"] for it in logged_events["JobStart"])
    offsets = f"{orders}/0 offsets 0 to 149, {orders}/1 offsets 0 to 149"
    assert {each.rpartition("; ")[2] for each in checks} == {"check the libraries of executors"}
    assert job == f"ingest into table named; {offsets}; batch 0; decode"


@pytest.fixture(scope="module")
def run(cluster, bucket):
    """Return the status, output and errors of a command, in a session of spark-submit.

    The driver inherits the environment of `bucket`.
    """
    jars = extra_class_path(s3a_jars())
    settings = {f"spark.{role}.extraClassPath": jars for role in ("driver", "executor")} | FEW_ROWS
    submit = [cluster.home / "bin/spark-submit", "--master", cluster.url]
    submit += [f"--conf={name}={value}" for name, value in settings.items()]
    driver = None

    def run(line):
        nonlocal driver
        if driver is None or driver is not cluster.driver:
            driver = cluster.start_driver(*submit, DRIVERS, "commands")
        (draft := cluster.driver_folder / uuid.uuid4().hex).write_text(line)
        result = draft.rename(draft.with_suffix(".request")).with_suffix(".result")
        while not result.exists():
            assert driver.poll() is None, cluster.log()
            time.sleep(0.1)
        return json.loads(result.read_text())

    run("--help")  # the tests share the cost of the session's start
    return run


@pytest.fixture(scope="module")
def trace_topic(servers, new_topic, trace):
    with TopicSink(servers, topic := new_topic("trace", 1)) as sink:
        for batch in trace.to_batches(max_chunksize=200):
            sink.write(batch)
    return topic


@pytest.fixture(scope="module")
def trace_lake(run, bucket, servers, trace_topic):
    """The root of a lake with the trace, and the number of rows in each table."""
    root = bucket / "trace-lake"
    done = document(run(f"ingest --bootstrap {servers} --trace-topic {trace_topic} --lake {root}"))
    return root, done["added"]


def document(result, status=0):
    assert result[0] == status, result[2]
    return json.loads(result[1])


@pytest.mark.needs("maven", "root", "seaweedfs")
@pytest.mark.parametrize(("name", "status"), [("private lake", 1), ("private trace", 2)])
def test_files_that_executors_cannot_see_are_named(
    run, cluster, servers, orders, trace, name, status
):
    write_trace(cluster.driver_folder / "private.parquet", trace)
    typed = f"ingest --bootstrap {servers} --topic {orders} --table orders --format json"
    lines = {
        "private lake": f"{typed} --lake private",
        "private trace": "audit private.parquet --engine spark",
    }
    found, _, errors = run(lines[name])
    assert found == status
    assert "private" in errors
    assert "on s3:// or" in errors


@pytest.mark.needs("maven", "root", "seaweedfs")
@pytest.mark.parametrize("source", ["lake", "file", "topic"])
def test_an_audit_finds_what_one_process_finds(
    run, bucket, servers, trace, trace_topic, trace_lake, source
):
    write_trace(file := bucket / f"cluster-{source}.arrow", trace)
    sources = {"lake": trace_lake[0], "file": file, "topic": f"{trace_topic}@{servers}"}
    (local,) = json.loads(msgspec.json.encode(audit(TableSource(trace))[0]))["runs"]
    (found,) = document(run(f"audit {sources[source]} --engine spark"), status=1)["runs"]
    assert (found["events"], found["checks"]) == (trace.num_rows, local["checks"])


@pytest.mark.needs("maven", "root", "seaweedfs")
def test_an_audit_of_another_log(run, bucket):
    for process, rows in {"a": "send,1\nsend,2", "b": "deliver,2\ndeliver,1"}.items():
        content = gzip.compress(f"event,message\n{rows}".encode())
        put(bucket / f"log/process={process}/part-0.csv.gz", content, sync=False)
    checks = document(run(f"audit {bucket}/log --engine spark"), 1)["checks"]
    assert [each["violations"] for each in checks] == [0, 1, 1]


@pytest.mark.needs("maven", "root", "seaweedfs")
def test_order_queries_and_an_audit_of_a_table(run, lake, servers, new_topic):
    chain = new_topic("chain", 1)
    records = [
        logged(chain, n + 1, 1, *[(n, 1)][:n]) | {"value": f'{{"n": {n}}}'} for n in range(4)
    ]
    produce(servers, chain, records[::-1])
    document(
        run(f"ingest --bootstrap {servers} --topic {chain} --table {chain} --lake {lake.root}")
    )
    line = f"audit {lake.root}/{chain} --column process=_source --column message=n "
    line += f"--column event=_topic --event {chain}=deliver --order total --engine spark"
    assert document(run(line))["counts"]["deliveries"] == 4
    assert run(f"past {lake.root} {chain}") == [0, 1]


@pytest.mark.needs("maven", "root", "seaweedfs")
def test_metrics(run, trace_lake):
    root, added = trace_lake
    assert document(run(f"metrics {root}"))["runs"][0]["written"] == added["dests"] > 0


@pytest.mark.needs("maven", "root", "seaweedfs")
def test_count(run, servers, orders):
    counted = document(run(f"count {orders}@{servers} --stream"))
    assert counted["words"] == sum(each["messages"] for each in counted["windows"]) == RECORDS


@pytest.mark.needs("maven", "root", "seaweedfs")
def test_lab(run):
    status, _, errors = run("lab run worst-case --quick --seeds 1")
    assert status == 0, errors


@pytest.mark.needs("maven", "root", "seaweedfs")
def test_workers_read_a_tag_table(run, lake):
    rows = tag_rows([(1, "boiler", "bar", 5), (2, "boiler", "bar", 6), (1, "pump", "rpm", 7)])
    append(lake, "tags", rows, 0)
    query = "SELECT topic, max_by(number, _time) AS number FROM tags GROUP BY 1 ORDER BY 1"
    assert document(run(f"lake sql --lake {lake.root} '{query}'"))["rows"] == [
        {"topic": "boiler", "number": 6},
        {"topic": "pump", "number": 7},
    ]


@pytest.mark.needs("maven", "root", "seaweedfs")
def test_a_stateful_query_keeps_its_checkpoint_on_s3(run, lake, servers, trace_topic):
    status, _, errors = run(f"metrics {trace_topic}@{servers} --follow --lake {lake.root}")
    assert status == 0, errors
    (checkpoint,) = (lake.root / "_checkpoints").glob("metrics.*")
    assert {"commits", "state", "topic_id"} <= {entry.name for entry in checkpoint.glob("*")}


@pytest.mark.needs("root", "seaweedfs")
def test_a_folder_of_bags_on_s3_is_ingested(cluster, bucket, lake, tmp_path):
    bag = write_mcap(tmp_path / "a.mcap", [("/chatter", TEXT, n, text(n)) for n in range(50)])
    put(bucket / "bags/day/a.mcap", bag.read_bytes(), sync=False)
    line = f"ingest --file {bucket}/bags --lake {lake.root} --master {cluster.url}"
    assert cluster.start_driver("orderwire", *line.split()).wait() == 0, cluster.log()
    assert sorted(map(int, lake.read_arrow("chatter")["data"].to_pylist())) == [*range(50)]


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    """A server whose log has the fleet's first second, and an alarm with its camera frames."""
    with ExitStack() as stack:
        site = Site(stack, tmp_path_factory.mktemp("fleet"), ingests=False)
        site.start_robots(FLEET_RATE)
        site.press_e_stop(0)
        site.stop_robots()
        yield site


@pytest.fixture(scope="module")
def fleet_tables(fleet, spark):
    source = TopicSource(bootstrap=fleet.address, client=fleet.login, rows_max=10**6)
    ingest_fleet(spark, source, Lake(fleet.lake), **fleet.ingest_options())
    return dict(checker.read_tables(fleet.lake))


def test_each_message_of_the_fleet_is_one_row_with_the_published_values(fleet, fleet_tables):
    comparison = checker.compare(traffic.read_journal(fleet.folder), fleet_tables.items())
    assert comparison.faults() == {}
    assert len(comparison.rows) == 200
    motor = fleet_tables["arm.joint0.motor"]
    assert len(motor["_robot"].unique()) == 20
    assert len(motor["_robot"].filter(motor["faults"].is_valid()).unique()) == 2
    assert checker.gap_kinds(fleet.lake) == checker.HEALTHY_GAPS


def test_an_ingest_of_some_robots_reads_only_their_topics(fleet, fleet_tables, spark, tmp_path):
    """The fleet guide divides a large fleet in this way."""
    robots = ["fleet/r1", "fleet/r2"]
    options = fleet.ingest_options() | {"topics": [f"{robot}/**" for robot in robots]}
    source = TopicSource(bootstrap=fleet.address, client=fleet.login, rows_max=10**6)
    ingest_fleet(spark, source, Lake(tmp_path), **options)
    tables = dict(checker.read_tables(tmp_path))
    assert tables.keys() == fleet_tables.keys()
    for name, rows in fleet_tables.items():
        own = rows.filter(pc.field("_robot").isin(robots))
        assert checker.as_text(tables[name]) == checker.as_text(own), name
    assert checker.gap_kinds(tmp_path, robots) == checker.HEALTHY_GAPS
    position = CommitJournal(home_of(Lake(tmp_path)), POSITION)
    assert set(position.topics) == set(map(samples_topic, robots))


@pytest.mark.needs("root")
def test_the_fleet_has_the_same_rows_if_workers_are_killed(cluster, fleet, fleet_tables, tmp_path):
    lake = tmp_path / "lake"
    settings = map(json.dumps, (fleet.login, fleet.ingest_options()))
    rows_max = sum(map(len, fleet_tables.values())) - 100  # a second batch gives files to merge
    arguments = ("stalling_fleet", cluster.url, fleet.address, *settings, rows_max, lake, tmp_path)
    driver = cluster.start_driver(sys.executable, DRIVERS, *arguments)
    killed = set()
    for report in tmp_path / "batch.stalled", tmp_path / "merge.stalled":
        while not report.is_symlink():
            assert driver.poll() is None, cluster.log()
            time.sleep(0.3)
        task, pid = report.readlink().name.split()
        cluster.replace_worker(cluster.worker_of(int(pid)))
        killed.add(task)
    assert driver.wait() == 0, cluster.log()
    assert killed <= {each.stem for each in tmp_path.glob("*.repeated")}
    tables = dict(checker.read_tables(lake))
    assert tables.keys() == fleet_tables.keys()
    for name, rows in tables.items():
        assert checker.as_text(rows) == checker.as_text(fleet_tables[name]), name
    assert any(checker.merge_times_s(lake / name) for name in tables)
    assert checker.gap_kinds(lake) == checker.HEALTHY_GAPS


def test_the_checker_of_the_fleet_rejects_a_missing_repeated_or_wrong_row(fleet, fleet_tables):
    rows = fleet_tables["plan"].to_pylist()
    rows[0]["poses"][7]["pose"]["position"]["x"] += 1e-12
    rows[1]["poses"].pop()
    rows[2]["header"]["frame_id"] = None
    rows[3]["_robot"] = "fleet/r0"
    rows[4]["_publisher_sequence"] = 10**6
    rows.append(rows[5])
    plan = pa.Table.from_pylist(rows, fleet_tables["plan"].schema)
    found = checker.compare(traffic.read_journal(fleet.folder), [("plan", plan)])
    faults = {name: counts["plan"] for name, counts in found.faults().items()}
    assert faults == {"wrong": 4, "missing": 1, "unexpected": 1, "repeated": 1}
    assert found.missing["odom"] == len(fleet_tables["odom"])
