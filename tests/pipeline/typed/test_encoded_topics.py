"""Topics with schemas into typed tables, through the command and a real Spark session."""

import json
import os
import sys
import time
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal

import pytest
from click.testing import CliRunner
from confluent_kafka import Producer
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from loopback import free_members
from polling import DEADLINE_S
from registry_harness.producers import framed_avro, proto_class, record, serialized
from registry_harness.server import RegistryServer
from snippets import ROOT

from orderwire import Fifo, Persistent, Schema, Topic
from orderwire.cli.main import main
from orderwire.net.child_process import kill_group, log_tail, reap, spawn
from orderwire.pipeline import Lake, OptionError, TopicSource, ingest_table
from orderwire.pipeline.spark import session
from orderwire.records.names import kafka_name
from orderwire.sync import Participant

pytestmark = pytest.mark.spark


@pytest.fixture
def lake(tmp_path):
    return Lake(tmp_path / "lake")


@pytest.fixture
def ingest(spark, servers, lake, monkeypatch):
    monkeypatch.setattr(session, "spark_session", lambda _: nullcontext(spark))

    def run(topic, *options, status=0):
        line = ["ingest", "--address", servers, "--lake", str(lake.root), "--topic", topic]
        result = CliRunner().invoke(main, [*line, "--table=t", "--json", *map(str, options)])
        assert result.exit_code == status, result.output
        return result.stderr if status else tuple(json.loads(result.stdout)["added"].values())

    return run


@pytest.fixture
def write(servers):
    def run(topic, *records):
        producer = Producer({"bootstrap.servers": servers, "log_level": 0})
        for key, value in records:
            producer.produce(topic, value, key)
        assert producer.flush(DEADLINE_S) == 0

    return run


def rows(spark, lake, *columns):
    return sorted(map(tuple, lake.read(spark, "t").selectExpr(*columns).collect()))


def test_avro_upserts_follow_the_registry(spark, lake, ingest, write, new_topic, tmp_path):
    topic = new_topic("avro", 1)
    (config := tmp_path / "registry.properties").touch(0o600)
    config.write_text("basic.auth.user.info=ann:secret\nmax.retries=0\n")
    with RegistryServer(b"ann:secret") as registry:

        def entry(kind, key, **value):
            fields = dict.fromkeys(value, kind)
            framed = framed_avro(registry, record(**fields), value) if value else None
            return framed_avro(registry, record("K", id=kind), {"id": key}, f"{topic}-key"), framed

        options = ("--schema-registry", registry.url, "--schema-registry-config", config)
        write(topic, *(entry("int", key, n=key) for key in (1, 2, 3)))
        assert ingest(topic, *options, "--upsert") == (3, 0)
        write(topic, entry("long", 1, n=2**40, m=1), entry("long", 2), entry("int", 4, n=4))
        registry.available = False
        assert "no record was skipped" in ingest(topic, *options, status=1)
        registry.available = True
        assert ingest(topic, *options) == (2, 0)
    assert rows(spark, lake, "_key_json", "n", "m") == [
        ('{"id":1}', 2**40, 1),
        ('{"id":3}', 3, None),
        ('{"id":4}', 4, None),
    ]


def test_dead_letters_are_retried_with_a_registry(spark, lake, ingest, write, new_topic):
    from confluent_kafka.schema_registry.json_schema import JSONSerializer

    topic = new_topic("mixed", 2)
    kind = proto_class("M", {"m.proto": 'syntax = "proto3"; message M { uint64 id = 1; }'})
    with RegistryServer() as registry, SchemaRegistryClient({"url": registry.url}) as client:
        as_json = JSONSerializer('{"title": "M", "properties": {"n": {"type": "number"}}}', client)
        write(
            topic,
            (b"a", serialized(ProtobufSerializer(kind, client), kind(id=2**64 - 1))),
            (b"b", framed_avro(registry, record(id="long"), {"id": -1})),
            (b"c", serialized(as_json, {"n": 1})),
        )
        assert ingest(topic) == (1, 2)
        assert ingest(topic, "--schema-registry", registry.url, "--retry-dead-letters") == (2, 0)
    assert rows(spark, lake, "string(_key)", "id", "n") == [
        ("a", 2**64 - 1, None),
        ("b", -1, None),
        ("c", None, 1),
    ]


@dataclass
class Sale:
    at: datetime
    price: Decimal


def test_orderwire_topics_need_no_options(spark, servers, lake, ingest, new_topic):
    name, imu = new_topic("typed", 1), Schema.from_ros2("sensor_msgs/msg/Imu")
    old, new = (
        proto_class("M", {"m.proto": f'syntax = "proto3"; message M {{ {kind} id = 1; }}'})
        for kind in ("int32", "int64")
    )
    for described, value in (
        ({"schema": imu}, imu.encode({"linear_acceleration": {"x": 9.81}})),
        ({"type": old}, old(id=1)),
        ({"type": Sale}, Sale(at := datetime(2024, 3, 9, tzinfo=UTC), Decimal("30.50"))),
        ({"type": new}, new(id=2**40)),
    ):
        with Participant("ann", members=free_members("ann"), brokers=servers) as ann:
            writer = ann.writer(Topic(name, Fifo(), durability=Persistent(), **described))
            writer.write(value)
            writer.flush()
        if isinstance(value, old | new):
            assert ingest(name) == (2, 0)
    assert rows(spark, lake, "_offset", "linear_acceleration.x", "id", "bigint(at)", "price") == [
        (0, 9.81, None, None, None),
        (1, None, 1, None, None),
        (2, None, None, at.timestamp(), Decimal("30.50")),
        (3, None, 2**40, None, None),
    ]


