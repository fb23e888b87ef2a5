"""Topics into the lake: exactly once, whatever is killed or sent twice."""

import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import pyarrow.parquet as pq
import pytest
from broker_harness.cluster_client import until
from broker_harness.transactional import create, read
from confluent_kafka import Producer
from deltalake import DeltaTable
from polling import DEADLINE_S
from pyspark.errors import StreamingQueryException
from pyspark.sql import SparkSession
from pyspark.sql.readwriter import DataFrameWriter

from orderwire.base import stream
from orderwire.pipeline.errors import LakeError, WriterConflictError
from orderwire.pipeline.ingestion.builtin import Ingested, follow_ingest, ingest, start_ingest
from orderwire.pipeline.ingestion.checkpoints import CHECKPOINTS, application_of
from orderwire.pipeline.ingestion.resume import Recovery
from orderwire.pipeline.ingestion.topic_source import TopicSource
from orderwire.pipeline.ingestion.traces import land_trace
from orderwire.pipeline.journal.records import APPLICATION
from orderwire.pipeline.storage.lake import Lake
from orderwire.server.broker import BrokerProcess
from orderwire.trace.events import Event, EventKind
from orderwire.trace.reader import record_bytes
from orderwire.trace.schema import table_from_events

pytestmark = pytest.mark.spark
# That a second run adds nothing is shown in test_cli_jobs.


def events(run: str, process: int, positions: Iterable[int]) -> list[Event]:
    return [
        Event(
            run_id=run,
            process=process,
            position=position,
            kind=EventKind.SEND,
            time_ns=1_000 * position + process,
            clock_ns=1_000 * position,
            source=process,
            number=position,
            destinations=b"\x0b",
        )
        for position in positions
    ]


class Traces:
    """A trace topic and what was written to it."""

    def __init__(self, servers: str, name: str) -> None:
        self.name = name
        self.source = TopicSource(bootstrap=servers, rows_max=3)
        self.keys: set[tuple[str, int, int]] = set()
        self._producer = Producer({"bootstrap.servers": servers, "log_level": 0})

    def write(self, run: str, process: int, positions: Iterable[int]) -> None:
        chosen = list(positions)
        (batch,) = table_from_events(events(run, process, chosen)).combine_chunks().to_batches()
        self._producer.produce(
            self.name, record_bytes(batch), f"{run}/{process}", partition=process % 4
        )
        assert self._producer.flush(DEADLINE_S) == 0
        self.keys |= {(run, process, position) for position in chosen}

    def junk(self, value: bytes) -> None:
        self._producer.produce(self.name, value, partition=0)
        assert self._producer.flush(DEADLINE_S) == 0


@pytest.fixture
def traces(servers: str, new_topic: Callable[..., str]) -> Traces:
    return Traces(servers, new_topic("trace"))


@pytest.fixture
def lake(tmp_path: Path) -> Lake:
    return Lake(tmp_path / "my lake=é [1]{a}*#?%")


def landed(lake: Lake) -> list[tuple[str, int, int]]:
    """Keys of the events, as a reader that is not ours sees them."""
    table = DeltaTable(lake.path("events")).to_pyarrow_dataset().to_table()
    columns = (table.column(name).to_pylist() for name in ("run_id", "process", "position"))
    return sorted(zip(*columns, strict=True))


def check(lake: Lake, traces: Traces) -> None:
    assert landed(lake) == sorted(traces.keys)
    dests = lake.read_arrow("dests").to_pylist()
    copies = sorted((d["run_id"], d["source"], d["number"], d["destination"]) for d in dests)
    assert copies == sorted((*key, member) for key in traces.keys for member in (0, 1, 3))


def test_messages_land_once_as_they_were(
    spark: SparkSession, servers: str, new_topic: Callable[..., str], lake: Lake
) -> None:
    topic = new_topic("raw")
    producer = Producer({"bootstrap.servers": servers, "log_level": 0})
    now_ms = time.time_ns() // 1_000_000  # older ones would fall to the broker's retention
    for number in range(20):
        key = None if number % 2 else b"k"
        producer.produce(topic, b"v%d" % number, key, timestamp=now_ms + number, headers={"h": key})
    assert producer.flush(DEADLINE_S) == 0
    source = TopicSource(bootstrap=servers, rows_max=8)
    assert ingest(spark, source, lake, topics=[topic]) == Ingested(20, 0, 0)
    rows = lake.read_arrow("raw_messages").to_pylist()
    assert sorted(int(row["value"][1:]) for row in rows) == list(range(20))
    assert all(row["timestamp_ms"] == now_ms + int(row["value"][1:]) for row in rows)
    assert all(row["headers"] == [{"key": "h", "value": row["key"]}] for row in rows)
    assert {row["key"] for row in rows} == {None, b"k"}
    assert {(row["topic"], row["timestamp_type"]) for row in rows} == {(topic, 0)}
    assert lake.read(spark, "raw_messages").where("offset >= 0").count() == 20


