"""Where an ingest continues, on a real broker and real Delta tables. Arrow stands in for Spark."""

import json
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

import pyarrow as pa
import pytest
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic
from deltalake import DeltaTable
from lake_harness.topic_writer import TopicWriter, open_writer
from msgspec.structs import replace
from polling import DEADLINE_S

from orderwire.pipeline.errors import (
    DataLossError,
    InterferenceError,
    LakeError,
    TopicAccessError,
    TopicChangedError,
    WriterConflictError,
)
from orderwire.pipeline.ingestion.checkpoints import (
    CHECKPOINTS,
    application_of,
    check_topic,
    start_checked,
)
from orderwire.pipeline.ingestion.progress import IngestTotals
from orderwire.pipeline.ingestion.resume import Recovery
from orderwire.pipeline.journal.log import IngestLog
from orderwire.pipeline.log.client import ReadLimits
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.pipeline.log.offsets import OffsetRange
from orderwire.pipeline.log.topic_probe import NativeProbe
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.tables import TABLES
from orderwire.server.broker import BrokerProcess

RAW = "raw_messages"


class Topic:
    """A topic of numbered records, and its ingest."""

    def __init__(self, servers: str, name: str, lake: Lake) -> None:
        self.name, self.lake, self.written = name, lake, 0
        self.log = IngestLog(lake, name, trace=False)
        self.connect(servers)

    def connect(self, servers: str) -> None:
        self.settings = {"bootstrap.servers": servers, "log_level": "0"}
        self.admin = AdminClient(self.settings)

    def write(self, count: int, partition: int = 0) -> None:
        producer = Producer(self.settings)
        for number in range(self.written, self.written + count):
            producer.produce(self.name, b"%d" % number, partition=partition)
        assert producer.flush(DEADLINE_S) == 0
        self.written += count

    def recreate(self) -> None:
        self.admin.delete_topics([self.name])[self.name].result()
        self.admin.create_topics([NewTopic(self.name, 1, 1)])[self.name].result()

    def trim(self, offset: int) -> None:
        (done,) = self.admin.delete_records([TopicPartition(self.name, 0, offset)]).values()
        done.result()

    def read(self, start: dict[int, int]) -> tuple[pa.Table, dict[int, int]]:
        with closing(KafkaClient(self.settings.items())) as client:
            bounds = client.bounds(client.partitions([self.name]))
            ends = {name.partition: marks.high for name, marks in bounds.items()}
            rows = [
                {"topic": self.name, "partition": n, "offset": record.offset()}
                | {"timestamp_ms": record.timestamp()[1], "value": record.value()}
                for n, end in ends.items()
                for chunk in client.read(
                    OffsetRange(self.name, n, start.get(n, 0), end), ReadLimits()
                )
                for record in chunk
            ]
        return pa.Table.from_pylist(rows, TABLES[RAW].schema), ends

    @contextmanager
    def writer(self, starting: str = "earliest", **allowed: bool) -> Iterator[TopicWriter]:
        with (
            closing(NativeProbe(self.name, self.settings)) as probe,
            open_writer(self.log, probe, starting, Recovery(**allowed), IngestTotals()) as writer,
        ):
            if writer.plan.must_commit:
                writer.commit_plan()
            yield writer

    def land(self, writer: TopicWriter) -> None:
        rows, ends = self.read(writer.offsets)
        writer.commit(partial(self.lake.append_table, RAW, rows), ends)

    def ingest(self, count: int = 0, starting: str = "earliest", **allowed: bool) -> IngestTotals:
        """Write `count` more records, then ingest."""
        self.write(count)
        with self.writer(starting, **allowed) as writer:
            if writer.plan.behind:
                self.land(writer)
            return writer.totals

    def ingest_without_records(self, count: int) -> None:
        """Commit as the first release did: with a batch number only."""
        self.write(count)
        application = application_of(self.lake.root / CHECKPOINTS / self.log.name)
        self.lake.append_table(RAW, self.read({})[0], application, 0)

    @property
    def table(self) -> DeltaTable:
        return DeltaTable(self.lake.path(RAW))

    @property
    def landed(self) -> list[int]:
        rows = self.lake.read_arrow(RAW).to_pylist()
        return sorted(int(row["value"]) for row in rows if row["topic"] == self.name)


@pytest.fixture
def topic(servers: str, new_topic: Callable[..., str], tmp_path: Path) -> Topic:
    return Topic(servers, new_topic("orders", 2), Lake(tmp_path / "my lake #1"))


def expire_history(topic: Topic) -> None:
    topic.table.alter.set_table_properties({"delta.logRetentionDuration": "interval 0 seconds"})
    topic.table.create_checkpoint()
    topic.table.cleanup_metadata()
    assert len(list(topic.lake.history(RAW))) == 1


