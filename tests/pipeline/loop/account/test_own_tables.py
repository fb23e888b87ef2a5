"""`gaps` on DataFrames from the Spark source. Each call covers many cases, because it is slow."""

import json
import socket
import time
from collections import Counter
from contextlib import closing

import pyarrow as pa
import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AclBinding, NewTopic
from deltalake import write_deltalake
from lake_harness.frames import Frame, produce, struct
from lake_harness.plant import Plant
from lake_harness.recorders import SECOND, Recorder, at
from polling import DEADLINE_S
from pyspark.errors import PySparkException

from orderwire.pipeline import Lake, OptionError, PipelineError, TopicSource, gaps
from orderwire.pipeline.log import kafka_client
from orderwire.pipeline.queries.completeness import offsets, runs
from orderwire.records.names import ALIASES_TOPIC
from orderwire.records.status.records import Drop
from orderwire.records.status.topics import status_topic
from orderwire.server.broker import BrokerProcess

pytestmark = pytest.mark.spark

METADATA = (
    "_topic string, _partition int, _offset long, _timestamp_ms long, _source string, "
    "_stream_topic string, _stream long, _sequence long"
)


@pytest.fixture
def plant(spark, servers, tmp_path, monkeypatch):
    monkeypatch.setattr(runs, "BLOCK_NUMBERS", 4)
    monkeypatch.setattr(offsets, "RUNS_MAX", 2)
    with closing(Plant(servers, tmp_path, "typed", spark)) as plant:
        yield plant


def recorded(plant, name, last, **options):
    robot = Recorder(plant, name, **options)
    for number in range(1, last + 1):
        robot.send(number, partition=number % robot.partitions)
    robot.announce(last)
    return robot


def shared(plant, sensors, **options):
    robot = Recorder(plant, shared=True)
    plant.admin.create_topics([NewTopic(ALIASES_TOPIC, 1, 1)])[ALIASES_TOPIC].exception(DEADLINE_S)
    plant.producer.list_topics(ALIASES_TOPIC, DEADLINE_S)
    plant.producer.produce(ALIASES_TOPIC, robot.kafka_topic, robot.topic, 0)
    for number, sensor in enumerate(sensors, 1):
        robot.send(number, sensor=sensor, **options)
    robot.announce(len(sensors))
    return robot


def table_of(plant, fields=None, **options):
    frame = Frame(plant.servers, f"{plant.site}/#", fields or struct(n="int64"), **options)
    return plant.spark.createDataFrame(frame.read())


def without(table, robot, condition):
    return table.where(f"not (_topic = '{robot.kafka_topic}' and {condition})")


def found(plant, table, **options):
    options = {"log": plant.servers, "topics": f"{plant.site}/#"} | options
    return Counter(
        (row.topic.removeprefix(f"{plant.site}/"), row.state, row["count"], row.reason)
        for row in gaps(plant.spark, table, **options).collect()
    )


def test_rows_are_compared_with_the_log_and_the_status(plant):
    recorded(plant, "whole", 9)
    cut, gone, twice = (recorded(plant, name, 12) for name in ("cut", "gone", "twice"))
    spread, old = recorded(plant, "spread", 20, partitions=3), recorded(plant, "old", 12)
    Recorder(plant, "silent").write(1, 2)
    lossy = Recorder(plant, "lossy")
    lossy.write(1, 4, 4)
    lossy.write(5, 6, value="{")
    lossy.announce(10, 7, drops=[Drop(lossy.topic, "queue", at(2), at(3), 160)])
    table = table_of(plant)
    plant.expire((old.kafka_topic, 0), 10)
    table = without(table, cut, "n in (1, 3, 4, 5, 6, 11, 12)")
    table = without(table, gone, "true")
    table = without(table, spread, "n between 5 and 9")
    table = without(table, old, "n in (2, 3, 6, 7, 8)")
    again = table.where(f"_stream = {twice.stream} and n in (3, 4)")
    error = table.where("_error is not null").first()._error
    assert found(plant, table.union(again).union(again)) == Counter(
        [
            ("cut/heat", "lost", 1, "deleted"),
            ("cut/heat", "lost", 4, "deleted"),
            ("cut/heat", "pending", 2, "not_ingested"),
            ("gone/heat", "pending", 12, "not_ingested"),
            ("twice/heat", "duplicate", 4, None),
            ("spread/heat", "lost", 5, "deleted"),
            ("old/heat", "lost", 2, "expired"),
            ("old/heat", "lost", 3, "expired"),
            ("silent/heat", "unknown", None, "status_missing"),
            ("lossy/heat", "lost", 160, "queue"),
            ("lossy/heat", "lost", 2, None),
            ("lossy/heat", "duplicate", 1, None),
            ("lossy/heat", "dead_letter", 2, error),
            ("lossy/heat", "lost", 1, None),
            ("lossy/heat", "pending", 3, "at_source"),
        ]
    )