@pytest.mark.parametrize("name", ["depot/north/in", "depot_levels"])
def test_commands_take_either_name(servers, ingest, lake, name):
    def run(*line):
        result = CliRunner().invoke(main, [*line, "--address", servers, "--json"], input="{}\n")
        assert result.exit_code == 0, result.output
        return json.loads(result.stdout)

    run("topic", "create", kafka_name(name))
    for command in ("write", "describe", "read"):
        run("topic", command, name)
    assert run("count", name)["words"] == 1
    source = TopicSource(bootstrap=servers)
    for pattern, matches in (("depot/**", 1), ("depot/*/in", 1), ("depot/*", 0), (r"depot\..*", 1)):
        assert len(source.matching(pattern)) == matches * ("/" in name), pattern
    run("topic", "delete", name)


def test_a_retry_does_not_undo_later_upserts(spark, lake, ingest, write, new_topic):
    topic, late = new_topic("retried", 1), b'{"at": 5}'
    good = b'{"at": "2024-03-09"}'
    write(topic, (b"older", good), *((key, late) for key in (b"older", b"only", b"newer", b"gone")))
    assert ingest(topic, "--upsert", "--schema", "at timestamp") == (1, 4)
    write(topic, (b"newer", good), (b"gone", None), (b"other", None))
    assert ingest(topic) == (1, 0)
    assert ingest(topic, "--retry-dead-letters") == (0, 4)
    assert ingest(topic, "--retry-dead-letters", "--schema=at timestamp", "--epoch-unit=s") == (
        2,
        0,
    )
    assert rows(spark, lake, "string(_key)", "year(at)") == [
        ("newer", 2024),
        ("older", 1970),
        ("only", 1970),
    ]
    assert lake.rows("t_dead_letters") == 0


def test_a_transform_shapes_upserts(spark, servers, lake, write, new_topic):
    topic = new_topic("shaped", 1)

    def run(*records, kept=("_topic", "_key")):
        write(topic, *records)
        return ingest_table(
            spark, TopicSource(bootstrap=servers), lake, topics=topic, table="t", upsert=True,
            transform=lambda batch: batch.selectExpr("explode(lines) line", *kept),
        ).rows  # fmt: skip

    assert (
        run((b"a", b'{"lines": [0]}'), *((key, b'{"lines": [1, 2]}') for key in (b"a", b"b", b"c")))
        == 6
    )
    with pytest.raises(OptionError, match="must keep _key"):
        run((b"a", b'{"lines": [3]}'), (b"b", b'{"lines": []}'), kept=["_topic"])
    assert run() == 1
    assert rows(spark, lake, "string(_key)", "line") == [("a", 3), ("c", 1), ("c", 2)]
    assert run((b"c", None)) == 0
    assert rows(spark, lake, "line") == [(3,)]


@pytest.mark.parametrize("transform", [None, lambda batch: batch.drop("_key_identity")])
def test_keys_of_two_types_keep_their_rows(spark, servers, lake, write, new_topic, transform):
    topic, source = new_topic("keys", 1), TopicSource(bootstrap=servers)
    with RegistryServer() as registry:
        options = {"schema_registry": registry.url, "upsert": True, "transform": transform}
        for batch in ([("Customer", "int")], [("Order", "int"), ("Order", "long")]):
            for name, kind in batch:
                key = framed_avro(registry, record(name, id=kind), {"id": 7}, f"{topic}-key")
                write(topic, (key, b'{"of": "%s %s"}' % (name.encode(), kind.encode())))
            ingest_table(spark, source, lake, topics=topic, table="t", **options)
    assert sorted(lake.read_arrow("t")["of"].to_pylist()) == ["Customer int", "Order long"]


DOOMED_DRIVER = """
import pathlib, sys, threading
from lake_harness.inline_spark import inline_spark
from orderwire.pipeline import Lake, TopicSource, ingest_table

servers, topic, root, doomed, reached = sys.argv[1:]
commit = Lake._commit

def waiting(lake, name, table, application, *more):
    if application.startswith(doomed):
        pathlib.Path(reached).touch()
        threading.Event().wait()
    return commit(lake, name, table, application, *more)

Lake._commit = waiting
ingest_table(inline_spark(), TopicSource(bootstrap=servers), Lake(root), topics=topic, table="t")
"""


def test_sigkill_during_widening_and_during_an_upsert(
    spark, servers, lake, ingest, write, new_topic, tmp_path
):
    topic = new_topic("killed", 2)
    write(topic, *((b"%d" % n, b'{"n": %d}' % n) for n in range(100)))
    ingest(topic, "--upsert")
    write(
        topic, *((b"%d" % n, b'{"n": %d.5}' % n) for n in range(50, 150)), (b"0", None), (b"", b"{")
    )
    environment = os.environ | {"PYTHONPATH": str(ROOT / "tests/support")}
    for doomed in ("widen", "ingest"):  # the tasks have written, and the commit is next
        reached, log = tmp_path / doomed, tmp_path / "driver.log"
        arguments = map(str, (servers, topic, lake.root, doomed, reached))
        driver = spawn([sys.executable, "-c", DOOMED_DRIVER, *arguments], log, env=environment)
        try:
            while not reached.exists():
                assert driver.poll() is None, log_tail(log)
                time.sleep(0.1)
        finally:
            kill_group(driver.pid)
            reap(driver)
        assert sorted(lake.read_arrow("t")["n"].to_pylist()) == [*range(100)]
    assert ingest(topic) == (100, 1)
    assert rows(spark, lake, "n") == [(n + 0.5 * (n >= 50),) for n in range(1, 150)]