CHANGES: dict[str, Callable[[Topic], object]] = {
    "restored": lambda t: t.table.restore(1),
    "restored to empty": lambda t: t.table.restore(0),
    "restore undone": lambda t: (t.table.restore(1), t.ingest(1), t.table.restore(2)),
    "delete undone": lambda t: (t.table.delete('"offset" = 3'), t.table.restore(2)),
    "table removed": lambda t: shutil.rmtree(t.lake.path(RAW)),
    "Delta log removed": lambda t: shutil.rmtree(t.lake.path(RAW) / "_delta_log"),
    "last commit lost": lambda t: (t.lake.path(RAW) / "_delta_log" / f"{2:020}.json").unlink(),
    "commit records removed": lambda t: shutil.rmtree(t.lake.path(RAW) / "_ingest"),
    "history expired": expire_history,
}


@pytest.mark.parametrize("change", CHANGES)
def test_every_record_lands_once_after_the_table_changed(topic: Topic, change: str) -> None:
    topic.ingest(10)
    topic.write(2, partition=1)
    topic.ingest(5)
    CHANGES[change](topic)
    topic.ingest(7)
    assert topic.landed == list(range(topic.written))


def test_compaction_and_vacuum_keep_the_positions_of_all_topics(
    topic: Topic, servers: str, new_topic: Callable[..., str]
) -> None:
    other = Topic(servers, new_topic("z" * 240), topic.lake)
    topic.ingest(3)
    other.ingest(4)
    topic.table.optimize.compact()
    topic.table.vacuum(0, dry_run=False, enforce_retention_duration=False, full=True)
    for each in (topic, other):
        each.ingest(2)
        assert each.landed == list(range(each.written))
        assert len(list(each.log.commits())) == 2


def test_a_commit_names_its_source_and_offsets(topic: Topic) -> None:
    topic.ingest(10)
    with topic.writer() as writer:
        topic.admin.create_partitions([NewPartitions(topic.name, 3)])[topic.name].result()
        topic.write(1, partition=2)
        topic.write(5)
        topic.land(writer)
    topic.ingest()  # commits nothing
    recorded = next(topic.lake.history(RAW))["orderwire"]["ingest"]
    state = recorded["topics"][topic.name]
    ranges = {n: (at["start"], at["end"]) for n, at in state["partitions"].items()}
    assert ranges == {"0": (10, 15), "1": (0, 0), "2": (0, 1)}
    assert (recorded["version"], len(state["topic_id"])) == (2, 22)
    assert list(recorded["files"].values()) == [6]


@pytest.mark.parametrize("first", [Topic.ingest, Topic.ingest_without_records])
@pytest.mark.parametrize("count", [3, 10, 15])
def test_a_recreated_topic_is_refused_until_accepted(
    topic: Topic, first: Callable[[Topic, int], object], count: int
) -> None:
    first(topic, 10)
    topic.recreate()
    with pytest.raises(TopicChangedError, match="--accept-changed-topic"):
        topic.ingest(count, skip_gaps=True)
    topic.ingest(accept_changed_topic=True)
    topic.ingest(1)
    assert topic.landed == list(range(11 + count))


def test_a_broker_restored_from_a_backup_is_noticed(tmp_path: Path) -> None:
    """The topic keeps its id and grows past the table's position, with other records."""
    with BrokerProcess.start(tmp_path / "data") as broker:
        topic = Topic(broker.address, "orders", Lake(tmp_path / "lake"))
        topic.write(6)
        shutil.copytree(tmp_path / "data", tmp_path / "backup")
        topic.ingest(4)
    with BrokerProcess.start(tmp_path / "backup") as broker:
        topic.connect(broker.address)
        with pytest.raises(TopicChangedError, match="different record at offset 9"):
            topic.ingest(8)
        topic.ingest(accept_changed_topic=True)
    assert topic.landed == list(range(18))


@pytest.mark.parametrize("first", [Topic.ingest, Topic.ingest_without_records])
def test_a_gap_is_refused_until_skipped_and_is_recorded(
    topic: Topic, first: Callable[[Topic, int], object]
) -> None:
    first(topic, 10)
    topic.write(7)
    topic.trim(12)
    with pytest.raises(DataLossError, match=r"2 records at offsets 10 to 11.*--skip-gaps"):
        topic.ingest()
    (gap,) = topic.ingest(skip_gaps=True).skipped
    assert (gap.partition, gap.start, gap.end) == (0, 10, 12)
    assert topic.ingest(1).skipped == []
    assert topic.landed == [*range(10), *range(12, 18)]
    assert [commit.skipped for commit in topic.log.commits() if commit.skipped] == [(gap,)]