@pytest.mark.parametrize("has_robots", [True, False], ids=["with_robot", "without_robot"])
def test_a_status_vouches_only_for_the_streams_that_it_lists(plant, has_robots):
    namesake = recorded(plant, "namesake", 1, began=10)
    silent = Recorder(plant, "silent")
    silent.participant = namesake.source
    silent.write(1, 2)
    for began in (0, 3):
        Recorder(plant, "upgraded", began=began).write(1, 2)
    upgraded = recorded(plant, "upgraded", 3, began=10)
    table = table_of(plant)
    if not has_robots:
        table = table.drop("_robot")
    result = gaps(plant.spark, table, log=plant.servers, topics=f"{plant.site}/#")
    times = [f"unix_seconds({name}) * {SECOND}" for name in ("start", "end")]
    rows = result.selectExpr("topic", "reason", "source", *times).orderBy("topic").collect()
    assert [row[:2] for row in rows] == [
        (silent.topic, "status_missing"),
        (upgraded.topic, "status_missing"),
    ]
    if has_robots:
        expected = [(silent.source, at(1), None), (upgraded.source, at(1), at(11))]
    else:
        expected = [(silent.participant, at(1), None), (upgraded.participant, at(1), None)]
    assert [row[2:] for row in rows] == expected


def test_a_missing_status_of_topics_that_the_table_leaves_out_is_no_gap(plant):
    robot = shared(plant, ["heat"])
    other = Recorder(plant, "other", shared=True)
    plant.producer.produce(ALIASES_TOPIC, other.kafka_topic, other.topic, 0)
    other.write(1)
    table = table_of(plant)
    assert found(plant, table) == {("other/**", "unknown", None, "status_missing"): 1}
    own = table.where(table._robot == robot.source)
    assert found(plant, own, topics=f"{robot.source}/#") == {}


def test_a_status_that_may_not_be_read_is_unknown(spark, tmp_path, caplog):
    with (
        BrokerProcess.start(tmp_path / "broker", "--authorize", "--allow-without-acl") as broker,
        closing(Plant(broker.address, tmp_path / "lake", "typed", spark)) as plant,
    ):
        robot = Recorder(plant)
        robot.write(1, 3)
        robot.announce(9)
        topic = status_topic(robot.source)
        rule = AclBinding("TOPIC", topic, "LITERAL", "User:*", "*", "DELETE", "ALLOW")
        plant.admin.create_acls([rule])[rule].result(DEADLINE_S)
        assert found(plant, table_of(plant)) == {
            ("**", "unknown", None, "status_missing"): 1,
            ("r1/heat", "unknown", None, "status_missing"): 1,
            ("r1/heat", "lost", 1, None): 1,
        }
    assert f"cannot read {topic}" in caplog.text


def test_samples_behind_an_open_transaction_are_pending(plant):
    robot = recorded(plant, "r1", 1)
    producer = Producer(plant.settings | {"transactional.id": plant.site})
    producer.list_topics(robot.kafka_topic, DEADLINE_S)
    producer.init_transactions(DEADLINE_S)
    producer.begin_transaction()
    producer.produce(robot.kafka_topic, "{}")
    assert producer.flush(DEADLINE_S) == 0
    robot.write(2, 3)
    robot.announce(3)
    committed = {"kafka.isolation.level": "read_committed"}
    assert found(plant, table_of(plant, **committed), caught_up=True) == {
        ("r1/heat", "pending", 2, "not_ingested"): 1,
        ("r1/heat", "pending", 1, "not_ingested"): 1,  # the transaction's own record
    }
    uncommitted = {"kafka.isolation.level": "read_uncommitted"}
    table = table_of(plant, **uncommitted)
    assert found(plant, table) == {("r1/heat", "pending", 3, "not_ingested"): 1}
    producer.abort_transaction(DEADLINE_S)
    assert found(plant, table_of(plant, **committed), caught_up=True) == {}
    assert found(plant, table_of(plant, **uncommitted), caught_up=True) == {}


def test_plain_records_transactions_and_replaced_topics(plant):
    (marked, _), expired, deleted, recreated = (plant.add_topic() for _ in range(4))
    producer = Producer(plant.settings | {"transactional.id": plant.site})
    producer.list_topics(marked, DEADLINE_S)
    producer.init_transactions(DEADLINE_S)
    for number in range(100, 105):
        producer.begin_transaction()
        producer.produce(marked, b'{"n": %d}' % number)
        producer.commit_transaction(DEADLINE_S)
    for where in (expired, deleted, recreated):
        plant.write(where, 5)
    table = table_of(plant).where("n not in (1, 2, 101, 102, 104)")
    plant.expire(expired, 4)
    for where in (deleted, recreated):
        plant.admin.delete_topics([where[0]])[where[0]].result(DEADLINE_S)
    del plant.logs[deleted]
    plant.admin.create_topics([NewTopic(recreated[0], 1, 1)])[recreated[0]].result(DEADLINE_S)
    produce(plant.servers, recreated[0], *[b"{}"] * 5)
    result = found(plant, table, topics=f"{plant.site}/#, mistyped/#", caught_up=True)
    assert result == Counter(
        [
            ("d0/heat", "lost", 2, "deleted"),
            ("d0/heat", "lost", 1, "deleted"),
            ("d1/flow", "lost", 2, "expired"),
            ("d2/heat", "unknown", None, "topic_deleted"),
            ("d3/flow", "unknown", None, "changed_topic"),
            ("d3/flow", "lost", 5, "deleted"),
            ("mistyped/#", "unknown", None, "no_account"),
        ]
    )


