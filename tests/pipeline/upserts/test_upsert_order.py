"""Upserts keep the value that a replaying reader ends with. The tasks run in this process."""

import asyncio
import dataclasses
import json
import shutil
import time
from itertools import count
from pathlib import Path

import msgspec
import pytest
from broker_harness.persistent_topics import administer, answer_requests, produce
from confluent_kafka import TopicPartition
from confluent_kafka.admin import NewPartitions
from lake_harness.inline_spark import inline_spark
from pyspark.sql.types import StructType

from orderwire import DeltaCausal, SelectiveTotal
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.ingestion.topic_source import TopicSource
from orderwire.pipeline.ingestion.typed.ingest import TableIngested, ingest_table
from orderwire.pipeline.ingestion.typed.latest import choice, index
from orderwire.pipeline.journal.key_order import KeyOrder
from orderwire.pipeline.maintenance.operations import vacuum
from orderwire.pipeline.storage.lake import Lake
from orderwire.records.records import HEADER, Cause, RecordHeader, encode_header

NOW_MS = time.time_ns() // 1_000_000


class Jobs:
    def __init__(self, servers, topic, lake):
        self.servers, self.topic, self.lake, self.clock = servers, topic, lake, count(NOW_MS)

    def plain(self, key, state, partition=0, at=None):
        value = None if state is None else json.dumps({"state": state})
        at = next(self.clock) if at is None else NOW_MS + at
        return {"key": key, "value": value, "partition": partition, "timestamp": at}

    def sample(self, key, state, stream, sequence, *causes):
        record, names = self.plain(key, state), [self.topic] * 2
        causes = tuple(Cause(*each, self.topic, 1) for each in causes)
        stamp = record["timestamp"] * 1_000_000
        header = RecordHeader(1, stream, sequence, *names, f"w{stream}", stamp, causes)
        return record | {"headers": {HEADER: encode_header(header)}}

    def log(self, *records):
        produce(self.servers, self.topic, records)

    def ingest(self, *records, rows_max=None, table="t", **more):
        self.log(*records)
        source = TopicSource(bootstrap=self.servers, rows_max=rows_max)
        options = {"topics": self.topic, "table": table, "upsert": True} | more
        return ingest_table(inline_spark(), source, self.lake, **options)

    def states(self, table="t"):
        rows = self.lake.read_arrow(table).to_pylist()
        states = {row["_key"].decode(): row["state"] for row in rows}
        assert len(states) == len(rows)
        return states


@pytest.fixture
def jobs(servers, new_topic, tmp_path):
    return Jobs(servers, new_topic("jobs", 1), Lake(tmp_path))


@pytest.mark.parametrize("order", [DeltaCausal(lifetime_ms=60_000), SelectiveTotal()], ids="CT")
def test_an_answer_replaces_its_request(jobs, order):
    asyncio.run(answer_requests(jobs.servers, jobs.topic, order, 30))
    jobs.ingest(rows_max=25)
    assert jobs.states() == dict.fromkeys(map(str, range(30)), "done")


def test_moved_and_deleted_keys_do_not_depend_on_the_batch_size(jobs, monkeypatch):
    monkeypatch.setattr(index, "FILE_ROWS", 30)
    jobs.log(*(jobs.plain(str(at % 100), "old") for at in range(1_000)))
    administer(jobs.servers, "create_partitions", NewPartitions(jobs.topic, 4))
    jobs.log(*(jobs.plain(str(key), "new" if key < 50 else None, key % 4) for key in range(100)))
    for rows_max in (None, 350):
        jobs.ingest(rows_max=rows_max, table=f"t{rows_max}")
        assert jobs.states(f"t{rows_max}") == dict.fromkeys(map(str, range(50)), "new")


def test_an_older_record_of_another_partition_changes_nothing(servers, new_topic, tmp_path):
    jobs = Jobs(servers, new_topic("jobs", 2), Lake(tmp_path))
    jobs.ingest(jobs.plain("a", "new", at=5), jobs.plain("b", None, at=1))
    vacuum(jobs.lake, "t", 0)
    assert jobs.ingest(jobs.plain("a", "old", 1, at=3), jobs.plain("b", "old", 1, at=4)).rows == 0
    assert jobs.states() == {"a": "new"}
    jobs.ingest(jobs.plain("a", "newer", at=6), jobs.plain("b", None, at=7))
    for hours, batches in ((1, 3), (0, 1)):
        vacuum(jobs.lake, "t", hours)
        assert len([*(tmp_path / "t" / "_upserts").glob("*/*")]) == batches
    shutil.rmtree(tmp_path / "t" / "_upserts")
    with pytest.raises(LakeError, match=r"lacks the file _upserts/.*Restore it"):
        jobs.ingest(jobs.plain("b", "newer"))


