"""A corrupt or repaired topic looks neither empty nor complete to Orderwire's readers."""

import json
import shutil
from types import SimpleNamespace

import pytest
from broker_harness.corruption import flip
from broker_harness.dated_log import DatedRun, ns, window
from click.testing import CliRunner
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from lake_harness.frames import Frame, struct
from lake_harness.inline_spark import inline_spark
from lake_harness.plant import KINDS, Polls, _trace_record
from polling import DEADLINE_S, Poller
from pyspark.sql.types import LongType, StructType

from orderwire import pipeline
from orderwire.broker.wire.batch import walk
from orderwire.cli.main import main
from orderwire.pipeline import Lake, TopicSource, find_gaps, ingest_fleet, ingest_table
from orderwire.pipeline.errors import CorruptLogError, DataLossError, ReadStuckError
from orderwire.pipeline.ingestion.builtin import ingest, start_ingest
from orderwire.pipeline.source.options import parse_options
from orderwire.pipeline.source.readers import OrderwireReader, OrderwireStreamReader
from orderwire.records.lost_offsets import RepairPendingError, find_lost_offsets
from orderwire.records.names import kafka_name
from orderwire.server.broker import BrokerProcess

STREAM = "plant/heat"
LOST = {
    "plain": [(2, 4), (6, 8)],
    "transactional": [(3, 5)],
    "compacted": [(2, 4)],
    kafka_name(STREAM): [(2, 3)],
}
"""The lost offsets of each topic."""
LEFT = {"plain": 4, "transactional": 4, "compacted": 4, kafka_name(STREAM): 3}
COMPACT = {"cleanup.policy": "compact", "segment.bytes": "1024", "min.cleanable.dirty.ratio": "0"}


def orderwire(*arguments):
    return CliRunner().invoke(main, [*map(str, arguments)], catch_exceptions=False)


def write_pair(producer, topic, number, *, is_doomed=False, key=None):
    """Write one batch of two records, ten seconds after the previous one."""
    value = json.dumps({"text": f"{'doomed' if is_doomed else topic} {number}".ljust(400)})
    for letter in "ab":
        producer.produce(
            topic, value, f"{key or number}{letter}", timestamp=ns(10 * number) // 10**6
        )
    assert producer.flush(DEADLINE_S) == 0


def fill(servers):
    config = {"bootstrap.servers": servers, "log_level": 0, "linger.ms": 1_000}
    config["retry.backoff.ms"] = 10
    admin = AdminClient(config)
    topics = [NewTopic(name, 1, config=COMPACT if name == "compacted" else {}) for name in LOST]
    for created in admin.create_topics([*topics, NewTopic("traces", 1)]).values():
        created.result(DEADLINE_S)
    plain, transactional = Producer(config), Producer(config | {"transactional.id": "line"})
    for name in ("plain", "compacted", "traces"):
        plain.list_topics(name, DEADLINE_S)
    transactional.list_topics("transactional", DEADLINE_S)
    transactional.init_transactions(DEADLINE_S)
    for number in range(4):
        write_pair(plain, "plain", number, is_doomed=number in (1, 3))
        key = "reused" if number in (0, 2) else None
        write_pair(plain, "compacted", number, is_doomed=number == 1, key=key)
        transactional.begin_transaction()
        write_pair(transactional, "transactional", number, is_doomed=number == 1)
        if number == 2:
            transactional.abort_transaction(DEADLINE_S)
        else:
            transactional.commit_transaction(DEADLINE_S)
        plain.produce("traces", _trace_record(number), "doomed" if number == 1 else "")
        assert plain.flush(DEADLINE_S) == 0
    run = DatedRun(servers, "plant", STREAM, [0, 10, 20, 30])
    for without in ([20, 30], [0, 10, 30], [0, 10, 20]):
        run.upload(without)
    run.report(-10, 40)


def is_compacted(servers):
    done = orderwire("topic", "read", "compacted", "--json", "--bootstrap", servers)
    assert done.exit_code == 0, "compacted offsets are no loss"
    return json.loads(done.stdout)["messages"] == 6


@pytest.fixture(scope="module")
def brokers(tmp_path_factory):
    """The addresses of two brokers with the same corrupt logs, one of them after `log repair`."""
    root = tmp_path_factory.mktemp("corrupt")
    with BrokerProcess.start(root / "corrupt", "--cleaner-interval-ms=100") as broker:
        fill(broker.address)
        Poller().blocking(lambda: is_compacted(broker.address), "no compaction")
    for path in root.glob("corrupt/topics/*/0/*.log"):
        data = path.read_bytes()
        for at, header in walk(data):
            batch = data[at : at + header.size_bytes]
            if b"doomed" in batch or b'"second": 20' in batch:
                flip(path, at + 70)
                flip(path, at + 71)
    shutil.copytree(root / "corrupt", root / "repaired", ignore=shutil.ignore_patterns("reserve"))
    done = orderwire("log", "repair", "--data", root / "repaired")
    assert done.exit_code == 0, done.output
    with (
        BrokerProcess.start(root / "corrupt") as corrupt,
        BrokerProcess.start(root / "repaired") as repaired,
    ):
        yield SimpleNamespace(corrupt=corrupt.address, repaired=repaired.address)