def test_tags_from_part_of_a_shared_topic(plant):
    robot = shared(plant, ["heat", "flow", "noise"] * 6, value='{"a": 1, "b": 2}')
    noise = f"{robot.source}/noise"
    robot.announce(18, drops=[Drop(noise, "queue", at(2), at(3), 7)])
    table = table_of(plant, struct(tag="string"), decode="tags", exclude=noise)
    table = table.where("_sequence not in (5, 8, 11) and not (_sequence = 7 and tag = 'b')")
    table = table.union(table.where("_sequence = 13 and tag = 'a'"))
    plant.expire((robot.kafka_topic, 0), 3)
    assert found(plant, table, exclude=noise) == Counter(
        [
            ("all", "unknown", None, "expired"),
            ("r1/flow", "lost", 3, "deleted"),
            ("r1/heat", "lost", 1, "partly_deleted"),
            ("r1/heat", "duplicate", 1, None),
        ]
    )


def test_a_later_start_is_no_gap_but_lines_without_row_numbers_are_unknown(plant):
    robot = Recorder(plant)
    robot.write(1, 2, 3, value="1,2\n3,4\n")
    robot.announce(3)
    table = table_of(plant, struct(a="int64", b="int64"), decode="csv").where("_offset > 0")
    log = TopicSource(bootstrap=plant.servers, starting=json.dumps({robot.kafka_topic: {0: 1}}))
    assert found(plant, table, log=log) == {("**", "unknown", None, "rows_not_counted"): 1}


def test_an_empty_table_lacks_everything_since_its_start(plant):
    topic, _ = plant.add_topic()
    now_ms = time.time_ns() // 10**6
    for age_ms in (3, 2, 1):
        plant.producer.produce(topic, b"{}", timestamp=now_ms - age_ms)
    assert plant.producer.flush(DEADLINE_S) == 0
    log = TopicSource(bootstrap=plant.servers, starting_ms=now_ms - 2)
    result = found(plant, plant.spark.createDataFrame([], METADATA), log=log, caught_up=True)
    assert result == {("d0/heat", "lost", 2, "deleted"): 1}


def test_a_lake_reports_the_table_that_it_cannot_check(spark, tmp_path, caplog):
    write_deltalake(tmp_path / "own", pa.table({"_stream": [1], "_sequence": [2]}))
    write_deltalake(tmp_path / "bare", pa.table({"celsius": [1]}))
    rows = gaps(spark, lake=Lake(tmp_path)).select("table", "state", "reason").collect()
    assert rows == [("bare", "unknown", "no_account"), ("own", "unknown", "no_account")]
    assert "table own was not checked" in caplog.text


def test_errors_name_the_remedy(spark, servers, tmp_path, monkeypatch):
    table = spark.createDataFrame([], METADATA)
    for given, options, text in [
        (table, {"log": None}, "log is None; pass log='HOST:PORT'"),
        (table.drop("_offset", "_stream"), {}, "lacks the metadata columns _offset, _stream;"),
        (table.withColumn("_stream", table._stream / 1), {}, "_stream has the type double"),
        (spark.readStream.format("rate").load(), {}, "a streaming DataFrame; pass the table"),
        (table, {"topics": []}, "topics is empty"),
        (table, {"log": TopicSource(bootstrap=servers, starting="latest")}, "as starting_ms"),
        ("plant.readings", {}, "cannot check 'plant.readings'; pass Lake"),
        (Lake(tmp_path), {}, "apply only to a DataFrame"),
    ]:
        with pytest.raises(OptionError, match=text):
            gaps(spark, given, **{"log": servers} | options)
    failing = table.unionByName(
        spark.sql("select raise_error('my own') as _topic"), allowMissingColumns=True
    )
    with pytest.raises(PySparkException, match="my own"):
        gaps(spark, failing.fillna(0), log=servers)
    monkeypatch.setattr(kafka_client, "REQUEST_SECONDS_MAX", 0.1)
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{unused.getsockname()[1]}"
        with pytest.raises(PipelineError, match=f"cannot read the log at {address}"):
            gaps(spark, table, log=address)