def test_a_lake_without_commit_records_continues_from_its_rows(topic: Topic) -> None:
    topic.ingest_without_records(10)
    topic.trim(10)
    topic.write(2, partition=1)
    assert topic.ingest(5).rows[RAW] == 7
    assert topic.landed == list(range(17))


def test_starting_offsets_apply_only_to_the_first_run(topic: Topic) -> None:
    topic.ingest(4, "latest")
    topic.ingest(2, "latest")
    assert topic.landed == [4, 5]


def test_starting_offsets_may_name_other_topics_too(topic: Topic) -> None:
    topic.ingest(4, json.dumps({topic.name: {"0": 3, "1": -2}, "other": {"0": 9}}))
    assert topic.landed == [3]


@pytest.mark.parametrize("expired", [False, True])
def test_deleted_rows_are_refused_until_accepted(topic: Topic, expired: bool) -> None:
    topic.ingest(5)
    topic.table.delete('"offset" in (2, 4)')
    if expired:
        expire_history(topic)
    with pytest.raises(LakeError, match="--accept-deleted-rows"):
        topic.ingest(1)
    topic.ingest(accept_deleted_rows=True)
    topic.ingest(1)
    assert topic.landed == [0, 1, 3, 5, 6]


def test_a_missing_data_file_is_refused(topic: Topic) -> None:
    topic.ingest(5)
    Path(topic.lake.files(RAW)[0]).unlink()
    with pytest.raises(LakeError, match="missing or truncated"):
        topic.ingest()


def test_a_second_writer_is_locked_out_or_fences_the_first(
    topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("orderwire.pipeline.storage.lake.LOCK_SECONDS", 0)
    with topic.writer() as first:
        with pytest.raises(WriterConflictError, match=r"another ingest .* is running \(process"):
            topic.ingest(5)
        shutil.rmtree(topic.lake.root / "_locks")
        topic.ingest()
        with pytest.raises(WriterConflictError, match="Nothing was committed"):
            topic.land(first)
    assert topic.landed == list(range(5))


@pytest.mark.parametrize("change", [Topic.recreate, lambda topic: topic.table.restore(0)])
def test_a_change_under_a_running_ingest_stops_the_commit(
    topic: Topic, change: Callable[[Topic], object]
) -> None:
    topic.ingest(2)
    with topic.writer() as writer:
        change(topic)
        topic.write(5)
        with pytest.raises(InterferenceError, match="during the ingest"):
            topic.land(writer)
    topic.ingest(accept_changed_topic=True)
    assert topic.landed == list(range(7))


def test_records_that_are_replaced_while_their_batch_is_read_are_not_committed(
    topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log keeps its id and the ingested records, as after a restore from a recent backup."""
    last_records = NativeProbe.last_records

    def replaced_from_offset_2(probe, wanted):
        return {
            where: replace(anchor, sha256="0" * 16) if anchor.offset >= 2 else anchor
            for where, anchor in last_records(probe, wanted).items()
        }

    topic.ingest(2)
    topic.write(3)
    with topic.writer() as writer:
        writer.begin({0: 5, 1: 0})
        monkeypatch.setattr(NativeProbe, "last_records", replaced_from_offset_2)
        with pytest.raises(InterferenceError, match="different record at offset 4"):
            topic.land(writer)
    assert topic.landed == [0, 1]


def test_a_denied_topic_is_not_reported_as_missing(tmp_path: Path) -> None:
    users = tmp_path / "users"
    users.touch(0o600)
    users.write_text("ann=anns secret\n")
    options = [f"--users={users}", "--authorize", "--sasl=SCRAM-SHA-256", "--super-user=User:root"]
    with BrokerProcess.start(tmp_path / "data", *options) as broker:
        login = {
            "bootstrap.servers": broker.address,
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": "SCRAM-SHA-256",
            "sasl.username": "ann",
            "sasl.password": "anns secret",
        }
        with (
            closing(KafkaClient(login.items())) as client,
            pytest.raises(TopicAccessError, match="not authorized to read topic orders"),
        ):
            client.partitions(["orders"])


def test_a_checkpoint_refuses_a_recreated_topic(topic: Topic) -> None:
    checkpoint = topic.lake.root / CHECKPOINTS / "metrics"
    with closing(NativeProbe(topic.name, topic.settings)) as probe:
        for _ in range(2):
            check_topic(checkpoint, probe)
        topic.recreate()
        with pytest.raises(TopicChangedError, match="Remove the checkpoint"):
            start_checked(topic.lake, ["metrics"], checkpoint, pytest.fail, probe)