def test_a_topic_that_is_compacted_between_runs(spark, lake, tmp_path):
    config = {"cleanup.policy": "compact", "max.compaction.lag.ms": "1", "delete.retention.ms": "0"}
    with BrokerProcess.start(tmp_path / "data", "--cleaner-interval-ms=50") as broker:
        topic = create(broker.address, "prices", 1, **config)
        source = TopicSource(bootstrap=broker.address, rows_max=2)
        producer = Producer({"bootstrap.servers": broker.address, "log_level": 0})

        def run(records, survivors):
            for key, value in records:
                producer.produce(topic, value, key)
                assert producer.flush(DEADLINE_S) == 0
            until(lambda: read(broker.address, topic, 1) == [survivors], "not compacted")
            return ingest(spark, source, lake, topics=[topic])

        assert run([("a", "1"), ("a", "2"), ("b", "3")], [b"2", b"3"]) == Ingested(2, 0, 0)
        # The last ingested record is removed, and so is the end of the log.
        assert run([("b", "4"), ("c", "5"), ("c", None)], [b"2", b"4"]) == Ingested(1, 0, 0)
        assert run([("a", None)], [b"4"]) == Ingested(0, 0, 0)
        assert run([("d", "6")], [b"4", b"6"]) == Ingested(1, 0, 0)
    assert sorted(lake.read_arrow("raw_messages")["offset"].to_pylist()) == [1, 2, 3, 7]


def test_events_sent_twice_land_once(spark: SparkSession, lake: Lake, traces: Traces) -> None:
    traces.write("r", 0, range(5))
    traces.write("r", 0, range(3, 8))  # half of it again, within a micro-batch
    traces.write("r", 1, range(4))
    ingest(spark, traces.source, lake, trace_topics=[traces.name])
    traces.write("r", 0, range(5))  # and again, in a later one
    traces.write("r", 0, range(8, 10))
    traces.write("s", 0, range(3))
    made = ingest(spark, traces.source, lake, trace_topics=[traces.name])
    assert made == Ingested(0, 5, 15)
    check(lake, traces)


def test_unknown_trace_is_refused_by_name(spark: SparkSession, lake: Lake, traces: Traces) -> None:
    traces.write("r", 0, range(2))
    traces.junk(b"not a trace")
    with pytest.raises(StreamingQueryException, match=r"record trace-.*is not an Arrow IPC stream"):
        ingest(spark, traces.source, lake, trace_topics=[traces.name])
    assert lake.read_arrow("events").num_rows == 0
    skipping = Recovery(skip_bad_records=True)
    made = ingest(spark, traces.source, lake, trace_topics=[traces.name], recovery=skipping)
    check(lake, traces)
    (skipped,) = made.skipped
    assert (skipped.partition, skipped.start, skipped.end, skipped.records) == (0, 1, 2, 1)
    saved = pq.read_table(lake.root / str(skipped.saved_in), partitioning=None)
    assert saved.column("value").to_pylist() == [b"not a trace"]
    assert ingest(spark, traces.source, lake, trace_topics=[traces.name]) == Ingested(0, 0, 0)


