"""Many robots into a table per topic or type, and shared Kafka topics into one table."""

import shutil
import uuid
from threading import Event

import pytest
from broker_harness.persistent_topics import administer
from click.testing import CliRunner
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient
from lake_harness.inline_spark import inline_spark
from loopback import free_members
from registry_harness.sparkplug import metric, payload

from orderwire import Fifo, Persistent, Schema, Topic
from orderwire.cli.main import main
from orderwire.pipeline import (
    DataLossError,
    Lake,
    LakeError,
    OptionError,
    Recovery,
    TopicChangedError,
    TopicSource,
    ingest_fleet,
    ingest_table,
)
from orderwire.pipeline.ingestion.fleet import routes
from orderwire.pipeline.ingestion.fleet.table import FleetTable
from orderwire.sync import Participant

TEXT = Schema.from_ros2("std_msgs/msg/String")


@pytest.fixture
def lake(tmp_path):
    return Lake(tmp_path / "lake")


@pytest.fixture
def site():
    return f"site{uuid.uuid4().hex[:8]}"


@pytest.fixture
def publish(servers, site):
    """Write as a bridge with a prefix does, with or without one Kafka topic."""
    with Participant("bridge", members=free_members("bridge"), brokers=servers) as bridge:

        def run(robot, name, data, *, shared=False, schema=TEXT):
            prefix = f"{site}/{robot}"
            durability = Persistent(kafka_topic=f"all-{site}" if shared else None)
            topic = f"{prefix}/**" if shared else f"{prefix}/{name}"
            writer = bridge.writer(Topic(topic, Fifo(), durability=durability, schema=schema))
            data = TEXT.encode({"data": data}) if isinstance(data, str) else data
            key = f"{prefix}/{name}" if shared else None
            writer.write(data, key=key, headers={"orderwire-prefix": prefix})
            writer.flush()

        yield run


@pytest.fixture
def ingest(servers, lake, site):
    def run(spark=None, topics=f"{site}/**", **options):
        source = TopicSource(bootstrap=servers)
        return ingest_fleet(spark or inline_spark(), source, lake, topics=topics, **options)

    return run


def rows(lake, table, *columns):
    stored = lake.read_arrow(table).sort_by("_stamp_ns").to_pylist()
    return [tuple(map(row.__getitem__, columns)) for row in stored]


@pytest.mark.spark
def test_a_crash_between_two_tables_neither_loses_nor_repeats(
    spark, ingest, publish, lake, site, monkeypatch
):
    monkeypatch.setattr("orderwire.pipeline.log.shares.ONE_TASK_ROWS_MAX", 0)
    publish("r1", "arm/state", "a")
    publish("r2", "arm/state", "b", shared=True)
    publish("r2", "status", b'{"level": 3}', shared=True, schema=None)
    publish("r2", "arm/state", b"not CDR", shared=True)
    append, calls = FleetTable.append, []

    def crash_once(*arguments, **options):
        calls.append(arguments[0].journal.table)
        if len(calls) == 2:
            raise KeyboardInterrupt
        if len(calls) == 4:
            publish("r3", "new", "d")
        elif arguments[0].journal.table == "new":
            stop.set()
        return append(*arguments, **options)

    monkeypatch.setattr(FleetTable, "append", crash_once)
    with pytest.raises(KeyboardInterrupt):
        ingest(spark)
    publish("r1", "arm/state", "c")
    ingest(spark, interval_s=0.01, stop=(stop := Event()))
    assert rows(lake, "arm.state", "data", "_robot", "_topic_name") == [
        (data, f"{site}/{robot}", f"{site}/{robot}/arm/state")
        for data, robot in (("a", "r1"), ("b", "r2"), ("c", "r1"))
    ]
    assert rows(lake, "status", "level", "_robot") == [(3, f"{site}/r2")]
    assert rows(lake, "new", "data") == [("d",)]
    assert lake.read_arrow("arm.state_dead_letters")["value"].to_pylist() == [b"not CDR"]
    assert ingest().rows == {}


