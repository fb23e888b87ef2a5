"""Spark's source and the ingest on a topic with committed, aborted and open transactions."""

import json
from contextlib import closing

import pytest
from broker_harness.transactional import begin, producer
from broker_harness.voters_log import VotersLog
from lake_harness import topic_writer
from polling import DEADLINE_S

from orderwire.pipeline import find_gaps, replay_order
from orderwire.pipeline.errors import PipelineError, TopicChangedError
from orderwire.pipeline.ingestion import resume
from orderwire.pipeline.ingestion.builtin import ingest
from orderwire.pipeline.ingestion.topic_source import TopicSource
from orderwire.pipeline.ingestion.typed.ingest import ingest_table
from orderwire.pipeline.journal.log import IngestLog
from orderwire.pipeline.storage.lake import Lake
from orderwire.records.names import topic_name


@pytest.mark.spark
def test_only_committed_records_reach_the_lake(spark, servers, new_topic, tmp_path):
    topic, lake = new_topic("transactional", 1), Lake(tmp_path / "lake")
    source, writer = TopicSource(bootstrap=servers), producer(servers, topic)

    def landed():
        ingest(spark, source, lake, topics=[topic])
        ingest_table(spark, source, lake, topics=topic, table="typed", schema="n long")
        raw = lake.read_arrow("raw_messages").column("offset").to_pylist()
        return sorted(raw), sorted(lake.read_arrow("typed").column("n").to_pylist())

    begin(writer, topic, b'{"n": 1}', 1)
    writer.commit_transaction(DEADLINE_S)
    begin(writer, topic, b'{"n": 2}', 1)
    writer.abort_transaction(DEADLINE_S)
    begin(writer, topic, b'{"n": 3}', 1)
    assert landed() == ([0], [1])
    uncommitted = TopicSource(bootstrap=servers, client={"isolation.level": "read_uncommitted"})
    assert sorted(row.offset for row in uncommitted.batch(spark, topic).collect()) == [0, 2, 4]
    writer.commit_transaction(DEADLINE_S)
    assert landed() == ([0, 4], [1, 3])


@pytest.mark.spark
def test_a_log_of_voters_has_one_row_per_sample_and_no_gap(spark, servers, new_topic, tmp_path):
    topic, lake = new_topic("voters", 3), Lake(tmp_path / "lake")
    source, expected = TopicSource(bootstrap=servers), []
    with closing(VotersLog(servers, topic)) as log:
        for at in range(9):
            skew_ns = (at % 2) * 600 * 10**9
            record = log.record(topic_name(topic), 1 + at % 2, partition=at % 3, skew_ns=-skew_ns)
            record["value"] = b'{"n": %d}' % at
            log.append(record | {"value": b'{"n": -1}'}, commits=False)
            expected += log.append(record)
    ingest_table(spark, source, lake, topics=topic, table="typed", schema="n long")
    assert sorted(lake.read_arrow("typed").column("n").to_pylist()) == list(range(9))
    assert {each.reason for each in find_gaps(lake).gaps} == {"status_missing"}  # it writes none
    options = {"kafka.bootstrap.servers": servers, "subscribe": topic, "includeOrder": "true"}
    rows = replay_order(spark.read.format("orderwire").options(**options).load()).collect()
    assert [bytes(each.value) for each in rows] == expected


def test_a_position_inside_an_open_transaction_is_not_a_truncation(
    servers, new_topic, tmp_path, monkeypatch
):
    topic = new_topic("open", 1)
    writer, log = producer(servers, topic), IngestLog(Lake(tmp_path), topic, trace=False)
    begin(writer, topic, b"a", 1)

    def resume_at(offset):
        recovery = resume.Recovery(accept_changed_topic=offset == 1)
        with closing(TopicSource(bootstrap=servers).probe(None, topic)) as probe:
            plan = topic_writer.resume(log, probe, json.dumps({topic: {"0": offset}}), recovery)
        return plan.state.partitions[0].end

    with pytest.raises(TopicChangedError):
        resume_at(2)
    with monkeypatch.context() as patch:
        patch.setattr(resume, "TRANSACTION_WAIT_SECONDS", 0)
        with pytest.raises(PipelineError, match="open transaction"):
            resume_at(1)
    commits = [writer.commit_transaction]
    monkeypatch.setattr(resume, "sleep", lambda _: commits and commits.pop()(DEADLINE_S))
    assert resume_at(1) == 1