def run_ingest(kind, servers, lake, topics=tuple(LOST), **options):
    given = inline_spark(), TopicSource(bootstrap=servers), lake
    if kind == "raw":
        return ingest(*given, topics=topics)
    if kind == "fleet":
        return ingest_fleet(*given, topics=topics)
    return ingest_table(*given, topics=topics, table="t", upsert=kind == "upsert", **options)


def gaps(lake, state):
    found = find_gaps(lake).gaps
    return sorted((each.topic, each.count, each.reason) for each in found if each.state == state)


@pytest.mark.parametrize("topic", LOST)
def test_topic_read_names_the_lost_offsets(brokers, topic):
    stopped = orderwire("topic", "read", topic, "--bootstrap", brokers.corrupt)
    assert stopped.exit_code == 1
    assert f"{topic}-0 is corrupt at offset {LOST[topic][0][0]}" in stopped.stderr
    done = orderwire("topic", "read", topic, "--json", "--bootstrap", brokers.repaired)
    summary = json.loads(done.stdout)
    assert (done.exit_code, summary["messages"]) == (1, LEFT[topic])
    assert [(each["start"], each["end"]) for each in summary["lost"]] == LOST[topic]


@pytest.mark.parametrize(("messages", "status"), [(2, 0), (3, 1)])
def test_topic_read_reports_only_what_it_has_passed(brokers, messages, status):
    options = "--follow", "--messages", messages, "--bootstrap", brokers.repaired
    done = orderwire("topic", "read", "plain", *options)
    assert done.exit_code == status
    losses = [line for line in done.stderr.splitlines() if "lost" in line]
    assert losses == ["plain-0: offsets 2 to 3 were lost to corruption"] * status


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("one_task_rows", [100, 0])
def test_an_ingest_records_the_lost_offsets(brokers, tmp_path, monkeypatch, kind, one_task_rows):
    monkeypatch.setattr("orderwire.pipeline.log.shares.ONE_TASK_ROWS_MAX", one_task_rows)
    lake = Lake(tmp_path)
    skipped = run_ingest(kind, brokers.repaired, lake).skipped
    assert sorted((each.topic, each.start, each.end, each.reason) for each in skipped) == sorted(
        (topic, *offsets, "corrupt") for topic, lost in LOST.items() for offsets in lost
    )
    assert sum(map(lake.rows, lake.tables())) == sum(LEFT.values())
    assert gaps(lake, "lost") == [
        ("compacted", 2, "corrupt"),
        ("plain", 2, "corrupt"),
        ("plain", 2, "corrupt"),
        (STREAM, 1, "corrupt"),
        ("transactional", 2, "corrupt"),
    ]
    (gap,) = find_gaps(lake, topics="transactional").gaps
    assert (gap.start_ns, gap.end_ns) == (ns(0), ns(30.001) - 1)


@pytest.mark.parametrize("kind", ["typed", "fleet"])
def test_an_ingest_waits_for_the_repair_and_the_lake_shows_the_backlog(brokers, tmp_path, kind):
    lake = Lake(tmp_path)
    with pytest.raises(ReadStuckError, match=r"transactional/0 is corrupt at offset 3.*log repair"):
        run_ingest(kind, brokers.corrupt, lake, ["transactional"])
    assert gaps(lake, "pending") == [("transactional", 12, "not_ingested")]
    run_ingest(kind, brokers.repaired, lake, ["transactional"])
    assert (gaps(lake, "pending"), gaps(lake, "lost")) == ([], [("transactional", 2, "corrupt")])
    assert orderwire("lake", "gaps", "--lake", tmp_path).exit_code == 1


@pytest.mark.spark
def test_gaps_of_a_dataframe_are_the_corrupt_records_but_not_the_compacted_ones(brokers, spark):
    topics = ",".join(LOST)
    frame = Frame(brokers.repaired, topics, struct(text="string"), failOnDataLoss="false")
    table = spark.createDataFrame(frame.read().drop_columns("_error"))
    found = pipeline.gaps(spark, table, log=brokers.repaired, topics=topics, caught_up=True)
    counted = found.where("state != 'unknown'").select("topic", "state", "count", "reason")
    assert sorted(counted.collect()) == [
        ("compacted", "lost", 2, "corrupt"),
        ("plain", "lost", 2, "corrupt"),
        ("plain", "lost", 2, "corrupt"),
        (STREAM, "lost", 1, "corrupt"),
        ("transactional", "lost", 2, "corrupt"),
    ]
    with pytest.raises(CorruptLogError, match="is corrupt at offset"):
        pipeline.gaps(spark, table, log=brokers.corrupt, topics=topics)