def test_changes_of_topics_and_tables_are_refused_until_accepted(
    ingest, publish, lake, site, servers
):
    table, log = "std_msgs.msg.String", f"{site}.r1.a"
    publish("r1", "a", "1")
    publish("r2", "b", "2", shared=True)
    assert ingest(table_per="type").rows == {table: 2}
    with pytest.raises(OptionError, match="has a table per type"):
        ingest()

    publish("r1", "a", "deleted")
    publish("r1", "a", "3")
    admin = AdminClient({"bootstrap.servers": servers, "log_level": 0})
    (trimmed,) = admin.delete_records([TopicPartition(log, 0, 2)]).values()
    trimmed.result()
    with pytest.raises(DataLossError, match="offsets 1 to 1 are no longer on the broker"):
        ingest(table_per="type")
    done = ingest(table_per="type", recovery=Recovery(skip_gaps=True))
    assert (done.rows, [each.records for each in done.skipped]) == ({table: 1}, [1])
    assert rows(lake, table, "data") == [("1",), ("2",), ("3",)]

    administer(servers, "delete_topics", log)
    publish("r1", "a", b"{}", schema=None)
    with pytest.raises(TopicChangedError, match="was recreated"):
        ingest(table_per="type")
    shutil.rmtree(lake.path(table))
    with pytest.raises(TopicChangedError, match="was recreated"):  # so it cannot fill the table
        ingest(table_per="type")
    accept = Recovery(accept_changed_topic=True, accept_deleted_rows=True)
    assert ingest(table_per="type", recovery=accept).rows == {"a": 1}
    shutil.rmtree(lake.root / "_fleet")
    with pytest.raises(LakeError, match="rows would be repeated"):
        ingest(table_per="type")
    with pytest.raises(LakeError, match="rows would be repeated"):
        ingest(table_per="type")


def test_fewer_topics_can_be_selected_after_too_many_tables(
    ingest, publish, lake, site, monkeypatch
):
    publish("r1", "a", "first")
    publish("r1", "a", b"not CDR")
    assert ingest().rows == {"a": 1, "a_dead_letters": 1}
    for name in "abc":
        publish("r1", name, "second")
    with monkeypatch.context() as patch:
        patch.setattr(routes, "TABLES_MAX", 2)
        with pytest.raises(OptionError, match="select fewer"):
            ingest()
        fewer = [f"{site}/r1/a", f"{site}/r1/b"]
        done = ingest(topics=fewer)
        assert done.rows == {"a": 1, "b": 1}
    assert ingest().rows == {"c": 1}
    assert rows(lake, "a", "data") == [("first",), ("second",)]


def test_a_batch_that_one_table_has_is_kept_when_another_refuses(
    ingest, publish, lake, monkeypatch
):
    append, tables = FleetTable.append, []

    def only_one(table, *more, **options):
        tables.append(table.journal.table)
        if len(tables) > 1:
            raise OptionError("refused")
        return append(table, *more, **options)

    for name in "ab":
        publish("r1", name, "once")
    with monkeypatch.context() as patch:
        patch.setattr(FleetTable, "append", only_one)
        with pytest.raises(OptionError, match="refused"):
            ingest()
    assert ingest().rows == {tables[1]: 1}
    assert rows(lake, "a", "data") == rows(lake, "b", "data") == [("once",)]


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize(("column", "suffix"), [("_robot", ""), ("_topic_name", "/state")])
def test_one_table_is_partitioned_by_robot_or_topic(
    servers, publish, lake, site, column, suffix, shared
):
    options = {"topics": f"{site}/**", "table": "t", "partition_by": column, "trim_headers": True}
    for robot in "r1", "r2":
        publish(robot, "state", robot, shared=shared)
        ingest_table(inline_spark(), TopicSource(bootstrap=servers), lake, **options)
    names = [f"{site}/r1{suffix}", f"{site}/r2{suffix}"]
    assert sorted(each[column] for each in lake.delta("t").partitions()) == names
    assert rows(lake, "t", column, "data") == [(names[0], "r1"), (names[1], "r2")]
    erase = ["lake", "erase", f"--lake={lake.root}", f"--topic={site}/r1/**"]
    assert CliRunner().invoke(main, erase, catch_exceptions=False).exit_code == 0
    assert rows(lake, "t", column, "data") == [(names[1], "r2")]


@pytest.mark.spark
def test_sparkplug_devices_in_one_kafka_topic(spark, servers, publish, lake, site):
    def send(kind, node, *metrics):
        publish("hall", f"spBv1.0/g/{kind}/{node}", payload(*metrics), shared=True, schema=None)

    def ingest(pattern, table="t"):
        options = {"topics": pattern, "table": table, "payload_format": "sparkplug"}
        return ingest_table(spark, TopicSource(bootstrap=servers), lake, **options).rows

    send("NBIRTH", "x", metric("a", 1, 3, 0))
    send("NBIRTH", "y", metric("b", 1, 3, 0))
    send("NDATA", "x", metric(None, 1, None, 5))
    assert ingest(f"{site}/hall/spBv1.0/g/+/x", "node") == 2
    assert ingest(f"{site}/hall/spBv1.0/g/NDATA/x", "data") == 1
    assert rows(lake, "data", "name", "long_value") == [("a", 5)]
    assert ingest(f"{site}/#") == 3
    send("NDATA", "y", metric(None, 1, None, 6))
    assert ingest(f"all-{site}") == 1
    assert rows(lake, "t", "_topic_name", "name", "long_value")[2:] == [
        (f"{site}/hall/spBv1.0/g/NDATA/x", "a", 5),
        (f"{site}/hall/spBv1.0/g/NDATA/y", "b", 6),
    ]
