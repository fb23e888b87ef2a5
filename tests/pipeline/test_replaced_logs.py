"""A log that was replaced below a reader's position is noticed, also after it has grown again."""

import json
import time
from contextlib import ExitStack, closing
from functools import partial

import pytest
from broker_harness.cluster_client import in_sync, until
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from lake_harness.topic_writer import open_writer, resume
from loopback import free_members
from polling import DEADLINE_S
from pyspark.sql.streaming.datasource import ReadAllAvailable
from pyspark.sql.types import StructType

from orderwire.pipeline.errors import InterferenceError, OffsetsWentBackError, TopicChangedError
from orderwire.pipeline.ingestion.progress import IngestTotals
from orderwire.pipeline.ingestion.resume import Recovery
from orderwire.pipeline.journal.log import IngestLog
from orderwire.pipeline.log import anchors
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.pipeline.log.offsets import TopicPartition, parse_wanted
from orderwire.pipeline.log.topic_probe import NativeProbe
from orderwire.pipeline.source.options import parse_options
from orderwire.pipeline.source.readers import OrderwireReader, OrderwireStreamReader
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.tables import TABLES
from orderwire_lab.chaos.cluster_process import ClusterProcess

SCHEMA = StructType().add("value", "binary")
NOW_MS = time.time_ns() // 1_000_000


def write(servers, topic, values):
    """All records have one timestamp, so that only the leader epoch distinguishes equal values."""
    producer = Producer({"bootstrap.servers": servers, "log_level": 0})
    for value in values:
        producer.produce(topic, value, partition=0, timestamp=NOW_MS)
    assert producer.flush(DEADLINE_S) == 0


@pytest.fixture
def reader():
    """Open readers, and stop the streaming ones at the end, as Spark does."""
    with ExitStack() as stack:

        def open_reader(servers, topic, kind=OrderwireStreamReader, **more):
            more |= {"kafka.bootstrap.servers": servers, "subscribe": topic}
            source = kind(parse_options({"startingOffsets": "earliest"} | more), SCHEMA)
            if kind is OrderwireStreamReader:
                stack.callback(source.stop)
            return source

        yield open_reader


def values(source, tasks):
    return [v for task in tasks for batch in source.read(task) for v in batch["value"].to_pylist()]


def step(source, start):
    """Run a micro-batch; return its values and its end as the checkpoint holds it."""
    end = json.loads(json.dumps(source.latestOffset(start, ReadAllAvailable())))
    return values(source, source.partitions(start, end)), end


@pytest.mark.parametrize("new", ["cd", "abe"])
def test_a_stream_refuses_a_recreated_topic(servers, new_topic, reader, new, caplog):
    write(servers, topic := new_topic("recreated", 1), "ab")
    running = reader(servers, topic)
    _, end = step(running, start := running.initialOffset())
    assert running.latestOffset(end, ReadAllAvailable()) == end
    assert parse_wanted("startingOffsets", json.dumps(end)) == {(topic, 0): 2}
    admin = AdminClient({"bootstrap.servers": servers, "log_level": 0})
    admin.delete_topics([topic])[topic].result()
    admin.create_topics([NewTopic(topic, 1, 1)])[topic].result()
    write(servers, topic, new)
    with pytest.raises(OffsetsWentBackError, match="belongs to topic id"):
        step(reader(servers, topic), end)
    with pytest.raises(OffsetsWentBackError, match="belongs to topic id"):
        reader(servers, topic).partitions(start, end)
    write(servers, topic, "f")
    with pytest.raises(OffsetsWentBackError, match="belongs to topic id"):
        step(running, end)
    assert step(reader(servers, topic, failOnDataLoss="false"), end)[0][-1] == b"f"
    assert "records are skipped" in caplog.text


def test_a_checkpoint_with_offsets_only_continues_and_gains_the_checks(servers, new_topic, reader):
    write(servers, topic := new_topic("old", 1), "abc")
    source, old = reader(servers, topic), {topic: {"0": 2}}
    assert values(source, source.partitions({topic: {"0": 0}}, old)) == [b"a", b"b"]
    found, end = step(source, old)
    assert (found, end[topic], end["#logs"]["last"][topic]["0"][0]) == ([b"c"], {"0": 3}, 2)


def test_the_anchor_is_found_before_markers_and_aborted_records(servers, new_topic):
    topic, settings = new_topic("markers", 2), {"bootstrap.servers": servers, "log_level": "0"}
    producer = Producer(settings | {"transactional.id": topic})
    producer.init_transactions(DEADLINE_S)
    for count, finish in ((2, producer.commit_transaction), (40, producer.abort_transaction)):
        producer.begin_transaction()
        for _ in range(count):
            producer.produce(topic, b"x", partition=0)
        producer.flush(DEADLINE_S)
        finish(DEADLINE_S)
    with closing(KafkaClient({**settings, "isolation.level": "read_committed"}.items())) as client:
        names = client.partitions([topic])
        until(lambda: client.bounds(names)[names[0]].high == 44, "the markers are not written")
        found = anchors.find(client.last_records, dict.fromkeys(names, 0), {names[0]: 44})
    assert {p: anchor.offset for p, anchor in found.items()} == {TopicPartition(topic, 0): 1}


@pytest.mark.network
def test_an_unclean_election_stops_the_source_and_the_ingest(tmp_path, reader):
    log = IngestLog(lake := Lake(tmp_path / "lake"), "t", trace=False)
    nothing = partial(
        lake.append_table, "raw_messages", TABLES["raw_messages"].schema.empty_table()
    )
    listen = list(free_members("0", "1").values())
    with ClusterProcess.start(tmp_path, replicas=2, listen=listen, session_ms=2_000) as cluster:
        servers = cluster.bootstrap
        config = {"unclean.leader.election.enable": "true", "min.insync.replicas": "1"}
        admin = AdminClient({"bootstrap.servers": servers, "log_level": 0})
        admin.create_topics([NewTopic("t", 1, replica_assignment=[[0, 1]], config=config)])[
            "t"
        ].result()
        until(lambda: in_sync(servers, "t") == [0, 1], "the follower is not in sync")
        write(servers, "t", "x" * 5)
        cluster.brokers[1].stop()
        write(servers, "t", "x" * 10)
        until(lambda: in_sync(servers, "t") == [0], "the follower is still in sync")
        running, batch = reader(servers, "t"), reader(servers, "t", OrderwireReader)
        _, end = step(running, start := running.initialOffset())
        planned = [running.partitions(start, end), batch.partitions()]
        with (
            closing(NativeProbe("t", {"bootstrap.servers": servers})) as probe,
            open_writer(log, probe, "earliest", Recovery(), IngestTotals()) as writer,
        ):
            writer.commit(nothing, {0: 15})
            cluster.brokers[0].kill()
            cluster.restart(1)
            write(servers, "t", "x" * 30)
            for attempt in (
                partial(step, running, end),
                partial(step, reader(servers, "t"), end),
                partial(reader(servers, "t").partitions, start, end),
                *(partial(values, running, tasks) for tasks in planned),
            ):
                with pytest.raises(OffsetsWentBackError, match="leader epoch"):
                    attempt()
            with pytest.raises(InterferenceError, match="leader epoch"):
                writer.commit(nothing, {0: 30})
            with pytest.raises(TopicChangedError, match="leader epoch"):
                resume(log, probe, "earliest", Recovery())