def test_files_that_the_driver_cannot_see_are_not_committed(
    spark: SparkSession, lake: Lake, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = spark.range(10, numPartitions=2).selectExpr(
        "'r' run_id", "0 source", "id number", "1 destination"
    )
    write = DataFrameWriter.parquet
    with monkeypatch.context() as patch:
        patch.setattr(DataFrameWriter, "parquet", lambda w, _: write(w, str(tmp_path / "executor")))
        with pytest.raises(LakeError, match=r"2 tasks wrote 10 rows.* 0 rows.*must be shared"):
            lake.append_batch("dests", rows, "job", 0)
    assert lake.recorded("dests", "job") is None
    assert lake.append_batch("dests", rows, "job", 0).rows == 10
    assert lake.append_batch("dests", rows.where("false"), "job", 1).rows == 0


def test_an_ingest_continues_a_query_and_survives_a_slow_worker(
    spark: SparkSession, lake: Lake, traces: Traces, monkeypatch: pytest.MonkeyPatch
) -> None:
    def add(value: bytes) -> None:
        traces.junk(value)
        assert ingest(spark, traces.source, lake, topics=[traces.name]) == Ingested(1, 0, 0)

    def fail_once(*_: object) -> None:
        monkeypatch.undo()
        raise RuntimeError("Python worker failed to connect back.")

    traces.junk(b"a")
    (query,) = start_ingest(spark, traces.source, lake, topics=[traces.name])
    query.awaitTermination()
    assert not (lake.root / CHECKPOINTS).exists()
    add(b"b")
    monkeypatch.setattr("orderwire.pipeline.storage.lake_files.reported_files", fail_once)
    add(b"c")
    assert sorted(lake.read_arrow("raw_messages")["value"].to_pylist()) == [b"a", b"b", b"c"]


def test_a_query_continues_an_ingest_and_is_not_restarted(
    spark: SparkSession, lake: Lake, traces: Traces, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_once(*_: object) -> None:
        monkeypatch.undo()
        raise RuntimeError("Python worker failed to connect back.")

    def run() -> None:
        (query,) = start_ingest(spark, source, lake, topics=[traces.name])
        query.awaitTermination()

    source = TopicSource(bootstrap=traces.source.bootstrap, rows_max=1)
    traces.junk(b"a")
    ingest(spark, source, lake, topics=[traces.name])
    traces.junk(b"b")
    traces.junk(b"c")
    monkeypatch.setattr("orderwire.pipeline.storage.lake_files.reported_files", fail_once)
    with pytest.raises(StreamingQueryException, match="failed to connect back"):
        run()
    monkeypatch.setattr("orderwire.pipeline.storage.lake.LOCK_SECONDS", DEADLINE_S)
    run()
    assert sorted(lake.read_arrow("raw_messages")["value"].to_pylist()) == [b"a", b"b", b"c"]


def test_a_running_query_holds_its_topic(
    spark: SparkSession, lake: Lake, traces: Traces, monkeypatch: pytest.MonkeyPatch
) -> None:
    (query,) = start_ingest(spark, traces.source, lake, topics=[traces.name], every="1 second")
    traces.junk(b"a")
    with pytest.raises(WriterConflictError, match="another ingest of topic"):
        ingest(spark, traces.source, lake, topics=[traces.name])
    while not lake.rows("raw_messages"):
        query.processAllAvailable()
    query.stop()
    monkeypatch.setattr("orderwire.pipeline.storage.lake.LOCK_SECONDS", DEADLINE_S)
    assert ingest(spark, traces.source, lake, topics=[traces.name]) == Ingested(0, 0, 0)


def test_events_and_dests_are_repaired(spark: SparkSession, lake: Lake, traces: Traces) -> None:
    """First a lake without commit records whose `dests` is empty, then each table restored."""
    traces.write("r", 0, range(5))
    earlier = application_of(lake.root / CHECKPOINTS / f"trace.{traces.name}")
    lake.append_table("events", table_from_events(events("r", 0, range(5))), earlier, 0)
    traces.write("r", 1, range(3))
    for table in (None, "events", "dests"):
        if table is not None:
            DeltaTable(lake.path(table)).restore(1)
        ingest(spark, traces.source, lake, trace_topics=[traces.name])
        check(lake, traces)


def test_a_replay_after_a_compaction_fills_dests(
    spark: SparkSession, lake: Lake, traces: Traces
) -> None:
    for batch in (0, 1):
        traces.write("r", batch, range(2))
        lake.append_table("events", table_from_events(events("r", batch, range(2))), "job", batch)
    DeltaTable(lake.path("events")).optimize.compact()
    land_trace(lake, "job")(spark.range(0), 1)
    check(lake, traces)


@pytest.mark.needs("maven")
@pytest.mark.usefixtures("connector")
def test_sparks_connector_continues_an_ingest(
    spark: SparkSession, servers: str, lake: Lake, traces: Traces
) -> None:
    java = TopicSource(bootstrap=servers, format="kafka", client={"max.poll.records": "7"})
    for source in (traces.source, java, java):
        traces.junk(b"a")
        assert ingest(spark, source, lake, topics=[traces.name]) == Ingested(1, 0, 0)
    assert sorted(lake.read_arrow("raw_messages")["offset"].to_pylist()) == [0, 1, 2]


class Killed(Exception):
    """What a process that is gone does: nothing more."""


@pytest.fixture
def kill(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Put a number into the list: so many commits from now, the writer dies before it."""
    counter: list[int] = []
    commit = Lake._commit

    def dying(self: Lake, *args: object) -> object:
        if counter:
            counter[0] -= 1
            if counter[0] < 0:
                counter.clear()
                raise Killed
        return commit(self, *args)  # type: ignore[arg-type]

    monkeypatch.setattr(Lake, "_commit", dying)
    return counter


def test_killed_between_write_and_commit(
    spark: SparkSession, lake: Lake, traces: Traces, kill: list[int]
) -> None:
    traces.write("r", 0, range(5))
    for die_at in (0, 1):  # before the commit of events, then between it and that of dests
        kill[:] = [die_at]
        with pytest.raises(StreamingQueryException, match="Killed"):
            ingest(spark, traces.source, lake, trace_topics=[traces.name])
        assert len(landed(lake)) == 5 * die_at
        assert lake.read_arrow("dests").num_rows == 0
        written = list((lake.path("events") / "data").rglob("*.parquet"))
        assert written
    ingest(spark, traces.source, lake, trace_topics=[traces.name])
    check(lake, traces)


@pytest.mark.parametrize("rounds", [4, 20])
def test_rounds_of_kill_and_restart(spark, lake, traces, monkeypatch, rounds):
    """Each round dies just before or just after a commit. Some events are sent twice."""
    chance = stream(2, "kill")
    commit = Lake._commit

    def die_at(commits_left, has_committed):
        def dying(*args):
            nonlocal commits_left
            commits_left -= 1
            if commits_left >= 0:
                return commit(*args)
            if has_committed:
                commit(*args)
            raise Killed

        return dying

    for number in range(rounds):
        for _ in range(1 + (chance.random() < 0.3)):
            traces.write("r", number % 3, range(5 * number, 5 * number + 5))
        before = landed(lake) if lake.version("events") is not None else []
        with monkeypatch.context() as patch:
            patch.setattr(Lake, "_commit", die_at(number // 2 % 2, has_committed=number % 2))
            # An interrupted batch is finished before a query starts.
            with pytest.raises((StreamingQueryException, Killed)) as death:
                ingest(spark, traces.source, lake, trace_topics=[traces.name])
        assert "Killed" in death.exconly()
        assert set(before) <= set(landed(lake)) <= traces.keys
    ingest(spark, traces.source, lake, trace_topics=[traces.name])
    check(lake, traces)
    for table in ("events", "dests"):
        assert lake.clean(table, APPLICATION) == []


_DOOMED = """
import os, signal, sys
from orderwire.pipeline.ingestion.topic_source import TopicSource
from orderwire.pipeline.ingestion.builtin import ingest
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.spark.session import spark_session
Lake._commit = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
with spark_session() as spark:
    ingest(spark, TopicSource(bootstrap=sys.argv[1]), Lake(sys.argv[2]), trace_topics=[sys.argv[3]])
"""


def test_a_process_killed_before_its_commit(
    spark: SparkSession, servers: str, lake: Lake, traces: Traces
) -> None:
    """The real thing: SIGKILL, then another process with the same checkpoint."""
    traces.write("r", 0, range(5))
    doomed = subprocess.run(
        [sys.executable, "-c", _DOOMED, servers, str(lake.root), traces.name],
        capture_output=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert doomed.returncode == -signal.SIGKILL, doomed.stderr.decode()
    assert list((lake.path("events") / "data").rglob("*.parquet"))
    assert landed(lake) == []
    ingest(spark, traces.source, lake, trace_topics=[traces.name])
    check(lake, traces)


def test_a_new_checkpoint_is_not_taken_for_an_old_one(tmp_path: Path) -> None:
    """Its batches count from 0 again: under the old name they would pass for replays."""
    checkpoint = tmp_path / "trace.conference"
    first = application_of(checkpoint)
    assert application_of(checkpoint) == first
    shutil.rmtree(checkpoint)
    assert application_of(checkpoint) != first


def test_following_ends_when_its_query_stops(
    spark: SparkSession, lake: Lake, traces: Traces
) -> None:
    def stop_queries(_: object) -> None:
        for query in spark.streams.active:
            query.stop()

    traces.junk(b"a")
    done = follow_ingest(spark, traces.source, lake, topics=[traces.name], on_progress=stop_queries)
    assert done == Ingested(1, 0, 0)
