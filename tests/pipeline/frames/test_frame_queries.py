"""Typed DataFrames in a real Spark session."""

import os
import runpy
import signal
import subprocess
import sys
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pytest
from confluent_kafka import Producer
from lake_harness.frames import active, produce
from loopback import free_members
from polling import DEADLINE_S, Poller
from pyspark.sql import functions as F
from snippets import ROOT

from orderwire import DeltaCausal, Persistent, Topic
from orderwire.pipeline import TopicSource, align, causal_past, replay_order
from orderwire.sync import Participant

pytestmark = pytest.mark.spark

until = Poller(interval_s=0.05).blocking
WRITER = Path(__file__).with_name("table_writer.py")


def source(reader, servers, topics, **options):
    reader = reader.format("orderwire").option("kafka.bootstrap.servers", servers)
    return reader.options(topics=topics, decode="json", **options).load()


def interrupt_in_this_jvm(delta, servers, topic, folder):
    """Leave what a crash leaves after the table's commit, and then one before it."""
    start = runpy.run_path(str(WRITER))["start"]
    start(delta, servers, topic, folder).awaitTermination()
    for file in folder.glob("checkpoint/commits/*0*"):
        file.unlink()
    produce(servers, topic, b'{"n": 10}')
    query = start(delta, servers, topic, folder)
    until(lambda: (folder / "checkpoint/offsets/1").exists() or not query.isActive)
    query.stop()
    return 11


def has_written(writer, file):
    return file.exists() or writer.poll() is not None


def kill_processes(_, servers, topic, folder):
    produce(servers, topic, *(b'{"n": %d}' % n for n in range(10, 60)))
    for file in ("checkpoint/offsets/1", f"table/_delta_log/{3:020}.json", "checkpoint/commits/3"):
        with subprocess.Popen(
            [sys.executable, WRITER, servers, topic, folder],
            env=os.environ | {"PYTHONPATH": str(ROOT / "tests/support")},
            start_new_session=True,
        ) as writer:
            try:
                until(partial(has_written, writer, folder / file))
            finally:
                os.killpg(writer.pid, signal.SIGKILL)
        assert writer.returncode == -signal.SIGKILL
    return 60


@pytest.mark.parametrize("interrupt", [interrupt_in_this_jvm, kill_processes])
def test_a_catalog_table_gets_each_record_once(delta, servers, topic, tmp_path, interrupt):
    produce(servers, topic, *(b'{"n": %d}' % n for n in range(9)), b"{")
    count = interrupt(delta, servers, topic, tmp_path)
    runpy.run_path(str(WRITER))["start"](delta, servers, topic, tmp_path).awaitTermination()
    rows = delta.table(topic.replace("-", "_")).select("_offset", "n", "_raw").collect()
    assert sorted(map(tuple, rows)) == [
        (n, None, b"{") if n == 9 else (n, n, None) for n in range(count)
    ]


def test_a_watermark_closes_windows_across_restarts(spark, servers, topic, checkpoint):
    def run(*records):
        producer = Producer({"bootstrap.servers": servers, "log_level": 0})
        for second, value in records:
            producer.produce(topic, value, timestamp=(start + second) * 1_000)
        assert producer.flush(DEADLINE_S) == 0
        rows = source(spark.readStream, servers, topic).withWatermark("_time", "1 second")
        sums = rows.groupBy(F.window("_time", "1 minute")).sum("n")
        writer = sums.writeStream.option("checkpointLocation", checkpoint)
        writer = writer.foreachBatch(lambda frame, _: closed.extend(r[1] for r in frame.collect()))
        writer.trigger(availableNow=True).start().awaitTermination()

    start, closed = int(datetime.now(UTC).timestamp()) // 60 * 60 - 600, []
    run((0, b'{"n": 1}'), (1, b"{"), (59, b'{"n": 2}'))
    assert closed == []
    run((30, b'{"n": 4.5, "new": {"a": 1}}'), (90, b'{"n": 8}'))
    assert closed == [7.5]


def test_a_restart_adds_nested_fields_to_a_delta_table(delta, servers, topic, tmp_path):
    for value in (b'{"s": {"a": 21}}', b'{"s": {"a": 95.5, "b": "x"}}'):
        produce(servers, topic, value)
        with active(delta):
            writer = source(delta.readStream, servers, topic).writeStream.format("delta")
            writer = writer.options(checkpointLocation=f"{tmp_path}/checkpoint", mergeSchema=True)
            writer.trigger(availableNow=True).start(f"{tmp_path}/table").awaitTermination()
    rows = delta.read.format("delta").load(f"{tmp_path}/table").collect()
    assert {tuple(row.s) for row in rows} == {(21, None), (95.5, "x")}


def test_a_view_sees_new_records_but_a_topic_sources_batch_does_not(spark, servers, topic):
    source(spark.read, servers, topic, schema="n long").createOrReplaceTempView("readings")
    produce(servers, topic, *[b"{}"] * 3)
    frames = spark.table("readings"), TopicSource(bootstrap=servers).batch(spark, topic)
    assert [each.count() for each in frames] == [3, 3]
    produce(servers, topic, *[b"{}"] * 5)
    assert [each.count() for each in frames] == [8, 3]
    spark.catalog.dropTempView("readings")


def test_order_queries_and_align_take_the_tables(spark, servers, site, tmp_path):
    members = free_members("sensor", "monitor")
    heat, alarms = (
        Topic(f"{site}/{name}", DeltaCausal(lifetime_ms=600_000), durability=Persistent())
        for name in ("heat", "alarms")
    )
    with (
        Participant("sensor", members=members, brokers=servers) as sensor,
        Participant("monitor", members=members, brokers=servers) as monitor,
    ):
        writer, reader = sensor.writer(heat), monitor.reader(heat, start="earliest")
        for value in (b'{"celsius": 95}', b"{"):
            writer.write(value)
            reader.read()
        monitor.writer(alarms).write(b'{"alarm": "hot"}')
    source(spark.read, servers, f"{site}/#").write.parquet(path := str(tmp_path / "table"))
    rows = spark.read.parquet(path)
    ordered = replay_order(rows).select("celsius", "_raw", "alarm").collect()
    assert [*map(tuple, ordered)] == [(95, None, None), (None, b"{", None), (None, None, "hot")]
    assert sorted(row._offset for row in causal_past(rows, "alarm = 'hot'").collect()) == [0, 1]
    # An ingest's table has no column _robot, and the misfit is nearer than the reading.
    left = rows.where("alarm is not null").select("_time", "alarm")
    right = rows.where("alarm is null").drop("alarm")
    assert [row.celsius for row in align(left, right).collect()] == [95]