def test_a_restore_also_restores_the_index(jobs):
    jobs.ingest(jobs.plain("a", "old"))
    version = jobs.lake.version("t")
    jobs.ingest(jobs.plain("a", "new"))
    jobs.lake.delta("t").restore(version)
    vacuum(jobs.lake, "t", 0)
    assert (jobs.ingest().rows, jobs.states()) == (1, {"a": "new"})


@pytest.mark.parametrize("deleted", [False, True])
def test_a_cause_can_move_an_ingested_record_to_the_end(jobs, deleted):
    jobs.ingest(jobs.sample("a", "waits", 1, 1, (3, 1)), jobs.sample("a", "concurrent", 2, 1))
    assert jobs.states() == {"a": "concurrent"}
    if deleted:
        administer(jobs.servers, "delete_records", TopicPartition(jobs.topic, 0, 1))
    jobs.ingest(jobs.sample("b", "cause", 3, 1))
    assert jobs.states() == {"a": "concurrent" if deleted else "waits", "b": "cause"}


@pytest.mark.parametrize("open_rows", [1, 100])
def test_late_causes_duplicates_and_retries_keep_the_order(jobs, monkeypatch, caplog, open_rows):
    monkeypatch.setattr(choice, "OPEN_ROWS", open_rows)
    monkeypatch.setattr(choice, "CONTEXT_ROWS", 2)
    requests = [jobs.sample(key, state, 1, at) for at, key, state in [(1, "a", 1), (2, "b", 300)]]
    requests.append(jobs.sample("c", 300, 1, 3))
    answers = [jobs.sample(key, 2, 2, at, (1, 3)) for at, key in enumerate("abxyz", 1)]
    jobs.ingest(*answers, jobs.sample("x", None, 2, 6), schema=StructType().add("state", "byte"))
    assert jobs.ingest(*requests, answers[2]) == TableIngested(0, 2)
    assert ("orders them by their writers' timestamps" in caplog.text) == (open_rows == 1)
    wider = StructType().add("state", "integer")
    assert jobs.ingest(schema=wider, retry_dead_letters=True) == TableIngested(1, 0)
    assert jobs.states() == dict.fromkeys("abyz", 2) | {"c": 300}


def test_a_retry_keeps_later_rows_that_predate_the_key_index(jobs, monkeypatch):
    """Tables of earlier releases have rows that the index does not know."""
    state = choice.Chooser.state

    def without_index(chooser):
        last = msgspec.structs.replace(chooser.last, typed=None)
        return state(dataclasses.replace(chooser, last=last))

    monkeypatch.setattr(choice.Chooser, "state", without_index)
    narrow, wider = (StructType().add("state", kind) for kind in ("byte", "integer"))
    too_large = jobs.plain("replaced", 300), jobs.plain("only", 300)
    assert jobs.ingest(*too_large, schema=narrow) == TableIngested(0, 2)
    jobs.ingest(jobs.plain("replaced", 1))
    jobs.ingest(schema=wider, retry_dead_letters=True)
    assert jobs.states() == {"replaced": 1, "only": 300}


def test_the_first_format_of_the_index_continues(jobs, monkeypatch):
    """The fixture's batch had two samples of stream 2, which follow sample 2 of stream 1."""
    jobs.ingest(jobs.sample("a", "done", 2, 1, (1, 2)), jobs.sample("b", None, 2, 2))
    stored = Path(__file__).with_name("key_order_v1")
    shutil.copytree(stored, jobs.lake.path("t") / "_upserts", dirs_exist_ok=True)
    state = msgspec.json.decode((stored / "keys.json").read_bytes(), type=KeyOrder)
    monkeypatch.setattr(choice.Chooser, "state", lambda _: state)
    jobs.ingest(jobs.sample("a", "requested", 1, 1), jobs.sample("b", "requested", 1, 2))
    assert jobs.states() == {"a": "done"}