def test_a_following_ingest_reports_corruption_as_an_outage(brokers, tmp_path):
    progress = []
    options = {"interval_s": 1, "stop": Polls(iter(())), "on_progress": progress.append}
    run_ingest("typed", brokers.corrupt, Lake(tmp_path), ["plain"], **options)
    assert "plain/0 is corrupt at offset 2" in progress[-1].outage


def source_offsets(servers, topic, *, streams=False, **more):
    given = {"kafka.bootstrap.servers": servers, "kafka.isolation.level": "read_committed"}
    given |= {"subscribe": topic, "startingOffsets": "earliest", "consumerIdleMs": "0"}
    arguments = parse_options(given | more), StructType().add("offset", LongType())
    if streams:
        reader = OrderwireStreamReader(*arguments)
        start = reader.initialOffset()
        tasks = reader.partitions(start, reader.latestOffset(start, reader.getDefaultReadLimit()))
        reader.stop()
    else:
        reader = OrderwireReader(*arguments)
        tasks = reader.partitions()
    return [at for task in tasks for rows in reader.read(task) for at in rows[0].to_pylist()]


@pytest.mark.parametrize(("topic", "streams"), [("plain", False), ("transactional", True)])
def test_the_data_source_treats_lost_offsets_as_data_loss(brokers, caplog, topic, streams):
    start, end = LOST[topic][-1]
    loss = f"offsets {start} to {end - 1} were lost to corruption"
    with pytest.raises(DataLossError, match=f"{loss}.*failOnDataLoss=false"):
        source_offsets(brokers.repaired, topic, streams=streams)
    left = source_offsets(brokers.repaired, topic, streams=streams, failOnDataLoss="false")
    assert len(left) == LEFT[topic]
    assert loss in caplog.text


def test_markers_and_aborted_records_are_no_loss_to_the_data_source(brokers):
    start = json.dumps({"transactional": {"0": 5}})
    assert source_offsets(brokers.repaired, "transactional", startingOffsets=start) == [9, 10]


@pytest.mark.needs("maven")
@pytest.mark.usefixtures("connector")
def test_ingests_through_a_data_source_record_the_lost_offsets(brokers, spark, tmp_path):
    own = TopicSource(bootstrap=brokers.repaired)
    (lost,) = ingest(spark, own, Lake(tmp_path / "traces"), trace_topics=["traces"]).skipped
    assert (lost.start, lost.end, lost.reason) == (1, 2, "corrupt")
    java, streamed = Lake(tmp_path / "java"), Lake(tmp_path / "streamed")
    connector = TopicSource(bootstrap=brokers.repaired, format="kafka")
    ingest(spark, connector, java, topics=["transactional"])
    (query,) = start_ingest(spark, own, streamed, topics=["transactional"])
    query.awaitTermination()
    assert gaps(java, "lost") == gaps(streamed, "lost") == [("transactional", 2, "corrupt")]


@pytest.mark.parametrize(
    ("topic", "start", "samples", "expected"),
    [
        ("plain", 25, 0, [("unknown", None, "corrupt")]),
        ("transactional", 5, 2, [("unknown", None, "corrupt")]),
        ("compacted", 33, 0, []),
        (STREAM, 5, 2, [("lost", 1, None)]),
    ],
)
def test_a_recorded_window_lists_the_loss(brokers, tmp_path, topic, start, samples, expected):
    options = "--read", topic, *window(start, 35), "--json"
    done = orderwire("record", tmp_path / "a.mcap", "--brokers", brokers.repaired, *options)
    summary = json.loads(done.stdout)
    assert [(it["state"], it["count"], it["reason"]) for it in summary["gaps"]] == expected
    assert (summary["samples"], done.exit_code) == (samples, len(expected))


def test_a_window_of_a_corrupt_log_fails(brokers, tmp_path):
    options = "--brokers", brokers.corrupt, "--read", "transactional", *window(0, 35)
    done = orderwire("record", tmp_path / "a.mcap", *options)
    assert done.exit_code == 1
    assert "log repair" in done.stderr
    assert not (tmp_path / "a.mcap").exists()


def test_a_record_with_a_huge_timestamp_on_another_broker_is_no_loss():
    assert find_lost_offsets(lambda times: dict.fromkeys(times, 5), {"t": range(9)}) == []


def test_offsets_under_repair_are_neither_lost_nor_intact():
    responses = iter([{"t": 5}, {"t": -1}])
    with pytest.raises(RepairPendingError, match="offset 5"):
        find_lost_offsets(lambda _: next(responses), {"t": range(9)})
